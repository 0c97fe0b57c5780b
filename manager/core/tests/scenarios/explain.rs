//! Property tests for `shoal why`, which explains why a task is pending and suggests fixes. On random
//! clusters, each suggested fix is applied to a copy of the state, and the real scheduler must then place the
//! task.
//!
//! `World` is an in-memory cluster with the real leader and simulated agents. An *obstacle* is the reason why
//! a placement filter rejects a node.

use std::sync::Arc;

use proptest::prelude::*;
use shoal_core::draft::Draft;
use shoal_core::explain::remedy::{SuggestedChange, SuggestedNode};
use shoal_core::explain::{ExplainContext, Fix};
use shoal_core::ids::IdSource;
use shoal_core::ops::service::revise;
use shoal_core::scheduler::filter::{PlacementRequest, VolumeBinding};
use shoal_core::scheduler::{self, NodeCache};
use shoal_core::state::{Change, Proposal, State, Transaction};
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::node::{Availability, Node, NodeDescription, NodePlan, NodeState, NodeStatus};
use shoal_proto::object::service::{HostPort, Platform, SchedulingMode, ServiceSpec, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::object::{Cause, Meta};
use shoal_proto::spec::container::LogDriver;
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;

use crate::world::{self, World};

#[derive(Debug, Clone)]
struct Host {
    cores: u64,
    gib: u64,
    zone: Option<u8>,
    /// 0 drains the node, 1 pauses it, and any other value leaves it active.
    availability: u8,
    is_down: bool,
    is_arm: bool,
    has_plugins: bool,
    generic_resources: &'static str,
}

/// Generic resources that a host may advertise.
const ADVERTISED: [&str; 5] = ["", "", "gpu=a", "gpu=a,b,licence=2", "gpu=2"];

/// Generic resources that a service may request.
const REQUESTED: [&str; 8] = ["", "", "", "gpu=1", "gpu=2", "gpu=all", "gpu=b", "licence=1"];

#[derive(Debug, Clone)]
struct ServiceParams {
    replicas: u64,
    half_cores: u64,
    mib: u64,
    /// Indexes into `CONSTRAINTS`.
    constraints: Vec<u8>,
    max_per_node: u64,
    host_port: Option<u16>,
    /// Whether the service requires linux/arm64.
    platform: bool,
    /// Whether the service requires the log plugin `fancy`.
    plugin: bool,
    generic_request: &'static str,
    /// Whether to spread over zones with a `max_skew` of 1.
    limits_skew: bool,
}

const CONSTRAINTS: [&str; 7] = [
    "node.labels.zone==0",
    "node.labels.zone == 1",
    "node.labels.zone!=0",
    "node.labels.disk==ssd",
    "node.role==manager",
    "node.hostname!=n0",
    "node.platform.arch==arm64",
];

fn host() -> impl Strategy<Value = Host> {
    let sizes = (1_u64..5, 1_u64..5, prop::option::of(0_u8..3));
    let flags = (
        0_u8..6,
        prop::bool::weighted(0.2),
        prop::bool::weighted(0.2),
        any::<bool>(),
        prop::sample::select(&ADVERTISED[..]),
    );
    (sizes, flags).prop_map(
        |((cores, gib, zone), (availability, is_down, is_arm, has_plugins, generic_resources))| Host {
            cores,
            gib,
            zone,
            availability,
            is_down,
            is_arm,
            has_plugins,
            generic_resources,
        },
    )
}

fn service_params() -> impl Strategy<Value = ServiceParams> {
    let amounts = (0_u64..8, 0_u64..6, 0_u64..5_000);
    let constraints = prop::collection::vec(0_u8..7, 0..3);
    let port = prop::option::weighted(0.3, 80_u16..83);
    let kinds = (
        prop::bool::weighted(0.2),
        prop::bool::weighted(0.2),
        prop::sample::select(&REQUESTED[..]),
        prop::bool::weighted(0.2),
    );
    (amounts, constraints, 0_u64..3, port, kinds).prop_map(
        |(amounts, constraints, max_per_node, host_port, kinds)| {
            let (replicas, half_cores, mib) = amounts;
            let (platform, plugin, generic_request, limits_skew) = kinds;
            ServiceParams {
                replicas,
                half_cores,
                mib,
                constraints,
                max_per_node,
                host_port,
                platform,
                plugin,
                generic_request,
                limits_skew,
            }
        },
    )
}

fn spec(number: usize, params: &ServiceParams) -> ServiceSpec {
    let mut template = TaskTemplate::default();
    "app:1".clone_into(&mut template.container.image);
    template.resources.reservations.nano_cpus = params.half_cores * 500_000_000;
    template.resources.reservations.memory_bytes = params.mib << 20;
    let placement = &mut template.placement;
    placement.max_replicas_per_node = params.max_per_node;
    let constraints = params
        .constraints
        .iter()
        .map(|index| CONSTRAINTS[usize::from(*index)].to_owned());
    placement.constraints = constraints.collect();
    if params.limits_skew {
        placement.spread.push("node.labels.zone".to_owned());
        placement.max_skew = 1;
    }
    template
        .generic
        .extend(world::parse_generic_request(params.generic_request));
    if params.platform {
        placement.platforms.push(Platform {
            os: "linux".to_owned(),
            arch: "arm64".to_owned(),
        });
    }
    if params.plugin {
        template.log_driver = Some(LogDriver {
            name: "fancy".to_owned(),
            options: Default::default(),
        });
    }
    template.host_ports.extend(
        params
            .host_port
            .map(|published_port| HostPort::tcp(published_port, 80)),
    );
    let mut spec = ServiceSpec {
        name: format!("s{number}"),
        settings: Default::default(),
        template,
    };
    spec.settings.mode = SchedulingMode::Replicated {
        replicas: params.replicas,
    };
    spec
}

/// Builds a cluster with services. Partway through creating them, some nodes are lost, paused or drained.
fn cluster(seed: u64, hosts: &[Host], services: &[ServiceParams]) -> World {
    let mut world = World::new(seed);
    for (number, host) in hosts.iter().enumerate() {
        let name = format!("n{number}");
        let resources = Resources {
            nano_cpus: host.cores * 1_000_000_000,
            memory_bytes: host.gib << 30,
            pids: 0,
        };
        world.add_node(&name, resources);
        world.change_description(&name, |description| {
            if host.is_arm {
                "aarch64".clone_into(&mut description.arch);
            }
            let log = if host.has_plugins {
                "log/fancy"
            } else {
                "log/plain"
            };
            description.plugins.push(log.to_owned());
            description.generic = Some(world::parse_generic_resources(host.generic_resources));
        });
        world.change_node(&name, |node| {
            let zone = host.zone.map(|zone| ("zone".to_owned(), zone.to_string()));
            node.plan.labels.extend(zone);
        });
    }
    for (number, params) in services.iter().enumerate() {
        let spec = spec(number, params);
        world.operator(|request| revise::create(request, spec, None));
        if number == services.len() / 2 {
            world.settle();
            disrupt_nodes(&mut world, hosts);
        }
    }
    world.settle();
    world
}

fn disrupt_nodes(world: &mut World, hosts: &[Host]) {
    for (number, host) in hosts.iter().enumerate() {
        let name = format!("n{number}");
        world.change_node(&name, |node| {
            node.plan.availability = match host.availability {
                0 => Availability::Drain,
                1 => Availability::Pause,
                _ => Availability::Active,
            };
        });
        if host.is_down {
            world.disconnect(&name);
        }
    }
    // Wait out the heartbeat timeout.
    world.advance(20_000);
}

/// Applies one transaction to `state`, and asserts that it succeeds.
fn write(state: &mut State, now: Timestamp, build: impl FnOnce(&mut Transaction)) {
    let mut transaction = Transaction::new();
    build(&mut transaction);
    let proposal = Proposal::new(now, Cause::default(), vec![transaction]);
    let applied = state.apply(state.index() + 1, &proposal);
    assert!(applied.results.iter().all(Result::is_ok), "{:?}", applied.results);
}

/// Returns a copy of the state with the fix applied.
fn state_with_fix(world: &World, task: TaskId, fix: &Fix) -> State {
    let (mut state, now) = (world.state.clone(), world.now);
    let service = |id| world.state.task(id).map(|task| task.plan.service);
    for change in &fix.changes {
        match change {
            SuggestedChange::Node(id, edit) => {
                let mut node = Node::clone(state.node(*id).expect("the node"));
                edit.apply(&mut node.plan);
                write(&mut state, now, |transaction| {
                    transaction.put(node);
                });
            }
            SuggestedChange::Service(_, edit) => {
                // Give the pending task a new revision with the edited template. The id seed is arbitrary.
                let mut task = Task::clone(state.task(task).expect("the task"));
                let mut revision = (**state.revision(task.plan.revision).expect("its revision")).clone();
                let mut template = TaskTemplate::clone(&revision.template);
                edit.apply(&mut template);
                revision.template = Arc::new(template);
                revision.id = IdSource::from_seed(77).revision(now);
                revision.meta = Meta::default();
                revision.number += 1;
                task.plan.revision = revision.id;
                write(&mut state, now, |transaction| {
                    transaction.put(revision).put(task);
                });
            }
            SuggestedChange::RecoverNode(node) => recover_node(&mut state, now, *node, |_| {}),
            SuggestedChange::InstallPlugin(node, name) => {
                recover_node(&mut state, now, *node, |description| {
                    description.plugins.push(name.clone());
                })
            }
            // Delete only other services' tasks. The service's own tasks still need their capacity.
            SuggestedChange::FreeCapacity(node, _) => {
                delete_tasks(&mut state, now, *node, |id| service(id) != service(task))
            }
            SuggestedChange::FreePort(node, _, holder) => {
                delete_tasks(&mut state, now, *node, |id| *holder == id);
            }
            SuggestedChange::FreeGenericResource(node, _, holders) => {
                delete_tasks(&mut state, now, *node, |id| holders.contains(&id));
            }
            SuggestedChange::NewNode(suggested) => add_suggested_node(&mut state, now, suggested),
        }
    }
    state
}

/// Marks a node as ready, and applies `edit` to its description.
fn recover_node(state: &mut State, now: Timestamp, id: NodeId, edit: impl FnOnce(&mut NodeDescription)) {
    let mut status = state.node(id).expect("the node").status.clone();
    status.state = NodeState::Ready;
    edit(status.description.as_mut().expect("the node has a description"));
    write(state, now, |transaction| {
        transaction.change(Change::NodeStatus {
            node: id,
            status: Box::new(status),
        });
    });
}

/// Deletes the node's tasks that match the predicate.
fn delete_tasks(state: &mut State, now: Timestamp, node: NodeId, should_delete: impl Fn(TaskId) -> bool) {
    let tasks: Vec<Arc<Task>> = state
        .tasks_on_node(node)
        .filter(|task| should_delete(task.id))
        .cloned()
        .collect();
    for task in tasks {
        write(state, now, |transaction| {
            transaction.delete(task);
        });
    }
}

fn add_suggested_node(state: &mut State, now: Timestamp, suggested: &SuggestedNode) {
    let platform = suggested.platform.clone().unwrap_or_default();
    let description = NodeDescription {
        hostname: "new".to_owned(),
        os: platform.os,
        arch: platform.arch,
        resources: suggested.resources,
        generic: Some(suggested.generic_resources.clone()),
        ..NodeDescription::default()
    };
    let node = Node {
        id: IdSource::from_seed(78).node(now),
        meta: Meta::default(),
        plan: NodePlan {
            labels: suggested.labels.clone(),
            ..NodePlan::default()
        },
        status: NodeStatus {
            state: NodeState::Ready,
            description: Some(description),
            ..NodeStatus::default()
        },
    };
    write(state, now, |transaction| {
        transaction.put(node);
    });
}

/// Returns whether the scheduler assigns a node to this task.
fn can_be_placed(state: &State, now: Timestamp, task: TaskId) -> bool {
    let mut ids = IdSource::from_seed(1);
    let mut draft = Draft::new(state, &mut ids, now);
    scheduler::place(&mut draft, &mut NodeCache::new(state), &[task]);
    draft.task(task).is_some_and(|task| task.plan.node.is_some())
}

/// Returns whether the fix brings back the node of the running task that `task` would replace.
fn resumes_predecessor(state: &State, task: &Task, fix: &Fix) -> bool {
    let old = task.plan.replaces().and_then(|(old, _)| state.task(old));
    let node = old
        .filter(|old| old.plan.desired.wants_to_run())
        .and_then(|old| state.node(old.plan.node?));
    node.is_some_and(|node| {
        node.plan.availability != Availability::Drain
            && fix.changes.contains(&SuggestedChange::RecoverNode(node.id))
    })
}

/// Checks that no node fits any pending task, and that each suggested fix makes the task schedulable or needless.
fn check_fixes(world: &World) -> Result<(), TestCaseError> {
    let ctx = ExplainContext::new(&world.state, world.now);
    let waiting = world.state.tasks().filter(|task| scheduler::needs_node(task));
    for task in waiting {
        let id = task.id;
        prop_assert!(
            !can_be_placed(&world.state, world.now, id),
            "a pending task could be scheduled"
        );
        // The explanation has an obstacle for every node, and a fix unless the task has constraints.
        let explanation = ctx.explain_task(id).expect("the task");
        prop_assert!(
            explanation
                .node_results
                .iter()
                .all(|result| !result.obstacles.is_empty()),
            "{explanation:?}"
        );
        let constraints = &world
            .state
            .template_of(task)
            .expect("its template")
            .placement
            .constraints;
        prop_assert!(
            !explanation.fixes.is_empty() || !constraints.is_empty(),
            "no fix: {explanation:?}"
        );
        for fix in &explanation.fixes {
            let state = state_with_fix(world, id, fix);
            prop_assert!(
                can_be_placed(&state, world.now, id) || resumes_predecessor(&state, task, fix),
                "does not help: {fix:?} of {explanation:?}"
            );
        }
    }
    Ok(())
}

/// Regression test from the property below. The zone of the unlabelled node already has a task, and the other
/// zone has no GPUs.
#[test]
fn suggested_node_names_a_usable_zone() {
    let host = |zone, availability, generic_resources| Host {
        cores: 2,
        gib: 1,
        zone,
        availability,
        is_down: false,
        is_arm: false,
        has_plugins: false,
        generic_resources,
    };
    let params = ServiceParams {
        replicas: 2,
        half_cores: 0,
        mib: 0,
        constraints: vec![],
        max_per_node: 0,
        host_port: None,
        platform: false,
        plugin: false,
        generic_request: "gpu=2",
        limits_skew: true,
    };
    // The first node has no zone and is drained. The second is active in zone 0.
    let hosts = [host(None, 0, "gpu=a,b,licence=2"), host(Some(0), 2, "")];
    check_fixes(&cluster(0, &hosts, &[params])).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn each_suggested_fix_makes_the_task_schedulable(
        seed in any::<u64>(),
        hosts in prop::collection::vec(host(), 1..6),
        services in prop::collection::vec(service_params(), 1..6),
    ) {
        check_fixes(&cluster(seed, &hosts, &services))?;
    }

    #[test]
    fn scheduler_obstacle_is_the_first_in_the_full_list(
        seed in any::<u64>(),
        hosts in prop::collection::vec(host(), 1..6),
        services in prop::collection::vec(service_params(), 1..6),
    ) {
        let world = cluster(seed, &hosts, &services);
        for revision in world.state.services().filter_map(|service| world.state.revision(service.revision)) {
            let request = PlacementRequest::new(revision.service, revision.digest, &revision.template);
            for view in NodeCache::new(&world.state).iter() {
                let all = request.obstacles(view, &VolumeBinding::Free, None);
                prop_assert_eq!(request.obstacle(view, &VolumeBinding::Free, None), all.first().cloned());
            }
        }
    }
}

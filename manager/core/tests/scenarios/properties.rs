//! Property tests for placement and rolling updates on random clusters.
//!
//! `World` is an in-memory cluster with the real leader and simulated agents. It checks all invariants after
//! every applied entry. `settle` runs it until it is idle, and `advance` also moves its clock by that many
//! milliseconds. An update parallelism of 0 means all replicas at once.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use proptest::prelude::*;
use shoal_core::invariants;
use shoal_core::ops::service::revise;
use shoal_proto::id::NodeId;
use shoal_proto::object::node::Availability;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{HostPort, SchedulingMode, ServiceSpec, SlotKey, TaskTemplate};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::{FailureAction, RolloutState, UpdateOrder};
use shoal_proto::spec::resources::Resources;

use crate::world::agent::ImageBehavior;
use crate::world::{World, parse_generic_request, parse_generic_resources};

/// A value of `Host::availability` that leaves the node active.
const ACTIVE: u8 = 5;

#[derive(Debug, Clone)]
struct Host {
    cores: u64,
    zone: u8,
    /// 0 drains the node, 1 pauses it, and any other value leaves it active.
    availability: u8,
    generic_resources: &'static str,
}

#[derive(Debug, Clone)]
struct ServiceParams {
    replicas: u64,
    half_cores: u64,
    zone: Option<u8>,
    /// Whether the constraint excludes `zone` instead of requiring it.
    not_zone: bool,
    max_per_node: u64,
    host_port: Option<u16>,
    spread: bool,
    generic_request: &'static str,
}

fn host() -> impl Strategy<Value = Host> {
    let generic_resources = prop::sample::select(&["", "gpu=1", "gpu=a,b,c"][..]);
    (1_u64..6, 0_u8..3, 0_u8..6, generic_resources).prop_map(
        |(cores, zone, availability, generic_resources)| Host {
            cores,
            zone,
            availability,
            generic_resources,
        },
    )
}

fn service_params() -> impl Strategy<Value = ServiceParams> {
    let placement = (prop::option::of(0_u8..3), any::<bool>(), 0_u64..4, any::<bool>());
    let port = prop::option::weighted(0.3, 80_u16..83);
    let generic_request = prop::sample::select(&["", "", "gpu=1", "gpu=2"][..]);
    (0_u64..12, 0_u64..5, placement, port, generic_request).prop_map(
        |(replicas, half_cores, placement, host_port, generic_request)| {
            let (zone, not_zone, max_per_node, spread) = placement;
            ServiceParams {
                replicas,
                half_cores,
                zone,
                not_zone,
                max_per_node,
                host_port,
                spread,
                generic_request,
            }
        },
    )
}

fn spec(name: String, replicas: u64) -> ServiceSpec {
    let mut spec = ServiceSpec {
        name,
        settings: Default::default(),
        template: TaskTemplate::default(),
    };
    "app:1".clone_into(&mut spec.template.container.image);
    spec.settings.mode = SchedulingMode::Replicated { replicas };
    spec
}

fn build_spec(number: usize, params: &ServiceParams) -> ServiceSpec {
    let mut spec = spec(format!("s{number}"), params.replicas);
    let template = &mut spec.template;
    template.resources.reservations.nano_cpus = params.half_cores * 500_000_000;
    template.placement.max_replicas_per_node = params.max_per_node;
    template.generic = parse_generic_request(params.generic_request);
    if let Some(zone) = params.zone {
        let operator = if params.not_zone { "!=" } else { "==" };
        template
            .placement
            .constraints
            .push(format!("node.labels.zone{operator}{zone}"));
    }
    if params.spread {
        template.placement.spread.push("node.labels.zone".to_owned());
    }
    if let Some(port) = params.host_port {
        template.host_ports.push(HostPort::tcp(port, 80));
    }
    spec
}

fn add_hosts(world: &mut World, hosts: &[Host]) {
    for (number, host) in hosts.iter().enumerate() {
        let name = format!("n{number}");
        let resources = Resources {
            nano_cpus: host.cores * 1_000_000_000,
            ..Resources::default()
        };
        world.add_node(&name, resources);
        world.change_description(&name, |description| {
            description.generic = Some(parse_generic_resources(host.generic_resources))
        });
        world.change_node(&name, |node| {
            node.plan.labels.insert("zone".to_owned(), host.zone.to_string());
            node.plan.availability = match host.availability {
                0 => Availability::Drain,
                1 => Availability::Pause,
                _ => Availability::Active,
            };
        });
    }
}

/// Returns the number of tasks on each of the `eligible` nodes.
fn tasks_per_node(tasks: &[Task], eligible: &BTreeSet<NodeId>) -> Vec<usize> {
    let mut counts: BTreeMap<NodeId, usize> = eligible.iter().map(|node| (*node, 0)).collect();
    for task in tasks {
        *counts.entry(task.plan.node.expect("placed")).or_default() += 1;
    }
    counts.into_values().collect()
}

fn differ_by_at_most_one(counts: &[usize]) -> bool {
    counts.iter().max().unwrap_or(&0) - counts.iter().min().unwrap_or(&0) <= 1
}

/// Checks the invariants of a settled cluster, including that no node fits any pending task.
fn check_settled(world: &World) -> Result<(), TestCaseError> {
    let unsettled = invariants::check_settled(&world.state);
    prop_assert!(unsettled.is_empty(), "{unsettled:?}\n{}", world.log_text());
    Ok(())
}

/// Returns the largest difference in running tasks between nodes, or between zones.
fn max_skew(world: &World, running: &[Task], over_zones: bool) -> usize {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for node in world.state.nodes() {
        let domain = if over_zones {
            node.plan.labels["zone"].clone()
        } else {
            node.id.to_string()
        };
        let on_node = running.iter().filter(|task| task.plan.node == Some(node.id));
        *counts.entry(domain).or_default() += on_node.count();
    }
    counts.values().max().unwrap_or(&0) - counts.values().min().unwrap_or(&0)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// The invariants cover capacity and constraints. This test checks that no node fits any pending task.
    #[test]
    fn task_is_pending_only_if_no_node_fits(
        seed in any::<u64>(),
        nodes in prop::collection::vec(host(), 1..8),
        services in prop::collection::vec(service_params(), 1..6),
    ) {
        let mut world = World::new(seed);
        add_hosts(&mut world, &nodes);
        for (number, params) in services.iter().enumerate() {
            let spec = build_spec(number, params);
            world.operator(|request| revise::create(request, spec, None));
            if number % 2 == 0 {
                world.settle();
            }
        }
        world.settle();
        let waiting: Vec<Task> = world.state.tasks().filter(|task| task.plan.node.is_none()).map(|task| Task::clone(task)).collect();
        for task in &waiting {
            prop_assert!(matches!(task.plan.pending.as_deref(), Some(Reason::NoSuitableNode(_))), "{task:?} has no pending reason");
        }
        check_settled(&world)?;
        let total_replicas: u64 = services.iter().map(|params| params.replicas).sum();
        prop_assert_eq!(world.state.tasks().count() as u64, total_replicas);
        // Capacity released by one service must go to the others without any further event.
        let first = world.service_named("s0").id;
        world.operator(|request| revise::remove(request, first));
        world.settle();
        check_settled(&world)?;
    }

    #[test]
    fn replicas_spread_evenly_over_nodes_or_zones(
        seed in any::<u64>(),
        zones in prop::collection::vec(0_u8..3, 1..8),
        first in 0_u64..15,
        added in 0_u64..15,
        spread in any::<bool>(),
    ) {
        let mut world = World::new(seed);
        let hosts: Vec<Host> = zones.iter().map(|zone| Host { cores: 8, zone: *zone, availability: ACTIVE, generic_resources: "" }).collect();
        add_hosts(&mut world, &hosts);
        let mut spec = spec("web".to_owned(), first);
        if spread {
            spec.template.placement.spread.push("node.labels.zone".to_owned());
        }
        let id = world.operator(|request| revise::create(request, spec, None)).expect("created");
        world.settle();
        world.operator(|request| revise::scale(request, id, first + added));
        world.settle();
        let running = world.running(id);
        prop_assert_eq!(running.len() as u64, first + added);
        let eligible: BTreeSet<NodeId> = world.state.nodes().map(|node| node.id).collect();
        if !spread {
            let counts = tasks_per_node(&running, &eligible);
            prop_assert!(differ_by_at_most_one(&counts), "{counts:?}");
            return Ok(());
        }
        // Each zone's task count, and the task count of each node in it.
        let mut by_zone: BTreeMap<String, (usize, BTreeMap<NodeId, usize>)> = BTreeMap::new();
        for node in world.state.nodes() {
            let on_node = running.iter().filter(|task| task.plan.node == Some(node.id)).count();
            let (zone_total, by_node) = by_zone.entry(node.plan.labels["zone"].clone()).or_default();
            *zone_total += on_node;
            by_node.insert(node.id, on_node);
        }
        let zones: Vec<usize> = by_zone.values().map(|(zone_total, _)| *zone_total).collect();
        prop_assert!(differ_by_at_most_one(&zones), "{zones:?}");
        for (_, nodes) in by_zone.into_values() {
            let counts: Vec<usize> = nodes.into_values().collect();
            prop_assert!(differ_by_at_most_one(&counts), "{counts:?}");
        }
    }

    #[test]
    fn update_keeps_replicas_evenly_spread(
        rollout in update(),
        zones in prop::collection::vec(0_u8..3, 1..6),
        spread in any::<bool>(),
    ) {
        let mut world = World::new(rollout.seed);
        let large_host = |zone: &u8| Host { cores: 8, zone: *zone, availability: ACTIVE, generic_resources: "" };
        add_hosts(&mut world, &zones.iter().map(large_host).collect::<Vec<_>>());
        let mut spec = spec("web".to_owned(), rollout.replicas);
        spec.settings.update.parallelism = rollout.parallelism;
        spec.settings.update.order = rollout.order;
        if spread {
            spec.template.placement.spread.push("node.labels.zone".to_owned());
        }
        let id = world.operator(|request| revise::create(request, spec.clone(), None)).expect("created");
        world.settle();
        "app:2".clone_into(&mut spec.template.container.image);
        world.operator(|request| revise::update(request, id, spec));
        world.advance(60_000);
        let running = world.running(id);
        prop_assert_eq!(running.len() as u64, rollout.replicas);
        prop_assert!(max_skew(&world, &running, spread) <= 1, "{}", world.log_text());
    }

    #[test]
    fn update_never_exceeds_its_parallelism(rollout in update()) {
        let mut world = start_update(&rollout, None);
        // The fewest and the most tasks that were running after any log entry.
        let extremes = Rc::new(RefCell::new((usize::MAX, 0_usize)));
        let watched_extremes = Rc::clone(&extremes);
        world.watcher = Some(Box::new(move |state| {
            let running = state.tasks().filter(|task| task.status.state == TaskState::Running).count();
            let mut bounds = watched_extremes.borrow_mut();
            *bounds = (bounds.0.min(running), bounds.1.max(running));
        }));
        world.advance(300_000);
        let (fewest, most) = *extremes.borrow();
        let replicas = rollout.replicas as usize;
        let parallelism = if rollout.parallelism == 0 { replicas } else { rollout.parallelism as usize };
        // Stop-first may lack up to `parallelism` tasks, and start-first may have that many extra.
        match rollout.order {
            UpdateOrder::StopFirst | UpdateOrder::StopFirstInUpdates => {
                prop_assert!(fewest + parallelism >= replicas, "{fewest} of {replicas} ran\n{}", world.log_text());
                prop_assert!(most <= replicas, "{most} ran\n{}", world.log_text());
            }
            UpdateOrder::StartFirst | UpdateOrder::Auto => {
                prop_assert!(fewest >= replicas, "{fewest} of {replicas} ran\n{}", world.log_text());
                prop_assert!(most <= replicas + parallelism, "{most} ran\n{}", world.log_text());
            }
        }
        prop_assert_eq!(outcome(&world), Some((RolloutState::Completed, replicas, replicas)));
    }

    /// The outcome of an update, successful or not, does not depend on when the leader changes.
    #[test]
    fn update_outcome_is_independent_of_leader_failover(rollout in update(), fails in 0_u8..4, action in 0_u8..3) {
        let behavior = match fails {
            0 => Some(ImageBehavior::Crash),
            1 => Some(ImageBehavior::PullFails),
            2 => Some(ImageBehavior::FailAfter(1_500)),
            _ => None,
        };
        let rollout = Update { action, ..rollout };
        let mut baseline = start_update(&rollout, behavior);
        let steps = run_steps(&mut baseline, None);
        let expected = outcome(&baseline);
        // Repeat the run with a failover at up to twelve evenly spaced steps.
        for failover_step in (0..steps).step_by(1 + steps / 12) {
            let mut world = start_update(&rollout, behavior);
            run_steps(&mut world, Some(failover_step));
            prop_assert_eq!(outcome(&world), expected, "failover at step {}\n{}", failover_step, world.log_text());
        }
    }
}

/// A random rolling update, and the cluster on which it runs.
#[derive(Debug, Clone)]
struct Update {
    seed: u64,
    nodes: usize,
    replicas: u64,
    parallelism: u64,
    delay_ms: u64,
    monitor_ms: u64,
    order: UpdateOrder,
    /// The failure action: 0 pauses, 1 continues and 2 rolls back.
    action: u8,
}

fn update() -> impl Strategy<Value = Update> {
    let waits = (
        prop_oneof![Just(0_u64), Just(2_000)],
        prop_oneof![Just(0_u64), Just(5_000)],
    );
    let order = prop_oneof![Just(UpdateOrder::StopFirst), Just(UpdateOrder::StartFirst)];
    (any::<u64>(), 1_usize..4, 1_u64..7, 0_u64..4, waits, order).prop_map(
        |(seed, nodes, replicas, parallelism, (delay_ms, monitor_ms), order)| Update {
            seed,
            nodes,
            replicas,
            parallelism,
            delay_ms,
            monitor_ms,
            order,
            action: 0,
        },
    )
}

/// Creates a converged service `web` with the image `app:1`, and submits its update to `app:2`. `behavior`
/// makes the new image fail.
fn start_update(update: &Update, behavior: Option<ImageBehavior>) -> World {
    let mut world = World::new(update.seed);
    for number in 0..update.nodes {
        world.add_node(
            &format!("n{number}"),
            Resources {
                nano_cpus: 64_000_000_000,
                ..Resources::default()
            },
        );
    }
    let mut before = spec("web".to_owned(), update.replicas);
    for policy in [&mut before.settings.update, &mut before.settings.rollback] {
        policy.parallelism = update.parallelism;
        policy.delay_ms = update.delay_ms;
        policy.monitor_ms = update.monitor_ms;
        policy.order = update.order;
    }
    before.settings.update.failure_action = match update.action {
        0 => FailureAction::Pause,
        1 => FailureAction::Continue,
        _ => FailureAction::Rollback,
    };
    before.settings.restart.max_attempts = 2;
    before.settings.restart.delay_ms = 1_000;
    let mut after = before.clone();
    let id = world
        .operator(|request| revise::create(request, before, None))
        .expect("created");
    world.advance(10_000);
    world.log.clear();
    world
        .image_behaviors
        .extend(behavior.map(|behavior| ("app:2".to_owned(), behavior)));
    "app:2".clone_into(&mut after.template.container.image);
    world.operator(|request| revise::update(request, id, after));
    world
}

/// Runs the cluster for five simulated minutes and returns the number of steps. Changes the leader before
/// step `failover_step`.
fn run_steps(world: &mut World, failover_step: Option<usize>) -> usize {
    let mut steps = 0;
    let end = world.now + 300_000;
    while world.now < end {
        if failover_step == Some(steps) {
            world.change_leader();
        }
        steps += 1;
        let decided = world.step();
        let worked = world.work();
        if !decided && !worked {
            world.pass_time(end);
        }
    }
    steps
}

/// Returns the rollout state, the number of running tasks, and how many of those run the new image.
fn outcome(world: &World) -> Option<(RolloutState, usize, usize)> {
    let service = world.service_named("web");
    let running = world.running(service.id);
    let has_new_image = |task: &&Task| {
        world
            .state
            .template_of(task)
            .is_some_and(|template| template.container.image == "app:2")
    };
    let slots: BTreeSet<SlotKey> = running.iter().map(|task| task.plan.slot).collect();
    assert_eq!(
        slots.len(),
        running.len(),
        "two tasks run in one slot\n{}",
        world.log_text()
    );
    let new = running.iter().filter(has_new_image).count();
    Some((service.rollout?.state, running.len(), new))
}

//! Property test with random sequences of operator actions and failures. No invariant may be violated at any
//! point, and the cluster must converge to its desired state once all failures are healed.
//!
//! `World` is an in-memory cluster with the real leader and simulated agents. It checks the invariants after
//! every applied entry.

use proptest::prelude::*;
use shoal_core::invariants;
use shoal_core::ops::service::revise::{self, RollbackScope};
use shoal_core::simulate::{SimulatedEvent, simulate};
use shoal_proto::object::job::JobState;
use shoal_proto::object::node::Availability;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{
    HostPort, SchedulingMode, Service, ServiceSettings, ServiceSpec, TaskTemplate,
};
use shoal_proto::object::task::{Fault, Task, TaskState};
use shoal_proto::object::update::{FailureAction, RolloutState, UpdateOrder};
use shoal_proto::spec::constraint;
use shoal_proto::spec::container::{Mount, MountKind};
use shoal_proto::spec::resources::Resources;
use shoal_proto::spec::separation::Separation;

use crate::world::World;
use crate::world::agent::{ImageBehavior, Rebooted};

const NODES: usize = 4;
/// The CPU reservation of a `web` task. Each node has four cores.
const LIGHT_NANO_CPUS: u64 = 900_000_000;
/// A larger CPU reservation, for updates that may not fit.
const HEAVY_NANO_CPUS: u64 = 2_500_000_000;

const SERVICES: [&str; 5] = ["web", "api", "agent", "db", "batch"];

/// One random action. Services are indexes into `SERVICES`, and node `i` is named `n{i}`.
#[derive(Debug, Clone)]
enum Event {
    Scale(usize, u64),
    /// Updates a service to the image with this tag.
    Update(usize, u8, UpdateParams),
    Rollback(usize),
    Drain(usize),
    Pause(usize),
    Activate(usize),
    /// Disconnects a node.
    Lose(usize),
    /// Reconnects a node.
    Return(usize),
    Reboot(usize),
    /// Sets whether a node has the label that constrained services avoid.
    Label(usize, bool),
    /// Crashes the nth running task.
    Fail(usize),
    /// Ends the nth running task as an Engine restart would.
    EngineRestart(usize),
    /// Gives the image with this tag one of the behaviors in `apply_event`.
    ImageBehavior(u8, u8),
    Priority(usize, i64),
    /// Gives a service one `apart_from` rule, which is a preference if the flag is set.
    Apart(usize, usize, bool),
    /// Simulates the drain of a node.
    Simulate(usize),
    LeaderChange,
    /// Runs one reconcile pass.
    Step,
    /// Lets the agents advance each task by one state.
    Work,
    /// Runs the leader and the agents until they are idle.
    Settle,
    /// Advances time by this many milliseconds.
    Advance(u64),
}

#[derive(Debug, Clone)]
struct UpdateParams {
    parallelism: u64,
    delay_ms: u64,
    monitor_ms: u64,
    /// The failure action: 0 pauses, 1 continues, 2 is unset and 3 rolls back.
    action: u8,
    /// Whether the service avoids nodes with the label `skip=yes`.
    constrained: bool,
    /// Whether `web` reserves `HEAVY_NANO_CPUS`.
    heavy: bool,
}

fn update_params() -> impl Strategy<Value = UpdateParams> {
    let waits = prop_oneof![Just(0_u64), Just(3_000)];
    let content = (any::<bool>(), any::<bool>());
    (0_u64..4, waits.clone(), waits, 0_u8..4, content).prop_map(
        |(parallelism, delay_ms, monitor_ms, action, (constrained, heavy))| UpdateParams {
            parallelism,
            delay_ms,
            monitor_ms,
            action,
            constrained,
            heavy,
        },
    )
}

fn event() -> impl Strategy<Value = Event> {
    let service = 0..SERVICES.len();
    let node = 0..NODES;
    prop_oneof![
        // Only `web` and `api` are scaled.
        1 => (0_usize..2, 0_u64..7).prop_map(|(service, replicas)| Event::Scale(service, replicas)),
        4 => (service.clone(), 1_u8..5, update_params()).prop_map(|(service, image, params)| Event::Update(service, image, params)),
        1 => service.clone().prop_map(Event::Rollback),
        1 => node.clone().prop_map(Event::Drain),
        1 => node.clone().prop_map(Event::Pause),
        2 => node.clone().prop_map(Event::Activate),
        1 => node.clone().prop_map(Event::Lose),
        2 => node.clone().prop_map(Event::Return),
        1 => node.clone().prop_map(Event::Reboot),
        1 => (node, any::<bool>()).prop_map(|(node, is_skipped)| Event::Label(node, is_skipped)),
        1 => (0_usize..20).prop_map(Event::Fail),
        1 => (0_usize..20).prop_map(Event::EngineRestart),
        1 => (1_u8..5, 0_u8..5).prop_map(|(image, behavior)| Event::ImageBehavior(image, behavior)),
        2 => Just(Event::LeaderChange),
        4 => Just(Event::Step),
        4 => Just(Event::Work),
        2 => Just(Event::Settle),
        4 => (1_u64..9_000).prop_map(Event::Advance),
    ]
}

/// Returns an event for a cluster in which the services compete.
fn contended_event() -> impl Strategy<Value = Event> {
    let service = 0..SERVICES.len();
    prop_oneof![
        12 => event(),
        1 => (0..NODES).prop_map(Event::Simulate),
        2 => (service.clone(), -1_i64..3).prop_map(|(service, priority)| Event::Priority(service, priority)),
        1 => (service.clone(), service, any::<bool>()).prop_map(|(service, other, is_preference)| Event::Apart(service, other, is_preference)),
    ]
}

/// Creates `NODES` nodes and these services:
///
/// - `web`: four replicas with a CPU reservation.
/// - `api`: three replicas with a host port.
/// - `agent`: a global service.
/// - `db`: one replica with a local volume.
/// - `batch`: a job with five completions, two at a time.
///
/// If `is_contended`, all of them reserve CPU, and replicas spread again by themselves.
fn cluster(seed: u64, is_contended: bool) -> World {
    let mut world = World::new(seed);
    let resources = Resources {
        nano_cpus: 4_000_000_000,
        memory_bytes: 8 << 30,
        pids: 0,
    };
    for number in 0..NODES {
        world.add_node(&format!("n{number}"), resources);
    }
    if is_contended {
        world.change_cluster(|spec| spec.rebalance_after_ms = 5_000);
    }
    for name in SERVICES {
        let mut spec = ServiceSpec {
            name: name.to_owned(),
            settings: Default::default(),
            template: TaskTemplate::default(),
        };
        if is_contended {
            spec.template.resources.reservations.nano_cpus = 700_000_000;
        }
        "app:0".clone_into(&mut spec.template.container.image);
        spec.settings.restart.delay_ms = 1_000;
        // Each service keeps one update order. A task started under one order would violate the invariants of
        // another.
        spec.settings.update.order = match name {
            "api" => UpdateOrder::StartFirst,
            "db" | "agent" => UpdateOrder::StopFirst,
            _ => UpdateOrder::Auto,
        };
        match name {
            "agent" => spec.settings.mode = SchedulingMode::Global,
            "db" => spec.template.container.mounts.push(data_volume()),
            "batch" => {
                spec.settings.mode = SchedulingMode::ReplicatedJob {
                    max_concurrent: 2,
                    total_completions: 5,
                };
                "batch:0".clone_into(&mut spec.template.container.image);
            }
            "api" => {
                spec.settings.mode = SchedulingMode::Replicated { replicas: 3 };
                spec.template.host_ports.push(HostPort::tcp(80, 80));
            }
            _ => {
                spec.settings.mode = SchedulingMode::Replicated { replicas: 4 };
                spec.template.resources.reservations.nano_cpus = LIGHT_NANO_CPUS;
            }
        }
        world.operator(|request| revise::create(request, spec, None));
    }
    make_jobs_complete(&mut world);
    world
}

/// Makes all job images exit successfully after three seconds.
fn make_jobs_complete(world: &mut World) {
    for image in 0..5 {
        world
            .image_behaviors
            .insert(format!("batch:{image}"), ImageBehavior::CompleteAfter(3_000));
    }
}

fn data_volume() -> Mount {
    Mount {
        destination: "/data".to_owned(),
        read_only: false,
        kind: MountKind::volume("data"),
    }
}

fn apply_event(world: &mut World, event: &Event) {
    let node = |number: &usize| format!("n{number}");
    let alive = |world: &World, number: &usize| world.agents[&world.node_named(&node(number)).id].alive;
    match event {
        Event::Scale(service, replicas) => {
            let id = world.service_named(SERVICES[*service]).id;
            // `api` uses a host port, so more replicas than nodes cannot be placed and an update would never
            // finish.
            let max_replicas = if SERVICES[*service] == "api" {
                NODES as u64
            } else {
                u64::MAX
            };
            world.operator(|request| revise::scale(request, id, (*replicas).min(max_replicas)));
        }
        Event::Update(service, image, params) => update(world, SERVICES[*service], *image, params),
        Event::Rollback(service) => {
            let id = world.service_named(SERVICES[*service]).id;
            world.operator(|request| revise::rollback(request, id, None, RollbackScope::Template));
        }
        Event::Drain(number) => set_availability(world, &node(number), Availability::Drain),
        Event::Pause(number) => set_availability(world, &node(number), Availability::Pause),
        Event::Activate(number) => set_availability(world, &node(number), Availability::Active),
        Event::Lose(number) => world.disconnect(&node(number)),
        Event::Return(number) if !alive(world, number) => world.reconnect(&node(number), Rebooted::No),
        Event::Reboot(number) => world.reconnect(&node(number), Rebooted::Yes),
        Event::Label(number, is_skipped) => set_label(world, &node(number), *is_skipped),
        Event::Fail(nth) => fail_task(world, *nth, Fault::Own, None),
        Event::EngineRestart(nth) => fail_task(world, *nth, Fault::None, Some(Reason::EngineRestarted)),
        Event::ImageBehavior(image, behavior) => {
            let behavior = match behavior {
                0 => Some(ImageBehavior::PullFails),
                1 => Some(ImageBehavior::Crash),
                2 => Some(ImageBehavior::FailAfter(2_000)),
                3 => Some(ImageBehavior::SlowPull),
                _ => None,
            };
            let image = format!("app:{image}");
            match behavior {
                Some(behavior) => world.image_behaviors.insert(image, behavior),
                None => world.image_behaviors.remove(&image),
            };
        }
        Event::Priority(service, priority) => {
            change_settings(world, SERVICES[*service], |settings| {
                settings.priority = *priority
            });
        }
        Event::Apart(service, other, is_preference) => {
            let rule = Separation {
                is_preference: *is_preference,
                ..Separation::by_node(SERVICES[*other])
            };
            change_settings(world, SERVICES[*service], |settings| {
                settings.apart_from = vec![rule]
            });
        }
        Event::Simulate(number) => simulate_drain(world, &node(number)),
        Event::LeaderChange => world.change_leader(),
        Event::Step => {
            world.step();
        }
        Event::Work => {
            world.work();
        }
        Event::Settle => world.settle(),
        Event::Advance(ms) => world.advance(*ms),
        Event::Return(_) => {}
    }
}

fn set_label(world: &mut World, name: &str, is_skipped: bool) {
    let skip = if is_skipped { "yes" } else { "no" };
    world.change_node(name, |node| {
        node.plan.labels.insert("skip".to_owned(), skip.to_owned());
    });
}

fn simulate_drain(world: &World, node: &str) {
    let drain = SimulatedEvent::Drain(world.node_named(node).id);
    let warnings = simulate(&world.state, &[drain].into(), world.now).warnings;
    assert!(!warnings.concat().contains("did not finish"), "{warnings:?}");
}

fn change_settings(world: &mut World, name: &str, change: impl FnOnce(&mut ServiceSettings)) {
    let service = world.service_named(name);
    let mut spec = world.state.spec_of(&service).expect("its revision");
    change(&mut spec.settings);
    world.operator(|request| revise::update(request, service.id, spec));
}

fn set_availability(world: &mut World, name: &str, availability: Availability) {
    world.change_node(name, |node| node.plan.availability = availability);
}

fn fail_task(world: &mut World, nth: usize, fault: Fault, reason: Option<Reason>) {
    let is_reachable = |task: &Task| task.plan.node.is_some_and(|node| world.agents[&node].alive);
    let running: Vec<Task> = world
        .state
        .tasks()
        .filter(|task| task.status.state == TaskState::Running && is_reachable(task))
        .map(|task| Task::clone(task))
        .collect();
    if let Some(task) = running.get(nth) {
        world.end_task(task, TaskState::Failed, fault, reason);
    }
}

/// Updates the named service to the image with the tag `image`.
fn update(world: &mut World, name: &str, image: u8, params: &UpdateParams) {
    let service = world.service_named(name);
    let revision = world.state.revision(service.revision).expect("its revision");
    let mut spec = ServiceSpec {
        name: name.to_owned(),
        settings: service.settings.clone(),
        template: TaskTemplate::clone(&revision.template),
    };
    let is_job = spec.settings.mode.is_job();
    let repository = if is_job { "batch" } else { "app" };
    spec.template.container.image = format!("{repository}:{image}");
    spec.template.placement.constraints.clear();
    if params.constrained {
        spec.template
            .placement
            .constraints
            .push("node.labels.skip!=yes".to_owned());
    }
    if name == "web" {
        spec.template.resources.reservations.nano_cpus = if params.heavy {
            HEAVY_NANO_CPUS
        } else {
            LIGHT_NANO_CPUS
        };
    }
    if is_job {
        world.operator(|request| revise::update(request, service.id, spec));
        return;
    }
    for policy in [&mut spec.settings.update, &mut spec.settings.rollback] {
        policy.parallelism = params.parallelism;
        policy.delay_ms = params.delay_ms;
        policy.monitor_ms = params.monitor_ms;
    }
    spec.settings.update.failure_action = match params.action {
        0 => FailureAction::Pause,
        1 => FailureAction::Continue,
        2 => FailureAction::Auto,
        _ => FailureAction::Rollback,
    };
    world.operator(|request| revise::update(request, service.id, spec));
}

/// Clears all failures and restarts paused rollouts.
fn heal(world: &mut World) {
    world.image_behaviors.clear();
    make_jobs_complete(world);
    for number in 0..NODES {
        let name = format!("n{number}");
        let id = world.node_named(&name).id;
        if !world.agents[&id].alive {
            world.reconnect(&name, Rebooted::No);
        }
        set_availability(world, &name, Availability::Active);
        world.change_node(&name, |node| {
            node.plan.labels.clear();
        });
    }
    make_light(world);
    world.advance(120_000);
    for name in SERVICES {
        let service = world.service_named(name);
        if service
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.state == RolloutState::Paused)
        {
            let mut spec = ServiceSpec {
                name: name.to_owned(),
                settings: service.settings.clone(),
                template: TaskTemplate::clone(
                    &world
                        .state
                        .revision(service.revision)
                        .expect("its revision")
                        .template,
                ),
            };
            spec.template.force_update += 1;
            world.operator(|request| revise::update(request, service.id, spec));
        }
    }
    world.advance(120_000);
}

/// Reverts `web` to the light reservation, because an update that does not fit never finishes.
fn make_light(world: &mut World) {
    let web = world.service_named("web");
    let desired = world.state.revision(web.revision).expect("its revision");
    let mut template = TaskTemplate::clone(&desired.template);
    if template.resources.reservations.nano_cpus == HEAVY_NANO_CPUS {
        template.resources.reservations.nano_cpus = LIGHT_NANO_CPUS;
        let spec = ServiceSpec {
            name: web.name,
            settings: web.settings,
            template,
        };
        world.operator(|request| revise::update(request, web.id, spec));
    }
}

/// Asserts that a task has the desired container spec and meets the constraints. Its revision number may
/// differ.
fn check_content(world: &World, service: &Service, task: &Task) {
    let desired = &world
        .state
        .revision(service.revision)
        .expect("its revision")
        .template;
    let actual = world.state.template_of(task).expect("its template");
    let (name, log) = (&service.name, world.log_text());
    assert_eq!(actual.container, desired.container, "{name}\n{log}");
    let node = task
        .plan
        .node
        .and_then(|node| world.state.node(node))
        .expect("a node");
    let constraints = constraint::parse_all(&desired.placement.constraints).expect("valid constraints");
    assert!(
        constraints.iter().all(|constraint| constraint.matches(node)),
        "a task of {name} violates its constraints\n{log}"
    );
}

/// Asserts that the job is complete, that every other service runs its desired tasks, and that a new leader
/// has nothing left to do.
fn check_healed(world: &mut World) {
    for name in SERVICES {
        let service = world.service_named(name);
        if let Some(job) = &service.job {
            assert_eq!(job.state, JobState::Complete, "{name}\n{}", world.log_text());
            continue;
        }
        let desired = match service.settings.mode {
            SchedulingMode::Replicated { replicas } => replicas as usize,
            _ => NODES,
        };
        let running = world.running(service.id);
        let log = world.log_text();
        assert_eq!(running.len(), desired, "running tasks of {name}\n{log}");
        for task in &running {
            check_content(world, &service, task);
        }
    }
    let unsettled = invariants::check_settled(&world.state);
    assert!(unsettled.is_empty(), "{unsettled:?}\n{}", world.log_text());
    world.change_leader();
    assert!(
        !world.step(),
        "a new leader finds nothing to do\n{}",
        world.log_text()
    );
}

#[test]
fn job_task_stops_with_a_true_reason_after_its_drain_is_cancelled() {
    let params = UpdateParams {
        parallelism: 0,
        delay_ms: 0,
        monitor_ms: 0,
        action: 0,
        constrained: true,
        heavy: false,
    };
    let events = [
        Event::Update(4, 1, params),
        Event::Settle,
        Event::Label(0, true),
        Event::Drain(0),
        Event::Step,
        Event::Pause(0),
        Event::Settle,
    ];
    assert_heals_after(0, &events);
}

#[test]
fn simulation_ends_while_an_update_waits_for_capacity() {
    let params = UpdateParams {
        parallelism: 1,
        delay_ms: 3_000,
        monitor_ms: 0,
        action: 0,
        constrained: false,
        heavy: false,
    };
    let mut world = cluster(0, true);
    let events = [
        Event::Settle,
        Event::Apart(1, 3, false),
        Event::Update(1, 1, params),
        Event::Simulate(1),
    ];
    for event in events {
        apply_event(&mut world, &event);
    }
}

/// Regression test from the property below: the update advances in the same transaction as the scale-down.
#[test]
fn converges_after_a_scale_down_during_an_update_step() {
    let params = UpdateParams {
        parallelism: 0,
        delay_ms: 0,
        monitor_ms: 0,
        action: 0,
        constrained: false,
        heavy: false,
    };
    // Service 0 is `web`: update all its replicas at once to image 1, and scale it to one replica midway.
    assert_heals_after(
        0,
        &[
            Event::Settle,
            Event::Update(0, 1, params),
            Event::Step,
            Event::Work,
            Event::Scale(0, 1),
        ],
    );
}

/// Regression test from the property below: two replicas must leave their nodes, and only one of them runs.
#[test]
fn scale_down_keeps_a_running_task_that_must_leave_its_node() {
    let events = [
        Event::Lose(1),
        Event::Scale(0, 5),
        Event::Settle,
        Event::Scale(1, 2),
        Event::Apart(1, 4, false),
        Event::Settle,
    ];
    assert_contention_heals_after(0, &events);
}

/// Regression test from the property below: the surplus task may have started, so it waits at the stop gate.
#[test]
fn revision_is_not_good_while_a_scale_down_waits_for_a_silent_node() {
    let events = [
        Event::Lose(0),
        Event::Advance(199),
        Event::Advance(4_801),
        Event::Scale(0, 3),
        Event::Settle,
    ];
    assert_heals_after(0, &events);
}

/// Regression test from the property below: a running task stops before the surplus ones on a silent node.
#[test]
fn scale_down_need_not_wait_for_a_silent_node() {
    let events = [
        Event::Lose(0),
        Event::Scale(0, 6),
        Event::Settle,
        Event::Scale(0, 1),
        Event::Step,
    ];
    assert_heals_after(0, &events);
}

fn assert_heals_after(seed: u64, events: &[Event]) {
    let mut world = play(cluster(seed, false), events);
    heal(&mut world);
    check_healed(&mut world);
}

/// Without the rules, everything fits, provided that `web` makes room for the services with fewer choices.
fn assert_contention_heals_after(seed: u64, events: &[Event]) {
    let mut world = play(cluster(seed, true), events);
    for name in SERVICES {
        change_settings(&mut world, name, |settings| {
            settings.apart_from.clear();
            settings.priority = i64::from(name != "web");
        });
    }
    heal(&mut world);
    check_healed(&mut world);
}

fn play(mut world: World, events: &[Event]) -> World {
    for event in events {
        world.log.push(format!("-- {event:?}"));
        apply_event(&mut world, event);
    }
    world.log.push("-- heal".to_owned());
    world
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: cases(),
        max_shrink_iters: 400,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]
    #[test]
    fn cluster_converges_after_any_event_sequence(seed in any::<u64>(), events in prop::collection::vec(event(), 1..40)) {
        assert_heals_after(seed, &events);
    }

    #[test]
    fn competing_services_converge(seed in any::<u64>(), events in prop::collection::vec(contended_event(), 1..40)) {
        assert_contention_heals_after(seed, &events);
    }
}

fn cases() -> u32 {
    std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|cases| cases.parse().ok())
        .unwrap_or(64)
}

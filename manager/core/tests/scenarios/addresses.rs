//! Tests for the address lifecycle: each address is assigned once, quarantined for a minute after use, and
//! eventually released.
//!
//! Tasks and the virtual IP of each service take their addresses from the lower half of a subnet, so a /26
//! has 31. The upper half is split into *blocks*, one for each node that uses the network.
//!
//! `World` is an in-memory cluster with the real leader and simulated agents. It checks all invariants after
//! every applied entry. `settle` runs it until it is idle, and `advance` also moves its clock by that many
//! milliseconds.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use proptest::prelude::*;
use shoal_core::allocator::{QUARANTINE_MS, address, subnet};
use shoal_core::ops::network::move_ingress;
use shoal_core::ops::service::revise;
use shoal_core::state::{State, Transaction};
use shoal_proto::id::ServiceId;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::ingress_network;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, ServiceSpec, TaskTemplate};
use shoal_proto::object::task::{Fault, Task, TaskState};
use shoal_proto::spec::resources::Resources;

use crate::world::agent::Rebooted;
use crate::world::{World, net};

fn spec(name: &str, replicas: u64, networks: &[&str]) -> ServiceSpec {
    let mut template = TaskTemplate::default();
    "app:1".clone_into(&mut template.container.image);
    template.networks = networks.iter().map(|name| net::attachment(name)).collect();
    let mut spec = ServiceSpec {
        name: name.to_owned(),
        settings: Default::default(),
        template,
    };
    spec.settings.mode = SchedulingMode::Replicated { replicas };
    spec.settings.restart.delay_ms = 0;
    spec
}

fn create_service(world: &mut World, name: &str, replicas: u64, networks: &[&str]) -> ServiceId {
    let spec = spec(name, replicas, networks);
    world
        .operator(|request| revise::create(request, spec, None))
        .expect("a valid service")
}

fn add_nodes(world: &mut World, count: usize) {
    for number in 1..=count {
        world.add_node(&format!("n{number}"), Resources::default());
    }
}

fn fail_task(world: &mut World, task: &Task) {
    world.end_task(task, TaskState::Failed, Fault::Own, None);
}

/// Returns the addresses of the service's non-terminal tasks.
fn addresses(state: &State, service: ServiceId) -> Vec<Ipv4Addr> {
    let unfinished = state
        .tasks_of_service(service)
        .filter(|task| !task.status.state.is_terminal());
    unfinished
        .flat_map(|task| &task.plan.addresses)
        .map(|(_, address)| *address)
        .collect()
}

#[test]
fn ingress_moves_once_its_tasks_have_stopped_and_waits_for_no_lost_node() {
    let mut world = World::new(1);
    add_nodes(&mut world, 2);
    let mut transaction = Transaction::new();
    transaction.put(subnet::ingress(world.state.cluster_spec(), &[]).unwrap());
    world.apply(vec![transaction]);
    world.add_network("net", "10.1.0.0/24");
    let web = create_service(&mut world, "web", 4, &[]);
    let db = create_service(&mut world, "db", 1, &["net"]);
    world.settle();
    let untouched = world.running(db);
    let other_node = if world.nodes[&untouched[0].plan.node.unwrap()] == "n1" {
        "n2"
    } else {
        "n1"
    };
    world.disconnect(other_node);

    let in_use = move_ingress(&world.state, "10.1.0.0/16".parse().unwrap()).unwrap_err();
    assert!(
        in_use.message.contains("overlaps 10.1.0.0/24 of network net"),
        "{in_use:?}"
    );
    let to: Subnet = "172.20.0.0/16".parse().unwrap();
    world.apply(vec![move_ingress(&world.state, to).unwrap()]);
    world.step();
    world.change_leader();
    world.advance(60_000);

    let ingress = world.state.network(ingress_network()).unwrap();
    assert_eq!((ingress.subnet, ingress.moving_to()), (Some(to), None));
    assert!(move_ingress(&world.state, to).unwrap().is_empty());
    world.reconnect(other_node, Rebooted::No);
    world.advance(1_000);
    let moved = addresses(&world.state, web);
    assert!(
        moved.len() == 4 && moved.iter().all(|address| to.contains(*address)),
        "{moved:?}"
    );
    assert_eq!(world.running(db), untouched);
}

#[test]
fn assigned_task_has_an_address() {
    let mut world = World::new(1);
    add_nodes(&mut world, 2);
    let net = world.add_network("net", "10.1.0.0/24");
    let web = create_service(&mut world, "web", 3, &["net"]);
    world.settle();
    assert_eq!(addresses(&world.state, web).len(), 3);
    let vip = &world.state.service(web).unwrap().addresses;
    assert_eq!(vip.len(), 1);
    let network = world.state.network(net).unwrap();
    let nodes_with_tasks: BTreeSet<_> = world.state.nodes_on_network(net).collect();
    assert_eq!(
        network.blocks.keys().copied().collect::<BTreeSet<_>>(),
        nodes_with_tasks
    );
    // Three tasks and the virtual IP.
    assert_eq!(address::usage(&world.state, network).unwrap().used, 4);
}

#[test]
fn failing_slot_uses_every_address_before_reusing_one() {
    let mut world = World::new(1);
    add_nodes(&mut world, 1);
    world.add_network("net", "10.1.0.0/26");
    let mut spec = spec("web", 1, &["net"]);
    // Bounded restart attempts disable the growing backoff.
    spec.settings.restart.max_attempts = 100;
    let web = world.operator(|request| revise::create(request, spec, None));
    let web = web.expect("a valid service");
    // The virtual IP leaves 30 addresses. Each round must get a new one, even after older ones leave
    // quarantine.
    let mut seen = BTreeSet::new();
    for round in 0..30 {
        world.advance(10_000);
        let running = world.running(web);
        let task = running.first().expect("the task was restarted");
        assert!(seen.insert(task.plan.addresses[0].1), "round {round}: {seen:?}");
        fail_task(&mut world, task);
    }
}

#[test]
fn tasks_on_a_full_network_wait_until_quarantine_ends() {
    let mut world = World::new(1);
    add_nodes(&mut world, 2);
    world.add_network("net", "10.1.0.0/26");
    let web = create_service(&mut world, "web", 20, &["net"]);
    let api = create_service(&mut world, "api", 20, &["net"]);
    world.advance(10_000);
    // 31 addresses, minus two virtual IPs. The other 11 of the 40 tasks wait.
    assert_eq!(world.running(web).len() + world.running(api).len(), 29);
    let pending = world
        .state
        .tasks()
        .filter(|task| matches!(task.plan.pending.as_deref(), Some(Reason::NetworkFull { .. })));
    assert_eq!(pending.count(), 11);
    // The addresses of `web` go to the rest of `api`, once their quarantine has ended.
    world.operator(|request| revise::remove(request, web));
    world.advance(30_000);
    let before = world.running(api).len();
    world.advance(QUARANTINE_MS);
    assert_eq!(
        world.running(api).len(),
        20,
        "{before} tasks were running before the quarantine ended"
    );
}

/// One random action. Service `i` is named `s{i}`.
#[derive(Debug, Clone)]
enum Action {
    /// Scales a service to this many replicas, or creates it.
    Scale(usize, u64),
    /// Crashes the nth running task.
    Fail(usize),
    /// Advances time by this many milliseconds.
    Wait(u64),
    Remove(usize),
    ChangeLeader,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        (0_usize..3, 0_u64..16).prop_map(|(service, replicas)| Action::Scale(service, replicas)),
        (0_usize..50).prop_map(Action::Fail),
        (0_u64..90_000).prop_map(Action::Wait),
        (0_usize..3).prop_map(Action::Remove),
        Just(Action::ChangeLeader),
    ]
}

fn perform(world: &mut World, action: &Action) {
    let name = |service: &usize| format!("s{service}");
    match action {
        Action::Scale(service_index, replicas) => match world
            .state
            .service_named(&name(service_index))
            .map(|found| found.id)
        {
            Some(id) => drop(world.operator(|request| revise::scale(request, id, *replicas))),
            None => {
                let networks: &[&str] = if *service_index == 2 {
                    &["small", "large"]
                } else {
                    &["small"]
                };
                let spec = spec(&name(service_index), *replicas, networks);
                world.operator(|request| revise::create(request, spec, None));
            }
        },
        Action::Fail(which) => {
            let running: Vec<Task> = world
                .state
                .tasks()
                .filter(|task| task.status.state == TaskState::Running)
                .map(|task| Task::clone(task))
                .collect();
            if let Some(task) = running.get(which % running.len().max(1)) {
                fail_task(world, task);
            }
        }
        Action::Wait(ms) => world.advance(*ms),
        Action::Remove(service_index) => {
            if let Some(id) = world
                .state
                .service_named(&name(service_index))
                .map(|found| found.id)
            {
                world.operator(|request| revise::remove(request, id));
            }
        }
        Action::ChangeLeader => world.change_leader(),
    }
    world.settle();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn all_addresses_and_blocks_are_released(actions in prop::collection::vec(action(), 1..25)) {
        let mut world = World::new(7);
        add_nodes(&mut world, 3);
        let networks = [world.add_network("small", "10.1.0.0/26"), world.add_network("large", "10.2.0.0/24")];
        for action in &actions {
            perform(&mut world, action);
        }
        for service in 0..3 {
            perform(&mut world, &Action::Remove(service));
        }
        world.advance(3 * QUARANTINE_MS);
        for id in networks {
            let network = world.state.network(id).unwrap().clone();
            prop_assert_eq!(world.state.held_addresses(id).count(), 0);
            prop_assert!(network.blocks.is_empty(), "{:?}", network.blocks);
            let (quarantined, _) = address::quarantined(&world.state, &network, world.now);
            prop_assert!(quarantined.is_empty());
        }
    }
}

//! Property test for the what-if simulator. Simulates a node failure or drain, then performs it, and checks
//! that the tasks end up where predicted.
//!
//! `World` is an in-memory cluster with the real leader and simulated agents.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use shoal_core::ops::service::revise;
use shoal_core::simulate::{SimulatedEvent, SlotResult, simulate};
use shoal_core::state::State;
use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::node::{Availability, NodeState};
use shoal_proto::object::service::{HostPort, SchedulingMode, ServiceSpec, SlotKey, TaskTemplate};
use shoal_proto::object::task::TaskState;
use shoal_proto::spec::resources::Resources;

use crate::world::World;

#[derive(Debug, Clone)]
struct ServiceParams {
    replicas: u64,
    half_cores: u64,
    max_per_node: u64,
    host_port: Option<u16>,
    zone: Option<u8>,
    is_global: bool,
}

fn service_params() -> impl Strategy<Value = ServiceParams> {
    let amounts = (0_u64..6, 0_u64..5, 0_u64..4);
    let port = prop::option::weighted(0.2, 80_u16..82);
    let zone = prop::option::weighted(0.3, 0_u8..2);
    (amounts, port, zone, prop::bool::weighted(0.15)).prop_map(|(amounts, host_port, zone, is_global)| {
        let (replicas, half_cores, max_per_node) = amounts;
        ServiceParams {
            replicas,
            half_cores,
            max_per_node: if is_global { 0 } else { max_per_node },
            host_port,
            zone,
            is_global,
        }
    })
}

fn spec(number: usize, params: &ServiceParams) -> ServiceSpec {
    let mut template = TaskTemplate::default();
    "app:1".clone_into(&mut template.container.image);
    template.resources.reservations.nano_cpus = params.half_cores * 500_000_000;
    template.placement.max_replicas_per_node = params.max_per_node;
    let zone = params.zone.map(|zone| format!("node.labels.zone=={zone}"));
    template.placement.constraints.extend(zone);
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
    spec.settings.mode = if params.is_global {
        SchedulingMode::Global
    } else {
        SchedulingMode::Replicated {
            replicas: params.replicas,
        }
    };
    spec
}

/// Maps each slot to the node of its running task. Only ready, active nodes count.
fn placements(state: &State) -> BTreeMap<(ServiceId, SlotKey), NodeId> {
    let running = state
        .tasks()
        .filter(|task| task.status.state == TaskState::Running && task.plan.desired.wants_to_run());
    let placements = running.filter_map(|task| {
        let node = state.node(task.plan.node?)?;
        let is_active =
            node.status.state == NodeState::Ready && node.plan.availability == Availability::Active;
        is_active.then_some(((task.plan.service, task.plan.slot), node.id))
    });
    placements.collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn simulation_predicts_task_placement(
        seed in any::<u64>(),
        cores in prop::collection::vec(1_u64..5, 2..6),
        services in prop::collection::vec(service_params(), 1..6),
        victims in prop::collection::btree_set(0_usize..6, 1..3),
        kill in any::<bool>(),
    ) {
        let mut world = World::new(seed);
        let mut names = Vec::new();
        for (number, cores) in cores.iter().enumerate() {
            let name = format!("n{number}");
            let resources = Resources { nano_cpus: cores * 1_000_000_000, ..Resources::default() };
            world.add_node(&name, resources);
            world.change_node(&name, |node| {
                node.plan.labels.insert("zone".to_owned(), (number % 2).to_string());
            });
            names.push(name);
        }
        for (number, params) in services.iter().enumerate() {
            let spec = spec(number, params);
            world.operator(|request| revise::create(request, spec, None));
        }
        world.advance(10_000);
        // Predict the outcome.
        let state_before = world.state.clone();
        let before = placements(&state_before);
        let victim_names: Vec<&String> = victims.iter().filter_map(|index| names.get(*index)).collect();
        let events: BTreeSet<SimulatedEvent> = victim_names
            .iter()
            .map(|name| world.node_named(name).id)
            .map(|id| if kill { SimulatedEvent::Kill(id) } else { SimulatedEvent::Drain(id) })
            .collect();
        let predicted = simulate(&world.state, &events, world.now);

        // Perform the events.
        for name in victim_names {
            if kill {
                world.disconnect(name);
            } else {
                world.change_node(name, |node| node.plan.availability = Availability::Drain);
            }
        }
        world.advance(180_000);
        let after = placements(&world.state);
        // Compare the prediction with the result.
        let outcomes: BTreeMap<(ServiceId, SlotKey), SlotResult> = predicted
            .tasks
            .iter()
            .filter_map(|outcome| {
                let task = state_before.task(outcome.task)?;
                Some(((task.plan.service, task.plan.slot), outcome.result.clone()))
            })
            .collect();
        for (slot, from) in &before {
            let found = after.get(slot);
            // A slot runs on its predicted node, runs nowhere for any other outcome, and stays put without
            // one.
            match outcomes.get(slot) {
                Some(SlotResult::Moved(to)) => prop_assert_eq!(found, Some(to), "{:?}", predicted),
                Some(_) => prop_assert_eq!(found, None, "{:?}", predicted),
                None => prop_assert_eq!(found, Some(from), "{:?}: {:?}", slot, predicted),
            }
        }
    }
}

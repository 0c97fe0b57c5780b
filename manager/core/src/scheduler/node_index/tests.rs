//! Property test that a search of the scheduler's node index returns the same node as a full scan: of the
//! nodes that pass the placement filters, the one with the fewest tasks and then the lowest id.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use shoal_proto::digest::Digest;
use shoal_proto::id::NodeId;
use shoal_proto::object::node::{Availability, NodeState};
use shoal_proto::object::service::{Platform, SchedulingMode, TaskTemplate};
use shoal_proto::object::task::TaskState;

use crate::fixture::Fixture;
use crate::scheduler::NodeCache;
use crate::scheduler::filter::{PlacementRequest, VolumeBinding};
use crate::scheduler::node_view::NodeView;
use crate::state::{Change, State};

/// The fixture names its nodes `n1`, `n2` and so on.
const CONSTRAINTS: [&str; 5] = [
    "node.labels.zone==1",
    "node.labels.zone!=0",
    "node.hostname==n2",
    "node.labels.zone==1 || node.hostname!=n1",
    "not a constraint",
];

/// A generated node.
#[derive(Debug)]
struct NodeSpec {
    zone: u8,
    arch: &'static str,
    is_paused: bool,
    cores: u64,
}

/// A change to a node's entry in the cache, made before a search.
#[derive(Debug, Clone, Copy)]
enum NodeEvent {
    Relabel {
        zone: u8,
    },
    MarkDown,
    /// Removing a node renumbers the others.
    Remove,
    /// Undoes `MarkDown` and `Remove`.
    Restore,
    Nothing,
}

/// One round of the test: an event, a search, and the placement of a task on the node that was found.
#[derive(Debug)]
struct Round {
    node: Index,
    event: NodeEvent,
    template: TaskTemplate,
    stops_placed_task: bool,
}

prop_compose! {
    fn any_node()(
        zone in 0_u8..3,
        arch in select(&["x86_64", "aarch64"][..]),
        is_paused in prop::bool::weighted(0.2),
        cores in 1_u64..9,
    ) -> NodeSpec {
        NodeSpec { zone, arch, is_paused, cores }
    }
}

prop_compose! {
    fn any_template()(
        half_cores in 0_u64..5,
        gib in 0_u64..3,
        constraint in prop::option::weighted(0.8, select(&CONSTRAINTS[..])),
        arch in prop::option::weighted(0.7, select(&["amd64", "arm64"][..])),
    ) -> TaskTemplate {
        let mut template = TaskTemplate::default();
        template.resources.reservations.nano_cpus = half_cores * 500_000_000;
        template.resources.reservations.memory_bytes = gib << 30;
        template.placement.constraints.extend(constraint.map(str::to_owned));
        let platform = arch.map(|arch| Platform { os: "linux".to_owned(), arch: arch.to_owned() });
        template.placement.platforms.extend(platform);
        template
    }
}

prop_compose! {
    fn any_round()(
        node in any::<Index>(),
        event in prop_oneof![
            1 => (0_u8..3).prop_map(|zone| NodeEvent::Relabel { zone }),
            1 => Just(NodeEvent::MarkDown),
            2 => Just(NodeEvent::Remove),
            2 => Just(NodeEvent::Restore),
            6 => Just(NodeEvent::Nothing),
        ],
        template in any_template(),
        stops_placed_task in prop::bool::weighted(0.1),
    ) -> Round {
        Round { node, event, template, stops_placed_task }
    }
}

fn add_node(fixture: &mut Fixture, spec: &NodeSpec) -> NodeId {
    let id = fixture.node();
    set_zone(fixture, id, spec.zone);
    if spec.is_paused {
        fixture.edit_node(id, |node| node.plan.availability = Availability::Pause);
    }
    let mut status = fixture.state.node(id).unwrap().status.clone();
    let description = status.description.as_mut().unwrap();
    description.resources.nano_cpus = spec.cores * 1_000_000_000;
    spec.arch.clone_into(&mut description.arch);
    fixture.change(Change::NodeStatus {
        node: id,
        status: Box::new(status),
    });
    id
}

fn set_zone(fixture: &mut Fixture, id: NodeId, zone: u8) {
    fixture.edit_node(id, |node| {
        node.plan.labels.insert("zone".to_owned(), zone.to_string());
    });
}

fn apply_event(fixture: &mut Fixture, cache: &mut NodeCache, id: NodeId, event: NodeEvent) {
    let changed = BTreeSet::from([id]);
    match event {
        NodeEvent::Relabel { zone } => {
            set_zone(fixture, id, zone);
            cache.refresh(&fixture.state, &changed);
        }
        NodeEvent::MarkDown => {
            cache.change(id, |view| {
                Arc::make_mut(&mut view.node).status.state = NodeState::Down
            });
        }
        // The empty state lacks the node, so the cache drops it.
        NodeEvent::Remove => cache.refresh(&State::default(), &changed),
        NodeEvent::Restore => cache.refresh(&fixture.state, &changed),
        NodeEvent::Nothing => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn index_search_matches_a_full_scan(
        nodes in prop::collection::vec(any_node(), 1..10),
        rounds in prop::collection::vec(any_round(), 1..40),
    ) {
        let mut fixture = Fixture::new();
        let nodes: Vec<NodeId> = nodes.iter().map(|spec| add_node(&mut fixture, spec)).collect();
        let service = fixture.service_with("web", SchedulingMode::default(), TaskTemplate::default());
        let mut cache = NodeCache::new(&fixture.state);
        for round in rounds {
            apply_event(&mut fixture, &mut cache, *round.node.get(&nodes), round.event);

            let request = PlacementRequest::new(service.id, Digest::of(&[]), &round.template);
            let mut accepts = |view: &NodeView| request.obstacle(view, &VolumeBinding::Free, None).is_none();
            let scanned = cache.iter().filter(|view| accepts(view));
            let expected = scanned.min_by_key(|view| (view.total_replicas(), view.id())).map(NodeView::id);
            // The results of constraints and platforms are kept across rounds, so a stale one fails the comparison.
            let (key_index, mut suitability) = cache.take_suitability(&request);
            prop_assert_eq!(cache.least_loaded(&request, &mut suitability, &mut accepts), expected);
            cache.return_suitability((key_index, suitability));

            let Some(node) = expected else {
                continue;
            };
            let task = fixture.task(service, 1, None, TaskState::New);
            let task = fixture.get_task(task);
            cache.change(node, |view| view.add(&task, &request.demand));
            if round.stops_placed_task {
                cache.change(node, |view| view.mark_stopping(task.id));
            }
        }
    }
}

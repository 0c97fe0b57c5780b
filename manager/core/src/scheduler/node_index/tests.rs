//! Property test that an index search returns the same node as a full scan.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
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
const CONSTRAINTS: [&str; 6] = [
    "",
    "node.labels.zone==1",
    "node.labels.zone!=0",
    "node.hostname==n2",
    "node.labels.zone==1 || node.hostname!=n1",
    "not a constraint",
];

/// Adds a node. `arch` 0 is x86_64 and 1 is aarch64. `availability` 0 pauses the node.
fn add_node(fixture: &mut Fixture, (zone, arch, availability, cores): (u8, u8, u8, u64)) -> NodeId {
    let id = fixture.node();
    fixture.edit_node(id, |node| {
        node.plan.labels.insert("zone".to_owned(), zone.to_string());
        node.plan.availability = match availability {
            0 => Availability::Pause,
            _ => Availability::Active,
        };
    });
    let mut status = fixture.state.node(id).unwrap().status.clone();
    let description = status.description.as_mut().unwrap();
    description.resources.nano_cpus = cores * 1_000_000_000;
    ["x86_64", "aarch64"][usize::from(arch)].clone_into(&mut description.arch);
    fixture.change(Change::NodeStatus {
        node: id,
        status: Box::new(status),
    });
    id
}

fn build_template(half_cores: u64, gib: u64, constraint: &str, arch: &str) -> TaskTemplate {
    let mut template = TaskTemplate::default();
    template.resources.reservations.nano_cpus = half_cores * 500_000_000;
    template.resources.reservations.memory_bytes = gib << 30;
    let constraint = (!constraint.is_empty()).then(|| constraint.to_owned());
    template.placement.constraints.extend(constraint);
    let platform = (!arch.is_empty()).then(|| Platform {
        os: "linux".to_owned(),
        arch: arch.to_owned(),
    });
    template.placement.platforms.extend(platform);
    template
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn index_search_matches_a_full_scan(
        // The tuples are destructured below and in `add_node`. One event precedes each request.
        hosts in prop::collection::vec((0_u8..3, 0_u8..2, 0_u8..5, 1_u64..9), 1..10),
        requests in prop::collection::vec((0_u64..5, 0_u64..3, 0_usize..6, 0_usize..3), 1..40),
        events in prop::collection::vec((0_u8..12, 0_usize..10), 40),
    ) {
        let mut fixture = Fixture::new();
        let hosts: Vec<NodeId> = hosts.into_iter().map(|host| add_node(&mut fixture, host)).collect();
        let service = fixture.service_with("web", SchedulingMode::default(), TaskTemplate::default());
        let mut nodes = NodeCache::new(&fixture.state);
        for ((half_cores, gib, constraint, arch), (event, which)) in requests.into_iter().zip(events) {
            let host = hosts[which % hosts.len()];
            match event {
                // Change a label, or simulate the loss of the node.
                0 => {
                    fixture.edit_node(host, |node| {
                        node.plan.labels.insert("zone".to_owned(), (which % 3).to_string());
                    });
                    nodes.refresh(&fixture.state, &BTreeSet::from([host]));
                }
                1 => nodes.change(host, |view| Arc::make_mut(&mut view.node).status.state = NodeState::Down),
                // Remove the node and add it back later, which renumbers the others.
                3 | 4 => nodes.refresh(&State::default(), &BTreeSet::from([host])),
                5 | 6 => nodes.refresh(&fixture.state, &BTreeSet::from([host])),
                _ => {}
            }
            let template = build_template(half_cores, gib, CONSTRAINTS[constraint], ["", "amd64", "arm64"][arch]);
            let request = PlacementRequest::new(service.0, Digest::of(&[]), &template);
            let mut accepts = |view: &NodeView| request.obstacle(view, &VolumeBinding::Free, None).is_none();
            let all = nodes.iter().filter(|view| accepts(view));
            let expected = all.min_by_key(|view| (view.total_replicas(), view.id())).map(NodeView::id);
            // The suitability cache is reused across requests.
            let (key_index, mut suitability) = nodes.take_suitability(&request);
            prop_assert_eq!(nodes.least_loaded(&request, &mut suitability, &mut accepts), expected);
            nodes.return_suitability((key_index, suitability));
            let Some(node) = expected else {
                continue;
            };
            let task = fixture.task(service, 1, None, TaskState::New);
            let task = fixture.get_task(task);
            nodes.change(node, |view| view.add(&task, &request.demand));
            // Event 2 stops the task right after its placement.
            if event == 2 {
                nodes.change(node, |view| view.mark_stopping(task.id));
            }
        }
    }
}

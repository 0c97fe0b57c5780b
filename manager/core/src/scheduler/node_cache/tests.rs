//! Tests that the scheduler's node cache stays bounded and does not change pending reasons.
//!
//! The cache groups nodes into *classes* by attributes such as labels, and into *buckets* by class and free
//! capacity.

use std::collections::BTreeSet;

use proptest::prelude::*;
use shoal_proto::object::node::Availability;
use shoal_proto::object::service::TaskTemplate;

use super::{NodeCache, STALE_CLASSES_MAX};
use crate::fixture::Fixture;
use crate::scheduler::explain::no_suitable_node;
use crate::scheduler::filter::{PlacementRequest, VolumeBinding};

#[test]
fn repeated_label_changes_use_bounded_memory() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mut nodes = NodeCache::new(&fixture.state);
    let mut template = TaskTemplate::default();
    template.placement.constraints = vec!["node.labels.round!=0".to_owned()];
    let request = PlacementRequest::for_template(&template);
    // Each round creates a class. Near the end, the class table exceeds its limit and is rebuilt.
    for round in 0..=STALE_CLASSES_MAX + 2 {
        fixture.edit_node(node, |node| {
            node.plan.labels.insert("round".to_owned(), round.to_string());
        });
        nodes.refresh(&fixture.state, &BTreeSet::from([node]));
        let (key_index, mut suitability) = nodes.take_suitability(&request);
        let found = nodes.least_loaded(&request, &mut suitability, &mut |_| true);
        nodes.return_suitability((key_index, suitability));
        assert_eq!(found, (round != 0).then_some(node), "round {round}");
    }
    assert!(
        nodes.buckets.classes() < 5,
        "{} node classes",
        nodes.buckets.classes()
    );
}

proptest! {
    #[test]
    fn explanation_by_bucket_matches_a_full_scan(
        // Each edit is (node, free CPU, free memory, kind). Kind 0 pauses the node, and kind 1 sets the label
        // that the first constraint rejects.
        edits in prop::collection::vec((0..6_usize, 0..12_u64, 0..12_u64, 0..8_u8), 1..30),
        // The task's CPU and memory reservation.
        requested in (0..14_u64, 0..14_u64),
        constraint in prop::sample::select(vec!["node.labels.kind!=1", "node.hostname!=n1", "node.role==worker"]),
    ) {
        let mut fixture = Fixture::new();
        let ids = [(); 6].map(|()| fixture.node());
        let mut nodes = NodeCache::new(&fixture.state);
        let mut template = TaskTemplate::default();
        template.placement.constraints = vec![constraint.to_owned()];
        let reserved = &mut template.resources.reservations;
        (reserved.nano_cpus, reserved.memory_bytes) = requested;
        let request = PlacementRequest::for_template(&template);
        for (node, cpu, memory, kind) in edits {
            let total = nodes.get(ids[node]).unwrap().node.status.description.as_ref().unwrap().resources;
            fixture.edit_node(ids[node], |node| {
                node.plan.reserved.nano_cpus = total.nano_cpus.saturating_sub(cpu);
                node.plan.reserved.memory_bytes = total.memory_bytes.saturating_sub(memory);
                node.plan.labels.insert("kind".to_owned(), u8::from(kind == 1).to_string());
                node.plan.availability = if kind == 0 { Availability::Pause } else { Availability::Active };
            });
            nodes.refresh(&fixture.state, &BTreeSet::from([ids[node]]));
            prop_assert_eq!(nodes.explain(&request), no_suitable_node(&request, &VolumeBinding::Free, None, nodes.iter()));
        }
    }
}

//! Tests that the node cache stays bounded and does not change pending reasons.

use std::collections::BTreeSet;

use proptest::prelude::*;
use shoal_proto::node::Availability;
use shoal_proto::service::TaskTemplate;

use super::{KINDS_PAST_MAX, Nodes};
use crate::fixture::Fixture;
use crate::scheduler::explain::no_suitable_node;
use crate::scheduler::filter::{Binding, Request};

#[test]
fn a_label_that_changes_without_end_takes_no_memory_without_end() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mut nodes = Nodes::of(&fixture.state);
    let mut template = TaskTemplate::default();
    template.placement.constraints = vec!["node.labels.round!=0".to_owned()];
    let request = Request::of_anyone(&template);
    for round in 0..=KINDS_PAST_MAX + 2 {
        fixture.edit_node(node, |node| {
            node.plan.labels.insert("round".to_owned(), round.to_string());
        });
        nodes.renew(&fixture.state, &BTreeSet::from([node]));
        let (shape, mut suits) = nodes.lend_suits(&request);
        let found = nodes.emptiest(&request, &mut suits, &mut |_| true);
        nodes.keep_suits((shape, suits));
        assert_eq!(found, (round != 0).then_some(node), "round {round}");
    }
    assert!(nodes.rows.kinds() < 5, "{} kinds", nodes.rows.kinds());
}

proptest! {
    #[test]
    fn an_explanation_by_rows_equals_one_by_nodes(
        edits in prop::collection::vec((0..6_usize, 0..12_u64, 0..12_u64, 0..8_u8), 1..30),
        asked in (0..14_u64, 0..14_u64),
        constraint in prop::sample::select(vec!["node.labels.kind!=1", "node.hostname!=n1", "node.role==worker"]),
    ) {
        let mut fixture = Fixture::new();
        let ids = [(); 6].map(|()| fixture.node());
        let mut nodes = Nodes::of(&fixture.state);
        let mut template = TaskTemplate::default();
        template.placement.constraints = vec![constraint.to_owned()];
        let reserved = &mut template.resources.reservations;
        (reserved.nano_cpus, reserved.memory_bytes) = asked;
        let request = Request::of_anyone(&template);
        for (node, cpu, memory, kind) in edits {
            let all = nodes.get(ids[node]).unwrap().node.status.description.as_ref().unwrap().resources;
            fixture.edit_node(ids[node], |node| {
                node.plan.reserved.nano_cpus = all.nano_cpus.saturating_sub(cpu);
                node.plan.reserved.memory_bytes = all.memory_bytes.saturating_sub(memory);
                node.plan.labels.insert("kind".to_owned(), u8::from(kind == 1).to_string());
                node.plan.availability = if kind == 0 { Availability::Pause } else { Availability::Active };
            });
            nodes.renew(&fixture.state, &BTreeSet::from([ids[node]]));
            prop_assert_eq!(nodes.explain(&request), no_suitable_node(&request, &Binding::Free, None, nodes.iter()));
        }
    }
}

//! Property tests for the spread tree, with which the scheduler ranks nodes. It has one level per spread
//! preference, and each vertex counts the service's replicas below it.

use std::collections::BTreeMap;

use proptest::prelude::*;
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::node::Availability;
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::task::TaskState;

use super::{SpreadSubject, SpreadTree, SpreadVertex};
use crate::draft::Draft;
use crate::fixture::Fixture;
use crate::ids::IdSource;
use crate::scheduler::replacements::PendingReplacements;
use crate::scheduler::{NodeCache, place};

/// Returns the replicas under a vertex, and asserts that each vertex's count equals the sum of its children.
fn replicas_below(vertex: &SpreadVertex) -> u32 {
    let here: u32 = vertex.nodes.iter().map(|node| node.0.replicas).sum();
    let below: u32 = vertex.branches.values().map(replicas_below).sum();
    assert_eq!(vertex.replicas, here + below);
    vertex.replicas
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn branch_counts_stay_consistent_during_placement(
        // Each node is (zone, rack).
        labels in prop::collection::vec((0_u8..3, 0_u8..3), 1..8),
        // The number of spread preferences.
        levels in 0_usize..3,
        // The number of replicas that already run, and the number to add.
        tasks in 0_u64..20,
        placements in 0_usize..20,
    ) {
        let mut fixture = Fixture::new();
        let service = fixture.service("web", tasks);
        let mut nodes: Vec<NodeId> = Vec::new();
        for (zone, rack) in &labels {
            let node = fixture.node();
            fixture.edit_node(node, |node| {
                // Zero means that the node lacks the label.
                let named = [("zone", zone), ("rack", rack)].into_iter().filter(|(_, value)| **value > 0);
                node.plan.labels = named.map(|(name, value)| (name.to_owned(), value.to_string())).collect();
            });
            nodes.push(node);
        }
        for slot in 1..=tasks {
            // The stride is arbitrary.
            let node = nodes[(slot as usize * 7) % nodes.len()];
            fixture.task(service, slot, Some(node), TaskState::Running);
        }
        let preferences = ["node.labels.zone".to_owned(), "node.labels.rack".to_owned()];
        let views = NodeCache::new(&fixture.state);
        let subject = SpreadSubject { state: &fixture.state, service: service.id, digest: Digest::of(&1_u64.to_be_bytes()), now: fixture.now };
        let mut tree = SpreadTree::new(&preferences[..levels], subject, views.iter(), &PendingReplacements::default());
        prop_assert_eq!(u64::from(replicas_below(&tree.root)), tasks);
        for placed in 0..placements as u64 {
            // The first node never fits. The search must still terminate.
            let chosen_node = tree.choose(&mut |node| node != nodes[0]);
            prop_assert_eq!(chosen_node.is_some(), nodes.len() > 1);
            if chosen_node.is_none() {
                break;
            }
            let on_full_node = views.get(nodes[0]).map_or(0, |view| view.replicas(service.id));
            let counted = u64::from(tree.root.replicas);
            prop_assert_eq!(counted, tasks + placed + 1, "of which {} on the full node", on_full_node);
        }
    }

    /// The scheduler skips the tree while some node has no replica. That shortcut must not change the result.
    #[test]
    fn placement_matches_the_tree(
        // Each running task is (index into `nodes`, index into `services`).
        running in prop::collection::vec((0_usize..5, 0_usize..3), 0..20),
        // 5 is past the last node, so that no node is paused.
        paused in 0_usize..6,
        tasks in 1_u64..12,
    ) {
        let mut fixture = Fixture::new();
        let nodes: Vec<NodeId> = (0..5).map(|_| fixture.node()).collect();
        let paused = nodes.get(paused).copied();
        if let Some(node) = paused {
            fixture.edit_node(node, |node| node.plan.availability = Availability::Pause);
        }
        let mut template = TaskTemplate::default();
        // Two tasks fit on each node.
        template.resources.reservations.memory_bytes = 3 << 30;
        let web = fixture.service_with("web", SchedulingMode::default(), template);
        let services = [fixture.service("a", 1), fixture.service("b", 1), web];
        let mut web_tasks = BTreeMap::<NodeId, usize>::new();
        // Start the running tasks in slots from 100 on, clear of those that are placed below.
        for (index, (node, service)) in running.into_iter().enumerate() {
            fixture.task(services[service], index as u64 + 100, Some(nodes[node]), TaskState::Running);
            *web_tasks.entry(nodes[node]).or_default() += usize::from(service == 2);
        }
        let tasks: Vec<TaskId> = (1..=tasks).map(|slot| fixture.task(web, slot, None, TaskState::New)).collect();
        let mut views = NodeCache::new(&fixture.state);
        let subject = SpreadSubject { state: &fixture.state, service: web.id, digest: Digest::of(&1_u64.to_be_bytes()), now: fixture.now };
        // Compute the expected nodes with the tree alone.
        let mut tree = SpreadTree::new(&[], subject, views.iter(), &PendingReplacements::default());
        let mut fits = |node: NodeId| {
            let web_tasks = web_tasks.entry(node).or_default();
            let fits = Some(node) != paused && *web_tasks < 2;
            *web_tasks += usize::from(fits);
            fits
        };
        let expected: Vec<Option<NodeId>> = tasks.iter().map(|_| tree.choose(&mut fits)).collect();
        // Run the real scheduler.
        let mut ids = IdSource::from_seed(1);
        let mut draft = Draft::new(&fixture.state, &mut ids, fixture.now);
        place(&mut draft, &mut views, &tasks);
        let placed = tasks.iter().map(|task| draft.task(*task)?.plan.node);
        prop_assert_eq!(placed.collect::<Vec<_>>(), expected);
    }
}

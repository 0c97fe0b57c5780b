//! Brute-force reference scheduler for single-task services. It scans all nodes and picks the feasible node
//! with the fewest tasks. The real scheduler's placements are compared with it; the two share only the
//! constraint code.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_core::state::State;
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::node::Node;
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::task::Task;
use shoal_proto::spec::constraint;
use shoal_proto::spec::resources::Resources;

/// Number of placements compared per run.
pub(crate) const SAMPLES: usize = 1_000;

/// Tracks the free resources and the task count of each node.
pub(crate) struct NaiveScheduler {
    hosts: BTreeMap<NodeId, Host>,
    /// Sampling interval, in placements.
    sample_interval: usize,
    placed: usize,
}

struct Host {
    node: Arc<Node>,
    free: Resources,
    tasks: usize,
}

impl NaiveScheduler {
    /// Creates a reference scheduler for a run that will place `tasks` tasks.
    pub(crate) fn new(state: &State, tasks: usize) -> Self {
        let host = |node: &Arc<Node>| {
            let description = node.status.description.as_ref();
            let host = Host {
                node: Arc::clone(node),
                free: description.expect("every node has a description").resources,
                tasks: 0,
            };
            (node.id, host)
        };
        let mut naive = Self {
            hosts: state.nodes().map(host).collect(),
            sample_interval: (tasks / SAMPLES).max(1),
            placed: 0,
        };
        for task in state.tasks() {
            naive.account_for(state, task);
        }
        naive
    }

    /// Records a placement. If it is sampled, asserts that it matches the brute-force choice.
    pub(crate) fn check(&mut self, state: &State, task: TaskId) {
        let task = state.task(task).expect("the task exists");
        if self.placed.is_multiple_of(self.sample_interval) {
            let template = state.template_of(task).expect("a task has a revision");
            let expected = self.choose(template);
            assert_eq!(task.plan.node, expected, "task {} of {template:?}", task.id);
        }
        self.placed += 1;
        self.account_for(state, task);
    }

    /// Returns the number of placements compared so far.
    pub(crate) fn compared(&self) -> usize {
        self.placed.div_ceil(self.sample_interval)
    }

    /// Adds an assigned task and its reservations to its node's usage.
    fn account_for(&mut self, state: &State, task: &Task) {
        let Some(host) = task.plan.node.and_then(|node| self.hosts.get_mut(&node)) else {
            return;
        };
        let template = state.template_of(task).expect("a task has a revision");
        let reserved = template.resources.reservations;
        host.free.nano_cpus -= reserved.nano_cpus;
        host.free.memory_bytes -= reserved.memory_bytes;
        host.tasks += 1;
    }

    /// Returns the node with the fewest tasks among those that can run `template`. The lowest id wins a tie.
    fn choose(&self, template: &TaskTemplate) -> Option<NodeId> {
        let (requested, placement) = (template.resources.reservations, &template.placement);
        let constraints =
            constraint::parse_all(&placement.constraints).expect("the constraints were validated");
        let is_eligible = |node: &Node| {
            let platform_matches = node.status.description.as_ref().is_some_and(|description| {
                let mut platforms = placement.platforms.iter();
                platforms.any(|platform| platform.runs_on(&description.os, &description.arch))
            });
            let constraints_match = constraints.iter().all(|constraint| constraint.matches(node));
            constraints_match && (platform_matches || placement.platforms.is_empty())
        };
        let has_capacity = |host: &&Host| {
            requested.nano_cpus <= host.free.nano_cpus && requested.memory_bytes <= host.free.memory_bytes
        };
        let hosts = self.hosts.values().filter(has_capacity);
        let hosts = hosts.filter(|host| is_eligible(&host.node));
        let least_loaded = hosts.min_by_key(|host| (host.tasks, host.node.id));
        least_loaded.map(|host| host.node.id)
    }
}

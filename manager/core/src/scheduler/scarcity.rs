//! Orders the services of one reconcile pass, so that tasks with few choices are placed before tasks that
//! could take their room and that also fit elsewhere.

use std::cmp::Reverse;

use super::NodeCache;
use super::claims::reserves_capacity;
use super::filter::{PlacementRequest, VolumeBinding};
use super::node_view::NodeView;

/// Number of fitting nodes at which the count stops, so that it does not visit every node of a large cluster.
const NODES_MAX: usize = 8;

/// The choices that a task has. The lowest value is placed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Choices {
    Limited {
        /// Number of nodes on which the task fits.
        nodes: usize,
        /// Number of such tasks for which the roomiest of these nodes has CPU and memory.
        copies: u64,
        /// The reserved memory and CPU.
        size: Reverse<(u64, u64)>,
    },
    /// The task reserves nothing, so no other task can take its room.
    Uncontested,
}

impl Choices {
    pub(super) fn count(
        cache: &mut NodeCache,
        request: &PlacementRequest<'_>,
        binding: &VolumeBinding,
    ) -> Self {
        if !reserves_capacity(request.template) {
            return Self::Uncontested;
        }
        let needed = request.demand.resources;
        let (mut nodes, mut copies) = (0, 0);
        let mut has_enough = |view: &NodeView| {
            if nodes < NODES_MAX && request.obstacle(view, binding, None).is_none() {
                let free = view.free(None);
                let times = |free: u64, needed: u64| free.checked_div(needed).unwrap_or(u64::MAX);
                nodes += 1;
                copies = times(free.nano_cpus, needed.nano_cpus)
                    .min(times(free.memory_bytes, needed.memory_bytes))
                    .max(copies);
            }
            nodes == NODES_MAX
        };
        let mut suitability = cache.take_suitability(request);
        cache.least_loaded(request, &mut suitability.1, &mut has_enough);
        cache.return_suitability(suitability);
        Self::Limited {
            nodes,
            copies,
            size: Reverse((needed.memory_bytes, needed.nano_cpus)),
        }
    }
}

//! Finds the services that a simulated drain leaves without a serving task, even for a moment.

use std::collections::BTreeSet;

use shoal_proto::id::{NodeId, ServiceId};

use crate::state::State;
use crate::state::predicates::{accepts_connections, is_reachable};
use crate::text;

#[derive(Default)]
pub(super) struct InterruptionWatch {
    serving: BTreeSet<ServiceId>,
    interrupted: BTreeSet<ServiceId>,
}

impl InterruptionWatch {
    /// Watches the services that serve now and have a task on the node.
    pub(super) fn add_node(&mut self, state: &State, node: NodeId) {
        let services = state
            .tasks_on_node(node)
            .filter_map(|task| state.service(task.plan.service));
        let serving = services.filter(|service| !service.settings.mode.is_job() && serves(state, service.id));
        self.serving.extend(serving.map(|service| service.id));
    }

    pub(super) fn observe(&mut self, state: &State) {
        self.interrupted
            .extend(self.serving.iter().filter(|id| !serves(state, **id)));
    }

    /// `state` is the state after the drain.
    pub(super) fn warnings(&self, state: &State) -> impl Iterator<Item = String> {
        self.interrupted.iter().map(move |id| {
            let detail = match serves(state, *id) {
                true => {
                    "its last task stops before the new one starts; a replica on another node avoids this"
                }
                false => "its last task stops, and no other node can run one",
            };
            format!(
                "the drain interrupts {}: {detail}",
                text::service_name(state, *id)
            )
        })
    }
}

fn serves(state: &State, service: ServiceId) -> bool {
    state
        .tasks_of_service(service)
        .any(|task| accepts_connections(task) && is_reachable(state, task))
}

//! Moves the ingress network to another subnet.
//!
//! An Engine cannot readdress a network that has containers, so the network must be empty for a moment:
//!
//! 1. An operator's request writes the new subnet into the network's spec.
//! 2. The orchestrator stops every task on the network, and the scheduler holds their replacements.
//! 3. Once the tasks have ended, the network gets the new subnet, and the replacements start.

use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::{Network, ingress_network};
use shoal_proto::object::reason::Reason;

use crate::state::State;
use crate::state::predicates::{is_unfinished, lost_since};

/// Returns the subnet to which the ingress network is moving, if it is.
pub fn target(state: &State) -> Option<Subnet> {
    state.network(ingress_network())?.moving_to()
}

/// Returns the reason why tasks on the ingress network stop or wait, if it is moving.
pub fn reason(state: &State) -> Option<Reason> {
    target(state).map(|subnet| Reason::Other(format!("the ingress network moves to {subnet}")))
}

/// Gives a moving network its new subnet once no task uses the old one. Lost nodes are not waited for: the old
/// subnet may be the reason why they are lost.
pub(super) fn finish(state: &State, network: &mut Network) {
    let Some(subnet) = network.moving_to() else {
        return;
    };
    let mut tasks = state.tasks_on_network(network.id);
    if tasks.all(|task| {
        !is_unfinished(task) || (lost_since(state, task).is_some() && !task.plan.desired.wants_to_run())
    }) {
        network.subnet = Some(subnet);
        network.spec.subnet.clear();
        network.blocks.clear();
        network.quarantined.clear();
    }
}

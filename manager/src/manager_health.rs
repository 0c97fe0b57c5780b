//! The health of the voting managers, as Raft sees it from this one.

use std::net::SocketAddr;
use std::time::Duration;

use shoal_core::state::State;
use shoal_core::status::{ManagerReport, wrong_clock_reason};
use shoal_proto::object::health::HealthState;
use shoal_proto::object::node::Node;
use shoal_proto::time::Timestamp;

use crate::raft::{RaftHandle, RaftMember};
use crate::supervisor::Supervisor;

const REVERTED: &str = "it has returned with an older copy of its data, and catches up once a quorum works without it. \
    Start the other managers or, if they are lost for good, run `shoal-manager recover` on the leader";

pub(crate) fn node_of<'s>(state: &'s State, manager: &RaftMember) -> Option<&'s Node> {
    state.node(manager.node.parse().ok()?).map(AsRef::as_ref)
}

/// Returns a health report for each voter. Only this manager's own report covers background tasks, and only
/// the leader's reports cover replication.
pub(crate) fn reports(
    raft: &RaftHandle,
    supervisor: &Supervisor,
    state: &State,
    now: Timestamp,
) -> Vec<ManagerReport> {
    let report = |manager: &RaftMember| {
        let (id, node) = (manager.raft_id, node_of(state, manager));
        let name = node.map_or_else(|| manager.node.clone(), |node| node.name().into_owned());
        let ago = |duration: Duration| {
            let duration_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
            Timestamp::from_ms(now.as_ms().saturating_sub(duration_ms))
        };
        let down = |reason: String, duration| Some(HealthState::Down.with_reason(reason, ago(duration)));
        let failure = if raft.is_reverted(id) {
            down(REVERTED.to_owned(), raft.time_since_response(id))
        } else if !raft.is_reachable(id) {
            let reason = unreachable_message(manager, node, raft.is_connected_one_way(id));
            down(reason, raft.time_since_response(id))
        } else if raft.is_disk_full(id) {
            down(
                "its disk is full, so it accepts no log entries".to_owned(),
                Duration::ZERO,
            )
        } else if let Some(duration) = raft.stalled_for(id) {
            down(stalled_message(&name, &manager.address), duration)
        } else if let Some(offset_ms) = raft.clock_error_ms(id) {
            Some(HealthState::Degraded.with_reason(wrong_clock_reason(offset_ms), now))
        } else {
            supervisor.problem(now).filter(|_| id == raft.id())
        };
        ManagerReport {
            name,
            failure,
            readmitted_at: raft.readmitted_for(id).map(ago),
        }
    };
    raft.members().voters.iter().map(report).collect()
}

fn stalled_message(name: &str, address: &str) -> String {
    format!(
        "it responds, but stores no new log entries. First check that its firewall admits new connections to {address}. If \
         so, and unless it is receiving a large snapshot, replace its data: run `shoal node demote {name}`, then `shoal node \
         promote {name}`"
    )
}

/// Explains why a manager is unreachable. If it can still connect to this one, it is running, and the message
/// suggests a firewall or a changed address as the cause.
fn unreachable_message(manager: &RaftMember, node: Option<&Node>, has_inbound_connection: bool) -> String {
    let address = &manager.address;
    if !has_inbound_connection {
        return format!("it is not reachable at {address}");
    }
    let recorded = address.parse::<SocketAddr>().ok();
    let port = recorded.map_or(shoal_identity::DEFAULT_PORT, |recorded| recorded.port());
    let moved_to = node
        .and_then(|node| node.status.addr)
        .filter(|ip| recorded.is_none_or(|recorded| recorded.ip() != *ip));
    let new_address = moved_to.map_or_else(|| "ADDRESS".to_owned(), |ip| ip.to_string());
    format!(
        "it runs, but is not reachable at {address}. Allow inbound connections to port {port} on its host or, if its address \
         has changed, run there `mkdir -p /etc/shoal && echo SHOAL_ADVERTISE={new_address} >>/etc/shoal/manager.env && \
         systemctl restart shoal-manager`"
    )
}

#[cfg(test)]
mod tests;

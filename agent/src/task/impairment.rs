//! Ends a task whose container runs but cannot serve, because it was paused or has lost a network.
//!
//! The container is compared with its assignment, so a change made while the agent was down is found too. The task
//! is not at fault, and its replacement uses no restart attempt.
//!
//! In each case below, the task is reported as unhealthy after 3 seconds.
//!
//! | The container | Detection | The agent stops it after |
//! | --- | --- | --- |
//! | Has lost a network or its assigned address | The Engine's list, and the addresses and routes in `/proc/PID/net`, every 10 seconds | 3 seconds |
//! | Has a veth whose host end is down or on no bridge | The container's and the host's `/sys/class/net`, every 10 seconds; needs Linux 5.6 | 3 seconds |
//! | Is paused | The Engine's event or list | 30 seconds |
//!
//! Only the Engine's list counts for a container that may rearrange its own interfaces: one that is privileged, has a
//! capability such as `NET_ADMIN`, or uses a runtime other than runc.
//!
//! A bridge that is down ends no task, because the replacement would join the same bridge. The agent brings the bridges
//! of cluster networks up again, unless they conflict with the host's addresses.
//!
//! A pause also makes the Engine report `unhealthy` without a failed check. The agent therefore accepts that status
//! only once the check has failed as often as its `retries` allow.

use std::collections::BTreeSet;
use std::net::IpAddr;

use shoal_proto::time::Timestamp;

use super::assignments::AssignedTask;
use super::{StopCause, TaskRecord};
use crate::engine::ObservedContainer;

/// A shorter impairment is ignored. The agent itself pauses a container to resume its health check.
const TOLERANCE_MS: u64 = 3_000;
/// How long a container may stay paused, as it does during `docker commit`, before its task is replaced.
const PAUSE_MAX_MS: u64 = 30_000;

/// The reason why a running container cannot serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Impairment {
    Paused,
    Disconnected,
    /// See the `lease` module.
    LeaseExpired,
}

impl Impairment {
    pub(super) const fn message(self) -> &'static str {
        match self {
            Self::Paused => "the container was paused on its node",
            Self::Disconnected => "the container was disconnected from its network",
            Self::LeaseExpired => "stopped because its node could not renew its lease",
        }
    }
}

impl TaskRecord {
    /// Returns whether the running container is impaired. If that lasts, reports the task as unhealthy and stops it.
    pub(super) fn observe_impairment(
        &mut self,
        assigned: &AssignedTask,
        seen: &ObservedContainer,
        now: Timestamp,
    ) -> bool {
        if self.stop_cause.is_some() || !assigned.desired.wants_to_run() {
            return self.impairment.is_some();
        }
        self.had_address |= !seen.addresses.is_empty();
        let (impairment, limit_ms) = if self.is_disconnected(assigned, seen) {
            (Impairment::Disconnected, TOLERANCE_MS)
        } else if seen.is_paused {
            (Impairment::Paused, PAUSE_MAX_MS)
        } else {
            self.impairment = None;
            return false;
        };
        let since = self.impairment.map_or(now, |(_, since)| since);
        self.impairment = Some((impairment, since));
        if now.ms_since(since) >= TOLERANCE_MS {
            self.status.healthy = Some(false);
            self.advance(self.status.state, impairment.message(), now);
        }
        if now.ms_since(since) >= limit_ms {
            self.stop_cause = Some(StopCause::Interrupted);
        }
        true
    }

    fn is_disconnected(&self, assigned: &AssignedTask, seen: &ObservedContainer) -> bool {
        let is_live = |address: &&IpAddr| {
            seen.live_addresses
                .as_ref()
                .is_none_or(|live| live.contains(address))
        };
        let held: Vec<&IpAddr> = seen.addresses.values().filter(is_live).collect();
        let networks: BTreeSet<_> = assigned.networks().collect();
        let mut allocated = networks
            .iter()
            .filter_map(|network| assigned.addresses.get(network));
        // The Engine chooses the address on a local network. It may have no default bridge.
        held.len() < networks.len().max(usize::from(self.had_address))
            || allocated.any(|address| !held.contains(&&IpAddr::V4(*address)))
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::task::{DesiredState, Fault, TaskState};

    use super::{Impairment, ObservedContainer, PAUSE_MAX_MS, TOLERANCE_MS};
    use crate::testing::{SimulatedNode, assigned};

    fn running_node() -> SimulatedNode {
        let mut node = SimulatedNode::new();
        node.assign(vec![assigned(1, DesiredState::Running)]);
        node.settle();
        node
    }

    fn change_and_wait(node: &mut SimulatedNode, change: fn(&mut ObservedContainer), ms: u64) {
        let container = node.container_of(1);
        node.engine.edit(&container, change);
        node.settle();
        node.now += ms;
        node.settle();
    }

    #[test]
    fn lasting_impairment_ends_the_task_without_blame() {
        let check = |change: fn(&mut ObservedContainer), ms, impairment: Impairment| {
            let mut node = running_node();
            change_and_wait(&mut node, change, ms);
            let status = node.status(1);
            assert_eq!((status.state, status.fault), (TaskState::Failed, Fault::None));
            assert_eq!(status.message, impairment.message());
        };
        check(
            |seen| seen.addresses.clear(),
            TOLERANCE_MS,
            Impairment::Disconnected,
        );
        check(
            |seen| seen.live_addresses = Some([].into()),
            TOLERANCE_MS,
            Impairment::Disconnected,
        );
        check(|seen| seen.is_paused = true, PAUSE_MAX_MS, Impairment::Paused);
    }

    #[test]
    fn task_is_unhealthy_during_a_short_pause_and_survives_it() {
        let mut node = running_node();
        change_and_wait(&mut node, |seen| seen.is_paused = true, TOLERANCE_MS);
        assert_eq!(node.status(1).healthy, Some(false));
        change_and_wait(&mut node, |seen| seen.is_paused = false, PAUSE_MAX_MS);
        let status = node.status(1);
        assert_eq!(
            (status.state, status.healthy, status.message.as_str()),
            (TaskState::Running, None, "")
        );
    }
}

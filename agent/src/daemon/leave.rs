//! Waits for the cleanup when a node leaves its cluster, and describes any leftovers. The event loop does the
//! cleanup itself.

use std::time::Duration;

use shoal_proto::id::ClusterId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::engine::LABEL_CLUSTER;
use crate::handle::AgentProgress;

/// Whether all of the cluster's containers, networks and files were removed from this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CleanupResult {
    /// All were removed.
    Complete,
    /// Some remain, or the Engine is unreachable and the result is unknown.
    Incomplete,
}

/// Timeouts for the cleanup when a node leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaveTimeouts {
    /// Total time for removing containers, networks and files.
    total_ms: u64,
    /// Whether the longest stop grace period of the node's tasks is added to the total.
    adds_grace: bool,
    /// Time to wait while the Engine is unreachable.
    unreachable_ms: u64,
}

/// Timeouts for a graceful leave, which fails and keeps the membership if the cleanup is incomplete.
pub const GRACEFUL: LeaveTimeouts = LeaveTimeouts {
    total_ms: 120_000,
    adds_grace: true,
    unreachable_ms: 15_000,
};
/// Timeouts for a forced leave, which succeeds even if the cleanup is incomplete.
pub const FORCED: LeaveTimeouts = LeaveTimeouts {
    total_ms: 10_000,
    adds_grace: false,
    unreachable_ms: 3_000,
};

impl LeaveTimeouts {
    /// Waits until the cleanup is complete or a timeout expires.
    pub async fn wait(self, mut progress: watch::Receiver<AgentProgress>) -> CleanupResult {
        let base_deadline = Instant::now() + Duration::from_millis(self.total_ms);
        let mut deadline = base_deadline;
        loop {
            let state = progress.borrow_and_update().clone();
            if state.engine_reachable && state.cleared {
                return CleanupResult::Complete;
            }
            if self.adds_grace
                && let Some(grace_ms) = state.leave_grace_ms
            {
                // Never shorten the deadline, even after the task with the longest grace period has stopped.
                deadline = deadline.max(base_deadline + Duration::from_millis(grace_ms));
            }
            let wait_deadline = if state.engine_reachable {
                deadline
            } else {
                deadline.min(Instant::now() + Duration::from_millis(self.unreachable_ms))
            };
            if !matches!(timeout_at(wait_deadline, progress.changed()).await, Ok(Ok(()))) {
                return CleanupResult::Incomplete;
            }
        }
    }
}

/// Returns a message that describes the leftovers and gives the `docker` commands that remove them.
pub fn leftovers_message(progress: &AgentProgress, cluster: ClusterId) -> String {
    let summary = match (progress.engine_reachable, progress.containers) {
        (false, _) => {
            "the Docker Engine is unreachable, so cluster containers and networks may remain".to_owned()
        }
        (true, 0) => "cluster networks or files remain".to_owned(),
        (true, containers) => format!("{containers} containers of the cluster and their networks remain"),
    };
    let filter = format!("--filter label={LABEL_CLUSTER}={cluster}");
    format!(
        "{summary}; remove them with `docker rm -f $(docker ps -aq {filter})` and `docker network rm \
         $(docker network ls -q {filter})`"
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::watch;
    use tokio::time::Instant;

    use super::{CleanupResult, FORCED, GRACEFUL, LeaveTimeouts, leftovers_message};
    use crate::handle::AgentProgress;
    use crate::testing::test_node_info;

    fn progress(engine_reachable: bool, containers: usize) -> AgentProgress {
        AgentProgress {
            engine_reachable,
            containers,
            ..AgentProgress::default()
        }
    }

    #[tokio::test]
    async fn unreachable_and_slow_engines_have_separate_timeouts() {
        // In each case one timeout is 50 ms and the other 600 s. Ending within 300 s shows which applied.
        let started = Instant::now();
        let unreachable_timeouts = LeaveTimeouts {
            total_ms: 600_000,
            unreachable_ms: 50,
            ..GRACEFUL
        };
        let (_unreachable, receiver) = watch::channel(progress(false, 3));
        assert_eq!(
            unreachable_timeouts.wait(receiver).await,
            CleanupResult::Incomplete
        );
        assert!(started.elapsed().as_secs() < 300);
        let slow_timeouts = LeaveTimeouts {
            total_ms: 50,
            unreachable_ms: 600_000,
            ..GRACEFUL
        };
        let (_slow, receiver) = watch::channel(progress(true, 3));
        assert_eq!(slow_timeouts.wait(receiver).await, CleanupResult::Incomplete);
        assert!(started.elapsed().as_secs() < 300);
    }

    #[tokio::test]
    async fn wait_returns_when_cleanup_completes() {
        let (sender, receiver) = watch::channel(progress(true, 1));
        let wait = tokio::spawn(GRACEFUL.wait(receiver));
        tokio::task::yield_now().await;
        sender.send_modify(|progress| progress.cleared = true);
        assert_eq!(wait.await.unwrap(), CleanupResult::Complete);
    }

    #[tokio::test]
    async fn only_a_graceful_leave_waits_for_the_longest_grace_period() {
        for (timeouts, expected) in [
            (GRACEFUL, CleanupResult::Complete),
            (FORCED, CleanupResult::Incomplete),
        ] {
            let (sender, receiver) = watch::channel(AgentProgress {
                leave_grace_ms: Some(600_000),
                ..progress(true, 1)
            });
            // The cleanup ends after 200 ms, so only the added grace period can keep the wait alive.
            let timeouts = LeaveTimeouts {
                total_ms: 10,
                ..timeouts
            };
            let wait = tokio::spawn(timeouts.wait(receiver));
            tokio::time::sleep(Duration::from_millis(100)).await;
            sender.send_modify(|progress| progress.leave_grace_ms = Some(0));
            tokio::time::sleep(Duration::from_millis(100)).await;
            sender.send_modify(|progress| progress.cleared = true);
            assert_eq!(wait.await.unwrap(), expected);
        }
    }

    #[test]
    fn leftovers_message_includes_the_removal_commands() {
        let cluster = test_node_info().cluster;
        let unreachable = leftovers_message(&progress(false, 0), cluster);
        assert!(
            unreachable.contains("the Docker Engine is unreachable"),
            "{unreachable}"
        );
        let with_containers = leftovers_message(&progress(true, 2), cluster);
        let command = format!("docker rm -f $(docker ps -aq --filter label=io.shoal.cluster={cluster})");
        assert!(
            with_containers.starts_with("2 containers") && with_containers.contains(&command),
            "{with_containers}"
        );
    }
}

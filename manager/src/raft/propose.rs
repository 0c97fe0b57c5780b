//! Proposes entries, and waits until they are applied or can no longer be expected to commit.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use openraft::errors::ClientWriteError;
use openraft::raft::WriteOption;
use tokio::time::{Instant, sleep, sleep_until};

use super::config::MAX_ENTRY_BYTES;
use super::error::RequestError;
use super::handle::{LEADER_POLL, LEADER_WAIT, RaftHandle};
use super::types::RaftCommand;

/// Name of the histogram of the time from proposing an entry to applying it.
pub(crate) const COMMIT_DURATION: &str = "shoal_raft_commit_duration_seconds";
/// Timeout for committing and applying a proposal.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval for checking the quorum while a proposal is pending.
const QUORUM_POLL: Duration = Duration::from_millis(200);

/// Maximum number of concurrent proposals.
pub(super) const MAX_PROPOSALS: usize = 1024;

/// An applied entry's index, and the state machine's reply.
type AppliedEntry = (u64, Vec<u8>);

impl RaftHandle {
    /// Proposes an entry and waits until it is applied locally. Returns its index and the state machine's
    /// reply.
    pub async fn propose(&self, entry: Vec<u8>) -> Result<AppliedEntry, RequestError> {
        self.propose_all(vec![entry]).await.remove(0)
    }

    /// Proposes consecutive entries, which share one append and one fsync on each manager. Returns one result for
    /// each. If an entry fails, all later ones fail with the same error.
    pub async fn propose_all(&self, entries: Vec<Vec<u8>>) -> Vec<Result<AppliedEntry, RequestError>> {
        let commands: Vec<_> = entries
            .into_iter()
            .map(|entry| RaftCommand(Arc::from(entry)))
            .collect();
        let (started, mut applied) = (Instant::now(), Vec::with_capacity(commands.len()));
        let outcome = self.write_when_leader(&commands, &mut applied).await;
        metrics::histogram!(COMMIT_DURATION).record_many(started.elapsed(), applied.len());
        let mut results: Vec<_> = applied.into_iter().map(Ok).collect();
        if let Err(error) = outcome {
            results.resize(commands.len(), Err(error));
        }
        results
    }

    /// Checks the limits and writes the commands. Retries while no leader is known.
    async fn write_when_leader(
        &self,
        commands: &[RaftCommand],
        applied: &mut Vec<AppliedEntry>,
    ) -> Result<(), RequestError> {
        if let Some(command) = commands.iter().find(|command| command.0.len() > MAX_ENTRY_BYTES) {
            return Err(RequestError::TooLarge {
                size: command.0.len(),
                limit: MAX_ENTRY_BYTES,
            });
        }
        let count = commands.len().min(MAX_PROPOSALS) as u32;
        let permits = self.inner.proposals.acquire_many(count).await;
        let _permits = permits.map_err(|_| RequestError::stopped("this manager is shutting down"))?;
        let started = Instant::now();
        while applied.len() < commands.len() {
            // The outcome is unknown only during a write. Between attempts, no entry is pending.
            let written = tokio::select! {
                biased;
                written = self.write(&commands[applied.len()..], applied) => written,
                reason = self.wait_for_quorum_loss() => Err(RequestError::OutcomeUnknown { reason }),
                () = sleep_until(started + PROPOSE_TIMEOUT) => {
                    let reason = format!("not committed within {PROPOSE_TIMEOUT:?}, {}", self.no_quorum_error());
                    Err(RequestError::OutcomeUnknown { reason })
                }
            };
            match written {
                Err(RequestError::NotLeader { leader: None }) if started.elapsed() >= LEADER_WAIT => {
                    return Err(self.no_quorum_error());
                }
                // No leader is known, or this new leader is waiting for its first responses. The entries were not
                // written, so a retry is safe.
                Err(RequestError::NotLeader { leader: None }) => sleep(LEADER_POLL).await,
                result => result?,
            }
        }
        Ok(())
    }

    /// Passes the commands to openraft, and adds each to `applied` as soon as it is.
    async fn write(
        &self,
        commands: &[RaftCommand],
        applied: &mut Vec<AppliedEntry>,
    ) -> Result<(), RequestError> {
        if let Some(full) = self.disk_full_error() {
            return Err(full);
        }
        let results = self
            .inner
            .raft
            .client_write_many(commands.to_vec(), WriteOption::default())
            .await;
        let mut results = results.map_err(RequestError::stopped)?;
        while let Some(result) = results.try_next().await.map_err(RequestError::stopped)? {
            let written = result.map_err(|error| match error {
                ClientWriteError::ForwardToLeader(redirect) => RequestError::NotLeader {
                    leader: self.other_leader(&redirect),
                },
                ClientWriteError::LogEntryDiscarded(_) => RequestError::OutcomeUnknown {
                    reason: "the leader changed".into(),
                },
                other => RequestError::stopped(other),
            })?;
            applied.push((written.log_id.index, written.response.0));
        }
        Ok(())
    }

    // Returns the reason once this leader has lost its quorum or the disk space to commit. The pending
    // proposal then fails early, so that the client can try another manager.
    async fn wait_for_quorum_loss(&self) -> String {
        let mut failures = 0;
        loop {
            sleep(QUORUM_POLL).await;
            let (reachable, voters) = self.voter_counts();
            let below_quorum = reachable < voters / 2 + 1;
            let error = match self.disk_full_error() {
                Some(full) => Some(full),
                None => {
                    (self.current_leadership().is_leader() && below_quorum).then(|| self.no_quorum_error())
                }
            };
            failures = if error.is_some() { failures + 1 } else { 0 };
            // Require two consecutive failures, because a new leader has no responses from its followers yet.
            if failures >= 2
                && let Some(error) = error
            {
                return error.to_string();
            }
        }
    }
}

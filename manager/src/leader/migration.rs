//! Commits the migration of an earlier release's state, before a term begins.

use shoal_core::old_data;
use shoal_proto::level::{PREVIOUS, PREVIOUS_VERSION};

use super::{LeaderHandle, RETRY_DELAY, commit};
use crate::raft::RaftHandle;

/// Returns once the state is migrated. An older manager would stop at a raised level, so it gets the leadership instead,
/// unless it is down and the others have a quorum.
pub(super) async fn run(handle: &LeaderHandle, raft: &RaftHandle) {
    loop {
        let state = handle.0.machine.state();
        let transactions = old_data::migration(&state);
        if transactions.is_empty() {
            return;
        }
        let voters = Vec::from_iter(raft.members().voters.iter().map(|voter| voter.raft_id));
        let is_older = |id: &&u64| raft.release_of(**id).is_none_or(|(_, level)| level < PREVIOUS);
        let older = Vec::from_iter(voters.iter().filter(is_older));
        let successor = older.iter().find(|id| raft.is_reachable(***id));
        if state.level() < PREVIOUS && (successor.is_some() || older.len() * 2 >= voters.len()) {
            tracing::error!(
                "cannot lead a cluster of level {} beside an older manager: install Shoal {PREVIOUS_VERSION} on all hosts, \
                 including this one, and finish that upgrade first",
                state.level()
            );
            if let Some(successor) = successor
                && let Err(error) = raft.transfer_leader(**successor).await
            {
                tracing::warn!(%error, "failed to transfer the leadership");
            }
        } else {
            match commit(handle, raft, transactions).await {
                Ok(()) if old_data::migration(&handle.0.machine.state()).is_empty() => return,
                Ok(()) => tracing::warn!("the migration of the state was not applied; retrying"),
                Err(error) => tracing::warn!(%error, "failed to migrate the state; retrying"),
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

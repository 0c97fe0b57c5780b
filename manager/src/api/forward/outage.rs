//! Describes a loss of quorum: the missing managers, and the effect on this host's tasks.

use shoal_core::state::State;

use crate::raft::RaftHandle;

/// The kernel's id of the current boot, which agents also report.
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

const REBOOTED: &str = "this host has rebooted, which stopped its tasks, and they start again only when the managers \
     have a quorum";

/// Returns the error message for a request that fails because quorum is lost.
pub(super) fn quorum_lost_message(raft: &RaftHandle, state: &State) -> String {
    let tasks = match reboot_notice(raft, state) {
        Some(notice) => format!("No task can start: {notice}"),
        None => "Running tasks are not stopped, but none is restarted or replaced, and those of a dead node \
                 still get requests"
            .to_owned(),
    };
    format!(
        "{}. {tasks}. Start the missing managers or, if they are lost for good, run `shoal-manager recover` on \
         a surviving one. With --stale, read-only commands show the last known state, as in `shoal --stale \
         cluster status`",
        missing_managers(raft)
    )
}

/// Counts the reachable managers, and names the others.
pub(super) fn missing_managers(raft: &RaftHandle) -> String {
    let voters = raft.members().voters;
    let missing = voters.iter().filter(|voter| !raft.is_reachable(voter.raft_id));
    let (reverted, silent): (Vec<_>, Vec<_>) = missing.partition(|voter| raft.is_reverted(voter.raft_id));
    let mut parts = vec![raft.no_quorum_error().to_string()];
    if !silent.is_empty() {
        let names: Vec<String> = silent.iter().map(ToString::to_string).collect();
        parts.push(format!("no response from {}", names.join(" and ")));
    }
    parts.extend(
        reverted
            .iter()
            .map(|voter| format!("{voter} has returned with an older copy of its data")),
    );
    parts.join("; ")
}

/// Returns a notice if this host has booted since its agent last had a session with a leader.
pub(super) fn reboot_notice(raft: &RaftHandle, state: &State) -> Option<&'static str> {
    let members = raft.members();
    let own = members.voters.iter().find(|voter| voter.raft_id == raft.id())?;
    let recorded = &state.node(own.node.parse().ok()?)?.status.boot_id;
    let current = std::fs::read_to_string(BOOT_ID_FILE).ok()?;
    (!recorded.is_empty() && recorded != current.trim()).then_some(REBOOTED)
}

#[cfg(test)]
mod tests {
    use shoal_core::state::{Change, Proposal, Transaction};
    use shoal_proto::object::Cause;

    use super::*;
    use crate::tests::fixture::TestManager;

    #[tokio::test]
    async fn names_the_missing_manager_and_a_reboot_of_this_host() {
        let first = TestManager::init().await;
        let second = first.add_manager("second").await;
        second.manager.stop().await;
        let raft = &first.manager.store.raft;
        while raft.voter_counts().0 > 1 {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        let message_after_boot = |boot_id: &str| {
            let mut state = State::clone(&first.manager.store.state());
            let mut transaction = Transaction::new();
            for node in state.nodes() {
                let mut status = Box::new(node.status.clone());
                boot_id.clone_into(&mut status.boot_id);
                transaction.change(Change::NodeStatus {
                    node: node.id,
                    status,
                });
            }
            let proposal = Proposal::new(state.newest_time(), Cause::default(), vec![transaction]);
            state.apply(state.index() + 1, &proposal);
            quorum_lost_message(raft, &state)
        };
        let message = message_after_boot(std::fs::read_to_string(BOOT_ID_FILE).unwrap().trim());
        let expected = format!(" at {}. Running tasks are not stopped", second.address);
        assert!(message.contains(&expected), "{message}");
        let message = message_after_boot("an earlier boot");
        assert!(
            message.contains(REBOOTED) && !message.contains("Running tasks"),
            "{message}"
        );
        first.manager.stop().await;
    }
}

//! Tests of the leader's reports about followers that respond, but cannot count towards the quorum. The cluster's
//! status, its metrics and its notifications all derive from these reports.

use std::assert_matches;

use shoal_core::status::Quorum;

use super::*;
use crate::raft::MembershipError;
use crate::raft::tests::bed::{TestGroup, default_config, eventually, snapshot_every};

fn current_reports(raft: &RaftHandle) -> Vec<ManagerReport> {
    reports(
        raft,
        &Supervisor::default(),
        &State::default(),
        Timestamp::from_ms(1_000_000),
    )
}

fn tolerance(raft: &RaftHandle) -> Option<usize> {
    Quorum::from_reports(&current_reports(raft)).tolerance()
}

/// Waits until the manager with this name is down for a reason that contains `text`.
async fn wait_until_down(raft: &RaftHandle, name: &str, text: &str) {
    let has_reason =
        |report: &ManagerReport| report.failure.iter().any(|failure| failure.reason.contains(text));
    eventually(text, || {
        current_reports(raft)
            .iter()
            .any(|report| report.name == name && !report.is_up() && has_reason(report))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_follower_is_down_until_a_quorum_works_without_it() {
    let mut group = TestGroup::start(3, default_config).await;
    let leader = group.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let raft = group.hosts[leader].raft().clone();
    group.hosts[follower].save_copy().await;
    group.hosts[other].stop().await;
    group.write("forgotten").await;
    group.hosts[follower].revert().await;
    wait_until_down(&raft, &group.hosts[follower].name, "older copy of its data").await;
    eventually("the quorum counts as lost", || raft.is_quorum_lost()).await;
    assert_eq!(tolerance(&raft), None);

    group.hosts[other].start().await.unwrap();
    assert_eq!(group.converged().await, ["forgotten"]);
    eventually("all managers work", || tolerance(&raft) == Some(1)).await;
    let mut readmitted = current_reports(&raft);
    readmitted.retain(|report| report.readmitted_at.is_some());
    assert_matches!(&readmitted[..], [report] if report.name == group.hosts[follower].name);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_that_stores_no_entries_is_no_spare() {
    let mut group = TestGroup::start(3, snapshot_every(20, 0)).await;
    let leader = group.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let raft = group.hosts[leader].raft().clone();
    group.hosts[follower].stop().await;
    for n in 0..100 {
        group.write(&format!("entry {n}")).await;
    }
    eventually("the log is compacted", || raft.metrics().purged_index > Some(50)).await;
    // The follower needs a snapshot, and has no directory for it.
    group.isolate(follower);
    group.hosts[follower].start().await.unwrap();
    let snapshots = group.hosts[follower].config.dir.join("snapshots");
    std::fs::remove_dir(&snapshots).unwrap();
    group.reconnect();

    let name = &group.hosts[follower].name;
    wait_until_down(&raft, name, &format!("`shoal node demote {name}`")).await;
    assert_eq!(tolerance(&raft), Some(0));
    let removal = raft.check_removal(group.hosts[other].raft().id()).await;
    assert_matches!(removal, Err(MembershipError::WouldLoseQuorum(_)));

    std::fs::create_dir(&snapshots).unwrap();
    assert_eq!(group.converged().await.len(), 100);
    eventually("all managers work", || tolerance(&raft) == Some(1)).await;
    group.stop().await;
}

//! Tests of the keeper and the guard. The guard reads a made-up `/proc` that lists only the test's own children.

use std::fs;
use std::path::Path;
use std::process::{Child, Command};

use shoal_proto::limits::LEASE_KILL_DELAY_MS;
use shoal_proto::object::task::{DesiredState, TaskState};

use super::guard::Guard;
use super::{Lease, LeaseDir, LeaseKeeper, LeaseRenewals, LeaseState};
use crate::clock;
use crate::testing::{SimulatedNode, assigned, task_id};

const LENGTH_MS: u64 = 30_000;

fn keeper(root: &Path) -> (LeaseKeeper, LeaseRenewals) {
    let (mut keeper, renewals) = LeaseKeeper::new(root.to_owned());
    keeper.launch = |_, _| {};
    (keeper, renewals)
}

fn assign(node: &mut SimulatedNode, lease_ms: u64, desired: DesiredState) {
    let mut task = assigned(1, desired);
    task.lease_ms = lease_ms;
    node.assign(vec![task]);
    node.settle();
}

fn pass(keeper: &mut LeaseKeeper, node: &mut SimulatedNode) -> Option<LeaseState> {
    keeper.update(&mut node.local, true);
    node.settle();
    node.local.leases.get(&task_id(1)).map(|held| held.state)
}

/// Starts a task with a lease. The returned file stands in for its guard.
fn start(root: &Path) -> (LeaseKeeper, LeaseRenewals, SimulatedNode, fs::File) {
    let ((mut keeper, mut renewals), mut node) = (keeper(root), SimulatedNode::new());
    assert_eq!(renewals.interval(), None);
    assign(&mut node, LENGTH_MS, DesiredState::Running);
    assert_eq!(pass(&mut keeper, &mut node), None);
    assert!(renewals.interval().is_some());
    renewals.record(
        clock::uptime_ms().unwrap(),
        &[(task_id(1).to_string(), LENGTH_MS)].into(),
    );
    assert_eq!(pass(&mut keeper, &mut node), Some(LeaseState::Unguarded));
    let lock = keeper.dir(task_id(1)).lock().unwrap();
    assert_eq!(pass(&mut keeper, &mut node), Some(LeaseState::Valid));
    assert_eq!(node.status(1).state, TaskState::Running);
    (keeper, renewals, node, lock)
}

#[test]
fn restarted_agent_keeps_the_lease_and_does_not_extend_it() {
    let root = tempfile::tempdir().unwrap();
    let (old, _, mut node, _lock) = start(root.path());
    let lease = old.dir(task_id(1)).read().unwrap();
    node.restart_agent();
    let (mut keeper, _) = keeper(root.path());
    assert_eq!(pass(&mut keeper, &mut node), Some(LeaseState::Valid));
    assert_eq!(
        (node.status(1).state, node.status(1).lease_ms),
        (TaskState::Running, LENGTH_MS)
    );
    assert_eq!(keeper.dir(task_id(1)).read().unwrap(), lease);
}

#[test]
fn lease_counts_from_the_request_and_is_deleted_with_its_task() {
    let root = tempfile::tempdir().unwrap();
    let (mut keeper, renewals, mut node, _lock) = start(root.path());
    renewals.record(0, &[(task_id(1).to_string(), 1)].into());
    assert_eq!(pass(&mut keeper, &mut node), Some(LeaseState::Expired));
    assert_eq!(node.status(1).state, TaskState::Failed);
    assert_eq!(pass(&mut keeper, &mut node), None);
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}

#[test]
fn only_a_fresh_assignment_removes_a_lease() {
    let root = tempfile::tempdir().unwrap();
    let (mut keeper, _, mut node, _lock) = start(root.path());
    assign(&mut node, 0, DesiredState::Running);
    node.local.has_complete_set = false;
    assert_eq!(pass(&mut keeper, &mut node), Some(LeaseState::Valid));
    node.local.has_complete_set = true;
    assert_eq!(pass(&mut keeper, &mut node), None);
    assert_eq!(
        (node.status(1).state, node.status(1).lease_ms),
        (TaskState::Running, 0)
    );
}

/// Starts a short-lived process, and lists it in `proc_dir` as a member of `container`.
fn process_in(proc_dir: &Path, container: &str) -> Child {
    let child = Command::new("sleep").arg("20").spawn().unwrap();
    let dir = proc_dir.join(child.id().to_string());
    fs::create_dir(&dir).unwrap();
    fs::write(
        dir.join("cgroup"),
        format!("0::/system.slice/docker-{container}.scope\n"),
    )
    .unwrap();
    child
}

#[test]
fn guard_kills_only_its_container_and_only_after_the_latest_deadline() {
    let (root, proc_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let dir = || LeaseDir::new(root.path().join("task"));
    let lease = |ends_at_ms| Lease {
        container: "a".repeat(64),
        length_ms: LENGTH_MS,
        ends_at_ms,
    };
    dir().write(&lease(1_000)).unwrap();
    let mut guard = Guard::new(dir(), lease(1_000), proc_dir.path());
    let mut other = process_in(proc_dir.path(), &"b".repeat(64));
    // The container has not started, so there is nothing to kill yet.
    assert!(guard.check(1_000 + LEASE_KILL_DELAY_MS) && !dir().has_killed());
    dir().write(&lease(9_000)).unwrap();
    let mut own = process_in(proc_dir.path(), &"a".repeat(64));
    assert!(guard.check(8_999 + LEASE_KILL_DELAY_MS) && !dir().has_killed());
    assert!(guard.check(9_000 + LEASE_KILL_DELAY_MS) && dir().has_killed());
    assert_eq!(own.wait().unwrap().code(), None);
    fs::remove_dir_all(proc_dir.path().join(own.id().to_string())).unwrap();
    assert!(!guard.check(9_200 + LEASE_KILL_DELAY_MS));
    assert_eq!(other.try_wait().unwrap(), None);
    other.kill().unwrap();
    other.wait().unwrap();
}

#[test]
fn guard_exits_once_its_lease_is_deleted() {
    let root = tempfile::tempdir().unwrap();
    let (mut keeper, _, _, _lock) = start(root.path());
    let dir = keeper.dir(task_id(1));
    let lease = dir.read().unwrap();
    let mut guard = Guard::new(dir, lease, root.path());
    assert!(guard.check(0));
    keeper.release(task_id(1));
    assert!(!guard.check(0));
}

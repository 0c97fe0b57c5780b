//! Queue that writes task status reports to the Raft log: immediately when idle, and in batches under load.
//!
//! Reports wait only for other reports. Operator writes bypass this queue.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use shoal_core::state::limit::ENTRY_BYTES_MAX;
use shoal_core::state::{Change, Proposal, Transaction, stored_bytes};
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::task::{TaskState, TaskStatus};
use shoal_proto::object::{Actor, Cause};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::leader::LeaderHandle;
use crate::raft::{RaftHandle, RequestError};
use crate::state_machine::new_cause;
use crate::supervisor::essential;

/// Capacity of the queue. Sessions block while it is full.
const QUEUE_CAPACITY: usize = 10_000;
/// Maximum number of reports per proposal.
const BATCH_MAX: usize = 500;
/// Size of the statuses at which a proposal takes no more. The rest of the entry is for the last status and the ids.
const BATCH_BYTES: usize = ENTRY_BYTES_MAX / 2;
/// Number of reports in one batch from which the cluster counts as busy.
const BUSY_BATCH: usize = 16;
/// Minimum interval between two batches of a busy cluster, unless a full batch is waiting. Each entry costs every
/// manager an fsync, and wakes the leader's loop.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before retrying a proposal that failed temporarily or has an unknown outcome.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of attempts before a batch is dropped. The full report of each node's next session makes up for the
/// loss.
const ATTEMPTS_MAX: usize = 20;

/// A task status report that is waiting to be written.
#[derive(Debug, Clone)]
pub(crate) struct QueuedReport {
    pub(crate) node: NodeId,
    pub(crate) task: TaskId,
    pub(crate) status: TaskStatus,
}

impl QueuedReport {
    /// Returns whether `earlier` need not be written, because this `Running` report follows its `Ready`.
    fn supersedes(&self, earlier: &Self) -> bool {
        (earlier.status.state, self.status.state) == (TaskState::Ready, TaskState::Running)
            && earlier.status.epoch == self.status.epoch
    }
}

/// The sending side of the queue, shared by all sessions.
#[derive(Debug, Clone)]
pub(crate) struct ReportQueue(mpsc::Sender<QueuedReport>);

impl ReportQueue {
    pub(crate) fn start(raft: RaftHandle, leader: LeaderHandle, stop: CancellationToken) -> Self {
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(essential(stop.run_until_cancelled_owned(async move {
            drain(receiver, &raft, &leader).await
        })));
        Self(queue)
    }

    /// Enqueues a report. Waits while the queue is full.
    pub(crate) async fn push(&self, report: QueuedReport) -> Result<(), Status> {
        self.0
            .send(report)
            .await
            .map_err(|_| Status::unavailable("this manager is shutting down"))
    }
}

/// Writes the queued reports, one batch at a time, until the queue is closed.
async fn drain(mut receiver: mpsc::Receiver<QueuedReport>, raft: &RaftHandle, leader: &LeaderHandle) {
    let mut pending = Vec::new();
    loop {
        if pending.is_empty() && receiver.recv_many(&mut pending, BATCH_MAX).await == 0 {
            return;
        }
        let batch = next_batch(&mut pending);
        let started = Instant::now();
        write(&batch, raft, leader).await;
        if batch.len() >= BUSY_BATCH && receiver.len() < BATCH_MAX {
            tokio::time::sleep_until(started + BUSY_INTERVAL).await;
        }
    }
}

/// Takes the first report of each task from `pending`, because a proposal may change an object only once. A
/// later report of the same task either supersedes that one or stays in `pending`, in order. So do the reports
/// that do not fit in the log entry.
fn next_batch(pending: &mut Vec<QueuedReport>) -> BTreeMap<TaskId, QueuedReport> {
    let mut batch = BTreeMap::new();
    let mut deferred = Vec::new();
    let mut bytes = 0;
    for report in pending.drain(..) {
        if bytes >= BATCH_BYTES {
            deferred.push(report);
            continue;
        }
        bytes += stored_bytes(&report.status);
        match batch.entry(report.task) {
            Entry::Occupied(mut first) if report.supersedes(first.get()) => drop(first.insert(report)),
            Entry::Occupied(_) => deferred.push(report),
            Entry::Vacant(entry) => {
                entry.insert(report);
            }
        }
    }
    *pending = deferred;
    batch
}

/// Commits a batch, with retries. Drops the batch if this manager is no longer the leader.
async fn write(batch: &BTreeMap<TaskId, QueuedReport>, raft: &RaftHandle, leader: &LeaderHandle) {
    for _ in 0..ATTEMPTS_MAX {
        raft.wait_for_disk_space().await;
        if leader.watch_term().borrow().is_none() {
            // Sessions end when leadership is lost, and the next leader receives full reports.
            return;
        }
        let entry = match leader.encode(&mut proposal(batch, leader)) {
            Ok(entry) => entry,
            Err(error) => {
                tracing::error!(%error, reports = batch.len(), "failed to encode task reports");
                return;
            }
        };
        match raft.propose(entry).await {
            Ok(_) => return,
            Err(RequestError::NotLeader { .. } | RequestError::Stopped { .. }) => return,
            Err(error) => {
                tracing::warn!(%error, reports = batch.len(), "failed to commit task reports; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    tracing::error!(
        reports = batch.len(),
        "dropped task reports after repeated failures; agents send full reports in their next session"
    );
}

/// Builds a proposal with one transaction per report, so that a rejected report does not affect the others.
fn proposal(batch: &BTreeMap<TaskId, QueuedReport>, leader: &LeaderHandle) -> Proposal {
    let transactions = batch.values().map(|report| {
        let mut transaction = Transaction::new();
        transaction.change(Change::TaskStatus {
            task: report.task,
            node: report.node,
            status: Box::new(report.status.clone()),
        });
        transaction.caused_by(new_cause(Actor::Node(report.node), "report"));
        transaction
    });
    Proposal::new(leader.now(), Cause::default(), transactions.collect())
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{NodeId, TaskId};
    use shoal_proto::limits::MESSAGE_BYTES_MAX;
    use shoal_proto::object::task::{TaskState, TaskStatus};
    use shoal_proto::time::Timestamp;

    use super::{BATCH_MAX, ENTRY_BYTES_MAX, QueuedReport, next_batch, stored_bytes};

    fn report(task: u128, state: TaskState) -> QueuedReport {
        let now = Timestamp::from_ms(1);
        let status = TaskStatus {
            state,
            ..TaskStatus::default()
        };
        QueuedReport {
            node: NodeId::new(now, 1),
            task: TaskId::new(now, task),
            status,
        }
    }

    #[test]
    fn running_report_supersedes_a_queued_ready_report() {
        let mut pending = vec![report(1, TaskState::Ready), report(1, TaskState::Running)];
        let states: Vec<_> = next_batch(&mut pending)
            .values()
            .map(|report| report.status.state)
            .collect();
        assert_eq!(states, [TaskState::Running]);
        assert!(pending.is_empty());
    }

    #[test]
    fn reports_of_one_task_go_into_separate_batches_in_order() {
        let mut pending = vec![
            report(1, TaskState::Running),
            report(2, TaskState::Running),
            report(1, TaskState::Complete),
        ];
        let first = next_batch(&mut pending);
        assert_eq!(first.len(), 2);
        let second = next_batch(&mut pending);
        assert!(
            second
                .values()
                .all(|report| report.status.state == TaskState::Complete)
        );
        assert!(pending.is_empty());
    }

    #[test]
    fn long_reports_are_split_into_batches_that_fit_in_a_log_entry() {
        let mut pending: Vec<_> = (1..=BATCH_MAX as u128)
            .map(|task| report(task, TaskState::Failed))
            .collect();
        for report in &mut pending {
            report.status.message = "x".repeat(MESSAGE_BYTES_MAX);
        }
        let mut written = 0;
        while !pending.is_empty() {
            let batch = next_batch(&mut pending);
            let bytes: usize = batch.values().map(|report| stored_bytes(&report.status)).sum();
            assert!(bytes < ENTRY_BYTES_MAX, "{bytes} bytes");
            written += batch.len();
        }
        assert_eq!(written, BATCH_MAX);
    }
}

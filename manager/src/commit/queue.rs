//! Group commit for writes.
//!
//! A lone write is proposed immediately. Writes that arrive meanwhile form the next batch, which shares one append and
//! one fsync on each manager, and one write to the journal.
//!
//! ```text
//! handlers -> queue -> add audit records -> encode -> Raft -> journal -> replies
//! ```
//!
//! A batch runs in its own task, so a committed change reaches the journal even if its caller has disconnected.

use std::sync::Arc;
use std::time::Duration;

use shoal_core::state::{Proposal, State};
use shoal_daemon::log_buffer::log_together;
use shoal_identity::Caller;
use shoal_proto::id::NodeId;
use shoal_proto::object::audit::AuditRecord;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::audit;
use crate::raft::RaftHandle;
use crate::rpc::error;
use crate::state_machine::{ApplyReply, StateMachine};
use crate::supervisor::essential;

/// Maximum number of writes in the queue, and in one batch.
const BATCH_MAX: usize = 256;
/// How long a batch waits for the previous one. With a slow disk or network, batches therefore overlap.
const WAIT_MAX: Duration = Duration::from_millis(20);

/// The sending side of the queue. The queue stops when the last clone is dropped.
#[derive(Debug, Clone)]
pub(crate) struct CommitQueue(mpsc::Sender<QueuedWrite>);

struct QueuedWrite {
    proposal: Proposal,
    /// The caller to record in the audit log.
    caller: Option<Arc<Caller>>,
    reply: oneshot::Sender<Result<ApplyReply, Status>>,
}

impl CommitQueue {
    /// Starts the queue of the manager on `node`.
    pub(crate) fn start(node: NodeId, raft: RaftHandle, machine: Arc<StateMachine>) -> Self {
        let (sender, receiver) = mpsc::channel(BATCH_MAX);
        tokio::spawn(essential(run_batches(receiver, move |writes| {
            commit(node, raft.clone(), machine.state(), writes)
        })));
        Self(sender)
    }

    /// Proposes one log entry and returns the state machine's reply. The change of a `caller` is audited.
    pub(crate) async fn propose(
        &self,
        caller: Option<&Arc<Caller>>,
        proposal: Proposal,
    ) -> Result<ApplyReply, Status> {
        let (reply, replied) = oneshot::channel();
        let caller = caller.cloned();
        // A failed send drops `reply`, which is reported below.
        self.0
            .send(QueuedWrite {
                proposal,
                caller,
                reply,
            })
            .await
            .ok();
        replied
            .await
            .map_err(|_| Status::unavailable("this manager is shutting down"))?
    }

    /// Like [`Self::propose`], but fails if the state machine rejects a transaction.
    pub(crate) async fn commit(
        &self,
        caller: Option<&Arc<Caller>>,
        proposal: Proposal,
    ) -> Result<(), Status> {
        for result in &self.propose(caller, proposal).await?.results {
            result.as_ref().map_err(error::from_rejection)?;
        }
        Ok(())
    }
}

/// Spawns `process` for each batch of queued items, until the queue is closed.
async fn run_batches<T, F>(mut queue: mpsc::Receiver<T>, process: impl Fn(Vec<T>) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, BATCH_MAX).await > 0 {
        let running = tokio::spawn(process(std::mem::take(&mut batch)));
        tokio::time::timeout(WAIT_MAX, running).await.ok();
    }
}

/// Commits one batch. A reply can fail only because its caller has disconnected.
async fn commit(node: NodeId, raft: RaftHandle, state: Arc<State>, writes: Vec<QueuedWrite>) {
    let (mut entries, mut records, mut replies) = (Vec::new(), Vec::new(), Vec::new());
    for mut write in writes {
        let record = write
            .caller
            .map(|caller| audit::attach_record(&state, node, &caller, &mut write.proposal));
        match crate::clock::encode_entry(&state, &mut write.proposal) {
            Ok(entry) => {
                entries.push(entry);
                records.push(record);
                replies.push(write.reply);
            }
            Err(error) => drop(write.reply.send(Err(error::from_encode_error(error)))),
        }
    }
    drop(state);
    let results = raft.propose_all(entries).await.into_iter();
    let results: Vec<_> = results.map(|result| decode_reply(&result?.1)).collect();
    log_together(|| journal_changes(records, &results));
    for (reply, result) in replies.into_iter().zip(results) {
        reply.send(result).ok();
    }
}

fn decode_reply(reply: &[u8]) -> Result<ApplyReply, Status> {
    rmp_serde::from_slice(reply)
        .map_err(|error| Status::internal(format!("failed to decode the state machine's response: {error}")))
}

/// Writes the records of the entries that changed the state to the journal.
fn journal_changes(records: Vec<Option<AuditRecord>>, results: &[Result<ApplyReply, Status>]) {
    for (record, result) in records.into_iter().zip(results) {
        if let (Some(record), Ok(reply)) = (record, result)
            && !reply.repeated
            && reply.results.iter().all(Result::is_ok)
        {
            audit::journal(&record);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::{Instant, sleep};

    use super::*;

    /// Queues three items, 1 ms apart. Returns each batch with its start time.
    async fn batches_that_take(duration: Duration) -> Vec<(Duration, Vec<u32>)> {
        let (sender, queue) = mpsc::channel(BATCH_MAX);
        let (start, batches) = (Instant::now(), RefCell::new(Vec::new()));
        tokio::spawn(async move {
            for item in 1..=3 {
                sender.send(item).await.unwrap();
                sleep(Duration::from_millis(1)).await;
            }
        });
        let process = |batch| {
            batches.borrow_mut().push((start.elapsed(), batch));
            sleep(duration)
        };
        run_batches(queue, process).await;
        batches.take()
    }

    #[tokio::test(start_paused = true)]
    async fn lone_write_starts_immediately_and_later_ones_form_a_batch() {
        let expected = [(Duration::ZERO, vec![1]), (WAIT_MAX / 2, vec![2, 3])];
        assert_eq!(batches_that_take(WAIT_MAX / 2).await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_batch_delays_the_next_only_briefly() {
        let expected = [(Duration::ZERO, vec![1]), (WAIT_MAX, vec![2, 3])];
        assert_eq!(batches_that_take(WAIT_MAX * 100).await, expected);
    }
}

//! Records who did what, in the journal and in the replicated audit log.
//!
//! | call | path to the log |
//! | --- | --- |
//! | a change | in the same Raft entry as the change, so neither exists without the other |
//! | an access, such as exec, logs or a backup | in an entry of its own, before the access begins |
//! | a denied or failed call | queued, merged with its repeats, and written at most once a second |
//!
//! A follower sends its records to the leader through the `Audit` service. A record that cannot be replicated, for
//! example without quorum, waits in a bounded queue in memory. The journal always gets it immediately.

mod record;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use shoal_core::controllers::operator_use::{is_use_due, record_use};
use shoal_core::state::{Proposal, Transaction};
use shoal_identity::{AccessObserver, Caller, DeniedCall, Subject};
use shoal_proto::object::Actor;
use shoal_proto::object::audit::{AuditRecord, AuditResult};
use shoal_proto::object::operator::LastUse;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use shoal_proto::wire::audit_client::AuditClient;
use shoal_proto::wire::audit_server::{Audit, AuditServer};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

pub(crate) use self::record::object_of_action;
pub(super) use self::record::{attach_record, journal};
use super::Store;
use crate::clock::system_now;
use crate::raft::Dial;
use crate::rpc::{RpcResult, parse_field};
use crate::state_machine::new_cause;

/// Minimum interval between writes of queued records.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for one write. An access goes ahead after it, with its record queued.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of different rejections of one caller in one interval. Further ones are only counted.
const REJECTIONS_PER_CALLER: usize = 10;
/// Maximum number of records that wait for replication.
const QUEUED_MAX: usize = 1_000;
/// Maximum number of records in one write, which keeps it below the size limit of a log entry.
const BATCH_MAX: usize = 200;

/// Writes audit records. Clones share their queue.
#[derive(Clone)]
pub(crate) struct Auditor(Arc<AuditorState>);

struct AuditorState {
    store: Store,
    dial: Arc<dyn Dial>,
    queue: Mutex<RecordQueue>,
    queued: Notify,
    /// Held during a flush, so that a reader of the log can wait for one that is in progress.
    flushing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct RecordQueue {
    /// The rejections of the current interval, by caller. The journal has only the first call of each.
    rejections: BTreeMap<String, Vec<AuditRecord>>,
    /// Records that are in the journal and wait for replication.
    records: VecDeque<AuditRecord>,
    /// The latest call of each operator whose last use is out of date, by id.
    uses: BTreeMap<String, wire::OperatorUse>,
}

impl RecordQueue {
    fn push(&mut self, record: AuditRecord) {
        self.records.push_back(record);
        if self.records.len() > QUEUED_MAX {
            let rejection = self
                .records
                .iter()
                .position(|record| record.result != AuditResult::Ok);
            self.records.remove(rejection.unwrap_or_default());
        }
    }

    /// Ends the interval, and returns the next batch to replicate.
    fn take_batch(&mut self) -> (Vec<AuditRecord>, Vec<wire::OperatorUse>) {
        for record in std::mem::take(&mut self.rejections).into_values().flatten() {
            if record.count > 1 {
                let count = record.count - 1;
                journal(&AuditRecord {
                    count,
                    ..record.clone()
                });
            }
            self.push(record);
        }
        let batch = self.records.len().min(BATCH_MAX);
        let uses = std::mem::take(&mut self.uses).into_values().take(BATCH_MAX);
        (self.records.drain(..batch).collect(), uses.collect())
    }
}

impl Auditor {
    /// Creates the auditor. Its queue is written only while [`Self::run`] runs.
    pub(crate) fn new(store: Store, dial: Arc<dyn Dial>) -> Self {
        Self(Arc::new(AuditorState {
            store,
            dial,
            queue: Mutex::default(),
            queued: Notify::new(),
            flushing: tokio::sync::Mutex::default(),
        }))
    }

    /// Returns the `shoal.v1.Audit` server.
    pub(crate) fn server(&self) -> AuditServer<Self> {
        AuditServer::new(self.clone())
    }

    /// Writes queued records until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let flush_loop = async {
            loop {
                self.0.queued.notified().await;
                self.flush().await;
                tokio::time::sleep(FLUSH_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(flush_loop).await;
    }

    /// Returns the record of a successful `action`, without writing it.
    pub(crate) fn record(&self, caller: &Caller, action: &str, object: &str) -> AuditRecord {
        record::new(&self.0.store.state(), self.0.store.node, caller, action, object)
    }

    /// Records an action that writes no change, and waits briefly for the record to be replicated.
    pub(crate) async fn record_access(&self, caller: &Caller, action: &str, object: &str) {
        let record = self.record(caller, action, object);
        journal(&record);
        self.replicate(vec![record], Vec::new()).await;
    }

    /// Records a call that was denied or failed.
    pub(crate) fn record_rejection(&self, record: AuditRecord, result: AuditResult, reason: &str) {
        let mut record = record::rejected(record, result, reason);
        let mut queue = self.queue();
        let recent = queue.rejections.entry(record.operator.clone()).or_default();
        if recent.len() >= REJECTIONS_PER_CALLER
            && !recent.iter().any(|other| record::is_repeat(other, &record))
        {
            record = record::overflow(record);
        }
        match recent.iter_mut().find(|other| record::is_repeat(other, &record)) {
            Some(first) => first.count += 1,
            None => {
                journal(&record);
                recent.push(record);
            }
        }
        self.0.queued.notify_one();
    }

    /// Writes the queued records now.
    pub(crate) async fn flush(&self) {
        let _flushing = self.0.flushing.lock().await;
        let (records, uses) = self.queue().take_batch();
        self.replicate(records, uses).await;
    }

    fn queue(&self) -> MutexGuard<'_, RecordQueue> {
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends records to the leader, and queues them if that fails. A lost use is noted again at the next call.
    async fn replicate(&self, records: Vec<AuditRecord>, uses: Vec<wire::OperatorUse>) {
        if records.is_empty() && uses.is_empty() {
            return;
        }
        let report = wire::AuditReport {
            records: records.iter().map(Into::into).collect(),
            uses,
        };
        let sent = tokio::time::timeout(WRITE_TIMEOUT, self.send(report)).await;
        let mut queue = self.queue();
        if !matches!(sent, Ok(Ok(()))) {
            records.into_iter().for_each(|record| queue.push(record));
        }
        if !queue.records.is_empty() {
            self.0.queued.notify_one();
        }
    }

    async fn send(&self, report: wire::AuditReport) -> Result<(), Status> {
        let leadership = self.0.store.raft.leadership().borrow().clone();
        // A proposal without quorum could be committed later, and its retry would then be a duplicate.
        let leader = leadership
            .leader
            .as_ref()
            .filter(|_| !self.0.store.raft.is_quorum_lost());
        let leader = leader.ok_or_else(|| Status::unavailable("the cluster has no leader"))?;
        if leadership.is_leader() {
            return self.commit(report).await;
        }
        let channel = self.0.dial.channel(leader).await;
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        AuditClient::new(channel).report(report).await.map(drop)
    }

    /// Proposes the records and the uses separately, because a conflict of a use would discard the records.
    async fn commit(&self, report: wire::AuditReport) -> Result<(), Status> {
        let state = self.0.store.state();
        let proposal = |transactions| {
            Proposal::new(
                state.newest_time(),
                new_cause(Actor::Leader, "audit"),
                transactions,
            )
        };
        let mut transactions: Vec<Transaction> = Vec::new();
        for used in report.uses {
            let (id, key) = (
                parse_field("operator_id", &used.operator_id)?,
                parse_field("key", &used.key)?,
            );
            let (at, source) = (Timestamp::from_ms(used.at_ms), used.source);
            transactions.push(record_use(&state, id, key, LastUse { at, source }));
        }
        transactions.retain(|transaction| !transaction.is_empty());
        if !transactions.is_empty() {
            self.0.store.queue.propose(None, proposal(transactions)).await?;
        }
        if !report.records.is_empty() {
            let records = report
                .records
                .into_iter()
                .map(|record| AuditRecord::try_from(record).map(|record| (&record).into()));
            let audit = records.collect::<Result<_, _>>()?;
            let proposal = Proposal {
                audit,
                ..proposal(Vec::new())
            };
            self.0.store.queue.propose(None, proposal).await?;
        }
        Ok(())
    }
}

impl AccessObserver for Auditor {
    fn on_operator_call(&self, caller: &Caller) {
        let now = system_now();
        // Only a context of the shared token is listed at its first use. An unknown named operator stays unknown.
        let is_unnamed = matches!(
            caller.identity().map(|identity| identity.subject),
            Some(Subject::Operator(_))
        );
        let is_due = caller
            .operator
            .as_ref()
            .map_or(is_unnamed, |operator| is_use_due(operator, now));
        if is_due
            && let Some(identity) = caller.identity()
            && let Some(key) = caller.key
        {
            let used = wire::OperatorUse {
                operator_id: identity.subject.id().to_string(),
                key: key.to_string(),
                at_ms: now.as_ms(),
                source: record::source(&self.0.store.state(), self.0.store.node, caller),
            };
            self.queue().uses.insert(used.operator_id.clone(), used);
            self.0.queued.notify_one();
        }
    }

    fn on_denied(&self, call: &DeniedCall) {
        let object = if call.object.is_empty() {
            String::new()
        } else {
            object_of_action(&call.action)
        };
        let record = self.record(&call.caller, &call.action, &object);
        self.record_rejection(record, AuditResult::Denied, &call.reason);
    }
}

#[tonic::async_trait]
impl Audit for Auditor {
    async fn report(&self, request: Request<wire::AuditReport>) -> RpcResult<wire::Nothing> {
        self.commit(request.into_inner()).await?;
        Ok(Response::new(wire::Nothing {}))
    }
}

//! The replicated audit log, and its retention.
//!
//! Actions and rejected calls have separate limits, so rejections never displace actions. When a limit is
//! reached, the oldest record of the caller with the most records is dropped. A caller that floods the log
//! therefore displaces its own records before those of anyone else.

mod queue;
mod stored;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::ser::SerializeSeq as _;
use serde::{Deserialize, Serialize, Serializer};
use shoal_proto::id::{ID_LEN, OperatorId};
use shoal_proto::object::audit::AuditResult;

use self::queue::RecordQueue;
pub use self::stored::StoredAuditRecord;
use super::limit::{AUDIT_ACTIONS_MAX, AUDIT_REJECTIONS_MAX};

/// The retained audit records. Clones share them until one is changed. The stored form is a list of records.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "Vec<StoredAuditRecord>")]
pub(crate) struct AuditLog {
    actions: Arc<RecordsByCaller>,
    rejections: Arc<RecordsByCaller>,
}

#[derive(Debug, Clone, Default)]
struct RecordsByCaller {
    queues: BTreeMap<Arc<str>, Arc<RecordQueue>>,
    len: usize,
}

impl AuditLog {
    pub(crate) fn append(&mut self, record: &StoredAuditRecord) {
        let (records, limit) = match record.header.result {
            AuditResult::Ok => (&mut self.actions, AUDIT_ACTIONS_MAX),
            AuditResult::Denied | AuditResult::Failed => (&mut self.rejections, AUDIT_REJECTIONS_MAX),
        };
        Arc::make_mut(records).append(record, limit);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Iterates over all records. Only the records of one caller are in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = StoredAuditRecord<&str>> {
        let queues = self
            .actions
            .queues
            .values()
            .chain(self.rejections.queues.values());
        queues.flat_map(|queue| queue.iter())
    }
}

impl Serialize for AuditLog {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut list = serializer.serialize_seq(Some(self.actions.len + self.rejections.len))?;
        self.iter()
            .try_for_each(|record| list.serialize_element(&record))?;
        list.end()
    }
}

impl From<Vec<StoredAuditRecord>> for AuditLog {
    fn from(records: Vec<StoredAuditRecord>) -> Self {
        let mut log = Self::default();
        records.iter().for_each(|record| log.append(record));
        log
    }
}

impl PartialEq for AuditLog {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for AuditLog {}

impl RecordsByCaller {
    fn append(&mut self, record: &StoredAuditRecord, limit: usize) {
        // All nodes (`node NAME`) share one queue, and so do all operators that have only an id, because
        // there can be thousands of them.
        let operator = record.operator();
        let caller = match operator.split_once(' ') {
            Some((kind, _)) => kind,
            None if operator.len() == ID_LEN && operator.parse::<OperatorId>().is_ok() => "",
            None => operator,
        };
        let queue = match self.queues.get_mut(caller) {
            Some(queue) => queue,
            None => self.queues.entry(caller.into()).or_default(),
        };
        if is_resent_rejection(queue, record) {
            return;
        }
        Arc::make_mut(queue).push(record);
        self.len += 1;
        if self.len > limit {
            self.drop_oldest_of_busiest();
        }
    }

    fn drop_oldest_of_busiest(&mut self) {
        if let Some(queue) = self.queues.values_mut().max_by_key(|queue| queue.len()) {
            Arc::make_mut(queue).drop_oldest();
            self.len -= 1;
            if queue.len() == 0 {
                self.queues.retain(|_, queue| queue.len() > 0);
            }
        }
    }
}

/// A manager sends a batch again if it cannot tell whether it was committed. Equal rejections are always such copies,
/// because a manager merges real repeats into one record.
fn is_resent_rejection(queue: &RecordQueue, record: &StoredAuditRecord) -> bool {
    let mut recent = queue
        .iter()
        .rev()
        .take_while(|other| other.header.at >= record.header.at);
    record.header.result != AuditResult::Ok && recent.any(|other| other == record.borrowed())
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::Cause;
    use shoal_proto::object::audit::{AuditRecord, AuditResult};
    use shoal_proto::time::Timestamp;

    use super::{AUDIT_ACTIONS_MAX, AUDIT_REJECTIONS_MAX, AuditLog, StoredAuditRecord};
    use crate::fixture::Fixture;
    use crate::state::{Guard, ObjectKey, Proposal, State, Transaction};

    fn record(operator: &str, result: AuditResult, at_ms: usize) -> StoredAuditRecord {
        StoredAuditRecord::from(&AuditRecord {
            at: Timestamp::from_ms(at_ms as u64),
            operator: operator.to_owned(),
            source: "192.0.2.1".to_owned(),
            action: "service rm web".to_owned(),
            object: "service web".to_owned(),
            result,
            reason: String::new(),
            count: 1,
        })
    }

    #[test]
    fn flood_evicts_only_the_oldest_records_of_its_caller_and_kind() {
        let mut log = AuditLog::default();
        let kept = [
            record("ann", AuditResult::Ok, 0),
            record("ann", AuditResult::Denied, 0),
            record("anonymous", AuditResult::Ok, 0),
        ];
        kept.iter().for_each(|record| log.append(record));
        for at in 1..=2 * AUDIT_ACTIONS_MAX {
            log.append(&record("anonymous", AuditResult::Denied, at));
            log.append(&record("ci", AuditResult::Ok, at));
        }
        assert_eq!(log.iter().count(), AUDIT_ACTIONS_MAX + AUDIT_REJECTIONS_MAX);
        assert!(
            kept.iter()
                .all(|kept| log.iter().any(|record| record == kept.borrowed()))
        );
        // The two kept actions leave `ci` with its newest `AUDIT_ACTIONS_MAX - 2` records.
        let oldest = log
            .iter()
            .map(AuditRecord::from)
            .find(|record| record.operator == "ci")
            .unwrap();
        assert_eq!(oldest.at.as_ms(), AUDIT_ACTIONS_MAX as u64 + 3);
    }

    #[test]
    fn stores_a_duplicate_rejection_once() {
        let mut log = AuditLog::default();
        for at_ms in [1, 2, 1, 2] {
            log.append(&record("ann", AuditResult::Denied, at_ms));
        }
        assert_eq!(log.iter().count(), 2);
    }

    #[test]
    fn record_commits_only_with_its_change_and_survives_a_snapshot() {
        let mut fixture = Fixture::new();
        // The cluster object exists, so the first guard fails and the second holds.
        for (guard, expected) in [
            (Guard::Absent(ObjectKey::Cluster), 0),
            (Guard::Exists(ObjectKey::Cluster), 1),
        ] {
            let mut transaction = Transaction::new();
            transaction.guard(guard);
            let mut proposal = Proposal::new(fixture.now, Cause::default(), vec![transaction]);
            proposal.audit.push(record("ann", AuditResult::Ok, 1));
            fixture.apply(&proposal);
            assert_eq!(fixture.state.audit_records().count(), expected);
        }
        let restored = State::from_snapshot(&fixture.state.to_snapshot().unwrap()).unwrap();
        assert!(restored.audit_records().eq(fixture.state.audit_records()));
    }
}

//! The stored form of an audit record.

use serde::{Deserialize, Serialize};
use shoal_proto::object::audit::{AuditRecord, AuditResult};
use shoal_proto::time::Timestamp;

const SEPARATOR: char = '\0';

/// An audit record in a single allocation. Every manager decodes one for each write, and encodes all of them for each
/// snapshot, but they are rarely read. The log lends its records with a `Text` of `&str`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredAuditRecord<Text = String> {
    pub(super) header: RecordHeader,
    /// The operator, source, action, object and reason, each followed by [`SEPARATOR`].
    pub(super) text: Text,
}

/// The fields of a record that have a fixed size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecordHeader {
    pub(super) at: Timestamp,
    pub(super) result: AuditResult,
    count: u64,
}

impl StoredAuditRecord {
    pub(super) fn borrowed(&self) -> StoredAuditRecord<&str> {
        StoredAuditRecord {
            header: self.header,
            text: &self.text,
        }
    }

    pub(super) fn operator(&self) -> &str {
        self.text.split(SEPARATOR).next().unwrap_or_default()
    }
}

impl From<&AuditRecord> for StoredAuditRecord {
    fn from(record: &AuditRecord) -> Self {
        let fields = [
            &record.operator,
            &record.source,
            &record.action,
            &record.object,
            &record.reason,
        ];
        let mut text = String::with_capacity(fields.iter().map(|field| field.len() + 1).sum());
        for field in fields {
            if field.contains(SEPARATOR) {
                text += &field.replace(SEPARATOR, "\u{fffd}");
            } else {
                text += field;
            }
            text.push(SEPARATOR);
        }
        let header = RecordHeader {
            at: record.at,
            result: record.result,
            count: record.count,
        };
        Self { header, text }
    }
}

impl From<StoredAuditRecord<&str>> for AuditRecord {
    fn from(stored: StoredAuditRecord<&str>) -> Self {
        let mut fields = stored.text.split(SEPARATOR);
        let [operator, source, action, object, reason] =
            std::array::from_fn(|_| fields.next().unwrap_or_default().to_owned());
        Self {
            at: stored.header.at,
            operator,
            source,
            action,
            object,
            result: stored.header.result,
            reason,
            count: stored.header.count,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separator_in_a_name_cannot_forge_another_field() {
        let record = |action: &str| AuditRecord {
            at: Timestamp::from_ms(7),
            operator: "ann".to_owned(),
            source: String::new(),
            action: action.to_owned(),
            object: "service web".to_owned(),
            result: AuditResult::Denied,
            reason: "needs the role admin".to_owned(),
            count: 3,
        };
        let stored = StoredAuditRecord::from(&record("service rm web\0service db"));
        assert_eq!(
            AuditRecord::from(stored.borrowed()),
            record("service rm web\u{fffd}service db")
        );
    }
}

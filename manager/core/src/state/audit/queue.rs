//! A queue of audit records that is cheap to copy.
//!
//! The state is copied on write for each batch of log entries. Records are therefore packed into chunks. Copies of
//! the queue share the full chunks, and dropping a record only advances an offset.

use std::ops::Range;
use std::sync::Arc;

use imbl::Vector;

use super::stored::{RecordHeader, StoredAuditRecord};

const CHUNK_RECORDS: usize = 128;

/// Audit records, oldest first.
#[derive(Debug, Clone, Default)]
pub(super) struct RecordQueue {
    full: Vector<Arc<RecordChunk>>,
    newest: RecordChunk,
    /// The number of records that were dropped from the oldest chunk.
    dropped: usize,
}

#[derive(Debug, Clone, Default)]
struct RecordChunk {
    /// Each record's header, and its part of `text`.
    records: Vec<(RecordHeader, Range<usize>)>,
    text: String,
}

impl RecordQueue {
    pub(super) fn len(&self) -> usize {
        self.full.len() * CHUNK_RECORDS + self.newest.records.len() - self.dropped
    }

    pub(super) fn push(&mut self, record: &StoredAuditRecord) {
        let RecordChunk { records, text } = &mut self.newest;
        records.push((record.header, text.len()..text.len() + record.text.len()));
        text.push_str(&record.text);
        if records.len() == CHUNK_RECORDS {
            // A clone has no spare capacity.
            self.full.push_back(Arc::new(self.newest.clone()));
            self.newest.records.clear();
            self.newest.text.clear();
        }
    }

    /// Drops the oldest record. The queue must not be empty.
    pub(super) fn drop_oldest(&mut self) {
        self.dropped += 1;
        if self.dropped == CHUNK_RECORDS {
            self.full.pop_front();
            self.dropped = 0;
        }
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = StoredAuditRecord<&str>> {
        (0..=self.full.len()).flat_map(|position| {
            let chunk = self.full.get(position).map_or(&self.newest, Arc::as_ref);
            let first = if position == 0 { self.dropped } else { 0 };
            chunk.records[first..]
                .iter()
                .map(|(header, range)| StoredAuditRecord {
                    header: *header,
                    text: &chunk.text[range.clone()],
                })
        })
    }
}

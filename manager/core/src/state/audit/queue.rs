//! A queue of audit records that is cheap to copy.
//!
//! The state is copied on write for each batch of log entries. Records are therefore packed into chunks. Copies of
//! the queue share the full chunks, and dropping a record only advances an offset.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::stored::{RecordHeader, StoredAuditRecord};

const CHUNK_RECORDS: usize = 128;

/// Audit records, oldest first.
#[derive(Debug, Clone, Default)]
pub(super) struct RecordQueue {
    full: Arc<VecDeque<Arc<RecordChunk>>>,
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
            Arc::make_mut(&mut self.full).push_back(Arc::new(self.newest.clone()));
            self.newest.records.clear();
            self.newest.text.clear();
        }
    }

    /// Drops the oldest record. The queue must not be empty.
    pub(super) fn drop_oldest(&mut self) {
        self.dropped += 1;
        if self.dropped == CHUNK_RECORDS {
            Arc::make_mut(&mut self.full).pop_front();
            self.dropped = 0;
        }
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = StoredAuditRecord> {
        (self.dropped..self.dropped + self.len()).map(|position| {
            let chunk = self
                .full
                .get(position / CHUNK_RECORDS)
                .map_or(&self.newest, Arc::as_ref);
            let (header, range) = chunk.records[position % CHUNK_RECORDS].clone();
            let text = chunk.text[range].to_owned();
            StoredAuditRecord { header, text }
        })
    }
}

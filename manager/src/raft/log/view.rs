//! The in-memory view of the log, including writes that are not durable yet: the log bounds, the vote and a
//! cache of the newest entries.
//!
//! An entry must be readable as soon as it is appended, so the cache evicts only entries that are in the database.

use std::collections::VecDeque;
use std::ops::Range;

use super::table::LogSummary;
use crate::raft::config::MAX_ENTRY_BYTES;
use crate::raft::types::{Entry, LogId, Payload, RaftCommand, Vote};

/// Cache size above which durable entries are evicted. The largest entry must fit, or replicating and applying it
/// would read it back from disk.
pub(super) const CACHE_BYTES: usize = 2 * MAX_ENTRY_BYTES;

/// The limit for committed entries once writes have paused. Only a lagging follower still needs them.
pub(super) const IDLE_CACHE_BYTES: usize = 64 * 1024;

/// Size charged for an entry in addition to its command.
const ENTRY_OVERHEAD_BYTES: usize = 96;

/// The current state of the log, which may be ahead of the file.
#[derive(Debug)]
pub(crate) struct LogView {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    /// The last entry that was deleted because a snapshot covers it.
    pub(crate) purged: Option<LogId>,
    /// The newest entry. It equals `purged` if every entry was purged.
    pub(crate) last: Option<LogId>,
    // The newest entries, consecutive and ending at `last`.
    cache: VecDeque<Entry>,
    total_bytes: usize,
}

impl LogView {
    pub(crate) fn new(summary: &LogSummary) -> Self {
        LogView {
            vote: summary.vote,
            committed: summary.committed,
            purged: summary.purged,
            last: summary.last,
            cache: VecDeque::new(),
            total_bytes: 0,
        }
    }

    pub(crate) fn append(&mut self, entry: &Entry) {
        self.total_bytes += entry_size(entry);
        self.last = Some(entry.log_id);
        self.cache.push_back(entry.clone());
    }

    /// Shrinks the cache to `max_bytes`, given that the database holds all entries before `next`.
    pub(crate) fn evict_before(&mut self, next: u64, max_bytes: usize) {
        while self.total_bytes > max_bytes
            && self.cache.front().is_some_and(|entry| entry.log_id.index < next)
        {
            self.evict_oldest();
        }
    }

    /// Removes the entries after `last`, or all entries if it is `None`.
    pub(crate) fn truncate_after(&mut self, last: Option<LogId>) {
        let first_removed = last.map_or(0, |id| id.index + 1);
        while self
            .cache
            .back()
            .is_some_and(|entry| entry.log_id.index >= first_removed)
        {
            let removed = self.cache.pop_back().expect("the cache is not empty");
            self.total_bytes -= entry_size(&removed);
        }
        if self.last > last {
            self.last = last;
        }
    }

    /// Removes the entries up to and including `upto`, which may lie beyond the end of the log after a
    /// snapshot from the leader.
    pub(crate) fn purge(&mut self, upto: LogId) {
        self.purged = self.purged.max(Some(upto));
        self.last = self.last.max(Some(upto));
        while self
            .cache
            .front()
            .is_some_and(|entry| entry.log_id.index <= upto.index)
        {
            self.evict_oldest();
        }
    }

    /// Splits `range` into the part to read from disk and the cached entries. Returns at most `max_bytes` of
    /// cached entries, except that the first may exceed the limit.
    pub(crate) fn read(&self, range: Range<u64>, max_bytes: usize) -> (Range<u64>, Vec<Entry>) {
        // Clamp the range to the log: `start..cached_from` is on disk only, and `cached_from..end` is cached.
        let end = range.end.min(self.last.map_or(0, |id| id.index + 1));
        let start = range.start.max(self.purged.map_or(0, |id| id.index + 1));
        let cached_from = self.cache.front().map_or(end, |entry| entry.log_id.index);
        let on_disk = start..end.min(cached_from).max(start);
        if start >= end || cached_from >= end {
            return (on_disk, Vec::new());
        }
        let skip = start.max(cached_from) - cached_from;
        let mut out = Vec::new();
        let mut total_bytes = 0;
        for entry in self
            .cache
            .iter()
            .skip(skip as usize)
            .take_while(|entry| entry.log_id.index < end)
        {
            total_bytes += entry_size(entry);
            if total_bytes > max_bytes && !out.is_empty() {
                break;
            }
            out.push(entry.clone());
        }
        (on_disk, out)
    }

    fn evict_oldest(&mut self) {
        if let Some(removed) = self.cache.pop_front() {
            self.total_bytes -= entry_size(&removed);
        }
    }
}

/// Returns an entry's approximate size, for the cache, queue and read limits.
pub(crate) fn entry_size(entry: &Entry) -> usize {
    ENTRY_OVERHEAD_BYTES
        + match &entry.payload {
            Payload::Normal(RaftCommand(command)) => command.len(),
            _ => 0,
        }
}

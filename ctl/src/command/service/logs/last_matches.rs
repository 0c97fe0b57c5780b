//! Applies `--tail` to the lines that match `--grep`. Only the client knows the patterns, so it reads the whole log.

use std::collections::{BTreeMap, VecDeque};

use shoal_client::api::LogLine;

/// A line or a part of one, with its position in the merged log.
type NumberedPart = (u64, LogLine);

/// The last lines of each task. The parts of a split line count as one line.
pub(super) struct LastMatches {
    lines_max: u64,
    /// By task ID: the number of complete lines, and their parts.
    tasks: BTreeMap<String, (u64, VecDeque<NumberedPart>)>,
    received: u64,
}

impl LastMatches {
    pub(super) fn new(lines_max: u64) -> Self {
        Self {
            lines_max,
            tasks: BTreeMap::new(),
            received: 0,
        }
    }

    pub(super) fn push(&mut self, line: LogLine) {
        let (count, parts) = self.tasks.entry(line.task.clone()).or_default();
        *count += u64::from(!line.is_partial);
        self.received += 1;
        parts.push_back((self.received, line));
        while *count > self.lines_max
            && let Some((_, oldest)) = parts.pop_front()
        {
            *count -= u64::from(!oldest.is_partial);
        }
    }

    /// Returns the remaining lines in the order of their arrival.
    pub(super) fn into_lines(self) -> impl Iterator<Item = LogLine> {
        let parts = self.tasks.into_values().flat_map(|(_, parts)| parts);
        parts.collect::<BTreeMap<_, _>>().into_values()
    }
}

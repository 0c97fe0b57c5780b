//! Resumes an interrupted log stream without losing or repeating lines.
//!
//! One timestamp is not a position: the parts of a long line share theirs, and only the lines of one task's stdout or
//! stderr arrive in order. A resumed stream therefore starts earlier, and the cursor drops the repeated lines.

use std::collections::BTreeMap;

use super::LogLine;

/// How far one output stream may lag behind the newest line of another.
const OVERLAP_NS: u64 = 10_000_000_000;

/// A timestamp, and the number of lines received that have it.
type LinePosition = (u64, usize);

#[derive(Debug, Default)]
pub struct LogCursor {
    first_ns: Option<u64>,
    /// The last line of the current request, by task and `stderr` flag.
    received: BTreeMap<(String, bool), LinePosition>,
    /// The last line of the earlier requests, until the current one has passed it.
    repeated: BTreeMap<(String, bool), LinePosition>,
}

impl LogCursor {
    /// Prepares for a new request. Returns its `since_ns`, or `None` if no line has been received.
    pub fn rewind(&mut self) -> Option<u64> {
        for (stream, position) in std::mem::take(&mut self.received) {
            self.repeated.entry(stream).or_insert(position);
        }
        let (newest_ns, _) = self.repeated.values().max()?;
        Some(newest_ns.saturating_sub(OVERLAP_NS).max(self.first_ns?))
    }

    /// Records a line, and returns whether it is new.
    pub fn advance(&mut self, line: &LogLine) -> bool {
        self.first_ns = Some(self.first_ns.unwrap_or(u64::MAX).min(line.time_ns));
        let stream = (line.task.clone(), line.stderr);
        let position = self.received.entry(stream.clone()).or_default();
        let earlier = if position.0 == line.time_ns { position.1 } else { 0 };
        *position = (line.time_ns, earlier + 1);
        let is_new = self.repeated.get(&stream).is_none_or(|last| *position > *last);
        if is_new {
            self.repeated.remove(&stream);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::{LogCursor, LogLine};

    #[test]
    fn yields_each_line_once_wherever_the_stream_breaks() {
        let log = [
            (1, false),
            (5, false),
            (5, false),
            (4, true),
            (5, false),
            (6, true),
        ]
        .map(|(time_ns, stderr)| LogLine {
            task: String::new(),
            label: None,
            stderr,
            time_ns,
            line: Vec::new(),
            is_partial: false,
        });
        for (first, second) in (0..49).map(|case| (case / 7, case % 7)) {
            let (mut cursor, mut printed) = (LogCursor::default(), Vec::new());
            for end in [first, second, log.len()] {
                let since_ns = cursor.rewind().unwrap_or(0);
                printed.extend(
                    (0..end).filter(|&index| log[index].time_ns >= since_ns && cursor.advance(&log[index])),
                );
            }
            assert_eq!(printed, [0, 1, 2, 3, 4, 5], "breaks at {first} and {second}");
        }
    }
}

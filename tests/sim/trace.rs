//! The trace of a run: a hash of all events, and optionally a text log. Two runs of one seed must have the
//! same hash.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::mem::discriminant;

use shoal_proto::digest::Digest;

/// Number of lines kept for printing after a failure.
const LINES_MAX: usize = 100;

/// How a run's text log is handled. Formatting it costs more than the rest of the simulation, so most runs
/// disable it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceMode {
    /// Only the hash is computed.
    Off,
    /// The last lines are buffered, and printed if the run fails.
    Buffered,
    /// Every line is printed immediately.
    Printed,
}

/// The hash and the buffered log lines of a run.
#[derive(Debug)]
pub(crate) struct Trace {
    mode: TraceMode,
    hash: FoldHasher,
    recent_lines: VecDeque<String>,
}

/// A fast, non-cryptographic hasher. Events are numerous, and collisions need not be resisted.
#[derive(Debug, Default)]
struct FoldHasher(u64);

impl Hasher for FoldHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
        self.0 = (self.0.rotate_left(23) ^ number).wrapping_mul(ODD);
    }

    fn write_isize(&mut self, number: isize) {
        self.write_u64(number as u64);
    }
}

impl Trace {
    pub(crate) fn new(mode: TraceMode) -> Self {
        Self {
            mode,
            hash: FoldHasher::default(),
            recent_lines: VecDeque::new(),
        }
    }

    pub(crate) fn mode(&self) -> TraceMode {
        self.mode
    }

    /// Adds an event's time and variant to the hash.
    pub(crate) fn event<E>(&mut self, now: u64, event: &E) {
        (now, discriminant(event)).hash(&mut self.hash);
    }

    /// Adds the state checksum after a log entry to the hash. The checksum covers all committed changes.
    pub(crate) fn entry(&mut self, checksum: Digest) {
        checksum.hash(&mut self.hash);
    }

    /// Returns the hash, which is equal for identical runs.
    pub(crate) fn hash(&self) -> u64 {
        self.hash.finish()
    }

    /// Logs a line at `at_ms` milliseconds into the run.
    pub(crate) fn line(&mut self, at_ms: u64, message: &str) {
        let line = format!("{:>5}.{:03} {message}", at_ms / 1_000, at_ms % 1_000);
        match self.mode {
            TraceMode::Off => {}
            TraceMode::Printed => println!("{line}"),
            TraceMode::Buffered => {
                if self.recent_lines.len() == LINES_MAX {
                    self.recent_lines.pop_front();
                }
                self.recent_lines.push_back(line);
            }
        }
    }
}

/// Prints the buffered lines on any panic.
impl Drop for Trace {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.recent_lines.iter().for_each(|line| eprintln!("{line}"));
        }
    }
}

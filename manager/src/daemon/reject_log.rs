//! Logs rejected connections with their address and cause. The log is rate-limited, so that unauthenticated
//! peers cannot fill the disk.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use shoal_identity::{RejectCallback, RejectedConnection};

/// Length of the rate-limit window.
const WINDOW: Duration = Duration::from_secs(60);
/// Maximum log lines per address and window.
const LINES_PER_ADDRESS: u32 = 3;
/// Maximum log lines per window.
const MAX_LINES: u32 = 30;
/// Maximum number of addresses tracked per window. Further addresses count only towards the overall limit.
const MAX_ADDRESSES: usize = 1_024;

/// The line counts of the current window.
#[derive(Debug)]
struct LogWindow {
    started: Instant,
    lines: u32,
    by_address: HashMap<IpAddr, u32>,
    suppressed: u64,
}

/// The decision to write or suppress one log line.
#[derive(Debug, PartialEq, Eq)]
enum LogDecision {
    /// Write the line. On the first line of a window, `suppressed` is the number of lines suppressed in the
    /// previous window.
    Write {
        suppressed: u64,
    },
    Suppress,
}

impl LogWindow {
    fn new(now: Instant) -> Self {
        Self {
            started: now,
            lines: 0,
            by_address: HashMap::new(),
            suppressed: 0,
        }
    }

    fn record(&mut self, peer: Option<IpAddr>, now: Instant) -> LogDecision {
        let mut previously_suppressed = 0;
        if now.saturating_duration_since(self.started) >= WINDOW {
            previously_suppressed = self.suppressed;
            *self = Self::new(now);
        }
        let has_capacity = self.by_address.len() < MAX_ADDRESSES;
        let peer_lines = match peer {
            Some(peer) if has_capacity || self.by_address.contains_key(&peer) => {
                Some(self.by_address.entry(peer).or_default())
            }
            _ => None,
        };
        let over_limit = peer_lines
            .as_ref()
            .is_some_and(|lines| **lines >= LINES_PER_ADDRESS);
        if over_limit || self.lines >= MAX_LINES {
            self.suppressed += 1;
            return LogDecision::Suppress;
        }
        if let Some(lines) = peer_lines {
            *lines += 1;
        }
        self.lines += 1;
        LogDecision::Write {
            suppressed: previously_suppressed,
        }
    }
}

/// Returns the callback that logs a rejected connection and counts it for `/metrics`.
pub(crate) fn reject_logger() -> RejectCallback {
    let window = Mutex::new(LogWindow::new(Instant::now()));
    Arc::new(move |rejected: RejectedConnection| {
        let name = "shoal_connections_rejected_total";
        metrics::describe_counter!(name, "Rejected connections, such as failed TLS handshakes.");
        metrics::counter!(name).increment(1);
        let peer = rejected.peer().map(|peer| peer.ip());
        let mut window = window.lock().unwrap_or_else(PoisonError::into_inner);
        let decision = window.record(peer, Instant::now());
        drop(window);
        match decision {
            LogDecision::Write { suppressed: 0 } => tracing::warn!("{rejected}"),
            LogDecision::Write { suppressed } => {
                tracing::warn!("{rejected} ({suppressed} earlier rejections were not logged)");
            }
            LogDecision::Suppress => {}
        }
    })
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::time::Instant;

    use super::{LINES_PER_ADDRESS, LogDecision, LogWindow, MAX_LINES, WINDOW};

    fn peer(number: u32) -> Option<IpAddr> {
        Some(Ipv4Addr::from_bits(number).into())
    }

    const WRITTEN: LogDecision = LogDecision::Write { suppressed: 0 };

    #[test]
    fn limits_each_address_and_counts_suppressed_lines() {
        let now = Instant::now();
        let mut window = LogWindow::new(now);
        for _ in 0..LINES_PER_ADDRESS {
            assert_eq!(window.record(peer(1), now), WRITTEN);
        }
        for _ in 0..500 {
            assert_eq!(window.record(peer(1), now), LogDecision::Suppress);
        }
        assert_eq!(window.record(peer(2), now), WRITTEN);
        assert_eq!(
            window.record(peer(1), now + WINDOW),
            LogDecision::Write { suppressed: 500 }
        );
        assert_eq!(window.record(peer(1), now + WINDOW), WRITTEN);
    }

    #[test]
    fn limits_the_total_across_addresses() {
        let now = Instant::now();
        let mut window = LogWindow::new(now);
        let written = (0..100_000).filter(|number| window.record(peer(*number), now) == WRITTEN);
        assert_eq!(written.count(), MAX_LINES as usize);
    }
}

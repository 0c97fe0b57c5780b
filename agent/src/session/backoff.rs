//! Reconnect backoff with jitter, and rate limiting for the log lines about failed attempts. Both are pure:
//! the caller sleeps and reads the clock.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use shoal_proto::time::Timestamp;

/// Initial upper bound of the delay between rounds. It doubles after each round, up to `MAX_MS`.
const FIRST_MS: u64 = 100;
/// Maximum delay, which bounds how long a recovered manager goes unnoticed.
const MAX_MS: u64 = 8_000;
/// Minimum interval between two log lines about the same failure.
const LOG_INTERVAL_MS: u64 = 60_000;
/// Maximum number of tracked failures. At the limit the table is cleared, so each failure is logged again.
const TRACKED_FAILURES_MAX: usize = 64;

/// Exponential backoff between rounds of connection attempts.
#[derive(Debug)]
pub(super) struct Backoff(u64);

impl Backoff {
    pub(super) const fn new() -> Self {
        Self(FIRST_MS)
    }

    /// Returns the range of the next delay in milliseconds. The caller picks a random value from it, so that
    /// agents that lost the same manager do not reconnect at the same time.
    pub(super) fn next_ms(&mut self) -> RangeInclusive<u64> {
        let upper_ms = self.0;
        self.0 = (upper_ms * 2).min(MAX_MS);
        upper_ms / 2..=upper_ms
    }
}

/// Rate limiter for log lines about failures, keyed by manager address and error message.
#[derive(Debug, Default)]
pub(super) struct FailureLogLimiter(BTreeMap<(String, String), FailureEntry>);

#[derive(Debug)]
struct FailureEntry {
    logged_at: Timestamp,
    suppressed: u64,
}

impl FailureLogLimiter {
    /// Records a failure. If it should be logged, returns the number of occurrences suppressed since it was
    /// last logged.
    pub(super) fn should_log(&mut self, address: &str, message: &str, now: Timestamp) -> Option<u64> {
        if self.0.len() >= TRACKED_FAILURES_MAX {
            self.0.clear();
        }
        let key = (address.to_owned(), message.to_owned());
        let Some(entry) = self.0.get_mut(&key) else {
            let (logged_at, suppressed) = (now, 0);
            self.0.insert(
                key,
                FailureEntry {
                    logged_at,
                    suppressed,
                },
            );
            return Some(0);
        };
        if now.ms_since(entry.logged_at) < LOG_INTERVAL_MS {
            entry.suppressed += 1;
            return None;
        }
        entry.logged_at = now;
        Some(std::mem::take(&mut entry.suppressed))
    }

    /// Clears the history when a session starts, so that the next failure is logged immediately.
    pub(super) fn reset(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::{Backoff, FailureLogLimiter, MAX_MS, TRACKED_FAILURES_MAX};
    use crate::testing::at;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let mut backoff = Backoff::new();
        let waits: Vec<_> = (0..12).map(|_| backoff.next_ms()).collect();
        assert_eq!(waits[0], 50..=100);
        assert_eq!(waits[1], 100..=200);
        assert!(
            waits
                .iter()
                .all(|wait| *wait.end() <= MAX_MS && *wait.start() * 2 == *wait.end())
        );
        assert!(waits[7..].iter().all(|wait| *wait == (MAX_MS / 2..=MAX_MS)));
        // Over 12 hours without a manager, the agent keeps retrying every four to eight seconds.
        let night_ms = 12 * 3_600_000;
        let rounds = (0..).scan(0, |slept, _| {
            *slept += *backoff.next_ms().start();
            (*slept < night_ms).then_some(())
        });
        assert_eq!(rounds.count() as u64, night_ms / (MAX_MS / 2) - 1);
    }

    #[test]
    fn logs_a_repeated_failure_once_a_minute() {
        let mut limiter = FailureLogLimiter::default();
        let (mut lines, mut tries) = (0, 0);
        for s in (0..12 * 3_600).step_by(6) {
            tries += 1;
            lines += u64::from(
                limiter
                    .should_log("h1:4600", "connection refused", at(s * 1_000))
                    .is_some(),
            );
        }
        assert!(lines <= 12 * 60 && tries == 7_200, "{lines} lines");
    }

    #[test]
    fn logs_a_new_failure_immediately() {
        let mut limiter = FailureLogLimiter::default();
        assert_eq!(limiter.should_log("h1:4600", "refused", at(0)), Some(0));
        assert_eq!(limiter.should_log("h1:4600", "refused", at(1)), None);
        assert_eq!(limiter.should_log("h1:4600", "no route", at(2)), Some(0));
        assert_eq!(limiter.should_log("h2:4600", "refused", at(3)), Some(0));
        assert_eq!(limiter.should_log("h1:4600", "refused", at(60_000)), Some(1));
        limiter.reset();
        assert_eq!(limiter.should_log("h1:4600", "refused", at(60_001)), Some(0));
    }

    #[test]
    fn tracked_failures_are_bounded() {
        let mut limiter = FailureLogLimiter::default();
        for number in 0..1_000 {
            assert!(
                limiter
                    .should_log("h1:4600", &number.to_string(), at(0))
                    .is_some()
            );
            assert!(limiter.0.len() <= TRACKED_FAILURES_MAX);
        }
    }
}

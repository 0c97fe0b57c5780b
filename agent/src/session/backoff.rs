//! Retry backoff with jitter, and rate limiting for the log lines about failed attempts.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use shoal_proto::time::Timestamp;

/// Minimum interval between two log lines about the same failure.
const LOG_INTERVAL_MS: u64 = 60_000;
/// Maximum number of tracked failures. At the limit the table is cleared, so each failure is logged again.
const TRACKED_FAILURES_MAX: usize = 64;

/// Exponential backoff between rounds of attempts.
#[derive(Debug)]
pub(super) struct Backoff {
    /// Upper bound of the next delay. It doubles after each round, up to `max_ms`.
    upper_ms: u64,
    max_ms: u64,
}

impl Backoff {
    /// For connecting to a manager. The maximum bounds how long a recovered manager goes unnoticed.
    pub(super) const RECONNECT: Self = Self {
        upper_ms: 100,
        max_ms: 8_000,
    };
    /// For renewing the certificate. A root rotation reaches all nodes at once, and the leader's signing rate
    /// is limited.
    pub(super) const RENEWAL: Self = Self {
        upper_ms: 2_000,
        max_ms: 60_000,
    };

    /// Sleeps for the next delay. The delay is random, so that agents do not retry at the same time.
    pub(super) async fn sleep(&mut self) {
        let delay_ms = rand::random_range(self.next_ms());
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    }

    /// Returns the range of the next delay in milliseconds.
    fn next_ms(&mut self) -> RangeInclusive<u64> {
        let upper_ms = self.upper_ms;
        self.upper_ms = (upper_ms * 2).min(self.max_ms);
        upper_ms / 2..=upper_ms
    }
}

/// Rate limiter for log lines about failures, keyed by manager address and error message.
#[derive(Debug, Default)]
pub(super) struct FailureLogLimiter(BTreeMap<(String, String), FailureEntry>);

#[derive(Debug, Default)]
struct FailureEntry {
    logged_at: Option<Timestamp>,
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
        let entry = self.0.entry(key).or_default();
        if entry
            .logged_at
            .is_some_and(|at| now.ms_since(at) < LOG_INTERVAL_MS)
        {
            entry.suppressed += 1;
            return None;
        }
        entry.logged_at = Some(now);
        Some(std::mem::take(&mut entry.suppressed))
    }

    /// Clears the history when a session starts, so that the next failure is logged immediately.
    pub(super) fn reset(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::{Backoff, FailureLogLimiter, TRACKED_FAILURES_MAX};
    use crate::testing::at;

    const MAX_MS: u64 = Backoff::RECONNECT.max_ms;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let mut backoff = Backoff::RECONNECT;
        let waits: Vec<_> = (0..12).map(|_| backoff.next_ms()).collect();
        assert_eq!(waits[0], 50..=100);
        assert_eq!(waits[1], 100..=200);
        assert!(
            waits
                .iter()
                .all(|wait| *wait.end() <= MAX_MS && *wait.start() * 2 == *wait.end())
        );
        // Seven doublings take the upper bound from 100 ms past the maximum of 8 s.
        assert!(waits[7..].iter().all(|wait| *wait == (MAX_MS / 2..=MAX_MS)));
        // Over 12 hours without a manager, the agent keeps retrying every four to eight seconds.
        let night_ms = 12 * 3_600_000;
        // Count the shortest possible delays that end within that time.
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
        // The same failure occurs every 6 seconds for 12 hours.
        for second in (0..12 * 3_600).step_by(6) {
            tries += 1;
            lines += u64::from(
                limiter
                    .should_log("h1:4600", "connection refused", at(second * 1_000))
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

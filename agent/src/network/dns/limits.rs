//! Concurrency limits per container, and a rate limiter for log lines.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::network::util::lock;

/// A semaphore with a total limit and a limit per client address.
#[derive(Debug)]
pub(super) struct ClientLimiter {
    max: usize,
    per_client_max: usize,
    counts: Mutex<PermitCounts>,
}

#[derive(Debug, Default)]
struct PermitCounts {
    total: usize,
    per_client: HashMap<Ipv4Addr, usize>,
}

/// A permit, released on drop.
#[derive(Debug)]
pub(super) struct ClientPermit {
    limiter: Arc<ClientLimiter>,
    client: Ipv4Addr,
}

impl ClientLimiter {
    pub(super) fn new(max: usize, per_client_max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            per_client_max,
            counts: Mutex::default(),
        })
    }

    /// Acquires a permit for a client. Returns `None` if either limit is reached.
    pub(super) fn try_acquire(self: &Arc<Self>, client: Ipv4Addr) -> Option<ClientPermit> {
        let mut counts = lock(&self.counts);
        let held = counts.per_client.get(&client).copied().unwrap_or(0);
        if counts.total >= self.max || held >= self.per_client_max {
            return None;
        }
        counts.total += 1;
        counts.per_client.insert(client, held + 1);
        Some(ClientPermit {
            limiter: Arc::clone(self),
            client,
        })
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        let mut counts = lock(&self.limiter.counts);
        counts.total -= 1;
        let held = counts.per_client.remove(&self.client).unwrap_or(0);
        if held > 1 {
            counts.per_client.insert(self.client, held - 1);
        }
    }
}

/// Rate limiter for a repeated log line.
#[derive(Debug)]
pub(super) struct LogThrottle {
    interval: Duration,
    /// The time of the last logged line, and the number of lines suppressed since.
    state: Mutex<(Option<Instant>, u64)>,
}

impl LogThrottle {
    pub(super) fn new(interval_s: u64) -> Self {
        Self {
            interval: Duration::from_secs(interval_s),
            state: Mutex::new((None, 0)),
        }
    }

    /// Returns the number of lines suppressed since the last one if a line may be logged, or `None` to
    /// suppress this one.
    pub(super) fn allow(&self, now: Instant) -> Option<u64> {
        let mut state = lock(&self.state);
        let (last, suppressed) = &mut *state;
        if last.is_some_and(|last| now.saturating_duration_since(last) < self.interval) {
            *suppressed += 1;
            return None;
        }
        *last = Some(now);
        Some(std::mem::take(suppressed))
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{ClientLimiter, LogThrottle};

    #[test]
    fn enforces_total_and_per_client_limits() {
        let limiter = ClientLimiter::new(3, 2);
        let (client_a, client_b) = ([127, 0, 0, 1].into(), [127, 0, 0, 2].into());
        let first = limiter.try_acquire(client_a).unwrap();
        let second = limiter.try_acquire(client_a).unwrap();
        assert!(limiter.try_acquire(client_a).is_none());
        let third = limiter.try_acquire(client_b).unwrap();
        assert!(limiter.try_acquire(client_b).is_none());
        drop(first);
        let fourth = limiter.try_acquire(client_b).unwrap();
        drop((second, third, fourth));
        let counts = limiter.counts.lock().unwrap();
        assert!(counts.total == 0 && counts.per_client.is_empty());
    }

    #[test]
    fn logs_once_per_interval() {
        let throttle = LogThrottle::new(60);
        let start = Instant::now();
        let after = |s| throttle.allow(start + Duration::from_secs(s));
        assert_eq!(
            [after(0), after(1), after(59), after(60), after(61)],
            [Some(0), None, None, Some(2), None]
        );
    }
}

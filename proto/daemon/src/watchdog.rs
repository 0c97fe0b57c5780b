//! Feeds systemd's watchdog, which restarts a daemon that hangs.
//!
//! A task on the daemon's runtime sends the notifications, so they stop if the process or all of its workers do. A
//! loop whose hang would leave the runtime alive holds a [`LoopPulse`], and they also stop while that is overdue.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Notifications per watchdog period.
const NOTIFICATIONS: u32 = 4;

/// The time of each watched loop's latest iteration.
static PULSES: Mutex<Vec<Weak<Mutex<Instant>>>> = Mutex::new(Vec::new());

/// Watches a loop until it is dropped.
#[derive(Debug)]
pub struct LoopPulse(Arc<Mutex<Instant>>);

impl LoopPulse {
    /// Starts to watch a loop, which must then call [`LoopPulse::beat`] every few seconds.
    pub fn start() -> Self {
        let latest = Arc::new(Mutex::new(Instant::now()));
        lock(&PULSES).push(Arc::downgrade(&latest));
        Self(latest)
    }

    /// Records an iteration of the loop.
    pub fn beat(&self) {
        *lock(&self.0) = Instant::now();
    }
}

/// Sends the notifications in the background, if systemd expects them.
pub(crate) fn start() {
    let Some(period) = sd_notify::watchdog_enabled() else {
        return;
    };
    let interval = period / NOTIFICATIONS;
    tokio::spawn(async move {
        loop {
            if !all_loops_ran_within(interval, Instant::now()) {
                tracing::error!("the main loop has stalled; systemd restarts the daemon unless it recovers");
            } else if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]) {
                tracing::warn!(%error, "failed to notify systemd's watchdog");
            }
            tokio::time::sleep(interval).await;
        }
    });
}

fn all_loops_ran_within(limit: Duration, now: Instant) -> bool {
    let mut pulses = lock(&PULSES);
    pulses.retain(|pulse| pulse.strong_count() > 0);
    let mut live = pulses.iter().filter_map(Weak::upgrade);
    live.all(|latest| now.duration_since(*lock(&latest)) <= limit)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, LoopPulse, all_loops_ran_within};

    #[test]
    fn stalled_loop_withholds_notifications_until_it_runs_or_ends() {
        let pulse = LoopPulse::start();
        std::thread::sleep(Duration::from_millis(5));
        let now = Instant::now();
        assert!(!all_loops_ran_within(Duration::from_millis(1), now));
        pulse.beat();
        assert!(all_loops_ran_within(Duration::from_millis(1), now));
        drop(pulse);
        assert!(all_loops_ran_within(
            Duration::ZERO,
            now + Duration::from_secs(60)
        ));
    }
}

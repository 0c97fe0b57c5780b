//! The results of the reads that pages make beyond the snapshot.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use shoal_client::api::NotFound;
use shoal_client::exit::{self, Exit, ExitError};
use tokio::time::Instant;

use super::WAITING_MESSAGE;

/// A result that no page has used for this long is dropped.
const UNUSED_MAX: Duration = Duration::from_secs(60);
/// A slower read rests for `REST_FACTOR` times its duration, so that a busy cluster does not keep it running.
const SLOW_READ: Duration = Duration::from_millis(100);
const REST_FACTOR: u32 = 4;
const REST_MAX: Duration = Duration::from_secs(10);
/// Delay before a read that reached no manager is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct ReadCache {
    entries: RefCell<BTreeMap<String, CachedRead>>,
    /// The number of invalidations.
    generation: Cell<u64>,
    /// The earliest time at which an outdated result that a page has received can be replaced.
    retry_at: Cell<Option<Instant>>,
}

struct CachedRead {
    result: Result<Rc<dyn Any>>,
    /// The last generation for which the result holds. `None` if the read reached no manager.
    valid_through: Option<u64>,
    read_at: Instant,
    rests_until: Instant,
    used_at: Instant,
}

impl ReadCache {
    pub(super) fn invalidate(&self) {
        self.generation.set(self.generation.get() + 1);
    }

    /// Marks a result as outdated once it has this age, unless it is a denial.
    pub(super) fn expire(&self, key: &str, age: Duration) {
        if let Some(entry) = self.entries.borrow_mut().get_mut(key)
            && entry.read_at.elapsed() >= age
            && entry.valid_through != Some(u64::MAX)
        {
            entry.valid_through = None;
        }
    }

    /// Drops all results, including denials.
    pub(super) fn clear(&self) {
        self.entries.borrow_mut().clear();
    }

    /// Returns whether the pages should be rendered again to repeat a postponed read.
    pub(super) fn take_due_retry(&self) -> bool {
        self.retry_at.get().is_some_and(|at| at <= Instant::now()) && self.retry_at.take().is_some()
    }

    pub(super) fn last_value<T: 'static>(&self, key: &str) -> Option<Rc<T>> {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.get_mut(key)?;
        entry.used_at = Instant::now();
        Rc::clone(entry.result.as_ref().ok()?).downcast().ok()
    }

    /// Returns whether a key has no result, or an outdated one whose rest is over.
    pub(super) fn needs_read(&self, key: &str) -> bool {
        self.entries.borrow().get(key).is_none_or(|entry| {
            let is_outdated = entry.valid_through < Some(self.generation.get());
            entry.used_at.elapsed() >= UNUSED_MAX || (is_outdated && entry.rests_until <= Instant::now())
        })
    }

    /// Awaits `read`, and stores its result.
    pub(super) async fn store<T: 'static>(&self, key: &str, read: impl Future<Output = Result<T>>) {
        let (generation, started_at) = (self.generation.get(), Instant::now());
        let mut result = read.await.map(Rc::new);
        let duration = started_at.elapsed();
        let mut rest = if duration > SLOW_READ {
            REST_MAX.min(duration * REST_FACTOR)
        } else {
            Duration::ZERO
        };
        let valid_through = match result.as_ref().err().map(exit::from_error) {
            // A denial adds an audit record, which is a change and would cause the next denial.
            Some(Exit::Denied) => Some(u64::MAX),
            Some(Exit::NoManager | Exit::TimedOut) => {
                result = result.or_else(|error| self.last_value(key).ok_or(error));
                rest = rest.max(RETRY_DELAY);
                None
            }
            _ => Some(generation),
        };
        let entry = CachedRead {
            result: result.map(|value| value as Rc<dyn Any>),
            valid_through,
            read_at: Instant::now(),
            rests_until: Instant::now() + rest,
            used_at: started_at,
        };
        let mut entries = self.entries.borrow_mut();
        entries.retain(|_, entry| entry.used_at.elapsed() < UNUSED_MAX);
        entries.insert(key.to_owned(), entry);
    }

    /// Returns a copy of the stored result, and schedules a retry if it is outdated.
    pub(super) fn get<T: 'static>(&self, key: &str) -> Result<Rc<T>> {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.get_mut(key).context(WAITING_MESSAGE)?;
        entry.used_at = Instant::now();
        if entry.valid_through < Some(self.generation.get()) {
            let scheduled = self.retry_at.get().unwrap_or(entry.rests_until);
            self.retry_at.set(Some(scheduled.min(entry.rests_until)));
        }
        match &entry.result {
            Ok(value) => Rc::clone(value)
                .downcast()
                .map_err(|_| anyhow::anyhow!("two different reads have the cache key {key:?}")),
            Err(error) if error.is::<NotFound>() => Err(NotFound(format!("{error:#}")).into()),
            Err(error) => Err(ExitError::with(exit::from_error(error), format!("{error:#}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a key, as if any rest were over.
    async fn get(cache: &ReadCache, response: Result<u8, Exit>) -> Result<u8, Exit> {
        for entry in cache.entries.borrow_mut().values_mut() {
            entry.rests_until = Instant::now();
        }
        let read = async { response.map_err(|exit| ExitError::with(exit, "failed")) };
        if cache.needs_read("key") {
            cache.store("key", read).await;
        }
        let result = cache.get::<u8>("key");
        result
            .map(|value| *value)
            .map_err(|error| exit::from_error(&error))
    }

    #[tokio::test]
    async fn repeats_a_read_after_a_change_or_an_outage() {
        let cache = ReadCache::default();
        assert_eq!(get(&cache, Ok(1)).await, Ok(1));
        assert_eq!(get(&cache, Ok(2)).await, Ok(1));
        cache.invalidate();
        assert_eq!(get(&cache, Err(Exit::NoManager)).await, Ok(1));
        assert!(cache.retry_at.get().is_some());
        assert_eq!(get(&cache, Ok(3)).await, Ok(3));
        cache.expire("key", Duration::ZERO);
        assert_eq!(get(&cache, Ok(4)).await, Ok(4));
    }

    #[tokio::test]
    async fn does_not_repeat_a_denied_read_after_a_change() {
        let cache = ReadCache::default();
        assert_eq!(get(&cache, Err(Exit::Denied)).await, Err(Exit::Denied));
        cache.invalidate();
        cache.expire("key", Duration::ZERO);
        assert_eq!(get(&cache, Ok(1)).await, Err(Exit::Denied));
        cache.clear();
        assert_eq!(get(&cache, Ok(1)).await, Ok(1));
    }
}

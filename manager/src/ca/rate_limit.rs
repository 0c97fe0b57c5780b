//! Rate limiter for certificate requests, so that a leaked token cannot flood the state with nodes.
//!
//! Uses one token bucket per source address and a global one. The caller supplies the monotonic time.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

/// Burst sizes of the per-address and global buckets, in seconds of their respective rates.
const SOURCE_BURST_S: f64 = 30.0;
const GLOBAL_BURST_S: f64 = 20.0;
/// The fraction of the global rate that one address may use.
const SOURCE_SHARE: f64 = 0.1;
/// Maximum number of tracked addresses. At the limit, idle addresses are evicted, and new ones are rejected
/// if none is idle.
const SOURCES_MAX: usize = 4_096;

/// The rate limit is exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many certificate requests {0}: wait a moment and try again")]
pub struct RateLimited(&'static str);

/// A token-bucket rate limiter with a global and a per-address limit.
#[derive(Debug)]
pub struct RateLimiter {
    buckets: Mutex<Buckets>,
}

#[derive(Debug)]
struct Buckets {
    /// The global rate, in requests per second.
    per_s: f64,
    global: TokenBucket,
    sources: HashMap<IpAddr, TokenBucket>,
}

#[derive(Debug, Clone, Copy)]
struct TokenBucket {
    tokens: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    fn refill(&mut self, now: Instant, burst_s: f64, per_s: f64) {
        let gained = now.saturating_duration_since(self.refilled_at).as_secs_f64() * per_s;
        self.tokens = (self.tokens + gained).min(burst_s * per_s);
        self.refilled_at = now;
    }
}

impl RateLimiter {
    /// Creates a limiter that allows `per_s` requests per second in total. The buckets start full.
    pub fn new(per_s: u32, now: Instant) -> Self {
        let per_s = f64::from(per_s);
        let global = TokenBucket {
            tokens: GLOBAL_BURST_S * per_s,
            refilled_at: now,
        };
        Self {
            buckets: Mutex::new(Buckets {
                per_s,
                global,
                sources: HashMap::new(),
            }),
        }
    }

    /// Takes one token for a request from `source`.
    ///
    /// Fails if either limit is exceeded. A rejected request consumes no token.
    pub fn try_acquire(&self, source: Option<IpAddr>, now: Instant) -> Result<(), RateLimited> {
        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        let per_s = buckets.per_s;
        buckets.global.refill(now, GLOBAL_BURST_S, per_s);
        if buckets.global.tokens < 1.0 {
            return Err(RateLimited("in the cluster"));
        }
        if let Some(source) = source {
            buckets.try_acquire_source(source, now)?;
        }
        buckets.global.tokens -= 1.0;
        Ok(())
    }
}

impl Buckets {
    fn try_acquire_source(&mut self, source: IpAddr, now: Instant) -> Result<(), RateLimited> {
        let per_s = self.per_s * SOURCE_SHARE;
        if self.sources.len() >= SOURCES_MAX {
            // Evict idle addresses. A full bucket is the same as a new one, so no information is lost.
            self.sources.retain(|_, bucket| {
                bucket.refill(now, SOURCE_BURST_S, per_s);
                bucket.tokens < SOURCE_BURST_S * per_s
            });
        }
        if self.sources.len() >= SOURCES_MAX && !self.sources.contains_key(&source) {
            return Err(RateLimited("in the cluster"));
        }
        let bucket = self.sources.entry(source).or_insert(TokenBucket {
            tokens: SOURCE_BURST_S * per_s,
            refilled_at: now,
        });
        bucket.refill(now, SOURCE_BURST_S, per_s);
        if bucket.tokens < 1.0 {
            return Err(RateLimited("from this address"));
        }
        bucket.tokens -= 1.0;
        Ok(())
    }
}

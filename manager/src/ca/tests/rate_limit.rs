//! Tests the rate limit on certificate requests.

use std::time::{Duration, Instant};

use crate::ca::RateLimiter;

#[test]
fn rate_limits_per_source_and_globally() {
    let start = Instant::now();
    let limiter = RateLimiter::new(10, start);
    let source = Some("10.0.0.1".parse().unwrap());
    let admitted = (0..100)
        .filter(|_| limiter.try_acquire(source, start).is_ok())
        .count();
    // One address gets a tenth of the 10 requests per second, with a burst of 30 seconds.
    assert_eq!(admitted, 30);
    // Another address has its own bucket, and the first one refills over time.
    limiter
        .try_acquire(Some("10.0.0.2".parse().unwrap()), start)
        .unwrap();
    limiter
        .try_acquire(source, start + Duration::from_secs(2))
        .unwrap();
    // The global burst is 20 seconds of the full rate: 200 requests, of which some are already used.
    let admitted_in_total = (0..10_000_u32)
        .filter(|n| {
            limiter
                .try_acquire(Some(std::net::Ipv4Addr::from(*n).into()), start)
                .is_ok()
        })
        .count();
    assert!(admitted_in_total < 200, "{admitted_in_total}");
}

//! The counters of a route, and the entries of the access log.

use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use http::StatusCode;
use http::request::Parts;
use serde_json::{Value, json};
use shoal_proto::ingress::proxy::{DURATION_BUCKETS_MS, RouteTraffic};

use crate::{lock, log};

/// Bounds the memory of the log's queue.
const LOGGED_BYTES_MAX: usize = 1_024;
/// The status that nginx logs for a client that left before the response.
const CLIENT_LEFT: u16 = 499;

#[derive(Default)]
pub(crate) struct RouteCounters {
    forwarded: AtomicU64,
    unreported: Mutex<Option<RouteTraffic>>,
}

impl RouteCounters {
    pub(crate) fn next_request_number(&self) -> u64 {
        self.forwarded.fetch_add(1, Relaxed)
    }

    pub(crate) fn count(&self, status: StatusCode, duration: Duration) {
        let micros = duration.as_micros() as u64;
        let mut unreported = lock(&self.unreported);
        let traffic = unreported.get_or_insert_default();
        traffic.responses[usize::from(status.as_u16() / 100).min(5) - 1] += 1;
        traffic.durations[DURATION_BUCKETS_MS.partition_point(|bound| bound * 1_000 < micros)] += 1;
        traffic.duration_sum_us += micros;
    }

    pub(crate) fn take(&self, service: &str, route: &str) -> Option<RouteTraffic> {
        let traffic = lock(&self.unreported).take()?;
        Some(RouteTraffic {
            service: service.to_owned(),
            route: route.to_owned(),
            ..traffic
        })
    }
}

/// A line of the access log, which is written when dropped. Queries and headers can hold credentials, and are left out.
/// The agent parses these lines for `shoal ingress logs`.
pub(crate) struct AccessEntry {
    fields: Value,
    started: Instant,
    pub(crate) body_bytes: usize,
}

impl AccessEntry {
    pub(crate) fn new(head: &Parts, client: IpAddr) -> Self {
        let fields =
            json!({"client": client, "protocol": format!("{:?}", head.version), "status": CLIENT_LEFT});
        let mut entry = Self {
            fields,
            started: Instant::now(),
            body_bytes: 0,
        };
        entry.set("method", head.method.as_str());
        entry.set("path", head.uri.path());
        entry
    }

    pub(crate) fn set(&mut self, field: &str, text: &str) {
        self.fields[field] = text[..text.floor_char_boundary(LOGGED_BYTES_MAX)].into();
    }

    pub(crate) fn set_status(&mut self, status: StatusCode) {
        self.fields["status"] = status.as_u16().into();
    }
}

impl Drop for AccessEntry {
    fn drop(&mut self) {
        self.fields["bytes"] = self.body_bytes.into();
        self.fields["duration_ms"] = (self.started.elapsed().as_micros() as f64 / 1e3).into();
        log::access(&self.fields);
    }
}

//! The traffic of each route, for `/metrics`. The labels come from the view, so the proxy cannot create a series.

use std::collections::BTreeMap;
use std::fmt;

use shoal_proto::ingress::proxy::{DURATION_BUCKETS_MS, RouteTraffic, RoutedService};

const REQUESTS: &str = "shoal_ingress_requests_total";
const DURATION: &str = "shoal_ingress_request_duration_seconds";

/// The sums by service and route. `None` until a route's first request.
#[derive(Default)]
pub(super) struct RouteMetrics(BTreeMap<(String, String), Option<RouteTraffic>>);

impl RouteMetrics {
    /// Admits the routes of `services`, and drops the series of all others.
    pub(super) fn set_routes(&mut self, services: &[RoutedService]) {
        let mut previous = std::mem::take(&mut self.0);
        for service in services {
            for route in &service.routes {
                let key = (service.name.clone(), route.to_string());
                let sum = previous.remove(&key).flatten();
                self.0.insert(key, sum);
            }
        }
    }

    pub(super) fn add(&mut self, traffic: RouteTraffic) {
        let Some(sum) = self.0.get_mut(&(traffic.service, traffic.route)) else {
            return;
        };
        let sum = sum.get_or_insert_default();
        let responses = sum.responses.iter_mut().zip(traffic.responses);
        for (sum, count) in responses.chain(sum.durations.iter_mut().zip(traffic.durations)) {
            *sum = sum.saturating_add(count);
        }
        sum.duration_sum_us = sum.duration_sum_us.saturating_add(traffic.duration_sum_us);
    }

    /// Returns the number of requests to each routed service.
    pub(super) fn requests(&self) -> BTreeMap<String, u64> {
        let mut totals = BTreeMap::<String, u64>::new();
        for ((service, _), sum) in &self.0 {
            let total = totals.entry(service.clone()).or_default();
            *total = sum
                .iter()
                .flat_map(|sum| sum.responses)
                .fold(*total, u64::saturating_add);
        }
        totals
    }

    fn series(&self) -> impl Iterator<Item = (String, &RouteTraffic)> {
        self.0.iter().filter_map(|((service, route), sum)| {
            sum.as_ref()
                .map(|sum| (format!("service={service:?},route={route:?}"), sum))
        })
    }
}

/// Writes Prometheus's text format.
impl fmt::Display for RouteMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        writeln!(
            f,
            "# HELP {REQUESTS} Requests to a route, by the class of their status."
        )?;
        writeln!(f, "# TYPE {REQUESTS} counter")?;
        for (labels, sum) in self.series() {
            for (class, count) in (1..).zip(sum.responses) {
                writeln!(f, "{REQUESTS}{{{labels},code=\"{class}xx\"}} {count}")?;
            }
        }
        writeln!(f, "# HELP {DURATION} Time until the headers of a response.")?;
        writeln!(f, "# TYPE {DURATION} histogram")?;
        let bounds = DURATION_BUCKETS_MS.map(|ms| (ms as f64 / 1e3).to_string());
        for (labels, sum) in self.series() {
            let mut total = 0_u64;
            for (bound, count) in bounds
                .iter()
                .map(String::as_str)
                .chain(["+Inf"])
                .zip(sum.durations)
            {
                total = total.saturating_add(count);
                writeln!(f, "{DURATION}_bucket{{{labels},le=\"{bound}\"}} {total}")?;
            }
            writeln!(
                f,
                "{DURATION}_sum{{{labels}}} {}",
                sum.duration_sum_us as f64 / 1e6
            )?;
            writeln!(f, "{DURATION}_count{{{labels}}} {total}")?;
        }
        Ok(())
    }
}

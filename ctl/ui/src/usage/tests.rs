//! Tests of the rates and of the history's bounds.

use shoal_client::api::usage::{TaskUsage, UsageSnapshot};
use shoal_proto::usage::Usage;
use shoal_proto::wire;

use super::series::SAMPLES_MAX;
use super::*;

/// Measures `web`, and returns its CPUs, memory and request rate. `nodes` has the CPU seconds and requests of each node.
fn measure(
    counters: &mut UsageCounters,
    at_s: u64,
    nodes: &[(&str, u64, u64)],
) -> Option<(f64, u64, Option<f64>)> {
    let mut measured = UsageSnapshot::default();
    for &(node, cpu_s, requests) in nodes {
        measured.tasks.push(TaskUsage {
            task: format!("task on {node}"),
            name: format!("web.{node}.example"),
            node: node.to_owned(),
            limit_nano_cpus: 0,
            usage: Usage {
                at_ns: at_s * 1_000_000_000,
                cpu_ns: cpu_s * 1_000_000_000,
                memory_bytes: 100,
                ..Usage::default()
            },
        });
        measured.proxies.push(wire::ProxyRequests {
            node_name: node.to_owned(),
            requests: [("web".to_owned(), requests)].into(),
        });
    }
    let web = counters
        .advance(Timestamp::from_ms(at_s * 1_000), measured)?
        .services["web"];
    Some((web.cpus, web.memory_bytes, web.requests_per_s.map(f64::round)))
}

#[test]
fn rates_have_no_spike_after_a_silent_node_or_a_restarted_counter() {
    let counters = &mut UsageCounters::default();
    assert_eq!(measure(counters, 10, &[("a", 50, 500), ("b", 50, 500)]), None);
    assert_eq!(
        measure(counters, 20, &[("a", 55, 600)]),
        Some((0.5, 100, Some(10.0)))
    );
    assert_eq!(
        measure(counters, 30, &[("a", 60, 700), ("b", 60, 700)]),
        Some((1.0, 200, Some(20.0)))
    );
    assert_eq!(
        measure(counters, 40, &[("a", 1, 1), ("b", 65, 800)]),
        Some((0.5, 200, Some(10.0)))
    );
}

#[test]
fn a_long_series_is_bounded_and_covers_the_whole_time() {
    let mut series = SampleSeries::default();
    for ms in 0..=5_000 {
        series.push(Sample {
            cpus: (ms % 2) as f64,
            ..Sample::zero(Timestamp::from_ms(ms))
        });
    }
    let samples = series.samples();
    assert_eq!(samples.len(), SAMPLES_MAX);
    assert_eq!(
        (samples[0].at.as_ms(), samples[SAMPLES_MAX - 1].at.as_ms()),
        (0, 5_000)
    );
    assert!(
        samples
            .windows(2)
            .all(|pair| pair[1].at.ms_since(pair[0].at) <= 40)
    );
    assert!((samples[1].cpus - 0.5).abs() < 0.1);
}

#[test]
fn only_an_idle_object_gets_a_zero_and_a_removed_one_is_dropped() {
    let mut history = SeriesByName::from([("removed".to_owned(), SampleSeries::default())]);
    let objects = [("idle".to_owned(), true), ("silent".to_owned(), false)];
    record(
        &mut history,
        objects.into_iter(),
        &BTreeMap::new(),
        Timestamp::ZERO,
    );
    assert_eq!(history.keys().collect::<Vec<_>>(), ["idle"]);
}

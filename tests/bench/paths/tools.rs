//! Runs the standard load tools and parses their output: iperf3 for throughput, and wrk against haproxy for
//! HTTP requests.

use std::process::Command;

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

/// Port of the iperf3 server in a task.
pub(crate) const IPERF_PORT: u16 = 5_201;
/// Port of the HTTP server (haproxy) in a task.
pub(crate) const HTTP_PORT: u16 = 8_080;
/// Concurrent connections of wrk.
const CONNECTIONS: u32 = 16;

/// The results for one path in one round.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PathSample {
    /// Throughput of a single stream, in Gbit/s.
    pub(crate) gbit: f64,
    /// Requests per second over keep-alive connections.
    pub(crate) requests_per_s: f64,
    /// Median latency, in microseconds.
    pub(crate) p50_us: f64,
    /// 99th percentile latency, in microseconds.
    pub(crate) p99_us: f64,
    /// Requests per second with a new connection for each request.
    pub(crate) connections_per_s: f64,
}

/// Installs iperf3 and wrk on this machine if they are missing. The clients at the switch need them.
pub(crate) fn install() -> Result<()> {
    let missing = "for p in iperf3 wrk; do command -v $p >/dev/null || m=\"$m $p\"; done; [ -z \"$m\" ] || \
                   DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 apt-get install -y -qq --no-install-recommends $m >/dev/null";
    let status = Command::new("sh").args(["-c", missing]).status()?;
    if !status.success() {
        bail!("missing: apt-get install iperf3 wrk");
    }
    Ok(())
}

/// Returns a shell command that starts the HTTP and iperf3 servers.
pub(crate) fn serve() -> String {
    let response = "http-request return status 200 content-type text/plain string ok";
    format!(
        "{}; iperf3 -s -D -p {IPERF_PORT}",
        haproxy(
            "serve",
            &format!("mode http\nfrontend f\n bind :{HTTP_PORT}\n {response}")
        )
    )
}

/// Returns a shell command that starts a TCP proxy for each (listen port, destination) pair.
pub(crate) fn proxy(routes: &[(u16, String)]) -> String {
    let listens: String = routes
        .iter()
        .map(|(port, to)| format!("listen p{port}\n bind :{port}\n server s {to}\n"))
        .collect();
    haproxy("proxy", &format!("mode tcp\n{listens}"))
}

fn haproxy(name: &str, body: &str) -> String {
    let config = haproxy_config(body);
    format!("printf '%s' '{config}' >/tmp/{name}.cfg && haproxy -D -f /tmp/{name}.cfg")
}

/// Returns a configuration of haproxy in which `body` continues the `defaults` section.
pub(crate) fn haproxy_config(body: &str) -> String {
    format!("defaults\ntimeout connect 5s\ntimeout client 60s\ntimeout server 60s\n{body}\n")
}

/// Shell command that tunes a client for thousands of new connections per second.
pub(crate) const WIDEN_PORT_RANGE: &str =
    "sysctl -qw net.ipv4.ip_local_port_range='1024 65535' net.ipv4.tcp_tw_reuse=1";

/// Runs iperf3 and wrk against a server, given as (address, iperf3 port, HTTP port). `run` executes a shell
/// command at the client's location.
pub(crate) fn measure(
    run: impl Fn(&str) -> Result<String>,
    (address, iperf, http): (&str, u16, u16),
    seconds: u32,
) -> Result<PathSample> {
    let stream = run(&format!("iperf3 -c {address} -p {iperf} -t {seconds} -J"))?;
    let wrk = format!("wrk -t 1 -c {CONNECTIONS} -d {seconds} --latency");
    let keep_alive = run(&format!("{wrk} http://{address}:{http}/"))?;
    let no_keep_alive = run(&format!("{wrk} -H 'Connection: close' http://{address}:{http}/"))?;
    Ok(PathSample {
        gbit: gbit(&stream)?,
        requests_per_s: number_after(&keep_alive, "Requests/sec:")?,
        p50_us: micros(&keep_alive, "50%")?,
        p99_us: micros(&keep_alive, "99%")?,
        connections_per_s: number_after(&no_keep_alive, "Requests/sec:")?,
    })
}

fn gbit(text: &str) -> Result<f64> {
    let report: Value = serde_json::from_str(text).context("cannot parse iperf3's report")?;
    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    Ok(bits.with_context(|| format!("iperf3 received nothing: {text}"))? / 1e9)
}

fn token_after<'a>(text: &'a str, label: &str) -> Result<&'a str> {
    let (_, rest) = text
        .split_once(label)
        .with_context(|| format!("wrk output has no {label}: {text}"))?;
    rest.split_whitespace()
        .next()
        .with_context(|| format!("no value after {label}"))
}

/// Returns the number that follows `label` in the output of wrk.
pub(crate) fn number_after(text: &str, label: &str) -> Result<f64> {
    token_after(text, label)?
        .parse()
        .with_context(|| format!("{label} is not a number"))
}

fn micros(text: &str, label: &str) -> Result<f64> {
    let (_, table) = text
        .split_once("Latency Distribution")
        .with_context(|| format!("wrk output has no latency distribution: {text}"))?;
    let token = token_after(table, label)?;
    let units = [("us", 1.0), ("ms", 1e3), ("s", 1e6)];
    let unit = units
        .iter()
        .find_map(|(unit, factor)| Some((token.strip_suffix(unit)?, factor)));
    let (number, factor) = unit.with_context(|| format!("{token} is not a duration"))?;
    Ok(number.parse::<f64>()? * factor)
}

//! Searches the ingress proxy's access log for `shoal ingress logs`.
//!
//! The proxy writes one JSON object per request to the journal. The search reads the journal backwards with
//! `journalctl`, and stops once it has enough requests, or has used up its time or space.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use shoal_proto::ingress::proxy::HEALTH_PATH;
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::Command;
use tokio::sync::Semaphore;

use super::bulk::Responder;

/// The manager waits longer than this.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(10);
const FOUND_BYTES_MAX: usize = 1 << 20;
/// Longer than any line of the proxy.
const LINE_BYTES_MAX: u64 = 64 * 1024;

/// Each search can keep a core busy.
static SEARCHES: Semaphore = Semaphore::const_new(4);

pub(super) async fn search(out: &Responder, params: wire::SearchAccessLog) -> Result<()> {
    ensure!(
        std::env::var_os("NOTIFY_SOCKET").is_some(),
        "its agent runs without systemd, so the access log is part of the agent's own output"
    );
    let _permit = SEARCHES
        .try_acquire()
        .ok()
        .context("it is busy with other searches; try again")?;
    let mut search = JournalSearch::new(params);
    let outcome = tokio::time::timeout(SEARCH_TIME_MAX, read_journal(&mut search)).await;
    let stopped_at_ns = match outcome.unwrap_or(Ok(SearchEnd::Early))? {
        SearchEnd::Complete => 0,
        SearchEnd::Early => search.reached_ns.context("journalctl did not respond in time")?,
    };
    out.send(Up::AccessLog(wire::AccessLogFound {
        request: out.request,
        entries: search.found,
        stopped_at_ns,
    }))
    .await
}

async fn read_journal(search: &mut JournalSearch) -> Result<SearchEnd> {
    let until = search
        .query
        .until_ns
        .map(|ns| format!("--until=@{}", ns.div_ceil(1_000_000_000)));
    let mut child = Command::new("journalctl")
        .args([
            "--output=short-unix",
            "--all",
            "--reverse",
            "--quiet",
            "--no-pager",
        ])
        .args(until)
        // journald sets this field itself, so no other process can forge an entry.
        .arg("_SYSTEMD_UNIT=shoal-ingress.service")
        // journalctl would send its own exit status in the agent's name.
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| anyhow::anyhow!("cannot run journalctl: {error}"))?;
    let mut output = BufReader::new(child.stdout.take().context("journalctl has no output")?);
    let mut line = Vec::new();
    while (&mut output)
        .take(LINE_BYTES_MAX)
        .read_until(b'\n', &mut line)
        .await?
        > 0
    {
        if let Some(end) = search.examine(&String::from_utf8_lossy(&line)) {
            return Ok(end);
        }
        line.clear();
    }
    let exit = child.wait_with_output().await?;
    let errors = String::from_utf8_lossy(&exit.stderr);
    ensure!(exit.status.success(), "journalctl failed: {}", errors.trim());
    Ok(SearchEnd::Complete)
}

#[derive(Debug, PartialEq, Eq)]
enum SearchEnd {
    Complete,
    /// The older lines may have more of the requested entries.
    Early,
}

/// The state of a search through lines, from the newest to the oldest.
struct JournalSearch {
    query: wire::ReadAccessLogRequest,
    /// The ids of the services whose requests the operator may read, or `None` for all requests.
    services: Option<BTreeSet<String>>,
    found: Vec<wire::AccessLogEntry>,
    found_bytes: usize,
    /// The time of the last examined line.
    reached_ns: Option<u64>,
}

impl JournalSearch {
    fn new(params: wire::SearchAccessLog) -> Self {
        Self {
            query: params.query.unwrap_or_default(),
            services: params
                .is_restricted
                .then_some(BTreeSet::from_iter(params.service_ids)),
            found: Vec::new(),
            found_bytes: 0,
            reached_ns: None,
        }
    }

    /// Keeps a line if it is a matching request. Returns `None` while the search continues.
    fn examine(&mut self, line: &str) -> Option<SearchEnd> {
        let (at_ns, message) = split_line(line)?;
        self.reached_ns = Some(at_ns);
        if at_ns < self.query.since_ns {
            return Some(SearchEnd::Complete);
        }
        // The proxy's other messages are not JSON.
        let entry = serde_json::from_str::<LoggedRequest>(message)
            .ok()?
            .into_entry(at_ns);
        if !self.is_match(&entry) {
            return None;
        }
        self.found.push(entry);
        self.found_bytes += line.len();
        if self.found.len() >= self.query.limit as usize {
            return Some(SearchEnd::Complete);
        }
        (self.found_bytes >= FOUND_BYTES_MAX).then_some(SearchEnd::Early)
    }

    fn is_match(&self, entry: &wire::AccessLogEntry) -> bool {
        let query = &self.query;
        let has_status = |range: &wire::StatusRange| (range.first..=range.last).contains(&entry.status);
        entry.path != HEALTH_PATH
            && self
                .services
                .as_ref()
                .is_none_or(|ids| ids.contains(&entry.service_id))
            && (query.hosts.is_empty() || query.hosts.contains(&entry.host))
            && (query.statuses.is_empty() || query.statuses.iter().any(has_status))
            && entry.duration_us / 1_000 >= query.min_duration_ms
            && query.until_ns.is_none_or(|until_ns| entry.at_ns <= until_ns)
    }
}

/// Returns the time and the message of a line such as `1700000000.250000 h1 shoal-ingress[7]: MESSAGE`.
fn split_line(line: &str) -> Option<(u64, &str)> {
    let (prefix, message) = line.split_once(": ")?;
    let (seconds, micros) = prefix.split_once(' ')?.0.split_once('.')?;
    let at = Duration::from_secs(seconds.parse().ok()?)
        .checked_add(Duration::from_micros(micros.parse().ok()?))?;
    Some((u64::try_from(at.as_nanos()).ok()?, message))
}

/// A line of the access log, as `agent/ingress/src/traffic.rs` writes it.
#[derive(Deserialize)]
struct LoggedRequest {
    client: String,
    protocol: String,
    method: String,
    path: String,
    status: u32,
    bytes: u64,
    duration_ms: f64,
    host: Option<String>,
    service: Option<String>,
    service_id: Option<String>,
    task: Option<String>,
    cut_by: Option<String>,
}

impl LoggedRequest {
    fn into_entry(self, at_ns: u64) -> wire::AccessLogEntry {
        wire::AccessLogEntry {
            at_ns,
            client: self.client,
            protocol: self.protocol,
            method: self.method,
            host: self.host.unwrap_or_default(),
            path: self.path,
            status: self.status,
            body_bytes: self.bytes,
            duration_us: (self.duration_ms * 1e3).round() as u64,
            service_name: self.service.unwrap_or_default(),
            service_id: self.service_id.unwrap_or_default(),
            task_id: self.task.unwrap_or_default(),
            task_name: String::new(),
            node_name: String::new(),
            cut_by: self.cut_by.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_proto::wire;

    use super::{HEALTH_PATH, JournalSearch, SearchEnd};

    /// Returns a request at second `at_s`. The service's id is also the first label of the host.
    fn line(at_s: u64, service: Option<&str>, path: &str, status: u32, duration_ms: f64) -> String {
        let entry = json!({
            "client": "192.0.2.1", "protocol": "HTTP/1.1", "method": "GET", "path": path, "status": status, "bytes": 2,
            "duration_ms": duration_ms, "host": service.map(|id| format!("{id}.test")), "service_id": service,
        });
        format!("{at_s}.000250 h1 shoal-ingress[7]: {entry}\n")
    }

    fn search_with(
        edit: impl FnOnce(&mut wire::ReadAccessLogRequest),
        services: Option<&[&str]>,
    ) -> JournalSearch {
        let mut query = wire::ReadAccessLogRequest {
            limit: 1_000,
            ..Default::default()
        };
        edit(&mut query);
        JournalSearch::new(wire::SearchAccessLog {
            query: Some(query),
            is_restricted: services.is_some(),
            service_ids: services
                .unwrap_or_default()
                .iter()
                .map(|id| (*id).to_owned())
                .collect(),
        })
    }

    /// Returns the paths that a search finds in a short journal.
    fn paths(mut search: JournalSearch) -> String {
        let journal = [
            line(6, None, HEALTH_PATH, 200, 0.1),
            "5.000000 h1 shoal-ingress[7]: WARN the access log is dropping lines\n".to_owned(),
            line(4, Some("shop"), "/slow", 200, 1_500.5),
            line(3, None, "/unrouted", 404, 0.1),
            line(2, Some("blog"), "/broken", 502, 3.0),
            line(1, Some("shop"), "/old", 200, 999.9),
        ];
        for line in &journal {
            if search.examine(line).is_some() {
                break;
            }
        }
        search.found.iter().map(|entry| entry.path.as_str()).collect()
    }

    #[test]
    fn filters_requests_and_leaves_out_the_health_path() {
        assert_eq!(paths(search_with(|_| {}, None)), "/slow/unrouted/broken/old");
        assert_eq!(
            paths(search_with(|query| query.limit = 2, None)),
            "/slow/unrouted"
        );
        assert_eq!(
            paths(search_with(
                |query| query.hosts.push("shop.test".to_owned()),
                None
            )),
            "/slow/old"
        );
        let errors = wire::StatusRange {
            first: 500,
            last: 599,
        };
        assert_eq!(
            paths(search_with(|query| query.statuses.push(errors), None)),
            "/broken"
        );
        assert_eq!(
            paths(search_with(|query| query.min_duration_ms = 1_000, None)),
            "/slow"
        );
        assert_eq!(
            paths(search_with(|query| query.since_ns = 3_000_250_000, None)),
            "/slow/unrouted"
        );
        assert_eq!(
            paths(search_with(|query| query.until_ns = Some(2_000_250_000), None)),
            "/broken/old"
        );
    }

    #[test]
    fn restricted_search_finds_only_the_listed_services() {
        assert_eq!(paths(search_with(|_| {}, Some(&["blog"]))), "/broken");
        assert_eq!(paths(search_with(|_| {}, Some(&[]))), "");
    }

    #[test]
    fn entry_names_the_side_that_cut_the_response() {
        let mut search = search_with(|_| {}, None);
        let cut = line(1, None, "/", 200, 0.1).replace('{', r#"{"cut_by":"task","#);
        assert_eq!(search.examine(&cut), None);
        assert_eq!(search.found[0].cut_by, "task");
    }

    #[test]
    fn long_lines_end_a_search_early() {
        let (mut search, long) = (
            search_with(|_| {}, None),
            line(1, None, &"x".repeat(3_000), 404, 0.1),
        );
        assert_eq!(
            (0..999).find_map(|_| search.examine(&long)),
            Some(SearchEnd::Early)
        );
        assert_eq!(search.reached_ns, Some(1_000_250_000));
    }
}

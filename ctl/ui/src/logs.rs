//! Follows the log of a task, or the merged log of a service, for one tab.
//!
//! The manager merges the tasks' lines and picks up new tasks. The follower reads at full speed into a bounded
//! queue, from which the tab's stream takes batches. A flood overflows the queue: the oldest lines are dropped
//! and counted, and the tab stays close to the present.
//!
//! Each request starts with the tail of every task, and its first batch is marked as a replay. The script drops
//! the lines that it already has, whether the follower has reconnected or the tab has.
//!
//! A search requests a longer tail, and queues only the matches, so that other lines cannot push them out.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures::StreamExt as _;
use serde_json::{Value, json};
use shoal_client::api::{LogLine, LogOptions};
use shoal_client::exit::{self, Exit};
use shoal_proto::id::ServiceId;
use shoal_proto::object::service::SlotKey;
use shoal_text::escape;

use super::access::missing_role;
use super::model::{LiveCluster, Snapshot};
use super::prose::TargetFlags;

/// The number of past lines that are requested of each task.
const TAIL_LINES: u64 = 100;
const SEARCHED_TAIL_LINES: u64 = 10_000;
const QUEUED_LINES_MAX: usize = 1_000;
const BATCH_LINES_MAX: usize = 250;
const LINE_BYTES_MAX: usize = 2_000;
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The managers' denials, shared by all tabs. Each denial is audited, so a denied request is not repeated.
pub(super) type LogDenials = RefCell<BTreeMap<LogAccess, String>>;

/// A service by name, or a task by ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogSource<'a> {
    Service(&'a str),
    Task(&'a str),
}

/// A service, and the rights with which its log is requested.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogAccess {
    service: ServiceId,
    role: String,
    stacks: Vec<String>,
    grants: Vec<String>,
}

impl LogAccess {
    fn find(snapshot: &Snapshot, source: LogSource<'_>) -> Option<Self> {
        Some(Self {
            service: match source {
                LogSource::Service(name) => snapshot.service(name)?.service.id,
                LogSource::Task(id) => snapshot.task(id)?.task.plan.service,
            },
            role: snapshot.operator.role.clone(),
            stacks: snapshot.operator.stacks.clone(),
            grants: snapshot.operator.grants.clone(),
        })
    }

    /// Returns why the managers would deny the request, if that is known.
    fn denial(&self, denials: &LogDenials) -> Option<String> {
        if let Some(needed) = missing_role(&self.role, "ReadServiceLogs") {
            return Some(format!(
                "a {} may not read them; ask an admin for the {needed} role",
                self.role
            ));
        }
        denials.borrow().get(self).cloned()
    }
}

pub(super) struct LogFollower<'a> {
    cluster: &'a LiveCluster,
    denials: &'a LogDenials,
    /// The searched text in lower case. Empty for all lines.
    search: String,
    queue: RefCell<LogQueue>,
}

impl<'a> LogFollower<'a> {
    pub(super) fn new(cluster: &'a LiveCluster, denials: &'a LogDenials, search: &str) -> Self {
        let queue = RefCell::default();
        Self {
            cluster,
            denials,
            search: search.to_lowercase(),
            queue,
        }
    }

    /// Fills the queue until the future is dropped. Starts again when the service is created or replaced, and
    /// when the operator's rights change.
    pub(super) async fn follow(&self, source: LogSource<'_>) {
        let mut changes = self.cluster.changes();
        let current = || LogAccess::find(&self.cluster.snapshot(), source);
        loop {
            let access = current();
            let reading = async {
                if let Some(access) = &access {
                    let denial = self.read_until_denied(access, source).await;
                    self.set_note(format!("Logs are not available: {denial}"));
                }
                std::future::pending().await
            };
            tokio::select! {
                () = reading => {}
                Ok(_) = changes.wait_for(|()| current() != access) => {}
            }
        }
    }

    async fn read_until_denied(&self, access: &LogAccess, source: LogSource<'_>) -> String {
        loop {
            if let Some(denial) = access.denial(self.denials) {
                return denial;
            }
            if let Err(error) = self.read(access.service, source).await {
                if exit::from_error(&error) == Exit::Denied {
                    self.denials
                        .borrow_mut()
                        .insert(access.clone(), format!("{error:#}"));
                    continue;
                }
                self.set_note(format!("Reconnecting to the log: {error:#}"));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn read(&self, service: ServiceId, source: LogSource<'_>) -> anyhow::Result<()> {
        let id = match source {
            LogSource::Service(_) => service.to_string(),
            LogSource::Task(id) => id.to_owned(),
        };
        let (tail, note) = match self.search.as_str() {
            "" => (TAIL_LINES, String::new()),
            _ => (SEARCHED_TAIL_LINES, self.with_flags(&search_note(source))),
        };
        let options = LogOptions {
            follow: true,
            tail: Some(tail),
            // With a time range, the request includes the logs of removed tasks.
            since_ns: 1,
            ..LogOptions::default()
        };
        let lines = self.cluster.client().logs(&[id], options).await?;
        let mut lines = std::pin::pin!(lines);
        self.queue.replace(LogQueue {
            search: self.search.clone(),
            note: Some(note),
            ..LogQueue::replay(service)
        });
        while let Some(line) = lines.next().await {
            match line {
                Ok(line) => self.push(service, line),
                // The output of one task or node is missing, and the rest continues.
                Err(error) if exit::from_error(&error) == Exit::Failure => {
                    self.queue
                        .borrow_mut()
                        .push_notice(self.with_flags(&error.to_string()));
                }
                Err(error) => return Err(error),
            }
            // A flood must not keep the only thread from the other tabs.
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    fn push(&self, service: ServiceId, line: LogLine) {
        let mut queue = self.queue.borrow_mut();
        if !self.search.is_empty() && line.label.is_none() && !queue.searched_labels.contains_key(&line.task)
        {
            queue.searched_labels = task_labels(&self.cluster.snapshot(), service);
        }
        queue.push(line);
    }

    fn set_note(&self, note: String) {
        self.queue.borrow_mut().note = Some(self.with_flags(&note));
    }

    fn with_flags(&self, message: &str) -> String {
        TargetFlags::of(&self.cluster.writer()).add_to_text(message)
    }

    /// Returns the next message for the tab, if there is anything new.
    pub(super) fn take_batch(&self) -> Option<Value> {
        self.queue
            .borrow_mut()
            .take_batch(|service| task_labels(&self.cluster.snapshot(), service))
    }
}

fn search_note(source: LogSource<'_>) -> String {
    let (LogSource::Service(name) | LogSource::Task(name)) = source;
    format!(
        "The search covers the last {SEARCHED_TAIL_LINES} lines of each task, and all new ones. \
         `shoal service logs --since 7d --grep PATTERN {name}` reaches further."
    )
}

/// Returns the prefixes of `shoal service logs`, by task ID.
fn task_labels(snapshot: &Snapshot, service: ServiceId) -> BTreeMap<String, String> {
    let labels = snapshot.tasks_of(service).map(|row| {
        let label = match row.task.plan.slot {
            SlotKey::Number(_) => format!("{}@{}", row.name(), row.node),
            SlotKey::Node(_) => row.name(),
        };
        (row.task.id.to_string(), label)
    });
    labels.collect()
}

/// The output of one log request that the tab has not received yet.
#[derive(Default)]
struct LogQueue {
    service: Option<ServiceId>,
    /// The lower-case text that a line or its task's label must contain.
    search: String,
    /// The labels for that search, by task ID.
    searched_labels: BTreeMap<String, String>,
    lines: VecDeque<LogLine>,
    /// The number of lines dropped before the first of `lines`.
    skipped: u64,
    /// The manager's reports of missing output.
    notices: Vec<String>,
    /// A new text for the note above the log. An empty one clears the note.
    note: Option<String>,
    is_replay: bool,
    /// The task ID and `stderr` flag of each split line whose remaining parts are dropped.
    split_lines: BTreeSet<(String, bool)>,
}

impl LogQueue {
    fn replay(service: ServiceId) -> Self {
        Self {
            service: Some(service),
            note: Some(String::new()),
            is_replay: true,
            ..Self::default()
        }
    }

    fn push(&mut self, mut line: LogLine) {
        let source = (line.task.clone(), line.stderr);
        let is_continuation = self.split_lines.remove(&source);
        if line.is_partial {
            self.split_lines.insert(source);
        }
        if is_continuation || !self.is_match(&line) {
            return;
        }
        if line.line.len() > LINE_BYTES_MAX {
            line.line = line.line[..LINE_BYTES_MAX].to_vec();
            line.is_partial = true;
        }
        if self.lines.len() == QUEUED_LINES_MAX {
            self.lines.pop_front();
            self.skipped += 1;
        }
        self.lines.push_back(line);
    }

    fn is_match(&self, line: &LogLine) -> bool {
        let has_search = |text: &str| text.to_lowercase().contains(&self.search);
        let label = line
            .label
            .as_ref()
            .or_else(|| self.searched_labels.get(&line.task));
        self.search.is_empty()
            || has_search(&plain_text(line))
            || label.is_some_and(|label| has_search(label))
    }

    fn push_notice(&mut self, notice: String) {
        if self.notices.len() < BATCH_LINES_MAX {
            self.notices.push(notice);
        }
    }

    fn take_batch(&mut self, labels: impl FnOnce(ServiceId) -> BTreeMap<String, String>) -> Option<Value> {
        if self.lines.is_empty() && self.notices.is_empty() && self.note.is_none() {
            return None;
        }
        let labels = self.service.map(labels).unwrap_or_default();
        let to_json = |line: LogLine| {
            json!({
                "task": line.task,
                "label": line.label.as_ref().or_else(|| labels.get(&line.task)).unwrap_or(&line.task),
                // A JavaScript number has too few digits.
                "timeNs": line.time_ns.to_string(),
                "stderr": line.stderr,
                "text": plain_text(&line),
            })
        };
        let count = self.lines.len().min(BATCH_LINES_MAX);
        let lines: Vec<Value> = self.lines.drain(..count).map(to_json).collect();
        Some(json!({
            "type": "logs",
            "replay": std::mem::take(&mut self.is_replay),
            "skipped": std::mem::take(&mut self.skipped),
            "notices": std::mem::take(&mut self.notices),
            "note": self.note.take(),
            "lines": lines,
        }))
    }
}

/// Returns a line's text without ANSI sequences and control characters.
fn plain_text(line: &LogLine) -> String {
    let text = String::from_utf8_lossy(&line.line).replace('\t', "    ");
    let text = anstream::adapter::strip_str(&text).to_string();
    escape::line(text.trim_end()) + if line.is_partial { "… (line cut)" } else { "" }
}

#[cfg(test)]
mod tests {
    use shoal_proto::time::Timestamp;

    use super::*;

    fn line(task: &str, text: impl Into<Vec<u8>>, is_partial: bool) -> LogLine {
        LogLine {
            task: task.to_owned(),
            label: None,
            stderr: false,
            time_ns: 1,
            line: text.into(),
            is_partial,
        }
    }

    #[test]
    fn a_flood_keeps_the_newest_lines_and_counts_the_others() {
        let mut queue = LogQueue::replay(ServiceId::new(Timestamp::ZERO, 1));
        for number in 0..QUEUED_LINES_MAX + 70 {
            queue.push(line("a", number.to_string(), false));
        }
        let batches: Vec<Value> = std::iter::from_fn(|| queue.take_batch(|_| BTreeMap::new())).collect();
        assert_eq!(batches.len(), QUEUED_LINES_MAX / BATCH_LINES_MAX);
        let summary = |batch: &Value| json!([batch["replay"], batch["skipped"], batch["lines"][0]["text"]]);
        assert_eq!(summary(&batches[0]), json!([true, 70, "70"]));
        assert_eq!(summary(&batches[1]), json!([false, 0, "320"]));
    }

    #[test]
    fn a_search_keeps_its_matches_through_a_flood() {
        let mut queue = LogQueue {
            search: "web.2".to_owned(),
            searched_labels: [("b".to_owned(), "web.2@h1".to_owned())].into(),
            ..LogQueue::default()
        };
        queue.push(line("a", "lost WEB.2", false));
        queue.push(line("b", "started", false));
        for number in 0..QUEUED_LINES_MAX {
            queue.push(line("a", number.to_string(), false));
        }
        let texts: Vec<String> = queue.lines.iter().map(plain_text).collect();
        assert_eq!(texts, ["lost WEB.2", "started"]);
        assert_eq!(queue.skipped, 0);
    }

    #[test]
    fn cuts_a_long_line_and_drops_its_other_parts() {
        let mut queue = LogQueue::default();
        queue.push(line("a", "x".repeat(65_536), true));
        queue.push(line("b", "other", false));
        queue.push(line("a", "middle", true));
        queue.push(line("a", "end", false));
        queue.push(line("a", "next", false));
        let texts: Vec<String> = queue.lines.iter().map(plain_text).collect();
        let cut = "x".repeat(LINE_BYTES_MAX) + "… (line cut)";
        assert_eq!(texts, [cut.as_str(), "other", "next"]);
    }

    #[test]
    fn removes_ansi_sequences_and_replaces_invalid_bytes() {
        let line = line("a", *b"\x1b[1;31m<b>red\x1b[0m \x1b]0;title\x07\xff\r", false);
        assert_eq!(plain_text(&line), "<b>red \u{fffd}");
    }

    #[test]
    fn a_denial_holds_until_the_rights_change() {
        let access = |role: &str| LogAccess {
            service: ServiceId::new(Timestamp::ZERO, 1),
            role: role.to_owned(),
            stacks: Vec::new(),
            grants: Vec::new(),
        };
        let denials = LogDenials::new([(access("deployer"), "another stack".to_owned())].into());
        assert!(access("viewer").denial(&denials).is_some());
        assert_eq!(access("deployer").denial(&denials).unwrap(), "another stack");
        assert_eq!(access("admin").denial(&denials), None);
    }
}

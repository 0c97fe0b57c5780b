//! Serves log requests: reads the logs of several tasks on this node, from their containers or from the
//! archive, and merges their lines by timestamp.
//!
//! A manager sends the request over the agent's bulk connection, and receives each line as an `Up` message.

mod saved;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::stream;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt as _};
use shoal_daemon::merge::{Merge, TimedStream};
use shoal_proto::id::{ClusterId, TaskId};
use shoal_proto::wire::{self, LogLine, bulk_up::Message as Up};

use super::bulk::Responder;
use crate::clock;
use crate::engine::{Engine, EngineResult, EngineStream, LogChunk, LogQuery};
use crate::log_archive::{LogArchive, SavedLog};

/// When following logs, how long the merge waits for an idle container before assuming that it has no older
/// lines left.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum line length in bytes. Longer lines are split.
const LINE_MAX: usize = 64 * 1_024;

/// A log as `(timestamp, line)` pairs. A notice has the timestamp 0, so it comes first.
type LineStream = TimedStream<EngineResult<LogLine>>;

/// The places where the node has logs.
#[derive(Clone, Copy)]
pub(super) struct NodeLogs<'a> {
    pub(super) engine: &'a Arc<dyn Engine>,
    pub(super) cluster: ClusterId,
    pub(super) archive: &'a LogArchive,
}

/// The place of one task's log.
enum LogSource {
    Container(Arc<dyn Engine>, String),
    Saved(SavedLog),
}

/// Streams the log lines of the requested tasks and of the requested services' removed tasks, with a notice for
/// each log that is not readable. An error fails the whole request.
pub(super) async fn read(
    node: NodeLogs<'_>,
    out: &Responder,
    params: wire::ReadLogs,
    task_name: impl Fn(TaskId) -> String,
) -> Result<()> {
    // The manager's time limit for `Open` thus covers a disk that hangs.
    let mut logs = saved::of_services(node.archive, &params).await;
    out.open().await?;
    let options = params.options.unwrap_or_default();
    let name = |id: String| LoggedTask {
        name: id.parse().map_or_else(|_| id.clone(), &task_name),
        id,
    };
    let tasks: Vec<LoggedTask> = params.task_ids.into_iter().map(name).collect();
    // A request for only saved logs must not wait for the Engine.
    if !tasks.is_empty() {
        logs.extend(named_logs(node, tasks, options).await?);
    }
    let mut merge = Merge::new(options.follow.then_some(IDLE_TIMEOUT));
    for log in logs {
        merge.add(log);
    }
    let request = out.request;
    while let Some(line) = merge.next().await {
        let line = line?;
        // An empty message only delays the opening of a saved log.
        if line != LogLine::default() {
            out.send(Up::Log(LogLine { request, ..line })).await?;
        }
    }
    Ok(())
}

/// Returns each task's log from its container, or else from the archive.
async fn named_logs(
    node: NodeLogs<'_>,
    tasks: Vec<LoggedTask>,
    options: wire::LogOptions,
) -> EngineResult<Vec<LineStream>> {
    let containers = node.engine.list(node.cluster).await?;
    let mut removed: BTreeSet<TaskId> = tasks.iter().filter_map(|task| task.id.parse().ok()).collect();
    for listed in &containers {
        removed.remove(&listed.task);
    }
    let mut archived = Vec::new();
    if !removed.is_empty() {
        // If this fails, the tasks get the notice below.
        let found = node.archive.find(move |_, task| removed.contains(&task)).await;
        archived = found.unwrap_or_default();
    }
    let logs = tasks.into_iter().map(|task| {
        if let Some(listed) = containers.iter().find(|listed| listed.task.text() == *task.id) {
            let source = LogSource::Container(Arc::clone(node.engine), listed.id.clone());
            return task_log(source, task, options);
        }
        let found = archived
            .iter()
            .find(|log| log.task.text() == *task.id && !log.is_lost);
        match found {
            Some(log) => saved::read(log.clone(), task, options),
            None => notice_stream(missing_notice(&task, "it has no container on this node any more")),
        }
    });
    Ok(logs.collect())
}

struct LoggedTask {
    id: String,
    name: String,
}

/// Returns the notice that replaces a task's log if that cannot be read.
fn missing_notice(task: &LoggedTask, reason: &str) -> LogLine {
    LogLine {
        task_id: task.id.clone(),
        missing: format!("the output of task {} is missing: {reason}", task.name),
        ..LogLine::default()
    }
}

/// Returns the notice for a log of which only a part can be read.
fn incomplete_notice(task: &LoggedTask, reason: &str) -> LogLine {
    LogLine {
        task_id: task.id.clone(),
        missing: format!("the output of task {} is incomplete: {reason}", task.name),
        incomplete: true,
        ..LogLine::default()
    }
}

fn notice_stream(notice: LogLine) -> LineStream {
    stream::once(ready((0, Ok(notice)))).boxed()
}

/// Returns one task's log as timestamped messages. Yields an error only if the Engine is unresponsive,
/// which a retry may fix. Other failures become a missing-output notice. Both get the timestamp 0, so that
/// the merge emits them first.
fn task_log(source: LogSource, task: LoggedTask, options: wire::LogOptions) -> LineStream {
    let lines = async move {
        let lines = read_tail(&source, options).await;
        lines.unwrap_or_else(|error| stream::once(ready(Err(error))).boxed())
    };
    let mut has_lines = false;
    let to_message = move |line: EngineResult<LogLine>| match line {
        Ok(line) => {
            has_lines = true;
            let task_id = task.id.clone();
            (line.time_ns, Ok(LogLine { task_id, ..line }))
        }
        Err(error) if error.is_unreachable() => (0, Err(error)),
        Err(error) if has_lines => (0, Ok(incomplete_notice(&task, &error.to_string()))),
        Err(error) => (0, Ok(missing_notice(&task, &error.to_string()))),
    };
    lines.flatten_stream().map(to_message).boxed()
}

/// Reads a log's lines within the requested time range, limited to the last `tail` lines if set.
async fn read_tail(source: &LogSource, options: wire::LogOptions) -> EngineResult<EngineStream<LogLine>> {
    let Some(tail) = options.tail.filter(|_| options.until_ns > 0) else {
        return read_range(source, options).await;
    };
    // The Engine applies `tail` to the end of the log, regardless of the `until` time. Count the lines in
    // range first, then read them again and skip the older ones.
    let without_tail = wire::LogOptions {
        tail: None,
        ..options
    };
    let until_now = wire::LogOptions {
        follow: false,
        ..without_tail
    };
    let lines = read_range(source, until_now).await?;
    let line_count = lines.try_fold(0_usize, |count, _| ready(Ok(count + 1))).await?;
    let older = line_count.saturating_sub(usize::try_from(tail).unwrap_or(usize::MAX));
    Ok(read_range(source, without_tail)
        .await?
        .enumerate()
        .filter_map(move |(index, line)| ready((index >= older || line.is_err()).then_some(line)))
        .boxed())
}

/// Reads the lines between `since_ns` and `until_ns`, where 0 means no end. The Engine query takes whole
/// seconds and no end time, so the exact range is applied here.
async fn read_range(source: &LogSource, options: wire::LogOptions) -> EngineResult<EngineStream<LogLine>> {
    let query = LogQuery {
        follow: options.follow,
        tail: options.tail,
        since_s: options.since_ns / 1_000_000_000,
    };
    let lines = split_lines(match source {
        LogSource::Container(engine, container) => engine.logs(container, query).await?,
        LogSource::Saved(log) => log.chunks(query.tail).await?,
    });
    let (since_ns, until_ns) = (options.since_ns, options.until_ns);
    let lines = lines.take_while(move |line| {
        ready(until_ns == 0 || time_of(line).is_none_or(|time_ns| time_ns <= until_ns))
    });
    let lines = lines.filter(move |line| ready(time_of(line).is_none_or(|time_ns| time_ns >= since_ns)));
    Ok(lines.boxed())
}

fn time_of(line: &EngineResult<LogLine>) -> Option<u64> {
    line.as_ref().ok().map(|line| line.time_ns)
}

/// Splits a stream of output chunks into lines.
fn split_lines(chunks: EngineStream<LogChunk>) -> impl Stream<Item = EngineResult<LogLine>> + Send + 'static {
    // The final `None` flushes output that has no trailing newline.
    let chunks = chunks.map(Some).chain(stream::once(ready(None)));
    let lines = chunks.scan(LineAssembler::default(), |assembler, chunk| {
        let complete: Vec<EngineResult<LogLine>> = match chunk {
            Some(Ok(chunk)) => assembler.push(chunk).into_iter().map(Ok).collect(),
            Some(Err(error)) => vec![Err(error)],
            None => std::mem::take(assembler).finish().into_iter().map(Ok).collect(),
        };
        ready(Some(complete))
    });
    lines.flat_map(stream::iter)
}

/// Reassembles output chunks into lines, separately for stdout and stderr.
#[derive(Default)]
struct LineAssembler {
    /// The start time and bytes of the unfinished line. The key is `true` for stderr.
    partial: BTreeMap<bool, (u64, Vec<u8>)>,
}

impl LineAssembler {
    /// Adds a chunk and returns the lines that it completes.
    fn push(&mut self, chunk: LogChunk) -> Vec<LogLine> {
        let time_ns = clock::parse_rfc3339_ns(&chunk.time).unwrap_or(0);
        let (since, partial) = self.partial.entry(chunk.stderr).or_default();
        if partial.is_empty() {
            *since = time_ns;
        }
        let mut out = Vec::new();
        let mut end_line = |bytes: Vec<u8>, continues: bool| {
            out.push(log_line(chunk.stderr, *since, bytes, continues));
            *since = time_ns;
        };
        for piece in chunk.bytes.split_inclusive(|byte| *byte == b'\n') {
            let terminated = piece.strip_suffix(b"\n");
            let mut text = terminated.unwrap_or(piece);
            while partial.len() + text.len() > LINE_MAX {
                let (fitting, rest) = text.split_at(LINE_MAX - partial.len());
                partial.extend_from_slice(fitting);
                end_line(std::mem::take(partial), true);
                text = rest;
            }
            partial.extend_from_slice(text);
            if terminated.is_some() {
                end_line(std::mem::take(partial), false);
            }
        }
        out
    }

    /// Returns the remaining output that has no trailing newline.
    fn finish(self) -> Vec<LogLine> {
        let remaining = self.partial.into_iter();
        let lines = remaining.map(|(stderr, (time_ns, bytes))| log_line(stderr, time_ns, bytes, false));
        lines.filter(|line| !line.line.is_empty()).collect()
    }
}

/// Builds a wire log line. `continues` is whether the line was split at `LINE_MAX` and continues in the next
/// line of the same stream.
fn log_line(stderr: bool, time_ns: u64, line: Vec<u8>, continues: bool) -> LogLine {
    LogLine {
        stderr,
        time_ns,
        line,
        goes_on: continues,
        ..LogLine::default()
    }
}

#[cfg(test)]
mod tests;

//! Adds the saved logs of removed containers to a log request.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use futures::{FutureExt as _, StreamExt as _, stream};
use shoal_proto::id::{ServiceId, TaskId};
use shoal_proto::limits::CLOCK_TOLERANCE_MS;
use shoal_proto::time::NS_PER_MS;
use shoal_proto::wire::{self, LogLine};

use super::{LineStream, LogSource, LoggedTask, incomplete_notice, notice_stream, task_log};
use crate::log_archive::{LogArchive, SavedLog};

/// The number of saved logs that a request with a tail reads. Each must be decompressed from its start.
const TAILED_LOGS_MAX: usize = 10;

/// Returns the logs of the selected removed tasks, and notices for those that are missing. If the options exclude saved
/// logs, returns only a notice that some exist.
pub(super) async fn of_services(archive: &LogArchive, params: &wire::ReadLogs) -> Vec<LineStream> {
    if params.saved.is_empty() {
        return Vec::new();
    }
    let found = find_selected(archive, params);
    let options = params.options.unwrap_or_default();
    if !options.includes_saved_logs() {
        let has_logs = found.await.is_ok_and(|logs| logs.iter().any(|log| !log.is_lost));
        return Vec::from_iter(has_logs.then(|| notice("the logs of removed tasks are omitted".to_owned())));
    }
    let logs = match found.await {
        Ok(logs) => logs,
        Err(error) => return vec![notice(format!("cannot list the logs of removed tasks: {error}"))],
    };
    let in_range = logs.into_iter().filter(|log| {
        log.saved_at.as_ms() >= options.since_ns / NS_PER_MS
            && (options.until_ns == 0 || earliest_ns(log) <= options.until_ns)
    });
    let (lost, mut kept): (Vec<SavedLog>, Vec<SavedLog>) = in_range.partition(|log| log.is_lost);
    let mut streams = Vec::new();
    if !lost.is_empty() {
        streams.push(notice(format!(
            "the output of {} is missing: it is still being saved, could not be saved, or was deleted to free disk space",
            removed_tasks(lost.len())
        )));
    }
    if options.tail.is_some() && kept.len() > TAILED_LOGS_MAX {
        streams.push(notice(format!(
            "the output of {} is omitted; to read it, run `shoal service logs` without --tail",
            removed_tasks(kept.len() - TAILED_LOGS_MAX)
        )));
        kept.truncate(TAILED_LOGS_MAX);
    }
    streams.extend(kept.into_iter().map(|log| removed_task_log(log, options)));
    streams
}

/// Lists the saved logs of the selected services and slots. Leaves out the tasks that the request names, so that no log
/// is read twice.
async fn find_selected(archive: &LogArchive, params: &wire::ReadLogs) -> io::Result<Vec<SavedLog>> {
    let mut slots: BTreeMap<ServiceId, Vec<&str>> = BTreeMap::new();
    for selector in &params.saved {
        if let Ok(service) = selector.service_id.parse::<ServiceId>() {
            slots.entry(service).or_default().push(selector.slot.as_str());
        }
    }
    let services: BTreeSet<ServiceId> = slots.keys().copied().collect();
    let named: BTreeSet<TaskId> = params.task_ids.iter().filter_map(|id| id.parse().ok()).collect();
    let found = archive.find(move |service, task| services.contains(&service) && !named.contains(&task));
    let mut logs = found.await?;
    logs.retain(|log| {
        let own = log.name.rsplit('.').next();
        let mut selected = slots.get(&log.service).into_iter().flatten();
        selected.any(|slot| slot.is_empty() || own == Some(*slot))
    });
    Ok(logs)
}

/// Returns a saved log's lines, after a notice if a requested part of it was not saved.
pub(super) fn read(log: SavedLog, task: LoggedTask, options: wire::LogOptions) -> LineStream {
    let wants_only_the_end = options.tail.is_some() && options.until_ns == 0;
    let since_ns = if wants_only_the_end {
        u64::MAX
    } else {
        options.since_ns
    };
    let lines = async move {
        let gap = log.gap(since_ns).await;
        let gap = gap.map(|reason| (0, Ok(incomplete_notice(&task, &reason))));
        stream::iter(gap).chain(task_log(LogSource::Saved(log), task, options))
    };
    lines.flatten_stream().boxed()
}

/// Returns the log of a task that the manager no longer knows, with the task's name on each line.
fn removed_task_log(log: SavedLog, options: wire::LogOptions) -> LineStream {
    let task = LoggedTask {
        id: log.task.to_string(),
        name: format!("{}.{}", log.name, log.task),
    };
    // The merge holds this empty message until it reaches the task's start, and only then opens the file. A week of
    // logs thus needs only as many open files as tasks ran at once. The few logs of a tail open in parallel.
    let start = options
        .tail
        .is_none()
        .then(|| (earliest_ns(&log), Ok(LogLine::default())));
    let label = log.name.clone();
    let add_label = move |line: LogLine| LogLine {
        task_label: label.clone(),
        of_removed_tasks: true,
        incomplete: false,
        ..line
    };
    let lines = read(log, task, options).map(move |(time_ns, line)| (time_ns, line.map(&add_label)));
    stream::iter(start).chain(lines).boxed()
}

/// Returns a time before the log's first line. A task's id has the time of a manager's clock.
fn earliest_ns(log: &SavedLog) -> u64 {
    let created_ms = log.task.created_at().as_ms();
    created_ms
        .saturating_sub(CLOCK_TOLERANCE_MS)
        .saturating_mul(NS_PER_MS)
}

fn removed_tasks(count: usize) -> String {
    format!("{count} removed {}", if count == 1 { "task" } else { "tasks" })
}

fn notice(missing: String) -> LineStream {
    notice_stream(LogLine {
        missing,
        of_removed_tasks: true,
        ..LogLine::default()
    })
}

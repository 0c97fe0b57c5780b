//! Adds the logs that nodes have saved of the removed tasks of a service or slot to a log request.
//!
//! The managers do not record where those tasks ran, so the request goes to every node. A node with current tasks
//! sends both kinds of log in one stream. The failure of any other node is only a notice.
//!
//! A request for only the newest lines reads no saved logs. The nodes then report whether they have any, and the client
//! gets one notice.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use shoal_daemon::merge::TimedStream;
use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::limits::SAVED_LOG_AGE_MS;
use shoal_proto::object::node::NodeState;
use shoal_proto::time::Timestamp;
use shoal_proto::wire::{self, bulk_down};
use tokio::sync::Semaphore;

use super::{LogItem, pipe_items};
use crate::api::Api;
use crate::clock;
use crate::dispatcher::Pipe;
use crate::names::node_name;

/// Time limit for a node without current tasks to start its stream. A node that has just died still has a session.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of such streams that a request opens at once.
const OPENING_MAX: usize = 64;
/// The id of these streams. The reader does not track them, and counts its own from 1.
const UNTRACKED: u64 = 0;
const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

/// Returns whether a request reads saved logs, or is notified of them. One for no past lines misses none.
pub(super) fn is_wanted(options: wire::LogOptions) -> bool {
    options.includes_saved_logs() || options.tail != Some(0)
}

/// Returns the notice for a request that leaves out saved logs.
pub(super) fn omission_notice() -> wire::LogLine {
    let days = SAVED_LOG_AGE_MS / DAY_MS;
    wire::LogLine {
        missing: format!("the logs of removed tasks are omitted; to include them, add --since {days}d"),
        of_removed_tasks: true,
        ..wire::LogLine::default()
    }
}

/// Returns the streams of the nodes outside `covered`, and notices for the logs that are out of reach.
pub(super) fn of_other_nodes(
    api: &Api,
    selectors: Vec<wire::SavedLogSelector>,
    options: wire::LogOptions,
    covered: &BTreeSet<NodeId>,
) -> Vec<TimedStream<LogItem>> {
    let state = api.state();
    let services: Vec<ServiceId> = selectors
        .iter()
        .filter_map(|selector| selector.service_id.parse().ok())
        .collect();
    let request = wire::ReadLogs {
        task_ids: Vec::new(),
        options: Some(options),
        saved: selectors,
    };
    let opening = Arc::new(Semaphore::new(OPENING_MAX));
    let (mut streams, mut down) = (Vec::new(), Vec::new());
    for node in state.nodes() {
        if covered.contains(&node.id) || node.plan.keys.agent.is_none() {
            continue;
        }
        if node.status.state != NodeState::Down && api.dispatcher.sessions.is_open(node.id) {
            streams.push(node_stream(
                api.clone(),
                node.id,
                request.clone(),
                Arc::clone(&opening),
            ));
        } else {
            down.push(node.name().into_owned());
        }
    }
    if !options.includes_saved_logs() {
        return streams;
    }
    let unreachable = (!down.is_empty()).then(|| {
        format!(
            "any logs of removed tasks on {} are omitted: the agent is not connected; check `shoal node ls`",
            down.join(", ")
        )
    });
    let notices = unreachable
        .into_iter()
        .chain(expiry_notice(&services, options, clock::system_now()));
    streams.extend(notices.map(|text| stream::once(ready(notice(text))).boxed()));
    streams
}

/// Returns a notice if the request starts before the oldest saved logs, and a service existed then.
fn expiry_notice(services: &[ServiceId], options: wire::LogOptions, now: Timestamp) -> Option<String> {
    let is_expired = |time: Timestamp| now.ms_since(time) > SAVED_LOG_AGE_MS + 60_000;
    let has_start = options.since_ns > 0 && options.tail.is_none();
    let starts_earlier = has_start && is_expired(Timestamp::from_ms(options.since_ns / 1_000_000));
    (starts_earlier && services.iter().any(|service| is_expired(service.created_at()))).then(|| {
        format!(
            "the logs of tasks that were removed more than {} days ago have been deleted",
            SAVED_LOG_AGE_MS / DAY_MS
        )
    })
}

fn node_stream(
    api: Api,
    node: NodeId,
    request: wire::ReadLogs,
    opening: Arc<Semaphore>,
) -> TimedStream<LogItem> {
    let name = node_name(&api.state(), node);
    let reads_logs = request.options.unwrap_or_default().includes_saved_logs();
    let items = async move {
        let _permit = opening.acquire_owned().await;
        let open = Pipe::open(&api.dispatcher, node, bulk_down::Message::Logs(request));
        let opened = tokio::time::timeout(OPEN_TIMEOUT, open).await;
        let late = || tonic::Status::deadline_exceeded(format!("no response within {OPEN_TIMEOUT:?}"));
        pipe_items(&api, node, opened.unwrap_or_else(|_| Err(late())), UNTRACKED)
    };
    let failure_to_notice = move |(time_ns, item): (u64, LogItem)| match item {
        LogItem::End(_, Err(status)) if reads_logs => notice(format!(
            "the logs of removed tasks on {name} may be incomplete: {}",
            status.message()
        )),
        item => (time_ns, item),
    };
    items.flatten_stream().map(failure_to_notice).boxed()
}

/// Adds the node to the label or the notice that its agent sent for a removed task.
pub(super) fn add_node(line: &mut wire::LogLine, node: NodeId, name: &str) {
    if !line.missing.is_empty() {
        line.missing = format!("node {name}: {}", line.missing);
        return;
    }
    // The slot of a global service's task is its node's id.
    line.task_label = match line.task_label.strip_suffix(&*node.text()) {
        Some(service) => format!("{service}{name}"),
        None => format!("{}@{name}", line.task_label),
    };
}

fn notice(missing: String) -> (u64, LogItem) {
    let line = wire::LogLine {
        missing,
        of_removed_tasks: true,
        ..wire::LogLine::default()
    };
    (0, LogItem::Line(UNTRACKED, line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_match_those_of_current_tasks() {
        let node = NodeId::new(Timestamp::ZERO, 1);
        for (task_label, expected) in [
            ("web.1".to_owned(), "web.1@h2"),
            (format!("web.{node}"), "web.h2"),
        ] {
            let mut line = wire::LogLine {
                task_label,
                ..wire::LogLine::default()
            };
            add_node(&mut line, node, "h2");
            assert_eq!(line.task_label, expected);
        }
    }

    #[test]
    fn only_a_range_that_reaches_expired_logs_gets_a_notice() {
        let day = |number: u64| Timestamp::from_ms(number * DAY_MS);
        for (created, since, expected) in [(1, 2, true), (1, 3, false), (5, 2, false), (1, 0, false)] {
            let options = wire::LogOptions {
                since_ns: day(since).as_ms() * 1_000_000,
                ..wire::LogOptions::default()
            };
            let notice = expiry_notice(&[ServiceId::new(day(created), 1)], options, day(10));
            assert_eq!(
                notice.is_some(),
                expected,
                "created on day {created}, since day {since}"
            );
        }
    }
}

//! Service logs. Streams the output of tasks from their nodes and merges it by timestamp.
//!
//! Output that cannot be read, for example from an unreachable node, is reported as a notice within the
//! stream. In follow mode the reader also picks up new tasks, and resumes after the last received line when a
//! node returns.
//!
//! One `ServiceLogReader` serves each request. It groups the tasks by node and start position, and opens one
//! pipe for each group: a dedicated stream from the node's agent. A notice is a `LogLine` with its text in
//! `missing`.

mod saved;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use prost::Message as _;
use shoal_core::ops::access::describe;
use shoal_core::state::{ObjectKey, State};
use shoal_daemon::merge::{Merge, TimedStream};
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::wire::{self, bulk_down, bulk_up};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tonic::{Request, Response, Status};

use super::Api;
use super::control::{ServiceOrTask, service_or_task};
use super::write::split_request;
use crate::dispatcher::Pipe;
use crate::names::{node_name, with_names};
use crate::rpc::{ResponseQueue, ResponseStream, RpcResult};

/// Number and size of the lines buffered for a slow client.
const BUFFERED_LINES_MAX: usize = 256;
const BUFFERED_BYTES_MAX: u32 = 256 * 1024;
/// Maximum number of concurrent log requests.
pub(super) const READERS_MAX: usize = 200;
/// Maximum number of services and tasks that a request may name.
const REFS_MAX: usize = 1_000;
/// Maximum number of tasks to start reading in one poll. The newest tasks are chosen.
const TASKS_MAX: usize = 500;
/// In follow mode, a node that sends no line for this long is assumed to have sent its backlog. The agent's
/// own timeout for its containers is a fraction of this.
const BACKLOG_TIMEOUT: Duration = Duration::from_millis(300);
/// In follow mode, the interval between polls for new tasks and retries of lost nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Handles `ReadServiceLogs`: authorizes and audits the request, and spawns the reader that fills the
/// response stream.
pub(super) async fn read(
    api: &Api,
    request: Request<wire::ReadServiceLogsRequest>,
) -> RpcResult<ResponseStream<wire::LogLine>> {
    let permit = api.limits.log_readers.try_acquire()?;
    let (caller, request) = split_request(request)?;
    let options = request.options.unwrap_or_default();
    let state = api.state();
    let selection = LogSelection::from_request(api, &state, request)?;
    let services = selection.service_keys(&state);
    let objects: Vec<String> = services
        .iter()
        .filter_map(|key| Some(describe(&state.object(key)?)))
        .collect();
    api.authorize(&state, &caller, "service logs", |permissions| {
        services.iter().try_for_each(|key| permissions.check_managed(key))
    })?;
    api.auditor
        .record_access(&caller, "service logs", &objects.join(", "))
        .await;
    let (out, lines) = ResponseQueue::new(BUFFERED_LINES_MAX, BUFFERED_BYTES_MAX, wire::LogLine::encoded_len);
    let reader = ServiceLogReader {
        api: api.clone(),
        has_reported_omission: false,
        selection,
        options,
        merge: Merge::new(options.follow.then_some(BACKLOG_TIMEOUT)),
        streams: BTreeMap::new(),
        read_states: BTreeMap::new(),
        lost_nodes: BTreeSet::new(),
        streams_opened: 0,
        out,
    };
    tokio::spawn(async move {
        reader.run().await;
        drop(permit);
    });
    Ok(Response::new(lines))
}

/// The services and tasks that a request names.
#[derive(Debug, Default)]
struct LogSelection {
    /// All tasks of these services are read, including future ones.
    services: Vec<ServiceId>,
    tasks: Vec<TaskId>,
    /// The services and slots whose saved logs are requested. Empty after the first poll, so that they are requested once.
    saved: Vec<wire::SavedLogSelector>,
}

impl LogSelection {
    fn from_request(api: &Api, state: &State, request: wire::ReadServiceLogsRequest) -> Result<Self, Status> {
        let options = request.options.unwrap_or_default();
        let wants_saved = request.r#ref.is_empty() && saved::is_wanted(options);
        let wants_slots = wants_saved && options.includes_earlier_tasks();
        let mut refs = request.refs;
        if !request.r#ref.is_empty() || refs.is_empty() {
            refs.push(request.r#ref);
        }
        if refs.len() > REFS_MAX {
            let text = format!(
                "too many services or tasks ({}): the limit is {REFS_MAX}",
                refs.len()
            );
            return Err(Status::invalid_argument(text));
        }
        let mut selection = Self::default();
        for name in &refs {
            match service_or_task(state, name)? {
                ServiceOrTask::Service(service) => {
                    selection.services.push(service.id);
                    selection
                        .saved
                        .extend(wants_saved.then(|| wire::SavedLogSelector {
                            service_id: service.id.to_string(),
                            slot: String::new(),
                        }));
                }
                ServiceOrTask::Task(task) if name.contains('.') && wants_slots => {
                    let slot = state.tasks_of_slot(task.plan.service, task.plan.slot);
                    selection.tasks.extend(slot.map(|other| other.id));
                    selection.saved.push(wire::SavedLogSelector {
                        service_id: task.plan.service.to_string(),
                        slot: task.plan.slot.to_string(),
                    });
                }
                // Between two restarts, the newest task of a slot such as `web.2` has no log yet.
                ServiceOrTask::Task(task) if name.contains('.') && !is_readable(api, state, &task) => {
                    let slot = state.tasks_of_slot(task.plan.service, task.plan.slot);
                    let readable = slot.filter(|other| is_readable(api, state, other));
                    selection.tasks.extend(readable.map(|other| other.id).max());
                    selection.tasks.push(task.id);
                }
                ServiceOrTask::Task(task) => selection.tasks.push(task.id),
            }
        }
        Ok(selection)
    }

    /// Returns the named services, and those of the named tasks.
    fn service_keys(&self, state: &State) -> BTreeSet<ObjectKey> {
        let task_services = self
            .tasks
            .iter()
            .filter_map(|id| Some(state.task(*id)?.plan.service));
        self.services
            .iter()
            .copied()
            .chain(task_services)
            .map(ObjectKey::Service)
            .collect()
    }

    /// Returns the selected tasks that may have output, newest first.
    fn tasks(&self, api: &Api, state: &State) -> Vec<Arc<Task>> {
        let service_tasks = self.services.iter().flat_map(|id| state.tasks_of_service(*id));
        let named = self.tasks.iter().filter_map(|id| state.task(*id));
        let all = service_tasks.chain(named);
        let mut tasks: Vec<Arc<Task>> = all
            .filter(|task| is_readable(api, state, task))
            .cloned()
            .collect();
        tasks.sort_by_key(|task| Reverse(task.id));
        tasks.dedup_by_key(|task| task.id);
        tasks
    }
}

/// Returns whether the task's container may have been started. The `Starting` state is not replicated, so it comes
/// from the leader's memory. The output of a task that is not healthy yet is the most useful.
fn is_readable(api: &Api, state: &State, task: &Task) -> bool {
    let is_starting = || {
        let progress = api
            .store
            .leader
            .with_seen(|seen, _| seen.progress(task.id).map(|progress| progress.state));
        progress.flatten() == Some(TaskState::Starting)
    };
    // The containers of a removed node are out of reach for good.
    task.plan.node.is_some_and(|node| state.node(node).is_some()) && (has_started(task) || is_starting())
}

/// Returns whether the stored status shows that the container no longer waits for its start. Until then, the Engine
/// may end a followed log at once.
fn has_started(task: &Task) -> bool {
    task.status.container.is_some() && task.status.state > TaskState::Starting
}

/// The position at which to start reading a task's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ReadStart {
    since_ns: u64,
    /// The number of most recent lines to read, or `None` for all.
    tail: Option<u64>,
}

/// The read state of one task.
#[derive(Debug)]
enum ReadState {
    /// The log has yet to be requested from the node.
    Pending(ReadStart),
    /// The node is streaming the log, or has finished.
    Requested,
}

/// One log stream from a node, which covers several of its tasks.
#[derive(Debug)]
struct NodeLogStream {
    node: NodeId,
    start: ReadStart,
    /// The tasks, each with the timestamp of its newest line, or `None` before the first line.
    tasks: BTreeMap<TaskId, Option<u64>>,
    /// The stream's only task is starting, and has sent nothing. If the stream ends, it was opened too early.
    may_be_early: bool,
}

/// An item of a node's log stream, tagged with the stream's id.
#[derive(Debug)]
enum LogItem {
    Line(u64, wire::LogLine),
    End(u64, Result<(), Status>),
}

/// The task that serves one log request.
struct ServiceLogReader {
    api: Api,
    selection: LogSelection,
    /// Whether the client has been notified that the request leaves out saved logs.
    has_reported_omission: bool,
    options: wire::LogOptions,
    merge: Merge<LogItem>,
    /// The open node streams, by id.
    streams: BTreeMap<u64, NodeLogStream>,
    read_states: BTreeMap<TaskId, ReadState>,
    /// Nodes already reported to the client as lost. A node is removed when it sends a line again.
    lost_nodes: BTreeSet<NodeId>,
    /// The number of streams opened so far, which is also the id of the newest one.
    streams_opened: u64,
    out: ResponseQueue<wire::LogLine>,
}

impl ServiceLogReader {
    async fn run(mut self) {
        let (out, stop) = (self.out.clone(), self.api.stop.clone());
        let result = tokio::select! {
            result = self.stream_lines() => result,
            () = out.closed() => return,
            () = stop.cancelled() => Err(Status::unavailable("this manager is shutting down: try another manager")),
        };
        if let Err(status) = result {
            // The send fails only if the client has disconnected.
            out.send(Err(status)).await.ok();
        }
    }

    /// Sends the merged lines to the client until no more output can arrive.
    async fn stream_lines(&mut self) -> Result<(), Status> {
        let mut poll_timer = interval_at(Instant::now() + POLL_INTERVAL, POLL_INTERVAL);
        poll_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.poll_tasks(self.options.tail).await;
        self.request_remaining_saved_logs();
        let mut has_no_log = self.streams.is_empty() && !self.selection.tasks.is_empty();
        loop {
            let item = tokio::select! {
                Some(item) = self.merge.next() => item,
                _ = poll_timer.tick(), if self.options.follow => {
                    self.check_leadership()?;
                    self.poll_tasks(None).await;
                    if self.is_finished() {
                        return Ok(());
                    }
                    continue;
                }
                else => break,
            };
            match item {
                LogItem::Line(_, line) if line.of_removed_tasks && !self.options.includes_saved_logs() => {
                    self.report_omission().await;
                }
                LogItem::Line(stream_id, line) => {
                    has_no_log &= !line.missing.is_empty();
                    self.send_line(stream_id, line).await;
                }
                LogItem::End(stream_id, result) => {
                    let is_early = self
                        .streams
                        .get(&stream_id)
                        .is_some_and(|stream| stream.may_be_early);
                    self.on_stream_end(stream_id, result).await;
                    // The next poll reads an early task again, even if it has ended by then.
                    if self.options.follow && !is_early && self.is_finished() {
                        return Ok(());
                    }
                }
            }
        }
        if has_no_log {
            let notice = "no logs yet: the selected tasks have no container on a node of the cluster; run `shoal why TASK` for details";
            self.send_notice(notice.to_owned()).await;
        }
        Ok(())
    }

    /// Requests the logs of all pending tasks from their nodes. `tail` applies to tasks that are new to this
    /// reader.
    async fn poll_tasks(&mut self, tail: Option<u64>) {
        let state = self.api.state();
        // A service that keeps crashing would otherwise add entries for as long as it is followed.
        self.read_states.retain(|id, _| state.task(*id).is_some());
        let since_ns = self.options.since_ns;
        let mut pending: BTreeMap<(NodeId, ReadStart), Vec<TaskId>> = BTreeMap::new();
        let mut starting = Vec::new();
        let (mut requested, mut skipped) = (0, 0);
        for task in self.selection.tasks(&self.api, &state) {
            let initial = ReadState::Pending(ReadStart { since_ns, tail });
            let read_state = self.read_states.entry(task.id).or_insert(initial);
            let (Some(node), ReadState::Pending(start)) = (task.plan.node, &*read_state) else {
                continue;
            };
            if requested < TASKS_MAX {
                requested += 1;
                if self.options.follow && !has_started(&task) {
                    starting.push((node, *start, task.id));
                } else {
                    pending.entry((node, *start)).or_default().push(task.id);
                }
            } else {
                skipped += 1;
            }
            *read_state = ReadState::Requested;
        }
        for ((node, start), tasks) in pending {
            self.open_stream(node, start, tasks, false);
        }
        for (node, start, task) in starting {
            self.open_stream(node, start, vec![task], true);
        }
        if skipped > 0 {
            let text = format!(
                "the output of {skipped} older tasks is omitted: at most {TASKS_MAX} tasks are read at \
                 once; specify a task to read its output"
            );
            self.send_notice(text).await;
        }
    }

    /// Requests the saved logs from the nodes whose stream of the first poll does not include them.
    fn request_remaining_saved_logs(&mut self) {
        let selectors = std::mem::take(&mut self.selection.saved);
        if selectors.is_empty() {
            return;
        }
        let with_saved = self.streams.values().filter(|stream| !stream.may_be_early);
        let covered: BTreeSet<NodeId> = with_saved.map(|stream| stream.node).collect();
        for stream in saved::of_other_nodes(&self.api, selectors, self.options, &covered) {
            self.merge.add(stream);
        }
    }

    fn open_stream(&mut self, node: NodeId, start: ReadStart, tasks: Vec<TaskId>, may_be_early: bool) {
        let options = wire::LogOptions {
            since_ns: start.since_ns,
            tail: start.tail,
            ..self.options
        };
        // A node has at most one stream that is not early in the first poll.
        let selectors = self.selection.saved.iter().filter(|_| !may_be_early);
        let logs = wire::ReadLogs {
            saved: selectors.cloned().collect(),
            task_ids: tasks.iter().map(ToString::to_string).collect(),
            options: Some(options),
        };
        self.streams_opened += 1;
        self.merge
            .add(node_log_stream(self.api.clone(), node, logs, self.streams_opened));
        let tasks = tasks.into_iter().map(|task| (task, None)).collect();
        let stream = NodeLogStream {
            node,
            start,
            tasks,
            may_be_early,
        };
        self.streams.insert(self.streams_opened, stream);
    }

    /// Sends a line to the client, and records its timestamp as the task's position for a retry.
    async fn send_line(&mut self, stream_id: u64, line: wire::LogLine) {
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            stream.may_be_early = false;
            if line.missing.is_empty() {
                if let Some(read_to_ns) = line.task_id.parse().ok().and_then(|id| stream.tasks.get_mut(&id)) {
                    *read_to_ns = Some(line.time_ns).max(*read_to_ns);
                }
                self.lost_nodes.remove(&stream.node);
            }
        }
        // `run` detects a disconnected client.
        self.out.send(Ok(line)).await.ok();
    }

    /// Sends the client a message about output that is missing.
    async fn send_notice(&mut self, missing: String) {
        let line = wire::LogLine {
            missing,
            ..wire::LogLine::default()
        };
        self.out.send(Ok(line)).await.ok();
    }

    /// Notifies the client that saved logs are left out, once for all the nodes that have some.
    async fn report_omission(&mut self) {
        if !std::mem::replace(&mut self.has_reported_omission, true) {
            self.out.send(Ok(saved::omission_notice())).await.ok();
        }
    }

    /// Handles the end of a node's stream. If the stream failed, notifies the client and, in follow mode,
    /// schedules a retry from the last line received.
    async fn on_stream_end(&mut self, stream_id: u64, result: Result<(), Status>) {
        let Some(stream) = self.streams.remove(&stream_id) else {
            return;
        };
        let Err(status) = result else {
            if stream.may_be_early {
                let retries = stream.tasks.into_keys();
                self.read_states
                    .extend(retries.map(|task| (task, ReadState::Pending(stream.start))));
            }
            return;
        };
        let state = self.api.state();
        let tasks = match stream.tasks.keys().next() {
            Some(task) if stream.tasks.len() == 1 => format!("task {task}"),
            _ => format!("{} tasks", stream.tasks.len()),
        };
        let incomplete = stream.tasks.values().any(Option::is_some);
        let problem = if incomplete { "is incomplete" } else { "is missing" };
        let node = node_name(&state, stream.node);
        let error = status.message();
        let mut text = with_names(
            &state,
            &format!("the output of {tasks} on node {node} {problem}: {error}"),
        );
        if self.options.follow {
            let retries = stream.tasks.into_iter().map(|(task, read_to_ns)| {
                let start = read_to_ns.map_or(stream.start, |read_to_ns| ReadStart {
                    since_ns: read_to_ns + 1,
                    tail: None,
                });
                (task, ReadState::Pending(start))
            });
            self.read_states.extend(retries);
            // Report a lost node once, not on every retry.
            if !self.lost_nodes.insert(stream.node) {
                return;
            }
            text.push_str("; it resumes when the node responds");
        }
        let notice = wire::LogLine {
            missing: text,
            node_unreachable: true,
            incomplete,
            ..wire::LogLine::default()
        };
        self.out.send(Ok(notice)).await.ok();
    }

    /// Fails if this manager has lost leadership, because agents keep sessions only with the leader. Open
    /// streams of individually named tasks continue without leadership.
    fn check_leadership(&self) -> Result<(), Status> {
        let is_leader = self.api.store.leader.watch_term().borrow().is_some();
        if is_leader || (self.selection.services.is_empty() && !self.streams.is_empty()) {
            return Ok(());
        }
        Err(Status::unavailable("the leader has changed: try again"))
    }

    /// Returns whether a followed log can have no more output. Never true if a service is selected, because it can start
    /// new tasks.
    fn is_finished(&self) -> bool {
        let state = self.api.state();
        let may_have_output = |id: &TaskId| {
            let has_ended = state.task(*id).is_none_or(|task| task.status.state.is_terminal());
            !has_ended && !matches!(self.read_states.get(id), Some(ReadState::Requested))
        };
        self.selection.services.is_empty()
            && self.streams.is_empty()
            && !self.selection.tasks.iter().any(may_have_output)
    }
}

/// Requests logs from a node. Returns a stream of its lines, each with its timestamp, followed by one `End`
/// item with timestamp 0.
fn node_log_stream(api: Api, node: NodeId, logs: wire::ReadLogs, stream_id: u64) -> TimedStream<LogItem> {
    let opening = async move {
        let pipe = Pipe::open(&api.dispatcher, node, bulk_down::Message::Logs(logs)).await;
        pipe_items(&api, node, pipe, stream_id)
    };
    opening.flatten_stream().boxed()
}

/// Returns the items of a node's pipe, or only `End` if the pipe was not opened.
fn pipe_items(api: &Api, node: NodeId, pipe: Result<Pipe, Status>, stream_id: u64) -> TimedStream<LogItem> {
    let pipe = match pipe {
        Ok(pipe) => pipe,
        Err(status) => return stream::once(ready((0, LogItem::End(stream_id, Err(status))))).boxed(),
    };
    let name = node_name(&api.state(), node);
    let add_node = move |(time_ns, mut item): (u64, LogItem)| {
        if let LogItem::Line(_, line) = &mut item
            && line.of_removed_tasks
        {
            saved::add_node(line, node, &name);
        }
        (time_ns, item)
    };
    let items = stream::unfold(Some(pipe), move |pipe| next_item(pipe, stream_id));
    items.map(add_node).boxed()
}

/// Reads the next item and its timestamp, as a step of `stream::unfold`. The pipe is `None` after `End`.
async fn next_item(pipe: Option<Pipe>, stream_id: u64) -> Option<((u64, LogItem), Option<Pipe>)> {
    let mut pipe = pipe?;
    let end = match pipe.recv().await {
        Ok(Some(bulk_up::Message::Log(line))) => {
            return Some(((line.time_ns, LogItem::Line(stream_id, line)), Some(pipe)));
        }
        Ok(Some(_)) => Err(Status::internal("its agent sent an unexpected response")),
        Ok(None) => Ok(()),
        Err(status) => Err(status),
    };
    Some(((0, LogItem::End(stream_id, end)), None))
}

#[cfg(test)]
mod tests {
    use shoal_proto::time::Timestamp;

    use super::*;
    use crate::tests::fixture::TestManager;

    #[tokio::test]
    async fn poll_drops_the_read_state_of_deleted_tasks() {
        let fixture = TestManager::init().await;
        let api = fixture.manager.api.clone();
        let deleted = TaskId::new(Timestamp::ZERO, 1);
        let mut reader = ServiceLogReader {
            api,
            selection: LogSelection::default(),
            has_reported_omission: false,
            options: wire::LogOptions::default(),
            merge: Merge::new(None),
            streams: BTreeMap::new(),
            read_states: BTreeMap::from([(deleted, ReadState::Requested)]),
            lost_nodes: BTreeSet::new(),
            streams_opened: 0,
            out: ResponseQueue::new(1, 1, |_: &wire::LogLine| 0).0,
        };
        reader.poll_tasks(None).await;
        assert!(reader.read_states.is_empty());
        fixture.manager.stop().await;
    }
}

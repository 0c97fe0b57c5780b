//! Service logs. Streams the output of tasks from their nodes and merges it by timestamp.
//!
//! Output that cannot be read, for example from an unreachable node, is reported as a notice within the
//! stream. In follow mode the reader also picks up new tasks, and resumes after the last received line when a
//! node returns.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use shoal_core::state::State;
use shoal_daemon::merge::{Merge, Timed};
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::task::{Task, TaskState};
use shoal_proto::wire::{self, bulk_down, bulk_up};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::Api;
use super::control::{Answers, Runs, service_or_task};
use super::dispatcher::Pipe;

/// Number of lines buffered for a slow client.
const WAITING_MAX: usize = 256;
/// Maximum number of concurrent log requests.
pub(super) const READERS_MAX: usize = 200;
/// Maximum number of services and tasks that a request may name.
const REFS_MAX: usize = 1_000;
/// Maximum number of tasks to start reading in one poll. The newest tasks are chosen.
const TASKS_MAX: usize = 500;
/// In follow mode, a node that sends no line for this long is assumed to have sent its backlog. The agent's
/// own timeout for its containers is a fraction of this.
const PATIENCE: Duration = Duration::from_millis(300);
/// In follow mode, the interval between polls for new tasks and retries of lost nodes.
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(super) async fn read(
    api: &Api,
    request: Request<wire::ReadServiceLogsRequest>,
) -> Result<Response<Answers<wire::LogLine>>, Status> {
    let place = super::one_of(&api.inner.readers, "calls for output", READERS_MAX)?;
    let asked = request.into_inner();
    let options = asked.options.unwrap_or_default();
    let wanted = Wanted::read(&api.inner.machine.state(), asked)?;
    let (out, lines) = mpsc::channel(WAITING_MAX);
    let reader = Reader {
        api: api.clone(),
        wanted,
        options,
        merge: Merge::new(options.follow.then_some(PATIENCE)),
        parts: BTreeMap::new(),
        stands: BTreeMap::new(),
        lost: BTreeSet::new(),
        opened: 0,
        out,
    };
    tokio::spawn(async move {
        reader.run().await;
        drop(place);
    });
    Ok(Response::new(Box::pin(ReceiverStream::new(lines))))
}

/// The services and tasks that a request names.
#[derive(Debug, Default)]
struct Wanted {
    /// All tasks of these services are read, including future ones.
    services: Vec<ServiceId>,
    tasks: Vec<TaskId>,
}

impl Wanted {
    fn read(state: &State, asked: wire::ReadServiceLogsRequest) -> Result<Self, Status> {
        let mut refs = asked.refs;
        if !asked.r#ref.is_empty() || refs.is_empty() {
            refs.push(asked.r#ref);
        }
        if refs.len() > REFS_MAX {
            let text = format!("{} things are named: at most {REFS_MAX} are taken", refs.len());
            return Err(Status::invalid_argument(text));
        }
        let mut wanted = Self::default();
        for name in &refs {
            match service_or_task(state, name)? {
                Runs::Service(service) => wanted.services.push(service.id),
                Runs::Task(task) => wanted.tasks.push(task.id),
            }
        }
        Ok(wanted)
    }

    /// Returns the selected tasks that may have output, newest first.
    fn tasks(&self, api: &Api, state: &State) -> Vec<Arc<Task>> {
        let of_services = self.services.iter().flat_map(|id| state.tasks_of_service(*id));
        let named = self.tasks.iter().filter_map(|id| state.task(*id));
        let all = of_services.chain(named);
        let mut found: Vec<Arc<Task>> = all.filter(|task| has_container(api, task)).cloned().collect();
        found.sort_by_key(|task| Reverse(task.id));
        found.dedup_by_key(|task| task.id);
        found
    }
}

/// Returns whether the task has or had a container. The `Starting` state is not replicated, so it comes from
/// the leader's memory. The output of a task that is not healthy yet is the most useful.
fn has_container(api: &Api, task: &Task) -> bool {
    let begins = || {
        let heard = api
            .inner
            .leader
            .hear(|seen, _| seen.progress(task.id).map(|heard| heard.state));
        heard.flatten() == Some(TaskState::Starting)
    };
    task.plan.node.is_some() && (task.status.container.is_some() || begins())
}

/// The position at which to start reading a task's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Begin {
    since_ns: u64,
    tail: Option<u64>,
}

/// The read state of one task.
#[derive(Debug)]
enum Stand {
    /// The log has yet to be requested from the node.
    Due(Begin),
    /// The node is streaming the log, or has finished.
    Asked,
}

/// One log stream from a node, which covers several of its tasks.
#[derive(Debug)]
struct Part {
    node: NodeId,
    begin: Begin,
    /// The tasks, each with the timestamp of its newest line, or `None` before the first line.
    tasks: BTreeMap<TaskId, Option<u64>>,
}

/// An item of a node's log stream, tagged with the stream's number.
#[derive(Debug)]
enum Heard {
    Line(u64, wire::LogLine),
    End(u64, Result<(), Status>),
}

struct Reader {
    api: Api,
    wanted: Wanted,
    options: wire::LogOptions,
    merge: Merge<Heard>,
    parts: BTreeMap<u64, Part>,
    stands: BTreeMap<TaskId, Stand>,
    /// Nodes already reported to the client as lost. A node is removed when it sends a line again.
    lost: BTreeSet<NodeId>,
    opened: u64,
    out: mpsc::Sender<Result<wire::LogLine, Status>>,
}

impl Reader {
    async fn run(mut self) {
        let (out, stop) = (self.out.clone(), self.api.inner.stop.clone());
        let ended = tokio::select! {
            ended = self.pass_on() => ended,
            () = out.closed() => return,
            () = stop.cancelled() => Err(Status::unavailable("this manager stops: ask another")),
        };
        if let Err(status) = ended {
            // The send fails only if the client has disconnected.
            out.send(Err(status)).await.ok();
        }
    }

    async fn pass_on(&mut self) -> Result<(), Status> {
        let mut looks = interval_at(Instant::now() + LOOK_EVERY, LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.look(self.options.tail).await;
        if self.parts.is_empty() && !self.options.follow && !self.wanted.tasks.is_empty() {
            let nothing =
                "nothing was written yet: what was named has no container; `shoal why TASK` says why";
            self.say(nothing.to_owned()).await;
        }
        loop {
            let heard = tokio::select! {
                Some(heard) = self.merge.next() => heard,
                _ = looks.tick(), if self.options.follow => {
                    self.check_leadership()?;
                    self.look(None).await;
                    if self.is_over() {
                        return Ok(());
                    }
                    continue;
                }
                else => return Ok(()),
            };
            match heard {
                Heard::Line(part, line) => self.tell(part, line).await,
                Heard::End(part, end) => {
                    self.end(part, end).await;
                    if self.is_over() {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Requests the logs of all pending tasks from their nodes. `tail` applies to tasks that are new to this
    /// reader.
    async fn look(&mut self, tail: Option<u64>) {
        let state = self.api.inner.machine.state();
        let since_ns = self.options.since_ns;
        let mut due: BTreeMap<(NodeId, Begin), Vec<TaskId>> = BTreeMap::new();
        let (mut asked, mut left_out) = (0, 0);
        for task in self.wanted.tasks(&self.api, &state) {
            let fresh = Stand::Due(Begin { since_ns, tail });
            let stand = self.stands.entry(task.id).or_insert(fresh);
            let (Some(node), Stand::Due(begin)) = (task.plan.node, &*stand) else {
                continue;
            };
            if asked < TASKS_MAX {
                asked += 1;
                due.entry((node, *begin)).or_default().push(task.id);
            } else {
                left_out += 1;
            }
            *stand = Stand::Asked;
        }
        for ((node, begin), tasks) in due {
            self.ask(node, begin, tasks);
        }
        if left_out > 0 {
            let text = format!(
                "the output of {left_out} older tasks is left out: {TASKS_MAX} are read at once; name a task to read it"
            );
            self.say(text).await;
        }
    }

    fn ask(&mut self, node: NodeId, begin: Begin, tasks: Vec<TaskId>) {
        let options = wire::LogOptions {
            since_ns: begin.since_ns,
            tail: begin.tail,
            ..self.options
        };
        let logs = wire::ReadLogs {
            task_ids: tasks.iter().map(ToString::to_string).collect(),
            options: Some(options),
        };
        self.opened += 1;
        self.merge.add(told(self.api.clone(), node, logs, self.opened));
        let tasks = tasks.into_iter().map(|task| (task, None)).collect();
        let part = Part { node, begin, tasks };
        self.parts.insert(self.opened, part);
    }

    async fn tell(&mut self, number: u64, line: wire::LogLine) {
        if let Some(part) = self.parts.get_mut(&number)
            && line.missing.is_empty()
        {
            if let Some(read_to_ns) = line.task_id.parse().ok().and_then(|id| part.tasks.get_mut(&id)) {
                *read_to_ns = Some(line.time_ns).max(*read_to_ns);
            }
            self.lost.remove(&part.node);
        }
        // `run` detects a disconnected client.
        self.out.send(Ok(line)).await.ok();
    }

    async fn say(&mut self, missing: String) {
        let line = wire::LogLine {
            missing,
            ..wire::LogLine::default()
        };
        self.out.send(Ok(line)).await.ok();
    }

    /// Handles the end of a node's stream. If the stream failed, notifies the client and, in follow mode,
    /// schedules a retry from the last line received.
    async fn end(&mut self, number: u64, end: Result<(), Status>) {
        let (Some(part), Err(status)) = (self.parts.remove(&number), end) else {
            return;
        };
        let state = self.api.inner.machine.state();
        let name = state
            .node(part.node)
            .map_or_else(|| part.node.to_string(), |node| node.name().into_owned());
        let tasks = match part.tasks.keys().next() {
            Some(one) if part.tasks.len() == 1 => format!("task {one}"),
            _ => format!("{} tasks", part.tasks.len()),
        };
        let how = if part.tasks.values().all(Option::is_none) {
            "is missing"
        } else {
            "ends early"
        };
        let mut text = format!("the output of {tasks} on node {name} {how}: {}", status.message());
        if self.options.follow {
            let again = part.tasks.into_iter().map(|(task, read_to_ns)| {
                let begin = read_to_ns.map_or(part.begin, |read_to_ns| Begin {
                    since_ns: read_to_ns + 1,
                    tail: None,
                });
                (task, Stand::Due(begin))
            });
            self.stands.extend(again);
            if !self.lost.insert(part.node) {
                return;
            }
            text.push_str("; it goes on when the node answers");
        }
        self.say(text).await;
    }

    /// Fails if this manager has lost leadership, because agents keep sessions only with the leader. Open
    /// streams of individually named tasks continue without leadership.
    fn check_leadership(&self) -> Result<(), Status> {
        let leads = self.api.inner.leader.leads().borrow().is_some();
        if leads || (self.wanted.services.is_empty() && !self.parts.is_empty()) {
            return Ok(());
        }
        Err(Status::unavailable("another manager leads now: ask again"))
    }

    /// Returns whether no more output can arrive. Never true if a service is selected, because it can start
    /// new tasks.
    fn is_over(&self) -> bool {
        let state = self.api.inner.machine.state();
        let may_tell = |id: &TaskId| {
            let has_ended = state.task(*id).is_none_or(|task| task.status.state.is_terminal());
            !has_ended && !matches!(self.stands.get(id), Some(Stand::Asked))
        };
        self.wanted.services.is_empty() && self.parts.is_empty() && !self.wanted.tasks.iter().any(may_tell)
    }
}

/// Requests logs from a node. Returns a stream of its lines, followed by one `End` item.
fn told(api: Api, node: NodeId, logs: wire::ReadLogs, part: u64) -> Timed<Heard> {
    let asked = async move {
        match Pipe::open(&api, node, bulk_down::Message::Logs(logs)).await {
            Ok(pipe) => stream::unfold(Some(pipe), move |pipe| next(pipe, part)).boxed(),
            Err(status) => stream::once(ready((0, Heard::End(part, Err(status))))).boxed(),
        }
    };
    asked.flatten_stream().boxed()
}

async fn next(pipe: Option<Pipe>, part: u64) -> Option<((u64, Heard), Option<Pipe>)> {
    let mut pipe = pipe?;
    let end = match pipe.hear().await {
        Ok(Some(bulk_up::Message::Log(line))) => {
            return Some(((line.time_ns, Heard::Line(part, line)), Some(pipe)));
        }
        Ok(Some(_)) => Err(Status::internal("its agent answers something else")),
        Ok(None) => Ok(()),
        Err(status) => Err(status),
    };
    Some(((0, Heard::End(part, end)), None))
}

//! Simulated agents of `World`, the in-memory test cluster. They run no containers: each call of
//! `World::work` reports the next state of every assigned task, unless a test injects a failure.

use std::collections::{BTreeMap, BTreeSet};

use shoal_core::state::{Change, Transaction};
use shoal_proto::id::{NodeId, SessionId, TaskId};
use shoal_proto::object::node::NodeState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Fault, Task, TaskState, TaskStatus};
use shoal_proto::time::Timestamp;

use super::World;

/// The simulated behavior of an image's containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ImageBehavior {
    /// The image cannot be pulled.
    PullFails,
    /// The Engine creates the container, but cannot start it.
    StartFails,
    /// The container fails as soon as it starts.
    Crash,
    /// The container fails as soon as it starts, and before it has changed any data.
    CrashWithoutWrites,
    /// The container stops serving within its trial, and fails after this many milliseconds.
    BreaksInTrial(u64),
    /// The container fails after this many milliseconds.
    FailAfter(u64),
    /// The container exits 0 after this many milliseconds.
    CompleteAfter(u64),
    /// The pull never finishes.
    SlowPull,
    /// The container starts, and never becomes ready.
    NeverReady,
    /// The container listens on no port.
    Worker,
    /// The image has a `VOLUME`.
    HasVolume,
    /// The container writes to its image's `VOLUME` as soon as it runs.
    WritesVolume,
    /// The container writes to its image's `VOLUME` only when it stops.
    WritesAtStop,
    /// The container ignores requests to stop.
    NeverStops,
}

/// The simulated agent of one node.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) id: NodeId,
    pub(crate) session: SessionId,
    /// The number of the agent's session, which increases at each reconnect.
    pub(crate) epoch: u64,
    /// Whether the agent can reach the managers.
    pub(crate) alive: bool,
    /// The log index at which the agent's acknowledgements are frozen. `None` while it keeps up.
    pub(crate) lags_since: Option<u64>,
    /// The tasks with a running container.
    pub(crate) containers: BTreeSet<TaskId>,
    /// The exit times of containers that run for a fixed duration.
    exit_times: BTreeMap<TaskId, Timestamp>,
}

impl Agent {
    pub(crate) fn new(id: NodeId, session: SessionId) -> Self {
        Self {
            id,
            session,
            epoch: 1,
            alive: true,
            lags_since: None,
            containers: BTreeSet::new(),
            exit_times: BTreeMap::new(),
        }
    }

    /// Returns the time at which the next container exits by itself, if the agent is connected.
    pub(crate) fn wakes_at(&self, now: Timestamp) -> Option<Timestamp> {
        let next = self
            .exit_times
            .iter()
            .filter(|(task, _)| self.containers.contains(task))
            .map(|(_, at)| *at);
        next.filter(|at| *at > now).min().filter(|_| self.alive)
    }
}

impl World {
    /// Sends a heartbeat from each connected agent, with the log index that it acknowledges.
    pub(crate) fn heartbeats(&mut self) {
        for agent in self.agents.values().filter(|agent| agent.alive) {
            let index = agent.lags_since.unwrap_or(self.state.index());
            let _ = self.seen.heartbeat(agent.id, agent.session, index, self.now);
        }
    }

    /// Advances each task of each live agent by one state. Returns whether any status was reported.
    pub(crate) fn work(&mut self) -> bool {
        let mut reports = Vec::new();
        let ids: Vec<NodeId> = self.agents.keys().copied().collect();
        for id in ids {
            if self.agents[&id].alive {
                self.work_on(id, &mut reports);
            }
        }
        let has_reports = !reports.is_empty();
        self.apply(reports);
        has_reports
    }

    fn work_on(&mut self, id: NodeId, reports: &mut Vec<Transaction>) {
        let tasks: Vec<Task> = self
            .state
            .tasks_on_node(id)
            .map(|task| Task::clone(task))
            .collect();
        for task in tasks {
            let Some(status) = self.next_status(id, &task) else {
                continue;
            };
            let status = TaskStatus {
                image_id: self.image_id_of(&task),
                ..self.with_mounts(&task, status)
            };
            let agent = self.agents.get_mut(&id).expect("an agent");
            if status.state == TaskState::Running {
                agent.containers.insert(task.id);
            } else if status.state.is_terminal() {
                agent.containers.remove(&task.id);
            }
            reports.push(report(id, agent.epoch, task.id, status));
        }
    }

    /// Returns the status that the agent reports next for a task, or `None` if there is no change.
    fn next_status(&mut self, id: NodeId, task: &Task) -> Option<TaskStatus> {
        if task.status.state.is_terminal() {
            return None;
        }
        let behavior = self.behavior_of(task);
        let has_container = self.agents[&id].containers.contains(&task.id);
        // The desired states after `Complete` ask for the task to stop.
        if task.plan.desired > DesiredState::Complete {
            let ignores_stop = has_container && behavior == Some(ImageBehavior::NeverStops);
            return (!ignores_stop).then(|| self.terminal_status(TaskState::Shutdown, Fault::None, None, ""));
        }
        if has_container {
            return self.next_status_with_container(id, task, behavior);
        }
        if task.status.state < TaskState::Ready {
            return match behavior {
                Some(ImageBehavior::SlowPull) => None,
                Some(ImageBehavior::PullFails) => {
                    Some(self.terminal_status(TaskState::Rejected, Fault::Own, None, "no such image"))
                }
                _ => Some(self.status(TaskState::Ready)),
            };
        }
        // The task is prepared. It starts once the manager allows it, and the task whose reservation it
        // inherits has stopped.
        let running_predecessor = task
            .plan
            .inherits_from
            .filter(|old| self.agents[&id].containers.contains(old));
        if task.plan.desired == DesiredState::Ready || running_predecessor.is_some() {
            return None;
        }
        if behavior == Some(ImageBehavior::StartFails) {
            return Some(self.terminal_status(TaskState::Failed, Fault::Own, None, "port is taken"));
        }
        if let Some(crash @ (ImageBehavior::Crash | ImageBehavior::CrashWithoutWrites)) = behavior {
            return Some(TaskStatus {
                left_data_unchanged: crash == ImageBehavior::CrashWithoutWrites && task.plan.trial_ms > 0,
                ..self.terminal_status(TaskState::Failed, Fault::Own, Some(1), "")
            });
        }
        (behavior != Some(ImageBehavior::NeverReady)).then(|| self.running_status(task, behavior))
    }

    fn running_status(&self, task: &Task, behavior: Option<ImageBehavior>) -> TaskStatus {
        let template = self.state.template_of(task);
        let ports = (behavior != Some(ImageBehavior::Worker)).then_some(80);
        TaskStatus {
            healthy: template.and_then(|template| template.container.health.as_ref().map(|_| true)),
            listening: Some(Vec::from_iter(ports)),
            is_unconfirmed: matches!(behavior, Some(ImageBehavior::BreaksInTrial(_)))
                && task.plan.trial_ms > 0,
            ..self.status(TaskState::Running)
        }
    }

    /// Returns the next status of a task whose container runs. Records the exit time if its image runs for a
    /// fixed duration.
    fn next_status_with_container(
        &mut self,
        id: NodeId,
        task: &Task,
        behavior: Option<ImageBehavior>,
    ) -> Option<TaskStatus> {
        if task.status.state < TaskState::Running {
            return Some(self.running_status(task, behavior));
        }
        let (after_ms, state, code) = match behavior? {
            ImageBehavior::FailAfter(ms) | ImageBehavior::BreaksInTrial(ms) => (ms, TaskState::Failed, 1),
            ImageBehavior::CompleteAfter(ms) => (ms, TaskState::Complete, 0),
            _ => return None,
        };
        let since = task.status.running_since.unwrap_or(task.status.since);
        let end = since + after_ms;
        self.agents
            .get_mut(&id)
            .expect("an agent")
            .exit_times
            .insert(task.id, end);
        (end <= self.now).then(|| TaskStatus {
            is_unconfirmed: task.status.is_unconfirmed,
            ..self.terminal_status(state, Fault::Own, Some(code), "")
        })
    }

    pub(super) fn behavior_of(&self, task: &Task) -> Option<ImageBehavior> {
        let template = self.state.template_of(task)?;
        let image_id = self.image_id_of(task);
        if image_id.is_none() && task.plan.image_pin.is_some() {
            return Some(ImageBehavior::PullFails);
        }
        self.image_behaviors
            .get(image_id.as_ref().unwrap_or(&template.container.image))
            .copied()
    }

    /// Returns the ID of a task's image, if a script has built it and the task may run it.
    fn image_id_of(&self, task: &Task) -> Option<String> {
        let pin = task.plan.image_pin.as_deref();
        let tag = &self.state.template_of(task)?.container.image;
        let tag = pin.is_none_or(|pin| !pin.is_required).then_some(tag);
        let mut names = pin.into_iter().flat_map(|pin| &pin.ids).chain(tag);
        let local = names.find_map(|name| self.local_images.get(name));
        task.status.image_id.as_ref().or(local).cloned()
    }

    fn status(&self, state: TaskState) -> TaskStatus {
        TaskStatus {
            state,
            since: self.now,
            ..TaskStatus::default()
        }
    }

    pub(super) fn terminal_status(
        &self,
        state: TaskState,
        fault: Fault,
        exit_code: Option<i64>,
        message: &str,
    ) -> TaskStatus {
        TaskStatus {
            fault,
            exit_code,
            message: message.to_owned(),
            ..self.status(state)
        }
    }

    /// Ends a running task with a status report from its agent.
    pub(crate) fn end_task(&mut self, task: &Task, state: TaskState, fault: Fault, reason: Option<Reason>) {
        let node = task.plan.node.expect("a task with a node");
        let agent = self.agents.get_mut(&node).expect("an agent");
        agent.containers.remove(&task.id);
        let epoch = agent.epoch;
        let code = match state {
            TaskState::Complete => Some(0),
            TaskState::Failed if reason.is_none() => Some(1),
            _ => None,
        };
        let status = TaskStatus {
            reason: reason.map(Box::new),
            ..self.terminal_status(state, fault, code, "")
        };
        self.apply(vec![report(node, epoch, task.id, status)]);
    }

    /// Disconnects a node. Its containers keep running.
    pub(crate) fn disconnect(&mut self, name: &str) {
        let id = self.node_named(name).id;
        self.agents.get_mut(&id).expect("an agent").alive = false;
    }

    /// Reconnects a node with a new epoch. After a reboot, its containers are reported as failed.
    pub(crate) fn reconnect(&mut self, name: &str, rebooted: Rebooted) {
        let node = self.node_named(name);
        let epoch = node.status.epoch + 1;
        let session = self.ids.session(self.now);
        let agent = self.agents.get_mut(&node.id).expect("an agent");
        agent.alive = true;
        agent.epoch = epoch;
        agent.session = session;
        let lost = match rebooted {
            Rebooted::Yes => std::mem::take(&mut agent.containers),
            Rebooted::No => BTreeSet::new(),
        };
        self.seen.session_opened(node.id, session, epoch, self.now);
        let mut status = node.status.clone();
        (status.state, status.reason) = (NodeState::Ready, None);
        status.epoch = epoch;
        status.since = self.now;
        let mut transaction = Transaction::new();
        transaction.change(Change::NodeStatus {
            node: node.id,
            status: Box::new(status),
        });
        self.apply(vec![transaction]);
        for task in lost {
            if let Some(task) = self.state.task(task).map(|task| Task::clone(task)) {
                self.end_task(&task, TaskState::Failed, Fault::None, Some(Reason::HostRebooted));
            }
        }
    }
}

/// Whether a reconnecting host has rebooted and lost its containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rebooted {
    Yes,
    No,
}

fn report(node: NodeId, epoch: u64, task: TaskId, mut status: TaskStatus) -> Transaction {
    status.epoch = epoch;
    let mut transaction = Transaction::new();
    transaction.change(Change::TaskStatus {
        task,
        node,
        status: Box::new(status),
    });
    transaction
}

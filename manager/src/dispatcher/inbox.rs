//! Handles the messages that an agent sends in its session with the leader.
//!
//! - Task status reports update `Seen`, the leader's in-memory record of sessions and task progress. Those
//!   with a lasting state, such as `Running`, are also queued for the Raft log.
//! - A list of unknown tasks names containers that the node has but was not assigned. The response is a
//!   verdict for each task: keep or remove its container.
//! - An engine report states whether the node's Docker Engine responds.
//! - A description has the host's properties, such as its hostname and resources.
//! - An ingress report has the status of the node's proxy.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_core::dispatcher::unknown_containers::{AppliedVersion, ContainerDecision, decide, is_stray};
use shoal_core::seen::{EngineHealth, TaskProgress};
use shoal_core::state::{Change, State, Transaction, is_status_change};
use shoal_proto::id::{NodeId, SessionId, TaskId};
use shoal_proto::level;
use shoal_proto::limits::{KEY_BYTES_MAX, LIST_ENTRIES_MAX};
use shoal_proto::object::Actor;
use shoal_proto::object::node::{HOST_SHUTDOWN, Node, NodeDescription, NodeStatus};
use shoal_proto::object::task::TaskStatus;
use shoal_proto::wire::{self, InvalidField, session_up::Message};
use tonic::{Code, Status};

use super::Dispatcher;
use super::handshake::parse_reports;
use super::reports::QueuedReport;
use crate::rpc::parse_field;
use crate::state_machine::new_cause;

/// The receiving side of one session.
pub(super) struct Inbox {
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) node: NodeId,
    pub(super) session: SessionId,
    /// The node's session epoch, which counts its sessions. It is stored with every status that this session
    /// writes.
    pub(super) epoch: u64,
    /// The highest assignment version that the agent had applied when it connected.
    pub(super) applied_version: AppliedVersion,
    /// The latest node description from the agent.
    pub(super) description: NodeDescription,
    /// The latest status of each unfinished task, if the cluster's level could not represent all of it.
    pub(super) abridged: BTreeMap<TaskId, TaskStatus>,
}

impl Inbox {
    /// Handles one message. Returns keep-or-remove verdicts if the message lists unknown tasks.
    pub(super) async fn handle_message(
        &mut self,
        message: Option<Message>,
    ) -> Result<Option<wire::Verdicts>, Status> {
        match message {
            Some(Message::Reports(list)) => {
                for (task, status) in parse_reports(list).map_err(|error| error.within("reports"))? {
                    if let Some(report) = self.record_progress(task, status) {
                        self.dispatcher.reports.push(report).await?;
                    }
                }
                Ok(None)
            }
            Some(Message::Unknown(list)) => self.handle_unknown(&list).map(Some),
            Some(Message::Engine(engine_report)) => {
                self.handle_engine_report(&engine_report);
                Ok(None)
            }
            Some(Message::Description(description)) => {
                self.description =
                    NodeDescription::try_from(description).map_err(|error| error.within("description"))?;
                self.store_description().await?;
                Ok(None)
            }
            Some(Message::Ingress(report)) => {
                let state = self.dispatcher.store.state();
                self.dispatcher
                    .ingress
                    .record(&state, self.node, self.session, report.try_into()?);
                Ok(None)
            }
            Some(Message::Hello(_)) => Err(Status::invalid_argument(
                "unexpected hello message: the session has already started",
            )),
            None => Err(Status::invalid_argument(
                "the message is empty or requires a newer manager",
            )),
        }
    }

    /// Handles the full task report of a hello. Returns verdicts for the tasks that the agent must remove, if
    /// any.
    ///
    /// Writes only the statuses that differ from the stored ones, or else a failover would rewrite every task.
    /// Only a full report allows this comparison: a later one may follow a report that is still queued.
    pub(super) async fn handle_full_report(
        &mut self,
        report: Vec<(TaskId, TaskStatus)>,
    ) -> Result<Option<wire::Verdicts>, Status> {
        let ids: Vec<TaskId> = report.iter().map(|(task, _)| *task).collect();
        let dispatcher = Arc::clone(&self.dispatcher);
        let is_change = |report: &QueuedReport| {
            let state = dispatcher.store.state();
            let stored = state.task(report.task);
            stored.is_some_and(|stored| is_status_change(stored, &report.status))
        };
        for (task, status) in report {
            if let Some(report) = self.record_progress(task, status).filter(is_change) {
                self.dispatcher.reports.push(report).await?;
            }
        }
        let state = self.dispatcher.store.state();
        let decisions = decide(&state, self.node, self.applied_version, &ids);
        let removed: Vec<_> = decisions
            .into_iter()
            .filter(|(_, decision)| *decision == ContainerDecision::Remove)
            .collect();
        Ok((!removed.is_empty()).then(|| verdicts(&removed)))
    }

    /// Records a task's status in `Seen`, and returns the report for the Raft log if its state is replicated.
    fn record_progress(&mut self, task: TaskId, status: TaskStatus) -> Option<QueuedReport> {
        self.abridged.remove(&task);
        // A node may report only on its own tasks. Other reports are ignored here, though the task may still
        // get a verdict.
        if self.dispatcher.store.state().task(task)?.plan.node != Some(self.node) {
            return None;
        }
        let recorded = self.dispatcher.store.leader.with_seen(|seen, now| {
            let progress = TaskProgress {
                node: self.node,
                state: status.state,
                message: status.message.clone(),
                since: now,
                changed_at: now,
            };
            // This fails for a session that has been replaced and is about to end, and the report is then
            // dropped.
            seen.set_progress(task, self.session, progress).map(|()| now)
        });
        let now = recorded?.ok()?;
        if !status.state.is_replicated() {
            return None;
        }
        // The manager sets the time and the epoch. The agent's values come from another clock, and possibly
        // another session.
        let status = TaskStatus {
            since: now,
            epoch: self.epoch,
            version: 0,
            running_since: None,
            ..status
        };
        let stored = status.clone().for_level(self.dispatcher.store.state().level());
        if stored != status && !status.state.is_terminal() {
            self.abridged.insert(task, status);
        }
        Some(QueuedReport {
            node: self.node,
            task,
            status: stored,
        })
    }

    /// Stores the abridged statuses in full once the cluster's upgrade is finished.
    pub(super) async fn store_abridged(&mut self) -> Result<(), Status> {
        if self.dispatcher.store.state().level() < level::CURRENT {
            return Ok(());
        }
        for (task, status) in std::mem::take(&mut self.abridged) {
            let node = self.node;
            self.dispatcher
                .reports
                .push(QueuedReport { node, task, status })
                .await?;
        }
        Ok(())
    }

    /// Validates a list of tasks that have a container on the node but no assignment, and returns their
    /// verdicts.
    fn handle_unknown(&self, list: &wire::UnknownTasks) -> Result<wire::Verdicts, Status> {
        let ids = &list.task_ids;
        if ids.len() > LIST_ENTRIES_MAX {
            let reason = format!(
                "too many unknown tasks ({}): the limit is {LIST_ENTRIES_MAX} per message",
                ids.len()
            );
            return Err(InvalidField::new("unknown.task_ids", reason).into());
        }
        let with_container_name = |id: &String| {
            let task = parse_field("unknown.task_ids", id)?;
            let name = list.container_names.get(id).unwrap_or(id);
            Ok((task, name.escape_debug().take(KEY_BYTES_MAX).collect()))
        };
        let unknown_tasks: Result<BTreeMap<TaskId, String>, InvalidField> =
            ids.iter().map(with_container_name).collect();
        let state = self.dispatcher.store.state();
        Ok(self.decide_unknown_tasks(&state, &unknown_tasks?))
    }

    /// Decides which unknown tasks the agent keeps or removes, and updates the node's strays: the tasks that
    /// were lost from the state in a recovery. `unknown_tasks` maps each task to its container's name.
    fn decide_unknown_tasks(
        &self,
        state: &State,
        unknown_tasks: &BTreeMap<TaskId, String>,
    ) -> wire::Verdicts {
        // An agent reports each unknown task only once per session, so add to the strays that are already
        // known.
        let mut strays = self.dispatcher.sessions.strays(self.node);
        strays.extend(unknown_tasks.clone());
        let strays = strays
            .into_iter()
            .filter(|(id, _)| is_stray(state, *id))
            .take(LIST_ENTRIES_MAX)
            .collect();
        self.dispatcher
            .sessions
            .set_strays(self.node, self.session, strays);
        let ids: Vec<TaskId> = unknown_tasks.keys().copied().collect();
        verdicts(&decide(state, self.node, self.applied_version, &ids))
    }

    /// Returns new verdicts for the node's stray tasks after an operator has purged them, or one was placed.
    pub(super) fn verdicts_for_former_strays(&self, state: &State) -> Option<wire::Verdicts> {
        // Only a recovered cluster has strays.
        state.cluster()?.recovery?;
        let strays = self.dispatcher.sessions.strays(self.node);
        strays
            .keys()
            .any(|id| !is_stray(state, *id))
            .then(|| self.decide_unknown_tasks(state, &strays))
    }

    /// Records in `Seen` whether the node's Docker Engine responds, or that its host or its agent is stopping.
    fn handle_engine_report(&self, engine_report: &wire::EngineReport) {
        let engine_state = if engine_report.answering {
            EngineHealth::Responsive
        } else {
            EngineHealth::Unresponsive
        };
        let leader = &self.dispatcher.store.leader;
        let recorded = if engine_report.host_shutdown {
            tracing::info!(node = self.description.hostname, "{HOST_SHUTDOWN}");
            leader.with_seen(|seen, _| seen.host_shutdown(self.node, self.session))
        } else if engine_report.agent_stopping {
            leader.with_seen(|seen, _| seen.agent_stopping(self.node, self.session))
        } else {
            if !engine_report.answering {
                tracing::warn!(
                    node = self.description.hostname,
                    "engine is not responding: {}",
                    engine_report.message
                );
            }
            leader.with_seen(|seen, now| seen.set_engine_health(self.node, self.session, engine_state, now))
        };
        if let Some(Ok(())) = recorded {
            self.dispatcher.store.leader.wake();
        }
    }

    /// Stores the agent's description if it has changed, or if a raised cluster level can represent more of
    /// it.
    pub(super) async fn store_description(&self) -> Result<(), Status> {
        let state = self.dispatcher.store.state();
        let description = Some(self.description.clone());
        let is_outdated =
            |node: &&Arc<Node>| node.status.epoch == self.epoch && node.status.description != description;
        let Some(node) = state.node(self.node).filter(is_outdated) else {
            return Ok(());
        };
        let cause = new_cause(Actor::Node(self.node), "description");
        // The future is large and rarely needed, so it is kept out of the session's own.
        match Box::pin(
            self.dispatcher
                .store
                .commit(cause, set_description(node, description)),
        )
        .await
        {
            // The node has changed or is gone. The session receives that change, and calls this again.
            Err(status) if matches!(status.code(), Code::Aborted | Code::NotFound) => Ok(()),
            result => result,
        }
    }
}

/// Replaces a node's description. This writes the whole status, so it fails if the status has changed meanwhile.
fn set_description(node: &Node, description: Option<NodeDescription>) -> Transaction {
    let status = Box::new(NodeStatus {
        description,
        ..node.status.clone()
    });
    let mut transaction = Transaction::new();
    transaction.rely_on_status(node).change(Change::NodeStatus {
        node: node.id,
        status,
    });
    transaction
}

fn verdicts(decisions: &[(TaskId, ContainerDecision)]) -> wire::Verdicts {
    let to_wire = |(task, decision): &(TaskId, ContainerDecision)| wire::Verdict {
        task_id: task.to_string(),
        remove: *decision == ContainerDecision::Remove,
    };
    wire::Verdicts {
        verdicts: decisions.iter().map(to_wire).collect(),
    }
}

#[cfg(test)]
mod tests {
    use shoal_core::state::Proposal;
    use shoal_proto::object::node::{NodePlan, NodeState};
    use shoal_proto::object::{Cause, Meta};
    use shoal_proto::time::Timestamp;

    use super::*;
    use crate::rpc::error::from_rejection;

    fn apply(state: &mut State, transaction: Transaction) -> Result<(), Code> {
        let proposal = Proposal::new(Timestamp::from_ms(1), Cause::default(), vec![transaction]);
        let result = state.apply(state.index() + 1, &proposal).results.remove(0);
        result
            .map(drop)
            .map_err(|conflict| from_rejection(&conflict).code())
    }

    #[test]
    fn late_description_does_not_make_a_down_node_ready() {
        let id = NodeId::new(Timestamp::ZERO, 1);
        let status = |state| NodeStatus {
            state,
            ..NodeStatus::default()
        };
        let (mut state, mut join, mut mark_down) = (State::default(), Transaction::new(), Transaction::new());
        join.put(Node {
            id,
            meta: Meta::default(),
            plan: NodePlan::default(),
            status: status(NodeState::Ready),
        });
        mark_down.change(Change::NodeStatus {
            node: id,
            status: Box::new(status(NodeState::Down)),
        });
        apply(&mut state, join).unwrap();

        let late = set_description(state.node(id).unwrap(), Some(NodeDescription::default()));
        apply(&mut state, mark_down).unwrap();

        assert_eq!(apply(&mut state, late), Err(Code::Aborted));
        assert_eq!(state.node(id).unwrap().status.state, NodeState::Down);
    }
}

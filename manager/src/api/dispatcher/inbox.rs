//! Handles the messages that an agent sends in a session. Replicated task states go to the report queue;
//! transient states only update the leader's in-memory `Seen`.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_core::dispatcher::report::{Obeyed, Verdict, is_stray, judge};
use shoal_core::dispatcher::seen::{EngineVoice, Progress, is_transient};
use shoal_core::state::State;
use shoal_core::state::{Change, Group, Guard, ObjectKey, Proposal};
use shoal_proto::id::{NodeId, SessionId, TaskId};
use shoal_proto::limits::{KEY_BYTES_MAX, LIST_ENTRIES_MAX};
use shoal_proto::node::{HOST_SHUTDOWN, Node, NodeDescription};
use shoal_proto::object::{Actor, Cause};
use shoal_proto::task::{TaskState, TaskStatus};
use shoal_proto::wire::{self, Invalid, session_up::Message};
use tonic::Status;

use super::arrival::reports;
use super::reports::Report;
use crate::api::{Api, fault};

/// The receiving side of one session.
pub(super) struct Inbox {
    pub(super) api: Api,
    pub(super) node: NodeId,
    pub(super) session: SessionId,
    pub(super) epoch: u64,
    /// The highest assignment version that the agent had applied when it connected.
    pub(super) obeyed: Obeyed,
    /// The latest node description from the agent.
    pub(super) description: NodeDescription,
}

impl Inbox {
    /// Handles one message. Returns keep-or-remove verdicts if the message lists unknown tasks.
    pub(super) async fn take(&mut self, message: Option<Message>) -> Result<Option<wire::Verdicts>, Status> {
        match message {
            Some(Message::Reports(list)) => {
                for (task, status) in reports(list).map_err(|error| error.within("reports"))? {
                    self.report(task, status).await?;
                }
                Ok(None)
            }
            Some(Message::Unknown(list)) => self.unknown(&list).map(Some),
            Some(Message::Engine(engine)) => {
                self.engine(&engine);
                Ok(None)
            }
            Some(Message::Description(description)) => {
                self.description =
                    NodeDescription::try_from(description).map_err(|error| error.within("description"))?;
                self.store_description().await?;
                Ok(None)
            }
            Some(Message::Hello(_)) => Err(Status::invalid_argument(
                "a session has one hello, at its beginning",
            )),
            None => Err(Status::invalid_argument(
                "an empty message, or one that only a newer manager knows",
            )),
        }
    }

    /// Handles the full task report of a hello. Returns verdicts for the tasks that the agent must remove, if
    /// any.
    pub(super) async fn full_report(
        &self,
        all: Vec<(TaskId, TaskStatus)>,
    ) -> Result<Option<wire::Verdicts>, Status> {
        let ids: Vec<TaskId> = all.iter().map(|(task, _)| *task).collect();
        for (task, status) in all {
            self.report(task, status).await?;
        }
        let state = self.api.inner.machine.state();
        let judged = judge(&state, self.node, self.obeyed, &ids);
        let removed: Vec<_> = judged
            .into_iter()
            .filter(|(_, verdict)| *verdict == Verdict::Remove)
            .collect();
        Ok((!removed.is_empty()).then(|| verdicts(&removed)))
    }

    async fn report(&self, task: TaskId, status: TaskStatus) -> Result<(), Status> {
        // A node may report only on its own tasks. Other reports are ignored here, though the task may still
        // get a verdict.
        let state = self.api.inner.machine.state();
        if state
            .task(task)
            .is_none_or(|known| known.plan.node != Some(self.node))
        {
            return Ok(());
        }
        let heard = self.api.inner.leader.hear(|seen, now| {
            let progress = Progress {
                node: self.node,
                state: status.state,
                message: status.message.clone(),
                since: now,
                moved_at: now,
            };
            // This fails for a session that has been replaced and is about to end, and the report is then
            // dropped.
            seen.task(task, self.session, progress).map(|()| now)
        });
        let Some(Ok(now)) = heard else { return Ok(()) };
        if is_transient(status.state) || status.state < TaskState::Ready {
            return Ok(());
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
        self.api
            .inner
            .reports
            .put(Report {
                node: self.node,
                task,
                status,
            })
            .await
    }

    fn unknown(&self, list: &wire::UnknownTasks) -> Result<wire::Verdicts, Status> {
        let ids = &list.task_ids;
        if ids.len() > LIST_ENTRIES_MAX {
            let why = format!("{} unknown tasks: at most {LIST_ENTRIES_MAX} at once", ids.len());
            return Err(Invalid::new("unknown.task_ids", why).into());
        }
        let parse = |id: &String| {
            let task = id
                .parse()
                .map_err(|error| Invalid::new("unknown.task_ids", format!("{error}")))?;
            let name = list.container_names.get(id).unwrap_or(id);
            Ok((task, name.escape_debug().take(KEY_BYTES_MAX).collect()))
        };
        let ids: Result<BTreeMap<TaskId, String>, Invalid> = ids.iter().map(parse).collect();
        let state = self.api.inner.machine.state();
        Ok(self.judge(&state, &ids?))
    }

    fn judge(&self, state: &State, unknown: &BTreeMap<TaskId, String>) -> wire::Verdicts {
        // An agent reports each unknown task only once per session, so add to the strays that are already
        // known.
        let mut strays = self.api.inner.sessions.strays(self.node);
        strays.extend(unknown.clone());
        let strays = strays
            .into_iter()
            .filter(|(id, _)| is_stray(state, *id))
            .take(LIST_ENTRIES_MAX)
            .collect();
        self.api
            .inner
            .sessions
            .note_strays(self.node, self.session, strays);
        let unknown: Vec<TaskId> = unknown.keys().copied().collect();
        verdicts(&judge(state, self.node, self.obeyed, &unknown))
    }

    /// Returns new verdicts for the node's stray tasks after an operator has purged them.
    pub(super) fn purged(&self, state: &State) -> Option<wire::Verdicts> {
        let strays = self.api.inner.sessions.strays(self.node);
        strays
            .keys()
            .any(|id| !is_stray(state, *id))
            .then(|| self.judge(state, &strays))
    }

    fn engine(&self, report: &wire::EngineReport) {
        let voice = if report.answering {
            EngineVoice::Answering
        } else {
            EngineVoice::Silent
        };
        let leader = &self.api.inner.leader;
        let fed = if report.host_shutdown {
            tracing::info!(node = %self.node, "{HOST_SHUTDOWN}");
            leader.hear(|seen, _| seen.host_shutdown(self.node, self.session))
        } else {
            if !report.answering {
                tracing::warn!(node = %self.node, "the engine does not answer: {}", report.message);
            }
            leader.hear(|seen, now| seen.engine(self.node, self.session, voice, now))
        };
        if let Some(Ok(())) = fed {
            self.api.inner.leader.nudge();
        }
    }

    /// Stores the agent's description if it has changed, or if a raised cluster level can represent more of
    /// it.
    pub(super) async fn store_description(&self) -> Result<(), Status> {
        let state = self.api.inner.machine.state();
        let description = Some(self.description.clone().for_level(state.level()));
        let is_outdated =
            |node: &&Arc<Node>| node.status.epoch == self.epoch && node.status.description != description;
        let Some(node) = state.node(self.node).filter(is_outdated) else {
            return Ok(());
        };
        let status = shoal_proto::node::NodeStatus {
            epoch: self.epoch,
            description,
            ..node.status.clone()
        };
        let mut group = Group::new();
        let change = Change::NodeStatus {
            node: self.node,
            status: Box::new(status),
        };
        group
            .guard(Guard::Exists(ObjectKey::Node(self.node)))
            .change(change);
        let cause = Cause {
            actor: Actor::Node(self.node),
            action: "description".to_owned(),
        };
        let reply = self
            .api
            .propose(Proposal::new(self.api.inner.leader.now(), cause, vec![group]))
            .await?;
        for result in &reply.results {
            result.as_ref().map_err(fault::refused)?;
        }
        Ok(())
    }
}

fn verdicts(judged: &[(TaskId, Verdict)]) -> wire::Verdicts {
    let one = |(task, verdict): &(TaskId, Verdict)| wire::Verdict {
        task_id: task.to_string(),
        remove: *verdict == Verdict::Remove,
    };
    wire::Verdicts {
        verdicts: judged.iter().map(one).collect(),
    }
}

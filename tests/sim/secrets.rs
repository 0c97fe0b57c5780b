//! Invariant 32: a secret's content is on a node only while a task there needs it.
//!
//! The leader's access check and the agent's cleanup are the production code. This module verifies their
//! effects against the log and the Engine.

use std::collections::BTreeMap;

use shoal_agent::reconcile::files_wanted;
use shoal_agent::task::Outcome;
use shoal_core::dispatcher::content::may_fetch;
use shoal_proto::id::{TaskId, VersionId};

use crate::tally::Met;
use crate::world::{Event, World};

/// Maximum time that a secret may outlive its task on a healthy host.
const LINGER_MS: u64 = 10_000;

/// Tasks that have secrets in a host's memory, each with the time at which it was first observed to be
/// terminal.
pub(crate) type Files = BTreeMap<TaskId, Option<u64>>;

impl World {
    /// Fetches a task's secrets to its host. If they are unavailable, returns the outcome that defers the
    /// preparation.
    pub(crate) fn fetch_secrets(&mut self, agent: usize, task: TaskId) -> Result<(), Outcome> {
        let one = &self.agents[agent];
        let assigned = one.local.assignments.tasks.get(&task);
        let Some(assigned) = assigned.filter(|assigned| !assigned.contents.is_empty()) else {
            return Ok(());
        };
        let is_heard = one.linked && one.session.is_some();
        if !(is_heard
            && assigned
                .contents
                .keys()
                .all(|version| self.is_given(agent, *version)))
        {
            self.tally.count(Met::SecretAwaited);
            return Err(Outcome::Later("waits for the content of a secret".to_owned()));
        }
        self.tally.count(Met::SecretFetched);
        self.agents[agent].files.insert(task, None);
        Ok(())
    }

    /// Returns whether the leader serves this secret version to the host. Fails the run if it does and no
    /// task there uses it.
    fn is_given(&self, agent: usize, version: VersionId) -> bool {
        let node = self.agents[agent].node;
        let Some(state) = self
            .leader_state()
            .filter(|state| may_fetch(state, node, version).is_some())
        else {
            return false;
        };
        let live = state
            .tasks_on_node(node)
            .filter(|task| !task.status.state.is_terminal());
        let mut used = live
            .filter_map(|task| state.template_of(task))
            .flat_map(|template| &template.container.secrets);
        if !used.any(|used| used.version == Some(version)) {
            self.fail(&format!(
                "agent {agent} is given version {version}, which none of its tasks needs"
            ));
        }
        true
    }

    /// Deletes the secrets that the agent considers unused. Fails the run if a running task loses its
    /// secrets.
    pub(crate) fn sweep_secrets(&mut self, agent: usize) {
        let one = &mut self.agents[agent];
        if one.files.is_empty() {
            return;
        }
        let wanted = files_wanted(&one.local);
        let swept: Vec<_> = one
            .files
            .extract_if(.., |task, _| !wanted.contains(task))
            .collect();
        for (task, _) in swept {
            self.tally.count(Met::SecretSwept);
            if self.agents[agent].running().contains_key(&task) {
                self.fail(&format!(
                    "agent {agent} takes the secrets from task {task}, which runs"
                ));
            }
        }
    }

    /// Requests a random secret from a random host, as a compromised node might. Also checks that no host has
    /// kept a secret for too long, and schedules the next check.
    pub(crate) fn look_for_secrets(&mut self) {
        let versions = self.front().secrets().flat_map(|secret| &secret.versions);
        let versions: Vec<VersionId> = versions.map(|version| version.id).collect();
        let agents: Vec<usize> = (0..self.agents.len()).collect();
        if let (Some(agent), Some(version)) = (self.pick(&agents), self.pick(&versions))
            && !self.is_given(agent, version)
        {
            self.tally.count(Met::SecretRefused);
        }
        for agent in agents {
            if let Some(task) = self.lingering(agent) {
                self.fail(&format!(
                    "agent {agent} keeps the secrets of task {task}, which is over"
                ));
            }
        }
        self.after(LINGER_MS / 2, Event::LookForSecrets);
    }

    fn lingering(&mut self, agent: usize) -> Option<TaskId> {
        let (now, one) = (self.now, &mut self.agents[agent]);
        let is_member = self.log.front.node(one.node).is_some();
        let works =
            is_member && one.linked && one.session.is_some() && one.engine.answers() && one.slow_until < now;
        for (task, since) in &mut one.files {
            let is_over = self
                .log
                .front
                .task(*task)
                .is_none_or(|task| task.status.state.is_terminal());
            *since = (works && is_over).then(|| since.unwrap_or(now));
            if since.is_some_and(|since| since + LINGER_MS <= now) {
                return Some(*task);
            }
        }
        None
    }
}

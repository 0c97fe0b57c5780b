//! Invariant 32: a secret's content is on a node only while a task there needs it.
//!
//! The leader's access check and the agent's cleanup are the production code. This module verifies their
//! effects against the log and the Engine.
//!
//! The methods extend `World`, the simulation's state, and `agent` is an index into its hosts. The invariants
//! are listed in `manager/core/README.md`.

use std::collections::BTreeMap;

use shoal_agent::task::JobOutcome;
use shoal_agent::task::reconcile::tasks_needing_files;
use shoal_core::dispatcher::content::may_fetch;
use shoal_proto::id::{TaskId, VersionId};

use crate::coverage::CoveragePoint;
use crate::world::{Event, World};

/// Maximum time that a secret may outlive its task on a healthy host.
const LINGER_MS: u64 = 10_000;

/// Tasks that have secrets in a host's memory, each with the time at which it was first observed to be
/// terminal.
pub(crate) type SecretFiles = BTreeMap<TaskId, Option<u64>>;

impl World {
    /// Fetches a task's secrets to its host. If they are unavailable, returns the outcome that defers the
    /// preparation.
    pub(crate) fn fetch_secrets(&mut self, agent: usize, task: TaskId) -> Result<(), JobOutcome> {
        let host = &self.agents[agent];
        let assigned = host.local.assignments.tasks.get(&task);
        let Some(assigned) = assigned.filter(|assigned| !assigned.contents.is_empty()) else {
            return Ok(());
        };
        let is_connected = host.linked && host.session.is_some();
        if !(is_connected
            && assigned
                .contents
                .keys()
                .all(|version| self.leader_serves(agent, *version)))
        {
            self.coverage.count(CoveragePoint::SecretAwaited);
            return Err(JobOutcome::Deferred(
                "waiting for the content of a secret".to_owned(),
            ));
        }
        self.coverage.count(CoveragePoint::SecretFetched);
        self.agents[agent].files.insert(task, None);
        Ok(())
    }

    /// Returns whether the leader serves this secret version to the host. Fails the run if it does and no
    /// task there uses it.
    fn leader_serves(&self, agent: usize, version: VersionId) -> bool {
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
        let host = &mut self.agents[agent];
        if host.files.is_empty() {
            return;
        }
        let wanted = tasks_needing_files(&host.local);
        let swept: Vec<_> = host
            .files
            .extract_if(.., |task, _| !wanted.contains(task))
            .collect();
        for (task, _) in swept {
            self.coverage.count(CoveragePoint::SecretSwept);
            if self.agents[agent].running().contains_key(&task) {
                self.fail(&format!(
                    "agent {agent} deletes the secrets of running task {task}"
                ));
            }
        }
    }

    /// Requests a random secret from a random host, as a compromised node might. Also checks that no host has
    /// kept a secret for too long, and schedules the next check.
    pub(crate) fn audit_secrets(&mut self) {
        let versions = self
            .committed_state()
            .secrets()
            .flat_map(|secret| &secret.versions);
        let versions: Vec<VersionId> = versions.map(|version| version.id).collect();
        let agents: Vec<usize> = (0..self.agents.len()).collect();
        if let (Some(agent), Some(version)) = (self.pick(&agents), self.pick(&versions))
            && !self.leader_serves(agent, version)
        {
            self.coverage.count(CoveragePoint::SecretRefused);
        }
        for agent in agents {
            if let Some(task) = self.find_lingering_secret(agent) {
                self.fail(&format!(
                    "agent {agent} keeps the secrets of finished task {task}"
                ));
            }
        }
        self.schedule_after(LINGER_MS / 2, Event::AuditSecrets);
    }

    /// Returns a task whose secrets have outlived it by [`LINGER_MS`] on a healthy host. Also updates the
    /// time since which each task has been terminal; the time restarts whenever the host is unhealthy.
    fn find_lingering_secret(&mut self, agent: usize) -> Option<TaskId> {
        let now = self.now;
        let host = &mut self.agents[agent];
        let is_member = self.log.state.node(host.node).is_some();
        let is_healthy = is_member
            && host.linked
            && host.session.is_some()
            && host.engine.is_reachable()
            && host.engine.hung.is_empty()
            && host.slow_until < now;
        for (task, since) in &mut host.files {
            let is_terminal = self
                .log
                .state
                .task(*task)
                .is_none_or(|task| task.status.state.is_terminal());
            *since = (is_healthy && is_terminal).then(|| since.unwrap_or(now));
            if since.is_some_and(|since| since + LINGER_MS <= now) {
                return Some(*task);
            }
        }
        None
    }
}

//! Reads what Shoal shows to an operator: the service's spec and health, the deploy's result, and `shoal why`.

use std::sync::Arc;

use shoal_core::controllers::stack_outcome::reconcile_stack;
use shoal_core::explain::{ExplainContext, Explanation};
use shoal_core::state::Proposal;
use shoal_core::status::StatusEvaluator;
use shoal_proto::id::ServiceId;
use shoal_proto::object::Cause;
use shoal_proto::object::convergence::Convergence;
use shoal_proto::object::health::Health;
use shoal_proto::object::service::Service;
use shoal_proto::object::stack::DeployState;
use shoal_proto::object::update::{RolloutDirection, RolloutState};

use super::application::{Application, version_of};
use super::spec::{RIVAL, SERVICE};
use super::trial::{Trial, Verdict};
use crate::managers::Origin;

/// Interval at which the status is read although the log has not changed.
const REFRESH_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub(super) struct Reported {
    pub(super) health: Health,
    pub(super) is_converged: bool,
    expected_replicas: usize,
    index: u64,
    read_at: u64,
}

impl Trial<'_> {
    pub(super) fn service(&self) -> &Arc<Service> {
        self.world
            .committed_state()
            .service_named(SERVICE)
            .expect("the service is deployed")
    }

    pub(super) fn rival(&self) -> Option<ServiceId> {
        Some(self.world.committed_state().service_named(RIVAL)?.id)
    }

    /// Returns the version in the service's spec.
    pub(super) fn desired_version(&self) -> usize {
        let revision = self.world.committed_state().revision(self.service().revision);
        revision
            .and_then(|revision| version_of(&revision.template.container.image))
            .expect("the image has a version")
    }

    pub(super) fn desired_application(&self) -> Application {
        self.versions[self.desired_version()].application
    }

    pub(super) fn is_rollback(&self) -> bool {
        let rollout = self.service().rollout.as_ref();
        rollout.is_some_and(|rollout| rollout.direction == RolloutDirection::Rollback)
    }

    /// Returns the replica count in the spec, or for a global service the number of hosts that are not drained.
    pub(super) fn desired_replicas(&self) -> usize {
        let replicas = self.service().settings.mode.scale();
        replicas.map_or(self.case.nodes - self.drained.len(), |replicas| replicas as usize)
    }

    pub(super) fn update_state(&self) -> RolloutState {
        self.service()
            .rollout
            .as_ref()
            .map_or(RolloutState::Completed, |rollout| rollout.state)
    }

    pub(super) fn explanation(&self) -> Explanation {
        let state = self.world.committed_state();
        let now = self.world.cluster_now().unwrap_or(state.newest_time());
        ExplainContext::new(state, now)
            .explain_service(self.service().id)
            .unwrap_or_default()
    }

    /// Returns the text of `shoal why`, without its timeline.
    pub(super) fn why(&self) -> String {
        let why = self.explanation();
        let mut lines = vec![why.summary];
        lines.extend(why.facts);
        lines.extend(
            why.issues
                .iter()
                .map(|issue| format!("{} {}: {}", issue.name, issue.status, issue.reason)),
        );
        lines.extend(why.fixes.iter().map(|fix| format!("{fix:?}")));
        lines.join("\n            ")
    }

    /// Runs the stack controller, reads the status, and checks a deploy that has just converged.
    pub(super) fn read_status(&mut self) -> Verdict {
        let index = self.world.committed_state().index();
        let is_due = index != self.reported.index || self.reported.read_at + REFRESH_MS <= self.world.now;
        let Some(now) = self.world.cluster_now().filter(|_| is_due) else {
            return Ok(());
        };
        let state = self.world.committed_state().clone();
        let stack = state.stacks().next();
        let change = stack.and_then(|stack| reconcile_stack(&state, &mut self.world.ids, now, stack));
        if let Some((transaction, action)) = change {
            self.log(|_| format!("  {action}"));
            self.world.propose(
                Proposal::new(now, Cause::default(), vec![transaction]),
                Origin::Operator,
            );
        }
        let (status, service) = (StatusEvaluator::new(&state, now), self.service());
        let shown = status.service(service);
        let is_converged = match stack.and_then(|stack| stack.revisions.last()?.outcome.as_ref()) {
            Some(outcome) => outcome.state == DeployState::Converged,
            // The verdict that ends a client's wait.
            None => status.progress(service, &shown).is_some_and(|progress| {
                matches!(progress.state, Convergence::Converged | Convergence::RolledBack)
            }),
        };
        let health = shown.health.health;
        if (health.state, &health.reason) != (self.reported.health.state, &self.reported.health.reason) {
            self.log(|_| format!("  status: {health}"));
        }
        // The leader may have decided the result before a scale-up.
        let expected = self.reported.expected_replicas.min(self.expected_replicas());
        self.reported = Reported {
            expected_replicas: self.expected_replicas(),
            health,
            is_converged,
            index,
            read_at: self.world.now,
        };
        if is_converged && self.converged.insert(self.service().revision) {
            self.check_converged(expected)?;
        }
        Ok(())
    }
}

//! The stack workload. A stack is deployed repeatedly, sometimes with a broken image, while other operators
//! change its services. Each deploy must reach the outcome that its failure policy specifies, despite
//! frequent leader changes.
//!
//! The methods extend `World`, the simulation's state. Each deploy adds a revision to the stack, and the
//! leader records that revision's outcome. The failure policy (`on_failure`) decides whether a failed deploy
//! rolls the whole stack back to its last converged revision.

use std::collections::BTreeMap;

use shoal_core::controllers::stack_outcome::reconcile_stack;
use shoal_core::ops::service::revise::RollbackScope;
use shoal_core::ops::stack::deploy::{DeployRequest, Prune, deploy};
use shoal_core::ops::stack::remove::remove;
use shoal_core::ops::stack::rollback::{RollbackCause, StackRollbackRequest, rollback};
use shoal_core::ops::stack::{RequestMode, StackCaller};
use shoal_core::ops::{PlanContext, PlanError};
use shoal_core::state::{Applied, Object, ObjectKey, Proposal, State, Transaction};
use shoal_proto::id::RevisionId;
use shoal_proto::object::Cause;
use shoal_proto::object::network::NetworkSpec;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::ReleaseCheck;
use shoal_proto::object::service::Service;
use shoal_proto::object::stack::{DeployState, Stack, StackFailureAction, StackRevision, StackSpec};
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::RolloutState;

use crate::content::network_attachment;
use crate::coverage::CoveragePoint;
use crate::managers::Origin;
use crate::params::STACK_ACTION_MS;
use crate::services::JOB_IMAGE;
use crate::world::{Event, Faults, World};

const STACK: &str = "shop";
/// The network of the service that is omitted from some deploys.
const NETWORK: &str = "shop_net";

impl World {
    /// Deploys, rolls back or removes the stack, and schedules the next action.
    pub(crate) fn run_stack_action(&mut self) {
        if self.faults == Faults::Off {
            return;
        }
        let cause = Cause::default();
        let caller = StackCaller {
            writer: "op",
            cause: &cause,
            mode: RequestMode::Apply,
        };
        match (
            self.committed_state().stack_named(STACK).cloned(),
            self.between(0, 11),
        ) {
            (Some(stack), 0) => {
                self.submit_stack_request("stack rm", |plan| remove(plan, &stack, caller.writer))
            }
            (Some(stack), 1) => {
                let request = StackRollbackRequest {
                    stack: &stack,
                    // Zero selects the newest earlier revision that did not fail.
                    to: 0,
                    cause: RollbackCause::Requested(RollbackScope::Template),
                    caller,
                };
                self.submit_stack_request("stack rollback", |plan| Ok(rollback(plan, &request)?.transaction));
            }
            _ => {
                let request = DeployRequest {
                    spec: &self.random_stack_spec(),
                    prune: Prune::Services,
                    caller,
                    commit: None,
                };
                self.submit_stack_request("stack deploy", |plan| Ok(deploy(plan, &request)?.transaction));
            }
        }
        let next = self.between(STACK_ACTION_MS.0, STACK_ACTION_MS.1);
        self.schedule_after(next, Event::StackAction);
    }

    fn random_stack_spec(&mut self) -> StackSpec {
        let mut services = self.stack_services();
        // The third service is present only in some deploys.
        if let [_, _, service] = &mut services[..] {
            service.template.networks.push(network_attachment(NETWORK));
            if let Some(policy) = &mut service.settings.release {
                policy.check = Some(ReleaseCheck {
                    image: Some(JOB_IMAGE.to_owned()),
                    ..ReleaseCheck::new(vec!["test".to_owned()])
                });
            }
        }
        StackSpec {
            name: STACK.to_owned(),
            services,
            networks: vec![NetworkSpec {
                name: NETWORK.to_owned(),
                ..NetworkSpec::default()
            }],
            on_failure: self.chance(50).then_some(StackFailureAction::Rollback),
            ..StackSpec::default()
        }
    }

    /// Plans a stack request on the leader's state, and proposes the resulting transaction.
    pub(crate) fn submit_stack_request(
        &mut self,
        action: &str,
        plan_request: impl FnOnce(&mut PlanContext<'_>) -> Result<Transaction, PlanError>,
    ) {
        let (Some(state), Some(now)) = (self.leader_state().cloned(), self.cluster_now()) else {
            return;
        };
        match plan_request(&mut PlanContext {
            state: &state,
            ids: &mut self.ids,
            now,
        }) {
            Ok(transaction) => self.propose_request(action, transaction),
            Err(refused) => self.trace_line(|| format!("operator: {action} refused: {refused}")),
        }
    }

    /// Runs the leader's periodic check of stack outcomes, which is independent of its reconcile steps.
    pub(crate) fn reconcile_stacks(&mut self) {
        let next = self.between(1, 3_000);
        self.schedule_after(next, Event::ReconcileStacks);
        let Some(leadership) = &self.leadership else {
            return;
        };
        let (state, now) = (&self.managers[leadership.manager].state, leadership.now(self.now));
        let due = state
            .stacks()
            .find_map(|stack| reconcile_stack(state, &mut self.ids, now, stack));
        if let Some((transaction, action)) = due {
            self.lose_leader_on_propose |= self.fault_chance(10);
            let cause = Cause {
                action,
                ..Cause::default()
            };
            self.propose(Proposal::new(now, cause, vec![transaction]), Origin::Operator);
            // Try to delete the network at the worst moment, when a rollback may need it.
            let network = self
                .committed_state()
                .network_named(NETWORK)
                .map(|network| network.id);
            if let Some(network) = network.filter(|_| self.fault_chance(20)) {
                self.remove_unused(&ObjectKey::Network(network));
            }
        }
    }

    /// Checks invariant 26 for stacks: a failed deploy follows its failure policy, and a rollback reverts all
    /// services to the last good revision at once.
    pub(crate) fn check_stacks(&mut self, proposal: &Proposal, applied: &Applied) {
        // Only the leader's own changes are checked. An operator's proposal has a request id.
        let is_automatic = proposal.request.is_none();
        for event in applied.events.iter().filter(|_| is_automatic) {
            let point = match (event.before(), event.after()) {
                (Some(Object::Stack(_)), None) => Ok(CoveragePoint::StackDeleted),
                (Some(Object::Stack(old)), Some(Object::Stack(new))) => {
                    classify_transition(self.committed_state(), old, new)
                }
                _ => continue,
            };
            self.coverage.count(
                point.unwrap_or_else(|error| self.fail(&format!("the stack {error}\n{}", self.dump_state()))),
            );
        }
    }

    /// Checks that, in a settled cluster, a removed stack is deleted and every deploy has an outcome unless
    /// one of its services is still pending.
    pub(crate) fn check_stacks_settled(&self) {
        let state = self.committed_state();
        for stack in state.stacks() {
            let is_stuck = match outcome(newest(stack)) {
                DeployState::InProgress => !state
                    .live_services(stack.id)
                    .iter()
                    .any(|service| is_pending(state, service)),
                other => other == DeployState::RollingBack,
            };
            if is_stuck || stack.removed_at.is_some() {
                self.fail(&format!("the stack does not settle\n{}", self.dump_state()));
            }
        }
    }
}

/// Classifies a change that the leader made to a stack, or returns why it is invalid.
fn classify_transition(state: &State, old: &Stack, new: &Stack) -> Result<CoveragePoint, &'static str> {
    let (before, after) = (newest(old), newest(new));
    let last_good = old
        .revisions
        .iter()
        .rfind(|revision| outcome(revision) == DeployState::Converged);
    // The revision that a failure must roll back to. A rollback is never rolled back itself.
    let rollback_target =
        last_good.filter(|_| before.on_failure == StackFailureAction::Rollback && before.restores.is_none());
    let failure = after
        .outcome
        .as_ref()
        .and_then(|outcome| outcome.failure.as_ref());
    let by_operator = matches!(failure, Some((_, Reason::Operator(_))));
    match (outcome(before), outcome(after), rollback_target) {
        (DeployState::InProgress | DeployState::Failed, DeployState::Failed, _) if by_operator => {
            Ok(CoveragePoint::StackFailed)
        }
        (DeployState::InProgress, DeployState::Converged, _) => Ok(CoveragePoint::StackConverged),
        (DeployState::Failed, DeployState::Converged, _) => Ok(CoveragePoint::StackRecovered),
        _ if is_late_failure_record(old, new) => Ok(CoveragePoint::StackFailed),
        (DeployState::InProgress, DeployState::Failed, None) => Ok(CoveragePoint::StackFailed),
        (DeployState::InProgress, DeployState::RollingBack, Some(_)) => {
            Ok(CoveragePoint::StackRollbackStarted)
        }
        (DeployState::RollingBack, DeployState::Failed, _) => Ok(CoveragePoint::StackRollbackImpossible),
        (DeployState::RollingBack, DeployState::InProgress, Some(last_good)) => {
            let is_restored =
                after.restores == Some(last_good.number) && matches_revision(state, new, last_good);
            is_restored
                .then_some(CoveragePoint::StackRolledBack)
                .ok_or("was not restored to its last good revision")
        }
        _ => Err("does not follow its failure policy"),
    }
}

/// Returns whether a change only records or clears the late failure of converged revisions.
fn is_late_failure_record(old: &Stack, new: &Stack) -> bool {
    let mut pairs = old.revisions.iter().zip(&new.revisions);
    old.revisions.len() == new.revisions.len()
        && old.revisions != new.revisions
        && pairs.all(|(old, new)| old == new || [old, new].map(outcome) == [DeployState::Converged; 2])
}

/// Returns whether the stack has exactly the services of `revision`, each with that revision's container
/// spec.
fn matches_revision(state: &State, stack: &Stack, revision: &StackRevision) -> bool {
    let container = |id: RevisionId| state.revision(id).map(|revision| &revision.template.container);
    let live = state.live_services(stack.id);
    let actual = live
        .iter()
        .map(|service| (&service.name, container(service.revision)));
    let expected = revision
        .services
        .iter()
        .map(|(service, id)| (&revision.names[service], container(*id)));
    actual.collect::<BTreeMap<_, _>>() == expected.collect()
}

/// Returns whether the service has an unfinished rollout, waits for another service, or has a task that has
/// yet to start.
fn is_pending(state: &State, service: &Service) -> bool {
    let mut wanted = state
        .tasks_of_service(service.id)
        .filter(|task| task.plan.desired.wants_to_run());
    let is_rolling_out = service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.state != RolloutState::Completed);
    is_rolling_out
        || !service.waits_for.is_empty()
        || wanted.any(|task| task.status.state < TaskState::Running)
}

fn newest(stack: &Stack) -> &StackRevision {
    stack.revisions.last().expect("a stack has a revision")
}

fn outcome(revision: &StackRevision) -> DeployState {
    revision
        .outcome
        .as_ref()
        .expect("this build writes outcomes")
        .state
}

//! The stack workload. A stack is deployed repeatedly, sometimes with a broken image, while other operators
//! change its services. Each deploy must reach the outcome that its failure policy specifies, despite
//! frequent leader changes.

use std::collections::BTreeMap;

use shoal_core::plan::{Plan, Refused};
use shoal_core::service::revise::RollbackScope;
use shoal_core::stack::deploy::{Prune, StackOrder, deploy};
use shoal_core::stack::outcome::follow;
use shoal_core::stack::remove::remove;
use shoal_core::stack::rollback::{Motive, RollbackOrder, rollback};
use shoal_core::stack::{Asker, Telling, live_services};
use shoal_core::state::{Applied, Group, Object, ObjectKey, Proposal, State};
use shoal_proto::id::RevisionId;
use shoal_proto::network::NetworkSpec;
use shoal_proto::object::Cause;
use shoal_proto::reason::Reason;
use shoal_proto::service::Service;
use shoal_proto::stack::{OnFailure, OutcomeState, Stack, StackRevision, StackSpec};
use shoal_proto::task::TaskState;
use shoal_proto::update::RolloutState;

use crate::content::on_network;
use crate::managers::Origin;
use crate::size::RELEASE_MS;
use crate::tally::Met;
use crate::world::{Event, Faults, World};

const STACK: &str = "shop";
/// The network of the service that is omitted from some deploys.
const NETWORK: &str = "shop_net";

impl World {
    /// Deploys, rolls back or removes the stack, and schedules the next action.
    pub(crate) fn release(&mut self) {
        if self.faults == Faults::Off {
            return;
        }
        let cause = Cause::default();
        let asker = Asker {
            writer: "op",
            cause: &cause,
            telling: Telling::Outcome,
        };
        match (self.front().stack_named(STACK).cloned(), self.between(0, 11)) {
            (Some(stack), 0) => self.order("stack rm", |plan| remove(plan, &stack, asker.writer)),
            (Some(stack), 1) => {
                let order = RollbackOrder {
                    stack: &stack,
                    to: 0,
                    motive: Motive::Asked(RollbackScope::Content),
                    asker,
                };
                self.order("stack rollback", |plan| Ok(rollback(plan, &order)?.group));
            }
            _ => {
                let order = StackOrder {
                    spec: &self.any_file(),
                    prune: Prune::Services,
                    asker,
                };
                self.order("stack deploy", |plan| Ok(deploy(plan, &order)?.group));
            }
        }
        let next = self.between(RELEASE_MS.0, RELEASE_MS.1);
        self.after(next, Event::Release);
    }

    fn any_file(&mut self) -> StackSpec {
        let mut services = self.stack_services();
        if let [_, _, service] = &mut services[..] {
            service.template.networks.push(on_network(NETWORK));
        }
        StackSpec {
            name: STACK.to_owned(),
            services,
            networks: vec![NetworkSpec {
                name: NETWORK.to_owned(),
                ..NetworkSpec::default()
            }],
            on_failure: self.chance(50).then_some(OnFailure::Rollback),
            ..StackSpec::default()
        }
    }

    pub(crate) fn order(&mut self, what: &str, make: impl FnOnce(&mut Plan<'_>) -> Result<Group, Refused>) {
        let (Some(state), Some(now)) = (self.leader_state().cloned(), self.cluster_now()) else {
            return;
        };
        match make(&mut Plan {
            state: &state,
            ids: &mut self.ids,
            now,
        }) {
            Ok(group) => self.propose_call(what, group),
            Err(refused) => self.tell(|| format!("operator: {what} refused: {refused}")),
        }
    }

    /// Runs the leader's periodic check of stack outcomes, which is independent of its reconcile steps.
    pub(crate) fn follow_stacks(&mut self) {
        let next = self.between(1, 3_000);
        self.after(next, Event::FollowStacks);
        let Some(lead) = &self.lead else {
            return;
        };
        let (state, now) = (&self.managers[lead.manager].state, lead.now(self.now));
        let due = state
            .stacks()
            .find_map(|stack| follow(state, &mut self.ids, now, stack));
        if let Some((group, action)) = due {
            self.leader_doomed |= self.mishap(10);
            let cause = Cause {
                action,
                ..Cause::default()
            };
            self.propose(Proposal::new(now, cause, vec![group]), Origin::Operator);
            // Try to delete the network at the worst moment, when a rollback may need it.
            let network = self.front().network_named(NETWORK).map(|network| network.id);
            if let Some(network) = network.filter(|_| self.mishap(20)) {
                self.remove_unused(&ObjectKey::Network(network));
            }
        }
    }

    /// Checks invariant 26 for stacks: a failed deploy follows its failure policy, and a rollback reverts all
    /// services to the last good revision at once.
    pub(crate) fn check_stacks(&mut self, proposal: &Proposal, applied: &Applied) {
        let by_itself = proposal.request.is_none();
        for event in applied.events.iter().filter(|_| by_itself) {
            let met = match (event.before(), event.after()) {
                (Some(Object::Stack(_)), None) => Ok(Met::StackGone),
                (Some(Object::Stack(old)), Some(Object::Stack(new))) => judge(self.front(), old, new),
                _ => continue,
            };
            self.tally.count(
                met.unwrap_or_else(|wrong| self.fail(&format!("the stack {wrong}\n{}", self.picture()))),
            );
        }
    }

    /// Checks that, in a settled cluster, a removed stack is deleted and every deploy has an outcome unless
    /// one of its services is still pending.
    pub(crate) fn check_stacks_settled(&self) {
        let state = self.front();
        for stack in state.stacks() {
            let hangs = match outcome(newest(stack)) {
                OutcomeState::Going => !live_services(state, stack.id)
                    .iter()
                    .any(|service| waits(state, service)),
                other => other == OutcomeState::TurnsBack,
            };
            if hangs || stack.removed_at.is_some() {
                self.fail(&format!("the stack comes to no end\n{}", self.picture()));
            }
        }
    }
}

/// Classifies a change that the leader made to a stack, or returns why it is invalid.
fn judge(state: &State, old: &Stack, new: &Stack) -> Result<Met, &'static str> {
    let (was, is) = (newest(old), newest(new));
    let good = old
        .revisions
        .iter()
        .rfind(|revision| outcome(revision) == OutcomeState::Converged);
    let way_back = good.filter(|_| was.on_failure == OnFailure::Rollback && was.restores.is_none());
    let failure = is.outcome.as_ref().and_then(|outcome| outcome.failure.as_ref());
    let by_operator = matches!(failure, Some((_, Reason::Operator(_))));
    match (outcome(was), outcome(is), way_back) {
        (OutcomeState::Going | OutcomeState::Failed, OutcomeState::Failed, _) if by_operator => {
            Ok(Met::StackFailed)
        }
        (OutcomeState::Going, OutcomeState::Converged, _) => Ok(Met::StackConverged),
        (OutcomeState::Failed, OutcomeState::Converged, _) => Ok(Met::StackMended),
        (OutcomeState::Going, OutcomeState::Failed, None) => Ok(Met::StackFailed),
        (OutcomeState::Going, OutcomeState::TurnsBack, Some(_)) => Ok(Met::StackTurns),
        (OutcomeState::TurnsBack, OutcomeState::Failed, _) => Ok(Met::StackWithoutWayBack),
        (OutcomeState::TurnsBack, OutcomeState::Going, Some(good)) => {
            let is_back = is.restores == Some(good.number) && wants(state, new, good);
            is_back
                .then_some(Met::StackRolledBack)
                .ok_or("is not back where it was good")
        }
        _ => Err("does not do what its policy says"),
    }
}

/// Returns whether the stack has exactly the services of `revision`, each with that revision's container
/// spec.
fn wants(state: &State, stack: &Stack, revision: &StackRevision) -> bool {
    let container = |id: RevisionId| state.revision(id).map(|revision| &revision.template.container);
    let live = live_services(state, stack.id);
    let now = live
        .iter()
        .map(|service| (&service.name, container(service.revision)));
    let then = revision
        .services
        .iter()
        .map(|(service, id)| (&revision.names[service], container(*id)));
    now.collect::<BTreeMap<_, _>>() == then.collect()
}

fn waits(state: &State, service: &Service) -> bool {
    let mut wanted = state
        .tasks_of_service(service.id)
        .filter(|task| task.plan.desired.wants_to_run());
    let rolls = service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.state != RolloutState::Completed);
    rolls || !service.waits_for.is_empty() || wanted.any(|task| task.status.state < TaskState::Running)
}

fn newest(stack: &Stack) -> &StackRevision {
    stack.revisions.last().expect("a stack has a revision")
}

fn outcome(revision: &StackRevision) -> OutcomeState {
    revision
        .outcome
        .as_ref()
        .expect("this build writes outcomes")
        .state
}

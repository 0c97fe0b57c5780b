//! Invariant checks that the tests and the simulation run against the cluster state. Each invariant has its
//! own module, and a number that refers to the table in this crate's README.
//!
//! | function | runs | checks |
//! | --- | --- | --- |
//! | `check`, `check_guards` | after every log entry | safety, regardless of the writer |
//! | `check_decisions` | after a leader step | the step's decisions, against the state that the leader read |
//! | `check_settled` | once faults stop and the cluster is idle | convergence |
//! | `check_containers` | in the simulation | one container per task on an agent (13) |
//! | `check_untouched` | in the simulation | a leader change restarts no task (31) |
//!
//! The checks use only stored data. They reimplement the rules, so that a bug in the scheduler or the
//! orchestrator cannot hide itself. The only shared code is constraint evaluation, the network view and a few
//! predicates on templates and nodes.

mod address;
mod attempts;
mod capacity;
mod churn;
mod container;
mod deletion;
mod evicted;
mod feasible;
mod guard;
mod immutable;
mod job;
mod monitor;
mod monotonic;
mod neighbours;
mod placement;
mod reference;
mod release;
mod revision;
mod rollback;
mod rules;
mod settings;
mod settled;
mod slot;
mod spread;
mod stop_order;
mod traffic;
mod unique;
mod untouched;
mod update;
mod version;
mod volume;

use std::fmt;

use shoal_proto::object::Actor;
use shoal_proto::object::service::{Service, Slot};
use shoal_proto::object::stack::DeployState;
use shoal_proto::object::task::Task;

pub use container::check_containers;
pub use guard::check_guards;
pub use rules::may_return;
pub use untouched::check_untouched;

use crate::state::{Object, State, StateEvent};

/// One applied log entry: the states before and after it, and its events.
#[derive(Debug, Clone, Copy)]
pub struct Transition<'a> {
    /// The state before the entry.
    pub before: &'a State,
    /// The state after the entry.
    pub after: &'a State,
    /// The entry's events, in order.
    pub events: &'a [StateEvent],
}

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's number in the README, or 0 if it has none.
    pub number: u8,
    /// The short name of the failed check.
    pub property: &'static str,
    /// A description of the violation, with the ids involved.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "property {} ({}): {}",
            self.number, self.property, self.message
        )
    }
}

/// A check of one transition. It pushes one message per violation.
type TransitionCheck = fn(&Transition<'_>, &mut Vec<String>);

/// Checked after every entry. In all three tables, a row is the invariant's number, the check's name and the
/// check.
const ENTRY_CHECKS: [(u8, &str, TransitionCheck); 19] = [
    (5, "version", version::check),
    (9, "slot", slot::check),
    (10, "monotonic", monotonic::check),
    (11, "immutable", immutable::check),
    (12, "deletion", deletion::check),
    (17, "churn", churn::check),
    (17, "attempts", attempts::check),
    (19, "capacity", capacity::check),
    (20, "placement", placement::check_suitable),
    (22, "placement", placement::check_available),
    (26, "rollback", rollback::check),
    (26, "monitor", monitor::check),
    (27, "revision", revision::check),
    (28, "evicted", evicted::check),
    (33, "reference", reference::check),
    (34, "unique", unique::check),
    (34, "address", address::check),
    (36, "switch", release::check_switch),
    (37, "settings", settings::check),
];

/// A check of a settled state. It pushes one message per violation.
type SettledCheck = fn(&State, &mut Vec<String>);

/// Checked once the faults have stopped and the cluster has settled.
const SETTLED_CHECKS: [(u8, &str, SettledCheck); 6] = [
    (16, "settled", settled::check_converged),
    (18, "settled", settled::check_history_limit),
    (23, "feasible", feasible::check_unschedulable),
    (29, "settled", settled::check_one_task_per_slot),
    (30, "settled", settled::check_drained_nodes),
    (36, "settled", release::check_settled),
];

/// Checked for each leader step, against the state that the leader read.
const DECISION_CHECKS: [(u8, &str, TransitionCheck); 12] = [
    (20, "volume", volume::check),
    (20, "skew", spread::check_skew),
    (21, "even", spread::check_even),
    (25, "update", update::check),
    (25, "update_order", stop_order::check_update_order),
    (16, "scale_down", stop_order::check_scale_down),
    (30, "surge", stop_order::check_surge),
    (17, "job", job::check),
    (35, "traffic", traffic::check),
    (36, "release", release::check_decisions),
    (38, "apart", neighbours::check_apart),
    (39, "displaced", neighbours::check_displaced),
];

/// Returns the invariants that one log entry violates.
pub fn check(transition: &Transition<'_>) -> Vec<Violation> {
    run_checks(&ENTRY_CHECKS, transition)
}

/// Returns the decision rules that a leader step violates. `transition` must lead from the state that the
/// leader read to that state with all of the step's transactions applied and no other change.
pub fn check_decisions(transition: &Transition<'_>) -> Vec<Violation> {
    run_checks(&DECISION_CHECKS, transition)
}

/// Runs each check in a table on `subject`, and tags its messages with the invariant's number and name.
fn run_checks<T>(
    checks: &[(u8, &'static str, impl Fn(&T, &mut Vec<String>))],
    subject: &T,
) -> Vec<Violation> {
    let mut all_violations = Vec::new();
    for (number, property, check_fn) in checks {
        let mut messages = Vec::new();
        check_fn(subject, &mut messages);
        all_violations.extend(violations(*number, property, messages));
    }
    all_violations
}

fn violations(number: u8, property: &'static str, messages: Vec<String>) -> Vec<Violation> {
    let violation = |message| Violation {
        number,
        property,
        message,
    };
    messages.into_iter().map(violation).collect()
}

/// Returns the convergence invariants that a settled cluster violates.
pub fn check_settled(state: &State) -> Vec<Violation> {
    run_checks(&SETTLED_CHECKS, state)
}

/// Returns the old and new versions of the tasks that an entry created or changed.
fn changed_tasks<'a>(transition: &Transition<'a>) -> impl Iterator<Item = (Option<&'a Task>, &'a Task)> {
    let events = transition.events.iter();
    events.filter_map(|event| match (event.before(), event.after()) {
        (Some(Object::Task(before)), Some(Object::Task(after))) => Some((Some(&**before), &**after)),
        (None, Some(Object::Task(after))) => Some((None, &**after)),
        _ => None,
    })
}

/// Returns the old and new versions of the slots that an entry created or changed.
fn changed_slots<'a>(transition: &Transition<'a>) -> impl Iterator<Item = (Option<&'a Slot>, &'a Slot)> {
    let events = transition.events.iter();
    events.filter_map(|event| match (event.before(), event.after()) {
        (Some(Object::Slot(before)), Some(Object::Slot(after))) => Some((Some(&**before), &**after)),
        (None, Some(Object::Slot(after))) => Some((None, &**after)),
        _ => None,
    })
}

/// Returns the old and new versions of the services that an entry changed.
fn changed_services<'a>(transition: &Transition<'a>) -> impl Iterator<Item = (&'a Service, &'a Service)> {
    let events = transition.events.iter();
    events.filter_map(|event| match (event.before(), event.after()) {
        (Some(Object::Service(before)), Some(Object::Service(after))) => Some((&**before, &**after)),
        _ => None,
    })
}

/// Returns the tasks that an entry assigned to a node.
fn newly_placed<'a>(transition: &Transition<'a>) -> impl Iterator<Item = &'a Task> {
    changed_tasks(transition)
        .filter(|(before, after)| {
            after.plan.node.is_some() && before.is_none_or(|task| task.plan.node.is_none())
        })
        .map(|(_, after)| after)
}

/// Returns whether the leader changed `service` under the service's own policy. Excludes a stack rollback,
/// which follows the stack's policy and reverts all changes of the failed deployment.
fn is_by_leader(transition: &Transition<'_>, service: &Service) -> bool {
    let is_rolling_back = |state: &State| {
        let newest = service
            .stack
            .and_then(|stack| state.stack(stack)?.revisions.last()?.outcome.as_ref());
        newest.is_some_and(|outcome| outcome.state == DeployState::RollingBack)
    };
    let stack_rollback = is_rolling_back(transition.before) && !is_rolling_back(transition.after);
    service.meta.cause.actor == Actor::Leader && !stack_rollback
}

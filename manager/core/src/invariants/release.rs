//! Invariant 36: a canary or blue-green release protects the live set.
//!
//! - Traffic moves only to a set that runs: a weight rises only once the step's tasks run, and a promotion needs
//!   all replicas.
//! - A step ends only after its pause and its check, and never while a new task has failed.
//! - Until promotion, no task of the new revision joins the live set. Only a canary that serves alone when its release
//!   ends becomes the live set.
//! - The blue-green services of a stack are promoted in one log entry.
//! - In a settled cluster, every task that should run is live or belongs to a release.
//!
//! A release runs a new replica *set* next to the live one, in steps. Each step has a *weight*, the
//! percentage of new connections for the new set, and may have a pause and a *check*, a one-shot test task.
//! *Promotion* makes the new set live.

use shoal_proto::object::Actor;
use shoal_proto::object::release::{Release, ReleasePhase, Strategy};
use shoal_proto::object::service::Service;
use shoal_proto::object::task::{Fault, Task, TaskState};
use shoal_proto::object::update::Approval;

use super::rules::{is_live, replica_set};
use super::{Transition, changed_services, changed_tasks};
use crate::state::State;
use crate::state::predicates::{accepts_connections, is_reachable};

/// Checks that a log entry changes the live set of an unpromoted release only by promotion, and promotes a
/// stack's blue-green services together.
pub(super) fn check_switch(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let awaits_switch = |service: &Service| {
        let release = service.unpromoted_release();
        release.is_some_and(|release| release.policy.strategy == Strategy::BlueGreen)
    };
    for (before, after) in changed_services(transition) {
        let is_promoted = after
            .release
            .as_ref()
            .is_some_and(|release| release.is_promoted());
        let unpromoted = before
            .unpromoted_release()
            .filter(|_| before.live_set != after.live_set && !is_promoted)
            .filter(|_| before.fallback_set != Some(after.live_set));
        if unpromoted.is_some_and(|release| !canary_takes_over(transition.before, before, release, after)) {
            violations.push(format!(
                "the live set of service {} changed without a promotion",
                after.name
            ));
        }
        let Some(stack) = after.stack.filter(|_| is_promoted && awaits_switch(before)) else {
            continue;
        };
        // A member that another request has added or changed since the leader's decision is exempt.
        let was_ready = |other: &Service| phase(other) == Some(ReleasePhase::Ready) && awaits_switch(other);
        let members = transition.after.live_services(stack);
        if let Some(other) = members.iter().find(|other| was_ready(other)) {
            violations.push(format!(
                "service {} was promoted without {}",
                after.name, other.name
            ));
        }
    }
}

/// Returns whether the release has ended while only its canary served, and the canary has become the live set.
fn canary_takes_over(state: &State, before: &Service, release: &Release, after: &Service) -> bool {
    let serves = |set: u64| {
        let mut tasks = state.tasks_of_service(before.id);
        tasks.any(|task| {
            replica_set(task) == (set, false) && accepts_connections(task) && is_reachable(state, task)
        })
    };
    let has_ended = after
        .release
        .as_ref()
        .is_none_or(|next| next.other_set != release.other_set);
    has_ended
        && after.live_set == release.other_set
        && release.weight > 0
        && serves(release.other_set)
        && !serves(before.live_set)
}

/// Checks the weights, ended steps and new tasks of releases against the state that the leader read.
pub(super) fn check_decisions(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let state = transition.before;
    for (before, after) in changed_services(transition) {
        let releases = before.unpromoted_release().zip(after.release.as_deref());
        let Some((old, new)) = releases.filter(|_| before.revision == after.revision) else {
            continue;
        };
        if new.weight != old.weight || new.is_promoted() {
            violations.extend(check_capacity(state, before, old, new));
        }
        // An operator's `promote --full` skips steps.
        if new.step != old.step && after.meta.cause.actor == Actor::Leader {
            violations.extend(check_step_end(state, before, old, new));
        }
    }
    for (_, task) in changed_tasks(transition).filter(|(before, _)| before.is_none()) {
        let service = state.service(task.plan.service);
        let is_early = service.is_some_and(|service| {
            service.unpromoted_release().is_some() && service.revision == task.plan.revision
        });
        if is_early && is_live(state, task) {
            violations.push(format!(
                "task {} runs the new revision in the live set before promotion",
                task.id
            ));
        }
    }
}

/// Checks that the new set has the running tasks for the traffic that it gets.
fn check_capacity(state: &State, service: &Service, old: &Release, new: &Release) -> Option<String> {
    let is_running = |task: &&Task| task.status.state == TaskState::Running && is_reachable(state, task);
    let running = new_tasks(state, service, old).filter(is_running).count() as u64;
    let replicas = service.settings.mode.scale().unwrap_or_default();
    (running * 100 < replicas * u64::from(new.weight)).then(|| {
        let (name, weight) = (&service.name, new.weight);
        format!("service {name} sends {weight}% of its traffic to {running} of {replicas} new tasks")
    })
}

/// Checks that a step ended only after its pause and its check, and without a failed task.
fn check_step_end(state: &State, service: &Service, old: &Release, new: &Release) -> Option<String> {
    let approval = service.rollout.as_ref().map(|rollout| rollout.approval);
    let pause_ms = old.current_step().and_then(|step| step.pause_ms);
    let is_over = pause_ms.is_some_and(|ms| old.since + ms <= new.since);
    let has_failed = |task: &Task| task.status.state.is_terminal() && task.status.fault == Fault::Own;
    let problem = if !is_over && !matches!(approval, Some(Approval::Approved(_))) {
        "before the end of its pause"
    } else if old.policy.check.is_some() && new.check_passed_at < Some(old.since) {
        "without a passed check"
    } else if new_tasks(state, service, old).any(has_failed) {
        "although a new task had failed"
    } else {
        return None;
    };
    Some(format!(
        "step {} of service {} ended {problem}",
        old.step + 1,
        service.name
    ))
}

/// Checks that a task outside the live set should run only if it is in the other set of its service's
/// release.
pub(super) fn check_settled(state: &State, violations: &mut Vec<String>) {
    for task in state
        .tasks()
        .filter(|task| task.plan.desired.wants_to_run() && !is_live(state, task))
    {
        let release = state
            .service(task.plan.service)
            .and_then(|service| service.release.as_deref());
        if release.is_none_or(|release| release.other_set != task.plan.replica_set) {
            violations.push(format!("task {} of a retired set should still run", task.id));
        }
    }
}

fn phase(service: &Service) -> Option<ReleasePhase> {
    service.release.as_ref().map(|release| release.phase)
}

/// Returns the replicas of the new set that should run.
fn new_tasks<'a>(state: &'a State, service: &Service, release: &Release) -> impl Iterator<Item = &'a Task> {
    // `false` excludes the check task.
    let set = (release.other_set, false);
    let tasks = state.tasks_of_service(service.id).map(AsRef::as_ref);
    tasks.filter(move |task| task.plan.desired.wants_to_run() && replica_set(task) == set)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::release::{Release, ReleasePhase, ReleasePolicy, ReleaseStep, Strategy};
    use shoal_proto::object::service::TaskTemplate;
    use shoal_proto::object::task::TaskState;

    use crate::fixture::{Fixture, TestService};

    const NEW_SET: u64 = 2;

    /// Creates a service of two replicas whose canary has no tasks yet. Returns it with the new revision.
    fn starting_canary() -> (Fixture, TestService) {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 2);
        let revision = fixture.revision(web.id, 2, TaskTemplate::default());
        fixture.begin_rollout(web.id, revision);
        let release = Release {
            policy: ReleasePolicy {
                error_rate: None,
                strategy: Strategy::Canary,
                steps: vec![ReleaseStep {
                    weight: 50,
                    pause_ms: None,
                }],
                check: None,
                keep_old_ms: 0,
            },
            other_set: NEW_SET,
            step: 0,
            weight: 0,
            phase: ReleasePhase::Starting,
            since: fixture.now,
            check_revision: None,
            check_passed_at: None,
        };
        fixture.edit_service(web.id, |web| web.release = Some(Box::new(release)));
        (fixture, web.with_revision(revision))
    }

    #[test]
    fn detects_a_weight_without_running_tasks() {
        // A weight of 50% needs one of the two replicas to run in the new set.
        for (state, expected) in [(TaskState::Starting, &["release"][..]), (TaskState::Running, &[])] {
            let (mut fixture, web) = starting_canary();
            let node = fixture.node();
            fixture.task_with(web, 1, Some(node), |task| {
                task.plan.replica_set = NEW_SET;
                task.status.state = state;
            });
            fixture.edit_service(web.id, |web| web.release.as_mut().unwrap().weight = 50);
            assert_eq!(fixture.decision_violations(), expected, "{state:?}");
        }
    }

    #[test]
    fn detects_a_new_task_in_the_live_set() {
        let (mut fixture, new_revision) = starting_canary();
        fixture.task(new_revision, 1, None, TaskState::New);
        assert!(fixture.decision_violations().contains(&"release"));
    }

    #[test]
    fn detects_a_switch_without_a_promotion() {
        let (mut fixture, web) = starting_canary();
        fixture.edit_service(web.id, |web| web.live_set = NEW_SET);
        assert_eq!(fixture.violations(), ["switch"]);
    }
}

//! Explains a service: its task counts, its rollout, and each slot that is not in its desired state.

use std::sync::Arc;

use shoal_proto::id::ServiceId;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::service::{SchedulingMode, Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::RolloutState;

use super::{ExplainContext, Explanation, Issue, LISTED_MAX, job, task, timeline};
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::evict::lost_since;
use crate::orchestrator::restart;
use crate::orchestrator::slot::{self, SlotTasks};
use crate::scheduler::{filter, needs_node};
use crate::status::{ServiceStatus, StatusEvaluator};
use crate::text;

impl<'a> ExplainContext<'a> {
    /// Explains a service. Returns `None` if it does not exist.
    #[must_use]
    pub fn explain_service(&self, id: ServiceId) -> Option<Explanation> {
        let service: &'a Arc<Service> = self.state.service(id)?;
        let mut explanation = Explanation {
            name: service.name.clone(),
            summary: summary(self, service),
            causes: timeline::of_service(self, service),
            ..Explanation::default()
        };
        explanation.facts.extend(rollout(self, service));
        explanation.facts.extend(job::iteration_status(self, service));
        if service.removed_at.is_some() {
            return Some(explanation);
        }
        let health = StatusEvaluator::new(self.state, self.now)
            .service(service)
            .health
            .health;
        // A paused update is already reported by the rollout line.
        if health.state > HealthState::Paused {
            explanation.facts.insert(
                0,
                format!(
                    "{} for {}: {}",
                    health.state,
                    text::since(self.now, health.since),
                    health.reason
                ),
            );
        }
        if let Some(scope) = ServiceContext::new(self.state, service) {
            explanation.issues = issues(self, &scope);
        }
        let omitted = explanation.issues.len().saturating_sub(LISTED_MAX);
        if omitted > 0 {
            explanation
                .facts
                .push(format!("{omitted} more slots are not in their desired state"));
            explanation.issues.truncate(LISTED_MAX);
        }
        let waiting = self.state.tasks_of_service(id).filter(|task| needs_node(task));
        if let Some(waiting) = waiting.min_by_key(|task| task.id) {
            let name = self.task_name(waiting);
            explanation.facts.push(format!(
                "the node results and fixes are for {name}, the first pending task"
            ));
            let summary = explanation.summary.clone();
            explanation.add_placement(self, waiting);
            let first = std::mem::replace(&mut explanation.summary, summary);
            explanation.facts.push(format!("{name}: {first}"));
        }
        let mut lost = self
            .state
            .tasks_of_service(id)
            .map(|task| task::volume_fixes(self, task));
        explanation
            .fixes
            .extend(lost.find(|fixes| !fixes.is_empty()).unwrap_or_default());
        Some(explanation)
    }
}

fn summary(ctx: &ExplainContext<'_>, service: &Arc<Service>) -> String {
    let wanted: Vec<&Arc<Task>> = ctx
        .state
        .tasks_of_service(service.id)
        .filter(|task| task.plan.desired.wants_to_run())
        .collect();
    let ServiceStatus { running, desired, .. } = StatusEvaluator::new(ctx.state, ctx.now).service(service);
    if service.removed_at.is_some() {
        let open = ctx
            .state
            .tasks_of_service(service.id)
            .filter(|task| slot::is_unfinished(task))
            .count();
        return format!("removed; {open} of its tasks have not stopped yet");
    }
    if service.settings.mode.is_job()
        && let Some(job_summary) = job::summary(ctx, service)
    {
        return job_summary;
    }
    let number = ctx
        .state
        .revision(service.revision)
        .map_or(0, |revision| revision.number);
    let waiting = wanted.iter().filter(|task| needs_node(task)).count();
    let waits = match waiting {
        0 => String::new(),
        1 => ", 1 pending".to_owned(),
        many => format!(", {many} pending"),
    };
    format!("{running} of {desired} tasks running{waits}; desired revision is {number}")
}

fn rollout(ctx: &ExplainContext<'_>, service: &Service) -> Option<String> {
    let rollout = service.rollout.as_ref()?;
    let number = |id| ctx.state.revision(id).map_or(0, |revision| revision.number);
    let (from, to) = (number(rollout.from), number(rollout.to));
    let state = match rollout.state {
        RolloutState::Running => "is in progress",
        RolloutState::Paused => "is paused",
        RolloutState::Completed => "is complete",
    };
    let reason = rollout
        .reason
        .as_ref()
        .map(|reason| format!(": {}", text::reason(ctx.state, reason)));
    let reason = reason.unwrap_or_default();
    let failed = match rollout.failed_slots {
        0 => String::new(),
        failed => format!(", {failed} slots failed"),
    };
    let kind = timeline::direction(rollout.direction);
    let order = rollout.stop_first.as_ref().map(|reason| {
        let reason = text::reason(ctx.state, reason);
        format!("; using stop-first although start-first was requested: {reason}")
    });
    let order = order.unwrap_or_default();
    Some(format!(
        "the {kind} from revision {from} to {to} {state}{failed}{reason}{order}"
    ))
}

fn issues<'a>(ctx: &ExplainContext<'a>, scope: &ServiceContext<'a>) -> Vec<Issue> {
    let service = scope.service;
    let slots = slot::classify_slots(scope, &slot::tasks_by_slot(ctx.state, service.id));
    let mut all: Vec<Issue> = if service.settings.mode.is_job() {
        job::issues(ctx, scope, &slots)
    } else {
        let issues = slots
            .values()
            .filter_map(|slot_tasks| slot_issue(ctx, scope, slot_tasks));
        issues.collect()
    };
    match service.settings.mode {
        SchedulingMode::Replicated { replicas } => {
            let missing = usize::try_from(replicas)
                .unwrap_or(usize::MAX)
                .saturating_sub(slots.len());
            if missing > 0 {
                all.push(Issue {
                    name: service.name.clone(),
                    task: None,
                    node: None,
                    status: "not made".to_owned(),
                    reason: format!(
                        "{missing} more tasks are needed; the leader creates them in its next reconcile \
                 pass"
                    ),
                });
            }
        }
        SchedulingMode::Global | SchedulingMode::GlobalJob => {
            let without = ctx
                .state
                .nodes()
                .filter(|node| !slots.contains_key(&SlotKey::Node(node.id)));
            all.extend(without.filter_map(|node| skipped_node_issue(ctx, scope, node)));
        }
        SchedulingMode::ReplicatedJob { .. } => {}
    }
    all
}

/// Returns an issue that explains why a node has no task of a global service.
fn skipped_node_issue(
    ctx: &ExplainContext<'_>,
    scope: &ServiceContext<'_>,
    node: &shoal_proto::object::node::Node,
) -> Option<Issue> {
    let request = scope.request(scope.desired.id)?;
    let obstacle = request.suitability(node).or_else(|| filter::availability(node))?;
    Some(Issue {
        name: ctx.slot_name(&scope.service.name, SlotKey::Node(node.id)),
        task: None,
        node: Some(node.id),
        status: "none".to_owned(),
        reason: format!("the service has no task on this node: {obstacle}"),
    })
}

pub(super) fn slot_issue(
    ctx: &ExplainContext<'_>,
    scope: &ServiceContext<'_>,
    slot_tasks: &SlotTasks<'_>,
) -> Option<Issue> {
    let name = ctx.slot_name(&scope.service.name, slot_tasks.key);
    let Some(main) = slot_tasks.main else {
        return empty_slot_issue(ctx, scope, slot_tasks, name);
    };
    let issue = |task: &Task, reason: String| Issue {
        name,
        task: Some(task.id),
        node: task.plan.node,
        status: lost_since(ctx.state, task)
            .map_or_else(|| task.status.state.to_string(), |_| "unknown".to_owned()),
        reason,
    };
    if let Some(next) = slot_tasks.next {
        let old = text::short_id(main.id);
        let line = task::status_line(ctx, next);
        return Some(issue(next, format!("replacement for {old}: {line}")));
    }
    if main.status.state != TaskState::Running
        || main.plan.pending.is_some()
        || lost_since(ctx.state, main).is_some()
    {
        return Some(issue(main, task::status_line(ctx, main)));
    }
    if !scope.is_up_to_date(main) {
        let number = ctx
            .state
            .revision(main.plan.revision)
            .map_or(0, |revision| revision.number);
        let turn = if scope.is_paused() {
            "the rollout is paused"
        } else {
            "waiting to be updated"
        };
        return Some(issue(main, format!("still running revision {number}: {turn}")));
    }
    (!scope.task_node_state(main).is_valid()).then(|| issue(main, task::status_line(ctx, main)))
}

/// Returns an issue for a slot that stays empty because its restart policy allows no more restarts. Returns
/// `None` for any other slot without a current task.
fn empty_slot_issue(
    ctx: &ExplainContext<'_>,
    scope: &ServiceContext<'_>,
    slot_tasks: &SlotTasks<'_>,
    name: String,
) -> Option<Issue> {
    let slot = ctx.state.slot(scope.service.id, slot_tasks.key)?;
    let exhausted = restart::is_exhausted(&scope.service.settings.restart, slot);
    let reason = slot.exhausted.as_ref().filter(|_| exhausted)?;
    let last = slot_tasks.all.last();
    let ended = last.map(|last| format!("; last task: {}", task::status_line(ctx, last)));
    Some(Issue {
        name,
        task: last.map(|last| last.id),
        node: last.and_then(|last| last.plan.node),
        status: "empty".to_owned(),
        reason: format!("{}{}", text::reason(ctx.state, reason), ended.unwrap_or_default()),
    })
}

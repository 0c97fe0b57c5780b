//! Explains a service for `shoal why`: its task counts, its rollout, and each slot that is not in its desired
//! state.
//!
//! A slot is one replica's position in the service, such as `web.1`, which successive tasks fill. Each slot
//! with a problem becomes an `Issue`, one row of the output.

use std::sync::Arc;

use shoal_proto::id::ServiceId;
use shoal_proto::object::health::{Health, HealthState};
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{SchedulingMode, Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};

use super::{ExplainContext, Explanation, Fix, Issue, job, task, timeline};
use crate::ops::service::hostname::hostname_warning;
use crate::orchestrator::context::{ServiceContext, TaskNodeState};
use crate::orchestrator::slot::{self, SlotTasks};
use crate::orchestrator::{listen, restart};
use crate::scheduler::{filter, needs_node};
use crate::state::State;
use crate::state::predicates::is_starting;
use crate::status::{ServiceStatus, StatusEvaluator};
use crate::text;

impl ExplainContext<'_> {
    /// Explains a service. Returns `None` if it does not exist.
    pub fn explain_service(&self, id: ServiceId) -> Option<Explanation> {
        let service = self.state.service(id)?;
        let status = self.status().service(service);
        let mut explanation = Explanation {
            name: service.name.clone(),
            summary: summary(self, service, &status),
            causes: timeline::for_service(self, service),
            ..Explanation::default()
        };
        // Describe the health, the rollout and the job run.
        let facts = &mut explanation.facts;
        let Health { state, reason, since } = status.health.health;
        // Report only states that are worse than `Paused`. The rollout line already reports a paused update.
        if state > HealthState::Paused && service.removed_at.is_none() {
            let (name, since) = (&service.name, text::since(self.now, since));
            facts.push(format!("{name} has been {state} for {since}: {reason}"));
        }
        let late_failure = self.status().late_failure(service);
        facts.extend(late_failure.map(|task| describe_late_failure(self, service, task)));
        facts.extend(
            service
                .rollout
                .iter()
                .map(|rollout| describe_rollout(self, rollout)),
        );
        facts.extend(self.status().describe_release(service));
        facts.extend(service.job.iter().map(|job| job::run_status(self, service, job)));
        explanation.add_writer_wait(self, service);
        if service.removed_at.is_some() {
            return Some(explanation);
        }
        if service.is_stopped() {
            explanation.fixes.extend(start_fix(self, service));
            return Some(explanation);
        }
        let desired = self.state.revision(service.revision);
        explanation.facts.extend(
            desired.and_then(|desired| hostname_warning(&service.name, &service.settings, &desired.template)),
        );
        explanation.facts.extend(
            ServiceContext::new(self.state, service).and_then(|scope| describe_unused_targets(&scope)),
        );

        // List the issues, and explain the placement of the oldest pending task.
        if let Some(service_ctx) = ServiceContext::for_live_set(self.state, service) {
            explanation.set_issues(issues(self, &service_ctx));
        }
        let pending = self.state.tasks_of_service(id).filter(|task| needs_node(task));
        if let Some(task) = pending.min_by_key(|task| task.id)
            && let Some(status) = explanation.add_placement(self, task)
        {
            let name = self.task_name(task);
            let fact = format!("the node results and fixes are for {name}, which is {status}");
            explanation.facts.push(fact);
        }
        // Suggest recovery steps for the first task that has any.
        for task in self.state.tasks_of_service(id) {
            if explanation.add_recovery(self, task) {
                break;
            }
        }
        explanation.add_neighbours(self, service);
        explanation
            .fixes
            .extend(rollback_fix(service, state, late_failure.is_some()));
        explanation.fixes.extend(return_fix(service));
        explanation.fixes.extend(min_available_fix(self, service));
        Some(explanation)
    }
}

impl Explanation {
    /// Suggests reading the log if the service's program has failed, and no other fix was found. Call it last.
    pub fn add_log_fix(&mut self, state: &State, status: &StatusEvaluator<'_>, service: &Arc<Service>) {
        let reason = service
            .rollout
            .as_ref()
            .and_then(|rollout| rollout.reason.as_ref());
        let has_failed = reason.is_some_and(Reason::is_rollout_failure)
            || status.service(service).health.crashing > 0
            || (self.issues.iter()).any(|issue| matches!(issue.status.as_str(), "failed" | "empty"));
        let has_log = state
            .tasks_of_service(service.id)
            .any(|task| task.status.state == TaskState::Failed && task.status.exit_code.is_some());
        if self.fixes.is_empty() && has_failed && has_log && service.removed_at.is_none() {
            self.fixes.push(Fix {
                changes: Vec::new(),
                description: "find the program's error in its log, and deploy a corrected version".to_owned(),
                commands: vec![format!("shoal service logs {}", service.name)],
            });
        }
    }
}

fn describe_unused_targets(scope: &ServiceContext<'_>) -> Option<String> {
    let ports: Vec<String> = listen::unused_targets(scope).iter().map(u16::to_string).collect();
    (!ports.is_empty()).then(|| {
        format!(
            "nothing listens on container port {}: publish the port that the program uses, and bind it to 0.0.0.0",
            ports.join(" or ")
        )
    })
}

/// Names the release after which the service began to crash.
fn describe_late_failure(ctx: &ExplainContext<'_>, service: &Service, crashed: &Task) -> String {
    let stack = service.stack.and_then(|id| ctx.state.stack(id));
    let deploy = stack.and_then(|stack| {
        let revision = stack.revisions.iter().find(|it| it.has_left_crashing(service))?;
        Some(format!(
            "the deploy of revision {} of stack {}",
            revision.number, stack.name
        ))
    });
    let update = || {
        format!(
            "the update to service revision {}",
            ctx.revision_number(service.revision)
        )
    };
    let cause = ctx.reason(&restart::end_reason(crashed));
    format!(
        "the crashes began after {}: {cause}",
        deploy.unwrap_or_else(update)
    )
}

fn start_fix(ctx: &ExplainContext<'_>, service: &Service) -> Option<Fix> {
    let stack = ctx.state.stack(service.stack?)?;
    Some(Fix {
        changes: Vec::new(),
        description: "start the stopped service".to_owned(),
        commands: vec![format!("shoal stack start {} {}", stack.name, service.name)],
    })
}

/// Suggests undoing an update that has taken the service down, is paused with failures, or has failed after it completed.
fn rollback_fix(service: &Service, health: HealthState, has_failed_later: bool) -> Option<Fix> {
    let rollout = service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.direction == RolloutDirection::Update)?;
    let has_failed = match rollout.state {
        RolloutState::Running => health == HealthState::Down,
        RolloutState::Paused => rollout.failed_slots > 0,
        RolloutState::Completed => has_failed_later,
    };
    has_failed.then(|| Fix {
        changes: Vec::new(),
        description: "roll back the failed update".to_owned(),
        commands: vec![format!("shoal service rollback {}", service.name)],
    })
}

/// Suggests returning to the good revision after a rollback away from it has failed.
fn return_fix(service: &Service) -> Option<Fix> {
    service.has_failed_to_leave_good_revision().then(|| Fix {
        changes: Vec::new(),
        description: "return to the version that worked before the rollback".to_owned(),
        commands: vec![format!("shoal service rollback {}", service.name)],
    })
}

/// Suggests lowering `min_available` if it holds back an update or a move.
fn min_available_fix(ctx: &ExplainContext<'_>, service: &Service) -> Option<Fix> {
    let mut tasks = ctx.state.tasks_of_service(service.id);
    tasks.find_map(|task| match task.plan.pending.as_deref()? {
        Reason::MinAvailable { running, .. } => Some(Fix {
            changes: Vec::new(),
            description: "proceed with fewer running replicas".to_owned(),
            commands: vec![format!(
                "shoal service update --min-available {running} {}",
                service.name
            )],
        }),
        _ => None,
    })
}

/// Returns the first line of the explanation, such as `2 of 3 tasks running; desired service revision is 4`.
fn summary(ctx: &ExplainContext<'_>, service: &Arc<Service>, status: &ServiceStatus) -> String {
    let tasks = ctx.state.tasks_of_service(service.id);
    if service.removed_at.is_some() {
        let unfinished = tasks.filter(|task| !task.status.state.is_terminal()).count();
        return format!("removed; waiting for {} to stop", text::count(unfinished, "task"));
    }
    let ServiceStatus { running, desired, .. } = status;
    let revision = ctx.revision_number(service.task_revision());
    if let (Some(policy), None) = (&service.settings.schedule, service.active_run()) {
        return format!("no run is active; the schedule is {}", policy.schedule);
    }
    if let Some(service_ctx) =
        ServiceContext::new(ctx.state, service).filter(|_| service.settings.mode.is_job())
    {
        let progress = job::progress(ctx, &service_ctx, *running);
        return format!("{progress}; the current run is service revision {revision}");
    }
    let pending = match tasks.filter(|task| needs_node(task)).count() {
        0 => String::new(),
        count => format!(", {count} pending"),
    };
    format!("{running} of {desired} tasks running{pending}; desired service revision is {revision}")
}

fn describe_rollout(ctx: &ExplainContext<'_>, rollout: &Rollout) -> String {
    let state = match rollout.state {
        RolloutState::Running => "in progress",
        RolloutState::Paused => "paused",
        RolloutState::Completed => "complete",
    };
    let mut line = format!("the {} is {state}", ctx.rollout_name(rollout));
    if rollout.failed_slots > 0 {
        line += &format!(" with {}", text::count(rollout.failed_slots, "failed slot"));
    }
    // A paused rollback holds its own failure. Any other holds that of the update that it undoes.
    if rollout.direction == RolloutDirection::Rollback
        && rollout.state != RolloutState::Paused
        && rollout.reason.as_ref().is_some_and(Reason::is_rollout_failure)
    {
        line += "; the update had failed";
    }
    line += &text::because(ctx.state, rollout.reason.as_ref());
    if let Some(reason) = &rollout.stop_first {
        let reason = ctx.reason(reason);
        line += &format!("; it uses stop-first although start-first was requested: {reason}");
    }
    line
}

/// Returns an issue for each slot that is not in its desired state, and for tasks that were not created.
fn issues(ctx: &ExplainContext<'_>, service_ctx: &ServiceContext<'_>) -> Vec<Issue> {
    let service = service_ctx.service;
    let tasks = slot::tasks_by_slot(service_ctx.state, service.id);
    let slots = slot::classify_slots(service_ctx, &slot::live_tasks(service, &tasks));
    let is_job = service.settings.mode.is_job();
    let relevant = slots
        .values()
        .filter(|slot| !is_job || job::is_unfinished_slot(ctx, service_ctx, slot));
    let mut issues: Vec<Issue> = relevant
        .filter_map(|slot| slot_issue(ctx, service_ctx, slot))
        .collect();
    // Add the tasks of a canary or blue-green release that are still starting.
    let starting_previews = tasks.iter().filter(|task| {
        service.role_of(&task.plan) == TaskRole::Preview
            && task.plan.desired.wants_to_run()
            && is_starting(task)
    });
    issues.extend(starting_previews.map(|task| task::issue(ctx, task)));
    // Add the slots that have no task at all.
    match service.settings.mode {
        SchedulingMode::Replicated { replicas } if replicas > slots.len() as u64 => {
            let missing = text::count(replicas - slots.len() as u64, "more task");
            issues.push(Issue {
                name: service.name.clone(),
                task: None,
                node: None,
                // Clients depend on this value. The CLI prints it as `not created`.
                status: "not created".to_owned(),
                reason: format!("the leader has yet to create {missing}"),
            });
        }
        _ if service.runs.is_some() && service.active_run().is_none() => {}
        SchedulingMode::Global | SchedulingMode::GlobalJob => {
            let nodes = ctx.state.nodes();
            let skipped = nodes.filter(|node| !slots.contains_key(&SlotKey::Node(node.id)));
            issues.extend(skipped.filter_map(|node| skipped_node_issue(service_ctx, node)));
        }
        SchedulingMode::Replicated { .. } | SchedulingMode::ReplicatedJob { .. } => {}
    }
    issues
}

/// Returns an issue that explains why a node has no task of a global service.
fn skipped_node_issue(service_ctx: &ServiceContext<'_>, node: &Node) -> Option<Issue> {
    let request = service_ctx.request(service_ctx.desired.id)?;
    let obstacle = request
        .suitability_obstacle(node)
        .or_else(|| filter::availability_obstacle(node))?;
    Some(Issue {
        name: text::slot_name(service_ctx.state, service_ctx.service.id, SlotKey::Node(node.id)),
        task: None,
        node: Some(node.id),
        status: "none".to_owned(),
        reason: format!("the service has no task here, because {obstacle}"),
    })
}

/// Returns the slot's issue, or `None` if its task is running, up to date and may stay on its node.
fn slot_issue(
    ctx: &ExplainContext<'_>,
    service_ctx: &ServiceContext<'_>,
    slot: &SlotTasks<'_>,
) -> Option<Issue> {
    // `main` is the task that fills the slot, and `next` is its replacement, if it has one.
    let Some(main) = slot.main else {
        return empty_slot_issue(ctx, service_ctx, slot);
    };
    let mut issue = task::issue(ctx, slot.next.unwrap_or(main));
    let is_running = main.status.state == TaskState::Running && ctx.status().unknown_task(main).is_none();
    if slot.next.is_some() {
        let wait = main.plan.pending.as_deref().filter(|_| is_running);
        issue.reason = wait.map_or(issue.reason, |wait| ctx.reason(wait));
    } else if is_running && main.plan.pending.is_none() {
        let revision = ctx.revision_number(main.plan.revision);
        issue.reason = match (service_ctx.is_up_to_date(main), service_ctx.task_node_state(main)) {
            (false, _) if service_ctx.is_paused() => {
                format!("it stays at service revision {revision} while the rollout is paused")
            }
            (false, _) => format!("waiting to be updated from service revision {revision}"),
            (true, TaskNodeState::MustLeave(reason)) => {
                format!("waiting to be moved: {}", ctx.reason(&reason))
            }
            // The message of a running task is its agent's warning.
            (true, _) if !main.status.message.is_empty() => main.status.message.clone(),
            (true, _) => return None,
        };
    }
    issue
        .reason
        .extend(task::failed_start(ctx, slot.next.unwrap_or(main)));
    Some(issue)
}

/// Returns an issue for a slot that stays empty because its restart policy allows no more restarts. Returns
/// `None` for any other slot without a current task.
fn empty_slot_issue(
    ctx: &ExplainContext<'_>,
    service_ctx: &ServiceContext<'_>,
    slot: &SlotTasks<'_>,
) -> Option<Issue> {
    let record = ctx.state.slot(service_ctx.service.id, slot.key)?;
    let is_exhausted = restart::is_exhausted(&service_ctx.service.settings.effective_restart(), record);
    let exhausted = ctx.reason(record.exhausted.as_ref().filter(|_| is_exhausted)?);
    let last = slot.all.last();
    let reason = match last.map(|last| task::issue(ctx, last).reason) {
        Some(exit_reason) if exit_reason.contains(&exhausted) => exit_reason,
        Some(exit_reason) => format!("{exit_reason}; {exhausted}"),
        None => exhausted,
    };
    Some(Issue {
        name: text::slot_name(ctx.state, service_ctx.service.id, slot.key),
        task: last.map(|last| last.id),
        node: last.and_then(|last| last.plan.node),
        status: "empty".to_owned(),
        reason,
    })
}

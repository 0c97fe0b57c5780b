//! The event log of the test cluster, which is the output of the golden scripts. It records the leader's
//! decisions and how tasks ended, and omits the agents' routine progress.
//!
//! A task is named like `web.1/2`, the second task of the slot (replica) `web.1`, and `r3` is revision 3 of
//! its service. Some of the wording is terse:
//!
//! | text | meaning |
//! | --- | --- |
//! | `for X` | the task replaces X |
//! | `reuses reservation` | the task reuses its predecessor's reservation |
//! | `delayed until` | the end of the restart delay |
//! | `desired r3`, `r3 is good` | the revision is desired, or has run in all slots for the monitoring period |

use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::spec::generic;

use super::World;

/// Appends a message to the log, with the seconds since the cluster was created.
pub(crate) fn log_line(world: &mut World, message: String) {
    let ms = world.now.ms_since(world.started_at);
    world.log.push(format!("{:>6.1}s {message}", ms as f64 / 1e3));
}

/// Logs the node, task and service changes since `before`.
pub(crate) fn log_changes(world: &mut World, before: &State) {
    let state = world.state.clone();
    for (old, new) in state.nodes_since(before) {
        if let (Some(old), Some(new)) = (old, new)
            && old.status.state != new.status.state
        {
            log_line(world, format!("{} is {}", new.name(), new.status.state));
        }
    }
    // Ids with the same timestamp sort randomly, so order the output by slot.
    let mut tasks: Vec<_> = state.tasks_since(before).collect();
    tasks.sort_by_key(|(old, new)| {
        old.or(*new)
            .map(|task| (task.plan.service, task.plan.slot, old.is_none()))
    });
    for (old, new) in tasks {
        match (old, new) {
            (None, Some(task)) => {
                assign_task_name(world, &state, task);
                let message = describe_new_task(world, &state, task);
                log_line(world, message);
            }
            (Some(old), Some(new)) => log_task_change(world, &state, old, new),
            (Some(old), None) => {
                let message = format!("{} deleted", world.names[&old.id]);
                log_line(world, message);
            }
            (None, None) => {}
        }
    }
    for (old, new) in state.services_since(before) {
        match (old, new) {
            (Some(old), Some(new)) => log_service_change(world, &state, old, new),
            (Some(old), None) => log_line(world, format!("{}: deleted", old.name)),
            _ => {}
        }
    }
}

/// Names a new task after its slot and its position in it: `web.1/2` is the second task of slot `web.1`.
fn assign_task_name(world: &mut World, state: &State, task: &Task) {
    let slot = slot_name(state, task);
    let nth = world.tasks_created.entry(slot.clone()).or_insert(0_usize);
    *nth += 1;
    world.names.insert(task.id, format!("{slot}/{nth}"));
}

pub(crate) fn slot_name(state: &State, task: &Task) -> String {
    let service = state
        .service(task.plan.service)
        .map_or("?", |service| service.name.as_str());
    match task.plan.slot {
        slot @ SlotKey::Number(_) => format!("{service}.{slot}"),
        SlotKey::Node(node) => format!("{service}.{}", node_name(state, node)),
    }
}

fn describe_new_task(world: &World, state: &State, task: &Task) -> String {
    let number = state
        .revision(task.plan.revision)
        .map_or(0, |revision| revision.number);
    let mut message = format!(
        "{} of r{number}, desired {}",
        world.names[&task.id], task.plan.desired
    );
    match (task.plan.node, task.plan.pending.as_deref()) {
        (Some(node), pending) => {
            message += &format!(
                ", on {}{}",
                node_name(state, node),
                describe_generic_resources(task)
            );
            message += &pending
                .map(|cause| format!(", {}", format_reason(world, cause)))
                .unwrap_or_default();
        }
        (None, Some(reason)) => message += &format!(", waits: {}", format_reason(world, reason)),
        (None, None) => message += ", unplaced",
    }
    if let Some((old, reason)) = task.plan.replaces() {
        message += &format!(
            ", for {}: {}",
            task_name(world, &old),
            format_reason(world, reason)
        );
    }
    if task.plan.inherits_from.is_some() {
        message += ", reuses reservation";
    }
    if let Some((since, delay_ms)) = task.plan.start_after() {
        let until = (since + delay_ms).ms_since(world.started_at);
        message += &format!(", delayed until {:.1}s", until as f64 / 1e3);
    }
    message
}

fn log_task_change(world: &mut World, state: &State, old: &Task, new: &Task) {
    let task_label = world.names[&new.id].clone();
    if old.plan.desired != new.plan.desired {
        let mut message = format!("{task_label} desired {}", new.plan.desired);
        if let Some(reason) = new
            .plan
            .stop_reason
            .as_deref()
            .filter(|_| old.plan.stop_reason.is_none())
        {
            message += &format!(": {}", format_reason(world, reason));
        }
        log_line(world, message);
    }
    log_drain(world, &task_label, old, new);
    if old.plan.node != new.plan.node
        && let Some(node) = new.plan.node
    {
        let reuse_note = if new.plan.inherits_from.is_some() {
            ", reuses reservation"
        } else {
            ""
        };
        log_line(
            world,
            format!(
                "{task_label} placed on {}{}{reuse_note}",
                node_name(state, node),
                describe_generic_resources(new)
            ),
        );
    }
    if old.plan.pending != new.plan.pending
        && let Some(reason) = new.plan.pending.as_deref()
    {
        let message = format!("{task_label} waits: {}", format_reason(world, reason));
        log_line(world, message);
    }
    let ended_by_itself = matches!(
        new.status.state,
        TaskState::Failed | TaskState::Rejected | TaskState::Orphaned | TaskState::Complete
    );
    if old.status.state != new.status.state && ended_by_itself {
        log_line(world, format!("{task_label} {}", new.status.state));
    }
}

/// Formats a task's generic resources as ` with gpu=a`. Empty if it has none.
fn describe_generic_resources(task: &Task) -> String {
    match task.plan.generic_resources.is_empty() {
        true => String::new(),
        false => format!(
            " with {}",
            generic::format_resources(&task.plan.generic_resources)
        ),
    }
}

fn log_drain(world: &mut World, name: &str, old: &Task, new: &Task) {
    match (&old.plan.connection_drain, &new.plan.connection_drain) {
        (None, Some(_)) => log_line(world, format!("{name} removed from load balancing")),
        (Some(_), None) => log_line(world, format!("{name} restored to load balancing")),
        (Some(old), Some(new)) if old != new => {
            let unacked: Vec<String> = new.unacked.iter().map(|node| world.nodes[node].clone()).collect();
            let message = match unacked.as_slice() {
                [] => format!("{name} draining connections"),
                nodes => format!("{name} draining connections, no ack from {}", nodes.join(" ")),
            };
            log_line(world, message);
        }
        _ => {}
    }
}

fn log_service_change(world: &mut World, state: &State, old: &Service, new: &Service) {
    let number = |id| state.revision(id).map_or(0, |revision| revision.number);
    if old.revision != new.revision {
        log_line(world, format!("{}: desired r{}", new.name, number(new.revision)));
    }
    log_rollout_change(world, old, new);
    let job_state = |service: &Service| service.job.as_ref().map(|job| (job.iteration, job.state));
    if job_state(old) != job_state(new)
        && let Some(job) = &new.job
    {
        let cause = job
            .reason
            .as_ref()
            .map(|reason| format!(": {}", format_reason(world, reason)));
        let cause = cause.unwrap_or_default();
        log_line(world, format!("{}: job {}{cause}", new.name, job.state));
    }
    let stops_first = |service: &Service| service.rollout.as_ref().and_then(|it| it.stop_first.clone());
    if stops_first(old).is_none()
        && let Some(reason) = stops_first(new)
    {
        let cause = format_reason(world, &reason);
        log_line(world, format!("{}: stops old tasks first: {cause}", new.name));
    }
    if old.good_revision != new.good_revision {
        log_line(
            world,
            format!("{}: r{} is good", new.name, new.good_revision.map_or(0, number)),
        );
    }
}

fn log_rollout_change(world: &mut World, old: &Service, new: &Service) {
    let stage = |service: &Service| service.rollout.as_ref().map(|r| (r.state, r.direction, r.to));
    if stage(old) != stage(new)
        && let Some(rollout) = &new.rollout
    {
        let direction = match rollout.direction {
            RolloutDirection::Update => "update",
            RolloutDirection::Rollback => "rollback",
        };
        let message = match rollout.state {
            RolloutState::Running => "begins",
            RolloutState::Paused => "paused",
            RolloutState::Completed => "completed",
        };
        let cause = rollout
            .reason
            .as_ref()
            .map(|reason| format!(": {}", format_reason(world, reason)));
        log_line(
            world,
            format!("{}: {direction} {message}{}", new.name, cause.unwrap_or_default()),
        );
    }
    let release = |service: &Service| service.release.as_ref().map(ToString::to_string);
    if release(old) != release(new) {
        let message = release(new).unwrap_or_else(|| "release ends".to_owned());
        log_line(world, format!("{}: {message}", new.name));
    }
    let waits_for = |service: &Service| {
        let running = service
            .rollout
            .as_ref()
            .filter(|r| r.state == RolloutState::Running);
        running.and_then(|rollout| rollout.reason.clone())
    };
    if stage(old) == stage(new)
        && waits_for(old) != waits_for(new)
        && let Some(reason) = waits_for(new)
    {
        log_line(
            world,
            format!("{}: update waits: {}", new.name, format_reason(world, &reason)),
        );
    }
}

/// Formats a reason with names instead of ids.
fn format_reason(world: &World, reason: &Reason) -> String {
    let mut message = reason.to_string();
    for (id, name) in &world.nodes {
        message = message.replace(&format!("node {id}"), name);
    }
    if message.contains("by task ") {
        for (id, name) in &world.names {
            let id = shoal_proto::object::reason::short_id(*id);
            message = message.replace(&format!("task {id}"), name);
        }
    }
    message
}

fn task_name(world: &World, id: &shoal_proto::id::TaskId) -> String {
    world.names.get(id).cloned().unwrap_or_else(|| "?".to_owned())
}

fn node_name(state: &State, id: NodeId) -> String {
    state
        .node(id)
        .map_or_else(|| "a removed node".to_owned(), |node| node.name().into_owned())
}

/// Summarizes the state without times or ids, so that runs with different timing can be compared.
pub(crate) fn outcome(world: &World) -> Vec<String> {
    let state = &world.state;
    let number = |id| state.revision(id).map_or(0, |revision| revision.number);
    let mut lines = Vec::new();
    for service in state.services() {
        let rollout = service.rollout.as_ref();
        let rollout = rollout.map(|rollout| {
            (
                rollout.direction,
                rollout.state,
                number(rollout.to),
                rollout.failed_slots,
            )
        });
        let good = service.good_revision.map(number);
        lines.push(format!(
            "{} r{} {rollout:?} good {good:?} release {:?}",
            service.name,
            number(service.revision),
            service.release.as_ref().map(ToString::to_string)
        ));
        // Skip terminal tasks, because the time at which they are pruned varies.
        let is_unfinished = |task: &&std::sync::Arc<Task>| !task.status.state.is_terminal();
        for task in state.tasks_of_service(service.id).filter(is_unfinished) {
            let (slot, node) = (
                slot_name(state, task),
                task.plan.node.map(|node| node_name(state, node)),
            );
            lines.push(format!(
                "{slot} r{} {} desired {} on {node:?}",
                number(task.plan.revision),
                task.status.state,
                task.plan.desired
            ));
        }
    }
    for revision in state.stacks().flat_map(|stack| &stack.revisions) {
        let outcome = revision.outcome.as_ref().map(|outcome| outcome.state);
        lines.push(format!(
            "stack r{} {outcome:?} restores {:?}",
            revision.number, revision.restores
        ));
    }
    lines.extend(
        world
            .tasks_created
            .iter()
            .map(|(slot, count)| format!("{slot} had {count} tasks")),
    );
    lines.sort();
    lines
}

//! Converts object changes into events: the object, the change and its cause.
//!
//! Changes that do not matter to an operator, such as pruning the task history, produce no event.

mod describe;

use serde_json::{Value, json};
use shoal_proto::object::node::{Availability, HOST_SHUTDOWN, Node, NodeState};
use shoal_proto::object::service::{SchedulingMode, Service};
use shoal_proto::object::stack::Stack;
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::object::{Actor, Meta};
use shoal_proto::time::Timestamp;

pub use self::describe::EventDescriber;
use shoal_text::words::text_or_empty;

use crate::api::{ContentRow, Notice, TaskRow, WatchedObject};
use crate::inspect;
use crate::view::task::note;

/// The name of an event and its message.
type Event = (String, String);

/// One line of event output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventRow {
    /// Time of the event. `None` if the change leaves no timestamp, as with a deleted object.
    pub at: Option<Timestamp>,
    /// Object type, such as `node`, `service` or `task`.
    pub kind: &'static str,
    /// Object name, such as `web.2` or `h3`.
    pub name: String,
    /// Name of the service that the event concerns, or empty.
    pub service: String,
    /// Name of the node that the event concerns, or empty.
    pub node: String,
    /// Event name for filters, such as `failed`, `down` or `updated`.
    pub event: String,
    /// Human-readable description, including the reason.
    pub message: String,
}

impl EventRow {
    pub fn new(kind: &'static str, name: &str, at: Option<Timestamp>, (event, message): Event) -> Self {
        let name_if = |expected: &str| if kind == expected { name } else { "" }.to_owned();
        Self {
            at,
            kind,
            name: name.to_owned(),
            service: name_if("service"),
            node: name_if("node"),
            event,
            message,
        }
    }

    /// Describes a leader election or a health change, which changes no object.
    pub fn from_notice(notice: Notice, at: Option<Timestamp>) -> Self {
        let kind = match notice.kind.as_str() {
            "service" => "service",
            "route" => "route",
            _ => "cluster",
        };
        Self::new(kind, &notice.name, at, (notice.event, notice.message))
    }

    /// Returns whether the event indicates a problem and is highlighted.
    pub fn is_problem(&self) -> bool {
        [
            "failed",
            "rejected",
            "orphaned",
            "down",
            "unhealthy",
            "pending",
            "degraded",
            "no quorum",
            "paused",
        ]
        .iter()
        .any(|keyword| self.event.contains(keyword) && self.event != "shutdown")
    }

    /// Converts the event to JSON. `index` is the Raft index of the change.
    pub fn to_json(&self, index: u64) -> Value {
        json!({
            "Index": index,
            "Time": self.at.map(inspect::time),
            "Type": self.kind,
            "Object": self.name,
            "Service": self.service,
            "Node": self.node,
            "Action": self.event,
            "Message": self.message,
        })
    }
}

/// Returns the events for one object change. Irrelevant changes yield none.
fn events_for_change(before: Option<&WatchedObject>, after: Option<&WatchedObject>) -> Vec<EventRow> {
    use WatchedObject as Object;
    let events = match (before, after) {
        (Some(Object::Task(before)), Some(Object::Task(after))) => return task_events(Some(before), after),
        (_, Some(Object::Task(after))) => return task_events(None, after),
        (Some(Object::Node(before)), Some(Object::Node(after))) => return node_events(before, after),
        (Some(Object::Service(before)), Some(Object::Service(after))) => service_events(before, after),
        (Some(Object::Stack(before)), Some(Object::Stack(after))) => stack_events(Some(before), after),
        (None, Some(Object::Stack(after))) => stack_events(None, after),
        (Some(Object::Content(_, before)), Some(Object::Content(_, after))) => content_events(before, after),
        (Some(Object::ClusterSpec(before)), Some(Object::ClusterSpec(after))) if before != after => {
            vec![event("updated", "settings changed")]
        }
        // No event: a task's termination, or the removal of a service or stack, was reported before its
        // record is deleted.
        (Some(Object::Task(_) | Object::Service(_) | Object::Stack(_)), None) => Vec::new(),
        (Some(object), None) => removal_events(object),
        (None, Some(object @ Object::Node(_))) => creation_events(object, "joined"),
        (None, Some(object)) => creation_events(object, "created"),
        (Some(_), Some(_)) | (None, None) => Vec::new(),
    };
    let Some((kind, name, meta)) = after.or(before).map(identify) else {
        return Vec::new();
    };
    // A deleted object has no timestamp for its deletion.
    let at = after.and(meta).map(|meta| meta.updated_at);
    let row = |event| EventRow::new(kind, &name, at, event);
    events.into_iter().map(row).collect()
}

/// Returns an object's kind, name and metadata.
fn identify(object: &WatchedObject) -> (&'static str, String, Option<&Meta>) {
    match object {
        WatchedObject::Node(node) => ("node", node.name().into_owned(), Some(&node.meta)),
        WatchedObject::Service(service) => ("service", service.name.clone(), Some(&service.meta)),
        WatchedObject::Task(row) => ("task", row.name(), Some(&row.task.meta)),
        WatchedObject::Network(network) => ("network", network.spec.name.clone(), Some(&network.meta)),
        WatchedObject::Content(kind, row) => (kind.as_str(), row.name.clone(), Some(&row.meta)),
        WatchedObject::Volume(volume) => ("volume", volume.name.clone(), Some(&volume.meta)),
        WatchedObject::Stack(stack) => ("stack", stack.name.clone(), Some(&stack.meta)),
        WatchedObject::ClusterSpec(_) => ("cluster", "cluster settings".to_owned(), None),
    }
}

fn event(name: impl ToString, message: impl Into<String>) -> Event {
    (name.to_string(), message.into())
}

/// Formats the author of a change, such as ` by ann (service update web)`. Empty for changes that the cluster
/// makes itself.
fn author_suffix(meta: &Meta) -> String {
    match (&meta.cause.actor, meta.cause.action.as_str()) {
        (Actor::Leader, _) => String::new(),
        (actor, "") => format!(" by {}", inspect::actor(actor)),
        (actor, action) => format!(" by {} ({action})", inspect::actor(actor)),
    }
}

/// Formats `prefix` and `text`, or nothing if `text` is empty.
fn suffix(prefix: &str, text: &str) -> String {
    match text {
        "" => String::new(),
        text => format!("{prefix}{text}"),
    }
}

/// Returns the event called `name` for a new object, with its author. Cluster settings yield no event.
fn creation_events(object: &WatchedObject, name: &str) -> Vec<Event> {
    match identify(object) {
        (_, _, Some(meta)) => vec![event(name, format!("{name}{}", author_suffix(meta)))],
        (_, _, None) => Vec::new(),
    }
}

/// Returns the event for a deleted object, whose author is unknown. Cluster settings yield no event.
fn removal_events(object: &WatchedObject) -> Vec<Event> {
    match object {
        WatchedObject::ClusterSpec(_) => Vec::new(),
        _ => vec![event("removed", "removed")],
    }
}

/// Returns the events for a task that replaces another, gets a new pending reason, starts running, terminates
/// or becomes unhealthy.
fn task_events(before: Option<&TaskRow>, row: &TaskRow) -> Vec<EventRow> {
    let task = &row.task;
    let old = before.map(|row| &row.task);
    let state = task.status.state;
    let on_node = suffix(" on ", &row.node);
    let mut events = Vec::new();
    let mut add = |at, name: &str, message: String| {
        let mut event_row = EventRow::new("task", &row.name(), Some(at), event(name, message));
        event_row.service = row.service.clone();
        event_row.node = row.node.clone();
        events.push(event_row);
    };
    if old.is_none()
        && let Some((_, reason)) = task.plan.replaces()
    {
        let message = format!("replaced by a new task{on_node}: {reason}");
        add(task.meta.created_at, "replaced", message);
    }
    let is_new_reason = old.is_none_or(|old| old.plan.pending != task.plan.pending);
    if let Some(reason) = &task.plan.pending
        && is_new_reason
        && !state.is_terminal()
    {
        add(task.meta.updated_at, "pending", format!("pending: {reason}"));
    }
    let is_notable = state.is_terminal() || state == TaskState::Running;
    if is_notable && old.is_none_or(|old| old.status.state != state) {
        let code = match task.status.exit_code {
            Some(code) if code != 0 && state == TaskState::Failed => format!(" with exit code {code}"),
            _ => String::new(),
        };
        let reason = suffix(": ", &note(row).replace('\n', " "));
        let message = format!("{state}{on_node}{code}{reason}");
        add(task.status.since, &state.to_string(), message);
    }
    if task.status.healthy == Some(false) && old.and_then(|old| old.status.healthy) == Some(true) {
        add(
            task.meta.updated_at,
            "unhealthy",
            format!("is unhealthy{on_node}"),
        );
    }
    events
}

/// Returns the events for a change of a node's state, or of its `plan`: its availability and role.
fn node_events(before: &Node, after: &Node) -> Vec<EventRow> {
    let mut events = Vec::new();
    let mut add = |at, event| events.push(EventRow::new("node", &after.name(), Some(at), event));
    let (status, plan) = (&after.status, &after.plan);
    let changed_at = after.meta.updated_at;
    if before.status.state != status.state {
        let is_shutting_down = text_or_empty(status.reason.as_ref()) == HOST_SHUTDOWN;
        let message = match status.state {
            NodeState::Ready => "is ready",
            NodeState::Down if is_shutting_down => &format!("is down: {HOST_SHUTDOWN}"),
            NodeState::Down => "is down: no heartbeat from its agent",
            NodeState::EngineDown => "is down: Docker Engine is not responding",
            NodeState::Unknown => "state is not known yet",
        };
        add(status.since, event(status.state, message));
    }
    if before.plan.availability != plan.availability {
        let message = match plan.availability {
            Availability::Active => "accepts tasks again",
            Availability::Pause => "accepts no new tasks",
            Availability::Drain => "is drained",
        };
        let author = author_suffix(&after.meta);
        add(changed_at, event(plan.availability, format!("{message}{author}")));
    }
    if before.plan.role != plan.role {
        add(changed_at, event(plan.role, format!("is now a {}", plan.role)));
    }
    events
}

/// Returns the events for a service that is removed, scaled or updated, or whose update makes progress.
fn service_events(before: &Service, after: &Service) -> Vec<Event> {
    let mut events = Vec::new();
    let author = author_suffix(&after.meta);
    if after.removed_at.is_some() {
        if before.removed_at.is_none() {
            events.push(event("removed", format!("removed{author}")));
        }
        return events;
    }
    if let (
        SchedulingMode::Replicated {
            replicas: old_replicas,
        },
        SchedulingMode::Replicated { replicas },
    ) = (&before.settings.mode, &after.settings.mode)
        && old_replicas != replicas
    {
        events.push(event(
            "scaled",
            format!("scaled from {old_replicas} to {replicas}{author}"),
        ));
    }
    if before.revision != after.revision {
        let number = after.last_revision_number;
        events.push(event(
            "updated",
            format!("updating to service revision {number}{author}"),
        ));
    }
    // Report an update or rollback when its target revision or its state changes.
    let old_state = before.rollout.as_ref().map(|old| (old.to, old.state));
    if let Some(rollout) = &after.rollout
        && old_state != Some((rollout.to, rollout.state))
    {
        let operation = match rollout.direction {
            RolloutDirection::Update => "update",
            RolloutDirection::Rollback => "rollback",
        };
        let name = match rollout.state {
            RolloutState::Running => format!("{operation} started"),
            RolloutState::Paused => format!("{operation} paused"),
            RolloutState::Completed => format!("{operation} completed"),
        };
        let reason = suffix(": ", &text_or_empty(rollout.reason.as_ref()));
        events.push(event(&name, format!("{name}{reason}")));
    }
    // Report each new phase of a canary or blue-green release.
    let stage = |service: &Service| {
        service
            .release
            .as_ref()
            .map(|release| (release.since, release.phase))
    };
    if let Some(release) = after.release.as_ref().filter(|_| stage(before) != stage(after)) {
        let deadline = release.deadline(after.settings.update.monitor_ms);
        let name = if release.is_promoted() {
            "promoted"
        } else {
            "release step"
        };
        events.push(event(
            name,
            release.describe(deadline.map(|at| at.ms_since(release.since))),
        ));
    }
    events
}

fn stack_events(before: Option<&Stack>, after: &Stack) -> Vec<Event> {
    let newest = |stack: &Stack| stack.revisions.last().map(|revision| revision.number);
    let existed = before.is_some_and(|stack| stack.removed_at.is_none());
    let author = author_suffix(&after.meta);
    match (after.removed_at, newest(after)) {
        (Some(_), _) if existed => vec![event("removed", format!("removed{author}"))],
        (None, Some(number)) if before.and_then(newest) != Some(number) => {
            vec![event("deployed", format!("is at revision {number}{author}"))]
        }
        _ => Vec::new(),
    }
}

/// Returns the event for a new version of a secret or config.
fn content_events(before: &ContentRow, after: &ContentRow) -> Vec<Event> {
    let newest = |row: &ContentRow| row.versions.last().map(|version| version.number);
    let Some(number) = newest(after).filter(|number| newest(before) != Some(*number)) else {
        return Vec::new();
    };
    let author = author_suffix(&after.meta);
    vec![event("updated", format!("updated to version {number}{author}"))]
}

#[cfg(test)]
mod tests;

//! Converts object changes into events for `shoal events`: the object, the change and its cause.
//!
//! Changes that do not matter to an operator, such as pruning the task history, produce no event.

use serde_json::{Value, json};
use shoal_proto::object::node::{Availability, HOST_SHUTDOWN, Node, NodeState};
use shoal_proto::object::service::{SchedulingMode, Service};
use shoal_proto::object::stack::Stack;
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::object::{Actor, Meta};
use shoal_proto::time::Timestamp;

use crate::client::{ContentKind, ContentRow, TaskRow, WatchedObject};
use crate::render::inspect;
use crate::render::legacy::{Output, with_old_keys};
use crate::wait::progress::note;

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
    /// Converts the event to JSON.
    #[must_use]
    pub fn to_json(&self, index: u64) -> Value {
        let object = json!({
            "Index": index,
            "Time": self.at.map(inspect::time),
            "Type": self.kind,
            "Object": self.name,
            "Service": self.service,
            "Node": self.node,
            "Action": self.event,
            "Message": self.message,
        });
        with_old_keys(Output::Event, object)
    }
}

/// Returns the events for one object change. Irrelevant changes yield none.
#[must_use]
pub fn events_for_change(before: Option<&WatchedObject>, after: Option<&WatchedObject>) -> Vec<EventRow> {
    match (before, after) {
        (before, Some(WatchedObject::Task(task))) => {
            let before = before.and_then(|object| match object {
                WatchedObject::Task(task) => Some(&**task),
                _ => None,
            });
            task_events(before, task)
        }
        (Some(WatchedObject::Node(before)), Some(WatchedObject::Node(after))) => node_events(before, after),
        (Some(WatchedObject::Service(before)), Some(WatchedObject::Service(after))) => {
            service_events(before, after)
        }
        (Some(WatchedObject::Stack(before)), Some(WatchedObject::Stack(after))) => {
            stack_events(Some(before), after)
        }
        (None, Some(WatchedObject::Stack(after))) => stack_events(None, after),
        (Some(WatchedObject::Content(_, before)), Some(WatchedObject::Content(kind, after))) => {
            content_events(*kind, before, after)
        }
        (Some(WatchedObject::ClusterSpec(before)), Some(WatchedObject::ClusterSpec(after)))
            if before != after =>
        {
            vec![new_event(
                ("cluster", "cluster settings"),
                None,
                "updated",
                "settings changed".to_owned(),
            )]
        }
        // No event: a task's termination, or the removal of a service or stack, was reported before its
        // record is deleted.
        (Some(WatchedObject::Task(_) | WatchedObject::Service(_) | WatchedObject::Stack(_)), None) => {
            Vec::new()
        }
        (Some(object), None) => lifecycle_event(object, "removed", None),
        (None, Some(object)) => lifecycle_event(object, "created", meta(object)),
        (Some(_), Some(_)) | (None, None) => Vec::new(),
    }
}

pub(crate) fn new_event(
    (kind, name): (&'static str, &str),
    at: Option<Timestamp>,
    event: &str,
    message: String,
) -> EventRow {
    let name_if = |expected_kind: &str| {
        if kind == expected_kind {
            name.to_owned()
        } else {
            String::new()
        }
    };
    EventRow {
        at,
        kind,
        name: name.to_owned(),
        service: name_if("service"),
        node: name_if("node"),
        event: event.to_owned(),
        message,
    }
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

fn meta(object: &WatchedObject) -> Option<&Meta> {
    match object {
        WatchedObject::Node(node) => Some(&node.meta),
        WatchedObject::Service(service) => Some(&service.meta),
        WatchedObject::Task(row) => Some(&row.task.meta),
        WatchedObject::Network(network) => Some(&network.meta),
        WatchedObject::Content(_, row) => Some(&row.meta),
        WatchedObject::Volume(volume) => Some(&volume.meta),
        WatchedObject::Stack(stack) => Some(&stack.meta),
        WatchedObject::ClusterSpec(_) => None,
    }
}

/// Builds a plain creation or removal event.
fn lifecycle_event(object: &WatchedObject, event: &str, meta: Option<&Meta>) -> Vec<EventRow> {
    let (kind, name) = match object {
        WatchedObject::Node(node) => ("node", node.name()),
        WatchedObject::Service(service) => ("service", service.name.as_str().into()),
        WatchedObject::Network(network) => ("network", network.spec.name.as_str().into()),
        WatchedObject::Content(ContentKind::Secret, row) => ("secret", row.name.as_str().into()),
        WatchedObject::Content(ContentKind::Config, row) => ("config", row.name.as_str().into()),
        WatchedObject::Volume(volume) => ("volume", volume.name.as_str().into()),
        WatchedObject::Task(_) | WatchedObject::Stack(_) | WatchedObject::ClusterSpec(_) => {
            return Vec::new();
        }
    };
    let event_name = if kind == "node" && event == "created" {
        "joined"
    } else {
        event
    };
    let message = format!("{event_name}{}", meta.map(author_suffix).unwrap_or_default());
    vec![new_event(
        (kind, &name),
        meta.map(|meta| meta.updated_at),
        event_name,
        message,
    )]
}

fn task_events(before: Option<&TaskRow>, row: &TaskRow) -> Vec<EventRow> {
    let task = &row.task;
    let (state, was) = (task.status.state, before.map(|row| row.task.status.state));
    let node_suffix = if row.node.is_empty() {
        String::new()
    } else {
        format!(" on {}", row.node)
    };
    let mut events = Vec::new();
    let mut add = |at, event: &str, message: String| {
        let mut event_row = new_event(("task", &row.name()), Some(at), event, message);
        (event_row.service, event_row.node) = (row.service.clone(), row.node.clone());
        events.push(event_row);
    };
    if before.is_none()
        && let Some((_, reason_text)) = task.plan.replaces()
    {
        add(
            task.meta.created_at,
            "replaced",
            format!("replaced by a new task{node_suffix}: {reason_text}"),
        );
    }
    let pending = task.plan.pending.as_deref();
    if pending.is_some()
        && pending != before.and_then(|row| row.task.plan.pending.as_deref())
        && !state.is_terminal()
    {
        let reason_text = pending.map(ToString::to_string).unwrap_or_default();
        add(task.meta.updated_at, "pending", format!("pending: {reason_text}"));
    }
    let is_notable = state.is_terminal() || state == TaskState::Running;
    if is_notable && was != Some(state) {
        let reason_text = note(row);
        let code = task
            .status
            .exit_code
            .filter(|code| *code != 0 && state == TaskState::Failed);
        let code = code.map_or_else(String::new, |code| format!(" with exit code {code}"));
        let reason_text = if reason_text.is_empty() {
            reason_text
        } else {
            format!(": {}", reason_text.replace('\n', " "))
        };
        add(
            task.status.since,
            &state.to_string(),
            format!("{state}{node_suffix}{code}{reason_text}"),
        );
    }
    let (healthy, was) = (
        task.status.healthy,
        before.and_then(|row| row.task.status.healthy),
    );
    if healthy == Some(false) && was == Some(true) {
        add(
            task.meta.updated_at,
            "unhealthy",
            format!("is unhealthy{node_suffix}"),
        );
    }
    events
}

fn is_shutting_down(node: &Node) -> bool {
    let reason = node.status.reason.as_ref();
    reason.is_some_and(|reason| reason.to_string() == HOST_SHUTDOWN)
}

fn node_events(before: &Node, after: &Node) -> Vec<EventRow> {
    let mut events = Vec::new();
    let mut add = |at, event: &str, message: String| {
        events.push(new_event(("node", &after.name()), Some(at), event, message))
    };
    let changed = after.meta.updated_at;
    if before.status.state != after.status.state {
        let message = match after.status.state {
            NodeState::Ready => "is ready".to_owned(),
            NodeState::Down if is_shutting_down(after) => format!("is down: {HOST_SHUTDOWN}"),
            NodeState::Down => "is down: no heartbeat from its agent".to_owned(),
            NodeState::EngineDown => "is down: Docker Engine is not responding".to_owned(),
            NodeState::Unknown => "state is not known yet".to_owned(),
        };
        add(after.status.since, &after.status.state.to_string(), message);
    }
    if before.plan.availability != after.plan.availability {
        let message = match after.plan.availability {
            Availability::Active => "accepts tasks again",
            Availability::Pause => "accepts no new tasks",
            Availability::Drain => "is drained",
        };
        add(
            changed,
            &after.plan.availability.to_string(),
            format!("{message}{}", author_suffix(&after.meta)),
        );
    }
    if before.plan.role != after.plan.role {
        add(
            changed,
            &after.plan.role.to_string(),
            format!("is now a {}", after.plan.role),
        );
    }
    events
}

fn service_events(before: &Service, after: &Service) -> Vec<EventRow> {
    let mut events = Vec::new();
    let changed = after.meta.updated_at;
    let mut add = |event: &str, message: String| {
        events.push(new_event(("service", &after.name), Some(changed), event, message));
    };
    if after.removed_at.is_some() {
        if before.removed_at.is_none() {
            add("removed", format!("removed{}", author_suffix(&after.meta)));
        }
        return events;
    }
    if let (SchedulingMode::Replicated { replicas: was }, SchedulingMode::Replicated { replicas }) =
        (&before.settings.mode, &after.settings.mode)
        && was != replicas
    {
        add(
            "scaled",
            format!("scaled from {was} to {replicas}{}", author_suffix(&after.meta)),
        );
    }
    if before.revision != after.revision {
        add(
            "updated",
            format!(
                "updating to revision {}{}",
                after.last_revision_number,
                author_suffix(&after.meta)
            ),
        );
    }
    let rollout_state = |service: &Service| {
        service
            .rollout
            .as_ref()
            .map(|rollout| (rollout.to, rollout.state))
    };
    let Some(rollout) = after
        .rollout
        .as_ref()
        .filter(|_| rollout_state(before) != rollout_state(after))
    else {
        return events;
    };
    let operation = match rollout.direction {
        RolloutDirection::Update => "update",
        RolloutDirection::Rollback => "rollback",
    };
    let reason_text = rollout
        .reason
        .as_ref()
        .map_or_else(String::new, |reason_text| format!(": {reason_text}"));
    let phase = match rollout.state {
        RolloutState::Running => "started",
        RolloutState::Paused => "paused",
        RolloutState::Completed => "completed",
    };
    add(
        &format!("{operation} {phase}"),
        format!("{operation} {phase}{reason_text}"),
    );
    events
}

fn stack_events(before: Option<&Stack>, after: &Stack) -> Vec<EventRow> {
    let newest = |stack: &Stack| stack.revisions.last().map(|revision| revision.number);
    let changed = Some(after.meta.updated_at);
    if after.removed_at.is_some() {
        return match before.is_some_and(|stack| stack.removed_at.is_none()) {
            true => vec![new_event(
                ("stack", &after.name),
                changed,
                "removed",
                format!("removed{}", author_suffix(&after.meta)),
            )],
            false => Vec::new(),
        };
    }
    let Some(number) = newest(after).filter(|_| before.and_then(newest) != newest(after)) else {
        return Vec::new();
    };
    let message = format!("is at revision {number}{}", author_suffix(&after.meta));
    vec![new_event(("stack", &after.name), changed, "deployed", message)]
}

fn content_events(kind: ContentKind, before: &ContentRow, after: &ContentRow) -> Vec<EventRow> {
    let newest = |row: &ContentRow| row.versions.last().map(|version| version.number);
    let kind_name = match kind {
        ContentKind::Secret => "secret",
        ContentKind::Config => "config",
    };
    let Some(number) = newest(after).filter(|_| newest(before) != newest(after)) else {
        return Vec::new();
    };
    let message = format!("updated to version {number}{}", author_suffix(&after.meta));
    vec![new_event(
        (kind_name, &after.name),
        Some(after.meta.updated_at),
        "updated",
        message,
    )]
}

#[cfg(test)]
mod tests;

//! Converts object changes into events for `shoal events`: the object, the change and its cause.
//!
//! Changes that do not matter to an operator, such as pruning the task history, produce no event.

use serde_json::{Value, json};
use shoal_proto::node::{Availability, HOST_SHUTDOWN, Node, NodeState};
use shoal_proto::object::{Actor, Meta};
use shoal_proto::service::{Mode, Service};
use shoal_proto::stack::Stack;
use shoal_proto::task::TaskState;
use shoal_proto::time::Timestamp;
use shoal_proto::update::{Direction, RolloutState};

use crate::client::{ContentKind, ContentRow, TaskRow, Thing};
use crate::progress::note;
use crate::render::inspect;

/// One line of event output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Told {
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
    pub words: String,
}

impl Told {
    /// Converts the event to JSON.
    #[must_use]
    pub fn as_data(&self, index: u64) -> Value {
        json!({
            "Index": index,
            "Time": self.at.map(inspect::time),
            "Type": self.kind,
            "Name": self.name,
            "Service": self.service,
            "Node": self.node,
            "Event": self.event,
            "Message": self.words,
        })
    }
}

/// Returns the events for one object change. Irrelevant changes yield none.
#[must_use]
pub fn tell(before: Option<&Thing>, after: Option<&Thing>) -> Vec<Told> {
    match (before, after) {
        (before, Some(Thing::Task(task))) => {
            let before = before.and_then(|thing| match thing {
                Thing::Task(task) => Some(&**task),
                _ => None,
            });
            task_story(before, task)
        }
        (Some(Thing::Node(before)), Some(Thing::Node(after))) => node_story(before, after),
        (Some(Thing::Service(before)), Some(Thing::Service(after))) => service_story(before, after),
        (Some(Thing::Stack(before)), Some(Thing::Stack(after))) => stack_story(Some(before), after),
        (None, Some(Thing::Stack(after))) => stack_story(None, after),
        (Some(Thing::Content(_, before)), Some(Thing::Content(kind, after))) => {
            content_story(*kind, before, after)
        }
        (Some(Thing::Rules(before)), Some(Thing::Rules(after))) if before != after => {
            vec![told(
                ("cluster", "rules"),
                None,
                "updated",
                "its rules changed".to_owned(),
            )]
        }
        // No event: a task's termination, or the removal of a service or stack, was reported before its
        // record is deleted.
        (Some(Thing::Task(_) | Thing::Service(_) | Thing::Stack(_)), None) => Vec::new(),
        (Some(thing), None) => plain(thing, "removed", None),
        (None, Some(thing)) => plain(thing, "created", meta(thing)),
        (Some(_), Some(_)) | (None, None) => Vec::new(),
    }
}

pub(crate) fn told(
    (kind, name): (&'static str, &str),
    at: Option<Timestamp>,
    event: &str,
    words: String,
) -> Told {
    let own = |of: &str| {
        if kind == of {
            name.to_owned()
        } else {
            String::new()
        }
    };
    Told {
        at,
        kind,
        name: name.to_owned(),
        service: own("service"),
        node: own("node"),
        event: event.to_owned(),
        words,
    }
}

/// Formats the author of a change, such as ` by ann (service update web)`. Empty for changes that the cluster
/// makes itself.
fn by(meta: &Meta) -> String {
    match (&meta.cause.actor, meta.cause.action.as_str()) {
        (Actor::Leader, _) => String::new(),
        (actor, "") => format!(" by {}", inspect::actor(actor)),
        (actor, action) => format!(" by {} ({action})", inspect::actor(actor)),
    }
}

fn meta(thing: &Thing) -> Option<&Meta> {
    match thing {
        Thing::Node(node) => Some(&node.meta),
        Thing::Service(service) => Some(&service.meta),
        Thing::Task(row) => Some(&row.task.meta),
        Thing::Network(network) => Some(&network.meta),
        Thing::Content(_, row) => Some(&row.meta),
        Thing::Volume(volume) => Some(&volume.meta),
        Thing::Stack(stack) => Some(&stack.meta),
        Thing::Rules(_) => None,
    }
}

/// Builds a plain creation or removal event.
fn plain(thing: &Thing, event: &str, meta: Option<&Meta>) -> Vec<Told> {
    let (kind, name) = match thing {
        Thing::Node(node) => ("node", node.name()),
        Thing::Service(service) => ("service", service.name.as_str().into()),
        Thing::Network(network) => ("network", network.spec.name.as_str().into()),
        Thing::Content(ContentKind::Secret, row) => ("secret", row.name.as_str().into()),
        Thing::Content(ContentKind::Config, row) => ("config", row.name.as_str().into()),
        Thing::Volume(volume) => ("volume", volume.name.as_str().into()),
        Thing::Task(_) | Thing::Stack(_) | Thing::Rules(_) => return Vec::new(),
    };
    let word = if kind == "node" && event == "created" {
        "joined"
    } else {
        event
    };
    let words = format!("{word}{}", meta.map(by).unwrap_or_default());
    vec![told((kind, &name), meta.map(|meta| meta.updated_at), word, words)]
}

fn task_story(before: Option<&TaskRow>, row: &TaskRow) -> Vec<Told> {
    let task = &row.task;
    let (state, was) = (task.status.state, before.map(|row| row.task.status.state));
    let on = if row.node.is_empty() {
        String::new()
    } else {
        format!(" on {}", row.node)
    };
    let mut story = Vec::new();
    let mut add = |at, event: &str, words: String| {
        let mut one = told(("task", &row.name()), Some(at), event, words);
        (one.service, one.node) = (row.service.clone(), row.node.clone());
        story.push(one);
    };
    if before.is_none()
        && let Some((_, why)) = task.plan.replaces()
    {
        add(
            task.meta.created_at,
            "replaced",
            format!("gets a new task{on}: {why}"),
        );
    }
    let pending = task.plan.pending.as_deref();
    if pending.is_some()
        && pending != before.and_then(|row| row.task.plan.pending.as_deref())
        && !state.is_terminal()
    {
        let why = pending.map(ToString::to_string).unwrap_or_default();
        add(task.meta.updated_at, "waits", format!("waits: {why}"));
    }
    let worth = state.is_terminal() || state == TaskState::Running;
    if worth && was != Some(state) {
        let why = note(row);
        let code = task
            .status
            .exit_code
            .filter(|code| *code != 0 && state == TaskState::Failed);
        let code = code.map_or_else(String::new, |code| format!(" with exit code {code}"));
        let why = if why.is_empty() {
            why
        } else {
            format!(": {}", why.replace('\n', " "))
        };
        add(
            task.status.since,
            &state.to_string(),
            format!("{state}{on}{code}{why}"),
        );
    }
    let (healthy, was) = (
        task.status.healthy,
        before.and_then(|row| row.task.status.healthy),
    );
    if healthy == Some(false) && was == Some(true) {
        add(task.meta.updated_at, "unhealthy", format!("is unhealthy{on}"));
    }
    story
}

fn is_shutting_down(node: &Node) -> bool {
    let reason = node.status.reason.as_ref();
    reason.is_some_and(|reason| reason.to_string() == HOST_SHUTDOWN)
}

fn node_story(before: &Node, after: &Node) -> Vec<Told> {
    let mut story = Vec::new();
    let mut add =
        |at, event: &str, words: String| story.push(told(("node", &after.name()), Some(at), event, words));
    let changed = after.meta.updated_at;
    if before.status.state != after.status.state {
        let words = match after.status.state {
            NodeState::Ready => "is ready".to_owned(),
            NodeState::Down if is_shutting_down(after) => format!("is down: {HOST_SHUTDOWN}"),
            NodeState::Down => "is down: its agent has not been heard".to_owned(),
            NodeState::EngineDown => "is down: its Engine does not answer".to_owned(),
            NodeState::Unknown => "is not known yet".to_owned(),
        };
        add(after.status.since, &after.status.state.to_string(), words);
    }
    if before.plan.availability != after.plan.availability {
        let words = match after.plan.availability {
            Availability::Active => "takes tasks again",
            Availability::Pause => "takes no new tasks",
            Availability::Drain => "is drained",
        };
        add(
            changed,
            &after.plan.availability.to_string(),
            format!("{words}{}", by(&after.meta)),
        );
    }
    if before.plan.role != after.plan.role {
        add(
            changed,
            &after.plan.role.to_string(),
            format!("is a {} now", after.plan.role),
        );
    }
    story
}

fn service_story(before: &Service, after: &Service) -> Vec<Told> {
    let mut story = Vec::new();
    let changed = after.meta.updated_at;
    let mut add = |event: &str, words: String| {
        story.push(told(("service", &after.name), Some(changed), event, words));
    };
    if after.removed_at.is_some() {
        if before.removed_at.is_none() {
            add("removed", format!("removed{}", by(&after.meta)));
        }
        return story;
    }
    if let (Mode::Replicated { replicas: was }, Mode::Replicated { replicas }) =
        (&before.settings.mode, &after.settings.mode)
        && was != replicas
    {
        add(
            "scaled",
            format!("scaled from {was} to {replicas}{}", by(&after.meta)),
        );
    }
    if before.revision != after.revision {
        add(
            "updated",
            format!(
                "to run revision {}{}",
                after.last_revision_number,
                by(&after.meta)
            ),
        );
    }
    let standing = |service: &Service| {
        service
            .rollout
            .as_ref()
            .map(|rollout| (rollout.to, rollout.state))
    };
    let Some(rollout) = after
        .rollout
        .as_ref()
        .filter(|_| standing(before) != standing(after))
    else {
        return story;
    };
    let what = match rollout.direction {
        Direction::Update => "update",
        Direction::Rollback => "rollback",
    };
    let why = rollout
        .reason
        .as_ref()
        .map_or_else(String::new, |why| format!(": {why}"));
    let end = match rollout.state {
        RolloutState::Running => "began",
        RolloutState::Paused => "paused",
        RolloutState::Completed => "completed",
    };
    add(&format!("{what} {end}"), format!("{what} {end}{why}"));
    story
}

fn stack_story(before: Option<&Stack>, after: &Stack) -> Vec<Told> {
    let newest = |stack: &Stack| stack.revisions.last().map(|revision| revision.number);
    let changed = Some(after.meta.updated_at);
    if after.removed_at.is_some() {
        return match before.is_some_and(|stack| stack.removed_at.is_none()) {
            true => vec![told(
                ("stack", &after.name),
                changed,
                "removed",
                format!("removed{}", by(&after.meta)),
            )],
            false => Vec::new(),
        };
    }
    let Some(number) = newest(after).filter(|_| before.and_then(newest) != newest(after)) else {
        return Vec::new();
    };
    let words = format!("is at revision {number}{}", by(&after.meta));
    vec![told(("stack", &after.name), changed, "deployed", words)]
}

fn content_story(kind: ContentKind, before: &ContentRow, after: &ContentRow) -> Vec<Told> {
    let newest = |row: &ContentRow| row.versions.last().map(|version| version.number);
    let word = match kind {
        ContentKind::Secret => "secret",
        ContentKind::Config => "config",
    };
    let Some(number) = newest(after).filter(|_| newest(before) != newest(after)) else {
        return Vec::new();
    };
    let words = format!("has version {number}{}", by(&after.meta));
    vec![told(
        (word, &after.name),
        Some(after.meta.updated_at),
        "updated",
        words,
    )]
}

#[cfg(test)]
#[path = "story_test.rs"]
mod tests;

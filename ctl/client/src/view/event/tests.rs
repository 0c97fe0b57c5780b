//! Tests of the lines that `shoal events` derives from an object's state before and after a change.

use std::sync::Arc;

use serde_json::json;
use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, Service, SlotKey};
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::object::{Actor, Cause, Meta};
use shoal_proto::time::Timestamp;

use super::events_for_change;
use crate::api::{TaskRow, WatchedObject};

/// Returns the task `web.2` on node `h1`.
fn task(state: TaskState) -> TaskRow {
    let (service, revision) = (
        ServiceId::new(Timestamp::ZERO, 1),
        RevisionId::new(Timestamp::ZERO, 1),
    );
    let plan = TaskPlan::new(service, SlotKey::Number(2), revision, DesiredState::Running);
    TaskRow {
        role: Default::default(),
        task: Task {
            id: TaskId::new(Timestamp::ZERO, 1),
            meta: Meta::default(),
            plan,
            status: TaskStatus {
                state,
                ..TaskStatus::default()
            },
        },
        service: "web".to_owned(),
        node: "h1".to_owned(),
        image: String::new(),
        revision: 1,
        up_to_date: true,
        unacked_nodes: Vec::new(),
        unknown_since: None,
        writer_wait: None,
        takes_over_from: None,
        takeover_wait: None,
        progress: String::new(),
        host_ports: Vec::new(),
    }
}

/// Returns a node that Ann last changed with `node update h1`.
fn node(state: NodeState, availability: Availability) -> WatchedObject {
    let mut node = Node {
        id: NodeId::new(Timestamp::ZERO, 1),
        meta: by_ann("node update h1"),
        plan: Default::default(),
        status: Default::default(),
    };
    node.status.state = state;
    node.plan.availability = availability;
    WatchedObject::Node(Box::new(node))
}

fn by_ann(action: &str) -> Meta {
    Meta {
        cause: Arc::new(Cause {
            actor: Actor::Operator("ann".to_owned()),
            action: action.to_owned(),
        }),
        ..Meta::default()
    }
}

/// Returns the service `web`, which Ann last changed with `service scale web=5`.
fn service(replicas: u64) -> Service {
    let fields = json!({
        "id": ServiceId::new(Timestamp::ZERO, 1).to_string(),
        "meta": by_ann("service scale web=5"),
        "name": "web",
        "stack": null,
        "settings": shoal_proto::object::service::ServiceSettings::default(),
        "setting_writers": {},
        "revision": RevisionId::new(Timestamp::ZERO, 1).to_string(),
        "previous_revision": null,
        "good_revision": null,
        "last_revision_number": 1,
        "previous_settings": null,
        "rollout": null,
        "removed_at": null,
    });
    let mut service: Service = serde_json::from_value(fields).unwrap();
    service.settings.mode = SchedulingMode::Replicated { replicas };
    service
}

/// Formats the events of a change. `before` is `None` for a creation, and `after` for a deletion.
fn event_lines(before: Option<&WatchedObject>, after: Option<&WatchedObject>) -> Vec<String> {
    let events = events_for_change(before, after).into_iter();
    events
        .map(|event| format!("{} {}: {}", event.kind, event.name, event.message))
        .collect()
}

fn object(row: &TaskRow) -> WatchedObject {
    WatchedObject::Task(Box::new(row.clone()))
}

#[test]
fn reports_running_pending_and_terminated_tasks() {
    let mut failed = task(TaskState::Failed);
    failed.task.status.exit_code = Some(3);
    failed.task.status.message = "no database".to_owned();
    let running = object(&task(TaskState::Running));
    assert_eq!(event_lines(None, Some(&running)), ["task web.2: running on h1"]);
    assert_eq!(
        event_lines(Some(&running), Some(&object(&failed))),
        ["task web.2: failed on h1 with exit code 3: no database"]
    );
    let mut waiting = task(TaskState::Pending);
    waiting.node = String::new();
    let reason = Reason::Other("no node has 4 GiB free".to_owned());
    waiting.task.plan.pending = Some(Box::new(reason));
    assert_eq!(
        event_lines(None, Some(&object(&waiting))),
        ["task web.2: pending: no node has 4 GiB free"]
    );
    let assigned = object(&task(TaskState::Assigned));
    assert!(
        event_lines(None, Some(&assigned)).is_empty(),
        "an intermediate task state produces no event"
    );
    assert!(event_lines(Some(&running), Some(&running)).is_empty());
    assert!(
        event_lines(Some(&running), None).is_empty(),
        "pruning the task history produces no event"
    );
}

#[test]
fn reports_node_changes_with_their_author() {
    let ready = node(NodeState::Ready, Availability::Active);
    let down = node(NodeState::Down, Availability::Active);
    let events = event_lines(Some(&ready), Some(&down));
    assert!(
        events[0].ends_with("is down: no heartbeat from its agent"),
        "{events:?}"
    );
    let drained = node(NodeState::Ready, Availability::Drain);
    let events = event_lines(Some(&ready), Some(&drained));
    assert!(
        events[0].ends_with("is drained by ann (node update h1)"),
        "{events:?}"
    );
}

#[test]
fn reports_service_scaling_and_removal() {
    let object = |service: &Service| WatchedObject::Service(Box::new(service.clone()));
    let (two_replicas, mut five_replicas) = (service(2), service(5));
    assert_eq!(
        event_lines(Some(&object(&two_replicas)), Some(&object(&five_replicas))),
        ["service web: scaled from 2 to 5 by ann (service scale web=5)"]
    );
    five_replicas.removed_at = Some(Timestamp::ZERO);
    let events = event_lines(Some(&object(&two_replicas)), Some(&object(&five_replicas)));
    assert!(events[0].starts_with("service web: removed by ann"), "{events:?}");
    assert!(
        event_lines(Some(&object(&five_replicas)), None).is_empty(),
        "the removal was already reported"
    );
}

#[test]
fn a_shutdown_is_not_a_problem() {
    let running = object(&task(TaskState::Running));
    let is_problem = |state| events_for_change(Some(&running), Some(&object(&task(state))))[0].is_problem();
    assert!(is_problem(TaskState::Failed) && !is_problem(TaskState::Shutdown));
}

//! Tests the task counts in the rows of `service ls`, on a state in which the leader has not created any
//! tasks yet.

use shoal_core::ids::IdSource;
use shoal_core::ops::service::revise::{ReviseRequest, create};
use shoal_core::state::{Proposal, State, Transaction};
use shoal_proto::id::NodeId;
use shoal_proto::object::node::{Availability, Node, NodeDescription, NodePlan, NodeState, NodeStatus};
use shoal_proto::object::service::{SchedulingMode, ServiceSpec};
use shoal_proto::object::{Cause, Meta};
use shoal_proto::time::Timestamp;

use super::{ReadView, row};

/// Returns a transaction that adds a ready node.
fn node(id: NodeId, availability: Availability) -> Transaction {
    let mut transaction = Transaction::new();
    transaction.put(Node {
        id,
        meta: Meta::default(),
        plan: NodePlan {
            availability,
            ..NodePlan::default()
        },
        status: NodeStatus {
            state: NodeState::Ready,
            description: Some(NodeDescription::default()),
            ..NodeStatus::default()
        },
    });
    transaction
}

#[test]
fn new_global_service_desires_one_task_per_active_node() {
    // Add two active nodes, one drained node and a global service.
    let mut state = State::default();
    let mut ids = IdSource::from_seed(1);
    let now = Timestamp::from_ms(1_000);
    let availabilities = [Availability::Active, Availability::Active, Availability::Drain];
    let mut transactions = availabilities
        .map(|availability| node(ids.node(now), availability))
        .to_vec();
    let mut spec = ServiceSpec {
        name: "agent".to_owned(),
        settings: Default::default(),
        template: Default::default(),
    };
    spec.settings.mode = SchedulingMode::Global;
    spec.template.container.image = "agent:1".to_owned();
    let mut request = ReviseRequest {
        state: &state,
        ids: &mut ids,
        now,
        writer: "ann",
    };
    transactions.push(create(&mut request, spec, None).unwrap().transaction);
    state.apply(1, &Proposal::new(now, Cause::default(), transactions));
    // No task exists yet, but the row already counts one desired task for each active node.
    let view = ReadView {
        state: state.into(),
        age_ms: None,
        now,
        seen: None,
    };
    let service_row = row(
        &view,
        view.state.service_named("agent").unwrap(),
        Default::default(),
    );
    assert_eq!((service_row.running_tasks, service_row.desired_tasks), (0, 2));
}

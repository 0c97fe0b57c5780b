//! Tests a deployer's right to override the stop gate.

use shoal_proto::object::Meta;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskStatus};
use shoal_proto::time::Timestamp;

use super::TwoStacks;
use crate::state::Transaction;

#[test]
fn deployer_may_stop_only_the_tasks_of_its_stacks() {
    let mut stacks = TwoStacks::new();
    let put = |task: &Task| {
        let mut transaction = Transaction::new();
        transaction.put(task.clone());
        transaction
    };
    for (name, may_stop) in [("shop_web", true), ("billing_web", false)] {
        let service = stacks.fixture.state.service_named(name).unwrap();
        let id = stacks.fixture.ids.task(Timestamp::ZERO);
        let plan = TaskPlan::new(
            service.id,
            SlotKey::Number(1),
            service.revision,
            DesiredState::Running,
        );
        stacks.fixture.apply(put(&Task {
            id,
            meta: Meta::default(),
            plan,
            status: TaskStatus::default(),
        }));
        let mut task = Task::clone(stacks.fixture.state.task(id).unwrap());
        assert!(stacks.permissions().check_transaction(&put(&task)).is_err());
        task.plan.desired = DesiredState::Shutdown;
        assert_eq!(
            stacks.permissions().check_transaction(&put(&task)).is_ok(),
            may_stop,
            "{name}"
        );
    }
}

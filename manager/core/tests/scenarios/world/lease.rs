//! The leases of the simulated agents. A lease is renewed and reported, but stops no container.

use shoal_core::orchestrator::writer::lease;
use shoal_core::state::{Change, Transaction};
use shoal_proto::level;
use shoal_proto::object::task::TaskStatus;

use super::World;

impl World {
    pub(super) fn renew_leases(&mut self) {
        for agent in self.agents.values().filter(|agent| agent.alive) {
            lease::renew(&self.state, &mut self.seen, agent.id, self.now);
        }
    }

    /// Reports the leases that the connected agents enforce, unless they are too old. Returns whether any has changed.
    pub(super) fn report_leases(&mut self) -> bool {
        let mut transaction = Transaction::new();
        for agent in self.agents.values().filter(|agent| agent.alive) {
            let description = self
                .state
                .node(agent.id)
                .and_then(|node| node.status.description.as_ref());
            let knows_leases = description.is_some_and(|description| description.level >= level::FIFTH);
            let tasks = self.state.tasks_on_node(agent.id);
            let unfinished = tasks.filter(|task| knows_leases && !task.status.state.is_terminal());
            for task in unfinished.filter(|task| task.status.lease_ms != task.plan.lease_ms) {
                transaction.change(Change::TaskStatus {
                    task: task.id,
                    node: agent.id,
                    status: Box::new(TaskStatus {
                        epoch: agent.epoch,
                        lease_ms: task.plan.lease_ms,
                        ..task.status.clone()
                    }),
                });
            }
        }
        let has_changes = !transaction.is_empty();
        self.apply(Vec::from_iter(has_changes.then_some(transaction)));
        has_changes
    }
}

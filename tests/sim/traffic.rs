//! Checks connection draining against the agents' actual routing state. No task may be stopped while an agent
//! would still route to it, unless the wait for that agent's acknowledgement has timed out.
//!
//! This is a check of the simulation, run on each step (one pass of the leader's decision logic) that changes
//! tasks. The leader first removes a task from load balancing, waits until the nodes acknowledge that, and
//! only then stops it. `connection_drain` in the task's plan records that wait.

use shoal_core::dispatcher::view::routes_to;
use shoal_core::state::State;
use shoal_core::state::predicates::accepts_connections;
use shoal_proto::object::node::NodeState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::Task;
use shoal_proto::time::Timestamp;

use crate::agents::Agent;
use crate::coverage::CoveragePoint;
use crate::world::World;

impl World {
    /// Checks invariant 35 for one step, using the state that the leader read, the state that it decided on,
    /// and the agents' current network views (the services and endpoints that each agent routes to).
    pub(crate) fn check_traffic(&mut self, base: &State, decided: &State, now: Timestamp) {
        for (before, after) in decided.tasks_since(base) {
            let Some((before, after)) = before.zip(after) else {
                continue;
            };
            let is_stopping = before.plan.desired.wants_to_run() && !after.plan.desired.wants_to_run();
            let removed = after.plan.stop_reason.as_deref() == Some(&Reason::ServiceRemoved);
            // An unhealthy task has no responses worth waiting for.
            let serves = !before.status.state.is_terminal() && before.status.healthy != Some(false);
            if is_stopping && !removed && serves && is_served_by_others(decided, after) {
                self.check_senders(base, before, now);
            }
        }
    }

    /// Fails the run if an agent that the leader must wait for still routes to `task`, which is being
    /// stopped.
    fn check_senders(&mut self, base: &State, task: &Task, now: Timestamp) {
        let node = task.plan.node.and_then(|node| base.node(node));
        if node.is_none_or(|node| node.status.state != NodeState::Ready) {
            return;
        }
        let drain = task.plan.connection_drain.as_deref();
        let routes_to_task = |agent: &&Agent| {
            let view = agent.local.assignments.view.as_ref();
            view.is_some_and(|view| routes_to(view, task.id))
        };
        let is_waited_for = |agent: &&Agent| {
            let ready = base.node(agent.node).map(|node| node.status.state) == Some(NodeState::Ready);
            let has_expired = |since: Timestamp| since + base.cluster_spec().ack_timeout_ms <= now;
            let timed_out =
                drain.is_some_and(|drain| drain.unacked.contains(&agent.node) || has_expired(drain.since));
            ready && !timed_out
        };
        let mut running_agents = self.agents.iter().filter(|agent| agent.up);
        if let Some(agent) = running_agents.find(|agent| routes_to_task(agent) && is_waited_for(agent)) {
            let (id, host) = (task.id, &agent.hostname);
            self.fail(&format!(
                "task {id} was stopped while {host} still routes to it: {drain:?}\n{}",
                self.dump_state()
            ));
        }
        if let Some(drain) = drain {
            self.coverage.count(CoveragePoint::StoppedAfterConnectionDrain);
            if !drain.unacked.is_empty() {
                self.coverage.count(CoveragePoint::StoppedWithUnackedNodes);
            }
        }
    }
}

/// Returns whether `task` has an address and another task of its service accepts connections on a ready node.
fn is_served_by_others(state: &State, task: &Task) -> bool {
    let is_on_ready_node = |other: &Task| {
        let node = other.plan.node.and_then(|node| state.node(node));
        node.is_some_and(|node| node.status.state == NodeState::Ready)
    };
    let mut others = state.tasks_of_service(task.plan.service);
    !task.plan.addresses.is_empty()
        && others.any(|other| other.id != task.id && accepts_connections(other) && is_on_ready_node(other))
}

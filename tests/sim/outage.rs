//! The final phase of seeds with a stack: hosts fail permanently. The reported task counts must match the
//! running containers, and a deploy must still converge.
//!
//! Each seed is one run of the simulation, and `chaos.rs` has the earlier phases.

use shoal_core::ops::stack::deploy::{DeployRequest, Prune, deploy};
use shoal_core::ops::stack::{RequestMode, StackCaller};
use shoal_core::state::predicates::accepts_connections;
use shoal_core::status::StatusEvaluator;
use shoal_proto::object::Cause;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{SchedulingMode, ServiceSpec, TaskTemplate};
use shoal_proto::object::stack::{DeployState, StackSpec};

use crate::params::{IDLE_MS, SETTLE_MS};
use crate::world::World;

const STACK: &str = "survivor";
/// Number of hosts that fail.
const DEAD_HOSTS: usize = 2;
/// Time within which the leader must detect the failure.
const DETECTION_MS: u64 = 20_000;

impl World {
    /// Runs the outage phase on a settled cluster.
    pub(crate) fn run_permanent_outage(&mut self) {
        self.deploy_and_wait("web:1");
        let members: Vec<usize> = (0..self.agents.len())
            .filter(|index| self.committed_state().node(self.agents[*index].node).is_some())
            .collect();
        for agent in members.into_iter().rev().take(DEAD_HOSTS) {
            self.cut_power(agent);
        }
        self.run_for(DETECTION_MS);
        // The dead hosts' tasks must not be counted. A new container may not have been reported yet.
        self.check_counts(|reported, actual| reported <= actual);
        self.deploy_and_wait("web:2");
        let deadline = self.now + SETTLE_MS;
        while self.now < deadline && self.last_commit_at + IDLE_MS > self.now {
            self.run_for(IDLE_MS / 4);
        }
        self.check_counts(|reported, actual| reported == actual);
    }

    /// Deploys a global and a replicated service, and fails unless the deploy converges.
    fn deploy_and_wait(&mut self, image: &str) {
        let service = |(name, mode): (&str, SchedulingMode)| {
            let mut spec = ServiceSpec {
                name: format!("{STACK}_{name}"),
                settings: Default::default(),
                template: TaskTemplate::default(),
            };
            spec.settings.mode = mode;
            spec.template.container.image = image.to_owned();
            spec
        };
        let services = [
            ("each", SchedulingMode::Global),
            ("some", SchedulingMode::Replicated { replicas: 4 }),
        ]
        .map(service)
        .to_vec();
        let spec = StackSpec {
            name: STACK.to_owned(),
            services,
            ..StackSpec::default()
        };
        let caller = StackCaller {
            writer: "op",
            cause: &Cause::default(),
            mode: RequestMode::Apply,
        };
        let request = DeployRequest {
            spec: &spec,
            prune: Prune::Services,
            caller,
            commit: None,
        };
        self.submit_stack_request("stack deploy", |plan| Ok(deploy(plan, &request)?.transaction));
        for _ in 0..SETTLE_MS / 5_000 {
            self.run_for(5_000);
            let outcome = self
                .committed_state()
                .stack_named(STACK)
                .and_then(|stack| stack.revisions.last()?.outcome.as_ref());
            if outcome.is_some_and(|outcome| outcome.state == DeployState::Converged) {
                return;
            }
        }
        self.fail(&format!(
            "the deploy of {image} does not converge\n{}",
            self.dump_state()
        ));
    }

    /// Compares each service's reported number of running tasks with the containers of its live set on powered
    /// hosts, using `agree`. Canaries that receive connections stand in for missing live tasks.
    fn check_counts(&self, agree: fn(usize, usize) -> bool) {
        let state = self.committed_state();
        let status = StatusEvaluator::new(state, state.newest_time());
        let alive = self
            .agents
            .iter()
            .filter(|agent| agent.powered && state.node(agent.node).is_some());
        let running: Vec<_> = alive
            .flat_map(|agent| agent.running().into_keys())
            .filter_map(|task| state.task(task))
            .collect();
        for service in state.services() {
            let reported = status.service(service);
            let tasks = running.iter().filter(|task| task.plan.service == service.id);
            let in_role = |role| {
                tasks
                    .clone()
                    .filter(move |task| service.role_of(&task.plan) == role)
            };
            let live = in_role(TaskRole::Live).count();
            let has_weight = service
                .unpromoted_release()
                .is_some_and(|release| release.weight > 0);
            let canaries = in_role(TaskRole::Preview).filter(|task| has_weight && accepts_connections(task));
            let actual = live
                + canaries
                    .count()
                    .min((reported.desired as usize).saturating_sub(live));
            if !agree(reported.running as usize, actual) {
                self.fail(&format!(
                    "{} has {actual} containers, and is reported as {reported:?}\n{}",
                    service.name,
                    self.dump_state()
                ));
            }
        }
    }
}

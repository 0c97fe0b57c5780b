//! The final phase of seeds with a stack: hosts fail permanently. The reported task counts must match the
//! running containers, and a deploy must still converge.

use shoal_core::stack::deploy::{Prune, StackOrder, deploy};
use shoal_core::stack::{Asker, Telling};
use shoal_core::status::Status;
use shoal_proto::object::Cause;
use shoal_proto::service::{Mode, ServiceSpec, TaskTemplate};
use shoal_proto::stack::{OutcomeState, StackSpec};

use crate::size::{REST_MS, SETTLE_MS};
use crate::world::World;

const STACK: &str = "survivor";
/// Number of hosts that fail.
const DEAD_HOSTS: usize = 2;
/// Time within which the leader must detect the failure.
const DETECTION_MS: u64 = 20_000;

impl World {
    /// Runs the outage phase on a settled cluster.
    pub(crate) fn lose_hosts_for_good(&mut self) {
        self.deploy_and_wait("web:1");
        let members: Vec<usize> = (0..self.agents.len())
            .filter(|at| self.front().node(self.agents[*at].node).is_some())
            .collect();
        for agent in members.into_iter().rev().take(DEAD_HOSTS) {
            self.cut_power(agent);
        }
        self.run_for(DETECTION_MS);
        self.check_counts(|reported, real| reported <= real);
        self.deploy_and_wait("web:2");
        let latest = self.now + SETTLE_MS;
        while self.now < latest && self.written_at + REST_MS > self.now {
            self.run_for(REST_MS / 4);
        }
        self.check_counts(|reported, real| reported == real);
    }

    /// Deploys a global and a replicated service, and fails unless the deploy converges.
    fn deploy_and_wait(&mut self, image: &str) {
        let service = |(name, mode): (&str, Mode)| {
            let mut spec = ServiceSpec {
                name: format!("{STACK}_{name}"),
                settings: Default::default(),
                template: TaskTemplate::default(),
            };
            (spec.settings.mode, spec.template.container.image) = (mode, image.to_owned());
            spec
        };
        let services = [("each", Mode::Global), ("some", Mode::Replicated { replicas: 4 })]
            .map(service)
            .to_vec();
        let spec = StackSpec {
            name: STACK.to_owned(),
            services,
            ..StackSpec::default()
        };
        let asker = Asker {
            writer: "op",
            cause: &Cause::default(),
            telling: Telling::Outcome,
        };
        let order = StackOrder {
            spec: &spec,
            prune: Prune::Services,
            asker,
        };
        self.order("stack deploy", |plan| Ok(deploy(plan, &order)?.group));
        for _ in 0..SETTLE_MS / 5_000 {
            self.run_for(5_000);
            let outcome = self
                .front()
                .stack_named(STACK)
                .and_then(|stack| stack.revisions.last()?.outcome.as_ref());
            if outcome.is_some_and(|outcome| outcome.state == OutcomeState::Converged) {
                return;
            }
        }
        self.fail(&format!(
            "the deploy of {image} does not converge\n{}",
            self.picture()
        ));
    }

    /// Compares each service's reported number of running tasks with its containers on powered hosts, using
    /// `agree`.
    fn check_counts(&self, agree: fn(usize, usize) -> bool) {
        let state = self.front();
        let status = Status::new(state, state.newest_time());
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
            let real = running
                .iter()
                .filter(|task| task.plan.service == service.id)
                .count();
            if !agree(reported.running as usize, real) {
                self.fail(&format!(
                    "{} has {real} containers, and is reported as {reported:?}\n{}",
                    service.name,
                    self.picture()
                ));
            }
        }
    }
}

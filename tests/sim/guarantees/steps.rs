//! Performs the steps of a case: the operator's commands and the faults.

use shoal_agent::engine::ResolvedImage;
use shoal_core::controllers::rebalance;
use shoal_core::ops::PlanContext;
use shoal_core::ops::service::ServicePlan;
use shoal_core::ops::service::revise::{self, ReviseError, ReviseRequest, RollbackScope};
use shoal_core::ops::service::rollout_action::apply_rollout_action;
use shoal_core::ops::stack::deploy::{DeployRequest, Prune, deploy};
use shoal_core::ops::stack::rollback::{RollbackCause, StackRollbackRequest, rollback};
use shoal_core::ops::stack::{RequestMode, StackCaller};
use shoal_core::state::{Proposal, State, Transaction};
use shoal_proto::id::NodeId;
use shoal_proto::object::node::{Availability, Node};
use shoal_proto::object::stack::StackSpec;
use shoal_proto::object::update::RolloutAction;
use shoal_proto::object::{Actor, Cause};

use super::application::{Application, Version, image};
use super::case::{Room, Step, Storage};
use super::migration;
use super::neighbours::with_rebalancing;
use super::spec::{self, SERVICE};
use super::trial::{Trial, Verdict, Violation};
use super::truth::{Phase, RECONNECT_MS};
use crate::agents::AgentEvent;
use crate::managers::{Origin, PendingProposal};

const OPERATOR: &str = "op";
/// The time for a command to commit and to reach the agents.
const COMMAND_MS: u64 = 100;
/// The time within which the managers notice a host's loss, also across an election.
const DETECTION_MS: u64 = 20_000;
/// The time for which a quorum is lost.
const NO_QUORUM_MS: u64 = 40_000;

impl Trial<'_> {
    /// Deploys the first version, waits for it, and fills the nodes if the case requires that.
    pub(super) fn set_up(&mut self) -> Verdict {
        let case = self.case;
        let unused = if case.is_packed { 1..case.nodes } else { 0..0 };
        for host in unused.clone() {
            let transaction = with_availability(
                self.world.committed_state(),
                self.world.agents[host].node,
                Availability::Pause,
            );
            self.world.propose_request("pause", transaction);
            self.world.run_for(COMMAND_MS);
        }
        // The older service wins a tie in the scheduler.
        if case.room == Room::Full || case.is_apart {
            self.world.submit("create", |request| {
                revise::create(request, spec::rival(case), None)
            });
            self.world.run_for(COMMAND_MS);
        }
        self.perform(Step::Deploy(Application::Good))?;
        self.run_for(if case.has_migration { 15_000 } else { 10_000 })?;
        self.forbid(
            !self.is_complete(),
            "liveness: the first deploy does not converge",
        )?;
        for host in unused {
            self.set_availability(host, Availability::Active)?;
        }
        self.places = self.desired_replicas();
        if let Some(rival) = self.rival().filter(|_| !case.is_apart) {
            let replicas =
                case.nodes * case.places_per_node() - self.places + usize::from(case.priority >= 0);
            self.revise(|request| revise::scale(request, rival, replicas as u64))?;
            self.run_for(3_000)?;
        }
        if case.respreads {
            self.request(|plan| Ok(with_rebalancing(plan.state)))?;
        }
        self.hosts.sort_by_key(|host| {
            let local = self.replicas.iter().filter(|replica| replica.host == *host);
            let first = local.map(|replica| replica.slot).min();
            (first.is_none(), first)
        });
        Ok(())
    }

    pub(super) fn perform(&mut self, step: Step) -> Verdict {
        self.log(|trial| match step {
            Step::Deploy(application) => format!("Deploy v{}: {application:?}", trial.versions.len()),
            Step::Drain(host) => format!("Drain h{}", trial.host(host) + 1),
            Step::Lose(host) => format!("Lose h{}", trial.host(host) + 1),
            Step::Cut(host) => format!("Cut off h{}", trial.host(host) + 1),
            Step::Unmount(host) => format!("Unmount h{}", trial.host(host) + 1),
            Step::Crash(_) => "Crash".to_owned(),
            _ => format!("{step:?}"),
        });
        self.changed_at = self.world.now;
        match step {
            Step::Wait(seconds) => self.run_for(seconds * 1_000)?,
            Step::Deploy(application) => self.deploy_new(application)?,
            Step::Retry => _ = self.deploy()?,
            Step::Reroute => {
                let is_port_alone = self.is_complete() && self.desired_version() + 1 == self.versions.len();
                self.port ^= 1;
                if self.deploy()? && is_port_alone {
                    self.check_rerouted()?;
                }
            }
            Step::Rollback => _ = self.roll_back()?,
            Step::Abort => _ = self.control(RolloutAction::Abort)?,
            Step::Continue => _ = self.control(RolloutAction::Continue)?,
            Step::Scale(change) => self.scale(self.desired_replicas().saturating_add_signed(change))?,
            Step::Rebalance => {
                self.request(|plan| {
                    let moves = rebalance::rebalance(plan.state, plan.now).moves;
                    Ok(rebalance::request_moves(plan.state, &moves))
                })?;
            }
            Step::Drain(host) => {
                self.await_leader()?;
                self.drained.insert(self.host(host));
                self.places = self.places.saturating_sub(self.case.places_per_node());
                self.set_availability(self.host(host), Availability::Drain)?;
            }
            Step::Crash(position) => self.crash(position)?,
            Step::Lose(host) => {
                let host = self.host(host);
                self.cut_off(host);
                self.world.cut_power(host);
                self.observe(host)?;
            }
            Step::Cut(host) => self.cut_off(self.host(host)),
            Step::Unmount(host) if self.case.storage == Some(Storage::Bind) => {
                _ = self.unmounted.insert(self.host(host))
            }
            Step::Unmount(_) => {}
            Step::RegistryDown => self.is_registry_down = true,
            Step::Election => {
                self.world.lose_leader();
                self.blind_for(DETECTION_MS);
            }
            Step::NoQuorum if self.world.managers[0].up => {
                self.world.manager_down_for(0, NO_QUORUM_MS);
                self.blind_for(NO_QUORUM_MS + DETECTION_MS);
            }
            Step::NoQuorum => {}
            Step::Heal => self.heal()?,
        }
        self.observe_orders()
    }

    fn cut_off(&mut self, host: usize) {
        if self.is_reachable(host) {
            self.lost_at.insert(host, self.world.now);
            self.returned_at.remove(&host);
        }
        self.world.unplug(host);
        self.targets[host].clear();
        self.blind_for(DETECTION_MS);
    }

    fn await_leader(&mut self) -> Verdict {
        self.run_until(NO_QUORUM_MS + DETECTION_MS, |trial| {
            trial.world.leadership.is_some()
        })
        .map(drop)
    }

    fn crash(&mut self, position: usize) -> Verdict {
        let mut running: Vec<_> = self.replicas.iter().collect();
        running.retain(|replica| matches!(replica.phase, Phase::Starting | Phase::Serving));
        running.sort_by_key(|replica| replica.slot);
        let Some(replica) = running.get(position).or(running.last()) else {
            return Ok(());
        };
        let host = replica.host;
        self.killed.insert(replica.task);
        self.world
            .agent_event(host, 0, AgentEvent::Exit(replica.container.clone(), 1));
        self.observe(host)
    }

    fn heal(&mut self) -> Verdict {
        self.is_registry_down = false;
        self.unmounted.clear();
        for host in 0..self.case.nodes {
            if !self.is_reachable(host) {
                self.world.restore_link(host);
                match self.world.agents[host].powered {
                    // The session has lost messages.
                    true => self.world.break_session(host),
                    false => self.world.power_on(host),
                }
                self.returned_at.insert(host, self.world.now);
                self.blind_for(RECONNECT_MS);
            }
            if self.drained.contains(&host) {
                self.set_availability(host, Availability::Active)?;
                self.drained.remove(&host);
            }
        }
        Ok(())
    }

    fn deploy_new(&mut self, application: Application) -> Verdict {
        self.port += if application.changes_port() { 10 } else { 0 };
        let images = [image, migration::image].map(|image| image(self.versions.len()));
        self.versions.push(Version {
            application,
            port: self.port & !1,
        });
        for agent in &mut self.world.agents {
            for image in &images {
                let resolved = ResolvedImage {
                    digest: String::new(),
                    platforms: Vec::new(),
                };
                agent.engine.publish(image, resolved);
            }
        }
        self.deploy().map(drop)
    }

    /// Deploys the newest version.
    fn deploy(&mut self) -> Result<bool, Violation> {
        let version = self.versions.len() - 1;
        let spec = spec::service(self.case, version, self.versions[version].application, self.port);
        if self.case.is_stackless {
            return self.revise(|request| match request.state.service_named(SERVICE) {
                Some(service) => {
                    let mut spec = spec.clone();
                    spec.settings.mode = service.settings.mode.clone();
                    revise::redeploy(request, service.id, spec)
                }
                None => revise::create(request, spec.clone(), None),
            });
        }
        let job = self.case.has_migration.then(|| migration::job(version));
        let spec = StackSpec {
            name: "shop".to_owned(),
            services: job.into_iter().chain([spec]).collect(),
            ..StackSpec::default()
        };
        let cause = Cause::default();
        let request = DeployRequest {
            spec: &spec,
            prune: Prune::Nothing,
            caller: caller(&cause),
            commit: None,
        };
        self.request(|plan| Ok(deploy(plan, &request).map_err(|error| error.message)?.transaction))
    }

    fn roll_back(&mut self) -> Result<bool, Violation> {
        let (id, cause) = (self.service().id, Cause::default());
        if self.case.is_stackless {
            return self.revise(|request| revise::rollback(request, id, None, RollbackScope::Template));
        }
        self.request(|plan| {
            let request = StackRollbackRequest {
                stack: plan.state.stacks().next().expect("the stack is deployed"),
                to: 0,
                cause: RollbackCause::Requested(RollbackScope::Template),
                caller: caller(&cause),
            };
            Ok(rollback(plan, &request)
                .map_err(|error| error.message)?
                .transaction)
        })
    }

    pub(super) fn control(&mut self, action: RolloutAction) -> Result<bool, Violation> {
        self.await_leader()?;
        let id = self.service().id;
        self.is_interrupting = action == RolloutAction::Interrupt;
        self.revise(|request| apply_rollout_action(request, id, action))
    }

    pub(super) fn scale(&mut self, replicas: usize) -> Verdict {
        let id = self.service().id;
        self.has_scaled_down |= replicas < self.desired_replicas();
        self.revise(|request| revise::scale(request, id, replicas as u64))
            .map(drop)
    }

    fn set_availability(&mut self, host: usize, availability: Availability) -> Verdict {
        let node = self.world.agents[host].node;
        self.request(|plan| Ok(with_availability(plan.state, node, availability)))
            .map(drop)
    }

    pub(super) fn revise(
        &mut self,
        plan: impl Fn(&mut ReviseRequest<'_>) -> Result<ServicePlan, ReviseError>,
    ) -> Result<bool, Violation> {
        self.request(|context| {
            let mut request = ReviseRequest {
                state: context.state,
                ids: context.ids,
                now: context.now,
                writer: OPERATOR,
            };
            Ok(plan(&mut request).map_err(|error| error.to_string())?.transaction)
        })
    }

    /// Waits for a leader, then plans a request and commits it at once. Returns whether it was accepted.
    fn request(
        &mut self,
        plan: impl FnOnce(&mut PlanContext<'_>) -> Result<Transaction, String>,
    ) -> Result<bool, Violation> {
        self.await_leader()?;
        let now = self.world.cluster_now().expect("a leader is elected");
        let mut context = PlanContext {
            state: &self.world.log.state,
            ids: &mut self.world.ids,
            now,
        };
        let transaction = match plan(&mut context) {
            Ok(transaction) => transaction,
            Err(error) => {
                self.log(|_| format!("  refused: {error}"));
                self.is_interrupting = false;
                return Ok(false);
            }
        };
        let cause = Cause {
            actor: Actor::Operator(OPERATOR.to_owned()),
            action: String::new(),
        };
        let proposal = Proposal::new(now, cause, vec![transaction]);
        self.world.commit(
            self.world.term,
            PendingProposal {
                proposal,
                origin: Origin::Operator,
            },
        );
        self.commanded_at = self.world.now;
        self.observe_orders()?;
        self.is_interrupting = false;
        self.run_for(COMMAND_MS).map(|()| true)
    }
}

fn caller(cause: &Cause) -> StackCaller<'_> {
    StackCaller {
        writer: OPERATOR,
        cause,
        mode: RequestMode::Apply,
    }
}

fn with_availability(state: &State, node: NodeId, availability: Availability) -> Transaction {
    let mut node = Node::clone(state.node(node).expect("the node is a member"));
    node.plan.availability = availability;
    let mut transaction = Transaction::new();
    transaction.put(node);
    transaction
}

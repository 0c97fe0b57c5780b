//! The simulated operator workload. Operators create, scale, update, roll back and remove services, and drain
//! and reactivate nodes. Some requests are sent twice, as after a lost response.
//!
//! The methods extend `World`, the simulation's state. A request is planned by the production code, which
//! turns it into a transaction, and is then proposed to the log. The arguments of `chance` and `fault_chance`
//! are percentages.

use std::collections::BTreeSet;

use shoal_core::controllers::rebalance;
use shoal_core::ops::service::ServicePlan;
use shoal_core::ops::service::revise::{self, ReviseRequest, RollbackScope};
use shoal_core::ops::service::rollout_action::apply_rollout_action;
use shoal_core::state::{Applied, Object, Proposal, State, Transaction};
use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::node::{Availability, Node};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSpec};
use shoal_proto::object::update::{FailureAction, PauseAfter, RolloutAction, RolloutState, UpdatePolicy};
use shoal_proto::object::{Actor, Cause};

use crate::coverage::CoveragePoint;
use crate::managers::Origin;
use crate::params::{MEMORY_UNIT_BYTES, NODES, OPERATOR_MS, STORM_REQUESTS, ZONES};
use crate::services::{BAD_IMAGE, JOB_IMAGE, SERVICE_IMAGES};
use crate::world::{Event, Faults, World};

/// Interval between checks for missing nodes and services.
const REPLENISH_MS: u64 = 3_000;

impl World {
    /// Performs a random operator action and schedules the next.
    pub(crate) fn run_operator(&mut self) {
        if self.faults == Faults::Off {
            return;
        }
        match self.between(0, 12) {
            0 | 1 => self.with_service(|world, id| world.scale(id)),
            2..=4 => self.with_service(|world, id| world.update(id)),
            5 => self.with_service(|world, id| {
                world.submit("rollback", |request| {
                    revise::rollback(request, id, None, RollbackScope::Template)
                });
            }),
            6 | 7 => self.change_node(),
            8 | 9 => self.change_content(),
            10 => self.rebalance(),
            11 => self.control_rollout(),
            _ => self.with_service(|world, id| {
                world.submit("rm", |request| revise::remove(request, id));
            }),
        }
        let next = self.between(OPERATOR_MS.0, OPERATOR_MS.1);
        self.schedule_after(next, Event::Operator);
    }

    /// Replaces one missing node or service, and schedules the next check. Adding one at a time lets each
    /// request be planned on a state that includes the previous one.
    pub(crate) fn replenish(&mut self) {
        if self.faults == Faults::Off {
            return;
        }
        let mut next = REPLENISH_MS;
        if self.committed_state().nodes().count() < NODES {
            self.join();
        } else if let Some(spec) = self.missing_service() {
            self.submit("create", |request| revise::create(request, spec, None));
            next = REPLENISH_MS / 10;
        }
        self.schedule_after(next, Event::Replenish);
    }

    /// Joins a new host to the cluster.
    pub(crate) fn join(&mut self) {
        let cluster = self.leader_state().and_then(|state| state.cluster());
        let Some(cluster) = cluster.map(|cluster| cluster.id) else {
            return;
        };
        let node = self.new_host(cluster);
        let mut transaction = Transaction::new();
        transaction.put(node);
        self.propose_request("node join", transaction);
        self.coverage.count(CoveragePoint::HostJoined);
        // The new host must be able to pull the same images as the others.
        self.publish_late_images();
        self.schedule_agent_startup(self.agents.len() - 1);
    }

    fn with_service(&mut self, action: impl FnOnce(&mut Self, ServiceId)) {
        if let Some(id) = self.random_service(|_| true) {
            action(self, id);
        }
    }

    /// Returns a random service that matches the predicate and has not been removed.
    pub(crate) fn random_service(&mut self, predicate: impl Fn(&Service) -> bool) -> Option<ServiceId> {
        let live = self.committed_state().services();
        let candidates = live.filter(|service| service.removed_at.is_none() && predicate(service));
        let candidates: Vec<ServiceId> = candidates.map(|service| service.id).collect();
        self.pick(&candidates)
    }

    /// Plans a request on the leader's state and proposes it. Returns `false` if there is no leader or
    /// planning fails.
    pub fn submit<E: std::fmt::Display>(
        &mut self,
        action: &str,
        plan: impl FnOnce(&mut ReviseRequest<'_>) -> Result<ServicePlan, E>,
    ) -> bool {
        let state = self.leader_state().cloned();
        state.is_some_and(|state| self.submit_on(&state, action, plan))
    }

    /// Plans a request on `state`, which may be stale, and proposes it.
    fn submit_on<E: std::fmt::Display>(
        &mut self,
        state: &State,
        action: &str,
        plan: impl FnOnce(&mut ReviseRequest<'_>) -> Result<ServicePlan, E>,
    ) -> bool {
        let Some(now) = self.cluster_now() else {
            return false;
        };
        let mut request = ReviseRequest {
            state,
            ids: &mut self.ids,
            now,
            writer: "op",
        };
        match plan(&mut request) {
            Ok(planned) => {
                self.propose_request(action, planned.transaction);
                true
            }
            Err(error) => {
                self.trace_line(|| format!("operator: {action} refused: {error}"));
                false
            }
        }
    }

    /// Proposes a transaction as an operator request, sometimes twice with the same request id.
    pub(crate) fn propose_request(&mut self, action: &str, transaction: Transaction) {
        let Some(now) = self.cluster_now() else {
            return;
        };
        self.trace_line(|| format!("operator: {action}"));
        let cause = Cause {
            actor: Actor::Operator("op".to_owned()),
            action: action.to_owned(),
        };
        let proposal = Proposal::new(now, cause, vec![transaction]).with_request(self.ids.request(now));
        if self.fault_chance(20) {
            self.coverage.count(CoveragePoint::RequestRepeated);
            self.propose(proposal.clone(), Origin::Operator);
        }
        self.propose(proposal, Origin::Operator);
    }

    fn scale(&mut self, id: ServiceId) {
        let replicas = self.between(0, 8);
        self.submit("scale", |request| revise::scale(request, id, replicas));
    }

    fn update(&mut self, id: ServiceId) {
        let Some(mut spec) = self.leader_state().and_then(|state| spec_of(state, id)) else {
            return;
        };
        if spec.settings.mode.is_job() {
            return self.update_to(id, JOB_IMAGE);
        }
        spec.settings.update = UpdatePolicy {
            order: spec.settings.update.order,
            pause_after: self
                .pick(&[PauseAfter::FirstBatch, PauseAfter::EachBatch])
                .filter(|_| self.chance(20) && spec.settings.release.is_none())
                .unwrap_or_default(),
            ..self.random_update_policy()
        };
        let template = &mut spec.template;
        let image = self.pick(&SERVICE_IMAGES).unwrap_or("web:1");
        image.clone_into(&mut template.container.image);
        template.force_update += 1;
        if self.chance(35) {
            // Change the reservation and constraints, so that the new tasks may not fit on the old tasks'
            // nodes.
            template.resources.reservations.memory_bytes = self.between(0, 4) * MEMORY_UNIT_BYTES;
            let zone = self.pick(&ZONES).unwrap_or("a");
            let constraint = self.chance(60).then(|| format!("node.labels.zone!={zone}"));
            template.placement.constraints = constraint.into_iter().collect();
        }
        self.submit(&format!("update to {image}"), |request| {
            revise::update(request, id, spec)
        });
        if self.chance(50) {
            let delay_ms = self.between(200, 8_000);
            self.schedule_after(delay_ms, Event::ControlRollout);
        }
    }

    /// Pauses, resumes, continues or aborts a random unfinished rollout.
    pub(crate) fn control_rollout(&mut self) {
        if self.faults == Faults::Off {
            return;
        }
        let is_unfinished = |service: &Service| {
            let rollout = service.rollout.as_ref();
            rollout.is_some_and(|rollout| rollout.state != RolloutState::Completed)
        };
        let actions = [
            (RolloutAction::Pause, CoveragePoint::OperatorPause),
            (RolloutAction::Resume, CoveragePoint::OperatorResume),
            (RolloutAction::Continue, CoveragePoint::OperatorContinue),
            (RolloutAction::Abort, CoveragePoint::OperatorAbort),
        ];
        let (Some(id), Some((action, point))) = (self.random_service(is_unfinished), self.pick(&actions))
        else {
            return;
        };
        if self.submit(&format!("update --{action}"), |request| {
            apply_rollout_action(request, id, action)
        }) {
            self.coverage.count(point);
        }
    }

    /// Sends many scale requests that are all planned on the same state. Of those that conflict, only one
    /// succeeds.
    pub(crate) fn request_storm(&mut self) {
        let Some(stale_state) = self.leader_state().cloned() else {
            return;
        };
        self.coverage.count(CoveragePoint::RequestStorm);
        let is_replicated =
            |service: &Service| matches!(service.settings.mode, SchedulingMode::Replicated { .. });
        for _ in 0..STORM_REQUESTS {
            let Some(id) = self.random_service(is_replicated) else {
                return;
            };
            let replicas = self.between(1, 6);
            self.submit_on(&stale_state, "scale", |request| {
                revise::scale(request, id, replicas)
            });
        }
    }

    /// Redeploys the service `name` with new tasks.
    pub(crate) fn redeploy(&mut self, name: &str) {
        let existing = self.leader_state().and_then(|state| state.service_named(name));
        if let Some(id) = existing.map(|service| service.id) {
            self.update_to(id, "web:1");
        }
    }

    /// Updates a service to `image`, forcing a new revision.
    pub(crate) fn update_to(&mut self, id: ServiceId, image: &str) {
        let Some(mut spec) = self.leader_state().and_then(|state| spec_of(state, id)) else {
            return;
        };
        image.clone_into(&mut spec.template.container.image);
        spec.template.force_update += 1;
        if self.faults == Faults::Off {
            // After the fault phase no operator approves a batch or fixes a broken rollback target.
            let policy = &mut spec.settings.update;
            policy.pause_after = PauseAfter::Never;
            for step in spec
                .settings
                .release
                .iter_mut()
                .flat_map(|release| &mut release.steps)
            {
                step.pause_ms.get_or_insert(0);
            }
            if !spec.settings.mode.is_job() {
                policy.failure_action = FailureAction::Continue;
            }
            if self
                .leader_state()
                .is_some_and(|state| is_repair_blocked(state, id))
            {
                spec.settings.release = None;
            }
        }
        self.submit(&format!("update to {image}"), |request| {
            revise::update(request, id, spec)
        });
    }

    /// Force-removes a node from the cluster, which orphans its tasks.
    pub(crate) fn remove_node(&mut self, agent: usize) {
        let id = self.agents[agent].node;
        let node = self.leader_state().and_then(|state| state.node(id).cloned());
        if let Some(node) = node {
            self.coverage.count(CoveragePoint::NodeRemoved);
            let mut transaction = Transaction::new();
            transaction.delete(node);
            self.propose_request("node rm --force", transaction);
        }
    }

    fn rebalance(&mut self) {
        let (Some(state), Some(now)) = (self.leader_state(), self.cluster_now()) else {
            return;
        };
        let transaction = rebalance::request_moves(state, &rebalance::rebalance(state, now).moves);
        if !transaction.is_empty() {
            self.propose_request("rebalance", transaction);
        }
    }

    /// Moves a random node to a random zone, which may evict tasks that have a zone constraint.
    fn label_node(&mut self) {
        let nodes: Vec<_> = self.committed_state().nodes().map(|node| node.id).collect();
        let zone = self.pick(&ZONES).unwrap_or("a");
        let current = self
            .pick(&nodes)
            .and_then(|node| self.leader_state()?.node(node).cloned());
        let Some(current) = current else {
            return;
        };
        let mut changed = Node::clone(&current);
        changed.plan.labels.insert("zone".to_owned(), zone.to_owned());
        let mut transaction = Transaction::new();
        transaction.put(changed);
        self.propose_request(&format!("node zone {zone}"), transaction);
    }

    fn change_node(&mut self) {
        if self.chance(50) {
            return self.label_node();
        }
        let nodes: Vec<_> = self.committed_state().nodes().map(|node| node.id).collect();
        let choices = [
            Availability::Active,
            Availability::Active,
            Availability::Pause,
            Availability::Drain,
        ];
        if let (Some(node), Some(availability)) = (self.pick(&nodes), self.pick(&choices)) {
            self.set_availability(node, availability);
        }
    }

    /// Randomly schedules undoing a drain for which `applied` has just created a replacement task.
    pub(crate) fn maybe_undo_drains(&mut self, applied: &Applied) {
        let created = applied.events.iter().filter(|event| event.before().is_none());
        let drained = created.filter_map(|event| match event.after() {
            Some(Object::Task(task)) => match task.plan.replaces() {
                Some((_, Reason::NodeDrained(node))) => Some(*node),
                _ => None,
            },
            _ => None,
        });
        for node in drained.collect::<BTreeSet<_>>() {
            if self.fault_chance(30) {
                let delay_ms = self.between(1, 2_000);
                self.schedule_after(delay_ms, Event::UndoDrain(node));
            }
        }
    }

    /// Reactivates a drained node.
    pub(crate) fn undo_drain(&mut self, node: NodeId) {
        self.coverage.count(CoveragePoint::DrainUndone);
        self.set_availability(node, Availability::Active);
    }

    /// Sets a node's availability, unless it is unchanged.
    pub(crate) fn set_availability(&mut self, node: NodeId, availability: Availability) {
        let Some(current) = self.leader_state().and_then(|state| state.node(node)) else {
            return;
        };
        if current.plan.availability == availability {
            return;
        }
        let mut changed = Node::clone(current);
        changed.plan.availability = availability;
        let mut transaction = Transaction::new();
        transaction.put(changed);
        self.propose_request(&format!("node {availability}"), transaction);
    }

    /// Cleans up after the fault phase: reactivates the nodes (sometimes draining one), and updates the
    /// services that have a broken image, a paused rollout or a blocked repair.
    pub(crate) fn clean_up(&mut self) {
        let nodes: Vec<_> = self.committed_state().nodes().map(|node| node.id).collect();
        for (index, node) in nodes.into_iter().enumerate() {
            let stays_drained = index == 0 && self.chance(30);
            let availability = if stays_drained {
                Availability::Drain
            } else {
                Availability::Active
            };
            self.set_availability(node, availability);
        }
        let state = self.committed_state().clone();
        for service in state.services().filter(|service| service.removed_at.is_none()) {
            let revision = state.revision(service.revision);
            let bad = revision.is_none_or(|revision| revision.template.container.image == BAD_IMAGE);
            let paused = service
                .rollout
                .as_ref()
                .is_some_and(|rollout| rollout.state == RolloutState::Paused);
            if bad || paused || is_repair_blocked(&state, service.id) {
                self.update_to(service.id, "web:2");
            }
        }
    }
}

/// Returns whether a release finds no room beside live tasks with the broken image. Only a rolling update replaces those.
fn is_repair_blocked(state: &State, id: ServiceId) -> bool {
    let Some(service) = state.service(id).filter(|service| service.release.is_some()) else {
        return false;
    };
    let reason = service
        .rollout
        .as_ref()
        .and_then(|rollout| rollout.reason.as_ref());
    let mut active = state
        .tasks_of_service(id)
        .filter(|task| task.plan.desired.wants_to_run());
    matches!(reason, Some(Reason::NoSuitableNode(_)))
        && active.any(|task| {
            state
                .template_of(task)
                .is_some_and(|template| template.container.image == BAD_IMAGE)
        })
}

fn spec_of(state: &State, id: ServiceId) -> Option<ServiceSpec> {
    state.spec_of(state.service(id)?)
}

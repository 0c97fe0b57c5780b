//! The simulated operator workload. Operators create, scale, update, roll back and remove services, and drain
//! and reactivate nodes. Some requests are sent twice, as after a lost response.

use std::collections::BTreeSet;

use shoal_core::scheduler::rebalance;
use shoal_core::service::Planned;
use shoal_core::service::revise::{self, Request, RollbackScope};
use shoal_core::service::steer::steer;
use shoal_core::state::{Applied, Group, Object, Proposal, State};
use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::node::{Availability, Node};
use shoal_proto::object::{Actor, Cause};
use shoal_proto::reason::Reason;
use shoal_proto::service::{Mode, Service, ServiceSpec};
use shoal_proto::update::{FailureAction, PauseAfter, RolloutState, Steering, UpdatePolicy};

use crate::managers::Origin;
use crate::services::{BAD_IMAGE, JOB_IMAGE, SERVICE_IMAGES};
use crate::size::{NODES, OPERATOR_MS, STORM_CALLS, ZONES};
use crate::tally::Met;
use crate::world::{Event, Faults, World};

/// Interval between checks for missing nodes and services.
const RESTOCK_MS: u64 = 3_000;

impl World {
    /// Performs a random operator action and schedules the next.
    pub(crate) fn operator(&mut self) {
        if self.faults == Faults::Off {
            return;
        }
        match self.between(0, 12) {
            0 | 1 => self.with_service(|world, id| world.scale(id)),
            2..=4 => self.with_service(|world, id| world.update(id)),
            5 => self.with_service(|world, id| {
                world.call("rollback", |request| {
                    revise::rollback(request, id, None, RollbackScope::Content)
                });
            }),
            6 | 7 => self.change_node(),
            8 | 9 => self.change_content(),
            10 => self.rebalance(),
            11 => self.steer(),
            _ => self.with_service(|world, id| {
                world.call("rm", |request| revise::remove(request, id));
            }),
        }
        let next = self.between(OPERATOR_MS.0, OPERATOR_MS.1);
        self.after(next, Event::Operator);
    }

    /// Replaces one missing node or service, and schedules the next check. Adding one at a time lets each
    /// request be planned on a state that includes the previous one.
    pub(crate) fn restock(&mut self) {
        if self.faults == Faults::Off {
            return;
        }
        let mut next = RESTOCK_MS;
        if self.front().nodes().count() < NODES {
            self.join();
        } else if let Some(spec) = self.missing_service() {
            self.call("create", |request| revise::create(request, spec, None));
            next = RESTOCK_MS / 10;
        }
        self.after(next, Event::Restock);
    }

    /// Joins a new host to the cluster.
    pub(crate) fn join(&mut self) {
        let cluster = self.leader_state().and_then(|state| state.cluster());
        let Some(cluster) = cluster.map(|cluster| cluster.id) else {
            return;
        };
        let node = self.new_host(cluster);
        let mut group = Group::new();
        group.put(node);
        self.propose_call("node join", group);
        self.tally.count(Met::HostJoined);
        // The new host must be able to pull the same images as the others.
        self.publish();
        self.agent_wakes(self.agents.len() - 1);
    }

    fn with_service(&mut self, act: impl FnOnce(&mut Self, ServiceId)) {
        if let Some(id) = self.any_service(|_| true) {
            act(self, id);
        }
    }

    /// Returns a random service that matches the predicate and has not been removed.
    pub(crate) fn any_service(&mut self, is_right: impl Fn(&Service) -> bool) -> Option<ServiceId> {
        let live = self.front().services();
        let right = live.filter(|service| service.removed_at.is_none() && is_right(service));
        let right: Vec<ServiceId> = right.map(|service| service.id).collect();
        self.pick(&right)
    }

    /// Plans a request on the leader's state and proposes it. Returns `false` if there is no leader or
    /// planning fails.
    pub fn call<E: std::fmt::Display>(
        &mut self,
        what: &str,
        plan: impl FnOnce(&mut Request<'_>) -> Result<Planned, E>,
    ) -> bool {
        let state = self.leader_state().cloned();
        state.is_some_and(|state| self.call_on(&state, what, plan))
    }

    /// Plans a request on `state`, which may be stale, and proposes it.
    fn call_on<E: std::fmt::Display>(
        &mut self,
        state: &State,
        what: &str,
        plan: impl FnOnce(&mut Request<'_>) -> Result<Planned, E>,
    ) -> bool {
        let Some(now) = self.cluster_now() else {
            return false;
        };
        let mut request = Request {
            state,
            ids: &mut self.ids,
            now,
            writer: "op",
        };
        match plan(&mut request) {
            Ok(planned) => {
                self.propose_call(what, planned.group);
                true
            }
            Err(error) => {
                self.tell(|| format!("operator: {what} refused: {error}"));
                false
            }
        }
    }

    /// Proposes a group as an operator request, sometimes twice with the same request id.
    pub(crate) fn propose_call(&mut self, what: &str, group: Group) {
        let Some(now) = self.cluster_now() else {
            return;
        };
        self.tell(|| format!("operator: {what}"));
        let cause = Cause {
            actor: Actor::Operator("op".to_owned()),
            action: what.to_owned(),
        };
        let proposal = Proposal::new(now, cause, vec![group]).with_request(self.ids.request(now));
        if self.mishap(20) {
            self.tally.count(Met::CallRepeated);
            self.propose(proposal.clone(), Origin::Operator);
        }
        self.propose(proposal, Origin::Operator);
    }

    fn scale(&mut self, id: ServiceId) {
        let replicas = self.between(0, 8);
        self.call("scale", |request| revise::scale(request, id, replicas));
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
                .filter(|_| self.chance(20))
                .unwrap_or_default(),
            ..self.any_policy()
        };
        let template = &mut spec.template;
        let image = self.pick(&SERVICE_IMAGES).unwrap_or("web:1");
        image.clone_into(&mut template.container.image);
        template.force_update += 1;
        if self.chance(35) {
            // Change the reservation and constraints, so that the new tasks may not fit on the old tasks'
            // nodes.
            template.resources.reservations.memory_bytes = self.between(0, 4) << 28;
            let zone = self.pick(&ZONES).unwrap_or("a");
            let elsewhere = self.chance(60).then(|| format!("node.labels.zone!={zone}"));
            template.placement.constraints = elsewhere.into_iter().collect();
        }
        self.call(&format!("update to {image}"), |request| {
            revise::update(request, id, spec)
        });
        if self.chance(50) {
            let soon = self.between(200, 8_000);
            self.after(soon, Event::Steer);
        }
    }

    /// Pauses, resumes, continues or aborts a random unfinished rollout.
    pub(crate) fn steer(&mut self) {
        if self.faults == Faults::Off {
            return;
        }
        let rolls = |service: &Service| {
            let rollout = service.rollout.as_ref();
            rollout.is_some_and(|rollout| rollout.state != RolloutState::Completed)
        };
        let words = [
            (Steering::Pause, Met::SteeredPause),
            (Steering::Resume, Met::SteeredResume),
            (Steering::Continue, Met::SteeredContinue),
            (Steering::Abort, Met::SteeredAbort),
        ];
        let (Some(id), Some((word, met))) = (self.any_service(rolls), self.pick(&words)) else {
            return;
        };
        if self.call(&format!("update --{word}"), |request| steer(request, id, word)) {
            self.tally.count(met);
        }
    }

    /// Sends many scale requests that are all planned on the same state. Of those that conflict, only one
    /// succeeds.
    pub(crate) fn storm(&mut self) {
        let Some(old) = self.leader_state().cloned() else {
            return;
        };
        self.tally.count(Met::CallStorm);
        let is_replicated = |service: &Service| matches!(service.settings.mode, Mode::Replicated { .. });
        for _ in 0..STORM_CALLS {
            let Some(id) = self.any_service(is_replicated) else {
                return;
            };
            let replicas = self.between(1, 6);
            self.call_on(&old, "scale", |request| revise::scale(request, id, replicas));
        }
    }

    /// Redeploys the service `name` with new tasks.
    pub(crate) fn deploy(&mut self, name: &str) {
        let found = self.leader_state().and_then(|state| state.service_named(name));
        if let Some(id) = found.map(|service| service.id) {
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
            if !spec.settings.mode.is_job() {
                policy.failure_action = FailureAction::Continue;
            }
        }
        self.call(&format!("update to {image}"), |request| {
            revise::update(request, id, spec)
        });
    }

    /// Force-removes a node from the cluster, which orphans its tasks.
    pub(crate) fn remove_node(&mut self, agent: usize) {
        let id = self.agents[agent].node;
        let node = self.leader_state().and_then(|state| state.node(id).cloned());
        if let Some(node) = node {
            self.tally.count(Met::NodeRemoved);
            let mut group = Group::new();
            group.delete(node);
            self.propose_call("node rm --force", group);
        }
    }

    fn rebalance(&mut self) {
        let (Some(state), Some(now)) = (self.leader_state(), self.cluster_now()) else {
            return;
        };
        let group = rebalance::ordered(state, &rebalance::rebalance(state, now).moves);
        if !group.is_empty() {
            self.propose_call("rebalance", group);
        }
    }

    /// Moves a random node to a random zone, which may evict tasks that have a zone constraint.
    fn label_node(&mut self) {
        let nodes: Vec<_> = self.front().nodes().map(|node| node.id).collect();
        let zone = self.pick(&ZONES).unwrap_or("a");
        let found = self
            .pick(&nodes)
            .and_then(|node| self.leader_state()?.node(node).cloned());
        let Some(found) = found else {
            return;
        };
        let mut changed = Node::clone(&found);
        changed.plan.labels.insert("zone".to_owned(), zone.to_owned());
        let mut group = Group::new();
        group.put(changed);
        self.propose_call(&format!("node zone {zone}"), group);
    }

    fn change_node(&mut self) {
        if self.chance(50) {
            return self.label_node();
        }
        let nodes: Vec<_> = self.front().nodes().map(|node| node.id).collect();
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
    pub(crate) fn regret_drains(&mut self, applied: &Applied) {
        let made = applied.events.iter().filter(|event| event.before().is_none());
        let drained = made.filter_map(|event| match event.after() {
            Some(Object::Task(task)) => match task.plan.replaces() {
                Some((_, Reason::NodeDrained(node))) => Some(*node),
                _ => None,
            },
            _ => None,
        });
        for node in drained.collect::<BTreeSet<_>>() {
            if self.mishap(30) {
                let soon = self.between(1, 2_000);
                self.after(soon, Event::DrainTakenBack(node));
            }
        }
    }

    /// Reactivates a drained node.
    pub(crate) fn take_back_drain(&mut self, node: NodeId) {
        self.tally.count(Met::DrainTakenBack);
        self.set_availability(node, Availability::Active);
    }

    /// Sets a node's availability, unless it is unchanged.
    pub(crate) fn set_availability(&mut self, node: NodeId, availability: Availability) {
        let Some(found) = self.leader_state().and_then(|state| state.node(node)) else {
            return;
        };
        if found.plan.availability == availability {
            return;
        }
        let mut changed = Node::clone(found);
        changed.plan.availability = availability;
        let mut group = Group::new();
        group.put(changed);
        self.propose_call(&format!("node {availability}"), group);
    }

    /// Cleans up after the fault phase: reactivates the nodes (sometimes draining one), and updates the
    /// services that have a broken image or a paused rollout.
    pub(crate) fn tidy_up(&mut self) {
        let nodes: Vec<_> = self.front().nodes().map(|node| node.id).collect();
        for (at, node) in nodes.into_iter().enumerate() {
            let stays_out = at == 0 && self.chance(30);
            let availability = if stays_out {
                Availability::Drain
            } else {
                Availability::Active
            };
            self.set_availability(node, availability);
        }
        let state = self.front().clone();
        for service in state.services().filter(|service| service.removed_at.is_none()) {
            let revision = state.revision(service.revision);
            let bad = revision.is_none_or(|revision| revision.template.container.image == BAD_IMAGE);
            let paused = service
                .rollout
                .as_ref()
                .is_some_and(|rollout| rollout.state == RolloutState::Paused);
            if bad || paused {
                self.update_to(service.id, "web:2");
            }
        }
    }
}

fn spec_of(state: &State, id: ServiceId) -> Option<ServiceSpec> {
    state.spec_of(state.service(id)?)
}

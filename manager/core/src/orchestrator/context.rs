//! Read-only context for reconciling one service: its settings, its desired revision, and checks of its tasks
//! against their nodes.
//!
//! A *revision* is one version of the service's task template, and a *slot* is one replica. The context lasts
//! for one *step*, which is one reconcile pass of the leader.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{NodeId, RevisionId};
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::service::{Revision, Service, Slot, SlotKey, differs_only_in_placement};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState, UpdatePolicy};

use super::{probation, restart};
use crate::scheduler::data::TaskData;
use crate::scheduler::filter::{PlacementRequest, availability_obstacle};
use crate::scheduler::separation::Separations;
use crate::scheduler::{generic, volumes};
use crate::state::State;
use crate::state::predicates::{
    has_started, is_drained, is_global, is_lost, is_unfinished, node_of, policy_of, rollout_state,
};

/// A service and its desired revision, with caches that last for one step.
#[derive(Debug)]
pub struct ServiceContext<'a> {
    /// The state before the step.
    pub state: &'a State,
    /// The service being reconciled.
    pub service: &'a Arc<Service>,
    /// The revision that the service's tasks should run.
    pub desired: &'a Arc<Revision>,
    /// Cache of the placement requirements of each revision.
    requests: RefCell<BTreeMap<RevisionId, Option<Arc<PlacementRequest<'a>>>>>,
    /// Cache of whether each revision differs from the desired one only in its placement.
    placement_only_diffs: RefCell<BTreeMap<RevisionId, bool>>,
    started_revisions: OnceCell<BTreeSet<RevisionId>>,
    separations: OnceCell<Separations>,
    began_empty: OnceCell<bool>,
}

/// Whether a task can remain on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskNodeState {
    /// The task can remain, or has no node yet.
    Valid,
    /// The node is down, so the task's state is unknown.
    Lost(Reason),
    /// The node is up, but is drained or no longer suitable.
    MustLeave(Reason),
    /// The node was removed from the cluster.
    NodeRemoved(Reason),
}

impl TaskNodeState {
    /// Returns whether the task can remain on its node.
    pub fn is_valid(&self) -> bool {
        *self == Self::Valid
    }
}

impl<'a> ServiceContext<'a> {
    /// Creates the context for a service. Returns `None` if its desired revision is missing from the state.
    pub fn new(state: &'a State, service: &'a Arc<Service>) -> Option<Self> {
        let desired = state.revision(service.task_revision())?;
        Some(Self {
            state,
            service,
            desired,
            requests: RefCell::default(),
            placement_only_diffs: RefCell::default(),
            started_revisions: OnceCell::new(),
            separations: OnceCell::new(),
            began_empty: OnceCell::new(),
        })
    }

    /// Creates the context for the service's live replica set, which is the set of tasks that serves its
    /// traffic. Until a canary or blue-green release is promoted, that set keeps the revision from which the
    /// release started.
    pub fn for_live_set(state: &'a State, service: &'a Arc<Service>) -> Option<Self> {
        let mut scope = Self::new(state, service)?;
        if let Some(rollout) = service.unpromoted_release().and(service.rollout.as_ref()) {
            scope.desired = state.revision(rollout.from)?;
        }
        Some(scope)
    }

    /// Returns whether a task is up to date. It must have the desired template, under any revision number, or
    /// an equivalent template for its node.
    pub fn is_up_to_date(&self, task: &Task) -> bool {
        self.has_desired_template(task.plan.revision) || self.is_equivalent_on_node(task)
    }

    /// Returns whether the task's template differs from the desired one only in placement, and its node
    /// satisfies the desired placement.
    fn is_equivalent_on_node(&self, task: &Task) -> bool {
        let node = task.plan.node.and_then(|node| self.state.node(node));
        let Some(node) = node.filter(|_| self.differs_only_in_placement(task.plan.revision)) else {
            return false;
        };
        let request = self.request(self.desired.id);
        request.is_some_and(|request| request.suitability_obstacle(node).is_none())
    }

    fn differs_only_in_placement(&self, revision: RevisionId) -> bool {
        let mut placement_only_diffs = self.placement_only_diffs.borrow_mut();
        *placement_only_diffs.entry(revision).or_insert_with(|| {
            let stored = self.state.revision(revision);
            stored.is_some_and(|stored| differs_only_in_placement(&stored.template, &self.desired.template))
        })
    }

    /// Returns whether a revision has the same template as the desired revision.
    pub fn has_desired_template(&self, revision: RevisionId) -> bool {
        revision == self.desired.id
            || self
                .state
                .revision(revision)
                .is_some_and(|stored| stored.digest == self.desired.digest)
    }

    /// Returns the revisions of the stored tasks whose process has started.
    pub(super) fn started_revisions(&self) -> &BTreeSet<RevisionId> {
        self.started_revisions.get_or_init(|| {
            let tasks = self.state.tasks_of_service(self.service.id);
            let started = tasks.filter(|task| has_started(task));
            started.map(|task| task.plan.revision).collect()
        })
    }

    /// Returns the stored record of a slot if it must stay empty under the restart policy.
    pub fn exhausted_slot(&self, key: SlotKey) -> Option<&'a Arc<Slot>> {
        let slot = self.state.slot(self.service.id, key);
        slot.filter(|slot| restart::is_exhausted(&self.service.settings.effective_restart(), slot))
    }

    /// Returns whether the service has one task per node.
    pub fn is_global(&self) -> bool {
        is_global(self.service)
    }

    /// Returns the service's rollout if it is running.
    pub fn running_rollout(&self) -> Option<&'a Rollout> {
        self.service
            .rollout
            .as_ref()
            .filter(|rollout| rollout.state == RolloutState::Running)
    }

    /// Returns whether the service's rollout is paused.
    pub fn is_paused(&self) -> bool {
        rollout_state(self.service) == RolloutState::Paused
    }

    /// Returns whether failures have paused the service's [risky rollout](Self::risky_rollout).
    pub fn has_failed_rollout(&self) -> bool {
        self.is_paused()
            && self
                .risky_rollout()
                .is_some_and(|rollout| rollout.reason.as_ref().is_some_and(Reason::is_rollout_failure))
    }

    /// Returns the running or paused rollout if it is an update, or a rollback that leaves the good template. The earlier
    /// version may no longer work, as after a change of the schema.
    pub fn risky_rollout(&self) -> Option<&'a Rollout> {
        let leaves_good = || self.service.good_revision.is_some() && self.has_new_template();
        self.service.rollout.as_ref().filter(|rollout| {
            rollout.state != RolloutState::Completed
                && (rollout.direction == RolloutDirection::Update || leaves_good())
        })
    }

    /// Returns the service's rollout if it is a running or paused update.
    pub fn unfinished_update(&self) -> Option<&'a Rollout> {
        let rollout = self.service.rollout.as_ref();
        rollout.filter(|rollout| {
            rollout.direction == RolloutDirection::Update && rollout.state != RolloutState::Completed
        })
    }

    /// Returns whether an update that may roll back found no task to replace, as in the deploy of a stopped stack. Its new tasks are
    /// then those that fill the empty slots.
    pub(super) fn began_empty(&self) -> bool {
        *self.began_empty.get_or_init(|| {
            let is_on_trial = self.has_new_template() && self.policy().failure_action.may_roll_back();
            let Some(update) = self.unfinished_update().filter(|_| is_on_trial) else {
                return false;
            };
            let mut tasks = self.state.tasks_of_service(self.service.id);
            tasks.all(|task| {
                task.plan.revision == self.desired.id
                    || task
                        .plan
                        .stop_since
                        .is_some_and(|since| since < update.started_at)
            })
        })
    }

    /// Returns whether the desired template has yet to become the good one.
    pub fn has_new_template(&self) -> bool {
        !probation::is_good(self.state, self.service, self.desired.id)
    }

    /// Returns the revision that an unfinished update is replacing: the good one, or else the one that it started from.
    pub fn revision_before_update(&self) -> Option<RevisionId> {
        self.unfinished_update()
            .map(|update| self.service.good_revision.unwrap_or(update.from))
    }

    /// Returns the update or rollback policy, according to the direction of the latest rollout.
    pub fn policy(&self) -> &'a UpdatePolicy {
        policy_of(self.service)
    }

    /// Returns the placement requirements of a revision, or `None` if the revision does not exist.
    pub fn request(&self, revision: RevisionId) -> Option<Arc<PlacementRequest<'a>>> {
        let state = self.state;
        let mut requests = self.requests.borrow_mut();
        let request = requests.entry(revision).or_insert_with(|| {
            let stored = state.revision(revision)?;
            Some(Arc::new(PlacementRequest::new(
                self.service.id,
                stored.digest,
                &stored.template,
            )))
        });
        request.clone()
    }

    /// Returns the name of the first data that pins a task to its node. The pin holds until an operator abandons
    /// the data.
    pub fn pinning_volume(&self, task: &Task) -> Option<&'a str> {
        let slot = self.state.slot(task.plan.service, task.plan.slot)?;
        let revision = self.state.revision(task.plan.revision)?;
        let volume_node = volumes::volume_node_of(self.state, slot, &revision.template)?;
        TaskData::of_task(self.state, task, &revision.template)
            .names()
            .next()
            .filter(|_| task.plan.node == Some(volume_node))
    }

    /// Checks whether a task can remain on its node. A global task remains on a lost node, because no other
    /// node could replace it.
    pub fn task_node_state(&self, task: &Task) -> TaskNodeState {
        let Some(id) = task.plan.node else {
            return TaskNodeState::Valid;
        };
        let Some(node) = self.state.node(id) else {
            return TaskNodeState::NodeRemoved(Reason::NodeRemoved(id));
        };
        if is_lost(node) {
            return if self.is_global() {
                TaskNodeState::Valid
            } else {
                TaskNodeState::Lost(Reason::NodeDown(id))
            };
        }
        if is_drained(node) {
            return TaskNodeState::MustLeave(Reason::NodeDrained(id));
        }
        let request = self.request(task.plan.revision);
        let unmet = request
            .as_ref()
            .and_then(|request| request.constraint_obstacle(node))
            // Checked last, because it is slow and rarely changes the result.
            .filter(|_| !self.is_equivalent_on_node(task))
            .or_else(|| generic::find_withdrawn(node, &task.plan.generic_resources))
            .or_else(|| request.as_ref()?.agent_level_obstacle(node))
            .or_else(|| {
                self.broken_rule(task)
                    .filter(|_| self.pinning_volume(task).is_none())
            });
        match unmet {
            Some(obstacle) => TaskNodeState::MustLeave(Reason::NodeUnsuitable(id, Box::new(obstacle))),
            None => TaskNodeState::Valid,
        }
    }

    /// Returns the `apart_from` rule that an active task breaks, if it is not the partner that must move.
    pub fn broken_rule(&self, task: &Task) -> Option<Obstacle> {
        if !self.state.has_separations() || !task.plan.desired.wants_to_run() || !is_unfinished(task) {
            return None;
        }
        let separations = self
            .separations
            .get_or_init(|| Separations::new(self.state, self.service.id));
        separations.violation(node_of(self.state, task)?)
    }

    /// Returns the node to which a rebalance moves the task. Returns `None` if there is no move, or if the
    /// target is no longer available or suitable.
    pub fn move_target(&self, task: &Task) -> Option<NodeId> {
        let target = task.plan.moves_to.as_deref().copied();
        let target = target.filter(|target| task.plan.node != Some(*target))?;
        // The replacement of an up-to-date task uses the desired revision.
        let revision = if self.is_up_to_date(task) {
            self.desired.id
        } else {
            task.plan.revision
        };
        let (node, request) = (self.state.node(target)?, self.request(revision)?);
        let obstacle = availability_obstacle(node).or_else(|| request.suitability_obstacle(node));
        obstacle.is_none().then_some(target)
    }

    /// Returns the reason why a task that should leave its node cannot, given that `volume` pins it there.
    pub fn pinned_reason(&self, task: &Task, volume: &str) -> Option<Reason> {
        let id = task.plan.node?;
        let current_node_obstacle = match self.task_node_state(task) {
            TaskNodeState::Lost(_) => Obstacle::NotReady,
            TaskNodeState::MustLeave(Reason::NodeUnsuitable(_, obstacle)) => *obstacle,
            TaskNodeState::MustLeave(_) => Obstacle::Drained,
            TaskNodeState::Valid | TaskNodeState::NodeRemoved(_) => return None,
        };
        let other_nodes = self.state.nodes().filter(|node| node.id != id).count();
        let volume_obstacle = Obstacle::VolumeElsewhere {
            volume: volume.to_owned(),
            node: id,
        };
        // Each obstacle is paired with the number of nodes that it rules out.
        let mut obstacles = vec![(current_node_obstacle, 1)];
        if other_nodes > 0 {
            obstacles.insert(
                0,
                (volume_obstacle, u32::try_from(other_nodes).unwrap_or(u32::MAX)),
            );
        }
        Some(Reason::NoSuitableNode(obstacles))
    }
}

#[cfg(test)]
mod tests;

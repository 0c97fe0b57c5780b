//! Read-only context for reconciling one service: its settings, its desired revision, and checks of its tasks
//! against their nodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::id::{NodeId, RevisionId};
use shoal_proto::node::Availability;
use shoal_proto::reason::{Obstacle, Reason};
use shoal_proto::service::{Mode, Revision, Service};
use shoal_proto::task::Task;
use shoal_proto::update::{Direction, Rollout, RolloutState, UpdatePolicy};

use super::content;
use super::evict::is_lost;
use crate::scheduler::filter::{Request, availability};
use crate::scheduler::{generic, volumes};
use crate::state::State;

/// A service and its desired revision, with caches that last for one step.
#[derive(Debug)]
pub struct Scope<'a> {
    /// The state before the step.
    pub state: &'a State,
    /// The service being reconciled.
    pub service: &'a Arc<Service>,
    /// The revision that the service's tasks should run.
    pub wanted: &'a Arc<Revision>,
    requests: RefCell<BTreeMap<RevisionId, Option<Arc<Request<'a>>>>>,
    /// Cache of whether each revision differs from the desired one only in its placement.
    akin: RefCell<BTreeMap<RevisionId, bool>>,
}

/// Whether a task can remain on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// The task can remain, or has no node yet.
    Fine,
    /// The node is down, so the task's state is unknown.
    Lost(Reason),
    /// The node is up, but is drained or no longer suitable.
    Leaving(Reason),
    /// The node was removed from the cluster.
    Gone(Reason),
}

impl Standing {
    /// Returns whether the task can remain on its node.
    #[must_use]
    pub fn is_fine(&self) -> bool {
        *self == Self::Fine
    }
}

impl<'a> Scope<'a> {
    /// Creates the context for a service. Returns `None` if its desired revision is missing from the state.
    #[must_use]
    pub fn of(state: &'a State, service: &'a Arc<Service>) -> Option<Self> {
        let wanted = state.revision(service.revision)?;
        Some(Self {
            state,
            service,
            wanted,
            requests: RefCell::default(),
            akin: RefCell::default(),
        })
    }

    /// Returns whether a task is up to date. It must have the desired template, under any revision number, or
    /// an equivalent template for its node.
    #[must_use]
    pub fn is_current(&self, task: &Task) -> bool {
        self.is_content_wanted(task.plan.revision) || self.is_as_good(task)
    }

    /// Returns whether the task's template differs from the desired one only in placement, and its node
    /// satisfies the desired placement.
    fn is_as_good(&self, task: &Task) -> bool {
        let node = task.plan.node.and_then(|node| self.state.node(node));
        let Some(node) = node.filter(|_| self.is_akin(task.plan.revision)) else {
            return false;
        };
        let wanted = self.request(self.wanted.id);
        wanted.is_some_and(|wanted| content::may_stay(&wanted, node))
    }

    fn is_akin(&self, revision: RevisionId) -> bool {
        let mut akin = self.akin.borrow_mut();
        *akin.entry(revision).or_insert_with(|| {
            let found = self.state.revision(revision);
            found.is_some_and(|found| {
                content::differs_in_placement_alone(&found.template, &self.wanted.template)
            })
        })
    }

    /// Returns whether a revision has the same template as the desired revision.
    #[must_use]
    pub fn is_content_wanted(&self, revision: RevisionId) -> bool {
        revision == self.wanted.id
            || self
                .state
                .revision(revision)
                .is_some_and(|found| found.digest == self.wanted.digest)
    }

    /// Returns whether the service has one task per node.
    #[must_use]
    pub fn is_global(&self) -> bool {
        matches!(self.service.settings.mode, Mode::Global | Mode::GlobalJob)
    }

    /// Returns the service's rollout if it is running.
    #[must_use]
    pub fn rolling(&self) -> Option<&'a Rollout> {
        self.service
            .rollout
            .as_ref()
            .filter(|rollout| rollout.state == RolloutState::Running)
    }

    /// Returns whether the service's rollout is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.service
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.state == RolloutState::Paused)
    }

    /// Returns the update or rollback policy, according to the direction of the latest rollout.
    #[must_use]
    pub fn policy(&self) -> &'a UpdatePolicy {
        policy_of(self.service)
    }

    /// Returns the placement requirements of a revision, or `None` if the revision does not exist.
    #[must_use]
    pub fn request(&self, revision: RevisionId) -> Option<Arc<Request<'a>>> {
        let state = self.state;
        let mut requests = self.requests.borrow_mut();
        let request = requests.entry(revision).or_insert_with(|| {
            let found = state.revision(revision)?;
            Some(Arc::new(Request::of(
                self.service.id,
                found.digest,
                &found.template,
            )))
        });
        request.clone()
    }

    /// Returns the first local volume that pins a task to its node. The pin holds until an operator abandons
    /// the data.
    #[must_use]
    pub fn bound_by(&self, task: &Task) -> Option<&'a str> {
        let slot = self.state.slot(task.plan.service, task.plan.slot)?;
        let revision = self.state.revision(task.plan.revision)?;
        let home = volumes::home_of(self.state, slot, &revision.template)?;
        volumes::node_bound(&revision.template)
            .next()
            .filter(|_| task.plan.node == Some(home))
    }

    /// Checks whether a task can remain on its node. A global task remains on a lost node, because no other
    /// node could replace it.
    #[must_use]
    pub fn standing(&self, task: &Task) -> Standing {
        let Some(id) = task.plan.node else {
            return Standing::Fine;
        };
        let Some(node) = self.state.node(id) else {
            return Standing::Gone(Reason::NodeRemoved(id));
        };
        if is_lost(node) {
            return if self.is_global() {
                Standing::Fine
            } else {
                Standing::Lost(Reason::NodeDown(id))
            };
        }
        if node.plan.availability == Availability::Drain || node.plan.removing_since.is_some() {
            return Standing::Leaving(Reason::NodeDrained(id));
        }
        let unmet = self
            .request(task.plan.revision)
            .and_then(|request| request.constraint(node))
            // Checked last, because it is slow and rarely changes the result.
            .filter(|_| !self.is_as_good(task))
            .or_else(|| generic::vanished(node, &task.plan.given))
            .or_else(|| self.request(task.plan.revision)?.agent_level(node));
        match unmet {
            Some(obstacle) => Standing::Leaving(Reason::NodeUnsuitable(id, Box::new(obstacle))),
            None => Standing::Fine,
        }
    }

    /// Returns the node to which a rebalance moves the task. Returns `None` if there is no move, or if the
    /// target is no longer available or suitable.
    #[must_use]
    pub fn goal(&self, task: &Task) -> Option<NodeId> {
        let to = task.plan.moves_to.filter(|to| task.plan.node != Some(*to))?;
        // The replacement of an up-to-date task uses the desired revision.
        let revision = if self.is_current(task) {
            self.wanted.id
        } else {
            task.plan.revision
        };
        let (node, request) = (self.state.node(to)?, self.request(revision)?);
        let obstacle = availability(node).or_else(|| request.suitability(node));
        obstacle.is_none().then_some(to)
    }

    /// Returns the reason why a task that should leave its node cannot, given that `volume` pins it there.
    #[must_use]
    pub fn bound_reason(&self, task: &Task, volume: &str) -> Option<Reason> {
        let id = task.plan.node?;
        let here = match self.standing(task) {
            Standing::Lost(_) => Obstacle::NotReady,
            Standing::Leaving(Reason::NodeUnsuitable(_, obstacle)) => *obstacle,
            Standing::Leaving(_) => Obstacle::Drained,
            Standing::Fine | Standing::Gone(_) => return None,
        };
        let others = self.state.nodes().filter(|node| node.id != id).count();
        let elsewhere = Obstacle::VolumeElsewhere {
            volume: volume.to_owned(),
            node: id,
        };
        let mut obstacles = vec![(here, 1)];
        if others > 0 {
            obstacles.insert(0, (elsewhere, u32::try_from(others).unwrap_or(u32::MAX)));
        }
        Some(Reason::NoSuitableNode(obstacles))
    }
}

/// Returns the rollback policy if the service's latest rollout is a rollback, and the update policy
/// otherwise.
#[must_use]
pub fn policy_of(service: &Service) -> &UpdatePolicy {
    match service.rollout.as_ref().map(|rollout| rollout.direction) {
        Some(Direction::Rollback) => &service.settings.rollback,
        Some(Direction::Update) | None => &service.settings.update,
    }
}

#[cfg(test)]
#[path = "scope_test.rs"]
mod tests;

//! What-if simulation of node failures and drains.
//!
//! The simulation runs the real leader on a copy of the state, with fake agents that respond instantly and
//! never fail. It first lets work in progress settle, then applies the events and advances a virtual clock
//! until the cluster is idle. Comparing the two states gives the outcome of each task. The real state is
//! never modified.
//!
//! `places` uses the same mechanism to preview a proposed change. `spare` is a cheaper check of whether the
//! cluster can lose any one node.

mod compare;
mod places;
mod pretence;
pub mod spare;

use std::collections::BTreeSet;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::node::{Availability, Node, NodeState, Role};
use shoal_proto::time::Timestamp;

use crate::ids::IdSource;
use crate::state::State;
pub use places::{Places, places};
use pretence::Pretence;

/// Maximum number of leader steps in one simulation.
pub const STEPS_MAX: usize = 5_000;

/// Maximum cluster time that one simulation covers.
pub const HORIZON_MS: u64 = 60 * 60 * 1_000;

/// A simulated event on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// The node fails suddenly and permanently.
    Kill(NodeId),
    /// An operator drains the node.
    Drain(NodeId),
}

/// The result of a simulation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The outcome of each affected task, sorted by name.
    pub fates: Vec<Fate>,
    /// Warnings for the operator, such as a loss of quorum.
    pub warnings: Vec<String>,
    /// Cluster time until the last change, assuming that agents respond instantly.
    pub lasted_ms: u64,
}

/// The simulated outcome of one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fate {
    /// The task's name, such as `web.1`.
    pub name: String,
    /// The affected task.
    pub task: TaskId,
    /// The task's current node.
    pub from: Option<NodeId>,
    /// The result for the task's slot.
    pub end: End,
}

/// The result for the slot of an affected task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// The task is replaced on the given node.
    Moves(NodeId),
    /// The slot has no running replacement, for the given reason.
    Waits(String),
    /// The task should leave its node but keeps running there, for the given reason.
    Stays(String),
    /// The task stops and needs no replacement, for the given reason.
    Stops(String),
}

impl End {
    /// Returns whether the slot needs a replacement task and does not get one.
    #[must_use]
    pub const fn is_loss(&self) -> bool {
        matches!(self, Self::Waits(_) | Self::Stays(_))
    }
}

impl Outcome {
    /// Returns the number of tasks that need a replacement and do not get one.
    #[must_use]
    pub fn losses(&self) -> usize {
        self.fates.iter().filter(|fate| fate.end.is_loss()).count()
    }
}

/// Simulates all `events` occurring together at `now`.
#[must_use]
pub fn simulate(state: &State, events: &BTreeSet<Event>, now: Timestamp) -> Outcome {
    let mut pretence = Pretence::begin(state, now, IdSource::from_seed(state.index()));
    // Finish work that is already in progress, so that it is not attributed to the events.
    pretence.settle();
    let before = pretence.state.clone();
    let mut outcome = Outcome {
        warnings: warnings(&before, events),
        ..Outcome::default()
    };
    let began = pretence.now;
    for event in events {
        match event {
            Event::Kill(node) => pretence.kill(*node),
            Event::Drain(node) => pretence.drain(*node),
        }
    }
    if !pretence.run() {
        outcome.warnings.push(format!(
            "it was not over after {STEPS_MAX} steps or {} minutes of the cluster's time: what is told is how far it came",
            HORIZON_MS / 60_000
        ));
    }
    outcome.lasted_ms = pretence.settled_at.ms_since(began);
    let touched: BTreeSet<NodeId> = events.iter().map(Event::node).collect();
    outcome.fates = compare::fates(&before, &pretence.state, &touched, pretence.now);
    outcome
}

impl Event {
    const fn node(&self) -> NodeId {
        match self {
            Self::Kill(node) | Self::Drain(node) => *node,
        }
    }
}

fn warnings(state: &State, events: &BTreeSet<Event>) -> Vec<String> {
    let mut warnings = Vec::new();
    let managers: Vec<NodeId> = state
        .nodes()
        .filter(|node| node.plan.role == Role::Manager)
        .map(|node| node.id)
        .collect();
    let killed = managers
        .iter()
        .filter(|id| events.contains(&Event::Kill(**id)))
        .count();
    let left = managers.len() - killed;
    if killed > 0 && left < managers.len() / 2 + 1 {
        warnings.push(format!(
            "{killed} of {} managers would be lost, and the {left} that are left have no quorum: what runs goes on, and \
             nothing of what follows is decided before enough of them are back",
            managers.len()
        ));
    }
    for event in events {
        let Some(node) = state.node(event.node()) else {
            continue;
        };
        warnings.extend(changes_nothing(node, event));
    }
    warnings
}

fn changes_nothing(node: &Node, event: &Event) -> Option<String> {
    let (name, state) = (node.name(), node.status.state);
    match event {
        Event::Kill(_) if state != NodeState::Ready => Some(format!("node {name} is {state} already")),
        Event::Drain(_) if node.plan.availability == Availability::Drain => {
            Some(format!("node {name} is drained already"))
        }
        Event::Kill(_) | Event::Drain(_) => None,
    }
}

#[cfg(test)]
#[path = "simulate_test.rs"]
mod tests;

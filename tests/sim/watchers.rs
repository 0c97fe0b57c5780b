//! Invariant 6: the state that a watch client builds from events alone must equal the state of the manager
//! that it polls. The simulated clients poll random managers, and sometimes disconnect for a long time.
//!
//! This is a check of the simulation; `manager/core/README.md` lists the invariants. A manager keeps only its
//! recent events, in a ring buffer. A client that has fallen behind them resyncs from the full state.

use std::collections::BTreeMap;

use shoal_core::state::watch::{WatchFilter, WatchResult};
use shoal_core::state::{Object, ObjectKey, State, StateEvent};
use shoal_proto::object::ObjectKind;

use crate::coverage::CoveragePoint;
use crate::world::{Event, World};

/// A watch client and its copy of the watched objects.
#[derive(Debug)]
pub(crate) struct Watcher {
    filter: WatchFilter,
    /// The log index up to which `objects` is current.
    upto: u64,
    objects: BTreeMap<ObjectKey, Object>,
}

impl Watcher {
    fn from_state(state: &State, filter: WatchFilter) -> Self {
        let all: Vec<Object> = match filter.node {
            Some(node) => state.tasks_on_node(node).cloned().map(Object::Task).collect(),
            None => {
                let nodes = state.nodes().cloned().map(Object::Node);
                nodes
                    .chain(state.services().cloned().map(Object::Service))
                    .collect()
            }
        };
        Self {
            filter,
            upto: state.index(),
            objects: all.into_iter().map(|object| (object.key(), object)).collect(),
        }
    }

    /// Applies an event. Fails unless its previous value matches the local copy, which detects lost,
    /// duplicated and reordered events.
    fn apply(&mut self, index: u64, event: &StateEvent) -> Result<(), String> {
        let key = event.key();
        let is_watched = |object: &&Object| self.filter.matches_object(object);
        if index <= self.upto || self.objects.get(&key) != event.before().filter(is_watched) {
            return Err(format!(
                "{key} at {index} is inconsistent with the watcher's state at {}",
                self.upto
            ));
        }
        match event.after().filter(is_watched) {
            Some(object) => self.objects.insert(key, object.clone()),
            None => self.objects.remove(&key),
        };
        Ok(())
    }
}

impl World {
    /// Starts two watchers: one for all nodes and services, and one for the tasks of a single node.
    pub(crate) fn start_watchers(&mut self) {
        let nodes_and_services = WatchFilter {
            kinds: [ObjectKind::Node, ObjectKind::Service].into(),
            ..WatchFilter::default()
        };
        let node_tasks = WatchFilter {
            kinds: [ObjectKind::Task].into(),
            node: Some(self.agents[1].node),
            ..WatchFilter::default()
        };
        for filter in [nodes_and_services, node_tasks] {
            let watcher = Watcher::from_state(self.committed_state(), filter);
            self.schedule_after(0, Event::Watch(Box::new(watcher)));
        }
    }

    /// Polls a random manager for new events, and schedules the next poll.
    pub(crate) fn watch(&mut self, mut watcher: Box<Watcher>) {
        let up: Vec<usize> = (0..self.managers.len())
            .filter(|index| self.managers[*index].up)
            .collect();
        if let Some(manager) = self.pick(&up) {
            let point = self.catch_up(&mut watcher, manager);
            self.coverage
                .count(point.unwrap_or_else(|error| self.fail(&error)));
        }
        let longest = if self.fault_chance(5) { 120_000 } else { 10_000 };
        let delay_ms = self.between(1, longest);
        self.schedule_after(delay_ms, Event::Watch(watcher));
    }

    /// Brings the watcher up to a manager's index. Returns the branch that it took, or the inconsistency it
    /// found.
    fn catch_up(&self, watcher: &mut Watcher, manager: usize) -> Result<CoveragePoint, String> {
        let polled = &self.managers[manager];
        if polled.state.index() < watcher.upto {
            return Ok(CoveragePoint::WatcherAhead);
        }
        let expected = Watcher::from_state(&polled.state, watcher.filter.clone());
        let WatchResult::Events { upto, events } = polled.ring.since(watcher.upto, &watcher.filter) else {
            *watcher = expected;
            return Ok(CoveragePoint::WatcherResynced);
        };
        for (index, event) in &events {
            watcher.apply(*index, event)?;
        }
        watcher.upto = upto;
        if (upto, &watcher.objects) != (expected.upto, &expected.objects) {
            return Err(format!(
                "a watcher's state differs from that of manager {manager} at {upto}"
            ));
        }
        Ok(CoveragePoint::WatcherResumed)
    }
}

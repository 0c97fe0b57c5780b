//! Invariant 6: the state that a watch client builds from events alone must equal the state of the manager
//! that it polls. The simulated clients poll random managers, and sometimes disconnect for a long time.

use std::collections::BTreeMap;

use shoal_core::state::watch::{Interest, Since};
use shoal_core::state::{Event as Changed, Object, ObjectKey, State};
use shoal_proto::object::Kind;

use crate::tally::Met;
use crate::world::{Event, World};

/// A watch client and its copy of the watched objects.
#[derive(Debug)]
pub(crate) struct Watcher {
    interest: Interest,
    upto: u64,
    knows: BTreeMap<ObjectKey, Object>,
}

impl Watcher {
    fn reading(state: &State, interest: Interest) -> Self {
        let all: Vec<Object> = match interest.node {
            Some(node) => state.tasks_on_node(node).cloned().map(Object::Task).collect(),
            None => {
                let nodes = state.nodes().cloned().map(Object::Node);
                nodes
                    .chain(state.services().cloned().map(Object::Service))
                    .collect()
            }
        };
        Self {
            interest,
            upto: state.index(),
            knows: all.into_iter().map(|object| (object.key(), object)).collect(),
        }
    }

    /// Applies an event. Fails unless its previous value matches the local copy, which detects lost,
    /// duplicated and reordered events.
    fn hear(&mut self, index: u64, event: &Changed) -> Result<(), String> {
        let (key, concerns) = (event.key(), |object: &&Object| {
            self.interest.covers_object(object)
        });
        if index <= self.upto || self.knows.get(&key) != event.before().filter(concerns) {
            return Err(format!(
                "{key} at {index} does not follow what a watcher knew at {}",
                self.upto
            ));
        }
        match event.after().filter(concerns) {
            Some(object) => self.knows.insert(key, object.clone()),
            None => self.knows.remove(&key),
        };
        Ok(())
    }
}

impl World {
    /// Starts two watchers: one for all nodes and services, and one for the tasks of a single node.
    pub(crate) fn begin_watching(&mut self) {
        let of_all = Interest {
            kinds: [Kind::Node, Kind::Service].into(),
            ..Interest::default()
        };
        let of_one = Interest {
            kinds: [Kind::Task].into(),
            node: Some(self.agents[1].node),
            ..Interest::default()
        };
        for interest in [of_all, of_one] {
            let watcher = Watcher::reading(self.front(), interest);
            self.after(0, Event::Watch(Box::new(watcher)));
        }
    }

    /// Polls a random manager for new events, and schedules the next poll.
    pub(crate) fn watch(&mut self, mut watcher: Box<Watcher>) {
        let up: Vec<usize> = (0..self.managers.len())
            .filter(|at| self.managers[*at].up)
            .collect();
        if let Some(manager) = self.pick(&up) {
            let met = self.catch_up(&mut watcher, manager);
            self.tally.count(met.unwrap_or_else(|wrong| self.fail(&wrong)));
        }
        let longest = if self.mishap(5) { 120_000 } else { 10_000 };
        let away = self.between(1, longest);
        self.after(away, Event::Watch(watcher));
    }

    fn catch_up(&self, watcher: &mut Watcher, manager: usize) -> Result<Met, String> {
        let asked = &self.managers[manager];
        if asked.state.index() < watcher.upto {
            return Ok(Met::WatcherAhead);
        }
        let truth = Watcher::reading(&asked.state, watcher.interest.clone());
        let Since::Events { upto, events } = asked.ring.since(watcher.upto, &watcher.interest) else {
            *watcher = truth;
            return Ok(Met::WatcherReadsAnew);
        };
        for (index, event) in &events {
            watcher.hear(*index, event)?;
        }
        watcher.upto = upto;
        if (upto, &watcher.knows) != (truth.upto, &truth.knows) {
            return Err(format!(
                "a watcher was not told all that manager {manager} holds at {upto}"
            ));
        }
        Ok(Met::WatcherGoesOn)
    }
}

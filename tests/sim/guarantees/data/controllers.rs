//! Stands in for the I/O of the manager's controllers: surveys of the copies, moves, and the records of stacks and backups.

use std::collections::{BTreeMap, BTreeSet};

use shoal_agent::engine::ContainerState;
use shoal_core::controllers::backup::agenda::{self, AgendaClock, BackupBatch};
use shoal_core::controllers::stack_outcome::reconcile_stack;
use shoal_core::controllers::volume_move::steps;
use shoal_core::controllers::volume_survey::{self, SurveyTrigger};
use shoal_core::ops::volume_copy::{self, Sightings};
use shoal_core::ops::volume_move;
use shoal_core::schedule::PeriodicCalendar;
use shoal_proto::id::{NodeId, VolumeId};
use shoal_proto::object::volume::{Relocation, RelocationState, Volume};

use super::model::{CopyRole, Journal};
use super::site::{Reply, Site, refuse_if};
use super::story::HOSTS;

const SURVEY_RETRY_MS: u64 = 10_000;
const SURVEY_ROUNDS_MAX: usize = 6;
/// The time between the steps of a move, in which faults can occur.
const MOVE_STEP_MS: u64 = 1_000;

/// The state that the controllers lose with their leader.
#[derive(Default)]
pub(super) struct ControllerMemory {
    term: u64,
    index: u64,
    surveyed: SurveyTrigger,
    unsurveyed: BTreeSet<NodeId>,
    retry_at: u64,
    /// The version of the volume's record for which a move has copied the files.
    copied: Option<(VolumeId, u64)>,
    pub(super) batch: Option<BackupBatch>,
}

impl Site<'_> {
    pub(super) fn run_controllers(&mut self) {
        if self.controllers.term != self.world.term {
            self.controllers = ControllerMemory {
                term: self.world.term,
                ..ControllerMemory::default()
            };
        }
        let (state, memory) = (&self.world.log.state, &mut self.controllers);
        let is_retry = memory.retry_at <= self.world.now;
        if is_retry {
            memory.surveyed.forget(&std::mem::take(&mut memory.unsurveyed));
            memory.surveyed.forget(&SurveyTrigger::nodes_in_doubt(state));
            memory.retry_at = self.world.now + SURVEY_RETRY_MS;
        }
        if is_retry || memory.index != state.index() {
            let current = SurveyTrigger::new(state);
            let nodes = current.nodes_since(&memory.surveyed);
            (memory.surveyed, memory.index) = (current, state.index());
            self.survey(&nodes);
            self.update_records();
        }
        if self.world.now.is_multiple_of(MOVE_STEP_MS) {
            self.advance_move();
        }
    }

    fn update_records(&mut self) {
        let now = self.now();
        let clock = AgendaClock {
            calendar: &PeriodicCalendar(1),
            now,
            wall_now: now,
        };
        self.commit(agenda::records(
            self.state(),
            clock,
            self.controllers.batch.as_slice(),
        ));
        let state = &self.world.log.state;
        let change = state
            .stacks()
            .find_map(|stack| reconcile_stack(state, &mut self.world.ids, now, stack));
        if let Some((transaction, _)) = change {
            self.commit(transaction);
        }
    }

    /// Lists the volumes on the selected nodes that respond.
    pub(super) fn sightings(&self, is_selected: impl Fn(&NodeId) -> bool) -> Sightings {
        let hosts = (0..HOSTS).filter(|host| self.is_connected(*host) && is_selected(&self.node(*host)));
        let list = |host: usize| {
            let engine = &self.world.agents[host].engine;
            let names = engine.volume_names().into_iter();
            BTreeMap::from_iter(names.map(|name| (name.clone(), engine.found_copy(&name))))
        };
        hosts.map(|host| (self.node(host), list(host))).collect()
    }

    pub(super) fn survey(&mut self, nodes: &BTreeSet<NodeId>) {
        if nodes.is_empty() {
            return;
        }
        for _ in 0..SURVEY_ROUNDS_MAX {
            let seen = self.sightings(|node| nodes.contains(node));
            self.controllers
                .unsurveyed
                .extend(nodes.iter().filter(|node| !seen.contains_key(node)));
            let survey = volume_survey::survey(&mut self.plan_context(), &seen);
            if survey.transaction.is_empty() && survey.marks.is_empty() {
                return;
            }
            self.commit(survey.transaction);
            for (node, name, mark) in survey.marks {
                let host = self.host_of(node);
                self.world.agents[host].engine.mark_volume(&name, mark);
            }
        }
        self.forbid(true, "a survey does not come to rest");
    }

    pub(super) fn verify(&self, volume: &Volume, nodes: &[NodeId]) -> Reply {
        volume_copy::verify(self.state(), volume, &self.sightings(|node| nodes.contains(node)))
            .map_err(|error| error.message)
    }

    fn advance_move(&mut self) {
        let Some(step) = steps(self.state()).pop() else {
            return;
        };
        let result = match step.lost_node_error(self.state()) {
            Some(error) => Err(error),
            None => self.move_step(&step.volumes[0], &step.relocation),
        };
        if result != Ok(false) {
            self.log(|_| format!("  {:?}: {result:?}", step.relocation.state));
            self.commit(step.finish(self.state(), &result.map(drop)));
        }
    }

    /// Returns whether the move's current step is complete.
    fn move_step(&mut self, volume: &Volume, relocation: &Relocation) -> Reply<bool> {
        let (from, to) = (self.host_of(relocation.from), self.host_of(relocation.to));
        let is_copying = relocation.state == RelocationState::Copying;
        let is_used = volume_move::users(self.state(), volume).any(|task| !task.status.state.is_terminal());
        if !self.is_connected(from) || (is_copying && (is_used || !self.is_connected(to))) {
            return Ok(false);
        }
        self.verify(volume, &[relocation.from, relocation.to])?;
        let (source, destination) = (self.disk(from), self.disk(to));
        if !is_copying {
            self.delete_copy(from)?;
            self.check_deletion(source);
        } else if self.controllers.copied != Some((volume.id, volume.meta.version)) {
            refuse_if(self.is_running(from), "the source is in use")?;
            self.receive(to, &source.ok_or("the source is missing")?)?;
            self.check_deletion(destination);
            self.controllers.copied = Some((volume.id, volume.meta.version));
            return Ok(false);
        } else if destination.as_ref() == Some(&self.model.wanted) {
            self.model.relocate(to);
        } else if self.model.live_host() == Some(from) {
            // A fault has destroyed the new copy.
            self.model.roles[from] = CopyRole::Left;
        }
        Ok(true)
    }

    /// Replaces the files of a host's volume, as its agent does for a restore or a move.
    pub(super) fn receive(&mut self, host: usize, content: &Journal) -> Reply {
        self.check_idle(host)?;
        self.fill(host, content);
        self.world.agents[host].engine.mark_filled(&self.volume);
        self.model.roles[host] = CopyRole::Unused;
        Ok(())
    }

    pub(super) fn check_idle(&self, host: usize) -> Reply {
        refuse_if(!self.is_connected(host), "the node does not respond")?;
        let mut containers = self.world.agents[host].engine.all();
        refuse_if(
            containers.any(|container| container.state != ContainerState::Exited),
            "the volume is in use",
        )
    }

    pub(super) fn delete_copy(&mut self, host: usize) -> Reply {
        self.world.agents[host]
            .remove_volume(&self.volume)
            .map_err(|error| error.to_string())?;
        self.model.roles[host] = CopyRole::Unused;
        self.model.is_traceable[host] = false;
        self.world.reconcile_agent(host);
        Ok(())
    }
}

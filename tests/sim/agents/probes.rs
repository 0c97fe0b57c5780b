//! Plays the executor's probes of a task's trial.

use shoal_agent::engine::{ContainerState, Health};
use shoal_agent::task::{TrialFinding, TrialProbe};
use shoal_proto::id::TaskId;

use super::{Agent, AgentEvent};
use crate::world::{Event, World};

/// The duration of a probe, and the pause before one that has found nothing is repeated.
const PROBE_MS: u64 = 50;
const REPEAT_MS: u64 = 1_000;

impl Agent {
    fn wanted_probe(&self, task: TaskId) -> Option<&TrialProbe> {
        let record = self.local.records.get(&task)?;
        (record.trial.probe.as_ref()).filter(|_| !record.status.state.is_terminal())
    }

    /// Returns the result of a probe, or `None` while the Engine does not respond or the check does not pass.
    fn finding(&self, task: TaskId, probe: &TrialProbe) -> Option<TrialFinding> {
        let container = self.engine.all().find(|container| container.task == task)?;
        if !self.engine.is_reachable() || self.engine.hung.contains(&container.id) {
            return None;
        }
        match *probe {
            TrialProbe::Confirmation(_) => {
                let passes = container.state == ContainerState::Running
                    && !matches!(container.health, Some(Health::Unhealthy(_)));
                passes.then_some(TrialFinding::Passed)
            }
            // A program changes its data once it is ready.
            TrialProbe::DataScan { has_exited } => Some(TrialFinding::Scanned {
                has_exited,
                is_changed: self.local.records[&task].status.running_since.is_some(),
            }),
        }
    }
}

impl World {
    /// Starts the probes that the last reconcile pass has requested.
    pub(super) fn start_probes(&mut self, agent: usize) {
        let host = &self.agents[agent];
        let tasks = host.local.records.keys().copied();
        let new = tasks.filter(|task| host.wanted_probe(*task).is_some() && !host.probed.contains(task));
        for task in Vec::from_iter(new) {
            self.schedule_probe(agent, task, PROBE_MS);
        }
    }

    fn schedule_probe(&mut self, agent: usize, task: TaskId, delay_ms: u64) {
        let host = &mut self.agents[agent];
        host.probed.insert(task);
        let event = Event::Agent(agent, host.generation, AgentEvent::ProbeDone(task));
        self.schedule_after(delay_ms, event);
    }

    pub(super) fn probe_done(&mut self, agent: usize, task: TaskId) {
        let host = &mut self.agents[agent];
        host.probed.remove(&task);
        match host.wanted_probe(task).map(|probe| host.finding(task, probe)) {
            Some(Some(finding)) => {
                host.local.observe_trial(task, finding);
                self.reconcile_agent(agent);
            }
            Some(None) => self.schedule_probe(agent, task, REPEAT_MS),
            None => {}
        }
    }
}

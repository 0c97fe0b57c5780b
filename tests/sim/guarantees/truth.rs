//! Ground truth: the containers on the hosts. This module also plays the applications and the registry.

use std::net::IpAddr;

use shoal_agent::engine::{ContainerState, EngineError, Health};
use shoal_agent::task::TaskJob;
use shoal_proto::id::{RevisionId, TaskId};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::update::RolloutState;

use super::application::{Application, Defect, version_of};
use super::trial::{Trial, Verdict};
use crate::agents::AgentEvent;
use crate::world::Event;

/// The life of a replica. It only moves forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Assigned,
    Starting,
    Serving,
    /// The agent has sent the stop signal.
    Stopped,
    /// The process has exited or is unhealthy.
    Failed,
    /// The host has lost power.
    Lost,
}

/// A task of the service under test, as its host sees it.
#[derive(Debug, Clone)]
pub(super) struct Replica {
    pub(super) task: TaskId,
    pub(super) host: usize,
    pub(super) slot: SlotKey,
    pub(super) version: usize,
    pub(super) revision: RevisionId,
    pub(super) addresses: Vec<IpAddr>,
    /// Empty until the container starts.
    pub(super) container: String,
    /// Whether the container is bound to fail.
    pub(super) is_defective: bool,
    pub(super) phase: Phase,
    /// The start of the phase.
    pub(super) since: u64,
    pub(super) assigned_at: u64,
    /// Whether the service was in a rollback when the task was assigned.
    pub(super) is_from_rollback: bool,
    pub(super) has_served: bool,
    /// The last time at which a proxy would have sent it a request.
    pub(super) routed_at: u64,
    /// The number of other slots that bad versions had taken down when the task was assigned.
    pub(super) spoilt_slots: usize,
}

impl Trial<'_> {
    pub(super) fn serving(&self) -> impl Iterator<Item = &Replica> {
        self.replicas
            .iter()
            .filter(|replica| replica.phase == Phase::Serving)
    }

    pub(super) fn describe(&self, replica: &Replica) -> String {
        let slot = match replica.slot {
            SlotKey::Number(number) => format!(".{number}"),
            SlotKey::Node(_) => String::new(),
        };
        format!(
            "web{slot} v{} on {}",
            replica.version, self.world.agents[replica.host].hostname
        )
    }

    /// Records the changes on one host, and checks each stop of a serving replica.
    pub(super) fn observe(&mut self, host: usize) -> Verdict {
        for index in 0..self.replicas.len() {
            let (before, since) = (self.replicas[index].phase, self.replicas[index].since);
            if self.replicas[index].host != host || before > Phase::Serving {
                continue;
            }
            let Some((container, phase)) = self.inspect(&self.replicas[index]) else {
                continue;
            };
            let replica = &mut self.replicas[index];
            (replica.container, replica.phase, replica.since) = (container, phase, self.world.now);
            replica.has_served |= phase == Phase::Serving;
            self.changed_at = self.world.now;
            self.log(|trial| {
                let name = trial.describe(&trial.replicas[index]);
                format!("  {name}: {phase:?} ({} serving)", trial.serving().count())
            });
            match (before, phase) {
                (_, Phase::Starting) => self.play_application(index),
                (Phase::Serving, Phase::Stopped) => self.check_stop(index, since)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns a replica's container and its phase, if the phase has changed.
    fn inspect(&self, replica: &Replica) -> Option<(String, Phase)> {
        let agent = &self.world.agents[replica.host];
        let container = agent
            .engine
            .all()
            .find(|container| container.task == replica.task)?;
        let job = agent
            .local
            .records
            .get(&replica.task)
            .and_then(|record| record.job);
        let phase = match (container.state, &container.health) {
            (ContainerState::Created, _) => Phase::Assigned,
            _ if !agent.powered => Phase::Lost,
            (ContainerState::Exited, _) | (_, Some(Health::Unhealthy(_))) => Phase::Failed,
            _ if matches!(job, Some(TaskJob::Stop | TaskJob::Remove)) => Phase::Stopped,
            (_, Some(Health::Healthy)) => Phase::Serving,
            (_, None) if container.listens() => Phase::Serving,
            _ => Phase::Starting,
        };
        (phase > replica.phase).then(|| (container.id.clone(), phase))
    }

    /// Records the tasks that a host has newly received, and the slots that it is to give up.
    pub(super) fn observe_assignments(&mut self, host: usize) {
        let now = self.world.now;
        let tasks = self.world.agents[host].local.assignments.tasks.values();
        let removed = tasks.clone().filter(|assigned| {
            assigned.stop_reason == Some(Reason::ScaledDown)
                && version_of(&assigned.template.container.image).is_some()
        });
        self.removed_at
            .extend(removed.map(|assigned| (assigned.slot, now)));
        let new = tasks.filter(|assigned| !self.replicas.iter().any(|known| known.task == assigned.task));
        for assigned in new.cloned().collect::<Vec<_>>() {
            let Some(version) = version_of(&assigned.template.container.image) else {
                continue;
            };
            let replica = Replica {
                task: assigned.task,
                host,
                slot: assigned.slot,
                revision: assigned.revision,
                version,
                addresses: assigned
                    .addresses
                    .values()
                    .map(|address| IpAddr::V4(*address))
                    .collect(),
                container: String::new(),
                is_defective: self.life(version, host).1.is_some(),
                phase: Phase::Assigned,
                since: now,
                assigned_at: now,
                is_from_rollback: self.is_rollback(),
                has_served: false,
                routed_at: 0,
                spoilt_slots: self.spoilt_slots(assigned.slot, version, assigned.revision),
            };
            self.log(|trial| format!("  {}: Assigned", trial.describe(&replica)));
            self.replicas.push(replica);
        }
    }

    fn life(&self, version: usize, host: usize) -> (Option<u64>, Option<Defect>) {
        // A first version without a check or a published port gives no sign of its readiness, so it needs no time to start.
        match version == 0 && self.case.is_unchecked && self.case.is_unexposed {
            true => (Some(0), None),
            false => self.versions[version].application.life(host == self.host(1)),
        }
    }

    /// Schedules the events of a container that has just started.
    fn play_application(&mut self, index: usize) {
        let Replica {
            host,
            version,
            container,
            ..
        } = self.replicas[index].clone();
        let (serves_after, defect) = self.life(version, host);
        let (case, ports) = (self.case, self.versions[version].ports());
        let listen = case
            .plays_ports()
            .then(|| AgentEvent::Listen(container.clone(), ports));
        let healthy = (!case.is_unchecked).then(|| AgentEvent::Healthy(container.clone()));
        let start = [listen, healthy]
            .into_iter()
            .filter_map(|event| serves_after.zip(event));
        let failure = defect.and_then(|defect| match defect {
            Defect::Exit(after) => Some((after, AgentEvent::Exit(container, 1))),
            Defect::Unhealthy(after) if case.is_unchecked => {
                serves_after.and(Some((after, AgentEvent::Exit(container, 1))))
            }
            Defect::Unhealthy(after) => Some((after, AgentEvent::Unhealthy(container))),
        });
        for (after, event) in start.chain(failure) {
            self.world.schedule_after(after, Event::Agent(host, 0, event));
        }
    }

    /// Returns the error with which a real Engine would fail to prepare a task.
    pub(super) fn prepare_error(&mut self, task: TaskId) -> Option<EngineError> {
        let replica = self.replicas.iter().find(|replica| replica.task == task)?.clone();
        let (host, version) = (replica.host, replica.version);
        let pull = |cause| format!("failed to pull app:{version}: {cause}");
        let is_updating = self.update_state() == RolloutState::Running;
        let error = if self.is_registry_down && !self.pulled.contains(&(host, version)) {
            self.rejected_updates += usize::from(is_updating);
            EngineError::Rejected(pull("dial tcp 192.0.2.1:443: connect: connection refused"))
        } else if self.versions[version].application == Application::WrongTag {
            EngineError::NotFound(pull("manifest unknown"))
        } else {
            self.pulled.insert((host, version));
            self.unmounted.get(&host)?;
            self.rejected_updates += usize::from(is_updating);
            let message = "invalid mount config for type \"bind\": bind source path does not exist: /srv";
            EngineError::Rejected(message.to_owned())
        };
        self.log(|trial| format!("  {}: {error}", trial.describe(&replica)));
        Some(error)
    }
}

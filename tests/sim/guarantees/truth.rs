//! Ground truth: the containers on the hosts. This module also plays the applications and the registry.

use std::net::IpAddr;
use std::ops::Range;

use shoal_agent::engine::{ContainerState, EngineError, Health};
use shoal_agent::task::TaskJob;
use shoal_proto::id::{RevisionId, TaskId};
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::DesiredState;

use super::application::{Application, Defect, version_of};
use super::trial::{Trial, Verdict};
use crate::agents::AgentEvent;
use crate::world::{Event, World};

/// The time for a container's failure to reach the leader, and for a decision to reach an agent.
pub(super) const REPORT_MS: u64 = 200;
/// The age up to which a sign of life from a host is fresh: one heartbeat period.
pub(super) const FRESH_MS: u64 = 2_000 + REPORT_MS;
/// The time for a host that has returned to open a session and report.
pub(super) const RECONNECT_MS: u64 = 5_000;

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

/// Whether the proxies send requests to a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    NotYet,
    Routed,
    /// The requests have moved to another replica, which served at the time.
    Relieved,
    /// The requests have ended, and no other replica took them.
    Withdrawn,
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
    /// The same time by the leader's clock, which may differ from its predecessor's.
    pub(super) assigned_by_leader_at: u64,
    /// Whether the service was in a rollback when the task was assigned.
    pub(super) is_from_rollback: bool,
    /// Whether its host could not prepare it.
    pub(super) is_rejected: bool,
    /// Whether its stop has committed.
    pub(super) is_condemned: bool,
    /// Whether the removal of its slot has committed.
    pub(super) is_removed: bool,
    /// The time at which it began to serve.
    pub(super) served_at: Option<u64>,
    pub(super) traffic: Traffic,
    /// The number of other slots that bad versions had taken down when the task was assigned.
    pub(super) spoilt_slots: usize,
    /// The service's replica count at that time.
    pub(super) desired_replicas: usize,
}

impl Trial<'_> {
    /// Returns the replicas that could answer a client. No client reaches a host that is cut off.
    pub(super) fn serving(&self) -> impl Iterator<Item = &Replica> {
        self.replicas
            .iter()
            .filter(|replica| replica.phase == Phase::Serving && self.is_reachable(replica.host))
    }

    pub(super) fn is_reachable(&self, host: usize) -> bool {
        self.world.agents[host].linked
    }

    /// Returns the time since which a host has been off or cut off.
    pub(super) fn absent_since(&self, host: usize) -> Option<u64> {
        self.lost_at
            .get(&host)
            .copied()
            .filter(|_| !self.is_reachable(host))
    }

    /// Returns whether a host's last absence overlaps a period.
    pub(super) fn was_absent(&self, host: usize, period: Range<u64>) -> bool {
        self.lost_at.get(&host).is_some_and(|at| *at < period.end)
            && self.returned_at.get(&host).is_none_or(|at| *at > period.start)
    }

    pub(super) fn is_reconnecting(&self, host: usize) -> bool {
        (self.returned_at.get(&host)).is_some_and(|at| self.world.now < at + RECONNECT_MS)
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

    /// Records the stops and removals that the newest entries order, and checks each stop of a serving replica.
    pub(super) fn observe_orders(&mut self) -> Verdict {
        let state = self.world.committed_state();
        if std::mem::replace(&mut self.observed_index, state.index()) == state.index() {
            return Ok(());
        }
        self.observe_proof();
        self.check_rollback()?;
        if self.is_rollback() {
            self.restored.insert(self.desired_version());
        }
        let (state, service) = (self.world.committed_state(), self.service().id);
        let mut stops = Vec::new();
        for (index, replica) in self.replicas.iter_mut().enumerate() {
            if self.has_scaled_down && !replica.is_removed {
                let mut tasks = state.tasks_of_slot(service, replica.slot);
                replica.is_removed = tasks.all(|task| task.plan.desired == DesiredState::Remove);
            }
            if !replica.is_condemned && is_ordered_to_stop(&self.world, replica.task) {
                replica.is_condemned = true;
                stops.extend((replica.phase == Phase::Serving).then_some(index));
            }
        }
        for index in stops {
            self.log(|trial| format!("  {}: its stop commits", trial.describe(&trial.replicas[index])));
            if self.is_reachable(self.replicas[index].host) {
                self.check_stop(index)?;
            }
        }
        Ok(())
    }

    /// Records the desired version as proven if every replica that can run has served with it for the monitor period.
    pub(super) fn observe_proof(&mut self) {
        let (version, monitor_ms) = (self.desired_version(), self.case.update.monitor_ms);
        let outlasted = self.serving().filter(|replica| {
            replica.version == version && replica.since + monitor_ms <= self.world.now + REPORT_MS
        });
        let places = self.usable_hosts().count() * self.case.places_per_node();
        if outlasted.count() >= self.expected_replicas().min(places).max(1) {
            self.proven.insert(version);
        }
    }

    /// Records the addresses to which a host's proxy now sends requests.
    pub(super) fn observe_targets(&mut self, host: usize, targets: Vec<IpAddr>) {
        let is_in =
            |replica: &Replica, targets: &[IpAddr]| replica.addresses.iter().any(|it| targets.contains(it));
        let has_relief = self.replicas.iter().any(|replica| {
            let served = match replica.phase {
                Phase::Serving => self.is_reachable(replica.host),
                Phase::Failed | Phase::Lost => self.world.now < replica.since + REPORT_MS,
                _ => false,
            };
            served && is_in(replica, &targets)
        });
        let before = std::mem::replace(&mut self.targets[host], targets);
        for replica in &mut self.replicas {
            replica.traffic = match (is_in(replica, &before), is_in(replica, &self.targets[host])) {
                (false, true) => Traffic::Routed,
                (true, false) if replica.traffic == Traffic::Routed && has_relief => Traffic::Relieved,
                (true, false) if replica.traffic == Traffic::Routed => Traffic::Withdrawn,
                _ => replica.traffic,
            };
        }
    }

    /// Records the changes on one host.
    pub(super) fn observe(&mut self, host: usize) -> Verdict {
        self.play_migrations(host);
        for index in 0..self.replicas.len() {
            let before = self.replicas[index].phase;
            if self.replicas[index].host != host || before > Phase::Serving {
                continue;
            }
            let Some((container, phase)) = self.inspect(&self.replicas[index]) else {
                continue;
            };
            let replica = &mut self.replicas[index];
            (replica.container, replica.phase, replica.since) = (container, phase, self.world.now);
            replica.served_at = replica
                .served_at
                .or((phase == Phase::Serving).then_some(self.world.now));
            self.changed_at = self.world.now;
            self.log(|trial| {
                let name = trial.describe(&trial.replicas[index]);
                format!("  {name}: {phase:?} ({} serving)", trial.serving().count())
            });
            match (before, phase) {
                (_, Phase::Starting) => {
                    self.check_migrated(self.replicas[index].version)?;
                    self.play_application(index);
                }
                (Phase::Serving, Phase::Stopped) => self.forbid(
                    !self.replicas[index].is_condemned,
                    "G1: an agent stops a serving replica without an order",
                )?,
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

    /// Records the tasks that a host has newly received.
    pub(super) fn observe_assignments(&mut self, host: usize) {
        let now = self.world.now;
        let tasks = self.world.agents[host].local.assignments.tasks.values();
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
                assigned_by_leader_at: self.world.cluster_now().map_or(now, |at| at.as_ms()),
                is_from_rollback: self.is_rollback(),
                is_rejected: false,
                is_condemned: is_ordered_to_stop(&self.world, assigned.task),
                is_removed: false,
                served_at: None,
                traffic: Traffic::NotYet,
                spoilt_slots: self.spoilt_slots(assigned.slot, version, assigned.revision),
                desired_replicas: self.desired_replicas(),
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
        let index = self.replicas.iter().position(|replica| replica.task == task)?;
        let replica = self.replicas[index].clone();
        let (host, version) = (replica.host, replica.version);
        let pull = |cause| format!("failed to pull app:{version}: {cause}");
        let error = if self.is_registry_down && !self.pulled.contains(&(host, version)) {
            EngineError::Rejected(pull("dial tcp 192.0.2.1:443: connect: connection refused"))
        } else if self.versions[version].application == Application::WrongTag {
            EngineError::NotFound(pull("manifest unknown"))
        } else {
            self.pulled.insert((host, version));
            self.unmounted.get(&host)?;
            let message = "invalid mount config for type \"bind\": bind source path does not exist: /srv";
            EngineError::Rejected(message.to_owned())
        };
        self.log(|trial| format!("  {}: {error}", trial.describe(&replica)));
        self.replicas[index].is_rejected = true;
        Some(error)
    }
}

/// Returns whether the log has an order to stop a task.
pub(super) fn is_ordered_to_stop(world: &World, task: TaskId) -> bool {
    (world.committed_state().task(task)).is_none_or(|task| !task.plan.desired.wants_to_run())
}

//! Fault injection for managers, leaders, agents, hosts, links, Engines and containers. Temporary faults
//! schedule their own recovery.

use rand::seq::SliceRandom as _;
use shoal_core::state::{Change, Proposal};
use shoal_proto::object::node::NodeState;

use crate::agents::AgentEvent;
use crate::coverage::CoveragePoint;
use crate::described_enum::described_enum;
use crate::params::{FAULTS, FAULTS_MS};
use crate::transient::TransientFailure;
use crate::world::{Event, Faults, World};

described_enum! {
    /// A scheduled fault. Message loss, delay and duplication are injected continuously, and so are not
    /// listed.
    Fault {
        LeaderLost = "a leader is lost",
        LeaderLostMidProposal = "a leader is lost with a proposal in flight",
        ManagerCrashes = "a manager crashes",
        AgentCrashes = "an agent crashes",
        PowerLost = "a host loses power",
        LinkCut = "a host is cut off",
        EngineUnresponsive = "an engine stops responding",
        EngineRestarts = "an engine restarts with live-restore",
        EngineRestartsWithoutLiveRestore = "an engine restarts without live-restore",
        ContainerRemoved = "a container is removed manually",
        ContainerExits = "a container exits",
        NodeRemoved = "a node is removed by force",
        HostJoins = "a host joins",
        LeaderPartitioned = "a partitioned leader keeps acting as leader",
        ClockJump = "a manager's clock jumps by hours",
        ImageMissing = "an image is published after it is deployed",
        ChecksFail = "health checks fail everywhere",
        CheckFlaps = "a health check fails and recovers",
        HooksFail = "hooks fail everywhere",
        EngineSlow = "an engine is slow",
        ContainerHangs = "calls about one container hang",
        VolumeHangs = "calls about one volume hang",
        RequestStorm = "many requests are planned on the same stale state",
        ClusterSplit = "half of the hosts are cut off",
    }
}

/// Whether an Engine keeps its containers running while it restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LiveRestore {
    On,
    Off,
}

const HOUR_MS: u64 = 3_600_000;

/// Probability that a node reconnects just as the leader marks it down.
const RECONNECT_RACE_PERCENT: u64 = 30;

impl World {
    /// Schedules faults of every kind in random order, spread evenly over the fault phase.
    pub(crate) fn schedule_faults(&mut self) {
        let mut deck: Vec<&Fault> = Fault::ALL.iter().cycle().take(FAULTS).collect();
        deck.shuffle(&mut self.rng);
        let interval_ms = FAULTS_MS / FAULTS as u64;
        for (position, fault) in (0..).zip(deck) {
            let at = position * interval_ms + self.between(0, interval_ms - 1);
            self.schedule_after(at, Event::Fault(*fault));
        }
    }

    pub(crate) fn inject_fault(&mut self, fault: Fault) {
        self.trace_line(|| format!("fault: {}", fault.description()));
        let agent = self.random_member();
        match fault {
            Fault::LeaderLost => self.lose_leader(),
            Fault::LeaderLostMidProposal => self.lose_leader_on_propose = true,
            Fault::ManagerCrashes => self.crash_manager(),
            Fault::AgentCrashes => self.crash_agent(agent),
            Fault::PowerLost => self.power_off(agent),
            Fault::LinkCut => {
                let downtime_ms = self.between(500, 25_000);
                self.cut_link(agent, downtime_ms);
            }
            Fault::ClusterSplit => self.split_cluster(),
            Fault::EngineUnresponsive => self.freeze_engine(agent),
            Fault::EngineRestarts => self.restart_engine(agent, LiveRestore::On),
            Fault::EngineRestartsWithoutLiveRestore => self.restart_engine(agent, LiveRestore::Off),
            Fault::ContainerRemoved => self.remove_container(agent),
            Fault::ContainerExits => self.exit_container(agent),
            Fault::NodeRemoved => self.remove_node(agent),
            Fault::HostJoins => self.join(),
            Fault::LeaderPartitioned => self.partition_leader(),
            Fault::ClockJump => self.jump_clock(),
            Fault::ImageMissing => self.deploy_unpublished_image(),
            Fault::ChecksFail => self.start_transient_failure(TransientFailure::Checks),
            Fault::CheckFlaps => self.flap_health_check(agent),
            Fault::HooksFail => self.start_transient_failure(TransientFailure::Hooks),
            Fault::EngineSlow => self.slow_down_engine(agent),
            Fault::ContainerHangs => self.hang_container(agent),
            Fault::VolumeHangs => self.hang_volume(),
            Fault::RequestStorm => self.request_storm(),
        }
    }

    /// Returns a random host that is a cluster member.
    fn random_member(&mut self) -> usize {
        let is_member = |index: &usize| self.committed_state().node(self.agents[*index].node).is_some();
        let members: Vec<usize> = (0..self.agents.len()).filter(is_member).collect();
        self.pick(&members).expect("a cluster has nodes")
    }

    fn crash_manager(&mut self) {
        let up = (0..self.managers.len()).filter(|index| self.managers[*index].up);
        let up: Vec<usize> = up.collect();
        if let Some(manager) = self.pick(&up) {
            self.manager_down(manager);
        }
    }

    /// Moves a random manager's clock forward or back, and forces an election that this manager may win.
    fn jump_clock(&mut self) {
        let all: Vec<usize> = (0..self.managers.len()).collect();
        let manager = self.pick(&all).expect("managers");
        let hours = self.between(0, 2);
        self.coverage.count(CoveragePoint::ClockJump);
        self.managers[manager].clock_offset_ms = hours * HOUR_MS;
        self.lose_leader();
    }

    fn crash_agent(&mut self, agent: usize) {
        self.coverage.count(CoveragePoint::AgentCrashed);
        self.agent_stop(agent);
        let downtime_ms = self.between(100, 9_000);
        self.schedule_after(downtime_ms, Event::PowerOn(agent));
    }

    /// Powers a host off, and schedules it to power on again.
    pub fn power_off(&mut self, agent: usize) {
        if !self.agents[agent].powered {
            return;
        }
        self.cut_power(agent);
        let downtime_ms = self.between(1_000, 30_000);
        self.schedule_after(downtime_ms, Event::PowerOn(agent));
    }

    /// Powers a host off without scheduling its return.
    pub(crate) fn cut_power(&mut self, agent: usize) {
        self.coverage.count(CoveragePoint::PowerLost);
        self.trace_line(|| format!("host {agent} loses power"));
        self.agent_stop(agent);
        let host = &mut self.agents[agent];
        host.powered = false;
        host.boot += 1;
        host.files.clear();
        host.engine.hung.clear();
        host.engine.reboot();
    }

    /// Powers a host on and starts its agent.
    pub fn power_on(&mut self, agent: usize) {
        self.agents[agent].powered = true;
        self.agent_start(agent);
    }

    fn cut_link(&mut self, agent: usize, for_ms: u64) {
        self.coverage.count(CoveragePoint::LinkCut);
        self.trace_line(|| format!("link of agent {agent} is cut"));
        if self.agents[agent].session.is_some() {
            self.break_session(agent);
        }
        self.unplug(agent);
        self.schedule_after(for_ms, Event::RestoreLink(agent));
    }

    /// Cuts the links of every second host.
    fn split_cluster(&mut self) {
        self.coverage.count(CoveragePoint::ClusterSplit);
        let first = self.random_member() % 2;
        let downtime_ms = self.between(5_000, 70_000);
        for agent in (first..self.agents.len()).step_by(2) {
            self.cut_link(agent, downtime_ms);
        }
    }

    /// Disconnects a host from the network without closing its connection.
    pub fn unplug(&mut self, agent: usize) {
        self.agents[agent].linked = false;
    }

    /// Reconnects a host to the network.
    pub fn restore_link(&mut self, agent: usize) {
        if !self.agents[agent].linked {
            self.trace_line(|| format!("link of agent {agent} is restored"));
            self.agents[agent].linked = true;
        }
    }

    /// Randomly brings back the nodes that `proposals` mark as down, so that their new sessions race with
    /// their eviction in the log.
    pub(crate) fn race_reconnect_with_eviction(&mut self, proposals: &[Proposal]) {
        let transactions = proposals.iter().flat_map(|proposal| &proposal.transactions);
        let lost = transactions
            .flat_map(|transaction| &transaction.changes)
            .filter_map(|change| match change {
                Change::NodeStatus { node, status } if status.state == NodeState::Down => Some(*node),
                _ => None,
            });
        for node in lost.collect::<Vec<_>>() {
            let agent = self.agents.iter().position(|agent| agent.node == node);
            let Some(agent) = agent.filter(|_| self.fault_chance(RECONNECT_RACE_PERCENT)) else {
                continue;
            };
            self.coverage.count(CoveragePoint::ReconnectRace);
            self.restore_link(agent);
            self.power_on(agent);
            let generation = self.agents[agent].generation;
            self.schedule_after(0, Event::Agent(agent, generation, AgentEvent::Connect));
        }
    }

    fn freeze_engine(&mut self, agent: usize) {
        self.coverage.count(CoveragePoint::EngineUnresponsive);
        self.trace_line(|| format!("engine {agent} stops responding"));
        self.agents[agent].engine.set_unreachable(true);
        self.reconcile_agent(agent);
        let downtime_ms = self.between(1_000, 60_000);
        self.schedule_after(downtime_ms, Event::UnfreezeEngine(agent));
    }

    /// Makes an unresponsive Engine respond again, with its state intact.
    pub(crate) fn unfreeze_engine(&mut self, agent: usize) {
        self.agents[agent].engine.set_unreachable(false);
        self.reconcile_agent(agent);
    }

    /// Makes a container hang while another exits, and in half of the cases while the agent restarts.
    fn hang_container(&mut self, agent: usize) {
        let Some(container) = self.random_container(agent) else {
            return;
        };
        self.coverage.count(CoveragePoint::ContainerHung);
        self.agents[agent].engine.emit_event(&container, "kill");
        self.hang(agent, container);
        if self.chance(50) {
            self.crash_agent(agent);
        }
        self.exit_container(agent);
    }

    /// Makes the volume of the service `store` hang on every host, and redeploys that service.
    fn hang_volume(&mut self) {
        self.coverage.count(CoveragePoint::VolumeHung);
        for agent in 0..self.agents.len() {
            self.hang(agent, "data".to_owned());
        }
        self.redeploy("store");
    }

    fn hang(&mut self, agent: usize, name: String) {
        self.trace_line(|| format!("calls about {name} hang on host {agent}"));
        self.agents[agent].engine.hung.insert(name.clone());
        let (generation, duration_ms) = (self.agents[agent].generation, self.between(5_000, 90_000));
        self.schedule_after(
            duration_ms,
            Event::Agent(agent, generation, AgentEvent::Unhang(name)),
        );
    }

    fn restart_engine(&mut self, agent: usize, live_restore: LiveRestore) {
        self.coverage.count(match live_restore {
            LiveRestore::On => CoveragePoint::EngineRestarted,
            LiveRestore::Off => CoveragePoint::EngineRestartedWithoutLiveRestore,
        });
        self.agents[agent].engine.restart(live_restore == LiveRestore::On);
        self.reconcile_agent(agent);
    }

    fn remove_container(&mut self, agent: usize) {
        let Some(container) = self.random_container(agent) else {
            return;
        };
        self.trace_line(|| format!("container {container} of host {agent} is removed manually"));
        if self.agents[agent].engine.remove(&container).is_ok() {
            self.coverage.count(CoveragePoint::ContainerRemoved);
            self.reconcile_agent(agent);
        }
    }

    fn exit_container(&mut self, agent: usize) {
        let Some(container) = self.random_container(agent) else {
            return;
        };
        let code = i64::try_from(self.between(0, 2)).expect("a small number");
        let generation = self.agents[agent].generation;
        self.agent_event(agent, generation, AgentEvent::Exit(container, code));
    }

    /// Returns a random running container of a host.
    fn random_container(&mut self, agent: usize) -> Option<String> {
        let running: Vec<String> = self.agents[agent].running().into_values().flatten().collect();
        let refs: Vec<&str> = running.iter().map(String::as_str).collect();
        self.pick(&refs).map(str::to_owned)
    }

    /// Heals all faults and disables further ones.
    pub(crate) fn heal(&mut self) {
        self.trace_line(|| "all faults are healed".to_owned());
        self.faults = Faults::Off;
        self.stale_leader = None;
        self.end_transient_failures();
        for agent in 0..self.agents.len() {
            self.restore_link(agent);
            self.agents[agent].engine.set_unreachable(false);
            self.agents[agent].engine.hung.clear();
            self.power_on(agent);
            self.reconcile_agent(agent);
        }
        for manager in 0..self.managers.len() {
            self.manager_up(manager);
        }
    }
}

//! Fault injection for managers, leaders, agents, hosts, links, Engines and containers. Temporary faults
//! schedule their own recovery.

use rand::seq::SliceRandom as _;
use shoal_core::state::{Change, Proposal};
use shoal_proto::node::NodeState;

use crate::agents::AgentEvent;
use crate::ailments::Ailment;
use crate::listed::listed;
use crate::size::{FAULTS, FAULTS_MS};
use crate::tally::Met;
use crate::world::{Event, Faults, World};

listed! {
    /// A scheduled fault. Message loss, delay and duplication are injected continuously, and so are not
    /// listed.
    Fault {
        LeaderLost = "a leader is lost",
        LeaderLostInTheAct = "a leader is lost with a proposal on its way",
        ManagerCrashes = "a manager crashes",
        AgentCrashes = "an agent crashes",
        PowerLost = "a host loses its power",
        LinkCut = "a host is cut off",
        EngineSilent = "an engine falls silent",
        EngineRestarts = "an engine restarts with live-restore",
        EngineRestartsBare = "an engine restarts without live-restore",
        ContainerRemoved = "a container is removed by hand",
        ContainerEnds = "a container ends",
        NodeRemoved = "a node is removed by force",
        HostJoins = "a host joins",
        LeaderUnaware = "a leader is lost and goes on acting",
        ClockSet = "the clock of a manager is set by hours",
        ImageMissing = "an image is published later than it is asked for",
        ChecksFail = "health checks fail everywhere",
        CheckFlips = "a health check fails and holds again",
        HooksFail = "hooks fail everywhere",
        EngineSlow = "an engine is slow",
        CallStorm = "many calls are planned on one old state",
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
const LAST_MOMENT_PERCENT: u64 = 30;

impl World {
    /// Schedules faults of every kind in random order, spread evenly over the fault phase.
    pub(crate) fn deal_faults(&mut self) {
        let mut deck: Vec<&Fault> = Fault::ALL.iter().cycle().take(FAULTS).collect();
        deck.shuffle(&mut self.rng);
        let share_ms = FAULTS_MS / FAULTS as u64;
        for (place, fault) in (0..).zip(deck) {
            let at = place * share_ms + self.between(0, share_ms - 1);
            self.after(at, Event::Fault(*fault));
        }
    }

    /// Injects one fault.
    pub(crate) fn fault(&mut self, fault: Fault) {
        self.tell(|| format!("fault: {}", fault.words()));
        let agent = self.any_member();
        match fault {
            Fault::LeaderLost => self.lose_leader(),
            Fault::LeaderLostInTheAct => self.leader_doomed = true,
            Fault::ManagerCrashes => self.crash_manager(),
            Fault::AgentCrashes => self.crash_agent(agent),
            Fault::PowerLost => self.power_off(agent),
            Fault::LinkCut => {
                let back = self.between(500, 25_000);
                self.cut(agent, back);
            }
            Fault::ClusterSplit => self.split(),
            Fault::EngineSilent => self.hush_engine(agent),
            Fault::EngineRestarts => self.restart_engine(agent, LiveRestore::On),
            Fault::EngineRestartsBare => self.restart_engine(agent, LiveRestore::Off),
            Fault::ContainerRemoved => self.remove_container(agent),
            Fault::ContainerEnds => self.end_container(agent),
            Fault::NodeRemoved => self.remove_node(agent),
            Fault::HostJoins => self.join(),
            Fault::LeaderUnaware => self.part_from_leader(),
            Fault::ClockSet => self.set_clock(),
            Fault::ImageMissing => self.deploy_too_early(),
            Fault::ChecksFail => self.fall_ill(Ailment::Checks),
            Fault::CheckFlips => self.flip_check(agent),
            Fault::HooksFail => self.fall_ill(Ailment::Hooks),
            Fault::EngineSlow => self.slow_down(agent),
            Fault::CallStorm => self.storm(),
        }
    }

    /// Returns a random host that is a cluster member.
    fn any_member(&mut self) -> usize {
        let is_member = |at: &usize| self.front().node(self.agents[*at].node).is_some();
        let members: Vec<usize> = (0..self.agents.len()).filter(is_member).collect();
        self.pick(&members).expect("a cluster has nodes")
    }

    fn crash_manager(&mut self) {
        let up = (0..self.managers.len()).filter(|at| self.managers[*at].up);
        let up: Vec<usize> = up.collect();
        if let Some(manager) = self.pick(&up) {
            self.manager_down(manager);
        }
    }

    /// Moves a random manager's clock forward or back, and forces an election that this manager may win.
    fn set_clock(&mut self) {
        let all: Vec<usize> = (0..self.managers.len()).collect();
        let (manager, hours) = (self.pick(&all).expect("managers"), self.between(0, 2));
        self.tally.count(Met::ClockSet);
        self.managers[manager].ahead_ms = hours * HOUR_MS;
        self.lose_leader();
    }

    fn crash_agent(&mut self, agent: usize) {
        self.tally.count(Met::AgentCrashed);
        self.agent_stop(agent);
        let back = self.between(100, 9_000);
        self.after(back, Event::PowerOn(agent));
    }

    /// Powers a host off, and schedules it to power on again.
    pub fn power_off(&mut self, agent: usize) {
        if !self.agents[agent].powered {
            return;
        }
        self.cut_power(agent);
        let back = self.between(1_000, 30_000);
        self.after(back, Event::PowerOn(agent));
    }

    /// Powers a host off without scheduling its return.
    pub(crate) fn cut_power(&mut self, agent: usize) {
        self.tally.count(Met::PowerLost);
        self.tell(|| format!("host {agent} loses its power"));
        self.agent_stop(agent);
        let one = &mut self.agents[agent];
        one.powered = false;
        one.boot += 1;
        one.files.clear();
        one.engine.reboot();
    }

    /// Powers a host on and starts its agent.
    pub fn power_on(&mut self, agent: usize) {
        self.agents[agent].powered = true;
        self.agent_start(agent);
    }

    fn cut(&mut self, agent: usize, for_ms: u64) {
        self.tally.count(Met::LinkCut);
        self.tell(|| format!("link of agent {agent} is cut"));
        if self.agents[agent].session.is_some() {
            self.break_session(agent);
        }
        self.unplug(agent);
        self.after(for_ms, Event::Mend(agent));
    }

    fn split(&mut self) {
        self.tally.count(Met::ClusterSplit);
        let (first, back) = (self.any_member() % 2, self.between(5_000, 70_000));
        for agent in (first..self.agents.len()).step_by(2) {
            self.cut(agent, back);
        }
    }

    /// Disconnects a host from the network without closing its connection.
    pub fn unplug(&mut self, agent: usize) {
        self.agents[agent].linked = false;
    }

    /// Reconnects a host to the network.
    pub fn mend(&mut self, agent: usize) {
        if !self.agents[agent].linked {
            self.tell(|| format!("link of agent {agent} is mended"));
            self.agents[agent].linked = true;
        }
    }

    /// Randomly brings back the nodes that `proposals` mark as down, so that their new sessions race with
    /// their eviction in the log.
    pub(crate) fn back_in_the_last_moment(&mut self, proposals: &[Proposal]) {
        let groups = proposals.iter().flat_map(|proposal| &proposal.groups);
        let lost = groups
            .flat_map(|group| &group.changes)
            .filter_map(|change| match change {
                Change::NodeStatus { node, status } if status.state == NodeState::Down => Some(*node),
                _ => None,
            });
        for node in lost.collect::<Vec<_>>() {
            let agent = self.agents.iter().position(|agent| agent.node == node);
            let Some(agent) = agent.filter(|_| self.mishap(LAST_MOMENT_PERCENT)) else {
                continue;
            };
            self.tally.count(Met::BackInTime);
            self.mend(agent);
            self.power_on(agent);
            let life = self.agents[agent].life;
            self.after(0, Event::Agent(agent, life, AgentEvent::Connect));
        }
    }

    fn hush_engine(&mut self, agent: usize) {
        self.tally.count(Met::EngineSilent);
        self.tell(|| format!("engine {agent} falls silent"));
        self.agents[agent].engine.set_silent(true);
        self.agent_round(agent);
        let back = self.between(1_000, 60_000);
        self.after(back, Event::EngineSpeaks(agent));
    }

    /// Makes an unresponsive Engine respond again, with its state intact.
    pub(crate) fn engine_speaks(&mut self, agent: usize) {
        self.agents[agent].engine.set_silent(false);
        self.agent_round(agent);
    }

    fn restart_engine(&mut self, agent: usize, live_restore: LiveRestore) {
        self.tally.count(match live_restore {
            LiveRestore::On => Met::EngineRestarted,
            LiveRestore::Off => Met::EngineRestartedBare,
        });
        self.agents[agent].engine.restart(live_restore == LiveRestore::On);
        self.agent_round(agent);
    }

    fn remove_container(&mut self, agent: usize) {
        let Some(container) = self.any_container(agent) else {
            return;
        };
        self.tell(|| format!("container {container} of host {agent} is removed by hand"));
        if self.agents[agent].engine.remove(&container).is_ok() {
            self.tally.count(Met::ContainerRemoved);
            self.agent_round(agent);
        }
    }

    fn end_container(&mut self, agent: usize) {
        let Some(container) = self.any_container(agent) else {
            return;
        };
        let code = i64::try_from(self.between(0, 2)).expect("a small number");
        let life = self.agents[agent].life;
        self.agent_event(agent, life, AgentEvent::Exit(container, code));
    }

    /// Returns a random running container of a host.
    fn any_container(&mut self, agent: usize) -> Option<String> {
        let running: Vec<String> = self.agents[agent].running().into_values().flatten().collect();
        let refs: Vec<&str> = running.iter().map(String::as_str).collect();
        self.pick(&refs).map(str::to_owned)
    }

    /// Heals all faults and disables further ones.
    pub(crate) fn heal(&mut self) {
        self.tell(|| "everything is mended".to_owned());
        self.faults = Faults::Off;
        self.former = None;
        self.recover();
        for agent in 0..self.agents.len() {
            self.mend(agent);
            self.agents[agent].engine.set_silent(false);
            self.power_on(agent);
            self.agent_round(agent);
        }
        for manager in 0..self.managers.len() {
            self.manager_up(manager);
        }
    }
}

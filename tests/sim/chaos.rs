//! The scenario that each seed runs: bootstrap a cluster, inject faults, heal them, and check that the
//! cluster converges to the desired state. Seeds with a stack then lose hosts permanently.

use std::collections::BTreeMap;

use shoal_core::allocator::subnet;
use shoal_core::invariants::check_settled;
use shoal_core::state::{Group, Proposal};
use shoal_proto::cluster::{Cluster, RootCa};
use shoal_proto::id::ClusterId;
use shoal_proto::node::{Node, NodePlan, NodeStatus};
use shoal_proto::object::{Cause, Meta};

use crate::agents::Agent;
use crate::managers::{Entry, Origin};
use crate::size::{
    FAULTS_MS, MANAGERS, NODES, OPERATOR_MS, RELEASE_MS, REST_MS, SETTLE_MS, STACK_PERCENT, ZONES,
};
use crate::tally::Tally;
use crate::trace::Story;
use crate::world::{Event, Faults, World};

/// Interval between convergence checks.
const LOOK_MS: u64 = 5_000;

/// The result of a seed that passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ran {
    /// Hash of the trace. Identical runs have the same hash.
    pub hash: u64,
    /// Hit counts of the coverage points.
    pub met: Tally,
}

/// Runs one seed to completion. Panics if a check fails.
pub(crate) fn run(seed: u64, story: Story) -> Ran {
    let mut world = World::new(seed, MANAGERS, story);
    world.found(NODES);
    world.after(1_000, Event::Restock);
    world.after(OPERATOR_MS.1, Event::Operator);
    let has_stack = world.chance(STACK_PERCENT);
    if has_stack {
        world.after(RELEASE_MS.0, Event::Release);
        world.follow_stacks();
    }
    world.begin_watching();
    world.create_secret();
    world.look_for_secrets();
    world.deal_faults();
    world.run_for(FAULTS_MS);
    world.heal();
    // Repeat, because a rollout that is still in progress may pause after the first cleanup.
    for _ in 0..2 {
        world.run_for(20_000);
        world.tidy_up();
    }
    world.come_to_rest();
    if has_stack {
        world.lose_hosts_for_good();
    }
    Ran {
        hash: world.trace.hash(),
        met: world.tally,
    }
}

impl World {
    /// Returns the number of tasks created so far.
    #[must_use]
    pub fn tasks_made(&self) -> usize {
        self.oracle.made.len()
    }

    /// Creates a cluster with three managers and `hosts` hosts, with random faults disabled.
    #[must_use]
    pub fn calm(seed: u64, hosts: usize) -> Self {
        let mut world = Self::new(seed, MANAGERS, Story::Kept);
        world.faults = Faults::Off;
        world.found(hosts);
        world.run_for(3_000);
        world
    }

    /// Bootstraps a cluster with `hosts` hosts, elects a leader and starts the agents.
    fn found(&mut self, hosts: usize) {
        let now = self.clock();
        let mut cluster = Cluster {
            last_raft_id: MANAGERS as u64,
            ..Cluster::founded(
                self.ids.cluster(now),
                shoal_proto::level::CURRENT,
                RootCa::default(),
            )
        };
        if self.mishap(30) {
            cluster.spec.evictions_per_minute = 8;
        }
        let id = cluster.id;
        let mut group = Group::new();
        let ingress = subnet::ingress(&cluster.spec).expect("a pool");
        group.put(cluster);
        group.put(ingress);
        for _ in 0..hosts {
            group.put(self.new_host(id));
        }
        let proposal = Proposal::new(now, Cause::default(), vec![group]);
        self.append(Entry {
            proposal,
            origin: Origin::Operator,
        });
        self.run_for(100);
        self.elect();
        (0..hosts).for_each(|agent| self.agent_wakes(agent));
    }

    /// Adds a host with an agent, and returns its node object. Zones are assigned round-robin.
    pub(crate) fn new_host(&mut self, cluster: ClusterId) -> Node {
        let (at, now) = (self.agents.len(), self.clock());
        let id = self.ids.node(now);
        self.agents.push(Agent::new(cluster, id, &format!("h{}", at + 1)));
        let zone = ZONES[at % ZONES.len()].to_owned();
        let mut plan = NodePlan {
            labels: BTreeMap::from([("zone".to_owned(), zone)]),
            ..NodePlan::default()
        };
        if self.mishap(20) {
            plan.reserved.memory_bytes = 1 << 28;
        }
        Node {
            id,
            meta: Meta::default(),
            plan,
            status: NodeStatus::default(),
        }
    }

    /// Runs until the cluster has converged and the log is idle, then checks the steady-state invariants.
    fn come_to_rest(&mut self) {
        let latest = self.now + SETTLE_MS;
        let rests = |world: &Self| world.written_at + REST_MS <= world.now;
        while self.now < latest && !(rests(self) && check_settled(self.front()).is_empty()) {
            self.run_for(LOOK_MS);
        }
        self.check_settled();
        self.check_waiting();
        self.check_told();
        self.check_stacks_settled();
        if !rests(self) {
            self.fail(&format!("the cluster does not come to rest\n{}", self.picture()));
        }
    }
}

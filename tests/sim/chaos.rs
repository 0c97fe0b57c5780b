//! The story of one seed: a cluster is founded, everything breaks for a while, everything is mended, and then it must
//! come to rest as it was asked to. Seeds with a stack then lose hosts for good.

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

/// How often it is looked whether the cluster has come to rest.
const LOOK_MS: u64 = 5_000;

/// A seed that was run to its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ran {
    /// Equal for equal stories.
    pub hash: u64,
    /// How often each thing was met.
    pub met: Tally,
}

/// Runs one seed to its end.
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
    // A rollout that was under way may pause after the first time.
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
    /// How many tasks were ever made.
    #[must_use]
    pub fn tasks_made(&self) -> usize {
        self.oracle.made.len()
    }

    /// A cluster of three managers and so many hosts, in which nothing breaks unless it is told to.
    #[must_use]
    pub fn calm(seed: u64, hosts: usize) -> Self {
        let mut world = Self::new(seed, MANAGERS, Story::Kept);
        world.faults = Faults::Off;
        world.found(hosts);
        world.run_for(3_000);
        world
    }

    /// A cluster with so many hosts: the managers have a leader, and all agents are on their way.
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

    /// A host with an agent, and the node that it is to be, in the zone whose turn it is.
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

    /// Lets time pass until all is as it was asked for and nothing is written any more.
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

//! The scenario that each seed runs: bootstrap a cluster, inject faults, heal them, and check that the
//! cluster converges to the desired state. Seeds with a stack then lose hosts permanently.

use std::collections::BTreeMap;

use shoal_core::allocator::subnet;
use shoal_core::invariants::check_settled;
use shoal_core::state::{Proposal, Transaction};
use shoal_proto::id::ClusterId;
use shoal_proto::object::cluster::{Cluster, RootCa};
use shoal_proto::object::node::{Node, NodePlan, NodeStatus};
use shoal_proto::object::{Cause, Meta};

use crate::agents::Agent;
use crate::coverage::Coverage;
use crate::managers::{Origin, PendingProposal};
use crate::params::{
    FAULTS_MS, IDLE_MS, MANAGERS, MEMORY_UNIT_BYTES, NODES, OPERATOR_MS, SETTLE_MS, STACK_ACTION_MS,
    STACK_PERCENT, ZONES,
};
use crate::trace::TraceMode;
use crate::world::{Event, Faults, World};

/// Interval between convergence checks.
const POLL_MS: u64 = 5_000;

/// The result of a seed that passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunResult {
    /// Hash of the trace. Identical runs have the same hash.
    pub hash: u64,
    /// Hit counts of the coverage points.
    pub coverage: Coverage,
}

/// Runs one seed to completion. Panics if a check fails.
pub(crate) fn run(seed: u64, trace_mode: TraceMode) -> RunResult {
    let mut world = World::new(seed, MANAGERS, trace_mode);
    world.bootstrap(NODES);
    world.schedule_after(1_000, Event::Replenish);
    world.schedule_after(OPERATOR_MS.1, Event::Operator);
    let has_stack = world.chance(STACK_PERCENT);
    if has_stack {
        world.schedule_after(STACK_ACTION_MS.0, Event::StackAction);
        world.reconcile_stacks();
    }
    world.start_watchers();
    world.create_secret();
    world.audit_secrets();
    world.schedule_faults();
    world.run_for(FAULTS_MS);
    world.heal();
    // Repeat, because a rollout that is still in progress may pause after the first cleanup.
    for _ in 0..2 {
        world.run_for(20_000);
        world.clean_up();
    }
    world.run_until_settled();
    if has_stack {
        world.run_permanent_outage();
    }
    RunResult {
        hash: world.trace.hash(),
        coverage: world.coverage,
    }
}

impl World {
    /// Returns the number of tasks created so far.
    pub fn tasks_created(&self) -> usize {
        self.oracle.created.len()
    }

    /// Creates a cluster with three managers and `hosts` hosts, with random faults disabled.
    pub fn without_faults(seed: u64, hosts: usize) -> Self {
        let mut world = Self::new(seed, MANAGERS, TraceMode::Buffered);
        world.faults = Faults::Off;
        world.bootstrap(hosts);
        world.run_for(3_000);
        world
    }

    /// Bootstraps a cluster with `hosts` hosts, elects a leader and starts the agents.
    pub(crate) fn bootstrap(&mut self, hosts: usize) {
        let now = self.clock();
        let mut cluster = Cluster {
            last_raft_id: MANAGERS as u64,
            ..Cluster::new(
                self.ids.cluster(now),
                shoal_proto::level::CURRENT,
                RootCa::default(),
            )
        };
        if self.fault_chance(30) {
            cluster.spec.evictions_per_minute = 8;
        }
        let id = cluster.id;
        let mut transaction = Transaction::new();
        let ingress = subnet::ingress(&cluster.spec, &[]).expect("the default pool has an ingress subnet");
        transaction.put(cluster);
        transaction.put(ingress);
        for _ in 0..hosts {
            transaction.put(self.new_host(id));
        }
        let proposal = Proposal::new(now, Cause::default(), vec![transaction]);
        self.append(PendingProposal {
            proposal,
            origin: Origin::Operator,
        });
        self.run_for(100);
        self.elect();
        (0..hosts).for_each(|agent| self.schedule_agent_startup(agent));
    }

    /// Adds a host with an agent, and returns its node object. Zones are assigned round-robin.
    pub(crate) fn new_host(&mut self, cluster: ClusterId) -> Node {
        let (index, now) = (self.agents.len(), self.clock());
        let id = self.ids.node(now);
        self.agents
            .push(Agent::new(cluster, id, &format!("h{}", index + 1)));
        let zone = ZONES[index % ZONES.len()].to_owned();
        let mut plan = NodePlan {
            labels: BTreeMap::from([("zone".to_owned(), zone)]),
            ..NodePlan::default()
        };
        if self.fault_chance(20) {
            plan.reserved.memory_bytes = MEMORY_UNIT_BYTES;
        }
        Node {
            id,
            meta: Meta::default(),
            plan,
            status: NodeStatus::default(),
        }
    }

    /// Runs until the cluster has converged and the log is idle, then checks the steady-state invariants.
    fn run_until_settled(&mut self) {
        let deadline = self.now + SETTLE_MS;
        let is_idle = |world: &Self| world.last_commit_at + IDLE_MS <= world.now;
        while self.now < deadline && !(is_idle(self) && check_settled(self.committed_state()).is_empty()) {
            self.run_for(POLL_MS);
        }
        self.check_settled();
        self.check_pending_tasks();
        self.check_assignments_sent();
        self.check_stacks_settled();
        if !is_idle(self) {
            self.fail(&format!("the cluster does not settle\n{}", self.dump_state()));
        }
    }
}

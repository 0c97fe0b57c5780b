//! Fixtures for this crate's unit tests: ids, assignments and a simulated node.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::id::{ClusterId, NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::service::{SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskStatus};
use shoal_proto::time::Timestamp;

use crate::engine::fake::FakeCore;
use crate::task::NodeEnv;
use crate::task::assignments::{AssignedTask, AssignmentUpdate};
use crate::task::generic_resources::ResourceSources;
use crate::task::plan::NodeInfo;
use crate::task::reconcile::{LocalState, ReconcilePlan, apply_outcome, reconcile};
use crate::task::store::{PersistedState, StateStore};

/// The only image that the simulated node's Engine can provide.
pub(crate) const IMAGE: &str = "web:1";

pub(crate) fn at(ms: u64) -> Timestamp {
    Timestamp::from_ms(ms)
}

pub(crate) fn task_id(n: u64) -> TaskId {
    TaskId::new(at(n), 0)
}

pub(crate) fn cluster() -> ClusterId {
    ClusterId::new(at(7), 7)
}

/// Returns the ids and host properties of the test node.
pub(crate) fn test_node_info() -> NodeInfo {
    NodeInfo {
        cluster: cluster(),
        node: NodeId::new(at(1), 1),
        epoch: 3,
        boot: "boot-1".to_owned(),
        hostname: "h1".to_owned(),
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        ipv6: crate::network::ipv6::Ipv6State::Enabled,
        resource_sources: ResourceSources::with_file("/nowhere".into()),
    }
}

/// Returns the assignment of task `n`, in slot `n` of the service `stack_web`.
pub(crate) fn assigned(n: u64, desired: DesiredState) -> AssignedTask {
    let mut template = TaskTemplate::default();
    IMAGE.clone_into(&mut template.container.image);
    AssignedTask {
        task: task_id(n),
        service: ServiceId::new(at(2), 2),
        service_name: "stack_web".to_owned(),
        service_labels: BTreeMap::new(),
        stack: Some("stack".to_owned()),
        slot: SlotKey::Number(n),
        revision: RevisionId::new(at(3), 3),
        desired,
        inherits: None,
        stop_reason: None,
        template: Arc::new(template),
        revision_number: 1,
        contents: BTreeMap::new(),
        templates: Default::default(),
        required_volumes: Vec::new(),
        kept_data: Default::default(),
        expected_copies: Default::default(),
        refresh_image: false,
        awaited_ports: None,
        start_grace_ms: 0,
        lease_ms: 0,
        declares_port: false,
        image_pin: None,
        trial_ms: 0,
        credentials: Vec::new(),
        default_log: None,
        spares: Vec::new(),
        status: TaskStatus::default(),
        addresses: BTreeMap::new(),
        generic_resources: BTreeMap::new(),
    }
}

/// Returns a complete assignment set at this Raft index.
pub(crate) fn update(index: u64, tasks: Vec<AssignedTask>) -> AssignmentUpdate {
    let mut update = AssignmentUpdate {
        cluster: Some(cluster()),
        tasks,
        ..AssignmentUpdate::default()
    };
    update.index.index = index;
    update
}

/// A simulated node that runs the pure reconciler against the fake Engine, without an async runtime.
pub(crate) struct SimulatedNode {
    pub(crate) local: LocalState,
    pub(crate) engine: FakeCore,
    /// The host's boot id. A test changes it to simulate a reboot.
    pub(crate) boot: String,
    /// The current time in milliseconds.
    pub(crate) now: u64,
}

impl SimulatedNode {
    pub(crate) fn new() -> Self {
        Self {
            local: LocalState {
                has_complete_set: true,
                ..LocalState::default()
            },
            engine: FakeCore::new(&[IMAGE]),
            boot: "boot-1".to_owned(),
            now: 1_000,
        }
    }

    /// Replaces all assignments with `tasks`, as a complete set at the next Raft index.
    pub(crate) fn assign(&mut self, tasks: Vec<AssignedTask>) {
        let index = self.local.assignments.index.index + 1;
        self.local.assignments.apply(update(index, tasks));
    }

    /// Runs one reconcile pass, executes its actions and advances the clock by 100 ms.
    pub(crate) fn reconcile_once(&mut self) -> ReconcilePlan {
        if self.engine.instance().is_some() {
            self.local.containers = self.engine.containers();
        }
        let env = NodeEnv {
            now: at(self.now),
            boot: self.boot.clone(),
            instance: self.engine.instance(),
        };
        let plan = reconcile(&mut self.local, &env);
        for action in &plan.actions {
            let assigned = self.local.assignments.tasks.get(&action.task());
            let mut node_info = test_node_info();
            node_info.boot.clone_from(&self.boot);
            let container = assigned.map(|assigned| {
                crate::task::plan::plan(assigned, &self.local.assignments.networks, &node_info).expect("plan")
            });
            let result = self.engine.perform_on(action, container, &self.local, &node_info);
            apply_outcome(&mut self.local, action.task(), result, at(self.now));
        }
        self.now += 100;
        plan
    }

    /// Reconciles until a pass returns no actions. Panics after 50 passes.
    pub(crate) fn settle(&mut self) -> ReconcilePlan {
        for _ in 0..50 {
            let plan = self.reconcile_once();
            if plan.actions.is_empty() {
                return plan;
            }
        }
        panic!("does not settle: {:?}", self.engine.calls);
    }

    /// Keeps only the part of the agent's state that survives its restart.
    pub(crate) fn restart_agent(&mut self) {
        let directory = tempfile::tempdir().expect("directory");
        let store = StateStore::new(directory.path());
        let LocalState {
            assignments, records, ..
        } = std::mem::take(&mut self.local);
        let saved = PersistedState {
            assignments,
            records,
            epoch: 0,
        };
        store.save(&saved).expect("saved");
        let saved = store.load().expect("loaded");
        (self.local.assignments, self.local.records) = (saved.assignments, saved.records);
    }

    pub(crate) fn status(&self, n: u64) -> &TaskStatus {
        &self.local.records[&task_id(n)].status
    }

    /// Returns the container id of task `n`.
    pub(crate) fn container_of(&self, n: u64) -> String {
        let containers = self.engine.containers();
        containers
            .values()
            .find(|seen| seen.task == task_id(n))
            .expect("container")
            .id
            .clone()
    }
}

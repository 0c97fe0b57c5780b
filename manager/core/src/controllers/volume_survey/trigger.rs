//! Selects the nodes to survey, so that a cluster at rest sends no requests.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, TaskId, VolumeId};
use shoal_proto::object::node::NodeState;
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::volume::Volume;
use shoal_proto::time::Timestamp;

use crate::ops::volume_copy::is_gone;
use crate::ops::volume_move::{best_destination, services};
use crate::scheduler::data::TaskData;
use crate::state::State;

/// The parts of a state whose change calls for a survey.
#[derive(Debug, Default)]
pub struct SurveyTrigger {
    nodes: BTreeMap<NodeId, NodeActivity>,
    /// The volumes for which copies on any node matter: the identity's time, whether the copy is unusable,
    /// whether another copy's node is lost, and whether it is moving.
    contested: BTreeSet<(VolumeId, Timestamp, [bool; 3])>,
}

#[derive(Debug, PartialEq, Eq)]
struct NodeActivity {
    epoch: u64,
    /// The version of each record.
    volumes: Vec<(VolumeId, u64)>,
    /// The state and the message of each active task with a local volume.
    tasks: Vec<(TaskId, TaskState, String)>,
}

fn needs_volume(state: &State, task: &Task) -> bool {
    task.plan.desired.wants_to_run()
        && TaskData::of(state, task).is_some_and(|data| data.volumes().next().is_some())
}

fn is_unusable(state: &State, volume: &Volume) -> bool {
    volume.host_path().is_none() && (volume.problem().is_some() || is_gone(state, volume.node))
}

/// Returns the node that `shoal why` suggests in place of a volume's lost one. The commands depend on its copies.
fn suggested_node(state: &State, volume: &Volume) -> Option<NodeId> {
    if !is_gone(state, volume.node) {
        return None;
    }
    let (service, _) = services(state, volume).next()?;
    best_destination(state, volume.node, &[service]).map(|node| node.id)
}

impl SurveyTrigger {
    pub fn new(state: &State) -> Self {
        if state.volumes().next().is_none() && !state.is_paused() {
            return Self::default();
        }
        let nodes = state.nodes().filter(|node| node.status.state == NodeState::Ready);
        let nodes = nodes.map(|node| {
            let volumes: Vec<_> = state
                .volumes_on_node(node.id)
                .map(|volume| (volume.id, volume.meta.version))
                .collect();
            let tasks = state
                .tasks_on_node(node.id)
                .take_while(|_| !volumes.is_empty())
                .filter(|task| needs_volume(state, task));
            let tasks = tasks
                .map(|task| (task.id, task.status.state, task.status.message.clone()))
                .collect();
            (
                node.id,
                NodeActivity {
                    epoch: node.status.epoch,
                    volumes,
                    tasks,
                },
            )
        });
        let contested = state.volumes().filter_map(|volume| {
            let has_lost_other = volume
                .copy_record()
                .others
                .iter()
                .any(|other| is_gone(state, other.node));
            let since = volume.identity().since;
            let has_predecessor = since != volume.id.created_at() || volume.restored_at.is_some();
            let is_unusable = is_unusable(state, volume);
            let facts = [is_unusable, has_lost_other, volume.relocation.is_some()];
            (is_unusable || has_predecessor).then_some((volume.id, since, facts))
        });
        Self {
            nodes: nodes.collect(),
            contested: contested.collect(),
        }
    }

    /// Returns the nodes that need a survey, if all were surveyed at `earlier`.
    pub fn nodes_since(&self, earlier: &Self) -> BTreeSet<NodeId> {
        let needs_all = !self.contested.is_subset(&earlier.contested);
        let changed = self
            .nodes
            .iter()
            .filter(|&(id, activity)| needs_all || earlier.nodes.get(id) != Some(activity));
        changed.map(|(id, _)| *id).collect()
    }

    /// Returns the nodes of the copies that are in doubt, or that a task may be waiting for. Those can change without
    /// a trace in the state.
    pub fn nodes_in_doubt(state: &State) -> BTreeSet<NodeId> {
        let unstarted = state
            .tasks()
            .filter(|task| task.status.state < TaskState::Running && needs_volume(state, task));
        let volumes = state
            .volumes()
            .filter(|volume| is_unusable(state, volume) && !volume.is_spare());
        volumes
            .flat_map(|volume| {
                volume
                    .copy_record()
                    .others
                    .into_iter()
                    .map(|other| other.node)
                    .chain(
                        state
                            .volumes_named(&volume.name)
                            .filter(|other| other.is_spare())
                            .map(|other| other.node),
                    )
                    .chain([volume.node])
                    .chain(suggested_node(state, volume))
            })
            .chain(unstarted.filter_map(|task| task.plan.node))
            .collect()
    }

    /// Makes these nodes due at the next comparison.
    pub fn forget(&mut self, nodes: &BTreeSet<NodeId>) {
        self.nodes.retain(|id, _| !nodes.contains(id));
    }
}

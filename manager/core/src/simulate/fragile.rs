//! Finds the services that the loss of one node would leave without a running replica.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::describe_data;

use crate::draft::Draft;
use crate::explain::data;
use crate::orchestrator::writer;
use crate::scheduler::data::TaskData;
use crate::state::State;
use crate::state::predicates::{is_global, is_serving};
use crate::text;

/// A service that depends on one node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FragileService {
    pub service_name: String,
    pub node_name: String,
    pub reason: String,
}

/// Adds the services whose image is on one node only, unless they depend on that node for another reason.
pub fn add_lone_images(
    state: &State,
    holders: &BTreeMap<RevisionId, NodeId>,
    fragile: &mut BTreeSet<FragileService>,
) {
    for (revision, node) in holders
        .iter()
        .filter_map(|(id, node)| Some((state.revision(*id)?, *node)))
    {
        let (service_name, node_name) = (
            text::service_name(state, revision.service),
            text::node_name(state, node),
        );
        let container = &revision.template.container;
        let reason = if container.is_uploaded() {
            "no other node has its uploaded image"
        } else if container.has_fixed_image() {
            "if the registry is down too: no other node has its image"
        } else {
            "unless a pull succeeds: no other node has its image, and one without a digest is not copied"
        };
        if !fragile
            .iter()
            .any(|entry| entry.service_name == service_name && entry.node_name == node_name)
        {
            fragile.insert(FragileService {
                service_name,
                node_name,
                reason: reason.to_owned(),
            });
        }
    }
}

pub(super) fn displaced_by(state: &State, displacer: ServiceId) -> String {
    format!("{} would displace it", text::service_name(state, displacer))
}

/// The serving tasks of each service that is not a job, with their nodes.
pub(super) struct Replicas<'a> {
    state: &'a State,
    by_service: BTreeMap<ServiceId, Vec<(TaskId, NodeId)>>,
}

impl<'a> Replicas<'a> {
    /// Has no services in a cluster of one node, where all of them would be fragile.
    pub(super) fn new(state: &'a State) -> Self {
        let services = state
            .services()
            .filter(|service| !service.settings.mode.is_job() && state.node_count() > 1);
        let by_service = services.map(|service| {
            let serving = state
                .tasks_of_service(service.id)
                .filter(|task| is_serving(state, task));
            (
                service.id,
                serving
                    .filter_map(|task| Some((task.id, task.plan.node?)))
                    .collect(),
            )
        });
        Self {
            state,
            by_service: by_service.collect(),
        }
    }

    /// Returns the global services that run on one node only.
    pub(super) fn lone_globals(&self) -> impl Iterator<Item = FragileService> {
        self.by_service
            .iter()
            .filter_map(|(id, replicas)| match replicas[..] {
                [(_, node)] if is_global(self.state.service(*id)?) => {
                    Some(self.entry(*id, node, "it is global, and runs on no other node".to_owned()))
                }
                _ => None,
            })
    }

    /// Returns the other services that depend on `node`. `draft` holds the placement of the `replacements` for its tasks.
    pub(super) fn after_loss(
        &self,
        node: NodeId,
        draft: &Draft<'_>,
        replacements: &[TaskId],
    ) -> Vec<FragileService> {
        let mut by_service = BTreeMap::<ServiceId, Vec<&Task>>::new();
        for task in replacements.iter().filter_map(|id| draft.task(*id)) {
            by_service.entry(task.plan.service).or_default().push(task);
        }
        let victims: BTreeMap<TaskId, ServiceId> = draft
            .displacements()
            .flat_map(|(task, _, victims)| victims.iter().map(|victim| (*victim, task.plan.service)))
            .collect();
        let displaced = victims
            .keys()
            .filter_map(|id| draft.task(*id))
            .map(|task| task.plan.service);
        let affected: BTreeSet<ServiceId> = by_service.keys().copied().chain(displaced).collect();
        let reason = |service: ServiceId| {
            let replicas = self
                .by_service
                .get(&service)
                .filter(|replicas| !replicas.is_empty())?;
            if replicas
                .iter()
                .any(|(task, other)| *other != node && !victims.contains_key(task))
            {
                return None;
            }
            if let Some(displacer) = replicas.iter().find_map(|(task, _)| victims.get(task)) {
                return Some(displaced_by(self.state, *displacer));
            }
            let tasks = by_service.get(&service)?;
            if !tasks
                .iter()
                .any(|task| task.plan.node.is_some() || task.plan.displacement().is_some())
            {
                let data = TaskData::of(self.state, tasks[0])?;
                return Some(match data.names().next() {
                    Some(name) => {
                        let mark = data::mark_advice(data).map(|advice| format!(" ({advice})"));
                        format!("its {} is there{}", describe_data(name), mark.unwrap_or_default())
                    }
                    None => text::reason(self.state, tasks[0].plan.pending.as_deref()?),
                });
            }
            let mut writers = replicas.iter().filter_map(|(task, _)| self.state.task(*task));
            if writers.any(|task| task.plan.lease_ms == 0 && writer::may_write(self.state, task)) {
                return Some(
                    "it writes to shared storage, and fails over by itself only with x-shoal.lease"
                        .to_owned(),
                );
            }
            (replicas.len() > 1).then(|| format!("all {} replicas run there", replicas.len()))
        };
        let fragile = affected.into_iter();
        fragile
            .filter_map(|service| Some(self.entry(service, node, reason(service)?)))
            .collect()
    }

    fn entry(&self, service: ServiceId, node: NodeId, reason: String) -> FragileService {
        FragileService {
            service_name: text::service_name(self.state, service),
            node_name: text::node_name(self.state, node),
            reason,
        }
    }
}

//! The model of data: the places to which a task writes, and whether they tie it to a node.
//!
//! | place | ties the task to a node | its [`Volume`] record is made |
//! | --- | --- | --- |
//! | a named local volume | always | when the first task is placed |
//! | a host path | with one replica, unless it is marked, a part of the system or on a network file system | when the first task is placed |
//! | an anonymous volume, such as an image's `VOLUME` | with one replica, unless it is marked | once a task has written to it |
//! | a shared volume, a tmpfs | never | |
//!
//! A template names only the first kind. The other records are found by the names of their stack and service, so they
//! outlast a removal and apply to the next deploy. [`TaskData`] joins both, and every decision about data starts from it.
//! `orchestrator::data` keeps the records up to date with the agents' reports.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::level;
use shoal_proto::object::data::{DataOrigin, Storage};
use shoal_proto::object::service::{Revision, Service, SlotKey, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::{Volume, host_path_name};
use shoal_proto::spec::container::{Mount, is_data_path};

use super::filter::PlacementRequest;
use crate::draft::Draft;
use crate::state::State;
use crate::state::predicates::{host_path_owner, origin_names};

/// Returns the names of the template's named volumes that store their data on the task's node.
pub fn named_volumes(template: &TaskTemplate) -> impl Iterator<Item = &str> {
    template.container.mounts.iter().filter_map(Mount::local_volume)
}

/// Returns whether one path is the other or lies below it.
pub fn overlap(first: &Path, second: &Path) -> bool {
    first.starts_with(second) || second.starts_with(first)
}

/// The data of a service's tasks of one template.
#[derive(Clone, Copy)]
pub struct TaskData<'a> {
    pub state: &'a State,
    pub template: &'a TaskTemplate,
    service: ServiceId,
    /// `None` stands for every slot.
    slot: Option<SlotKey>,
}

impl<'a> TaskData<'a> {
    pub const fn of_service(state: &'a State, service: ServiceId, template: &'a TaskTemplate) -> Self {
        Self {
            state,
            template,
            service,
            slot: None,
        }
    }

    pub fn of_revision(state: &'a State, revision: &'a Revision) -> Self {
        Self::of_service(state, revision.service, &revision.template)
    }

    /// Returns the data of the task's slot under `template`.
    pub const fn of_task(state: &'a State, task: &Task, template: &'a TaskTemplate) -> Self {
        Self::of_service(state, task.plan.service, template).in_slot(task.plan.slot)
    }

    /// Like [`Self::of_task`], with the task's own template.
    pub fn of(state: &'a State, task: &Task) -> Option<Self> {
        Some(Self::of_task(state, task, state.template_of(task)?))
    }

    #[must_use]
    pub const fn in_slot(self, slot: SlotKey) -> Self {
        Self {
            slot: Some(slot),
            ..self
        }
    }

    /// Returns the names of all records that tie the tasks to a node. A named volume may have no record yet.
    pub fn names(self) -> impl Iterator<Item = &'a str> {
        self.volumes().chain(distinct_names(self.host_paths()))
    }

    /// Like [`Self::names`], without the host paths.
    pub fn volumes(self) -> impl Iterator<Item = &'a str> {
        named_volumes(self.template).chain(distinct_names(self.anonymous_volumes()))
    }

    /// Returns whether the tasks have data on a node.
    pub fn is_node_bound(self) -> bool {
        self.names().next().is_some()
    }

    /// Returns whether the tasks use the data of this record, or a copy of it.
    pub fn uses(self, volume: &Volume) -> bool {
        match volume.host_path() {
            Some(_) => self.host_paths().any(|other| other.id == volume.id),
            None => self.volumes().any(|name| name == volume.name),
        }
    }

    /// Returns the records of the kept anonymous volumes. Of several replicas, only the one that wrote them has any.
    pub fn anonymous_volumes(self) -> impl Iterator<Item = &'a Arc<Volume>> {
        self.service().into_iter().flat_map(move |service| {
            let applies = move |origin: &DataOrigin| {
                let is_replaced = self.template.container.mounts.iter().any(|mount| {
                    Path::new(&mount.destination) == Path::new(&origin.path) && !mount.is_anonymous_volume()
                });
                let is_own_slot = self.slot.is_none_or(|slot| slot == SlotKey::Number(origin.slot));
                let is_vacant = || {
                    let mut tasks = self.state.tasks_of_slot(service.id, SlotKey::Number(origin.slot));
                    !tasks.any(|task| task.plan.desired.wants_to_run())
                };
                origin.storage == Storage::Written
                    && origin.stack == origin_names(self.state, service).0
                    && (is_own_slot || (service.settings.keeps_anonymous_volumes() && is_vacant()))
                    && !service.settings.mode.is_job()
                    && service.settings.data_scope(&origin.path).is_none()
                    && !is_replaced
            };
            let records = self.state.volumes_owned_by(&service.name);
            records.filter(move |volume| volume.origin.as_ref().is_some_and(applies))
        })
    }

    /// Returns the records of the host paths that tie the tasks to a node.
    pub fn host_paths(self) -> impl Iterator<Item = &'a Arc<Volume>> {
        let records = self.path_records();
        records.filter(move |volume| self.binds().any(|(_, path)| self.is_tied_by(path, volume)))
    }

    /// Returns the records of all host paths of the service's stack, if the tasks can be tied to any.
    pub fn path_records(self) -> impl Iterator<Item = &'a Arc<Volume>> {
        let owner = self.binds().next().and_then(|_| self.path_owner());
        let records = owner
            .into_iter()
            .flat_map(|owner| self.state.volumes_owned_by(owner));
        records.filter(|volume| volume.host_path().is_some())
    }

    /// Returns the bind mounts that may hold the service's data, each with its source. A read-only one counts, because
    /// it must be where another service of the stack writes.
    pub fn binds(self) -> impl Iterator<Item = (&'a Mount, &'a Path)> {
        self.template.container.mounts.iter().filter_map(move |mount| {
            let path = Path::new(mount.host_path()?);
            let settings = &self.service()?.settings;
            let is_own = settings.mode.is_single() && settings.data_scope(&mount.destination).is_none();
            (is_own && is_data_path(path)).then_some((mount, path))
        })
    }

    /// Returns the nodes that have the data at the source `path` of a bind mount, with the records of this step.
    pub fn nodes_with(self, draft: &Draft<'_>, path: &Path) -> BTreeSet<NodeId> {
        let records = self
            .path_records()
            .map(Arc::as_ref)
            .chain(draft.changed_volumes());
        let records: Vec<&Volume> = records.filter(|volume| self.is_tied_by(path, volume)).collect();
        // Services that ran apart before their paths had records each return to their own.
        let has_own = records.iter().any(|volume| self.is_own(volume));
        let usable = records
            .into_iter()
            .filter(|volume| !has_own || self.is_own(volume));
        usable.map(|volume| volume.node).collect()
    }

    /// Returns the records that the writable host paths of `task` lack on `node`.
    pub fn new_path_records(self, draft: &mut Draft<'_>, task: &Task, node: NodeId) -> Vec<Volume> {
        let service = self.service().filter(|_| self.state.level() >= level::FIFTH);
        let Some((service, owner)) = service.zip(self.path_owner()) else {
            return Vec::new();
        };
        let is_elsewhere_too = |name: &str| {
            let mut records = self.state.volumes_named(name);
            records.any(|volume| {
                volume
                    .origin
                    .as_ref()
                    .is_some_and(|it| it.storage != Storage::Local)
            })
        };
        let writable = self.binds().filter(|(mount, _)| !mount.read_only);
        let records = writable.filter_map(|(_, path)| {
            let name = Some(host_path_name(owner, path)).filter(|name| !is_elsewhere_too(name))?;
            let origin = DataOrigin::new(
                origin_names(self.state, service),
                0,
                path.to_str()?,
                Storage::Local,
            );
            Some(Volume {
                origin: Some(origin),
                ..draft.new_volume(task, &name, node)?
            })
        });
        records.collect()
    }

    /// Returns whether the tasks of both need to be on one node, or to have a copy each.
    pub fn shares_with(self, other: Self) -> bool {
        let shares_path = |(mount, path): (&Mount, &Path)| {
            let mut others = other.binds();
            others.any(|(theirs, their_path)| {
                overlap(path, their_path) && !(mount.read_only && theirs.read_only)
            })
        };
        named_volumes(self.template).any(|name| named_volumes(other.template).any(|theirs| theirs == name))
            || self.binds().any(shares_path)
    }

    /// Returns whether the template's constraints allow the node.
    pub fn suits(self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|node| {
            let request = PlacementRequest::for_template(self.template);
            request.suitability_obstacle(node).is_none()
        })
    }

    /// Returns whether `volume` is the record of the files at `path`, or of a part of them.
    pub fn is_tied_by(self, path: &Path, volume: &Volume) -> bool {
        let origin = volume
            .origin
            .as_ref()
            .filter(|origin| origin.storage == Storage::Local);
        origin.is_some_and(|origin| {
            volume.owner() == self.path_owner()
                && overlap(path, Path::new(&origin.path))
                && (self.is_own(volume) || !self.is_kept_apart(&origin.service, volume.node))
        })
    }

    /// Returns whether the service made the record, or has run on its node.
    fn is_own(self, volume: &Volume) -> bool {
        let creator = volume.origin.as_ref().map(|origin| &origin.service);
        creator == self.service().map(|service| &service.name)
            || (self.state.slots_of(self.service)).any(|slot| slot.volume_node == Some(volume.node))
    }

    /// Returns whether an operator has separated the service from the one named `other`, which runs on `node`. Both
    /// then have files of their own under the same path, like the members of a replicated database.
    fn is_kept_apart(self, other: &str, node: NodeId) -> bool {
        let Some((service, other)) = self.service().zip(self.state.service_named(other)) else {
            return false;
        };
        let has_rule =
            |from: &Service, to: &Service| from.settings.apart_from.iter().any(|rule| rule.names(&to.name));
        let theirs = self.state.revision(other.revision);
        let stays = || theirs.is_some_and(|revision| Self::of_revision(self.state, revision).suits(node));
        has_rule(service, other) || has_rule(other, service) || (!self.suits(node) && stays())
    }

    fn service(self) -> Option<&'a Service> {
        self.state.service(self.service).map(Arc::as_ref)
    }

    fn path_owner(self) -> Option<&'a str> {
        Some(host_path_owner(self.state, self.service()?))
    }
}

fn distinct_names<'a>(records: impl Iterator<Item = &'a Arc<Volume>>) -> impl Iterator<Item = &'a str> {
    let mut seen = BTreeSet::new();
    records
        .map(|volume| volume.name.as_str())
        .filter(move |name| seen.insert(*name))
}

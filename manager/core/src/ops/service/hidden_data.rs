//! Refuses an update after which a service would find a new, empty volume or host path in the place of its data.
//!
//! The check reads a whole transaction, because that also has the records of the data that the request has found on the
//! nodes. A service may still drop a mount, mount its data at another path, or roll back. A new service is checked for
//! the anonymous volumes that its namesake has left, as after `shoal down`.

use std::path::Path;
use std::sync::Arc;

use shoal_proto::level;
use shoal_proto::object::data::Storage;
use shoal_proto::object::service::{Service, TaskTemplate};
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::object::volume::{Volume, describe_data};
use shoal_proto::spec::container::Mount;

use crate::ops::{ErrorKind, PlanError};
use crate::scheduler::data::{TaskData, overlap};
use crate::state::{Change, Object, State, Transaction};
use crate::text;

/// Fails if `transaction` gives a replicated service a template that hides its data.
pub fn check(state: &State, transaction: &Transaction) -> Result<(), PlanError> {
    let mut services = transaction.services();
    let refusal = services.find_map(|service| ServiceUpdate::new(state, transaction, service)?.refusal());
    refusal.map_or(
        Ok(()),
        |message| Err(ErrorKind::FailedPrecondition.error(message)),
    )
}

/// A service's change to a new template, or its creation.
struct ServiceUpdate<'a> {
    state: &'a State,
    transaction: &'a Transaction,
    /// The service after the change.
    service: &'a Service,
    /// `None` for a new service.
    current: Option<TaskData<'a>>,
    template: &'a TaskTemplate,
}

impl<'a> ServiceUpdate<'a> {
    fn new(state: &'a State, transaction: &'a Transaction, service: &'a Service) -> Option<Self> {
        let mode = &service.settings.mode;
        let stored = state.service(service.id);
        let is_update = (service.rollout.as_ref()).is_some_and(|it| it.direction == RolloutDirection::Update);
        if mode.is_job() || mode.scale().is_none() || (stored.is_some() && !is_update) {
            return None;
        }
        let template = transaction.changes.iter().find_map(|change| match change {
            Change::Put(Object::Revision(revision)) if revision.id == service.revision => {
                Some(&revision.template)
            }
            _ => None,
        })?;
        let revision = stored.and_then(|stored| state.revision(stored.revision));
        Some(Self {
            state,
            transaction,
            service,
            current: revision.map(|revision| TaskData::of_revision(state, revision)),
            template,
        })
    }

    /// Returns the name of the service's stack, which may be new too.
    fn stack(&self) -> Option<&'a str> {
        let id = self.service.stack?;
        let planned = self.transaction.changes.iter().find_map(|change| match change {
            Change::Put(Object::Stack(stack)) if stack.id == id => Some(stack.name.as_str()),
            _ => None,
        });
        planned.or_else(|| Some(self.state.stack(id)?.name.as_str()))
    }

    fn refusal(&self) -> Option<String> {
        let next = TaskData::of_service(self.state, self.service.id, self.template);
        let mut dropped = self.current.map_or_else(|| self.left_behind(), written);
        dropped.retain(|(_, old)| {
            !old.is_empty() && !old.is_spare() && self.state.node(old.node).is_some() && !next.uses(old)
        });
        dropped.into_iter().find_map(|(path, old)| {
            let mounts = self.template.container.mounts.iter();
            let above = mounts.filter(|mount| Path::new(path).starts_with(&mount.destination));
            let nearest = above.max_by_key(|mount| Path::new(&mount.destination).components().count())?;
            match self.empty_source(nearest) {
                Some(new) => Some(self.message(path, old, new)),
                None => self.moved_mount_message(path, old, nearest),
            }
        })
    }

    /// Returns the anonymous volumes that a new service would get, were it not for a mount at the same path.
    fn left_behind(&self) -> Vec<(&'a str, &'a Arc<Volume>)> {
        let (settings, mounts) = (&self.service.settings, &self.template.container.mounts);
        let records = self
            .state
            .volumes_owned_by(&self.service.name)
            .filter_map(|volume| {
                let origin = volume.origin.as_ref()?;
                let is_own = origin.storage == Storage::Written
                    && origin.stack == self.stack().unwrap_or_default()
                    && settings.data_scope(&origin.path).is_none();
                let is_covered = mounts
                    .iter()
                    .any(|mount| Path::new(&mount.destination) == Path::new(&origin.path));
                (is_own && is_covered).then_some((origin.path.as_str(), volume))
            });
        records.collect()
    }

    /// Returns the refusal of a mount that moves onto an anonymous volume, as when a wrong target is corrected. Its
    /// source has been in use, but for other files.
    fn moved_mount_message(&self, path: &str, old: &Volume, new: &Mount) -> Option<String> {
        let source = new.written_data().filter(|_| is_anonymous(old))?;
        let mut mounts = self.current?.template.container.mounts.iter();
        mounts.any(|mount| mount.written_data() == Some(source)).then(|| {
            format!(
                "{} keeps {path} in {}, and a mount of {source} would hide those files: stop it, save them with `shoal \
                 volume backup -o FILE {}`, and restore them to {source}; then run {}",
                self.service.name,
                describe_data(&old.name),
                old.name,
                self.discard_command(path, old)
            )
        })
    }

    /// Returns the command that gives up an anonymous volume.
    fn discard_command(&self, path: &str, old: &Volume) -> String {
        let mark = text::shell_quote(&format!("{path}=scratch"));
        match self.current {
            Some(_) => format!("`shoal service update --data-add {mark} {}`", self.service.name),
            None => format!("`shoal volume rm {}`", old.name),
        }
    }

    /// Returns the source of a writable mount, if the nodes are searched for it and have no data there.
    fn empty_source(&self, mount: &'a Mount) -> Option<EmptySource<'a>> {
        let (state, settings) = (self.state, &self.service.settings);
        let planned = self.transaction.changes.iter().filter_map(|change| match change {
            Change::Put(Object::Volume(volume)) => Some(volume),
            _ => None,
        });
        let mut filled = state.volumes().chain(planned).filter(|volume| !volume.is_empty());
        let source = mount.local_volume().or_else(|| mount.host_path());
        let source = source.filter(|source| !mount.read_only && !source.contains("{{"))?;
        if mount.local_volume().is_some() {
            return (!filled.any(|volume| volume.name == source)).then_some(EmptySource::Volume(source));
        }
        let path = mount.data_path()?;
        let is_searched = state.level() >= level::FIFTH
            && settings.mode.is_single()
            && settings.data_scope(&mount.destination).is_none();
        let has_files = filled.any(|volume| {
            volume.owner() == Some(self.stack().unwrap_or(&self.service.name))
                && volume
                    .host_path()
                    .is_some_and(|other| overlap(path, Path::new(other)))
        });
        (is_searched && !has_files).then_some(EmptySource::HostPath(source))
    }

    fn message(&self, path: &str, old: &Volume, new: EmptySource<'_>) -> String {
        let (state, service) = (self.state, &self.service.name);
        let node = text::node_for_command(state, old.node);
        let backup = format!("`shoal volume backup -o FILE {}`", old.name);
        let (place, copy) = match (new, old.host_path()) {
            (EmptySource::Volume(new), None) => (
                format!("volume {new}"),
                format!("with {backup} and `shoal volume restore --node {node} {new} FILE`"),
            ),
            (EmptySource::Volume(new), Some(_)) => (
                format!("volume {new}"),
                format!("into it on node {node}, after `docker volume create {new}`"),
            ),
            (EmptySource::HostPath(new), None) => (
                format!("host path {new}"),
                format!("there on node {node}, from {backup}"),
            ),
            (EmptySource::HostPath(new), Some(_)) => {
                (format!("host path {new}"), format!("there on node {node}"))
            }
        };
        let remove = format!("`shoal service rm {service}`, which deletes no data");
        let give_up = match new {
            _ if is_anonymous(old) => self.discard_command(path, old),
            EmptySource::Volume(new) => {
                let copies = state.volumes_named(&old.name).filter(|volume| !volume.is_spare());
                let nodes = Vec::from_iter(copies.map(|volume| text::node_name(state, volume.node)));
                format!(
                    "`docker volume create {new}` on {}, or {remove}",
                    text::list(&nodes)
                )
            }
            EmptySource::HostPath(_) => remove,
        };
        format!(
            "{service} keeps {path} in {}, and would start without those files on the empty {place}: stop it and copy \
             them {copy}; to start empty, first run {give_up}",
            describe_data(&old.name)
        )
    }
}

/// Returns the paths in the container to which tasks write, each with a record of its data.
fn written(data: TaskData<'_>) -> Vec<(&str, &Arc<Volume>)> {
    let anonymous = data.anonymous_volumes();
    let anonymous = anonymous.filter_map(|volume| Some((volume.origin.as_ref()?.path.as_str(), volume)));
    let named = data.template.container.mounts.iter().flat_map(|mount| {
        let records = mount
            .local_volume()
            .into_iter()
            .flat_map(|name| data.state.volumes_named(name));
        records.map(move |volume| (mount, volume))
    });
    let paths = data.binds().flat_map(|(mount, path)| {
        let records = data
            .host_paths()
            .filter(move |volume| data.is_tied_by(path, volume));
        records.map(move |volume| (mount, volume))
    });
    let writable = named.chain(paths).filter(|(mount, _)| !mount.read_only);
    let writable = writable.map(|(mount, volume)| (mount.destination.as_str(), volume));
    anonymous.chain(writable).collect()
}

fn is_anonymous(volume: &Volume) -> bool {
    volume.origin.is_some() && volume.host_path().is_none()
}

#[derive(Clone, Copy)]
enum EmptySource<'a> {
    Volume(&'a str),
    HostPath(&'a str),
}

//! Refuses an update after which a service would find a new, empty volume or host path in the place of its data.
//!
//! The check reads a whole transaction, because that also has the records of the data that the request has found on the
//! nodes. A service may still drop a mount, mount its data at another path, or roll back.

use std::path::Path;
use std::sync::Arc;

use shoal_proto::level;
use shoal_proto::object::service::{Service, TaskTemplate};
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::object::volume::{Volume, describe_data};
use shoal_proto::spec::container::Mount;

use crate::ops::{ErrorKind, PlanError};
use crate::scheduler::data::{TaskData, overlap};
use crate::state::predicates::host_path_owner;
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

/// A service's change to a new template.
struct ServiceUpdate<'a> {
    transaction: &'a Transaction,
    /// The service after the change.
    service: &'a Service,
    current: TaskData<'a>,
    template: &'a TaskTemplate,
}

impl<'a> ServiceUpdate<'a> {
    fn new(state: &'a State, transaction: &'a Transaction, service: &'a Service) -> Option<Self> {
        let mode = &service.settings.mode;
        if mode.is_job()
            || mode.scale().is_none()
            || service.rollout.as_ref()?.direction != RolloutDirection::Update
        {
            return None;
        }
        let template = transaction.changes.iter().find_map(|change| match change {
            Change::Put(Object::Revision(revision)) if revision.id == service.revision => {
                Some(&revision.template)
            }
            _ => None,
        })?;
        Some(Self {
            transaction,
            service,
            current: TaskData::of_revision(state, state.revision(state.service(service.id)?.revision)?),
            template,
        })
    }

    fn refusal(&self) -> Option<String> {
        let next = TaskData::of_service(self.current.state, self.service.id, self.template);
        let mut dropped = self.written().filter(|(_, old)| !next.uses(old));
        dropped.find_map(|(path, old)| {
            let mounts = self.template.container.mounts.iter();
            let above = mounts.filter(|mount| Path::new(path).starts_with(&mount.destination));
            let nearest = above.max_by_key(|mount| Path::new(&mount.destination).components().count())?;
            let new = self.empty_source(nearest)?;
            Some(self.message(path, old, new))
        })
    }

    /// Returns the paths in the container to which the current tasks write, each with a record of its data.
    fn written(&self) -> impl Iterator<Item = (&'a str, &'a Arc<Volume>)> {
        let (data, state) = (self.current, self.current.state);
        let anonymous = data.anonymous_volumes();
        let anonymous = anonymous.filter_map(|volume| Some((volume.origin.as_ref()?.path.as_str(), volume)));
        let named = data.template.container.mounts.iter().flat_map(move |mount| {
            let records = mount
                .local_volume()
                .into_iter()
                .flat_map(move |name| state.volumes_named(name));
            records.map(move |volume| (mount, volume))
        });
        let paths = data.binds().flat_map(move |(mount, path)| {
            let records = data
                .host_paths()
                .filter(move |volume| data.is_tied_by(path, volume));
            records.map(move |volume| (mount, volume))
        });
        let writable = named.chain(paths).filter(|(mount, _)| !mount.read_only);
        anonymous
            .chain(writable.map(|(mount, volume)| (mount.destination.as_str(), volume)))
            .filter(move |(_, volume)| {
                !volume.is_empty() && !volume.is_spare() && state.node(volume.node).is_some()
            })
    }

    /// Returns the source of a writable mount, if the nodes are searched for it and have no data there.
    fn empty_source(&self, mount: &'a Mount) -> Option<EmptySource<'a>> {
        let (state, settings) = (self.current.state, &self.service.settings);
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
            volume.owner() == Some(host_path_owner(state, self.service))
                && volume
                    .host_path()
                    .is_some_and(|other| overlap(path, Path::new(other)))
        });
        (is_searched && !has_files).then_some(EmptySource::HostPath(source))
    }

    fn message(&self, path: &str, old: &Volume, new: EmptySource<'_>) -> String {
        let (state, service) = (self.current.state, &self.service.name);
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
            _ if old.origin.is_some() && old.host_path().is_none() => {
                let mark = text::shell_quote(&format!("{path}=scratch"));
                format!("`shoal service update --data-add {mark} {service}`")
            }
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

#[derive(Clone, Copy)]
enum EmptySource<'a> {
    Volume(&'a str),
    HostPath(&'a str),
}

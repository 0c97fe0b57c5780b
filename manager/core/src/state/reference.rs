//! References between objects. This module defines when the `Unreferenced` guard holds.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::id::RevisionId;
use shoal_proto::object::service::{Revision, Service};
use shoal_proto::object::stack::StackRevision;
use shoal_proto::object::task::Task;
use shoal_proto::object::update::RolloutState;
use shoal_proto::object::volume::Volume;
use shoal_proto::spec::container::MountKind;

use super::State;
use super::object::ObjectKey;
use super::predicates::host_path_owner;

impl State {
    /// Returns the first object that refers to this one and so prevents its deletion.
    ///
    /// | Object | Referrers |
    /// | --- | --- |
    /// | secret, config, network | a service or non-terminal task with a revision in use that refers to it |
    /// | secret | also a service with a route that it protects, or a backup target |
    /// | backup target | a service that backs up a volume to it |
    /// | revision | a service that uses it or has it as previous revision, any task of it, or a stack's history |
    /// | node, slot | a non-terminal task |
    /// | service | any task |
    /// | stack | any member |
    /// | volume | a non-terminal task of its service that mounts it on its node |
    ///
    /// A service uses its desired revision, its last good revision and both revisions of an unfinished
    /// rollout. Older revisions do not pin secrets, configs or networks, because a rotation could otherwise
    /// never finish.
    pub fn referrer(&self, key: &ObjectKey) -> Option<ObjectKey> {
        match key {
            ObjectKey::Secret(_) | ObjectKey::Config(_) | ObjectKey::Network(_) => self
                .indexes
                .uses
                .get(key)
                .find_map(|revision| self.revision_in_use(*revision))
                .or_else(|| self.route_referrer(key))
                .or_else(|| {
                    Some(ObjectKey::BackupTarget(
                        self.backup_target_using(key)?.name.clone(),
                    ))
                }),
            ObjectKey::BackupTarget(name) => self
                .volume_backups()
                .find(|(_, backup)| backup.target == *name)
                .map(|(service, _)| ObjectKey::Service(service.id)),
            ObjectKey::Revision(id) => self.revision_referrer(*id),
            ObjectKey::Node(id) => first_non_terminal(self.tasks_on_node(*id)),
            ObjectKey::Service(id) => self
                .tasks_of_service(*id)
                .next()
                .map(|task| ObjectKey::Task(task.id)),
            ObjectKey::Slot(service, slot) => first_non_terminal(self.tasks_of_slot(*service, *slot)),
            ObjectKey::Stack(id) => self.stack_members(*id).next().cloned(),
            ObjectKey::Volume(id) => self.volume(*id).and_then(|volume| self.volume_user(volume)),
            ObjectKey::Task(_)
            | ObjectKey::Cluster
            | ObjectKey::Registry(_)
            | ObjectKey::Operator(_)
            | ObjectKey::Ingress
            | ObjectKey::Certificate(_)
            | ObjectKey::BackupSeries(_)
            | ObjectKey::Notifier(_)
            | ObjectKey::Outbox => None,
        }
    }

    /// Returns the first secret or config that has a version with this content.
    pub fn blob_holder(&self, digest: &Digest) -> Option<&ObjectKey> {
        self.indexes.blob_holders.get(digest).next()
    }

    /// Returns a service or non-terminal task that still needs this revision in order to run.
    pub fn revision_in_use(&self, id: RevisionId) -> Option<ObjectKey> {
        let revision: &Revision = self.revision(id)?;
        let service = self
            .service(revision.service)
            .filter(|service| service_uses(service, id));
        match service {
            Some(service) => Some(ObjectKey::Service(service.id)),
            None => first_non_terminal(self.tasks_of_revision(id)),
        }
    }

    /// Returns the revisions of deleted services that `dropped` refers to and `kept` does not. The caller
    /// must delete them, because no other cleanup does.
    pub fn orphaned_revisions(
        &self,
        dropped: &[StackRevision],
        kept: &[StackRevision],
    ) -> Vec<Arc<Revision>> {
        let referenced = |deployments: &[StackRevision]| -> BTreeSet<RevisionId> {
            let ids = deployments
                .iter()
                .flat_map(|deployment| deployment.services.values());
            ids.copied().collect()
        };
        let kept = referenced(kept);
        let unreferenced = referenced(dropped).into_iter().filter(|id| !kept.contains(id));
        let found = unreferenced.filter_map(|id| self.revision(id));
        found
            .filter(|revision| self.service(revision.service).is_none())
            .cloned()
            .collect()
    }

    fn route_referrer(&self, key: &ObjectKey) -> Option<ObjectKey> {
        let ObjectKey::Secret(id) = key else {
            return None;
        };
        let name = &self.secret(*id)?.name;
        let (service, _) = self.routes().find(|(_, route)| route.is_protected_by(name))?;
        Some(ObjectKey::Service(service.id))
    }

    fn revision_referrer(&self, id: RevisionId) -> Option<ObjectKey> {
        let service = self
            .revision(id)
            .and_then(|revision| self.service(revision.service));
        match service.filter(|service| service_uses(service, id) || service.previous_revision == Some(id)) {
            Some(service) => Some(ObjectKey::Service(service.id)),
            None => self
                .tasks_of_revision(id)
                .next()
                .map(|task| ObjectKey::Task(task.id))
                .or_else(|| self.stack_retaining(id).map(ObjectKey::Stack)),
        }
    }

    fn volume_user(&self, volume: &Volume) -> Option<ObjectKey> {
        if volume.origin.is_some() {
            let is_user = |task: &&Arc<Task>| {
                let service = self.service(task.plan.service);
                let owner = service.map(|service| match volume.host_path() {
                    Some(_) => host_path_owner(self, service),
                    None => &service.name,
                });
                let source = Path::new(volume.host_path().unwrap_or(&volume.name));
                owner == volume.owner()
                    && (task.status.mounts.iter()).any(|mount| Path::new(&mount.source) == source)
            };
            return first_non_terminal(self.tasks_on_node(volume.node).filter(is_user));
        }
        let mounts_volume = |task: &&Arc<Task>| {
            task.plan.node == Some(volume.node)
                && self.template_of(task).is_some_and(|template| {
                    template.container.mounts.iter().any(
                        |mount| matches!(&mount.kind, MountKind::Volume { name, .. } if *name == volume.name),
                    )
                })
        };
        first_non_terminal(self.tasks_of_service(volume.service).filter(mounts_volume))
    }
}

/// Returns whether the revision is the service's desired or last good one, or part of its unfinished rollout or
/// its release's check. Always false for a removed service.
fn service_uses(service: &Service, id: RevisionId) -> bool {
    let unfinished = service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.state != RolloutState::Completed);
    service.removed_at.is_none()
        && (service.revision == id
            || service.task_revision() == id
            || service.good_revision == Some(id)
            || service
                .release
                .as_ref()
                .and_then(|release| release.check_revision)
                == Some(id)
            || unfinished.is_some_and(|rollout| rollout.from == id || rollout.to == id))
}

fn first_non_terminal<'a>(mut tasks: impl Iterator<Item = &'a Arc<Task>>) -> Option<ObjectKey> {
    tasks
        .find(|task| !task.status.state.is_terminal())
        .map(|task| ObjectKey::Task(task.id))
}

#[cfg(test)]
mod tests;

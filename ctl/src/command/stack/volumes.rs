//! Volume handling for `stack rm`. Volumes are kept and listed by default, and deleted with `--volumes` after
//! confirmation.

use shoal_client::api::volume::{VolumeRow, VolumeSizes};
use shoal_client::api::{ClusterClient, NotFound};
use shoal_client::exit::{Exit, ExitError};
use shoal_proto::object::stack::NAMESPACE_LABEL;
use shoal_proto::spec::container::MountKind;

use crate::command::volume::copies::{describe, removal_commands, removal_consequence};
use crate::command::volume::warn_unresponsive_nodes;
use crate::command::warn;

/// The volumes of stacks that are about to be removed.
#[derive(Debug, Default)]
pub(super) struct StackVolumes {
    /// The names of the stacks.
    stacks: Vec<String>,
    /// The volumes that the stacks created, and their host paths. Only these may be removed.
    owned: Vec<VolumeRow>,
    /// Volumes that always stay: `external` ones, those that Swarm or Compose left, and those of relative paths, whose
    /// directories Compose keeps too.
    external: Vec<VolumeRow>,
}

impl StackVolumes {
    /// Finds the stacks' volumes. Must run before the stacks are removed, because ownership cannot be
    /// determined afterwards.
    pub(super) async fn find(
        cluster: &mut ClusterClient,
        stacks: &[String],
        services: &[String],
    ) -> anyhow::Result<Self> {
        let found = cluster.volumes(Vec::new(), VolumeSizes::Skip).await?;
        warn_unresponsive_nodes(&found);
        Ok(Self::classify(found.rows, stacks, services))
    }

    /// Lists the volumes again once the tasks have ended. An untouched anonymous volume has gone with its task, and one
    /// to which a task wrote as it stopped has got a record.
    pub(super) async fn refresh(&mut self, cluster: &mut ClusterClient) -> anyhow::Result<()> {
        let is_same = |a: &VolumeRow, b: &VolumeRow| a.name == b.name && a.node_id == b.node_id;
        let mut found = cluster.volumes(Vec::new(), VolumeSizes::Skip).await?;
        self.owned.retain(|old| {
            found.rows.iter().any(|row| is_same(old, row))
                || found.unresponsive.iter().any(|(node, _)| *node == old.node)
        });
        found
            .rows
            .retain(|row| row.origin().is_some() && !self.external.iter().any(|old| is_same(old, row)));
        for row in found.rows {
            if self.stacks.contains(&row.stack) {
                self.owned.retain(|old| !is_same(old, &row));
                self.owned.push(row);
            }
        }
        Ok(())
    }

    /// Splits `rows` into the volumes that one of `stacks` (names) created, and the other volumes whose data
    /// belongs to one of `services` (ids) or that are named after one of `stacks`. Drops the rest.
    fn classify(rows: Vec<VolumeRow>, stacks: &[String], services: &[String]) -> Self {
        let mut volumes = Self {
            stacks: stacks.to_vec(),
            ..Self::default()
        };
        for row in rows {
            let record = row.record.as_ref();
            let used = record.is_some_and(|volume| services.contains(&volume.service.to_string()));
            let name = row.origin().map_or(&row.name, |origin| &origin.service);
            let is_named_after = |stack: &String| name.starts_with(&format!("{stack}_"));
            let is_adopted = row.stack.is_empty() && stacks.iter().any(is_named_after);
            if stacks.contains(&row.stack) && super::data::replaces_local_path(&row) {
                volumes.external.push(row);
            } else if stacks.contains(&row.stack) {
                volumes.owned.push(row);
            } else if used || is_adopted {
                volumes.external.push(row);
            }
        }
        volumes
    }

    /// Exempts the volumes in `spared` from deletion, and those that a service mounts as external or from another stack.
    pub(super) async fn spare_shared(
        &mut self,
        cluster: &mut ClusterClient,
        mut spared: Vec<String>,
    ) -> anyhow::Result<()> {
        if self.owned.is_empty() {
            return Ok(());
        }
        for row in cluster.services(Vec::new()).await? {
            let detail = match cluster.service(&row.service.id.to_string()).await {
                Err(error) if error.is::<NotFound>() => continue,
                detail => detail?,
            };
            let is_removed = self.stacks.contains(&row.stack);
            for mount in &detail.revision.template.container.mounts {
                if let MountKind::Volume { name, labels, .. } = &mount.kind
                    && !(is_removed && labels.contains_key(NAMESPACE_LABEL))
                {
                    spared.push(name.clone());
                }
            }
        }
        self.external
            .extend(self.owned.extract_if(.., |row| spared.contains(&row.name)));
        Ok(())
    }

    /// Keeps only the volumes of these stacks and services, which are the ones that were removed.
    pub(super) fn keep_only(&mut self, stacks: &[String], services: &[String]) {
        self.stacks = stacks.to_vec();
        self.owned.retain(|row| stacks.contains(&row.stack));
        let others = Self::classify(std::mem::take(&mut self.external), stacks, services);
        // A spared volume was created by its stack, and stays spared.
        self.external = [others.external, others.owned].concat();
    }

    /// Returns the confirmation prompt that lists the volumes to delete, or `None` if there are none.
    pub(super) fn deletion_prompt(&self) -> Option<String> {
        (!self.owned.is_empty()).then(|| removal_consequence(&self.owned, false))
    }

    /// Prints the volumes that are kept, with their nodes: the external ones, and the stacks' own unless
    /// `deletes_owned` is set. The files of a host path always stay.
    pub(super) fn print_kept(&self, deletes_owned: bool) {
        // A generated name without a record belongs to a volume that goes with its task.
        let stays = |row: &&VolumeRow| match deletes_owned {
            true => row.host_path().is_some(),
            false => row.record.is_some() || !row.has_generated_name(),
        };
        let kept = self.owned.iter().filter(stays).chain(&self.external);
        let (paths, volumes): (Vec<_>, Vec<_>) = kept.partition(|row| row.host_path().is_some());
        if !volumes.is_empty() {
            let (names, commands) = (describe(&volumes), removal_commands(&volumes));
            anstream::eprintln!("volumes kept with their data: {names}\nto delete them, run:{commands}");
        }
        if !paths.is_empty() {
            anstream::eprintln!("host paths kept with their files: {}", describe(&paths));
        }
    }

    /// Removes the volumes that the stacks created, continuing after failures.
    pub(super) async fn remove(&self, cluster: &mut ClusterClient) -> anyhow::Result<()> {
        let mut failed = Vec::new();
        for row in &self.owned {
            match cluster.remove_volume(&row.name, &row.node_id).await {
                Ok(done) => warn(&done.warnings),
                // An anonymous volume without a record may have just gone with its task.
                Err(error) if row.record.is_none() && row.node_responded && error.is::<NotFound>() => {}
                Err(error) => failed.push(format!("{error:#}")),
            }
        }
        if failed.is_empty() {
            return Ok(());
        }
        Err(ExitError::with(
            Exit::RolloutFailed,
            format!("failed to remove some volumes: {}", failed.join("; ")),
        ))
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{NodeId, ServiceId, VolumeId};
    use shoal_proto::object::volume::Volume;
    use shoal_proto::time::Timestamp;

    use super::{StackVolumes, VolumeRow};

    /// Returns a volume on `h1` that `stack` created (empty for none). `service` is the timestamp in the id
    /// of the service that uses it.
    fn row(name: &str, stack: &str, service: u64) -> VolumeRow {
        let at = Timestamp::from_ms(service);
        VolumeRow {
            name: name.to_owned(),
            node: "h1".to_owned(),
            stack: stack.to_owned(),
            record: Some(Volume::new(
                VolumeId::new(at, 1),
                name,
                NodeId::new(at, 1),
                ServiceId::new(at, 1),
            )),
            ..VolumeRow::default()
        }
    }

    #[test]
    fn deletes_only_volumes_that_the_stack_created() {
        // Stack `shop` has service 1. That service also uses the external volume `shared`. The stack adopted
        // `shop_old`, which belongs to no service.
        let rows = vec![
            row("shop_data", "shop", 1),
            row("shared", "", 1),
            row("shop_old", "", 0),
            row("blog_data", "blog", 2),
        ];
        let service = ServiceId::new(Timestamp::from_ms(1), 1).to_string();
        let found = StackVolumes::classify(rows, &["shop".to_owned()], &[service]);
        assert_eq!((found.owned.len(), found.external.len()), (1, 2));
        assert!(
            found
                .deletion_prompt()
                .unwrap()
                .ends_with(": volume shop_data on node h1")
        );
        assert_eq!(found.external[0].name, "shared");
        assert_eq!(StackVolumes::default().deletion_prompt(), None);
    }
}

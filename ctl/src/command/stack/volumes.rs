//! Volume handling for `stack rm`. Volumes are kept and listed by default, and deleted with `--volumes` after
//! confirmation.

use shoal_client::api::volume::{VolumeRow, VolumeSizes};
use shoal_client::api::{ClusterClient, NotFound};
use shoal_client::exit::{Exit, ExitError};
use shoal_proto::object::stack::NAMESPACE_LABEL;
use shoal_proto::spec::container::MountKind;

use crate::command::volume::warn_unresponsive_nodes;
use crate::command::warn;

/// The volumes of stacks that are about to be removed.
#[derive(Debug, Default)]
pub(super) struct StackVolumes {
    /// The names of the stacks.
    stacks: Vec<String>,
    /// Volumes that the stacks created. Only these may be deleted.
    owned: Vec<VolumeRow>,
    /// Volumes that the stacks use but did not create: `external` ones, and those that Swarm or Compose left.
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
            let is_named_after = |stack: &String| row.name.starts_with(&format!("{stack}_"));
            let is_adopted = row.stack.is_empty() && stacks.iter().any(is_named_after);
            if stacks.contains(&row.stack) {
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
        self.owned.retain(|row| stacks.contains(&row.stack));
        let others = Self::classify(std::mem::take(&mut self.external), stacks, services);
        // A spared volume was created by its stack, and stays spared.
        self.external = [others.external, others.owned].concat();
    }

    /// Returns the confirmation prompt that lists the volumes to delete, or `None` if there are none.
    pub(super) fn deletion_prompt(&self) -> Option<String> {
        let names = describe(self.owned.iter());
        (!names.is_empty()).then(|| format!("the data in these volumes will be permanently deleted: {names}"))
    }

    /// Prints the volumes that are kept, with their nodes: the external ones, and the stacks' own unless
    /// `deletes_owned` is set.
    pub(super) fn print_kept(&self, deletes_owned: bool) {
        let owned = self.owned.iter().filter(|_| !deletes_owned);
        let (anonymous, named): (Vec<_>, Vec<_>) = owned.partition(|row| row.is_anonymous());
        if !anonymous.is_empty() {
            let names = describe(anonymous.into_iter());
            warn(&[format!("anonymous volumes are deleted with their tasks: {names}")]);
        }
        let names = describe(named.into_iter().chain(&self.external));
        if !names.is_empty() {
            anstream::eprintln!("volumes kept with their data: {names} (remove with `shoal volume rm`)");
        }
    }

    /// Removes the volumes that the stacks created, continuing after failures.
    pub(super) async fn remove(&self, cluster: &mut ClusterClient) -> anyhow::Result<()> {
        let mut failed = Vec::new();
        for row in &self.owned {
            match cluster.remove_volume(&row.name, &row.node_id).await {
                Ok(done) => warn(&done.warnings),
                Err(error) if row.is_anonymous() && error.is::<NotFound>() => {}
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

fn describe<'a>(rows: impl Iterator<Item = &'a VolumeRow>) -> String {
    let names = rows.map(|row| format!("volume {} on node {}", row.name, row.node));
    names.collect::<Vec<_>>().join(", ")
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

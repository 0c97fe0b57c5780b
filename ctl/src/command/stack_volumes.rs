//! Volume handling for `stack rm`. Volumes are kept and listed by default, and deleted with `--volumes` after
//! confirmation.

use super::volume::tell_silent;
use super::warn;
use crate::client::Cluster;
use crate::client::volume::{Sizes, VolumeRow};
use crate::exit::{Ends, Exit};

/// The volumes of stacks that are about to be removed.
#[derive(Debug, Default)]
pub(super) struct StackVolumes {
    /// Volumes that the stacks created. Only these may be deleted.
    own: Vec<VolumeRow>,
    /// Volumes that the stacks use but did not create (`external` in the Compose file).
    others: Vec<VolumeRow>,
}

impl StackVolumes {
    /// Finds the stacks' volumes. Must run before the stacks are removed, because ownership cannot be
    /// determined afterwards.
    pub(super) async fn find(
        cluster: &mut Cluster,
        stacks: &[String],
        services: &[String],
    ) -> anyhow::Result<Self> {
        let found = cluster.volumes(Vec::new(), Sizes::Leave).await?;
        tell_silent(&found);
        Ok(Self::of(found.rows, stacks, services))
    }

    fn of(rows: Vec<VolumeRow>, stacks: &[String], services: &[String]) -> Self {
        let mut all = Self::default();
        for row in rows {
            let known = row.known.as_ref();
            let used = known.is_some_and(|volume| services.contains(&volume.service.to_string()));
            if stacks.contains(&row.stack) {
                all.own.push(row);
            } else if used {
                all.others.push(row);
            }
        }
        all
    }

    /// Returns the confirmation prompt that lists the volumes to delete, or `None` if there are none.
    pub(super) fn will(&self) -> Option<String> {
        let names = named(&self.own);
        (!names.is_empty()).then(|| {
            format!(
                "the data of these volumes will be gone for good: {}",
                names.join(", ")
            )
        })
    }

    /// Prints the volumes that are kept, which are all except `going`, with their nodes.
    pub(super) fn tell_kept(&self, going: &[VolumeRow]) {
        let stays = |row: &&VolumeRow| {
            !going
                .iter()
                .any(|gone| (&gone.name, &gone.node_id) == (&row.name, &row.node_id))
        };
        let kept: Vec<VolumeRow> = self
            .own
            .iter()
            .chain(&self.others)
            .filter(stays)
            .cloned()
            .collect();
        if !kept.is_empty() {
            let names = named(&kept).join(", ");
            anstream::eprintln!("kept with its data: {names} (`shoal volume rm` removes it)");
        }
    }

    /// Returns the volumes that the stacks created.
    pub(super) fn own(&self) -> &[VolumeRow] {
        &self.own
    }

    /// Removes the volumes that the stacks created, continuing after failures.
    pub(super) async fn remove(&self, cluster: &mut Cluster) -> anyhow::Result<()> {
        let mut failed = Vec::new();
        for row in &self.own {
            match cluster.remove_volume(&row.name, &row.node_id).await {
                Ok(done) => warn(&done.warnings),
                Err(error) => failed.push(format!("{error:#}")),
            }
        }
        if failed.is_empty() {
            return Ok(());
        }
        Err(Ends::with(
            Exit::Failed,
            format!("data is left: {}", failed.join("; ")),
        ))
    }
}

fn named(rows: &[VolumeRow]) -> Vec<String> {
    let name = |row: &VolumeRow| format!("volume {} on node {}", row.name, row.node);
    rows.iter().map(name).collect()
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{NodeId, ServiceId, VolumeId};
    use shoal_proto::time::Timestamp;
    use shoal_proto::volume::Volume;

    use super::{StackVolumes, VolumeRow};

    fn row(name: &str, stack: &str, service: u64) -> VolumeRow {
        let at = Timestamp::from_ms(service);
        VolumeRow {
            name: name.to_owned(),
            node: "h1".to_owned(),
            stack: stack.to_owned(),
            known: Some(Volume::new(
                VolumeId::new(at, 1),
                name,
                NodeId::new(at, 1),
                ServiceId::new(at, 1),
            )),
            ..VolumeRow::default()
        }
    }

    #[test]
    fn only_what_a_stack_made_goes_with_it() {
        let rows = vec![
            row("shop_data", "shop", 1),
            row("shared", "", 1),
            row("blog_data", "blog", 2),
        ];
        let service = ServiceId::new(Timestamp::from_ms(1), 1).to_string();
        let found = StackVolumes::of(rows, &["shop".to_owned()], &[service]);
        assert_eq!((found.own.len(), found.others.len()), (1, 1));
        assert!(found.will().unwrap().ends_with(": volume shop_data on node h1"));
        assert_eq!(found.others[0].name, "shared");
        assert_eq!(StackVolumes::default().will(), None);
    }
}

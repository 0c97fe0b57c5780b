//! `shoal service restart`.

use std::collections::BTreeMap;

use shoal_client::api::{ClusterClient, ConflictRetry, ServiceDetail};
use shoal_client::exit::Exit;
use shoal_client::restart;
use shoal_client::session::Session;
use shoal_terminal::wait::{self, Goal, WaitArgs};

use super::update::warn_about_interruption;
use crate::command::warn;

/// Replaces the tasks of each service, as `service update --force` does. Changes none unless all can be restarted.
pub(crate) async fn run(session: &Session, names: &[String], wait: WaitArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let mut details = BTreeMap::new();
    for name in names {
        let detail = read_restartable(&mut cluster, name).await?;
        details.insert(detail.row.service.id.to_string(), detail);
    }

    for (id, detail) in &mut details {
        let mut retry = ConflictRetry::new(format!("service {}", detail.row.service.name));
        let updated = loop {
            let spec = detail.forced_spec();
            let written = cluster.update_service(detail, &spec, None).await;
            if let Some(updated) = retry.check(written).await? {
                break updated;
            }
            *detail = read_restartable(&mut cluster, id).await?;
        };
        warn(&updated.warnings);
        wait.print_accepted(&format!("{}\n", detail.row.service.name));
        warn_about_interruption(&mut cluster, &detail.row).await;
    }
    wait::services(&mut cluster, details.into_keys().collect(), Goal::Converged, wait).await
}

async fn read_restartable(cluster: &mut ClusterClient, name_or_id: &str) -> anyhow::Result<ServiceDetail> {
    let detail = cluster.service(name_or_id).await?;
    restart::check_has_tasks(&detail.row.stack, &detail.row.service)?;
    restart::check_not_paused(&detail.row.service)?;
    Ok(detail)
}

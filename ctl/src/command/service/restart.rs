//! `shoal service restart`.

use std::collections::BTreeMap;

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
        let detail = cluster.service(name).await?;
        restart::check_has_tasks(&detail.row.stack, &detail.row.service)?;
        restart::check_not_paused(&detail.row.service)?;
        details.insert(detail.row.service.id.to_string(), detail);
    }

    for (id, detail) in &details {
        let (service, spec) = (&detail.row.service, detail.forced_spec());
        let updated = cluster
            .update_service(id, service.meta.version, &spec, None)
            .await?;
        warn(&updated.warnings);
        wait.print_accepted(&format!("{}\n", service.name));
        warn_about_interruption(&mut cluster, &detail.row).await;
    }
    wait::services(&mut cluster, details.into_keys().collect(), Goal::Converged, wait).await
}

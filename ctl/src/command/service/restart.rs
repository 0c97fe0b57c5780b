//! `shoal service restart`, and the checks that it shares with `shoal restart`.

use std::collections::BTreeMap;

use anyhow::ensure;
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_proto::object::service::Service;
use shoal_proto::object::update::RolloutState;
use shoal_terminal::wait::{self, Goal, WaitArgs};

use super::update::warn_about_interruption;
use crate::command::warn;

/// Replaces the tasks of each service, as `service update --force` does. Changes none unless all can be restarted.
pub(crate) async fn run(session: &Session, names: &[String], wait: WaitArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let mut details = BTreeMap::new();
    for name in names {
        let detail = cluster.service(name).await?;
        ensure_not_stopped(&detail.row.stack, &detail.row.service)?;
        ensure_has_tasks(&detail.row.service)?;
        details.insert(detail.row.service.id.to_string(), detail);
    }
    let services = Vec::from_iter(details.values().map(|detail| &detail.row.service));
    ensure_only_restarts(&services)?;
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

/// Fails if `stack stop` has stopped the service.
pub(crate) fn ensure_not_stopped(stack: &str, service: &Service) -> anyhow::Result<()> {
    let name = &service.name;
    ensure!(
        service.stopped_replicas.is_none(),
        "{name} is stopped: start it with `shoal stack start {stack} {name}`"
    );
    Ok(())
}

/// Fails if a restart would replace no task of the service.
pub(crate) fn ensure_has_tasks(Service { name, settings, .. }: &Service) -> anyhow::Result<()> {
    ensure!(
        settings.schedule.is_none(),
        "{name} is a scheduled job: start a run with `shoal job run {name}`"
    );
    ensure!(
        settings.mode.scale() != Some(0),
        "{name} has no replicas: start one with `shoal service scale {name}=1`"
    );
    Ok(())
}

/// Fails if new tasks would differ from restarted containers, because they would finish a paused update.
pub(crate) fn ensure_only_restarts(services: &[&Service]) -> anyhow::Result<()> {
    for service in services {
        let name = &service.name;
        let is_paused =
            (service.rollout.as_ref()).is_some_and(|rollout| rollout.state == RolloutState::Paused);
        // The managers refuse a restart during a release, with the remedy for that.
        ensure!(
            !is_paused || service.release.is_some(),
            "{name} has a paused update, which a restart would continue: see `shoal why {name}`"
        );
    }
    Ok(())
}

//! Checks the routes, certificates, schedules, notifiers and bucket in the `host.tar.gz` of each release from level 3 on.
//! `sample/run` created them from `sample/site.yaml`, and from level 4 on also from `sample/portal.yaml`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufReader, Read as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use flate2::read::MultiGzDecoder;
use shoal_compat::manager_dir;
use shoal_core::state::State;
use shoal_manager::raft::RaftConfig;
use shoal_proto::backup::BackupVerifier;
use shoal_proto::ingress::IngressUpdate;
use shoal_proto::object::job::JobRunState;
use shoal_proto::{cluster_backup, level};
use shoal_remote::layout::{BackupKind, BackupName};

use crate::host::{unpack, untar};
use crate::{RELEASES, Release, assert_same_bytes};

fn releases() -> impl Iterator<Item = &'static Release> {
    RELEASES.iter().filter(|release| release.level >= 3)
}

async fn open_manager(host: &Path) -> Result<Arc<State>> {
    manager_dir::open(RaftConfig::new(host.join("plain/manager"))).await
}

fn assert_has_the_site(state: &State, host: &Path) -> Result<()> {
    let site = state.service_named("site_web").context("no site")?;
    let routes = &site.settings.routes;
    assert_eq!(
        routes.iter().map(|route| route.port).collect::<Vec<_>>(),
        [8000; 4]
    );
    assert!(
        routes
            .iter()
            .any(|route| route.basic_auth.is_some() && route.allow == ["192.0.2.0/24"])
    );

    let issued = |host| {
        state
            .served_certificate(host)
            .and_then(|served| served.issued.as_ref())
            .context(host)
    };
    assert!(issued("www.acme.test")?.issuer.contains("Pebble"));
    assert_eq!(
        issued("www.own.test")?.pem.chain,
        fs::read_to_string(host.join("own.pem"))?
    );
    let account = state.ingress().and_then(|ingress| ingress.account.as_ref());
    assert!(account.context("no ACME account")?.url.is_some());

    let job = state.service_named("site_report").context("no job")?;
    let schedule = &job.settings.schedule.as_ref().context("no schedule")?.schedule;
    assert_eq!(schedule.to_string(), "30 2 1 7 * (Europe/Berlin)");
    let runs = job.runs.as_ref().context("no runs")?;
    assert!(runs.is_suspended && runs.history[0].state == JobRunState::Complete);

    assert_eq!(state.notifiers().count(), 5);
    assert!(
        state
            .notifiers()
            .all(|notifier| notifier.spec.kind.to_string() == notifier.name)
    );
    assert!(
        state
            .notifier("json")
            .context("no notifier")?
            .signing_secret
            .is_some()
    );
    let target = state.backup_target("offsite").context("no target")?;
    assert!(state.backup_credentials(target).is_some());
    assert_eq!(site.settings.backups.len(), 3);
    if state.level() >= level::FOURTH {
        assert_has_the_portal(state)?;
        assert_has_the_displacement(state)?;
    }
    Ok(())
}

fn assert_has_the_portal(state: &State) -> Result<()> {
    assert_eq!(state.cluster_spec().rebalance_after_ms, 600_000);
    assert!(state.cluster_spec().spare_images);
    let proxy = &state.ingress().context("no ingress")?.settings.proxy;
    assert_eq!(proxy.proxy_protocol, ["198.51.100.0/24"]);
    assert!(proxy.manual_firewall && proxy.default_certificate.is_some());
    let node = state
        .nodes()
        .next()
        .and_then(|node| node.status.description.as_ref());
    assert!(!node.context("no node")?.ipv4.is_empty());

    let web = state.service_named("portal_web").context("no portal")?;
    assert!(web.settings.stays_in_place && !web.earlier_ports.is_empty());
    assert!(web.registry_credentials.iter().any(|own| own.kept_for.is_some()));
    let template = &state.revision(web.revision).context("no revision")?.template;
    assert_eq!(template.container.secrets[0].variable.as_deref(), Some("TOKEN"));
    let routes = &web.settings.routes;
    assert!(routes.iter().any(|route| route.redirect_from == ["old.own.test"]));
    let app = routes
        .iter()
        .find(|route| route.sticky)
        .context("no sticky route")?;
    assert_eq!((app.strip_prefix, app.timeout_ms), (true, Some(1_200_000)));
    assert_eq!((app.request_headers.len(), app.response_headers.len()), (1, 2));

    assert!(
        state
            .volumes_named("portal_notes")
            .any(|volume| volume.copy.is_some())
    );
    let target = state.backup_target("offsite").context("no target")?;
    assert_eq!(target.spec.min_age_ms, 30 * 86_400_000);
    let mut series = state.all_backup_series();
    let notes = series
        .find(|series| series.subject.volume() == Some("portal_notes"))
        .context("no series")?;
    assert_eq!(notes.protected.as_ref().context("no protection")?.count, 1);
    assert_eq!(
        notes.last_success.as_ref().context("no backup")?.warnings.len(),
        1
    );
    Ok(())
}

fn assert_has_the_displacement(state: &State) -> Result<()> {
    let urgent = &state.service_named("urgent").context("no service")?.settings;
    assert_eq!((urgent.priority, &*urgent.apart_from[0].service), (10, "batch"));
    assert!(state.tasks().any(|task| task.plan.displaced_reason().is_some()));
    Ok(())
}

#[tokio::test]
async fn released_manager_keeps_the_site_and_its_undelivered_notification() -> Result<()> {
    for release in releases() {
        let host = unpack(release)?;
        let state = open_manager(host.path()).await?;
        assert_has_the_site(&state, host.path())?;
        assert!(
            state
                .all_backup_series()
                .any(|series| series.last_failure.is_some())
        );
        assert!(!state.outbox().context("no outbox")?.queue.is_empty());
    }
    Ok(())
}

/// An upgraded agent configures the proxy from this file until it reaches a manager.
#[test]
fn reads_the_proxy_keys_of_a_released_agent() -> Result<()> {
    for release in releases() {
        let file = fs::read(unpack(release)?.path().join("ingress.json"))?;
        let update: IngressUpdate = serde_json::from_slice(&file)?;
        assert!(update.settings.context("no settings")?.access_log);
        assert_eq!((update.certificates.len(), update.password_files.len()), (2, 1));
    }
    Ok(())
}

#[tokio::test]
async fn reads_each_backup_in_a_released_bucket_to_its_end() -> Result<()> {
    for release in releases() {
        let host = unpack(release)?;
        let mut volumes = BTreeSet::new();
        for series in open_manager(host.path()).await?.all_backup_series() {
            let key = &series.last_success.as_ref().context("no backup")?.key;
            let name = BackupName::parse("prod", key).with_context(|| format!("{key} is not listed"))?;
            let object = BufReader::new(File::open(host.path().join("bucket").join(key))?);
            let mut plaintext = Vec::new();
            cluster_backup::decrypt_with_identity(object, &host.path().join("backup.key"))?
                .read_to_end(&mut plaintext)?;
            assert_content(&name, &plaintext, host.path())?;
            volumes.insert(name.volume);
        }
        assert_eq!(volumes.remove("portal_notes"), release.level >= level::FOURTH);
        assert_eq!(
            Vec::from_iter(volumes),
            ["", "site_dumped", "site_live", "site_stopped"]
        );
    }
    Ok(())
}

fn assert_content(name: &BackupName, plaintext: &[u8], host: &Path) -> Result<()> {
    let row = format!("{}-row\n", name.volume.rsplit('_').next().unwrap_or_default());
    match name.kind {
        BackupKind::Cluster => {
            let mut snapshot = Vec::new();
            cluster_backup::read_plaintext(plaintext, &mut snapshot)?;
            let state = State::from_snapshot(&snapshot)?;
            assert_same_bytes("the backup's state", &state.to_snapshot()?, &snapshot);
            assert_has_the_site(&state, host)?;
        }
        BackupKind::Files => {
            let mut verifier = BackupVerifier::default();
            verifier.update(plaintext);
            verifier.finish()?;
            let archive = host.join("files.tar.gz");
            fs::write(&archive, plaintext)?;
            assert_eq!(
                untar(&["--to-stdout", "--wildcards", "*rows"], &archive)?,
                row.as_bytes()
            );
        }
        BackupKind::Output => assert_eq!(std::io::read_to_string(MultiGzDecoder::new(plaintext))?, row),
    }
    Ok(())
}

//! Checks that this build can open the files that each release wrote on a real host.
//!
//! A release's `host.tar.gz` comes from the one-host cluster of `tests/compat/sample`. It holds the data directory as
//! `plain/`, the same with autolock on as `locked/`, a CLI context and a volume backup. Each of the two directories
//! has an `expected-state`: the snapshot that the release computed from it. From level 2 on, it also holds a cluster
//! backup, and the directory of a manager that was killed just after a write, as `killed/`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Parser as _;
use shoal_agent::task::store::StateStore;
use shoal_compat::manager_dir;
use shoal_core::state::State;
use shoal_identity::{IdentityDir, Role, dial_local};
use shoal_manager::daemon;
use shoal_manager::daemon::autolock;
use shoal_manager::daemon::config::{self, Cli};
use shoal_manager::raft::RaftConfig;
use shoal_proto::cluster_backup::{self, KeyFiles};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::task::TaskState;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::{backup, wire};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::{RELEASES, Release, assert_same_bytes};

pub(crate) fn untar(arguments: &[&str], archive: &Path) -> Result<Vec<u8>> {
    let output = Command::new("tar")
        .arg("-xzf")
        .arg(archive)
        .args(arguments)
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(output.stdout)
}

pub(crate) fn unpack(release: &Release) -> Result<TempDir> {
    let host = tempfile::tempdir()?;
    untar(
        &["-C", host.path().to_str().context("not UTF-8")?],
        &release.path("host.tar.gz"),
    )?;
    Ok(host)
}

#[tokio::test]
async fn opens_a_released_manager_directory() -> Result<()> {
    for release in &RELEASES {
        let host = unpack(release)?;
        let data = host.path().join("plain");
        let state = manager_dir::open(RaftConfig::new(data.join("manager"))).await?;
        assert_same_bytes(
            "the state",
            &state.to_snapshot()?,
            &fs::read(data.join("expected-state"))?,
        );
        assert_eq!(state.services().count(), release.sample_size.0);
        let identity = IdentityDir::new(data.join("identity"));
        for role in [Role::Manager, Role::Worker] {
            let credentials = identity.credentials(role)?.context("no credentials")?;
            assert_eq!(
                Some(credentials.cluster()),
                state.cluster().map(|cluster| cluster.id)
            );
        }
    }
    Ok(())
}

#[tokio::test]
async fn opens_a_released_autolocked_directory_only_with_its_key() -> Result<()> {
    for release in &RELEASES {
        let host = unpack(release)?;
        let data = host.path().join("locked");
        let mut config = RaftConfig::new(data.join("manager"));
        assert!(manager_dir::open(config.clone()).await.is_err());
        let key = fs::read_to_string(data.join("unlock-key"))?.trim().parse()?;
        let keys = autolock::private_keys(&config.dir, &key)?;
        assert!(
            IdentityDir::new(data.join("identity"))
                .credentials_with_keys(Role::Manager, keys)?
                .is_some()
        );
        config.unlock = Some(key);
        let state = manager_dir::open(config).await?;
        assert_same_bytes(
            "the state",
            &state.to_snapshot()?,
            &fs::read(data.join("expected-state"))?,
        );
    }
    Ok(())
}

/// Returns the releases that have a write-ahead log, operators, an audit log, releases and cluster backups.
fn since_level_2() -> impl Iterator<Item = &'static Release> {
    RELEASES.iter().filter(|release| release.level >= 2)
}

#[tokio::test]
async fn recovers_the_records_that_are_only_in_a_released_write_ahead_log() -> Result<()> {
    for release in since_level_2() {
        let (whole, without_wal) = (unpack(release)?, unpack(release)?);
        let open = |host: &TempDir| {
            let mut config = RaftConfig::new(host.path().join("killed/manager"));
            config.snapshot.entries = 10;
            manager_dir::open(config)
        };
        assert!(open(&whole).await?.config_named("last-write-3").is_some());

        fs::remove_file(without_wal.path().join("killed/manager/log.wal"))?;
        let error = open(&without_wal)
            .await
            .err()
            .context("the database has every write")?;
        assert!(format!("{error:#}").contains("is truncated"), "{error:#}");
    }
    Ok(())
}

#[test]
fn reads_a_released_cluster_backup() -> Result<()> {
    for release in since_level_2() {
        let host = unpack(release)?;
        let passphrase = host.path().join("passphrase");
        let keys = KeyFiles {
            passphrase: Some(&passphrase),
            identity: None,
        };
        let mut snapshot = Vec::new();
        let no_prompt = || Err(std::io::Error::other("the passphrase is in a file"));
        let manifest =
            cluster_backup::read(&host.path().join("cluster.age"), keys, no_prompt, &mut snapshot)?;
        assert_eq!(
            (&*manifest.version, manifest.level),
            (release.version, release.level)
        );

        let state = State::from_snapshot(&snapshot)?;
        assert_same_bytes("the backup's state", &state.to_snapshot()?, &snapshot);
        assert!(
            state
                .service_named("canary")
                .context("no canary")?
                .awaits_promotion()
        );
        let names: BTreeSet<_> = state
            .operators()
            .filter_map(|operator| operator.name.as_deref())
            .collect();
        assert_eq!(names, BTreeSet::from(["ann", "bob", "eve"]));
        let results: BTreeSet<_> = state
            .audit_records()
            .map(|record| record.result.as_str())
            .collect();
        assert_eq!(results, BTreeSet::from(["denied", "failed", "ok"]));
    }
    Ok(())
}

#[test]
fn released_agent_store_round_trips() -> Result<()> {
    for release in &RELEASES {
        let host = unpack(release)?;
        let directory = host.path().join("plain/agent");
        let (store, file) = (
            StateStore::new(&directory),
            fs::read(directory.join("agent.state"))?,
        );
        let saved = store.load()?;
        let running = saved
            .records
            .values()
            .filter(|record| record.status.state == TaskState::Running);
        assert_eq!(running.count(), release.sample_size.1);
        store.save(&saved)?;
        assert_same_bytes(
            "the agent's store",
            &fs::read(directory.join("agent.state"))?,
            &file,
        );
    }
    Ok(())
}

#[test]
fn reads_a_released_context() -> Result<()> {
    for release in &RELEASES {
        let host = unpack(release)?;
        let contexts = shoal_client::context::ContextStore::in_dir(&host.path().join("contexts"));
        assert_eq!(contexts.current().as_deref(), Some("sample"));
        let folder = contexts.folder("sample")?;
        let membership = folder.membership(None)?.context("no membership")?;
        assert_eq!(membership.managers, ["10.99.0.11:4600"]);
        let credentials = folder.credentials(Role::Operator)?.context("no credentials")?;
        assert_eq!(credentials.cluster(), membership.cluster);
    }
    Ok(())
}

#[test]
fn verifies_and_unpacks_a_released_volume_archive() -> Result<()> {
    for release in &RELEASES {
        let host = unpack(release)?;
        let archive = host.path().join("volume.tar.gz");
        let mut check = backup::BackupVerifier::default();
        check.update(&fs::read(&archive)?);
        check.finish()?;
        assert_eq!(
            untar(&["--to-stdout", "--wildcards", "*rows"], &archive)?,
            b"sample-row\n"
        );
    }
    Ok(())
}

/// Starts this build's manager on the data directory of a release, and connects to it.
async fn start_manager(host: &Path, stop: CancellationToken) -> Result<ControlClient<Channel>> {
    let path = |name: &str| host.join(name).display().to_string();
    let (data, machine_id, socket) = (path("plain"), path("machine-id"), path("manager.sock"));
    let arguments = format!(
        "shoal-manager run --listen 127.0.0.1:0 --health 127.0.0.1:0 --data-dir {data} --machine-id-file {machine_id} \
         --socket {socket}"
    );
    let config::Command::Run(arguments) = Cli::try_parse_from(arguments.split(' '))?.command else {
        anyhow::bail!("not the run command");
    };
    tokio::spawn(daemon::run(arguments, stop));
    let connect = async || {
        let mut client = ControlClient::new(dial_local(socket.as_ref()).await?);
        client.list_services(wire::ListRequest::default()).await?;
        anyhow::Ok(client)
    };
    let retry = async {
        loop {
            match connect().await {
                Ok(client) => return client,
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    Ok(tokio::time::timeout(Duration::from_secs(60), retry).await?)
}

/// A cluster keeps the level (the set of stored fields) of its old release until the upgrade is finished.
#[tokio::test(flavor = "multi_thread")]
async fn rejects_a_newer_feature_until_the_upgrade_is_finished() -> Result<()> {
    let host = unpack(&RELEASES[0])?;
    let stop = CancellationToken::new();
    let _stop_at_the_end = stop.clone().drop_guard();
    let mut client = start_manager(host.path(), stop).await?;
    let request_id = |number| shoal_proto::id::RequestId::new(Default::default(), number).to_string();

    // The leader raises the first release's level to that of the previous release, which lacks leases.
    let mut status = wire::ClusterStatus::default();
    while status.level <= 1 {
        status = client
            .get_cluster_status(wire::GetClusterStatusRequest::default())
            .await?
            .into_inner();
    }
    let is_reminded = status
        .warnings
        .concat()
        .contains("shoal cluster upgrade --finish");
    assert!(status.level == 4 && is_reminded, "{status:?}");

    let mut spec = ServiceSpec {
        name: "newer".to_owned(),
        settings: Default::default(),
        template: Default::default(),
    };
    spec.template.container.image = "app".to_owned();
    spec.template.container.engine.domain_name = "example.com".to_owned();
    spec.settings.lease_ms = 15_000;
    let create = |dry_run| wire::CreateServiceRequest {
        request_id: request_id(1),
        spec: Some((&spec).into()),
        dry_run,
        stack: String::new(),
        ..Default::default()
    };
    for dry_run in [true, false] {
        let refused = client.create_service(create(dry_run)).await.unwrap_err();
        assert!(refused.message().contains("needs cluster level 5"), "{refused}");
    }

    client
        .finish_upgrade(wire::FinishUpgradeRequest {
            request_id: request_id(2),
        })
        .await?;
    client.create_service(create(false)).await?;

    // This client sends no level, so an update that omits the field keeps its value.
    spec.template.container.engine.domain_name.clear();
    spec.template.container.image = "app:2".to_owned();
    let update = wire::UpdateServiceRequest {
        request_id: request_id(3),
        r#ref: "newer".to_owned(),
        spec: Some((&spec).into()),
        ..Default::default()
    };
    client.update_service(update).await?;
    let get = wire::GetRequest {
        r#ref: "newer".to_owned(),
        stale: false,
    };
    let revision = client
        .get_service(get)
        .await?
        .into_inner()
        .revision
        .context("no revision")?;
    let container = shoal_proto::object::service::Revision::try_from(revision)?
        .template
        .container
        .clone();
    assert_eq!(
        (&*container.image, &*container.engine.domain_name),
        ("app:2", "example.com")
    );
    Ok(())
}

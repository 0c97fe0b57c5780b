//! A cluster of three managers on loopback.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use shoal_bed::package;
use shoal_bed::process::Process;
use shoal_client::api::{ClusterClient, ConnectTarget, Freshness, TokenKind};
use shoal_identity::dial_local;
use shoal_proto::object::service::{NetworkTarget, SchedulingMode, ServiceSpec, TaskNetwork, TaskTemplate};
use shoal_proto::wire::ListRequest;
use shoal_proto::wire::control_client::ControlClient;
use shoal_tests::loopback::Loopback;
use tempfile::TempDir;

/// The image of every task.
pub(crate) const IMAGE: &str = "load:1";
/// Maximum time for the cluster to settle.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(600);
/// Poll interval, which is also the resolution of the measured times.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the Raft log must be idle before an expensive check runs.
const IDLE: Duration = Duration::from_millis(600);

/// Three running managers. The first is the leader until it is killed.
pub(crate) struct Managers {
    pub(crate) processes: Vec<Process>,
    pub(crate) hosts: Vec<Loopback>,
    _directory: TempDir,
}

impl Managers {
    /// Starts the managers and joins them into a cluster. `wrapper` is prepended to each manager's command
    /// line.
    pub(crate) async fn form(wrapper: &str) -> Result<Self> {
        Self::form_from(&package::tarball()?, wrapper).await
    }

    /// Like [`Managers::form`], for the package of any build.
    pub(crate) async fn form_from(tarball: &Path, wrapper: &str) -> Result<Self> {
        let directory = tempdir_on_disk()?;
        let hosts =
            (0..3).map(|number| Loopback::from_tarball(&directory.path().join(number.to_string()), tarball));
        let hosts: Vec<Loopback> = hosts.collect::<Result<_>>()?;
        let processes = hosts
            .iter()
            .map(|host| host.start_manager_under(wrapper))
            .collect::<Result<_>>()?;
        let managers = Self {
            processes,
            hosts,
            _directory: directory,
        };
        managers.hosts[0].run("shoal-manager init")?;
        let token = managers.token("manager").await?;
        for host in &managers.hosts[1..] {
            host.run(&format!(
                "shoal-manager join {} --token {token}",
                managers.hosts[0].address
            ))?;
        }
        Ok(managers)
    }

    /// Connects to a manager's local socket.
    pub(crate) async fn client(&self, number: usize) -> Result<ClusterClient> {
        let mut client = ClusterClient::connect(
            ConnectTarget::Socket(self.hosts[number].socket()),
            Freshness::Linearizable,
        )
        .await?;
        client.set_quiet();
        Ok(client)
    }

    pub(crate) async fn token(&self, role: &str) -> Result<String> {
        Ok(self
            .client(0)
            .await?
            .join_token(role, TokenKind::Current)
            .await?
            .token)
    }
}

/// Creates a temporary directory where fsync reaches a disk. `/tmp` may be a tmpfs.
pub(crate) fn tempdir_on_disk() -> Result<TempDir> {
    tempfile::tempdir_in("/var/tmp").context("cannot create a directory in /var/tmp")
}

/// Waits until the Raft log of the manager on `host` is idle and `is_done` returns true. Returns the time of the
/// last write.
pub(crate) async fn settle(
    host: &Loopback,
    mut is_done: impl AsyncFnMut() -> Result<bool>,
) -> Result<Instant> {
    let mut control = ControlClient::new(dial_local(&host.socket()).await?);
    // The cluster status has the index too, but it visits every task, which would distort the measurement.
    let mut latest_index = async || {
        let response = control.list_networks(ListRequest::default()).await?;
        anyhow::Ok(response.into_inner().index)
    };
    let began = Instant::now();
    let mut index = 0;
    let mut last_write_at = Instant::now();
    loop {
        let newest = latest_index().await?;
        if newest != index {
            index = newest;
            last_write_at = Instant::now();
        } else if last_write_at.elapsed() >= IDLE {
            if is_done().await? && latest_index().await? == index {
                return Ok(last_write_at);
            }
            tokio::time::sleep(IDLE).await;
        }
        ensure!(
            began.elapsed() < TIMEOUT,
            "the cluster has not settled in {TIMEOUT:?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a service spec without a network, because the fake Engine creates no bridges in the fake kernel.
pub(crate) fn service(name: &str, replicas: u64) -> ServiceSpec {
    let mut template = TaskTemplate::default();
    IMAGE.clone_into(&mut template.container.image);
    template.networks.push(TaskNetwork::new(NetworkTarget::None));
    let mut spec = ServiceSpec {
        name: name.to_owned(),
        settings: Default::default(),
        template,
    };
    spec.settings.mode = SchedulingMode::Replicated { replicas };
    spec
}

//! Shoal's main job, through the `shoal` binary and real managers and agents on loopback. Only the Engines and the kernels
//! are fakes, and the test judges by the Engines' containers.
#![cfg(test)]

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use clap::Parser as _;
use shoal_agent::engine::ContainerState;
use shoal_agent::engine::fake::{FakeCore, FakeEngine};
use shoal_agent::{fake_host, session};
use shoal_client::api::{ClusterClient, ConflictRetry, ConnectTarget, Freshness};
use shoal_daemon::command::{ExistingMembership, JoinCommand};
use shoal_daemon::kind::DaemonKind;
use shoal_daemon::local_client::{DaemonClient, InitOptions, JoinOptions};
use shoal_manager::daemon::address_ranges;
use shoal_manager::daemon::config::{self, ClusterSpecArgs};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const TIMEOUT: Duration = Duration::from_secs(120);
/// The exit code of a deploy that was rolled back.
const ROLLED_BACK: i32 = 3;
/// The image whose containers exit as soon as they have started.
const CRASHING: &str = "web:bad";
const STACK: &str = "services:
  web: {image: '${IMAGE}', deploy: {replicas: 2, update_config: {monitor: 2s}}}
  side: {image: 'side:1', environment: {RELEASE: '${IMAGE}'}, deploy: {update_config: {monitor: 2s}}}";

/// A manager with a runtime of its own, so that it can end as abruptly as a killed process.
struct Manager {
    name: String,
    address: SocketAddr,
    socket: PathBuf,
    runtime: Runtime,
}

struct Cluster {
    managers: Vec<Manager>,
    engines: Vec<FakeEngine>,
    agents: Runtime,
    directory: tempfile::TempDir,
}

fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Manager {
    fn start(directory: &Path, number: u8) -> Self {
        let name = format!("manager-{number}");
        // Outgoing connections come from 127.0.0.1, so none can take a port of this address.
        let listeners = [(); 2].map(|()| TcpListener::bind(format!("127.0.46.{number}:0")).unwrap());
        let [address, health] = listeners.map(|listener| listener.local_addr().unwrap());
        let path = directory.join(&name).display().to_string();
        std::fs::write(format!("{path}.id"), &name).unwrap();
        let line = format!(
            "shoal-manager run --listen {address} --advertise {address} --health {health} --hostname {name} --data-dir {path} \
             --socket {path}.sock --machine-id-file {path}.id"
        );
        let config::Command::Run(args) = config::Cli::parse_from(line.split(' ')).command else {
            panic!("not a run command: {line}")
        };
        let runtime = Runtime::new().unwrap();
        runtime.spawn(async {
            shoal_manager::daemon::run(args, CancellationToken::new())
                .await
                .unwrap()
        });
        Self {
            name,
            address,
            socket: format!("{path}.sock").into(),
            runtime,
        }
    }

    fn connect(&self) -> DaemonClient {
        wait_for("a manager's socket", || {
            self.runtime
                .block_on(DaemonClient::connect(DaemonKind::Manager, &self.socket))
                .ok()
        })
    }
}

impl Cluster {
    /// Forms a cluster of three managers and two workers.
    fn form() -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("compose.yaml"), STACK).unwrap();
        let cluster = Self {
            managers: Vec::from_iter((1..=3).map(|number| Manager::start(directory.path(), number))),
            engines: Vec::from_iter(
                [(); 2].map(|()| FakeEngine::new(FakeCore::new(&["side:1", "web:1", "web:2", CRASHING]))),
            ),
            agents: Runtime::new().unwrap(),
            directory,
        };
        let (first, followers) = cluster.managers.split_first().unwrap();
        let (spec, _) =
            ClusterSpecArgs::default().into_spec(&first.runtime.block_on(address_ranges::on_host()).unwrap());
        first
            .runtime
            .block_on(first.connect().init(InitOptions {
                spec,
                ..InitOptions::default()
            }))
            .unwrap();
        for follower in followers {
            let options = JoinOptions {
                address: first.address.to_string(),
                token: cluster.ok("cluster join-token manager --quiet"),
                ..JoinOptions::default()
            };
            follower
                .runtime
                .block_on(follower.connect().join(options))
                .unwrap();
        }
        let request = JoinCommand {
            address: first.address.to_string(),
            token: cluster.ok("cluster join-token worker --quiet").parse().unwrap(),
            labels: Default::default(),
            advertise: None,
            existing: ExistingMembership::Keep,
        };
        for (number, engine) in (1..).zip(&cluster.engines) {
            cluster.start_agent(number, engine, &request);
        }
        wait_for("three voters", || {
            cluster
                .ok("cluster status --format json")
                .contains("\"ToleratedFailures\":1")
                .then_some(())
        });
        cluster
    }

    fn start_agent(&self, number: u8, engine: &FakeEngine, request: &JoinCommand) {
        let (name, address) = (format!("worker-{number}"), format!("127.0.47.{number}"));
        let joined = fake_host::join(self.directory.path(), name, request, address, engine.clone());
        let (agent, context) = self.agents.block_on(joined).unwrap();
        let (stop, stopped) = watch::channel(false);
        self.agents.spawn(session::run(context, stopped.clone()));
        self.agents.spawn(agent.run(stopped));
        let engine = engine.clone();
        self.agents.spawn(async move {
            while !stop.is_closed() {
                engine.with(|core| running(core, CRASHING).iter().for_each(|id| core.exit(id, 1)));
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    }

    fn shoal(&self, image: &str, arguments: &str) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_shoal"));
        command
            .args(arguments.split(' '))
            .current_dir(&self.directory)
            .env_clear()
            .env("IMAGE", image);
        command.env(
            "SHOAL_HOST",
            format!("unix://{}", self.managers[0].socket.display()),
        );
        command.output().unwrap()
    }

    fn ok(&self, arguments: &str) -> String {
        let output = self.shoal("", arguments);
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Returns the command's standard error.
    fn deploy(&self, image: &str, exit_code: i32) -> String {
        let output = self.shoal(
            image,
            "stack deploy --resolve-image never --timeout 2m -c compose.yaml shop",
        );
        assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Returns the running containers of `image` on each worker.
    fn running(&self, image: &str) -> Vec<Vec<String>> {
        Vec::from_iter(
            self.engines
                .iter()
                .map(|engine| engine.with(|core| running(core, image))),
        )
    }

    fn counts(&self, image: &str) -> Vec<usize> {
        self.running(image).iter().map(Vec::len).collect()
    }

    fn kill_leader(&mut self) {
        let leader = self.ok("node ls --format {{.Hostname}}={{.ManagerStatus}}");
        let is_leader = |manager: &Manager| leader.contains(&format!("{}=leader", manager.name));
        let index = self.managers.iter().position(is_leader).expect(&leader);
        self.managers.remove(index).runtime.shutdown_background();
    }
}

fn running(core: &FakeCore, image: &str) -> Vec<String> {
    let running = core
        .all()
        .filter(|container| container.state == ContainerState::Running);
    let ids = running.map(|container| container.id.clone());
    ids.filter(|id| core.plan_of(id).unwrap().spec.image == image)
        .collect()
}

/// The client recognises a conflict by the managers' message.
async fn stale_write_is_a_conflict(socket: PathBuf) {
    let client = ClusterClient::connect(ConnectTarget::Socket(socket), Freshness::Linearizable);
    let mut client = client.await.unwrap();
    let mut detail = client.service("shop_web").await.unwrap();
    detail.row.service.meta.version += 1_000;
    let written = client.update_service(&detail, &detail.spec(), None).await;
    let response = ConflictRetry::new("service shop_web").check(written).await;
    assert!(response.unwrap().is_none());
}

#[test]
fn deploys_scales_updates_rolls_back_and_survives_its_leader() {
    let mut cluster = Cluster::form();
    cluster.deploy("web:1", 0);
    assert_eq!(cluster.counts("web:1"), [1, 1]);

    cluster.ok("service scale shop_web=4");
    assert_eq!(cluster.counts("web:1"), [2, 2]);
    let socket = cluster.managers[0].socket.clone();
    cluster
        .agents
        .block_on(Box::pin(stale_write_is_a_conflict(socket)));

    cluster.deploy("web:2", 0);
    assert_eq!(
        [cluster.counts("web:1"), cluster.counts("web:2")],
        [[0, 0], [2, 2]]
    );

    let messages = cluster.deploy(CRASHING, ROLLED_BACK);
    assert!(
        messages.contains("other changed services keep their new version"),
        "{messages}"
    );
    assert_eq!(messages.matches(" failed on ").count(), 1, "{messages}");
    let last = messages.lines().last().unwrap();
    assert!(
        last.starts_with("error: ") && last.contains("; next: `shoal why shop_web`"),
        "{messages}"
    );
    assert_eq!(
        [cluster.counts(CRASHING), cluster.counts("web:2")],
        [[0, 0], [2, 2]]
    );

    let before = cluster.running("web:2");
    cluster.kill_leader();
    wait_for("a new leader", || {
        cluster
            .shoal("", "service scale shop_web=6")
            .status
            .success()
            .then_some(())
    });
    let after = cluster.running("web:2");
    assert_eq!(after.concat().len(), 6);
    for (before, after) in before.iter().zip(&after) {
        assert!(
            before.iter().all(|id| after.contains(id)),
            "{before:?} became {after:?}"
        );
    }
}

//! Tests with a launcher that records its calls. The test plays the proxy's workers on a real socket.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use async_trait::async_trait;
use futures::FutureExt as _;
use shoal_proto::id::ServiceId;
use shoal_proto::ingress::proxy::{
    BALANCER_NOTICE_MS, ProxyCommand, ProxyEvent, RouteTraffic, RoutedService, RoutedTask,
};
use shoal_proto::ingress::{IngressUpdate, ServedCertificate, TaskResponses};
use shoal_proto::object::certificate::{AcmeChallenge, CertificatePem};
use shoal_proto::object::ingress::{IngressSettings, ProxySettings};
use shoal_proto::sensitive::Sensitive;
use shoal_proto::spec::route::Route;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::state::SharedIngress;
use super::supervisor::Launcher;
use super::{APPLY_TIMEOUT, NodeIngress, SETTINGS_FILE, UPDATE_FILE, acknowledge, control, store};
use crate::atomic_file;
use crate::network::model::routed::RoutedServices;
use crate::secrets::SecretFiles;
use crate::testing::{at, task_id};

#[derive(Clone)]
struct FakeLauncher {
    dir: Arc<TempDir>,
    calls: Arc<Mutex<Vec<&'static str>>>,
}

#[async_trait]
impl Launcher for FakeLauncher {
    fn program(&self) -> PathBuf {
        self.path("program")
    }

    fn log(&self) -> &'static str {
        "the log"
    }

    fn bind_control(&self) -> Result<UnixListener> {
        store::delete(&self.path("socket"));
        Ok(UnixListener::bind(self.path("socket"))?)
    }

    fn kill_worker(&self, _: tokio::net::unix::UCred) {
        self.calls.lock().unwrap().push("kill");
    }

    async fn start(&self, _: Vec<TcpListener>) -> Result<()> {
        self.calls.lock().unwrap().push("start");
        Ok(())
    }

    async fn resume(&self, must_restart: bool) -> Result<bool> {
        let mut calls = self.calls.lock().unwrap();
        calls.extend(must_restart.then_some("restart"));
        Ok(calls.last() != Some(&"stop"))
    }

    async fn stop(&self) -> Result<()> {
        self.calls.lock().unwrap().push("stop");
        Ok(())
    }
}

impl FakeLauncher {
    fn new() -> Self {
        let host = Self {
            dir: Arc::new(TempDir::new().unwrap()),
            calls: Arc::default(),
        };
        fs::write(host.program(), "").unwrap();
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn agent(&self) -> NodeIngress {
        store::delete(&self.path("socket"));
        NodeIngress::start_with(
            Box::new(self.clone()),
            self.dir.path(),
            self.dir.path().join(SETTINGS_FILE),
            watch::Sender::new(0),
        )
    }

    async fn serving_agent(&self) -> (NodeIngress, FakeWorker) {
        let agent = self.agent();
        agent.set_update(update(0));
        agent.apply(Some(services(1)), 1);
        self.expect(&["start"]).await;
        let mut worker = self.connect().await;
        worker.apply().await;
        eventually(|| agent.state.borrow().is_serving()).await;
        (agent, worker)
    }

    async fn connect(&self) -> FakeWorker {
        eventually(|| self.path("socket").exists()).await;
        FakeWorker(BufReader::new(
            UnixStream::connect(self.path("socket")).await.unwrap(),
        ))
    }

    async fn expect(&self, calls: &[&str]) {
        eventually(|| self.calls.lock().unwrap().len() >= calls.len()).await;
        assert_eq!(*self.calls.lock().unwrap(), calls);
    }
}

struct FakeWorker(BufReader<UnixStream>);

impl FakeWorker {
    async fn apply(&mut self) -> ProxyCommand {
        let mut line = String::new();
        self.0.read_line(&mut line).await.unwrap();
        let command: ProxyCommand = serde_json::from_str(&line).unwrap();
        self.send(&ProxyEvent::Applied(command.sequence)).await;
        command
    }

    async fn send(&mut self, event: &impl serde::Serialize) {
        let line = serde_json::to_string(event).unwrap() + "\n";
        self.0.write_all(line.as_bytes()).await.unwrap();
    }
}

async fn eventually(condition: impl Fn() -> bool) {
    let polling = async {
        while !condition() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(120), polling).await.unwrap();
}

/// Port 0 stands for any free port.
fn update(http_port: u16) -> IngressUpdate {
    let pem = CertificatePem {
        chain: "chain".into(),
        key: Sensitive("key".into()),
    };
    IngressUpdate {
        settings: Some(ProxySettings {
            http_port,
            https_port: 0,
            ..IngressSettings::DEFAULT.proxy
        }),
        certificates: vec![ServedCertificate {
            name: "a.test".into(),
            hosts: vec!["a.test".into()],
            pem: Some(pem),
        }],
        watched_services: vec![services(1)[0].id],
        ..IngressUpdate::default()
    }
}

fn services(task: u64) -> RoutedServices {
    Arc::new(vec![RoutedService {
        id: ServiceId::new(at(1), 1),
        name: "web".into(),
        routes: vec![Route::new("a.test", 80)],
        live: vec![RoutedTask {
            id: task_id(task),
            address: [10, 128, 0, 5].into(),
            earlier_ports: None,
        }],
        preview: Vec::new(),
        preview_weight: 0,
        earlier_ports: Vec::new(),
    }])
}

#[tokio::test]
async fn unselected_node_acknowledges_at_once_and_launches_nothing() {
    let host = FakeLauncher::new();
    let agent = host.agent();
    agent.set_update(IngressUpdate::default());
    agent.apply(Some(services(1)), 7);
    assert_eq!(*agent.applied_index.borrow(), 7);
    eventually(|| agent.is_cleared()).await;
    host.expect(&[]).await;
    assert!(!host.path("socket").exists() && agent.handle().metrics().is_empty());
}

#[tokio::test]
async fn restarted_agent_has_the_keys_and_restarts_only_a_replaced_program() {
    let host = FakeLauncher::new();
    let (agent, mut worker) = host.serving_agent().await;
    agent.set_update(update(0).abridged(&update(0)));
    assert_eq!(worker.apply().await.update, None);
    drop(agent);
    let files = SecretFiles::new(host.dir.path(), host.path("configs"));
    files.sweep(&Default::default()).unwrap();
    for calls in [&["start"][..], &["start", "restart"]] {
        let agent = host.agent();
        assert!(agent.open_ports.borrow().is_some());
        agent.apply(Some(Arc::default()), 1);
        assert!(agent.state.borrow().services.is_none());
        agent.apply(Some(services(1)), 1);
        let command = host.connect().await.apply().await;
        assert_eq!(
            (command.update, command.services),
            (Some(update(0)), services(1).to_vec())
        );
        host.expect(calls).await;
        atomic_file::replace(&host.program(), b"new").unwrap();
    }
}

#[tokio::test]
async fn stopped_proxy_is_repaired_until_the_node_is_deselected() {
    let host = FakeLauncher::new();
    let (agent, worker) = host.serving_agent().await;
    host.stop().await.unwrap();
    drop(worker);
    host.expect(&["start", "stop", "stop", "start"]).await;
    agent.set_update(IngressUpdate::default());
    eventually(|| agent.is_cleared()).await;
    host.expect(&["start", "stop", "stop", "start", "stop"]).await;
    assert!(!host.path(UPDATE_FILE).exists() && agent.open_ports.borrow().is_none());
}

#[tokio::test]
async fn deselected_proxy_serves_with_a_failing_health_path_until_its_notice_ends() {
    let host = FakeLauncher::new();
    let (agent, mut worker) = host.serving_agent().await;
    for (update, is_leaving) in [(IngressUpdate::default(), true), (update(0), false)] {
        agent.set_update(update);
        assert_eq!(worker.apply().await.update.unwrap().is_leaving, is_leaving);
        assert_eq!(agent.state.borrow().notice_ends_at.is_some(), is_leaving);
    }
    tokio::time::pause();
    let deselected_at = Instant::now();
    agent.set_update(IngressUpdate::default());
    // Each new session repeats the update.
    agent.set_update(IngressUpdate::default());
    eventually(|| agent.is_cleared()).await;
    assert!(deselected_at.elapsed() >= Duration::from_millis(BALANCER_NOTICE_MS));
}

#[tokio::test]
async fn last_route_stops_the_proxy_without_a_notice() {
    let host = FakeLauncher::new();
    let (agent, _worker) = host.serving_agent().await;
    agent.set_update(IngressUpdate::default());
    agent.apply(Some(Arc::default()), 2);
    assert_eq!(agent.state.borrow().ports(), None);
    assert_eq!(*agent.applied_index.borrow(), 2);
}

#[tokio::test]
async fn stopped_proxy_is_reported_as_serving_until_its_worker_has_drained() {
    let host = FakeLauncher::new();
    let (agent, worker) = host.serving_agent().await;
    agent.stop();
    eventually(|| agent.is_cleared()).await;
    let mut reports = agent.handle().reports();
    assert!(reports.next().await.is_serving);
    drop(worker);
    assert!(!reports.next().await.is_serving);
}

#[tokio::test]
async fn silent_worker_is_killed_and_reported() {
    let host = FakeLauncher::new();
    let (agent, _silent) = host.serving_agent().await;
    tokio::time::pause();
    host.expect(&["start", "kill", "restart"]).await;
    assert!(agent.handle().problem().unwrap().contains("did not respond"));
}

#[tokio::test]
async fn proxy_that_never_connects_is_restarted() {
    let host = FakeLauncher::new();
    let (agent, worker) = host.serving_agent().await;
    drop(worker);
    tokio::time::pause();
    host.expect(&["start", "restart"]).await;
    assert!(agent.handle().problem().is_some());
}

#[tokio::test]
async fn taken_port_names_its_holder_and_is_retried() {
    let host = FakeLauncher::new();
    let (agent, _worker) = host.serving_agent().await;
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    agent.set_update(update(holder.local_addr().unwrap().port()));
    eventually(|| agent.handle().problem().is_some()).await;
    let problem = agent.handle().problem().unwrap();
    assert!(
        problem.contains(&format!("pid {}", std::process::id())),
        "{problem}"
    );
    assert_eq!(
        *agent.open_ports.borrow(),
        Some([0, 0]),
        "the old ports stay open"
    );
    drop(holder);
    eventually(|| agent.handle().problem().is_none()).await;
    host.expect(&["start", "stop", "start"]).await;
}

#[tokio::test]
async fn challenge_is_reported_once_applied_and_in_each_session() {
    let host = FakeLauncher::new();
    let (agent, mut worker) = host.serving_agent().await;
    let mut reports = agent.handle().reports();
    let challenges = vec![AcmeChallenge {
        token: "t".into(),
        response: "r".into(),
    }];
    agent.set_update(IngressUpdate {
        challenges,
        ..update(0)
    });
    assert!(reports.next().await.challenges.is_empty());
    worker.apply().await;
    assert_eq!(reports.next().await.challenges, ["t"]);
    assert_eq!(agent.handle().reports().next().await.challenges, ["t"]);
    drop(worker);
    assert!(!reports.next().await.is_serving);
}

#[tokio::test]
async fn only_known_routes_and_tasks_count_and_lines_are_bounded() {
    let host = FakeLauncher::new();
    let (agent, mut worker) = host.serving_agent().await;
    let mut reports = agent.handle().reports();
    reports.next().await;
    assert_eq!(agent.handle().requests()["web"], 0);
    let routes = ["a.test", "a.test", "unknown.test"].map(|route| RouteTraffic {
        service: "web".into(),
        route: route.into(),
        responses: [0, 11, 0, 0, u64::MAX],
        durations: [1; 11],
        duration_sum_us: 250_000,
    });
    let tasks = [1, 2].map(|n| TaskResponses {
        task: task_id(n),
        total: 3,
        errors: 1,
    });
    worker.send(&"an event of a newer release").await;
    worker
        .send(&ProxyEvent::Traffic {
            closed_ports: Vec::new(),
            routes: routes.into(),
            tasks: tasks.into(),
        })
        .await;
    assert_eq!(reports.next().await.responses, tasks[..1]);
    assert_eq!(agent.handle().requests()["web"], u64::MAX);
    let page = agent.handle().metrics();
    for line in [
        r#"_total{service="web",route="a.test",code="2xx"} 22"#,
        r#"_bucket{service="web",route="a.test",le="0.01"} 4"#,
        r#"_sum{service="web",route="a.test"} 0.5"#,
    ] {
        assert!(page.contains(line) && !page.contains("unknown"), "{page}");
    }
    worker
        .0
        .write_all(&vec![b' '; control::LINE_BYTES_MAX as usize])
        .await
        .unwrap();
    eventually(|| agent.state.borrow().workers.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn acknowledgement_waits_for_every_worker_but_not_for_ever() {
    let (state, index) = (SharedIngress::default(), watch::Sender::new(0));
    let mut running = std::pin::pin!(acknowledge(&state, &index));
    let mut acknowledged = || {
        (&mut running).now_or_never();
        *index.borrow()
    };
    state.send_modify(|state| state.workers = [(1, 0), (2, 0)].into());
    state.send_if_modified(|state| state.set_services(services(1), 7));
    for (worker, expected) in [(1, 0), (2, 7)] {
        state.send_modify(|state| state.record(worker, ProxyEvent::Applied(1)));
        assert_eq!(acknowledged(), expected);
    }
    state.send_if_modified(|state| state.set_services(services(2), 8));
    assert_eq!(acknowledged(), 7);
    sleep(APPLY_TIMEOUT * 2).await;
    assert_eq!(acknowledged(), 8);
}

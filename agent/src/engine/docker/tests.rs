//! Tests of the Docker client against a mock Engine, for responses that need a plugin, a token server or
//! another kind of host.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use shoal_proto::object::task::DesiredState;
use shoal_proto::spec::container::{LogDriver, Mount, MountKind};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::DockerEngine;
use crate::engine::{ContainerPlan, Engine as _, LABEL_TASK, RegistryCredentials, support, watcher};
use crate::task::plan::{Networks, plan};
use crate::testing::{assigned, cluster, task_id, test_node_info};

/// A substring of the request line, and the status and body of the response.
type MockRoute = (&'static str, u16, Value);

/// The decoded `X-Registry-Auth` header and the body of a request.
#[derive(Clone, Default)]
struct RecordedRequest {
    auth: Value,
    body: Value,
}

/// An HTTP server on a Unix socket that plays the Engine, and a client that is connected to it.
struct MockEngine {
    client: DockerEngine,
    last: Arc<Mutex<RecordedRequest>>,
    dir: tempfile::TempDir,
}

impl MockEngine {
    /// Starts the mock. The first matching route wins, and other requests get the responses of a supported
    /// Engine.
    fn start(mut routes: Vec<MockRoute>) -> Self {
        routes.extend([
            (
                "/version",
                200,
                json!({"Version": "26.1.5", "ApiVersion": "1.45"}),
            ),
            ("/containers/create", 201, json!({"Id": "c1", "Warnings": []})),
            ("", 200, json!({})),
        ]);
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let last = Arc::new(Mutex::new(RecordedRequest::default()));
        let recorded = Arc::clone(&last);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (routes, recorded) = (routes.clone(), Arc::clone(&recorded));
                tokio::spawn(async move { respond(stream, &routes, &recorded).await });
            }
        });
        let client = DockerEngine::new(&socket.to_string_lossy());
        Self { client, last, dir }
    }

    fn last_request(&self) -> RecordedRequest {
        self.last.lock().unwrap().clone()
    }
}

/// Serves one request: records it, and sends the response of the first matching route.
async fn respond(stream: UnixStream, routes: &[MockRoute], recorded: &Mutex<RecordedRequest>) {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
    let header = |name| head.lines().find_map(|line| line.strip_prefix(name));
    let mut body = vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).await.unwrap();
    // Like the Engine, the mock ignores credentials that are not base64url.
    let auth = header("x-registry-auth: ").unwrap_or_default();
    let auth = data_encoding::BASE64URL
        .decode(auth.as_bytes())
        .unwrap_or_default();
    *recorded.lock().unwrap() = RecordedRequest {
        auth: serde_json::from_slice(&auth).unwrap_or_default(),
        body: serde_json::from_slice(&body).unwrap_or_default(),
    };
    let line = head.lines().next().unwrap();
    let (_, status, body) = routes.iter().find(|route| line.contains(route.0)).unwrap();
    let body = format!("{body}\n");
    let length = body.len();
    let response =
        format!("HTTP/1.1 {status} -\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}");
    stream.write_all(response.as_bytes()).await.unwrap();
}

/// Returns the configuration of a minimal container, without networks or mounts.
fn container() -> ContainerPlan {
    plan(
        &assigned(1, DesiredState::Running),
        &Networks::new(),
        &test_node_info(),
    )
    .unwrap()
}

/// Pulls an image with these credentials, and returns them as the Engine decodes them.
async fn auth_of_pull(username: &str, password: &str) -> Value {
    let engine = MockEngine::start(Vec::new());
    let credentials = RegistryCredentials {
        host: "r.example".to_owned(),
        username: username.to_owned(),
        password: password.to_owned(),
    };
    let pull = engine.client.pull("r.example/web", Some(&credentials), &|_| {});
    pull.await.unwrap();
    engine.last_request().auth
}

#[tokio::test]
async fn passwords_reach_the_engine_in_base64url() {
    // Each special character appears three times in a row, so that one falls on the last byte of a base64
    // group.
    for password in ["abc8Q~madeup", "~~~", "???", ">>>", "pässwört"] {
        assert_eq!(auth_of_pull("ci1", password).await["password"], password);
    }
}

#[tokio::test]
async fn does_not_send_an_identity_token_as_a_password() {
    let auth = auth_of_pull("<token>", "made-up").await;
    assert_eq!(auth["identitytoken"], "made-up");
    assert!(auth["username"].is_null() && auth["password"].is_null(), "{auth}");
}

#[tokio::test]
async fn reads_a_volume_with_a_plugin_status_field() {
    let volume = json!({
        "Name": "db", "Driver": "mock", "Mountpoint": "/mock/db", "Scope": "local", "Labels": null, "Options": null,
        "Status": {"size": "10G"},
    });
    let missing = json!({"message": "no such volume"});
    let engine = MockEngine::start(vec![("/volumes/db", 200, volume), ("/volumes/", 404, missing)]);
    let read = async |name| engine.client.read_volume(cluster(), name).await.map(drop);
    assert_eq!(read("other").await.unwrap_err().to_string(), "no such volume");
    read("db").await.unwrap();
}

#[tokio::test]
async fn keeps_the_default_log_driver_and_limits_json_file_size() {
    // Each case is the Engine's default driver, the task's `max-size` option and the expected log config.
    // The task names no driver. Shoal limits `json-file` to 3 files of 10 MB, and an empty type selects the
    // Engine's default.
    let limits = |size| json!({"Type": "json-file", "Config": {"max-size": size, "max-file": "3"}});
    for (default, size, expected) in [
        ("json-file", None, limits("10m")),
        ("json-file", Some("1m"), limits("1m")),
        ("journald", None, json!({"Type": "", "Config": {}})),
        (
            "local",
            Some("1m"),
            json!({"Type": "", "Config": {"max-size": "1m"}}),
        ),
    ] {
        let engine = MockEngine::start(vec![("/info", 200, json!({"LoggingDriver": default}))]);
        let mut plan = container();
        plan.log = LogDriver::default();
        let option = size.map(|size: &str| ("max-size".to_owned(), size.to_owned()));
        plan.log.options.extend(option);
        engine.client.create(&plan).await.unwrap();
        assert_eq!(engine.last_request().body["HostConfig"]["LogConfig"], expected);
    }
}

#[tokio::test]
async fn create_host_path_accepts_an_existing_file() {
    let engine = MockEngine::start(Vec::new());
    let file = engine.dir.path().join("app.conf");
    std::fs::write(&file, "").unwrap();
    let mut plan = container();
    plan.spec.mounts = vec![Mount {
        destination: "/app.conf".to_owned(),
        read_only: true,
        kind: MountKind::Bind {
            source: file.to_string_lossy().into_owned(),
            propagation: String::new(),
            create: true,
            recursion: Default::default(),
        },
    }];
    engine.client.create(&plan).await.unwrap();
    assert!(file.is_file());
}

#[tokio::test]
async fn explains_a_cgroup_parent_rejected_by_the_systemd_driver() {
    let message = "cgroup-parent for systemd cgroup should be a valid slice named as \"xxx.slice\"";
    let engine = MockEngine::start(vec![("/containers/create", 400, json!({"message": message}))]);
    let mut plan = container();
    plan.spec.engine.cgroup_parent = "/mine".to_owned();
    let error = engine.client.create(&plan).await.unwrap_err().to_string();
    assert!(
        error.starts_with("cgroup_parent \"/mine\" is not a systemd slice"),
        "{error}"
    );
}

#[tokio::test]
async fn rejects_a_rootless_or_old_engine_with_a_remedy() {
    let rootless = json!({"SecurityOptions": ["name=seccomp,profile=builtin", "name=rootless"]});
    let old = json!({"Version": "19.03.15", "ApiVersion": "1.40"});
    for (route, expected) in [
        (("/info", 200, rootless), "run the Engine as root"),
        (("/version", 200, old), "19.03.15 (API 1.40) is too old: upgrade"),
    ] {
        let engine = MockEngine::start(vec![route]);
        let error = support::until_unsupported(&engine.client).await.to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn watcher_does_not_spin_if_only_the_event_stream_fails() {
    let engine = MockEngine::start(vec![
        ("/events", 500, json!({"message": "broken"})),
        ("/containers/json", 200, json!([])),
    ]);
    let (sender, mut observations) = tokio::sync::mpsc::channel(1);
    let started = Instant::now();
    tokio::spawn(watcher::watch(Arc::new(engine.client), cluster(), sender));
    // Each subscription lists the containers at most once.
    for _ in 0..2 {
        let observation = observations.recv().await.unwrap();
        assert_matches!(observation, watcher::EngineObservation::List(..));
    }
    assert!(started.elapsed() >= Duration::from_millis(watcher::RETRY_MS));
}

#[test]
fn a_stop_yields_one_event() {
    let is_kept = |action: &&str| {
        let actor = json!({"ID": "c1", "Attributes": {LABEL_TASK: task_id(1).to_string()}});
        let message = serde_json::from_value(json!({"Action": action, "Actor": actor}));
        super::convert::event(message.unwrap()).is_some()
    };
    let kept: Vec<_> = ["kill", "die", "stop"].into_iter().filter(is_kept).collect();
    assert_eq!(kept, ["die"]);
}

#[tokio::test]
async fn pruning_skips_an_image_that_a_task_holds() {
    let mock = MockEngine::start(vec![
        ("DELETE ", 200, json!([])),
        ("/images/", 200, json!({"Id": "sha256:1"})),
    ]);
    let file = mock.dir.path().join("pulled.json");
    let ledger = json!({"r.example/app@sha256:2": {"id": "sha256:1", "pulled_at": 1, "was_kept": true}});
    std::fs::write(&file, ledger.to_string()).unwrap();
    let engine = mock.client.with_pull_ledger(file.clone());
    let hold = engine.hold_image("r.example/app:1").await;
    engine.prune_images(&[]).await.unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), ledger.to_string());
    drop(hold);
    engine.prune_images(&[]).await.unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "{}");
}

#[tokio::test]
async fn tells_swarm_tasks_and_compose_containers_from_its_own() {
    let mounts = json!([{"Name": "data", "Source": "/v", "RW": true}, {"Name": "read", "RW": false}, {"Source": "/srv"}]);
    let container = |labels: Value| json!({"Names": ["/web/db", "/db"], "Labels": labels, "Mounts": mounts});
    let list = json!([
        container(json!({"com.docker.swarm.task.id": "1", "io.shoal.cluster": cluster().to_string()})),
        container(json!({"com.docker.swarm.task.id": "2", "com.docker.swarm.service.name": "shop_db"})),
        container(json!({"com.docker.compose.project": "shop", "com.docker.compose.service": "db"})),
    ]);
    let engine = MockEngine::start(vec![("/containers/json", 200, list)]);
    let expected = |is_task, project: Option<&str>| crate::engine::ForeignContainer {
        name: "db".to_owned(),
        is_task,
        project: project.map(str::to_owned),
        service: Some("shop_db".to_owned()),
        writes: vec!["data".to_owned(), "/srv".to_owned()],
    };
    let foreign = engine.client.foreign_containers(cluster()).await.unwrap();
    assert_eq!(foreign, [expected(true, None), expected(false, Some("shop"))]);
}

#[tokio::test]
async fn lists_the_volumes_of_a_plugin_that_the_client_cannot_parse() {
    let volume = |name: &str, driver: &str| json!({"Name": name, "Driver": driver, "Mountpoint": "", "Labels": {}, "Options": {}, "Scope": "local"});
    let (near, far) = (volume("near", "local"), volume("far", "sshfs:latest"));
    let engine = MockEngine::start(vec![
        ("/plugins", 200, json!([{"Name": "sshfs:latest", "Config": null}])),
        ("/containers/json", 200, json!([])),
        ("driver", 200, json!({"Volumes": [near]})),
        ("/volumes", 200, json!({"Volumes": [near, far]})),
    ]);
    let listed = crate::volumes::list(&engine.client, cluster(), crate::volumes::SizeMode::Skip).await;
    let volumes = listed.unwrap().volumes;
    let names: Vec<_> = volumes.iter().map(|(volume, _)| &volume.plan.name).collect();
    assert_eq!(names, ["near", "far"]);
}

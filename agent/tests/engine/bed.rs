//! Test bed with a private Docker Engine, and helpers that run a container to completion. Requires root and
//! `dockerd`.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use shoal_agent::engine::docker::DockerEngine;
use shoal_agent::engine::{ContainerState, Engine, LogQuery, ObservedContainer};
use shoal_agent::network::ipv6::Ipv6State;
use shoal_agent::task::assignments::AssignedTask;
use shoal_agent::task::generic_resources::ResourceSources;
use shoal_agent::task::plan::{Networks, NodeInfo, plan};
use shoal_proto::id::{ClusterId, NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::service::{SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskStatus};
use shoal_proto::time::Timestamp;

/// A busybox image that every test Engine has. See `Bed::import_image` for its content.
pub(crate) const IMAGE: &str = "shoal-test/busybox:1";
/// Timeout of every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A private `dockerd` in its own namespaces. The launcher script `bed.sh` runs it until its stdin closes.
pub(crate) struct Bed {
    pub(crate) dir: PathBuf,
    pub(crate) engine: Arc<DockerEngine>,
    launcher_stdin: Mutex<ChildStdin>,
    _launcher: Mutex<Child>,
}

/// Returns the Engine that the tests share. It shuts down when the test process exits.
pub(crate) fn shared() -> &'static Bed {
    static BED: OnceLock<Bed> = OnceLock::new();
    BED.get_or_init(|| Bed::new(&[]))
}

fn next_id() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(1);
    LAST.fetch_add(1, Ordering::Relaxed)
}

impl Bed {
    /// Starts an Engine with these extra `dockerd` flags, and imports `IMAGE`.
    pub(crate) fn new(flags: &[&str]) -> Self {
        let dir = PathBuf::from(format!(
            "/var/tmp/shoal-engine-{}-{}",
            std::process::id(),
            next_id()
        ));
        std::fs::create_dir_all(&dir).expect("directory for the engine");
        let script = dir.join("bed.sh");
        std::fs::write(&script, include_str!("bed.sh")).expect("script");
        let mut launcher = Command::new("sh")
            .arg(&script)
            .arg(&dir)
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("sh starts");
        let launcher_stdin = Mutex::new(launcher.stdin.take().expect("piped"));
        let engine = Arc::new(DockerEngine::new(&dir.join("docker.sock").to_string_lossy()));
        let bed = Self {
            dir,
            engine,
            launcher_stdin,
            _launcher: Mutex::new(launcher),
        };
        bed.wait_ready();
        bed.import_image();
        bed
    }

    /// Sends a command to the launcher: `stop` or `start` the Engine, `hang` it (SIGSTOP), let it `go` on
    /// (SIGCONT), or start a `registry`.
    pub(crate) fn send_command(&self, command: &str) {
        let mut stdin = self.launcher_stdin.lock().expect("lock");
        writeln!(stdin, "{command}").expect("the launcher is running");
        stdin.flush().expect("the launcher is running");
    }

    /// Runs the Docker CLI against this Engine and returns its trimmed output. Panics if it fails.
    pub(crate) fn docker(&self, args: &[&str]) -> String {
        let result = self.try_docker(args);
        result.unwrap_or_else(|stderr| panic!("docker {args:?}: {stderr}"))
    }

    /// Like `docker`, but returns the stderr of a failed command.
    pub(crate) fn try_docker(&self, args: &[&str]) -> Result<String, String> {
        let host = format!("unix://{}/docker.sock", self.dir.display());
        let out = Command::new("docker")
            .arg("-H")
            .arg(host)
            .args(args)
            .output()
            .expect("docker runs");
        if !out.status.success() {
            return Err(String::from_utf8_lossy(&out.stderr).into_owned());
        }
        Ok(String::from_utf8_lossy(&out.stdout).trim().to_owned())
    }

    pub(crate) fn wait_ready(&self) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("runtime");
        let deadline = Instant::now() + TIMEOUT;
        while runtime.block_on(self.engine.info()).is_err() {
            let log = std::fs::read_to_string(self.dir.join("dockerd.log")).unwrap_or_default();
            assert!(
                Instant::now() < deadline,
                "dockerd did not start (these tests need root): {log}"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Builds `IMAGE` from the host's busybox. It has the user `user1` (1001:1002), the file
    /// `/data/from-image`, the variable `FROM_IMAGE=yes` and the command `echo "image command"`.
    fn import_image(&self) {
        let root = self.dir.join("rootfs");
        for part in ["bin", "etc", "tmp", "proc", "sys", "dev", "data"] {
            std::fs::create_dir_all(root.join(part)).expect("rootfs");
        }
        let busybox = ["/bin/busybox", "/usr/bin/busybox"]
            .into_iter()
            .find(|path| std::path::Path::new(path).exists());
        std::fs::copy(
            busybox.expect("busybox-static is installed"),
            root.join("bin/busybox"),
        )
        .expect("rootfs");
        let list = Command::new("busybox")
            .arg("--list")
            .output()
            .expect("busybox runs")
            .stdout;
        for applet in String::from_utf8_lossy(&list)
            .lines()
            .filter(|name| *name != "busybox")
        {
            std::os::unix::fs::symlink("busybox", root.join("bin").join(applet)).expect("rootfs");
        }
        let passwd = "root:x:0:0:root:/root:/bin/sh\nuser1:x:1001:1002::/:/bin/sh\n";
        std::fs::write(root.join("etc/passwd"), passwd).expect("rootfs");
        std::fs::write(root.join("etc/group"), "root:x:0:\nuser1:x:1002:\n").expect("rootfs");
        std::fs::write(root.join("data/from-image"), "image\n").expect("rootfs");
        let tar = self.dir.join("rootfs.tar");
        let packed = Command::new("tar")
            .arg("-C")
            .arg(&root)
            .arg("-cf")
            .arg(&tar)
            .arg(".")
            .status()
            .expect("tar");
        assert!(packed.success());
        let change = "ENV FROM_IMAGE=yes PATH=/bin";
        self.docker(&[
            "import",
            "-c",
            change,
            "-c",
            "CMD [\"echo\", \"image command\"]",
            &tar.to_string_lossy(),
            IMAGE,
        ]);
    }

    /// Creates and starts a container, waits for it to exit and removes it. Returns its final state and its
    /// output.
    pub(crate) fn run(&self, assigned: &AssignedTask) -> (ObservedContainer, String) {
        let container_plan = plan(assigned, &Networks::new(), &test_node_info()).expect("plan");
        self.run_plan(&container_plan)
    }

    /// Like `run`, for a container plan. Creates the plan's networks and volumes first.
    pub(crate) fn run_plan(
        &self,
        container_plan: &shoal_agent::engine::ContainerPlan,
    ) -> (ObservedContainer, String) {
        block_on(async {
            for network in &container_plan.networks {
                self.engine.ensure_network(network).await.expect("network");
            }
            for volume in &container_plan.volumes {
                self.engine.ensure_volume(volume).await.expect("volume");
            }
            let id = self.engine.create(container_plan).await.expect("create");
            self.engine.start(&id).await.expect("start");
            let seen = self
                .wait_for(&id, |seen| seen.state == ContainerState::Exited)
                .await;
            let output = self.output(&id).await;
            let nothing = Default::default();
            self.engine.remove_keeping(&id, &nothing).await.expect("remove");
            (seen, output)
        })
    }

    pub(crate) async fn wait_for(
        &self,
        id: &str,
        condition: impl Fn(&ObservedContainer) -> bool,
    ) -> ObservedContainer {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let seen = self
                .engine
                .inspect(id)
                .await
                .expect("inspect")
                .expect("container");
            if condition(&seen) {
                return seen;
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for the container: {seen:?}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns a container's log, with stdout and stderr combined.
    pub(crate) async fn output(&self, id: &str) -> String {
        let query = LogQuery::default();
        let mut chunks = self.engine.logs(id, query).await.expect("logs");
        let mut text = String::new();
        while let Some(chunk) = chunks.next().await {
            text.push_str(&String::from_utf8_lossy(&chunk.expect("chunk").bytes));
        }
        text
    }
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("runtime");
    runtime.block_on(future)
}

/// Returns the ids and host properties of the test node `h1`.
pub(crate) fn test_node_info() -> NodeInfo {
    NodeInfo {
        cluster: ClusterId::new(Timestamp::from_ms(1), 1),
        node: NodeId::new(Timestamp::from_ms(2), 2),
        epoch: 1,
        boot: "boot".to_owned(),
        hostname: "h1".to_owned(),
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        ipv6: Ipv6State::Enabled,
        resource_sources: ResourceSources::with_file("/nowhere".into()),
    }
}

/// Returns a task with a unique id, in slot 3 of the service `web`, that runs `script` in a shell.
pub(crate) fn shell(script: &str) -> AssignedTask {
    let mut template = TaskTemplate::default();
    IMAGE.clone_into(&mut template.container.image);
    template.container.command = Some(vec!["sh".to_owned(), "-c".to_owned(), script.to_owned()]);
    AssignedTask {
        task: TaskId::new(Timestamp::from_ms(next_id()), 0),
        service: ServiceId::new(Timestamp::from_ms(2), 2),
        service_name: "web".to_owned(),
        service_labels: BTreeMap::new(),
        stack: None,
        slot: SlotKey::Number(3),
        revision: RevisionId::new(Timestamp::from_ms(3), 3),
        desired: DesiredState::Running,
        inherits: None,
        stop_reason: None,
        template: Arc::new(template),
        revision_number: 1,
        contents: BTreeMap::new(),
        templates: Default::default(),
        required_volumes: Vec::new(),
        kept_data: Default::default(),
        expected_copies: Default::default(),
        refresh_image: false,
        awaited_ports: None,
        start_grace_ms: 0,
        lease_ms: 0,
        declares_port: false,
        image_pin: None,
        trial_ms: 0,
        credentials: Vec::new(),
        default_log: None,
        spares: Vec::new(),
        status: TaskStatus::default(),
        addresses: BTreeMap::new(),
        generic_resources: BTreeMap::new(),
    }
}

/// Like `shell`, but applies `change` to the task template.
pub(crate) fn shell_with(script: &str, change: impl FnOnce(&mut TaskTemplate)) -> AssignedTask {
    let mut assigned = shell(script);
    change(Arc::make_mut(&mut assigned.template));
    assigned
}

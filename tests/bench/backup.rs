//! Measures the backup, the restore and a metrics scrape of a large cluster, with the packaged programs on loopback.
//!
//! A real manager creates an empty cluster. The core then adds nodes, services and running tasks to its backup. Swarm has no
//! online backup to compare with, so memory is given as a ratio to the manager's own with the same state.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use shoal_core::dispatcher::seen::Seen;
use shoal_core::ids::IdSource;
use shoal_core::leader::Leader;
use shoal_core::plan::Plan;
use shoal_core::service::revise;
use shoal_core::state::{Change, Group, Proposal, State};
use shoal_proto::cluster_backup::{self, Encryption, KeyFiles, Passphrase};
use shoal_proto::node::{Node, NodeDescription, NodeState, NodeStatus};
use shoal_proto::service::{Mode, NetworkTarget, NetworkUse, ServiceSpec, TaskTemplate};
use shoal_proto::task::{TaskState, TaskStatus};
use shoal_tests::bed::{must, package, wait_for};

const NODES: usize = 1_000;
const SERVICES: usize = 2_000;
const REPLICAS: u64 = 50;
const ROUNDS: usize = 3;
const KEY: &str = "--passphrase-file passphrase";

pub(crate) fn measure() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let host = Loopback::with_empty_backup(directory.path())?;
    let tasks = enlarge(&host.0, NODES, REPLICAS)?;
    println!(
        "{NODES} nodes, {SERVICES} services, {tasks} tasks; {} MiB",
        fs::metadata(host.0.join("large.age"))?.len() >> 20
    );
    println!("operation  seconds  manager's own MiB  manager's peak MiB  ratio  command's peak MiB");
    for _ in 0..ROUNDS {
        fs::remove_dir_all(host.0.join("data"))?;
        let manager = host.start_manager()?;
        let restore = host.run(&format!("shoal-manager restore {KEY} large.age"))?;
        let restore_peak = peak_mib(&manager.0);
        drop(manager);

        let manager = host.start_manager()?;
        host.wait("shoal service ls")?;
        let own = memory_mib(&manager.0, "VmRSS:").context("the manager has exited")?;
        fs::write(format!("/proc/{}/clear_refs", manager.0.id()), "5")?;
        let backup = host.run(&format!("shoal cluster backup {KEY} -o again.age"))?;
        for (name, (seconds, command), peak) in [
            ("restore", restore, restore_peak),
            ("backup", backup, peak_mib(&manager.0)),
        ] {
            println!(
                "{name:<9}  {seconds:>7.1}  {own:>17.0}  {peak:>18.0}  {:>5.2}  {command:>18.0}",
                peak / own
            );
        }
    }
    Ok(())
}

/// Scrapes a manager that has 2,000 services of 5 tasks on 100 nodes. Swarm has no metrics per service to compare with.
pub(crate) fn measure_scrape() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let host = Loopback::with_empty_backup(directory.path())?;
    let tasks = enlarge(&host.0, 100, 5)?;
    fs::remove_dir_all(host.0.join("data"))?;
    let health = free_address()?;
    let _manager = host.start_manager_with(health)?;
    host.run(&format!("shoal-manager restore {KEY} large.age"))?;
    host.wait("shoal service ls")?;
    println!("{SERVICES} services, {tasks} tasks\nseconds   bytes");
    for _ in 0..9 {
        let url = format!("http://{health}/metrics");
        println!(
            "{}",
            must(
                "curl",
                &[
                    "-sf",
                    "-o",
                    "/dev/null",
                    "-w",
                    "%{time_total}  %{size_download}",
                    &url
                ]
            )?
        );
    }
    Ok(())
}

fn free_address() -> io::Result<SocketAddr> {
    TcpListener::bind("127.0.0.1:0")?.local_addr()
}

/// A directory with the unpacked package and a manager's data.
struct Loopback(PathBuf);

struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}

impl Loopback {
    /// Unpacks the package, and writes `empty.age`.
    fn with_empty_backup(directory: &Path) -> Result<Self> {
        let host = Self(directory.to_owned());
        let (to, tarball) = (host.0.to_string_lossy(), package::tarball()?);
        must(
            "tar",
            &[
                "-C",
                &to,
                "--strip-components=1",
                "-xzf",
                &tarball.to_string_lossy(),
            ],
        )?;
        fs::write(host.0.join("passphrase"), "benchmark")?;
        {
            let _manager = host.start_manager()?;
            host.run("shoal-manager init")?;
            host.run(&format!("shoal cluster backup {KEY} -o empty.age"))?;
        }
        Ok(host)
    }

    fn spawn(&self, line: &str) -> io::Result<Child> {
        let mut words = line.split(' ');
        let socket = self.0.join("manager.sock");
        Command::new(self.0.join("bin").join(words.next().unwrap_or_default()))
            .args(words)
            .current_dir(&self.0)
            .env("SHOAL_HOST", format!("unix://{}", socket.display()))
            .env("SHOAL_MANAGER_SOCKET", socket)
            .stdout(Stdio::null())
            .stderr(
                File::options()
                    .create(true)
                    .append(true)
                    .open(self.0.join("log"))?,
            )
            .spawn()
    }

    fn start_manager(&self) -> Result<Daemon> {
        self.start_manager_with(free_address()?)
    }

    fn start_manager_with(&self, health: SocketAddr) -> Result<Daemon> {
        let port = free_address()?;
        let data = self.0.join("data");
        let line = format!(
            "shoal-manager run --listen {port} --health {health} --data-dir {}",
            data.display()
        );
        let daemon = Daemon(self.spawn(&line)?);
        self.wait("shoal-manager status")?;
        Ok(daemon)
    }

    fn wait(&self, line: &str) -> Result<()> {
        wait_for(line, Duration::from_secs(120), || {
            self.run(line).map_err(|error| error.to_string())
        })?;
        Ok(())
    }

    /// Returns the command's seconds and its peak memory in MiB.
    fn run(&self, line: &str) -> Result<(f64, f64)> {
        let (started, mut child, mut peak) = (Instant::now(), self.spawn(line)?, 0.0);
        let status = loop {
            peak = peak_mib(&child).max(peak);
            match child.try_wait()? {
                Some(status) => break status,
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        };
        ensure!(
            status.success(),
            "`{line}` failed: {}",
            fs::read_to_string(self.0.join("log"))?
        );
        Ok((started.elapsed().as_secs_f64(), peak))
    }
}

fn memory_mib(process: &Child, field: &str) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{}/status", process.id())).ok()?;
    let kib: f64 = status
        .lines()
        .find_map(|line| line.strip_prefix(field))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()?;
    Some(kib / 1024.0)
}

fn peak_mib(process: &Child) -> f64 {
    memory_mib(process, "VmHWM:").unwrap_or_default()
}

/// Writes `large.age` from `empty.age`, and returns the number of tasks in it.
fn enlarge(directory: &Path, nodes: usize, replicas: u64) -> Result<usize> {
    let passphrase = directory.join("passphrase");
    let keys = KeyFiles {
        passphrase: Some(&passphrase),
        identity: None,
    };
    let mut snapshot = Vec::new();
    let manifest = cluster_backup::read(
        &directory.join("empty.age"),
        keys,
        || Ok(String::new()),
        &mut snapshot,
    )?;
    let mut state = State::from_snapshot(&snapshot)?;
    fill(&mut state, nodes, replicas)?;
    let encryption = Encryption::with_passphrase(Passphrase::from_file(&passphrase)?);
    let mut file = encryption.start(File::create(directory.join("large.age"))?)?;
    file.write_all(&manifest.to_line())?;
    file.write_all(&state.to_snapshot()?)?;
    file.finish()?;
    Ok(state.tasks().count())
}

fn apply(state: &mut State, groups: Vec<Group>) {
    state.apply(
        state.index() + 1,
        &Proposal::new(state.newest_time(), Default::default(), groups),
    );
}

fn group(change: Change) -> Group {
    Group {
        changes: vec![change],
        ..Group::default()
    }
}

fn fill(state: &mut State, nodes: usize, replicas: u64) -> Result<()> {
    let (mut ids, now) = (IdSource::from_seed(1), state.newest_time());
    let nodes = (0..nodes).map(|number| {
        let description = NodeDescription {
            hostname: format!("node-{number}"),
            ..NodeDescription::default()
        };
        let status = NodeStatus {
            state: NodeState::Ready,
            description: Some(description),
            ..NodeStatus::default()
        };
        let (id, meta, plan) = (ids.node(now), Default::default(), Default::default());
        group(Change::Put(
            Node {
                id,
                meta,
                plan,
                status,
            }
            .into(),
        ))
    });
    apply(state, nodes.collect());
    for number in 0..SERVICES {
        let mut plan = Plan {
            state,
            ids: &mut ids,
            now,
        };
        let created = revise::create(&mut plan.by("benchmark"), service(number, replicas), None)?;
        apply(state, vec![created.group]);
    }
    let mut leader = Leader::new(ids);
    while let groups = leader.step(state, &Seen::new(now), now).groups
        && !groups.is_empty()
    {
        apply(state, groups);
    }
    let reports = state.tasks().filter_map(|task| {
        let status = Box::new(TaskStatus {
            state: TaskState::Running,
            container: Some(format!("{:064x}", task.meta.changed_at).as_str().into()),
            ..task.status.clone()
        });
        Some(group(Change::TaskStatus {
            task: task.id,
            node: task.plan.node?,
            status,
        }))
    });
    let reports = reports.collect();
    apply(state, reports);
    Ok(())
}

fn service(number: usize, replicas: u64) -> ServiceSpec {
    let mut template = TaskTemplate::default();
    template.container.image = format!("registry.example/app-{number}:1");
    template.container.env = (0..10)
        .map(|variable| format!("SETTING_{variable}=value-{number}"))
        .collect();
    // The default network has too few addresses for this many tasks.
    template.networks.push(NetworkUse {
        network: NetworkTarget::None,
        aliases: Vec::new(),
        driver_options: Default::default(),
    });
    let mut spec = ServiceSpec {
        name: format!("service-{number}"),
        settings: Default::default(),
        template,
    };
    spec.settings.mode = Mode::Replicated { replicas };
    spec
}

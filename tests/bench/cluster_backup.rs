//! Measures backup, restore and a metrics scrape of a large cluster, using the packaged binaries on loopback.
//!
//! A real manager creates an empty cluster and backs it up. `shoal_core` then adds nodes, services and
//! running tasks to that backup. Swarm has no online backup to compare with, so peak memory is reported
//! relative to an idle manager with the same state.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use anyhow::Result;
use shoal_bed::run_checked;
use shoal_core::ids::IdSource;
use shoal_core::leader::Leader;
use shoal_core::ops::PlanContext;
use shoal_core::ops::service::revise;
use shoal_core::seen::Seen;
use shoal_core::state::{Change, Proposal, State, Transaction};
use shoal_proto::cluster_backup::{self, Encryption, KeyFiles, Passphrase};
use shoal_proto::object::node::{Node, NodeDescription, NodeState, NodeStatus};
use shoal_proto::object::service::{NetworkTarget, SchedulingMode, ServiceSpec, TaskNetwork, TaskTemplate};
use shoal_proto::object::task::{TaskState, TaskStatus};
use shoal_tests::loopback::Loopback;

const NODES: usize = 1_000;
const SERVICES: usize = 2_000;
const REPLICAS: u64 = 50;
const ROUNDS: usize = 3;
const PASSPHRASE_FLAG: &str = "--passphrase-file passphrase";

/// Prints the time and peak memory of a restore and a backup, for each round.
pub(crate) fn measure() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let host = with_empty_backup(directory.path())?;
    let tasks = write_large_backup(&host.directory, NODES, REPLICAS)?;
    println!(
        "{NODES} nodes, {SERVICES} services, {tasks} tasks; {} MiB",
        fs::metadata(host.directory.join("large.age"))?.len() >> 20
    );
    println!("operation  seconds  manager's own MiB  manager's peak MiB  ratio  command's peak MiB");
    for _ in 0..ROUNDS {
        // Restore the large backup into an empty data directory.
        fs::remove_dir_all(host.directory.join("data"))?;
        let manager = host.start_manager()?;
        let restore = host.run(&format!("shoal-manager restore {PASSPHRASE_FLAG} large.age"))?;
        let restore_peak = manager.peak_mib();
        drop(manager);

        // Restart the manager to measure its idle memory, then back it up.
        let manager = host.start_manager()?;
        host.wait("shoal service ls")?;
        let idle_mib = manager.resident_mib();
        manager.reset_peak()?;
        let backup = host.run(&format!("shoal cluster backup {PASSPHRASE_FLAG} -o again.age"))?;
        for (name, (seconds, command_peak), peak) in [
            ("restore", restore, restore_peak),
            ("backup", backup, manager.peak_mib()),
        ] {
            println!(
                "{name:<9}  {seconds:>7.1}  {idle_mib:>17.0}  {peak:>18.0}  {:>5.2}  {command_peak:>18.0}",
                peak / idle_mib
            );
        }
    }
    Ok(())
}

/// Times metrics scrapes of a manager with 2,000 services of 5 tasks each on 100 nodes. Swarm has no
/// per-service metrics to compare with.
pub(crate) fn measure_scrape() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let host = with_empty_backup(directory.path())?;
    let tasks = write_large_backup(&host.directory, 100, 5)?;
    fs::remove_dir_all(host.directory.join("data"))?;
    let _manager = host.start_manager()?;
    host.run(&format!("shoal-manager restore {PASSPHRASE_FLAG} large.age"))?;
    host.wait("shoal service ls")?;
    println!("{SERVICES} services, {tasks} tasks\nseconds   bytes");
    for _ in 0..9 {
        let url = format!("http://{}/metrics", host.health);
        println!(
            "{}",
            run_checked(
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

/// Initialises a cluster and backs it up to `empty.age`.
fn with_empty_backup(directory: &Path) -> Result<Loopback> {
    let host = Loopback::new(directory)?;
    fs::write(directory.join("passphrase"), "benchmark")?;
    let _manager = host.start_manager()?;
    host.run("shoal-manager init")?;
    host.run(&format!("shoal cluster backup {PASSPHRASE_FLAG} -o empty.age"))?;
    Ok(host)
}

/// Writes `large.age`, a copy of `empty.age` filled with nodes, services and tasks. Returns the number of
/// tasks.
fn write_large_backup(directory: &Path, nodes: usize, replicas: u64) -> Result<usize> {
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

/// Applies the transactions as the next log entry.
fn apply(state: &mut State, transactions: Vec<Transaction>) {
    state.apply(
        state.index() + 1,
        &Proposal::new(state.newest_time(), Default::default(), transactions),
    );
}

/// Returns a transaction with one change and no guards.
fn transaction(change: Change) -> Transaction {
    Transaction {
        changes: vec![change],
        ..Transaction::default()
    }
}

/// Adds `nodes` ready nodes, and [`SERVICES`] services with `replicas` running tasks each.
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
        transaction(Change::Put(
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
        let mut plan = PlanContext {
            state,
            ids: &mut ids,
            now,
        };
        let created = revise::create(&mut plan.revise_as("benchmark"), service(number, replicas), None)?;
        apply(state, vec![created.transaction]);
    }

    // Run the leader until it has created and scheduled all tasks.
    let mut leader = Leader::new(ids);
    loop {
        let transactions = leader.step(state, &Seen::new(now), now).transactions;
        if transactions.is_empty() {
            break;
        }
        apply(state, transactions);
    }

    // Report every task as running.
    let reports = state.tasks().filter_map(|task| {
        let status = Box::new(TaskStatus {
            state: TaskState::Running,
            container: Some(format!("{:064x}", task.meta.changed_at).as_str().into()),
            ..task.status.clone()
        });
        Some(transaction(Change::TaskStatus {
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
    template.networks.push(TaskNetwork::new(NetworkTarget::None));
    let mut spec = ServiceSpec {
        name: format!("service-{number}"),
        settings: Default::default(),
        template,
    };
    spec.settings.mode = SchedulingMode::Replicated { replicas };
    spec
}

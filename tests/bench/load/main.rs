//! Measures the control plane under load: three packaged managers with Raft, fsync and mTLS, all on one
//! machine.
//!
//! The benchmark runs in its own network namespace, so all traffic stays on loopback. It reports timings and
//! asserts none.

mod access;
mod agents;
mod dashboard;
mod etcd;
mod growth;
mod managers;
mod tasks;
mod writes;

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::Result;
use clap::Parser;
use mimalloc::MiMalloc;
use shoal_bed::package;
use shoal_tests::browser;

/// Thousands of agents share this process's heap.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Environment variable that is set once the process runs in its own namespaces.
const ISOLATED: &str = "SHOAL_LOAD_ISOLATED";

/// Measure Shoal's control plane under load
#[derive(Debug, Parser)]
enum Benchmark {
    /// Measure tasks per second from create to running, the leader's memory, and a failover
    Tasks(tasks::TasksArguments),
    /// Compare committed writes per second with etcd, which must be in PATH
    Writes(writes::WritesArguments),
    /// Compare writes per second with those of another build
    Access(access::AccessArguments),
    /// Time scaling pending replicas up and down, and listing them
    Pending {
        /// Number of replicas
        #[arg(long, default_value_t = 100_000)]
        replicas: u64,
    },
    /// Measure a manager's memory with 250 MiB of configs
    Configs,
    /// Measure the managers' memory during 2,000 deploys of a stack of 30 services
    Deploys,
    /// Measure `shoal ui` in Chromium on a large cluster, beside the CLI's lists
    Dashboard(dashboard::DashboardArguments),
    #[command(hide = true)]
    Agents(agents::AgentsArguments),
}

fn main() -> Result<()> {
    let benchmark = Benchmark::parse();
    if std::env::var_os(ISOLATED).is_none() {
        if matches!(benchmark, Benchmark::Dashboard(_)) {
            // The new network namespace cannot reach npm's registry.
            browser::install()?;
        }
        return isolate();
    }
    tokio::runtime::Runtime::new()?.block_on(async {
        match benchmark {
            Benchmark::Tasks(arguments) => tasks::measure(&arguments).await,
            Benchmark::Writes(arguments) => writes::measure(&arguments).await,
            Benchmark::Access(arguments) => access::measure(&arguments).await,
            Benchmark::Pending { replicas } => growth::measure_pending(replicas).await,
            Benchmark::Configs => growth::measure_configs().await,
            Benchmark::Deploys => growth::measure_deploys().await,
            Benchmark::Dashboard(arguments) => dashboard::measure(&arguments).await,
            Benchmark::Agents(arguments) => agents::run(&arguments).await,
        }
    })
}

/// Re-executes this command in new network and PID namespaces. All processes in them are killed when it
/// exits.
fn isolate() -> Result<()> {
    package::pack_release()?;
    let script = r#"PATH=$PATH:/usr/sbin:/sbin; ulimit -n "$(ulimit -Hn)" && ip link set lo up && "$@""#;
    let error = Command::new("unshare")
        .args([
            "--map-root-user",
            "--net",
            "--pid",
            "--mount-proc",
            "--kill-child",
            "sh",
            "-c",
            script,
            "sh",
        ])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(ISOLATED, "1")
        .env("SHOAL_TARBALL", package::tarball()?)
        .exec();
    Err(error.into())
}

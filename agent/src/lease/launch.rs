//! Launches the guard of a lease. Under systemd it is a transient service, so that a kill or freeze of the agent's
//! unit does not reach it, and systemd restarts it. Otherwise it is a detached child.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use shoal_proto::id::TaskId;
use tokio::process::Command;

use crate::network::host::command;

/// The guard must keep running during a shutdown, under memory pressure, and when tasks saturate every core.
const UNIT_OPTIONS: [&str; 8] = [
    "--quiet",
    "--collect",
    "--property=DefaultDependencies=no",
    "--property=Restart=on-failure",
    "--property=RestartSec=500ms",
    "--property=StartLimitIntervalSec=0",
    "--property=OOMScoreAdjust=-1000",
    "--property=CPUWeight=1000",
];

pub(super) fn in_background(task: TaskId, dir: PathBuf) {
    tokio::spawn(async move {
        let launched = match std::env::var_os("NOTIFY_SOCKET") {
            Some(_) => as_service(task, &dir).await,
            None => as_child(&dir).await,
        };
        if let Err(error) = launched {
            tracing::error!(%task, "cannot start the guard of a lease: {error:#}");
        }
    });
}

async fn as_service(task: TaskId, dir: &Path) -> Result<()> {
    let program = std::env::current_exe().context("cannot find the agent's program")?;
    let (program, dir) = (program.to_string_lossy(), dir.to_string_lossy());
    // After an upgrade, the path is that of the new program.
    let program = program.trim_end_matches(" (deleted)");
    let unit = format!("--unit=shoal-lease-{task}");
    let description = format!("--description=Shoal lease of task {task}");
    let rest = [unit.as_str(), &description, program, "lease-guard", &dir];
    command::run("systemd-run", &[&UNIT_OPTIONS[..], &rest].concat(), "", drop).await?;
    Ok(())
}

async fn as_child(dir: &Path) -> Result<()> {
    let mut guard = Command::new("/proc/self/exe");
    guard.arg0("shoal-agent").arg("lease-guard").arg(dir);
    guard.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
    let status = guard.status().await?;
    ensure!(status.success(), "it ended with {status}");
    Ok(())
}

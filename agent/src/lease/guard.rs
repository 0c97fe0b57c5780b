//! The guard of one lease (`shoal-agent lease-guard`), which kills the container once the lease has run out.
//!
//! It needs neither the agent nor the Engine. It finds the container's processes by the id in the path of their
//! cgroup, which holds for both cgroup versions and drivers. A container that has not started is awaited, because a
//! slow Engine may yet start it.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use rustix::process::{Pid, Signal, kill_process};
use shoal_proto::limits::LEASE_KILL_DELAY_MS;

use super::files::{Lease, LeaseDir};
use crate::clock;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The length of a container's full id. A shorter text could match the cgroups of other processes.
const CONTAINER_ID_LENGTH: usize = 64;

/// Guards the lease in `dir` until the agent deletes it, or the container has been killed.
///
/// Fails if the lease cannot be locked or read at the start.
pub fn run(dir: &Path) -> io::Result<()> {
    let dir = LeaseDir::new(dir.to_owned());
    let (_lock, lease) = match dir.lock().and_then(|lock| Ok((lock, dir.read()?))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        result => result?,
    };
    let mut guard = Guard::new(dir, lease, Path::new("/proc"));
    while guard.check(clock::uptime_ms().unwrap_or(u64::MAX)) {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

pub(super) struct Guard<'a> {
    dir: LeaseDir,
    /// The last lease that could be read.
    lease: Lease,
    proc_dir: &'a Path,
    /// Whether the kill has begun. A renewal does not end it.
    is_killing: bool,
}

impl<'a> Guard<'a> {
    pub(super) fn new(dir: LeaseDir, lease: Lease, proc_dir: &'a Path) -> Self {
        Self {
            is_killing: dir.has_killed(),
            dir,
            lease,
            proc_dir,
        }
    }

    /// Kills the container's processes if that is due at the uptime `now_ms`. Returns whether to check again.
    pub(super) fn check(&mut self, now_ms: u64) -> bool {
        if !self.is_killing {
            match self.dir.read() {
                Ok(lease) => self.lease = lease,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return false,
                Err(error) => tracing::warn!(%error, "cannot read the lease; keeping its last deadline"),
            }
            if now_ms < self.lease.ends_at_ms.saturating_add(LEASE_KILL_DELAY_MS) {
                return true;
            }
        }
        let processes = match self.processes() {
            Ok(processes) if processes.is_empty() => return !self.is_killing,
            Ok(processes) => processes,
            Err(error) => {
                tracing::error!(%error, "cannot list the container's processes");
                return true;
            }
        };
        let marked = self.dir.mark_killed();
        for process in processes {
            // The process may have exited. Otherwise the next check finds it again.
            kill_process(process, Signal::KILL).ok();
        }
        // Logging can block, so it follows the kill.
        if !std::mem::replace(&mut self.is_killing, true) {
            tracing::warn!(
                container = self.lease.container,
                "the lease has run out; killed the container"
            );
            if let Err(error) = marked {
                tracing::warn!(%error, "cannot record the kill; it will count as a crash");
            }
        }
        true
    }

    fn processes(&self) -> io::Result<Vec<Pid>> {
        let container = self.lease.container.as_str();
        if container.len() != CONTAINER_ID_LENGTH {
            return Err(io::Error::other(format!(
                "{container:?} is not a container's full id"
            )));
        }
        let members = fs::read_dir(self.proc_dir)?.flatten().filter_map(|entry| {
            let process = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let cgroups = fs::read_to_string(entry.path().join("cgroup")).ok()?;
            cgroups.contains(container).then_some(process)
        });
        Ok(members.collect())
    }
}

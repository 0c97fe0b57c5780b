//! Reads from a container's cgroup how many of its processes the kernel has killed for lack of memory.
//!
//! The Engine's stats lack this count. Its `oom` events are no substitute, because they are lost while the agent is down.

use std::fs;
use std::path::{Path, PathBuf};

use super::DockerEngine;

const CGROUP_MOUNT: &str = "/sys/fs/cgroup";

/// Returns `None` if the container has exited, the host has no memory controller, or the agent cannot see the cgroup.
pub(super) async fn count(engine: &DockerEngine, container: &str) -> Option<u64> {
    let client = engine.client().ok()?;
    let inspected = client.inspect_container(container, None).await.ok()?;
    let (id, pid) = (inspected.id?, inspected.state?.pid?);
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    parse_count(&fs::read_to_string(counter_file(&cgroups, &id)?).ok()?)
}

/// Returns the file with the container's count, given the `/proc/PID/cgroup` of its main process.
fn counter_file(cgroups: &str, container: &str) -> Option<PathBuf> {
    let cgroup_of = |controller: &str| {
        let path = cgroups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            controllers
                .split(',')
                .any(|name| name == controller)
                .then_some(path)
        })?;
        // The process may have moved to a child cgroup, as systemd does. A reused pid matches no ancestor.
        let is_container = |name: &std::ffi::OsStr| name.to_string_lossy().contains(container);
        let mut ancestors = Path::new(path).ancestors();
        ancestors
            .find(|cgroup| cgroup.file_name().is_some_and(is_container))
            .map(Path::to_owned)
    };
    let mount = Path::new(CGROUP_MOUNT);
    // The line of cgroup v2 names no controller. A host with cgroup v1 may have that line too.
    match cgroup_of("memory") {
        Some(v1) => Some(mount.join("memory").join(v1).join("memory.oom_control")),
        None => cgroup_of("").map(|v2| mount.join(v2).join("memory.events")),
    }
}

fn parse_count(counters: &str) -> Option<u64> {
    counters
        .lines()
        .find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::{counter_file, parse_count};

    #[test]
    fn finds_the_counter_under_both_cgroup_versions() {
        let v1 = "/sys/fs/cgroup/memory/docker/c0ffee/memory.oom_control";
        let v2 = "/sys/fs/cgroup/system.slice/docker-c0ffee.scope/memory.events";
        for (cgroups, expected) in [
            (
                "5:cpu,cpuacct:/docker/c0ffee\n4:memory:/docker/c0ffee\n0::/docker/c0ffee\n",
                Some(v1),
            ),
            ("0::/system.slice/docker-c0ffee.scope\n", Some(v2)),
            ("0::/system.slice/docker-c0ffee.scope/init.scope\n", Some(v2)),
            ("0::/system.slice/cron.service\n", None),
        ] {
            assert_eq!(
                counter_file(cgroups, "c0ffee"),
                expected.map(PathBuf::from),
                "{cgroups}"
            );
        }
    }

    #[test]
    fn reads_the_count_of_both_cgroup_versions() {
        assert_eq!(
            parse_count("oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
            Some(2)
        );
        assert_eq!(
            parse_count("max 9\noom 4\noom_kill 3\noom_group_kill 0\n"),
            Some(3)
        );
        assert_eq!(parse_count("oom_kill_disable 0\nunder_oom 0\n"), None);
    }
}

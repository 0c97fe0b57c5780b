//! Reads from a container's cgroup how many of its processes the kernel has killed for lack of memory.
//!
//! The Engine's stats lack this count. Its `oom` events are no substitute, because they are lost while the agent is down.

use std::fs;
use std::path::{Path, PathBuf};

use super::DockerEngine;

pub(super) const CGROUP_MOUNT: &str = "/sys/fs/cgroup";

/// Returns `None` if the container has exited, the host has no memory controller, or the agent cannot see the cgroup.
pub(super) async fn count(engine: &DockerEngine, mount: &Path, container: &str) -> Option<u64> {
    if let Some(count) = default_counter_files(mount, container).find_map(read_count) {
        return Some(count);
    }
    // With another `cgroup-parent`, only the container's process leads to its cgroup.
    let client = engine.client().ok()?;
    let inspected = client.inspect_container(container, None).await.ok()?;
    let (id, pid) = (inspected.id?, inspected.state?.pid?);
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    read_count(counter_file(mount, &cgroups, &id)?)
}

/// Returns the files that may have the count if the Engine's systemd or cgroupfs driver uses its default parent.
fn default_counter_files(mount: &Path, container: &str) -> impl Iterator<Item = PathBuf> {
    let cgroups = [
        format!("system.slice/docker-{container}.scope"),
        format!("docker/{container}"),
    ];
    let files = cgroups.map(|cgroup| {
        [
            v2_file(mount, Path::new(&cgroup)),
            v1_file(mount, Path::new(&cgroup)),
        ]
    });
    files.into_iter().flatten()
}

/// Returns the file with the container's count, given the `/proc/PID/cgroup` of its main process.
fn counter_file(mount: &Path, cgroups: &str, container: &str) -> Option<PathBuf> {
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
    // The line of cgroup v2 names no controller. A host with cgroup v1 may have that line too.
    match cgroup_of("memory") {
        Some(v1) => Some(v1_file(mount, &v1)),
        None => cgroup_of("").map(|v2| v2_file(mount, &v2)),
    }
}

fn v1_file(mount: &Path, cgroup: &Path) -> PathBuf {
    mount.join("memory").join(cgroup).join("memory.oom_control")
}

fn v2_file(mount: &Path, cgroup: &Path) -> PathBuf {
    mount.join(cgroup).join("memory.events")
}

fn read_count(file: PathBuf) -> Option<u64> {
    parse_count(&fs::read_to_string(file).ok()?)
}

fn parse_count(counters: &str) -> Option<u64> {
    counters
        .lines()
        .find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};

    use super::{CGROUP_MOUNT, DockerEngine, count, counter_file, parse_count};

    #[tokio::test]
    async fn reads_a_default_cgroup_without_the_engine() {
        for file in [
            "system.slice/docker-c0ffee.scope/memory.events",
            "docker/c0ffee/memory.events",
            "memory/docker/c0ffee/memory.oom_control",
        ] {
            let mount = tempfile::tempdir().unwrap();
            let engine = DockerEngine::new(&mount.path().join("no-socket").to_string_lossy());
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "oom_kill 2\n").unwrap();
            assert_eq!(count(&engine, mount.path(), "c0ffee").await, Some(2), "{file}");
            assert_eq!(count(&engine, mount.path(), "other").await, None, "{file}");
        }
    }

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
                counter_file(Path::new(CGROUP_MOUNT), cgroups, "c0ffee"),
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

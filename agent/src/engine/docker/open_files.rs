//! Chooses the limit on open files for a task that sets none.
//!
//! A container otherwise inherits the limits of containerd. Up to Engine 28 those are 1,048,576 or more. With Engine 29
//! they are systemd's defaults, 1,024 soft and 524,288 hard. The agent sets both to `OPEN_FILES`, or to the hard limit
//! of containerd if that is lower: on a host that is itself a container, a task with a higher one would fail to start.
//!
//! The limit is not part of the task's template, so it changes no revision and no existing container.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, ResourcesUlimits};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::dockerd::DockerdSettings;

const OPEN_FILES: i64 = 1_048_576;
const ULIMIT_NAME: &str = "nofile";
/// How long the limit is cached. containerd can restart with other limits, without an event from the Engine.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// The node's default limit on open files, cached with the time at which it was read.
#[derive(Default)]
pub(super) struct OpenFilesDefault(Mutex<Option<(Instant, Option<i64>)>>);

impl OpenFilesDefault {
    /// Adds the default to a create request that has no limit on open files.
    pub(super) async fn apply(&self, body: &mut ContainerCreateBody) {
        if let Some(limit) = self.limit().await {
            add_limit(body, limit);
        }
    }

    async fn limit(&self) -> Option<i64> {
        let mut cached = self.0.lock().await;
        if let Some((read_at, limit)) = *cached
            && read_at.elapsed() < CACHE_TTL
        {
            return limit;
        }
        let reading = tokio::task::spawn_blocking(|| read_default(Path::new("/")));
        let limit = reading.await.unwrap_or_default();
        *cached = Some((Instant::now(), limit));
        limit
    }
}

fn add_limit(body: &mut ContainerCreateBody, limit: i64) {
    let host = body.host_config.get_or_insert_default();
    let ulimits = host.ulimits.get_or_insert_default();
    if !ulimits.iter().any(|set| set.name.as_deref() == Some(ULIMIT_NAME)) {
        ulimits.push(ResourcesUlimits {
            name: Some(ULIMIT_NAME.to_owned()),
            soft: Some(limit),
            hard: Some(limit),
        });
    }
}

/// Returns the default for the host whose file system is at `root`. Returns `None` if the operator has given the Engine a
/// default, or if containerd is not found.
fn read_default(root: &Path) -> Option<i64> {
    let settings = DockerdSettings::read(|path| {
        fs::read_to_string(root.join(path.trim_start_matches('/'))).unwrap_or_default()
    });
    let is_configured = settings.flag("--default-ulimit").contains(&ULIMIT_NAME)
        || !settings.config["default-ulimits"][ULIMIT_NAME].is_null();
    if is_configured {
        return None;
    }
    let agent = root.join("proc/self");
    let processes = fs::read_dir(root.join("proc")).ok()?.flatten();
    let runtimes = processes.map(|entry| entry.path()).filter(|process| {
        let is_containerd = fs::read(process.join("comm")).is_ok_and(|name| name == b"containerd\n");
        is_containerd && is_beside(process, &agent)
    });
    let lowest = runtimes.filter_map(|process| hard_limit(&process)).min()?;
    Some(lowest.min(OPEN_FILES))
}

/// Returns whether two processes have the same user and PID namespace. A containerd inside a container does not run the
/// node's tasks, and neither does that of an unprivileged user.
fn is_beside(process: &Path, agent: &Path) -> bool {
    let identity = |process: &Path| {
        let user = fs::metadata(process).ok()?.uid();
        Some((user, fs::read_link(process.join("ns/pid")).ok()?))
    };
    identity(process).is_some_and(|found| Some(found) == identity(agent))
}

fn hard_limit(process: &Path) -> Option<i64> {
    let limits = fs::read_to_string(process.join("limits")).ok()?;
    let soft_and_hard = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?;
    soft_and_hard.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::Path;

    use super::{ContainerCreateBody, OPEN_FILES, add_limit, read_default};

    fn put(root: &Path, path: &str, text: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn add_process(root: &Path, pid: &str, name: &str, namespace: &str, hard: i64) {
        put(root, &format!("proc/{pid}/comm"), &format!("{name}\n"));
        let limits = format!("Max processes  10  20  processes\nMax open files  1024  {hard}  files\n");
        put(root, &format!("proc/{pid}/limits"), &limits);
        fs::create_dir(root.join(format!("proc/{pid}/ns"))).unwrap();
        symlink(namespace, root.join(format!("proc/{pid}/ns/pid"))).unwrap();
    }

    #[test]
    fn default_is_capped_by_the_hard_limit_of_the_hosts_containerd() {
        for (hard, expected) in [(1_073_741_816, OPEN_FILES), (524_288, 524_288), (20_000, 20_000)] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path();
            add_process(root, "self", "shoal-agent", "host", OPEN_FILES);
            add_process(root, "2", "containerd", "a-task", 2_048);
            add_process(root, "3", "containerd-shim", "host", 2_048);
            assert_eq!(read_default(root), None);
            add_process(root, "4", "containerd", "host", hard);
            assert_eq!(read_default(root), Some(expected));
        }
    }

    #[test]
    fn default_of_the_engine_takes_precedence() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        add_process(root, "self", "shoal-agent", "host", OPEN_FILES);
        add_process(root, "2", "containerd", "host", OPEN_FILES);
        let config = "etc/docker/daemon.json";
        put(
            root,
            config,
            r#"{"default-ulimits": {"nofile": {"Soft": 9, "Hard": 9}}}"#,
        );
        assert_eq!(read_default(root), None);
        put(
            root,
            config,
            r#"{"default-ulimits": {"core": {"Soft": 0, "Hard": 0}}}"#,
        );
        assert_eq!(read_default(root), Some(OPEN_FILES));
        put(root, "run/docker.pid", "3");
        put(root, "proc/3/cmdline", "dockerd\0--default-ulimit\0nofile=9:9\0");
        assert_eq!(read_default(root), None);
    }

    #[test]
    fn limit_of_the_request_takes_precedence() {
        let mut body = ContainerCreateBody::default();
        add_limit(&mut body, 100);
        add_limit(&mut body, 200);
        let ulimits = body.host_config.unwrap().ulimits.unwrap();
        assert_eq!(ulimits.len(), 1);
        assert_eq!((ulimits[0].soft, ulimits[0].hard), (Some(100), Some(100)));
    }
}

//! Repairs the mounts of the Engine's socket in running tasks.
//!
//! A bind mount refers to an inode. When `docker.socket` restarts, it deletes the socket and creates another, and a
//! container that live-restore kept running would hold the dead one for good.

use std::path::Path;

use shoal_proto::spec::docker_api::{ENGINE_SOCKET, is_engine_socket};

use super::remount::mount_in_container;
use crate::task::reconcile::LocalState;

/// Mounts the Engine's current socket wherever a task has a deleted one.
pub(crate) fn repair(local: &LocalState) {
    for container in local.containers.values() {
        let record = local.records.get(&container.task);
        let template = record.and_then(|record| record.template.as_deref());
        let has_socket =
            template.is_some_and(|template| template.container.mounts.iter().any(is_engine_socket));
        let Some(pid) = container.pid.filter(|_| has_socket) else {
            continue;
        };
        let mounts = std::fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap_or_default();
        // The process may have exited since the inspection, and its id may belong to another.
        let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        for destination in dead_sockets(&mounts).filter(|_| cgroups.contains(&container.id)) {
            let container = &container.name;
            match mount_in_container(pid, Path::new(ENGINE_SOCKET), destination) {
                Ok(()) => tracing::info!(container, "mounted the Docker Engine's new socket"),
                Err(error) => {
                    tracing::error!(container, %error, "cannot mount the Docker Engine's new socket")
                }
            }
        }
    }
}

/// Returns the mount points of deleted Engine sockets in a `mountinfo` file.
fn dead_sockets(mountinfo: &str) -> impl Iterator<Item = &str> {
    mountinfo.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let (source, mount_point) = (fields.next()?, fields.next()?);
        source.ends_with("/docker.sock//deleted").then_some(mount_point)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn finds_only_deleted_engine_sockets() {
        let mountinfo = "1 0 0:5 /docker.sock /live.sock rw - tmpfs tmpfs rw\n\
                         2 0 0:5 /docker.sock//deleted /run/docker.sock rw - tmpfs tmpfs rw\n\
                         3 0 8:1 /etc/app.conf//deleted /app.conf rw - ext4 /dev/sda1 rw\n";
        assert_eq!(
            super::dead_sockets(mountinfo).collect::<Vec<_>>(),
            ["/run/docker.sock"]
        );
    }
}

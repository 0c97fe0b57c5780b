//! Mounts a file into a running container.
//!
//! A bind mount refers to an inode, so a container does not see a socket that is recreated at the same path on the host.
//! systemd's descriptor store could keep the old socket open, but `systemctl stop` empties the store.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::Path;

use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount};

/// Mounts the host's file `source` over `destination` in the mount namespace of the process `pid`. Needs Linux 5.2.
pub(super) fn mount_in_container(pid: u32, source: &Path, destination: &str) -> io::Result<()> {
    let detached_mount = open_tree(
        CWD,
        source,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    let attach = || -> io::Result<()> {
        // A thread can enter a mount namespace only if it shares its root directory with no other thread.
        unshare(CloneFlags::CLONE_FS)?;
        setns(&namespace, CloneFlags::CLONE_NEWNS)?;
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
        let mount = || move_mount(detached_mount.as_fd(), "", CWD, destination, flags);
        Ok(match mount() {
            // The destination is the mount of a deleted file, which no other mount can cover.
            Err(Errno::NOENT) => unmount(destination, UnmountFlags::DETACH).and_then(|()| mount()),
            result => result,
        }?)
    };
    // The thread stays in the namespace, so it must be a new one that ends afterwards.
    let attached = std::thread::scope(|scope| scope.spawn(attach).join());
    attached.map_err(|_| io::Error::other("the mounting thread panicked"))?
}

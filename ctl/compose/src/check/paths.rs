//! The host paths that every node has.

use std::path::Path;

/// Paths that exist on every Docker host.
const STANDARD_PATHS: &[&str] = &[
    "/",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/group",
    "/etc/resolv.conf",
    "/etc/timezone",
    "/run",
    "/run/docker.sock",
    "/tmp",
    "/var/lib/docker",
    "/var/log",
    "/var/run",
    "/var/run/docker.sock",
];
/// Mount points of the kernel's virtual file systems.
const KERNEL_FILESYSTEMS: &[&str] = &["/dev", "/proc", "/sys"];

/// Returns whether every Docker host has the path.
pub fn is_standard_path(path: &str) -> bool {
    let path = Path::new(path);
    STANDARD_PATHS.iter().any(|standard| path == Path::new(standard))
        || KERNEL_FILESYSTEMS.iter().any(|root| path.starts_with(root))
}

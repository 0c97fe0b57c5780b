//! Host identification. Uses a digest of the machine ID, so that the ID itself never leaves the host.

use std::path::Path;

use shoal_proto::digest::Digest;

/// The path of the machine ID on Linux.
pub const MACHINE_ID_FILE: &str = "/etc/machine-id";

/// Returns the digest of the machine ID in `file`. Returns `None` if the file is unreadable, empty or
/// uninitialized, as in a machine image before its first boot.
pub fn machine_digest(file: &Path) -> Option<Digest> {
    let text = std::fs::read_to_string(file).ok()?;
    let id = text.trim();
    if id.is_empty() || id == "uninitialized" {
        return None;
    }
    Some(Digest::of(format!("shoal machine {id}").as_bytes()))
}

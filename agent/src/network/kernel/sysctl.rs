//! Reads and writes sysctls through `/proc/sys`.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use super::KernelError;
use crate::network::model::Bridging;

/// This sysctl affects the whole host, so the agent reads it but never writes it.
const BRIDGING: &str = "net/bridge/bridge-nf-call-iptables";

fn file(path: &str) -> PathBuf {
    PathBuf::from("/proc/sys").join(path)
}

/// Reads the given sysctls, skipping those that do not exist.
pub(super) fn read<'a>(
    paths: impl Iterator<Item = &'a String>,
) -> Result<BTreeMap<String, String>, KernelError> {
    let mut values = BTreeMap::new();
    for path in paths {
        match std::fs::read_to_string(file(path)) {
            Ok(value) => values.insert(path.clone(), value.trim().to_owned()),
            // The device was deleted, or the kernel does not have this sysctl.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(source) => return Err(sysctl_error(path, source)),
        };
    }
    Ok(values)
}

/// Reads one sysctl. Returns `None` if it is missing or unreadable.
pub(super) fn value(path: &str) -> Option<String> {
    let text = std::fs::read_to_string(file(path)).ok()?;
    Some(text.trim().to_owned())
}

/// Returns whether bridged IP packets pass through netfilter's IP hooks.
pub(super) fn bridging() -> Result<Bridging, KernelError> {
    match std::fs::read_to_string(file(BRIDGING)) {
        Ok(value) if value.trim() == "0" => Ok(Bridging::Plain),
        Ok(_) => Ok(Bridging::Filtered),
        // `br_netfilter` is not loaded.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Bridging::Plain),
        Err(source) => Err(sysctl_error(BRIDGING, source)),
    }
}

pub(super) fn write(path: &str, value: &str) -> Result<(), KernelError> {
    std::fs::write(file(path), value).map_err(|source| sysctl_error(path, source))
}

fn sysctl_error(path: &str, source: io::Error) -> KernelError {
    KernelError::Sysctl {
        path: path.to_owned(),
        source,
    }
}

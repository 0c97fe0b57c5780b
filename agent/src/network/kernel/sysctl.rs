//! Reads and writes sysctls through `/proc/sys`.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use super::KernelError;
use crate::network::model::Bridging;

/// This sysctl affects the whole host, so the agent reads it but never writes it.
const BRIDGE_NF_CALL_IPTABLES: &str = "net/bridge/bridge-nf-call-iptables";

fn file(path: &str) -> PathBuf {
    PathBuf::from("/proc/sys").join(path)
}

/// Reads the given sysctls, skipping those that do not exist.
pub(super) fn read<'a>(
    paths: impl Iterator<Item = &'a String>,
) -> Result<BTreeMap<String, String>, KernelError> {
    let mut values = BTreeMap::new();
    for path in paths {
        values.extend(read_one(path)?.map(|value| (path.clone(), value)));
    }
    Ok(values)
}

/// Reads one sysctl. Returns `None` if its device was deleted or the kernel does not have it.
fn read_one(path: &str) -> Result<Option<String>, KernelError> {
    match std::fs::read_to_string(file(path)) {
        Ok(value) => Ok(Some(value.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(KernelError::Sysctl(path.to_owned(), error)),
    }
}

/// Reads one sysctl. Returns `None` if it is missing or unreadable.
pub(super) fn value(path: &str) -> Option<String> {
    read_one(path).ok()?
}

/// Returns whether bridged IP packets pass through netfilter's IP hooks.
pub(super) fn bridging() -> Result<Bridging, KernelError> {
    match read_one(BRIDGE_NF_CALL_IPTABLES)?.as_deref() {
        // The sysctl is missing if `br_netfilter` is not loaded.
        None | Some("0") => Ok(Bridging::Plain),
        Some(_) => Ok(Bridging::Filtered),
    }
}

pub(super) fn write(path: &str, value: &str) -> Result<(), KernelError> {
    std::fs::write(file(path), value).map_err(|error| KernelError::Sysctl(path.to_owned(), error))
}

//! Container options that the Docker Engine supports but Swarm services do not, named as in a Compose file.
//!
//! Unset options use the Engine's defaults. The Compose loader and the managers' API share the validation
//! functions here.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::value::InvalidValue;

/// A container's namespaces, runtime, and resource controls other than the CPU, memory and PID limits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineOptions {
    pub ipc: IpcMode,
    pub pid: NamespaceMode,
    /// The UTS (hostname) namespace.
    pub uts: NamespaceMode,
    pub users: NamespaceMode,
    pub cgroup: NamespaceMode,
    /// The parent cgroup. Empty selects the Engine's default.
    pub cgroup_parent: String,
    /// The CPUs that the container may use, such as `0-3,5`. Empty means all.
    pub cpuset: String,
    /// Relative CPU weight under contention. Zero selects the Engine's default, 1024.
    pub cpu_shares: u64,
    /// Limit for memory plus swap, or -1 for unlimited swap. Requires a memory limit.
    pub memory_swap_bytes: Option<i64>,
    /// Memory swappiness, from 0 to 100.
    pub swappiness: Option<u32>,
    /// Whether to disable the OOM killer. Requires a memory limit.
    pub oom_kill_disable: bool,
    /// Block I/O weights and limits.
    pub block_io: BlockIo,
    /// Device cgroup rules, such as `c 13:* rmw`. They also cover devices that appear later.
    pub device_rules: Vec<String>,
    /// Storage driver options, such as `size`.
    pub storage: BTreeMap<String, String>,
    /// The name of an OCI runtime in the Engine's configuration. Empty selects the default.
    pub runtime: String,
    /// Annotations for the OCI runtime.
    pub annotations: BTreeMap<String, String>,
    /// The container's domain name, if the service sets no host name. Otherwise it is part of the host name.
    #[serde(default)]
    pub domain_name: String,
}

/// The mode of a Linux namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Space")]
pub enum NamespaceMode {
    /// The Engine's default. This is private, except for the cgroup namespace on older kernels.
    #[default]
    Engine,
    /// The container has its own namespace.
    Private,
    /// The container shares the host's namespace.
    Host,
}

/// The mode of the IPC namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpcMode {
    /// The Engine's default.
    #[default]
    Engine,
    /// A private namespace without `/dev/shm`.
    None,
    Private,
    /// A private namespace that standalone containers may join.
    Shareable,
    Host,
}

/// Block I/O weights and limits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockIo {
    /// Relative weight from 10 to 1000. Zero selects the Engine's default.
    pub weight: u32,
    /// Per-device weights that override `weight`.
    pub device_weights: Vec<DeviceRate>,
    /// Read limits in bytes per second.
    pub read_bps: Vec<DeviceRate>,
    /// Write limits in bytes per second.
    pub write_bps: Vec<DeviceRate>,
    /// Read limits in operations per second.
    pub read_iops: Vec<DeviceRate>,
    /// Write limits in operations per second.
    pub write_iops: Vec<DeviceRate>,
}

/// A weight or rate limit for one block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRate {
    /// Path on the host, such as `/dev/sda`.
    pub path: String,
    /// The weight, bytes per second or operations per second.
    pub rate: u64,
}

impl NamespaceMode {
    /// Returns the value used by the Engine API and Compose files, or `None` for the Engine's default.
    pub const fn as_str(self) -> Option<&'static str> {
        match self {
            Self::Engine => None,
            Self::Private => Some("private"),
            Self::Host => Some("host"),
        }
    }
}

impl IpcMode {
    /// Returns the value used by the Engine API and Compose files, or `None` for the Engine's default.
    pub const fn as_str(self) -> Option<&'static str> {
        match self {
            Self::Engine => None,
            Self::None => Some("none"),
            Self::Private => Some("private"),
            Self::Shareable => Some("shareable"),
            Self::Host => Some("host"),
        }
    }
}

impl EngineOptions {
    /// Returns the first option that conflicts with the container's hostname or memory limit, as its Compose
    /// key and an error message.
    pub fn conflict(&self, hostname: Option<&str>, memory_bytes: u64) -> Option<(&'static str, String)> {
        if self.uts == NamespaceMode::Host && hostname.is_some() {
            let message = "cannot change the hostname in the host's UTS namespace: remove either uts: host or \
                 hostname:";
            return Some(("uts", message.to_owned()));
        }
        if self.oom_kill_disable && memory_bytes == 0 {
            let message = "requires a memory limit, or the task could exhaust its node's memory: set \
                 deploy.resources.limits.memory";
            return Some(("oom_kill_disable", message.to_owned()));
        }
        // An unset or unlimited (-1) swap limit cannot conflict.
        let swap = self
            .memory_swap_bytes
            .and_then(|bytes| u64::try_from(bytes).ok())?;
        let message = match memory_bytes {
            0 => "limits memory plus swap, so it requires a memory limit: set deploy.resources.limits.memory"
                .to_owned(),
            memory if swap < memory => {
                format!("limits memory plus swap, so {swap} cannot be less than the memory limit of {memory}")
            }
            _ => return None,
        };
        Some(("memswap_limit", message))
    }
}

/// Validates a CPU list, such as `0-3,5`.
///
/// The error states the expected format.
pub fn validate_cpuset(text: &str) -> Result<String, InvalidValue> {
    let parse_core = |text: &str| text.parse::<u16>().ok();
    let is_core_or_range = |part: &str| match part.split_once('-') {
        Some((first, last)) => match (parse_core(first), parse_core(last)) {
            (Some(first), Some(last)) => first <= last,
            _ => false,
        },
        None => parse_core(part).is_some(),
    };
    if text.split(',').all(is_core_or_range) {
        return Ok(text.to_owned());
    }
    Err(InvalidValue(format!(
        "{text:?} is not a list of cores; expected one such as 0-3,5"
    )))
}

/// Validates a device cgroup rule, such as `c 13:* rmw`.
///
/// The error states the expected format.
pub fn validate_device_rule(text: &str) -> Result<String, InvalidValue> {
    let is_number = |number: &str| number == "*" || number.parse::<u32>().is_ok();
    let fields: Vec<&str> = text.split(' ').collect();
    let is_rule = match fields.as_slice() {
        ["a" | "b" | "c", numbers, permissions] => {
            let numbers = numbers.split_once(':');
            numbers.is_some_and(|(major, minor)| is_number(major) && is_number(minor))
                && (1..=3).contains(&permissions.len())
                && permissions.chars().all(|c| matches!(c, 'r' | 'w' | 'm'))
        }
        _ => false,
    };
    if is_rule {
        return Ok(text.to_owned());
    }
    Err(InvalidValue(format!(
        "{text:?} is not a device cgroup rule; expected type, major:minor and permissions, such as c 13:* \
         rmw"
    )))
}

/// Validates a swappiness value.
///
/// Fails if it is greater than 100.
pub fn validate_swappiness(value: u32) -> Result<u32, InvalidValue> {
    validate_range(value, 0..=100)
}

/// Validates a block I/O weight. Zero selects the Engine's default.
///
/// Fails unless it is zero or from 10 to 1000.
pub fn validate_weight(value: u32) -> Result<u32, InvalidValue> {
    if value == 0 {
        Ok(0)
    } else {
        validate_range(value, 10..=1_000)
    }
}

fn validate_range(value: u32, range: std::ops::RangeInclusive<u32>) -> Result<u32, InvalidValue> {
    if range.contains(&value) {
        return Ok(value);
    }
    Err(InvalidValue(format!(
        "{value} is out of range: {} to {}",
        range.start(),
        range.end()
    )))
}

/// Validates the name of an OCI runtime.
///
/// Fails if it has characters other than letters, digits, `-`, `_`, `.` and `/`.
pub fn validate_runtime(text: &str) -> Result<String, InvalidValue> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/');
    if text.chars().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err(InvalidValue(format!(
        "{text:?} is not a valid runtime name; expected a runtime configured in the nodes' Engines, such \
         as runc"
    )))
}

#[cfg(test)]
mod tests {
    use super::{EngineOptions, NamespaceMode, validate_cpuset, validate_device_rule};

    #[test]
    fn validates_cpusets_and_device_rules() {
        for valid in ["0", "0-3,5", "7,1"] {
            assert_eq!(validate_cpuset(valid).as_deref(), Ok(valid));
        }
        for invalid in ["", "a", "3-1", "0-", "1,,2", "-1"] {
            assert!(
                validate_cpuset(invalid).unwrap_err().0.contains("0-3,5"),
                "{invalid}"
            );
        }
        for valid in ["c 13:* rmw", "a *:* r", "b 8:0 w"] {
            assert_eq!(validate_device_rule(valid).as_deref(), Ok(valid));
        }
        for invalid in [
            "",
            "c 13 r",
            "x 1:1 r",
            "c 1:1",
            "c 1:1 x",
            "c 1:1 rwmr",
            "c  1:1 r",
        ] {
            assert!(
                validate_device_rule(invalid)
                    .unwrap_err()
                    .0
                    .contains("c 13:* rmw"),
                "{invalid}"
            );
        }
    }

    #[test]
    fn reports_conflicting_options() {
        // Returns the key of the conflicting option after `change`, given a hostname and a memory limit.
        let conflict = |change: fn(&mut EngineOptions), hostname, memory| {
            let mut options = EngineOptions::default();
            change(&mut options);
            options.conflict(hostname, memory).map(|(key, _)| key)
        };
        assert_eq!(conflict(|_| {}, Some("x"), 0), None);
        assert_eq!(
            conflict(|o| o.uts = NamespaceMode::Host, Some("x"), 0),
            Some("uts")
        );
        assert_eq!(conflict(|o| o.uts = NamespaceMode::Host, None, 0), None);
        assert_eq!(
            conflict(|o| o.oom_kill_disable = true, None, 0),
            Some("oom_kill_disable")
        );
        assert_eq!(conflict(|o| o.oom_kill_disable = true, None, 9), None);
        let swap = |o: &mut EngineOptions| o.memory_swap_bytes = Some(8);
        assert_eq!(conflict(swap, None, 0), Some("memswap_limit"));
        assert_eq!(conflict(swap, None, 9), Some("memswap_limit"));
        assert_eq!(conflict(swap, None, 8), None);
        assert_eq!(conflict(|o| o.memory_swap_bytes = Some(-1), None, 0), None);
    }
}

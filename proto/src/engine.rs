//! What the Engine does for a container beyond what Swarm's services know, in the words of a Compose file. Whatever is not
//! asked for is the Engine's to choose. Values are checked here for both doors: the file's and the managers'.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// How a container is set apart from its host, and what it may take of it besides memory, processors and processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineOptions {
    /// Whose shared memory and queues it sees.
    pub ipc: IpcMode,
    /// Whose processes it sees.
    pub pid: Space,
    /// Whose hostname it has.
    pub uts: Space,
    /// Whose users its users are.
    pub users: Space,
    /// Whose control groups it sees.
    pub cgroup: Space,
    /// Control group in which the Engine makes its own; empty means the Engine's default.
    pub cgroup_parent: String,
    /// Cores it runs on, such as `0-3,5`; empty means all.
    pub cpuset: String,
    /// Weight among containers that want more than there is; zero means the Engine's default, 1024.
    pub cpu_shares: u64,
    /// Memory and swap together in bytes; -1 means as much swap as there is. Needs a limit of memory.
    pub memory_swap_bytes: Option<i64>,
    /// How readily its memory is swapped out: 0 to 100.
    pub swappiness: Option<u32>,
    /// Nothing of it is killed when its memory is used up. Needs a limit of memory.
    pub oom_kill_disable: bool,
    /// Share and limits of its reading and writing.
    pub block_io: BlockIo,
    /// Devices it may use once they appear, such as `c 13:* rmw`.
    pub device_rules: Vec<String>,
    /// Options of the Engine's storage, such as `size`.
    pub storage: BTreeMap<String, String>,
    /// Program that runs it, as the Engine's configuration names it; empty means the Engine's default.
    pub runtime: String,
    /// Notes for that program.
    pub annotations: BTreeMap<String, String>,
    /// The container's domain name, if the service sets no host name. Otherwise it is part of the host name.
    #[serde(default)]
    pub domain_name: String,
}

/// Whose of something a container sees.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Space {
    /// The Engine's default: its own, but for control groups of older kernels.
    #[default]
    Engine,
    /// Its own.
    Private,
    /// The host's.
    Host,
}

/// Whose shared memory and queues a container sees.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpcMode {
    /// The Engine's default.
    #[default]
    Engine,
    /// Its own, without `/dev/shm`.
    None,
    /// Its own.
    Private,
    /// Its own, which containers started by hand may join.
    Shareable,
    /// The host's.
    Host,
}

/// Reading from and writing to devices of the host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockIo {
    /// Weight among containers, 10 to 1000; zero means the Engine's default.
    pub weight: u32,
    /// Other weights for some devices.
    pub device_weights: Vec<DeviceRate>,
    /// Most bytes a second that are read.
    pub read_bps: Vec<DeviceRate>,
    /// Most bytes a second that are written.
    pub write_bps: Vec<DeviceRate>,
    /// Most reads a second.
    pub read_iops: Vec<DeviceRate>,
    /// Most writes a second.
    pub write_iops: Vec<DeviceRate>,
}

/// A number for one device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRate {
    /// Path on the host, such as `/dev/sda`.
    pub path: String,
    /// Weight, bytes or operations.
    pub rate: u64,
}

impl Space {
    /// The Engine's word, which is that of Compose files; none where nothing was asked for.
    #[must_use]
    pub const fn word(self) -> Option<&'static str> {
        match self {
            Self::Engine => None,
            Self::Private => Some("private"),
            Self::Host => Some("host"),
        }
    }
}

impl IpcMode {
    /// The Engine's word, which is that of Compose files; none where nothing was asked for.
    #[must_use]
    pub const fn word(self) -> Option<&'static str> {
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
    /// The first option that cannot be together with the rest of a container, as its key in a Compose file, and why.
    #[must_use]
    pub fn conflict(&self, hostname: Option<&str>, memory_bytes: u64) -> Option<(&'static str, String)> {
        if self.uts == Space::Host && hostname.is_some() {
            let why = "the host's hostname cannot be changed: keep uts: host or hostname:";
            return Some(("uts", why.to_owned()));
        }
        if self.oom_kill_disable && memory_bytes == 0 {
            let why =
                "without a limit of memory it could use up its node: set deploy.resources.limits.memory";
            return Some(("oom_kill_disable", why.to_owned()));
        }
        let swap = self
            .memory_swap_bytes
            .and_then(|bytes| u64::try_from(bytes).ok())?;
        let why = match memory_bytes {
            0 => "counts memory and swap together: set deploy.resources.limits.memory, too".to_owned(),
            memory if swap < memory => {
                format!("counts memory and swap together: {swap} is less than the limit of memory, {memory}")
            }
            _ => return None,
        };
        Some(("memswap_limit", why))
    }
}

/// A list of cores, such as `0-3,5`.
///
/// # Errors
/// What was written, and what would be right.
pub fn cpuset(text: &str) -> Result<String, String> {
    let core = |text: &str| text.parse::<u16>().ok();
    let is_part = |part: &str| match part.split_once('-') {
        Some((first, last)) => core(first)
            .zip(core(last))
            .is_some_and(|(first, last)| first <= last),
        None => core(part).is_some(),
    };
    if text.split(',').all(is_part) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "{text:?} is not a list of cores; expected one such as 0-3,5"
    ))
}

/// A rule for devices, such as `c 13:* rmw`.
///
/// # Errors
/// What was written, and what would be right.
pub fn device_rule(text: &str) -> Result<String, String> {
    let is_number = |number: &str| number == "*" || number.parse::<u32>().is_ok();
    let words: Vec<&str> = text.split(' ').collect();
    let is_rule = match words.as_slice() {
        ["a" | "b" | "c", numbers, rights] => {
            let numbers = numbers.split_once(':');
            numbers.is_some_and(|(major, minor)| is_number(major) && is_number(minor))
                && (1..=3).contains(&rights.len())
                && rights.chars().all(|c| matches!(c, 'r' | 'w' | 'm'))
        }
        _ => false,
    };
    if is_rule {
        return Ok(text.to_owned());
    }
    Err(format!(
        "{text:?} is not a rule for devices; expected type, numbers and rights, such as c 13:* rmw"
    ))
}

/// How readily memory is swapped out.
///
/// # Errors
/// What was asked for, and what would be right.
pub fn swappiness(value: u32) -> Result<u32, String> {
    within(value, 0..=100)
}

/// A weight among containers; zero stands for the Engine's default.
///
/// # Errors
/// What was asked for, and what would be right.
pub fn weight(value: u32) -> Result<u32, String> {
    if value == 0 {
        Ok(0)
    } else {
        within(value, 10..=1_000)
    }
}

fn within(value: u32, range: std::ops::RangeInclusive<u32>) -> Result<u32, String> {
    if range.contains(&value) {
        return Ok(value);
    }
    Err(format!(
        "{value} is out of range: {} to {}",
        range.start(),
        range.end()
    ))
}

/// The name of a runtime.
///
/// # Errors
/// What was written, and what would be right.
pub fn runtime(text: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/');
    if text.chars().all(plain) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "{text:?} is not the name of a runtime; expected one that the nodes' Engines know, such as runc"
    ))
}

#[cfg(test)]
mod tests {
    use super::{EngineOptions, Space, cpuset, device_rule};

    #[test]
    fn lists_of_cores_and_rules_are_as_the_kernel_takes_them() {
        for right in ["0", "0-3,5", "7,1"] {
            assert_eq!(cpuset(right).as_deref(), Ok(right));
        }
        for wrong in ["", "a", "3-1", "0-", "1,,2", "-1"] {
            assert!(cpuset(wrong).unwrap_err().contains("0-3,5"), "{wrong}");
        }
        for right in ["c 13:* rmw", "a *:* r", "b 8:0 w"] {
            assert_eq!(device_rule(right).as_deref(), Ok(right));
        }
        for wrong in [
            "",
            "c 13 r",
            "x 1:1 r",
            "c 1:1",
            "c 1:1 x",
            "c 1:1 rwmr",
            "c  1:1 r",
        ] {
            assert!(device_rule(wrong).unwrap_err().contains("c 13:* rmw"), "{wrong}");
        }
    }

    #[test]
    fn what_cannot_be_together_is_named() {
        let conflict = |change: fn(&mut EngineOptions), hostname, memory| {
            let mut options = EngineOptions::default();
            change(&mut options);
            options.conflict(hostname, memory).map(|(key, _)| key)
        };
        assert_eq!(conflict(|_| {}, Some("x"), 0), None);
        assert_eq!(conflict(|o| o.uts = Space::Host, Some("x"), 0), Some("uts"));
        assert_eq!(conflict(|o| o.uts = Space::Host, None, 0), None);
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

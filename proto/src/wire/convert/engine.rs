//! Wire conversions for the Engine's container options that Swarm services do not support.

use super::InvalidField;
use super::checks::{absolute_path, enumeration, list, map, message, strings, text};
use crate::spec::engine::{self, BlockIo, DeviceRate, EngineOptions};
use crate::wire;

impl From<&EngineOptions> for wire::EngineOptions {
    fn from(options: &EngineOptions) -> Self {
        Self {
            ipc: wire::IpcMode::from(options.ipc).into(),
            pid: wire::Space::from(options.pid).into(),
            uts: wire::Space::from(options.uts).into(),
            users: wire::Space::from(options.users).into(),
            cgroup: wire::Space::from(options.cgroup).into(),
            cgroup_parent: options.cgroup_parent.clone(),
            cpuset: options.cpuset.clone(),
            cpu_shares: options.cpu_shares,
            memory_swap_bytes: options.memory_swap_bytes,
            swappiness: options.swappiness,
            oom_kill_disable: options.oom_kill_disable,
            block_io: Some((&options.block_io).into()),
            device_rules: options.device_rules.clone(),
            storage: options.storage.clone(),
            runtime: options.runtime.clone(),
            annotations: options.annotations.clone(),
            domain_name: options.domain_name.clone(),
        }
    }
}

impl TryFrom<wire::EngineOptions> for EngineOptions {
    type Error = InvalidField;
    fn try_from(options: wire::EngineOptions) -> Result<Self, InvalidField> {
        let namespace_mode = |value, field| enumeration::<wire::Space, _>(value, field);
        for (index, rule) in options.device_rules.iter().enumerate() {
            checked(
                engine::validate_device_rule(rule),
                &format!("device_rules[{index}]"),
            )?;
        }
        if !options.cpuset.is_empty() {
            checked(engine::cpuset(&options.cpuset), "cpuset")?;
        }
        if options.memory_swap_bytes.is_some_and(|bytes| bytes < -1) {
            return Err(InvalidField::new(
                "memory_swap_bytes",
                "must be at least -1 (unlimited)",
            ));
        }
        Ok(Self {
            ipc: enumeration::<wire::IpcMode, _>(options.ipc, "ipc")?,
            pid: namespace_mode(options.pid, "pid")?,
            uts: namespace_mode(options.uts, "uts")?,
            users: namespace_mode(options.users, "users")?,
            cgroup: namespace_mode(options.cgroup, "cgroup")?,
            cgroup_parent: text(options.cgroup_parent, "cgroup_parent")?,
            cpuset: options.cpuset,
            cpu_shares: options.cpu_shares,
            memory_swap_bytes: options.memory_swap_bytes,
            swappiness: checked(
                options.swappiness.map(engine::swappiness).transpose(),
                "swappiness",
            )?,
            oom_kill_disable: options.oom_kill_disable,
            block_io: message(options.block_io, "block_io")?,
            device_rules: strings(options.device_rules, "device_rules")?,
            storage: map(options.storage, "storage")?,
            runtime: checked(engine::runtime(&options.runtime), "runtime")?,
            annotations: map(options.annotations, "annotations")?,
            domain_name: text(options.domain_name, "domain_name")?,
        })
    }
}

fn checked<T>(value: Result<T, String>, field: &str) -> Result<T, InvalidField> {
    value.map_err(|problem| InvalidField::new(field, problem))
}

impl From<&BlockIo> for wire::BlockIo {
    fn from(io: &BlockIo) -> Self {
        let rates = |device_rates: &[DeviceRate]| device_rates.iter().map(Into::into).collect();
        Self {
            weight: io.weight,
            device_weights: rates(&io.device_weights),
            read_bps: rates(&io.read_bps),
            write_bps: rates(&io.write_bps),
            read_iops: rates(&io.read_iops),
            write_iops: rates(&io.write_iops),
        }
    }
}

impl TryFrom<wire::BlockIo> for BlockIo {
    type Error = InvalidField;
    fn try_from(io: wire::BlockIo) -> Result<Self, InvalidField> {
        for (index, weight) in io.device_weights.iter().enumerate() {
            let weight = u32::try_from(weight.rate).unwrap_or(u32::MAX);
            checked(engine::weight(weight), &format!("device_weights[{index}]"))?;
        }
        Ok(Self {
            weight: checked(engine::weight(io.weight), "weight")?,
            device_weights: list(io.device_weights, "device_weights")?,
            read_bps: list(io.read_bps, "read_bps")?,
            write_bps: list(io.write_bps, "write_bps")?,
            read_iops: list(io.read_iops, "read_iops")?,
            write_iops: list(io.write_iops, "write_iops")?,
        })
    }
}

impl From<&DeviceRate> for wire::DeviceRate {
    fn from(rate: &DeviceRate) -> Self {
        Self {
            path: rate.path.clone(),
            rate: rate.rate,
        }
    }
}

impl TryFrom<wire::DeviceRate> for DeviceRate {
    type Error = InvalidField;
    fn try_from(rate: wire::DeviceRate) -> Result<Self, InvalidField> {
        Ok(Self {
            path: absolute_path(rate.path, "path")?,
            rate: rate.rate,
        })
    }
}

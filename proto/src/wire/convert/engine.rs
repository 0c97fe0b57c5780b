//! Wire conversions for the Engine's container options that Swarm services do not support.

use super::Invalid;
use super::checks::{absolute, enumeration, list, map, message, text, texts};
use crate::engine::{self, BlockIo, DeviceRate, EngineOptions};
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
    type Error = Invalid;
    fn try_from(options: wire::EngineOptions) -> Result<Self, Invalid> {
        let space = |value, field| enumeration::<wire::Space, _>(value, field);
        for (at, rule) in options.device_rules.iter().enumerate() {
            checked(engine::device_rule(rule), &format!("device_rules[{at}]"))?;
        }
        if !options.cpuset.is_empty() {
            checked(engine::cpuset(&options.cpuset), "cpuset")?;
        }
        if options.memory_swap_bytes.is_some_and(|bytes| bytes < -1) {
            return Err(Invalid::new(
                "memory_swap_bytes",
                "is less than -1, which means as much as there is",
            ));
        }
        Ok(Self {
            ipc: enumeration::<wire::IpcMode, _>(options.ipc, "ipc")?,
            pid: space(options.pid, "pid")?,
            uts: space(options.uts, "uts")?,
            users: space(options.users, "users")?,
            cgroup: space(options.cgroup, "cgroup")?,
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
            device_rules: texts(options.device_rules, "device_rules")?,
            storage: map(options.storage, "storage")?,
            runtime: checked(engine::runtime(&options.runtime), "runtime")?,
            annotations: map(options.annotations, "annotations")?,
            domain_name: text(options.domain_name, "domain_name")?,
        })
    }
}

fn checked<T>(value: Result<T, String>, field: &str) -> Result<T, Invalid> {
    value.map_err(|why| Invalid::new(field, why))
}

impl From<&BlockIo> for wire::BlockIo {
    fn from(io: &BlockIo) -> Self {
        let rates = |of: &[DeviceRate]| of.iter().map(Into::into).collect();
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
    type Error = Invalid;
    fn try_from(io: wire::BlockIo) -> Result<Self, Invalid> {
        for (at, weight) in io.device_weights.iter().enumerate() {
            let weight = u32::try_from(weight.rate).unwrap_or(u32::MAX);
            checked(engine::weight(weight), &format!("device_weights[{at}]"))?;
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
    type Error = Invalid;
    fn try_from(rate: wire::DeviceRate) -> Result<Self, Invalid> {
        Ok(Self {
            path: absolute(rate.path, "path")?,
            rate: rate.rate,
        })
    }
}

//! Wire conversions for the Engine's container options that Swarm services do not support.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `where check`: validates an incoming value.

use super::InvalidField;
use super::checks::{Checked, absolute_path, each, ensure, if_set};
use super::field::Convert;
use crate::spec::engine::{self, BlockIo, DeviceRate, EngineOptions};
use crate::value::InvalidValue;
use crate::wire;

messages! {
    EngineOptions = EngineOptions {
        device_rules where each(|rule: &String| to_checked(engine::validate_device_rule(rule))),
        cpuset where optional_cpuset,
        memory_swap_bytes where if_set(|bytes| ensure(*bytes >= -1, || "must be at least -1 (unlimited)")),
        ipc, pid, uts, users, cgroup, cgroup_parent, cpu_shares,
        swappiness where if_set(|percent| to_checked(engine::validate_swappiness(*percent))),
        oom_kill_disable, block_io, storage,
        runtime where runtime_name,
        annotations, domain_name,
    };
    BlockIo = BlockIo {
        device_weights where each(device_weight),
        weight where io_weight,
        read_bps, write_bps, read_iops, write_iops,
    };
    DeviceRate = DeviceRate { path where absolute_path, rate };
}

/// Adapts the result of a check in `spec::engine`.
fn to_checked<T>(result: Result<T, InvalidValue>) -> Checked {
    result
        .map(drop)
        .map_err(|problem| InvalidField::new("", problem.0))
}

fn optional_cpuset(cpuset: &str) -> Checked {
    if cpuset.is_empty() {
        return Ok(());
    }
    to_checked(engine::validate_cpuset(cpuset))
}

fn runtime_name(runtime: &str) -> Checked {
    to_checked(engine::validate_runtime(runtime))
}

fn io_weight(weight: &u32) -> Checked {
    to_checked(engine::validate_weight(*weight))
}

fn device_weight(device: &wire::DeviceRate) -> Checked {
    io_weight(&u32::try_from(device.rate).unwrap_or(u32::MAX))
}

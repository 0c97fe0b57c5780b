//! Seeded generator of arbitrary Engine options, for the round-trip tests.

use super::spec::Gen;
use crate::spec::engine::{BlockIo, DeviceRate, EngineOptions, IpcMode, NamespaceMode};

pub(super) fn options(g: &mut Gen) -> EngineOptions {
    let mut namespace_mode =
        || g.choose(&[NamespaceMode::Engine, NamespaceMode::Private, NamespaceMode::Host]);
    let (pid, uts, users, cgroup) = (
        namespace_mode(),
        namespace_mode(),
        namespace_mode(),
        namespace_mode(),
    );
    let ipc = [
        IpcMode::Engine,
        IpcMode::None,
        IpcMode::Private,
        IpcMode::Shareable,
        IpcMode::Host,
    ];
    EngineOptions {
        ipc: g.choose(&ipc),
        pid,
        uts,
        users,
        cgroup,
        cgroup_parent: g.word(),
        domain_name: g.word(),
        cpuset: g.choose(&["", "0", "0-3,5"]).to_owned(),
        cpu_shares: g.number(),
        memory_swap_bytes: g.maybe(|g| g.below(1 << 40) as i64 - 1),
        swappiness: g.maybe(|g| g.below(101) as u32),
        oom_kill_disable: g.flag(),
        block_io: BlockIo {
            weight: g.choose(&[0, 10, 1_000]),
            device_weights: g.list(|g| DeviceRate {
                path: g.path(),
                rate: 10 + g.below(991),
            }),
            read_bps: g.list(rate),
            write_bps: g.list(rate),
            read_iops: g.list(rate),
            write_iops: g.list(rate),
        },
        device_rules: g.list(|g| format!("c {}:* rw", g.below(99))),
        storage: g.map(),
        runtime: g.choose(&["", "runc", "io.containerd.runsc.v1"]).to_owned(),
        annotations: g.map(),
    }
}

fn rate(g: &mut Gen) -> DeviceRate {
    DeviceRate {
        path: g.path(),
        rate: g.number(),
    }
}

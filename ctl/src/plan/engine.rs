//! Flattens the options that are passed through to the Engine into plan fields named after Compose keys.

use shoal_proto::spec::engine::{BlockIo, DeviceRate, EngineOptions};

use super::container::format_size;
use super::fields::SpecFields;

pub(super) fn add(fields: &mut SpecFields, options: &EngineOptions) {
    // Destructure exhaustively, so that a new field fails to compile until it is handled.
    let EngineOptions {
        ipc,
        pid,
        uts,
        users,
        cgroup,
        cgroup_parent,
        cpuset,
        cpu_shares,
        memory_swap_bytes,
        swappiness,
        oom_kill_disable,
        block_io,
        device_rules,
        storage,
        runtime,
        annotations,
        domain_name,
    } = options;
    fields.optional("ipc", ipc.as_str());
    for (field, namespace) in [
        ("pid", pid),
        ("uts", uts),
        ("userns_mode", users),
        ("cgroup", cgroup),
    ] {
        fields.optional(field, namespace.as_str());
    }
    for (field, text) in [
        ("cgroup_parent", cgroup_parent),
        ("cpuset", cpuset),
        ("domainname", domain_name),
        ("runtime", runtime),
    ] {
        fields.optional(field, (!text.is_empty()).then_some(text));
    }
    fields.number("cpu_shares", *cpu_shares);
    let swap = memory_swap_bytes.map(|bytes| u64::try_from(bytes).map_or("-1".to_owned(), format_size));
    fields.optional("memswap_limit", swap);
    fields.optional("mem_swappiness", *swappiness);
    fields.flag("oom_kill_disable", *oom_kill_disable);
    self::block_io(fields, block_io);
    fields.list("device_cgroup_rules", device_rules);
    fields.map("storage_opt", storage);
    fields.map("annotations", annotations);
}

fn block_io(fields: &mut SpecFields, io: &BlockIo) {
    let BlockIo {
        weight,
        device_weights,
        read_bps,
        write_bps,
        read_iops,
        write_iops,
    } = io;
    fields.number("blkio_config.weight", u64::from(*weight));
    let rates: [(&str, &[DeviceRate]); 5] = [
        ("weight_device", device_weights),
        ("device_read_bps", read_bps),
        ("device_write_bps", write_bps),
        ("device_read_iops", read_iops),
        ("device_write_iops", write_iops),
    ];
    for (field, rates) in rates {
        for DeviceRate { path, rate } in rates {
            fields.entry(&format!("blkio_config.{field}"), path, format!("{path} {rate}"));
        }
    }
}

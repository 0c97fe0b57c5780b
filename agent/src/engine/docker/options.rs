//! Converts `EngineOptions`, which Shoal passes through to the Engine, into fields of the create request's
//! `HostConfig`.

use bollard::models::{HostConfig, HostConfigCgroupnsModeEnum, ResourcesBlkioWeightDevice, ThrottleDevice};
use shoal_proto::spec::engine::{BlockIo, DeviceRate, EngineOptions, NamespaceMode};

use super::create::{non_empty, non_empty_map, non_empty_text, nonzero, signed};

pub(super) fn add(config: HostConfig, options: &EngineOptions) -> HostConfig {
    // These namespaces are private by default, and the API has no explicit value for that.
    let host_mode = |mode: NamespaceMode| (mode == NamespaceMode::Host).then(|| "host".to_owned());
    let io = &options.block_io;
    HostConfig {
        ipc_mode: options.ipc.as_str().map(str::to_owned),
        pid_mode: host_mode(options.pid),
        uts_mode: host_mode(options.uts),
        userns_mode: host_mode(options.users),
        cgroupns_mode: match options.cgroup {
            NamespaceMode::Engine => None,
            NamespaceMode::Private => Some(HostConfigCgroupnsModeEnum::PRIVATE),
            NamespaceMode::Host => Some(HostConfigCgroupnsModeEnum::HOST),
        },
        cgroup_parent: non_empty_text(&options.cgroup_parent),
        cpuset_cpus: non_empty_text(&options.cpuset),
        cpu_shares: nonzero(options.cpu_shares),
        memory_swap: options.memory_swap_bytes,
        memory_swappiness: options.swappiness.map(i64::from),
        oom_kill_disable: options.oom_kill_disable.then_some(true),
        blkio_weight: u16::try_from(io.weight).ok().filter(|weight| *weight > 0),
        blkio_weight_device: non_empty(&weights(io)),
        blkio_device_read_bps: rates(&io.read_bps),
        blkio_device_write_bps: rates(&io.write_bps),
        blkio_device_read_iops: rates(&io.read_iops),
        blkio_device_write_iops: rates(&io.write_iops),
        device_cgroup_rules: non_empty(&options.device_rules),
        storage_opt: non_empty_map(&options.storage),
        runtime: non_empty_text(&options.runtime),
        annotations: non_empty_map(&options.annotations),
        ..config
    }
}

fn weights(io: &BlockIo) -> Vec<ResourcesBlkioWeightDevice> {
    let weights = io.device_weights.iter().map(|device| ResourcesBlkioWeightDevice {
        path: Some(device.path.clone()),
        weight: usize::try_from(device.rate).ok(),
    });
    weights.collect()
}

fn rates(devices: &[DeviceRate]) -> Option<Vec<ThrottleDevice>> {
    let rates = devices.iter().map(|device| ThrottleDevice {
        path: Some(device.path.clone()),
        rate: Some(signed(device.rate)),
    });
    non_empty(&rates.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use bollard::models::HostConfig;
    use serde_json::json;
    use shoal_proto::spec::engine::{BlockIo, DeviceRate, EngineOptions};

    use super::add;

    /// Checks the request, not a container, because the Engine silently discards settings that its kernel
    /// does not support.
    #[test]
    fn block_io_and_memory_options_are_in_the_request() {
        let rate = |rate| {
            vec![DeviceRate {
                path: "/dev/sda".to_owned(),
                rate,
            }]
        };
        let options = EngineOptions {
            memory_swap_bytes: Some(-1),
            swappiness: Some(0),
            oom_kill_disable: true,
            block_io: BlockIo {
                weight: 300,
                device_weights: rate(400),
                read_bps: rate(1),
                write_bps: rate(2),
                read_iops: rate(3),
                write_iops: rate(4),
            },
            storage: [("size".to_owned(), "1G".to_owned())].into(),
            ..EngineOptions::default()
        };
        let request = serde_json::to_value(add(HostConfig::default(), &options)).expect("JSON");
        let throttle = |rate: i64| json!([{"Path": "/dev/sda", "Rate": rate}]);
        let expected = json!({
            "MemorySwap": -1,
            "MemorySwappiness": 0,
            "OomKillDisable": true,
            "BlkioWeight": 300,
            "BlkioWeightDevice": [{"Path": "/dev/sda", "Weight": 400}],
            "BlkioDeviceReadBps": throttle(1),
            "BlkioDeviceWriteBps": throttle(2),
            "BlkioDeviceReadIOps": throttle(3),
            "BlkioDeviceWriteIOps": throttle(4),
            "StorageOpt": {"size": "1G"},
        });
        assert_eq!(request, expected);
        let defaults = add(HostConfig::default(), &EngineOptions::default());
        assert_eq!(
            defaults,
            HostConfig::default(),
            "unset options keep the Engine's defaults"
        );
    }
}

//! Converts a `ContainerPlan` into the body of the Engine's create-container request. Rejects settings that
//! the Engine's API version does not support.

use std::collections::{BTreeMap, HashMap};

use bollard::models::{
    ContainerCreateBody, DeviceMapping, DeviceRequest, EndpointIpamConfig, EndpointSettings, HealthConfig,
    HostConfig, HostConfigLogConfig, Mount as EngineMount, MountBindOptions, MountBindOptionsPropagationEnum,
    MountImageOptions, MountTmpfsOptions, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig,
    NetworkingConfig, PortBinding, PortMap, ResourcesUlimits, RestartPolicy, RestartPolicyNameEnum,
};
use shoal_proto::object::network::OPTION_INTERFACE;
use shoal_proto::object::service::HostPort;
use shoal_proto::spec::container::{BindRecursion, ContainerSpec, HealthCheck, LogDriver, Mount, MountKind};

use super::{options, volume};
use crate::engine::{Attachment, ContainerPlan, EngineError, EngineResult, FileMount, NetworkMode};

/// First API version (Engine 28) with `GwPriority`, which selects the network of the default route.
const API_GATEWAY_PRIORITY: (u32, u32) = (1, 48);
const NANOS_PER_MS: u64 = 1_000_000;
/// A `docker run` security option that the API expresses as empty lists of masked and read-only paths.
const UNCONFINED_SYSTEM_PATHS: &str = "systempaths=unconfined";

/// Builds the create-container request for an Engine with API version `api`.
pub(super) fn body(
    plan: &ContainerPlan,
    log: &LogDriver,
    api: (u32, u32),
) -> EngineResult<ContainerCreateBody> {
    if let NetworkMode::Bridges(bridges) = &plan.network_mode
        && bridges
            .iter()
            .any(|bridge| bridge.options.contains_key(OPTION_INTERFACE))
    {
        require_api(api, (1, 49), "interface_name of a network")?;
    }
    let spec = &plan.spec;
    let ports = plan.host_ports.iter().map(port_key).collect::<Vec<_>>();
    Ok(ContainerCreateBody {
        hostname: spec.hostname.clone(),
        domainname: non_empty_text(&spec.engine.domain_name),
        user: spec.user.clone(),
        tty: Some(spec.tty),
        open_stdin: Some(spec.open_stdin),
        env: non_empty(&spec.env),
        cmd: spec.command.clone(),
        entrypoint: spec.entrypoint.clone(),
        healthcheck: spec.health.as_ref().map(|check| health(check, api)).transpose()?,
        image: Some(plan.image.clone()),
        working_dir: spec.dir.clone(),
        labels: Some(plan.labels.as_ref().clone().into_iter().collect()),
        stop_signal: spec.stop_signal.clone(),
        stop_timeout: spec.stop_grace_ms.map(|ms| signed(ms.div_ceil(1_000))),
        exposed_ports: non_empty(&ports),
        host_config: Some(host_config(plan, log, api)?),
        networking_config: networking(plan, api),
        ..ContainerCreateBody::default()
    })
}

fn host_config(plan: &ContainerPlan, log: &LogDriver, api: (u32, u32)) -> EngineResult<HostConfig> {
    let spec = &plan.spec;
    let limits = plan.resources.limits;
    let (unconfined, security): (Vec<_>, Vec<_>) = spec
        .security_opt
        .iter()
        .cloned()
        .partition(|option| option == UNCONFINED_SYSTEM_PATHS);
    // An empty list lifts the restrictions, and `None` keeps the Engine's defaults.
    let system_paths = (!unconfined.is_empty()).then(Vec::new);
    let tmpfs: HashMap<String, String> = spec.mounts.iter().filter_map(tmpfs_entry).collect();
    let config = HostConfig {
        nano_cpus: nonzero(limits.nano_cpus),
        memory: nonzero(limits.memory_bytes),
        memory_reservation: nonzero(plan.resources.reservations.memory_bytes),
        pids_limit: nonzero(limits.pids),
        mounts: Some(mounts(plan, api)?),
        tmpfs: (!tmpfs.is_empty()).then_some(tmpfs),
        devices: non_empty(&devices(spec)),
        device_requests: non_empty(&device_requests(plan)),
        init: spec.init,
        ulimits: non_empty(&ulimits(spec)),
        log_config: Some(log_config(log)),
        network_mode: Some(network_mode(plan)),
        port_bindings: port_bindings(&plan.host_ports),
        // The Engine must not restart the container: a failed task is replaced by a new one.
        restart_policy: Some(RestartPolicy {
            name: Some(RestartPolicyNameEnum::NO),
            maximum_retry_count: None,
        }),
        cap_add: non_empty(&spec.cap_add),
        cap_drop: non_empty(&spec.cap_drop),
        dns: non_empty(&spec.dns.nameservers),
        dns_search: non_empty(&spec.dns.search),
        dns_options: non_empty(&spec.dns.options),
        extra_hosts: non_empty(&extra_hosts(&spec.hosts)?),
        group_add: non_empty(&spec.groups),
        oom_score_adj: spec.oom_score_adj,
        privileged: Some(spec.privileged),
        readonly_rootfs: Some(spec.read_only),
        security_opt: non_empty(&security),
        masked_paths: system_paths.clone(),
        readonly_paths: system_paths,
        shm_size: spec.shm_bytes.map(signed),
        sysctls: non_empty_map(&spec.sysctls),
        ..HostConfig::default()
    };
    if !spec.engine.annotations.is_empty() {
        require_api(api, (1, 43), "annotations")?;
    }
    Ok(options::add(config, &spec.engine))
}

fn health(check: &HealthCheck, api: (u32, u32)) -> EngineResult<HealthConfig> {
    if check.start_interval_ms > 0 {
        require_api(api, (1, 44), "start_interval of a health check")?;
    }
    let nanos = |ms: u64| nonzero(ms.saturating_mul(NANOS_PER_MS));
    Ok(HealthConfig {
        test: non_empty(&check.test),
        interval: nanos(check.interval_ms),
        timeout: nanos(check.timeout_ms),
        retries: nonzero(u64::from(check.retries)),
        start_period: nanos(check.start_period_ms),
        start_interval: nanos(check.start_interval_ms),
    })
}

fn mounts(plan: &ContainerPlan, api: (u32, u32)) -> EngineResult<Vec<EngineMount>> {
    let spec_mounts = plan
        .spec
        .mounts
        .iter()
        .filter(|mount| tmpfs_entry(mount).is_none());
    let spec_mounts = spec_mounts.map(|mount| spec_mount(mount, api));
    let files = plan.files.iter().map(|file| Ok(file_mount(file)));
    spec_mounts.chain(files).collect()
}

/// Returns the destination and the `mount` option string of a tmpfs mount with options that the Engine's
/// `Mount` type cannot express. Returns `None` for all other mounts.
fn tmpfs_entry(mount: &Mount) -> Option<(String, String)> {
    let MountKind::Tmpfs {
        size_bytes,
        mode,
        options,
    } = &mount.kind
    else {
        return None;
    };
    if options.is_empty() {
        return None;
    }
    let mut parts = vec![options.clone()];
    parts.extend(mount.read_only.then(|| "ro".to_owned()));
    parts.extend((*size_bytes > 0).then(|| format!("size={size_bytes}")));
    parts.extend((*mode > 0).then(|| format!("mode={mode:o}")));
    Some((mount.destination.clone(), parts.join(",")))
}

/// Binds a secret or config file. Uses `Mount` because `Binds` creates a directory if the source is missing.
fn file_mount(file: &FileMount) -> EngineMount {
    EngineMount {
        target: Some(file.destination.clone()),
        source: Some(file.source.clone()),
        typ: Some(MountType::BIND),
        read_only: Some(true),
        ..EngineMount::default()
    }
}

/// Converts a mount from the container spec into the Engine's type.
fn spec_mount(mount: &Mount, api: (u32, u32)) -> EngineResult<EngineMount> {
    let mut converted = EngineMount {
        target: Some(mount.destination.clone()),
        read_only: Some(mount.read_only),
        ..EngineMount::default()
    };
    match &mount.kind {
        MountKind::Bind {
            source,
            propagation,
            recursion,
            ..
        } => {
            converted.typ = Some(MountType::BIND);
            converted.source = Some(source.clone());
            converted.bind_options = bind_options(propagation, *recursion, api)?;
        }
        MountKind::Volume {
            name,
            driver,
            driver_options,
            labels,
            no_copy,
            subpath,
        } => {
            if !subpath.is_empty() {
                require_api(api, (1, 45), "subpath of a volume")?;
            }
            converted.typ = Some(MountType::VOLUME);
            converted.source = non_empty_text(name);
            let has_driver = !driver.is_empty() || !driver_options.is_empty();
            converted.volume_options = Some(MountVolumeOptions {
                no_copy: Some(*no_copy),
                labels: non_empty_map(labels),
                driver_config: has_driver.then(|| MountVolumeOptionsDriverConfig {
                    name: Some(volume::driver_name(driver)),
                    options: Some(driver_options.clone().into_iter().collect()),
                }),
                subpath: non_empty_text(subpath),
            });
        }
        MountKind::Tmpfs { size_bytes, mode, .. } => {
            converted.typ = Some(MountType::TMPFS);
            let mode = nonzero(u64::from(*mode));
            converted.tmpfs_options = Some(MountTmpfsOptions {
                size_bytes: nonzero(*size_bytes),
                mode,
                options: None,
            });
        }
        MountKind::Image { image, subpath } => {
            require_api(api, (1, 48), "an image mount")?;
            converted.typ = Some(MountType::IMAGE);
            converted.source = Some(image.clone());
            converted.image_options = (!subpath.is_empty()).then(|| MountImageOptions {
                subpath: Some(subpath.clone()),
            });
        }
    }
    Ok(converted)
}

fn bind_options(
    propagation: &str,
    recursion: BindRecursion,
    api: (u32, u32),
) -> EngineResult<Option<MountBindOptions>> {
    if matches!(recursion, BindRecursion::Writable | BindRecursion::ReadOnly) {
        require_api(api, (1, 44), "bind.recursive of a mount")?;
    }
    let flag_if = |wanted| (recursion == wanted).then_some(true);
    let options = MountBindOptions {
        non_recursive: flag_if(BindRecursion::Disabled),
        read_only_non_recursive: flag_if(BindRecursion::Writable),
        read_only_force_recursive: flag_if(BindRecursion::ReadOnly),
        ..MountBindOptions::default()
    };
    if propagation.is_empty() {
        return Ok((recursion != BindRecursion::Enabled).then_some(options));
    }
    let parsed = propagation
        .parse::<MountBindOptionsPropagationEnum>()
        .map_err(|_| {
            EngineError::Rejected(format!(
                "invalid bind mount propagation {propagation:?}: expected one of private, rprivate, shared, \
             rshared, slave, rslave"
            ))
        })?;
    Ok(Some(MountBindOptions {
        propagation: Some(parsed),
        ..options
    }))
}

fn devices(spec: &ContainerSpec) -> Vec<DeviceMapping> {
    let or_default =
        |value: &str, default: &str| Some(if value.is_empty() { default } else { value }.to_owned());
    let mapped = spec.devices.iter().map(|device| DeviceMapping {
        path_on_host: Some(device.host.clone()),
        path_in_container: or_default(&device.container, &device.host),
        cgroup_permissions: or_default(&device.permissions, "rwm"),
    });
    mapped.collect()
}

fn device_requests(plan: &ContainerPlan) -> Vec<DeviceRequest> {
    let mapped = plan.device_requests.iter().map(|request| DeviceRequest {
        driver: Some(request.driver.clone()),
        count: None,
        device_ids: Some(request.ids.clone()),
        capabilities: Some(vec![request.capabilities.clone()]),
        options: Some(request.options.clone().into_iter().collect()),
    });
    mapped.collect()
}

fn ulimits(spec: &ContainerSpec) -> Vec<ResourcesUlimits> {
    let mapped = spec.ulimits.iter().map(|limit| ResourcesUlimits {
        name: Some(limit.name.clone()),
        soft: Some(limit.soft),
        hard: Some(limit.hard),
    });
    mapped.collect()
}

/// Converts the log driver. An empty name selects the Engine's default driver.
fn log_config(log: &LogDriver) -> HostConfigLogConfig {
    HostConfigLogConfig {
        typ: Some(log.name.clone()),
        config: Some(log.options.clone().into_iter().collect()),
    }
}

fn network_mode(plan: &ContainerPlan) -> String {
    match &plan.network_mode {
        NetworkMode::Host => "host".to_owned(),
        NetworkMode::None => "none".to_owned(),
        NetworkMode::Bridges(bridges) => bridges
            .first()
            .map_or_else(|| "bridge".to_owned(), |first| first.network.clone()),
    }
}

/// Returns the endpoint settings of the first network. The others are connected after the container is
/// created.
fn networking(plan: &ContainerPlan, api: (u32, u32)) -> Option<NetworkingConfig> {
    let NetworkMode::Bridges(bridges) = &plan.network_mode else {
        return None;
    };
    let first = bridges.first()?;
    let endpoints = HashMap::from([(first.network.clone(), endpoint(first, api))]);
    Some(NetworkingConfig {
        endpoints_config: Some(endpoints),
    })
}

/// Returns the endpoint settings for one network attachment.
pub(super) fn endpoint(attachment: &Attachment, api: (u32, u32)) -> EndpointSettings {
    // Older Engines pick the same network by themselves, because `is_default_route` mirrors their ordering.
    let is_gateway = attachment.is_default_route && api >= API_GATEWAY_PRIORITY;
    EndpointSettings {
        gw_priority: is_gateway.then_some(1),
        ipam_config: attachment.address.map(|address| EndpointIpamConfig {
            ipv4_address: Some(address.to_string()),
            ipv6_address: attachment.ipv6_address.map(|address| address.to_string()),
            ..EndpointIpamConfig::default()
        }),
        driver_opts: non_empty_map(&attachment.options),
        ..EndpointSettings::default()
    }
}

fn port_key(port: &HostPort) -> String {
    format!("{}/{}", port.container_port, port.protocol)
}

fn port_bindings(ports: &[HostPort]) -> Option<PortMap> {
    let mut map = PortMap::new();
    for port in ports {
        let binding = PortBinding {
            host_ip: port.host_ip.map(|address| address.to_string()),
            // An empty string lets the Engine choose the port.
            host_port: Some(if port.published_port == 0 {
                String::new()
            } else {
                port.published_port.to_string()
            }),
        };
        map.entry(port_key(port))
            .or_default()
            .get_or_insert_default()
            .push(binding);
    }
    (!map.is_empty()).then_some(map)
}

/// Converts `IP name...` lines into the Engine's `name:IP` entries.
fn extra_hosts(lines: &[String]) -> EngineResult<Vec<String>> {
    let mut entries = Vec::new();
    for line in lines {
        let fields: Vec<&str> = line.split_whitespace().collect();
        match fields.as_slice() {
            [address, names @ ..] if !names.is_empty() => {
                entries.extend(names.iter().map(|name| format!("{name}:{address}")));
            }
            _ => {
                return Err(EngineError::Rejected(format!(
                    "hosts line {line:?}: expected an address and names"
                )));
            }
        }
    }
    Ok(entries)
}

fn require_api(api: (u32, u32), minimum: (u32, u32), feature: &str) -> EngineResult<()> {
    if api >= minimum {
        return Ok(());
    }
    Err(EngineError::UnsupportedFeature {
        feature: feature.to_owned(),
        api: format!("{}.{}", api.0, api.1),
        required_api: format!("{}.{}", minimum.0, minimum.1),
    })
}

/// Converts a number for the Engine's API. Zero means unset.
pub(super) fn nonzero(value: u64) -> Option<i64> {
    (value > 0).then(|| signed(value))
}

pub(super) fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

pub(super) fn non_empty<T: Clone>(list: &[T]) -> Option<Vec<T>> {
    (!list.is_empty()).then(|| list.to_vec())
}

pub(super) fn non_empty_text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(super) fn non_empty_map(map: &BTreeMap<String, String>) -> Option<HashMap<String, String>> {
    (!map.is_empty()).then(|| map.clone().into_iter().collect())
}

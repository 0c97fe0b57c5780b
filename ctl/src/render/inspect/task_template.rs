//! Converts a task template to JSON with Docker's field names.

use serde_json::{Value, json};
use shoal_proto::object::service::{
    NetworkTarget, RestartCondition, RoutingPreference, ServiceSettings, TaskTemplate,
};
use shoal_proto::spec::container::{BindRecursion, ContainerSpec, FileTarget, HealthCheck, Mount, MountKind};
use shoal_proto::spec::engine::{DeviceRate, EngineOptions};
use shoal_proto::spec::generic::{GenericResources, Quantity, ResourceAmount};
use shoal_proto::spec::hook::Hook;
use shoal_proto::spec::resources::Resources;

/// Nanoseconds per millisecond. Docker reports durations in nanoseconds.
pub(crate) const NANOS_PER_MS: u64 = 1_000_000;

/// Builds a service's `Spec.TaskTemplate`.
pub(super) fn task(template: &TaskTemplate, settings: &ServiceSettings) -> Value {
    let network = |target: &NetworkTarget| match target {
        NetworkTarget::Named(name) => name.clone(),
        NetworkTarget::Cluster(id) => id.to_string(),
        NetworkTarget::Host => "host".to_owned(),
        NetworkTarget::None => "none".to_owned(),
    };
    let networks: Vec<Value> = template
        .networks
        .iter()
        .map(|n| json!({"Target": network(&n.network), "Aliases": n.aliases, "DriverOpts": n.driver_options}))
        .collect();
    let placement = &template.placement;
    json!({
        "ContainerSpec": container(&template.container),
        "Resources": {
            "Limits": resources(&template.resources.limits),
            "Reservations": reservations(template),
        },
        "RestartPolicy": restart(settings),
        "Placement": {
            "Constraints": placement.constraints,
            "Preferences": placement.spread.iter().map(|s| json!({"Spread": {"SpreadDescriptor": s}})).collect::<Vec<_>>(),
            "MaxReplicas": placement.max_replicas_per_node,
            "MaxSkew": placement.max_skew,
            "Platforms": placement.platforms.iter().map(|p| json!({"OS": p.os, "Architecture": p.arch})).collect::<Vec<_>>(),
        },
        "Networks": networks,
        "LogDriver": template.log_driver.as_ref().map(|l| json!({"Name": l.name, "Options": l.options})),
        "ForceUpdate": template.force_update,
        "Runtime": "container",
        "DockerAPI": template.docker_api.map(|access| access.to_string()),
    })
}

/// Lists the ingress and host-mode ports.
pub(super) fn ports(template: &TaskTemplate, settings: &ServiceSettings) -> Vec<Value> {
    let ingress = settings.ingress_ports.iter().map(|p| {
        json!({"Name": p.name, "Protocol": p.protocol.to_string(), "TargetPort": p.container_port, "PublishedPort": p.published_port,
            "PublishMode": "ingress", "HostIP": p.host_ip, "PreferLocal": p.prefer == Some(RoutingPreference::Local),
            "Preview": p.preview})
    });
    let host = template.host_ports.iter().map(|p| {
        json!({"Protocol": p.protocol.to_string(), "TargetPort": p.container_port, "PublishedPort": p.published_port,
            "PublishMode": "host", "HostIP": p.host_ip})
    });
    ingress.chain(host).collect()
}

/// Builds `RestartPolicy`.
fn restart(settings: &ServiceSettings) -> Value {
    let condition = match settings.restart.condition {
        RestartCondition::None => "none",
        RestartCondition::OnFailure => "on-failure",
        RestartCondition::Any => "any",
    };
    json!({
        "Condition": condition,
        "Delay": settings.restart.delay_ms * NANOS_PER_MS,
        "MaxAttempts": settings.restart.max_attempts,
        "Window": settings.restart.window_ms * NANOS_PER_MS,
    })
}

fn resources(resources: &Resources) -> Value {
    json!({"NanoCPUs": resources.nano_cpus, "MemoryBytes": resources.memory_bytes, "Pids": resources.pids})
}

/// Builds `Reservations`, including generic resources. Of Docker's two forms, discrete and named, Swarm
/// services can request only the first.
fn reservations(template: &TaskTemplate) -> Value {
    let mut value = resources(&template.resources.reservations);
    if template.generic.is_empty() {
        return value;
    }
    let requests = template
        .generic
        .iter()
        .map(|(kind, request)| match &request.quantity {
            Quantity::Count(count) => json!({"DiscreteResourceSpec": {"Kind": kind, "Value": count}}),
            Quantity::All => json!({"AllOfKind": kind}),
            Quantity::Specific(names) => {
                json!({"NamedResourceSpec": {"Kind": kind, "Value": names.join(",")}})
            }
        });
    value["GenericResources"] = requests.collect();
    value
}

/// Converts the generic resources that a node advertises or a task holds to Docker's format, with one entry
/// per named resource.
pub(crate) fn generic_resources(resources: &GenericResources) -> Value {
    let convert = |(kind, amount): (&String, &ResourceAmount)| match amount {
        ResourceAmount::Count(count) => vec![json!({"DiscreteResourceSpec": {"Kind": kind, "Value": count}})],
        ResourceAmount::Named(names) => names
            .iter()
            .map(|name| json!({"NamedResourceSpec": {"Kind": kind, "Value": name}}))
            .collect(),
    };
    resources.iter().flat_map(convert).collect()
}

/// Builds `ContainerSpec`. Docker calls the entrypoint `Command` and the command `Args`.
fn container(spec: &ContainerSpec) -> Value {
    let image = spec
        .image_digest
        .as_ref()
        .map_or_else(|| spec.image.clone(), |d| format!("{}@{d}", spec.image));
    let fields = json!({
        "Image": image,
        "Labels": spec.labels,
        "Command": spec.entrypoint,
        "Args": spec.command,
        "Hostname": spec.hostname,
        "Env": spec.env,
        "Dir": spec.dir,
        "User": spec.user,
        "Groups": spec.groups,
        "TTY": spec.tty,
        "OpenStdin": spec.open_stdin,
        "ReadOnly": spec.read_only,
        "Init": spec.init,
        "StopSignal": spec.stop_signal,
        "StopGracePeriod": spec.stop_grace_ms.map(|ms| ms * NANOS_PER_MS),
        "Healthcheck": spec.health.as_ref().map(health),
        "Mounts": spec.mounts.iter().map(mount).collect::<Vec<_>>(),
        "Secrets": files("Secret", spec.secrets.iter().map(|s| (s.secret.map(|i| i.to_string()), &s.name, &s.file))),
        "Configs": files("Config", spec.configs.iter().map(|c| (c.config.map(|i| i.to_string()), &c.name, &c.file))),
        "Hosts": spec.hosts,
        "DNSConfig": {"Nameservers": spec.dns.nameservers, "Search": spec.dns.search, "Options": spec.dns.options},
        "CapabilityAdd": spec.cap_add,
        "CapabilityDrop": spec.cap_drop,
        "Privileged": spec.privileged,
        "SecurityOpt": spec.security_opt,
        "Sysctls": spec.sysctls,
        "Ulimits": spec.ulimits.iter().map(|u| json!({"Name": u.name, "Soft": u.soft, "Hard": u.hard})).collect::<Vec<_>>(),
        "Devices": spec.devices.iter()
            .map(|d| json!({"PathOnHost": d.host, "PathInContainer": d.container, "CgroupPermissions": d.permissions}))
            .collect::<Vec<_>>(),
        "ShmSize": spec.shm_bytes,
        "OomScoreAdj": spec.oom_score_adj,
        "HostConfig": engine(&spec.engine),
        "PostStart": spec.hooks.post_start.iter().map(hook).collect::<Vec<_>>(),
        "PreStop": spec.hooks.pre_stop.iter().map(hook).collect::<Vec<_>>(),
    });
    without_empty(fields)
}

/// Converts a lifecycle hook, using the field names of a Docker exec.
fn hook(hook: &Hook) -> Value {
    without_empty(json!({
        "Cmd": hook.argv,
        "Env": hook.env,
        "User": (!hook.user.is_empty()).then_some(&hook.user),
        "WorkingDir": (!hook.directory.is_empty()).then_some(&hook.directory),
        "Privileged": hook.privileged,
    }))
}

/// Converts the options that Swarm services lack, using the field names of Docker containers.
fn engine(options: &EngineOptions) -> Value {
    let rates = |devices: &[DeviceRate], value_key: &str| {
        let convert = |device: &DeviceRate| json!({"Path": device.path, value_key: device.rate});
        devices.iter().map(convert).collect::<Vec<_>>()
    };
    let non_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
    let nonzero = |number: u64| (number != 0).then_some(number);
    let io = &options.block_io;
    let fields = json!({
        "IpcMode": options.ipc.as_str(),
        "PidMode": options.pid.as_str(),
        "UTSMode": options.uts.as_str(),
        "UsernsMode": options.users.as_str(),
        "CgroupnsMode": options.cgroup.as_str(),
        "CgroupParent": non_empty(&options.cgroup_parent),
        "Domainname": non_empty(&options.domain_name),
        "CpusetCpus": non_empty(&options.cpuset),
        "CpuShares": nonzero(options.cpu_shares),
        "MemorySwap": options.memory_swap_bytes,
        "MemorySwappiness": options.swappiness,
        "OomKillDisable": options.oom_kill_disable,
        "BlkioWeight": nonzero(io.weight.into()),
        "BlkioWeightDevice": rates(&io.device_weights, "Weight"),
        "BlkioDeviceReadBps": rates(&io.read_bps, "Rate"),
        "BlkioDeviceWriteBps": rates(&io.write_bps, "Rate"),
        "BlkioDeviceReadIOps": rates(&io.read_iops, "Rate"),
        "BlkioDeviceWriteIOps": rates(&io.write_iops, "Rate"),
        "DeviceCgroupRules": options.device_rules,
        "StorageOpt": options.storage,
        "Runtime": non_empty(&options.runtime),
        "Annotations": options.annotations,
    });
    without_empty(fields)
}

fn health(check: &HealthCheck) -> Value {
    json!({
        "Test": check.test,
        "Interval": check.interval_ms * NANOS_PER_MS,
        "Timeout": check.timeout_ms * NANOS_PER_MS,
        "StartPeriod": check.start_period_ms * NANOS_PER_MS,
        "StartInterval": check.start_interval_ms * NANOS_PER_MS,
        "Retries": check.retries,
    })
}

fn mount(mount: &Mount) -> Value {
    let base = |kind: &str, source: &str| json!({"Type": kind, "Source": source, "Target": mount.destination, "ReadOnly": mount.read_only});
    let (mut value, key, options) = match &mount.kind {
        MountKind::Bind {
            source,
            propagation,
            create,
            recursion,
        } => (
            base("bind", source),
            "BindOptions",
            json!({"Propagation": propagation, "CreateMountpoint": create,
                "NonRecursive": *recursion == BindRecursion::Disabled,
                "ReadOnlyNonRecursive": *recursion == BindRecursion::Writable,
                "ReadOnlyForceRecursive": *recursion == BindRecursion::ReadOnly}),
        ),
        MountKind::Volume {
            name,
            driver,
            driver_options,
            labels,
            no_copy,
            subpath,
        } => {
            let options = json!({"NoCopy": no_copy, "Labels": labels, "Subpath": subpath,
                "DriverConfig": {"Name": driver, "Options": driver_options}});
            (base("volume", name), "VolumeOptions", options)
        }
        MountKind::Image { image, subpath } => {
            (base("image", image), "ImageOptions", json!({"Subpath": subpath}))
        }
        MountKind::Tmpfs {
            size_bytes,
            mode,
            options,
        } => (
            base("tmpfs", ""),
            "TmpfsOptions",
            json!({"SizeBytes": size_bytes, "Mode": mode, "Options": options}),
        ),
    };
    value[key] = options;
    value
}

/// Builds `Secrets` or `Configs`. `kind` is `Secret` or `Config`, and `uses` yields the id, name and target
/// of each.
fn files<'a>(
    kind: &str,
    uses: impl Iterator<Item = (Option<String>, &'a String, &'a FileTarget)>,
) -> Vec<Value> {
    let convert = |(id, name, file): (Option<String>, &String, &FileTarget)| {
        let mut value =
            json!({"File": {"Name": file.path, "UID": file.uid, "GID": file.gid, "Mode": file.mode}});
        value[format!("{kind}ID")] = json!(id);
        value[format!("{kind}Name")] = json!(name);
        value
    };
    uses.map(convert).collect()
}

/// Removes null, false and empty collection fields, since Docker omits unset fields.
fn without_empty(mut value: Value) -> Value {
    if let Value::Object(fields) = &mut value {
        fields.retain(|_, field| match field {
            Value::Null | Value::Bool(false) => false,
            Value::Array(items) => !items.is_empty(),
            Value::Object(fields) => !fields.is_empty(),
            _ => true,
        });
    }
    value
}

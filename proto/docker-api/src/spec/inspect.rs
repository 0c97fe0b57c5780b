//! A service spec as `shoal service inspect` and `shoal stack inspect` print it.
//!
//! Each function takes an object from `write` and lists only the differences, on which scripts may rely:
//!
//! - The settings that Swarm lacks are added.
//! - Zero values are shown, except in `Mode` and at the top level of `ContainerSpec`.
//! - Values appear as they are stored, where `write` respells them for Docker's clients.

use serde_json::{Value, json};
use shoal_proto::object::service::{RoutingPreference, SchedulingMode, ServiceSettings, TaskTemplate};
use shoal_proto::object::update::UpdatePolicy;
use shoal_proto::spec::container::{ContainerSpec, FileTarget, Mount, MountKind};
use shoal_proto::spec::engine::{DeviceRate, EngineOptions};
use shoal_proto::spec::generic::Quantity;
use shoal_proto::spec::hook::Hook;
use shoal_proto::spec::option::{DockerKey, OptionKind, PLAIN_OPTIONS};
use shoal_proto::spec::resources::Resources;

use super::{model, option, write};
use crate::json::{FullJson, unless_zero};
use crate::time::to_nanos;

/// Builds a service's `Spec`.
pub fn service_spec(name: &str, settings: &ServiceSettings, template: &TaskTemplate) -> Value {
    let docker = write::service_spec(name, settings, template);
    let mut mode = json!(docker.mode);
    if let SchedulingMode::ReplicatedJob { max_concurrent, .. } = settings.mode {
        mode["ReplicatedJob"]["MaxConcurrent"] = json!(max_concurrent);
    }
    let changes = json!({
        "TaskTemplate": task_spec(settings, template),
        "Mode": mode,
        "UpdateConfig": update_config(&settings.update),
        "RollbackConfig": update_config(&settings.rollback),
        "EndpointSpec": amend(&docker.endpoint, json!({"Ports": ports(settings, template)})),
    });
    without(amend(&docker, changes), &["Networks"])
}

fn update_config(policy: &UpdatePolicy) -> Value {
    let changes = json!({
        "ProgressDeadline": to_nanos(policy.progress_deadline_ms),
        "PauseAfter": policy.pause_after.as_str(),
    });
    amend(&write::update_config(policy), changes)
}

fn ports(settings: &ServiceSettings, template: &TaskTemplate) -> Value {
    let ingress = settings.ingress_ports.iter().map(|port| {
        let is_local = port.prefer == Some(RoutingPreference::Local);
        let changes = json!({"HostIP": port.host_ip, "PreferLocal": is_local, "Preview": port.preview});
        amend(&write::ingress_port(port), changes)
    });
    let host = template.host_ports.iter().map(|port| {
        let changes = json!({"HostIP": port.host_ip});
        without(amend(&write::host_port(port), changes), &["Name"])
    });
    ingress.chain(host).collect()
}

/// Builds a service's `Spec.TaskTemplate`.
pub fn task_spec(settings: &ServiceSettings, template: &TaskTemplate) -> Value {
    let mut docker = write::task_spec(template);
    // Unlike Docker's list, this one includes the ingress network.
    docker.networks = template.networks.iter().map(write::network_attachment).collect();
    let restart = docker.restart.insert(write::restart_policy(&settings.restart));
    restart.window.get_or_insert(0);
    let changes = json!({
        "ContainerSpec": container_spec(&template.container),
        "Resources": {"Limits": resources(&template.resources.limits), "Reservations": reservations(template)},
        "Placement": amend(&docker.placement, json!({"MaxSkew": template.placement.max_skew})),
        "DockerAPI": template.docker_api.map(|access| access.to_string()),
    });
    amend(&docker, changes)
}

fn resources(resources: &Resources) -> Value {
    let value = amend(&write::resources(resources), json!({"Pids": resources.pids}));
    without(value, &["GenericResources"])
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

fn container_spec(spec: &ContainerSpec) -> Value {
    let mut docker = write::container_spec(spec);
    docker.dns.get_or_insert_default();
    docker.image = write::image(spec);
    let secrets = docker
        .secrets
        .iter()
        .zip(spec.secret_files())
        .map(|(json, used)| {
            let id = unless_zero(json.id.clone());
            amend(
                json,
                json!({"SecretID": id, "File": file(&json.file, &used.file)}),
            )
        });
    let configs = docker.configs.iter().zip(&spec.configs).map(|(json, used)| {
        let id = unless_zero(json.id.clone());
        amend(
            json,
            json!({"ConfigID": id, "File": file(&json.file, &used.file)}),
        )
    });
    let mut changes = json!({
        // In these four, an empty string differs from an unset value.
        "Hostname": spec.hostname, "Dir": spec.dir, "User": spec.user, "StopSignal": spec.stop_signal,
        "Mounts": spec.mounts.iter().map(mount).collect::<Value>(),
        "Secrets": secrets.collect::<Value>(),
        "SecretEnv": spec.secret_variables()
            .map(|(name, used)| json!({"Name": name, "SecretName": used.name}))
            .collect::<Vec<_>>(),
        "Configs": configs.collect::<Value>(),
        "Privileged": spec.privileged,
        "SecurityOpt": spec.security_opt,
        "Devices": spec.devices.iter()
            .map(|d| json!({"PathOnHost": d.host, "PathInContainer": d.container, "CgroupPermissions": d.permissions}))
            .collect::<Vec<_>>(),
        "ShmSize": spec.shm_bytes,
        "PullPolicy": spec.pull.as_str(),
        "HostConfig": engine(&spec.engine),
        "PostStart": spec.hooks.post_start.iter().map(hook).collect::<Vec<_>>(),
        "PreStop": spec.hooks.pre_stop.iter().map(hook).collect::<Vec<_>>(),
    });
    for option in PLAIN_OPTIONS {
        let Some(value) = option.get(spec) else { continue };
        match option.docker_key {
            DockerKey::Swarm(key) => changes[key] = json!(value),
            DockerKey::HostConfig(key) => changes["HostConfig"][key] = json!(value),
        }
    }
    without_empty(without(amend(&docker, changes), &["Privileges", "Isolation"]))
}

/// Returns the values that a `--format` template sees for the omitted keys of a `ContainerSpec`.
pub fn container_zero_values() -> Value {
    let mut changes = json!({"Privileged": false, "SecurityOpt": [], "Devices": []});
    for (key, option) in option::in_swarm() {
        changes[key] = match option.kind {
            OptionKind::Switch(_) => json!(false),
            OptionKind::Integer(..) => json!(0),
            OptionKind::Text(..) => json!(""),
        };
    }
    amend(&model::ContainerSpec::default(), changes)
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
    let io = &options.block_io;
    let fields = json!({
        "IpcMode": options.ipc.as_str(),
        "PidMode": options.pid.as_str(),
        "UTSMode": options.uts.as_str(),
        "UsernsMode": options.users.as_str(),
        "CgroupnsMode": options.cgroup.as_str(),
        "Domainname": unless_zero(options.domain_name.clone()),
        "CpuShares": unless_zero(options.cpu_shares),
        "MemorySwap": options.memory_swap_bytes,
        "MemorySwappiness": options.swappiness,
        "BlkioWeight": unless_zero(io.weight),
        "BlkioWeightDevice": rates(&io.device_weights, "Weight"),
        "BlkioDeviceReadBps": rates(&io.read_bps, "Rate"),
        "BlkioDeviceWriteBps": rates(&io.write_bps, "Rate"),
        "BlkioDeviceReadIOps": rates(&io.read_iops, "Rate"),
        "BlkioDeviceWriteIOps": rates(&io.write_iops, "Rate"),
        "DeviceCgroupRules": options.device_rules,
        "StorageOpt": options.storage,
        "Annotations": options.annotations,
    });
    without_empty(fields)
}

/// Shows only the options of the mount's own type.
fn mount(mount: &Mount) -> Value {
    let docker = write::mount(mount);
    let (key, options) = match &mount.kind {
        MountKind::Bind { .. } => ("BindOptions", docker.bind.full_json()),
        MountKind::Volume { .. } => ("VolumeOptions", docker.volume.full_json()),
        MountKind::Image { .. } => ("ImageOptions", docker.image.full_json()),
        MountKind::Tmpfs { options, .. } => {
            ("TmpfsOptions", amend(&docker.tmpfs, json!({"Options": options})))
        }
    };
    let mut value = retain(docker.full_json(), |key, _| !key.ends_with("Options"));
    value[key] = options;
    value
}

fn file(docker: &model::FileTarget, file: &FileTarget) -> Value {
    amend(docker, json!({"UID": file.uid, "GID": file.gid}))
}

/// Returns `docker` with its zero values, and with the keys of `changes` added or replaced.
fn amend(docker: &impl FullJson, changes: Value) -> Value {
    let mut value = docker.full_json();
    if let (Value::Object(fields), Value::Object(changes)) = (&mut value, changes) {
        fields.extend(changes);
    }
    value
}

fn without(value: Value, keys: &[&str]) -> Value {
    retain(value, |key, _| !keys.contains(&key))
}

/// Removes null, false and empty collection fields, since Docker omits unset fields.
fn without_empty(value: Value) -> Value {
    retain(value, |_, field| match field {
        Value::Null | Value::Bool(false) => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    })
}

fn retain(mut value: Value, keep: impl Fn(&str, &Value) -> bool) -> Value {
    if let Value::Object(fields) = &mut value {
        fields.retain(|key, field| keep(key, field));
    }
    value
}

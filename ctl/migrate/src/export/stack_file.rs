//! Writes a stack's specs as a Compose file, without the defaults and the labels that a deploy adds.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use shoal_client::api::ContentKind;
use shoal_compose::yaml::emit;
use shoal_docker_api::stack_of;
use shoal_proto::object::service::{NetworkTarget, Protocol, SchedulingMode, ServiceSpec};
use shoal_proto::object::stack::{IMAGE_LABEL, NAMESPACE_LABEL};
use shoal_proto::spec::container::{BindRecursion, ContainerSpec, FileTarget, Mount, MountKind};
use shoal_proto::spec::option::PLAIN_OPTIONS;
use shoal_proto::spec::resources::Resources;
use shoal_text::values::format_duration;
use shoal_text::words::split_words;

use crate::group::{SharedObjects, Workload};

const DEFAULT_FILE_MODE: u32 = 0o444;

pub(super) fn config_path(name: &str) -> String {
    format!("configs/{name}")
}

pub(super) fn write(stack: &Workload, objects: &SharedObjects) -> String {
    let mut writer = StackWriter::new(&stack.spec.name, objects);
    for service in &stack.spec.services {
        let key = writer.short_name(&service.name).unwrap_or(&service.name);
        writer.file["services"][key] = writer.service(key, service);
    }
    emit::json_to_yaml(&writer.file)
}

struct StackWriter<'a> {
    stack: &'a str,
    objects: &'a SharedObjects,
    file: Value,
    /// The key of each declared object, by section and full name.
    keys: BTreeMap<(&'static str, String), String>,
}

impl<'a> StackWriter<'a> {
    fn new(stack: &'a str, objects: &'a SharedObjects) -> Self {
        Self {
            stack,
            objects,
            file: json!({"name": stack}),
            keys: BTreeMap::new(),
        }
    }

    fn short_name<'n>(&self, name: &'n str) -> Option<&'n str> {
        name.strip_prefix(self.stack)?.strip_prefix('_')
    }

    /// Declares an object in a top-level section, and returns its key. Without a `body`, the object is external.
    fn declare(&mut self, section: &'static str, name: &str, body: Option<Value>) -> String {
        if let Some(key) = self.keys.get(&(section, name.to_owned())) {
            return key.clone();
        }
        let mut key: String = self
            .short_name(name)
            .unwrap_or(name)
            .chars()
            .filter(|c| c.is_ascii_alphanumeric() || "-_.".contains(*c))
            .collect();
        while !self.file[section][&key].is_null() {
            key.push('_');
        }
        let implied_name = if body.is_some() {
            format!("{}_{key}", self.stack)
        } else {
            key.clone()
        };
        let mut body = body.map_or_else(|| json!({"external": true}), compact);
        if implied_name != name {
            body["name"] = name.into();
        }
        self.file[section][&key] = body;
        self.keys.insert((section, name.to_owned()), key.clone());
        key
    }

    fn service(&mut self, key: &str, service: &ServiceSpec) -> Value {
        let (template, spec) = (&service.template, &service.template.container);
        let mut body = container(spec);
        body["volumes"] = spec.mounts.iter().map(|mount| self.mount(mount)).collect();
        body["secrets"] = spec
            .secrets
            .iter()
            .map(|used| self.content(ContentKind::Secret, &used.name, &used.file))
            .collect();
        body["configs"] = spec
            .configs
            .iter()
            .map(|used| self.content(ContentKind::Config, &used.name, &used.file))
            .collect();
        body["logging"] = json!(
            template
                .log_driver
                .as_ref()
                .map(|log| compact(json!({"driver": log.name, "options": log.options})))
        );
        (body["ports"], body["deploy"]) = (ports(service), deploy(service));
        for attachment in &template.networks {
            match &attachment.network {
                NetworkTarget::Named(name) => {
                    let aliases: Vec<_> = attachment.aliases.iter().filter(|alias| *alias != key).collect();
                    body["networks"][self.network(name)] =
                        compact(json!({"aliases": aliases, "driver_opts": attachment.driver_options}));
                }
                NetworkTarget::Host => body["network_mode"] = "host".into(),
                NetworkTarget::None | NetworkTarget::Cluster(_) => body["network_mode"] = "none".into(),
            }
        }
        if entries(&body["networks"]).all(|(_, settings)| *settings == json!({})) {
            let keys: Vec<_> = entries(&body["networks"]).map(|(key, _)| key.clone()).collect();
            body["networks"] = json!((keys != ["default"]).then_some(keys));
        }
        let mut body = compact(body);
        if let Some(init) = spec.init {
            body["init"] = init.into();
        }
        body
    }

    fn network(&mut self, name: &str) -> String {
        let own = self
            .objects
            .networks
            .get(name)
            .filter(|spec| stack_of(&spec.labels) == self.stack);
        let body = own.map(|spec| {
            let ipam = json!({"config": [compact(json!({"subnet": spec.subnet, "gateway": spec.gateway}))]});
            json!({
                "driver": (spec.driver != "overlay").then_some(&spec.driver),
                "driver_opts": spec.driver_options,
                "labels": labels(&spec.labels),
                "internal": spec.internal,
                "attachable": spec.attachable,
                "enable_ipv6": spec.ipv6,
                "ipam": (!spec.subnet.is_empty()).then_some(ipam),
            })
        });
        self.declare("networks", name, body)
    }

    /// Secrets are external, because their values must not reach the disk.
    fn content(&mut self, kind: ContentKind, name: &str, file: &FileTarget) -> Value {
        let content = self
            .objects
            .contents
            .get(&(kind.as_str(), name.to_owned()))
            .map(|content| &content.spec);
        let own = content.filter(|spec| kind == ContentKind::Config && stack_of(&spec.labels) == self.stack);
        let body = own.map(|spec| json!({"file": config_path(name), "labels": labels(&spec.labels), "template_driver": spec.form.is_template().then_some("golang")}));
        let key = self.declare(
            if kind == ContentKind::Secret {
                "secrets"
            } else {
                "configs"
            },
            name,
            body,
        );
        let long = compact(json!({
            "source": key,
            "target": (file.path != key).then_some(&file.path),
            "uid": file.uid,
            "gid": file.gid,
            "mode": (file.mode != DEFAULT_FILE_MODE).then(|| format!("0{:o}", file.mode)),
        }));
        if entries(&long).count() == 1 {
            key.into()
        } else {
            long
        }
    }

    fn mount(
        &mut self,
        Mount {
            destination,
            read_only,
            kind,
        }: &Mount,
    ) -> Value {
        let (kind, source, options) = match kind {
            MountKind::Bind {
                source,
                propagation,
                create,
                recursion,
            } => {
                let recursive =
                    (*recursion != BindRecursion::Enabled).then(|| format!("{recursion:?}").to_lowercase());
                (
                    "bind",
                    source.clone(),
                    json!({"propagation": propagation, "create_host_path": create, "recursive": recursive}),
                )
            }
            MountKind::Volume {
                name,
                driver,
                driver_options,
                labels: own,
                no_copy,
                subpath,
            } => {
                let is_external = driver.is_empty() && driver_options.is_empty() && own.is_empty();
                let body = (!is_external)
                    .then(|| json!({"driver": driver, "driver_opts": driver_options, "labels": labels(own)}));
                let key = if name.is_empty() {
                    String::new()
                } else {
                    self.declare("volumes", name, body)
                };
                ("volume", key, json!({"nocopy": no_copy, "subpath": subpath}))
            }
            MountKind::Tmpfs { size_bytes, mode, .. } => (
                "tmpfs",
                String::new(),
                json!({"size": bytes(*size_bytes), "mode": (*mode != 0).then(|| format!("0{mode:o}"))}),
            ),
            MountKind::Image { image, subpath } => ("image", image.clone(), json!({"subpath": subpath})),
        };
        let (options, short) = (compact(options), format!("{source}:{destination}"));
        // The short syntax reads one letter before a colon as a Windows drive.
        if options == json!({}) && kind != "image" && source.len() > 1 && short.matches(':').count() == 1 {
            return format!("{short}{}", if *read_only { ":ro" } else { "" }).into();
        }
        compact(
            json!({"type": kind, "source": source, "target": destination, "read_only": read_only, kind: options}),
        )
    }
}

fn container(spec: &ContainerSpec) -> Value {
    let environment = spec.env.iter().map(|entry| {
        entry
            .split_once('=')
            .map_or((entry.as_str(), None), |(name, value)| (name, Some(value)))
    });
    let hosts = spec.hosts.iter().filter_map(|entry| entry.split_once(' '));
    let hosts = hosts.flat_map(|(address, names)| {
        names
            .split_whitespace()
            .map(move |name| format!("{name}:{address}"))
    });
    let duration = |ms: u64| (ms > 0).then(|| format_duration(ms));
    let health = spec.health.as_ref().map(|check| {
        compact(json!({
            "test": check.test,
            "interval": duration(check.interval_ms),
            "timeout": duration(check.timeout_ms),
            "start_period": duration(check.start_period_ms),
            "start_interval": duration(check.start_interval_ms),
            "retries": check.retries,
        }))
    });
    let ulimits = spec
        .ulimits
        .iter()
        .map(|limit| (&limit.name, json!({"soft": limit.soft, "hard": limit.hard})));
    let mut body = json!({
        "image": spec.image,
        "entrypoint": spec.entrypoint,
        "command": spec.command,
        "environment": Value::from_iter(environment),
        "labels": labels(&spec.labels),
        "hostname": spec.hostname,
        "working_dir": spec.dir,
        "user": spec.user,
        "group_add": spec.groups,
        "tty": spec.tty,
        "stdin_open": spec.open_stdin,
        "read_only": spec.read_only,
        "stop_signal": spec.stop_signal,
        "stop_grace_period": spec.stop_grace_ms.map(format_duration),
        "healthcheck": health,
        "extra_hosts": Value::from_iter(hosts),
        "dns": spec.dns.nameservers,
        "dns_search": spec.dns.search,
        "dns_opt": spec.dns.options,
        "cap_add": spec.cap_add,
        "cap_drop": spec.cap_drop,
        "security_opt": spec.security_opt,
        "sysctls": spec.sysctls,
        "ulimits": Value::from_iter(ulimits),
    });
    for option in PLAIN_OPTIONS {
        body[option.compose_key] = json!(option.get(spec));
    }
    body
}

fn ports(service: &ServiceSpec) -> Value {
    let ingress = service.settings.ingress_ports.iter().map(|port| {
        let protocol = if port.protocol == Protocol::Tcp {
            String::new()
        } else {
            format!("/{}", port.protocol)
        };
        json!(format!(
            "{}:{}{protocol}",
            port.published_port, port.container_port
        ))
    });
    let host = service.template.host_ports.iter().map(|port| {
        let protocol = (port.protocol != Protocol::Tcp).then(|| port.protocol.to_string());
        compact(json!({"target": port.container_port, "published": port.published_port, "protocol": protocol, "mode": "host"}))
    });
    ingress.chain(host).collect()
}

fn deploy(service: &ServiceSpec) -> Value {
    // Docker's JSON has the names that Compose uses for the policies' fields and values.
    let in_docker_form = |spec: &ServiceSpec| {
        serde_json::from_slice::<Value>(&shoal_docker_api::spec::to_json(spec)).unwrap_or_default()
    };
    let plain = ServiceSpec {
        settings: Default::default(),
        ..service.clone()
    };
    let (own, default) = (in_docker_form(service), in_docker_form(&plain));
    let (task, placement, limits) = (
        &own["TaskTemplate"],
        &service.template.placement,
        &service.template.resources,
    );
    let generic = task["Resources"]["Reservations"]["GenericResources"]
        .as_array()
        .into_iter()
        .flatten();
    let mut reservations = resources(&limits.reservations);
    reservations["generic_resources"] = generic.map(|wish| json!({"discrete_resource_spec": changed_fields(&wish["DiscreteResourceSpec"], &Value::Null)})).collect();
    let (mode, max_concurrent) = match service.settings.mode {
        SchedulingMode::Replicated { .. } => ("", 0),
        SchedulingMode::Global => ("global", 0),
        SchedulingMode::ReplicatedJob { max_concurrent, .. } => ("replicated-job", max_concurrent),
        SchedulingMode::GlobalJob => ("global-job", 0),
    };
    let mut body = compact(json!({
        "mode": mode,
        "max_concurrent": max_concurrent,
        "labels": labels(&service.settings.labels),
        "endpoint_mode": changed_fields(&own["EndpointSpec"], &default["EndpointSpec"])["mode"],
        "update_config": changed_fields(&own["UpdateConfig"], &default["UpdateConfig"]),
        "rollback_config": changed_fields(&own["RollbackConfig"], &default["RollbackConfig"]),
        "restart_policy": changed_fields(&task["RestartPolicy"], &default["TaskTemplate"]["RestartPolicy"]),
        "resources": compact(json!({"limits": compact(resources(&limits.limits)), "reservations": compact(reservations)})),
        "placement": compact(json!({
            "constraints": placement.constraints,
            "preferences": Value::from_iter(placement.spread.iter().map(|label| json!({"spread": label}))),
            "max_replicas_per_node": placement.max_replicas_per_node,
        })),
    }));
    // Without `deploy:`, a task that exits with 0 could count as complete, whereas Swarm restarts it.
    let is_needed =
        body.as_object().is_none_or(|keys| keys.is_empty()) && !service.settings.is_server(&service.template);
    if let Some(replicas) = service
        .settings
        .mode
        .scale()
        .filter(|replicas| *replicas != 1 || is_needed)
    {
        body["replicas"] = replicas.into();
    }
    body
}

/// Returns the fields of one of Docker's objects that differ from `default`, with `MaxAttempts` as `max_attempts`.
fn changed_fields(object: &Value, default: &Value) -> Value {
    let to_compose = |(key, value): (&String, &Value)| {
        let nanos = value
            .as_u64()
            .filter(|_| ["Delay", "Monitor", "Window"].contains(&key.as_str()));
        (
            split_words(key).replace(' ', "_").to_lowercase(),
            nanos.map_or_else(
                || value.clone(),
                |nanos| format_duration(nanos / 1_000_000).into(),
            ),
        )
    };
    entries(object)
        .filter(|(key, value)| default[key] != **value)
        .map(to_compose)
        .collect()
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn resources(amounts: &Resources) -> Value {
    let cpus = (amounts.nano_cpus > 0).then(|| (amounts.nano_cpus as f64 / 1e9).to_string());
    json!({"cpus": cpus, "memory": bytes(amounts.memory_bytes), "pids": amounts.pids})
}

/// Formats a size exactly, in the largest unit that divides it.
fn bytes(size: u64) -> Option<String> {
    let (shift, unit) = [(30, "G"), (20, "M"), (10, "K"), (0, "")]
        .into_iter()
        .find(|(shift, _)| size > 0 && size.trailing_zeros() >= *shift)?;
    Some(format!("{}{unit}", size >> shift))
}

fn labels(labels: &BTreeMap<String, String>) -> Value {
    labels
        .clone()
        .into_iter()
        .filter(|(key, _)| key != NAMESPACE_LABEL && key != IMAGE_LABEL)
        .collect()
}

/// Removes the keys of an object that have a zero value. Nested objects, such as the environment, keep theirs.
fn compact(mut object: Value) -> Value {
    let zeros = [
        Value::Null,
        json!(false),
        json!(0),
        json!(""),
        json!([]),
        json!({}),
    ];
    if let Value::Object(fields) = &mut object {
        fields.retain(|_, value| !zeros.contains(value));
    }
    object
}

#[cfg(test)]
mod tests {
    use shoal_docker_api::spec::to_json;
    use shoal_proto::sample::ignored_fields;

    use super::*;

    #[test]
    fn writes_every_container_option_that_swarm_has() {
        let objects = SharedObjects::default();
        let mut missing = ignored_fields(|spec| StackWriter::new("shop", &objects).service("web", spec));
        let not_in_swarm = ignored_fields(to_json);
        missing.retain(|field| !not_in_swarm.iter().any(|parent| field.starts_with(parent)));
        // A deploy resolves the digest again.
        assert_eq!(missing, ["/image_digest"]);
    }
}

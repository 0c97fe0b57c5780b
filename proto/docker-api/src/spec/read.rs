//! Converts a service spec from Docker's form, and fills in Swarm's defaults.
//!
//! Only values that have no counterpart in Shoal are rejected here. The gRPC handlers validate the result.

use std::net::IpAddr;

use shoal_proto::object::service::{
    EndpointMode, HostPort, IngressPort, NetworkTarget, Placement, Platform, Protocol, RestartCondition,
    RestartPolicy, SchedulingMode, ServiceSettings, ServiceSpec, TaskNetwork, TaskTemplate,
};
use shoal_proto::object::update::{FailureAction, UpdateOrder, UpdatePolicy};
use shoal_proto::spec::container::{
    BindRecursion, ConfigUse, ContainerSpec, DnsConfig, FileTarget, HealthCheck, LogDriver, Mount, MountKind,
    SecretUse, Ulimit,
};
use shoal_proto::spec::generic::{Quantity, ResourceRequest, ResourceRequests};
use shoal_proto::spec::resources::{ResourceSpec, Resources};

use super::names::{DockerName as _, unsupported_value};
use super::{model, option, security};
use crate::json::{IgnoredFields, is_zero, unless_zero};
use crate::response::{ApiError, ApiResult};
use crate::time::to_ms;

pub(super) fn service_spec(mut json: model::ServiceSpec) -> ApiResult<ServiceSpec> {
    if json.task.networks.is_empty() {
        json.task.networks = json.networks;
    }
    let endpoint = json.endpoint.unwrap_or_default();
    let mut settings = ServiceSettings {
        mode: mode(&json.mode)?,
        labels: json.labels.unwrap_or_default(),
        update: update_policy(json.update)?,
        rollback: update_policy(json.rollback)?,
        restart: restart_policy(json.task.restart.take())?,
        endpoint: EndpointMode::from_docker(&endpoint.mode)?,
        ..ServiceSettings::default()
    };
    let mut template = task_template(json.task)?;
    for port in endpoint.ports {
        add_port(&mut settings, &mut template, port)?;
    }
    Ok(ServiceSpec {
        name: json.name,
        settings,
        template,
    })
}

/// Returns the paths of the fields that are set in `json` and that [`service_spec`] does not convert.
pub(super) fn unsupported_fields(json: &model::ServiceSpec) -> IgnoredFields {
    let mut fields = IgnoredFields::new();
    if let Some(resources) = &json.task.resources {
        if resources.swap_bytes.is_some() {
            fields.push("TaskTemplate.Resources.SwapBytes".to_owned());
        }
        if resources.swappiness.is_some() {
            fields.push("TaskTemplate.Resources.MemorySwappiness".to_owned());
        }
        let generic = resources
            .reservations
            .iter()
            .flat_map(|reserved| &reserved.generic);
        for (index, _) in generic
            .enumerate()
            .filter(|(_, resource)| resource.named.is_some())
        {
            fields.push(format!(
                "TaskTemplate.Resources.Reservations.GenericResources[{index}].NamedResourceSpec"
            ));
        }
    }
    for (index, port) in json
        .endpoint
        .iter()
        .flat_map(|endpoint| &endpoint.ports)
        .enumerate()
    {
        if port.mode == "host" && !port.name.is_empty() {
            fields.push(format!("EndpointSpec.Ports[{index}].Name"));
        }
    }
    fields
}

fn mode(json: &model::Mode) -> ApiResult<SchedulingMode> {
    Ok(
        match (
            &json.replicated,
            &json.global,
            &json.replicated_job,
            &json.global_job,
        ) {
            (None, None, None, None) => SchedulingMode::default(),
            (Some(replicated), None, None, None) => SchedulingMode::Replicated {
                replicas: replicated.replicas.unwrap_or(1),
            },
            (None, Some(_), None, None) => SchedulingMode::Global,
            (None, None, Some(job), None) => {
                let max_concurrent = job.max_concurrent.unwrap_or(1);
                let total_completions = job.total_completions.unwrap_or(max_concurrent);
                SchedulingMode::ReplicatedJob {
                    max_concurrent,
                    total_completions,
                }
            }
            (None, None, None, Some(_)) => SchedulingMode::GlobalJob,
            _ => return Err(ApiError::bad_request("Mode has several entries: set only one")),
        },
    )
}

pub(super) fn update_policy(json: Option<model::UpdateConfig>) -> ApiResult<UpdatePolicy> {
    let defaults = UpdatePolicy::default();
    let Some(json) = json else {
        return Ok(defaults);
    };
    let ratio = json.max_failure_ratio.unwrap_or_default();
    if !(0.0..=1.0).contains(&ratio) {
        return Err(unsupported_value("MaxFailureRatio", &ratio.to_string(), "0 to 1"));
    }
    Ok(UpdatePolicy {
        parallelism: json.parallelism.unwrap_or_default(),
        delay_ms: to_ms(json.delay),
        failure_action: FailureAction::from_docker(&json.failure_action)?,
        monitor_ms: unless_zero(json.monitor).map_or(defaults.monitor_ms, to_ms),
        max_failure_ratio_ppm: (ratio * 1e6).round() as u32,
        order: UpdateOrder::from_docker(&json.order)?,
        watches_first_batch: json.delay == 0,
        ..defaults
    })
}

pub(super) fn restart_policy(json: Option<model::RestartPolicy>) -> ApiResult<RestartPolicy> {
    let json = json.unwrap_or_default();
    Ok(RestartPolicy {
        condition: RestartCondition::from_docker(&json.condition)?,
        delay_ms: json.delay.map_or(RestartPolicy::default().delay_ms, to_ms),
        max_attempts: json.max_attempts.unwrap_or_default(),
        window_ms: json.window.map_or(0, to_ms),
        may_complete: false,
    })
}

/// An ingress port is a setting of the service, and a host-mode port is part of the template.
fn add_port(settings: &mut ServiceSettings, template: &mut TaskTemplate, json: model::Port) -> ApiResult<()> {
    let protocol = Protocol::from_docker(&json.protocol)?;
    match json.mode.as_str() {
        "" | "ingress" => settings.ingress_ports.push(IngressPort {
            name: json.name,
            protocol,
            ..IngressPort::tcp(json.published, json.target)
        }),
        "host" => template.host_ports.push(HostPort {
            protocol,
            container_port: json.target,
            published_port: json.published,
            host_ip: None,
        }),
        other => return Err(unsupported_value("PublishMode", other, "ingress, host")),
    }
    Ok(())
}

fn task_template(json: model::TaskSpec) -> ApiResult<TaskTemplate> {
    if !["", "container"].contains(&json.runtime.as_str()) {
        return Err(unsupported_value("Runtime", &json.runtime, "container"));
    }
    let (resources, generic) = resource_spec(json.resources);
    Ok(TaskTemplate {
        container: container_spec(json.container)?,
        resources,
        placement: placement(json.placement),
        networks: json.networks.into_iter().map(network_attachment).collect(),
        host_ports: Vec::new(),
        log_driver: json.log_driver.map(|driver| LogDriver {
            name: driver.name,
            options: driver.options,
        }),
        force_update: json.force_update.unwrap_or_default(),
        generic,
        docker_api: None,
    })
}

pub(super) fn resource_spec(json: Option<model::ResourceSpec>) -> (ResourceSpec, ResourceRequests) {
    let json = json.unwrap_or_default();
    let reservations = json.reservations.unwrap_or_default();
    let spec = ResourceSpec {
        limits: resources(&json.limits.unwrap_or_default()),
        reservations: resources(&reservations),
    };
    (spec, generic_requests(reservations.generic))
}

fn resources(json: &model::Resources) -> Resources {
    Resources {
        nano_cpus: json.nano_cpus,
        memory_bytes: json.memory_bytes,
        // -1 means no limit, as 0 does.
        pids: json.pids.try_into().unwrap_or_default(),
    }
}

fn generic_requests(json: Vec<model::GenericResource>) -> ResourceRequests {
    let to_request = |resource: model::DiscreteResource| {
        let request = ResourceRequest {
            quantity: Quantity::Count(resource.count),
            driver: String::new(),
            capabilities: Vec::new(),
            options: Default::default(),
        };
        (resource.kind.to_ascii_lowercase(), request)
    };
    json.into_iter()
        .filter_map(|resource| resource.discrete)
        .map(to_request)
        .collect()
}

pub(super) fn placement(json: Option<model::Placement>) -> Placement {
    let json = json.unwrap_or_default();
    let platforms = json.platforms.into_iter().map(|platform| Platform {
        os: platform.os,
        arch: platform.arch,
    });
    Placement {
        constraints: json.constraints,
        spread: json
            .preferences
            .into_iter()
            .map(|preference| preference.spread.label)
            .collect(),
        max_replicas_per_node: json.max_replicas,
        platforms: platforms.collect(),
        ..Placement::default()
    }
}

fn network_attachment(json: model::NetworkAttachment) -> TaskNetwork {
    let network = match (json.target.as_str(), json.target.parse()) {
        ("host", _) => NetworkTarget::Host,
        ("none", _) => NetworkTarget::None,
        (_, Ok(id)) => NetworkTarget::Cluster(id),
        (name, Err(_)) => NetworkTarget::Named(name.to_owned()),
    };
    TaskNetwork {
        network,
        aliases: json.aliases,
        driver_options: json.driver_options,
    }
}

fn container_spec(json: model::ContainerSpec) -> ApiResult<ContainerSpec> {
    if !["", "default"].contains(&json.isolation.as_str()) {
        return Err(unsupported_value("Isolation", &json.isolation, "default"));
    }
    let (image, image_digest) = split_image(&json.image);
    let dns = json.dns.unwrap_or_default();
    if let Some(server) = dns
        .nameservers
        .iter()
        .find(|server| server.parse::<IpAddr>().is_err())
    {
        return Err(ApiError::bad_request(format!(
            "DNSConfig.Nameservers has {server:?}: use an IP address"
        )));
    }
    // The manager finds secrets and configs by name, and pins their current version.
    let secrets = json
        .secrets
        .into_iter()
        .map(|used| SecretUse::as_file(used.name, file_target(used.file)));
    let configs = json.configs.into_iter().map(|used| ConfigUse {
        name: used.name,
        config: None,
        version: None,
        file: file_target(used.file),
    });
    let ulimits = json.ulimits.into_iter().map(|ulimit| Ulimit {
        name: ulimit.name,
        soft: ulimit.soft.unwrap_or_default(),
        hard: ulimit.hard.unwrap_or_default(),
    });
    Ok(ContainerSpec {
        image,
        image_digest,
        entrypoint: unless_zero(json.entrypoint),
        command: unless_zero(json.command),
        env: json.env,
        labels: json.labels,
        hostname: unless_zero(json.hostname),
        dir: unless_zero(json.dir),
        user: unless_zero(json.user),
        groups: json.groups,
        tty: json.tty,
        open_stdin: json.open_stdin,
        read_only: json.read_only,
        init: json.init,
        stop_signal: unless_zero(json.stop_signal),
        stop_grace_ms: json.stop_grace.map(to_ms),
        health: json.health.map(health_check),
        mounts: json.mounts.into_iter().map(mount).collect::<ApiResult<_>>()?,
        secrets: secrets.collect(),
        configs: configs.collect(),
        hosts: json.hosts,
        dns: DnsConfig {
            nameservers: dns.nameservers,
            search: dns.search,
            options: dns.options,
        },
        cap_add: json.cap_add,
        cap_drop: json.cap_drop,
        security_opt: security::to_options(&json.privileges.unwrap_or_default())?,
        sysctls: json.sysctls,
        ulimits: ulimits.collect(),
        ..option::read(&json.options)
    })
}

/// Splits `NAME:TAG@DIGEST` into the image and its digest. A reference without a tag keeps its digest, because it
/// would otherwise read as `latest`.
fn split_image(reference: &str) -> (String, Option<String>) {
    let Some((name, digest)) = reference.split_once('@') else {
        return (reference.to_owned(), None);
    };
    let image = if has_tag(name) { name } else { reference };
    (image.to_owned(), Some(digest.to_owned()))
}

/// A colon before the last slash belongs to the registry's port.
pub(super) fn has_tag(image: &str) -> bool {
    image.rsplit('/').next().is_some_and(|last| last.contains(':'))
}

fn file_target(json: model::FileTarget) -> FileTarget {
    // The docker CLI spells out the default. With the same form as `shoal`, adopting a stack replaces no task.
    let unless_root = |id: String| if id == "0" { String::new() } else { id };
    FileTarget {
        path: json.path,
        uid: unless_root(json.uid),
        gid: unless_root(json.gid),
        mode: json.mode.unwrap_or_default(),
    }
}

pub(super) fn health_check(json: model::HealthCheck) -> HealthCheck {
    HealthCheck {
        test: json.test,
        interval_ms: to_ms(json.interval),
        timeout_ms: to_ms(json.timeout),
        start_period_ms: to_ms(json.start_period),
        start_interval_ms: to_ms(json.start_interval),
        retries: json.retries,
    }
}

fn mount(json: model::Mount) -> ApiResult<Mount> {
    let kind_name = if json.kind.is_empty() { "bind" } else { &json.kind };
    let options = [
        ("bind", is_zero(&json.bind)),
        ("volume", is_zero(&json.volume)),
        ("tmpfs", is_zero(&json.tmpfs)),
        ("image", is_zero(&json.image)),
    ];
    if let Some((other, _)) = options
        .iter()
        .find(|(kind, is_unset)| *kind != kind_name && !is_unset)
    {
        return Err(ApiError::bad_request(format!(
            "the mount at {:?} has options for the type {other}, but another type: remove those options",
            json.target
        )));
    }
    let kind = match kind_name {
        "bind" => MountKind::Bind {
            recursion: bind_recursion(&json.bind),
            source: json.source,
            propagation: json.bind.propagation,
            create: json.bind.create,
        },
        "volume" => MountKind::Volume {
            name: json.source,
            driver: json.volume.driver.name,
            driver_options: json.volume.driver.options,
            labels: json.volume.labels,
            no_copy: json.volume.no_copy,
            subpath: json.volume.subpath,
        },
        "tmpfs" => {
            let options: Vec<String> = json.tmpfs.options.iter().map(|option| option.join("=")).collect();
            MountKind::Tmpfs {
                size_bytes: json.tmpfs.size_bytes,
                mode: json.tmpfs.mode,
                options: options.join(","),
            }
        }
        "image" => MountKind::Image {
            image: json.source,
            subpath: json.image.subpath,
        },
        other => {
            return Err(unsupported_value(
                "mount type",
                other,
                "bind, volume, tmpfs, image",
            ));
        }
    };
    Ok(Mount {
        destination: json.target,
        read_only: json.read_only,
        kind,
    })
}

const fn bind_recursion(json: &model::BindOptions) -> BindRecursion {
    if json.non_recursive {
        BindRecursion::Disabled
    } else if json.read_only_non_recursive {
        BindRecursion::Writable
    } else if json.read_only_force_recursive {
        BindRecursion::ReadOnly
    } else {
        BindRecursion::Enabled
    }
}

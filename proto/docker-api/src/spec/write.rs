//! Converts a service spec to Docker's form. Settings that Swarm lacks are omitted.

use std::net::IpAddr;

use shoal_proto::object::network::ingress_network;
use shoal_proto::object::service::{
    HostPort, IngressPort, NetworkTarget, Placement, RestartPolicy, SchedulingMode, ServiceSettings,
    TaskNetwork, TaskTemplate,
};
use shoal_proto::object::update::UpdatePolicy;
use shoal_proto::spec::container::{BindRecursion, ContainerSpec, FileTarget, HealthCheck, Mount, MountKind};
use shoal_proto::spec::generic::Quantity;
use shoal_proto::spec::resources::Resources;

use super::names::DockerName as _;
use super::{model, option, security};
use crate::json::unless_zero;
use crate::time::to_nanos;

pub(crate) fn service_spec(
    name: &str,
    settings: &ServiceSettings,
    template: &TaskTemplate,
) -> model::ServiceSpec {
    let has_rollouts = !settings.mode.is_job();
    model::ServiceSpec {
        name: name.to_owned(),
        labels: Some(settings.labels.clone()),
        task: model::TaskSpec {
            restart: Some(restart_policy(&settings.restart)),
            ..task_spec(template)
        },
        mode: mode(&settings.mode),
        update: has_rollouts.then(|| update_config(&settings.update)),
        rollback: has_rollouts.then(|| update_config(&settings.rollback)),
        networks: Vec::new(),
        endpoint: Some(endpoint_spec(settings, template)),
    }
}

fn mode(mode: &SchedulingMode) -> model::Mode {
    let mut json = model::Mode::default();
    match *mode {
        SchedulingMode::Replicated { replicas } => {
            json.replicated = Some(model::Replicated {
                replicas: Some(replicas),
            });
        }
        SchedulingMode::Global => json.global = Some(model::Empty {}),
        SchedulingMode::ReplicatedJob {
            max_concurrent,
            total_completions,
        } => {
            // Swarm has no value for "no limit".
            let max_concurrent = if max_concurrent == 0 {
                total_completions
            } else {
                max_concurrent
            };
            json.replicated_job = Some(model::ReplicatedJob {
                max_concurrent: Some(max_concurrent),
                total_completions: Some(total_completions),
            });
        }
        SchedulingMode::GlobalJob => json.global_job = Some(model::Empty {}),
    }
    json
}

pub(super) fn update_config(policy: &UpdatePolicy) -> model::UpdateConfig {
    model::UpdateConfig {
        parallelism: Some(policy.parallelism),
        delay: to_nanos(policy.delay_ms),
        failure_action: policy.failure_action.as_str().to_owned(),
        monitor: to_nanos(policy.monitor_ms),
        max_failure_ratio: Some(f64::from(policy.max_failure_ratio_ppm) / 1e6),
        order: policy.order.as_str().to_owned(),
    }
}

pub(super) fn restart_policy(policy: &RestartPolicy) -> model::RestartPolicy {
    model::RestartPolicy {
        condition: policy.condition.to_docker(),
        delay: Some(to_nanos(policy.delay_ms)),
        max_attempts: Some(policy.max_attempts),
        window: unless_zero(to_nanos(policy.window_ms)),
    }
}

fn endpoint_spec(settings: &ServiceSettings, template: &TaskTemplate) -> model::EndpointSpec {
    // A client would take a preview port for a second production port.
    let ingress = settings
        .ingress_ports
        .iter()
        .filter(|port| !port.preview)
        .map(ingress_port);
    model::EndpointSpec {
        mode: settings.endpoint.to_docker(),
        ports: ingress.chain(template.host_ports.iter().map(host_port)).collect(),
    }
}

pub(super) fn ingress_port(port: &IngressPort) -> model::Port {
    model::Port {
        name: port.name.clone(),
        protocol: port.protocol.to_docker(),
        target: port.container_port,
        published: port.published_port,
        mode: "ingress".to_owned(),
    }
}

pub(crate) fn host_port(port: &HostPort) -> model::Port {
    model::Port {
        name: String::new(),
        protocol: port.protocol.to_docker(),
        target: port.container_port,
        published: port.published_port,
        mode: "host".to_owned(),
    }
}

/// The result has no restart policy, which in Shoal is a setting of the service.
pub(crate) fn task_spec(template: &TaskTemplate) -> model::TaskSpec {
    let counted = template
        .generic
        .iter()
        .filter_map(|(kind, request)| match request.quantity {
            Quantity::Count(count) => Some(model::DiscreteResource {
                kind: kind.clone(),
                count,
            }),
            Quantity::All | Quantity::Specific(_) => None,
        });
    let generic = counted.map(|resource| model::GenericResource {
        named: None,
        discrete: Some(resource),
    });
    // The manager attaches the ingress network by itself.
    let ingress = NetworkTarget::Cluster(ingress_network());
    let networks = template.networks.iter().filter(|used| used.network != ingress);
    model::TaskSpec {
        container: container_spec(&template.container),
        resources: Some(model::ResourceSpec {
            limits: unless_zero(resources(&template.resources.limits)),
            reservations: unless_zero(model::Resources {
                generic: generic.collect(),
                ..resources(&template.resources.reservations)
            }),
            swap_bytes: None,
            swappiness: None,
        }),
        restart: None,
        placement: Some(placement(&template.placement)),
        networks: networks.map(network_attachment).collect(),
        log_driver: template.log_driver.as_ref().map(|driver| model::Driver {
            name: driver.name.clone(),
            options: driver.options.clone(),
        }),
        force_update: Some(template.force_update),
        runtime: "container".to_owned(),
    }
}

pub(super) fn resources(resources: &Resources) -> model::Resources {
    model::Resources {
        nano_cpus: resources.nano_cpus,
        memory_bytes: resources.memory_bytes,
        pids: resources.pids.try_into().unwrap_or(i64::MAX),
        generic: Vec::new(),
    }
}

fn placement(placement: &Placement) -> model::Placement {
    let preferences = placement.spread.iter().map(|label| model::Preference {
        spread: model::Spread { label: label.clone() },
    });
    let platforms = placement.platforms.iter().map(|platform| model::Platform {
        arch: platform.arch.clone(),
        os: platform.os.clone(),
    });
    model::Placement {
        constraints: placement.constraints.clone(),
        preferences: preferences.collect(),
        max_replicas: placement.max_replicas_per_node,
        platforms: platforms.collect(),
    }
}

pub(super) fn network_attachment(attachment: &TaskNetwork) -> model::NetworkAttachment {
    let target = match &attachment.network {
        NetworkTarget::Cluster(id) => id.to_string(),
        NetworkTarget::Named(name) => name.clone(),
        NetworkTarget::Host => "host".to_owned(),
        NetworkTarget::None => "none".to_owned(),
    };
    model::NetworkAttachment {
        target,
        aliases: attachment.aliases.clone(),
        driver_options: attachment.driver_options.clone(),
    }
}

pub(super) fn container_spec(container: &ContainerSpec) -> model::ContainerSpec {
    let secrets = container.secret_files().map(|used| model::SecretReference {
        file: file_target(&used.file),
        id: used.secret.map(|id| id.to_string()).unwrap_or_default(),
        name: used.name.clone(),
    });
    let configs = container.configs.iter().map(|used| model::ConfigReference {
        file: file_target(&used.file),
        id: used.config.map(|id| id.to_string()).unwrap_or_default(),
        name: used.name.clone(),
    });
    let ulimits = container.ulimits.iter().map(|ulimit| model::Ulimit {
        name: ulimit.name.clone(),
        hard: Some(ulimit.hard),
        soft: Some(ulimit.soft),
    });
    let nameservers = container.dns.nameservers.iter();
    model::ContainerSpec {
        image: image(container),
        labels: container.labels.clone(),
        entrypoint: container.entrypoint.clone().unwrap_or_default(),
        command: container.command.clone().unwrap_or_default(),
        hostname: container.hostname.clone().unwrap_or_default(),
        env: container.env.clone(),
        dir: container.dir.clone().unwrap_or_default(),
        user: container.user.clone().unwrap_or_default(),
        groups: container.groups.clone(),
        privileges: unless_zero(security::to_privileges(&container.security_opt)),
        init: container.init,
        stop_signal: container.stop_signal.clone().unwrap_or_default(),
        tty: container.tty,
        open_stdin: container.open_stdin,
        read_only: container.read_only,
        mounts: container.mounts.iter().map(mount).collect(),
        stop_grace: container.stop_grace_ms.map(to_nanos),
        health: container.health.as_ref().map(health_check),
        hosts: container.hosts.clone(),
        dns: unless_zero(model::DnsConfig {
            // docker 29 decodes these as addresses, so any other text would fail its listing of all services.
            nameservers: nameservers
                .filter(|server| server.parse::<IpAddr>().is_ok())
                .cloned()
                .collect(),
            search: container.dns.search.clone(),
            options: container.dns.options.clone(),
        }),
        secrets: secrets.collect(),
        configs: configs.collect(),
        isolation: "default".to_owned(),
        sysctls: container.sysctls.clone(),
        cap_add: container.cap_add.clone(),
        cap_drop: container.cap_drop.clone(),
        ulimits: ulimits.collect(),
        options: option::write(container),
    }
}

/// Returns the image as Swarm shows it, with both its tag and its digest.
pub(crate) fn image(container: &ContainerSpec) -> String {
    match &container.image_digest {
        Some(digest) if !container.image.contains('@') => format!("{}@{digest}", container.image),
        _ => container.image.clone(),
    }
}

fn file_target(file: &FileTarget) -> model::FileTarget {
    let or_root = |id: &str| if id.is_empty() { "0" } else { id }.to_owned();
    model::FileTarget {
        path: file.path.clone(),
        uid: or_root(&file.uid),
        gid: or_root(&file.gid),
        mode: Some(file.mode),
    }
}

fn health_check(check: &HealthCheck) -> model::HealthCheck {
    model::HealthCheck {
        test: check.test.clone(),
        interval: to_nanos(check.interval_ms),
        timeout: to_nanos(check.timeout_ms),
        start_period: to_nanos(check.start_period_ms),
        start_interval: to_nanos(check.start_interval_ms),
        retries: check.retries,
    }
}

pub(super) fn mount(mount: &Mount) -> model::Mount {
    let common = |kind: &str, source: String| model::Mount {
        kind: kind.to_owned(),
        source,
        target: mount.destination.clone(),
        read_only: mount.read_only,
        ..model::Mount::default()
    };
    match mount.kind.clone() {
        MountKind::Bind {
            source,
            propagation,
            create,
            recursion,
        } => model::Mount {
            bind: model::BindOptions {
                propagation,
                create,
                non_recursive: recursion == BindRecursion::Disabled,
                read_only_non_recursive: recursion == BindRecursion::Writable,
                read_only_force_recursive: recursion == BindRecursion::ReadOnly,
            },
            ..common("bind", source)
        },
        MountKind::Volume {
            name,
            driver,
            driver_options,
            labels,
            no_copy,
            subpath,
        } => model::Mount {
            volume: model::VolumeOptions {
                no_copy,
                labels,
                subpath,
                driver: model::Driver {
                    name: driver,
                    options: driver_options,
                },
            },
            ..common("volume", name)
        },
        MountKind::Tmpfs {
            size_bytes,
            mode,
            options,
        } => {
            let options = options.split(',').filter(|option| !option.is_empty());
            let options = options.map(|option| option.splitn(2, '=').map(str::to_owned).collect());
            model::Mount {
                tmpfs: model::TmpfsOptions {
                    size_bytes,
                    mode,
                    options: options.collect(),
                },
                ..common("tmpfs", String::new())
            }
        }
        MountKind::Image { image, subpath } => model::Mount {
            image: model::ImageOptions { subpath },
            ..common("image", image)
        },
    }
}

//! The table of all known Compose keys and their level of support.
//!
//! A key that is missing from the table is reported as unknown, so no key can be ignored by accident. The key
//! reference in the operator's guide and the JSON Schema for editors are generated from this table.

mod backup;
mod block_io;
mod build;
mod extension;
mod guide;
mod network;
mod schema;

use std::sync::LazyLock;

pub use guide::markdown;
pub use schema::json_schema;
use shoal_proto::spec::option::PLAIN_OPTIONS;

/// The level of support for a Compose key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeySupport {
    /// Implemented as the Compose Specification defines it.
    Supported,
    /// Accepted silently, because the key does not affect running containers. Holds the reason.
    NoEffect(&'static str),
    /// Accepted with this warning, which describes the actual behaviour.
    Warning(&'static str),
    /// Rejected with this error, which gives the reason and an alternative.
    Rejected(&'static str),
    /// Support depends on the value, so the code that reads the key reports any problem. Holds the
    /// description for the guide.
    DependsOnValue(&'static str),
}

use KeySupport::{DependsOnValue, NoEffect, Rejected, Supported, Warning};

// Messages for the table. They follow the key in a diagnostic or in the guide, so many omit the subject.
const WINDOWS_ONLY: &str = "is ignored: it works on Windows only";
const NAMESPACE_MODES: &str = "host and private are supported; the namespace of another service or container is rejected, because it \
     may be on another node";
const NOT_ON_CGROUP2: &str = "passed to the Engine, which ignores it on hosts with cgroup v2";
const REAL_TIME: &str = "real-time scheduling is not supported with cgroup v2; use deploy.resources.limits.cpus and \
     deploy.resources.reservations.cpus";
const MAC_IGNORED: &str = "is ignored, as in Swarm: each task gets its own address";
const FIXED_ADDRESS: &str =
    "is ignored, as in Swarm: the cluster assigns addresses, so use the service's name";
const PRE_START_UNSUPPORTED: &str = "is not supported; run the step in the image's entrypoint, or as a separate service listed in \
     depends_on with condition service_completed_successfully";
const SECRET_DRIVERS_UNSUPPORTED: &str =
    "external secret drivers are not supported; use file:, environment: or external: true";
const DEPRECATED_EXTERNAL_NAME: &str = "is deprecated; use name: with external: true";
const MOUNTS: &str = "volumes and absolute host paths are supported; a relative path with data becomes a volume of the \
     stack, and any other is shipped read-only, as configs";

/// Returns every key pattern with its level of support. In a pattern, `*` matches a user-defined name and
/// `[]` matches a list item.
///
/// If a key has no children in the table, its contents are validated only by the code that reads it.
pub fn all() -> impl Iterator<Item = (&'static str, KeySupport)> {
    static TABLE: LazyLock<Vec<(String, KeySupport)>> = LazyLock::new(table);
    TABLE
        .iter()
        .map(|(pattern, support)| (pattern.as_str(), *support))
}

fn table() -> Vec<(String, KeySupport)> {
    let nested_keys = |key: &str| match key {
        "services.*.blkio_config" => block_io::KEYS,
        "services.*.build" => build::KEYS,
        "services.*.x-shoal" => extension::KEYS,
        "networks" => network::KEYS,
        "volumes.*.x-shoal" => backup::KEYS,
        _ => &[],
    };
    let mut rows: Vec<_> = KEYS
        .iter()
        .flat_map(move |row| std::iter::once(row).chain(nested_keys(row.0)))
        .map(|&(pattern, support)| (pattern.to_owned(), support))
        .collect();
    // A plain option without a row of its own is supported, and goes to its alphabetical place.
    for option in PLAIN_OPTIONS {
        let pattern = format!("services.*.{}", option.compose_key);
        if rows.iter().all(|(key, _)| *key != pattern) {
            let next = rows
                .iter()
                .position(|(key, _)| key.starts_with("services.") && *key > pattern);
            rows.insert(next.unwrap_or(rows.len()), (pattern, Supported));
        }
    }
    rows
}

/// All keys except the supported plain options and those listed in the submodules.
const KEYS: &[(&str, KeySupport)] = &[
    (
        "version",
        NoEffect("files are parsed by the current Compose Specification, regardless of their version"),
    ),
    ("name", Supported),
    (
        "include",
        DependsOnValue("local files are supported; remote URLs are rejected"),
    ),
    ("include[].path", Supported),
    ("include[].project_directory", Supported),
    ("include[].env_file", Supported),
    (
        "jobs",
        Rejected(
            "is not supported; define each job as a service with deploy.mode: replicated-job, which runs \
             to completion",
        ),
    ),
    (
        "models",
        Rejected("models are not supported; define a service instead"),
    ),
    ("x-shoal", Supported),
    ("x-shoal.on_failure", Supported),
    ("services", Supported),
    ("services.*", Supported),
    ("services.*.annotations", Supported),
    (
        "services.*.attach",
        NoEffect("only selects the output that `compose up` shows"),
    ),
    ("services.*.blkio_config", Supported),
    (
        "services.*.build",
        DependsOnValue("built with --build; otherwise the service keeps its uploaded image, or uses image:"),
    ),
    ("services.*.cap_add", Supported),
    ("services.*.cap_drop", Supported),
    ("services.*.cgroup", DependsOnValue(NAMESPACE_MODES)),
    ("services.*.cgroupns_mode", DependsOnValue(NAMESPACE_MODES)),
    ("services.*.command", Supported),
    ("services.*.configs", Supported),
    ("services.*.configs[].source", Supported),
    ("services.*.configs[].target", Supported),
    ("services.*.configs[].uid", Supported),
    ("services.*.configs[].gid", Supported),
    ("services.*.configs[].mode", Supported),
    (
        "services.*.container_name",
        Warning("containers are named by the cluster; the name is kept as a network alias"),
    ),
    ("services.*.cpu_count", Warning(WINDOWS_ONLY)),
    ("services.*.cpu_percent", Warning(WINDOWS_ONLY)),
    (
        "services.*.cpu_period",
        DependsOnValue(
            "the period that cpu_quota applies to; ignored with a warning if cpu_quota is not set",
        ),
    ),
    (
        "services.*.cpu_quota",
        Warning("is treated as deploy.resources.limits.cpus"),
    ),
    ("services.*.cpu_rt_period", Rejected(REAL_TIME)),
    ("services.*.cpu_rt_runtime", Rejected(REAL_TIME)),
    ("services.*.cpu_shares", Supported),
    (
        "services.*.cpus",
        Warning("is treated as deploy.resources.limits.cpus"),
    ),
    ("services.*.credential_spec", Warning(WINDOWS_ONLY)),
    ("services.*.depends_on", Supported),
    ("services.*.depends_on.*", Supported),
    (
        "services.*.depends_on.*.condition",
        DependsOnValue(
            "applied when the stack is deployed or started; a service with a health check counts as started \
             once the check passes",
        ),
    ),
    ("services.*.depends_on.*.required", Supported),
    ("services.*.depends_on.*.restart", Supported),
    ("services.*.deploy", Supported),
    ("services.*.deploy.endpoint_mode", Supported),
    ("services.*.deploy.labels", Supported),
    (
        "services.*.deploy.max_concurrent",
        DependsOnValue("supported with mode replicated-job, rejected with other modes"),
    ),
    ("services.*.deploy.mode", Supported),
    ("services.*.deploy.placement", Supported),
    ("services.*.deploy.placement.constraints", Supported),
    ("services.*.deploy.placement.max_replicas_per_node", Supported),
    ("services.*.deploy.placement.preferences", Supported),
    ("services.*.deploy.placement.preferences[].spread", Supported),
    ("services.*.deploy.placement.x-shoal", Supported),
    ("services.*.deploy.placement.x-shoal.apart_from", Supported),
    (
        "services.*.deploy.placement.x-shoal.apart_from[].across",
        Supported,
    ),
    (
        "services.*.deploy.placement.x-shoal.apart_from[].required",
        Supported,
    ),
    (
        "services.*.deploy.placement.x-shoal.apart_from[].service",
        Supported,
    ),
    ("services.*.deploy.placement.x-shoal.constraint", Supported),
    ("services.*.deploy.placement.x-shoal.max_skew", Supported),
    ("services.*.deploy.placement.x-shoal.rebalance", Supported),
    ("services.*.deploy.replicas", Supported),
    ("services.*.deploy.resources", Supported),
    ("services.*.deploy.resources.limits", Supported),
    ("services.*.deploy.resources.limits.cpus", Supported),
    ("services.*.deploy.resources.limits.memory", Supported),
    ("services.*.deploy.resources.limits.pids", Supported),
    ("services.*.deploy.resources.reservations", Supported),
    ("services.*.deploy.resources.reservations.cpus", Supported),
    ("services.*.deploy.resources.reservations.devices", Supported),
    (
        "services.*.deploy.resources.reservations.devices[].capabilities",
        Supported,
    ),
    (
        "services.*.deploy.resources.reservations.devices[].count",
        Supported,
    ),
    (
        "services.*.deploy.resources.reservations.devices[].device_ids",
        Supported,
    ),
    (
        "services.*.deploy.resources.reservations.devices[].driver",
        Supported,
    ),
    (
        "services.*.deploy.resources.reservations.devices[].options",
        Supported,
    ),
    (
        "services.*.deploy.resources.reservations.generic_resources",
        Supported,
    ),
    (
        "services.*.deploy.resources.reservations.generic_resources[].discrete_resource_spec",
        Supported,
    ),
    (
        "services.*.deploy.resources.reservations.generic_resources[].discrete_resource_spec.kind",
        Supported,
    ),
    (
        "services.*.deploy.resources.reservations.generic_resources[].discrete_resource_spec.value",
        Supported,
    ),
    ("services.*.deploy.resources.reservations.memory", Supported),
    ("services.*.deploy.resources.reservations.pids", Supported),
    ("services.*.deploy.restart_policy", Supported),
    ("services.*.deploy.restart_policy.condition", Supported),
    ("services.*.deploy.restart_policy.delay", Supported),
    ("services.*.deploy.restart_policy.max_attempts", Supported),
    ("services.*.deploy.restart_policy.window", Supported),
    ("services.*.deploy.rollback_config", Supported),
    ("services.*.deploy.rollback_config.delay", Supported),
    ("services.*.deploy.rollback_config.failure_action", Supported),
    ("services.*.deploy.rollback_config.max_failure_ratio", Supported),
    ("services.*.deploy.rollback_config.monitor", Supported),
    ("services.*.deploy.rollback_config.order", Supported),
    ("services.*.deploy.rollback_config.parallelism", Supported),
    ("services.*.deploy.rollback_config.x-shoal", Supported),
    (
        "services.*.deploy.rollback_config.x-shoal.progress_deadline",
        Supported,
    ),
    ("services.*.deploy.update_config", Supported),
    ("services.*.deploy.update_config.delay", Supported),
    ("services.*.deploy.update_config.failure_action", Supported),
    ("services.*.deploy.update_config.max_failure_ratio", Supported),
    ("services.*.deploy.update_config.monitor", Supported),
    ("services.*.deploy.update_config.order", Supported),
    ("services.*.deploy.update_config.parallelism", Supported),
    ("services.*.deploy.update_config.x-shoal", Supported),
    ("services.*.deploy.update_config.x-shoal.check", Supported),
    ("services.*.deploy.update_config.x-shoal.check.command", Supported),
    ("services.*.deploy.update_config.x-shoal.check.image", Supported),
    (
        "services.*.deploy.update_config.x-shoal.check.interval",
        Supported,
    ),
    ("services.*.deploy.update_config.x-shoal.check.timeout", Supported),
    ("services.*.deploy.update_config.x-shoal.keep_old", Supported),
    ("services.*.deploy.update_config.x-shoal.pause_after", Supported),
    ("services.*.deploy.update_config.x-shoal.preview_ports", Supported),
    (
        "services.*.deploy.update_config.x-shoal.preview_ports[].host_ip",
        Supported,
    ),
    (
        "services.*.deploy.update_config.x-shoal.preview_ports[].protocol",
        Supported,
    ),
    (
        "services.*.deploy.update_config.x-shoal.preview_ports[].published",
        Supported,
    ),
    (
        "services.*.deploy.update_config.x-shoal.preview_ports[].target",
        Supported,
    ),
    (
        "services.*.deploy.update_config.x-shoal.progress_deadline",
        Supported,
    ),
    ("services.*.deploy.update_config.x-shoal.promote_after", Supported),
    ("services.*.deploy.update_config.x-shoal.steps", Supported),
    ("services.*.deploy.update_config.x-shoal.steps[].pause", Supported),
    (
        "services.*.deploy.update_config.x-shoal.steps[].weight",
        Supported,
    ),
    ("services.*.deploy.update_config.x-shoal.strategy", Supported),
    ("services.*.deploy.x-shoal", Supported),
    ("services.*.deploy.x-shoal.drain", Supported),
    ("services.*.deploy.x-shoal.min_available", Supported),
    (
        "services.*.develop",
        Warning("is for local development and has no effect on a cluster"),
    ),
    ("services.*.device_cgroup_rules", Supported),
    ("services.*.devices", Supported),
    ("services.*.devices[].source", Supported),
    ("services.*.devices[].target", Supported),
    ("services.*.devices[].permissions", Supported),
    ("services.*.dns", Supported),
    ("services.*.dns_opt", Supported),
    ("services.*.dns_search", Supported),
    (
        "services.*.domainname",
        DependsOnValue("appended to hostname:; without one it sets the container's domain name"),
    ),
    ("services.*.entrypoint", Supported),
    ("services.*.env_file", Supported),
    ("services.*.env_file[].path", Supported),
    ("services.*.env_file[].required", Supported),
    ("services.*.env_file[].format", Supported),
    ("services.*.environment", Supported),
    (
        "services.*.expose",
        DependsOnValue(
            "a TCP port holds back the extra health checks until the task listens; every port is open between the tasks of a network",
        ),
    ),
    (
        "services.*.extends",
        DependsOnValue("services in local files are supported; remote URLs are rejected"),
    ),
    ("services.*.extends.file", Supported),
    ("services.*.extends.service", Supported),
    (
        "services.*.external_links",
        Warning("is ignored, as in Swarm; put both services on one external network instead"),
    ),
    ("services.*.extra_hosts", Supported),
    ("services.*.gpus", Supported),
    ("services.*.gpus[].capabilities", Supported),
    ("services.*.gpus[].count", Supported),
    ("services.*.gpus[].device_ids", Supported),
    ("services.*.gpus[].driver", Supported),
    ("services.*.gpus[].options", Supported),
    ("services.*.group_add", Supported),
    ("services.*.healthcheck", Supported),
    ("services.*.healthcheck.disable", Supported),
    ("services.*.healthcheck.interval", Supported),
    ("services.*.healthcheck.retries", Supported),
    ("services.*.healthcheck.start_interval", Supported),
    ("services.*.healthcheck.start_period", Supported),
    ("services.*.healthcheck.test", Supported),
    ("services.*.healthcheck.timeout", Supported),
    ("services.*.hostname", Supported),
    ("services.*.image", Supported),
    ("services.*.init", Supported),
    (
        "services.*.ipc",
        DependsOnValue(
            "none, private, shareable and host are supported; the namespace of another service or \
             container is rejected",
        ),
    ),
    ("services.*.isolation", Warning(WINDOWS_ONLY)),
    ("services.*.label_file", Supported),
    ("services.*.labels", Supported),
    (
        "services.*.links",
        DependsOnValue(
            "a plain name needs no link and causes a warning; an alias is added on the networks that both \
             services share",
        ),
    ),
    ("services.*.logging", Supported),
    ("services.*.logging.driver", Supported),
    ("services.*.logging.options", Supported),
    ("services.*.mac_address", Warning(MAC_IGNORED)),
    (
        "services.*.mem_limit",
        Warning("is treated as deploy.resources.limits.memory"),
    ),
    (
        "services.*.mem_reservation",
        Warning("is treated as deploy.resources.reservations.memory"),
    ),
    ("services.*.mem_swappiness", DependsOnValue(NOT_ON_CGROUP2)),
    ("services.*.memswap_limit", Supported),
    (
        "services.*.models",
        Rejected("models are not supported; define a service instead"),
    ),
    (
        "services.*.network_mode",
        DependsOnValue(
            "host and none are supported; the network of another service or container is rejected; other \
             values are ignored",
        ),
    ),
    ("services.*.networks", Supported),
    ("services.*.networks.*", Supported),
    ("services.*.networks.*.aliases", Supported),
    ("services.*.networks.*.driver_opts", Supported),
    (
        "services.*.networks.*.gw_priority",
        Warning("is ignored: the cluster selects the default gateway"),
    ),
    ("services.*.networks.*.interface_name", Supported),
    ("services.*.networks.*.ipv4_address", Warning(FIXED_ADDRESS)),
    ("services.*.networks.*.ipv6_address", Warning(FIXED_ADDRESS)),
    ("services.*.networks.*.link_local_ips", Warning(FIXED_ADDRESS)),
    ("services.*.networks.*.mac_address", Warning(MAC_IGNORED)),
    (
        "services.*.networks.*.priority",
        Warning("networks are joined in the order of their names"),
    ),
    ("services.*.networks.*.use_service_name_alias", Supported),
    ("services.*.oom_kill_disable", DependsOnValue(NOT_ON_CGROUP2)),
    ("services.*.pid", DependsOnValue(NAMESPACE_MODES)),
    (
        "services.*.pids_limit",
        Warning("is treated as deploy.resources.limits.pids"),
    ),
    ("services.*.platform", Supported),
    ("services.*.ports", Supported),
    ("services.*.ports[].app_protocol", NoEffect("informational only")),
    ("services.*.ports[].host_ip", Supported),
    ("services.*.ports[].mode", Supported),
    ("services.*.ports[].name", Supported),
    ("services.*.ports[].protocol", Supported),
    ("services.*.ports[].published", Supported),
    ("services.*.ports[].target", Supported),
    ("services.*.ports[].x-shoal", Supported),
    ("services.*.ports[].x-shoal.prefer", Supported),
    ("services.*.post_start", Supported),
    ("services.*.post_start[].command", Supported),
    ("services.*.post_start[].environment", Supported),
    ("services.*.post_start[].privileged", Supported),
    ("services.*.post_start[].user", Supported),
    ("services.*.post_start[].working_dir", Supported),
    ("services.*.pre_start", Rejected(PRE_START_UNSUPPORTED)),
    ("services.*.pre_stop", Supported),
    ("services.*.pre_stop[].command", Supported),
    ("services.*.pre_stop[].environment", Supported),
    ("services.*.pre_stop[].privileged", Supported),
    ("services.*.pre_stop[].user", Supported),
    ("services.*.pre_stop[].working_dir", Supported),
    ("services.*.privileged", Supported),
    ("services.*.profiles", Supported),
    (
        "services.*.provider",
        Rejected("providers are not supported, because services must be containers; remove this key"),
    ),
    (
        "services.*.pull_policy",
        DependsOnValue(
            "always, missing, never and build (with --build) are supported; time-based policies are \
             treated as always",
        ),
    ),
    (
        "services.*.pull_refresh_after",
        Warning("images are pulled when a task needs them"),
    ),
    ("services.*.read_only", Supported),
    ("services.*.restart", Supported),
    ("services.*.scale", Supported),
    ("services.*.secrets", Supported),
    ("services.*.secrets[].source", Supported),
    ("services.*.secrets[].target", Supported),
    ("services.*.secrets[].uid", Supported),
    ("services.*.secrets[].gid", Supported),
    ("services.*.secrets[].mode", Supported),
    ("services.*.security_opt", Supported),
    ("services.*.shm_size", Supported),
    ("services.*.stdin_open", Supported),
    ("services.*.stop_grace_period", Supported),
    ("services.*.stop_signal", Supported),
    ("services.*.storage_opt", Supported),
    ("services.*.sysctls", Supported),
    ("services.*.tmpfs", Supported),
    ("services.*.tty", Supported),
    ("services.*.ulimits", Supported),
    ("services.*.ulimits.*", Supported),
    ("services.*.ulimits.*.hard", Supported),
    ("services.*.ulimits.*.soft", Supported),
    (
        "services.*.use_api_socket",
        Rejected(
            "is not supported; mount /var/run/docker.sock explicitly, which gives the container full \
             control of the node",
        ),
    ),
    ("services.*.user", Supported),
    ("services.*.userns_mode", DependsOnValue(NAMESPACE_MODES)),
    ("services.*.uts", DependsOnValue(NAMESPACE_MODES)),
    (
        "services.*.volume_driver",
        Rejected("set driver: on the volume itself, under volumes:"),
    ),
    ("services.*.volumes", DependsOnValue(MOUNTS)),
    ("services.*.volumes[].bind", Supported),
    ("services.*.volumes[].bind.create_host_path", Supported),
    ("services.*.volumes[].bind.propagation", Supported),
    ("services.*.volumes[].bind.recursive", Supported),
    (
        "services.*.volumes[].bind.selinux",
        Warning(
            "SELinux labels are not changed; on nodes that enforce SELinux, label the path with the type \
             container_file_t",
        ),
    ),
    (
        "services.*.volumes[].consistency",
        NoEffect("applies only to Docker Desktop"),
    ),
    ("services.*.volumes[].image", Supported),
    ("services.*.volumes[].image.subpath", Supported),
    ("services.*.volumes[].read_only", Supported),
    ("services.*.volumes[].source", Supported),
    ("services.*.volumes[].target", Supported),
    ("services.*.volumes[].tmpfs", Supported),
    ("services.*.volumes[].tmpfs.mode", Supported),
    ("services.*.volumes[].tmpfs.size", Supported),
    ("services.*.volumes[].type", Supported),
    ("services.*.volumes[].volume", Supported),
    ("services.*.volumes[].volume.labels", Supported),
    ("services.*.volumes[].volume.nocopy", Supported),
    ("services.*.volumes[].volume.subpath", Supported),
    (
        "services.*.volumes_from",
        Rejected(
            "is not supported, because containers can be replaced and run on any node; share a named \
             volume instead",
        ),
    ),
    ("services.*.working_dir", Supported),
    ("services.*.x-shoal", Supported),
    ("networks", Supported),
    ("volumes", Supported),
    ("volumes.*", Supported),
    ("volumes.*.driver", Supported),
    ("volumes.*.driver_opts", Supported),
    ("volumes.*.external", Supported),
    ("volumes.*.external.name", Warning(DEPRECATED_EXTERNAL_NAME)),
    ("volumes.*.labels", Supported),
    ("volumes.*.name", Supported),
    ("volumes.*.x-shoal", Supported),
    ("secrets", Supported),
    ("secrets.*", Supported),
    (
        "secrets.*.content",
        Rejected("inline secret values are not allowed; use file: or environment:"),
    ),
    ("secrets.*.driver", Rejected(SECRET_DRIVERS_UNSUPPORTED)),
    ("secrets.*.driver_opts", Rejected(SECRET_DRIVERS_UNSUPPORTED)),
    ("secrets.*.environment", Supported),
    ("secrets.*.external", Supported),
    ("secrets.*.external.name", Warning(DEPRECATED_EXTERNAL_NAME)),
    ("secrets.*.file", Supported),
    ("secrets.*.labels", Supported),
    ("secrets.*.name", Supported),
    ("secrets.*.template_driver", Supported),
    ("configs", Supported),
    ("configs.*", Supported),
    ("configs.*.content", Supported),
    ("configs.*.environment", Supported),
    ("configs.*.external", Supported),
    ("configs.*.external.name", Warning(DEPRECATED_EXTERNAL_NAME)),
    ("configs.*.file", Supported),
    ("configs.*.labels", Supported),
    ("configs.*.name", Supported),
    ("configs.*.template_driver", Supported),
];

//! The table of all known Compose keys and their level of support.
//!
//! A key that is missing from the table is reported as unknown, so no key can be ignored by accident. The key
//! reference in the operator's guide is generated from this table.

mod block_io;
mod build;
mod guide;
mod network;

pub use guide::markdown;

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

const WINDOWS_ONLY: &str = "is ignored: it works on Windows only";
const NAMESPACE_MODES: &str = "host and private are honoured; those of another service or container are refused, for it may be on \
                           another node";
const NOT_ON_CGROUP2: &str =
    "passed on; an Engine on a kernel with version 2 of control groups has no such setting and leaves it out";
const REAL_TIME: &str = "kernels with version 2 of control groups cannot do it; use \
                         deploy.resources.limits.cpus and deploy.resources.reservations.cpus";
const MAC_IGNORED: &str = "is ignored, as in Swarm: each task gets its own address";
const FIXED_ADDRESS: &str =
    "is ignored, as in Swarm: the cluster gives out addresses, so use the service's name";
const PRE_START_UNSUPPORTED: &str = "make it a step of the image's entrypoint, or a service of its own that this one waits for: depends_on \
                    with condition service_completed_successfully";
const SECRET_DRIVERS_UNSUPPORTED: &str =
    "drivers outside the cluster are not supported; use file:, environment: or external: true";
const DEPRECATED_EXTERNAL_NAME: &str = "is the old spelling; write name: beside external: true";
const MOUNTS: &str = "volumes and absolute paths of the nodes are honoured; a file or directory of this machine is shipped \
                      read-only, as configs";

/// Returns every key pattern with its level of support. In a pattern, `*` matches a user-defined name and
/// `[]` matches a list item.
///
/// If a key has no children in the table, its contents are validated only by the code that reads it.
pub fn all() -> impl Iterator<Item = (&'static str, KeySupport)> {
    let nested_keys = |key: &str| match key {
        "services.*.blkio_config" => block_io::KEYS,
        "services.*.build" => build::KEYS,
        "networks" => network::KEYS,
        _ => &[],
    };
    KEYS.iter()
        .flat_map(move |row| std::iter::once(row).chain(nested_keys(row.0)))
        .copied()
}

/// All keys except those listed in the submodules.
const KEYS: &[(&str, KeySupport)] = &[
    (
        "version",
        NoEffect("files follow the current Specification, whatever version they name"),
    ),
    ("name", Supported),
    (
        "include",
        DependsOnValue("files of this machine are taken in, addresses of others refused"),
    ),
    ("include[].path", Supported),
    ("include[].project_directory", Supported),
    ("include[].env_file", Supported),
    (
        "jobs",
        Rejected("write each as a service with deploy.mode: replicated-job, which runs to its end"),
    ),
    ("models", Rejected("models are not run by Shoal; write a service")),
    ("x-shoal", Supported),
    ("x-shoal.on_failure", Supported),
    ("services", Supported),
    ("services.*", Supported),
    ("services.*.annotations", Supported),
    (
        "services.*.attach",
        NoEffect("only says whose output `compose up` shows"),
    ),
    ("services.*.blkio_config", Supported),
    (
        "services.*.build",
        DependsOnValue(
            "built with --build; without it ignored with a warning beside image:, refused without one",
        ),
    ),
    ("services.*.cap_add", Supported),
    ("services.*.cap_drop", Supported),
    ("services.*.cgroup", DependsOnValue(NAMESPACE_MODES)),
    ("services.*.cgroup_parent", Supported),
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
        DependsOnValue("the time of which cpu_quota is a share; without one warned about"),
    ),
    (
        "services.*.cpu_quota",
        Warning("counts as deploy.resources.limits.cpus"),
    ),
    ("services.*.cpu_rt_period", Rejected(REAL_TIME)),
    ("services.*.cpu_rt_runtime", Rejected(REAL_TIME)),
    ("services.*.cpu_shares", Supported),
    (
        "services.*.cpus",
        Warning("counts as deploy.resources.limits.cpus"),
    ),
    ("services.*.cpuset", Supported),
    ("services.*.credential_spec", Warning(WINDOWS_ONLY)),
    ("services.*.depends_on", Supported),
    ("services.*.depends_on.*", Supported),
    (
        "services.*.depends_on.*.condition",
        DependsOnValue(
            "honoured when the stack is deployed; what has a health check has started when that holds",
        ),
    ),
    ("services.*.depends_on.*.required", Supported),
    ("services.*.depends_on.*.restart", Supported),
    ("services.*.deploy", Supported),
    ("services.*.deploy.endpoint_mode", Supported),
    ("services.*.deploy.labels", Supported),
    (
        "services.*.deploy.max_concurrent",
        DependsOnValue("honoured for mode replicated-job, refused for others"),
    ),
    ("services.*.deploy.mode", Supported),
    ("services.*.deploy.placement", Supported),
    ("services.*.deploy.placement.constraints", Supported),
    ("services.*.deploy.placement.max_replicas_per_node", Supported),
    ("services.*.deploy.placement.preferences", Supported),
    ("services.*.deploy.placement.preferences[].spread", Supported),
    ("services.*.deploy.placement.x-shoal", Supported),
    ("services.*.deploy.placement.x-shoal.constraint", Supported),
    ("services.*.deploy.placement.x-shoal.max_skew", Supported),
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
    ("services.*.deploy.update_config.x-shoal.pause_after", Supported),
    (
        "services.*.deploy.update_config.x-shoal.progress_deadline",
        Supported,
    ),
    ("services.*.deploy.x-shoal", Supported),
    ("services.*.deploy.x-shoal.min_available", Supported),
    (
        "services.*.develop",
        Warning("is for work on one machine and has no effect on a cluster"),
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
        DependsOnValue(
            "appended to hostname:; without one it sets the container's domain name, which needs level 2",
        ),
    ),
    ("services.*.entrypoint", Supported),
    ("services.*.env_file", Supported),
    ("services.*.env_file[].path", Supported),
    ("services.*.env_file[].required", Supported),
    ("services.*.env_file[].format", Supported),
    ("services.*.environment", Supported),
    (
        "services.*.expose",
        NoEffect("every port is open between the tasks of a network"),
    ),
    (
        "services.*.extends",
        DependsOnValue("services of files of this machine are taken in, addresses of others refused"),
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
            "none, private, shareable and host are honoured; those of another service or container are refused",
        ),
    ),
    ("services.*.isolation", Warning(WINDOWS_ONLY)),
    ("services.*.label_file", Supported),
    ("services.*.labels", Supported),
    (
        "services.*.links",
        DependsOnValue(
            "a plain name needs no link and is warned about; another name becomes an alias on the networks of both",
        ),
    ),
    ("services.*.logging", Supported),
    ("services.*.logging.driver", Supported),
    ("services.*.logging.options", Supported),
    ("services.*.mac_address", Warning(MAC_IGNORED)),
    (
        "services.*.mem_limit",
        Warning("counts as deploy.resources.limits.memory"),
    ),
    (
        "services.*.mem_reservation",
        Warning("counts as deploy.resources.reservations.memory"),
    ),
    ("services.*.mem_swappiness", DependsOnValue(NOT_ON_CGROUP2)),
    ("services.*.memswap_limit", Supported),
    (
        "services.*.models",
        Rejected("models are not run by Shoal; write a service"),
    ),
    (
        "services.*.network_mode",
        DependsOnValue(
            "host and none are honoured, that of another service or container is refused, others are ignored",
        ),
    ),
    ("services.*.networks", Supported),
    ("services.*.networks.*", Supported),
    ("services.*.networks.*.aliases", Supported),
    ("services.*.networks.*.driver_opts", Supported),
    (
        "services.*.networks.*.gw_priority",
        Warning("the way out is chosen by the cluster"),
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
    ("services.*.oom_score_adj", Supported),
    ("services.*.pid", DependsOnValue(NAMESPACE_MODES)),
    (
        "services.*.pids_limit",
        Warning("counts as deploy.resources.limits.pids"),
    ),
    ("services.*.platform", Supported),
    ("services.*.ports", Supported),
    (
        "services.*.ports[].app_protocol",
        NoEffect("a note for readers of the file"),
    ),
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
        Rejected("services are containers; take it out"),
    ),
    (
        "services.*.pull_policy",
        DependsOnValue(
            "always, missing, never and, with --build, build are honoured; those that name an age count as always",
        ),
    ),
    (
        "services.*.pull_refresh_after",
        Warning("images are pulled when a task needs them"),
    ),
    ("services.*.read_only", Supported),
    ("services.*.restart", Supported),
    ("services.*.runtime", Supported),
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
        Rejected("mount /var/run/docker.sock yourself, knowing that it gives away the node"),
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
            "labels are not changed; where SELinux enforces, give the path on the nodes the type container_file_t",
        ),
    ),
    (
        "services.*.volumes[].consistency",
        NoEffect("only known to Docker Desktop"),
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
        Rejected("containers come and go on any node; share a named volume instead"),
    ),
    ("services.*.working_dir", Supported),
    ("networks", Supported),
    ("volumes", Supported),
    ("volumes.*", Supported),
    ("volumes.*.driver", Supported),
    ("volumes.*.driver_opts", Supported),
    ("volumes.*.external", Supported),
    ("volumes.*.external.name", Warning(DEPRECATED_EXTERNAL_NAME)),
    ("volumes.*.labels", Supported),
    ("volumes.*.name", Supported),
    ("secrets", Supported),
    ("secrets.*", Supported),
    (
        "secrets.*.content",
        Rejected("a secret's value does not belong into the file; use file: or environment:"),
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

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
pub enum Verdict {
    /// Implemented as the Compose Specification defines it.
    Honoured,
    /// Accepted silently, because the key does not affect running containers. Holds the reason.
    NoEffect(&'static str),
    /// Accepted with this warning, which describes the actual behaviour.
    Warned(&'static str),
    /// Rejected with this error, which gives the reason and an alternative.
    Refused(&'static str),
    /// Support depends on the value, so the code that reads the key reports any problem. Holds the
    /// description for the guide.
    ByValue(&'static str),
}

use Verdict::{ByValue, Honoured, NoEffect, Refused, Warned};

const NOT_LINUX: &str = "is ignored: it works on Windows only";
const OF_THE_HOST: &str = "host and private are honoured; those of another service or container are refused, for it may be on \
                           another node";
const NOT_ON_CGROUP2: &str =
    "passed on; an Engine on a kernel with version 2 of control groups has no such setting and leaves it out";
const REAL_TIME: &str = "kernels with version 2 of control groups cannot do it; use \
                         deploy.resources.limits.cpus and deploy.resources.reservations.cpus";
const ONE_MAC: &str = "is ignored, as in Swarm: each task gets its own address";
const FIXED_ADDRESS: &str =
    "is ignored, as in Swarm: the cluster gives out addresses, so use the service's name";
const INIT: &str = "make it a step of the image's entrypoint, or a service of its own that this one waits for: depends_on \
                    with condition service_completed_successfully";
const PLUGIN: &str =
    "drivers outside the cluster are not supported; use file:, environment: or external: true";
const OLD_NAME: &str = "is the old spelling; write name: beside external: true";
const MOUNTS: &str = "volumes and absolute paths of the nodes are honoured; a file or directory of this machine is shipped \
                      read-only, as configs";

/// Returns every key pattern with its level of support. In a pattern, `*` matches a user-defined name and
/// `[]` matches a list item.
///
/// If a key has no children in the table, its contents are validated only by the code that reads it.
pub fn all() -> impl Iterator<Item = (&'static str, Verdict)> {
    let below = |key: &str| match key {
        "services.*.blkio_config" => block_io::KEYS,
        "services.*.build" => build::KEYS,
        "networks" => network::KEYS,
        _ => &[],
    };
    KEYS.iter()
        .flat_map(move |row| std::iter::once(row).chain(below(row.0)))
        .copied()
}

/// All keys except those listed in the submodules.
const KEYS: &[(&str, Verdict)] = &[
    (
        "version",
        NoEffect("files follow the current Specification, whatever version they name"),
    ),
    ("name", Honoured),
    (
        "include",
        ByValue("files of this machine are taken in, addresses of others refused"),
    ),
    ("include[].path", Honoured),
    ("include[].project_directory", Honoured),
    ("include[].env_file", Honoured),
    (
        "jobs",
        Refused("write each as a service with deploy.mode: replicated-job, which runs to its end"),
    ),
    ("models", Refused("models are not run by Shoal; write a service")),
    ("x-shoal", Honoured),
    ("x-shoal.on_failure", Honoured),
    ("services", Honoured),
    ("services.*", Honoured),
    ("services.*.annotations", Honoured),
    (
        "services.*.attach",
        NoEffect("only says whose output `compose up` shows"),
    ),
    ("services.*.blkio_config", Honoured),
    (
        "services.*.build",
        ByValue("built with --build; without it ignored with a warning beside image:, refused without one"),
    ),
    ("services.*.cap_add", Honoured),
    ("services.*.cap_drop", Honoured),
    ("services.*.cgroup", ByValue(OF_THE_HOST)),
    ("services.*.cgroup_parent", Honoured),
    ("services.*.cgroupns_mode", ByValue(OF_THE_HOST)),
    ("services.*.command", Honoured),
    ("services.*.configs", Honoured),
    ("services.*.configs[].source", Honoured),
    ("services.*.configs[].target", Honoured),
    ("services.*.configs[].uid", Honoured),
    ("services.*.configs[].gid", Honoured),
    ("services.*.configs[].mode", Honoured),
    (
        "services.*.container_name",
        Warned("containers are named by the cluster; the name is kept as a network alias"),
    ),
    ("services.*.cpu_count", Warned(NOT_LINUX)),
    ("services.*.cpu_percent", Warned(NOT_LINUX)),
    (
        "services.*.cpu_period",
        ByValue("the time of which cpu_quota is a share; without one warned about"),
    ),
    (
        "services.*.cpu_quota",
        Warned("counts as deploy.resources.limits.cpus"),
    ),
    ("services.*.cpu_rt_period", Refused(REAL_TIME)),
    ("services.*.cpu_rt_runtime", Refused(REAL_TIME)),
    ("services.*.cpu_shares", Honoured),
    (
        "services.*.cpus",
        Warned("counts as deploy.resources.limits.cpus"),
    ),
    ("services.*.cpuset", Honoured),
    ("services.*.credential_spec", Warned(NOT_LINUX)),
    ("services.*.depends_on", Honoured),
    ("services.*.depends_on.*", Honoured),
    (
        "services.*.depends_on.*.condition",
        ByValue("honoured when the stack is deployed; what has a health check has started when that holds"),
    ),
    ("services.*.depends_on.*.required", Honoured),
    ("services.*.depends_on.*.restart", Honoured),
    ("services.*.deploy", Honoured),
    ("services.*.deploy.endpoint_mode", Honoured),
    ("services.*.deploy.labels", Honoured),
    (
        "services.*.deploy.max_concurrent",
        ByValue("honoured for mode replicated-job, refused for others"),
    ),
    ("services.*.deploy.mode", Honoured),
    ("services.*.deploy.placement", Honoured),
    ("services.*.deploy.placement.constraints", Honoured),
    ("services.*.deploy.placement.max_replicas_per_node", Honoured),
    ("services.*.deploy.placement.preferences", Honoured),
    ("services.*.deploy.placement.preferences[].spread", Honoured),
    ("services.*.deploy.placement.x-shoal", Honoured),
    ("services.*.deploy.placement.x-shoal.constraint", Honoured),
    ("services.*.deploy.placement.x-shoal.max_skew", Honoured),
    ("services.*.deploy.replicas", Honoured),
    ("services.*.deploy.resources", Honoured),
    ("services.*.deploy.resources.limits", Honoured),
    ("services.*.deploy.resources.limits.cpus", Honoured),
    ("services.*.deploy.resources.limits.memory", Honoured),
    ("services.*.deploy.resources.limits.pids", Honoured),
    ("services.*.deploy.resources.reservations", Honoured),
    ("services.*.deploy.resources.reservations.cpus", Honoured),
    ("services.*.deploy.resources.reservations.devices", Honoured),
    (
        "services.*.deploy.resources.reservations.devices[].capabilities",
        Honoured,
    ),
    (
        "services.*.deploy.resources.reservations.devices[].count",
        Honoured,
    ),
    (
        "services.*.deploy.resources.reservations.devices[].device_ids",
        Honoured,
    ),
    (
        "services.*.deploy.resources.reservations.devices[].driver",
        Honoured,
    ),
    (
        "services.*.deploy.resources.reservations.devices[].options",
        Honoured,
    ),
    (
        "services.*.deploy.resources.reservations.generic_resources",
        Honoured,
    ),
    (
        "services.*.deploy.resources.reservations.generic_resources[].discrete_resource_spec",
        Honoured,
    ),
    (
        "services.*.deploy.resources.reservations.generic_resources[].discrete_resource_spec.kind",
        Honoured,
    ),
    (
        "services.*.deploy.resources.reservations.generic_resources[].discrete_resource_spec.value",
        Honoured,
    ),
    ("services.*.deploy.resources.reservations.memory", Honoured),
    ("services.*.deploy.resources.reservations.pids", Honoured),
    ("services.*.deploy.restart_policy", Honoured),
    ("services.*.deploy.restart_policy.condition", Honoured),
    ("services.*.deploy.restart_policy.delay", Honoured),
    ("services.*.deploy.restart_policy.max_attempts", Honoured),
    ("services.*.deploy.restart_policy.window", Honoured),
    ("services.*.deploy.rollback_config", Honoured),
    ("services.*.deploy.rollback_config.delay", Honoured),
    ("services.*.deploy.rollback_config.failure_action", Honoured),
    ("services.*.deploy.rollback_config.max_failure_ratio", Honoured),
    ("services.*.deploy.rollback_config.monitor", Honoured),
    ("services.*.deploy.rollback_config.order", Honoured),
    ("services.*.deploy.rollback_config.parallelism", Honoured),
    ("services.*.deploy.rollback_config.x-shoal", Honoured),
    (
        "services.*.deploy.rollback_config.x-shoal.progress_deadline",
        Honoured,
    ),
    ("services.*.deploy.update_config", Honoured),
    ("services.*.deploy.update_config.delay", Honoured),
    ("services.*.deploy.update_config.failure_action", Honoured),
    ("services.*.deploy.update_config.max_failure_ratio", Honoured),
    ("services.*.deploy.update_config.monitor", Honoured),
    ("services.*.deploy.update_config.order", Honoured),
    ("services.*.deploy.update_config.parallelism", Honoured),
    ("services.*.deploy.update_config.x-shoal", Honoured),
    ("services.*.deploy.update_config.x-shoal.pause_after", Honoured),
    (
        "services.*.deploy.update_config.x-shoal.progress_deadline",
        Honoured,
    ),
    ("services.*.deploy.x-shoal", Honoured),
    ("services.*.deploy.x-shoal.min_available", Honoured),
    (
        "services.*.develop",
        Warned("is for work on one machine and has no effect on a cluster"),
    ),
    ("services.*.device_cgroup_rules", Honoured),
    ("services.*.devices", Honoured),
    ("services.*.devices[].source", Honoured),
    ("services.*.devices[].target", Honoured),
    ("services.*.devices[].permissions", Honoured),
    ("services.*.dns", Honoured),
    ("services.*.dns_opt", Honoured),
    ("services.*.dns_search", Honoured),
    (
        "services.*.domainname",
        ByValue(
            "appended to hostname:; without one it sets the container's domain name, which needs level 2",
        ),
    ),
    ("services.*.entrypoint", Honoured),
    ("services.*.env_file", Honoured),
    ("services.*.env_file[].path", Honoured),
    ("services.*.env_file[].required", Honoured),
    ("services.*.env_file[].format", Honoured),
    ("services.*.environment", Honoured),
    (
        "services.*.expose",
        NoEffect("every port is open between the tasks of a network"),
    ),
    (
        "services.*.extends",
        ByValue("services of files of this machine are taken in, addresses of others refused"),
    ),
    ("services.*.extends.file", Honoured),
    ("services.*.extends.service", Honoured),
    (
        "services.*.external_links",
        Warned("is ignored, as in Swarm; put both services on one external network instead"),
    ),
    ("services.*.extra_hosts", Honoured),
    ("services.*.gpus", Honoured),
    ("services.*.gpus[].capabilities", Honoured),
    ("services.*.gpus[].count", Honoured),
    ("services.*.gpus[].device_ids", Honoured),
    ("services.*.gpus[].driver", Honoured),
    ("services.*.gpus[].options", Honoured),
    ("services.*.group_add", Honoured),
    ("services.*.healthcheck", Honoured),
    ("services.*.healthcheck.disable", Honoured),
    ("services.*.healthcheck.interval", Honoured),
    ("services.*.healthcheck.retries", Honoured),
    ("services.*.healthcheck.start_interval", Honoured),
    ("services.*.healthcheck.start_period", Honoured),
    ("services.*.healthcheck.test", Honoured),
    ("services.*.healthcheck.timeout", Honoured),
    ("services.*.hostname", Honoured),
    ("services.*.image", Honoured),
    ("services.*.init", Honoured),
    (
        "services.*.ipc",
        ByValue(
            "none, private, shareable and host are honoured; those of another service or container are refused",
        ),
    ),
    ("services.*.isolation", Warned(NOT_LINUX)),
    ("services.*.label_file", Honoured),
    ("services.*.labels", Honoured),
    (
        "services.*.links",
        ByValue(
            "a plain name needs no link and is warned about; another name becomes an alias on the networks of both",
        ),
    ),
    ("services.*.logging", Honoured),
    ("services.*.logging.driver", Honoured),
    ("services.*.logging.options", Honoured),
    ("services.*.mac_address", Warned(ONE_MAC)),
    (
        "services.*.mem_limit",
        Warned("counts as deploy.resources.limits.memory"),
    ),
    (
        "services.*.mem_reservation",
        Warned("counts as deploy.resources.reservations.memory"),
    ),
    ("services.*.mem_swappiness", ByValue(NOT_ON_CGROUP2)),
    ("services.*.memswap_limit", Honoured),
    (
        "services.*.models",
        Refused("models are not run by Shoal; write a service"),
    ),
    (
        "services.*.network_mode",
        ByValue(
            "host and none are honoured, that of another service or container is refused, others are ignored",
        ),
    ),
    ("services.*.networks", Honoured),
    ("services.*.networks.*", Honoured),
    ("services.*.networks.*.aliases", Honoured),
    ("services.*.networks.*.driver_opts", Honoured),
    (
        "services.*.networks.*.gw_priority",
        Warned("the way out is chosen by the cluster"),
    ),
    ("services.*.networks.*.interface_name", Honoured),
    ("services.*.networks.*.ipv4_address", Warned(FIXED_ADDRESS)),
    ("services.*.networks.*.ipv6_address", Warned(FIXED_ADDRESS)),
    ("services.*.networks.*.link_local_ips", Warned(FIXED_ADDRESS)),
    ("services.*.networks.*.mac_address", Warned(ONE_MAC)),
    (
        "services.*.networks.*.priority",
        Warned("networks are joined in the order of their names"),
    ),
    ("services.*.networks.*.use_service_name_alias", Honoured),
    ("services.*.oom_kill_disable", ByValue(NOT_ON_CGROUP2)),
    ("services.*.oom_score_adj", Honoured),
    ("services.*.pid", ByValue(OF_THE_HOST)),
    (
        "services.*.pids_limit",
        Warned("counts as deploy.resources.limits.pids"),
    ),
    ("services.*.platform", Honoured),
    ("services.*.ports", Honoured),
    (
        "services.*.ports[].app_protocol",
        NoEffect("a note for readers of the file"),
    ),
    ("services.*.ports[].host_ip", Honoured),
    ("services.*.ports[].mode", Honoured),
    ("services.*.ports[].name", Honoured),
    ("services.*.ports[].protocol", Honoured),
    ("services.*.ports[].published", Honoured),
    ("services.*.ports[].target", Honoured),
    ("services.*.ports[].x-shoal", Honoured),
    ("services.*.ports[].x-shoal.prefer", Honoured),
    ("services.*.post_start", Honoured),
    ("services.*.post_start[].command", Honoured),
    ("services.*.post_start[].environment", Honoured),
    ("services.*.post_start[].privileged", Honoured),
    ("services.*.post_start[].user", Honoured),
    ("services.*.post_start[].working_dir", Honoured),
    ("services.*.pre_start", Refused(INIT)),
    ("services.*.pre_stop", Honoured),
    ("services.*.pre_stop[].command", Honoured),
    ("services.*.pre_stop[].environment", Honoured),
    ("services.*.pre_stop[].privileged", Honoured),
    ("services.*.pre_stop[].user", Honoured),
    ("services.*.pre_stop[].working_dir", Honoured),
    ("services.*.privileged", Honoured),
    ("services.*.profiles", Honoured),
    (
        "services.*.provider",
        Refused("services are containers; take it out"),
    ),
    (
        "services.*.pull_policy",
        ByValue(
            "always, missing, never and, with --build, build are honoured; those that name an age count as always",
        ),
    ),
    (
        "services.*.pull_refresh_after",
        Warned("images are pulled when a task needs them"),
    ),
    ("services.*.read_only", Honoured),
    ("services.*.restart", Honoured),
    ("services.*.runtime", Honoured),
    ("services.*.scale", Honoured),
    ("services.*.secrets", Honoured),
    ("services.*.secrets[].source", Honoured),
    ("services.*.secrets[].target", Honoured),
    ("services.*.secrets[].uid", Honoured),
    ("services.*.secrets[].gid", Honoured),
    ("services.*.secrets[].mode", Honoured),
    ("services.*.security_opt", Honoured),
    ("services.*.shm_size", Honoured),
    ("services.*.stdin_open", Honoured),
    ("services.*.stop_grace_period", Honoured),
    ("services.*.stop_signal", Honoured),
    ("services.*.storage_opt", Honoured),
    ("services.*.sysctls", Honoured),
    ("services.*.tmpfs", Honoured),
    ("services.*.tty", Honoured),
    ("services.*.ulimits", Honoured),
    ("services.*.ulimits.*", Honoured),
    ("services.*.ulimits.*.hard", Honoured),
    ("services.*.ulimits.*.soft", Honoured),
    (
        "services.*.use_api_socket",
        Refused("mount /var/run/docker.sock yourself, knowing that it gives away the node"),
    ),
    ("services.*.user", Honoured),
    ("services.*.userns_mode", ByValue(OF_THE_HOST)),
    ("services.*.uts", ByValue(OF_THE_HOST)),
    (
        "services.*.volume_driver",
        Refused("set driver: on the volume itself, under volumes:"),
    ),
    ("services.*.volumes", ByValue(MOUNTS)),
    ("services.*.volumes[].bind", Honoured),
    ("services.*.volumes[].bind.create_host_path", Honoured),
    ("services.*.volumes[].bind.propagation", Honoured),
    ("services.*.volumes[].bind.recursive", Honoured),
    (
        "services.*.volumes[].bind.selinux",
        Warned(
            "labels are not changed; where SELinux enforces, give the path on the nodes the type container_file_t",
        ),
    ),
    (
        "services.*.volumes[].consistency",
        NoEffect("only known to Docker Desktop"),
    ),
    ("services.*.volumes[].image", Honoured),
    ("services.*.volumes[].image.subpath", Honoured),
    ("services.*.volumes[].read_only", Honoured),
    ("services.*.volumes[].source", Honoured),
    ("services.*.volumes[].target", Honoured),
    ("services.*.volumes[].tmpfs", Honoured),
    ("services.*.volumes[].tmpfs.mode", Honoured),
    ("services.*.volumes[].tmpfs.size", Honoured),
    ("services.*.volumes[].type", Honoured),
    ("services.*.volumes[].volume", Honoured),
    ("services.*.volumes[].volume.labels", Honoured),
    ("services.*.volumes[].volume.nocopy", Honoured),
    ("services.*.volumes[].volume.subpath", Honoured),
    (
        "services.*.volumes_from",
        Refused("containers come and go on any node; share a named volume instead"),
    ),
    ("services.*.working_dir", Honoured),
    ("networks", Honoured),
    ("volumes", Honoured),
    ("volumes.*", Honoured),
    ("volumes.*.driver", Honoured),
    ("volumes.*.driver_opts", Honoured),
    ("volumes.*.external", Honoured),
    ("volumes.*.external.name", Warned(OLD_NAME)),
    ("volumes.*.labels", Honoured),
    ("volumes.*.name", Honoured),
    ("secrets", Honoured),
    ("secrets.*", Honoured),
    (
        "secrets.*.content",
        Refused("a secret's value does not belong into the file; use file: or environment:"),
    ),
    ("secrets.*.driver", Refused(PLUGIN)),
    ("secrets.*.driver_opts", Refused(PLUGIN)),
    ("secrets.*.environment", Honoured),
    ("secrets.*.external", Honoured),
    ("secrets.*.external.name", Warned(OLD_NAME)),
    ("secrets.*.file", Honoured),
    ("secrets.*.labels", Honoured),
    ("secrets.*.name", Honoured),
    ("secrets.*.template_driver", Honoured),
    ("configs", Honoured),
    ("configs.*", Honoured),
    ("configs.*.content", Honoured),
    ("configs.*.environment", Honoured),
    ("configs.*.external", Honoured),
    ("configs.*.external.name", Warned(OLD_NAME)),
    ("configs.*.file", Honoured),
    ("configs.*.labels", Honoured),
    ("configs.*.name", Honoured),
    ("configs.*.template_driver", Honoured),
];

//! Service spec validation. It runs when a spec is written, so that a mistake fails the request instead of
//! stalling tasks later.
//!
//! These checks need only the spec. Conflicts with the names and ports of other services are detected where
//! the change is applied.

pub mod data;

use std::collections::{BTreeMap, BTreeSet};

use self::data::DataMarkError;
use crate::limits::{LEASE_MS, LIST_ENTRIES_MAX, REPLICAS_MAX, SERVICE_NAME_MAX};
use crate::object::backup;
use crate::object::service::{
    EndpointMode, HostPort, IngressPort, NetworkTarget, Placement, SLOT_ATTEMPTS_MAX, SchedulingMode,
    Service, ServiceSettings, ServiceSpec, TaskTemplate, addresses_overlap,
};
use crate::object::update::{FailureAction, UpdatePolicy};
use crate::spec::container::{ContainerSpec, FileTarget, MountKind, SHARED_VOLUME_LABEL};
use crate::spec::separation::SEPARATIONS_MAX;

use crate::spec::backup::BackupSpecError;
use crate::spec::constraint::{self, ConstraintError, SeparationError, SpreadError};
use crate::spec::placeholder::{UnknownPlaceholder, parse_segments};
use crate::spec::release::{self, ReleaseError};
use crate::spec::route::{self, RouteError};

/// Maximum delay or window in any policy: 365 days.
pub const WAIT_MAX_MS: u64 = 365 * 24 * 3_600 * 1_000;

/// Maximum connection drain time: one hour.
pub const DRAIN_MAX_MS: u64 = 3_600_000;

/// The smallest memory limit that the Engine accepts.
pub const MEMORY_LIMIT_MIN_BYTES: u64 = 6 * 1024 * 1024;

/// The smallest CPU reservation or limit: a thousandth of a core. Matches Swarm.
pub const NANO_CPUS_MIN: u64 = 1_000_000;

/// Maximum number of mounts or constraints in a template.
pub const LIST_MAX: usize = 1_000;
/// The highest priority. Its negation is the lowest.
pub const PRIORITY_MAX: u64 = 1_000;

/// A validation error in a service spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// The wire conversion rejects a field. Only `validate_request` returns this.
    #[error("{path}: {problem}")]
    Field { path: String, problem: String },
    /// The name is not a valid DNS label.
    #[error(
        "service name {0:?} is not valid: 1 to {SERVICE_NAME_MAX} letters, digits, - and _, a letter or digit at \
         both ends"
    )]
    Name(String),
    /// A volume has the label of a shared one, and would still pin its tasks.
    #[error(
        "volume {0} cannot be shared: that needs the label {SHARED_VOLUME_LABEL}=true, and a driver option `device` that names the shared storage"
    )]
    SharedVolume(String),
    /// The spec uses an unsupported placeholder.
    #[error(transparent)]
    Placeholder(#[from] UnknownPlaceholder),
    #[error("service {0:?} has no image")]
    NoImage(String),
    /// A job has an update or rollback policy, but jobs have no rolling updates.
    #[error(
        "service {0:?} is a job and cannot have update or rollback settings: remove them. Changing a job \
         stops its tasks and reruns the whole job"
    )]
    JobWithUpdatePolicy(String),
    /// The update changes the kind of mode, such as from replicated to global.
    #[error("the mode of service {0:?} cannot change: remove the service and create it again")]
    ModeChange(String),
    /// The update changes the name, which is immutable.
    #[error("service {current:?} cannot be renamed to {requested:?}: create another service")]
    Rename {
        /// The current name.
        current: String,
        /// The requested name.
        requested: String,
    },
    /// A value exceeds its maximum.
    #[error("{field_name} is {found}: the maximum is {limit}")]
    AboveMaximum {
        field_name: &'static str,
        /// The requested value.
        found: u64,
        limit: u64,
    },
    /// With a restart window, `max_attempts` must be below the number of timestamps that a slot stores. A
    /// higher limit would never be reached.
    #[error(
        "max_attempts is {0}, but with a restart window it must be below {SLOT_ATTEMPTS_MAX}, the number \
         of attempts that a slot records: lower it, or remove the window"
    )]
    AttemptsBeyondWindow(u64),
    /// The failure action of the rollback policy is `rollback`.
    #[error("failure action rollback is not valid for a rollback: choose pause or continue")]
    RollbackOfRollback,
    /// The service cannot have its canary or blue-green policy.
    #[error(transparent)]
    Release(#[from] ReleaseError),
    /// A placement constraint cannot be parsed.
    #[error(transparent)]
    Constraint(#[from] ConstraintError),
    /// A spread preference cannot be parsed.
    #[error(transparent)]
    Spread(#[from] SpreadError),
    /// A global service sets `max_replicas_per_node`, although it always runs one task per node.
    #[error("max_replicas_per_node is only for replicated services")]
    MaxReplicasInGlobalMode,
    /// `max_skew` is set without a spread preference.
    #[error("max_skew needs a label to spread over: add the preference spread=node.labels.NAME")]
    SkewWithoutSpread,
    /// A global service sets `max_skew`.
    #[error("max_skew is only for replicated services")]
    SkewInGlobalMode,
    #[error("{field_name}: the reservation of {reserved} exceeds the limit of {limit}")]
    ReservationAboveLimit {
        /// The resource and its unit.
        field_name: &'static str,
        reserved: u64,
        limit: u64,
    },
    /// The memory limit is below the Engine's minimum.
    #[error("memory limit of {0} bytes is too small: at least {MEMORY_LIMIT_MIN_BYTES}")]
    MemoryTooSmall(u64),
    /// A CPU amount is below the smallest share that the kernel can allocate.
    #[error(
        "{field_name} of {found} billionths of a core is too small: at least {NANO_CPUS_MIN}, a thousandth of a core"
    )]
    CpuTooSmall {
        field_name: &'static str,
        /// The requested amount, in billionths of a core.
        found: u64,
    },
    /// A published port has container port zero.
    #[error("a published port has no container port: expected 1 to 65535")]
    NoContainerPort,
    /// The same node port is published twice.
    #[error("port {0} is published twice by the same service")]
    DuplicatePort(u16),
    /// Ingress ports need a virtual IP, which a `dnsrr` service does not have.
    #[error(
        "a service with endpoint mode dnsrr cannot publish ingress ports: publish in host mode, or use vip"
    )]
    IngressWithoutVip,
    /// Ingress ports need a task address, which a task on the `host` or `none` network does not have.
    #[error(
        "a service with network {0} cannot publish ingress ports: publish with mode=host, or choose a network of the \
         cluster"
    )]
    IngressWithoutAddress(&'static str),
    #[error("mount destination {0:?} is not an absolute path")]
    RelativeDestination(String),
    /// A bind mount source is not an absolute path.
    #[error("bind source {0:?} is not an absolute path of the host")]
    RelativeSource(String),
    /// Two mounts, secrets or configs have the same path in the container.
    #[error("{0:?} is mounted twice")]
    DuplicateMount(String),
    #[error("{0:?} cannot name the variable of a secret: use letters, digits, dots, dashes and underscores")]
    SecretVariable(String),
    #[error("two secrets fill the variable {0}: remove one")]
    DuplicateSecretVariable(String),
    /// The Engine would reject an option on every node.
    #[error("{key}: {problem}")]
    Engine {
        /// The option's key in a Compose file.
        key: &'static str,
        /// The problem and its remedy.
        problem: String,
    },
    /// An environment variable has no name.
    #[error("environment entry {0:?} has no name: write NAME=value")]
    Environment(String),
    #[error(transparent)]
    Route(#[from] RouteError),
    #[error(transparent)]
    Backup(#[from] BackupSpecError),
    #[error(transparent)]
    DataMark(#[from] DataMarkError),
    #[error("service {0:?} has a schedule but is not a job: set its mode to replicated-job or global-job")]
    ScheduleWithoutJob(String),
    #[error("the schedule's {0} is too short: set at least {1}s, or leave it out")]
    ScheduleTimeTooShort(&'static str, u64),
    #[error("priority {0} is out of range: expected -{PRIORITY_MAX} to {PRIORITY_MAX}")]
    Priority(i64),
    #[error("a lease of {0} ms is out of range: set 15s to 24h, or 0s for none")]
    Lease(u64),
    #[error(transparent)]
    Separation(#[from] SeparationError),
}

/// Validates a spec without reference to the cluster state.
///
/// Returns the first problem found.
pub fn validate(spec: &ServiceSpec) -> Result<(), SpecError> {
    check_name(&spec.name)?;
    if spec.template.container.image.trim().is_empty() {
        return Err(SpecError::NoImage(spec.name.clone()));
    }
    check_settings(&spec.settings)?;
    release::validate(spec)?;
    let policies = [&spec.settings.update, &spec.settings.rollback];
    if spec.settings.mode.is_job()
        && policies
            .into_iter()
            .any(|policy| policy.at_fourth_level() != UpdatePolicy::default().at_fourth_level())
    {
        return Err(SpecError::JobWithUpdatePolicy(spec.name.clone()));
    }
    check_placement(&spec.template.placement, &spec.settings.mode)?;
    check_separations(spec)?;
    data::validate(spec)?;
    check_resources(&spec.template)?;
    check_ports(spec)?;
    check_routes(spec)?;
    check_schedule(spec)?;
    backup::validate(spec)?;
    check_container(&spec.template)
}

fn check_schedule(spec: &ServiceSpec) -> Result<(), SpecError> {
    let Some(schedule) = &spec.settings.schedule else {
        return Ok(());
    };
    if !spec.settings.mode.is_job() {
        return Err(SpecError::ScheduleWithoutJob(spec.name.clone()));
    }
    // A healthy leader can be a moment late, so a shorter deadline would miss runs.
    for (name, ms, min_seconds) in [
        ("timeout", schedule.timeout_ms, 1),
        ("deadline", Some(schedule.deadline_ms), 5),
    ] {
        if ms.is_some_and(|ms| ms < min_seconds * 1_000) {
            return Err(SpecError::ScheduleTimeTooShort(name, min_seconds));
        }
    }
    Ok(())
}

fn check_routes(spec: &ServiceSpec) -> Result<(), RouteError> {
    if spec.settings.routes.is_empty() {
        return Ok(());
    }
    if spec.settings.mode.is_job() {
        return Err(RouteError::Job);
    }
    for used in &spec.template.networks {
        match used.network {
            NetworkTarget::Host => return Err(RouteError::WithoutAddress("host")),
            NetworkTarget::None => return Err(RouteError::WithoutAddress("none")),
            NetworkTarget::Named(_) | NetworkTarget::Cluster(_) => {}
        }
    }
    route::validate(&spec.settings.routes)
}

/// Runs every stateless check that a manager applies to a spec: the wire conversion at the API boundary, then
/// [`validate`].
#[cfg(feature = "wire")]
pub fn validate_request(spec: &ServiceSpec) -> Result<(), SpecError> {
    let decoded = ServiceSpec::try_from(crate::wire::ServiceSpec::from(spec)).map_err(|invalid| {
        // Shorten the path by removing the messages that enclose the field.
        let prefixes = ["template.container.", "template.", "settings."];
        let field = prefixes
            .iter()
            .find_map(|prefix| invalid.path.strip_prefix(prefix));
        SpecError::Field {
            path: field.unwrap_or(&invalid.path).to_owned(),
            problem: invalid.problem,
        }
    })?;
    validate(&decoded)
}

/// Validates an update of an existing service.
///
/// Fails if the update changes the name or the kind of mode.
pub fn validate_change(before: &Service, spec: &ServiceSpec) -> Result<(), SpecError> {
    if before.name != spec.name {
        return Err(SpecError::Rename {
            current: before.name.clone(),
            requested: spec.name.clone(),
        });
    }
    let same_kind =
        std::mem::discriminant(&before.settings.mode) == std::mem::discriminant(&spec.settings.mode);
    if same_kind {
        Ok(())
    } else {
        Err(SpecError::ModeChange(before.name.clone()))
    }
}

/// Validates a replica count.
///
/// Fails if the count exceeds [`REPLICAS_MAX`].
pub fn check_replicas(replicas: u64) -> Result<(), SpecError> {
    at_most("replicas", replicas, REPLICAS_MAX)
}

/// Fails if a priority is further from zero than [`PRIORITY_MAX`].
pub fn check_priority(priority: i64) -> Result<(), SpecError> {
    if priority.unsigned_abs() > PRIORITY_MAX {
        return Err(SpecError::Priority(priority));
    }
    Ok(())
}

fn check_separations(spec: &ServiceSpec) -> Result<(), SpecError> {
    let rules = &spec.settings.apart_from;
    at_most(
        "number of apart_from rules",
        rules.len() as u64,
        SEPARATIONS_MAX as u64,
    )?;
    for (index, rule) in rules.iter().enumerate() {
        rule.validate(&spec.name, rules[..index].iter())?;
    }
    if !rules.is_empty() && spec.settings.mode.scale().is_none() {
        return Err(SeparationError::Global(spec.name.clone()).into());
    }
    Ok(())
}

fn check_name(name: &str) -> Result<(), SpecError> {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let is_valid_end = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    let has_valid_ends = is_valid_end(name.chars().next()) && is_valid_end(name.chars().last());
    if has_valid_ends && name.len() <= SERVICE_NAME_MAX && name.chars().all(is_name_char) {
        return Ok(());
    }
    Err(SpecError::Name(name.to_owned()))
}

fn check_settings(settings: &ServiceSettings) -> Result<(), SpecError> {
    match settings.mode {
        SchedulingMode::Replicated { replicas } => check_replicas(replicas)?,
        SchedulingMode::Global | SchedulingMode::GlobalJob => {}
        SchedulingMode::ReplicatedJob {
            max_concurrent,
            total_completions,
        } => {
            at_most("max-concurrent", max_concurrent, REPLICAS_MAX)?;
            at_most("number of completions", total_completions, REPLICAS_MAX)?;
        }
    }
    check_policy(&settings.update)?;
    check_policy(&settings.rollback)?;
    if settings.rollback.failure_action == FailureAction::Rollback {
        return Err(SpecError::RollbackOfRollback);
    }
    check_priority(settings.priority)?;
    if settings.lease_ms != 0 && !LEASE_MS.contains(&settings.lease_ms) {
        return Err(SpecError::Lease(settings.lease_ms));
    }
    at_most("min_available", settings.min_available, REPLICAS_MAX)?;
    at_most("drain in ms", settings.drain_ms.unwrap_or(0), DRAIN_MAX_MS)?;
    let restart = &settings.restart;
    if restart.window_ms > 0 && restart.max_attempts >= SLOT_ATTEMPTS_MAX as u64 {
        return Err(SpecError::AttemptsBeyondWindow(restart.max_attempts));
    }
    at_most("restart delay in ms", restart.delay_ms, WAIT_MAX_MS)?;
    at_most("restart window in ms", restart.window_ms, WAIT_MAX_MS)
}

fn check_policy(policy: &UpdatePolicy) -> Result<(), SpecError> {
    at_most("delay in ms", policy.delay_ms, WAIT_MAX_MS)?;
    at_most("monitor in ms", policy.monitor_ms, WAIT_MAX_MS)?;
    at_most(
        "progress deadline in ms",
        policy.progress_deadline_ms,
        WAIT_MAX_MS,
    )?;
    at_most(
        "max failure ratio in millionths",
        policy.max_failure_ratio_ppm.into(),
        1_000_000,
    )?;
    at_most("parallelism", policy.parallelism, REPLICAS_MAX)
}

fn check_placement(placement: &Placement, mode: &SchedulingMode) -> Result<(), SpecError> {
    at_most(
        "number of constraints",
        placement.constraints.len() as u64,
        LIST_MAX as u64,
    )?;
    constraint::parse_all(&placement.constraints)?;
    for preference in &placement.spread {
        constraint::parse_spread(preference)?;
    }
    if placement.max_skew > 0 && placement.spread.is_empty() {
        return Err(SpecError::SkewWithoutSpread);
    }
    if placement.max_skew > 0 && matches!(mode, SchedulingMode::Global | SchedulingMode::GlobalJob) {
        return Err(SpecError::SkewInGlobalMode);
    }
    if placement.max_replicas_per_node > 0
        && matches!(mode, SchedulingMode::Global | SchedulingMode::GlobalJob)
    {
        return Err(SpecError::MaxReplicasInGlobalMode);
    }
    Ok(())
}

fn check_resources(template: &TaskTemplate) -> Result<(), SpecError> {
    let (reserved, limits) = (&template.resources.reservations, &template.resources.limits);
    let amounts = [
        (
            "cpu in billionths of a core",
            reserved.nano_cpus,
            limits.nano_cpus,
        ),
        ("memory in bytes", reserved.memory_bytes, limits.memory_bytes),
        ("pids", reserved.pids, limits.pids),
    ];
    for (field_name, reserved, limit) in amounts {
        if limit > 0 && reserved > limit {
            return Err(SpecError::ReservationAboveLimit {
                field_name,
                reserved,
                limit,
            });
        }
    }
    for (field_name, found) in [
        ("cpu reservation", reserved.nano_cpus),
        ("cpu limit", limits.nano_cpus),
    ] {
        if (1..NANO_CPUS_MIN).contains(&found) {
            return Err(SpecError::CpuTooSmall { field_name, found });
        }
    }
    match limits.memory_bytes {
        1..MEMORY_LIMIT_MIN_BYTES => Err(SpecError::MemoryTooSmall(limits.memory_bytes)),
        _ => Ok(()),
    }
}

fn check_ports(spec: &ServiceSpec) -> Result<(), SpecError> {
    let ingress = &spec.settings.ingress_ports;
    let host = &spec.template.host_ports;
    let mut container_ports = ingress
        .iter()
        .map(|p| p.container_port)
        .chain(host.iter().map(|p| p.container_port));
    if container_ports.any(|port| port == 0) {
        return Err(SpecError::NoContainerPort);
    }
    if !ingress.is_empty() && spec.settings.endpoint == EndpointMode::DnsRoundRobin {
        return Err(SpecError::IngressWithoutVip);
    }
    let builtin_network = spec
        .template
        .networks
        .iter()
        .find_map(|attachment| match attachment.network {
            NetworkTarget::Host => Some("host"),
            NetworkTarget::None => Some("none"),
            NetworkTarget::Cluster(_) | NetworkTarget::Named(_) => None,
        });
    if let Some(network) = builtin_network
        && !ingress.is_empty()
    {
        return Err(SpecError::IngressWithoutAddress(network));
    }
    check_duplicate_ports(ingress, host)
}

/// Checks that a node port is published at most once in ingress mode, and otherwise only on listen addresses
/// that do not overlap.
fn check_duplicate_ports(ingress: &[IngressPort], host: &[HostPort]) -> Result<(), SpecError> {
    let mut addresses = BTreeMap::new();
    for port in ingress.iter().filter(|port| port.published_port != 0) {
        let key = (port.protocol, port.published_port);
        if addresses.insert(key, vec![port.host_ip]).is_some() {
            return Err(SpecError::DuplicatePort(port.published_port));
        }
    }
    for port in host.iter().filter(|port| port.published_port != 0) {
        let used_addresses = addresses.entry((port.protocol, port.published_port)).or_default();
        if used_addresses
            .iter()
            .any(|other| addresses_overlap(*other, port.host_ip))
        {
            return Err(SpecError::DuplicatePort(port.published_port));
        }
        used_addresses.push(port.host_ip);
    }
    Ok(())
}

/// Validates the placeholders in every field that the agent renders: environment, hostname and mounts.
fn check_placeholders(container: &ContainerSpec) -> Result<(), SpecError> {
    let mut texts: Vec<&String> = container.env.iter().chain(&container.hostname).collect();
    for mount in &container.mounts {
        match &mount.kind {
            MountKind::Bind { source, .. } => texts.push(source),
            MountKind::Volume {
                name,
                driver_options,
                labels,
                ..
            } => {
                texts.extend(driver_options.values().chain(labels.values()));
                texts.push(name);
            }
            MountKind::Tmpfs { .. } | MountKind::Image { .. } => {}
        }
        texts.push(&mount.destination);
    }
    for text in texts {
        parse_segments(text)?;
    }
    Ok(())
}

/// Checks the environment, the stop grace period, the Engine options, and the paths of mounts and files.
fn check_container(template: &TaskTemplate) -> Result<(), SpecError> {
    let container = &template.container;
    check_placeholders(container)?;
    at_most(
        "number of environment entries",
        container.env.len() as u64,
        LIST_ENTRIES_MAX as u64,
    )?;
    at_most("number of mounts", container.mounts.len() as u64, LIST_MAX as u64)?;
    if let Some(entry) = container
        .env
        .iter()
        .find(|entry| entry.is_empty() || entry.starts_with('='))
    {
        return Err(SpecError::Environment(entry.clone()));
    }
    at_most(
        "stop grace period in ms",
        container.stop_grace_ms.unwrap_or(0),
        WAIT_MAX_MS,
    )?;
    let hostname = container.hostname.as_deref();
    let memory_bytes = template.resources.limits.memory_bytes;
    if let Some((key, problem)) = container.engine.conflict(hostname, memory_bytes) {
        return Err(SpecError::Engine { key, problem });
    }
    let mut used_paths = BTreeSet::new();
    for mount in &container.mounts {
        if !mount.destination.starts_with('/') {
            return Err(SpecError::RelativeDestination(mount.destination.clone()));
        }
        if let MountKind::Bind { source, .. } = &mount.kind
            && !source.starts_with('/')
        {
            return Err(SpecError::RelativeSource(source.clone()));
        }
        if let MountKind::Volume { labels, .. } = &mount.kind
            && labels
                .get(SHARED_VOLUME_LABEL)
                .is_some_and(|value| value != "false")
            && let Some(name) = mount.local_volume()
        {
            return Err(SpecError::SharedVolume(name.to_owned()));
        }
        if !used_paths.insert(mount.destination.trim_end_matches('/').to_owned()) {
            return Err(SpecError::DuplicateMount(mount.destination.clone()));
        }
    }
    check_secret_variables(container)?;
    check_files(container, used_paths)
}

fn check_secret_variables(container: &ContainerSpec) -> Result<(), SpecError> {
    let mut seen = BTreeSet::new();
    for (name, _) in container.secret_variables() {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if !(1..=255).contains(&name.len()) || !name.chars().all(is_plain) {
            return Err(SpecError::SecretVariable(name.to_owned()));
        }
        if !seen.insert(name) {
            return Err(SpecError::DuplicateSecretVariable(name.to_owned()));
        }
    }
    Ok(())
}

/// Checks that every secret and config has a unique path in the container. `used_paths` holds the mount
/// destinations.
fn check_files(container: &ContainerSpec, mut used_paths: BTreeSet<String>) -> Result<(), SpecError> {
    let secrets = container
        .secret_files()
        .map(|secret| container_path(&secret.file, &secret.name, "/run/secrets/"));
    let configs = container
        .configs
        .iter()
        .map(|config| container_path(&config.file, &config.name, "/"));
    for path in secrets.chain(configs) {
        if !used_paths.insert(path.clone()) {
            return Err(SpecError::DuplicateMount(path));
        }
    }
    Ok(())
}

/// Returns the path of a secret or config in the container. An empty or relative target resolves under
/// `default_dir`.
fn container_path(file: &FileTarget, name: &str, default_dir: &str) -> String {
    match file.path.as_str() {
        "" => format!("{default_dir}{name}"),
        absolute if absolute.starts_with('/') => absolute.trim_end_matches('/').to_owned(),
        relative => format!("{default_dir}{relative}"),
    }
}

fn at_most(field_name: &'static str, found: u64, limit: u64) -> Result<(), SpecError> {
    if found > limit {
        Err(SpecError::AboveMaximum {
            field_name,
            found,
            limit,
        })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;

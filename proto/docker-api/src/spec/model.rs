//! The JSON objects of Docker's `ServiceSpec`. Durations are in nanoseconds.
//!
//! `json_objects!` turns each `"Key" name: Type` line into a struct field with that JSON key. A field with
//! its zero value is omitted from responses, so `Option` marks those where zero differs from absent.

use crate::json::{StringMap, json_objects};

json_objects! {
    struct ServiceSpec {
        "Name" name: String,
        "Labels" labels: Option<StringMap>,
        "TaskTemplate" task: TaskSpec,
        "Mode" mode: Mode,
        "UpdateConfig" update: Option<UpdateConfig>,
        "RollbackConfig" rollback: Option<UpdateConfig>,
        /// Where clients before API 1.25 put `TaskTemplate.Networks`.
        "Networks" networks: Vec<NetworkAttachment>,
        "EndpointSpec" endpoint: Option<EndpointSpec>,
    }

    /// At most one field is set.
    struct Mode {
        "Replicated" replicated: Option<Replicated>,
        "Global" global: Option<Empty>,
        "ReplicatedJob" replicated_job: Option<ReplicatedJob>,
        "GlobalJob" global_job: Option<Empty>,
    }

    struct Empty {}

    struct Replicated {
        "Replicas" replicas: Option<u64>,
    }

    struct ReplicatedJob {
        "MaxConcurrent" max_concurrent: Option<u64>,
        "TotalCompletions" total_completions: Option<u64>,
    }

    struct UpdateConfig {
        "Parallelism" parallelism: Option<u64>,
        "Delay" delay: u64,
        "FailureAction" failure_action: String,
        "Monitor" monitor: u64,
        "MaxFailureRatio" max_failure_ratio: Option<f64>,
        "Order" order: String,
    }

    struct EndpointSpec {
        "Mode" mode: String,
        "Ports" ports: Vec<Port>,
    }

    struct Port {
        "Name" name: String,
        "Protocol" protocol: String,
        "TargetPort" target: u16,
        "PublishedPort" published: u16,
        "PublishMode" mode: String,
    }

    struct TaskSpec {
        "ContainerSpec" container: ContainerSpec,
        "Resources" resources: Option<ResourceSpec>,
        "RestartPolicy" restart: Option<RestartPolicy>,
        "Placement" placement: Option<Placement>,
        "Networks" networks: Vec<NetworkAttachment>,
        "LogDriver" log_driver: Option<Driver>,
        "ForceUpdate" force_update: Option<u64>,
        "Runtime" runtime: String,
    }

    struct ResourceSpec {
        "Limits" limits: Option<Resources>,
        "Reservations" reservations: Option<Resources>,
        /// Unsupported, like the next field. Both are declared because their zero value also needs a warning.
        "SwapBytes" swap_bytes: Option<i64>,
        "MemorySwappiness" swappiness: Option<i64>,
    }

    struct Resources {
        "NanoCPUs" nano_cpus: u64,
        "MemoryBytes" memory_bytes: u64,
        "Pids" pids: i64,
        "GenericResources" generic: Vec<GenericResource>,
    }

    struct GenericResource {
        "NamedResourceSpec" named: Option<NamedResource>,
        "DiscreteResourceSpec" discrete: Option<DiscreteResource>,
    }

    struct NamedResource {
        "Kind" kind: String,
        "Value" name: String,
    }

    struct DiscreteResource {
        "Kind" kind: String,
        "Value" count: u64,
    }

    struct RestartPolicy {
        "Condition" condition: String,
        "Delay" delay: Option<u64>,
        "MaxAttempts" max_attempts: Option<u64>,
        "Window" window: Option<u64>,
    }

    struct Placement {
        "Constraints" constraints: Vec<String>,
        "Preferences" preferences: Vec<Preference>,
        "MaxReplicas" max_replicas: u64,
        "Platforms" platforms: Vec<Platform>,
    }

    struct Preference {
        "Spread" spread: Spread,
    }

    struct Spread {
        "SpreadDescriptor" label: String,
    }

    struct Platform {
        "Architecture" arch: String,
        "OS" os: String,
    }

    struct NetworkAttachment {
        "Target" target: String,
        "Aliases" aliases: Vec<String>,
        "DriverOpts" driver_options: StringMap,
    }

    /// A log or volume driver.
    struct Driver {
        "Name" name: String,
        "Options" options: StringMap,
    }

    struct ContainerSpec {
        "Image" image: String,
        "Labels" labels: StringMap,
        "Command" entrypoint: Vec<String>,
        "Args" command: Vec<String>,
        "Hostname" hostname: String,
        "Env" env: Vec<String>,
        "Dir" dir: String,
        "User" user: String,
        "Groups" groups: Vec<String>,
        "Privileges" privileges: Option<Privileges>,
        "Init" init: Option<bool>,
        "StopSignal" stop_signal: String,
        "TTY" tty: bool,
        "OpenStdin" open_stdin: bool,
        "ReadOnly" read_only: bool,
        "Mounts" mounts: Vec<Mount>,
        "StopGracePeriod" stop_grace: Option<u64>,
        "Healthcheck" health: Option<HealthCheck>,
        "Hosts" hosts: Vec<String>,
        "DNSConfig" dns: Option<DnsConfig>,
        "Secrets" secrets: Vec<SecretReference>,
        "Configs" configs: Vec<ConfigReference>,
        "Isolation" isolation: String,
        "Sysctls" sysctls: StringMap,
        "CapabilityAdd" cap_add: Vec<String>,
        "CapabilityDrop" cap_drop: Vec<String>,
        "Ulimits" ulimits: Vec<Ulimit>,
        ..options = super::option::take,
    }

    struct Privileges {
        "SELinuxContext" selinux: SelinuxContext,
        "Seccomp" seccomp: SecurityProfile,
        "AppArmor" apparmor: SecurityProfile,
        "NoNewPrivileges" no_new_privileges: bool,
    }

    struct SelinuxContext {
        "Disable" disable: bool,
        "User" user: String,
        "Role" role: String,
        "Type" kind: String,
        "Level" level: String,
    }

    struct SecurityProfile {
        "Mode" mode: String,
        /// A custom seccomp profile, in base64.
        "Profile" profile: String,
    }

    struct HealthCheck {
        "Test" test: Vec<String>,
        "Interval" interval: u64,
        "Timeout" timeout: u64,
        "StartPeriod" start_period: u64,
        "StartInterval" start_interval: u64,
        "Retries" retries: u32,
    }

    struct DnsConfig {
        "Nameservers" nameservers: Vec<String>,
        "Search" search: Vec<String>,
        "Options" options: Vec<String>,
    }

    struct Ulimit {
        "Name" name: String,
        "Hard" hard: Option<i64>,
        "Soft" soft: Option<i64>,
    }

    struct SecretReference {
        "File" file: FileTarget,
        "SecretID" id: String,
        "SecretName" name: String,
    }

    struct ConfigReference {
        "File" file: FileTarget,
        "ConfigID" id: String,
        "ConfigName" name: String,
    }

    struct FileTarget {
        "Name" path: String,
        "UID" uid: String,
        "GID" gid: String,
        "Mode" mode: Option<u32>,
    }

    struct Mount {
        "Type" kind: String,
        "Source" source: String,
        "Target" target: String,
        "ReadOnly" read_only: bool,
        "BindOptions" bind: BindOptions,
        "VolumeOptions" volume: VolumeOptions,
        "ImageOptions" image: ImageOptions,
        "TmpfsOptions" tmpfs: TmpfsOptions,
    }

    struct BindOptions {
        "Propagation" propagation: String,
        "NonRecursive" non_recursive: bool,
        "CreateMountpoint" create: bool,
        "ReadOnlyNonRecursive" read_only_non_recursive: bool,
        "ReadOnlyForceRecursive" read_only_force_recursive: bool,
    }

    struct VolumeOptions {
        "NoCopy" no_copy: bool,
        "Labels" labels: StringMap,
        "Subpath" subpath: String,
        "DriverConfig" driver: Driver,
    }

    struct ImageOptions {
        "Subpath" subpath: String,
    }

    struct TmpfsOptions {
        "SizeBytes" size_bytes: u64,
        "Mode" mode: u32,
        /// Each option is `[NAME]` or `[NAME, VALUE]`.
        "Options" options: Vec<Vec<String>>,
    }
}

//! Converts the Engine's responses (system info, container lists, inspections, events and logs) into the
//! agent's types.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use bollard::container::LogOutput;
use bollard::models::{
    ContainerInspectResponse, ContainerState as EngineState, ContainerStateStatusEnum, ContainerSummary,
    ContainerSummaryStateEnum, EndpointSettings, EventMessage, Health as EngineHealth, HealthStatusEnum,
    HostConfig, NetworkSettings, SystemInfo,
};
use shoal_proto::id::ClusterId;

use super::{error_message, readiness};
use crate::engine::{
    ContainerState, EngineEvent, EngineInfo, ForeignContainer, Health, LABEL_BOOT, LABEL_CLUSTER,
    LABEL_SERVICE, LABEL_TASK, ListedContainer, LogChunk, ObservedContainer,
};
use crate::network::default_route::DefaultRoute;
use crate::network::{Listeners, live_addresses};

/// Maximum number of characters of a health check's output that are reported.
const HEALTH_OUTPUT_MAX: usize = 300;
/// Maximum length of a log line's timestamp: the 35 bytes of the longest RFC 3339 form, plus a margin.
const TIMESTAMP_BYTES_MAX: usize = 40;

pub(super) fn engine_info(info: SystemInfo, api: (u32, u32)) -> EngineInfo {
    let labels = info.labels.unwrap_or_default();
    let labels = labels
        .iter()
        .map(|label| label.split_once('=').unwrap_or((label, "")));
    let plugins = info.plugins.unwrap_or_default();
    let kinds = [
        ("Volume", plugins.volume),
        ("Network", plugins.network),
        ("Log", plugins.log),
    ];
    let plugins = kinds.into_iter().flat_map(|(kind, names)| {
        names
            .unwrap_or_default()
            .into_iter()
            .map(move |name| format!("{kind}/{name}"))
    });
    EngineInfo {
        os: info.os_type.unwrap_or_default(),
        arch: info.architecture.unwrap_or_default(),
        cpus: info.ncpu.and_then(|n| u64::try_from(n).ok()).unwrap_or(0),
        memory_bytes: info.mem_total.and_then(|n| u64::try_from(n).ok()).unwrap_or(0),
        version: info.server_version.unwrap_or_default(),
        api: format!("{}.{}", api.0, api.1),
        labels: labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        plugins: plugins.collect(),
        is_in_swarm: info
            .swarm
            .and_then(|swarm| swarm.node_id)
            .is_some_and(|id| !id.is_empty()),
        live_restore: info.live_restore_enabled.unwrap_or(false),
        root_dir: info.docker_root_dir.unwrap_or_default(),
        remaps_users: info
            .security_options
            .iter()
            .flatten()
            .any(|option| option == "name=userns"),
        ignores_memory_limits: info.memory_limit == Some(false),
    }
}

/// Converts a container list entry. Returns `None` if the container has no valid task label.
pub(super) fn listed_container(summary: ContainerSummary) -> Option<ListedContainer> {
    let task = summary.labels?.get(LABEL_TASK)?.parse().ok()?;
    let state = state_from_summary(summary.state?);
    // Only the status text has the health in every API version: `Up 2 minutes (healthy)`, `Up 1 second
    // (health: starting)`.
    let status = summary.status.unwrap_or_default();
    let markers = [
        ("(healthy)", Health::Healthy),
        ("(unhealthy)", Health::Unhealthy(String::new())),
        ("(health: starting)", Health::Starting),
    ];
    let found = markers.into_iter().find(|(marker, _)| status.contains(marker));
    Some(ListedContainer {
        id: summary.id?,
        name: container_name(summary.names),
        task,
        state,
        health: found.map(|(_, health)| health),
        addresses: addresses(
            summary
                .network_settings
                .and_then(|settings| settings.networks)
                .as_ref(),
        ),
        is_paused: summary.state == Some(ContainerSummaryStateEnum::PAUSED),
        volumes: summary
            .mounts
            .into_iter()
            .flatten()
            .filter_map(|mount| mount.name)
            .collect(),
    })
}

/// Returns a listed container's own name. Its other names are legacy links, such as `/web/db`.
fn container_name(names: Option<Vec<String>>) -> String {
    let mut names = names.iter().flatten().map(|name| name.trim_start_matches('/'));
    names
        .find(|name| !name.contains('/'))
        .unwrap_or_default()
        .to_owned()
}

/// Converts a container list entry. Returns `None` if the container belongs to `cluster`.
pub(super) fn foreign_container(summary: ContainerSummary, cluster: ClusterId) -> Option<ForeignContainer> {
    let mut labels = summary.labels.unwrap_or_default();
    if labels
        .get(LABEL_CLUSTER)
        .is_some_and(|label| cluster.text() == **label)
    {
        return None;
    }
    let project = labels.remove("com.docker.compose.project");
    let compose_service = project.as_ref().zip(labels.remove("com.docker.compose.service"));
    let compose_service = compose_service.map(|(project, service)| format!("{project}_{service}"));
    let writable = summary
        .mounts
        .into_iter()
        .flatten()
        .filter(|mount| mount.rw != Some(false));
    Some(ForeignContainer {
        name: container_name(summary.names),
        is_task: labels.contains_key("com.docker.swarm.task.id"),
        service: labels.remove("com.docker.swarm.service.name").or(compose_service),
        project,
        writes: writable.filter_map(|mount| mount.name.or(mount.source)).collect(),
    })
}

/// Converts the state of a container list entry.
pub(super) const fn state_from_summary(state: ContainerSummaryStateEnum) -> ContainerState {
    match state {
        ContainerSummaryStateEnum::CREATED => ContainerState::Created,
        ContainerSummaryStateEnum::REMOVING => ContainerState::Removing,
        ContainerSummaryStateEnum::EXITED | ContainerSummaryStateEnum::DEAD => ContainerState::Exited,
        _ => ContainerState::Running,
    }
}

pub(super) fn is_task(response: &ContainerInspectResponse) -> bool {
    let mut labels = response.config.iter().flat_map(|config| &config.labels);
    labels.any(|labels| labels.contains_key(LABEL_TASK))
}

/// Converts an inspect response, except for its data mounts. Returns `None` if the container has no valid task label.
pub(super) fn observed_container(response: ContainerInspectResponse) -> Option<ObservedContainer> {
    let check = readiness::observed_check(&response);
    let has_own_sockets = response
        .host_config
        .as_ref()
        .is_some_and(readiness::has_own_sockets);
    let config = response.config.unwrap_or_default();
    let labels = config.labels.unwrap_or_default();
    let retries = readiness::retries(config.healthcheck.as_ref());
    let task = labels.get(LABEL_TASK)?.parse().ok()?;
    let state = response.state.unwrap_or_default();
    let run_state = state_from_inspect(&state);
    let has_exited = run_state == ContainerState::Exited;
    let pid = state.pid.and_then(|pid| u32::try_from(pid).ok());
    let pid = pid.filter(|pid| *pid > 0 && run_state == ContainerState::Running);
    let has_fixed_interfaces = response.host_config.as_ref().is_some_and(has_fixed_interfaces);
    let memory = response.host_config.and_then(|config| config.memory);
    let memory_limit_bytes = memory.and_then(|bytes| u64::try_from(bytes).ok());
    let settings = response.network_settings.unwrap_or_default();
    let id = response.id?;
    let own_pid = pid.filter(|pid| runs_in_container(*pid, &id));
    Some(ObservedContainer {
        id,
        name: response
            .name
            .unwrap_or_default()
            .trim_start_matches('/')
            .to_owned(),
        task,
        service: labels.get(LABEL_SERVICE).and_then(|id| id.parse().ok()),
        boot: labels.get(LABEL_BOOT).cloned().unwrap_or_default(),
        image_id: response.image,
        state: run_state,
        health: state
            .health
            .and_then(|checks| health(checks, retries))
            .filter(|_| !has_exited),
        exit_code: state.exit_code.filter(|_| has_exited),
        oom_killed: state.oom_killed.unwrap_or(false),
        memory_limit_bytes: memory_limit_bytes.unwrap_or(0),
        error: error_message::simplify(&state.error.unwrap_or_default()),
        is_unexecutable: false,
        pid,
        default_route: pid.map_or(DefaultRoute::Unknown, DefaultRoute::from_process),
        addresses: addresses(settings.networks.as_ref()),
        live_addresses: own_pid.filter(|_| has_fixed_interfaces).and_then(live_addresses),
        listeners: own_pid
            .filter(|_| has_own_sockets)
            .and_then(Listeners::of_process),
        check,
        mounts: Vec::new(),
        is_paused: state.paused == Some(true),
        host_ports: host_ports(&settings),
        volumes: response
            .mounts
            .into_iter()
            .flatten()
            .filter_map(|mount| mount.name)
            .collect(),
    })
}

pub(super) fn state_from_inspect(state: &EngineState) -> ContainerState {
    match state.status {
        Some(ContainerStateStatusEnum::CREATED) => ContainerState::Created,
        Some(ContainerStateStatusEnum::REMOVING) => ContainerState::Removing,
        Some(ContainerStateStatusEnum::EXITED | ContainerStateStatusEnum::DEAD) => ContainerState::Exited,
        _ if state.running == Some(false) => ContainerState::Exited,
        _ => ContainerState::Running,
    }
}

/// Returns whether a process is in a container's cgroup. A pid from the Engine names another process if it has been
/// reused, or if the agent is in another PID namespace.
pub(super) fn runs_in_container(pid: u32, container: &str) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|cgroups| cgroups.contains(container))
}

/// Returns whether the container's interfaces stay as the Engine set them up. A VPN or a sandbox such as gVisor
/// takes them over.
fn has_fixed_interfaces(config: &HostConfig) -> bool {
    let mut added = config
        .cap_add
        .iter()
        .flatten()
        .map(|name| name.to_ascii_uppercase());
    config.runtime.as_deref() == Some("runc")
        && config.privileged != Some(true)
        && !added.any(|name| name == "ALL" || name.ends_with("_ADMIN"))
}

fn health(health: EngineHealth, retries: i64) -> Option<Health> {
    match health.status? {
        HealthStatusEnum::STARTING => Some(Health::Starting),
        HealthStatusEnum::HEALTHY => Some(Health::Healthy),
        // A pause marks a container as unhealthy until its next successful check, whatever the results were.
        HealthStatusEnum::UNHEALTHY if health.failing_streak.is_some_and(|streak| streak < retries) => {
            let has_passed = health
                .log
                .iter()
                .flatten()
                .any(|result| result.exit_code == Some(0));
            Some(if has_passed {
                Health::Healthy
            } else {
                Health::Starting
            })
        }
        HealthStatusEnum::UNHEALTHY => {
            let last = health.log.unwrap_or_default().pop();
            let code = last.as_ref().and_then(|result| result.exit_code);
            let output = last.and_then(|result| result.output).unwrap_or_default();
            let output: String = error_message::simplify(&output)
                .chars()
                .take(HEALTH_OUTPUT_MAX)
                .collect();
            Some(Health::Unhealthy(match code.filter(|code| *code >= 0) {
                Some(code) if output.is_empty() => format!("check exited with code {code} and no output"),
                Some(code) => format!("check exited with code {code}: {output}"),
                // The Engine reports a negative code for a check that did not exit by itself.
                None => format!("check failed: {output}"),
            }))
        }
        HealthStatusEnum::EMPTY | HealthStatusEnum::NONE => None,
    }
}

fn addresses(networks: Option<&HashMap<String, EndpointSettings>>) -> BTreeMap<String, IpAddr> {
    let networks = networks.into_iter().flatten();
    let addresses = networks.filter_map(|(name, endpoint)| {
        let address = endpoint.ip_address.as_deref()?.parse().ok()?;
        Some((name.clone(), address))
    });
    addresses.collect()
}

/// Returns the published ports as pairs of container port and host port.
fn host_ports(settings: &NetworkSettings) -> Vec<(u16, u16)> {
    let mut ports = Vec::new();
    for (port, bindings) in settings.ports.iter().flatten() {
        let Some(container_port) = port.split('/').next().and_then(|number| number.parse().ok()) else {
            continue;
        };
        let host_port = bindings
            .iter()
            .flatten()
            .filter_map(|bound| bound.host_port.as_ref()?.parse().ok());
        ports.extend(host_port.map(|host_port| (container_port, host_port)));
    }
    // The Engine lists each port once for IPv4 and once for IPv6.
    ports.sort_unstable();
    ports.dedup();
    ports
}

/// Converts an Engine event. Returns `None` for redundant events and for containers without a task label.
pub(super) fn event(message: EventMessage) -> Option<EngineEvent> {
    let actor = message.actor?;
    let task = actor.attributes?.get(LABEL_TASK)?.parse().ok()?;
    let action = message.action?;
    // These events change no state: a health check emits three exec events, and `die` reports every exit.
    let is_redundant = action.starts_with("exec_") || matches!(action.as_str(), "kill" | "stop");
    (!is_redundant).then_some(EngineEvent {
        container: actor.id?,
        task,
        action,
    })
}

/// Splits a log line of the form `TIMESTAMP TEXT` into its timestamp and text.
pub(super) fn log_chunk(output: LogOutput) -> LogChunk {
    let stderr = matches!(output, LogOutput::StdErr { .. });
    let is_terminal = matches!(output, LogOutput::Console { .. });
    let bytes = output.into_bytes();
    let space = bytes.iter().position(|byte| *byte == b' ');
    // A longer first word is not a timestamp.
    let Some(space) = space.filter(|index| *index <= TIMESTAMP_BYTES_MAX) else {
        return LogChunk {
            stderr,
            time: String::new(),
            bytes,
        };
    };
    let time = String::from_utf8_lossy(&bytes[..space]).into_owned();
    let (prefix, line) = (&bytes[..=space], bytes.slice(space + 1..));
    let bytes = if is_terminal {
        strip_repeated_timestamps(&line, prefix).into()
    } else {
        line
    };
    LogChunk { stderr, time, bytes }
}

/// Removes repeated timestamps from a terminal's log line. The Engine stores a long line in parts of 16 KiB
/// that share one timestamp. A terminal's stream has no frames, so that timestamp appears inside the line
/// before each further part.
fn strip_repeated_timestamps(mut line: &[u8], prefix: &[u8]) -> Vec<u8> {
    let mut cleaned = Vec::with_capacity(line.len());
    while let Some(index) = line.windows(prefix.len()).position(|window| window == prefix) {
        cleaned.extend_from_slice(&line[..index]);
        line = &line[index + prefix.len()..];
    }
    cleaned.extend_from_slice(line);
    cleaned
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;

    use super::{Health, LABEL_TASK, health, observed_container};
    use crate::testing::task_id;

    #[test]
    fn addresses_of_a_foreign_process_are_not_read() {
        let response = json!({
            "Id": "3a8b7eff8106", "Config": {"Labels": {LABEL_TASK: task_id(1).to_string()}},
            "State": {"Status": "running", "Pid": std::process::id()}, "HostConfig": {"Runtime": "runc"},
        });
        let seen = observed_container(serde_json::from_value(response).unwrap()).unwrap();
        assert_eq!(seen.live_addresses, None);
    }

    #[test]
    fn container_is_unhealthy_only_after_enough_failed_checks() {
        let read = |streak: i64, code: i64| {
            let reported =
                json!({"Status": "unhealthy", "FailingStreak": streak, "Log": [{"ExitCode": code}]});
            health(serde_json::from_value(reported).unwrap(), 3)
        };
        assert_eq!(read(0, 0), Some(Health::Healthy));
        assert_eq!(read(2, 1), Some(Health::Starting));
        assert_matches!(read(3, 1), Some(Health::Unhealthy(_)));
    }
}

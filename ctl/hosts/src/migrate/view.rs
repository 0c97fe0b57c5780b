//! Typed views of the Engine's responses, with the fields that a migration reads.
//!
//! A field has a default only if Docker omits it when it is empty. Any other missing field, and an unknown state, fails the
//! request, so that a gap never reads as "no mounts" or "not running".

use std::collections::BTreeMap;
use std::ops::Deref;

use serde::de::{DeserializeOwned, Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

type Labels = BTreeMap<String, String>;

/// A view with the JSON that it was read from, for an object that must be passed on with its unknown fields.
pub(super) struct Verbatim<T> {
    view: T,
    pub(super) json: Value,
}

impl<T> Deref for Verbatim<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.view
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let view = T::deserialize(&json).map_err(D::Error::custom)?;
        Ok(Self { view, json })
    }
}

/// Reads a list or a map, which Go writes as `null` if it is empty.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::<T>::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineInfo {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) name: String,
    pub(super) swarm: SwarmInfo,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub(super) node: String,
    pub(super) local_node_state: String,
    pub(super) control_available: bool,
    pub(super) cluster: Option<SwarmSettings>,
}

/// The Swarm's cluster object, which only a manager with a quorum reports.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmSettings {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) subnet_size: Option<u8>,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) default_addr_pool: Vec<String>,
}

/// The response to a request that creates an object.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreatedObject {
    #[serde(alias = "ID")]
    pub(super) id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ObjectVersion {
    pub(super) index: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmNode {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) version: ObjectVersion,
    pub(super) spec: Verbatim<SwarmNodeSpec>,
    pub(super) description: SwarmNodeDescription,
    pub(super) status: SwarmNodeStatus,
    pub(super) manager_status: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmNodeSpec {
    pub(super) role: SwarmRole,
    pub(super) availability: SwarmAvailability,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) labels: Labels,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SwarmRole {
    Manager,
    Worker,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SwarmAvailability {
    Active,
    Pause,
    Drain,
}

/// Empty until the node has connected for the first time.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmNodeDescription {
    pub(super) hostname: Option<String>,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) platform: SwarmPlatform,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) engine: SwarmNodeEngine,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmPlatform {
    #[serde(rename = "OS", default, deserialize_with = "nullable")]
    pub(super) os: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) architecture: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmNodeEngine {
    #[serde(default, deserialize_with = "nullable")]
    pub(super) labels: Labels,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmNodeStatus {
    pub(super) state: SwarmNodeState,
    pub(super) addr: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SwarmNodeState {
    Unknown,
    Down,
    Ready,
    Disconnected,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmService {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) version: ObjectVersion,
    pub(super) spec: Verbatim<SwarmSpec>,
    pub(super) endpoint: SwarmEndpoint,
    pub(super) service_status: Option<SwarmTaskCounts>,
    pub(super) update_status: Option<SwarmUpdate>,
    pub(super) job_status: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmEndpoint {
    #[serde(default, deserialize_with = "nullable")]
    pub(super) ports: Vec<Value>,
}

/// Reported only on request, and since Engine 20.10.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmTaskCounts {
    pub(super) running_tasks: u64,
    pub(super) desired_tasks: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmUpdate {
    pub(super) state: Option<SwarmUpdateState>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SwarmUpdateState {
    Updating,
    Paused,
    Completed,
    RollbackStarted,
    RollbackPaused,
    RollbackCompleted,
}

/// The parts of a service's spec that refer to the Swarm. The Docker API's code reads the whole spec.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmSpec {
    pub(super) name: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) labels: Labels,
    pub(super) mode: SwarmMode,
    pub(super) task_template: SwarmTemplate,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) networks: Vec<Verbatim<SwarmAttachment>>,
}

impl SwarmSpec {
    /// Returns the service's networks. Old clients put them outside the task template.
    pub(super) fn attachments(&self) -> &[Verbatim<SwarmAttachment>] {
        match &self.task_template.networks[..] {
            [] => &self.networks,
            networks => networks,
        }
    }

    pub(super) fn constraints(&self) -> &[String] {
        &self.task_template.placement.constraints
    }

    pub(super) fn replicas(&self) -> Option<u64> {
        self.mode.replicated.as_ref()?.replicas
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmMode {
    pub(super) replicated: Option<SwarmReplicas>,
    pub(super) replicated_job: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmReplicas {
    pub(super) replicas: Option<u64>,
}

/// The template of a plugin's service has no container.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmTemplate {
    pub(super) container_spec: Option<SwarmContainerSpec>,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) placement: SwarmPlacement,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) networks: Vec<Verbatim<SwarmAttachment>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmPlacement {
    #[serde(default, deserialize_with = "nullable")]
    pub(super) constraints: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmAttachment {
    pub(super) target: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmContainerSpec {
    pub(super) image: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) secrets: Vec<SwarmContentUse>,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) configs: Vec<SwarmContentUse>,
}

#[derive(Deserialize)]
pub(super) struct SwarmContentUse {
    #[serde(rename = "SecretID", alias = "ConfigID")]
    pub(super) id: String,
    #[serde(rename = "SecretName", alias = "ConfigName")]
    pub(super) name: String,
}

/// A secret or a config.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmContent {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) spec: Verbatim<SwarmContentSpec>,
}

/// Only a config has `data`, in base64.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmContentSpec {
    pub(super) name: String,
    pub(super) data: Option<String>,
}

/// A task of a service, or a standalone container's attachment to a network.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmTask {
    #[serde(rename = "ID")]
    pub(super) id: String,
    #[serde(rename = "ServiceID")]
    pub(super) service: Option<String>,
    #[serde(rename = "NodeID")]
    pub(super) node: Option<String>,
    pub(super) slot: Option<u64>,
    pub(super) created_at: jiff::Timestamp,
    pub(super) desired_state: SwarmTaskState,
    pub(super) status: SwarmTaskStatus,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) networks_attachments: Vec<SwarmTaskAttachment>,
}

impl SwarmTask {
    pub(super) fn container(&self) -> Option<&str> {
        Some(self.status.container_status.as_ref()?.id.as_str()).filter(|id| !id.is_empty())
    }

    /// Returns the state, with the error if there is one.
    pub(super) fn describe(&self) -> String {
        let state = format!("{:?}", self.status.state).to_lowercase();
        match &self.status.err {
            Some(error) => format!("{state}: {error}"),
            None => state,
        }
    }

    pub(super) fn may_run(&self) -> bool {
        (SwarmTaskState::Assigned..=SwarmTaskState::Running).contains(&self.status.state)
    }

    /// Returns whether the task runs, and Swarm has not replaced it.
    pub(super) fn is_live(&self) -> bool {
        self.status.state == SwarmTaskState::Running && self.desired_state == SwarmTaskState::Running
    }

    pub(super) fn network(&self, id: &str) -> Option<&SwarmNetwork> {
        self.networks_attachments
            .iter()
            .map(|attachment| &attachment.network)
            .find(|network| network.id == id)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmTaskStatus {
    pub(super) state: SwarmTaskState,
    pub(super) err: Option<String>,
    pub(super) container_status: Option<SwarmTaskContainer>,
}

#[derive(Debug, Clone, Copy, PartialEq, PartialOrd, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SwarmTaskState {
    New,
    Allocated,
    Pending,
    Assigned,
    Accepted,
    Preparing,
    Ready,
    Starting,
    Running,
    Complete,
    Shutdown,
    Failed,
    Rejected,
    Remove,
    Orphaned,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmTaskContainer {
    #[serde(rename = "ContainerID", default, deserialize_with = "nullable")]
    pub(super) id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmTaskAttachment {
    pub(super) network: SwarmNetwork,
}

/// A network as Swarm stores it, with the spec that its creator wrote.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmNetwork {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) spec: SwarmNetworkSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmNetworkSpec {
    #[serde(rename = "IPAMOptions", default, deserialize_with = "nullable")]
    pub(super) ipam: AddressPools,
}

#[derive(Default, Deserialize)]
pub(super) struct AddressPools {
    #[serde(rename = "Config", alias = "Configs", default, deserialize_with = "nullable")]
    pub(super) pools: Vec<Verbatim<AddressPool>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct AddressPool {
    pub(super) subnet: Option<String>,
    pub(super) gateway: Option<String>,
    pub(super) range: Option<String>,
}

/// A list of networks has no `containers`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineNetwork {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) scope: String,
    pub(super) driver: String,
    pub(super) ingress: bool,
    #[serde(deserialize_with = "nullable")]
    pub(super) labels: Labels,
    #[serde(rename = "IPAM")]
    pub(super) ipam: AddressPools,
    pub(super) containers: Option<BTreeMap<String, NamedObject>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NamedObject {
    pub(super) name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineVolumes {
    #[serde(deserialize_with = "nullable")]
    pub(super) volumes: Vec<NamedObject>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerSummary {
    pub(super) id: String,
    #[serde(deserialize_with = "nullable")]
    pub(super) names: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    pub(super) mounts: Vec<ContainerMount>,
}

/// The output of `docker inspect`, in which `image` is an id.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineContainer {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) image: String,
    pub(super) state: ContainerState,
    pub(super) config: ContainerConfig,
    pub(super) host_config: ContainerHostConfig,
    #[serde(deserialize_with = "nullable")]
    pub(super) mounts: Vec<ContainerMount>,
    pub(super) network_settings: ContainerNetworks,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerState {
    pub(super) status: String,
    pub(super) running: bool,
    pub(super) health: Option<ContainerHealth>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerHealth {
    pub(super) status: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerConfig {
    pub(super) image: String,
    #[serde(deserialize_with = "nullable")]
    pub(super) env: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    pub(super) labels: Labels,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerHostConfig {
    pub(super) restart_policy: Value,
}

#[derive(Deserialize)]
#[serde(tag = "Type", rename_all = "lowercase", rename_all_fields = "PascalCase")]
pub(super) enum ContainerMount {
    Volume {
        name: String,
        destination: String,
    },
    Bind {
        source: String,
        destination: String,
        #[serde(rename = "RW")]
        is_writable: bool,
    },
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerNetworks {
    #[serde(deserialize_with = "nullable")]
    pub(super) networks: BTreeMap<String, Verbatim<ContainerEndpoint>>,
}

/// The id is empty until the container has started.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerEndpoint {
    #[serde(rename = "NetworkID")]
    pub(super) network: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineImage {
    pub(super) id: String,
    #[serde(deserialize_with = "nullable")]
    pub(super) repo_digests: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    pub(super) config: ImageConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ImageConfig {
    #[serde(default, deserialize_with = "nullable")]
    pub(super) env: Vec<String>,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) labels: Labels,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) volumes: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ExecStatus {
    pub(super) exit_code: Option<i64>,
}

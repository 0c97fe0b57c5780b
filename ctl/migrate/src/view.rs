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
pub(crate) struct Verbatim<T> {
    view: T,
    pub(crate) json: Value,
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
pub(crate) struct EngineInfo {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) swarm: SwarmInfo,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub(crate) node: String,
    pub(crate) local_node_state: String,
    pub(crate) control_available: bool,
    pub(crate) cluster: Option<SwarmSettings>,
}

/// The Swarm's cluster object, which only a manager with a quorum reports.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmSettings {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) subnet_size: Option<u8>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) default_addr_pool: Vec<String>,
}

/// The response to a request that creates an object.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CreatedObject {
    #[serde(alias = "ID")]
    pub(crate) id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ObjectVersion {
    pub(crate) index: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmNode {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) version: ObjectVersion,
    pub(crate) spec: Verbatim<SwarmNodeSpec>,
    pub(crate) description: SwarmNodeDescription,
    pub(crate) status: SwarmNodeStatus,
    pub(crate) manager_status: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmNodeSpec {
    pub(crate) role: SwarmRole,
    pub(crate) availability: SwarmAvailability,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) labels: Labels,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SwarmRole {
    Manager,
    Worker,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SwarmAvailability {
    Active,
    Pause,
    Drain,
}

/// Empty until the node has connected for the first time.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmNodeDescription {
    pub(crate) hostname: Option<String>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) platform: SwarmPlatform,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) engine: SwarmNodeEngine,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmPlatform {
    #[serde(rename = "OS", default, deserialize_with = "nullable")]
    pub(crate) os: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) architecture: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmNodeEngine {
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) labels: Labels,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmNodeStatus {
    pub(crate) state: SwarmNodeState,
    pub(crate) addr: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SwarmNodeState {
    Unknown,
    Down,
    Ready,
    Disconnected,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmService {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) version: ObjectVersion,
    pub(crate) spec: Verbatim<SwarmSpec>,
    pub(crate) endpoint: SwarmEndpoint,
    pub(crate) service_status: Option<SwarmTaskCounts>,
    pub(crate) update_status: Option<SwarmUpdate>,
    pub(crate) job_status: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmEndpoint {
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) ports: Vec<Value>,
}

/// Reported only on request, and since Engine 20.10.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmTaskCounts {
    pub(crate) running_tasks: u64,
    pub(crate) desired_tasks: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmUpdate {
    pub(crate) state: Option<SwarmUpdateState>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SwarmUpdateState {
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
pub(crate) struct SwarmSpec {
    pub(crate) name: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) labels: Labels,
    pub(crate) mode: SwarmMode,
    pub(crate) task_template: SwarmTemplate,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) networks: Vec<Verbatim<SwarmAttachment>>,
}

impl SwarmSpec {
    /// Returns the service's networks. Old clients put them outside the task template.
    pub(crate) fn attachments(&self) -> &[Verbatim<SwarmAttachment>] {
        match &self.task_template.networks[..] {
            [] => &self.networks,
            networks => networks,
        }
    }

    pub(crate) fn constraints(&self) -> &[String] {
        &self.task_template.placement.constraints
    }

    pub(crate) fn replicas(&self) -> Option<u64> {
        self.mode.replicated.as_ref()?.replicas
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmMode {
    pub(crate) replicated: Option<SwarmReplicas>,
    pub(crate) replicated_job: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmReplicas {
    pub(crate) replicas: Option<u64>,
}

/// The template of a plugin's service has no container.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmTemplate {
    pub(crate) container_spec: Option<SwarmContainerSpec>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) placement: SwarmPlacement,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) networks: Vec<Verbatim<SwarmAttachment>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmPlacement {
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) constraints: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmAttachment {
    pub(crate) target: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmContainerSpec {
    pub(crate) image: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) secrets: Vec<SwarmContentUse>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) configs: Vec<SwarmContentUse>,
}

#[derive(Deserialize)]
pub(crate) struct SwarmContentUse {
    #[serde(rename = "SecretID", alias = "ConfigID")]
    pub(crate) id: String,
    #[serde(rename = "SecretName", alias = "ConfigName")]
    pub(crate) name: String,
}

/// A secret or a config.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmContent {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) spec: Verbatim<SwarmContentSpec>,
}

/// Only a config has `data`, in base64.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmContentSpec {
    pub(crate) name: String,
    pub(crate) data: Option<String>,
}

/// A task of a service, or a standalone container's attachment to a network.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmTask {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    #[serde(rename = "ServiceID")]
    pub(crate) service: Option<String>,
    #[serde(rename = "NodeID")]
    pub(crate) node: Option<String>,
    pub(crate) slot: Option<u64>,
    pub(crate) created_at: jiff::Timestamp,
    pub(crate) desired_state: SwarmTaskState,
    pub(crate) status: SwarmTaskStatus,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) networks_attachments: Vec<SwarmTaskAttachment>,
}

impl SwarmTask {
    pub(crate) fn container(&self) -> Option<&str> {
        Some(self.status.container_status.as_ref()?.id.as_str()).filter(|id| !id.is_empty())
    }

    /// Returns the state, with the error if there is one.
    pub(crate) fn describe(&self) -> String {
        let state = format!("{:?}", self.status.state).to_lowercase();
        match &self.status.err {
            Some(error) => format!("{state}: {error}"),
            None => state,
        }
    }

    pub(crate) fn may_run(&self) -> bool {
        (SwarmTaskState::Assigned..=SwarmTaskState::Running).contains(&self.status.state)
    }

    /// Returns whether the task runs, and Swarm has not replaced it.
    pub(crate) fn is_live(&self) -> bool {
        self.status.state == SwarmTaskState::Running && self.desired_state == SwarmTaskState::Running
    }

    pub(crate) fn network(&self, id: &str) -> Option<&SwarmNetwork> {
        self.networks_attachments
            .iter()
            .map(|attachment| &attachment.network)
            .find(|network| network.id == id)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmTaskStatus {
    pub(crate) state: SwarmTaskState,
    pub(crate) err: Option<String>,
    pub(crate) container_status: Option<SwarmTaskContainer>,
}

#[derive(Debug, Clone, Copy, PartialEq, PartialOrd, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SwarmTaskState {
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
pub(crate) struct SwarmTaskContainer {
    #[serde(rename = "ContainerID", default, deserialize_with = "nullable")]
    pub(crate) id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmTaskAttachment {
    pub(crate) network: SwarmNetwork,
}

/// A network as Swarm stores it, with the spec that its creator wrote.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmNetwork {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) spec: SwarmNetworkSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmNetworkSpec {
    #[serde(rename = "IPAMOptions", default, deserialize_with = "nullable")]
    pub(crate) ipam: AddressPools,
}

#[derive(Default, Deserialize)]
pub(crate) struct AddressPools {
    #[serde(rename = "Config", alias = "Configs", default, deserialize_with = "nullable")]
    pub(crate) pools: Vec<Verbatim<AddressPool>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AddressPool {
    pub(crate) subnet: Option<String>,
    pub(crate) gateway: Option<String>,
    pub(crate) range: Option<String>,
}

/// A list of networks has no `containers`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct EngineNetwork {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) scope: String,
    pub(crate) driver: String,
    pub(crate) ingress: bool,
    #[serde(deserialize_with = "nullable")]
    pub(crate) labels: Labels,
    #[serde(rename = "IPAM")]
    pub(crate) ipam: AddressPools,
    pub(crate) containers: Option<BTreeMap<String, NamedObject>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NamedObject {
    pub(crate) name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct EngineVolumes {
    #[serde(deserialize_with = "nullable")]
    pub(crate) volumes: Vec<NamedObject>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerSummary {
    pub(crate) id: String,
    #[serde(deserialize_with = "nullable")]
    pub(crate) names: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    pub(crate) mounts: Vec<ContainerMount>,
}

/// The output of `docker inspect`, in which `image` is an id.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct EngineContainer {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) image: String,
    pub(crate) state: ContainerState,
    pub(crate) config: ContainerConfig,
    pub(crate) host_config: ContainerHostConfig,
    #[serde(deserialize_with = "nullable")]
    pub(crate) mounts: Vec<ContainerMount>,
    pub(crate) network_settings: ContainerNetworks,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerState {
    pub(crate) status: String,
    pub(crate) running: bool,
    pub(crate) health: Option<ContainerHealth>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerHealth {
    pub(crate) status: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerConfig {
    pub(crate) image: String,
    #[serde(deserialize_with = "nullable")]
    pub(crate) env: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    pub(crate) labels: Labels,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerHostConfig {
    pub(crate) restart_policy: Value,
}

#[derive(Deserialize)]
#[serde(tag = "Type", rename_all = "lowercase", rename_all_fields = "PascalCase")]
pub(crate) enum ContainerMount {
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
pub(crate) struct ContainerNetworks {
    #[serde(deserialize_with = "nullable")]
    pub(crate) networks: BTreeMap<String, Verbatim<ContainerEndpoint>>,
}

/// The id is empty until the container has started.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerEndpoint {
    #[serde(rename = "NetworkID")]
    pub(crate) network: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct EngineImage {
    pub(crate) id: String,
    #[serde(deserialize_with = "nullable")]
    pub(crate) repo_digests: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    pub(crate) config: ImageConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ImageConfig {
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) env: Vec<String>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) labels: Labels,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) volumes: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ExecStatus {
    pub(crate) exit_code: Option<i64>,
}

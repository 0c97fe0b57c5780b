//! Writes the requests that create the origin's objects again.
//!
//! They are edited as raw JSON, because they must keep the fields that Shoal does not know.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use serde::Deserialize as _;
use serde_json::{Value, json};
use shoal_proto::object::stack::NAMESPACE_LABEL;

use crate::record::{SavedContainer, SavedNetwork, SavedService};
use crate::view::{EngineContainer, EngineNetwork, SwarmService, SwarmSpec, Verbatim};

/// The service label that lists the constraints that an undo has added.
const PINS_LABEL: &str = "shoal.migrate.pins";
/// The service label with the anonymous volumes that an undo has mounted by name. It maps each to the mount that it
/// replaces, which is null for an image's `VOLUME`.
const VOLUMES_LABEL: &str = "shoal.migrate.volumes";

impl SavedService {
    /// Saves a service in a form that outlives its networks, and without the constraints and mounts of an earlier undo.
    pub(crate) fn new(service: &SwarmService, networks: &[Verbatim<EngineNetwork>]) -> Self {
        let mut spec = service.spec.json.clone();
        let attachments = service.spec.attachments().iter().map(|attachment| {
            let mut json = attachment.json.clone();
            if let Some(network) = networks.iter().find(|network| network.id == attachment.target) {
                json["Target"] = json!(network.name);
            }
            json
        });
        spec["TaskTemplate"]["Networks"] = attachments.collect();
        spec["Networks"] = Value::Null;
        // Clients know the ports that Swarm has allocated.
        if !service.endpoint.ports.is_empty() {
            spec["EndpointSpec"]["Ports"] = json!(service.endpoint.ports);
        }
        let mut labels = service.spec.labels.clone();
        if let Some(replaced) = labels.remove(VOLUMES_LABEL) {
            let replaced: Value = serde_json::from_str(&replaced).unwrap_or_default();
            let own = mounts(&spec).map(|mount| {
                mount["Source"]
                    .as_str()
                    .and_then(|name| replaced.get(name))
                    .unwrap_or(mount)
            });
            let own: Value = own.filter(|mount| !mount.is_null()).cloned().collect();
            spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = own;
            spec["Labels"] = json!(labels);
        }
        if let Some(pins) = labels.remove(PINS_LABEL) {
            let mut constraints = service.spec.constraints().to_vec();
            constraints.retain(|constraint| pins.split(',').all(|pin| pin != constraint.as_str()));
            spec["Labels"] = json!(labels);
            spec["TaskTemplate"]["Placement"]["Constraints"] = json!(constraints);
        }
        Self {
            id: service.id.clone(),
            spec,
            was_running: service
                .service_status
                .as_ref()
                .is_some_and(|counts| counts.running_tasks > 0),
        }
    }

    pub(crate) fn view(&self) -> anyhow::Result<SwarmSpec> {
        SwarmSpec::deserialize(&self.spec)
            .with_context(|| format!("the saved spec of service {} is invalid", self.id))
    }

    /// Sets the replicas or a job's completions. Returns false for a global service, which has neither.
    pub(crate) fn scale(&mut self, view: &SwarmSpec, count: usize) -> bool {
        let (mode, key) = match (&view.mode.replicated, &view.mode.replicated_job) {
            (Some(_), _) => ("Replicated", "Replicas"),
            (_, Some(_)) => ("ReplicatedJob", "TotalCompletions"),
            _ => return false,
        };
        self.spec["Mode"][mode][key] = count.into();
        true
    }

    /// Returns the service with its anonymous volumes mounted by name, which the next move reverses. `volumes` has
    /// the names by their paths.
    pub(crate) fn with_volumes(&self, volumes: &BTreeMap<String, String>) -> Self {
        let (mut all, mut replaced) = (Vec::from_iter(mounts(&self.spec).cloned()), BTreeMap::new());
        for (path, volume) in volumes {
            let is_at_path =
                |mount: &&mut Value| mount["Target"].as_str().map(Path::new) == Some(Path::new(path));
            if let Some(mount) = all.iter_mut().find(is_at_path) {
                replaced.insert(volume, mount.clone());
                mount["Source"] = json!(volume);
            } else {
                replaced.insert(volume, Value::Null);
                all.push(json!({"Type": "volume", "Source": volume, "Target": path}));
            }
        }
        let mut saved = self.clone();
        saved.spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = all.into();
        saved.spec["Labels"][VOLUMES_LABEL] = json!(replaced).to_string().into();
        saved
    }

    /// Returns the service with further constraints, which the next move drops.
    pub(crate) fn pinned(&self, view: &SwarmSpec, mut pins: Vec<String>) -> Self {
        pins.retain(|pin| !view.constraints().contains(pin));
        let mut pinned = self.clone();
        pinned.spec["Labels"][PINS_LABEL] = pins.join(",").into();
        pinned.spec["TaskTemplate"]["Placement"]["Constraints"] =
            [view.constraints(), &pins[..]].concat().into();
        pinned
    }
}

impl SavedNetwork {
    /// Saves a network as the Engine lists it.
    pub(crate) fn new(network: &Verbatim<EngineNetwork>) -> Self {
        let keys = [
            "Name",
            "Driver",
            "Internal",
            "Attachable",
            "EnableIPv6",
            "IPAM",
            "Options",
            "Labels",
        ];
        let mut spec = select(&network.json, &keys);
        spec["CheckDuplicate"] = true.into();
        if let Some(options) = spec["Options"].as_object_mut() {
            options.remove("com.docker.network.driver.overlay.vxlanid_list");
        }
        Self {
            id: network.id.clone(),
            spec,
        }
    }

    /// Saves a network of a Swarm, with only the address pools that its creator chose.
    pub(crate) fn with_pools(network: &Verbatim<EngineNetwork>, pools: Value) -> Self {
        let mut saved = Self::new(network);
        saved.spec["IPAM"]["Config"] = pools;
        // A stack's file cannot set a gateway, but Swarm adds its own choice to the spec.
        if let Some(gateway) = saved.spec.pointer_mut("/IPAM/Config/0/Gateway")
            && network.labels.contains_key(NAMESPACE_LABEL)
        {
            *gateway = Value::Null;
        }
        saved
    }

    /// Returns the request for a network that stands in for this one: attachable, and on any subnet.
    pub(crate) fn substitute(&self) -> Value {
        let mut spec = self.spec.clone();
        (spec["IPAM"], spec["Labels"], spec["Attachable"]) = (Value::Null, Value::Null, true.into());
        spec
    }
}

impl SavedContainer {
    pub(crate) fn new(container: &EngineContainer) -> Self {
        let endpoints = container
            .network_settings
            .networks
            .iter()
            .map(|(name, endpoint)| {
                let config = select(&endpoint.json, &["Aliases", "Links", "IPAMConfig", "DriverOpts"]);
                (
                    name.clone(),
                    json!({"EndpointConfig": config, "Container": container.id}),
                )
            });
        Self {
            id: container.id.clone(),
            name: container.name.trim_start_matches('/').to_owned(),
            was_running: container.state.running,
            restart_policy: container.host_config.restart_policy.clone(),
            endpoints: endpoints.collect(),
        }
    }
}

fn mounts(spec: &Value) -> impl Iterator<Item = &Value> {
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"]
        .as_array()
        .into_iter()
        .flatten()
}

fn select(object: &Value, keys: &[&str]) -> Value {
    keys.iter().map(|key| (*key, object[*key].clone())).collect()
}

//! A snapshot of a Docker Swarm, read through a manager's Engine.

pub(super) mod control;
mod replicas;
#[cfg(test)]
mod tests;
pub(super) mod translate;

use anyhow::{anyhow, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_proto::object::node::{Node, NodeRole};
use shoal_proto::spec::constraint;

use super::engine::{Engine, EngineRefusal, encoded, entries, items, text};
use super::hosts::{OriginHost, with_hostname};

/// The name of the temporary service that reads secrets.
pub(super) const READER_SERVICE: &str = "shoal-migrate-secrets";
/// With the id of a record, the name of the config that shows an unfinished move to other workstations.
const MARKER_PREFIX: &str = "shoal-migrate-unfinished-";
/// The service label that lists the constraints that an undo has added.
const PINS_LABEL: &str = "shoal.migrate.pins";

/// The objects of a Swarm, in Docker's JSON.
#[derive(Default)]
pub(super) struct Swarm {
    /// The cluster object, which has the address pools.
    settings: Value,
    pub(super) nodes: Vec<Value>,
    pub(super) services: Vec<Value>,
    tasks: Vec<SwarmTask>,
    networks: Vec<Value>,
    pub(super) secrets: Vec<Value>,
    pub(super) configs: Vec<Value>,
}

/// A task of a service, or a standalone container's attachment to a network.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct SwarmTask {
    #[serde(rename = "ServiceID")]
    pub(super) service: String,
    #[serde(rename = "NodeID")]
    node: String,
    slot: u64,
    created_at: jiff::Timestamp,
    desired_state: String,
    pub(super) status: Value,
    networks_attachments: Value,
}

impl SwarmTask {
    pub(super) fn state(&self) -> &str {
        text(&self.status["State"])
    }

    pub(super) fn container(&self) -> &str {
        text(&self.status["ContainerStatus"]["ContainerID"])
    }

    /// Returns the state, with the error if there is one.
    pub(super) fn describe(&self) -> String {
        self.status["Err"].as_str().map_or_else(
            || self.state().to_owned(),
            |error| format!("{}: {error}", self.state()),
        )
    }

    fn may_run(&self) -> bool {
        !self.node.is_empty()
            && [
                "assigned",
                "accepted",
                "preparing",
                "ready",
                "starting",
                "running",
            ]
            .contains(&self.state())
    }

    fn networks(&self) -> impl Iterator<Item = &Value> {
        items(&self.networks_attachments)
            .iter()
            .map(|attachment| &attachment["Network"])
    }
}

impl Swarm {
    pub(super) async fn read(engine: &Engine) -> anyhow::Result<Self> {
        let nodes = read_nodes(engine).await?;
        let of_runtimes = |runtimes: [&str; 2]| encoded(json!({"runtime": runtimes}));
        let mut swarm = Self {
            settings: engine.info["Swarm"]["Cluster"].clone(),
            nodes,
            services: engine
                .get(&format!(
                    "/services?status=true&filters={}",
                    of_runtimes(["container", "plugin"])
                ))
                .await?,
            tasks: engine
                .get(&format!(
                    "/tasks?filters={}",
                    of_runtimes(["container", "attachment"])
                ))
                .await?,
            networks: engine.get("/networks").await?,
            secrets: engine.get("/secrets").await?,
            configs: engine.get("/configs").await?,
        };
        swarm.services.retain(|service| name(service) != READER_SERVICE);
        swarm.services.sort_by(|a, b| name(a).cmp(name(b)));
        swarm
            .configs
            .retain(|config| !name(config).starts_with(MARKER_PREFIX));
        swarm.tasks.sort_by_key(|task| task.created_at);
        // The list omits Swarm's own entries for the networks `host` and `bridge`.
        for attachment in swarm
            .services
            .iter()
            .flat_map(|service| attachments(&service["Spec"]))
        {
            if swarm
                .networks
                .iter()
                .all(|network| network["Id"] != attachment["Target"])
            {
                swarm.networks.extend(
                    engine
                        .find(&format!("/networks/{}", encoded(text(&attachment["Target"]))))
                        .await?,
                );
            }
        }
        Ok(swarm)
    }

    pub(super) fn hosts(&self) -> Vec<OriginHost> {
        self.nodes.iter().map(to_host).collect()
    }

    /// Returns the networks that users have created.
    pub(super) fn user_networks(&self) -> impl Iterator<Item = &Value> {
        self.networks.iter().filter(|network| {
            network["Scope"] == "swarm"
                && network["Ingress"] != true
                && !["host", "bridge"].contains(&text(&network["Name"]))
        })
    }

    /// Fails unless Swarm's node on the host of Shoal's `node` meets the constraints of `spec`.
    pub(super) fn check_constraints(&self, spec: &Value, node: &Node) -> anyhow::Result<()> {
        let (host, mut as_in_swarm) = (node.name(), node.clone());
        for own in self
            .nodes
            .iter()
            .filter(|own| own["Description"]["Hostname"] == *host && !to_host(own).is_down)
        {
            let role = if own["Spec"]["Role"] == "manager" {
                NodeRole::Manager
            } else {
                NodeRole::Worker
            };
            let plan = &mut as_in_swarm.plan;
            (plan.labels, plan.role, plan.desired_role) = (to_host(own).labels, role, role);
        }
        for written in items(&spec["TaskTemplate"]["Placement"]["Constraints"])
            .iter()
            .map(text)
        {
            let portable = with_hostname(written, |id| Some(self.host(id)?.name));
            ensure!(
                constraint::parse(portable.as_deref().unwrap_or(written))?.matches(&as_in_swarm),
                "the data of {} is on {host}, which does not meet {written} in Swarm: use `docker node update`, or `shoal volume move`",
                text(&spec["Name"])
            );
        }
        Ok(())
    }

    fn host(&self, node: &str) -> Option<OriginHost> {
        self.nodes
            .iter()
            .find(|candidate| candidate["ID"] == node)
            .map(to_host)
    }
}

/// Lists the nodes. Fails with the remedy unless the Engine is a manager of a Swarm that has a quorum.
pub(super) async fn read_nodes(engine: &Engine) -> anyhow::Result<Vec<Value>> {
    let (host, swarm) = (engine.hostname(), &engine.info["Swarm"]);
    if !engine.is_in_swarm() {
        bail!(
            "{host} is not in a Swarm: name a Swarm manager with --from, or a Compose project's file with -c"
        );
    } else if swarm["LocalNodeState"] == "locked" {
        bail!("the Swarm manager {host} is locked: run `docker swarm unlock` there");
    } else if swarm["LocalNodeState"] == "active" && swarm["ControlAvailable"] != true {
        bail!(
            "{host} is a Swarm worker: name a Swarm manager with --from, or a Compose project's file with -c"
        );
    }
    engine.get("/nodes").await.map_err(|error| match error.is::<EngineRefusal>() {
        true => anyhow!(
            "the Swarm has no quorum ({error}): start its other managers, or if they are gone for good, run `docker swarm init \
             --force-new-cluster` on {host}"
        ),
        false => error,
    })
}

pub(super) fn to_host(node: &Value) -> OriginHost {
    OriginHost {
        id: text(&node["ID"]).to_owned(),
        name: text(&node["Description"]["Hostname"]).to_owned(),
        is_down: node["Status"]["State"] == "down",
        is_active: node["Spec"]["Availability"] == "active",
        labels: entries(&node["Spec"]["Labels"])
            .map(|(key, value)| (key.clone(), text(value).to_owned()))
            .collect(),
    }
}

/// Returns the name of a service, secret or config.
pub(super) fn name(object: &Value) -> &str {
    text(&object["Spec"]["Name"])
}

/// Returns a service's networks. Old clients put them outside the task template.
fn attachments(spec: &Value) -> &[Value] {
    match items(&spec["TaskTemplate"]["Networks"]) {
        [] => items(&spec["Networks"]),
        networks => networks,
    }
}

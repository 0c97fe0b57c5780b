//! A snapshot of a Docker Swarm, read through a manager's Engine.

pub(crate) mod control;
pub(crate) mod holder;
mod replicas;
pub(crate) mod translate;

use anyhow::{anyhow, bail, ensure};
use serde::Deserialize;
use serde_json::json;
use shoal_client::api::ContentKind;
use shoal_proto::object::node::{NodeDescription, NodeRole};
use shoal_proto::spec::constraint;

use crate::engine::{Engine, EngineRefusal, encoded};
use crate::hosts::{OriginHost, with_hostname};
use crate::view::{
    EngineNetwork, SwarmAvailability, SwarmContent, SwarmContentUse, SwarmNode, SwarmNodeState, SwarmRole,
    SwarmService, SwarmSettings, SwarmSpec, SwarmTask, Verbatim,
};

/// The name of the temporary service that reads secrets.
pub(crate) const READER_SERVICE: &str = "shoal-migrate-secrets";
/// With the id of a service, the name of the temporary one that keeps its anonymous volumes.
const HOLDER_PREFIX: &str = "shoal-migrate-hold-";
/// With the id of a record, the name of the config that shows an unfinished move to other workstations.
const MARKER_PREFIX: &str = "shoal-migrate-unfinished-";

/// The objects of a Swarm.
#[derive(Default, Deserialize)]
pub(crate) struct Swarm {
    settings: Option<SwarmSettings>,
    nodes: Vec<SwarmNode>,
    pub(crate) services: Vec<SwarmService>,
    /// Oldest first.
    tasks: Vec<SwarmTask>,
    networks: Vec<Verbatim<EngineNetwork>>,
    pub(crate) secrets: Vec<SwarmContent>,
    pub(crate) configs: Vec<SwarmContent>,
}

impl Swarm {
    pub(crate) async fn read(engine: &Engine) -> anyhow::Result<Self> {
        let nodes = read_nodes(engine).await?;
        let of_runtimes = |runtimes: [&str; 2]| encoded(json!({"runtime": runtimes}));
        let mut swarm = Self {
            settings: engine.info.swarm.cluster.clone(),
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
        swarm.services.retain(|service| {
            service.spec.name != READER_SERVICE && !service.spec.name.starts_with(HOLDER_PREFIX)
        });
        swarm.services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
        swarm
            .configs
            .retain(|config| !config.spec.name.starts_with(MARKER_PREFIX));
        swarm.tasks.sort_by_key(|task| task.created_at);
        // The list omits Swarm's own entries for the networks `host` and `bridge`.
        for attachment in swarm
            .services
            .iter()
            .flat_map(|service| service.spec.attachments())
        {
            if swarm
                .networks
                .iter()
                .all(|network| network.id != attachment.target)
            {
                swarm.networks.extend(
                    engine
                        .find::<Verbatim<EngineNetwork>>(&format!(
                            "/networks/{}",
                            encoded(&attachment.target)
                        ))
                        .await?,
                );
            }
        }
        Ok(swarm)
    }

    pub(crate) fn hosts(&self) -> Vec<OriginHost> {
        self.nodes.iter().map(to_host).collect()
    }

    /// Returns the networks that users have created.
    pub(crate) fn user_networks(&self) -> impl Iterator<Item = &Verbatim<EngineNetwork>> {
        self.networks.iter().filter(|network| {
            network.scope == "swarm"
                && !network.ingress
                && !["host", "bridge"].contains(&network.name.as_str())
        })
    }

    /// Returns each secret and config that a spec uses, with the object if the Swarm has it.
    pub(crate) fn contents_of<'a>(
        &'a self,
        spec: &'a SwarmSpec,
    ) -> Vec<(ContentKind, &'a SwarmContentUse, Option<&'a SwarmContent>)> {
        let Some(container) = &spec.task_template.container_spec else {
            return Vec::new();
        };
        let secrets = container
            .secrets
            .iter()
            .map(|used| (ContentKind::Secret, used, &self.secrets));
        let configs = container
            .configs
            .iter()
            .map(|used| (ContentKind::Config, used, &self.configs));
        secrets
            .chain(configs)
            .map(|(kind, used, stored)| (kind, used, stored.iter().find(|object| object.id == used.id)))
            .collect()
    }

    /// Fails unless the Swarm's nodes on `hosts` meet the constraints of `spec`.
    pub(crate) fn check_constraints(&self, spec: &SwarmSpec, hosts: &[String]) -> anyhow::Result<()> {
        for host in self
            .hosts()
            .iter()
            .filter(|host| hosts.contains(&host.name) && !host.is_down)
        {
            for written in spec.constraints() {
                let portable = with_hostname(written, |id| Some(self.host(id)?.name));
                ensure!(
                    constraint::parse(portable.as_ref().unwrap_or(written))?.matches(&host.to_node()),
                    "the data of {} is on {}, which does not meet {written} in Swarm: use `docker node update`, or `shoal volume move`",
                    spec.name,
                    host.name
                );
            }
        }
        Ok(())
    }

    fn host_of(&self, task: &SwarmTask) -> Option<OriginHost> {
        self.host(task.node.as_ref()?)
    }

    fn host(&self, node: &str) -> Option<OriginHost> {
        self.nodes
            .iter()
            .find(|candidate| candidate.id == node)
            .map(to_host)
    }
}

/// Lists the nodes. Fails with the remedy unless the Engine is a manager of a Swarm that has a quorum.
pub(crate) async fn read_nodes(engine: &Engine) -> anyhow::Result<Vec<SwarmNode>> {
    let (host, swarm) = (engine.hostname(), &engine.info.swarm);
    if !engine.is_in_swarm() {
        bail!(
            "{host} is not in a Swarm: name a Swarm manager with --from, or a Compose project's file with -c"
        );
    } else if swarm.local_node_state == "locked" {
        bail!("the Swarm manager {host} is locked: run `docker swarm unlock` there");
    } else if swarm.local_node_state == "active" && !swarm.control_available {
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

pub(crate) fn to_host(node: &SwarmNode) -> OriginHost {
    let description = &node.description;
    OriginHost {
        id: node.id.clone(),
        name: description.hostname.as_ref().unwrap_or(&node.id).clone(),
        is_down: node.status.state == SwarmNodeState::Down,
        is_active: node.spec.availability == SwarmAvailability::Active,
        labels: node.spec.labels.clone(),
        role: match node.spec.role {
            SwarmRole::Manager => NodeRole::Manager,
            SwarmRole::Worker => NodeRole::Worker,
        },
        address: node.status.addr.as_ref().and_then(|address| address.parse().ok()),
        description: NodeDescription {
            os: description.platform.os.clone(),
            arch: description.platform.architecture.clone(),
            engine_labels: description.engine.labels.clone(),
            ..NodeDescription::default()
        },
    }
}

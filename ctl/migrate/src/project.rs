//! The containers of `docker compose` projects on one Engine.

pub(crate) mod control;
pub(crate) mod translate;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Context as _;
use serde::Deserialize;
use serde_json::json;
use shoal_compose::check::is_standard_path;
use shoal_compose::yaml::emit;
use shoal_proto::spec::container::is_data_path;

use crate::engine::{Engine, encoded};
use crate::hosts::only_on;
use crate::view::{ContainerMount, ContainerSummary, EngineContainer, EngineImage, EngineNetwork, Verbatim};

/// A snapshot of one project.
#[derive(Deserialize)]
pub(crate) struct ComposeProject {
    pub(crate) host: String,
    pub(crate) containers: Vec<ProjectContainer>,
    /// The containers' networks that still exist.
    networks: Vec<Verbatim<EngineNetwork>>,
}

impl ComposeProject {
    pub(crate) async fn read(engine: &Engine, name: &str) -> anyhow::Result<Self> {
        let host = engine.hostname().to_owned();
        let containers = read_all(engine).await?.remove(name).with_context(|| {
            format!(
                "{host} has no Compose project {name}: give the name that `docker compose ls` shows there"
            )
        })?;
        let endpoints = containers
            .iter()
            .flat_map(|container| container.inspected.network_settings.networks.values());
        let ids: BTreeSet<_> = endpoints
            .map(|endpoint| &endpoint.network)
            .filter(|id| !id.is_empty())
            .collect();
        let mut networks = Vec::new();
        for id in ids {
            networks.extend(
                engine
                    .find::<Verbatim<EngineNetwork>>(&format!("/networks/{id}"))
                    .await?,
            );
        }
        Ok(Self {
            host,
            containers,
            networks,
        })
    }
}

#[derive(Deserialize)]
pub(crate) struct ProjectContainer {
    inspected: EngineContainer,
    /// `None` if the Engine no longer has it.
    image: Option<EngineImage>,
}

impl ProjectContainer {
    /// Returns one of the labels that Compose sets, such as `service`.
    pub(crate) fn label(&self, name: &str) -> &str {
        self.inspected
            .config
            .labels
            .get(&format!("com.docker.compose.{name}"))
            .map_or("", String::as_str)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.inspected.state.running
    }

    fn name(&self) -> &str {
        self.inspected.name.trim_start_matches('/')
    }

    /// Returns the source and the target of each writable bind mount that can hold data.
    fn data_paths(&self) -> impl Iterator<Item = (&str, &str)> {
        let paths = self.inspected.mounts.iter().filter_map(|mount| match mount {
            ContainerMount::Bind {
                source,
                destination,
                is_writable: true,
            } => Some((source.as_str(), destination.as_str())),
            _ => None,
        });
        paths.filter(|(source, _)| is_data_path(Path::new(source)) || self.is_in_project(source))
    }

    fn is_in_project(&self, path: &str) -> bool {
        Path::new(path).starts_with(self.label("project.working_dir"))
    }

    /// Returns whether the container has a locally built image, or mounts a host path that a deploy does not ship.
    fn needs_its_host(&self) -> bool {
        let is_local = |image: &EngineImage| {
            image.repo_digests.is_empty() || image.config.labels.contains_key("com.docker.compose.project")
        };
        self.image.as_ref().is_none_or(is_local)
            || self.inspected.mounts.iter().any(|mount| match mount {
                ContainerMount::Bind { source, .. } => {
                    !is_standard_path(source) && !self.is_in_project(source)
                }
                _ => false,
            })
    }
}

/// Returns the containers of each project, in the order of their creation.
pub(crate) async fn read_all(engine: &Engine) -> anyhow::Result<BTreeMap<String, Vec<ProjectContainer>>> {
    // An image that Compose has built passes the project's label on to any container, but not this one.
    let filters = encoded(json!({"label": ["com.docker.compose.config-hash"]}));
    let mut projects: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for summary in engine
        .get::<Vec<ContainerSummary>>(&format!("/containers/json?all=true&filters={filters}"))
        .await?
        .iter()
        .rev()
    {
        if let Some(inspected) = engine
            .find::<EngineContainer>(&format!("/containers/{}/json", summary.id))
            .await?
        {
            let image = engine.find(&format!("/images/{}/json", inspected.image)).await?;
            let container = ProjectContainer { inspected, image };
            projects
                .entry(container.label("project").to_owned())
                .or_default()
                .push(container);
        }
    }
    Ok(projects)
}

/// Returns a Compose file that keeps services on `host` with their host paths and locally built images, if any has those.
pub(crate) fn override_file(containers: &[ProjectContainer], host: &str) -> Option<String> {
    let mut services = serde_json::Map::new();
    for container in containers
        .iter()
        .filter(|container| container.label("oneoff") != "True")
    {
        let (key, image) = (
            container.label("service"),
            container.inspected.config.image.as_str(),
        );
        let mut service = json!({"deploy": {"placement": {"constraints": [only_on([&host.to_owned()])]}}});
        let mut volumes: Vec<_> = container
            .data_paths()
            .map(|(source, target)| format!("{source}:{target}"))
            .collect();
        volumes.sort();
        if !volumes.is_empty() {
            service["volumes"] = json!(volumes);
        }
        if ["-", "_"]
            .iter()
            .any(|separator| image == [container.label("project"), key].join(separator))
        {
            service["image"] = image.into();
        } else if volumes.is_empty() && !container.needs_its_host() {
            continue;
        }
        services.insert(key.to_owned(), service);
    }
    (!services.is_empty()).then(|| emit::json_to_yaml(&json!({"services": services})))
}

pub(crate) fn override_name(project: &str) -> String {
    format!("{project}.shoal.yaml")
}

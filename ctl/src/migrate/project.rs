//! The containers of `docker compose` projects on one Engine.

pub(super) mod control;
pub(super) mod translate;

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Value, json};
use shoal_proto::spec::container::is_data_path;

use super::engine::{Engine, encoded, items, text};
use super::hosts::only_on;
use crate::compose::yaml::emit;

/// The output of `docker inspect` for a project's container.
pub(super) struct ProjectContainer(Value);

impl ProjectContainer {
    /// Returns one of the labels that Compose sets, such as `service`.
    pub(super) fn label(&self, name: &str) -> &str {
        text(&self.0["Config"]["Labels"][format!("com.docker.compose.{name}")])
    }

    pub(super) fn is_running(&self) -> bool {
        self.0["State"]["Running"] == true
    }

    fn name(&self) -> &str {
        text(&self.0["Name"]).trim_start_matches('/')
    }

    /// Returns the source and the target of each writable bind mount that can hold data.
    fn data_paths(&self) -> impl Iterator<Item = (&str, &str)> {
        let binds = items(&self.0["Mounts"])
            .iter()
            .filter(|mount| mount["Type"] == "bind" && mount["RW"] == true);
        let paths = binds.map(|mount| (text(&mount["Source"]), text(&mount["Destination"])));
        paths.filter(|(source, _)| {
            is_data_path(Path::new(source))
                || Path::new(source).starts_with(self.label("project.working_dir"))
        })
    }
}

/// Returns the containers of each project, in the order of their creation.
pub(super) async fn read_all(engine: &Engine) -> anyhow::Result<BTreeMap<String, Vec<ProjectContainer>>> {
    // An image that Compose has built passes the project's label on to any container, but not this one.
    let filters = encoded(json!({"label": ["com.docker.compose.config-hash"]}));
    let mut projects: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for summary in engine
        .get::<Vec<Value>>(&format!("/containers/json?all=true&filters={filters}"))
        .await?
        .iter()
        .rev()
    {
        if let Some(container) = engine
            .find(&format!("/containers/{}/json", text(&summary["Id"])))
            .await?
            .map(ProjectContainer)
        {
            projects
                .entry(container.label("project").to_owned())
                .or_default()
                .push(container);
        }
    }
    Ok(projects)
}

/// Returns a Compose file that keeps services on `host` with their data directories and locally built images, if any has those.
pub(super) fn override_file(containers: &[ProjectContainer], host: &str) -> Option<String> {
    let mut services = serde_json::Map::new();
    for container in containers
        .iter()
        .filter(|container| container.label("oneoff") != "True")
    {
        let (key, image) = (container.label("service"), text(&container.0["Config"]["Image"]));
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
        } else if volumes.is_empty() {
            continue;
        }
        services.insert(key.to_owned(), service);
    }
    (!services.is_empty()).then(|| emit::json_to_yaml(&json!({"services": services})))
}

pub(super) fn override_name(project: &str) -> String {
    format!("{project}.shoal.yaml")
}

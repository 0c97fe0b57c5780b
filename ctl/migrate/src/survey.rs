//! Reads the selected workloads from their origin, and translates them into Shoal's terms.

use std::collections::BTreeSet;

use shoal_compose::LoadedStack;
use shoal_proto::suggest::did_you_mean;

use crate::engine::Engine;
use crate::group::{Group, Workload};
use crate::hosts::OriginHost;
use crate::images::{self, Credentials};
use crate::plan::DataChoices;
use crate::project::{self, ComposeProject};
use crate::swarm::{Swarm, translate};

/// The workloads that a command is about, and the options that decide whether they can move.
#[derive(Default)]
pub struct Selection {
    /// Stacks and loose services, or the project. Empty selects the whole Swarm.
    pub names: Vec<String>,
    /// The files of a Compose project.
    pub project: Option<LoadedStack>,
    pub with_registry_auth: bool,
    pub choices: DataChoices,
}

pub(crate) struct Survey {
    pub(crate) hosts: Vec<OriginHost>,
    pub(crate) groups: Vec<Group>,
}

impl Selection {
    pub(crate) fn includes(&self, group: &Group) -> bool {
        self.names.is_empty()
            || self
                .names
                .iter()
                .any(|name| group.names().contains(name.as_str()))
    }

    pub(crate) fn credentials(&self, workloads: &[Workload]) -> Credentials {
        images::load_credentials(if self.with_registry_auth { workloads } else { &[] })
    }
}

impl Survey {
    /// Reads the groups that have a selected workload.
    pub(crate) async fn read(engine: &Engine, selection: &Selection) -> anyhow::Result<Self> {
        if let Some(files) = &selection.project {
            return Self::of_project(&ComposeProject::read(engine, &files.stack).await?, files);
        }
        let swarm = Swarm::read(engine).await?;
        let mut groups = translate::groups(&swarm);
        check_names(engine, &selection.names, &groups)?;
        groups.retain(|group| selection.includes(group));
        Ok(Self {
            hosts: swarm.hosts(),
            groups,
        })
    }

    pub(crate) fn of_project(project: &ComposeProject, files: &LoadedStack) -> anyhow::Result<Self> {
        let host = OriginHost {
            name: project.host.clone(),
            is_active: true,
            ..OriginHost::default()
        };
        Ok(Self {
            hosts: vec![host],
            groups: vec![project::translate::group(project, files)?],
        })
    }
}

/// Fails if a name is that of no workload.
pub(crate) fn check_names(engine: &Engine, names: &[String], groups: &[Group]) -> anyhow::Result<()> {
    let known: BTreeSet<&str> = groups.iter().flat_map(Group::names).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(name.as_str())) {
        anyhow::bail!(
            "the Swarm has no stack or loose service {name:?}{}; `{}` lists them, and a Compose project needs -c FILE",
            did_you_mean(name, known.into_iter()),
            engine.address.command("report")
        );
    }
    Ok(())
}

//! Reads the selected workloads from their origin, and runs every check that changes nothing.

use std::collections::BTreeSet;

use shoal_proto::object::service::ServiceSpec;
use shoal_proto::suggest::did_you_mean;

use super::check::{ClusterObjects, check_placement};
use super::engine::Engine;
use super::group::{Group, Workload};
use super::hosts::{NodeChanges, OriginHost};
use super::images::{self, Credentials};
use super::swarm::{Swarm, translate};
use super::{list, project};
use crate::client::ClusterClient;
use crate::compose::LoadedStack;

/// The workloads that a command is about, and the options that decide whether they can move.
#[derive(Default)]
pub(crate) struct Selection {
    /// Stacks and loose services, or the project. Empty selects the whole Swarm.
    pub(crate) names: Vec<String>,
    /// The files of a Compose project.
    pub(crate) project: Option<LoadedStack>,
    pub(crate) with_registry_auth: bool,
    pub(crate) discard_anonymous_volumes: bool,
}

#[derive(Default)]
pub(super) struct Survey {
    pub(super) hosts: Vec<OriginHost>,
    pub(super) groups: Vec<Group>,
    pub(super) nodes: NodeChanges,
    /// The services whose image some nodes must pull.
    pub(super) pulls: Vec<ServiceSpec>,
    /// The services whose image could not be inspected.
    pub(super) uninspected: BTreeSet<String>,
}

impl Selection {
    pub(super) fn credentials(&self, workloads: &[Workload]) -> Credentials {
        images::load_credentials(if self.with_registry_auth { workloads } else { &[] })
    }
}

impl Survey {
    /// Reads the groups that have a selected workload.
    pub(super) async fn read(engine: &Engine, selection: &Selection) -> anyhow::Result<Self> {
        if let Some(files) = &selection.project {
            let host = OriginHost {
                name: engine.hostname().to_owned(),
                is_active: true,
                ..OriginHost::default()
            };
            return Ok(Self {
                hosts: vec![host],
                groups: vec![project::translate::group(engine, files).await?],
                ..Self::default()
            });
        }
        let swarm = Swarm::read(engine).await?;
        let mut groups = translate::groups(&swarm);
        check_names(engine, &selection.names, &groups)?;
        groups.retain(|group| {
            selection.names.is_empty()
                || selection
                    .names
                    .iter()
                    .any(|name| group.names().contains(name.as_str()))
        });
        Ok(Self {
            hosts: swarm.hosts(),
            groups,
            ..Self::default()
        })
    }

    /// Adds the findings about images and, if there is a cluster, about its nodes and objects.
    pub(super) async fn check(
        &mut self,
        engine: &Engine,
        mut cluster: Option<&mut ClusterClient>,
        selection: &Selection,
    ) -> anyhow::Result<()> {
        let mut objects = ClusterObjects::default();
        if let Some(cluster) = &mut cluster {
            objects = ClusterObjects::read(cluster).await?;
            self.nodes = NodeChanges::plan(&self.hosts, cluster.nodes(Vec::new()).await?);
        }
        self.groups.iter_mut().for_each(|group| objects.check(group));
        for workload in self.groups.iter_mut().flat_map(|group| &mut group.workloads) {
            if let Some(cluster) = cluster.as_deref_mut().filter(|_| self.nodes.blockers.is_empty()) {
                check_placement(&self.nodes, workload);
                let credentials = selection.credentials(std::slice::from_ref(workload));
                self.pulls
                    .extend(images::check(cluster, &self.nodes, workload, &credentials).await?);
            }
            for service in workload
                .spec
                .services
                .iter()
                .filter(|service| service.settings.mode.scale() != Some(0))
            {
                let name = &service.name;
                match images::anonymous_volumes(engine, cluster.as_deref_mut(), service).await?.map(list) {
                    None => drop(self.uninspected.insert(name.clone())),
                    Some(paths) if paths.is_empty() => {}
                    Some(paths) if selection.discard_anonymous_volumes => workload.findings.differs(format!("{name} starts with an empty {paths}")),
                    Some(paths) => workload.findings.block(format!(
                        "{name} keeps {paths} in an anonymous volume, which does not move: copy the files to a named volume and \
                         mount that, or pass --discard-anonymous-volumes"
                    )),
                }
            }
        }
        Ok(())
    }
}

/// Fails if a name is that of no workload.
pub(super) fn check_names(engine: &Engine, names: &[String], groups: &[Group]) -> anyhow::Result<()> {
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

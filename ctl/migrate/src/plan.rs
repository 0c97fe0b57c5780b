//! Decides where each service starts, and whether it can move. Pure: the report, the export and the move share the result.
//!
//! | a replicated service has | it starts |
//! | --- | --- |
//! | a local volume | where its task runs, through a pin of the volume |
//! | a host path, or an image that differs between the nodes | where its task runs, through a constraint |
//! | data, and no running task | on the only host that can have the data, or else where the operator chooses |
//!
//! A fact that is needed and was not observed blocks the service. Without a cluster nothing moves, so the facts that only
//! agents supply are listed as unchecked. `plan/cases/` has an example of each decision.

mod data;
mod image;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use clap::Args;
use shoal_client::exit::usage_error;
use shoal_proto::object::node::NodeRole;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::Mount;
use shoal_proto::spec::docker_api::is_engine_socket;

use crate::group::{self, Group, MoveFindings, OriginReplicas, WorkloadKind};
use crate::hosts::{NodeChanges, OriginHost, only_on};
use crate::list;
use crate::observe::Observation;
use crate::survey::{Selection, Survey};

// The facts about the data that only the operator knows.
#[derive(Debug, Default, Args)]
pub struct DataChoices {
    /// The host with the current data of a service that runs no task (repeatable)
    #[arg(long, value_name = "SERVICE=HOST", value_parser = parse_data_host)]
    data_on: Vec<(String, String)>,
    /// A volume or host path that has the same content on every node, and so ties no task to its host (repeatable)
    #[arg(long, value_name = "VOLUME|PATH")]
    shared: Vec<String>,
}

fn parse_data_host(text: &str) -> Result<(String, String), &'static str> {
    let (service, host) = text.split_once('=').ok_or("expected SERVICE=HOST")?;
    Ok((service.to_owned(), host.to_owned()))
}

/// Returns whether a value of `--shared` names the mount's volume, its host path, or a directory above that.
fn covers(shared: &str, mount: &Mount) -> bool {
    mount.volume() == Some(shared)
        || mount
            .host_path()
            .is_some_and(|path| shared.starts_with('/') && Path::new(path).starts_with(shared))
}

impl DataChoices {
    fn is_shared(&self, mount: &Mount) -> bool {
        self.shared.iter().any(|shared| covers(shared, mount))
    }

    /// Returns the flags that concern a group, each after a space.
    pub(crate) fn flags_for(&self, group: &Group) -> String {
        let services = || group::services(&group.workloads);
        let hosts = self
            .data_on
            .iter()
            .filter(|(name, _)| services().any(|service| service.name == *name));
        let shared = self.shared.iter().filter(|shared| {
            services()
                .flat_map(group::mounts)
                .any(|mount| covers(shared, mount))
        });
        hosts
            .map(|(service, host)| {
                format!(
                    " --data-on {}={}",
                    shell_words::quote(service),
                    shell_words::quote(host)
                )
            })
            .chain(shared.map(|shared| format!(" --shared {}", shell_words::quote(shared))))
            .collect()
    }

    /// Fails if a choice would have no effect.
    fn check(&self, survey: &Survey) -> anyhow::Result<()> {
        let services = || {
            survey
                .groups
                .iter()
                .flat_map(|group| group::services(&group.workloads))
        };
        for (name, host) in &self.data_on {
            let problem = if services().all(|service| service.name != *name) {
                format!(
                    "the services are {}",
                    list(services().map(|service| &service.name))
                )
            } else if survey.hosts.iter().all(|known| known.name != *host) {
                format!(
                    "the hosts are {}",
                    list(survey.hosts.iter().map(|known| &known.name))
                )
            } else if self
                .data_on
                .iter()
                .any(|other| other.0 == *name && other.1 != *host)
            {
                format!("choose one host for {name}")
            } else {
                continue;
            };
            return Err(usage_error(format!("invalid --data-on {name}={host}: {problem}")));
        }
        match self.shared.iter().find(|shared| {
            !services()
                .flat_map(group::mounts)
                .any(|mount| covers(shared, mount))
        }) {
            Some(shared) => Err(usage_error(format!(
                "--shared {shared} names no volume or host path of these services: use a name from the report"
            ))),
            None => Ok(()),
        }
    }
}

pub(crate) struct MovePlan {
    pub(crate) hosts: Vec<OriginHost>,
    pub(crate) groups: Vec<Group>,
    pub(crate) nodes: NodeChanges,
    /// The services whose image some nodes must pull, confined to those nodes.
    pub(crate) pulls: Vec<ServiceSpec>,
}

impl MovePlan {
    pub(crate) fn blockers(&self) -> impl Iterator<Item = &String> {
        self.nodes
            .blockers
            .iter()
            .chain(self.groups.iter().flat_map(Group::all_blockers))
    }
}

/// Plans a move. Fails only if the operator's choices are invalid.
pub(crate) fn for_move(
    mut survey: Survey,
    observed: &Observation,
    selection: &Selection,
) -> anyhow::Result<MovePlan> {
    survey
        .groups
        .iter_mut()
        .for_each(|group| observed.objects.check(group));
    place(survey, observed, selection)
}

/// Plans the exported files. They keep the objects that Shoal has, and no later step compares the images for them.
pub(crate) fn for_export(
    survey: Survey,
    observed: &Observation,
    selection: &Selection,
) -> anyhow::Result<Vec<Group>> {
    let mut groups = place(survey, observed, selection)?.groups;
    for workload in groups.iter_mut().flat_map(|group| &mut group.workloads) {
        for service in &mut workload.spec.services {
            let hosts = workload.findings.uncompared.get(&service.name);
            service.template.placement.constraints.extend(hosts.map(only_on));
        }
    }
    Ok(groups)
}

fn place(survey: Survey, observed: &Observation, selection: &Selection) -> anyhow::Result<MovePlan> {
    selection.choices.check(&survey)?;
    let Survey { hosts, mut groups } = survey;
    let mut nodes = observed
        .nodes
        .clone()
        .map(|nodes| NodeChanges::plan(&hosts, nodes))
        .unwrap_or_default();
    let has_agents = observed.nodes.is_some() && nodes.blockers.is_empty();
    if !has_agents {
        nodes.assume(&hosts);
    }
    let mut pulls = Vec::new();
    for workload in groups.iter_mut().flat_map(|group| &mut group.workloads) {
        for service in &mut workload.spec.services {
            let mut planner = ServicePlanner {
                observed,
                selection,
                hosts: &hosts,
                nodes: &nodes,
                has_agents,
                kind: workload.kind,
                name: service.name.clone(),
                replicas: &workload.replicas[&service.name],
                service,
                data_hosts: &mut workload.data_hosts,
                anonymous_volumes: &mut workload.anonymous_volumes,
                findings: &mut workload.findings,
            };
            planner.share_volumes();
            planner.locate_data();
            planner.check_anonymous_volumes();
            pulls.extend(planner.choose_image());
            planner.check_nodes();
            planner.note_socket();
        }
    }
    Ok(MovePlan {
        hosts,
        groups,
        nodes,
        pulls,
    })
}

struct ServicePlanner<'a> {
    observed: &'a Observation,
    selection: &'a Selection,
    hosts: &'a [OriginHost],
    nodes: &'a NodeChanges,
    /// Whether every active host has an agent. If not, nothing moves, and `nodes` has the origin's.
    has_agents: bool,
    kind: WorkloadKind,
    name: String,
    replicas: &'a OriginReplicas,
    service: &'a mut ServiceSpec,
    data_hosts: &'a mut BTreeMap<String, Vec<String>>,
    anonymous_volumes: &'a mut BTreeMap<String, BTreeMap<String, String>>,
    findings: &'a mut MoveFindings,
}

impl ServicePlanner<'_> {
    fn suitable_hosts(&self) -> BTreeSet<String> {
        self.nodes
            .suitable(self.service)
            .map(|node| node.name().into_owned())
            .collect()
    }

    fn eligible_hosts(&self) -> BTreeSet<String> {
        self.nodes
            .eligible(self.service)
            .map(|node| node.name().into_owned())
            .collect()
    }

    /// Keeps the service on `hosts` with a constraint, unless its own constraints do that.
    fn confine(&mut self, hosts: &[String], cause: &str, alternative: &str) {
        if self.suitable_hosts().iter().all(|host| hosts.contains(host)) {
            return;
        }
        let (name, constraint) = (&self.name, only_on(hosts));
        self.findings.differs(format!(
            "{name} {cause}, so it gets the constraint {constraint}; add that to your file, or {alternative}"
        ));
        self.service.template.placement.constraints.push(constraint);
        self.data_hosts.insert(name.clone(), hosts.to_vec());
    }

    /// Blocks a service whose replicas would find no node.
    fn check_nodes(&mut self) {
        if !self.has_agents || self.service.settings.mode.scale().is_none_or(|count| count == 0) {
            return;
        }
        let (name, eligible) = (&self.name, self.eligible_hosts());
        let constraints = list(&self.service.template.placement.constraints);
        let remedy = format!(
            "compare its constraints ({constraints}) with `shoal node ls`, and use `shoal node demote`, `promote` or `update`"
        );
        if let Some(host) = self
            .data_hosts
            .get(name)
            .into_iter()
            .flatten()
            .find(|host| !eligible.contains(*host))
        {
            self.findings.block(format!(
                "Shoal cannot run {name} on {host}, where its data is: {remedy}"
            ));
        } else if eligible.is_empty() {
            self.findings
                .block(format!("no node of Shoal can run {name}: {remedy}"));
        }
    }

    /// Notes where a task that used Swarm's API would get the plain Engine.
    fn note_socket(&mut self) {
        if self.kind == WorkloadKind::Project {
            return;
        }
        let (name, kept_on) = (&self.name, self.data_hosts.get(&self.name));
        let workers = self
            .nodes
            .suitable(self.service)
            .filter(|node| node.plan.role == NodeRole::Worker);
        let workers = workers.map(|node| node.name().into_owned());
        let workers = list(workers.filter(|host| kept_on.is_none_or(|hosts| hosts.contains(host))));
        let is_socket_directory =
            |path: &&str| ["/run", "/var/run"].map(Path::new).contains(&Path::new(path));
        if group::mounts(self.service).any(is_engine_socket) {
            self.findings.differs(format!(
                "{name}: its Docker socket lists Shoal's services instead of Swarm's"
            ));
            if !workers.is_empty() {
                self.findings.differs(format!(
                    "{name}: on a worker ({workers}), its Docker socket will report Swarm as inactive; an agent such as Portainer's \
                     needs `shoal service update --docker-api node-info {name}` after the move, and x-shoal.docker_api in your file"
                ));
            }
        } else if let Some(path) = group::mounts(self.service)
            .filter_map(Mount::host_path)
            .find(is_socket_directory)
        {
            self.findings.differs(format!("{name}: the Docker socket in {path} is the plain Engine's; to list Shoal's services, mount the socket itself"));
        }
    }
}

//! Turns a snapshot of a Swarm into groups of workloads. The Docker API's code converts each spec. This module replaces
//! the values that belong to the Swarm, such as ids, and collects the findings.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use shoal_client::api::ContentKind;
use shoal_docker_api::{content_from_json, network_from_json, spec};
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::{SUBNET_PREFIX_MAX, SUBNET_PREFIX_MIN};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::{IMAGE_LABEL, NAMESPACE_LABEL};
use shoal_proto::spec::validate::validate_request;

use super::{Swarm, replicas};
use crate::group::{self, Group, MoveFindings, MovedContent, Workload, WorkloadKind};
use crate::hosts::with_hostname;
use crate::record::{SavedNetwork, SavedService};
use crate::view::{EngineNetwork, SwarmContent, SwarmService, SwarmTask, Verbatim};

/// The ends of the paths of unsupported fields that have no effect in Swarm on Linux either.
const INERT_FIELDS: [&str; 2] = ["].Consistency", "].Name"];

pub(crate) fn groups(swarm: &Swarm) -> Vec<Group> {
    let mut members: BTreeMap<_, Vec<&SwarmService>> = BTreeMap::new();
    for service in &swarm.services {
        let key = match service.spec.labels.get(NAMESPACE_LABEL) {
            Some(stack) if !stack.is_empty() => (WorkloadKind::Stack, stack),
            _ => (WorkloadKind::Service, &service.spec.name),
        };
        members.entry(key).or_default().push(service);
    }
    group::merge_tied(members.into_iter().map(|((kind, name), services)| {
        let (mut group, mut workload) = (Group::default(), Workload::new(kind, name));
        for service in services {
            add_service(swarm, service, &mut workload, &mut group);
        }
        group.workloads.push(workload);
        group
    }))
}

fn add_service(swarm: &Swarm, service: &SwarmService, workload: &mut Workload, group: &mut Group) {
    let (name, findings) = (&service.spec.name, &mut workload.findings);
    let mut unlisted = |kind: &str, object: &str| {
        findings.block(format!(
            "{name} uses the {kind} {object}, which Swarm does not list: see `docker service inspect {name}`"
        ));
    };
    for attachment in service.spec.attachments() {
        if let Some(network) = swarm
            .user_networks()
            .find(|network| network.id == attachment.target)
        {
            add_network(swarm, network, group);
        } else if swarm
            .networks
            .iter()
            .all(|network| network.id != attachment.target)
        {
            unlisted("network", &attachment.target);
        }
    }
    for (kind, used, stored) in swarm.contents_of(&service.spec) {
        match stored {
            Some(object) => add_content(kind, object, group),
            None => unlisted(kind.as_str(), &used.name),
        }
    }
    let mut saved = SavedService::new(service, &swarm.networks);
    replicas::check_progress(swarm, service, &mut saved, findings);
    let Some(mut spec) = convert(name, &saved.spec, findings) else {
        return;
    };
    use_written_image(&mut spec);
    replace_node_ids(swarm, &mut spec, findings);
    note_differences(swarm, &spec, findings);
    workload.replicas.insert(
        spec.name.clone(),
        replicas::locate(swarm, service, &spec, findings),
    );
    group.origin.services.insert(spec.name.clone(), saved);
    workload.spec.services.push(spec);
}

fn convert(name: &str, json: &Value, findings: &mut MoveFindings) -> Option<ServiceSpec> {
    let mut block =
        |problem: &str| findings.block(format!("{name}: {problem}; change the service on Swarm first"));
    let requested = spec::from_json(json.to_string().as_bytes(), None)
        .inspect_err(|error| block(&error.message))
        .ok()?;
    if let Err(problem) = validate_request(&requested.spec) {
        block(&problem.to_string());
    }
    for field in requested
        .unsupported
        .iter()
        .filter(|field| !INERT_FIELDS.iter().any(|end| field.ends_with(end)))
    {
        block(&format!("Shoal does not support {field}"));
    }
    for warning in &requested.warnings {
        if !requested.unsupported.iter().any(|field| warning.contains(field)) {
            findings.differs(format!("{name}: {warning}"));
        }
    }
    Some(requested.spec)
}

/// Spells the image as the stack's file did, so that a deploy of that file keeps the digest.
fn use_written_image(spec: &mut ServiceSpec) {
    let container = &mut spec.template.container;
    let Some(written) = spec.settings.labels.get(IMAGE_LABEL) else {
        return;
    };
    match written.split_once('@') {
        None if spec::to_familiar(written) == spec::to_familiar(&container.image) => {}
        // A deploy does not resolve such a reference.
        Some((_, digest)) if container.image_digest.as_deref() == Some(digest) => {
            container.image_digest = None;
            spec.template.placement.platforms.clear();
        }
        _ => return,
    }
    container.image.clone_from(written);
}

fn replace_node_ids(swarm: &Swarm, spec: &mut ServiceSpec, findings: &mut MoveFindings) {
    for constraint in &mut spec.template.placement.constraints {
        if let Some(replaced) = with_hostname(constraint, |id| Some(swarm.host(id)?.name)) {
            findings.differs(format!(
                "{}: the constraint {constraint} becomes {replaced}",
                spec.name
            ));
            *constraint = replaced;
        }
    }
}

fn note_differences(swarm: &Swarm, spec: &ServiceSpec, findings: &mut MoveFindings) {
    let mut differs = |text: &str| findings.differs(format!("{}: {text}", spec.name));
    if !spec.settings.ingress_ports.is_empty() {
        differs("its published ports show the client's address, which Swarm hides");
    }
    if spec
        .template
        .placement
        .constraints
        .iter()
        .any(|constraint| constraint.contains("node.role"))
    {
        differs("node.role means the node's role in Shoal");
    }
    let container = &spec.template.container;
    let bridge = swarm
        .networks
        .iter()
        .find(|network| network.name == "docker_gwbridge");
    if let Some(gateway) = bridge.and_then(|bridge| bridge.ipam.pools.first()?.gateway.as_deref())
        && container
            .env
            .iter()
            .chain(&container.hosts)
            .chain(container.command.iter().flatten())
            .any(|value| value.contains(gateway))
    {
        differs(&format!(
            "it names {gateway} on docker_gwbridge, which ends with the Swarm; use extra_hosts with host-gateway"
        ));
    }
}

pub(crate) fn add_network(swarm: &Swarm, network: &Verbatim<EngineNetwork>, group: &mut Group) {
    let name = &network.name;
    let saved = SavedNetwork::with_pools(network, requested_pools(swarm, network));
    let is_on_it =
        |task: &&SwarmTask| task.service.is_none() && task.may_run() && task.network(&network.id).is_some();
    for host in swarm
        .tasks
        .iter()
        .filter(is_on_it)
        .filter_map(|task| swarm.host_of(task))
    {
        group.blockers.insert(format!(
            "network {name} has a standalone container on {}: stop it, and run it again after the move",
            host.name
        ));
    }
    let prefixes = SUBNET_PREFIX_MIN..=SUBNET_PREFIX_MAX;
    let problem = match network_from_json(saved.spec.to_string().as_bytes()) {
        Err(error) => Some(error.message),
        Ok((spec, _)) if !["overlay", "bridge"].contains(&spec.driver.as_str()) => {
            Some(format!("Shoal does not support the driver {}", spec.driver))
        }
        Ok((spec, _))
            if !spec.subnet.is_empty()
                && !spec
                    .subnet
                    .parse::<Subnet>()
                    .is_ok_and(|subnet| prefixes.contains(&subnet.prefix())) =>
        {
            Some(format!(
                "Shoal needs an IPv4 subnet of /{SUBNET_PREFIX_MIN} to /{SUBNET_PREFIX_MAX}, not {}",
                spec.subnet
            ))
        }
        Ok((spec, _)) => {
            group.objects.networks.insert(name.to_owned(), spec);
            None
        }
    };
    group.blockers.extend(
        problem.map(|problem| format!("network {name}: {problem}; replace or remove it on Swarm first")),
    );
    group.origin.networks.insert(name.to_owned(), saved);
}

/// Returns the subnets that the network's creator chose. The network itself does not tell them from allocated ones.
fn requested_pools(swarm: &Swarm, network: &EngineNetwork) -> Value {
    if let Some(stored) = swarm.tasks.iter().find_map(|task| task.network(&network.id)) {
        let pools = stored.spec.ipam.pools.iter();
        return pools
            .map(|pool| json!({"Subnet": pool.subnet, "Gateway": pool.gateway, "IPRange": pool.range}))
            .collect();
    }
    let subnet_of = |text: &String| text.parse::<Subnet>().ok();
    let looks_allocated = |subnet: Subnet| {
        swarm.settings.as_ref().is_some_and(|settings| {
            settings.subnet_size == Some(subnet.prefix())
                && settings
                    .default_addr_pool
                    .iter()
                    .filter_map(subnet_of)
                    .any(|pool| pool.overlaps(subnet))
        })
    };
    let pools = network.ipam.pools.iter();
    pools
        .filter(|pool| {
            !pool
                .subnet
                .as_ref()
                .and_then(subnet_of)
                .is_some_and(looks_allocated)
        })
        .map(|pool| pool.json.clone())
        .collect()
}

pub(crate) fn add_content(kind: ContentKind, object: &SwarmContent, group: &mut Group) {
    match content_from_json(object.spec.json.to_string().as_bytes()) {
        Ok(_) if kind == ContentKind::Config && object.spec.data.is_none() => {
            group.blockers.insert(format!(
                "Swarm does not return the content of config {0}: see `docker config inspect {0}`",
                object.spec.name
            ));
        }
        Ok((spec, data)) => {
            let data = (kind == ContentKind::Config).then_some(data);
            group.objects.add(MovedContent {
                kind,
                id: object.id.clone(),
                spec,
                data,
            });
        }
        Err(_) => drop(group.blockers.insert(format!(
            "{} {} uses a driver, which Shoal does not support: replace it with a stored one on Swarm first",
            kind.as_str(),
            object.spec.name
        ))),
    }
}

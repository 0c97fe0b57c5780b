//! Turns a snapshot of a Swarm into groups of workloads. The Docker API's code converts each spec. This module replaces
//! the values that belong to the Swarm, such as ids, and collects the findings.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use shoal_docker_api::{content_from_json, network_from_json, spec};
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::{SUBNET_PREFIX_MAX, SUBNET_PREFIX_MIN};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::NAMESPACE_LABEL;
use shoal_proto::spec::docker_api::is_engine_socket;
use shoal_proto::spec::validate::validate_request;

use super::{PINS_LABEL, Swarm, attachments, name, replicas};
use crate::client::ContentKind;
use crate::compose::convert::IMAGE_LABEL;
use crate::migrate::engine::{items, text};
use crate::migrate::group::{self, Group, MoveFindings, MovedContent, Workload, WorkloadKind};
use crate::migrate::hosts::with_hostname;
use crate::migrate::record::{SavedNetwork, SavedService};

/// The ends of the paths of unsupported fields that have no effect in Swarm on Linux either.
const INERT_FIELDS: [&str; 2] = ["].Consistency", "].Name"];

pub(in crate::migrate) fn groups(swarm: &Swarm) -> Vec<Group> {
    let mut members: BTreeMap<_, Vec<&Value>> = BTreeMap::new();
    for service in &swarm.services {
        let key = match text(&service["Spec"]["Labels"][NAMESPACE_LABEL]) {
            "" => (WorkloadKind::Service, name(service)),
            stack => (WorkloadKind::Stack, stack),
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

fn add_service(swarm: &Swarm, service: &Value, workload: &mut Workload, group: &mut Group) {
    for attachment in attachments(&service["Spec"]) {
        if let Some(network) = swarm
            .user_networks()
            .find(|network| network["Id"] == attachment["Target"])
        {
            add_network(swarm, network, group);
        }
    }
    let container = &service["Spec"]["TaskTemplate"]["ContainerSpec"];
    for (kind, objects, references, id_key) in [
        (ContentKind::Secret, &swarm.secrets, "Secrets", "SecretID"),
        (ContentKind::Config, &swarm.configs, "Configs", "ConfigID"),
    ] {
        let is_used = |object: &&Value| {
            items(&container[references])
                .iter()
                .any(|used| used[id_key] == object["ID"])
        };
        objects
            .iter()
            .filter(is_used)
            .for_each(|object| add_content(kind, object, group));
    }
    let mut json = portable_spec(swarm, service);
    replicas::check_progress(swarm, service, &mut json, &mut workload.findings);
    let Some(mut spec) = convert(&json, &mut workload.findings) else {
        return;
    };
    use_written_image(&mut spec);
    replace_node_ids(swarm, &mut spec, &mut workload.findings);
    note_differences(swarm, &spec, &mut workload.findings);
    replicas::locate_data(swarm, service, &spec, workload);
    let was_running = service["ServiceStatus"]["RunningTasks"].as_u64() > Some(0);
    group.origin.services.insert(
        spec.name.clone(),
        SavedService {
            id: text(&service["ID"]).to_owned(),
            spec: json,
            was_running,
        },
    );
    workload.spec.services.push(spec);
}

/// Returns a service's spec in a form that outlives the service and its networks.
fn portable_spec(swarm: &Swarm, service: &Value) -> Value {
    let mut spec = service["Spec"].clone();
    let mut networks = attachments(&spec).to_vec();
    for attachment in &mut networks {
        if let Some(network) = swarm
            .networks
            .iter()
            .find(|network| network["Id"] == attachment["Target"])
        {
            attachment["Target"] = network["Name"].clone();
        }
    }
    (spec["TaskTemplate"]["Networks"], spec["Networks"]) = (networks.into(), Value::Null);
    // Clients know the ports that Swarm has allocated.
    if let ports @ [_, ..] = items(&service["Endpoint"]["Ports"]) {
        spec["EndpointSpec"]["Ports"] = ports.into();
    }
    let pins = spec["Labels"]
        .as_object_mut()
        .and_then(|labels| labels.remove(PINS_LABEL))
        .unwrap_or_default();
    if let Some(Value::Array(constraints)) = spec.pointer_mut("/TaskTemplate/Placement/Constraints") {
        constraints.retain(|constraint| !text(&pins).split(',').any(|pin| constraint == pin));
    }
    spec
}

fn convert(json: &Value, findings: &mut MoveFindings) -> Option<ServiceSpec> {
    let name = text(&json["Name"]);
    let mut block =
        |problem: &str| findings.block(format!("{name}: {problem}; change the service on Swarm first"));
    let requested = spec::from_json(json.to_string().as_bytes(), None)
        .inspect_err(|error| block(&error.message))
        .ok()?;
    if let Err(problem) = validate_request(&requested.spec) {
        block(&problem);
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
    if group::mounts(spec).any(is_engine_socket) {
        differs("its Docker socket lists Shoal's services instead of Swarm's");
    }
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
        .find(|network| network["Name"] == "docker_gwbridge");
    if let Some(gateway) = bridge.and_then(|bridge| bridge["IPAM"]["Config"][0]["Gateway"].as_str())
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

pub(in crate::migrate) fn add_network(swarm: &Swarm, network: &Value, group: &mut Group) {
    let name = text(&network["Name"]);
    let mut saved = SavedNetwork::new(network);
    saved.spec["IPAM"]["Config"] = requested_pools(swarm, network);
    // A stack's file cannot set a gateway, but Swarm adds its own choice to the spec.
    if let Some(gateway) = saved.spec.pointer_mut("/IPAM/Config/0/Gateway")
        && !network["Labels"][NAMESPACE_LABEL].is_null()
    {
        *gateway = Value::Null;
    }
    let is_on_it = |task: &&super::SwarmTask| {
        task.service.is_empty() && task.may_run() && task.networks().any(|own| own["ID"] == network["Id"])
    };
    for host in swarm
        .tasks
        .iter()
        .filter(is_on_it)
        .filter_map(|task| swarm.host(&task.node))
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
fn requested_pools(swarm: &Swarm, network: &Value) -> Value {
    let mut of_tasks = swarm.tasks.iter().flat_map(super::SwarmTask::networks);
    if let Some(stored) = of_tasks.find(|stored| stored["ID"] == network["Id"]) {
        let pools = items(&stored["Spec"]["IPAMOptions"]["Configs"]).iter();
        return pools.map(|pool| json!({"Subnet": pool["Subnet"], "Gateway": pool["Gateway"], "IPRange": pool["Range"]})).collect();
    }
    let subnet_of = |value: &Value| text(value).parse::<Subnet>().ok();
    let looks_allocated = |subnet: Subnet| {
        swarm.settings["SubnetSize"] == subnet.prefix()
            && items(&swarm.settings["DefaultAddrPool"])
                .iter()
                .filter_map(subnet_of)
                .any(|pool| pool.overlaps(subnet))
    };
    let pools = items(&network["IPAM"]["Config"]).iter();
    pools
        .filter(|pool| !subnet_of(&pool["Subnet"]).is_some_and(looks_allocated))
        .cloned()
        .collect()
}

pub(in crate::migrate) fn add_content(kind: ContentKind, object: &Value, group: &mut Group) {
    match content_from_json(object["Spec"].to_string().as_bytes()) {
        Ok((spec, data)) => {
            let data = (kind == ContentKind::Config).then_some(data);
            group.objects.add(MovedContent {
                kind,
                id: text(&object["ID"]).to_owned(),
                spec,
                data,
            });
        }
        Err(_) => drop(group.blockers.insert(format!(
            "{} {} uses a driver, which Shoal does not support: replace it with a stored one on Swarm first",
            kind.as_str(),
            name(object)
        ))),
    }
}

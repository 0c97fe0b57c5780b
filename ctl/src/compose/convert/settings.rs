//! Converts the service settings that do not depend on the stack name: mode, dependency conditions, ports and
//! capabilities.

use std::collections::BTreeSet;

use shoal_proto::object::service::{HostPort, IngressPort, SchedulingMode};
use shoal_proto::spec::dependency;

use crate::compose::model::{DependencyCondition, DeployConfig, PortMode, Service, ServiceMode};

pub(super) fn mode(deploy: &DeployConfig) -> SchedulingMode {
    let replicas = deploy.replicas.as_ref().map_or(1, |replicas| replicas.value);
    match deploy.mode.as_ref().map(|mode| mode.value).unwrap_or_default() {
        ServiceMode::Replicated => SchedulingMode::Replicated { replicas },
        ServiceMode::Global => SchedulingMode::Global,
        ServiceMode::ReplicatedJob => SchedulingMode::ReplicatedJob {
            max_concurrent: deploy.max_concurrent.as_ref().map_or(0, |max| max.value),
            total_completions: replicas,
        },
        ServiceMode::GlobalJob => SchedulingMode::GlobalJob,
    }
}

pub(super) fn condition(condition: DependencyCondition) -> dependency::Condition {
    match condition {
        DependencyCondition::Started => dependency::Condition::Started,
        DependencyCondition::Healthy => dependency::Condition::Healthy,
        DependencyCondition::Completed => dependency::Condition::Completed,
    }
}

pub(super) fn ports(service: &Service) -> (Vec<IngressPort>, Vec<HostPort>) {
    let (mut ingress, mut host) = (Vec::new(), Vec::new());
    for port in service.ports.iter().map(|port| &port.value) {
        let (protocol, container_port, host_ip) = (port.protocol, port.target, port.host_ip);
        let published_port = port.published.unwrap_or_default();
        match port.mode {
            PortMode::Ingress => {
                ingress.push(IngressPort {
                    name: port.name.clone(),
                    protocol,
                    container_port,
                    published_port,
                    host_ip,
                    prefer: port.prefer,
                });
            }
            PortMode::Host => host.push(HostPort {
                protocol,
                container_port,
                published_port,
                host_ip,
            }),
        }
    }
    ingress.sort();
    ingress.dedup();
    host.sort();
    host.dedup();
    (ingress, host)
}

/// Normalises `cap_add` and `cap_drop` to sorted, unique, upper-case names with the `CAP_` prefix. `ALL`
/// replaces the rest of its list. A capability in both lists is added.
pub(super) fn capabilities(add: &[String], drop: &[String]) -> (Vec<String>, Vec<String>) {
    let normalise = |list: &[String]| {
        let names: BTreeSet<String> = list
            .iter()
            .map(|name| name.trim().to_ascii_uppercase())
            .map(|name| {
                if name == "ALL" || name.starts_with("CAP_") {
                    name
                } else {
                    format!("CAP_{name}")
                }
            })
            .collect();
        if names.contains("ALL") {
            BTreeSet::from(["ALL".to_owned()])
        } else {
            names
        }
    };
    let (add, drop) = (normalise(add), normalise(drop));
    let drop = drop.difference(&add).cloned().collect();
    (add.into_iter().collect(), drop)
}

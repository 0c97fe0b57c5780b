//! Checks a group against the Shoal cluster: names, ports and subnets. Changes nothing there.

use std::collections::{BTreeMap, BTreeSet};

use shoal_client::api::{ClusterClient, ContentKind, ContentRow, ServiceRow};
use shoal_proto::digest::Digest;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::network::{Network, NetworkSpec};
use shoal_proto::object::service::ServiceSpec;

use crate::group::{self, Group, MoveFindings, Workload, WorkloadKind};

/// The objects of the Shoal cluster. The default stands for a cluster that is yet to be created.
#[derive(Default)]
pub(crate) struct ClusterObjects {
    spec: ClusterSpec,
    services: Vec<ServiceRow>,
    networks: Vec<Network>,
    contents: BTreeMap<(&'static str, String), ContentRow>,
}

impl ClusterObjects {
    pub(crate) async fn read(cluster: &mut ClusterClient) -> anyhow::Result<Self> {
        let mut contents = BTreeMap::new();
        for kind in [ContentKind::Secret, ContentKind::Config] {
            let rows = cluster.contents(kind, Vec::new()).await?;
            contents.extend(
                rows.into_iter()
                    .map(|row| ((kind.as_str(), row.name.clone()), row)),
            );
        }
        Ok(Self {
            spec: cluster.spec().await?,
            services: cluster.services(Vec::new()).await?,
            networks: cluster
                .networks(Vec::new())
                .await?
                .into_iter()
                .map(|row| row.network)
                .collect(),
            contents,
        })
    }

    pub(crate) fn has(&self, kind: &'static str, name: &str) -> bool {
        match kind {
            "network" => self.network(name).is_some(),
            _ => self.contents.contains_key(&(kind, name.to_owned())),
        }
    }

    /// Records the group's conflicts, and drops the shared objects that the cluster already has.
    pub(crate) fn check(&self, group: &mut Group) {
        let own_networks = group
            .workloads
            .iter()
            .flat_map(|workload| &workload.spec.networks);
        group.blockers.extend(
            group
                .objects
                .networks
                .values()
                .chain(own_networks)
                .filter_map(|spec| self.network_conflict(spec)),
        );
        group
            .objects
            .networks
            .retain(|name, _| self.network(name).is_none());
        group.objects.contents.retain(|key @ (kind, name), content| {
            let Some(stored) = self.contents.get(key) else {
                return true;
            };
            let is_stored = |data: &[u8]| {
                stored
                    .versions
                    .iter()
                    .any(|version| version.digest == Digest::of(data))
            };
            if !content.data.as_deref().is_none_or(is_stored) {
                group.blockers.insert(format!(
                    "Shoal has a {kind} {name} with another value: `shoal {kind} rm {name}`"
                ));
            }
            false
        });
        for Workload {
            kind, spec, findings, ..
        } in &mut group.workloads
        {
            if *kind != WorkloadKind::Service
                && self
                    .services
                    .iter()
                    .any(|row| row.stack.eq_ignore_ascii_case(&spec.name))
            {
                findings.block(format!(
                    "Shoal already has a stack {0}: `shoal stack rm {0}` removes it and keeps its volumes",
                    spec.name
                ));
                continue;
            }
            spec.services
                .iter()
                .for_each(|service| self.check_service(service, findings));
        }
    }

    fn network(&self, name: &str) -> Option<&Network> {
        self.networks
            .iter()
            .find(|network| network.spec.name.eq_ignore_ascii_case(name))
    }

    fn network_conflict(&self, spec: &NetworkSpec) -> Option<String> {
        let name = &spec.name;
        if let Some(NetworkSpec {
            internal,
            subnet,
            driver_options,
            ..
        }) = self.network(name).map(|stored| &stored.spec)
        {
            let differs =
                (internal, subnet, driver_options) != (&spec.internal, &spec.subnet, &spec.driver_options);
            return differs.then(|| {
                format!("Shoal has a network {name} with other settings: `shoal network rm {name}`")
            });
        }
        let subnet: Subnet = spec.subnet.parse().ok()?;
        if subnet.overlaps(self.spec.overlay_subnet) {
            return Some(format!(
                "subnet {subnet} of network {name} overlaps Shoal's overlay, {}: pass --overlay-subnet to `shoal cluster create` or `update`",
                self.spec.overlay_subnet
            ));
        }
        let other = &self
            .networks
            .iter()
            .find(|network| network.subnet.is_some_and(|own| own.overlaps(subnet)))?
            .spec
            .name;
        let remedy = if other == "ingress" {
            "move that with `shoal cluster update --ingress-subnet`"
        } else {
            "give one of them another subnet"
        };
        Some(format!(
            "subnet {subnet} of network {name} overlaps Shoal's network {other}: {remedy}"
        ))
    }

    fn check_service(&self, service: &ServiceSpec, findings: &mut MoveFindings) {
        let (name, ports) = (&service.name, group::ports(service).collect::<BTreeSet<_>>());
        let api_port = format!("{}/tcp", shoal_identity::DEFAULT_PORT);
        if ports.contains(&api_port) {
            findings.block(format!(
                "{name} publishes {api_port}, on which Shoal's managers listen: publish another port"
            ));
        }
        for other in self.services.iter().map(|row| &row.service) {
            if other.name.eq_ignore_ascii_case(name) {
                findings.block(format!(
                    "Shoal already has a service {name}: `shoal service rm {name}`"
                ));
            }
            let taken = other
                .settings
                .ingress_ports
                .iter()
                .map(|port| format!("{}/{}", port.published_port, port.protocol));
            for port in taken.filter(|port| ports.contains(port)) {
                findings.block(format!(
                    "{name} publishes {port}, as Shoal's service {} does: change one of the ports",
                    other.name
                ));
            }
        }
    }
}

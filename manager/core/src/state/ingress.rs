//! Queries of routes, certificates and the ingress proxy's settings.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::object::certificate::{Certificate, outgoing_name, wildcard_of};
use shoal_proto::object::ingress::{Ingress, IngressSettings};
use shoal_proto::object::node::Node;
use shoal_proto::object::service::Service;
use shoal_proto::spec::constraint;
use shoal_proto::spec::route::Route;

use super::State;

impl State {
    pub fn ingress(&self) -> Option<&Arc<Ingress>> {
        self.tables.ingress.get(&())
    }

    pub fn ingress_settings(&self) -> &IngressSettings {
        static DEFAULTS: IngressSettings = IngressSettings::DEFAULT;
        self.ingress().map_or(&DEFAULTS, |ingress| &ingress.settings)
    }

    /// Returns whether the node runs a proxy while routes exist.
    pub fn is_ingress_node(&self, node: &Node) -> bool {
        let matches = |text: &String| constraint::parse(text).is_ok_and(|parsed| parsed.matches(node));
        node.status.description.is_some() && self.ingress_settings().constraints.iter().all(matches)
    }

    pub fn ingress_nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes().filter(|node| self.is_ingress_node(node))
    }

    pub fn has_routes(&self) -> bool {
        self.indexes.routed_hosts.values().next().is_some()
    }

    pub fn routed_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        let ids: BTreeSet<_> = self.indexes.routed_hosts.values().collect();
        ids.into_iter().filter_map(|id| self.service(*id))
    }

    pub fn routes(&self) -> impl Iterator<Item = (&Arc<Service>, &Route)> {
        self.routed_services()
            .flat_map(|service| service.settings.routes.iter().map(move |route| (service, route)))
    }

    pub fn services_of_host(&self, host: &str) -> impl Iterator<Item = &Arc<Service>> + use<'_> {
        self.indexes
            .routed_hosts
            .get(host)
            .filter_map(|id| self.service(*id))
    }

    /// Returns the hosts that need a certificate, in order.
    pub fn https_hosts(&self) -> impl Iterator<Item = &str> {
        let secure = self.routes().filter(|(_, route)| !route.plain_http);
        let hosts: BTreeSet<&str> = secure.flat_map(|(_, route)| route.hosts()).collect();
        hosts.into_iter()
    }

    pub fn certificate(&self, name: &str) -> Option<&Arc<Certificate>> {
        self.tables.certificates.get(name)
    }

    pub fn default_certificate(&self) -> Option<&Arc<Certificate>> {
        let name = self.ingress_settings().proxy.default_certificate.as_ref()?;
        let issued = self
            .certificate(name)
            .filter(|certificate| certificate.issued.is_some());
        issued.or_else(|| self.certificate(&outgoing_name(name)))
    }

    pub fn certificates(&self) -> impl Iterator<Item = &Arc<Certificate>> {
        self.tables.certificates.iter()
    }

    /// Returns the issued certificates that name `host` or its wildcard, including expired ones.
    pub fn certificates_covering(&self, host: &str) -> impl Iterator<Item = &Arc<Certificate>> + use<'_> {
        let index = &self.indexes.certified_hosts;
        let wildcard = wildcard_of(host).unwrap_or_default();
        index
            .get(&wildcard)
            .chain(index.get(host))
            .filter_map(|name| self.certificate(name))
    }

    /// Returns the certificate that the proxies present for `host`: the one that expires last.
    pub fn served_certificate(&self, host: &str) -> Option<&Arc<Certificate>> {
        let covering = self.certificates_covering(host);
        covering.max_by_key(|certificate| certificate.issued.as_ref().map(|issued| issued.not_after))
    }

    /// Returns the current content of a secret, once it is uploaded.
    pub(crate) fn password_file(&self, secret: &str) -> Option<&[u8]> {
        let blob = self.blob(&self.secret_named(secret)?.versions.last()?.digest)?;
        blob.is_complete().then_some(&blob.bytes.0[..])
    }

    /// Returns whether the settings, a certificate, a secret or a routed service differs from `older`.
    pub fn ingress_changed_since(&self, older: &Self) -> bool {
        let mut services = self
            .services_since(older)
            .flat_map(|(old, new)| old.into_iter().chain(new));
        self.ingress() != older.ingress()
            || self
                .tables
                .certificates
                .differences(&older.tables.certificates)
                .next()
                .is_some()
            || self
                .tables
                .secrets
                .differences(&older.tables.secrets)
                .next()
                .is_some()
            || services.any(|service| !service.settings.routes.is_empty())
    }
}

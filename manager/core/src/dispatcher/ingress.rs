//! Computes the configuration that every node with an ingress proxy receives.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::ingress::{IngressUpdate, PasswordFile, ServedCertificate};
use shoal_proto::sensitive::Sensitive;

use crate::state::State;

/// Includes only the keys and the password files that a route needs.
pub fn configuration(state: &State) -> IngressUpdate {
    let orders = state
        .certificates()
        .filter_map(|certificate| certificate.acme.as_ref()?.order.as_ref());
    let watched = state.routed_services().filter(|service| {
        service
            .release
            .as_ref()
            .is_some_and(|release| release.policy.error_rate.is_some())
    });
    IngressUpdate {
        settings: Some(state.ingress_settings().proxy.clone()),
        certificates: certificates(state),
        challenges: orders.filter_map(|order| order.challenge.clone()).collect(),
        password_files: password_files(state),
        watched_services: watched.map(|service| service.id).collect(),
    }
}

fn certificates(state: &State) -> Vec<ServedCertificate> {
    let mut by_name = BTreeMap::new();
    for host in state.https_hosts() {
        if let Some(certificate) = state.served_certificate(host) {
            let served = by_name
                .entry(&certificate.name)
                .or_insert_with(|| ServedCertificate {
                    name: certificate.name.clone(),
                    hosts: Vec::new(),
                    pem: certificate.issued.as_ref().map(|issued| issued.pem.clone()),
                });
            served.hosts.push(host.to_owned());
        }
    }
    by_name.into_values().collect()
}

fn password_files(state: &State) -> Vec<PasswordFile> {
    let secrets: BTreeSet<_> = state
        .routes()
        .filter_map(|(_, route)| route.basic_auth.as_ref())
        .collect();
    let files = secrets.into_iter().filter_map(|secret| {
        let content = str::from_utf8(state.password_file(secret)?).ok()?;
        Some(PasswordFile {
            secret: secret.clone(),
            content: Sensitive(content.to_owned()),
        })
    });
    files.collect()
}

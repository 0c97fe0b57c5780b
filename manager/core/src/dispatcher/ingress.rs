//! Computes the configuration that every node with an ingress proxy receives.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::ingress::{IngressUpdate, PasswordFile, ServedCertificate};
use shoal_proto::sensitive::Sensitive;
use shoal_proto::spec::route::Route;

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
        ..IngressUpdate::default()
    }
}

/// Returns whether a write changes who reaches the routes: by the proxy's settings, a restricted route or a password file.
pub fn changes_access(before: &State, after: &State) -> bool {
    let [old, new] = [before, after].map(|state| {
        let routes = state.routes().map(|(_, route)| route);
        BTreeSet::from_iter(routes.filter(|route| route.is_restricted()))
    });
    let old_files = password_files(before);
    before.ingress_settings().proxy != after.ingress_settings().proxy
        || !new.is_subset(&old)
        || password_files(after).iter().any(|file| !old_files.contains(file))
}

/// Returns a warning for each route that has lost its `allow` list or its password. Replacing a route does that easily.
pub fn lost_restrictions(before: &State, after: &State) -> Vec<String> {
    let old = BTreeMap::from_iter(before.routes().map(|(_, route)| (route.key(), route)));
    let warning = |(_, new): (_, &Route)| {
        let old = old.get(&new.key())?;
        let lost = if old.basic_auth.is_some() && new.basic_auth.is_none() {
            "its password"
        } else if !old.allow.is_empty() && new.allow.is_empty() {
            "its list of allowed addresses"
        } else {
            return None;
        };
        Some(format!("route {new} has lost {lost}"))
    };
    after.routes().filter_map(warning).collect()
}

fn certificates(state: &State) -> Vec<ServedCertificate> {
    let routed = state
        .https_hosts()
        .filter_map(|host| Some((state.served_certificate(host)?, Some(host))));
    let mut by_name = BTreeMap::new();
    for (certificate, host) in routed.chain(state.default_certificate().map(|default| (default, None))) {
        let served = by_name
            .entry(&certificate.name)
            .or_insert_with(|| ServedCertificate {
                name: certificate.name.clone(),
                hosts: Vec::new(),
                pem: certificate.issued.as_ref().map(|issued| issued.pem.clone()),
            });
        served.hosts.extend(host.map(str::to_owned));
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

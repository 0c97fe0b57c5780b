//! Compares, merges and changes a service's *settings*, the part of its spec outside the task template.
//!
//! Each setting has a name, under which the service records its last writer and the time of that change.

pub mod restrictions;

use std::collections::BTreeMap;

use shoal_proto::object::service::{IngressPort, Service, ServiceSettings};
use shoal_proto::spec::route::Route;
use shoal_proto::time::Timestamp;

/// The writer that is recorded for the changes of an automatic rollback.
pub const AUTOMATIC_WRITER: &str = "the cluster";

/// Replaces the service's settings, and records the writer and the time of each one that changes. Returns the old
/// settings if they differ.
pub fn replace(
    service: &mut Service,
    settings: ServiceSettings,
    writer: &str,
    now: Timestamp,
) -> Option<ServiceSettings> {
    let changed = differences(&service.settings, &settings);
    for name in &changed {
        service
            .setting_writers
            .insert((*name).to_owned(), writer.to_owned());
        service.settings_changed_at.insert((*name).to_owned(), now);
    }
    if changed.contains(&"replicas") {
        service.stopped_replicas = None;
    }
    (!changed.is_empty()).then(|| std::mem::replace(&mut service.settings, settings))
}

/// Returns whether an automatic rollback wrote the setting last.
pub fn was_rolled_back(service: &Service, name: &str) -> bool {
    service
        .setting_writers
        .get(name)
        .is_some_and(|writer| writer == AUTOMATIC_WRITER)
}

/// Three-way merge. Takes `theirs` where `ours` equals `base`, and `ours` otherwise. Each label, route and
/// published port is merged on its own.
pub fn merge(base: &ServiceSettings, ours: &ServiceSettings, theirs: &ServiceSettings) -> ServiceSettings {
    macro_rules! merge_fields {
        ($($field:ident),+) => {
            ServiceSettings {
                labels: merge_entries(&base.labels, &ours.labels, &theirs.labels),
                ingress_ports: merge_ports(&base.ingress_ports, &ours.ingress_ports, &theirs.ingress_ports),
                routes: merge_routes([&base.routes, &ours.routes, &theirs.routes]),
                $($field: if ours.$field == base.$field { theirs } else { ours }.$field.clone()),+
            }
        };
    }
    merge_fields!(
        mode,
        update,
        rollback,
        restart,
        endpoint,
        drain_ms,
        depends_on,
        min_available,
        release,
        schedule,
        backups,
        priority,
        apart_from,
        stays_in_place,
        data,
        lease_ms,
        declares_port
    )
}

fn merge_entries<K: Ord + Clone, V: PartialEq + Clone>(
    base: &BTreeMap<K, V>,
    ours: &BTreeMap<K, V>,
    theirs: &BTreeMap<K, V>,
) -> BTreeMap<K, V> {
    let merged = ours.keys().chain(theirs.keys()).filter_map(|key| {
        let side = if ours.get(key) == base.get(key) {
            theirs
        } else {
            ours
        };
        Some((key.clone(), side.get(key)?.clone()))
    });
    merged.collect()
}

fn merge_ports(base: &[IngressPort], ours: &[IngressPort], theirs: &[IngressPort]) -> Vec<IngressPort> {
    // The list keeps its order unless both sides changed it.
    if ours == base || theirs == base {
        return if ours == base { theirs } else { ours }.to_vec();
    }
    let [base, ours, theirs] = [base, ours, theirs].map(|ports| {
        let entries = ports.iter().map(|port| {
            // A port that has no number yet is known by its target.
            let target = (port.published_port == 0).then_some(port.container_port);
            ((port.published_port, port.protocol, target), port.clone())
        });
        entries.collect::<BTreeMap<_, _>>()
    });
    merge_entries(&base, &ours, &theirs).into_values().collect()
}

fn merge_routes(sides @ [base, ours, theirs]: [&[Route]; 3]) -> Vec<Route> {
    if ours == base || theirs == base {
        return if ours == base { theirs } else { ours }.to_vec();
    }
    let [base, ours, theirs] = sides.map(|routes| routes.iter().map(|route| (route.key(), route)).collect());
    merge_entries(&base, &ours, &theirs)
        .into_values()
        .cloned()
        .collect()
}

/// Returns the names of the settings that differ between `old` and `new`.
pub fn differences(old: &ServiceSettings, new: &ServiceSettings) -> Vec<&'static str> {
    if old == new {
        return Vec::new();
    }
    let pairs = as_values(old).into_iter().zip(as_values(new));
    let changed = pairs.filter(|(old, new)| old != new);
    changed.map(|((name, _), _)| name).collect()
}

/// Returns the names of all settings.
pub(crate) fn names(settings: &ServiceSettings) -> impl Iterator<Item = &'static str> + use<> {
    as_values(settings).into_keys()
}

/// Returns each setting by name, formatted as a string for comparison.
fn as_values(settings: &ServiceSettings) -> BTreeMap<&'static str, String> {
    let ServiceSettings {
        mode,
        labels,
        update,
        rollback,
        restart,
        endpoint,
        ingress_ports,
        drain_ms,
        depends_on,
        min_available,
        release,
        routes,
        schedule,
        backups,
        priority,
        apart_from,
        stays_in_place,
        data,
        lease_ms,
        declares_port,
    } = settings;
    BTreeMap::from([
        ("replicas", format!("{mode:?}")),
        ("labels", format!("{labels:?}")),
        ("update", format!("{update:?} {release:?}")),
        ("rollback", format!("{rollback:?}")),
        ("restart", format!("{restart:?}")),
        ("endpoint", format!("{endpoint:?}")),
        ("ingress_ports", format!("{ingress_ports:?}")),
        ("routes", format!("{routes:?}")),
        ("schedule", format!("{schedule:?}")),
        ("backups", format!("{backups:?}")),
        ("drain", format!("{drain_ms:?}")),
        ("min_available", min_available.to_string()),
        ("depends_on", format!("{depends_on:?}")),
        ("priority", priority.to_string()),
        ("apart_from", format!("{apart_from:?}")),
        ("rebalance", stays_in_place.to_string()),
        ("x-shoal.data", format!("{data:?}")),
        ("lease", lease_ms.to_string()),
        ("expose", declares_port.to_string()),
    ])
}

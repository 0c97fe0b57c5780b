//! Maps service settings to the names under which their last writer and change time are recorded.

use std::collections::BTreeMap;

use shoal_proto::object::service::ServiceSettings;

/// Returns the names of the settings that differ between `old` and `new`.
#[must_use]
pub fn differences(old: &ServiceSettings, new: &ServiceSettings) -> Vec<&'static str> {
    if old == new {
        return Vec::new();
    }
    let pairs = as_values(old).into_iter().zip(as_values(new));
    let changed = pairs.filter(|(old, new)| old != new);
    changed.map(|((name, _), _)| name).collect()
}

/// Returns the names of all settings.
pub(super) fn names(settings: &ServiceSettings) -> impl Iterator<Item = &'static str> + use<> {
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
    } = settings;
    BTreeMap::from([
        ("replicas", format!("{mode:?}")),
        ("labels", format!("{labels:?}")),
        ("update", format!("{update:?} {release:?}")),
        ("rollback", format!("{rollback:?}")),
        ("restart", format!("{restart:?}")),
        ("endpoint", format!("{endpoint:?}")),
        ("ingress_ports", format!("{ingress_ports:?}")),
        ("drain", format!("{drain_ms:?}")),
        ("min_available", min_available.to_string()),
        ("depends_on", format!("{depends_on:?}")),
    ])
}

//! Merges the service settings from a stack file or an earlier revision with changes made outside the stack.
//!
//! *Settings* are the parts of a service outside its task template, such as the replica count and the
//! published ports. Each merge compares three versions: `current` is the stored service, `requested` is a
//! deployment, and `previously_requested` is the deployment before it. The *baseline* is the version that the
//! next deployment takes as `previously_requested`.

use shoal_proto::object::service::{IngressPort, ServiceSettings};

use crate::settings::{differences, merge};

/// Returns the settings to deploy. These are the file's, except that a manually scaled replica count is kept
/// while the count in the file is unchanged.
pub(super) fn for_deployment(
    current: &ServiceSettings,
    requested: &ServiceSettings,
    previously_requested: Option<&ServiceSettings>,
) -> ServiceSettings {
    let is_scale_unchanged =
        previously_requested.is_some_and(|before| before.mode.scale() == requested.mode.scale());
    let kept_scale = current.mode.scale().filter(|_| is_scale_unchanged);
    ServiceSettings {
        mode: kept_scale
            .and_then(|count| requested.mode.scaled(count))
            .unwrap_or_else(|| requested.mode.clone()),
        ..requested.clone()
    }
}

/// Returns the names of the settings that were changed outside the stack since the last deployment and that
/// `next` overwrites.
pub(super) fn overwritten(
    current: &ServiceSettings,
    next: &ServiceSettings,
    previously_requested: &ServiceSettings,
) -> Vec<&'static str> {
    let drifted = differences(
        &without_assigned_ports(current, previously_requested),
        previously_requested,
    );
    let mut names = differences(current, next);
    names.retain(|name| drifted.contains(name));
    names
}

/// Reverts the settings that a deployment changed from `previously_requested` to `requested`, and keeps later
/// changes by other writers. Returns the new settings and the baseline for the next deployment.
pub(super) fn revert(
    current: &ServiceSettings,
    requested: &ServiceSettings,
    previously_requested: &ServiceSettings,
) -> (ServiceSettings, ServiceSettings) {
    let current = without_assigned_ports(current, requested);
    // A field that still has the deployed value returns to the earlier one, in the settings and in the
    // baseline. For any other field, the settings keep the current value and the baseline the deployed one.
    let settings = merge(requested, &current, previously_requested);
    // A field that the service's own rollback has restored counts as reverted too.
    let deployed = merge(previously_requested, &current, requested);
    let baseline = merge(&deployed, requested, previously_requested);
    (settings, baseline)
}

/// Puts the published ports and routes that a rollback has `restored` into the baseline, if it changed them.
pub(super) fn follow_ports(
    baseline: &mut ServiceSettings,
    current: &ServiceSettings,
    restored: &ServiceSettings,
) {
    if restored.ingress_ports != current.ingress_ports {
        baseline.ingress_ports.clone_from(&restored.ingress_ports);
    }
    if restored.routes != current.routes {
        baseline.routes.clone_from(&restored.routes);
    }
}

/// Returns `current` with automatically assigned port numbers cleared, so that it can be compared with
/// `requested`.
fn without_assigned_ports(current: &ServiceSettings, requested: &ServiceSettings) -> ServiceSettings {
    let mut current = current.clone();
    if ports_match(&requested.ingress_ports, &current.ingress_ports) {
        current.ingress_ports.clone_from(&requested.ingress_ports);
    }
    current
}

/// Returns whether `assigned` equals `requested`, apart from automatically assigned port numbers.
fn ports_match(requested: &[IngressPort], assigned: &[IngressPort]) -> bool {
    let is_match = |(requested, assigned): (&IngressPort, &IngressPort)| {
        let published_port = match requested.published_port {
            0 => assigned.published_port,
            explicit => explicit,
        };
        *assigned
            == IngressPort {
                published_port,
                ..requested.clone()
            }
    };
    requested.len() == assigned.len() && requested.iter().zip(assigned).all(is_match)
}

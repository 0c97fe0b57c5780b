//! Merges the service settings from a stack file or an earlier revision with changes made outside the stack.

use shoal_proto::service::{IngressPort, ServiceSettings};

use crate::service::settings::differences;

/// Returns the settings to deploy. These are the file's, except that a manually scaled replica count is kept
/// while the count in the file is unchanged.
pub(super) fn deployed(
    current: &ServiceSettings,
    asked: &ServiceSettings,
    asked_before: Option<&ServiceSettings>,
) -> ServiceSettings {
    let is_as_before = asked_before.is_some_and(|before| before.mode.scale() == asked.mode.scale());
    let stays = current.mode.scale().filter(|_| is_as_before);
    ServiceSettings {
        mode: stays
            .and_then(|number| asked.mode.scaled(number))
            .unwrap_or_else(|| asked.mode.clone()),
        ..asked.clone()
    }
}

/// Returns the names of the settings that were changed outside the stack since the last deployment and that
/// `next` overwrites.
pub(super) fn overwritten(
    current: &ServiceSettings,
    next: &ServiceSettings,
    asked_before: &ServiceSettings,
) -> Vec<&'static str> {
    let by_others = differences(&as_asked(current, asked_before), asked_before);
    let mut names = differences(current, next);
    names.retain(|name| by_others.contains(name));
    names
}

/// Reverts the settings that a deployment changed from `asked_before` to `asked`, and keeps later changes by
/// other writers. Returns the new settings and the baseline for the next deployment.
pub(super) fn undone(
    current: &ServiceSettings,
    asked: &ServiceSettings,
    asked_before: &ServiceSettings,
) -> (ServiceSettings, ServiceSettings) {
    let current = as_asked(current, asked);
    (
        merged(asked, &current, asked_before),
        merged(&current, asked, asked_before),
    )
}

/// Returns `current` with automatically assigned port numbers cleared, so that it can be compared with
/// `asked`.
fn as_asked(current: &ServiceSettings, asked: &ServiceSettings) -> ServiceSettings {
    let mut current = current.clone();
    if is_answer(&asked.ingress_ports, &current.ingress_ports) {
        current.ingress_ports.clone_from(&asked.ingress_ports);
    }
    current
}

/// Three-way merge by field. Takes `theirs` where `ours` equals `base`, and `ours` otherwise.
fn merged(base: &ServiceSettings, ours: &ServiceSettings, theirs: &ServiceSettings) -> ServiceSettings {
    macro_rules! each {
        ($($field:ident),+) => {
            ServiceSettings {
                $($field: if ours.$field == base.$field { theirs } else { ours }.$field.clone()),+
            }
        };
    }
    each!(
        mode,
        labels,
        update,
        rollback,
        restart,
        endpoint,
        ingress_ports,
        drain_ms,
        depends_on,
        min_available
    )
}

/// Returns whether `given` equals `asked`, apart from automatically assigned port numbers.
fn is_answer(asked: &[IngressPort], given: &[IngressPort]) -> bool {
    let fits = |(asked, given): (&IngressPort, &IngressPort)| {
        let published_port = match asked.published_port {
            0 => given.published_port,
            named => named,
        };
        *given
            == IngressPort {
                published_port,
                ..asked.clone()
            }
    };
    asked.len() == given.len() && asked.iter().zip(given).all(fits)
}

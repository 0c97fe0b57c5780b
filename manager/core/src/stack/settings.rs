//! Settings of a service on which two sides have a say: a file or an older revision, and whoever wrote them since.

use shoal_proto::service::{IngressPort, ServiceSettings};

use crate::service::settings::differences;

/// The file's settings, with the number that somebody scaled to as long as the file's own number is what it was.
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

/// Names of the settings that somebody changed since the last deployment, and that the next one changes again.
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

/// The current settings without what a deployment changed in them: what it asked for becomes what was asked for before,
/// and what somebody else wrote since stays. And what counts as asked for then.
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

/// The current settings without the numbers that the cluster gave to ports which were asked for without one.
fn as_asked(current: &ServiceSettings, asked: &ServiceSettings) -> ServiceSettings {
    let mut current = current.clone();
    if is_answer(&asked.ingress_ports, &current.ingress_ports) {
        current.ingress_ports.clone_from(&asked.ingress_ports);
    }
    current
}

/// What `ours` says, but for what is there as in `base`: that becomes as in `theirs`.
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

/// Whether ports are those that were asked for, with numbers where none was named.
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

//! Key table entries for the `x-shoal` key of a service.
//!
//! Docker's tools accept `x-shoal` on a service, but not under `deploy` or on a port. Every setting of those
//! places therefore has an entry here too.

use super::KeySupport;
use super::KeySupport::Supported;

pub(super) const KEYS: &[(&str, KeySupport)] = &[
    (
        "services.*.x-shoal.data",
        KeySupport::DependsOnValue(
            "maps a path in the container to scratch for an anonymous volume, or to per-node or shared for a host path",
        ),
    ),
    ("services.*.x-shoal.docker_api", Supported),
    ("services.*.x-shoal.drain", Supported),
    ("services.*.x-shoal.error_rate", Supported),
    ("services.*.x-shoal.error_rate.max", Supported),
    ("services.*.x-shoal.error_rate.min_requests", Supported),
    ("services.*.x-shoal.lease", Supported),
    ("services.*.x-shoal.min_available", Supported),
    ("services.*.x-shoal.placement", Supported),
    ("services.*.x-shoal.placement.apart_from", Supported),
    ("services.*.x-shoal.placement.apart_from[].across", Supported),
    ("services.*.x-shoal.placement.apart_from[].required", Supported),
    ("services.*.x-shoal.placement.apart_from[].service", Supported),
    ("services.*.x-shoal.placement.constraint", Supported),
    ("services.*.x-shoal.placement.max_skew", Supported),
    ("services.*.x-shoal.placement.rebalance", Supported),
    ("services.*.x-shoal.ports", Supported),
    ("services.*.x-shoal.ports[].prefer", Supported),
    ("services.*.x-shoal.ports[].protocol", Supported),
    ("services.*.x-shoal.ports[].published", Supported),
    ("services.*.x-shoal.ports[].target", Supported),
    ("services.*.x-shoal.priority", Supported),
    ("services.*.x-shoal.rollback_config", Supported),
    ("services.*.x-shoal.rollback_config.progress_deadline", Supported),
    ("services.*.x-shoal.routes", Supported),
    ("services.*.x-shoal.routes[].allow", Supported),
    ("services.*.x-shoal.routes[].basic_auth", Supported),
    ("services.*.x-shoal.routes[].host", Supported),
    ("services.*.x-shoal.routes[].https", Supported),
    ("services.*.x-shoal.routes[].path", Supported),
    ("services.*.x-shoal.routes[].port", Supported),
    ("services.*.x-shoal.routes[].redirect_from", Supported),
    ("services.*.x-shoal.routes[].request_headers", Supported),
    ("services.*.x-shoal.routes[].response_headers", Supported),
    ("services.*.x-shoal.routes[].sticky", Supported),
    ("services.*.x-shoal.routes[].strip_prefix", Supported),
    ("services.*.x-shoal.routes[].timeout", Supported),
    ("services.*.x-shoal.schedule", Supported),
    ("services.*.x-shoal.schedule.cron", Supported),
    ("services.*.x-shoal.schedule.deadline", Supported),
    ("services.*.x-shoal.schedule.overlap", Supported),
    ("services.*.x-shoal.schedule.time_zone", Supported),
    ("services.*.x-shoal.schedule.timeout", Supported),
    ("services.*.x-shoal.secret_env", Supported),
    ("services.*.x-shoal.update_config", Supported),
    ("services.*.x-shoal.update_config.check", Supported),
    ("services.*.x-shoal.update_config.check.command", Supported),
    ("services.*.x-shoal.update_config.check.image", Supported),
    ("services.*.x-shoal.update_config.check.interval", Supported),
    ("services.*.x-shoal.update_config.check.timeout", Supported),
    ("services.*.x-shoal.update_config.keep_old", Supported),
    ("services.*.x-shoal.update_config.pause_after", Supported),
    ("services.*.x-shoal.update_config.preview_ports", Supported),
    (
        "services.*.x-shoal.update_config.preview_ports[].host_ip",
        Supported,
    ),
    (
        "services.*.x-shoal.update_config.preview_ports[].protocol",
        Supported,
    ),
    (
        "services.*.x-shoal.update_config.preview_ports[].published",
        Supported,
    ),
    (
        "services.*.x-shoal.update_config.preview_ports[].target",
        Supported,
    ),
    ("services.*.x-shoal.update_config.progress_deadline", Supported),
    ("services.*.x-shoal.update_config.promote_after", Supported),
    ("services.*.x-shoal.update_config.steps", Supported),
    ("services.*.x-shoal.update_config.steps[].pause", Supported),
    ("services.*.x-shoal.update_config.steps[].weight", Supported),
    ("services.*.x-shoal.update_config.strategy", Supported),
];

#[cfg(test)]
mod tests {
    use super::KEYS;

    #[test]
    fn every_nested_setting_can_stand_on_the_service() {
        let nested = super::super::all()
            .map(|(key, _)| key)
            .filter(|key| key.starts_with("services.") && key.contains(".x-shoal."));
        for key in nested.filter(|key| !key.starts_with("services.*.x-shoal.")) {
            let setting = key
                .replace("services.*.", "")
                .replace("deploy.", "")
                .replace("x-shoal.", "");
            let expected = format!("services.*.x-shoal.{setting}");
            assert!(
                KEYS.iter().any(|(key, _)| *key == expected),
                "{expected} is missing"
            );
        }
    }
}

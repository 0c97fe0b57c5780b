//! Warns about the secrets that a rollback restores. An earlier password may have been revoked, and a task with it can
//! pass its health check while every request fails.

use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::SecretUse;

use crate::api::DeployResult;

/// Returns the warnings for the dry run of a stack's rollback.
pub fn in_plan(planned: &DeployResult) -> Vec<String> {
    let changes = planned.changes.iter();
    let specs = changes.filter_map(|change| change.before.as_ref().zip(change.after.as_ref()));
    specs
        .flat_map(|(before, after)| restored(before, after))
        .collect()
}

/// Returns a warning for each secret, or earlier version of one, that a rollback from `before` to `after` brings back.
pub fn restored(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    let current = &before.template.container.secrets;
    let warning = |used: &SecretUse| {
        let name = &used.name;
        let same_secret = current.iter().find(|other| other.secret == used.secret);
        let same_place = current
            .iter()
            .find(|other| other.file.path == used.file.path && other.variable == used.variable);
        let secret = match (same_secret, same_place) {
            // Version IDs are ordered by time.
            (Some(other), _) if other.version <= used.version => return None,
            (Some(_), _) => format!("an earlier version of the secret {name}"),
            (None, Some(other)) => format!("the secret {name} in place of {}", other.name),
            (None, None) => format!("the secret {name} again"),
        };
        Some(format!(
            "the rollback gives {} {secret}: check that its value is still valid",
            after.name
        ))
    };
    let mut warnings = Vec::from_iter(after.template.container.secrets.iter().filter_map(warning));
    warnings.dedup();
    warnings
}

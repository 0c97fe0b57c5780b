//! Finds the services that use each version of a secret or config, for `ListSecrets` and `ListConfigs`. A
//! revision is one stored version of a service's task template. A service counts as a user through its
//! current revision, any older one that it can roll back to, and the password files of its routes.

use std::collections::BTreeMap;

use shoal_core::ops::content::ContentId;
use shoal_core::state::{ObjectKey, State};
use shoal_proto::object::content::Content;
use shoal_proto::object::service::Revision;
use shoal_proto::wire;

/// Returns one entry per version and service, newest version first.
pub(super) fn users<I: ContentId>(state: &State, content: &Content<I>) -> Vec<wire::ContentUser> {
    // Maps (version number, service name) to whether the service uses that version now.
    let mut in_use: BTreeMap<(u64, String), bool> = BTreeMap::new();
    for revision in state.revisions_using(&content.id.key()) {
        let service = service_name(state, revision);
        let is_used_now = is_active(state, revision);
        for version in content.id.versions_in(&revision.template.container) {
            let Some(version) = content.versions.iter().find(|entry| entry.id == version) else {
                continue;
            };
            *in_use.entry((version.number, service.clone())).or_default() |= is_used_now;
        }
    }
    if let (ObjectKey::Secret(_), Some(newest)) = (content.id.key(), content.versions.last()) {
        let protected = state
            .routes()
            .filter(|(_, route)| route.is_protected_by(&content.name));
        in_use.extend(protected.map(|(service, _)| ((newest.number, service.name.clone()), true)));
    }
    let user = |((version, service), now)| wire::ContentUser {
        content_id: content.id.to_string(),
        version,
        service,
        now,
    };
    let mut users: Vec<_> = in_use.into_iter().map(user).collect();
    users.sort_by_key(|user| std::cmp::Reverse(user.version));
    users
}

/// Returns whether the revision is its service's current one, or still has active tasks.
fn is_active(state: &State, revision: &Revision) -> bool {
    let service = state.service(revision.service);
    service.is_some_and(|service| service.removed_at.is_none() && service.revision == revision.id)
        || state
            .tasks_of_revision(revision.id)
            .any(|task| task.plan.desired.wants_to_run() && !task.status.state.is_terminal())
}

/// Returns the name of the revision's service. For a deleted service, the name comes from the stack's
/// history.
fn service_name(state: &State, revision: &Revision) -> String {
    if let Some(service) = state.service(revision.service) {
        return service.name.clone();
    }
    let stack = state
        .stack_retaining(revision.id)
        .and_then(|stack| state.stack(stack));
    let mut names = stack.iter().flat_map(|stack| stack.revisions.iter().rev());
    names
        .find_map(|entry| entry.names.get(&revision.service).cloned())
        .unwrap_or_else(|| revision.service.to_string())
}

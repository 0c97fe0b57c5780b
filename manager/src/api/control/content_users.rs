//! Who has to do with which version of a secret or config: services whose tasks see it, and those that could go back to it.

use std::collections::BTreeMap;

use shoal_core::content::ContentId;
use shoal_core::state::State;
use shoal_proto::content::Content;
use shoal_proto::service::Revision;
use shoal_proto::wire;

/// Services by version, the newest version first.
pub(super) fn users<I: ContentId>(state: &State, content: &Content<I>) -> Vec<wire::ContentUser> {
    let mut found: BTreeMap<(u64, String), bool> = BTreeMap::new();
    for revision in state.revisions_using(&content.id.key()) {
        let service = service_name(state, revision);
        let now = is_run(state, revision);
        for version in content.id.versions_in(&revision.template.container) {
            let Some(version) = content.versions.iter().find(|one| one.id == version) else {
                continue;
            };
            *found.entry((version.number, service.clone())).or_default() |= now;
        }
    }
    let user = |((version, service), now)| wire::ContentUser {
        content_id: content.id.to_string(),
        version,
        service,
        now,
    };
    let mut users: Vec<_> = found.into_iter().map(user).collect();
    users.sort_by_key(|user| std::cmp::Reverse(user.version));
    users
}

/// Whether the service wants this revision, or has tasks of it that go on.
fn is_run(state: &State, revision: &Revision) -> bool {
    let service = state.service(revision.service);
    service.is_some_and(|service| service.removed_at.is_none() && service.revision == revision.id)
        || state
            .tasks_of_revision(revision.id)
            .any(|task| task.plan.desired.wants_to_run() && !task.status.state.is_terminal())
}

/// A stack remembers the names of services that are gone.
fn service_name(state: &State, revision: &Revision) -> String {
    if let Some(service) = state.service(revision.service) {
        return service.name.clone();
    }
    let stack = state
        .stack_remembering(revision.id)
        .and_then(|stack| state.stack(stack));
    let mut names = stack.iter().flat_map(|stack| stack.revisions.iter().rev());
    names
        .find_map(|one| one.names.get(&revision.service).cloned())
        .unwrap_or_else(|| revision.service.to_string())
}

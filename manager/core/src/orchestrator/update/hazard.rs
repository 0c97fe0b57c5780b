//! Finds the reason not to roll back a failed update that has no failure action: the old version may no longer work.

use std::iter::successors;

use shoal_proto::object::service::{Revision, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::spec::container::SecretUse;

use super::RolloutProgress;
use crate::draft::Draft;
use crate::orchestrator::run_once;
use crate::scheduler::data::overlap;
use crate::state::predicates::{has_started, is_unfinished, kept_volume};

impl RolloutProgress<'_, '_> {
    /// Returns the reason why an operator must decide on the return to `target`.
    pub(super) fn rollback_hazard(&self, draft: &Draft<'_>, target: &Revision) -> Option<String> {
        let state = self.scope.state;
        let older = state.revision(target.id)?;
        if run_once::would_repeat(state, self.scope.service, &older.template) {
            return Some("the old version would run a second time".to_owned());
        }
        let changed_data = self.slots.values().find_map(|slot| {
            let mut ran = slot.all.iter().rev().filter(|task| may_have_run(draft, task));
            let task = last_writer(draft, ran.next()?);
            let last = state
                .revision(task.plan.revision)
                .filter(|last| last.digest != older.digest)?;
            let anonymous = kept_volume(state, self.scope.service, task);
            shared_data(&older.template, &last.template).or(anonymous.map(|mount| mount.destination.clone()))
        });
        let data = changed_data.map(|data| format!("the new version has run on {data}"));
        let secret = changed_secret(&older.template, &self.scope.desired.template);
        data.or(secret.map(|name| format!("secret {name} has changed")))
    }
}

/// Returns `latest`, or the last task before it that may have changed the data if `latest` is known not to have.
fn last_writer<'a>(draft: &Draft<'a>, latest: &'a Task) -> &'a Task {
    let state = draft.state;
    let mut history = successors(Some(latest), |task| {
        Some(state.task(task.plan.replaces()?.0)?.as_ref())
    });
    let writer = history.find(|task| may_have_run(draft, task) && !task.status.left_data_unchanged);
    writer.unwrap_or(latest)
}

/// Returns whether a task's process exists or has existed, or may without a report of it.
fn may_have_run(draft: &Draft<'_>, task: &Task) -> bool {
    let is_promoted =
        is_unfinished(task) && task.plan.node.is_some() && task.plan.desired != DesiredState::Ready;
    let progress = draft.seen.and_then(|seen| seen.progress(task.id));
    let is_preparing = progress.is_some_and(|progress| progress.state < TaskState::Starting);
    has_started(task) || (is_promoted && !is_preparing)
}

/// Returns a volume or a data directory that `new` can write to and that `old` mounts too.
fn shared_data(old: &TaskTemplate, new: &TaskTemplate) -> Option<String> {
    let old = &old.container.mounts;
    let mut writable = new.container.mounts.iter().filter(|mount| !mount.read_only);
    writable.find_map(|mount| match (mount.volume(), mount.data_path()) {
        (Some(name), _) => {
            (old.iter().any(|old| old.volume() == Some(name))).then(|| format!("volume {name}"))
        }
        (None, Some(path)) => {
            let mut paths = old.iter().filter_map(|old| old.data_path());
            (paths.any(|old| overlap(old, path))).then(|| path.display().to_string())
        }
        (None, None) => None,
    })
}

/// Returns the name of a secret that `new` has in another version, or that takes the place of one in `old`.
fn changed_secret<'t>(old: &TaskTemplate, new: &'t TaskTemplate) -> Option<&'t str> {
    let place = |used: &SecretUse| used.variable.clone().unwrap_or_else(|| used.file.path.clone());
    let changed = new.container.secrets.iter().find(|new| {
        let mut earlier = old.container.secrets.iter();
        earlier.any(|old| (old.name == new.name || place(old) == place(new)) && old.version != new.version)
    });
    changed.map(|used| used.name.as_str())
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::TaskTemplate;
    use shoal_proto::spec::container::{FileTarget, SecretUse};

    use super::changed_secret;
    use crate::fixture::Fixture;

    #[test]
    fn secret_has_changed_if_another_version_takes_its_name_or_its_place() {
        let mut fixture = Fixture::new();
        let [first, second] = [(); 2].map(|()| fixture.ids.version(fixture.now));
        let with_secret = |name: &str, path: &str, version| {
            let file = FileTarget {
                path: path.to_owned(),
                uid: String::new(),
                gid: String::new(),
                mode: 0o444,
            };
            let mut template = TaskTemplate::default();
            template.container.secrets.push(SecretUse {
                version: Some(version),
                ..SecretUse::as_file(name.to_owned(), file)
            });
            template
        };
        let old = with_secret("db", "password", first);
        assert_eq!(
            changed_secret(&old, &with_secret("db", "password", second)),
            Some("db")
        );
        assert_eq!(
            changed_secret(&old, &with_secret("db_2", "password", second)),
            Some("db_2")
        );
        assert_eq!(changed_secret(&old, &with_secret("db", "moved", first)), None);
        assert_eq!(changed_secret(&old, &with_secret("added", "token", second)), None);
    }
}

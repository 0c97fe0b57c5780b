//! Decides what a new task must do before it is ready, from what the service's earlier tasks did.
//!
//! The *targets* of a revision are the TCP container ports of its published ports, host ports and routes. The *model* of
//! a new task is the version that its update replaces, or else its own version. If that has never run, it is the good
//! version. A task awaits:
//!
//! | Tasks of the model | Awaited ports | For how long |
//! | --- | --- | --- |
//! | have not run, or their ports are unknown | the targets; without one, any port if another version listens | a minute, because a port may be unused |
//! | have run | the targets, except those that the model left unused; if none remain, any port if the model listened | until the progress deadline, or a few minutes if the model is its own version |
//!
//! A task also gets a *start grace* if no other version could serve in its place. Stopping it for a check that has never
//! passed would then restore nothing, and could interrupt a migration again and again.
//!
//! A task of a running update or rollback is on *trial* for the monitor period. Its agent then confirms that it still
//! serves, or reports whether it has changed its data before it failed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::RevisionId;
use shoal_proto::level;
use shoal_proto::object::listen::AwaitedPorts;
use shoal_proto::object::overlap::{Handover, TaskTraits};
use shoal_proto::object::release::CHECK_SLOT;
use shoal_proto::object::service::{Protocol, Revision, Service};
use shoal_proto::object::stack::StackFailureAction;
use shoal_proto::object::target::{Frontend, TargetPorts};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::{DEFAULT_PROGRESS_DEADLINE_MS, FailureAction};

use super::context::ServiceContext;
use super::probation::{self, was_never_good};
use crate::draft::Draft;
use crate::ports;
use crate::state::State;
use crate::state::predicates::{is_serving, is_unfinished, traits_of, update_order};

/// The conditions for the start of a revision's new tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct StartTerms {
    awaited_ports: Option<AwaitedPorts>,
    grace_ms: u64,
    declares_port: bool,
    trial_ms: u64,
}

/// Sets the awaited ports, the start grace and the trial of the tasks that this step has created.
pub fn set_start_terms(draft: &mut Draft<'_>) {
    let state = draft.state;
    if state.level() < level::FIFTH {
        return;
    }
    let mut by_revision = BTreeMap::new();
    for id in draft.created() {
        let Some(task) = draft.task_mut(id).filter(|task| task.plan.slot != CHECK_SLOT) else {
            continue;
        };
        let revision = task.plan.revision;
        let terms = by_revision
            .entry(revision)
            .or_insert_with(|| start_terms(state, revision).unwrap_or_default());
        task.plan.awaited_ports = terms.awaited_ports.clone().map(Box::new);
        task.plan.start_grace_ms = terms.grace_ms;
        task.plan.declares_port = terms.declares_port;
        task.plan.trial_ms = terms.trial_ms;
    }
}

fn start_terms(state: &State, revision: RevisionId) -> Option<StartTerms> {
    let revision = state.revision(revision)?;
    let service = state.service(revision.service);
    let scope = ServiceContext::new(state, service.filter(|it| !it.settings.mode.is_job())?)?;
    let is_desired = scope.has_desired_template(revision.id);
    let stored = |id: Option<RevisionId>| state.revision(id.filter(|_| is_desired)?).map(Arc::as_ref);
    let replaced = stored(scope.revision_before_update());
    let outgoing = replaced.or_else(|| stored(scope.running_rollout().map(|rollback| rollback.from)));
    let grace_ms = match scope.policy().progress_deadline_ms {
        _ if outgoing.is_some_and(|old| can_serve_instead(&scope, old, revision)) => 0,
        0 => DEFAULT_PROGRESS_DEADLINE_MS,
        deadline_ms => deadline_ms,
    };
    let is_on_trial = is_desired && scope.running_rollout().is_some() && scope.service.release.is_none();
    Some(StartTerms {
        trial_ms: if is_on_trial { scope.policy().monitor_ms } else { 0 },
        awaited_ports: awaited_ports(&scope, revision, replaced),
        grace_ms,
        declares_port: scope.service.settings.declares_port,
    })
}

/// Returns the ports that a new task of `revision` awaits. `replaced` is the version before its update, if it is in one.
fn awaited_ports(
    scope: &ServiceContext<'_>,
    revision: &Revision,
    replaced: Option<&Revision>,
) -> Option<AwaitedPorts> {
    let mut ports = targets(scope, revision);
    let with_ports = |model| Some((model, listening(scope, model)?));
    let of_replaced = replaced.and_then(with_ports);
    let of_good = || {
        let good = scope.state.revision(scope.service.good_revision?)?;
        let (good, used) = with_ports(good.as_ref())?;
        // A version that worked earlier may have needed fewer ports, so only the targets that the good one uses count for it.
        (was_never_good(scope.state, scope.service, revision)
            || (!ports.is_empty() && ports.is_subset(&used)))
        .then_some((good, used))
    };
    let known = of_replaced.or_else(|| with_ports(revision)).or_else(of_good);
    let Some((model, used)) = known else {
        // The target of a rollback may have no stored task. It probably listens if the running or the good version does.
        let mut others = scope.state.tasks_of_service(scope.service.id);
        let is_server = others
            .any(|task| is_unfinished(task) && task.status.listening.iter().flatten().next().is_some())
            || scope.service.good_ports.iter().flatten().next().is_some();
        return (!ports.is_empty() || is_server).then(|| AwaitedPorts {
            ports: ports.into_iter().collect(),
            ..AwaitedPorts::default()
        });
    };
    let is_required = model.id != revision.id;
    // The same program does not open a port merely because that is now published.
    let is_same_program = model.template.container == revision.template.container;
    let earlier_targets = targets(scope, model);
    ports.retain(|port| used.contains(port) || !(is_same_program || earlier_targets.contains(port)));
    (!ports.is_empty() || !used.is_empty()).then(|| AwaitedPorts {
        ports: ports.into_iter().collect(),
        is_required,
        are_used: true,
    })
}

/// Stores in `service` what later tasks need to know when the desired revision becomes good: its ports, because its tasks may
/// be deleted, and the templates that never worked.
pub(super) fn record_good_revision(scope: &ServiceContext<'_>, service: &mut Service) {
    if scope.state.level() < level::FIFTH {
        return;
    }
    service.good_ports = listening(scope, scope.desired).map(Vec::from_iter);
    let skipped = (scope.state.revisions_of(service.id)).filter(|stored| {
        stored.digest != scope.desired.digest && was_never_good(scope.state, scope.service, stored)
    });
    service.skipped_templates = Vec::from_iter(BTreeSet::from_iter(skipped.map(|stored| stored.digest)));
}

/// Returns the targets of the desired version if its running tasks listen on none of them.
pub(crate) fn unused_targets(scope: &ServiceContext<'_>) -> BTreeSet<u16> {
    let mut ports = targets(scope, scope.desired);
    let is_running = tasks_that_ran(scope, scope.desired)
        .into_iter()
        .any(is_unfinished);
    if !is_running || !listening(scope, scope.desired).is_some_and(|used| used.is_disjoint(&ports)) {
        ports.clear();
    }
    ports
}

fn targets(scope: &ServiceContext<'_>, revision: &Revision) -> BTreeSet<u16> {
    let (earlier, current) = (ports::earlier(scope.state, scope.service), TargetPorts::default());
    let own = ports::position(&earlier, revision.id).map_or(&current, |index| &earlier[index].targets);
    let settings = &scope.service.settings;
    let (published, routes) = (own.served(&settings.ingress_ports), own.served(&settings.routes));
    let host_ports = revision.template.host_ports.iter();
    (published.iter().map(Frontend::target))
        .chain(routes.iter().map(Frontend::target))
        .chain(host_ports.map(|port| (port.protocol, port.container_port)))
        .filter_map(|(protocol, port)| (protocol == Protocol::Tcp).then_some(port))
        .collect()
}

/// Returns the stored tasks that have run with the template of `revision`.
fn tasks_that_ran<'a>(scope: &ServiceContext<'a>, revision: &Revision) -> Vec<&'a Task> {
    let revisions = scope.state.revisions_of(scope.service.id);
    let same = revisions.filter(|other| other.digest == revision.digest);
    let same: BTreeSet<RevisionId> = same.map(|other| other.id).collect();
    let tasks = scope.state.tasks_of_service(scope.service.id).map(Arc::as_ref);
    tasks
        .filter(|task: &&Task| same.contains(&task.plan.revision) && task.status.running_since.is_some())
        .collect()
}

/// Returns the ports on which tasks of a version have listened, or `None` if that is unknown. Tasks that still run
/// take precedence, so that a restart makes the cluster forget a port that a debugger opened.
fn listening(scope: &ServiceContext<'_>, revision: &Revision) -> Option<BTreeSet<u16>> {
    let mut tasks = tasks_that_ran(scope, revision);
    tasks.retain(|task| task.status.listening.is_some());
    if tasks.iter().any(|task| is_unfinished(task)) {
        tasks.retain(|task| is_unfinished(task));
    }
    if tasks.is_empty() {
        let recorded = scope.service.good_ports.as_ref()?;
        return probation::is_good(scope.state, scope.service, revision.id)
            .then(|| recorded.iter().copied().collect());
    }
    let ports = tasks.iter().flat_map(|task| &task.status.listening).flatten();
    Some(ports.copied().collect())
}

/// Returns whether the version `old` still serves when a task of `new` fails, or may return by a rollback.
fn can_serve_instead(scope: &ServiceContext<'_>, old: &Revision, new: &Revision) -> bool {
    let tasks = tasks_that_ran(scope, old);
    let handover = Handover {
        order: update_order(scope.service),
        old: &old.template,
        new: &new.template,
        traits: TaskTraits {
            has_image_volume: (tasks.iter())
                .any(|task| traits_of(scope.state, scope.service, task).has_image_volume),
            is_worker: false,
        },
    };
    let serving = tasks.iter().filter(|task| is_serving(scope.state, task)).count();
    let is_beside = scope.service.release.is_some() || handover.update_obstacle().is_none();
    // A version may no longer work on data that its successor has begun to migrate.
    let may_return = scope.service.good_revision == Some(old.id)
        && (handover.data().is_none() || asks_for_rollback(scope));
    old.digest != new.digest && (may_return || serving > usize::from(!is_beside))
}

fn asks_for_rollback(scope: &ServiceContext<'_>) -> bool {
    let stack = scope.service.stack.and_then(|id| scope.state.stack(id));
    let deploy = stack.and_then(|stack| stack.revisions.last());
    scope.policy().failure_action == FailureAction::Rollback
        || deploy.is_some_and(|deploy| deploy.on_failure == StackFailureAction::Rollback)
}

#[cfg(test)]
mod tests;

//! Stack rollback and restart, each as one transaction. A rollback restores an earlier revision under a new
//! number. A restart replaces tasks without changing their spec.
//!
//! A stack *revision* records one deployment: for each service, its task template and its *settings* (the
//! rest of its spec, such as the replica count). The recorded settings are the *baseline* with which the next
//! deployment compares the stack file. This module only plans: `StackPlanner` collects the changes, and
//! applies them to its `scratch` copy of the state so that later services see them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{ServiceId, VersionId};
use shoal_proto::object::content::ContentVersion;
use shoal_proto::object::network::ingress_network;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{NetworkTarget, Service, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::object::stack::{DeployState, Stack, StackFailureAction, StackRevision};
use shoal_proto::spec::route::Route;
use shoal_proto::suggest::suggest_names;

use super::deploy::sort_by_dependencies;
use super::planner::{StackCaller, StackPlan, StackPlanner, plan_services};
use super::settings::{follow_ports, revert};
use super::{detail, history, progress};
use crate::ids::IdSource;
use crate::ops::service::revise::{self, RollbackScope};
use crate::ops::service::{ServiceEffect, depends, release};
use crate::ops::{ChangeKind, ErrorKind, PlanContext, PlanError};
use crate::orchestrator::run_once;
use crate::ports::PortRollback;
use crate::settings::restrictions::{self, Rerouting};
use crate::settings::was_rolled_back;
use crate::state::{State, fold_name};

/// The trigger of a stack rollback. Jobs are left unchanged unless it asks for them, so that earlier work such as a
/// migration is not repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RollbackCause {
    /// An operator requested the rollback.
    Requested(RollbackScope),
    /// An operator requested the rollback, and a run of each job's earlier version.
    RequestedWithJobs(RollbackScope),
    /// The newest deployment failed. Its changes are reverted, including settings.
    Failure,
}

impl RollbackCause {
    /// Returns whether all settings come from the target revision.
    fn restores_settings(self) -> bool {
        let scope = RollbackScope::TemplateAndSettings;
        self == Self::Requested(scope) || self == Self::RequestedWithJobs(scope)
    }
}

/// A request to roll back a stack.
#[derive(Debug, Clone, Copy)]
pub struct StackRollbackRequest<'a> {
    /// The stack to roll back.
    pub stack: &'a Stack,
    /// The target revision. Zero selects the newest earlier revision that converged.
    pub to: u64,
    /// The trigger, which determines how settings and jobs are treated.
    pub cause: RollbackCause,
    pub caller: StackCaller<'a>,
}

/// Plans a rollback. Restores each service's template from the target revision, recreates services that were
/// removed since, and removes services that were added since.
///
/// Each template returns with its ports. Other settings are restored only on request, or if a failed deployment changed them.
/// Routes keep their restrictions.
///
/// Fails if the revision does not exist, an object that it needs was deleted, or the stack already matches
/// it.
pub fn rollback(
    plan: &mut PlanContext<'_>,
    request: &StackRollbackRequest<'_>,
) -> Result<StackPlan, PlanError> {
    let stack = request.stack;
    let target = history::rollback_target(stack, request.to)?;
    let mut restorer = StackRestorer {
        stack,
        target,
        cause: request.cause,
        settings: BTreeMap::new(),
        ports: port_rollbacks(plan.state, target, request.cause),
        restricted: BTreeMap::new(),
        skipped_jobs: skipped_jobs(plan.state, target, request.cause),
    };
    // The restrictions depend on the final routes of all services, so they need a second plan.
    let mut planner = restorer.restore_services(plan, request.caller)?;
    let mut notes = restorer.keep_restrictions(plan.state, &planner.scratch);
    if !notes.is_empty() {
        planner = restorer.restore_services(plan, request.caller)?;
    }
    add_port_notes(&mut notes, plan.state, &planner.scratch, target);
    // Reject a rollback that changes nothing. Revision number 0 selects the newest.
    let (services, names) = planner.services();
    let newest = history::find(stack, 0)?;
    let skipped_jobs = Vec::from_iter(restorer.skipped_jobs.iter().map(String::as_str)).join(", ");
    if planner.transaction.is_empty() && newest.services == services && newest.settings == restorer.settings {
        if !skipped_jobs.is_empty() {
            return Err(ErrorKind::FailedPrecondition.error(format!(
                "stack {} differs from revision {} only in its jobs: add `--run-jobs` to run the earlier version of \
                 {skipped_jobs}",
                stack.name, target.number
            )));
        }
        return Err(ErrorKind::FailedPrecondition.error(format!(
            "stack {0} already matches revision {1}: choose another with `--to`; see `shoal stack history \
             {0}`",
            stack.name, target.number
        )));
    }

    // Record the rollback as a new stack revision, and close the outcome of the previous one.
    let number = history::next_number(stack);
    let revision = StackRevision {
        number,
        created_at: plan.now,
        deployed_by: request.caller.writer.to_owned(),
        services,
        settings: restorer.settings,
        names,
        restores: Some(target.number),
        // A failed rollback must not trigger another rollback.
        on_failure: StackFailureAction::Pause,
        outcome: Some(history::initial_outcome(plan.now)),
        commit: target.commit.clone(),
    };
    let mut updated_stack = Stack::clone(stack);
    progress::finalize_newest(&mut updated_stack, plan.state, plan.now);
    let last = updated_stack.revisions.last_mut();
    let previous = last.and_then(|last| last.outcome.as_mut());
    if let Some(previous) = previous.filter(|previous| previous.state == DeployState::RollingBack) {
        previous.state = DeployState::RolledBack;
        previous.since = plan.now;
        // No client receives the warnings of an automatic rollback.
        if let Some((_, reason)) = &mut previous.failure {
            notes.iter().for_each(|note| add_note(reason, note));
        }
    }
    planner.warnings.extend(notes);
    if !skipped_jobs.is_empty() {
        planner.warnings.extend(held_job_warnings(plan.state, target));
        planner.warnings.push(format!(
            "the rollback does not run {skipped_jobs} again: `shoal stack rollback --run-jobs --to {} {}` runs the \
             earlier version",
            target.number, stack.name
        ));
    }
    history::add(&mut planner.transaction, plan.state, updated_stack, revision);
    Ok(planner.finish(number))
}

/// Adds a note for each port of `target` that stays closed or limited in the planned state `after`.
fn add_port_notes(notes: &mut Vec<String>, before: &State, after: &State, target: &StackRevision) {
    let found = target.services.keys().filter_map(|id| {
        let earlier = detail::service(before, target, *id)?;
        let (live, planned) = (before.service(*id)?, after.service(*id)?);
        Some(restrictions::port_notes(
            before,
            live,
            planned,
            &earlier.settings,
            &earlier.template,
        ))
    });
    for note in found.flatten() {
        if !notes.contains(&note) {
            notes.push(note);
        }
    }
}

/// Returns the case-folded names of the jobs, and of the services that run once, that a return to `target` would run
/// although the operator did not ask for it.
fn skipped_jobs(state: &State, target: &StackRevision, cause: RollbackCause) -> BTreeSet<String> {
    if matches!(cause, RollbackCause::RequestedWithJobs(_)) {
        return BTreeSet::new();
    }
    let specs = target
        .services
        .keys()
        .filter_map(|id| detail::service(state, target, *id));
    let specs: Vec<ServiceSpec> = specs.collect();
    let would_run = |spec: &&ServiceSpec| {
        let dependencies = specs.iter().flat_map(|other| &other.settings.depends_on);
        let is_declared = run_once::is_declared(&spec.name, &spec.settings, dependencies);
        let Some(live) = state.service_named(&spec.name) else {
            return is_declared;
        };
        (is_declared || run_once::would_repeat(state, live, &spec.template))
            && state.spec_of(live).is_some_and(|current| {
                let (old, new) = (&spec.settings, &current.settings);
                // These settings start a job again, and so does a dependency that restarts.
                let is_reset =
                    old.mode != new.mode || old.restart != new.restart || old.schedule != new.schedule;
                release::restarted_like(&spec.template, &current.template) != current.template
                    || (is_reset && (cause.restores_settings() || cause == RollbackCause::Failure))
                    || new.depends_on.iter().any(|dependency| dependency.restart)
            })
    };
    specs
        .iter()
        .filter(would_run)
        .map(|spec| fold_name(&spec.name))
        .collect()
}

/// Returns a warning for each job whose undone version still waits for a dependency, and so will not start.
fn held_job_warnings(state: &State, target: &StackRevision) -> Vec<String> {
    let services = target.services.keys().filter_map(|id| state.service(*id));
    let held = services.filter(|service| {
        run_once::is_pending(state, service) && run_once::differs_from(state, service, target)
    });
    held.map(|job| {
        format!(
            "the new version of {} has not started, and does not until the next deploy",
            job.name
        )
    })
    .collect()
}

/// Appends `note` to a failure's reason, unless the service's own rollback has already done so.
fn add_note(reason: &mut Reason, note: &str) {
    match reason {
        _ if reason.to_string().contains(note) => {}
        Reason::TooManyFailures { last: text, .. } | Reason::ReleaseFailed(text) => {
            text.extend(["; ", note]);
        }
        _ => *reason = Reason::Other(format!("{reason}; {note}")),
    }
}

/// Returns the ports to which each existing service returns, unless the request takes all settings from `target`.
fn port_rollbacks(
    state: &State,
    target: &StackRevision,
    cause: RollbackCause,
) -> BTreeMap<ServiceId, PortRollback> {
    if cause.restores_settings() {
        return BTreeMap::new();
    }
    let rollbacks = target.services.iter().filter_map(|(id, revision)| {
        let live = state.service_named(&detail::service_name(state, target, *id))?;
        let declared = target.settings.get(id).unwrap_or(&live.settings);
        Some((
            live.id,
            PortRollback::in_stack(state, live, state.revision(*revision)?, declared),
        ))
    });
    let mut rollbacks: BTreeMap<_, _> = rollbacks.collect();
    PortRollback::share_vacated(rollbacks.values_mut());
    rollbacks
}

/// The working state of a rollback that is being planned.
struct StackRestorer<'s> {
    stack: &'s Stack,
    target: &'s StackRevision,
    cause: RollbackCause,
    /// The baseline settings to record in the new revision. They remain those of the newest stack file unless
    /// the rollback restores settings too. Otherwise, the next deployment would compare the file's replica
    /// count with the wrong baseline.
    settings: BTreeMap<ServiceId, ServiceSettings>,
    ports: BTreeMap<ServiceId, PortRollback>,
    /// Settings with the final routes and ports of the services that keep a restriction, by case-folded name.
    restricted: BTreeMap<String, ServiceSettings>,
    /// The case-folded names of the jobs that the rollback would run, and therefore leaves as they are.
    skipped_jobs: BTreeSet<String>,
}

impl StackRestorer<'_> {
    /// Plans the rollback of all services.
    fn restore_services<'a, 'p: 'a>(
        &mut self,
        plan: &mut PlanContext<'p>,
        caller: StackCaller<'a>,
    ) -> Result<StackPlanner<'a>, PlanError> {
        let target = self.target;
        self.settings.clear();
        // List the target revision's services in dependency order.
        let mut target_services: Vec<(String, ServiceId)> = target
            .services
            .keys()
            .map(|id| (detail::service_name(plan.state, target, *id), *id))
            .collect();
        target_services.sort();
        let target_specs = target_services
            .iter()
            .filter_map(|(_, id)| detail::service(plan.state, target, *id));
        let target_specs: Vec<ServiceSpec> = target_specs.collect();
        let ordered = sort_by_dependencies(&target_specs)?;
        target_services.sort_by_key(|(name, _)| ordered.iter().position(|spec| spec.name == *name));
        // Remove services first, to free their ports.
        let mut planner = StackPlanner::new(plan, caller, self.stack.id);
        let kept_names: BTreeSet<String> = target_services.iter().map(|(name, _)| fold_name(name)).collect();
        planner.remove_services_except(plan.ids, &kept_names)?;
        plan_services(&mut planner, &target_services, |planner, (name, id)| {
            self.restore_service(planner, plan, name, *id)
        })?;
        Ok(planner)
    }

    /// Records the frontends of the services whose planned ones, in `after`, would open a location. Returns a note for
    /// each such route or port. A hostname belongs to one stack, so no other service matters.
    fn keep_restrictions(&mut self, before: &State, after: &State) -> Vec<String> {
        let mut services = BTreeMap::<String, Rerouting>::new();
        let is_routed = |route: &Route| before.routes().any(|(_, other)| other.key() == route.key());
        for service in before.live_services(self.stack.id) {
            let routes = &mut services.entry(fold_name(&service.name)).or_default().before;
            routes.clone_from(&service.settings.routes);
            // The service's own rollback may have dropped a route that the deployment took from another service.
            let declared = self
                .stack
                .revisions
                .last()
                .and_then(|newest| newest.settings.get(&service.id));
            if let Some(declared) = declared.filter(|_| was_rolled_back(&service, "routes")) {
                let dropped = declared
                    .routes
                    .iter()
                    .filter(|route| route.is_restricted() && !is_routed(route));
                routes.extend(dropped.cloned());
            }
        }
        for service in after.live_services(self.stack.id) {
            let routes = &mut services.entry(fold_name(&service.name)).or_default().after;
            routes.clone_from(&service.settings.routes);
        }
        let mut kept = Vec::from_iter(services.values().cloned());
        let mut notes = restrictions::keep(&mut kept, &[]);
        let taken: Vec<&Route> = kept.iter().flat_map(|kept| &kept.after).collect();
        for (name, kept) in services.into_keys().zip(&kept) {
            let Some(planned) = after.service_named(&name) else {
                continue;
            };
            let mut settings = ServiceSettings {
                routes: kept.after.clone(),
                ..planned.settings.clone()
            };
            if let Some(live) = before.service(planned.id) {
                notes.extend(restrictions::keep_closed(&live.settings, &mut settings, &taken));
            }
            if settings != planned.settings {
                self.restricted.insert(name, settings);
            }
        }
        notes
    }

    /// Returns a service's spec in the target revision. Fails if it is gone, or uses an object that `planned` lacks.
    fn stored_spec(
        &self,
        state: &State,
        planned: &State,
        name: &str,
        id: ServiceId,
    ) -> Result<ServiceSpec, PlanError> {
        let spec = detail::service(state, self.target, id).ok_or_else(|| {
            self.cannot_roll_back(&format!(
                "the spec of service {name} at that revision is no longer stored"
            ))
        })?;
        match find_missing(planned, &spec.template) {
            Some(missing) => {
                Err(self.cannot_roll_back(&format!("service {name} used {missing}, which no longer exists")))
            }
            None => Ok(spec),
        }
    }

    /// Plans the rollback of one service, or recreates it if it was removed, and records its baseline
    /// settings.
    fn restore_service(
        &mut self,
        planner: &mut StackPlanner<'_>,
        plan: &mut PlanContext<'_>,
        name: &str,
        id: ServiceId,
    ) -> Result<(), PlanError> {
        let mut target_spec = self.stored_spec(plan.state, &planner.scratch, name, id)?;
        let restricted = self.restricted.get(&fold_name(name)).cloned();
        if let Some(restricted) = &restricted {
            target_spec.settings.routes.clone_from(&restricted.routes);
        }
        // A job that was removed since stays away, so nothing can wait for it.
        let is_skipped = |name: &str| self.skipped_jobs.contains(&fold_name(name));
        let is_absent = |name: &str| is_skipped(name) && plan.state.service_named(name).is_none();
        if is_absent(name) {
            return Ok(());
        }
        let skip_job = is_skipped(name);
        target_spec
            .settings
            .depends_on
            .retain(|dependency| !is_absent(&dependency.service));
        let settings = target_spec.settings.clone();
        let mut template = target_spec.template.clone();
        let Some(live) = planner.scratch.service_named(name).cloned() else {
            planner.revise(plan.ids, (name, ChangeKind::Created), |request| {
                revise::create(request, target_spec.clone(), Some(self.stack.id))
            })?;
            if let Some(created) = planner.scratch.service_named(name) {
                self.settings.insert(created.id, settings);
            }
            return Ok(());
        };
        planner.check_owner("service", name, live.stack)?;
        let newest = self.stack.revisions.last();
        let declared = newest.and_then(|newest| newest.settings.get(&live.id));
        // `declared` holds the settings of the newest deployment. `new_settings` is `None` if the service
        // keeps its current ones.
        let (new_settings, baseline) = match (self.cause, declared) {
            (cause, _) if cause.restores_settings() && !skip_job => (Some(settings.clone()), settings),
            (RollbackCause::Failure, Some(declared)) if !skip_job => {
                let (new_settings, baseline) = revert(&live.settings, declared, &settings);
                (Some(new_settings), baseline)
            }
            _ => (None, declared.cloned().unwrap_or(settings)),
        };
        self.settings.insert(live.id, baseline);
        if skip_job {
            return Ok(());
        }
        template.force_update = planner.force_update(&live, new_settings.as_ref().unwrap_or(&live.settings));
        let (ports, keeps_settings) = (
            self.ports
                .get(&live.id)
                .cloned()
                .unwrap_or_default()
                .ending_with(restricted),
            new_settings.is_none(),
        );
        let origin = self.target.services.get(&id).map_or(live.revision, |id| *id);
        let effect = planner.revise(plan.ids, (name, ChangeKind::Updated), |request| {
            revise::restore(request, live.id, (origin, template), new_settings, &ports)
        })?;
        if let Some(restored) = planner.scratch.service(live.id).filter(|_| keeps_settings) {
            planner.warnings.extend(ports.warnings(plan.state, restored));
            self.settings
                .entry(live.id)
                .and_modify(|baseline| follow_ports(baseline, &live.settings, &restored.settings));
        }
        if effect == ServiceEffect::Rollout
            && let Some(change) = planner.changes.last_mut()
        {
            change.kind = ChangeKind::RolledBack;
        }
        Ok(())
    }

    fn cannot_roll_back(&self, reason: &str) -> PlanError {
        ErrorKind::FailedPrecondition.error(format!(
            "cannot roll back stack {} to revision {}: {reason}",
            self.stack.name, self.target.number
        ))
    }
}

/// Describes the first network, secret version or config version that the template needs and that no longer
/// exists.
fn find_missing(state: &State, template: &TaskTemplate) -> Option<String> {
    let lacks = |versions: Option<&[ContentVersion]>, id: Option<VersionId>| {
        versions.is_none_or(|versions| id.is_some_and(|id| versions.iter().all(|stored| stored.id != id)))
    };
    for used in &template.networks {
        // The ingress network is checked later, when the service is created.
        if let NetworkTarget::Cluster(id) = &used.network
            && *id != ingress_network()
            && state.network(*id).is_none()
        {
            return Some(format!("a network with id {id}"));
        }
    }
    for used in &template.container.secrets {
        let stored = used.secret.and_then(|id| state.secret(id));
        if lacks(stored.map(|secret| secret.versions.as_slice()), used.version) {
            return Some(format!("a version of secret {}", used.name));
        }
    }
    for used in &template.container.configs {
        let stored = used.config.and_then(|id| state.config(id));
        if lacks(stored.map(|config| config.versions.as_slice()), used.version) {
            return Some(format!("a version of config {}", used.name));
        }
    }
    None
}

/// Plans a restart that replaces the tasks of the named services, or of all services if `services` is empty.
/// Names may omit the stack prefix.
///
/// Fails if a name matches no service of the stack.
pub fn restart(
    plan: &mut PlanContext<'_>,
    (stack, services): (&Stack, &[String]),
    caller: StackCaller<'_>,
) -> Result<StackPlan, PlanError> {
    let live = plan.state.live_services(stack.id);
    let selected = select_services(&stack.name, &live, services)?;
    let mut planner = StackPlanner::new(plan, caller, stack.id);
    let nodes: Vec<depends::DependencyNode<'_>> = live
        .iter()
        .map(|service| (service.name.as_str(), service.settings.depends_on.as_slice()))
        .collect();
    let order =
        depends::topological_order(&nodes).map_err(|error| ErrorKind::Internal.error(error.to_string()))?;
    // Restart in dependency order. A dependent service restarts too if its `depends_on` entry requests that.
    for service in order.into_iter().map(|index| &live[index]) {
        if selected.contains(&service.id) || planner.must_restart(&service.settings) {
            restart_one(&mut planner, plan.ids, &service.name, service.id)?;
        }
    }
    let newest = history::find(stack, 0)?.number;
    Ok(planner.finish(newest))
}

/// Resolves full or else short service names to ids. An empty list selects all services.
pub(super) fn select_services(
    stack: &str,
    live: &[Arc<Service>],
    services: &[String],
) -> Result<Vec<ServiceId>, PlanError> {
    if services.is_empty() {
        return Ok(live.iter().map(|service| service.id).collect());
    }
    let find = |name: &String| {
        let spellings = [fold_name(name), fold_name(&format!("{stack}_{name}"))];
        let named = |spelling| live.iter().find(|service| fold_name(&service.name) == spelling);
        let found = spellings.into_iter().find_map(named);
        found.map(|service| service.id).ok_or_else(|| {
            let names: Vec<&str> = live.iter().map(|service| service.name.as_str()).collect();
            let (suggestion, names) = (suggest_names(name, &names), names.join(", "));
            ErrorKind::NotFound.error(format!(
                "stack {stack} has no service {name:?}; available services: {names}{suggestion}"
            ))
        })
    };
    services.iter().map(find).collect()
}

/// Plans the restart of one service by incrementing `force_update`, which creates a new revision.
fn restart_one(
    planner: &mut StackPlanner<'_>,
    ids: &mut IdSource,
    name: &str,
    id: ServiceId,
) -> Result<(), PlanError> {
    let no_revision = || ErrorKind::Internal.error(format!("service {name} has no revision"));
    let service = planner.scratch.service(id).ok_or_else(no_revision)?;
    let mut spec = planner.scratch.spec_of(service).ok_or_else(no_revision)?;
    spec.template.force_update += 1;
    planner.revise(ids, (name, ChangeKind::Restarted), |request| {
        release::check_restart(request.state, id, &spec.template)?;
        revise::update(request, id, spec)
    })?;
    Ok(())
}

#[cfg(test)]
mod tests;

//! Plans the creation, update, rollback, scaling and removal of a service.
//!
//! Each function returns the changes to propose. None of them writes to the state or changes a task.
//!
//! A service's *settings*, such as its replica count, change in place. Its *template* defines the tasks: a
//! new template is stored as a numbered *revision* and starts a *rollout*. A revision becomes the *good* one
//! once all replicas have run it for the monitor period. A *release* is a canary or blue-green rollout, which
//! keeps the old set of replicas running next to the new one.

use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::id::{RevisionId, ServiceId, StackId};
use shoal_proto::object::Meta;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Revision, Service, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};
use shoal_proto::time::Timestamp;

use super::depends;
pub use super::error::ReviseError;
use super::job;
use super::resolve::{guard_references, resolve};
use super::retry::retry_failing_slots;
use super::rollout_action::resumed_without_failures;
use super::{ServiceEffect, ServicePlan, image_label, privilege, release, separation, socket_limit};
use crate::allocator::address::update_ingress_attachment;
use crate::allocator::port::PortError;
use crate::allocator::{address, port};
use crate::ids::IdSource;
use crate::images;
use crate::old_data::keep_unset_order;
use crate::orchestrator::depends::has_run;
use crate::orchestrator::probation::was_never_good;
use crate::orchestrator::release::switch::end_for_rollback;
use crate::orchestrator::update::new_rollout;
use crate::ports::{self, PortRollback};
use crate::settings::{self, restrictions};
use crate::state::{State, Transaction, template_digest};
use shoal_proto::spec::validate::data;
use shoal_proto::spec::validate::{validate, validate_change};

/// The context of a request to change a service.
#[derive(Debug)]
pub struct ReviseRequest<'a> {
    /// The state to plan against.
    pub state: &'a State,
    /// Source of ids for new objects.
    pub ids: &'a mut IdSource,
    /// Cluster time.
    pub now: Timestamp,
    /// The operator's name, recorded with each setting that the request changes.
    pub writer: &'a str,
}

/// The parts of a service that a rollback restores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RollbackScope {
    /// The template, and the container ports on which it is reached.
    Template,
    /// The template, and the settings from before the last update.
    TemplateAndSettings,
}

/// Plans the creation of a service.
///
/// Fails if the spec is invalid or not allowed, or if its name or a published port is in use.
pub fn create(
    request: &mut ReviseRequest<'_>,
    mut spec: ServiceSpec,
    stack: Option<StackId>,
) -> Result<ServicePlan, ReviseError> {
    validate(&spec)?;
    if request.state.service_named(&spec.name).is_some() {
        return Err(ReviseError::NameInUse(spec.name));
    }
    privilege::validate(request.state, &spec.name, &spec.template)?;
    depends::validate(request.state, None, &spec)?;
    if stack.is_none() {
        separation::check_names(request.state, None, &spec)?;
    }
    resolve(request.state, &mut spec.template, &spec.settings)?;
    socket_limit::apply(request.state, None, &mut spec.template);
    // Allocate the ports, and build the first revision and the service.
    let id = request.ids.service(request.now);
    let mut settings = spec.settings;
    settings.ingress_ports = port::allocate(request.state, id, &settings.ingress_ports, &[])?;
    port::validate_host_mode(request.state, id, &settings.ingress_ports, &spec.template)?;
    let revision = new_revision(request, id, 1, spec.template);
    let names = settings::names(&settings);
    let waits_for = settings.depends_on.clone();
    let mut service = Service {
        id,
        meta: Meta::default(),
        name: spec.name,
        stack,
        settings,
        setting_writers: names
            .map(|name| (name.to_owned(), request.writer.to_owned()))
            .collect(),
        settings_changed_at: BTreeMap::new(),
        revision: revision.id,
        previous_revision: None,
        good_revision: None,
        last_revision_number: 1,
        previous_settings: None,
        rollout: None,
        removed_at: None,
        stopped_replicas: None,
        addresses: Vec::new(),
        job: None,
        waits_for,
        live_set: 0,
        docker_write: None,
        release: None,
        rollback_settings: None,
        retried_at: None,
        earlier_ports: Vec::new(),
        earlier_images: Vec::new(),
        fallback_set: None,
        good_ports: None,
        skipped_templates: Vec::new(),
        runs: None,
        registry_credentials: Vec::new(),
    };
    separation::check_partners(request.state, None, &service, &revision.template)?;
    job::reset_status(&mut service, None, request.now);
    service.addresses = address::virtual_ips(request.state, &service, &revision.template, request.now)?;
    let mut transaction = Transaction::new();
    guard_references(&mut transaction, &revision.template);
    transaction.put(revision).put(service.clone());
    Ok(ServicePlan {
        service,
        transaction,
        effect: ServiceEffect::Rollout,
    })
}

/// Plans an update to `spec`. Settings change in place, and a changed template starts a rollout.
///
/// Fails if the spec is invalid or not allowed, changes the mode, or publishes a port that is in use.
pub fn update(
    request: &mut ReviseRequest<'_>,
    id: ServiceId,
    mut spec: ServiceSpec,
) -> Result<ServicePlan, ReviseError> {
    let before = live_service(request.state, id)?;
    data::drop_outdated(&mut spec, &before.settings);
    validate(&spec)?;
    validate_change(before, &spec)?;
    depends::validate(request.state, Some(before), &spec)?;
    resolve(request.state, &mut spec.template, &spec.settings)?;
    socket_limit::apply(request.state, Some(before), &mut spec.template);
    let mut service = with_settings(request, before, spec.settings, &spec.template)?;
    separation::check_partners(request.state, Some(before), &service, &spec.template)?;
    service.addresses = address::virtual_ips(request.state, &service, &spec.template, request.now)?;
    let mut transaction = Transaction::new();
    let current = request.state.revision(before.revision);
    let same_template = current.is_some_and(|current| current.digest == template_digest(&spec.template));
    // A new template gets a revision, and a rollout that replaces any unfinished one.
    if !same_template {
        privilege::validate(request.state, &spec.name, &spec.template)?;
        let number = before.last_revision_number + 1;
        let revision = new_revision(request, id, number, spec.template.clone());
        guard_references(&mut transaction, &revision.template);
        let from = update_origin(before);
        set_revision(&mut service, &revision);
        service.previous_revision = Some(from);
        images::record(request.state, before, &mut service, None);
        service.waits_for = depends::waits_after_update(request.state, before, &service.settings);
        service.rollout = Some(new_rollout(
            RolloutDirection::Update,
            from,
            revision.id,
            request.now,
        ));
        release::start(request, &mut service, &revision, &mut transaction)?;
        service.rollback_settings = rollback_settings(request.state, before, &service, revision.digest);
        transaction.put(revision);
    } else if service.settings == before.settings
        && let Some(failed_rollout) = failed_rollout(request.state, before)
    {
        // Resubmitting an identical spec continues a rollout that failures paused. A rollout paused by an
        // operator needs an explicit resume.
        service.rollout = Some(resumed_without_failures(failed_rollout, request.now));
    }
    ports::record(request.state, before, &mut service, &spec.template);
    job::reset_status(&mut service, Some(before), request.now);
    Ok(finish_plan(before, service, transaction))
}

/// Plans an operator's update of one service. Unlike [`update`], it also retries the service's failing slots.
///
/// Fails like [`update`], and for a restart during a release.
pub fn redeploy(
    request: &mut ReviseRequest<'_>,
    id: ServiceId,
    spec: ServiceSpec,
) -> Result<ServicePlan, ReviseError> {
    release::check_restart(request.state, id, &spec.template)?;
    separation::check_names(request.state, Some(live_service(request.state, id)?), &spec)?;
    let mut planned = update(request, id, spec)?;
    retry_failing_slots(
        &mut planned.transaction,
        request.state,
        &planned.service,
        request.now,
    );
    Ok(planned)
}

/// Plans a rollback to revision number `to`, or by default to the last good or previous revision. The old
/// template gets a new revision number.
///
/// Fails if the revision does not exist or has the same template as the current one, or if the restored
/// settings have an invalid dependency or publish a port that is in use.
pub fn rollback(
    request: &mut ReviseRequest<'_>,
    id: ServiceId,
    to: Option<u64>,
    scope: RollbackScope,
) -> Result<ServicePlan, ReviseError> {
    let before = live_service(request.state, id)?;
    let older = rollback_target(request.state, before, to)?;
    let template = TaskTemplate::clone(&older.template);
    let mut service = match (scope, before.previous_settings.as_deref()) {
        (RollbackScope::TemplateAndSettings, Some(settings)) => {
            let spec = ServiceSpec {
                name: before.name.clone(),
                settings: settings.clone(),
                template: template.clone(),
            };
            depends::validate(request.state, Some(before), &spec)?;
            with_settings(request, before, spec.settings, &template)?
        }
        _ => Service::clone(before),
    };
    PortRollback::new(request.state, before, older.id).apply(
        request.state,
        before,
        &mut service,
        request.now,
    );
    restrictions::keep_in(request.state, slice::from_mut(&mut service), request.now);
    plan_rollback(
        request,
        before,
        service,
        (older.id, template),
        RollbackTrigger::Requested,
    )
}

/// Plans a rollback to the `template` of the revision `origin` with its ports, and to `settings` if given. Creates no revision if the template is
/// unchanged.
///
/// Fails if the combined spec is invalid, changes the mode, or publishes a port that is in use.
pub fn restore(
    request: &mut ReviseRequest<'_>,
    id: ServiceId,
    (origin, mut template): (RevisionId, TaskTemplate),
    settings: Option<ServiceSettings>,
    port_rollback: &PortRollback,
) -> Result<ServicePlan, ReviseError> {
    let before = live_service(request.state, id)?;
    let mut spec = ServiceSpec {
        name: before.name.clone(),
        settings: settings.unwrap_or_else(|| before.settings.clone()),
        template: template.clone(),
    };
    keep_unset_order(&mut spec.settings, &before.settings);
    data::drop_outdated(&mut spec, &before.settings);
    validate(&spec)?;
    validate_change(before, &spec)?;
    depends::validate(request.state, Some(before), &spec)?;
    let mut service = with_settings(request, before, spec.settings, &template)?;
    port_rollback.apply(request.state, before, &mut service, request.now);
    restrictions::keep_ports(request.state, before, &mut service, &mut template, request.now);
    update_ingress_attachment(request.state, &mut template, &service.settings);
    let current = request.state.revision(before.revision);
    if current.is_some_and(|current| current.digest == template_digest(&template)) {
        service.addresses = address::virtual_ips(request.state, &service, &template, request.now)?;
        job::reset_status(&mut service, Some(before), request.now);
        ports::record(request.state, before, &mut service, &template);
        return Ok(finish_plan(before, service, Transaction::new()));
    }
    plan_rollback(
        request,
        before,
        service,
        (origin, template),
        RollbackTrigger::Requested,
    )
}

/// The cause of an operator's rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RollbackTrigger {
    /// The operator requested a rollback. A second rollback can return to the current template.
    Requested,
    /// The operator aborted an update. A later rollback does not return to the aborted template.
    Aborted,
}

/// Plans a rollback to the `template` of the revision `origin`. `service` must already have its final settings.
pub(super) fn plan_rollback(
    request: &mut ReviseRequest<'_>,
    before: &Arc<Service>,
    mut service: Service,
    (origin, mut template): (RevisionId, TaskTemplate),
    trigger: RollbackTrigger,
) -> Result<ServicePlan, ReviseError> {
    let number = before.last_revision_number + 1;
    restrictions::keep_ports(request.state, before, &mut service, &mut template, request.now);
    update_ingress_attachment(request.state, &mut template, &service.settings);
    let revision = new_revision(request, before.id, number, template);
    service.addresses = address::virtual_ips(request.state, &service, &revision.template, request.now)?;
    let mut transaction = Transaction::new();
    guard_references(&mut transaction, &revision.template);
    image_label::follow(request, &mut service, &revision.template);
    set_revision(&mut service, &revision);
    images::record(request.state, before, &mut service, Some(origin));
    end_for_rollback(request.state, &mut service, revision.digest);
    service.rollback_settings = None;
    if before.good_revision.is_some() || has_run(request.state, before.id) {
        // Once the service has run, a rollback never waits for dependencies.
        service.waits_for.clear();
    }
    let prefix = match trigger {
        RollbackTrigger::Requested => "rollback requested by",
        RollbackTrigger::Aborted => "update aborted by",
    };
    // `set_revision` made the aborted revision the previous one. Restore the older value, unless it has the
    // template that this rollback returns to.
    if trigger == RollbackTrigger::Aborted {
        let digest_of = |id| request.state.revision(id).map(|revision| revision.digest);
        let previous = before.previous_revision;
        service.previous_revision = previous.filter(|id| digest_of(*id) != Some(revision.digest));
    }
    service.rollout = Some(Rollout {
        reason: Some(Reason::Operator(format!("{prefix} {}", request.writer))),
        ..new_rollout(
            RolloutDirection::Rollback,
            before.revision,
            revision.id,
            request.now,
        )
    });
    job::reset_status(&mut service, Some(before), request.now);
    ports::record(request.state, before, &mut service, &revision.template);
    transaction.put(revision);
    Ok(finish_plan(before, service, transaction))
}

/// Plans a change of the replica count, or of a job's total completions. Completed job slots and all other
/// settings are kept.
///
/// Fails if the service's mode has no replica count, or if the count is too large.
pub fn scale(
    request: &mut ReviseRequest<'_>,
    id: ServiceId,
    replicas: u64,
) -> Result<ServicePlan, ReviseError> {
    let before = live_service(request.state, id)?;
    let mode = before.settings.mode.scaled(replicas);
    let mode = mode.ok_or_else(|| ReviseError::NotReplicated(before.name.clone()))?;
    shoal_proto::spec::validate::check_replicas(replicas)?;
    let mut service = Service::clone(before);
    let settings = ServiceSettings {
        mode,
        ..before.settings.clone()
    };
    change_settings(request, &mut service, settings);
    job::reset_status(&mut service, Some(before), request.now);
    Ok(finish_plan(before, service, Transaction::new()))
}

/// Marks a service as removed. The leader then stops its tasks and deletes the service after the last one.
///
/// Fails if the service does not exist or was already removed.
pub fn remove(request: &mut ReviseRequest<'_>, id: ServiceId) -> Result<ServicePlan, ReviseError> {
    let before = live_service(request.state, id)?;
    let service = Service {
        removed_at: Some(request.now),
        ..Service::clone(before)
    };
    Ok(finish_plan(before, service, Transaction::new()))
}

/// Returns the service, or `NotFound` if it does not exist or is being removed.
pub(crate) fn live_service(state: &State, id: ServiceId) -> Result<&Arc<Service>, ReviseError> {
    let service = state.service(id).filter(|service| service.removed_at.is_none());
    service.ok_or(ReviseError::NotFound(id))
}

pub(super) fn new_revision(
    request: &mut ReviseRequest<'_>,
    service: ServiceId,
    number: u64,
    template: TaskTemplate,
) -> Revision {
    Revision {
        id: request.ids.revision(request.now),
        meta: Meta::default(),
        service,
        number,
        digest: template_digest(&template),
        template: Arc::new(template),
    }
}

/// Returns the target of a rollback: revision number `to`, or the default target. Fails if it does not exist
/// or has the current template, or if a version that never worked would replace one that did.
fn rollback_target(state: &State, service: &Service, to: Option<u64>) -> Result<Revision, ReviseError> {
    let name = || service.name.clone();
    let older = match to {
        Some(number) => state
            .revisions_of(service.id)
            .find(|revision| revision.number == number)
            .ok_or_else(|| ReviseError::RevisionNotFound { name: name(), number })?,
        None => service
            .default_rollback_target(|id| differs(state, service, id))
            .and_then(|id| state.revision(id))
            .ok_or_else(|| ReviseError::NoPreviousRevision(name()))?,
    };
    if has_current_template(state, service, older) {
        return Err(ReviseError::SameTemplate {
            name: name(),
            number: older.number,
        });
    }
    if to.is_none() && would_only_undo_a_restart(state, service, older) {
        return Err(ReviseError::OnlyRestarted(name()));
    }
    // The old set of a release serves, although it may not have been marked good.
    let is_proven = service.good_revision.is_some() && service.old_set_revision().is_none();
    if to.is_none() && is_proven && was_never_good(state, service, older) {
        return Err(ReviseError::NeverWorked {
            name: name(),
            number: older.number,
        });
    }
    Ok(Revision::clone(older))
}

/// Returns whether `target` is the version that a finished restart has kept, while the history has another version.
fn would_only_undo_a_restart(state: &State, service: &Service, target: &Revision) -> bool {
    let is_same_version =
        |other: &TaskTemplate| super::release::restarted_like(other, &target.template) == *target.template;
    let current = state.revision(service.revision);
    service.good_revision == Some(service.revision)
        && current.is_some_and(|current| is_same_version(&current.template))
        && !state
            .revisions_of(service.id)
            .all(|revision| is_same_version(&revision.template))
}

/// Returns the revision that a new update starts from and would roll back to. This is never the target of an
/// unfinished update, unless a release has already promoted it.
fn update_origin(before: &Service) -> RevisionId {
    let is_promoted = before
        .release
        .as_ref()
        .is_some_and(|release| release.is_promoted());
    let unfinished = before.rollout.as_ref().filter(|rollout| {
        rollout.direction == RolloutDirection::Update
            && rollout.state != RolloutState::Completed
            && !is_promoted
    });
    unfinished.map_or(before.revision, |rollout| rollout.from)
}

/// Returns the service's rollout if failures have paused it, or if it completed without a slot that gave up.
fn failed_rollout<'s>(state: &State, service: &'s Service) -> Option<&'s Rollout> {
    service.rollout.as_ref().filter(|rollout| {
        let failures = matches!(rollout.reason, Some(Reason::TooManyFailures { .. }));
        let mut failed_slots = state
            .slots_of(service.id)
            .filter(|slot| slot.update_failed_at >= Some(rollout.started_at));
        match rollout.state {
            RolloutState::Paused => failures,
            RolloutState::Completed => failed_slots.any(|slot| slot.exhausted.is_some()),
            RolloutState::Running => false,
        }
    })
}

/// Returns whether a revision is still stored, and has another template than the service's current one.
pub(super) fn differs(state: &State, service: &Service, id: RevisionId) -> bool {
    let revision = state.revision(id);
    revision.is_some_and(|revision| !has_current_template(state, service, revision))
}

fn has_current_template(state: &State, service: &Service, revision: &Revision) -> bool {
    let current = state.revision(service.revision);
    current.is_some_and(|current| current.digest == revision.digest)
}

fn set_revision(service: &mut Service, revision: &Revision) {
    service.previous_revision = Some(service.revision);
    service.revision = revision.id;
    service.last_revision_number = revision.number;
}

/// Returns the service with new settings, after allocating their published ports.
fn with_settings(
    request: &ReviseRequest<'_>,
    before: &Service,
    mut settings: ServiceSettings,
    template: &TaskTemplate,
) -> Result<Service, PortError> {
    let (requested, allocated) = (&settings.ingress_ports, &before.settings.ingress_ports);
    settings.ingress_ports = port::allocate(request.state, before.id, requested, allocated)?;
    port::validate_host_mode(request.state, before.id, &settings.ingress_ports, template)?;
    let mut service = before.clone();
    change_settings(request, &mut service, settings);
    Ok(service)
}

/// Applies new settings as a manual change, which an automatic rollback keeps.
fn change_settings(request: &ReviseRequest<'_>, service: &mut Service, settings: ServiceSettings) {
    if let Some(restored) = &mut service.rollback_settings {
        **restored = settings::merge(&service.settings, &settings, restored);
    }
    service.waits_for = depends::waits_after_settings_change(service, &settings);
    if let Some(old) = settings::replace(service, settings, request.writer, request.now) {
        service.previous_settings = Some(Box::new(old));
    }
}

/// Returns the settings that belong to the revision to which a failure of this update would roll back. `service` is
/// the result of the update, and `digest` is that of its template.
fn rollback_settings(
    state: &State,
    before: &Service,
    service: &Service,
    digest: Digest,
) -> Option<Box<ServiceSettings>> {
    let from = service.rollout.as_ref().map(|rollout| rollout.from);
    let good = before.good_revision.filter(|_| service.release.is_none());
    let mut targets = [good, from].into_iter().filter_map(|id| state.revision(id?));
    let target = targets.find(|target| target.digest != digest)?;
    // A rollback also undoes the earlier updates that it skips.
    let skipped = before
        .rollback_settings
        .as_deref()
        .filter(|_| !has_current_template(state, before, target));
    let settings = skipped.unwrap_or(&before.settings);
    (*settings != service.settings).then(|| Box::new(settings.clone()))
}

/// Determines the effect of changing `before` into `service`, and adds the service to `transaction` if it changed.
pub(super) fn finish_plan(
    before: &Arc<Service>,
    service: Service,
    mut transaction: Transaction,
) -> ServicePlan {
    let effect = if service.revision != before.revision || service.rollout != before.rollout {
        ServiceEffect::Rollout
    } else if service == **before {
        ServiceEffect::Unchanged
    } else {
        ServiceEffect::Settings
    };
    if effect != ServiceEffect::Unchanged {
        transaction.put(service.clone());
    }
    ServicePlan {
        service,
        transaction,
        effect,
    }
}

#[cfg(test)]
mod tests;

//! Plans the creation, update, rollback, scaling and removal of a service.
//!
//! Each function returns the changes to propose. None of them writes to the state or changes a task.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::id::{RevisionId, ServiceId, StackId};
use shoal_proto::object::Meta;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Revision, Service, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::time::Timestamp;
use shoal_proto::update::{Approval, Direction, Rollout, RolloutState};

use super::depends;
use super::job;
pub use super::refusal::ReviseError;
use super::resolve::{guard_uses, is_free, put_on_ingress, resolve};
use super::steer::on_anew;
use super::validate::{validate, validate_change};
use super::{Effect, Planned, content_digest, privilege};
use crate::allocator::{address, port};
use crate::ids::IdSource;
use crate::orchestrator::depends::has_run;
use crate::state::{Group, State};

/// The context of a request to change a service.
#[derive(Debug)]
pub struct Request<'a> {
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
    /// Only the template.
    Content,
    /// The template, and the settings from before the last update.
    ContentAndSettings,
}

/// Plans the creation of a service.
///
/// # Errors
/// Fails if the spec is invalid or not allowed, or if its name or a published port is in use.
pub fn create(
    request: &mut Request<'_>,
    mut spec: ServiceSpec,
    stack: Option<StackId>,
) -> Result<Planned, ReviseError> {
    validate(&spec)?;
    if !is_free(request.state, &spec.name) {
        return Err(ReviseError::NameUsed(spec.name));
    }
    privilege::check(request.state, &spec.name, &spec.template)?;
    depends::check(request.state, None, &spec)?;
    resolve(request.state, &mut spec.template, &spec.settings)?;
    let id = request.ids.service(request.now);
    let mut settings = spec.settings;
    settings.ingress_ports = port::allocate(request.state, id, &settings.ingress_ports, &[])?;
    port::check_host_mode(request.state, id, &settings.ingress_ports, &spec.template)?;
    let revision = revision(request, id, 1, spec.template);
    let names = super::settings::names(&settings);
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
    };
    job::begin(&mut service, None, request.now);
    service.addresses = address::virtual_ips(request.state, &service, &revision.template, request.now)?;
    let mut group = Group::new();
    guard_uses(&mut group, &revision.template);
    group.put(revision).put(service.clone());
    Ok(Planned {
        service,
        group,
        effect: Effect::Rollout,
    })
}

/// Plans an update to `spec`. Settings change in place, and a changed template starts a rollout.
///
/// # Errors
/// Fails if the spec is invalid or not allowed, changes the mode, or publishes a port that is in use.
pub fn update(
    request: &mut Request<'_>,
    id: ServiceId,
    mut spec: ServiceSpec,
) -> Result<Planned, ReviseError> {
    let before = live(request.state, id)?;
    validate(&spec)?;
    validate_change(before, &spec)?;
    depends::check(request.state, Some(before), &spec)?;
    resolve(request.state, &mut spec.template, &spec.settings)?;
    let mut service = Service::clone(before);
    let mut settings = spec.settings;
    let (asked, kept) = (&settings.ingress_ports, &before.settings.ingress_ports);
    settings.ingress_ports = port::allocate(request.state, id, asked, kept)?;
    port::check_host_mode(request.state, id, &settings.ingress_ports, &spec.template)?;
    change_settings(request, &mut service, settings);
    service.addresses = address::virtual_ips(request.state, &service, &spec.template, request.now)?;
    let mut group = Group::new();
    let current = request.state.revision(before.revision);
    let same = current.is_some_and(|current| current.digest == content_digest(&spec.template));
    if !same {
        privilege::check(request.state, &spec.name, &spec.template)?;
        let number = before.last_revision_number + 1;
        let revision = revision(request, id, number, spec.template);
        guard_uses(&mut group, &revision.template);
        let from = origin(before);
        point_to(&mut service, &revision);
        service.previous_revision = Some(from);
        service.waits_for = depends::of_update(request.state, before, &service.settings);
        service.rollout = Some(rollout(Direction::Update, from, revision.id, request.now));
        group.put(revision);
    } else if let Some(failed) = failed(before).filter(|_| service.settings == before.settings) {
        // Resubmitting an identical spec continues a rollout that failures paused. A rollout paused by an
        // operator needs an explicit resume.
        service.rollout = Some(on_anew(failed, request.now));
    }
    job::begin(&mut service, Some(before), request.now);
    Ok(finish(before, service, group))
}

/// Plans a rollback to revision number `to`, or by default to the last good or previous revision. The old
/// template gets a new revision number.
///
/// # Errors
/// Fails if the revision does not exist or has the same template as the current one.
pub fn rollback(
    request: &mut Request<'_>,
    id: ServiceId,
    to: Option<u64>,
    scope: RollbackScope,
) -> Result<Planned, ReviseError> {
    let before = live(request.state, id)?;
    let older = older_revision(request.state, before, to)?;
    let mut service = Service::clone(before);
    if scope == RollbackScope::ContentAndSettings
        && let Some(settings) = before.previous_settings.clone()
    {
        change_settings(request, &mut service, *settings);
    }
    let template = TaskTemplate::clone(&older.template);
    go_back(request, before, service, (template, Leaves::Asked))
}

/// Plans a rollback to `template`, and to `settings` if given. Creates no revision if the template is
/// unchanged.
///
/// # Errors
/// Fails if the combined spec is invalid, changes the mode, or publishes a port that is in use.
pub fn restore(
    request: &mut Request<'_>,
    id: ServiceId,
    mut template: TaskTemplate,
    settings: Option<ServiceSettings>,
) -> Result<Planned, ReviseError> {
    let before = live(request.state, id)?;
    let mut service = Service::clone(before);
    let spec = ServiceSpec {
        name: before.name.clone(),
        settings: settings.unwrap_or_else(|| before.settings.clone()),
        template: template.clone(),
    };
    validate(&spec)?;
    validate_change(before, &spec)?;
    depends::check(request.state, Some(before), &spec)?;
    let mut settings = spec.settings;
    let (asked, kept) = (&settings.ingress_ports, &before.settings.ingress_ports);
    settings.ingress_ports = port::allocate(request.state, id, asked, kept)?;
    port::check_host_mode(request.state, id, &settings.ingress_ports, &template)?;
    change_settings(request, &mut service, settings);
    put_on_ingress(request.state, &mut template, &service.settings);
    let current = request.state.revision(before.revision);
    if current.is_some_and(|current| current.digest == content_digest(&template)) {
        service.addresses = address::virtual_ips(request.state, &service, &template, request.now)?;
        job::begin(&mut service, Some(before), request.now);
        return Ok(finish(before, service, Group::new()));
    }
    go_back(request, before, service, (template, Leaves::Asked))
}

/// The cause of an operator's rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leaves {
    /// The operator requested a rollback. A second rollback can return to the current template.
    Asked,
    /// The operator aborted an update. A later rollback does not return to the aborted template.
    Aborted,
}

/// Plans a rollback to `template`. `service` must already have its final settings.
pub(super) fn go_back(
    request: &mut Request<'_>,
    before: &Arc<Service>,
    mut service: Service,
    (mut template, leaves): (TaskTemplate, Leaves),
) -> Result<Planned, ReviseError> {
    let number = before.last_revision_number + 1;
    put_on_ingress(request.state, &mut template, &service.settings);
    let again = revision(request, before.id, number, template);
    service.addresses = address::virtual_ips(request.state, &service, &again.template, request.now)?;
    let mut group = Group::new();
    guard_uses(&mut group, &again.template);
    point_to(&mut service, &again);
    if has_run(request.state, before.id) {
        // Once the service has run, a rollback never waits for dependencies.
        service.waits_for.clear();
    }
    let words = match leaves {
        Leaves::Asked => "rollback asked for by",
        Leaves::Aborted => "update aborted by",
    };
    if leaves == Leaves::Aborted {
        let content = |id| request.state.revision(id).map(|revision| revision.digest);
        let before_that = before.previous_revision;
        service.previous_revision = before_that.filter(|id| content(*id) != Some(again.digest));
    }
    let mut back = rollout(Direction::Rollback, before.revision, again.id, request.now);
    back.reason = Some(Reason::Operator(format!("{words} {}", request.writer)));
    service.rollout = Some(back);
    job::begin(&mut service, Some(before), request.now);
    group.put(again);
    Ok(finish(before, service, group))
}

/// Plans a change of the replica count, or of a job's total completions. Completed job slots and all other
/// settings are kept.
///
/// # Errors
/// Fails if the service's mode has no replica count, or if the count is too large.
pub fn scale(request: &mut Request<'_>, id: ServiceId, replicas: u64) -> Result<Planned, ReviseError> {
    let before = live(request.state, id)?;
    let mode = before.settings.mode.scaled(replicas);
    let mode = mode.ok_or_else(|| ReviseError::NotReplicated(before.name.clone()))?;
    super::validate::check_replicas(replicas)?;
    let mut service = Service::clone(before);
    let settings = ServiceSettings {
        mode,
        ..before.settings.clone()
    };
    change_settings(request, &mut service, settings);
    job::begin(&mut service, Some(before), request.now);
    Ok(finish(before, service, Group::new()))
}

/// Marks a service as removed. The leader then stops its tasks and deletes the service after the last one.
///
/// # Errors
/// Fails if the service does not exist or was already removed.
pub fn remove(request: &mut Request<'_>, id: ServiceId) -> Result<Planned, ReviseError> {
    let before = live(request.state, id)?;
    let service = Service {
        removed_at: Some(request.now),
        ..Service::clone(before)
    };
    Ok(finish(before, service, Group::new()))
}

/// Abandons the data in the service's node-bound volumes, so that its tasks can start on other nodes with
/// empty volumes.
///
/// # Errors
/// Fails if the service does not exist or was removed.
pub fn rehome(request: &mut Request<'_>, id: ServiceId) -> Result<Planned, ReviseError> {
    let before = live(request.state, id)?;
    let mut group = Group::new();
    for volume in request.state.volumes_of_service(id) {
        group.delete(volume.clone());
    }
    for slot in request.state.slots_of(id).filter(|slot| slot.home.is_some()) {
        group.put(shoal_proto::service::Slot {
            home: None,
            ..(**slot).clone()
        });
    }
    Ok(Planned {
        service: Service::clone(before),
        group,
        effect: Effect::Settings,
    })
}

pub(super) fn live(state: &State, id: ServiceId) -> Result<&Arc<Service>, ReviseError> {
    let found = state.service(id).filter(|service| service.removed_at.is_none());
    found.ok_or(ReviseError::Gone(id))
}

fn revision(request: &mut Request<'_>, service: ServiceId, number: u64, template: TaskTemplate) -> Revision {
    Revision {
        id: request.ids.revision(request.now),
        meta: Meta::default(),
        service,
        number,
        digest: content_digest(&template),
        template: Arc::new(template),
    }
}

fn older_revision(state: &State, service: &Service, to: Option<u64>) -> Result<Revision, ReviseError> {
    let name = || service.name.clone();
    let older = match to {
        Some(number) => state
            .revisions_of(service.id)
            .find(|revision| revision.number == number)
            .ok_or_else(|| ReviseError::NoRevision { name: name(), number })?,
        None => previous(state, service).ok_or_else(|| ReviseError::NoPrevious(name()))?,
    };
    if is_wanted(state, service, older) {
        return Err(ReviseError::SameContent {
            name: name(),
            number: older.number,
        });
    }
    Ok(Revision::clone(older))
}

/// Returns the revision that a new update starts from and would roll back to. This is never the target of an
/// unfinished update.
fn origin(before: &Service) -> RevisionId {
    let unfinished = before
        .rollout
        .as_ref()
        .filter(|rollout| rollout.direction == Direction::Update && rollout.state != RolloutState::Completed);
    unfinished.map_or(before.revision, |rollout| rollout.from)
}

/// Returns the service's rollout if failures have paused it.
fn failed(service: &Service) -> Option<&Rollout> {
    service.rollout.as_ref().filter(|rollout| {
        let failures = matches!(rollout.reason, Some(Reason::TooManyFailures { .. }));
        rollout.state == RolloutState::Paused && failures
    })
}

/// Returns the default rollback target: the last good revision if its template differs from the current one,
/// and otherwise the previous revision.
fn previous<'s>(state: &'s State, service: &Service) -> Option<&'s Arc<Revision>> {
    let good = service.good_revision.and_then(|id| state.revision(id));
    let good = good.filter(|good| !is_wanted(state, service, good));
    good.or_else(|| state.revision(service.previous_revision?))
}

fn is_wanted(state: &State, service: &Service, revision: &Revision) -> bool {
    let wanted = state.revision(service.revision);
    wanted.is_some_and(|wanted| wanted.digest == revision.digest)
}

fn point_to(service: &mut Service, revision: &Revision) {
    service.previous_revision = Some(service.revision);
    service.revision = revision.id;
    service.last_revision_number = revision.number;
}

fn rollout(direction: Direction, from: RevisionId, to: RevisionId, now: Timestamp) -> Rollout {
    Rollout {
        direction,
        state: RolloutState::Running,
        from,
        to,
        started_at: now,
        ended_at: None,
        batch_done_at: None,
        failed_slots: 0,
        reason: None,
        reason_before_pause: None,
        resumed_at: None,
        approval: Approval::NotAsked,
        stop_first: None,
    }
}

/// Applies new settings, and records the writer and the time of each setting that changed.
fn change_settings(request: &Request<'_>, service: &mut Service, settings: ServiceSettings) {
    let changed = super::settings::differences(&service.settings, &settings);
    for name in &changed {
        service
            .setting_writers
            .insert((*name).to_owned(), request.writer.to_owned());
        service
            .settings_changed_at
            .insert((*name).to_owned(), request.now);
    }
    if changed.contains(&"replicas") {
        service.stopped_replicas = None;
    }
    service.waits_for = depends::of_settings(service, &settings);
    if !changed.is_empty() {
        service.previous_settings = Some(Box::new(std::mem::replace(&mut service.settings, settings)));
    }
}

pub(super) fn finish(before: &Arc<Service>, service: Service, mut group: Group) -> Planned {
    let effect = if service.revision != before.revision || service.rollout != before.rollout {
        Effect::Rollout
    } else if service == **before {
        Effect::Unchanged
    } else {
        Effect::Settings
    };
    if effect != Effect::Unchanged {
        group.put(service.clone());
    }
    Planned {
        service,
        group,
        effect,
    }
}

#[cfg(test)]
#[path = "revise_test.rs"]
mod tests;

//! Plans the start of a canary or blue-green release, and an operator's promotion or abort of one.
//!
//! A release runs the new revision as a second replica *set* next to the live one, and moves traffic to it in
//! *steps*. Each step has a *weight*, the new set's percentage of new connections, and may run a *check*, a
//! one-shot test task. Promotion makes the new set live, and an abort returns to the old one. The
//! orchestrator carries out the steps.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::id::ServiceId;
use shoal_proto::object::release::{
    CHECK_REVISION_NUMBER, PREVIEW_LABEL, PREVIEW_VARIABLE, Release, ReleaseAction, ReleaseCheck,
    ReleasePhase, TaskRole,
};
use shoal_proto::object::service::{Revision, Service, TaskTemplate, is_new_version};
use shoal_proto::object::target::published_name;
use shoal_proto::object::update::{Approval, Rollout, RolloutState};
use shoal_proto::spec::container::HealthCheck;

use super::error::ReviseError;
use super::resolve::guard_references;
use super::revise::{ReviseRequest, RollbackTrigger, new_revision, plan_rollback};
use crate::orchestrator::release::{is_in_progress, switch};
use crate::ports::PortRollback;
use crate::settings::restrictions;
use crate::state::predicates::is_running;
use crate::state::{Guard, State, Transaction};

/// The reason why a release cannot start, or cannot be promoted or aborted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReleaseActionError {
    /// A node could not route by weight.
    /// A restart would replace only the release's new tasks.
    #[error(
        "service {0} is in a canary or blue-green release, so a restart would miss its live tasks: promote or abort \
         the release first"
    )]
    RestartInRelease(String),
    /// No release waits for promotion.
    #[error("{0} has no canary or blue-green release to promote")]
    NothingToPromote(String),
    /// No release is in progress.
    #[error("{0} has no canary or blue-green release to abort; `rollback` undoes a completed update")]
    NothingToAbort(String),
    /// The current step has not begun.
    #[error(
        "the new tasks of {0} are still starting: wait for them with `shoal service wait {0}`, or skip all steps \
         with --full"
    )]
    StillStarting(String),
}

/// Ends the service's earlier release, and starts one for `revision` if the service has a release policy.
/// `service` must already have its new rollout.
pub(super) fn start(
    request: &mut ReviseRequest<'_>,
    service: &mut Service,
    revision: &Revision,
    transaction: &mut Transaction,
) -> Result<(), ReviseError> {
    let state = request.state;
    switch::end(state, service);
    let policy = service.settings.release.as_deref();
    let Some(policy) = policy.filter(|_| needs_release(state, service, &revision.template)) else {
        return Ok(());
    };
    let check_revision = policy.check.as_ref().map(|check| {
        let template = check_template(&service.name, &revision.template, check);
        let revision = new_revision(request, service.id, CHECK_REVISION_NUMBER, template);
        guard_references(transaction, &revision.template);
        let id = revision.id;
        transaction.put(revision);
        id
    });
    service.release = Some(Box::new(Release {
        policy: policy.clone(),
        // The new set is identified by its revision number.
        other_set: revision.number,
        step: 0,
        weight: 0,
        phase: ReleasePhase::Starting,
        since: request.now,
        check_revision,
        check_passed_at: None,
    }));
    Ok(())
}

/// Returns whether `template` is a new version of a service that has traffic to protect. A restart, a change of
/// placement and the repair of a service that has never run are rolling updates.
fn needs_release(state: &State, service: &Service, template: &TaskTemplate) -> bool {
    let Some(old) = service
        .rollout
        .as_ref()
        .and_then(|rollout| state.revision(rollout.from))
    else {
        return false;
    };
    let mut tasks = state.tasks_of_service(service.id);
    let has_served = service.good_revision.is_some()
        || tasks.any(|task| service.role_of(&task.plan) == TaskRole::Live && is_running(state, task));
    has_served && service.settings.mode.scale() > Some(0) && is_new_version(&old.template, template)
}

/// Returns `old` with the `force_update` of `new`, which is the counter that a restart increments.
pub(in crate::ops) fn restarted_like(old: &TaskTemplate, new: &TaskTemplate) -> TaskTemplate {
    TaskTemplate {
        force_update: new.force_update,
        ..old.clone()
    }
}

/// Checks that an update to `template` is not a mere restart of a service whose release is not promoted yet.
///
/// Fails if it is.
pub fn check_restart(state: &State, id: ServiceId, template: &TaskTemplate) -> Result<(), ReviseError> {
    let Some(service) = state
        .service(id)
        .filter(|service| service.unpromoted_release().is_some())
    else {
        return Ok(());
    };
    let is_restart = state.revision(service.revision).is_some_and(|current| {
        current.template.force_update != template.force_update
            && restarted_like(&current.template, template) == *template
    });
    if is_restart {
        return Err(ReleaseActionError::RestartInRelease(service.name.clone()).into());
    }
    Ok(())
}

/// Derives the template of a check from the one that is being released. The check gets the service's environment,
/// secrets, configs, mounts and networks, but reserves nothing and has none of its names.
fn check_template(service: &str, released: &TaskTemplate, check: &ReleaseCheck) -> TaskTemplate {
    let mut template = released.clone();
    let container = &mut template.container;
    container.entrypoint = Some(check.command.clone());
    container.command = None;
    container
        .env
        .push(format!("{PREVIEW_VARIABLE}={PREVIEW_LABEL}.{service}"));
    container.health = Some(HealthCheck {
        test: vec!["NONE".to_owned()],
        ..HealthCheck::default()
    });
    container.hooks = Default::default();
    container.hostname = None;
    // A proxy or a metrics scraper must not mistake the check for a replica.
    container.labels.clear();
    if let Some(image) = &check.image {
        container.image.clone_from(image);
        container.image_digest = None;
        container.user = None;
        container.dir = None;
        template.placement.platforms.clear();
    }
    template.networks.iter_mut().for_each(|used| used.aliases.clear());
    template.resources.reservations = Default::default();
    template.generic = Default::default();
    template.placement.max_replicas_per_node = 0;
    template.placement.max_skew = 0;
    template
}

/// Plans an action on the releases of `services`, and of the services that switch together with them. `subject`
/// names them in errors, such as `stack shop`.
///
/// Fails if none of them has a release that allows the action.
pub fn control(
    request: &mut ReviseRequest<'_>,
    services: &[Arc<Service>],
    subject: &str,
    action: ReleaseAction,
) -> Result<Transaction, ReviseError> {
    let releasing = services.iter().filter(|service| is_in_progress(service));
    let members = releasing.flat_map(|service| switch::members(request.state, service));
    let members: BTreeMap<ServiceId, Arc<Service>> = members.map(|member| (member.id, member)).collect();
    let mut transaction = Transaction::new();
    match action {
        ReleaseAction::Abort => abort_all(request, &Vec::from_iter(members.values()), &mut transaction)?,
        ReleaseAction::Promote | ReleaseAction::PromoteFull => {
            for promoted in members
                .values()
                .filter_map(|member| promote(request, member, action))
            {
                transaction.put(promoted);
            }
        }
    }
    // An empty transaction means that no release allowed the action.
    if !transaction.is_empty() {
        return Ok(transaction);
    }
    let starting = members
        .values()
        .find(|member| member.unpromoted_release().is_some());
    Err(match (action, starting) {
        (ReleaseAction::Abort, _) => ReleaseActionError::NothingToAbort(subject.to_owned()),
        (_, Some(member)) => ReleaseActionError::StillStarting(member.name.clone()),
        (_, None) => ReleaseActionError::NothingToPromote(subject.to_owned()),
    }
    .into())
}

/// Returns the service with its current step approved, or with all steps skipped. The leader then moves on.
/// Returns `None` if the service has no such step.
fn promote(request: &ReviseRequest<'_>, service: &Service, action: ReleaseAction) -> Option<Service> {
    let mut release = service.unpromoted_release()?.clone();
    let approval = match (action, release.phase) {
        (ReleaseAction::PromoteFull, _) => {
            release.step = u32::try_from(release.policy.steps.len()).ok()?;
            release.phase = ReleasePhase::Starting;
            Approval::NotRequested
        }
        (_, ReleasePhase::Starting) => return None,
        _ => Approval::Approved(request.now),
    };
    let rollout = Rollout {
        state: RolloutState::Running,
        ended_at: None,
        reason: None,
        reason_before_pause: None,
        resumed_at: Some(request.now),
        approval,
        ..service.rollout.clone()?
    };
    Some(Service {
        release: Some(Box::new(release)),
        rollout: Some(rollout),
        ..service.clone()
    })
}

/// Adds the rollbacks of services that switch together, and may hand ports and routes back to each other.
fn abort_all(
    request: &mut ReviseRequest<'_>,
    members: &[&Arc<Service>],
    transaction: &mut Transaction,
) -> Result<(), ReviseError> {
    let to_old_set = |member: &&Arc<Service>| {
        let from = member
            .rollout
            .as_ref()
            .map_or(member.revision, |rollout| rollout.from);
        PortRollback::new(request.state, member, from)
    };
    let mut ports: Vec<_> = members.iter().map(to_old_set).collect();
    PortRollback::share_vacated(ports.iter_mut());
    let with_old_ports = |(member, ports): (&&Arc<Service>, &PortRollback)| {
        let mut restored = Service::clone(member);
        ports.apply(request.state, member, &mut restored, request.now);
        restored
    };
    let mut restored: Vec<_> = members.iter().zip(&ports).map(with_old_ports).collect();
    restrictions::keep_in(request.state, &mut restored, request.now);
    for ((member, restored), ports) in members.iter().zip(restored).zip(&ports) {
        abort(request, member, restored, ports, transaction)?;
    }
    Ok(())
}

/// Adds the rollback to the revision of the old set. `restored` is the service with that revision's ports.
fn abort(
    request: &mut ReviseRequest<'_>,
    service: &Arc<Service>,
    restored: Service,
    ports: &PortRollback,
    transaction: &mut Transaction,
) -> Result<(), ReviseError> {
    let old = service
        .rollout
        .as_ref()
        .and_then(|rollout| request.state.revision(rollout.from));
    let old = old.ok_or_else(|| ReviseError::NoPreviousRevision(service.name.clone()))?;
    let template = TaskTemplate::clone(&old.template);
    let mut planned = plan_rollback(
        request,
        service,
        restored,
        (old.id, template),
        RollbackTrigger::Aborted,
    )?;
    // The version guard of the member that gives up a port protects that port.
    planned.transaction.guards.retain(|guard| match guard {
        Guard::PortFree { protocol, port, .. } => !ports.is_vacated(&published_name(*protocol, *port)),
        _ => true,
    });
    transaction.guards.extend(planned.transaction.guards);
    transaction.changes.extend(planned.transaction.changes);
    Ok(())
}

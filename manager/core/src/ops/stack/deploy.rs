//! Plans a stack deployment as one transaction.
//!
//! Networks, secrets and configs are planned first, then the services in dependency order. Changed secrets
//! and configs get a new version, and changed templates get a new revision. Objects that already match the
//! file are not written.
//!
//! "The file" is the stack's Compose file. The planner applies each part to `scratch`, a copy of the state,
//! so that later parts see the earlier ones. A *stack* revision records one deployment, and names the
//! revision of each service in it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{ConfigId, SecretId, ServiceId, StackId};
use shoal_proto::object::Meta;
use shoal_proto::object::service::{Revision, Service, ServiceSettings, ServiceSpec};
use shoal_proto::object::stack::{
    ContentSpec, GitCommit, Stack, StackFailureAction, StackRevision, StackSpec,
};
use shoal_proto::object::update::FailureAction;

use super::planner::{RequestMode, StackCaller, StackPlan, StackPlanner, plan_services};
use super::spelling::keep_spelling;
use super::{drift, history, progress, settings};
use crate::ops::content::{BlobCheck, ContentId, put_changed, put_new};
use crate::ops::network;
use crate::ops::service::retry::retry_failing_slots;
use crate::ops::service::{depends, revise, stop};
use crate::ops::{ChangeKind, ErrorKind, PlanContext, PlanError};
use crate::settings::was_rolled_back;
use crate::state::limit::TRANSACTION_OBJECTS_MAX;
use crate::state::predicates::lost_since;
use crate::state::{Guard, ObjectKey, State, Transaction, fold_name};

/// A request to deploy a stack.
#[derive(Debug, Clone, Copy)]
pub struct DeployRequest<'a> {
    /// The stack as defined in the file.
    pub spec: &'a StackSpec,
    /// Whether to remove objects that are not in the file.
    pub prune: Prune,
    /// The caller and the response mode.
    pub caller: StackCaller<'a>,
    /// The commit to record, if the deployment creates a revision.
    pub commit: Option<&'a GitCommit>,
}

/// The objects to remove when they are no longer in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prune {
    /// Keep all objects.
    Nothing,
    /// Remove services, and also the networks, secrets and configs that no revision uses.
    Services,
}

/// Plans a deployment. The resulting transaction is empty if the stack already matches the file.
///
/// Fails if any part of the stack is rejected. The message names that part.
pub fn deploy(plan: &mut PlanContext<'_>, request: &DeployRequest<'_>) -> Result<StackPlan, PlanError> {
    let spec = request.spec;
    validate_unique_names(spec)?;
    let (mut stack, orphaned_revisions) = stack_to_deploy(plan, spec);
    progress::finalize_newest(&mut stack, plan.state, plan.now);

    // Plan the objects that the services refer to, and then the services.
    let mut planner = StackPlanner::new(plan, request.caller, stack.id);
    plan_networks(&mut planner, plan, spec)?;
    for desired in &spec.secrets {
        plan_content::<SecretId>(&mut planner, plan, desired)?;
    }
    for desired in &spec.configs {
        plan_content::<ConfigId>(&mut planner, plan, desired)?;
    }
    let last = stack.revisions.last();
    if request.prune == Prune::Services {
        // Remove services first, to free their ports.
        let declared: BTreeSet<String> = spec.services.iter().map(|item| fold_name(&item.name)).collect();
        planner.remove_services_except(plan.ids, &declared)?;
    }
    let starting = stopped_services(plan.state, spec);
    plan_services(
        &mut planner,
        sort_by_dependencies(&spec.services)?,
        |planner, desired| plan_service(planner, plan, desired, last, &starting),
    )?;
    if request.prune == Prune::Services {
        remove_unused(&mut planner, spec, &stack)?;
    }
    let settings = declared_settings(&planner, spec, last);
    // Nothing changed, so the stack gets no new revision.
    if let Some(last) = last.filter(|last| planner.transaction.is_empty() && last.settings == settings)
        && !drift::is_adopted(plan.state, spec, last)
    {
        retry_failing_services(&mut planner, plan, spec);
        return Ok(planner.finish(last.number));
    }

    // Record the deployment as a new stack revision.
    let number = history::next_number(&stack);
    let (services, names) = planner.services();
    let revision = StackRevision {
        number,
        created_at: plan.now,
        deployed_by: request.caller.writer.to_owned(),
        services,
        settings,
        names,
        restores: None,
        on_failure: spec
            .on_failure
            .unwrap_or_else(|| default_failure_action(&planner)),
        outcome: Some(history::initial_outcome(plan.now)),
        commit: request.commit.cloned(),
    };
    for orphan in orphaned_revisions {
        planner.transaction.delete(orphan);
    }
    retry_failing_services(&mut planner, plan, spec);
    validate_size(&planner.transaction)?;
    // `add` returns the number of revisions kept. If that is one, all earlier revisions were pruned.
    if history::add(&mut planner.transaction, plan.state, stack, revision) == 1 && number > 1 {
        planner.warnings.push("the stack is too large to keep its previous revision, so it cannot be rolled back as a whole; split it into smaller stacks".to_owned());
    }
    Ok(planner.finish(number))
}

/// Returns the file's services that are stopped, except for scheduled jobs.
fn stopped_services<'s>(state: &'s State, spec: &StackSpec) -> Vec<&'s Service> {
    let stored = spec
        .services
        .iter()
        .filter_map(|item| state.service_named(&item.name));
    let stopped = stored.filter(|service| service.stopped_replicas.is_some());
    stopped.map(AsRef::as_ref).collect()
}

/// Returns the existing stack, a removed one without its history, or a new one. Also returns the service revisions that
/// only the discarded history kept.
fn stack_to_deploy(plan: &mut PlanContext<'_>, spec: &StackSpec) -> (Stack, Vec<Arc<Revision>>) {
    if let Some(stored) = plan.state.stack_named(&spec.name) {
        return (Stack::clone(stored), Vec::new());
    }
    let Some(removed) = held_by_lost_nodes(plan.state, &spec.name) else {
        return (new_stack(plan.ids.stack(plan.now), spec), Vec::new());
    };
    let stack = Stack {
        meta: removed.meta.clone(),
        ..new_stack(removed.id, spec)
    };
    (stack, plan.state.orphaned_revisions(&removed.revisions, &[]))
}

/// Ends the backoff of the file's services. This is no change to the stack, so it adds no revision.
fn retry_failing_services(planner: &mut StackPlanner<'_>, plan: &PlanContext<'_>, spec: &StackSpec) {
    for service in spec
        .services
        .iter()
        .filter_map(|desired| plan.state.service_named(&desired.name))
    {
        retry_failing_slots(&mut planner.transaction, plan.state, service, plan.now);
    }
}

/// Returns a removed stack of this name that remains only because the nodes with its tasks are down.
///
/// A deployment takes over such a stack with its networks, secrets and configs, because those nodes may never
/// return.
fn held_by_lost_nodes<'s>(state: &'s State, name: &str) -> Option<&'s Arc<Stack>> {
    state.stacks().find(|stack| {
        let services = state.stack_services(stack.id);
        let mut tasks = services
            .flat_map(|service| state.tasks_of_service(service.id))
            .peekable();
        stack.removed_at.is_some()
            && stack.name.eq_ignore_ascii_case(name)
            && tasks.peek().is_some()
            && tasks.all(|task| lost_since(state, task).is_some())
    })
}

/// Checks the transaction size limit. `transaction` must hold every change except that of the stack object itself.
fn validate_size(transaction: &Transaction) -> Result<(), PlanError> {
    let objects = transaction.changes.len() + 1;
    if objects <= TRANSACTION_OBJECTS_MAX {
        return Ok(());
    }
    Err(ErrorKind::LimitExceeded.error(format!(
        "this deploy changes {objects} objects, and the limit is {TRANSACTION_OBJECTS_MAX}: a service counts as two, and a \
         network, secret or config as one. Split the stack, or deploy it in parts with --only"
    )))
}

/// Returns the stack's default failure action: roll back if any changed service has that failure action, and
/// otherwise pause.
fn default_failure_action(planner: &StackPlanner<'_>) -> StackFailureAction {
    let changed = planner
        .changes
        .iter()
        .filter(|change| change.kind != ChangeKind::Unchanged && matches!(change.key, ObjectKey::Service(_)));
    let services = changed.filter_map(|change| planner.scratch.service_named(&change.name));
    let mut actions = services.map(|stored| stored.settings.update.failure_action);
    if actions.any(|action| action == FailureAction::Rollback) {
        StackFailureAction::Rollback
    } else {
        StackFailureAction::Pause
    }
}

/// Rejects duplicate names, which would change the same object twice.
fn validate_unique_names(spec: &StackSpec) -> Result<(), PlanError> {
    let mut seen = BTreeSet::new();
    match declared_names(spec).find(|(kind, name)| !seen.insert((*kind, fold_name(name)))) {
        Some((kind, name)) => {
            Err(ErrorKind::Invalid.error(format!("{kind} {name:?} is defined twice in the stack")))
        }
        None => Ok(()),
    }
}

/// Returns the kind and the name of each object in the file.
fn declared_names(spec: &StackSpec) -> impl Iterator<Item = (&'static str, &String)> {
    let services = spec.services.iter().map(|item| ("service", &item.name));
    let networks = spec.networks.iter().map(|item| ("network", &item.name));
    let secrets = spec.secrets.iter().map(|item| ("secret", &item.name));
    let configs = spec.configs.iter().map(|item| ("config", &item.name));
    services.chain(networks).chain(secrets).chain(configs)
}

/// Sorts services so that dependencies come first. Planning a service depends on the planned changes to its
/// dependencies.
pub(super) fn sort_by_dependencies(services: &[ServiceSpec]) -> Result<Vec<&ServiceSpec>, PlanError> {
    let nodes = services
        .iter()
        .map(|item| (item.name.as_str(), item.settings.depends_on.as_slice()));
    let order = depends::topological_order(&nodes.collect::<Vec<_>>());
    let order = order.map_err(|error| ErrorKind::Invalid.error(error.to_string()))?;
    Ok(order.into_iter().map(|index| &services[index]).collect())
}

fn new_stack(id: StackId, spec: &StackSpec) -> Stack {
    Stack {
        id,
        meta: Meta::default(),
        name: spec.name.clone(),
        revisions: Vec::new(),
        removed_at: None,
    }
}

/// Creates the file's missing networks. Fails if an existing one differs, because networks are immutable.
fn plan_networks(
    planner: &mut StackPlanner<'_>,
    plan: &mut PlanContext<'_>,
    spec: &StackSpec,
) -> Result<(), PlanError> {
    for desired in &spec.networks {
        let stored = planner.scratch.network_named(&desired.name).cloned();
        if let Some(stored) = stored {
            planner.check_owner("network", &desired.name, stored.stack)?;
            if stored.spec != *desired {
                return Err(ErrorKind::FailedPrecondition.error(format!(
                    "network {} already exists with different settings ({}) and cannot be updated: remove \
                 it first, or use another name",
                    desired.name,
                    network::differences(&stored.spec, desired).join(", ")
                )));
            }
            let key = ObjectKey::Network(stored.id);
            planner.record_change(key, &desired.name, ChangeKind::Unchanged);
            continue;
        }
        let id = plan.ids.network(plan.now);
        let created = network::create(&planner.scratch, id, Some(planner.stack), desired.clone())?;
        let mut transaction = Transaction::new();
        transaction.put(created);
        planner.add_part(transaction)?;
        planner.record_change(ObjectKey::Network(id), &desired.name, ChangeKind::Created);
    }
    Ok(())
}

/// Creates or updates one secret or config.
fn plan_content<I: ContentId>(
    planner: &mut StackPlanner<'_>,
    plan: &mut PlanContext<'_>,
    desired: &ContentSpec,
) -> Result<(), PlanError> {
    let blob_check = match planner.caller.mode {
        RequestMode::Apply => BlobCheck::Required,
        RequestMode::DryRun => BlobCheck::Skipped,
    };
    let mut transaction = Transaction::new();
    let (id, kind) = if let Some(stored) = I::named(&planner.scratch, &desired.name) {
        planner.check_owner(I::NAME, &desired.name, stored.stack)?;
        let kind = put_changed(&mut transaction, plan, stored, (desired, blob_check))?;
        (stored.id, kind)
    } else {
        let id = put_new::<I>(&mut transaction, plan, (desired, blob_check), Some(planner.stack))?;
        (id, ChangeKind::Created)
    };
    planner.add_part(transaction)?;
    planner.record_change(id.key(), &desired.name, kind);
    Ok(())
}

/// Removes the stack's networks, secrets and configs that are neither in the file nor used by a revision. A
/// dry run warns about those that are kept for a rollback.
fn remove_unused(planner: &mut StackPlanner<'_>, spec: &StackSpec, stack: &Stack) -> Result<(), PlanError> {
    let declared = declared_names(spec);
    let declared: BTreeSet<(&str, String)> = declared.map(|(kind, name)| (kind, fold_name(name))).collect();
    let members: Vec<ObjectKey> = planner.scratch.stack_members(planner.stack).cloned().collect();
    let mut kept = Vec::new();
    for key in &members {
        let kind = match key {
            ObjectKey::Network(_) => "network",
            ObjectKey::Secret(_) => "secret",
            ObjectKey::Config(_) => "config",
            ObjectKey::Cluster
            | ObjectKey::Node(_)
            | ObjectKey::Service(_)
            | ObjectKey::Revision(_)
            | ObjectKey::Slot(..)
            | ObjectKey::Task(_)
            | ObjectKey::Volume(_)
            | ObjectKey::Stack(_)
            | ObjectKey::Registry(_)
            | ObjectKey::Operator(_)
            | ObjectKey::Ingress
            | ObjectKey::Certificate(_)
            | ObjectKey::BackupTarget(_)
            | ObjectKey::BackupSeries(_)
            | ObjectKey::Notifier(_)
            | ObjectKey::Outbox => continue,
        };
        let Some(object) = planner.scratch.object(key) else {
            continue;
        };
        let name = object.unique_name().unwrap_or_default().to_owned();
        if declared.contains(&(kind, fold_name(&name))) {
            continue;
        }
        let mut deployed = stack
            .revisions
            .iter()
            .flat_map(|revision| revision.settings.values());
        let protected_a_route = kind == "secret"
            && deployed.any(|settings| settings.routes.iter().any(|route| route.is_protected_by(&name)));
        if protected_a_route || planner.scratch.revisions_using(key).next().is_some() {
            kept.push(format!("{kind} {name}"));
            continue;
        }
        let mut transaction = Transaction::new();
        transaction.guard(Guard::Unreferenced(key.clone())).delete(object);
        planner.add_part(transaction)?;
        planner.record_change(key.clone(), &name, ChangeKind::Removed);
    }
    if planner.caller.mode == RequestMode::DryRun && !kept.is_empty() {
        planner.warnings.push(format!(
            "no longer in the file, but kept while needed for a rollback: {}",
            kept.join(", ")
        ));
    }
    Ok(())
}

/// Creates or updates one service, and records its drift since `last`, the stack's newest revision. `starting` holds
/// the stopped services that the deployment starts.
fn plan_service(
    planner: &mut StackPlanner<'_>,
    plan: &mut PlanContext<'_>,
    desired: &ServiceSpec,
    last: Option<&StackRevision>,
    starting: &[&Service],
) -> Result<(), PlanError> {
    let name = &desired.name;
    let Some(stored) = planner.scratch.service_named(name).cloned() else {
        let stack = planner.stack;
        planner.revise(plan.ids, (name, ChangeKind::Created), |request| {
            revise::create(request, desired.clone(), Some(stack))
        })?;
        return Ok(());
    };
    planner.check_owner("service", name, stored.stack)?;
    let change_kind = match stored.is_stopped() {
        true => ChangeKind::Started,
        false => ChangeKind::Updated,
    };
    let stored = stop::with_saved_count(&stored);
    // A replica count that a rollback restored is not a manual change to keep.
    let before = last.and_then(|last| last.settings.get(&stored.id));
    let before = before.filter(|_| !was_rolled_back(&stored, "replicas"));
    let mut spec = ServiceSpec {
        settings: settings::for_deployment(&stored.settings, &desired.settings, before),
        ..desired.clone()
    };
    let force_update = planner.force_update(&stored, &spec.settings);
    spec.template.force_update = spec.template.force_update.max(force_update);
    keep_spelling(&planner.scratch, &stored, &mut spec);
    planner.revise(plan.ids, (name, change_kind), |request| {
        stop::update_and_start(request, stored.id, spec, starting)
    })?;
    if let (Some(change), Some(last)) = (planner.changes.last_mut(), last) {
        drift::record_drift(change, &planner.scratch, &stored, &desired.settings, last);
    }
    Ok(())
}

/// Returns the declared settings of each service: from this file, or from the last deployment for services
/// that this file omits.
fn declared_settings(
    planner: &StackPlanner<'_>,
    spec: &StackSpec,
    last: Option<&StackRevision>,
) -> BTreeMap<ServiceId, ServiceSettings> {
    let by_file: BTreeMap<String, &ServiceSettings> = spec
        .services
        .iter()
        .map(|item| (fold_name(&item.name), &item.settings))
        .collect();
    let settings_of = |stored: &Service| {
        let from_file = by_file.get(&fold_name(&stored.name)).copied();
        from_file.or_else(|| last?.settings.get(&stored.id)).cloned()
    };
    let live = planner.scratch.live_services(planner.stack);
    let declared = live
        .iter()
        .filter_map(|stored| Some((stored.id, settings_of(stored)?)));
    declared.collect()
}

#[cfg(test)]
mod tests;

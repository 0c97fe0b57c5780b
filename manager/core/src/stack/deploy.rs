//! Plans a stack deployment as one atomic group.
//!
//! Networks, secrets and configs are planned first, then the services in dependency order. Changed secrets
//! and configs get a new version, and changed templates get a new revision. Objects that already match the
//! file are not written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{ConfigId, SecretId, ServiceId, StackId};
use shoal_proto::object::Meta;
use shoal_proto::service::{Service, ServiceSettings, ServiceSpec};
use shoal_proto::stack::{ContentSpec, OnFailure, Stack, StackRevision, StackSpec};
use shoal_proto::update::FailureAction;

use super::draft::{Asker, Draft, StackPlan, Telling, each_in_turn};
use super::{drift, history, outcome, settings};
use crate::content::{Bytes, ContentId, put_changed, put_new};
use crate::network;
use crate::orchestrator::evict::lost_since;
use crate::plan::{Done, Ground, Plan, Refused};
use crate::service::{depends, revise};
use crate::state::limit::TRANSACTION_OBJECTS_MAX;
use crate::state::{Group, Guard, ObjectKey, State, fold_name};

/// A request to deploy a stack.
#[derive(Debug, Clone, Copy)]
pub struct StackOrder<'a> {
    /// The stack as defined in the file.
    pub spec: &'a StackSpec,
    /// Whether to remove objects that are not in the file.
    pub prune: Prune,
    /// The caller and the response mode.
    pub asker: Asker<'a>,
}

/// The objects to remove when they are no longer in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prune {
    /// Keep all objects.
    Nothing,
    /// Remove services, and also the networks, secrets and configs that no revision uses.
    Services,
}

/// Plans a deployment. The resulting group is empty if the stack already matches the file.
///
/// # Errors
/// Fails if any part of the stack is rejected. The message names that part.
pub fn deploy(plan: &mut Plan<'_>, order: &StackOrder<'_>) -> Result<StackPlan, Refused> {
    let spec = order.spec;
    check_names(spec)?;
    let mut former_history = Vec::new();
    let mut stack = match (
        plan.state.stack_named(&spec.name),
        held_by_lost_nodes(plan.state, &spec.name),
    ) {
        (Some(stored), _) => Stack::clone(stored),
        (None, Some(removed)) => {
            former_history = plan.state.only_named_by(&removed.revisions, &[]);
            Stack {
                meta: removed.meta.clone(),
                ..new_stack(removed.id, spec)
            }
        }
        (None, None) => new_stack(plan.ids.stack(plan.now), spec),
    };
    outcome::close(&mut stack, plan.state, plan.now);
    let mut draft = Draft::new(plan, order.asker, stack.id);
    networks(&mut draft, plan, spec)?;
    contents(&mut draft, plan, spec)?;
    let last = stack.revisions.last();
    if order.prune == Prune::Services {
        // Remove services first, to free their ports.
        let named: BTreeSet<String> = spec.services.iter().map(|one| fold_name(&one.name)).collect();
        draft.remove_others(plan.ids, &named)?;
    }
    each_in_turn(&mut draft, in_order(&spec.services)?, |draft, wanted| {
        service(draft, plan, wanted, last)
    })?;
    if order.prune == Prune::Services {
        remove_unused(&mut draft, spec)?;
    }
    let settings = asked(&draft, spec, last);
    if let Some(last) = last.filter(|last| draft.group.is_empty() && last.settings == settings) {
        return Ok(draft.finish(last.number));
    }
    let number = history::next_number(&stack);
    let (services, names) = draft.services();
    let revision = StackRevision {
        number,
        created_at: plan.now,
        by: order.asker.writer.to_owned(),
        services,
        settings,
        names,
        restores: None,
        on_failure: spec.on_failure.unwrap_or_else(|| on_failure(&draft)),
        outcome: Some(history::begun(plan.now)),
    };
    for orphan in former_history {
        draft.group.delete(orphan);
    }
    check_size(&draft.group)?;
    if history::add(&mut draft.group, plan.state, stack, revision) == 1 && number > 1 {
        draft.warnings.push("the stack is too large to keep its previous revision, so it cannot be rolled back as a whole; split it into smaller stacks".to_owned());
    }
    Ok(draft.finish(number))
}

/// Returns a removed stack of this name that remains only because the nodes with its tasks are down.
///
/// A deployment takes over such a stack with its networks, secrets and configs, because those nodes may never
/// return.
fn held_by_lost_nodes<'s>(state: &'s State, name: &str) -> Option<&'s Arc<Stack>> {
    state.stacks().find(|stack| {
        let tasks = state.stack_members(stack.id).filter_map(|key| match key {
            ObjectKey::Service(id) => Some(state.tasks_of_service(*id)),
            _ => None,
        });
        let mut tasks = tasks.flatten().peekable();
        stack.removed_at.is_some()
            && stack.name.eq_ignore_ascii_case(name)
            && tasks.peek().is_some()
            && tasks.all(|task| lost_since(state, task).is_some())
    })
}

/// Checks the transaction size limit. `group` must hold every change except that of the stack object itself.
fn check_size(group: &Group) -> Result<(), Refused> {
    let objects = group.changes.len() + 1;
    if objects <= TRANSACTION_OBJECTS_MAX {
        return Ok(());
    }
    Err(Ground::Limit.refuse(format!(
        "this deploy changes {objects} objects, and the limit is {TRANSACTION_OBJECTS_MAX}: a service counts as two, and a \
         network, secret or config as one. Split the stack, or deploy it in parts with --only"
    )))
}

/// Returns the stack's default failure action: roll back if any changed service has that failure action, and
/// otherwise pause.
fn on_failure(draft: &Draft<'_>) -> OnFailure {
    let changed = draft
        .changes
        .iter()
        .filter(|change| change.what != Done::Unchanged);
    let services = changed.filter_map(|change| draft.scratch.service_named(&change.name));
    let mut actions = services.map(|service| service.settings.update.failure_action);
    if actions.any(|action| action == FailureAction::Rollback) {
        OnFailure::Rollback
    } else {
        OnFailure::Pause
    }
}

/// Rejects duplicate names, which would change the same object twice.
fn check_names(spec: &StackSpec) -> Result<(), Refused> {
    let kinds: [(&str, Vec<&str>); 4] = [
        (
            "service",
            spec.services.iter().map(|one| one.name.as_str()).collect(),
        ),
        (
            "network",
            spec.networks.iter().map(|one| one.name.as_str()).collect(),
        ),
        (
            "secret",
            spec.secrets.iter().map(|one| one.name.as_str()).collect(),
        ),
        (
            "config",
            spec.configs.iter().map(|one| one.name.as_str()).collect(),
        ),
    ];
    for (kind, names) in kinds {
        let mut seen = BTreeSet::new();
        if let Some(twice) = names.iter().find(|name| !seen.insert(fold_name(name))) {
            return Err(Ground::Invalid.refuse(format!("{kind} {twice:?} is in the stack twice")));
        }
    }
    Ok(())
}

/// Sorts services so that dependencies come first. Planning a service depends on the planned changes to its
/// dependencies.
pub(super) fn in_order(services: &[ServiceSpec]) -> Result<Vec<&ServiceSpec>, Refused> {
    let nodes = services
        .iter()
        .map(|one| (one.name.as_str(), one.settings.depends_on.as_slice()));
    let order = depends::in_order(&nodes.collect::<Vec<_>>());
    let order = order.map_err(|error| Ground::Invalid.refuse(error.to_string()))?;
    Ok(order.into_iter().map(|at| &services[at]).collect())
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

fn networks(draft: &mut Draft<'_>, plan: &mut Plan<'_>, spec: &StackSpec) -> Result<(), Refused> {
    for wanted in &spec.networks {
        let stored = draft.scratch.network_named(&wanted.name).cloned();
        if let Some(stored) = stored {
            draft.check_owner("network", &wanted.name, stored.stack)?;
            if stored.spec != *wanted {
                return Err(Ground::Unfit.refuse(format!(
                    "network {} exists with other settings ({}), and a network never changes: remove it first, or \
                     give it another name",
                    wanted.name,
                    network::differences(&stored.spec, wanted).join(", ")
                )));
            }
            draft.note(ObjectKey::Network(stored.id), &wanted.name, Done::Unchanged);
            continue;
        }
        let id = plan.ids.network(plan.now);
        let mut part = Group::new();
        part.put(network::made(
            &draft.scratch,
            id,
            Some(draft.stack),
            wanted.clone(),
        )?);
        draft.take(part)?;
        draft.note(ObjectKey::Network(id), &wanted.name, Done::Created);
    }
    Ok(())
}

fn contents(draft: &mut Draft<'_>, plan: &mut Plan<'_>, spec: &StackSpec) -> Result<(), Refused> {
    for wanted in &spec.secrets {
        content::<SecretId>(draft, plan, wanted)?;
    }
    for wanted in &spec.configs {
        content::<ConfigId>(draft, plan, wanted)?;
    }
    Ok(())
}

fn content<I: ContentId>(
    draft: &mut Draft<'_>,
    plan: &mut Plan<'_>,
    wanted: &ContentSpec,
) -> Result<(), Refused> {
    let bytes = match draft.asker.telling {
        Telling::Outcome => Bytes::Uploaded,
        Telling::Plan => Bytes::Promised,
    };
    let mut part = Group::new();
    let (id, what) = match I::named(&draft.scratch, &wanted.name).cloned() {
        None => (
            put_new::<I>(&mut part, plan, (wanted, bytes), Some(draft.stack))?,
            Done::Created,
        ),
        Some(stored) => {
            draft.check_owner(I::NAME, &wanted.name, stored.stack)?;
            (stored.id, put_changed(&mut part, plan, &stored, (wanted, bytes))?)
        }
    };
    draft.take(part)?;
    draft.note(id.key(), &wanted.name, what);
    Ok(())
}

/// Removes the stack's networks, secrets and configs that are neither in the file nor used by a revision. A
/// dry run warns about those that are kept for a rollback.
fn remove_unused(draft: &mut Draft<'_>, spec: &StackSpec) -> Result<(), Refused> {
    let networks = spec.networks.iter().map(|one| ("network", &one.name));
    let secrets = spec.secrets.iter().map(|one| ("secret", &one.name));
    let configs = spec.configs.iter().map(|one| ("config", &one.name));
    let named = networks.chain(secrets).chain(configs);
    let named: BTreeSet<(&str, String)> = named.map(|(kind, name)| (kind, fold_name(name))).collect();
    let members: Vec<ObjectKey> = draft.scratch.stack_members(draft.stack).cloned().collect();
    let mut kept = Vec::new();
    for key in &members {
        let kind = match key {
            ObjectKey::Network(_) => "network",
            ObjectKey::Secret(_) => "secret",
            ObjectKey::Config(_) => "config",
            _ => continue,
        };
        let Some(object) = draft.scratch.object(key) else {
            continue;
        };
        let name = object.held_name().unwrap_or_default().to_owned();
        if named.contains(&(kind, fold_name(&name))) {
            continue;
        }
        if draft.scratch.revisions_using(key).next().is_some() {
            kept.push(format!("{kind} {name}"));
            continue;
        }
        let mut part = Group::new();
        part.guard(Guard::Unreferenced(key.clone())).delete(object);
        draft.take(part)?;
        draft.note(key.clone(), &name, Done::Removed);
    }
    if draft.asker.telling == Telling::Plan && !kept.is_empty() {
        draft.warnings.push(format!(
            "not in the file any more, but kept for as long as a rollback may need it: {}",
            kept.join(", ")
        ));
    }
    Ok(())
}

fn service(
    draft: &mut Draft<'_>,
    plan: &mut Plan<'_>,
    wanted: &ServiceSpec,
    last: Option<&StackRevision>,
) -> Result<(), Refused> {
    let name = &wanted.name;
    let Some(stored) = draft.scratch.service_named(name).cloned() else {
        let stack = draft.stack;
        draft.revise(plan.ids, (name, Done::Created), |request| {
            revise::create(request, wanted.clone(), Some(stack))
        })?;
        return Ok(());
    };
    draft.check_owner("service", name, stored.stack)?;
    let before = last.and_then(|last| last.settings.get(&stored.id));
    let mut spec = ServiceSpec {
        settings: settings::deployed(&stored.settings, &wanted.settings, before),
        ..wanted.clone()
    };
    let restarts = draft.force_update(&stored, &spec.settings);
    spec.template.force_update = spec.template.force_update.max(restarts);
    draft.revise(plan.ids, (name, Done::Updated), |request| {
        revise::update(request, stored.id, spec)
    })?;
    if let (Some(change), Some(last)) = (draft.changes.last_mut(), last) {
        drift::tell(change, &draft.scratch, &stored, &wanted.settings, last);
    }
    Ok(())
}

/// Returns the declared settings of each service: from this file, or from the last deployment for services
/// that this file omits.
fn asked(
    draft: &Draft<'_>,
    spec: &StackSpec,
    last: Option<&StackRevision>,
) -> BTreeMap<ServiceId, ServiceSettings> {
    let by_file: BTreeMap<String, &ServiceSettings> = spec
        .services
        .iter()
        .map(|one| (fold_name(&one.name), &one.settings))
        .collect();
    let of = |service: &Service| {
        let said = by_file.get(&fold_name(&service.name)).copied();
        said.or_else(|| last?.settings.get(&service.id)).cloned()
    };
    let live = draft.live_services();
    let asked = live.iter().filter_map(|service| Some((service.id, of(service)?)));
    asked.collect()
}

#[cfg(test)]
#[path = "deploy_test.rs"]
mod tests;

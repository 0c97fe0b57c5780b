//! Stack rollback and restart, each as one transaction. A rollback restores an earlier revision under a new
//! number. A restart replaces tasks without changing their spec.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::content::ContentVersion;
use shoal_proto::id::{ServiceId, VersionId};
use shoal_proto::network::ingress_network;
use shoal_proto::service::{NetworkTarget, Service, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::stack::{OnFailure, OutcomeState, Stack, StackRevision};

use super::deploy::in_order;
use super::draft::{Asker, Draft, StackPlan, each_in_turn, live_services};
use super::settings::undone;
use super::{detail, history, outcome};
use crate::ids::IdSource;
use crate::plan::{Done, Ground, Plan, Refused};
use crate::service::revise::{self, RollbackScope};
use crate::service::{Effect, depends};
use crate::state::{ObjectKey, State, fold_name};

/// The trigger of a stack rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Motive {
    /// An operator requested the rollback. Jobs run again with their earlier spec.
    Asked(RollbackScope),
    /// The newest deployment failed. Its changes are reverted, including settings. Jobs are left unchanged,
    /// so that earlier work such as a migration is not repeated.
    Failure,
}

/// A request to roll back a stack.
#[derive(Debug, Clone, Copy)]
pub struct RollbackOrder<'a> {
    /// The stack to roll back.
    pub stack: &'a Stack,
    /// The target revision. Zero selects the newest earlier revision that did not fail.
    pub to: u64,
    /// The trigger, which determines how settings and jobs are treated.
    pub motive: Motive,
    /// The caller.
    pub asker: Asker<'a>,
}

/// Plans a rollback. Restores each service's template from the target revision, recreates services that were
/// removed since, and removes services that were added since.
///
/// Settings are restored only on request, or if a failed deployment changed them.
///
/// # Errors
/// Fails if the revision does not exist, an object that it needs was deleted, or the stack already matches
/// it.
pub fn rollback(plan: &mut Plan<'_>, order: &RollbackOrder<'_>) -> Result<StackPlan, Refused> {
    let stack = order.stack;
    let target = history::target(stack, order.to)?;
    let mut draft = Draft::new(plan, order.asker, stack.id);
    let mut back = Back {
        stack,
        target,
        motive: order.motive,
        settings: BTreeMap::new(),
    };
    let mut wanted: Vec<(String, ServiceId)> = target
        .services
        .keys()
        .map(|id| (detail::name(plan.state, target, *id), *id))
        .collect();
    wanted.sort();
    let then = wanted
        .iter()
        .filter_map(|(_, id)| detail::service(plan.state, target, *id));
    let then: Vec<ServiceSpec> = then.collect();
    let in_turn = in_order(&then)?;
    wanted.sort_by_key(|(name, _)| in_turn.iter().position(|one| one.name == *name));
    // Remove services first, to free their ports.
    let named: BTreeSet<String> = wanted.iter().map(|(name, _)| fold_name(name)).collect();
    draft.remove_others(plan.ids, &named)?;
    each_in_turn(&mut draft, &wanted, |draft, (name, id)| {
        back.bring(draft, plan, (name, *id))
    })?;
    let (services, names) = draft.services();
    let newest = history::find(stack, 0)?;
    if draft.group.is_empty() && newest.services == services && newest.settings == back.settings {
        return Err(Ground::Unfit.refuse(format!(
            "stack {0} has the content of revision {1} already: name another one with `--to`, `shoal stack history {0}` \
             lists them",
            stack.name, target.number
        )));
    }
    let number = history::next_number(stack);
    let revision = StackRevision {
        number,
        created_at: plan.now,
        by: order.asker.writer.to_owned(),
        services,
        settings: back.settings,
        names,
        restores: Some(target.number),
        // A failed rollback must not trigger another rollback.
        on_failure: OnFailure::Pause,
        outcome: Some(history::begun(plan.now)),
    };
    let mut next = Stack::clone(stack);
    outcome::close(&mut next, plan.state, plan.now);
    let before = next.revisions.last_mut().and_then(|last| last.outcome.as_mut());
    if let Some(before) = before.filter(|before| before.state == OutcomeState::TurnsBack) {
        (before.state, before.since) = (OutcomeState::RolledBack, plan.now);
    }
    history::add(&mut draft.group, plan.state, next, revision);
    Ok(draft.finish(number))
}

/// The working state of a rollback that is being planned.
struct Back<'s> {
    stack: &'s Stack,
    target: &'s StackRevision,
    motive: Motive,
    /// The baseline settings to record in the new revision. They remain those of the newest stack file unless
    /// the rollback restores settings too. Otherwise, the next deployment would compare the file's replica
    /// count with the wrong baseline.
    settings: BTreeMap<ServiceId, ServiceSettings>,
}

impl Back<'_> {
    fn bring(
        &mut self,
        draft: &mut Draft<'_>,
        plan: &mut Plan<'_>,
        (name, id): (&str, ServiceId),
    ) -> Result<(), Refused> {
        let then = detail::service(plan.state, self.target, id).ok_or_else(|| {
            self.impossible(&format!(
                "what service {name} was made of then is not kept any more"
            ))
        })?;
        if let Some(missing) = missing(&draft.scratch, &then.template) {
            return Err(self.impossible(&format!("service {name} used {missing} then, which is gone")));
        }
        let ServiceSpec {
            settings,
            mut template,
            ..
        } = then.clone();
        let Some(live) = draft.scratch.service_named(name).cloned() else {
            draft.revise(plan.ids, (name, Done::Created), |request| {
                revise::create(request, then.clone(), Some(self.stack.id))
            })?;
            if let Some(made) = draft.scratch.service_named(name) {
                self.settings.insert(made.id, settings);
            }
            return Ok(());
        };
        draft.check_owner("service", name, live.stack)?;
        let last = self.stack.revisions.last();
        let last = last.and_then(|last| last.settings.get(&live.id));
        let stays = self.motive == Motive::Failure && live.settings.mode.is_job();
        let (asked, counts) = match (self.motive, last) {
            (Motive::Asked(RollbackScope::ContentAndSettings), _) => (Some(settings.clone()), settings),
            (Motive::Failure, Some(last)) if !stays => {
                let (asked, counts) = undone(&live.settings, last, &settings);
                (Some(asked), counts)
            }
            _ => (None, last.cloned().unwrap_or(settings)),
        };
        self.settings.insert(live.id, counts);
        if stays {
            return Ok(());
        }
        template.force_update = draft.force_update(&live, asked.as_ref().unwrap_or(&live.settings));
        let effect = draft.revise(plan.ids, (name, Done::Updated), |request| {
            revise::restore(request, live.id, template, asked)
        })?;
        if let (Effect::Rollout, Some(change)) = (effect, draft.changes.last_mut()) {
            change.what = Done::RolledBack;
        }
        Ok(())
    }

    fn impossible(&self, why: &str) -> Refused {
        Ground::Unfit.refuse(format!(
            "stack {} cannot go back to revision {}: {why}",
            self.stack.name, self.target.number
        ))
    }
}

/// Describes the first network, secret version or config version that the template needs and that no longer
/// exists.
fn missing(state: &State, template: &TaskTemplate) -> Option<String> {
    let lacks = |versions: Option<&[ContentVersion]>, id: Option<VersionId>| {
        versions.is_none_or(|versions| id.is_some_and(|id| versions.iter().all(|one| one.id != id)))
    };
    for used in &template.networks {
        // The ingress network is checked later, when the service is created.
        if let NetworkTarget::Cluster(id) = &used.network
            && *id != ingress_network()
            && state.network(*id).is_none()
        {
            return Some(ObjectKey::Network(*id).to_string());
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
/// # Errors
/// Fails if a name matches no service of the stack.
pub fn restart(
    plan: &mut Plan<'_>,
    (stack, services): (&Stack, &[String]),
    asker: Asker<'_>,
) -> Result<StackPlan, Refused> {
    let live = live_services(plan.state, stack.id);
    let meant = meant(&stack.name, &live, services)?;
    let mut draft = Draft::new(plan, asker, stack.id);
    let nodes: Vec<depends::Node<'_>> = live
        .iter()
        .map(|service| (service.name.as_str(), service.settings.depends_on.as_slice()))
        .collect();
    let order = depends::in_order(&nodes).map_err(|error| Ground::Broken.refuse(error.to_string()))?;
    // Restart in dependency order. A dependent service restarts too if its `depends_on` entry requests that.
    for service in order.into_iter().map(|at| &live[at]) {
        if meant.contains(&service.id) || draft.restarts(&service.settings) {
            restart_one(&mut draft, plan.ids, (&service.name, service.id))?;
        }
    }
    let newest = history::find(stack, 0)?.number;
    Ok(draft.finish(newest))
}

/// Resolves service names, with or without the stack prefix, to ids. An empty list selects all services.
pub(super) fn meant(
    stack: &str,
    live: &[Arc<Service>],
    services: &[String],
) -> Result<Vec<ServiceId>, Refused> {
    if services.is_empty() {
        return Ok(live.iter().map(|service| service.id).collect());
    }
    let mut meant = Vec::new();
    for wanted in services {
        let full = fold_name(&format!("{stack}_{wanted}"));
        let is = |name: &str| fold_name(name) == fold_name(wanted) || fold_name(name) == full;
        let found = live.iter().find(|service| is(&service.name)).ok_or_else(|| {
            let names: Vec<&str> = live.iter().map(|service| service.name.as_str()).collect();
            Ground::Missing.refuse(format!(
                "stack {stack} has no service {wanted:?}: it has {}",
                names.join(", ")
            ))
        })?;
        if meant.iter().all(|one: &ServiceId| *one != found.id) {
            meant.push(found.id);
        }
    }
    Ok(meant)
}

fn restart_one(
    draft: &mut Draft<'_>,
    ids: &mut IdSource,
    (name, id): (&str, ServiceId),
) -> Result<(), Refused> {
    let gone = || Ground::Broken.refuse(format!("service {name} has no revision"));
    let service = draft.scratch.service(id).ok_or_else(gone)?;
    let mut spec = draft.scratch.spec_of(service).ok_or_else(gone)?;
    spec.template.force_update += 1;
    draft.revise(ids, (name, Done::Restarted), |request| {
        revise::update(request, id, spec)
    })?;
    Ok(())
}

#[cfg(test)]
#[path = "rollback_test.rs"]
mod tests;

//! Builds one stack transaction from its parts. Each part is applied to a scratch copy of the state, so later
//! parts see the names, ports and networks that earlier parts created.
//!
//! A *part* is the transaction for one network, secret, config or service. Its *guards* are the preconditions
//! that must still hold when the combined transaction is applied.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{RevisionId, ServiceId, StackId};
use shoal_proto::object::Cause;
use shoal_proto::object::service::{Service, ServiceSettings};
use shoal_proto::time::Timestamp;

use super::detail;
use super::response::{StackChange, StackResponse};
use crate::allocator::port;
use crate::ids::IdSource;
use crate::ops::backup::request::reduction_warnings;
use crate::ops::service::revise::{self, ReviseError};
use crate::ops::service::{ServiceEffect, ServicePlan};
use crate::ops::{ChangeKind, ErrorKind, PlanContext, PlanError};
use crate::state::predicates::running_traits;
use crate::state::{Change, Guard, ObjectKey, Proposal, State, Transaction, fold_name};

/// Whether a stack request is applied or only previewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestMode {
    /// Apply the request and report the effect on each object.
    Apply,
    /// Dry run that also reports each service's old and new spec. Secret and config data need not be
    /// uploaded.
    DryRun,
}

/// The caller of a stack request.
#[derive(Debug, Clone, Copy)]
pub struct StackCaller<'a> {
    /// The operator's name, recorded with each changed setting.
    pub writer: &'a str,
    /// The cause to attach to the proposal.
    pub cause: &'a Cause,
    /// Whether the request is a dry run.
    pub mode: RequestMode,
}

/// A planned stack request.
#[derive(Debug)]
pub struct StackPlan {
    /// The changes to propose.
    pub transaction: Transaction,
    /// The response to return once the changes are committed.
    pub response: StackResponse,
}

/// The transaction of a stack request under construction, and the state that it would produce.
pub(super) struct StackPlanner<'a> {
    /// A copy of the state with the parts so far applied.
    pub(super) scratch: State,
    /// The guards and changes of the parts so far.
    pub(super) transaction: Transaction,
    /// The effect on each object, for the response.
    pub(super) changes: Vec<StackChange>,
    pub(super) warnings: Vec<String>,
    pub(super) stack: StackId,
    pub(super) caller: StackCaller<'a>,
    /// The state before the transaction.
    before: &'a State,
    now: Timestamp,
    /// Case-folded names of the existing services that get new tasks.
    restarted: BTreeSet<String>,
}

impl<'a> StackPlanner<'a> {
    pub(super) fn new(plan: &PlanContext<'a>, caller: StackCaller<'a>, stack: StackId) -> Self {
        Self {
            scratch: plan.state.clone(),
            transaction: Transaction::new(),
            changes: Vec::new(),
            warnings: Vec::new(),
            stack,
            caller,
            before: plan.state,
            now: plan.now,
            restarted: BTreeSet::new(),
        }
    }

    /// Applies `part` to the scratch state and, if that succeeds, adds it to the transaction.
    pub(super) fn add_part(&mut self, part: Transaction) -> Result<(), PlanError> {
        if part.is_empty() {
            return Ok(());
        }
        let proposal = Proposal::new(self.now, self.caller.cause.clone(), vec![part.clone()]);
        let applied = self.scratch.apply(self.scratch.index() + 1, &proposal);
        for result in &applied.results {
            // A conflict on the scratch state rejects the request.
            result.as_ref()?;
        }
        self.transaction.guards.extend(part.guards);
        self.transaction.changes.extend(part.changes);
        Ok(())
    }

    pub(super) fn record_change(&mut self, key: ObjectKey, name: &str, change_kind: ChangeKind) {
        self.changes.push(StackChange::new(key, name, change_kind));
    }

    /// Plans a change to one service and adds it to the transaction. Records it as `change_kind`, or as
    /// unchanged if it has no effect.
    pub(super) fn revise(
        &mut self,
        ids: &mut IdSource,
        (name, change_kind): (&str, ChangeKind),
        change: impl FnOnce(&mut revise::ReviseRequest<'_>) -> Result<ServicePlan, ReviseError>,
    ) -> Result<ServiceEffect, PlanError> {
        let planned = change(&mut revise::ReviseRequest {
            state: &self.scratch,
            ids,
            now: self.now,
            writer: self.caller.writer,
        });
        let planned = planned.map_err(|error| {
            let PlanError { kind, message } = error.into();
            kind.error(format!("service {name}: {message}"))
        })?;
        let ServicePlan {
            service,
            transaction,
            effect,
        } = planned;
        self.add_part(transaction)?;
        let change_kind = if effect == ServiceEffect::Unchanged {
            ChangeKind::Unchanged
        } else {
            change_kind
        };
        self.record_change(ObjectKey::Service(service.id), &service.name, change_kind);
        if effect == ServiceEffect::Rollout && self.before.service(service.id).is_some() {
            self.restarted.insert(fold_name(&service.name));
        }
        match (effect, self.caller.mode) {
            (ServiceEffect::Unchanged, _) => {}
            (_, RequestMode::DryRun) => self.record_specs(service.id, effect),
            (_, RequestMode::Apply) => self.record_image_digests(service.id),
        }
        Ok(effect)
    }

    /// Returns the `force_update` counter for a service. The current value is kept, because a manual restart
    /// is not drift. It is incremented if the service must restart with a dependency.
    pub(super) fn force_update(&self, service: &Service, settings: &ServiceSettings) -> u64 {
        let current = self.scratch.revision(service.revision);
        let current = current.map_or(0, |current| current.template.force_update);
        current + u64::from(self.must_restart(settings))
    }

    /// Returns whether a service with these settings must restart because one of its dependencies gets new
    /// tasks.
    pub(super) fn must_restart(&self, settings: &ServiceSettings) -> bool {
        let mut dependencies = settings.depends_on.iter();
        dependencies
            .any(|dependency| dependency.restart && self.restarted.contains(&fold_name(&dependency.service)))
    }

    /// Adds the service's old and new spec to the last recorded change.
    fn record_specs(&mut self, id: ServiceId, effect: ServiceEffect) {
        let stored = self.before.service(id);
        let before = stored.and_then(|stored| self.before.spec_of(stored));
        let live = self
            .scratch
            .service(id)
            .filter(|service| service.removed_at.is_none());
        let after = live.and_then(|live| self.scratch.spec_of(live));
        if let Some(change) = self.changes.last_mut() {
            change.replaces_tasks = effect == ServiceEffect::Rollout
                && before.is_some()
                && after
                    .as_ref()
                    .is_some_and(|after| after.settings.schedule.is_none());
            change.starts_release =
                change.replaces_tasks && live.is_some_and(|live| live.unpromoted_release().is_some());
            change.reverts_release = stored
                .zip(live)
                .is_some_and(|(stored, live)| is_reverted(&self.scratch, stored, live));
            change.traits = stored
                .map(|stored| running_traits(self.before, stored))
                .unwrap_or_default();
            change.before = before;
            change.after = after;
        }
    }

    /// Adds the old and new image digest to the last recorded change, if they differ.
    fn record_image_digests(&mut self, id: ServiceId) {
        let digest = |state: &State| {
            let revision = state.revision(state.service(id)?.revision)?;
            revision.template.container.image_digest.clone()
        };
        if let Some(before) = digest(self.before)
            && let Some(after) = digest(&self.scratch)
            && let Some(change) = self.changes.last_mut()
        {
            change.digest = (before != after).then_some((before, after));
        }
    }

    /// Rejects an existing object that does not belong to this stack.
    pub(super) fn check_owner(
        &self,
        kind: &str,
        name: &str,
        owner: Option<StackId>,
    ) -> Result<(), PlanError> {
        if owner == Some(self.stack) {
            return Ok(());
        }
        let ownership = match owner.and_then(|owner| self.scratch.stack(owner)) {
            Some(stack) if stack.removed_at.is_some() => {
                return Err(ErrorKind::Transient.error(format!(
                    "{kind} {name} belongs to stack {}, which is still being removed: try again when it is gone",
                    stack.name
                )));
            }
            Some(stack) => format!("belongs to stack {}", stack.name),
            None => "belongs to no stack".to_owned(),
        };
        Err(ErrorKind::AlreadyInUse.error(format!(
            "{kind} {name} already exists and {ownership}: choose another name, or remove it"
        )))
    }

    /// Removes the stack's services that are not in `kept_names`, which holds case-folded names.
    pub(super) fn remove_services_except(
        &mut self,
        ids: &mut IdSource,
        kept_names: &BTreeSet<String>,
    ) -> Result<(), PlanError> {
        for service in self.scratch.live_services(self.stack) {
            if kept_names.contains(&fold_name(&service.name)) {
                continue;
            }
            self.revise(ids, (&service.name, ChangeKind::Removed), |request| {
                revise::remove(request, service.id)
            })?;
        }
        Ok(())
    }

    /// Returns the desired revision and the name of each service in the stack.
    pub(super) fn services(&self) -> (BTreeMap<ServiceId, RevisionId>, BTreeMap<ServiceId, String>) {
        let live = self.scratch.live_services(self.stack);
        let revisions = live.iter().map(|service| (service.id, service.revision));
        let names = live.iter().map(|service| (service.id, service.name.clone()));
        (revisions.collect(), names.collect())
    }

    /// Returns the finished plan, with removals listed last. `revision` is the stack's newest revision number
    /// after the request.
    pub(super) fn finish(mut self, revision: u64) -> StackPlan {
        self.warnings
            .extend(reduction_warnings(self.before, &self.transaction));
        self.changes
            .sort_by_key(|change| change.kind == ChangeKind::Removed);
        let specs = self
            .changes
            .iter()
            .flat_map(|change| [&change.before, &change.after]);
        let names = detail::names(&self.scratch, specs.flatten().map(|spec| &spec.template));
        let response = StackResponse {
            id: self.stack,
            revision,
            changes: std::mem::take(&mut self.changes),
            warnings: std::mem::take(&mut self.warnings),
            names: (self.caller.mode == RequestMode::DryRun).then_some(names),
        };
        StackPlan {
            transaction: self.into_transaction(),
            response,
        }
    }

    /// Returns the combined transaction, without the guards that the transaction itself satisfies.
    ///
    /// Each part's guards assume that the earlier parts are applied, but the combined guards are checked
    /// against the original state. So guards on objects that the transaction creates, and on ports that it
    /// releases, are dropped.
    fn into_transaction(self) -> Transaction {
        let (mut transaction, before) = (self.transaction, self.before);
        let created: BTreeSet<ObjectKey> = transaction
            .changes
            .iter()
            .filter_map(|change| match change {
                Change::Put(object) if object.meta().version == 0 => Some(object.key()),
                _ => None,
            })
            .collect();
        let is_satisfied_internally = |guard: &Guard| match guard {
            Guard::Exists(key) => created.contains(key),
            Guard::PortFree {
                service,
                protocol,
                port,
            } => {
                let mut holders = before.port_holders(*protocol, *port);
                holders.any(|holder| holder != *service)
            }
            _ => false,
        };
        transaction.guards.retain(|guard| !is_satisfied_internally(guard));
        transaction
    }
}

/// Plans each service with `plan_one`, resolving port conflicts within the stack.
///
/// A service that fails because another holds its port is retried after the others. If services swap ports,
/// no order works. The rest are then planned as if all ports were free, and only the final state is checked.
pub(super) fn plan_services<'a, T: Copy>(
    planner: &mut StackPlanner<'a>,
    services: impl IntoIterator<Item = T>,
    mut plan_one: impl FnMut(&mut StackPlanner<'a>, T) -> Result<(), PlanError>,
) -> Result<(), PlanError> {
    let mut deferred = Vec::new();
    for service in services {
        match plan_one(planner, service) {
            // Once a service is deferred, later ones may fail because they depend on it. Defer those too.
            Err(error) if error.kind == ErrorKind::AlreadyInUse || !deferred.is_empty() => {
                deferred.push(service)
            }
            result => result?,
        }
    }
    // Retry the deferred services. On another conflict, ignore the allocated ports from then on.
    let mut conflict = None;
    for service in deferred {
        match plan_one(planner, service) {
            Err(error) if error.kind == ErrorKind::AlreadyInUse => {
                conflict.get_or_insert(error);
                planner.scratch.clear_port_index();
                plan_one(planner, service)?;
            }
            result => result?,
        }
    }
    match conflict {
        Some(error) if port::has_conflict(&planner.scratch) => Err(error),
        _ => Ok(()),
    }
}

/// Returns whether a change ends a service's release by returning to the old set, which is still running.
fn is_reverted(state: &State, before: &Service, after: &Service) -> bool {
    let (Some(release), Some(rollout), None) = (&before.release, &before.rollout, &after.release) else {
        return false;
    };
    let digest = |id| state.revision(id).map(|revision| revision.digest);
    let is_old_set_live = !release.is_promoted() || after.live_set == release.other_set;
    is_old_set_live && digest(rollout.from) == digest(after.revision)
}

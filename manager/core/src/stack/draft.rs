//! Builds one stack transaction from its parts. Each part is applied to a scratch copy of the state, so later
//! parts see the names, ports and networks that earlier parts created.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{RevisionId, ServiceId, StackId};
use shoal_proto::object::Cause;
use shoal_proto::service::{Service, ServiceSettings};
use shoal_proto::time::Timestamp;

use super::answer::{StackChange, StackDeployed};
use super::detail;
use crate::allocator::port;
use crate::ids::IdSource;
use crate::plan::{Done, Ground, Plan, Refused};
use crate::service::revise::{self, ReviseError};
use crate::service::{Effect, Planned};
use crate::state::{Change, Group, Guard, ObjectKey, Proposal, State, fold_name};

/// Whether a stack request is applied or only previewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Telling {
    /// Apply the request and report the effect on each object.
    Outcome,
    /// Dry run that also reports each service's old and new spec. Secret and config data need not be
    /// uploaded.
    Plan,
}

/// The caller of a stack request.
#[derive(Debug, Clone, Copy)]
pub struct Asker<'a> {
    /// The operator's name, recorded with each changed setting.
    pub writer: &'a str,
    /// The cause to attach to the proposal.
    pub cause: &'a Cause,
    /// Whether the request is a dry run.
    pub telling: Telling,
}

/// A planned stack request.
#[derive(Debug)]
pub struct StackPlan {
    /// The changes to propose.
    pub group: Group,
    /// The response to return once the changes are committed.
    pub answer: StackDeployed,
}

/// A stack transaction under construction, and the state that it would produce.
pub(super) struct Draft<'a> {
    pub(super) scratch: State,
    pub(super) group: Group,
    pub(super) changes: Vec<StackChange>,
    /// Warnings for the operator.
    pub(super) warnings: Vec<String>,
    pub(super) stack: StackId,
    pub(super) asker: Asker<'a>,
    before: &'a State,
    now: Timestamp,
    /// Case-folded names of the existing services that get new tasks.
    rolled: BTreeSet<String>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(plan: &Plan<'a>, asker: Asker<'a>, stack: StackId) -> Self {
        Self {
            scratch: plan.state.clone(),
            group: Group::new(),
            changes: Vec::new(),
            warnings: Vec::new(),
            stack,
            asker,
            before: plan.state,
            now: plan.now,
            rolled: BTreeSet::new(),
        }
    }

    /// Applies `part` to the scratch state and, if that succeeds, adds it to the transaction.
    pub(super) fn take(&mut self, part: Group) -> Result<(), Refused> {
        if part.is_empty() {
            return Ok(());
        }
        let proposal = Proposal::new(self.now, self.asker.cause.clone(), vec![part.clone()]);
        let applied = self.scratch.apply(self.scratch.index() + 1, &proposal);
        for result in &applied.results {
            result.as_ref()?;
        }
        self.group.guards.extend(part.guards);
        self.group.changes.extend(part.changes);
        Ok(())
    }

    pub(super) fn note(&mut self, key: ObjectKey, name: &str, what: Done) {
        self.changes.push(StackChange::new(key, name, what));
    }

    /// Plans a change to one service and adds it to the transaction. Records it as `what`, or as unchanged if
    /// it has no effect.
    pub(super) fn revise(
        &mut self,
        ids: &mut IdSource,
        (name, what): (&str, Done),
        change: impl FnOnce(&mut revise::Request<'_>) -> Result<Planned, ReviseError>,
    ) -> Result<Effect, Refused> {
        let planned = change(&mut revise::Request {
            state: &self.scratch,
            ids,
            now: self.now,
            writer: self.asker.writer,
        });
        let planned = planned.map_err(|error| {
            let Refused { ground, words } = error.into();
            ground.refuse(format!("service {name}: {words}"))
        })?;
        let Planned {
            service,
            group,
            effect,
        } = planned;
        self.take(group)?;
        let what = if effect == Effect::Unchanged {
            Done::Unchanged
        } else {
            what
        };
        self.note(ObjectKey::Service(service.id), &service.name, what);
        if effect == Effect::Rollout && self.before.service(service.id).is_some() {
            self.rolled.insert(fold_name(&service.name));
        }
        match (effect, self.asker.telling) {
            (Effect::Unchanged, _) => {}
            (_, Telling::Plan) => self.tell_how(service.id, effect),
            (_, Telling::Outcome) => self.tell_digest(service.id),
        }
        Ok(effect)
    }

    /// Returns the `force_update` counter for a service. The current value is kept, because a manual restart
    /// is not drift. It is incremented if the service must restart with a dependency.
    pub(super) fn force_update(&self, service: &Service, settings: &ServiceSettings) -> u64 {
        let current = self.scratch.revision(service.revision);
        let current = current.map_or(0, |current| current.template.force_update);
        current + u64::from(self.restarts(settings))
    }

    /// Returns whether a service with these settings must restart because one of its dependencies gets new
    /// tasks.
    pub(super) fn restarts(&self, settings: &ServiceSettings) -> bool {
        let mut others = settings.depends_on.iter();
        others.any(|other| other.restart && self.rolled.contains(&fold_name(&other.service)))
    }

    /// Adds the service's old and new spec to the last recorded change.
    fn tell_how(&mut self, id: ServiceId, effect: Effect) {
        let stored = self.before.service(id);
        let before = stored.and_then(|stored| self.before.spec_of(stored));
        let live = self.scratch.service(id).filter(|one| one.removed_at.is_none());
        let after = live.and_then(|live| self.scratch.spec_of(live));
        if let Some(change) = self.changes.last_mut() {
            change.rolls = effect == Effect::Rollout && before.is_some() && after.is_some();
            change.before = before;
            change.after = after;
        }
    }

    /// Adds the old and new image digest to the last recorded change, if they differ.
    fn tell_digest(&mut self, id: ServiceId) {
        let digest = |state: &State| {
            let revision = state.revision(state.service(id)?.revision)?;
            revision.template.container.image_digest.clone()
        };
        let both = digest(self.before).zip(digest(&self.scratch));
        if let (Some(change), Some((before, after))) = (self.changes.last_mut(), both) {
            change.digest = (before != after).then_some((before, after));
        }
    }

    /// Rejects an existing object that does not belong to this stack.
    pub(super) fn check_owner(&self, kind: &str, name: &str, owner: Option<StackId>) -> Result<(), Refused> {
        if owner == Some(self.stack) {
            return Ok(());
        }
        let whose = match owner.and_then(|owner| self.scratch.stack(owner)) {
            Some(stack) if stack.removed_at.is_some() => {
                return Err(Ground::Passing.refuse(format!(
                    "{kind} {name} belongs to stack {}, which is still being removed: try again when it is gone",
                    stack.name
                )));
            }
            Some(stack) => format!("belongs to stack {}", stack.name),
            None => "belongs to no stack".to_owned(),
        };
        Err(Ground::Taken.refuse(format!(
            "{kind} {name} exists already and {whose}: choose another name, or remove it"
        )))
    }

    /// Removes the stack's services that are not in `named`, which holds case-folded names.
    pub(super) fn remove_others(
        &mut self,
        ids: &mut IdSource,
        named: &BTreeSet<String>,
    ) -> Result<(), Refused> {
        for service in self.live_services() {
            if named.contains(&fold_name(&service.name)) {
                continue;
            }
            self.revise(ids, (&service.name, Done::Removed), |request| {
                revise::remove(request, service.id)
            })?;
        }
        Ok(())
    }

    pub(super) fn live_services(&self) -> Vec<Arc<Service>> {
        live_services(&self.scratch, self.stack)
    }

    /// Returns the desired revision and the name of each service in the stack.
    pub(super) fn services(&self) -> (BTreeMap<ServiceId, RevisionId>, BTreeMap<ServiceId, String>) {
        let live = self.live_services();
        let runs = live.iter().map(|service| (service.id, service.revision));
        let named = live.iter().map(|service| (service.id, service.name.clone()));
        (runs.collect(), named.collect())
    }

    /// Returns the finished plan, with removals listed last. `revision` is the stack's newest revision number
    /// after the request.
    pub(super) fn finish(mut self, revision: u64) -> StackPlan {
        self.changes.sort_by_key(|change| change.what == Done::Removed);
        let told = self
            .changes
            .iter()
            .flat_map(|change| [&change.before, &change.after]);
        let names = detail::names(&self.scratch, told.flatten().map(|spec| &spec.template));
        let answer = StackDeployed {
            id: self.stack,
            revision,
            changes: std::mem::take(&mut self.changes),
            warnings: std::mem::take(&mut self.warnings),
            names: (self.asker.telling == Telling::Plan).then_some(names),
        };
        StackPlan {
            group: self.whole(),
            answer,
        }
    }

    /// Returns the combined group, without the guards that the transaction itself satisfies.
    ///
    /// Each part's guards assume that the earlier parts are applied, but the combined guards are checked
    /// against the original state. So guards on objects that the transaction creates, and on ports that it
    /// releases, are dropped.
    fn whole(self) -> Group {
        let (mut group, before) = (self.group, self.before);
        let made: BTreeSet<ObjectKey> = group
            .changes
            .iter()
            .filter_map(|change| match change {
                Change::Put(object) if object.meta().version == 0 => Some(object.key()),
                _ => None,
            })
            .collect();
        let goes_without_saying = |guard: &Guard| match guard {
            Guard::Exists(key) => made.contains(key),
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
        group.guards.retain(|guard| !goes_without_saying(guard));
        group
    }
}

/// Plans each service with `act`, resolving port conflicts within the stack.
///
/// A service that fails because another holds its port is retried after the others. If services swap ports,
/// no order works. The rest are then planned as if all ports were free, and only the final state is checked.
pub(super) fn each_in_turn<'a, T: Copy>(
    draft: &mut Draft<'a>,
    all: impl IntoIterator<Item = T>,
    mut act: impl FnMut(&mut Draft<'a>, T) -> Result<(), Refused>,
) -> Result<(), Refused> {
    let mut again = Vec::new();
    for one in all {
        match act(draft, one) {
            // Once a service is deferred, later ones may fail because they depend on it. Defer those too.
            Err(refused) if refused.ground == Ground::Taken || !again.is_empty() => again.push(one),
            done => done?,
        }
    }
    let mut conflict = None;
    for one in again {
        match act(draft, one) {
            Err(refused) if refused.ground == Ground::Taken => {
                conflict.get_or_insert(refused);
                draft.scratch.clear_port_index();
                act(draft, one)?;
            }
            done => done?,
        }
    }
    conflict
        .filter(|_| port::has_conflict(&draft.scratch))
        .map_or(Ok(()), Err)
}

/// Returns the services of a stack that have not been removed.
#[must_use]
pub fn live_services(state: &State, stack: StackId) -> Vec<Arc<Service>> {
    let services = state.stack_members(stack).filter_map(|key| match key {
        ObjectKey::Service(id) => state.service(*id),
        _ => None,
    });
    services
        .filter(|service| service.removed_at.is_none())
        .cloned()
        .collect()
}

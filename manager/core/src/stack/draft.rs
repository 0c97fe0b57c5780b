//! One transaction about a stack while it is put together. Each part is tried on a copy of the state, so that the next
//! one sees what it made: names, ports, networks.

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

/// How much is told of what is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Telling {
    /// What happened to each thing.
    Outcome,
    /// And how each service is and would be: nothing is written, and bytes need not be there.
    Plan,
}

/// Who asks, and how much is told.
#[derive(Debug, Clone, Copy)]
pub struct Asker<'a> {
    /// In whose name settings are written.
    pub writer: &'a str,
    /// What the proposal will carry.
    pub cause: &'a Cause,
    /// How much.
    pub telling: Telling,
}

/// An order that was planned.
#[derive(Debug)]
pub struct StackPlan {
    /// What to propose.
    pub group: Group,
    /// What is answered once that is done.
    pub answer: StackDeployed,
}

/// What was decided so far, and the state as it would be then.
pub(super) struct Draft<'a> {
    pub(super) scratch: State,
    pub(super) group: Group,
    pub(super) changes: Vec<StackChange>,
    /// What else whoever asked should know.
    pub(super) warnings: Vec<String>,
    pub(super) stack: StackId,
    pub(super) asker: Asker<'a>,
    before: &'a State,
    now: Timestamp,
    /// Folded names of services that were there before and get new tasks.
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

    /// Takes a part over, tried on the copy first.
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

    /// Plans a change of one service on the copy, takes it over and notes `what` happened, unless nothing did.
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

    /// The number of restarts by force that a service is to have. The current one, as that somebody had it restarted
    /// says nothing about what it is; one more where a service that it depends on gets new tasks, too.
    pub(super) fn force_update(&self, service: &Service, settings: &ServiceSettings) -> u64 {
        let current = self.scratch.revision(service.revision);
        let current = current.map_or(0, |current| current.template.force_update);
        current + u64::from(self.restarts(settings))
    }

    /// Whether a service with these settings gets new tasks because one that it depends on does.
    pub(super) fn restarts(&self, settings: &ServiceSettings) -> bool {
        let mut others = settings.depends_on.iter();
        others.any(|other| other.restart && self.rolled.contains(&fold_name(&other.service)))
    }

    /// Adds to the last change how its service is and would be.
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

    /// Adds to the last change that its service is pinned to another image now.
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

    /// A thing of this name that is not the stack's is not taken over.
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

    /// Removes the services of the stack that are not among these names, which are folded.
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

    /// What each service of the stack is to run, and its name.
    pub(super) fn services(&self) -> (BTreeMap<ServiceId, RevisionId>, BTreeMap<ServiceId, String>) {
        let live = self.live_services();
        let runs = live.iter().map(|service| (service.id, service.revision));
        let named = live.iter().map(|service| (service.id, service.name.clone()));
        (runs.collect(), named.collect())
    }

    /// The whole, with the number of the stack's newest revision once it is done. What goes is told last.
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

    /// Guards of the parts speak of a state in which the parts before were written: those about things that this very
    /// group makes go without saying, and those about ports that a service gives up in it.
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

/// Plans each service. One that is refused because another holds its port gets a second turn, after the others. If services
/// swap ports, no order works: the rest is then planned as if all ports were free, and only the end state is checked.
pub(super) fn each_in_turn<'a, T: Copy>(
    draft: &mut Draft<'a>,
    all: impl IntoIterator<Item = T>,
    mut act: impl FnMut(&mut Draft<'a>, T) -> Result<(), Refused>,
) -> Result<(), Refused> {
    let mut again = Vec::new();
    for one in all {
        match act(draft, one) {
            // Others may need one that has to wait.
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

/// Services of a stack that were not removed.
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

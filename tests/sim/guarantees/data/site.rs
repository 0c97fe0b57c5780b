//! The cluster of one story: runs the simulated world, and shows each start and each deletion to the model.

use std::collections::{BTreeMap, BTreeSet};

use shoal_agent::task::TaskAction;
use shoal_core::ops::{PlanContext, PlanError};
use shoal_core::state::{Proposal, State, Transaction};
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;

use super::bucket::StoredBackup;
use super::controllers::ControllerMemory;
use super::lease::GrantedLease;
use super::model::{CopyRole, Expectation, Journal};
use super::story::{DataStory, HOSTS, Place};
use crate::agents::AgentEvent;
use crate::guarantees::exceptions::DataException;
use crate::link::{AgentMessage, LeaderMessage};
use crate::managers::{Origin, PendingProposal};
use crate::trace::{Trace, TraceMode};
use crate::world::{EPOCH_MS, Event, Faults, World};

pub(super) const STACK: &str = "shop";
pub(super) const SERVICE: &str = "db";
pub(super) const VOLUME: &str = "data";
pub(super) const TARGET: &str = "offsite";
/// Interval between the passes of the controllers.
const TICK_MS: u64 = 200;
/// The time within which a start that has begun takes effect.
const START_MS: u64 = 500;
/// The time from a start until the managers know of its new volume.
const REPORT_MS: u64 = 600;
/// The longest wait for a condition.
const PATIENCE_MS: u64 = 45_000;

/// The result of a command. An error is Shoal's refusal, which is no violation by itself.
pub(super) type Reply<T = ()> = Result<T, String>;

pub(super) fn refuse_if(is_refused: bool, message: &str) -> Reply {
    if is_refused {
        Err(message.to_owned())
    } else {
        Ok(())
    }
}

/// The knowledge with which a host lost contact. Its agent acts on that until it has new assignments.
struct Absence {
    tasks: BTreeSet<TaskId>,
    expectation: Expectation,
    /// The last time at which the host had no session.
    until: u64,
}

pub(super) struct Site<'s> {
    pub(super) story: &'s DataStory,
    pub(super) world: World,
    pub(super) model: Expectation,
    /// The name under which the volume commands take the data. An anonymous volume has one once a task has started.
    pub(super) volume: String,
    /// The leases that each host holds.
    pub(super) leases: [BTreeMap<TaskId, GrantedLease>; HOSTS],
    /// Oldest first.
    pub(super) bucket: Vec<StoredBackup>,
    pub(super) controllers: ControllerMemory,
    /// The backups of the cluster's state, each with the expectation of its time.
    pub(super) saved: Vec<(State, Expectation)>,
    /// The hosts that the operator removed from the cluster. They never return.
    pub(super) removed: BTreeSet<usize>,
    pub(super) was_recovered: bool,
    pub(super) was_restored: bool,
    pub(super) violation: Option<&'static str>,
    pub(super) exceptions: BTreeSet<DataException>,
    /// The time of the last choice of a copy, and the expectation before it.
    overtaken: Option<(u64, Expectation)>,
    absences: BTreeMap<usize, Absence>,
    /// The hosts that have had no time to report a new volume, each with the time since which it could.
    pub(super) unreported: BTreeMap<usize, u64>,
    trace: Trace,
}

impl<'s> Site<'s> {
    pub(super) fn new(story: &'s DataStory, trace_mode: TraceMode) -> Self {
        let mut world = World::new(story.seed, 1, TraceMode::Off);
        (world.faults, world.is_scripted) = (Faults::Off, true);
        world.bootstrap(HOSTS);
        world.run_for(1_500);
        Self {
            story,
            world,
            model: Expectation::default(),
            volume: VOLUME.to_owned(),
            leases: Default::default(),
            bucket: Vec::new(),
            controllers: ControllerMemory::default(),
            saved: Vec::new(),
            removed: BTreeSet::new(),
            was_recovered: false,
            was_restored: false,
            violation: None,
            exceptions: BTreeSet::new(),
            overtaken: None,
            absences: BTreeMap::new(),
            unreported: BTreeMap::new(),
            trace: Trace::new(trace_mode),
        }
    }

    pub(super) fn state(&self) -> &State {
        self.world.committed_state()
    }

    pub(super) fn now(&self) -> Timestamp {
        self.world.cluster_now().unwrap_or(self.state().newest_time())
    }

    pub(super) fn node(&self, host: usize) -> NodeId {
        self.world.agents[host].node
    }

    pub(super) fn host_of(&self, node: NodeId) -> usize {
        (0..HOSTS)
            .find(|host| self.node(*host) == node)
            .expect("each node has a host")
    }

    pub(super) fn is_up(&self, host: usize) -> bool {
        self.world.agents[host].linked
    }

    pub(super) fn is_connected(&self, host: usize) -> bool {
        let agent = &self.world.agents[host];
        agent.linked && agent.session.is_some() && agent.term == Some(self.world.term)
    }

    pub(super) fn is_running(&self, host: usize) -> bool {
        !self.world.agents[host].running().is_empty()
    }

    /// Returns the host on which the database runs with the live copy.
    pub(super) fn serving_host(&self) -> Option<usize> {
        self.reachable_live_host().filter(|host| self.is_running(*host))
    }

    pub(super) fn reachable_live_host(&self) -> Option<usize> {
        self.model.live_host().filter(|host| self.is_up(*host))
    }

    /// Checks a copy that Shoal has just deleted or overwritten, although no command named it.
    pub(super) fn check_deletion(&mut self, deleted: Option<Journal>) {
        let Some(deleted) = deleted.filter(|deleted| self.model.wanted.continues(deleted)) else {
            return;
        };
        let survives = self.disks().iter().flatten().any(|copy| copy.continues(&deleted));
        self.forbid(!survives, "a move deletes the newest data");
    }

    pub(super) fn log(&mut self, message: impl FnOnce(&Self) -> String) {
        if self.trace.mode() != TraceMode::Off && self.violation.is_none() {
            let message = message(self);
            self.trace.line(self.world.now - EPOCH_MS, &message);
        }
    }

    /// Returns whether a violation stands. Otherwise records the exception that `excuse` finds for it.
    pub(super) fn unless(
        &mut self,
        is_violated: bool,
        excuse: impl FnOnce(&Self) -> Option<DataException>,
    ) -> bool {
        let Some(exception) = is_violated.then(|| excuse(self)).flatten() else {
            return is_violated;
        };
        if self.exceptions.insert(exception) {
            self.log(|_| format!("  exception: {exception:?}"));
        }
        false
    }

    /// Records the story's first violation.
    pub(super) fn forbid(&mut self, is_violated: bool, shape: &'static str) {
        if !is_violated {
            return;
        }
        self.log(|site| format!("{:?}", site.model));
        for host in 0..HOSTS {
            self.log(|site| {
                let mark = site.world.agents[host].engine.found_copy(&site.volume).to_text();
                let records: Vec<_> = site
                    .state()
                    .volumes_on_node(site.node(host))
                    .map(|it| &it.copy)
                    .collect();
                format!(
                    "h{}: {:?}, mark {mark:?}, records {records:?}",
                    host + 1,
                    site.disk(host)
                )
            });
        }
        self.log(Self::why);
        self.violation.get_or_insert(shape);
    }

    /// Plans a write and commits it at once.
    pub(super) fn request(
        &mut self,
        plan: impl FnOnce(&mut PlanContext<'_>) -> Result<Transaction, PlanError>,
    ) -> Reply {
        let transaction = plan(&mut self.plan_context()).map_err(|error| error.message)?;
        self.commit(transaction);
        Ok(())
    }

    pub(super) fn plan_context(&mut self) -> PlanContext<'_> {
        PlanContext {
            now: self.now(),
            state: &self.world.log.state,
            ids: &mut self.world.ids,
        }
    }

    pub(super) fn commit(&mut self, transaction: Transaction) {
        if transaction.is_empty() {
            return;
        }
        let proposal = Proposal::new(self.now(), Cause::default(), vec![transaction]);
        let (applied, origin) = self.world.append(PendingProposal {
            proposal,
            origin: Origin::Operator,
        });
        self.world.leader_applied(&applied, origin);
        if let Some(Err(error)) = applied.results.first() {
            self.log(|_| format!("  {error:?}"));
            self.forbid(true, "the state machine rejects a planned write");
        }
    }

    /// Waits for a leader that has a session with every host that is up.
    pub(super) fn await_sessions(&mut self) {
        self.run_until(|site| {
            site.world.leadership.is_some()
                && (0..HOSTS).all(|host| site.is_up(host) == site.is_connected(host))
        });
    }

    /// Gives the cluster time to react, after which only the live copy may be in use.
    pub(super) fn settle(&mut self, duration_ms: u64) {
        self.await_sessions();
        self.run_for(duration_ms);
        self.run_until(|site| {
            (0..HOSTS).all(|host| !site.is_astray(host) || site.excuse_astray(host).is_some())
        });
        for host in 0..HOSTS {
            let stays = self.unless(self.is_astray(host), |site| site.excuse_astray(host));
            self.forbid(stays, "the service stays on a copy that the operator gave up");
        }
        for host in 0..HOSTS {
            if self.is_up(host) && self.is_running(host) && self.serving_host().is_none() {
                self.write(host, 's');
            }
            if !self.is_up(host) || self.was_recovered {
                continue;
            }
            match self.model.roles[host] {
                CopyRole::Live => self.model.is_traceable[host] = self.disk(host).is_some(),
                CopyRole::Left => self.model.roles[host] = CopyRole::Stale,
                CopyRole::Unused | CopyRole::Stale => {}
            }
        }
    }

    /// Returns whether the database runs on a reachable host, with other content than the wanted one.
    fn is_astray(&self, host: usize) -> bool {
        self.is_up(host) && self.is_running(host) && self.disk(host).unwrap_or_default() != self.model.wanted
    }

    fn excuse_astray(&self, host: usize) -> Option<DataException> {
        // No disk proves that the operator replaced this copy. The task may then continue, if `why` reports it.
        let is_unproven = self.model.predates_fresh_start[host] || self.model.live_host().is_none();
        let report = format!("is a stale copy on node h{}", host + 1);
        let may_continue = self.was_recovered && is_unproven && self.why().contains(&report);
        let permit = self.model.permit_for(&self.disk(host).unwrap_or_default());
        permit.or(may_continue.then_some(DataException::RanThroughRecovery))
    }

    pub(super) fn record_absence(&mut self, host: usize) {
        let absence = Absence {
            tasks: self
                .state()
                .tasks_on_node(self.node(host))
                .map(|task| task.id)
                .collect(),
            expectation: self.model.clone(),
            until: self.world.now,
        };
        let earlier = self.absences.entry(host);
        earlier
            .and_modify(|earlier| earlier.tasks.extend(&absence.tasks))
            .or_insert(absence);
    }

    fn expire_absences(&mut self) {
        let mut absences = std::mem::take(&mut self.absences);
        absences.retain(|host, absence| {
            if !self.is_connected(*host) {
                absence.until = self.world.now;
            }
            self.world.now < absence.until + TICK_MS + START_MS
        });
        self.absences = absences;
    }

    fn expire_unreported(&mut self) {
        let mut unreported = std::mem::take(&mut self.unreported);
        unreported.retain(|host, since| {
            if !self.is_connected(*host) || self.world.leadership.is_none() {
                *since = self.world.now;
            }
            self.world.now < *since + REPORT_MS
        });
        self.unreported = unreported;
    }

    /// Returns whether the condition came to hold in time.
    pub(super) fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> bool {
        let deadline = self.world.now + PATIENCE_MS;
        while !is_done(self) && self.world.now < deadline {
            self.run_for(TICK_MS);
        }
        is_done(self)
    }

    pub(super) fn run_for(&mut self, duration_ms: u64) {
        let end = self.world.now + duration_ms;
        while self.world.now < end {
            let tick = (self.world.now + 1).next_multiple_of(TICK_MS);
            while let Some(event) = self.world.next_event(end.min(tick)) {
                self.handle(event);
            }
            self.expire_absences();
            self.expire_unreported();
            self.enforce_leases();
            if self.world.now == tick && self.world.leadership.is_some() {
                self.run_controllers();
            }
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::ToAgent(host, _, LeaderMessage::Update(_)) => {
                self.world.dispatch(event);
                self.world.send_early_heartbeat(host);
            }
            Event::ToLeader(term, host, AgentMessage::Heartbeat(..)) if self.story.has_lease => {
                self.world.dispatch(event);
                self.renew_leases(term, host);
            }
            Event::Agent(host, _, AgentEvent::JobDone(_, TaskAction::Stop(_, ref container)))
                if self.story.place == Place::ImageAtStop =>
            {
                if self.world.agents[host].running_task(container).is_some() {
                    self.write_at_stop(host, container);
                }
                self.world.dispatch(event);
            }
            Event::Agent(host, _, AgentEvent::JobDone(_, TaskAction::Start(task, ref container))) => {
                let container = container.clone();
                let before = self.world.agents[host].running().len();
                self.world.dispatch(event);
                if self.world.agents[host].running().len() > before {
                    self.check_start(host, task, &container);
                }
            }
            _ => self.world.dispatch(event),
        }
    }

    fn check_start(&mut self, host: usize, task: TaskId, container: &str) {
        let content = self.mounted_content(host, container);
        self.log(|_| format!("  the database starts on h{} with {content:?}", host + 1));
        let writers: usize = self.world.agents.iter().map(|agent| agent.running().len()).sum();
        self.forbid(
            self.story.place.is_shared() && writers > 1,
            "two containers write to shared storage at once",
        );
        // The operator's choice of another copy has yet to reach this host. `settle` checks that the task stops.
        let is_cut_off = self.world.agents[host].session.is_none();
        let is_overtaken = self.overtaken.as_ref().is_some_and(|(at, before)| {
            (is_cut_off || self.world.now < at + START_MS) && before.allows(&content)
        });
        let is_uninformed = !self.model.allows(&content)
            && self
                .absences
                .get(&host)
                .is_some_and(|absence| absence.tasks.contains(&task) && absence.expectation.allows(&content));
        let is_late = (is_overtaken || is_uninformed) && self.model.live_host() != Some(host);
        let shape = if content.0.is_empty() {
            "the service starts empty"
        } else {
            "the service starts on a stale copy"
        };
        let is_other = content != self.model.latest || content != self.model.wanted;
        let is_wrong = self.unless(is_other, |site| {
            site.model
                .excuse(&content)
                .or(is_late.then_some(DataException::Uninformed))
        });
        self.forbid(is_wrong, shape);
        if is_late {
            return;
        }
        if content.0.is_empty() {
            self.unreported.insert(host, self.world.now);
        }
        // A lost host that is already back is still in time, because this start has yet to be reported.
        let returning = self
            .absences
            .keys()
            .filter(|other| **other != host && self.is_up(**other));
        let kept = returning
            .filter_map(|other| self.disk(*other))
            .filter(|copy| self.model.permit_for(copy).is_some())
            .collect();
        self.learn_volume_name(host, container);
        self.write(host, 's');
        if self.is_up(host) {
            self.model.permit_only_returning(kept);
        }
    }

    /// Records an operator's choice of the content on a host.
    pub(super) fn record_choice(&mut self, host: usize) {
        let content = self.disk(host).unwrap_or_default();
        self.overtaken = Some((self.world.now, self.model.clone()));
        self.model.choose(host, content);
    }
}

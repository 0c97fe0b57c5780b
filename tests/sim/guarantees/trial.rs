//! Runs one case: drives the simulated world event by event, and calls the checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use shoal_agent::task::TaskAction;
use shoal_core::controllers::rebalance::automatic::AutoRebalancer;
use shoal_proto::id::{RevisionId, TaskId};

use super::application::Version;
use super::case::Case;
use super::exceptions::Exception;
use super::reported::Reported;
use super::truth::Replica;
use crate::agents::AgentEvent;
use crate::link::LeaderMessage;
use crate::runner::panic_message;
use crate::trace::{Trace, TraceMode};
use crate::world::{EPOCH_MS, Event, Faults, World};

/// Interval between the checks of lasting conditions, and between the passes of the stack controller.
const TICK_MS: u64 = 1_000;

/// A broken guarantee.
#[derive(Debug, Clone)]
pub(super) struct Violation {
    /// The guarantee and the way in which it broke. Failures are grouped by it.
    pub(super) shape: &'static str,
    detail: String,
}

pub(super) type Verdict = Result<(), Violation>;

/// One run of a case. Hosts are indices into the world's agents, and times are simulated milliseconds.
pub(super) struct Trial<'c> {
    pub(super) case: &'c Case,
    pub(super) world: World,
    trace: Trace,
    /// The hosts, in the order in which steps number them.
    pub(super) hosts: Vec<usize>,
    pub(super) versions: Vec<Version>,
    /// Every task that a host has received, oldest first.
    pub(super) replicas: Vec<Replica>,
    /// The last time at which a replica changed its phase, or a step ran.
    pub(super) changed_at: u64,
    /// The addresses to which each host's proxy sends requests.
    pub(super) targets: Vec<Vec<IpAddr>>,
    /// The images on the hosts, as pairs of a host and a version.
    pub(super) pulled: BTreeSet<(usize, usize)>,
    pub(super) is_registry_down: bool,
    pub(super) unmounted: BTreeSet<usize>,
    pub(super) drained: BTreeSet<usize>,
    /// The latest period in which the managers may lack news, after an election or a host's loss or return.
    pub(super) blind: Range<u64>,
    /// The time at which each host was last lost or cut off.
    pub(super) lost_at: BTreeMap<usize, u64>,
    /// The time at which each lost host last returned.
    pub(super) returned_at: BTreeMap<usize, u64>,
    /// The time at which each host's latest session began.
    pub(super) welcomed_at: Vec<u64>,
    /// The port in the operator's file.
    pub(super) port: u16,
    /// The time of the last command.
    pub(super) commanded_at: u64,
    /// The version that was desired after the last observed entry.
    pub(super) observed_version: usize,
    /// The last entry whose orders were observed.
    pub(super) observed_index: u64,
    /// The tasks that a `crash` step ended.
    pub(super) killed: BTreeSet<TaskId>,
    /// Whether the entry that commits now is the operator's `--interrupt`.
    pub(super) is_interrupting: bool,
    /// The number of reservations that the service has held throughout.
    pub(super) places: usize,
    /// The first cause that the service has had to give them up.
    pub(super) places_waiver: Option<Exception>,
    pub(super) has_scaled_down: bool,
    /// The versions that have served in every replica for the monitor period.
    pub(super) proven: BTreeSet<usize>,
    /// The versions to which a rollback has returned.
    pub(super) restored: BTreeSet<usize>,
    /// The migrations that have started. One that succeeds has its version and the time of its end.
    pub(super) migrations: BTreeMap<TaskId, Option<(usize, u64)>>,
    /// The replica that began each replacement of a good replica by a bad one.
    pub(super) replacements: Vec<Replica>,
    pub(super) reported: Reported,
    pub(super) rebalancer: AutoRebalancer,
    /// The revisions whose deploy has converged.
    pub(super) converged: BTreeSet<RevisionId>,
    suspicions: BTreeMap<&'static str, Suspicion>,
    exceptions: BTreeSet<Exception>,
}

/// A condition that is a violation only if it lasts.
struct Suspicion {
    since: u64,
    /// The last time at which an exception applied, or else `since`.
    excused_at: u64,
}

/// The result of a case.
pub(super) struct Outcome {
    pub(super) verdict: Verdict,
    /// The exceptions without which the case would have failed.
    pub(super) exceptions: BTreeSet<Exception>,
}

/// Runs a case up to its first violation.
pub(super) fn run(case: &Case, trace_mode: TraceMode) -> Outcome {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut trial = Trial::new(case, trace_mode);
        let verdict = trial.play();
        if verdict.is_err() {
            trial.log(|trial| format!("shoal why web: {}", trial.why()));
        }
        Outcome {
            verdict,
            exceptions: trial.exceptions,
        }
    }));
    outcome.unwrap_or_else(|panic| Outcome {
        verdict: Err(Violation {
            shape: "panic",
            detail: panic_message(&*panic),
        }),
        exceptions: BTreeSet::new(),
    })
}

impl<'c> Trial<'c> {
    fn new(case: &'c Case, trace_mode: TraceMode) -> Self {
        let mut world = World::new(case.seed, 1, TraceMode::Off);
        (world.faults, world.is_scripted) = (Faults::Off, true);
        world.bootstrap(case.nodes);
        world.run_for(1_500);
        Self {
            case,
            world,
            trace: Trace::new(trace_mode),
            hosts: (0..case.nodes).collect(),
            versions: Vec::new(),
            replicas: Vec::new(),
            changed_at: 0,
            targets: vec![Vec::new(); case.nodes],
            pulled: BTreeSet::new(),
            is_registry_down: false,
            unmounted: BTreeSet::new(),
            drained: BTreeSet::new(),
            blind: 0..0,
            lost_at: BTreeMap::new(),
            returned_at: BTreeMap::new(),
            welcomed_at: vec![0; case.nodes],
            port: 8_000,
            commanded_at: 0,
            observed_version: 0,
            observed_index: 0,
            killed: BTreeSet::new(),
            is_interrupting: false,
            places: 0,
            places_waiver: None,
            has_scaled_down: false,
            proven: BTreeSet::new(),
            restored: BTreeSet::new(),
            migrations: BTreeMap::new(),
            replacements: Vec::new(),
            reported: Reported::default(),
            rebalancer: AutoRebalancer::default(),
            converged: BTreeSet::new(),
            suspicions: BTreeMap::new(),
            exceptions: BTreeSet::new(),
        }
    }

    fn play(&mut self) -> Verdict {
        self.set_up()?;
        for step in &self.case.steps {
            self.perform(*step)?;
        }
        self.check_liveness()?;
        self.check_spread()
    }

    /// Returns the host that a step means.
    pub(super) fn host(&self, index: usize) -> usize {
        self.hosts[index % self.hosts.len()]
    }

    pub(super) fn log(&mut self, message: impl FnOnce(&Self) -> String) {
        if self.trace.mode() != TraceMode::Off {
            let message = message(self);
            self.trace.line(self.world.now - EPOCH_MS, &message);
        }
    }

    /// Fails if `is_violated`.
    pub(super) fn forbid(&self, is_violated: bool, shape: &'static str) -> Verdict {
        if !is_violated {
            return Ok(());
        }
        let serving: Vec<_> = self.serving().map(|replica| self.describe(replica)).collect();
        let at_s = (self.world.now - EPOCH_MS) / 1_000;
        let detail = format!("at {at_s} s, serving: [{}]", serving.join(", "));
        Err(Violation { shape, detail })
    }

    /// Returns whether a violation stands. Otherwise records the exception that `excuse` finds for it.
    pub(super) fn unless(
        &mut self,
        is_violated: bool,
        excuse: impl FnOnce(&Self) -> Option<Exception>,
    ) -> bool {
        let Some(exception) = is_violated.then(|| excuse(self)).flatten() else {
            return is_violated;
        };
        if self.exceptions.insert(exception) {
            self.log(|_| format!("  exception: {exception:?}"));
        }
        false
    }

    /// Fails once `is_violated` has held without an excuse in every call for `limit_ms`.
    pub(super) fn forbid_for(
        &mut self,
        limit_ms: u64,
        is_violated: bool,
        shape: &'static str,
        excuse: impl FnOnce(&Self) -> Option<Exception>,
    ) -> Verdict {
        if !is_violated {
            self.suspicions.remove(shape);
            return Ok(());
        }
        let (now, exception) = (self.world.now, excuse(self));
        let suspicion = (self.suspicions.entry(shape)).or_insert(Suspicion {
            since: now,
            excused_at: now,
        });
        if exception.is_some() {
            // The time counts from the first call without an excuse.
            suspicion.excused_at = now + TICK_MS;
        }
        let (has_lasted, is_overdue) = (
            suspicion.since + limit_ms <= now,
            suspicion.excused_at + limit_ms <= now,
        );
        let stands = self.unless(has_lasted, |_| exception);
        self.forbid(stands && is_overdue, shape)
    }

    /// Extends the period in which the managers may lack news.
    pub(super) fn blind_for(&mut self, duration_ms: u64) {
        let now = self.world.now;
        if !self.blind.contains(&now) {
            self.blind.start = now;
        }
        self.blind.end = self.blind.end.max(now + duration_ms);
    }

    /// Runs until `is_done`, for at most `limit_ms`. Returns whether it is done.
    pub(super) fn run_until(
        &mut self,
        limit_ms: u64,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<bool, Violation> {
        let deadline = self.world.now + limit_ms;
        while !is_done(self) && self.world.now < deadline {
            self.run_for(TICK_MS)?;
        }
        Ok(is_done(self))
    }

    pub(super) fn run_for(&mut self, duration_ms: u64) -> Verdict {
        let end = self.world.now + duration_ms;
        while self.world.now < end {
            let until = end.min(self.world.now + TICK_MS);
            while let Some(event) = self.world.next_event(until) {
                self.handle(event)?;
            }
            self.observe_proof();
            self.read_status()?;
            self.rebalance();
            self.check_lasting_conditions()?;
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> Verdict {
        if let Event::Agent(host, _, AgentEvent::JobDone(_, TaskAction::Prepare(task))) = event {
            self.world.agents[host].prepare_error = self.prepare_error(task);
        }
        if let Event::Agent(host, _, AgentEvent::JobDone(_, TaskAction::Start(_, container))) = &event
            && self.case.plays_ports()
        {
            self.world.agents[*host].engine.set_listening(container, &[]);
        }
        if let Event::ToAgent(host, _, LeaderMessage::Welcome(..)) = event {
            self.welcomed_at[host] = self.world.now;
        }
        let is_update = matches!(event, Event::ToAgent(_, _, LeaderMessage::Update(_)));
        let host = match event {
            Event::Agent(_, _, AgentEvent::Heartbeat) | Event::ToAgent(_, _, LeaderMessage::HeartbeatAck) => {
                None
            }
            Event::Agent(host, ..) | Event::ToAgent(host, ..) => Some(host),
            _ => None,
        };
        self.world.dispatch(event);
        self.observe_orders()?;
        let Some(host) = host else { return Ok(()) };
        if is_update {
            self.world.send_early_heartbeat(host);
            self.observe_assignments(host);
            self.check_ports(host)?;
        }
        self.observe(host)
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.shape, self.detail)
    }
}

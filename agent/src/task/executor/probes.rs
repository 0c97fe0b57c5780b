//! Watches running containers for the changes that cause no Engine event: a new listening port, and the pass of an
//! extra check. `task::readiness` describes their effect. The probes of `task::trial` run here too.
//!
//! A probe is a tokio task that runs for as long as the agent's state calls for it, and wakes the event loop only with
//! news.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_proto::id::TaskId;
use shoal_proto::spec::command::CommandSpec;
use shoal_proto::time::Timestamp;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{Executor, ExecutorEvent, limited};
use crate::clock;
use crate::engine::{ContainerState, ExtraCheck, ObservedContainer, exec};
use crate::network::Listeners;
use crate::task::reconcile::LocalState;
use crate::task::{TrialFinding, TrialProbe};

/// The bounds of the pause between two reads of a container's listeners, while its task starts.
const STARTING_PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(250));
/// The same once the task runs. Without the module `tcp_diag`, each read takes milliseconds.
const RUNNING_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// Within those bounds, the pause is the time for which the task has been starting or running, divided by this.
const AGE_PER_PAUSE: u32 = 4;
/// The maximum number of probes that work at once.
pub(super) const PROBES_MAX: usize = 8;
/// The time after which a slow check stops counting towards `PROBES_MAX`.
const PERMIT_HOLD: Duration = Duration::from_secs(1);
/// The time that the agent needs to kill a check that has timed out.
const KILL_WAIT: Duration = Duration::from_secs(6);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Probe {
    task: TaskId,
    container: String,
    subject: ProbeSubject,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeSubject {
    /// Inspects the container when its listeners differ from the `known` ones.
    Listeners {
        pid: u32,
        known: Listeners,
        running_since: Option<Timestamp>,
    },
    /// Runs the check until it passes.
    Check(ExtraCheck),
    Trial(TrialProbe),
}

/// The running probes. Dropping the value stops them.
#[derive(Default)]
pub struct ContainerProbes(BTreeMap<Probe, AbortOnDropHandle<()>>);

impl ContainerProbes {
    /// Starts the probes that `local` calls for, and stops the others.
    pub fn update(&mut self, executor: &Executor, local: &LocalState) {
        let mut earlier = std::mem::take(&mut self.0);
        for probe in wanted_probes(local) {
            let start = || {
                let seen = local.containers.get(&probe.container);
                let listens = seen.is_some_and(ObservedContainer::listens);
                AbortOnDropHandle::new(tokio::spawn(executor.clone().run_probe(probe.clone(), listens)))
            };
            let running = earlier.remove(&probe).unwrap_or_else(start);
            self.0.insert(probe, running);
        }
    }
}

fn wanted_probes(local: &LocalState) -> Vec<Probe> {
    let mut probes = Vec::new();
    for seen in local.containers.values() {
        let known = local
            .records
            .get(&seen.task)
            .zip(local.assignments.tasks.get(&seen.task));
        let Some((record, assigned)) = known else {
            continue;
        };
        let is_running = seen.state == ContainerState::Running;
        let trial = record
            .trial
            .probe
            .clone()
            .filter(|_| !record.status.state.is_terminal());
        let check = record
            .extra_check(assigned, seen)
            .cloned()
            .map(ProbeSubject::Check);
        let listeners = seen.pid.zip(seen.listeners.clone());
        let listeners = listeners.map(|(pid, known)| ProbeSubject::Listeners {
            pid,
            known,
            running_since: record.status.running_since,
        });
        let subjects = check.into_iter().chain(listeners).filter(|_| is_running);
        probes.extend(
            subjects
                .chain(trial.map(ProbeSubject::Trial))
                .map(|subject| Probe {
                    task: seen.task,
                    container: seen.id.clone(),
                    subject,
                }),
        );
    }
    probes
}

impl Executor {
    async fn run_probe(self, probe: Probe, listens: bool) {
        match probe.subject {
            ProbeSubject::Check(check) => {
                // A check such as `pgrep` would pass before a broken program has had the time to exit.
                if !listens {
                    sleep(Duration::from_millis(check.interval_ms)).await;
                }
                // The future of an exec is large, and most probes watch listeners.
                Box::pin(self.check_until_passed(&probe.container, check, || {})).await;
                self.send(ExecutorEvent::CheckPassed(probe.task));
            }
            ProbeSubject::Trial(TrialProbe::Confirmation(check)) => {
                if let Some(check) = check {
                    let report = || self.send(ExecutorEvent::Trial(probe.task, TrialFinding::Failing));
                    Box::pin(self.check_until_passed(&probe.container, check, report)).await;
                }
                Box::pin(self.inspect_now(probe.container, probe.task)).await;
                self.send(ExecutorEvent::Trial(probe.task, TrialFinding::Passed));
            }
            ProbeSubject::Trial(TrialProbe::DataScan { has_exited }) => {
                let scanned = self.engine.may_have_changed_data(&probe.container).await;
                let is_changed = scanned.unwrap_or_else(|error| {
                    tracing::warn!(container = probe.container, %error, "cannot scan a container's data");
                    true
                });
                let finding = TrialFinding::Scanned {
                    has_exited,
                    is_changed,
                };
                self.send(ExecutorEvent::Trial(probe.task, finding));
            }
            ProbeSubject::Listeners {
                pid,
                known,
                running_since,
            } => {
                let started = Instant::now();
                loop {
                    let (age, (least, most)) = match running_since {
                        Some(since) => (Duration::from_millis(clock::now().ms_since(since)), RUNNING_PAUSE),
                        None => (started.elapsed(), STARTING_PAUSE),
                    };
                    sleep((age / AGE_PER_PAUSE).clamp(least, most)).await;
                    let read =
                        async { tokio::task::spawn_blocking(move || Listeners::of_process(pid)).await };
                    let found = limited(&self.probe_permits, PERMIT_HOLD, read).await;
                    if found.is_ok_and(|found| found.is_some_and(|found| found != known)) {
                        self.inspect(probe.container.clone(), probe.task);
                    }
                }
            }
        }
    }

    async fn check_until_passed(&self, container: &str, check: ExtraCheck, on_failure: impl Fn()) {
        let command = CommandSpec {
            argv: check.argv,
            ..CommandSpec::default()
        };
        let limit = Duration::from_millis(check.timeout_ms);
        loop {
            let run = async { timeout(limit, exec::run(&self.engine, container, &command)).await };
            match limited(&self.probe_permits, PERMIT_HOLD, run).await {
                Ok(Ok(result)) if result.code == 0 => return,
                Ok(Ok(_)) => on_failure(),
                Ok(Err(error)) => tracing::debug!(container, %error, "cannot run an extra health check"),
                Err(_) => {
                    on_failure();
                    sleep(KILL_WAIT).await;
                }
            }
            sleep(Duration::from_millis(check.interval_ms)).await;
        }
    }
}

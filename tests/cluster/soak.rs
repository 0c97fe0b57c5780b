//! The soak test: three hosts serve an application over HTTPS, under writes and scheduled backups, through rounds of
//! deploys and faults. Clients judge every step, no acknowledged write may be lost, and the last backup must restore.
//!
//! Each round has every [`Event`] once, in an order that `SHOAL_TEST_SAMPLE` seeds. The test ends after
//! `SHOAL_SOAK_MINUTES`, but not within the first round.

mod application;
mod pipeline;
mod usage;

use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{env, thread};

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use shoal_bed::{Host, Output, Result};

use self::application::{Application, DATABASE_HOST};
use self::usage::Usage;
use crate::exit_code::{ROLLED_BACK, assert_exit};
use crate::observer::{Observer, Step};

const DEFAULT_MINUTES: u64 = 45;
/// No fault ends a process of this host, so a leak in its daemons adds up over the whole test.
const STEADY_HOST: usize = 1;
const OTHER_HOST: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Event {
    GoodDeploy,
    DeployAndRollBack,
    CrashingDeploy,
    UnhealthyDeploy,
    Drain,
    /// Kills the main process of a systemd unit.
    Kill(&'static str, usize),
    KillTask(usize),
    RestartEngine(usize),
    Partition(usize),
    PowerCut(usize),
}

const ROUND: [Event; 16] = [
    Event::GoodDeploy,
    Event::DeployAndRollBack,
    Event::CrashingDeploy,
    Event::UnhealthyDeploy,
    Event::Drain,
    Event::Kill("shoal-manager", DATABASE_HOST),
    Event::Kill("shoal-manager", OTHER_HOST),
    Event::Kill("shoal-agent", DATABASE_HOST),
    Event::Kill("shoal-ingress", OTHER_HOST),
    Event::KillTask(STEADY_HOST),
    Event::RestartEngine(DATABASE_HOST),
    Event::RestartEngine(OTHER_HOST),
    Event::Partition(STEADY_HOST),
    Event::Partition(DATABASE_HOST),
    Event::PowerCut(DATABASE_HOST),
    Event::PowerCut(OTHER_HOST),
];

fn setting(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |value| {
        value.parse().unwrap_or_else(|_| panic!("{name} is not a number"))
    })
}

#[test]
fn application_survives_deploys_and_faults() -> Result<()> {
    let length = Duration::from_mins(setting("SHOAL_SOAK_MINUTES", DEFAULT_MINUTES));
    let mut random = StdRng::seed_from_u64(setting("SHOAL_TEST_SAMPLE", 0));
    let events = (0..).flat_map(|_| {
        let mut round = ROUND;
        round.shuffle(&mut random);
        round
    });
    let (application, observer) = (Application::start(&version(0))?, Observer::default());
    let mut soak = Soak {
        application: &application,
        observer: &observer,
        deploys: 0,
        live_version: version(0),
    };
    pipeline::deploy(&application, 0..pipeline::WARM_UP)?;
    let mut usage = Usage::default();
    let started = Instant::now();
    let steps = || {
        for (count, event) in events.enumerate() {
            if count >= ROUND.len() && started.elapsed() > length {
                break;
            }
            let first = pipeline::WARM_UP + count * pipeline::BURST;
            pipeline::deploy(&application, first..first + pipeline::BURST)?;
            soak.run(event, &format!("{} s: {event:?}", started.elapsed().as_secs()))?;
            usage.sample(application.host(STEADY_HOST))?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let (_stop_on_drop, stop) = mpsc::channel();
        scope.spawn(|| application.write_notes(stop));
        observer.watch(application.bed(), |host| application.version(host), steps)?;
        application.check_that_the_next_backup_restores()
    })?;
    application.check_that_no_note_is_lost()?;
    usage.assert_level();
    Ok(())
}

/// Returns the version of a deploy. Consecutive ones differ in their initial, which [`Step`] prints.
fn version(deploy: usize) -> String {
    format!("{}{deploy}", char::from(b"abcdefgh"[deploy % 8]))
}

struct Soak<'a> {
    application: &'a Application,
    observer: &'a Observer,
    deploys: usize,
    /// The version that must respond between two events.
    live_version: String,
}

impl Soak<'_> {
    /// Runs an event, and checks that the application then serves and stores again, without an operator.
    fn run(&mut self, event: Event, name: &str) -> Result<()> {
        let application = self.application;
        let host = |number| application.host(number);
        match event {
            Event::GoodDeploy => self.live_version = self.deploy_good_version(name)?,
            Event::DeployAndRollBack => {
                self.deploy_good_version(name)?;
                self.operate(name, "shoal stack rollback notes")?;
            }
            Event::CrashingDeploy => self.deploy_bad_version(name, "MODULE=absent")?,
            Event::UnhealthyDeploy => self.deploy_bad_version(name, "PORT=8001")?,
            Event::Drain => {
                for availability in ["drain", "active"] {
                    let command = format!("shoal node update --availability {availability} h{OTHER_HOST}");
                    self.operate(name, &command)?;
                }
            }
            Event::Kill(unit, number) => self.inject(name, None, || host(number).kill(unit, "KILL"))?,
            Event::KillTask(number) => self.inject(name, None, || {
                let kill = "docker ps -qf name=notes_app | head -n 1 | xargs -r docker kill";
                host(number).sh(kill).map(drop)
            })?,
            Event::RestartEngine(number) => {
                self.inject(name, None, || {
                    host(number).sh("systemctl restart docker").map(drop)
                })?;
            }
            Event::Partition(number) => self.lose(name, host(number), Host::unplug, Host::plug)?,
            Event::PowerCut(number) => self.lose(name, host(number), Host::power_off, Host::boot)?,
        }
        application.wait_for_a_write()
    }

    /// Returns the deployed version.
    fn deploy_good_version(&mut self, name: &str) -> Result<String> {
        let step = self.deploy(name, "")?;
        step.assert_converged_to(&version(self.deploys));
        Ok(version(self.deploys))
    }

    fn deploy_bad_version(&mut self, name: &str, variables: &str) -> Result<()> {
        let step = self.deploy(name, variables)?;
        assert_exit(&step.output, ROLLED_BACK, &[]);
        assert_eq!(step.final_versions(), [Some(&*self.live_version)].into());
        Ok(())
    }

    fn deploy(&mut self, name: &str, variables: &str) -> Result<Step> {
        self.deploys += 1;
        let deploy = || self.application.deploy(&version(self.deploys), variables);
        let step = self.observer.step(name, deploy)?;
        step.assert_no_failure();
        Ok(step)
    }

    /// Runs an operator's command, which must fail no request.
    fn operate(&self, name: &str, command: &str) -> Result<()> {
        let step = self.observer.step(name, || self.application.exec(command))?;
        step.assert_no_failure();
        step.assert_converged_to(&self.live_version);
        Ok(())
    }

    /// Takes a host away until the others have replaced its replicas.
    fn lose(
        &self,
        name: &str,
        host: &Host,
        remove: fn(&Host) -> Result<()>,
        restore: fn(&Host) -> Result<()>,
    ) -> Result<()> {
        self.inject(name, Some(host), || {
            remove(host)?;
            self.application.wait_for_replicas_without(host)?;
            restore(host)
        })?;
        // The first step ignores the host, and this one shows that it serves again.
        self.operate(name, "true")
    }

    /// Injects a fault, which may fail single requests, and waits for the cluster to report its health.
    fn inject(&self, name: &str, lost: Option<&Host>, fault: impl FnOnce() -> Result<()>) -> Result<()> {
        let recover = || -> Result<Output> {
            fault()?;
            self.application.wait_until_healthy()
        };
        let mut step = self.observer.step(name, recover)?;
        if let Some(host) = lost {
            step.ignore_host(host);
        }
        step.assert_no_outage();
        step.assert_converged_to(&self.live_version);
        Ok(())
    }
}

//! The benchmark workloads. Each one leaves the cluster in its initial state.

use std::time::Duration;

use anyhow::{Result, bail};
use shoal_tests::bed::{Bed, Host};

use crate::commands;
use crate::containers::{Of, WITHIN, now_s, until_count, until_started};
use crate::floor;
use crate::peer::{NewService, Pace, Peer, Reach, leader, managers, manages, whole};
use crate::table::Measured;

const BENCH: &str = "bench";
/// Longer than the default heartbeat period of both orchestrators.
const HEARD_WITHIN: Duration = Duration::from_secs(6);
const OF: Of = Of::Service(BENCH);

/// An orchestrator and the bed that it runs on.
pub(crate) struct Arena<'a> {
    pub(crate) peer: &'a dyn Peer,
    pub(crate) bed: &'a Bed,
}

/// A named benchmark workload.
pub(crate) struct Shape {
    /// The name that `--only` matches.
    pub(crate) name: &'static str,
    /// Runs the workload once against one orchestrator.
    pub(crate) run: fn(&Arena<'_>) -> Result<Vec<Measured>>,
    /// Measures the same work on the Engines alone, if there is an equivalent.
    pub(crate) floor: Option<fn(&Bed) -> Result<f64>>,
    /// Upper limit on the number of rounds.
    pub(crate) rounds_max: usize,
    /// The workload is skipped on a bed with fewer hosts.
    pub(crate) hosts_min: usize,
}

const fn shape(name: &'static str, run: fn(&Arena<'_>) -> Result<Vec<Measured>>) -> Shape {
    Shape {
        name,
        run,
        floor: None,
        rounds_max: usize::MAX,
        hosts_min: 1,
    }
}

/// Returns all workloads, with the disruptive ones last.
pub(crate) fn all() -> Vec<Shape> {
    let with_floor = |shape: Shape, floor| Shape {
        floor: Some(floor),
        ..shape
    };
    let on = |hosts_min, shape: Shape| Shape { hosts_min, ..shape };
    vec![
        shape("idle-mib", |arena| resident(arena, "idle")),
        with_floor(
            shape("create-1", |a| create(a, "create-1", 1, Reach::Default)),
            |b| floor::create(b, 1),
        ),
        with_floor(
            shape("create-10", |a| create(a, "create-10", 10, Reach::Default)),
            |b| floor::create(b, 10),
        ),
        with_floor(
            shape("create-50", |a| create(a, "create-50", 50, Reach::Default)),
            |b| floor::create(b, 50),
        ),
        with_floor(
            shape("create-100", |a| create(a, "create-100", 100, Reach::Default)),
            |b| floor::create(b, 100),
        ),
        shape("networked-10", |a| create(a, "networked-10", 10, Reach::Network)),
        shape("networked-50", |a| create(a, "networked-50", 50, Reach::Network)),
        shape("networked-100", |a| {
            create(a, "networked-100", 100, Reach::Network)
        }),
        shape("scale", scale),
        with_floor(shape("update", update), floor::update),
        shape("stack", stack),
        shape("command-alone", commands::alone),
        shape("command-list", commands::list),
        shape("command-again", commands::again),
        on(3, shape("leader-kill", |a| lead(a, "leader-kill", Fault::Kill))),
        on(
            3,
            shape("leader-power", |a| lead(a, "leader-power", Fault::PowerCut)),
        ),
        on(
            3,
            shape("leader-unplug", |a| lead(a, "leader-unplug", Fault::Unplug)),
        ),
        on(4, shape("node-loss", |a| node_loss(a, Pace::Default))),
        on(4, shape("node-loss-tuned", |a| node_loss(a, Pace::Tuned))),
        Shape {
            rounds_max: 1,
            ..shape("thousand-mib", thousand)
        },
    ]
}

pub(crate) fn measured(what: impl Into<String>, value: f64) -> Measured {
    Measured {
        what: what.into(),
        value,
    }
}

impl Arena<'_> {
    /// Returns the leader's host, where commands are run.
    pub(crate) fn leader(&self) -> Result<&Host> {
        leader(self.peer, self.bed)
    }

    fn create(&self, replicas: usize, reach: Reach) -> Result<f64> {
        self.start(NewService {
            name: BENCH,
            replicas,
            reach,
            pace: Pace::Default,
        })
    }

    fn start(&self, service: NewService) -> Result<f64> {
        let host = self.leader()?;
        let command = self.peer.create(service);
        let since = now_s();
        host.sh(&command)?;
        Ok(since)
    }

    fn clean(&self) -> Result<()> {
        self.leader()?.sh(&self.peer.remove(BENCH))?;
        until_count(self.bed, OF, 0)
    }

    /// Returns the CPU seconds that the systemd units have used since boot, summed over all hosts.
    fn cpu_s(&self, units: &[&str]) -> f64 {
        let hosts = self.bed.hosts().iter();
        let all = hosts.flat_map(|host| units.iter().filter_map(|unit| host.unit_cpu(unit).ok()));
        all.map(|cpu| cpu.as_secs_f64()).sum()
    }
}

fn create(arena: &Arena<'_>, name: &str, replicas: usize, reach: Reach) -> Result<Vec<Measured>> {
    let own = arena.peer.own_units();
    let (own_before, engine_before) = (arena.cpu_s(own), arena.cpu_s(&["docker", "containerd"]));
    let since = arena.create(replicas, reach)?;
    let took = until_started(arena.bed, OF, (since, replicas))?;
    let own_s = arena.cpu_s(own) - own_before;
    let all_s = own_s + arena.cpu_s(&["docker", "containerd"]) - engine_before;
    arena.clean()?;
    let mut found = vec![measured(format!("{name} (s)"), took)];
    if replicas >= 100 {
        found.push(measured(format!("{name}, CPU with Engines (s)"), all_s));
        if !own.is_empty() {
            found.push(measured(format!("{name}, CPU of its own daemons (s)"), own_s));
        }
    }
    Ok(found)
}

fn scale(arena: &Arena<'_>) -> Result<Vec<Measured>> {
    arena.create(10, Reach::Default)?;
    until_count(arena.bed, OF, 10)?;
    let host = arena.leader()?;
    let since = now_s();
    host.sh(&arena.peer.scale(BENCH, 50))?;
    let up = until_started(arena.bed, OF, (since, 40))?;
    let since = now_s();
    host.sh(&arena.peer.scale(BENCH, 10))?;
    until_count(arena.bed, OF, 10)?;
    let down = now_s() - since;
    arena.clean()?;
    Ok(vec![
        measured("scale 10-50 (s)", up),
        measured("scale 50-10 (s)", down),
    ])
}

fn update(arena: &Arena<'_>) -> Result<Vec<Measured>> {
    arena.create(20, Reach::Default)?;
    until_count(arena.bed, OF, 20)?;
    let host = arena.leader()?;
    let since = now_s();
    host.sh(&arena.peer.update(BENCH))?;
    let took = until_started(arena.bed, OF, (since, 20))?;
    arena.clean()?;
    Ok(vec![measured("update (s)", took)])
}

/// Times the deploy of 20 single-task services on the stack's default network.
fn stack(arena: &Arena<'_>) -> Result<Vec<Measured>> {
    const SERVICES: usize = 20;
    const STACK: Of = Of::Stack(BENCH);
    let services: String = (1..=SERVICES)
        .map(|number| format!("  s{number}:\n    image: shoal/idle:1\n"))
        .collect();
    let host = arena.leader()?;
    host.put(
        "/root/bench.yaml",
        format!("version: \"3.8\"\nservices:\n{services}"),
    )?;
    let since = now_s();
    host.sh(&arena.peer.deploy("/root/bench.yaml", BENCH))?;
    let took = until_started(arena.bed, STACK, (since, SERVICES))?;
    host.sh(&arena.peer.remove_stack(BENCH))?;
    until_count(arena.bed, STACK, 0)?;
    Ok(vec![measured("stack of 20 services (s)", took)])
}

/// The way in which the leader fails.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    PowerCut,
    Unplug,
}

/// Measures the seconds from the leader's failure until the first write through another manager completes.
fn lead(arena: &Arena<'_>, name: &str, fault: Fault) -> Result<Vec<Measured>> {
    let bed = arena.bed;
    arena.create(1, Reach::Default)?;
    until_count(bed, OF, 1)?;
    let gone = arena.leader()?;
    let write = arena.peer.write(BENCH);
    let attempt = format!("until timeout 3 {write} >/dev/null 2>&1; do :; done; date +%s.%N");
    let attempt = format!("timeout {} sh -c '{attempt}'", WITHIN.as_secs());
    let others: Vec<&Host> = managers(bed).filter(|h| h.number() != gone.number()).collect();
    match fault {
        Fault::Kill => gone.kill(arena.peer.manager_unit(), "KILL")?,
        Fault::PowerCut => gone.power_off()?,
        Fault::Unplug => gone.unplug()?,
    }
    let since = now_s();
    let mut first = f64::INFINITY;
    for writer in others.iter().map(|host| host.spawn(&attempt)).collect::<Vec<_>>() {
        let out = writer?.wait_with_output()?;
        let at: f64 = String::from_utf8_lossy(&out.stdout).trim().parse()?;
        first = first.min(at);
    }
    match fault {
        // systemd restarts Shoal's manager automatically. Swarm's Engine has to be started here.
        Fault::Kill if arena.peer.own_units().is_empty() => gone.engine_start()?,
        Fault::Kill => {}
        Fault::PowerCut => gone.boot()?,
        Fault::Unplug => gone.plug()?,
    }
    whole(arena.peer, bed)?;
    arena.clean()?;
    Ok(vec![measured(
        format!("{name} to first write (s)"),
        first - since,
    )])
}

/// Cuts the power of the last host, a worker, and measures the time until its tasks run on other nodes.
fn node_loss(arena: &Arena<'_>, pace: Pace) -> Result<Vec<Measured>> {
    const REPLICAS: usize = 12;
    let (what, period) = match pace {
        Pace::Default => ("node loss to replaced (s)", None),
        Pace::Tuned => ("node loss to replaced, tuned (s)", Some("1s")),
    };
    let bed = arena.bed;
    let lost = bed.hosts().last().expect("a bed has hosts");
    if manages(lost) {
        bail!("node-loss needs a worker: give --hosts 4 or more");
    }
    arena.leader()?.sh(&arena.peer.heartbeat(period))?;
    arena.start(NewService {
        name: BENCH,
        replicas: REPLICAS,
        reach: Reach::Default,
        pace,
    })?;
    until_count(bed, OF, REPLICAS)?;
    // Wait until every node has received the new period, which happens by its second heartbeat.
    std::thread::sleep(HEARD_WITHIN);
    let since = now_s();
    lost.power_off()?;
    until_count(bed, OF, REPLICAS)?;
    let took = until_started(bed, OF, (since, 1))?;
    lost.boot()?;
    whole(arena.peer, bed)?;
    arena.clean()?;
    arena.leader()?.sh(&arena.peer.heartbeat(None))?;
    Ok(vec![measured(what, took)])
}

/// Measures the resident memory of the manager and the agent on the leader's host. For Swarm it measures the
/// whole Engine.
fn resident(arena: &Arena<'_>, when: &str) -> Result<Vec<Measured>> {
    let host = arena.leader()?;
    let mib = |unit: &str| Ok::<_, anyhow::Error>(host.unit_rss_kib(unit)? as f64 / 1024.0);
    let mut found = vec![measured(
        format!("{when}: leader (MiB)"),
        mib(arena.peer.manager_unit())?,
    )];
    for unit in arena.peer.own_units() {
        if *unit != arena.peer.manager_unit() {
            found.push(measured(format!("{when}: agent (MiB)"), mib(unit)?));
        }
    }
    Ok(found)
}

fn thousand(arena: &Arena<'_>) -> Result<Vec<Measured>> {
    const TASKS: usize = 1_000;
    let since = arena.create(TASKS, Reach::Default)?;
    let took = until_started(arena.bed, OF, (since, TASKS))?;
    std::thread::sleep(Duration::from_secs(10));
    let mut found = resident(arena, "1,000 tasks")?;
    found.push(measured("create-1000 (s)", took));
    arena.clean()?;
    Ok(found)
}

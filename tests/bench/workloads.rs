//! The benchmark workloads. Each one leaves the cluster in its initial state.
//!
//! `main.rs` runs each workload against Shoal and against Swarm, each on its own bed (a set of test hosts).

use std::time::Duration;

use anyhow::{Result, bail};
use shoal_bed::registry::{Access, Registry};
use shoal_bed::{Bed, Host, wait_for};

use crate::containers::{Selector, TIMEOUT, now_s, wait_for_count, wait_started};
use crate::orchestrator::{
    Attachment, FailoverTiming, NETWORK, NewService, Orchestrator, is_manager, leader, managers,
    wait_all_ready,
};
use crate::table::Measurement;
use crate::{baseline, commands};

const BENCH: &str = "bench";
/// Longer than the default heartbeat period of both orchestrators.
const HEARTBEAT_PROPAGATION: Duration = Duration::from_secs(6);
const SELECTOR: Selector = Selector::Service(BENCH);

/// An orchestrator and the bed that it runs on.
pub(crate) struct BenchTarget<'a> {
    pub(crate) orchestrator: &'a dyn Orchestrator,
    pub(crate) bed: &'a Bed,
}

type RunWorkload = Box<dyn Fn(&BenchTarget<'_>) -> Result<Vec<Measurement>>>;
type RunBaseline = Box<dyn Fn(&Bed) -> Result<f64>>;

/// A named benchmark workload.
pub(crate) struct Workload {
    /// The name that `--only` matches.
    pub(crate) name: &'static str,
    /// Runs the workload once against one orchestrator.
    pub(crate) run: RunWorkload,
    /// Measures the same work on the Engines alone, if there is an equivalent.
    pub(crate) baseline: Option<RunBaseline>,
    /// Upper limit on the number of rounds.
    pub(crate) rounds_max: usize,
    /// The workload is skipped on a bed with fewer hosts.
    pub(crate) hosts_min: usize,
}

fn workload(
    name: &'static str,
    run: impl Fn(&BenchTarget<'_>) -> Result<Vec<Measurement>> + 'static,
) -> Workload {
    Workload {
        name,
        run: Box::new(run),
        baseline: None,
        rounds_max: usize::MAX,
        hosts_min: 1,
    }
}

/// Returns the workload that creates one service.
fn creation(name: &'static str, replicas: usize, attachment: Attachment) -> Workload {
    Workload {
        baseline: Some(Box::new(move |bed| baseline::create(bed, replicas, attachment))),
        ..workload(name, move |target| create(target, name, replicas, attachment))
    }
}

/// Returns all workloads, with the disruptive ones last.
pub(crate) fn all() -> Vec<Workload> {
    let mut all = vec![
        workload("idle-mib", |target| resident_memory(target, "idle")),
        creation("create-1", 1, Attachment::Default),
        creation("create-10", 10, Attachment::Default),
        creation("create-50", 50, Attachment::Default),
        creation("create-100", 100, Attachment::Default),
        creation("networked-10", 10, Attachment::Network),
        creation("networked-50", 50, Attachment::Network),
        creation("networked-100", 100, Attachment::Network),
        workload("scale", scale),
        Workload {
            baseline: Some(Box::new(baseline::update)),
            ..workload("update", update)
        },
        workload("slow-registry", slow_registry),
        workload("stack", stack),
        workload("command-alone", commands::help_and_check),
        workload("command-list", commands::list),
        workload("command-tasks", commands::list_tasks),
        workload("command-again", commands::redeploy),
    ];
    all.extend(disruptive());
    all
}

fn disruptive() -> Vec<Workload> {
    let with_min_hosts = |hosts_min, workload: Workload| Workload {
        hosts_min,
        ..workload
    };
    vec![
        with_min_hosts(
            3,
            workload("leader-kill", |target| {
                leader_failover(target, "leader-kill", Fault::Kill)
            }),
        ),
        with_min_hosts(
            3,
            workload("leader-power", |target| {
                leader_failover(target, "leader-power", Fault::PowerCut)
            }),
        ),
        with_min_hosts(
            3,
            workload("leader-unplug", |target| {
                leader_failover(target, "leader-unplug", Fault::Unplug)
            }),
        ),
        with_min_hosts(
            4,
            workload("node-loss", |target| node_loss(target, FailoverTiming::Default)),
        ),
        with_min_hosts(
            4,
            workload("node-loss-tuned", |target| {
                node_loss(target, FailoverTiming::Tuned)
            }),
        ),
        Workload {
            rounds_max: 1,
            ..workload("thousand-mib", thousand_tasks)
        },
    ]
}

pub(crate) fn measurement(metric: impl Into<String>, value: f64) -> Measurement {
    Measurement {
        metric: metric.into(),
        value,
    }
}

impl BenchTarget<'_> {
    /// Returns the leader's host, where commands are run.
    pub(crate) fn leader(&self) -> Result<&Host> {
        leader(self.orchestrator, self.bed)
    }

    /// Like [`Self::start`], for the benchmark's service with the default failover timing.
    fn create(&self, replicas: usize, attachment: Attachment) -> Result<f64> {
        self.start(NewService {
            name: BENCH,
            replicas,
            attachment,
            timing: FailoverTiming::Default,
        })
    }

    /// Creates a service without waiting. Returns the Unix time in seconds just before the command.
    fn start(&self, service: NewService) -> Result<f64> {
        let host = self.leader()?;
        let command = self.orchestrator.create(service);
        let since = now_s();
        host.sh(&command)?;
        Ok(since)
    }

    fn clean(&self) -> Result<()> {
        self.leader()?.sh(&self.orchestrator.remove(BENCH))?;
        wait_for_count(self.bed, SELECTOR, 0)
    }

    /// Waits until no host has a bridge for [`NETWORK`]. Shoal keeps an unused one for half a minute, which would
    /// save it the setup in some rounds.
    fn wait_for_network_removal(&self) -> Result<()> {
        let check =
            format!("[ -z \"$(docker network ls -q --filter driver=bridge --filter name={NETWORK})\" ]");
        for host in self.bed.hosts() {
            wait_for("the unused network to be removed", TIMEOUT, || {
                host.sh(&check).map_err(|error| error.to_string())
            })?;
        }
        Ok(())
    }

    /// Returns the CPU seconds that the systemd units have used since boot, summed over all hosts.
    fn cpu_s(&self, units: &[&str]) -> f64 {
        let hosts = self.bed.hosts().iter();
        let all = hosts.flat_map(|host| units.iter().filter_map(|unit| host.unit_cpu(unit).ok()));
        all.map(|cpu| cpu.as_secs_f64()).sum()
    }
}

/// Times the creation of a service until its last container starts. Large services also report CPU time.
fn create(
    target: &BenchTarget<'_>,
    name: &str,
    replicas: usize,
    attachment: Attachment,
) -> Result<Vec<Measurement>> {
    target.wait_for_network_removal()?;
    let daemons = target.orchestrator.daemon_units();
    let (daemons_before, engine_before) = (target.cpu_s(daemons), target.cpu_s(&["docker", "containerd"]));
    let since = target.create(replicas, attachment)?;
    let elapsed_s = wait_started(target.bed, SELECTOR, since, replicas)?;
    let daemons_s = target.cpu_s(daemons) - daemons_before;
    let total_s = daemons_s + target.cpu_s(&["docker", "containerd"]) - engine_before;
    target.clean()?;
    let mut results = vec![measurement(format!("{name} (s)"), elapsed_s)];
    if replicas >= 100 {
        results.push(measurement(format!("{name}, CPU with Engines (s)"), total_s));
        if !daemons.is_empty() {
            results.push(measurement(
                format!("{name}, CPU of orchestrator daemons (s)"),
                daemons_s,
            ));
        }
    }
    Ok(results)
}

/// Times scaling from 10 to 50 tasks, and back.
fn scale(target: &BenchTarget<'_>) -> Result<Vec<Measurement>> {
    target.create(10, Attachment::Default)?;
    wait_for_count(target.bed, SELECTOR, 10)?;
    let host = target.leader()?;
    let since = now_s();
    host.sh(&target.orchestrator.scale(BENCH, 50))?;
    let up = wait_started(target.bed, SELECTOR, since, 40)?;
    let since = now_s();
    host.sh(&target.orchestrator.scale(BENCH, 10))?;
    wait_for_count(target.bed, SELECTOR, 10)?;
    let down = now_s() - since;
    target.clean()?;
    Ok(vec![
        measurement("scale 10-50 (s)", up),
        measurement("scale 50-10 (s)", down),
    ])
}

/// Times a rolling update of 20 tasks, until the last replacement starts.
fn update(target: &BenchTarget<'_>) -> Result<Vec<Measurement>> {
    target.create(20, Attachment::Default)?;
    wait_for_count(target.bed, SELECTOR, 20)?;
    let host = target.leader()?;
    let since = now_s();
    host.sh(&target.orchestrator.update(BENCH))?;
    let elapsed_s = wait_started(target.bed, SELECTOR, since, 20)?;
    target.clean()?;
    Ok(vec![measurement("update (s)", elapsed_s)])
}

/// Times an update of one replica per host, one at a time, to a new image of 16 MiB. Each host downloads 1 MiB a second.
fn slow_registry(target: &BenchTarget<'_>) -> Result<Vec<Measurement>> {
    const THROTTLE: &str = "nft 'table inet slow { chain input { type filter hook input priority 0; \
        tcp sport 5000 limit rate over 1 mbytes/second burst 256 kbytes drop; }; }'";
    let (bed, host) = (target.bed, target.leader()?);
    let (registry, replicas) = (Registry::start(bed, 5000, Access::Open)?, bed.hosts().len());
    host.sh("mkdir -p large && cd large && head -c 16M /dev/urandom >blob \
        && printf 'FROM shoal/idle:1\\nCOPY blob /\\n' >Dockerfile && docker build -q -t large .")?;
    let image = registry.push(host, "large")?;
    host.sh("docker rmi large && docker builder prune --all --force")?;
    target.create(replicas, Attachment::Default)?;
    wait_for_count(bed, SELECTOR, replicas)?;
    bed.on_all(|host| host.sh(THROTTLE).map(drop))?;
    let since = now_s();
    host.sh(&format!(
        "{} --update-parallelism 1 --image {image}",
        target.orchestrator.update(BENCH)
    ))?;
    let elapsed_s = wait_started(bed, SELECTOR, since, replicas)?;
    bed.on_all(|host| host.sh("nft delete table inet slow").map(drop))?;
    target.clean()?;
    Ok(vec![measurement("update from a slow registry (s)", elapsed_s)])
}

/// Times the deploy of 20 single-task services on the stack's default network.
fn stack(target: &BenchTarget<'_>) -> Result<Vec<Measurement>> {
    const SERVICES: usize = 20;
    const STACK: Selector = Selector::Stack(BENCH);
    let services: String = (1..=SERVICES)
        .map(|number| format!("  s{number}:\n    image: shoal/idle:1\n"))
        .collect();
    let host = target.leader()?;
    host.put(
        "/root/bench.yaml",
        format!("version: \"3.8\"\nservices:\n{services}"),
    )?;
    let since = now_s();
    host.sh(&target.orchestrator.deploy("/root/bench.yaml", BENCH))?;
    let elapsed_s = wait_started(target.bed, STACK, since, SERVICES)?;
    host.sh(&target.orchestrator.remove_stack(BENCH))?;
    wait_for_count(target.bed, STACK, 0)?;
    Ok(vec![measurement("stack of 20 services (s)", elapsed_s)])
}

/// The way in which the leader fails.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    PowerCut,
    Unplug,
}

/// Measures the seconds from the leader's failure until the first write through another manager completes.
fn leader_failover(target: &BenchTarget<'_>, name: &str, fault: Fault) -> Result<Vec<Measurement>> {
    let bed = target.bed;
    target.create(1, Attachment::Default)?;
    wait_for_count(bed, SELECTOR, 1)?;
    let old_leader = target.leader()?;
    let write = target.orchestrator.write(BENCH);
    // Each other manager retries the write until it succeeds, and then prints the time.
    let attempt = format!("until timeout 3 {write} >/dev/null 2>&1; do :; done; date +%s.%N");
    let attempt = format!("timeout {} sh -c '{attempt}'", TIMEOUT.as_secs());
    let others: Vec<&Host> = managers(bed)
        .filter(|h| h.number() != old_leader.number())
        .collect();
    match fault {
        Fault::Kill => old_leader.kill(target.orchestrator.manager_unit(), "KILL")?,
        Fault::PowerCut => old_leader.power_off()?,
        Fault::Unplug => old_leader.unplug()?,
    }
    let since = now_s();
    let mut first_write_s = f64::INFINITY;
    for writer in others.iter().map(|host| host.spawn(&attempt)).collect::<Vec<_>>() {
        let out = writer?.wait_with_output()?;
        let finished_s: f64 = String::from_utf8_lossy(&out.stdout).trim().parse()?;
        first_write_s = first_write_s.min(finished_s);
    }
    match fault {
        // systemd restarts Shoal's manager automatically. Swarm's Engine has to be started here.
        Fault::Kill if target.orchestrator.daemon_units().is_empty() => old_leader.engine_start()?,
        Fault::Kill => {}
        Fault::PowerCut => old_leader.boot()?,
        Fault::Unplug => old_leader.plug()?,
    }
    wait_all_ready(target.orchestrator, bed)?;
    target.clean()?;
    Ok(vec![measurement(
        format!("{name} to first write (s)"),
        first_write_s - since,
    )])
}

/// Cuts the power of the last host, a worker, and measures the time until its tasks run on other nodes.
fn node_loss(target: &BenchTarget<'_>, timing: FailoverTiming) -> Result<Vec<Measurement>> {
    const REPLICAS: usize = 12;
    let (metric, period) = match timing {
        FailoverTiming::Default => ("node loss to replaced (s)", None),
        FailoverTiming::Tuned => ("node loss to replaced, tuned (s)", Some("1s")),
    };
    let bed = target.bed;
    let lost = bed.hosts().last().expect("a bed has hosts");
    if is_manager(lost) {
        bail!("node-loss needs a worker: pass --hosts 4 or more");
    }
    target.leader()?.sh(&target.orchestrator.heartbeat(period))?;
    target.start(NewService {
        name: BENCH,
        replicas: REPLICAS,
        attachment: Attachment::Default,
        timing,
    })?;
    wait_for_count(bed, SELECTOR, REPLICAS)?;
    // Wait until every node has received the new period, which happens by its second heartbeat.
    std::thread::sleep(HEARTBEAT_PROPAGATION);
    let since = now_s();
    lost.power_off()?;
    wait_for_count(bed, SELECTOR, REPLICAS)?;
    let elapsed_s = wait_started(bed, SELECTOR, since, 1)?;
    lost.boot()?;
    wait_all_ready(target.orchestrator, bed)?;
    target.clean()?;
    target.leader()?.sh(&target.orchestrator.heartbeat(None))?;
    Ok(vec![measurement(metric, elapsed_s)])
}

/// Measures the resident memory of the manager and the agent on the leader's host. For Swarm it measures the
/// whole Engine.
fn resident_memory(target: &BenchTarget<'_>, phase: &str) -> Result<Vec<Measurement>> {
    let host = target.leader()?;
    let mib = |unit: &str| Ok::<_, anyhow::Error>(host.unit_rss_kib(unit)? as f64 / 1024.0);
    let mut results = vec![measurement(
        format!("{phase}: leader (MiB)"),
        mib(target.orchestrator.manager_unit())?,
    )];
    for unit in target.orchestrator.daemon_units() {
        if *unit != target.orchestrator.manager_unit() {
            results.push(measurement(format!("{phase}: agent (MiB)"), mib(unit)?));
        }
    }
    Ok(results)
}

/// Times the creation of 1,000 tasks, and measures the memory 10 s later.
fn thousand_tasks(target: &BenchTarget<'_>) -> Result<Vec<Measurement>> {
    const TASKS: usize = 1_000;
    let since = target.create(TASKS, Attachment::Default)?;
    let elapsed_s = wait_started(target.bed, SELECTOR, since, TASKS)?;
    std::thread::sleep(Duration::from_secs(10));
    let mut results = resident_memory(target, "1,000 tasks")?;
    results.push(measurement("create-1000 (s)", elapsed_s));
    target.clean()?;
    Ok(results)
}

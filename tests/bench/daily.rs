//! Times the commands that an operator runs every day, beside `docker` on Swarm.
//!
//! ```text
//!                  ┌─ relay, 50 ms ─► h1: a Shoal cluster of one node
//! h3: workstation ─┤
//!                  └─ relay, 50 ms ─► h2: a Swarm of one node
//! ```
//!
//! Each command runs on the manager itself, and on the workstation through SSH. Both CLIs use an open SSH connection
//! there: `shoal` keeps one by itself, and `docker` has the `ControlMaster` that its manual recommends.

mod relay;
mod rows;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use shoal_bed::{Bed, Host, package, ssh};

use self::rows::{DailyCommand, WHOLE_LOG};
use crate::containers::{Selector, TIMEOUT, wait_for_count};
use crate::orchestrator::{Orchestrator, create_bed};
use crate::shoal::Shoal;
use crate::swarm::Swarm;
use crate::table::Results;
use crate::workloads::measurement;

/// The usual size and ten times that. A size is the number of the stack's services, and the megabytes of the large log.
const SIZES: [usize; 2] = [10, 100];
/// The service `web` has one replica for this many services, and the others have none.
const SERVICES_PER_REPLICA: usize = 5;
const LOG_LINE_BYTES: usize = 100;
const ROUND_TRIP: Duration = Duration::from_millis(50);
const RUNS_MAX: usize = 5;
/// A command is not repeated once its runs have taken this long.
const REPEAT_TIME: Duration = Duration::from_millis(1_200);

#[derive(Debug, Args)]
pub(crate) struct DailyArguments {
    /// Run only the commands whose name contains one of these texts
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

/// A cluster of one node.
struct Side<'a> {
    orchestrator: &'a dyn Orchestrator,
    program: &'static str,
    manager: &'a Host,
}

/// Where a command runs.
#[derive(Clone, Copy)]
enum Place<'a> {
    Manager,
    Workstation(&'a Host),
}

/// The runs of one command.
struct Runs {
    times_ms: Vec<f64>,
    /// The CPU time of all runs together.
    cpu_s: f64,
}

pub(crate) fn measure(arguments: &DailyArguments) -> Result<()> {
    let is_selected = |command: &&DailyCommand| {
        arguments.only.is_empty() || arguments.only.iter().any(|text| command.name.contains(text))
    };
    let commands = Vec::from_iter(rows::ALL.iter().filter(is_selected));
    ensure!(!commands.is_empty(), "--only matches no command");
    let bed = create_bed(3)?;
    let sides = [
        Side {
            orchestrator: &Shoal,
            program: "shoal",
            manager: bed.host(1),
        },
        Side {
            orchestrator: &Swarm,
            program: "docker",
            manager: bed.host(2),
        },
    ];
    let workstation = set_up(&bed)?;

    let (mut results, mut failures) = (Results::default(), Vec::new());
    for size in SIZES {
        deploy(&bed, &sides, size)?;
        if commands.iter().any(|command| command.reads_log()) {
            sides.iter().try_for_each(|side| side.write_log(size))?;
        }
        let places = [Place::Manager, Place::Workstation(workstation)];
        let cases = commands
            .iter()
            .flat_map(|command| places.map(|place| (*command, place)));
        for (command, place) in cases {
            // One failure must not cost the other rows.
            let timed = sides
                .iter()
                .map(|side| side.time(command, place, size, &mut results));
            failures.extend(timed.filter_map(Result::err).map(|error| format!("{error:#}")));
        }
    }
    print!("{}", results.render());
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Forms both clusters, and returns the workstation. Its SSH aliases `far-h1` and `far-h2` lead through the relays.
fn set_up(bed: &Bed) -> Result<&Host> {
    package::install(bed.host(1), "--init")?.ok()?;
    shoal_bed::swarm::init(bed.host(2))?;
    let workstation = ssh::set_up(bed)?;
    let mut config =
        "Host far-h2\nControlMaster auto\nControlPath ~/.ssh/docker\nControlPersist yes\n".to_owned();
    for manager in &bed.hosts()[..2] {
        let (name, port) = (manager.name(), relay::start(bed, manager, ROUND_TRIP)?);
        let switch = bed.switch_address();
        config += &format!("Host far-{name}\nHostName {switch}\nPort {port}\nHostKeyAlias {name}\n");
    }
    workstation.put("/root/.ssh/config", config)?;
    package::install_cli(workstation)?;
    let token = bed.host(1).sh("shoal operator add --quiet --role admin ann")?;
    workstation.sh(&format!(
        "shoal context create far --manager ssh://far-h1 --token {token} && shoal context use far && \
         ssh far-h2 true >/dev/null 2>&1"
    ))?;
    bed.host(1).sh(&format!("shoal {}", rows::CREATE_SPARE))?;
    bed.host(2).sh(&format!("docker {}", rows::CREATE_SPARE))?;
    Ok(workstation)
}

/// Deploys the stack `shop` on both clusters, and leaves its file on every host.
fn deploy(bed: &Bed, sides: &[Side<'_>], size: usize) -> Result<()> {
    let replicas = size / SERVICES_PER_REPLICA;
    let entry = |name: &str, replicas: usize| {
        format!("  {name}: {{image: 'shoal/idle:1', deploy: {{replicas: {replicas}}}}}\n")
    };
    let others = String::from_iter((1..size).map(|number| entry(&format!("s{number}"), 0)));
    let file = format!("version: '3.8'\nservices:\n{}{others}", entry("web", replicas));
    bed.on_all(|host| host.put("/root/shop/compose.yaml", &file))?;
    for side in sides {
        side.manager
            .sh(&side.orchestrator.deploy("shop/compose.yaml", "shop"))?;
    }
    wait_for_count(bed, Selector::Stack("shop"), sides.len() * replicas)
}

impl Side<'_> {
    /// Creates the service `logN`, whose log has N megabytes.
    fn write_log(&self, megabytes: usize) -> Result<()> {
        let (program, service) = (self.program, format!("log{megabytes}"));
        let (line, lines) = (
            "x".repeat(LOG_LINE_BYTES - 1),
            megabytes * 1_000_000 / LOG_LINE_BYTES,
        );
        self.manager.sh(&format!(
            "{program} service create --detach --no-resolve-image --name {service} --log-driver json-file \
             --log-opt max-size=1g shoal/idle:1 sh -c 'yes {line} | head -n {lines}; echo end; exec /bin/idle'"
        ))?;
        let has_ended = format!(
            "docker logs --tail 1 $({}) | grep -x end",
            find_container(&service)
        );
        self.manager.wait_sh("the large log", TIMEOUT, &has_ended)?;
        Ok(())
    }

    /// Adds the command's times to `results`, unless this side lacks the command.
    fn time(
        &self,
        command: &DailyCommand,
        place: Place<'_>,
        size: usize,
        results: &mut Results,
    ) -> Result<()> {
        let Some(line) = command.line(self.program) else {
            return Ok(());
        };
        let (column, name) = (self.orchestrator.name(), command.name);
        let container = self.manager.sh(&find_container("shop_web"))?;
        let mut script = format!("size={size} container={container}\n");
        let (host, place_name) = match place {
            Place::Manager => (self.manager, "local"),
            Place::Workstation(workstation) => {
                script += "export DOCKER_HOST=ssh://far-h2\n";
                // Shoal's connection closes after a minute without use.
                script += &format!("{} node ls >/dev/null\n", self.program);
                (workstation, "SSH")
            }
        };
        let units = match place {
            Place::Manager if name == WHOLE_LOG => {
                [&["docker"][..], self.orchestrator.daemon_units()].concat()
            }
            _ => Vec::new(),
        };
        let cpu = || -> shoal_bed::Result<Vec<Duration>> {
            units.iter().map(|unit| self.manager.unit_cpu(unit)).collect()
        };
        let before = cpu()?;
        let runs = repeat(host, &script, &line).with_context(|| format!("{column}: {name}, {place_name}"))?;
        let after = cpu()?;

        for time_ms in &runs.times_ms {
            let metric = format!("{name}, {size}, {place_name} (ms)");
            results.add(column, measurement(metric, *time_ms));
        }
        if !units.is_empty() {
            let daemons =
                std::iter::zip(after, before).map(|(end, start)| end.saturating_sub(start).as_secs_f64());
            let mut parts = Vec::from_iter(units.iter().copied().zip(daemons));
            parts.push(("the CLI", runs.cpu_s));
            let total_s: f64 = parts.iter().map(|(_, seconds)| seconds).sum();
            for (part, seconds) in [("all", total_s)].into_iter().chain(parts) {
                let metric = format!("{name}, {size}, CPU of {part} (s)");
                results.add(column, measurement(metric, seconds / runs.times_ms.len() as f64));
            }
        }
        Ok(())
    }
}

/// Returns a command that prints the id of one container of the service.
fn find_container(service: &str) -> String {
    format!("docker ps --quiet --latest --filter label=com.docker.swarm.service.name={service}")
}

/// Runs `line` several times after `preamble`. The host's shell measures, so the times exclude entering the host.
fn repeat(host: &Host, preamble: &str, line: &str) -> Result<Runs> {
    let limit_ns = REPEAT_TIME.as_nanos();
    // Fields 16 and 17 of `stat` are the CPU time of the shell's children.
    let output = host.sh(&format!(
        r#"{preamble}
        first=$(date +%s%N)
        for run in $(seq {RUNS_MAX}); do
          start=$(date +%s%N); ({line}) >/dev/null || exit; end=$(date +%s%N)
          echo $((end - start))
          [ $((end - first)) -lt {limit_ns} ] || break
        done
        awk -v hz=$(getconf CLK_TCK) '{{ print ($16 + $17) / hz }}' /proc/$$/stat"#
    ))?;
    let numbers = output
        .lines()
        .map(str::parse::<f64>)
        .collect::<Result<Vec<_>, _>>()?;
    let (cpu_s, times_ns) = numbers.split_last().context("the shell printed no times")?;
    Ok(Runs {
        times_ms: times_ns.iter().map(|time_ns| time_ns / 1e6).collect(),
        cpu_s: *cpu_s,
    })
}

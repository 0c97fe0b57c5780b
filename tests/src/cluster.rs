//! A Shoal cluster on a test bed, set up as an operator would: install the package, `init`, and `join` with
//! tokens.
//!
//! The helpers are black-box. They query the Engines for the containers that actually run, and the `shoal`
//! CLI for the state that the cluster reports.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use shoal_bed::{Bed, BedError, Host, Options, Output, Result, image, package, wait_for};

use crate::guide;

/// The managers' cluster port.
pub const PORT: u16 = 4600;
const FORM_TIMEOUT: Duration = Duration::from_secs(120);

/// A running container of a service, as reported by its Engine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunningContainer {
    /// The host's number.
    pub host: usize,
    /// The container's id.
    pub container: String,
    /// The start time. An unchanged value means that the container was not restarted.
    pub started_at: String,
    /// The image's tag.
    pub image: String,
}

/// A running cluster. Dropping it deletes its bed.
#[derive(Debug)]
pub struct Cluster {
    /// The bed that the cluster runs on.
    pub bed: Bed,
    managers: usize,
}

impl Cluster {
    /// Creates a cluster of `hosts` hosts. All run an agent, and the first `managers` also run a manager.
    pub fn new(hosts: usize, managers: usize) -> Result<Self> {
        let bed = Bed::new(hosts)?;
        image::load(bed.hosts())?;
        Self::form(bed, managers)
    }

    /// Like [`Cluster::new`], for a test that generates load. Fewer other hosts run at the same time.
    pub fn under_load(hosts: usize, managers: usize) -> Result<Self> {
        let bed = Bed::with(hosts, &Options::under_load())?;
        image::load(bed.hosts())?;
        Self::form(bed, managers)
    }

    /// Runs the guide's commands for an installation by hand on a bed of three hosts, which all become managers.
    pub fn from_guide(bed: Bed) -> Result<Self> {
        let tarball = package::tarball()?;
        let tarball = std::fs::read(&tarball).map_err(|source| BedError::File {
            path: tarball,
            source,
        })?;
        bed.on_all(|host| host.put("/root/shoal.tar.gz", &tarball))?;
        let cluster = Self { bed, managers: 3 };
        guide::run_section(&cluster.bed, "start/install.md", "By hand, or from cloud-init")?;
        guide::run_section(&cluster.bed, "start/install.md", "Connect a workstation")?;
        cluster.wait_ready(3)?;
        Ok(cluster)
    }

    /// Installs Shoal on every host of a bed and joins them all.
    pub fn form(bed: Bed, managers: usize) -> Result<Self> {
        let agents = bed.hosts().len();
        Self::form_with(bed, managers, agents)
    }

    /// Installs Shoal on every host of a bed. The first `managers` hosts join as managers, and the first
    /// `agents` join as agents.
    pub fn form_with(bed: Bed, managers: usize, agents: usize) -> Result<Self> {
        bed.on_all(package::install_shared)?;
        Self::from_installed(bed, managers, agents)
    }

    /// Like [`Cluster::form_with`], on hosts that already have Shoal installed.
    pub fn from_installed(bed: Bed, managers: usize, agents: usize) -> Result<Self> {
        let cluster = Self { bed, managers };
        let first = cluster.bed.host(1);
        first.wait_sh(
            "the manager's socket",
            FORM_TIMEOUT,
            "test -S /run/shoal/manager.sock",
        )?;
        first.sh("shoal-manager init")?;
        first.wait_sh("the first manager to lead", FORM_TIMEOUT, "shoal cluster status")?;
        let manager_token = first.sh("shoal cluster join-token manager --quiet")?;
        let worker_token = first.sh("shoal cluster join-token worker --quiet")?;
        for host in &cluster.bed.hosts()[1..managers] {
            host.wait_sh(
                "the manager's socket",
                FORM_TIMEOUT,
                "test -S /run/shoal/manager.sock",
            )?;
            host.sh(&format!(
                "shoal-manager join {}:{PORT} --token {manager_token}",
                first.address()
            ))?;
        }
        for host in &cluster.bed.hosts()[..agents] {
            host.wait_sh(
                "the agent's socket",
                FORM_TIMEOUT,
                "test -S /run/shoal/agent.sock",
            )?;
            host.sh(&format!(
                "shoal-agent join {}:{PORT} --token {worker_token}",
                first.address()
            ))?;
        }
        cluster.wait_ready(agents)?;
        Ok(cluster)
    }

    /// Wraps a bed whose first `managers` hosts are already the managers of a cluster.
    pub fn existing(bed: Bed, managers: usize) -> Self {
        Self { bed, managers }
    }

    /// Returns the hosts that run a manager.
    pub fn managers(&self) -> &[Host] {
        &self.bed.hosts()[..self.managers]
    }

    /// Runs `shoal` with `arguments` on the first manager host that is powered on.
    pub fn shoal(&self, arguments: &str) -> Result<Output> {
        let powered_on = self.managers().iter().find(|host| host.is_on());
        let host = powered_on.ok_or_else(|| BedError::Other("all manager hosts are powered off".into()))?;
        host.exec_with_timeout(Duration::from_secs(180), &format!("shoal {arguments}"))
    }

    /// Like [`Cluster::shoal`], but returns standard output. A non-zero exit code is an error that includes
    /// the daemons' recent logs.
    pub fn ok(&self, arguments: &str) -> Result<String> {
        let out = self.shoal(arguments)?;
        if out.success() {
            return out.ok();
        }
        let logs: String = self.bed.hosts().iter().map(|host| self.logs_of(host)).collect();
        Err(BedError::Other(format!(
            "{logs}\n`shoal {arguments}` -> {:?}\n{}",
            out.code,
            out.text()
        )))
    }

    fn logs_of(&self, host: &Host) -> String {
        let manager = if host.number() <= self.managers {
            host.log_tail("shoal-manager")
        } else {
            String::new()
        };
        manager + &host.log_tail("shoal-agent")
    }

    /// Runs a list command with `--format json`, and parses one object per line.
    pub fn list(&self, arguments: &str) -> Result<Vec<Value>> {
        let text = self.ok(&format!("{arguments} --format json"))?;
        let parse = |line: &str| {
            serde_json::from_str(line).map_err(|e| BedError::Other(format!("`{arguments}`: {e}: {line}")))
        };
        text.lines().filter(|line| !line.is_empty()).map(parse).collect()
    }

    /// Waits until exactly `count` nodes are ready.
    pub fn wait_ready(&self, count: usize) -> Result<()> {
        wait_for(&format!("{count} nodes to be ready"), FORM_TIMEOUT, || {
            let nodes = self.list("node ls").map_err(|e| e.to_string())?;
            let ready = nodes.iter().filter(|node| node["Status"] == "ready").count();
            if ready == count {
                Ok(())
            } else {
                Err(format!("{nodes:?}"))
            }
        })
    }

    /// Waits for a leader and returns its host number.
    pub fn leader(&self) -> Result<usize> {
        // Host numbers start at 1, so this excludes no host.
        self.leader_excluding(0)
    }

    /// Waits until another manager reports a leader other than host `excluded`, and returns the leader's host
    /// number.
    pub fn leader_excluding(&self, excluded: usize) -> Result<usize> {
        wait_for("a leader", FORM_TIMEOUT, || {
            let others = self
                .managers()
                .iter()
                .filter(|host| host.is_on() && host.number() != excluded);
            let reported = others
                .filter_map(leader_reported_by)
                .find(|number| *number != excluded);
            reported.ok_or_else(|| "no manager reports a leader".to_owned())
        })
    }

    /// Returns the running containers of a service on all hosts with a responsive Engine.
    pub fn running(&self, service: &str) -> Vec<RunningContainer> {
        let hosts = self.bed.hosts().iter();
        let mut containers: Vec<RunningContainer> = hosts
            .flat_map(|host| running_on(host, service).unwrap_or_default())
            .collect();
        containers.sort();
        containers
    }

    /// Waits until exactly `count` containers of a service run, and returns them.
    pub fn wait_running(
        &self,
        service: &str,
        count: usize,
        timeout: Duration,
    ) -> Result<Vec<RunningContainer>> {
        wait_for(&format!("{count} containers of {service}"), timeout, || {
            let running = self.running(service);
            if running.len() == count {
                return Ok(running);
            }
            let tasks = self.shoal(&format!("service ps --no-trunc {service}"));
            let tasks = tasks.map_or_else(|e| e.to_string(), |out| out.text());
            Err(format!("{} containers: {running:#?}\n{tasks}", running.len()))
        })
    }

    /// Waits until an HTTP request from a host to `port` on its own address succeeds, and returns the
    /// response body.
    pub fn wait_http_response(&self, host: usize, port: u16, timeout: Duration) -> Result<String> {
        let host = self.bed.host(host);
        let command = format!("curl -sf --max-time 2 http://{}:{port}/", host.address());
        host.wait_sh(&format!("port {port} to respond"), timeout, &command)
    }
}

fn running_on(host: &Host, service: &str) -> Result<Vec<RunningContainer>> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let containers = host.engine_get("/containers/json")?;
    let containers = containers.as_array().into_iter().flatten();
    containers
        .filter(|container| container["Labels"]["com.docker.swarm.service.name"] == service)
        .map(|container| {
            let details = host.engine_get(&format!("/containers/{}/json", text(&container["Id"])))?;
            Ok(RunningContainer {
                host: host.number(),
                container: text(&details["Id"]),
                started_at: text(&details["State"]["StartedAt"]),
                image: text(&details["Config"]["Image"]),
            })
        })
        .collect()
}

/// Returns the leader's host number, if the manager on `host` responds within 3 s and reports a leader.
fn leader_reported_by(host: &Host) -> Option<usize> {
    let out = host
        .exec_with_timeout(Duration::from_secs(3), "shoal cluster status --format json")
        .ok()?;
    let status: Value = serde_json::from_str(&out.ok().ok()?).ok()?;
    let leader = status["Managers"]
        .as_array()?
        .iter()
        .find(|manager| manager["Leader"] == true)?;
    leader["Hostname"].as_str()?.trim_start_matches('h').parse().ok()
}

/// Repeats `request`, a run of `traffic ask`, until `tasks` different tasks respond and no request is lost.
/// Returns the responses. `path` describes the network path for the timeout message.
pub fn wait_for_responses(
    path: &str,
    tasks: usize,
    timeout: Duration,
    request: impl Fn() -> Result<String>,
) -> Result<String> {
    wait_for(
        &format!("{tasks} tasks to respond through {path}"),
        timeout,
        || {
            let responses = request().map_err(|error| error.to_string())?;
            let senders: BTreeSet<_> = responses.lines().map(|line| line.split(' ').next()).collect();
            if senders.len() == tasks && !responses.contains("lost") {
                Ok(responses)
            } else {
                Err(responses)
            }
        },
    )
}

/// Returns the container ids. Equal sets mean that no container was replaced.
pub fn ids(running: &[RunningContainer]) -> BTreeSet<String> {
    running.iter().map(|entry| entry.container.clone()).collect()
}

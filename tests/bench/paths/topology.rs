//! Sets up the servers and clients on a bed, and lists the network paths between them.
//!
//! Servers run in the tasks' network namespaces. A client runs in a task's namespace, on a host, or at the
//! switch, which is outside the cluster.
//!
//! A bed is a set of test hosts joined by a virtual switch; this one has h1 and h2. Every server runs iperf3
//! and an HTTP server, so ports come in pairs. Docker's own port publishing and an haproxy TCP proxy are set
//! up for comparison with Shoal's routing mesh.

use anyhow::{Context as _, Result};
use serde_json::Value;
use shoal_bed::{Bed, Host, image, wait_for};

use super::encrypted;
use super::tools::{self, HTTP_PORT, IPERF_PORT, PathSample};
use crate::containers::TIMEOUT;
use crate::orchestrator::NETWORK;
use crate::{shoal, swarm};

/// Published (iperf3, HTTP) ports of the remote task, the local task, the two plain Docker containers, and
/// the proxy to each task.
const REMOTE_PORTS: (u16, u16) = (7_201, 7_280);
const LOCAL_PORTS: (u16, u16) = (7_301, 7_380);
const ENGINE_PORTS: (u16, u16) = (7_401, 7_480);
const ENGINE_SAME_MTU_PORTS: (u16, u16) = (7_801, 7_880);
const PROXY_REMOTE_PORTS: (u16, u16) = (7_501, 7_580);
const PROXY_LOCAL_PORTS: (u16, u16) = (7_601, 7_680);
pub(super) const SERVER_PORTS: (u16, u16) = (IPERF_PORT, HTTP_PORT);

/// Name of the only path that is measured on Swarm.
pub(super) const SWARM_PATH: &str = "Swarm's overlay, remote";

/// Location of a client.
#[derive(Debug, Clone)]
pub(super) enum Origin {
    /// On the first host.
    Host,
    /// In the network namespace of the container with this PID on the first host.
    Container(String),
    /// At the switch, outside the cluster.
    External,
}

/// A path's name, client location, server address, and (iperf3, HTTP) ports.
pub(super) type PathSpec = (&'static str, Origin, String, (u16, u16));

/// A network path from a client to a server.
pub(crate) struct NetworkPath<'a> {
    bed: &'a Bed,
    /// Row label in the report.
    pub(crate) name: &'static str,
    origin: Origin,
    to: String,
    ports: (u16, u16),
}

impl NetworkPath<'_> {
    /// Measures throughput and request rate on this path.
    pub(crate) fn measure(&self, seconds: u32) -> Result<PathSample> {
        let (iperf, http) = self.ports;
        let run = |line: &str| run(self.bed, &self.origin, line);
        tools::measure(run, (&self.to, iperf, http), seconds)
            .with_context(|| format!("{}: {}", self.name, self.to))
    }
}

/// Runs a shell command at a client's location.
pub(super) fn run(bed: &Bed, origin: &Origin, line: &str) -> Result<String> {
    Ok(match origin {
        Origin::Host => bed.host(1).sh(line)?,
        Origin::Container(pid) => bed.host(1).sh(&in_netns(pid, line))?,
        Origin::External => bed.at_switch(line)?.ok()?,
    })
}

/// Returns the paths from outside the cluster to the ports that `first` publishes.
fn published_paths(first: &Host) -> [PathSpec; 6] {
    let entry = || first.address().to_owned();
    [
        ("mesh, remote task", Origin::External, entry(), REMOTE_PORTS),
        ("mesh, local task", Origin::External, entry(), LOCAL_PORTS),
        ("Engine's publishing", Origin::External, entry(), ENGINE_PORTS),
        (
            "Engine's publishing, same MTU",
            Origin::External,
            entry(),
            ENGINE_SAME_MTU_PORTS,
        ),
        (
            "haproxy, remote task",
            Origin::External,
            entry(),
            PROXY_REMOTE_PORTS,
        ),
        (
            "haproxy, local task",
            Origin::External,
            entry(),
            PROXY_LOCAL_PORTS,
        ),
    ]
}

/// Wraps a shell command so that it runs in the network namespace of a process.
pub(crate) fn in_netns(pid: &str, line: &str) -> String {
    format!("nsenter -t {pid} -n sh -c '{}'", line.replace('\'', r"'\''"))
}

/// A bed with running servers, and the paths to them.
pub(crate) struct Topology<'a> {
    bed: &'a Bed,
    paths: Vec<PathSpec>,
}

impl<'a> Topology<'a> {
    /// Forms a Shoal cluster and sets up its paths, plus Docker's own port publishing and haproxy for
    /// comparison.
    pub(crate) fn shoal(bed: &'a Bed) -> Result<Self> {
        shoal::Shoal::form(bed)?;
        let first = bed.host(1);
        let create = |name: &str, host: usize, flags: &str| {
            first.sh(&format!(
                "shoal service create --quiet --name {name} --constraint node.hostname==h{host} --no-resolve-image {flags} \
                 shoal/idle:1"
            ))
        };
        let publish = |(iperf, http): (u16, u16)| {
            format!("--network {NETWORK} -p {iperf}:{IPERF_PORT} -p {http}:{HTTP_PORT}")
        };
        // `near` is the server on the client's host, and `far` is the server on the other host.
        create("client", 1, &format!("--network {NETWORK}"))?;
        create("far", 2, &publish(REMOTE_PORTS))?;
        create("near", 1, &publish(LOCAL_PORTS))?;
        publish_by_engine(first)?;
        for (host, service) in [(2, "far"), (1, "near"), (1, "engine"), (1, "engine-same-mtu")] {
            bed.host(host)
                .sh(&in_netns(&container_pid(bed, host, service)?, &tools::serve()))?;
        }
        bed.host(2).sh(&tools::serve())?;

        // `time_to_reachable_ms` scales this service from 0 to 1.
        let health = "--health-cmd 'traffic ask --tcp 127.0.0.1:9000 --wait 500' --health-interval 500ms";
        first.sh(&format!(
            "shoal service create --quiet --name {REACHABILITY_SERVICE} --replicas 0 -p {REACHABILITY_PORT}:9000 {health} --no-resolve-image \
             shoal/traffic:1"
        ))?;

        // Start the proxies on h1, tune the clients, and list the paths.
        let address = |host, service| address(bed, host, service, NETWORK);
        let remote = address(2, "far")?;
        let local = address(1, "near")?;
        let to = |ip: &str, port: u16| format!("{ip}:{port}");
        first.sh(&tools::proxy(&[
            (PROXY_REMOTE_PORTS.0, to(&remote, IPERF_PORT)),
            (PROXY_REMOTE_PORTS.1, to(&remote, HTTP_PORT)),
            (PROXY_LOCAL_PORTS.0, to(&local, IPERF_PORT)),
            (PROXY_LOCAL_PORTS.1, to(&local, HTTP_PORT)),
        ]))?;
        let client = container_pid(bed, 1, "client")?;
        for origin in [Origin::Host, Origin::Container(client.clone()), Origin::External] {
            run(bed, &origin, tools::WIDEN_PORT_RANGE)?;
        }
        let client = Origin::Container(client);
        let mut paths = vec![
            (
                "host to host",
                Origin::Host,
                bed.host(2).address().to_owned(),
                SERVER_PORTS,
            ),
            ("task address, remote", client.clone(), remote, SERVER_PORTS),
            (
                "virtual IP, remote",
                client.clone(),
                virtual_ip(bed, "far")?,
                SERVER_PORTS,
            ),
            ("task address, same host", client.clone(), local, SERVER_PORTS),
            (
                "virtual IP, same host",
                client,
                virtual_ip(bed, "near")?,
                SERVER_PORTS,
            ),
        ];
        paths.extend(published_paths(first));
        paths.extend(encrypted::paths(bed)?);
        Ok(Self { bed, paths })
    }

    /// Forms a Shoal cluster that encrypts all traffic between its nodes. The setting would slow every other path, so
    /// it needs a bed of its own.
    pub(crate) fn encrypted_nodes(bed: &'a Bed) -> Result<Self> {
        shoal::Shoal::form(bed)?;
        let paths = vec![encrypted::nodes_path(bed)?];
        Ok(Self { bed, paths })
    }

    /// Forms a Swarm and sets up its overlay path by task address. Swarm's virtual IPs and routing mesh are
    /// left out because they need a kernel with `ip_vs`.
    pub(crate) fn swarm(bed: &'a Bed) -> Result<Self> {
        swarm::Swarm::form(bed)?;
        for (name, host) in [("client", 1), ("far", 2)] {
            bed.host(1).sh(&format!(
                "docker service create --quiet --name {name} --network {NETWORK} --constraint node.hostname==h{host} \
                 --no-resolve-image shoal/idle:1"
            ))?;
        }
        bed.host(2)
            .sh(&in_netns(&container_pid(bed, 2, "far")?, &tools::serve()))?;
        let client = Origin::Container(container_pid(bed, 1, "client")?);
        run(bed, &client, tools::WIDEN_PORT_RANGE)?;
        let remote = address(bed, 2, "far", NETWORK)?;
        Ok(Self {
            bed,
            paths: vec![(SWARM_PATH, client, remote, SERVER_PORTS)],
        })
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = NetworkPath<'a>> + '_ {
        self.paths.iter().map(|(name, origin, to, ports)| NetworkPath {
            bed: self.bed,
            name,
            origin: origin.clone(),
            to: to.clone(),
            ports: *ports,
        })
    }
}

/// Starts two plain containers with Docker's own port publishing: one with the default MTU, and one with the
/// MTU of tasks. Tasks leave room for the tunnel header even for external clients.
fn publish_by_engine(host: &Host) -> Result<()> {
    host.sh("docker network create --opt com.docker.network.driver.mtu=1450 same-mtu")?;
    let containers = [
        ("engine", "bridge", ENGINE_PORTS),
        ("engine-same-mtu", "same-mtu", ENGINE_SAME_MTU_PORTS),
    ];
    for (name, network, (iperf, http)) in containers {
        host.sh(&format!(
            "docker run -d --label com.docker.swarm.service.name={name} --network {network} -p {iperf}:{IPERF_PORT} \
             -p {http}:{HTTP_PORT} shoal/idle:1"
        ))?;
    }
    Ok(())
}

const REACHABILITY_PORT: u16 = 7_700;
const REACHABILITY_SERVICE: &str = "reach";

impl Topology<'_> {
    /// Returns the milliseconds from a task's first successful health check until every node routes requests
    /// to it.
    pub(crate) fn time_to_reachable_ms(&self) -> Result<f64> {
        let (first, hosts) = (self.bed.host(1), self.bed.hosts());
        let traffic = image::traffic()?;
        let request = format!(
            "{} ask --tcp 127.0.0.1:{REACHABILITY_PORT} --wait 300",
            traffic.display()
        );
        let until = format!("until {request} 2>&1 | grep -q version; do sleep 0.002; done; date +%s%N");
        let pollers = hosts
            .iter()
            .map(|host| host.spawn(&until))
            .collect::<shoal_bed::Result<Vec<_>>>()?;
        first.sh(&format!("shoal service scale --detach {REACHABILITY_SERVICE}=1"))?;
        // Each poller prints the time of its first response.
        let mut last_ns: u64 = 0;
        for child in pollers {
            let out = child.wait_with_output()?;
            last_ns = last_ns.max(String::from_utf8_lossy(&out.stdout).trim().parse()?);
        }
        let healthy = hosts.iter().find_map(|host| healthy_at_ns(host).ok());
        let healthy = healthy.context("no Engine reports when the task became healthy")?;
        first.sh(&format!("shoal service scale {REACHABILITY_SERVICE}=0"))?;
        Ok(last_ns.saturating_sub(healthy) as f64 / 1e6)
    }
}

/// Returns the end of the task's first successful health check, as Unix time in nanoseconds.
fn healthy_at_ns(host: &Host) -> Result<u64> {
    let checks = "{{range .State.Health.Log}}{{if eq .ExitCode 0}}{{.End.UnixNano}} {{end}}{{end}}";
    let text = host.sh(&format!(
        "docker inspect --format '{checks}' $(docker ps -q --filter label=com.docker.swarm.service.name={REACHABILITY_SERVICE})"
    ))?;
    let first = text
        .split_whitespace()
        .next()
        .context("no successful health check")?;
    Ok(first.parse()?)
}

/// Waits until the service's only container on a host is running, and returns its `docker inspect` output.
fn inspect(bed: &Bed, host: usize, service: &str) -> Result<Value> {
    let list = format!("docker ps -q --filter label=com.docker.swarm.service.name={service}");
    let text = wait_for(&format!("{service} to run on host {host}"), TIMEOUT, || {
        let text = bed.host(host).sh(&format!("docker inspect $({list})"));
        text.map_err(|error| error.to_string())
    })?;
    let json: Value = serde_json::from_str(&text).context("cannot parse the output of `docker inspect`")?;
    Ok(json[0].clone())
}

pub(crate) fn container_pid(bed: &Bed, host: usize, service: &str) -> Result<String> {
    Ok(inspect(bed, host, service)?["State"]["Pid"].to_string())
}

/// Returns the IPv4 address on `network` of the service's container on a host.
pub(super) fn address(bed: &Bed, host: usize, service: &str, network: &str) -> Result<String> {
    let inspected = inspect(bed, host, service)?;
    let address = inspected["NetworkSettings"]["Networks"][network]["IPAddress"].as_str();
    Ok(address
        .with_context(|| format!("{service} has no address: {inspected}"))?
        .to_owned())
}

/// Returns the service's first virtual IP.
pub(crate) fn virtual_ip(bed: &Bed, service: &str) -> Result<String> {
    let text = bed.host(1).sh(&format!("shoal service inspect {service}"))?;
    let json: Value =
        serde_json::from_str(&text).context("cannot parse the output of `shoal service inspect`")?;
    let address = json[0]["Endpoint"]["VirtualIPs"][0]["Addr"].as_str();
    Ok(address
        .with_context(|| format!("{service} has no virtual IP: {text}"))?
        .to_owned())
}

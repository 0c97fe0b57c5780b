//! The common interface to Shoal and Swarm that the workloads use.
//!
//! Its commands return without waiting for convergence. The workloads observe the effects through the Docker
//! Engines, in the same way for both orchestrators.

use std::time::Duration;

use anyhow::{Context as _, Result};
use shoal_bed::{Bed, Host, Options, image, wait_for};

/// Timeout for a cluster to form, or to recover from a fault.
pub(crate) const FORM_TIMEOUT: Duration = Duration::from_secs(90);
/// Name of the overlay network for services that use one.
pub(crate) const NETWORK: &str = "bench-net";
/// Number of managers, if the bed has enough hosts.
pub(crate) const MANAGERS: usize = 3;

/// Parameters of a service with idle tasks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewService {
    pub(crate) name: &'static str,
    pub(crate) replicas: usize,
    /// Whether the tasks attach to [`NETWORK`].
    pub(crate) attachment: Attachment,
    /// Selects the restart delay.
    pub(crate) timing: FailoverTiming,
}

impl NewService {
    /// Returns the `service create` flags that both orchestrators accept.
    pub(crate) fn flags(self) -> String {
        let network = match self.attachment {
            Attachment::Default => String::new(),
            Attachment::Network => format!("--network {NETWORK}"),
        };
        let delay = match self.timing {
            FailoverTiming::Default => "",
            FailoverTiming::Tuned => "--restart-delay 0s",
        };
        format!(
            "{network} {delay} --name {} --replicas {}",
            self.name, self.replicas
        )
    }
}

/// How quickly a lost node is detected and its tasks are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailoverTiming {
    /// Each orchestrator's defaults.
    Default,
    /// A one-second heartbeat and no restart delay.
    Tuned,
}

/// The network of a service's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attachment {
    /// The default, with no `--network` flag.
    Default,
    /// The overlay network `NETWORK`.
    Network,
}

/// An orchestrator under test. Most methods only build a shell command, which the caller runs.
pub(crate) trait Orchestrator {
    /// Column name in the results table.
    fn name(&self) -> &'static str;
    /// Command that sets the heartbeat period. `None` restores the orchestrator's default.
    fn heartbeat(&self, period: Option<&str>) -> String;
    /// Command that creates a service without waiting.
    fn create(&self, service: NewService) -> String;
    /// Command that scales a service without waiting.
    fn scale(&self, service: &str, replicas: usize) -> String;
    /// Command that replaces all tasks in batches of five, stop-first, with no delay and no monitor period.
    fn update(&self, service: &str) -> String;
    /// Command that removes services without waiting.
    fn remove(&self, services: &str) -> String;
    /// Command that deploys a Compose file as a stack without waiting.
    fn deploy(&self, file: &str, stack: &str) -> String;
    /// Command that removes a stack.
    fn remove_stack(&self, stack: &str) -> String;
    /// Command that prints the CLI's help.
    fn help(&self) -> &'static str;
    /// Command that validates a Compose file.
    fn check(&self, file: &str) -> String;
    /// Command that lists all services.
    fn list(&self) -> &'static str;
    /// Path of the socket that serves the Swarm API on a manager.
    fn docker_socket(&self) -> &'static str;
    /// Command that commits a single write, by updating a service label.
    fn write(&self, service: &str) -> String;
    /// Returns whether the manager on `host` reports itself as the leader.
    fn is_leader(&self, host: &Host) -> Result<bool>;
    /// Returns the number of ready nodes according to the manager on `host`.
    fn ready_nodes(&self, host: &Host) -> Result<usize>;
    /// The systemd unit that runs the manager.
    fn manager_unit(&self) -> &'static str;
    /// The orchestrator's own systemd units, excluding the Docker Engine.
    fn daemon_units(&self) -> &'static [&'static str];
}

/// Creates a bed with the test images. All hosts run the same Engine version, so that the results describe
/// that version.
pub(crate) fn create_bed(hosts: usize) -> Result<Bed> {
    let mut options = Options::default();
    options.engines.truncate(1);
    let bed = Bed::with(hosts, &options)?;
    image::load(bed.hosts())?;
    Ok(bed)
}

pub(crate) fn is_manager(host: &Host) -> bool {
    host.number() <= MANAGERS
}

/// Returns the manager hosts that are powered on.
pub(crate) fn managers(bed: &Bed) -> impl Iterator<Item = &Host> {
    bed.hosts().iter().filter(|host| is_manager(host) && host.is_on())
}

/// Waits for a leader and returns its host.
pub(crate) fn leader<'a>(orchestrator: &dyn Orchestrator, bed: &'a Bed) -> Result<&'a Host> {
    let number = wait_for("a leader", FORM_TIMEOUT, || {
        let mut hosts = managers(bed);
        let leader = hosts.find(|host| orchestrator.is_leader(host).unwrap_or(false));
        leader
            .map(Host::number)
            .ok_or_else(|| "no manager reports being the leader".to_owned())
    })?;
    Ok(bed.host(number))
}

/// Waits until every host is a ready node.
pub(crate) fn wait_all_ready(orchestrator: &dyn Orchestrator, bed: &Bed) -> Result<()> {
    let wanted = bed.hosts().len();
    wait_for("all nodes to be ready", FORM_TIMEOUT, || {
        let ready_count = managers(bed)
            .find_map(|host| orchestrator.ready_nodes(host).ok())
            .unwrap_or(0);
        if ready_count == wanted {
            Ok(())
        } else {
            Err(format!("{ready_count} of {wanted}"))
        }
    })
    .with_context(|| format!("not all {} nodes are ready", orchestrator.name()))
}

//! Interface between the agent's main loop and the network subsystem. It passes the manager's view of the
//! networks, services and endpoints to each component, and collects their status. Its only decision is which
//! tasks get this node's connections.
//!
//! The view arrives as part of an *assignment set*, the manager's list of this node's tasks, which is
//! versioned by a Raft index.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use shoal_proto::id::{NetworkId, ServiceId, TaskId};
use shoal_proto::object::port_set::PortSet;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::engine::ObservedContainer;
use crate::network::dns::{self, DnsServer};
use crate::network::firewall::FirewallStatus;
use crate::network::host::default_route::DefaultRoute;
use crate::network::host::ipv6::Ipv6State;
use crate::network::kernel::Kernel;
use crate::network::kernel::features::FeatureMonitor;
use crate::network::model::conflicts::{Conflicts, ProtectedAddresses};
use crate::network::model::repairs::Repair;
use crate::network::model::routed::RoutedServices;
use crate::network::model::view::{
    SparedTasks, TrafficEncryption, View, avoid_unreachable, ended_addresses, with_local_readiness,
};
use crate::network::probe::{BrokenPaths, ProbeTargets, Probes};
use crate::network::reconciler::{
    FirewallReader, FirewallReconciler, NetworkReconciler, NetworkTarget, ReconcileStatus, ReconcileTiming,
    WireguardReconciler,
};
use crate::network::wireguard::{WireguardBackend, WireguardStatus};
use crate::task::assignments::Assignments;
use crate::task::reconcile::{LocalState, accepts_connections};

/// The file that records that the Engine has had its rules in iptables.
const ENGINE_MARK: &str = "/run/shoal/engine-rules";

/// Owns the components that apply a view to this node.
pub struct NodeNetwork {
    reconciler: NetworkReconciler,
    reconcile_status: watch::Receiver<ReconcileStatus>,
    dns: DnsServer,
    firewall: FirewallReconciler,
    firewall_status: watch::Receiver<FirewallStatus>,
    wireguard: WireguardReconciler,
    wireguard_status: watch::Receiver<WireguardStatus>,
    features: FeatureMonitor,
    ipv6: Ipv6State,
    /// Set if a network on this node needs IPv6 and the host has none.
    ipv6_problem: Option<String>,
    /// The networks that are disabled on this node.
    conflicts: Conflicts,
    probes: Probes,
    broken_paths: watch::Receiver<BrokenPaths>,
    /// The tasks that the published view avoids for a fault that may pass.
    spared: Arc<SparedTasks>,
    _probing: AbortOnDropHandle<()>,
    published: PublishedView,
}

/// Network status that the node reports to the manager.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkStatus {
    /// All current problems, such as unavailable ports, failed kernel operations and blocking firewall rules.
    pub problems: Vec<String>,
    /// The problems that can cut off the node's tasks. An unavailable port is reported on its service instead.
    pub outages: Vec<String>,
    /// Missing host features that only some networks need.
    pub limitations: Vec<String>,
    /// Recent repairs of objects that another program removed.
    pub repairs: Vec<Repair>,
    /// Shoal's rules in the host's firewalls, with their location and the traffic they accept.
    pub firewall_rules: Vec<String>,
    /// The WireGuard backend in use, if any.
    pub wireguard_backend: Option<WireguardBackend>,
    /// The addresses of the host, its routers and its resolvers. `None` until the kernel has been read.
    pub addresses: Option<Arc<ProtectedAddresses>>,
}

impl NetworkStatus {
    /// Returns a note for the operator that needs no action, or an empty string.
    pub fn note(&self) -> &'static str {
        match self.wireguard_backend {
            Some(WireguardBackend::Userspace) => {
                "encrypted paths use userspace WireGuard: this kernel has no wireguard module"
            }
            Some(WireguardBackend::Kernel) | None => "",
        }
    }
}

/// The state last passed to the components.
#[derive(PartialEq, Eq)]
enum PublishedView {
    /// No view has arrived yet.
    Nothing,
    Set {
        /// The Raft index of the assignment set.
        index: u64,
        inputs: NetworkInputs,
        /// The view in which the tasks that accept no connections or are unreachable are marked not ready.
        view: Arc<View>,
    },
    /// The node is leaving, and the components remove their state.
    Clear,
}

/// The inputs of the kernel's desired state.
#[derive(PartialEq, Eq)]
struct NetworkInputs {
    view: Arc<View>,
    /// The local endpoints that accept connections.
    accepting_tasks: BTreeSet<TaskId>,
    broken_paths: BrokenPaths,
    /// Whether the published ports must wait, because the host's firewall does not apply to them yet.
    awaits_firewall: bool,
    tunnel_mtu: u32,
    proxy_ports: Option<[u16; 2]>,
    host_ports: PortSet,
    protected: Option<Arc<ProtectedAddresses>>,
}

impl NodeNetwork {
    /// Starts all components without a view. `keys` is the path of the WireGuard key file. Requires a tokio
    /// runtime.
    pub fn start(kernel: Arc<dyn Kernel>, keys: PathBuf, ipv6: Ipv6State) -> Self {
        let features = FeatureMonitor::start(Arc::clone(&kernel));
        if let Some(message) = ipv6.limitation() {
            tracing::warn!("{message}");
        }
        // The reconciler stops when its last handle is dropped.
        let (reconciler, _running) =
            NetworkReconciler::start(Arc::clone(&kernel), ReconcileTiming::default());
        let wireguard = WireguardReconciler::start(Arc::clone(&kernel), keys);
        let probes = Probes::default();
        let firewall = FirewallReconciler::start(Arc::clone(&kernel), probes.clone(), ENGINE_MARK.into());
        let probing = probes.clone();
        Self {
            firewall_status: firewall.status(),
            firewall,
            wireguard_status: wireguard.status(),
            wireguard,
            reconcile_status: reconciler.status(),
            reconciler,
            features,
            ipv6,
            ipv6_problem: None,
            conflicts: Conflicts::default(),
            dns: DnsServer::start(dns::DnsServerConfig::default()),
            broken_paths: probes.broken_paths(),
            spared: Arc::default(),
            probes,
            _probing: AbortOnDropHandle::new(tokio::spawn(async move { kernel.run_prober(probing).await })),
            published: PublishedView::Nothing,
        }
    }

    /// Returns a handle to the network reconciler.
    pub fn reconciler(&self) -> NetworkReconciler {
        self.reconciler.clone()
    }

    /// Returns a handle to the peer probes.
    pub fn probes(&self) -> Probes {
        self.probes.clone()
    }

    pub fn firewall(&self) -> FirewallReader {
        self.firewall.reader()
    }

    /// Subscribes to the WireGuard status, which includes the public key to advertise.
    pub fn wireguard_status(&self) -> watch::Receiver<WireguardStatus> {
        self.wireguard_status.clone()
    }

    /// Updates the components from the current assignments and task states, and the ports that the ingress proxy holds.
    pub fn update(&mut self, local: &LocalState, proxy_ports: Option<[u16; 2]>) {
        let Some(view) = &local.assignments.view else {
            return;
        };
        let index = local.assignments.index.index;
        let mut accepting_tasks = accepting_tasks(local);
        accepting_tasks.retain(|task| view.endpoints.contains_key(task));
        let has_ended = |task| (local.records.get(&task)).is_some_and(|it| it.status.state.is_terminal());
        self.probes.set_ended_tasks(ended_addresses(view, has_ended));
        let protected = self.reconcile_status.borrow().protected.clone();
        let inputs = NetworkInputs {
            view: Arc::clone(view),
            accepting_tasks,
            broken_paths: self.broken_paths.borrow().clone(),
            awaits_firewall: view.overlay.obeys_firewall && !self.firewall_status.borrow().is_checked,
            tunnel_mtu: self.reconcile_status.borrow().mtu,
            protected,
            proxy_ports,
            host_ports: host_ports(local),
        };
        // With unchanged inputs, reuse the same `Arc`. The reconciler can then acknowledge the new index
        // without a pass.
        let local_view = match &self.published {
            PublishedView::Set {
                index: last_index,
                inputs: last_inputs,
                view: last_view,
            } if *last_inputs == inputs => {
                if *last_index == index {
                    return;
                }
                Arc::clone(last_view)
            }
            _ => self.publish(&inputs),
        };
        self.dns.set_custom_resolvers(custom_resolvers(local));
        if !inputs.awaits_firewall {
            self.reconciler.set_target(NetworkTarget::Apply {
                view: Arc::clone(&local_view),
                index,
                spared: Arc::clone(&self.spared),
            });
        }
        self.published = PublishedView::Set {
            index,
            inputs,
            view: local_view,
        };
    }

    /// Marks the tasks that accept no connections or are unreachable as not ready, and returns the resulting view. The
    /// probes, DNS, firewall and WireGuard get that view without its disabled networks.
    fn publish(&mut self, inputs: &NetworkInputs) -> Arc<View> {
        self.ipv6_problem = self.ipv6.problem(&inputs.view);
        let mut view = with_local_readiness(&inputs.view, |task| inputs.accepting_tasks.contains(&task));
        let broken = &inputs.broken_paths;
        self.spared = Arc::new(avoid_unreachable(
            &mut view,
            &broken.paths,
            &broken.lasting,
            &broken.ended,
        ));
        let view = Arc::new(self.ipv6.restrict(view));
        let conflicts = Conflicts::find(&view, &inputs.protected.clone().unwrap_or_default());
        let mut enabled = Arc::clone(&view);
        if conflicts != Conflicts::default() {
            conflicts.remove_from(Arc::make_mut(&mut enabled));
        }
        if conflicts != self.conflicts {
            conflicts
                .messages()
                .iter()
                .for_each(|message| tracing::error!("{message}"));
        }
        self.conflicts = conflicts;
        self.probes
            .set_peers(ProbeTargets::from_view(&enabled, inputs.tunnel_mtu));
        self.firewall
            .set_view(&enabled, inputs.proxy_ports, &inputs.host_ports);
        // The WireGuard device has an address in the overlay subnet, so it waits for the check of that subnet.
        if inputs.protected.is_some() {
            self.wireguard.set_view(&enabled);
        }
        self.dns.set_view(enabled);
        view
    }

    /// Starts removing all cluster state from the kernel.
    pub fn clear(&mut self) {
        if self.published != PublishedView::Clear {
            self.published = PublishedView::Clear;
            self.ipv6_problem = None;
            self.conflicts = Conflicts::default();
            self.probes.set_peers(ProbeTargets::default());
            self.reconciler.set_target(NetworkTarget::Clear);
            self.dns.clear();
            self.firewall.clear();
            self.wireguard.clear();
        }
    }

    /// Waits until the status of a component changes.
    pub async fn changed(&mut self) {
        let closed = tokio::select! {
            changed = self.reconcile_status.changed() => changed.is_err(),
            changed = self.firewall_status.changed() => changed.is_err(),
            changed = self.wireguard_status.changed() => changed.is_err(),
            changed = self.broken_paths.changed() => changed.is_err(),
            changed = self.features.missing.changed() => changed.is_err(),
        };
        if closed {
            // The channels close only when the agent shuts down.
            std::future::pending::<()>().await;
        }
    }

    /// Returns the index of the latest assignment set that is applied. `received` is the index of the latest
    /// one received.
    pub fn applied(&self, received: u64) -> u64 {
        match self.published {
            // Without a view there is no work to wait for.
            PublishedView::Nothing => received,
            _ => self.reconcile_status.borrow().applied,
        }
    }

    /// Returns the routed services, with the ready tasks that the kernel can reach. `None` until a view is applied.
    pub fn routed_services(&self) -> Option<RoutedServices> {
        self.reconcile_status.borrow().routed.clone()
    }

    /// Returns whether all cluster state has been removed from the kernel.
    pub fn is_cleared(&self) -> bool {
        self.published == PublishedView::Clear
            && self.reconcile_status.borrow().cleared
            && self.firewall_status.borrow().cleared
            && self.wireguard_status.borrow().cleared
    }

    pub fn status(&self) -> NetworkStatus {
        // Do not borrow inside the struct expression: that borrow lasts to its end, and a second borrow of
        // the same channel deadlocks when the sender writes between the two.
        let wireguard = self.wireguard_status.borrow().clone();
        let firewall = self.firewall_status.borrow().clone();
        let reconcile = self.reconcile_status.borrow().clone();
        let mut outages = self.conflicts.messages();
        outages.extend(self.features.problems());
        // The reconciler also reports missing kernel features.
        let failures = reconcile.problems.into_iter();
        outages.extend(Vec::from_iter(
            failures.filter(|failure| !outages.contains(failure)),
        ));
        outages.extend(self.dns.problems().borrow().values().cloned());
        outages.extend(firewall.problems.into_iter().chain(wireguard.problem));
        // The peers avoid the tasks of a node that responds to no probe.
        outages.extend(self.probes.problem());
        let mut problems = outages.clone();
        problems.extend(reconcile.ports.into_values().map(|problem| problem.message));
        problems.extend(reconcile.unsettled);
        problems.extend(self.ipv6_problem.clone());
        let mut limitations = self.features.limitations();
        limitations.extend(self.ipv6.limitation().into_iter().chain(firewall.warnings));
        NetworkStatus {
            problems,
            outages,
            limitations,
            repairs: [reconcile.repairs, wireguard.repairs].concat(),
            firewall_rules: firewall.installed,
            wireguard_backend: wireguard.backend,
            addresses: reconcile.protected,
        }
    }

    /// Sets the warning of each task to the network problem that affects it, if any. In order of precedence:
    /// a disabled network, a WireGuard failure, a wrong default route, an unavailable port, an outage, and missing IPv6.
    pub fn warn(&self, local: &mut LocalState) {
        let view = local.assignments.view.as_ref();
        let network = |id: &NetworkId| view?.networks.get(id);
        let encrypted = |id| network(id).is_some_and(|net| net.encryption == TrafficEncryption::Encrypted);
        let has_ipv6 = |id| network(id).is_some_and(|network| network.prefix.is_some());
        let wireguard_problem = self.wireguard_status.borrow().problem.clone();
        let misrouted = view.map(|view| misrouted_tasks(&local.assignments, view, local.containers.values()));
        let misrouted = misrouted.unwrap_or_default();
        for (task, assigned) in &local.assignments.tasks {
            if let Some(record) = local.records.get_mut(task) {
                let networks = || assigned.addresses.keys();
                let problem = networks()
                    .find_map(|id| self.conflicts.networks.get(id))
                    .or(wireguard_problem.as_ref().filter(|_| networks().any(encrypted)))
                    .or(misrouted.get(task));
                record.warning = problem.cloned().unwrap_or_else(|| self.warning(assigned.service));
                if record.warning.is_empty()
                    && let Some(problem) = &self.ipv6_problem
                    && assigned.addresses.keys().any(has_ipv6)
                {
                    record.warning.clone_from(problem);
                }
            }
        }
    }

    /// Returns the service's port problem, else the node's first network outage, else an empty string.
    fn warning(&self, service: ServiceId) -> String {
        let reconcile = self.reconcile_status.borrow();
        let firewall = self.firewall_status.borrow();
        let outage = reconcile.problems.first().or(firewall.problems.first());
        let outage = || outage.map(|message| format!("network problem on this node: {message}"));
        let port_problem = reconcile
            .ports
            .get(&service)
            .map(|problem| problem.message.clone());
        port_problem.or_else(outage).unwrap_or_default()
    }
}

/// Returns the custom DNS resolvers of the local tasks, by task address.
fn custom_resolvers(local: &LocalState) -> dns::CustomResolvers {
    let tasks = local.assignments.tasks.values().flat_map(|task| {
        let servers = task.template.container.dns.nameservers.iter();
        let servers: Vec<IpAddr> = servers.filter_map(|server| server.parse().ok()).collect();
        task.addresses
            .values()
            .map(move |address| (*address, servers.clone()))
    });
    tasks.filter(|(_, servers)| !servers.is_empty()).collect()
}

/// Returns the fixed ports that the local tasks publish in host mode.
fn host_ports(local: &LocalState) -> PortSet {
    let tasks = local.assignments.tasks.values();
    let ports = tasks.flat_map(|task| &task.template.host_ports);
    let external = ports.filter(|port| port.is_external());
    PortSet(
        external
            .map(|port| (port.protocol, port.published_port))
            .collect(),
    )
}

/// Returns the local tasks that accept connections.
fn accepting_tasks(local: &LocalState) -> BTreeSet<TaskId> {
    let tasks = local.assignments.tasks.iter();
    let running = tasks.filter(|(id, assigned)| {
        assigned.desired.wants_to_run() && local.records.get(id).is_some_and(accepts_connections)
    });
    running.map(|(id, _)| *id).collect()
}

/// Rereads the default routes and addresses of running containers, which change without an event of the container.
pub fn refresh_namespaces<'a>(containers: impl IntoIterator<Item = &'a mut ObservedContainer>) {
    for container in containers {
        container.default_route = container
            .pid
            .map_or(DefaultRoute::Unknown, DefaultRoute::from_process);
        if let Some(known) = &mut container.live_addresses
            && let Some(live) = container.pid.and_then(crate::network::live_addresses)
        {
            *known = live;
        }
    }
}

/// Returns a message for each task that published ports or routes cannot reach because of a wrong default route.
fn misrouted_tasks<'a>(
    assignments: &Assignments,
    view: &View,
    containers: impl IntoIterator<Item = &'a ObservedContainer>,
) -> BTreeMap<TaskId, String> {
    let problems = containers.into_iter().filter_map(|container| {
        let endpoint = view.endpoints.get(&container.task)?;
        let network = assignments.networks.get(&endpoint.mesh?)?;
        let gateway = network.gateway_of(view.node)?;
        let description = match container.default_route {
            DefaultRoute::Unknown => return None,
            DefaultRoute::Via(actual) if actual == gateway => return None,
            DefaultRoute::Via(actual) => format!("goes through {actual}"),
            DefaultRoute::Missing => "is missing".to_owned(),
        };
        let name = &network.spec.name;
        let callers = match view.services.get(&endpoint.service) {
            Some(service) if !service.routes.is_empty() => "the ingress proxy",
            _ => "published ports",
        };
        let problem = format!(
            "{callers} cannot reach the task: its default route {description}, but must go through \
             {gateway}, the node's gateway on network {name}"
        );
        Some((container.task, problem))
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::time::Duration;

    use shoal_proto::object::task::DesiredState;

    use super::{NodeNetwork, accepting_tasks};
    use crate::network::host::ipv6::Ipv6State;
    use crate::network::kernel::fake::FakeKernel;
    use crate::network::kernel::features::KernelFeature;
    use crate::testing::{SimulatedNode, assigned, task_id};

    #[tokio::test]
    async fn reading_the_status_does_not_deadlock_with_its_writer() {
        let mut network = NodeNetwork::start(
            Arc::new(FakeKernel::default()),
            PathBuf::new(),
            Ipv6State::Enabled,
        );
        let (sender, receiver) = tokio::sync::watch::channel(Default::default());
        network.wireguard_status = receiver;
        std::thread::spawn(move || while sender.send(Default::default()).is_ok() {});
        let (finished, result) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for _ in 0..50_000 {
                drop(network.status());
            }
            finished.send(())
        });
        result
            .recv_timeout(Duration::from_secs(120))
            .expect("the reader deadlocked");
    }

    #[tokio::test]
    async fn failed_prober_is_an_outage() {
        let kernel = Arc::new(FakeKernel::default());
        let network = NodeNetwork::start(kernel, PathBuf::new(), Ipv6State::Enabled);
        let occupant = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let probing = network.probes.run_at(occupant.local_addr().unwrap());
        // The prober retries for ever.
        tokio::time::timeout(Duration::from_millis(50), probing)
            .await
            .ok();
        let problem = network.probes.problem().expect("the port is taken");
        assert_eq!(network.status().outages, [problem]);
    }

    #[test]
    fn running_tasks_accept_connections() {
        let mut node = SimulatedNode::new();
        node.assign(vec![
            assigned(1, DesiredState::Running),
            assigned(2, DesiredState::Running),
        ]);
        assert!(accepting_tasks(&node.local).is_empty());
        node.settle();
        assert!(accepting_tasks(&node.local).iter().eq([&task_id(1), &task_id(2)]));
    }

    #[test]
    fn task_is_deregistered_before_its_container_stops() {
        let mut node = SimulatedNode::new();
        node.assign(vec![
            assigned(1, DesiredState::Running),
            assigned(2, DesiredState::Running),
        ]);
        node.settle();
        node.assign(vec![
            assigned(1, DesiredState::Shutdown),
            assigned(2, DesiredState::Running),
        ]);
        assert!(accepting_tasks(&node.local).iter().eq([&task_id(2)]));
        assert!(node.engine.calls.iter().all(|call| !call.starts_with("stop")));
    }

    #[tokio::test]
    async fn applies_an_empty_set_and_clears_on_leave() {
        let kernel = FakeKernel::default();
        kernel.set_missing_features(&[KernelFeature::ConntrackMarks, KernelFeature::BridgeFiltering]);
        let mut network = NodeNetwork::start(
            Arc::new(kernel),
            PathBuf::from("/nowhere/keys"),
            Ipv6State::Disabled,
        );
        // The probes bind a real port, which another test may hold.
        network._probing.abort();
        network.update(&SimulatedNode::new().local, None);
        assert_eq!(network.applied(7), 7);
        assert!(!network.is_cleared());
        network.clear();
        let cleared = async {
            while !network.is_cleared() {
                network.changed().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), cleared)
            .await
            .expect("the network is cleared before the timeout");
        let status = network.status();
        assert_eq!(status.problems, [KernelFeature::ConntrackMarks.to_string()]);
        assert_eq!(status.outages, status.problems);
        assert!(
            status.limitations[0] == KernelFeature::BridgeFiltering.to_string()
                && status.limitations[1].starts_with("IPv6 is off"),
            "{:?}",
            status.limitations
        );
    }
}

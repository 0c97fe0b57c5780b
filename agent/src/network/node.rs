//! Interface between the agent's main loop and the network subsystem. It passes the view to each component
//! and collects their status. Its only decision is which local tasks accept connections.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use shoal_proto::id::{NetworkId, ServiceId, TaskId};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::beside::{self, Beside};
use super::dns::{self, Dns};
use super::features::Lacking;
use super::ipv6::Ipv6;
use super::keeper::{Keeper, Kept, Pace, Wish};
use super::kernel::Kernel;
use super::mended::Mended;
use super::probe::{Peers, Probes};
use super::view::{Secrecy, View, narrowed};
use super::way_out::astray;
use super::wireguard::{self, Means, Sealing};
use crate::reconcile::{Local, takes_connections};

/// Owns the components that apply a view to this node.
pub struct NodeNetwork {
    keeper: Keeper,
    kept: watch::Receiver<Kept>,
    names: Dns,
    beside: Beside,
    firewalls: watch::Receiver<beside::State>,
    sealing: Sealing,
    sealed: watch::Receiver<wireguard::Told>,
    lacking: Lacking,
    ipv6: Ipv6,
    /// Set if a network on this node needs IPv6 and the host has none.
    ipv4_only: Option<String>,
    probes: Probes,
    _probing: AbortOnDropHandle<()>,
    shown: Shown,
}

/// Network status that the node reports to the manager.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Told {
    /// All current problems, such as unavailable ports, failed kernel operations and blocking firewall rules.
    pub problems: Vec<String>,
    /// The problems that can cut off the node's tasks: a change that the kernel or a firewall rejected.
    pub outages: Vec<String>,
    /// Missing host features that only some networks need.
    pub lacks: Vec<String>,
    /// Recent repairs of objects that another program removed.
    pub mended: Vec<Mended>,
    /// Shoal's rules in the host's firewalls, with their location and the traffic they accept.
    pub in_firewalls: Vec<String>,
    /// The WireGuard backend in use, if any.
    pub sealed_by: Option<Means>,
}

impl Told {
    /// Returns a note for the operator that needs no action, or an empty string.
    #[must_use]
    pub fn note(&self) -> &'static str {
        match self.sealed_by {
            Some(Means::Program) => {
                "encrypted networks are sealed by a program: this kernel has no wireguard"
            }
            Some(Means::Kernel) | None => "",
        }
    }
}

/// The state last passed to the components.
#[derive(PartialEq, Eq)]
enum Shown {
    Nothing,
    Set {
        index: u64,
        inputs: Inputs,
        narrowed: Arc<View>,
    },
    Clear,
}

/// The inputs of the kernel's desired state.
#[derive(PartialEq, Eq)]
struct Inputs {
    view: Arc<View>,
    /// The local endpoints that accept connections.
    takes: BTreeSet<TaskId>,
    tunnel_mtu: u32,
}

impl NodeNetwork {
    /// Starts all components without a view. `keys` is the path of the WireGuard key file. Requires a tokio
    /// runtime.
    #[must_use]
    pub fn start(kernel: Arc<dyn Kernel>, keys: PathBuf, ipv6: Ipv6) -> Self {
        let lacking = Lacking::start(Arc::clone(&kernel));
        if let Some(words) = ipv6.lack() {
            tracing::warn!("{words}");
        }
        // The reconciler stops when its last handle is dropped.
        let (keeper, _running) = Keeper::start(Arc::clone(&kernel), Pace::default());
        let sealing = Sealing::start(Arc::clone(&kernel), keys);
        let probes = Probes::default();
        let beside = Beside::start(kernel, probes.clone());
        let probing = probes.clone();
        Self {
            firewalls: beside.state(),
            beside,
            sealed: sealing.told(),
            sealing,
            kept: keeper.kept(),
            keeper,
            lacking,
            ipv6,
            ipv4_only: None,
            names: Dns::start(dns::Config::default()),
            probes,
            _probing: AbortOnDropHandle::new(tokio::spawn(async move { probing.run().await })),
            shown: Shown::Nothing,
        }
    }

    /// Returns a handle to the network reconciler.
    #[must_use]
    pub fn keeper(&self) -> Keeper {
        self.keeper.clone()
    }

    /// Returns a handle to the peer probes.
    #[must_use]
    pub fn probes(&self) -> Probes {
        self.probes.clone()
    }

    /// Subscribes to the WireGuard status, which includes the public key to advertise.
    #[must_use]
    pub fn sealed(&self) -> watch::Receiver<wireguard::Told> {
        self.sealed.clone()
    }

    /// Updates the components from the current assignments and task states.
    pub fn show(&mut self, local: &Local) {
        let Some(view) = &local.assignments.view else {
            return;
        };
        let index = local.assignments.index.index;
        let mut takes = takes(local);
        takes.retain(|task| view.endpoints.contains_key(task));
        let inputs = Inputs {
            view: Arc::clone(view),
            takes,
            tunnel_mtu: self.kept.borrow().mtu,
        };
        let narrowed = match &self.shown {
            Shown::Set {
                index: known,
                inputs: same,
                ..
            } if *same == inputs && *known == index => return,
            Shown::Set {
                inputs: same,
                narrowed,
                ..
            } if *same == inputs => Arc::clone(narrowed),
            _ => self.publish(&inputs),
        };
        self.names.ask_for(own_resolvers(local));
        self.keeper.wish(Wish::Keep {
            view: Arc::clone(&narrowed),
            index,
        });
        self.shown = Shown::Set {
            index,
            inputs,
            narrowed,
        };
    }

    /// Narrows the view to the tasks that accept connections, and passes it to the probes, DNS, firewall and
    /// WireGuard.
    fn publish(
        &mut self,
        Inputs {
            view,
            takes,
            tunnel_mtu,
        }: &Inputs,
    ) -> Arc<View> {
        self.probes.show(Peers::of(view, *tunnel_mtu));
        self.ipv4_only = self.ipv6.problem(view);
        let view = Arc::new(self.ipv6.carried(narrowed(view, |task| takes.contains(&task))));
        self.names.show(Arc::clone(&view));
        self.beside.show(&view);
        self.sealing.show(&view);
        view
    }

    /// Starts removing all cluster state from the kernel.
    pub fn clear(&mut self) {
        if self.shown != Shown::Clear {
            self.shown = Shown::Clear;
            self.ipv4_only = None;
            self.probes.show(Peers::default());
            self.keeper.wish(Wish::Clear);
            self.names.clear();
            self.beside.clear();
            self.sealing.clear();
        }
    }

    /// Waits until the status of a component changes.
    pub async fn changed(&mut self) {
        let ended = tokio::select! {
            changed = self.kept.changed() => changed.is_err(),
            changed = self.firewalls.changed() => changed.is_err(),
            changed = self.sealed.changed() => changed.is_err(),
            changed = self.lacking.found.changed() => changed.is_err(),
        };
        if ended {
            // The channels close only when the agent shuts down.
            std::future::pending::<()>().await;
        }
    }

    /// Returns the index of the latest assignment set that is applied. `seen` is the latest one received.
    #[must_use]
    pub fn applied(&self, seen: u64) -> u64 {
        match self.shown {
            // Without a view there is no work to wait for.
            Shown::Nothing => seen,
            _ => self.kept.borrow().applied,
        }
    }

    /// Returns whether all cluster state has been removed from the kernel.
    #[must_use]
    pub fn is_cleared(&self) -> bool {
        let gone = self.kept.borrow().cleared && self.firewalls.borrow().cleared;
        self.shown == Shown::Clear && gone && self.sealed.borrow().cleared
    }

    /// Returns the current status.
    #[must_use]
    pub fn told(&self) -> Told {
        // Do not borrow inside the struct expression: that borrow lasts to its end, and a second borrow of the same channel
        // deadlocks when the sender writes between the two.
        let sealed = self.sealed.borrow().clone();
        let firewalls = self.firewalls.borrow().clone();
        let kept = self.kept.borrow().clone();
        Told {
            problems: self.problems(),
            outages: [kept.problems, firewalls.problems].concat(),
            lacks: self.lacks(),
            mended: [kept.mended, sealed.repairs].concat(),
            in_firewalls: firewalls.kept,
            sealed_by: sealed.means,
        }
    }

    /// Collects the problems of all components. Duplicates are removed, because the reconciler also reports
    /// missing kernel features.
    fn problems(&self) -> Vec<String> {
        let kept = self.kept.borrow();
        let names = self.names.problems();
        let names = names.borrow();
        let firewalls = &self.firewalls.borrow().problems;
        let lacking = self.lacking.problems();
        let all = lacking.iter().chain(kept.ports.values());
        let all = all
            .chain(&kept.problems)
            .chain(&kept.unsettled)
            .chain(names.values());
        let probes = self.probes.problem();
        let sealed = &self.sealed.borrow().problem;
        let all = all.chain(firewalls).chain(&probes).chain(sealed);
        let mut told = Vec::new();
        for problem in all.chain(&self.ipv4_only) {
            if !told.contains(problem) {
                told.push(problem.clone());
            }
        }
        told
    }

    fn lacks(&self) -> Vec<String> {
        let rest = self.lacking.rest().into_iter();
        let firewalls = self.firewalls.borrow().limits.clone();
        rest.chain(self.ipv6.lack()).chain(firewalls).collect()
    }

    /// Sets the warning of each task to the network problem that affects it, if any.
    pub fn warn(&self, local: &mut Local) {
        let view = local.assignments.view.as_ref();
        let encrypted = |network: &NetworkId| {
            let network = view.and_then(|view| view.networks.get(network));
            network.is_some_and(|network| network.secrecy == Secrecy::Encrypted)
        };
        let asks_for_ipv6 = |network: &NetworkId| {
            let network = view.and_then(|view| view.networks.get(network));
            network.is_some_and(|network| network.prefix.is_some())
        };
        let unsealed = self.sealed.borrow().problem.clone();
        let astray = view.map(|view| astray(&local.assignments, view, local.containers.values()));
        let astray = astray.unwrap_or_default();
        for (task, assigned) in &local.assignments.tasks {
            if let Some(record) = local.records.get_mut(task) {
                record.warning = match (&unsealed, astray.get(task)) {
                    (Some(problem), _) if assigned.addresses.keys().any(encrypted) => problem.clone(),
                    (_, Some(problem)) => problem.clone(),
                    _ => self.warning(assigned.service),
                };
                if let (true, Some(problem)) = (record.warning.is_empty(), &self.ipv4_only)
                    && assigned.addresses.keys().any(asks_for_ipv6)
                {
                    record.warning.clone_from(problem);
                }
            }
        }
    }

    fn warning(&self, service: ServiceId) -> String {
        let kept = self.kept.borrow();
        let own = kept.ports.get(&service).cloned();
        let firewalls = self.firewalls.borrow();
        let all = || {
            kept.problems
                .first()
                .or(firewalls.problems.first())
                .map(|words| format!("network of this node: {words}"))
        };
        own.or_else(all).unwrap_or_default()
    }
}

/// Returns the custom DNS resolvers of the local tasks, by task address.
fn own_resolvers(local: &Local) -> dns::OwnResolvers {
    let tasks = local.assignments.tasks.values().flat_map(|task| {
        let named = task.template.container.dns.nameservers.iter();
        let named: Vec<IpAddr> = named.filter_map(|server| server.parse().ok()).collect();
        task.addresses
            .values()
            .map(move |address| (*address, named.clone()))
    });
    tasks.filter(|(_, named)| !named.is_empty()).collect()
}

/// Returns the local tasks that accept connections.
fn takes(local: &Local) -> BTreeSet<TaskId> {
    let tasks = local.assignments.tasks.iter();
    let running = tasks.filter(|(id, assigned)| {
        assigned.desired.wants_to_run() && local.records.get(id).is_some_and(takes_connections)
    });
    running.map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::time::Duration;

    use shoal_proto::task::DesiredState;

    use super::{NodeNetwork, takes};
    use crate::network::features::Feature;
    use crate::network::ipv6::Ipv6;
    use crate::network::kernel::fake::FakeKernel;
    use crate::testing::{Bench, assigned, task_id};

    #[tokio::test]
    async fn reading_the_status_does_not_deadlock_with_its_writer() {
        let mut network = NodeNetwork::start(Arc::new(FakeKernel::default()), PathBuf::new(), Ipv6::There);
        let (sender, receiver) = tokio::sync::watch::channel(Default::default());
        network.sealed = receiver;
        std::thread::spawn(move || while sender.send(Default::default()).is_ok() {});
        let (finished, result) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for _ in 0..50_000 {
                drop(network.told());
            }
            finished.send(())
        });
        result
            .recv_timeout(Duration::from_secs(120))
            .expect("the reader deadlocked");
    }

    #[test]
    fn a_task_takes_connections_while_it_runs_and_shall() {
        let mut bench = Bench::new();
        bench.assign(vec![
            assigned(1, DesiredState::Running),
            assigned(2, DesiredState::Running),
        ]);
        assert!(takes(&bench.local).is_empty());
        bench.settle();
        assert!(takes(&bench.local).iter().eq([&task_id(1), &task_id(2)]));
    }

    #[test]
    fn a_task_that_is_to_stop_is_taken_out_before_its_container_is_touched() {
        let mut bench = Bench::new();
        bench.assign(vec![
            assigned(1, DesiredState::Running),
            assigned(2, DesiredState::Running),
        ]);
        bench.settle();
        bench.assign(vec![
            assigned(1, DesiredState::Shutdown),
            assigned(2, DesiredState::Running),
        ]);
        assert!(takes(&bench.local).iter().eq([&task_id(2)]));
        assert!(bench.engine.calls.iter().all(|call| !call.starts_with("stop")));
    }

    #[tokio::test]
    async fn a_set_without_networks_is_applied_at_once_and_a_node_that_leaves_is_cleared() {
        let kernel = FakeKernel::default();
        kernel.lack(&[Feature::Marks, Feature::Fence]);
        let mut network = NodeNetwork::start(Arc::new(kernel), PathBuf::from("/nowhere/keys"), Ipv6::Off);
        // The probes bind a real port, which another test may hold.
        network._probing.abort();
        network.show(&Bench::new().local);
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
            .expect("in time");
        let told = network.told();
        assert_eq!(told.problems, [Feature::Marks.to_string()]);
        assert!(
            told.lacks[0] == Feature::Fence.to_string() && told.lacks[1].starts_with("IPv6 is off"),
            "{:?}",
            told.lacks
        );
    }
}

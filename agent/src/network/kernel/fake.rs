//! In-memory kernel for tests. It applies operations and rejects those that a real kernel would reject.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use async_trait::async_trait;
use tokio::sync::{Notify, mpsc};

use super::features::KernelFeature;
use super::{DnatFlows, Kernel, KernelError, KernelEvent, StaleFlows};
use crate::network::firewall::{AllowRules, FirewallStatus};
use crate::network::model::addressing::IpFamily;
use crate::network::model::nft::{NftChange, ObservedRuleset};
use crate::network::model::sysctls::{sysctls, sysctls6};
use crate::network::model::{HostNetwork, NetworkOp, ObservedNetworkState, TunnelKind};
use crate::network::probe::Probes;
use crate::network::util::lock;
use crate::network::wireguard::{WireguardBackend, WireguardConfig, WireguardOutcome};

/// An in-memory `Kernel`. Tests can edit its state directly to simulate another program.
#[derive(Debug, Default)]
pub struct FakeKernel {
    state: Mutex<ObservedNetworkState>,
    full_reads: AtomicUsize,
    watcher: Mutex<Option<mpsc::UnboundedSender<KernelEvent>>>,
    failing_ops: Mutex<BTreeSet<&'static str>>,
    missing_features: Mutex<BTreeSet<KernelFeature>>,
    misread: Mutex<Option<fn(&mut ObservedNetworkState)>>,
    firewall: Mutex<FirewallStatus>,
    firewall_changes: Notify,
    drained: Mutex<BTreeSet<IpAddr>>,
}

impl FakeKernel {
    /// Creates a kernel with this initial state.
    pub fn new(state: ObservedNetworkState) -> Self {
        Self {
            state: Mutex::new(state),
            ..Self::default()
        }
    }

    /// Returns the number of full reads so far.
    pub fn full_reads(&self) -> usize {
        self.full_reads.load(Ordering::Relaxed)
    }

    /// Returns the addresses whose UDP flows have been moved so far.
    pub fn drained(&self) -> BTreeSet<IpAddr> {
        lock(&self.drained).clone()
    }

    /// Sends an event to the subscriber, if there is one.
    pub fn emit(&self, event: KernelEvent) {
        if let Some(watcher) = &*lock(&self.watcher) {
            watcher.send(event).ok();
        }
    }

    /// Makes every operation fail if its name starts with one of these prefixes. The entry `wireguard` makes
    /// `sync_wireguard` fail. An empty list restores normal behaviour.
    pub fn fail_ops(&self, prefixes: &[&'static str]) {
        *lock(&self.failing_ops) = prefixes.iter().copied().collect();
    }

    /// Sets the features that the kernel lacks.
    pub fn set_missing_features(&self, features: &[KernelFeature]) {
        *lock(&self.missing_features) = features.iter().copied().collect();
    }

    /// Sets the findings of `sync_firewall`, and announces the change.
    pub fn set_firewall(&self, status: FirewallStatus) {
        *lock(&self.firewall) = status;
        self.firewall_changes.notify_one();
    }

    /// Distorts the result of every full read, as a parser bug would. `None` restores correct reads.
    pub fn misread(&self, distort: Option<fn(&mut ObservedNetworkState)>) {
        *lock(&self.misread) = distort;
    }

    /// Locks the state for reading or editing.
    pub fn state(&self) -> MutexGuard<'_, ObservedNetworkState> {
        lock(&self.state)
    }
}

#[async_trait]
impl Kernel for FakeKernel {
    /// The overlay does not exist, so a probe would leave this machine.
    async fn run_prober(&self, _: Probes) {}

    async fn inspect(&self, _host: Option<Ipv4Addr>) -> Result<ObservedNetworkState, KernelError> {
        self.full_reads.fetch_add(1, Ordering::Relaxed);
        let mut state = self.state().clone();
        if let Some(distort) = *lock(&self.misread) {
            distort(&mut state);
        }
        Ok(state)
    }

    async fn inspect_links(
        &self,
        _host: Option<Ipv4Addr>,
        state: &mut ObservedNetworkState,
    ) -> Result<(), KernelError> {
        let current = self.state().clone();
        state.local = current.local;
        state.plain.device = current.plain.device;
        state.encrypted.device = current.encrypted.device;
        state.ports = current.ports;
        state.sysctls = current.sysctls;
        state.proxies = current.proxies;
        state.link_local = current.link_local;
        Ok(())
    }

    async fn apply_rulesets(&self, ops: &[NetworkOp]) -> Result<(), KernelError> {
        let before = self.state().rulesets.clone();
        for op in ops {
            let applied = self.apply(op).await;
            applied.inspect_err(|_| self.state().rulesets.clone_from(&before))?;
        }
        Ok(())
    }

    async fn delete_connections(&self, stale: &StaleFlows) -> Result<usize, KernelError> {
        lock(&self.drained).extend(&stale.draining);
        Ok(stale.draining.len() + stale.removed.len())
    }

    async fn count_connections(&self, _flows: &DnatFlows) -> Result<usize, KernelError> {
        Ok(0)
    }

    fn has_bridge(&self, name: &str) -> bool {
        self.state().local.bridges.contains_key(name)
    }

    async fn missing_features(&self) -> BTreeSet<KernelFeature> {
        lock(&self.missing_features).clone()
    }

    async fn sync_firewall(&self, allow_rules: Option<&AllowRules>) -> FirewallStatus {
        let findings = lock(&self.firewall).clone();
        FirewallStatus {
            policies: Some(Default::default()),
            cleared: allow_rules.is_none(),
            ..findings
        }
    }

    async fn firewall_changed(&self) {
        self.firewall_changes.notified().await;
    }

    async fn blocking_rules(&self, _allow_rules: &AllowRules, _hosts: &BTreeSet<Ipv4Addr>) -> Vec<String> {
        Vec::new()
    }

    async fn sync_wireguard(
        &self,
        config: Option<&WireguardConfig>,
        _before: Option<&WireguardConfig>,
    ) -> WireguardOutcome {
        let is_failing = config.is_some() && lock(&self.failing_ops).contains("wireguard");
        WireguardOutcome {
            backend: (config.is_some() && !is_failing).then_some(WireguardBackend::Kernel),
            problem: is_failing.then(|| "refused".to_owned()),
            repaired: None,
        }
    }

    fn watch(&self) -> Result<mpsc::UnboundedReceiver<KernelEvent>, KernelError> {
        let (sender, events) = mpsc::unbounded_channel();
        *lock(&self.watcher) = Some(sender);
        Ok(events)
    }

    async fn apply(&self, op: &NetworkOp) -> Result<(), KernelError> {
        let mut state = self.state();
        let is_failing = lock(&self.failing_ops)
            .iter()
            .any(|prefix| format!("{op:?}").starts_with(prefix));
        require(!is_failing, "permission for this operation")?;
        if matches!(op, NetworkOp::CreateDevice(..))
            && lock(&self.missing_features).contains(&KernelFeature::Vxlan)
        {
            return Err(KernelError::MissingFeature(KernelFeature::Vxlan));
        }
        check(&state, op)?;
        state.apply(op);
        if let NetworkOp::CreateDevice(kind, _) = op {
            add_device_sysctls(&mut state, *kind);
        }
        Ok(())
    }
}

/// Adds the sysctls that appear with a new device, at their default values.
fn add_device_sysctls(state: &mut ObservedNetworkState, kind: TunnelKind) {
    let settings = sysctls(&HostNetwork::default(), &[kind]).into_keys();
    let ipv6_settings = sysctls6(&HostNetwork::default(), &[kind], std::iter::empty()).into_keys();
    for path in settings.chain(ipv6_settings) {
        state.sysctls.entry(path).or_insert_with(|| "0".to_owned());
    }
}

/// Fails if a real kernel in this state would reject the operation.
fn check(state: &ObservedNetworkState, op: &NetworkOp) -> Result<(), KernelError> {
    let tunnel = |kind: &TunnelKind| state.tunnel(*kind);
    let exists = |kind: &TunnelKind| tunnel(kind).device.is_some();
    match op {
        NetworkOp::CreateDevice(kind, _) => require(!exists(kind), "free slot for the device"),
        NetworkOp::RemoveDevice(kind)
        | NetworkOp::SetMtu(kind, _)
        | NetworkOp::SetDeviceUp(kind)
        | NetworkOp::AddAddress(kind, _)
        | NetworkOp::SetNeighbour(kind, ..) => require(exists(kind), "the device"),
        NetworkOp::AddForwarding(kind, mac, _) => require(
            exists(kind) && !tunnel(kind).forwarding.contains_key(mac),
            "free slot for the entry",
        ),
        NetworkOp::AddRoute(route) => {
            let route_tunnel = tunnel(&route.tunnel_kind);
            let up = route_tunnel.device.is_some_and(|device| device.up);
            require(up && !route_tunnel.addresses.is_empty(), "a device that is up")?;
            let mut routes = state.routes.iter();
            let is_duplicate =
                routes.any(|other| (other.table, other.destination) == (route.table, route.destination));
            require(!is_duplicate, "free slot for the route")
        }
        NetworkOp::AddRule(rule) => {
            let is_duplicate = state
                .rules
                .iter()
                .any(|other| other.selector() == rule.selector());
            require(!is_duplicate, "free slot for the rule")
        }
        NetworkOp::RemoveRoute(route) => require(state.routes.contains(route), "the route"),
        NetworkOp::RemoveRule(rule) => require(state.rules.contains(rule), "the rule"),
        NetworkOp::RemoveNeighbour(kind, address) => {
            require(tunnel(kind).neighbours.contains_key(address), "the neighbour")
        }
        NetworkOp::RemoveForwarding(kind, mac, _) => {
            require(tunnel(kind).forwarding.contains_key(mac), "the entry")
        }
        NetworkOp::RemoveAddress(kind, address) => {
            require(tunnel(kind).addresses.contains(address), "the address")
        }
        NetworkOp::SetSysctl(path, _) => {
            let mut tunnel_kinds = TunnelKind::ALL.iter();
            let is_in_path = |kind: &&TunnelKind| path.contains(&format!("/{}/", kind.device()));
            require(tunnel_kinds.find(is_in_path).is_none_or(exists), "the setting")
        }
        NetworkOp::SetPort(port, _) => {
            let ports: BTreeSet<_> = state.local.bridges.values().flatten().collect();
            require(ports.contains(port), "the port")
        }
        NetworkOp::AddLinkLocal(bridge)
        | NetworkOp::RemoveBridge(bridge)
        | NetworkOp::SetBridgeDown(bridge)
        | NetworkOp::SetBridgeUp(bridge) => require(state.local.bridges.contains_key(bridge), "the bridge"),
        NetworkOp::RemoveLinkLocal(bridge) => require(state.link_local.contains(bridge), "the address"),
        NetworkOp::AddProxy(proxy) => require(
            state.local.bridges.contains_key(&proxy.bridge) && !state.proxies.contains(proxy),
            "the bridge or a free slot for the proxy",
        ),
        NetworkOp::RemoveProxy(proxy) => require(state.proxies.contains(proxy), "the proxy"),
        NetworkOp::Ruleset(family, changes) => check_ruleset(state, *family, changes),
    }
}

fn check_ruleset(
    state: &ObservedNetworkState,
    family: IpFamily,
    changes: &[NftChange],
) -> Result<(), KernelError> {
    let mut after = ObservedNetworkState {
        rulesets: state.rulesets.clone(),
        ..ObservedNetworkState::default()
    };
    changes.iter().try_for_each(|change| {
        check_change(after.rulesets.get(&family), change)?;
        after.apply(&NetworkOp::Ruleset(family, vec![change.clone()]));
        Ok(())
    })
}

fn check_change(table: Option<&ObservedRuleset>, change: &NftChange) -> Result<(), KernelError> {
    if matches!(change, NftChange::AddTable) {
        return Ok(());
    }
    let Some(table) = table else {
        return require(false, "the table");
    };
    let has_element = |set: &str, key: &str| {
        let set = table.sets.get(set);
        set.is_some_and(|(_, elements)| elements.contains_key(key))
    };
    match change {
        NftChange::AddTable | NftChange::RemoveTable => Ok(()),
        NftChange::AddCtTimeout(name) => {
            require(!table.ct_timeouts.contains(name), "free slot for the ct timeout")
        }
        NftChange::AddSet(name, _) => require(!table.sets.contains_key(name), "free slot for the set"),
        NftChange::RemoveSet(name) => require(table.sets.contains_key(name), "the set"),
        NftChange::AddChain(name, _) => require(!table.chains.contains_key(name), "free slot for the chain"),
        NftChange::ReplaceRules(name, _) => require(table.chains.contains_key(name), "the chain"),
        NftChange::RemoveChain(name) => {
            require(table.chains.contains_key(name), "the chain")?;
            let verdict = Some(format!("goto {name}"));
            let mut elements = table.sets.values().flat_map(|(_, elements)| elements.values());
            require(!elements.any(|value| *value == verdict), "an unreferenced chain")
        }
        NftChange::AddElement(set, key, value) => {
            require(
                table.sets.contains_key(set) && !has_element(set, key),
                "free slot for the element",
            )?;
            let chain = value.as_deref().and_then(|value| value.strip_prefix("goto "));
            require(
                chain.is_none_or(|chain| table.chains.contains_key(chain)),
                "the chain",
            )
        }
        NftChange::RemoveElement(set, key) => require(has_element(set, key), "the element"),
    }
}

/// Fails with `DESCRIPTION not found` unless the condition holds.
fn require(condition: bool, description: &str) -> Result<(), KernelError> {
    let missing = || KernelError::Missing(description.to_owned());
    condition.then_some(()).ok_or_else(missing)
}

//! Tests of `diff`, which computes the operations that bring a kernel to the desired network state. They are
//! applied to a fake kernel, which rejects an operation if its prerequisites are missing.
//!
//! The fixtures take numbers. `view(nodes, networks)` is node 1's view of a cluster, `virtual_ip` takes a
//! service and a network, `enable_ipv6` a network, and `put_task` takes `(task, service, network, node)`.
//! `local(view, ports)` is a host with one bridge per network, each with that many ports.

use std::assert_matches;

use futures::executor::block_on;
use proptest::prelude::{ProptestConfig, prop_assert, prop_assert_eq, proptest};

use super::diff;
use crate::network::kernel::fake::FakeKernel;
use crate::network::kernel::{Kernel as _, apply_all};
use crate::network::model::naming;
use crate::network::model::view::{EndpointState, View};
use crate::network::model::{
    Bridging, DesiredNetworkState, HostNetwork, NetworkOp, ObservedNetworkState, PortMode, RoutingAction,
    RoutingRule, TunnelKind,
};
use crate::network::reconciler::desired::desired;
use crate::network::testing::{PREFIX, enable_ipv6, local, network, node, put_task, view, views, virtual_ip};

/// Returns a fake kernel that has converged to `view`, and the desired state.
fn converged(view: &View) -> (FakeKernel, DesiredNetworkState) {
    let kernel = FakeKernel::new(ObservedNetworkState {
        local: local(view, 2),
        ..ObservedNetworkState::default()
    });
    let wanted = desired(view, &kernel.state().local.clone());
    reconcile(&kernel, &wanted);
    (kernel, wanted)
}

/// Runs one reconcile pass and returns its operations. Asserts that all succeed and that a second pass is
/// empty.
#[track_caller]
fn reconcile(kernel: &FakeKernel, wanted: &DesiredNetworkState) -> Vec<NetworkOp> {
    let observed = block_on(kernel.inspect(None)).expect("the kernel state is readable");
    let ops = diff(wanted, &observed);
    let failed = block_on(apply_all(kernel, &ops));
    assert!(failed.is_empty(), "{failed:?}");
    let observed = block_on(kernel.inspect(None)).expect("the kernel state is readable");
    assert_eq!(
        diff(wanted, &observed),
        Vec::new(),
        "a second round has nothing to do"
    );
    ops
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn one_pass_converges_from_any_state(before in views(), after in views()) {
        let (kernel, _) = converged(&before);
        kernel.state().local = local(&after, 3);
        let wanted = desired(&after, &kernel.state().local.clone());
        reconcile(&kernel, &wanted);
        let observed = kernel.state();
        prop_assert_eq!(&observed.routes, &wanted.routes);
        prop_assert_eq!(&observed.rules, &wanted.rules);
        prop_assert_eq!(&observed.proxies, &wanted.proxies);
        prop_assert!(wanted.ports.iter().all(|(port, mode)| observed.ports.get(port) == Some(mode)));
    }

    #[test]
    fn leaving_removes_all_managed_objects(before in views()) {
        let (kernel, _) = converged(&before);
        reconcile(&kernel, &DesiredNetworkState::default());
        let observed = kernel.state();
        prop_assert!(observed.plain.device.is_none() && observed.encrypted.device.is_none() && observed.rulesets.is_empty());
        prop_assert!(observed.routes.is_empty() && observed.rules.is_empty() && observed.proxies.is_empty());
    }
}

#[test]
fn new_remote_task_adds_one_route_and_two_nftables_changes() {
    let mut cluster_view = view(3, 2);
    virtual_ip(&mut cluster_view, 1, 1);
    for t in 1..=5 {
        put_task(&mut cluster_view, (t, 1, 1, 2), EndpointState::Ready);
    }
    let (kernel, _) = converged(&cluster_view);
    put_task(&mut cluster_view, (6, 1, 1, 3), EndpointState::Ready);
    let wanted = desired(&cluster_view, &kernel.state().local.clone());
    let ops = reconcile(&kernel, &wanted);
    assert_matches!(&ops[0], NetworkOp::AddRoute(_), "{ops:?}");
    let NetworkOp::Ruleset(_, changes) = &ops[1] else {
        panic!("{ops:?}");
    };
    // The task joins the service's pool of addresses, and the rule that picks from it gets the new count.
    assert_eq!((ops.len(), changes.len()), (2, 2), "{ops:?}");
}

#[test]
fn new_dual_stack_task_updates_both_families_and_adds_a_proxy() {
    let mut cluster_view = view(3, 2);
    virtual_ip(&mut cluster_view, 1, 1);
    for t in 1..=5 {
        put_task(&mut cluster_view, (t, 1, 1, 2), EndpointState::Ready);
    }
    enable_ipv6(&mut cluster_view, 1);
    let (kernel, _) = converged(&cluster_view);
    put_task(&mut cluster_view, (6, 1, 1, 3), EndpointState::Ready);
    let wanted = desired(&cluster_view, &kernel.state().local.clone());
    let ops = reconcile(&kernel, &wanted);
    let names: Vec<_> = ops.iter().map(|op| format!("{op:?}")).collect();
    let names: Vec<_> = names.iter().filter_map(|name| name.split('(').next()).collect();
    assert_eq!(names, ["AddRoute", "AddRoute", "AddProxy", "Ruleset", "Ruleset"]);
}

#[test]
fn ipv4_only_networks_need_no_ipv6_state() {
    let mut cluster_view = view(3, 2);
    virtual_ip(&mut cluster_view, 1, 1);
    put_task(&mut cluster_view, (1, 1, 1, 2), EndpointState::Ready);
    cluster_view.overlay.prefix = Some(PREFIX.parse().expect("a prefix"));
    let wanted = desired(&cluster_view, &local(&cluster_view, 1));
    assert!(wanted.proxies.is_empty() && wanted.rulesets.len() == 1);
    assert!(wanted.sysctls.keys().all(|path| path.starts_with("net/ipv4")));
    enable_ipv6(&mut cluster_view, 1);
    let wanted = desired(&cluster_view, &local(&cluster_view, 1));
    let bridges: Vec<_> = wanted.proxies.iter().map(|proxy| &proxy.bridge).collect();
    assert!(
        bridges
            .iter()
            .all(|bridge| **bridge == naming::bridge(network(1))),
        "{bridges:?}"
    );
    assert_eq!(wanted.rulesets.len(), 2);
}

#[test]
fn accept_ra_is_set_before_forwarding() {
    let mut cluster_view = view(2, 1);
    enable_ipv6(&mut cluster_view, 1);
    let kernel = FakeKernel::new(ObservedNetworkState {
        local: HostNetwork {
            // This name sorts after `all`, so the order of the paths alone would be wrong.
            needs_accept_ra: ["zeth".to_owned()].into(),
            ..local(&cluster_view, 1)
        },
        ..ObservedNetworkState::default()
    });
    let wanted = desired(&cluster_view, &kernel.state().local.clone());
    let ops = reconcile(&kernel, &wanted);
    let position = |wanted: &str| {
        ops.iter()
            .position(|op| matches!(op, NetworkOp::SetSysctl(path, _) if path == wanted))
            .expect("the sysctl is set")
    };
    assert!(position("net/ipv6/conf/zeth/accept_ra") < position("net/ipv6/conf/all/forwarding"));
}

#[test]
fn disables_ipv6_on_a_tunnel_below_the_minimum_mtu() {
    let mut cluster_view = view(2, 1);
    enable_ipv6(&mut cluster_view, 1);
    let local = HostNetwork {
        // VXLAN takes 50 bytes, which leaves 1,250. IPv6 needs 1,280.
        underlay_mtu: 1_300,
        ..local(&cluster_view, 1)
    };
    let wanted = desired(&cluster_view, &local);
    assert!(wanted.rulesets.len() == 1 && wanted.proxies.is_empty());
    assert!(
        wanted
            .routes
            .iter()
            .all(|route| route.destination.addr().is_ipv4())
    );
}

#[test]
fn removing_a_backend_moves_only_one_other() {
    let mut cluster_view = view(2, 1);
    virtual_ip(&mut cluster_view, 1, 1);
    for t in 1..=5 {
        put_task(&mut cluster_view, (t, 1, 1, 2), EndpointState::Ready);
    }
    let (kernel, _) = converged(&cluster_view);
    // The pool maps the indexes 0 to 4 to the tasks, so the last task moves into the gap.
    put_task(&mut cluster_view, (2, 1, 1, 2), EndpointState::NotReady);
    let wanted = desired(&cluster_view, &kernel.state().local.clone());
    let ops = reconcile(&kernel, &wanted);
    let [NetworkOp::Ruleset(_, changes)] = ops.as_slice() else {
        panic!("the route must stay while the task is draining: {ops:?}");
    };
    assert_eq!(
        changes.len(),
        4,
        "expected one rule change, two deleted pool entries and one added: {changes:?}"
    );
}

#[test]
fn recreates_a_misconfigured_device_with_its_routes() {
    let mut cluster_view = view(2, 1);
    put_task(&mut cluster_view, (1, 1, 1, 2), EndpointState::Ready);
    let (kernel, wanted) = converged(&cluster_view);
    let set_wrong_port = |observed: &mut ObservedNetworkState| {
        observed
            .plain
            .device
            .as_mut()
            .and_then(|device| device.tunnel.as_mut())
            .map(|device| device.port = 1)
    };
    set_wrong_port(&mut kernel.state());
    let ops = reconcile(&kernel, &wanted);
    assert_eq!(ops[0], NetworkOp::RemoveDevice(TunnelKind::Plain));
    assert!(
        ops.iter().any(|op| matches!(op, NetworkOp::AddRoute(_))),
        "{ops:?}"
    );
}

#[test]
fn rules_at_other_priorities_stay_until_their_replacements_are_complete() {
    let (kernel, wanted) = converged(&view(3, 2));
    let moved = wanted.rules.iter().map(|rule| RoutingRule {
        preference: rule.preference + 1_000,
        ..rule.clone()
    });
    kernel.state().rules = moved.collect();
    let kind = |rule: &RoutingRule| match rule.action {
        RoutingAction::Nop => "targets",
        RoutingAction::Goto(_) => "jumps",
        RoutingAction::Table(_) => "lookups",
    };
    let ops = reconcile(&kernel, &wanted);
    let steps = ops.iter().map(|op| match op {
        NetworkOp::AddRule(rule) => format!("+{}", kind(rule)),
        NetworkOp::RemoveRule(rule) => format!("-{}", kind(rule)),
        other => format!("{other:?}"),
    });
    let mut steps: Vec<String> = steps.collect();
    steps.dedup();
    assert_eq!(
        steps.join(" "),
        "+targets +jumps +lookups -lookups -jumps -targets"
    );
}

#[test]
fn desired_state_is_empty_without_an_overlay_number() {
    let mut cluster_view = view(2, 1);
    // The view has no peer entry for node 9.
    cluster_view.node = node(9);
    assert_eq!(
        desired(&cluster_view, &local(&cluster_view, 1)),
        DesiredNetworkState::default()
    );
}

#[test]
fn port_and_sysctl_drift_is_repaired() {
    let (kernel, wanted) = converged(&view(2, 2));
    let (port, mode) = kernel.state().ports.pop_first().expect("ports");
    let path = wanted.sysctls.keys().next().expect("settings");
    kernel.state().sysctls.insert(path.clone(), "9".to_owned());
    let ops = reconcile(&kernel, &wanted);
    let value = wanted.sysctls[path].clone();
    assert_eq!(
        ops,
        vec![
            NetworkOp::SetSysctl(path.clone(), value),
            NetworkOp::SetPort(port, mode)
        ]
    );
}

#[test]
fn ports_use_hairpin_mode_with_bridge_netfilter() {
    let (kernel, _) = converged(&view(2, 1));
    kernel.state().local.bridging = Bridging::Filtered;
    let wanted = desired(&view(2, 1), &kernel.state().local.clone());
    let ops = reconcile(&kernel, &wanted);
    assert!(
        ops.iter()
            .any(|op| matches!(op, NetworkOp::SetPort(_, PortMode::Hairpin))),
        "{ops:?}"
    );
    assert!(
        ops.iter()
            .all(|op| matches!(op, NetworkOp::SetPort(..) | NetworkOp::SetSysctl(..))),
        "{ops:?}"
    );
}

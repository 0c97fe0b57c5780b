//! Tests of the network reconciler's loop against a fake kernel. A *view* is the network state that the
//! manager sends to a node, and each one has an increasing index. A *full read* loads all kernel state, which
//! the reconciler otherwise caches.
//!
//! The fixtures take numbers. `view(nodes, networks)` is node 1's view of a cluster, and `put_task` takes
//! `(task, service, network, node)`. Task `t` has the address `address(network, 100 + t)`.
//! `wait_for(|_| true)` returns the current status.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_proto::object::service::HostPort;
use tokio::task::JoinHandle;

use super::flows::{dnat_flows, is_relieved, proxy_flows};
use super::{
    CONTAINER_LINK_DELAY, NetworkReconciler, NetworkTarget, ReconcileStatus, ReconcileTiming, stale_flows,
};
use crate::network::kernel::fake::FakeKernel;
use crate::network::kernel::features::KernelFeature;
use crate::network::kernel::{KernelEvent, KernelObject, StaleFlows};
use crate::network::model::naming;
use crate::network::model::view::{EndedTasks, EndpointState, View, avoid_unreachable, with_local_readiness};
use crate::network::model::{ObservedNetworkState, TunnelKind};
use crate::network::reconciler::desired::desired;
use crate::network::reconciler::diff::diff;
use crate::network::testing::{
    address, local, network, node, port, publish, put_task, routed_view, task, view, virtual_ip,
};

struct ReconcilerScenario {
    kernel: Arc<FakeKernel>,
    reconciler: NetworkReconciler,
    index: u64,
    _task: JoinHandle<()>,
}

impl ReconcilerScenario {
    /// Creates a scenario in which periodic resyncs never fire.
    fn new() -> Self {
        Self::with_resync_interval(3_600_000)
    }

    fn with_resync_interval(resync_ms: u64) -> Self {
        let timing = ReconcileTiming {
            resync_ms,
            resync_min_ms: 5,
            retry_ms: 5,
            retry_max_ms: 10,
        };
        let observed = ObservedNetworkState {
            local: local(&view(2, 2), 2),
            ..ObservedNetworkState::default()
        };
        let kernel = Arc::new(FakeKernel::new(observed));
        let (reconciler, task) = NetworkReconciler::start(kernel.clone(), timing);
        Self {
            kernel,
            reconciler,
            index: 0,
            _task: task,
        }
    }

    /// Sets the view and waits until it is applied.
    async fn settle(&mut self, view: &View) {
        self.set_view(view);
        let index = self.index;
        self.wait_for(|status| status.applied == index).await;
        self.assert_applied(view);
    }

    fn set_view(&mut self, view: &View) {
        self.index += 1;
        self.reconciler.set_target(NetworkTarget::Apply {
            view: Arc::new(view.clone()),
            index: self.index,
            spared: Arc::default(),
        });
    }

    async fn wait_for(&self, predicate: impl FnMut(&ReconcileStatus) -> bool) -> ReconcileStatus {
        let mut status = self.reconciler.status();
        let waited = tokio::time::timeout(Duration::from_secs(60), status.wait_for(predicate)).await;
        waited
            .expect("the status matches before the timeout")
            .expect("the reconciler is running")
            .clone()
    }

    /// Waits until the kernel matches the view.
    async fn wait_for_repair(&self, view: &View) {
        let pending_ops = || {
            let observed = self.kernel.state().clone();
            diff(&desired(view, &observed.local), &observed)
        };
        for _ in 0..10_000 {
            if pending_ops().is_empty() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        panic!("timed out waiting for the repair: {:?}", pending_ops());
    }

    #[track_caller]
    fn assert_applied(&self, view: &View) {
        let observed = self.kernel.state().clone();
        assert_eq!(diff(&desired(view, &observed.local), &observed), Vec::new());
    }
}

/// Returns a view with this many ready tasks. Even ones run on this node, and odd ones on node 2.
fn with_tasks(tasks: u8) -> View {
    let mut cluster = view(2, 2);
    virtual_ip(&mut cluster, 1, 1);
    for t in 1..=tasks {
        put_task(&mut cluster, (t, 1, 1, 1 + t % 2), EndpointState::Ready);
    }
    cluster
}

#[tokio::test]
async fn applies_a_new_view_without_a_full_read() {
    let mut scenario = ReconcilerScenario::new();
    scenario.settle(&with_tasks(1)).await;
    let full_reads = scenario.kernel.full_reads();
    scenario.settle(&with_tasks(4)).await;
    scenario.settle(&with_tasks(3)).await;
    assert_eq!(scenario.kernel.full_reads(), full_reads);
    let status = scenario.wait_for(|_| true).await;
    assert_eq!(status.repairs, Vec::new(), "there was no drift to repair");
}

#[tokio::test]
async fn does_nothing_before_the_first_view() {
    let scenario = ReconcilerScenario::with_resync_interval(1);
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert!(scenario.kernel.state().plain.device.is_none() && scenario.kernel.full_reads() == 0);
}

#[tokio::test]
async fn repairs_drift_after_a_kernel_event() {
    let mut scenario = ReconcilerScenario::new();
    let cluster = with_tasks(4);
    scenario.settle(&cluster).await;

    // Another program deletes a route.
    let route = scenario.kernel.state().routes.pop_first().expect("routes");
    scenario
        .kernel
        .emit(KernelEvent::Removed(KernelObject::Route(route)));
    scenario.wait_for_repair(&cluster).await;
    let status = scenario.wait_for(|status| !status.repairs.is_empty()).await;
    let repair = &status.repairs[0];
    assert_eq!(
        (repair.objects.as_str(), repair.count),
        (&*format!("route {}", route.destination), 1)
    );

    // It flushes the nftables tables.
    scenario.kernel.state().rulesets.clear();
    scenario.kernel.emit(KernelEvent::Ruleset);
    scenario.wait_for_repair(&cluster).await;

    // It deletes the tunnel device.
    let without_tunnel = scenario.kernel.state().clone().without_device(TunnelKind::Plain);
    *scenario.kernel.state() = without_tunnel;
    scenario.kernel.emit(KernelEvent::Links);
    scenario.wait_for_repair(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn container_link_events_share_one_delayed_pass() {
    let mut scenario = ReconcilerScenario::new();
    scenario.settle(&with_tasks(1)).await;
    scenario.kernel.state().sysctls.clear();
    // The delay counts from the first event, so that constant churn cannot postpone a repair.
    for _ in 0..3 {
        assert!(scenario.kernel.state().sysctls.is_empty());
        scenario.kernel.emit(KernelEvent::ContainerLink);
        tokio::time::sleep(CONTAINER_LINK_DELAY * 2 / 5).await;
    }
    scenario.assert_applied(&with_tasks(1));
}

#[tokio::test]
async fn reports_a_non_converging_repair_as_a_bug() {
    let mut scenario = ReconcilerScenario::with_resync_interval(5);
    scenario.settle(&with_tasks(4)).await;
    // Every read now returns wrong set types, so the reconciler recreates the table again and again.
    scenario.kernel.misread(Some(|observed| {
        let sets = observed
            .rulesets
            .values_mut()
            .flat_map(|table| table.sets.values_mut());
        sets.for_each(|(declared_type, _)| declared_type.clear());
    }));
    let status = scenario.wait_for(|status| status.unsettled.is_some()).await;
    let problem = status.unsettled.unwrap();
    assert!(
        problem.contains("nftables table ip shoal") && problem.contains("bug in Shoal"),
        "{problem}"
    );
    assert_eq!(status.repairs, Vec::new(), "no other program is blamed");
    scenario.settle(&with_tasks(2)).await;
    scenario.kernel.misread(None);
    scenario.wait_for(|status| status.unsettled.is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn drift_found_while_verifying_a_repair_causes_another_read() {
    let mut scenario = ReconcilerScenario::new();
    scenario.settle(&with_tasks(4)).await;
    let full_reads = scenario.kernel.full_reads();
    // A link event reads no routing rules, so only the verification finds them missing.
    scenario.kernel.state().sysctls.clear();
    scenario.kernel.state().rules.clear();
    scenario.kernel.emit(KernelEvent::Links);
    scenario.wait_for_repair(&with_tasks(4)).await;
    assert!(scenario.kernel.full_reads() > full_reads + 1);
}

#[tokio::test]
async fn resync_repairs_drift_without_an_event() {
    let mut scenario = ReconcilerScenario::with_resync_interval(50);
    let cluster = with_tasks(4);
    scenario.settle(&cluster).await;
    scenario.kernel.state().rules.clear();
    scenario.wait_for_repair(&cluster).await;
}

#[tokio::test]
async fn ignores_events_from_its_own_changes() {
    let mut scenario = ReconcilerScenario::new();
    scenario.settle(&with_tasks(4)).await;
    let full_reads = scenario.kernel.full_reads();
    let route = *scenario.kernel.state().routes.first().expect("routes");
    scenario
        .kernel
        .emit(KernelEvent::Added(KernelObject::Route(route)));
    scenario.settle(&with_tasks(4)).await;
    assert_eq!(scenario.kernel.full_reads(), full_reads);
}

#[tokio::test]
async fn applied_index_advances_only_on_full_success() {
    let mut scenario = ReconcilerScenario::new();
    scenario.settle(&with_tasks(1)).await;
    scenario.kernel.fail_ops(&["AddRoute"]);
    scenario.set_view(&with_tasks(4));
    let status = scenario.wait_for(|status| !status.problems.is_empty()).await;
    assert_eq!(status.applied, scenario.index - 1);
    scenario.kernel.fail_ops(&[]);
    let index = scenario.index;
    let status = scenario.wait_for(|status| status.applied == index).await;
    assert!(status.problems.is_empty(), "{status:?}");
}

#[tokio::test]
async fn reports_a_missing_feature_without_follow_up_errors() {
    let mut scenario = ReconcilerScenario::new();
    scenario.kernel.set_missing_features(&[KernelFeature::Vxlan]);
    scenario.set_view(&with_tasks(4));
    let status = scenario.wait_for(|status| !status.problems.is_empty()).await;
    assert_eq!(status.problems, [KernelFeature::Vxlan.to_string()]);
    assert!(
        !scenario.kernel.state().rulesets.is_empty(),
        "the remaining state is applied"
    );
}

#[tokio::test]
async fn task_stays_routable_until_its_rules_are_removed() {
    let mut scenario = ReconcilerScenario::new();
    scenario.settle(&with_tasks(2)).await;
    assert!(
        scenario.wait_for(|_| true).await.routable.contains(&task(2)),
        "the task is on this node"
    );
    // The local task stops accepting connections, but the nftables update fails.
    scenario.kernel.fail_ops(&["Ruleset"]);
    scenario.set_view(&with_local_readiness(&with_tasks(2), |_| false));
    assert!(
        scenario
            .wait_for(|status| !status.problems.is_empty())
            .await
            .routable
            .contains(&task(2))
    );
    scenario.kernel.fail_ops(&[]);
    scenario.reconciler.drain(task(2), &[], None).await;
    assert!(scenario.wait_for(|_| true).await.routable.is_empty());
}

#[tokio::test]
async fn leaving_removes_all_state() {
    let mut scenario = ReconcilerScenario::new();
    scenario.settle(&with_tasks(4)).await;
    scenario.reconciler.set_target(NetworkTarget::Clear);
    scenario.wait_for(|status| status.cleared).await;
    let observed = scenario.kernel.state();
    assert!(
        observed.plain.device.is_none()
            && observed.encrypted.device.is_none()
            && observed.rulesets.is_empty()
            && observed.rules.is_empty()
    );
}

#[test]
fn finds_flows_of_removed_and_draining_tasks() {
    let all = with_tasks(3);
    let mut later = all.clone();
    later.endpoints.remove(&task(1));
    put_task(&mut later, (2, 1, 1, 1), EndpointState::NotReady);
    let stale = stale_flows(Some(&all), Some(&later));
    assert!(
        stale.removed.iter().eq([&IpAddr::V4(address(1, 101))]),
        "{stale:?}"
    );
    assert!(
        stale.draining.iter().eq([&IpAddr::V4(address(1, 102))]),
        "{stale:?}"
    );
}

#[tokio::test]
async fn only_a_lasting_fault_moves_the_flows_of_an_avoided_task() {
    let mut scenario = ReconcilerScenario::new();
    scenario.settle(&with_tasks(2)).await;
    let broken = BTreeSet::from([(node(2), TunnelKind::Plain)]);
    let steps = [
        (BTreeSet::new(), BTreeSet::new()),
        (
            BTreeSet::from([node(2)]),
            BTreeSet::from([IpAddr::V4(address(1, 101))]),
        ),
    ];
    for (index, (lasting, drained)) in (2_u64..).zip(steps) {
        let mut cluster = with_tasks(2);
        let spared = avoid_unreachable(&mut cluster, &broken, &lasting, &EndedTasks::new());
        scenario.reconciler.set_target(NetworkTarget::Apply {
            view: Arc::new(cluster.clone()),
            index,
            spared: Arc::new(spared),
        });
        scenario.wait_for(|status| status.applied == index).await;
        scenario.assert_applied(&cluster);
        assert_eq!(scenario.kernel.drained(), drained);
    }
}

#[test]
fn task_outside_load_balancing_has_no_flows_to_drain() {
    let [ready, stopping] = [EndpointState::Ready, EndpointState::NotReady].map(|state| {
        let mut cluster = view(2, 2);
        put_task(&mut cluster, (1, 1, 2, 1), state);
        cluster
    });
    assert_eq!(stale_flows(Some(&ready), Some(&stopping)), StaleFlows::default());
    assert_eq!(
        stale_flows(Some(&stopping), Some(&view(2, 2))),
        StaleFlows::default()
    );
    assert!(dnat_flows(&stopping, task(1), &[]).is_none());
    let port = HostPort::tcp(80, 80);
    assert!(dnat_flows(&stopping, task(1), &[port]).is_some());
    assert!(dnat_flows(&with_tasks(2), task(2), &[]).is_some());
}

#[test]
fn unpublishing_the_last_port_drains_the_flows_of_its_tasks() {
    let mut unpublished = view(2, 2);
    put_task(&mut unpublished, (1, 1, 2, 1), EndpointState::Ready);
    let mut published = unpublished.clone();
    publish(&mut published, 1, 2, port(8080));
    let addresses = [IpAddr::V4(address(2, 101))].into();
    assert_eq!(
        stale_flows(Some(&published), Some(&unpublished)).draining,
        addresses
    );
    assert_eq!(
        stale_flows(Some(&published), Some(&view(2, 2))).removed,
        addresses
    );
}

#[tokio::test]
async fn applies_new_peers_without_a_further_event() {
    let mut scenario = ReconcilerScenario::new();
    let mut cluster = with_tasks(1);
    scenario.settle(&cluster).await;
    cluster.peers = view(50, 0).peers;
    scenario.settle(&cluster).await;
}

#[tokio::test]
async fn new_peer_inside_a_network_removes_its_routes_and_takes_its_bridge_down() {
    let mut scenario = ReconcilerScenario::new();
    let bridge = naming::bridge(network(1));
    let gateway = (bridge.clone(), "10.128.24.16/20".parse().unwrap());
    scenario.kernel.state().local.gateways.insert(gateway);
    let healthy = with_tasks(4);
    scenario.settle(&healthy).await;

    let mut conflicting = healthy.clone();
    conflicting.peers[&node(2)].host = address(1, 3);
    let mut removed = conflicting.clone();
    removed.networks.remove(&network(1));
    removed.services.clear();
    removed.endpoints.clear();
    // The bridge also stays down once its network has left the view.
    for view in [&conflicting, &removed] {
        scenario.set_view(view);
        let index = scenario.index;
        scenario.wait_for(|status| status.applied == index).await;
        scenario.assert_applied(&removed);
        assert!(scenario.kernel.state().local.down_bridges.iter().eq([&bridge]));
    }
    scenario.settle(&healthy).await;
    assert!(scenario.kernel.state().local.down_bridges.is_empty());
}

#[test]
fn requests_drain_at_length_only_while_other_tasks_serve() {
    let withdrawn = |tasks| with_local_readiness(&routed_view(tasks), |id| id != task(1));
    assert!(is_relieved(&withdrawn(2), task(1)));
    assert!(!is_relieved(&withdrawn(1), task(1)), "the last task");
    assert!(!is_relieved(&routed_view(2), task(1)), "proxies still use it");
    let proxies = proxy_flows(&withdrawn(2), task(1)).unwrap().proxies.unwrap();
    assert_eq!(
        format!("{:?}", proxies.sources),
        "[10.128.24.16/32, 10.255.0.0/16]"
    );
    assert!(proxy_flows(&with_tasks(2), task(2)).is_none());
}

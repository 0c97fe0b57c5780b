//! Creates the bridge of an attachable network for a standalone container, on a node where no task has done so.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use shoal_proto::id::NetworkId;
use shoal_proto::net::view::{TrafficEncryption, View};
use shoal_proto::object::network::Network;
use tokio::sync::watch;

use crate::engine::Engine;
use crate::network::NetworkReconciler;
use crate::network::reconciler::desired::{MIN_IPV6_MTU, encrypted_mtu};
use crate::task::plan::{NodeInfo, network_plan};
use crate::task::reconcile::LocalState;

/// Maximum wait for the view that contains a newly attached network.
const VIEW_TIMEOUT: Duration = Duration::from_secs(10);

/// The sockets' access to the node's cluster networks.
#[derive(Default)]
pub(super) struct Bridges {
    view: watch::Sender<Option<Arc<View>>>,
    /// Unset until the agent's event loop exists.
    host: OnceLock<(Arc<dyn Engine>, NetworkReconciler, NodeInfo)>,
}

impl Bridges {
    pub(super) fn enable(&self, engine: Arc<dyn Engine>, reconciler: NetworkReconciler, node_info: NodeInfo) {
        self.host.get_or_init(|| (engine, reconciler, node_info));
    }

    pub(super) fn set_view(&self, view: Option<Arc<View>>) {
        self.view.send_replace(view);
    }

    /// Returns the node's latest network view.
    pub(super) fn view(&self) -> Option<Arc<View>> {
        self.view.borrow().clone()
    }

    /// Creates the bridge of a network that a manager has extended to this node, and waits until it carries traffic.
    pub(super) async fn ensure(&self, network: &Network) -> anyhow::Result<()> {
        let (engine, reconciler, node_info) =
            self.host.get().context("the agent is still starting; retry")?;
        let mut views = self.view.subscribe();
        let has_network = |view: &Option<Arc<View>>| {
            view.iter()
                .any(|view| attachable(view).any(|id| id == network.id))
        };
        let has_arrived = tokio::time::timeout(VIEW_TIMEOUT, views.wait_for(has_network))
            .await
            .is_ok();
        ensure!(
            has_arrived,
            "the agent has not received it from the leader; see `shoal node ls`"
        );

        let mut plan = network_plan(network, node_info)?;
        let bridges = BTreeSet::from([plan.bridge.clone()]);
        if let Some(conflict) = reconciler.network_conflict(&bridges).await {
            bail!(conflict);
        }
        let mut max_mtu = reconciler.mtu().await;
        if plan.encryption == TrafficEncryption::Encrypted {
            ensure!(
                reconciler.wait_for_encryption().await,
                "encryption is not ready yet; retry, or see `shoal network doctor`"
            );
            max_mtu = max_mtu.map(encrypted_mtu);
        }
        plan.mtu = plan.mtu.into_iter().chain(max_mtu).min();
        if plan.mtu.is_some_and(|mtu| mtu < MIN_IPV6_MTU) {
            plan.prefix = None;
        }
        engine.ensure_network(&plan).await?;
        reconciler.wait_for_bridges(&bridges).await;
        Ok(())
    }
}

/// Returns the networks whose bridges standalone containers may need. A stopped container refers to its bridge by id,
/// and could not start again without it.
pub(crate) fn standalone_networks(local: &LocalState) -> impl Iterator<Item = NetworkId> + '_ {
    local.assignments.view.iter().flat_map(|view| attachable(view))
}

/// Returns the attachable networks in `view` on which the node has addresses.
fn attachable(view: &View) -> impl Iterator<Item = NetworkId> + '_ {
    let networks = view.networks.iter();
    networks
        .filter(move |(_, network)| network.attachable && network.blocks.contains_key(&view.node))
        .map(|(id, _)| *id)
}

//! Creates a task's networks in the Engine, and recreates those that have lost their bridge.
//!
//! An Engine that fails to restore a bridge at startup still lists its network, and every container on that network
//! then fails to start.

use tokio::sync::Mutex;

use crate::engine::{Engine, EngineError, EngineResult, NetworkPlan};

/// Held while a network is recreated, so that a second task does not remove the new one.
static RECREATING: Mutex<()> = Mutex::const_new(());

/// Ensures that the network exists. `has_bridge` returns whether the kernel has its bridge.
pub(super) async fn ensure(
    engine: &dyn Engine,
    network: &NetworkPlan,
    has_bridge: impl Fn() -> bool,
) -> EngineResult<()> {
    engine.ensure_network(network).await?;
    if network.subnet.is_none() || has_bridge() {
        return Ok(());
    }
    let _recreating = RECREATING.lock().await;
    if has_bridge() {
        return Ok(());
    }
    let (name, bridge) = (&network.name, &network.bridge);
    tracing::warn!(
        network = name,
        bridge,
        "recreating a network whose bridge is missing"
    );
    match engine.remove_network(name).await {
        Ok(()) => engine.ensure_network(network).await,
        Err(EngineError::Rejected(message) | EngineError::Conflict(message)) => {
            Err(EngineError::Conflict(format!(
                "bridge {bridge} of network {name} is missing on this node; remove the network's containers there, so \
             that the agent can recreate it: {message}"
            )))
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::ensure;
    use crate::engine::fake::FakeEngine;
    use crate::engine::{Engine as _, LABEL_NETWORK, NetworkPlan};
    use crate::testing::cluster;

    #[tokio::test]
    async fn recreates_a_listed_network_only_if_its_bridge_is_missing() {
        let engine = FakeEngine::default();
        // The fake Engine keeps an existing network, so the label shows which call has created it.
        for (label, has_bridge, expected) in [("a", true, "a"), ("b", true, "a"), ("c", false, "c")] {
            let plan = NetworkPlan {
                labels: [(LABEL_NETWORK.to_owned(), label.to_owned())].into(),
                subnet: "10.1.0.0/24".parse().ok(),
                ..NetworkPlan::default()
            };
            ensure(&engine, &plan, || has_bridge).await.unwrap();
            assert_eq!(engine.networks(cluster()).await.unwrap()[0].network, expected);
        }
    }
}

//! Decides whether a conflict on a published port is with one of the cluster's own tasks.

use shoal_proto::id::ClusterId;
use shoal_proto::object::service::Protocol;

use crate::engine::Engine;

/// Returns whether a task on this node publishes, in host mode, a port of a service. Such a
/// conflict is temporary: the managers reject a deploy that would leave one, so that task is about to be replaced.
pub(super) async fn task_holds_port(
    engine: &dyn Engine,
    cluster: ClusterId,
    protocol: Protocol,
    port: u16,
) -> bool {
    let Ok(Some(holder)) = engine.port_publisher(protocol, port).await else {
        return false;
    };
    // The name of a task's container ends with the task's id.
    let containers = engine.list(cluster).await.unwrap_or_default();
    containers
        .iter()
        .any(|listed| holder.ends_with(&listed.task.to_string()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_proto::object::service::{HostPort, Protocol};
    use shoal_proto::object::task::DesiredState;

    use super::task_holds_port;
    use crate::engine::fake::FakeEngine;
    use crate::testing::{SimulatedNode, assigned, cluster};

    #[tokio::test]
    async fn task_holds_a_port_only_for_its_own_protocol() {
        let mut task = assigned(1, DesiredState::Running);
        Arc::make_mut(&mut task.template).host_ports = vec![HostPort {
            protocol: Protocol::Udp,
            container_port: 53,
            published_port: 53,
            host_ip: None,
        }];
        let mut node = SimulatedNode::new();
        node.assign(vec![task]);
        node.settle();
        let engine = FakeEngine::new(node.engine);
        let holds = |protocol, port| task_holds_port(&engine, cluster(), protocol, port);
        assert!(holds(Protocol::Udp, 53).await);
        assert!(!holds(Protocol::Tcp, 53).await);
        assert!(!holds(Protocol::Udp, 54).await);
    }
}

//! Decides whether a conflict on a published port is with one of the cluster's own tasks.

use shoal_proto::id::ClusterId;
use shoal_proto::object::service::Protocol;

use crate::engine::Engine;

/// Returns whether a task on this node publishes, in host mode, the port that the message `problem` names. Such a
/// conflict is temporary: the managers reject a deploy that would leave one, so that task is about to be replaced.
pub(super) async fn task_holds_port(engine: &dyn Engine, cluster: ClusterId, problem: &str) -> bool {
    let Some((protocol, port)) = named_port(problem) else {
        return false;
    };
    let Ok(Some(holder)) = engine.port_publisher(protocol, port).await else {
        return false;
    };
    // The name of a task's container ends with the task's id.
    let containers = engine.list(cluster).await.unwrap_or_default();
    containers
        .iter()
        .any(|listed| holder.ends_with(&listed.task.to_string()))
}

/// Parses the start of a message such as `port 53/udp of this node is taken`.
fn named_port(problem: &str) -> Option<(Protocol, u16)> {
    let (port, rest) = problem.strip_prefix("port ")?.split_once('/')?;
    let mut protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter();
    let protocol = protocols.find(|protocol| rest.starts_with(&protocol.to_string()))?;
    Some((protocol, port.parse().ok()?))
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
        for (port, expected) in [("53/udp", true), ("53/tcp", false), ("54/udp", false)] {
            let problem = format!("port {port} of this node is taken by an unknown process");
            assert_eq!(
                task_holds_port(&engine, cluster(), &problem).await,
                expected,
                "{port}"
            );
        }
    }
}

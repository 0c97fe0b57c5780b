//! Requests to agents that list, verify and delete the volumes on their nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use shoal_core::ops::PlanError;
use shoal_core::ops::volume_copy::{self, Sightings};
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::object::node::Node;
use shoal_proto::object::volume::{FoundCopy, Volume};
use shoal_proto::wire;

use super::{AgentError, AgentRequest, AgentResponse, Dispatcher};
use crate::names::node_name;

/// Time limit for an agent to list its volumes. The agent may spend 4 s of it on a plugin, and 3 s on sizes.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(8);
/// Time limit for an agent to delete a volume, which can be slow on a large file system.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(300);

/// The volumes that a node reported, or the error if it did not respond.
pub(crate) type VolumeListing = Result<wire::VolumeReport, AgentError>;
/// The listing of each queried node.
pub(crate) type NodeVolumes = BTreeMap<NodeId, VolumeListing>;

/// The reason why a volume's copy must not be backed up, moved or deleted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyCheckError {
    #[error("cannot list the volumes on node {node}: {error}")]
    Unlisted { node: String, error: AgentError },
    #[error(transparent)]
    Mismatch(#[from] PlanError),
}

impl Dispatcher {
    /// Queries every node that has an agent for its volumes. With `sizes`, the agents also measure them.
    pub(crate) async fn list_all_volumes(&self, state: &State, sizes: bool) -> NodeVolumes {
        let query = wire::LookAtVolumes { sizes };
        self.list_volumes(state, |_| true, query, LIST_TIMEOUT).await
    }

    /// Queries the selected nodes that have an agent.
    pub(crate) async fn list_volumes(
        &self,
        state: &State,
        is_selected: impl Fn(&Node) -> bool,
        query: wire::LookAtVolumes,
        timeout: Duration,
    ) -> NodeVolumes {
        let nodes = state.nodes().filter(|node| has_agent(node) && is_selected(node));
        let queries: Vec<_> = nodes
            .map(|node| self.list_node_volumes(node.id, query, timeout))
            .collect();
        join_all(queries).await.into_iter().collect()
    }

    pub(crate) async fn list_node_volumes(
        &self,
        node: NodeId,
        query: wire::LookAtVolumes,
        timeout: Duration,
    ) -> (NodeId, VolumeListing) {
        let result = match self
            .request_with_timeout(node, AgentRequest::LookAtVolumes(query), timeout)
            .await
        {
            Ok(Some(AgentResponse::Volumes(report))) => Ok(report),
            Ok(_) => Err(AgentError::EmptyResponse),
            Err(error) => Err(error),
        };
        (node, result)
    }

    /// Fails unless the volume's node has the recorded copy, and none of `others` a newer one.
    pub(crate) async fn verify_copy(
        &self,
        state: &State,
        volume: &Volume,
        others: &[NodeId],
    ) -> Result<(), CopyCheckError> {
        let is_selected = |node: &Node| node.id == volume.node || others.contains(&node.id);
        let reports = self
            .list_volumes(state, is_selected, wire::LookAtVolumes::default(), LIST_TIMEOUT)
            .await;
        if let Some((node, Err(error))) = reports.iter().find(|(_, result)| result.is_err()) {
            return Err(CopyCheckError::Unlisted {
                node: node_name(state, *node),
                error: error.clone(),
            });
        }
        Ok(volume_copy::verify(state, volume, &sightings(&reports))?)
    }

    /// Deletes a volume and its data on one node.
    pub(crate) async fn remove_volume(self: &Arc<Self>, node: NodeId, name: &str) -> Result<(), AgentError> {
        let query = AgentRequest::RemoveVolume(wire::RemoveVolumeOnNode {
            name: name.to_owned(),
        });
        // Dropping a request cancels it on the agent, so it runs in a task that outlives a client's disconnect.
        let dispatcher = self.clone();
        let removal =
            tokio::spawn(async move { dispatcher.request_with_timeout(node, query, REMOVE_TIMEOUT).await });
        removal
            .await
            .map_err(|error| AgentError::Failed(error.to_string()))??;
        Ok(())
    }
}

/// Returns the copies on the nodes that responded.
pub(crate) fn sightings(node_volumes: &NodeVolumes) -> Sightings {
    let copy = |seen: &wire::VolumeSeen| (seen.name.clone(), FoundCopy::from_text(seen.mark.as_deref()));
    node_volumes
        .iter()
        .filter_map(|(node, result)| Some((*node, result.as_ref().ok()?.volumes.iter().map(copy).collect())))
        .collect()
}

/// Returns whether the node has an agent. A manager-only host holds no cluster volumes.
pub(crate) fn has_agent(node: &Node) -> bool {
    node.plan.keys.agent.is_some()
}

/// Returns the first of `nodes` that did not report that its copies keep the files' attributes.
pub(crate) fn losing_attributes(node_volumes: &NodeVolumes, nodes: [NodeId; 2]) -> Option<NodeId> {
    let keeps = |node: &NodeId| matches!(node_volumes.get(node), Some(Ok(report)) if report.keeps_attributes);
    nodes.into_iter().find(|node| !keeps(node))
}

//! The RPC behind `shoal network doctor`: node-to-node connectivity, as collected by the managers.

use shoal_proto::id::NodeId;
use shoal_proto::net::probe::Reachability;
use shoal_proto::wire;

use super::ClusterClient;
use super::types::decode_all;

/// A connectivity report for the whole cluster.
#[derive(Debug, Clone)]
pub struct NetworkDiagnosis {
    /// The status of each node, sorted by name.
    pub nodes: Vec<NodeNetworkStatus>,
    /// Descriptions of the problems found.
    pub findings: Vec<String>,
    /// The published ports that a firewall blocks, or that are open past one.
    pub notes: Vec<String>,
    /// The latest Raft index of the cluster state.
    pub index: u64,
}

/// The network status that one node reported.
#[derive(Debug, Clone)]
pub struct NodeNetworkStatus {
    pub id: NodeId,
    /// The node's hostname.
    pub name: String,
    /// Why the node did not respond. Empty if it did.
    pub unresponsive_reason: String,
    /// The tunnel's MTU in bytes, or 0 if the node has no tunnel.
    pub tunnel_mtu: u32,
    /// The WireGuard implementation in use: `kernel`, `userspace`, or empty for none.
    pub encryption: String,
    /// The Raft index of the latest assignments applied to the node's network.
    pub applied_index: u64,
    /// Whether the node has assignments that it has not applied yet.
    pub is_lagging: bool,
    /// The problems that the node reports.
    pub problems: Vec<String>,
    /// Optional features that the host lacks. Only some networks need them.
    pub missing_features: Vec<String>,
    /// The rules that the agent maintains in third-party firewall chains.
    pub firewall_rules: Vec<String>,
    /// Network objects that other software recently removed and the agent restored.
    pub repairs: Vec<Repair>,
    /// Probe results for each of the other nodes.
    pub peers: Vec<Reachability>,
}

/// A network object that the agent restored.
#[derive(Debug, Clone)]
pub struct Repair {
    /// A description of the object.
    pub object: String,
    /// How many times it was restored.
    pub count: u32,
    /// Milliseconds since the last repair.
    pub ago_ms: u64,
}

impl ClusterClient {
    /// Collects connectivity between all nodes. Waits for the slowest agent, for a few seconds at most.
    ///
    /// Fails if no manager responds.
    pub async fn diagnose_network(&mut self) -> anyhow::Result<NetworkDiagnosis> {
        let request = wire::DiagnoseNetworkRequest {};
        let response = self
            .call(request, async |c, r| c.diagnose_network(r).await)
            .await?;
        let nodes = response.nodes.into_iter().map(node_status);
        Ok(NetworkDiagnosis {
            nodes: nodes.collect::<anyhow::Result<_>>()?,
            findings: response.findings,
            notes: response.notes,
            index: response.index,
        })
    }
}

/// Converts a node's report.
fn node_status(node: wire::NodeNetwork) -> anyhow::Result<NodeNetworkStatus> {
    let report = node.seen.unwrap_or_default();
    Ok(NodeNetworkStatus {
        id: node.node_id.parse()?,
        name: node.hostname,
        unresponsive_reason: node.silent,
        tunnel_mtu: report.tunnel_mtu,
        encryption: report.sealed_by,
        applied_index: report.applied_index,
        is_lagging: node.late,
        problems: report.problems,
        missing_features: report.lacks,
        firewall_rules: report.kept,
        repairs: report.mended.into_iter().map(repair).collect(),
        peers: decode_all(report.reaches)?,
    })
}

fn repair(repair: wire::Mended) -> Repair {
    Repair {
        object: repair.what,
        count: repair.times,
        ago_ms: repair.ago_ms,
    }
}

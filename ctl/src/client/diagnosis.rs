//! The RPC behind `shoal network doctor`: node-to-node connectivity, as collected by the managers.

use shoal_proto::id::NodeId;
use shoal_proto::reach::Reach;
use shoal_proto::wire;

use super::Cluster;
use super::rows::read;

/// A connectivity report for the whole cluster.
#[derive(Debug, Clone)]
pub struct Diagnosis {
    /// The status of each node, sorted by name.
    pub nodes: Vec<NodeSeen>,
    /// Descriptions of the problems found.
    pub findings: Vec<String>,
    /// The latest Raft index of the cluster state.
    pub index: u64,
}

/// The network status that one node reported.
#[derive(Debug, Clone)]
pub struct NodeSeen {
    /// The node's ID.
    pub id: NodeId,
    /// The node's hostname.
    pub name: String,
    /// Why the node did not respond. Empty if it did.
    pub silent: String,
    /// The tunnel's MTU in bytes, or 0 if the node has no tunnel.
    pub tunnel_mtu: u32,
    /// The WireGuard implementation in use: `kernel`, `program` (userspace), or empty for none.
    pub sealed_by: String,
    /// The Raft index of the latest assignments applied to the node's network.
    pub applied_index: u64,
    /// Whether the node has assignments that it has not applied yet.
    pub late: bool,
    /// The problems that the node reports.
    pub problems: Vec<String>,
    /// Optional features that the host lacks. Only some networks need them.
    pub lacks: Vec<String>,
    /// The rules that the agent maintains in third-party firewall chains.
    pub kept: Vec<String>,
    /// Network objects that other software recently removed and the agent restored.
    pub mended: Vec<Mended>,
    /// Probe results for each of the other nodes.
    pub reaches: Vec<Reach>,
}

/// A network object that the agent restored.
#[derive(Debug, Clone)]
pub struct Mended {
    /// A description of the object.
    pub what: String,
    /// How many times it was restored.
    pub times: u32,
    /// Milliseconds since the last repair.
    pub ago_ms: u64,
}

impl Cluster {
    /// Collects connectivity between all nodes. Waits for the slowest agent, for a few seconds at most.
    ///
    /// # Errors
    /// Fails if no manager responds.
    pub async fn diagnose_network(&mut self) -> anyhow::Result<Diagnosis> {
        let request = wire::DiagnoseNetworkRequest {};
        let answer = self
            .call(request, async |c, r| c.diagnose_network(r).await)
            .await?;
        let nodes = answer.nodes.into_iter().map(node_seen);
        Ok(Diagnosis {
            nodes: nodes.collect::<anyhow::Result<_>>()?,
            findings: answer.findings,
            index: answer.index,
        })
    }
}

fn node_seen(node: wire::NodeNetwork) -> anyhow::Result<NodeSeen> {
    let seen = node.seen.unwrap_or_default();
    Ok(NodeSeen {
        id: node.node_id.parse()?,
        name: node.hostname,
        silent: node.silent,
        tunnel_mtu: seen.tunnel_mtu,
        sealed_by: seen.sealed_by,
        applied_index: seen.applied_index,
        late: node.late,
        problems: seen.problems,
        lacks: seen.lacks,
        kept: seen.kept,
        mended: seen.mended.into_iter().map(mended).collect(),
        reaches: seen
            .reaches
            .into_iter()
            .map(read)
            .collect::<anyhow::Result<_>>()?,
    })
}

fn mended(mended: wire::Mended) -> Mended {
    Mended {
        what: mended.what,
        times: mended.times,
        ago_ms: mended.ago_ms,
    }
}

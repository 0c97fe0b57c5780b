//! The RPC behind `shoal why`: the managers' explanation of an object's state.

use shoal_proto::time::Timestamp;
use shoal_proto::wire;

use super::ClusterClient;

/// An explanation of the state of a task, service or node.
#[derive(Debug, Clone, Default)]
pub struct Explanation {
    /// `task`, `service` or `node`.
    pub kind: String,
    /// The object's ID.
    pub id: String,
    /// The object's name: `web.2`, `web`, or a hostname.
    pub name: String,
    /// A one-line summary.
    pub summary: String,
    /// Other relevant facts, one line each.
    pub facts: Vec<String>,
    /// For a pending task, the scheduler's result for each node, closest to fitting first.
    pub filter_results: Vec<NodeFilterResult>,
    /// The number of nodes omitted from that list.
    pub omitted_nodes: u64,
    /// Suggested fixes, closest first. Any one of them makes the task schedulable.
    pub fixes: Vec<Fix>,
    /// Deviations from the desired state.
    pub issues: Vec<Issue>,
    /// The events that led to this state, oldest first.
    pub causes: Vec<CausalLink>,
    /// The Raft index of the response.
    pub index: u64,
}

/// Whether one node can run a pending task, and why not.
#[derive(Debug, Clone, Default)]
pub struct NodeFilterResult {
    /// The node ID.
    pub node: String,
    /// The node's hostname.
    pub name: String,
    /// Every reason why the node is unsuitable. Empty if it could run the task.
    pub obstacles: Vec<String>,
    /// The resources of which the node has too little.
    pub shortfalls: Vec<Shortfall>,
}

/// A resource of which a node has too little for a task.
#[derive(Debug, Clone, Default)]
pub struct Shortfall {
    /// `cpus` (in billionths of a core), `memory` (in bytes) or `pids`.
    pub resource: String,
    /// The amount that the task requires.
    pub required: u64,
    /// The amount available on the node.
    pub free: u64,
    /// The node's total capacity.
    pub capacity: u64,
    /// The amount by which the node falls short.
    pub missing: u64,
}

/// A suggested fix.
#[derive(Debug, Clone, Default)]
pub struct Fix {
    pub description: String,
    /// The commands that apply it.
    pub commands: Vec<String>,
}

/// One deviation from the desired state.
#[derive(Debug, Clone, Default)]
pub struct Issue {
    /// The affected slot (one replica of a service), such as `web.2`.
    pub name: String,
    /// The task ID, or empty if there is no task.
    pub task: String,
    /// The node's name, or empty if there is no node.
    pub node: String,
    /// A one-word status.
    pub status: String,
    /// The reason for that status.
    pub reason: String,
}

/// One event in the chain that led to the current state.
#[derive(Debug, Clone)]
pub struct CausalLink {
    /// When the event occurred.
    pub at: Timestamp,
    /// A description of the event.
    pub description: String,
}

impl ClusterClient {
    /// Explains the state of a task, service or node. An empty `kind` matches any of the three.
    ///
    /// Fails if `name_or_id` matches no object or is ambiguous.
    pub async fn why(&mut self, name_or_id: &str, kind: &str) -> anyhow::Result<Explanation> {
        let request = wire::GetExplanationRequest {
            r#ref: name_or_id.to_owned(),
            stale: self.freshness.is_stale(),
            kind: kind.to_owned(),
        };
        let response = self
            .call(request, async |c, r| c.get_explanation(r).await)
            .await?;
        Ok(Explanation {
            kind: response.kind,
            id: response.id,
            name: response.name,
            summary: response.summary,
            facts: response.facts,
            filter_results: response.verdicts.into_iter().map(filter_result).collect(),
            omitted_nodes: response.verdicts_left_out,
            fixes: response.fixes.into_iter().map(fix).collect(),
            issues: response.matters.into_iter().map(issue).collect(),
            causes: response.causes.into_iter().map(cause).collect(),
            index: response.index,
        })
    }
}

fn filter_result(message: wire::NodeVerdict) -> NodeFilterResult {
    let shortfall = |shortfall: wire::Shortfall| Shortfall {
        resource: shortfall.what,
        required: shortfall.needs,
        free: shortfall.free,
        capacity: shortfall.has,
        missing: shortfall.missing,
    };
    NodeFilterResult {
        node: message.node_id,
        name: message.hostname,
        obstacles: message.words,
        shortfalls: message.shortfalls.into_iter().map(shortfall).collect(),
    }
}

fn fix(fix: wire::Fix) -> Fix {
    Fix {
        description: fix.words,
        commands: fix.commands,
    }
}

fn issue(issue: wire::Matter) -> Issue {
    Issue {
        name: issue.name,
        task: issue.task_id,
        node: issue.node_name,
        status: issue.stands,
        reason: issue.reason,
    }
}

fn cause(link: wire::CausalLink) -> CausalLink {
    CausalLink {
        at: Timestamp::from_ms(link.at_ms),
        description: link.what,
    }
}

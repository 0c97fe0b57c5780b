//! The RPC behind `shoal why`: the managers' explanation of an object's state.

use shoal_proto::time::Timestamp;
use shoal_proto::wire;

use super::Cluster;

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
    pub verdicts: Vec<Verdict>,
    /// The number of nodes omitted from that list.
    pub verdicts_left_out: u64,
    /// Suggested fixes, closest first. Any one of them makes the task schedulable.
    pub fixes: Vec<Fix>,
    /// Deviations from the desired state.
    pub matters: Vec<Matter>,
    /// The events that led to this state, oldest first.
    pub causes: Vec<Cause>,
    /// The Raft index of the response.
    pub index: u64,
}

/// Whether one node can run a pending task, and why not.
#[derive(Debug, Clone, Default)]
pub struct Verdict {
    /// The node ID.
    pub node: String,
    /// The node's hostname.
    pub name: String,
    /// Every reason why the node is unsuitable. Empty if it could run the task.
    pub words: Vec<String>,
    /// The resources of which the node has too little.
    pub shortfalls: Vec<Shortfall>,
}

/// A resource of which a node has too little for a task.
#[derive(Debug, Clone, Default)]
pub struct Shortfall {
    /// `cpus` (in billionths of a core), `memory` (in bytes) or `pids`.
    pub what: String,
    /// The amount that the task requires.
    pub needs: u64,
    /// The amount available on the node.
    pub free: u64,
    /// The node's total capacity.
    pub has: u64,
    /// The amount by which the node falls short.
    pub missing: u64,
}

/// A suggested fix.
#[derive(Debug, Clone, Default)]
pub struct Fix {
    /// A description of the fix.
    pub words: String,
    /// The commands that apply it.
    pub commands: Vec<String>,
}

/// One deviation from the desired state.
#[derive(Debug, Clone, Default)]
pub struct Matter {
    /// The affected slot, such as `web.2`.
    pub name: String,
    /// The task ID, or empty if there is no task.
    pub task: String,
    /// The node's name, or empty if there is no node.
    pub node: String,
    /// A one-word status.
    pub stands: String,
    /// The reason for that status.
    pub reason: String,
}

/// One event in the chain that led to the current state.
#[derive(Debug, Clone)]
pub struct Cause {
    /// When the event occurred.
    pub at: Timestamp,
    /// A description of the event.
    pub what: String,
}

impl Cluster {
    /// Explains the state of a task, service or node. An empty `kind` matches any of the three.
    ///
    /// # Errors
    /// Fails if `wanted` matches no object or is ambiguous.
    pub async fn why(&mut self, wanted: &str, kind: &str) -> anyhow::Result<Explanation> {
        let request = wire::GetExplanationRequest {
            r#ref: wanted.to_owned(),
            stale: self.freshness.is_stale(),
            kind: kind.to_owned(),
        };
        let said = self
            .call(request, async |c, r| c.get_explanation(r).await)
            .await?;
        Ok(Explanation {
            kind: said.kind,
            id: said.id,
            name: said.name,
            summary: said.summary,
            facts: said.facts,
            verdicts: said.verdicts.into_iter().map(verdict).collect(),
            verdicts_left_out: said.verdicts_left_out,
            fixes: said.fixes.into_iter().map(fix).collect(),
            matters: said.matters.into_iter().map(matter).collect(),
            causes: said.causes.into_iter().map(cause).collect(),
            index: said.index,
        })
    }
}

fn verdict(said: wire::NodeVerdict) -> Verdict {
    let short = |short: wire::Shortfall| Shortfall {
        what: short.what,
        needs: short.needs,
        free: short.free,
        has: short.has,
        missing: short.missing,
    };
    Verdict {
        node: said.node_id,
        name: said.hostname,
        words: said.words,
        shortfalls: said.shortfalls.into_iter().map(short).collect(),
    }
}

fn fix(fix: wire::Fix) -> Fix {
    Fix {
        words: fix.words,
        commands: fix.commands,
    }
}

fn matter(matter: wire::Matter) -> Matter {
    Matter {
        name: matter.name,
        task: matter.task_id,
        node: matter.node_name,
        stands: matter.stands,
        reason: matter.reason,
    }
}

fn cause(link: wire::CausalLink) -> Cause {
    Cause {
        at: Timestamp::from_ms(link.at_ms),
        what: link.what,
    }
}

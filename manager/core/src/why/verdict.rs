//! Per-node filter results for a pending task: every obstacle on each node, with the amounts involved. The
//! obstacles come from the scheduler's own filters; this module only formats and sorts them.

use std::sync::Arc;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::node::Node;
use shoal_proto::reason::Obstacle;
use shoal_proto::service::{Revision, SlotKey, TaskTemplate};
use shoal_proto::task::Task;

use super::amount::{AMOUNTS, Amount, Shortfall};
use super::{Look, things, words};
use crate::ids::IdSource;
use crate::orchestrator::draft::Draft;
use crate::scheduler::filter::{Binding, Request};
use crate::scheduler::heir::Heir;
use crate::scheduler::node_view::NodeView;
use crate::scheduler::succession::{self, Succession};
use crate::scheduler::{self, volumes};

/// Maximum number of node results in an explanation.
pub const VERDICTS_MAX: usize = 200;

/// The result of running the scheduler's filters for one task on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The node's id.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// All obstacles. Empty if the node can accept the task.
    pub obstacles: Vec<Obstacle>,
    /// The resources of which the node has too little.
    pub shortfalls: Vec<Shortfall>,
    /// One message per obstacle, including the amounts for a shortfall.
    pub words: Vec<String>,
}

/// A pending task and the inputs that determine its placement.
#[derive(Debug)]
pub(super) struct Asked<'a> {
    pub(super) task: &'a Task,
    pub(super) revision: &'a Arc<Revision>,
    pub(super) binding: Binding,
    /// The predecessor with a reservation that this task may reuse.
    pub(super) old: Option<TaskId>,
    succession: Succession,
    /// The node of the running predecessor, where the slot counts for spreading until this task is placed.
    left: Option<NodeId>,
}

impl<'a> Asked<'a> {
    /// Returns `None` if the task's revision no longer exists.
    pub(super) fn of(look: &Look<'a>, task: &'a Task) -> Option<Self> {
        let revision = look.state.revision(task.plan.revision)?;
        let mut ids = IdSource::from_seed(0);
        let draft = Draft::new(look.state, &mut ids, look.now);
        Some(Self {
            task,
            revision,
            binding: volumes::binding(&draft, &revision.template, task),
            old: Heir::of(&draft, &revision.template, task).old(),
            succession: Succession::of(&draft, task.plan.service, &[]),
            left: succession::left_by(&draft, task),
        })
    }

    /// Counts the service's tasks that have no node, including this one. A fix must place all of them.
    pub(super) fn pending(&self, look: &Look<'_>) -> u64 {
        let tasks = look.state.tasks_of_service(self.task.plan.service);
        let is_numbered = |task: &Task| matches!(task.plan.slot, SlotKey::Number(_));
        (tasks
            .filter(|task| is_numbered(task) && scheduler::needs_node(task))
            .count() as u64)
            .max(1)
    }

    pub(super) fn request(&self, look: &Look<'_>) -> Request<'a> {
        self.request_for(look, &self.revision.template, None)
    }

    /// Builds the filter request for a modified template. `changed` overrides the view of one node.
    pub(super) fn request_for<'t>(
        &self,
        look: &Look<'_>,
        template: &'t TaskTemplate,
        changed: Option<&NodeView>,
    ) -> Request<'t> {
        let request = Request::of(self.task.plan.service, self.revision.digest, template);
        let views = look.nodes.iter().map(|view| newer(view, changed));
        let mut request = request.among(views, &self.succession);
        if let Some(left) = self.left.and_then(|node| look.nodes.get(node)) {
            request.leave(&newer(left, changed).node);
        }
        request
    }

    /// Returns the candidate nodes: all nodes, or only the slot's own node for a global service.
    pub(super) fn views<'l>(&self, look: &'l Look<'_>) -> impl Iterator<Item = &'l NodeView> + use<'l> {
        let only = match self.task.plan.slot {
            SlotKey::Node(node) => Some(node),
            SlotKey::Number(_) => None,
        };
        look.nodes
            .iter()
            .filter(move |view| only.is_none_or(|only| view.id() == only))
    }

    /// Returns the results of all candidate nodes, fewest obstacles first.
    pub(super) fn verdicts(&self, look: &Look<'_>) -> Vec<Verdict> {
        let request = self.request(look);
        let mut all: Vec<Verdict> = self
            .views(look)
            .map(|view| Verdict::of(look, &request, self, view))
            .collect();
        all.sort_by(|a, b| (a.obstacles.len(), &a.name, a.node).cmp(&(b.obstacles.len(), &b.name, b.node)));
        all
    }

    /// Returns the result of one node, or `None` if it is not a candidate.
    pub(super) fn verdict(&self, look: &Look<'_>, node: NodeId) -> Option<Verdict> {
        let view = self.views(look).find(|view| view.id() == node)?;
        Some(Verdict::of(look, &self.request(look), self, view))
    }

    /// Runs the scheduler on a scratch copy. Returns the task with its assigned node, or with the reason why
    /// it has none.
    pub(super) fn placed(&self, look: &Look<'_>) -> Option<Task> {
        let mut ids = IdSource::from_seed(0);
        let mut draft = Draft::new(look.state, &mut ids, look.now);
        let mut nodes = look.nodes.clone();
        scheduler::place(&mut draft, &mut nodes, &[self.task.id]);
        draft.task(self.task.id).cloned()
    }
}

/// Returns `changed` if it is the same node as `view`, and `view` otherwise.
fn newer<'v>(view: &'v NodeView, changed: Option<&'v NodeView>) -> &'v NodeView {
    changed
        .filter(|changed| changed.id() == view.id())
        .unwrap_or(view)
}

impl Verdict {
    fn of(look: &Look<'_>, request: &Request<'_>, asked: &Asked<'_>, view: &NodeView) -> Self {
        let obstacles = request.obstacles(view, &asked.binding, asked.old);
        let shortfalls = shortfalls(request, view, asked.old);
        let words = obstacles
            .iter()
            .map(|one| {
                things::say(look, asked, view, one).unwrap_or_else(|| say(look, &view.node, one, &shortfalls))
            })
            .collect();
        Self {
            node: view.id(),
            name: view.node.name().into_owned(),
            obstacles,
            shortfalls,
            words,
        }
    }
}

/// Returns the resources of which a node has too little for the request.
pub(super) fn shortfalls(request: &Request<'_>, view: &NodeView, old: Option<TaskId>) -> Vec<Shortfall> {
    if view.node.status.description.is_none() {
        return Vec::new();
    }
    let (missing, held) = (view.shortfall(&request.demand, old), view.held(old));
    let (free, has) = (view.free(old), view.has());
    let short = |what: &Amount| what.of(&missing) > 0;
    let of = |what: Amount| Shortfall {
        what,
        // A reused reservation may be larger than the request.
        needs: what.of(&request.demand.resources).max(what.of(&held)),
        free: what.of(&free),
        has: what.of(&has),
        missing: what.of(&missing),
    };
    AMOUNTS.into_iter().filter(short).map(of).collect()
}

fn say(look: &Look<'_>, node: &Node, obstacle: &Obstacle, shortfalls: &[Shortfall]) -> String {
    let short = |what: Amount| shortfalls.iter().find(|short| short.what == what);
    let numbers = match obstacle {
        Obstacle::Cpu { .. } => short(Amount::Cpus),
        Obstacle::Memory { .. } => short(Amount::Memory),
        Obstacle::Pids { .. } => short(Amount::Pids),
        _ => None,
    };
    match (obstacle, numbers) {
        (_, Some(numbers)) => numbers.to_string(),
        (Obstacle::HostPort { port, holder }, _) => match holder.and_then(|id| look.task(id)) {
            Some(task) => format!("host port {port} is taken by {}", look.task_name(task)),
            None => obstacle.to_string(),
        },
        (Obstacle::VolumeElsewhere { volume, node }, _) => {
            format!("volume {volume} is on node {}", look.node_name(*node))
        }
        (Obstacle::Drained, _) if node.plan.removing_since.is_some() => "is being removed".to_owned(),
        (Obstacle::NotReady, _) if node.full_disk().is_some() => "not ready: its disk is full".to_owned(),
        (Obstacle::Constraint(text), _) => match actual_label(node, text) {
            Some((name, value)) => format!("{obstacle} (the label {name} is {value:?})"),
            None => obstacle.to_string(),
        },
        (Obstacle::NotReady, _) => {
            let (state, since) = (node.status.state, words::since(look.now, node.status.since));
            format!("not ready: {state} for {since}")
        }
        (Obstacle::NoAgent, _) => "no agent: it takes no tasks".to_owned(),
        (Obstacle::AgentTooOld { level }, _) => {
            let version = node
                .status
                .description
                .as_ref()
                .map_or("", |known| &known.agent_version);
            format!(
                "the service needs level {level}, which agent {version} does not support: upgrade Shoal on this node"
            )
        }
        (Obstacle::MaxReplicas { limit }, _) => {
            format!("max_replicas_per_node: it holds {limit} of {limit} already")
        }
        (other, None) => other.to_string(),
    }
}

/// Returns the node label that a constraint tests, and its value on this node.
fn actual_label<'n>(node: &'n Node, constraint: &str) -> Option<(&'n String, &'n String)> {
    let parsed = shoal_proto::constraint::parse(constraint).ok()?;
    let (name, ..) = parsed.node_label()?;
    node.plan
        .labels
        .iter()
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
}

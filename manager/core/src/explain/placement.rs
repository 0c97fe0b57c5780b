//! Per-node filter results for a pending task: every obstacle on each node, with the amounts involved. The
//! obstacles come from the scheduler's own filters; this module only formats and sorts them.

use std::sync::Arc;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Obstacle;
use shoal_proto::object::service::{Revision, SlotKey, TaskTemplate};
use shoal_proto::object::task::Task;

use super::resource::{RESOURCE_KINDS, ResourceKind, Shortfall};
use super::{ExplainContext, generic};
use crate::draft::Draft;
use crate::ids::IdSource;
use crate::scheduler::filter::{PlacementRequest, VolumeBinding};
use crate::scheduler::node_view::NodeView;
use crate::scheduler::replacements::{self, PendingReplacements};
use crate::scheduler::reservation_reuse::ReservationReuse;
use crate::scheduler::{self, volumes};
use crate::text;

/// Maximum number of node results in an explanation.
pub const NODE_RESULTS_MAX: usize = 200;

/// The result of running the scheduler's filters for one task on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFilterResult {
    /// The node's id.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// All obstacles. Empty if the node can accept the task.
    pub obstacles: Vec<Obstacle>,
    /// The resources of which the node has too little.
    pub shortfalls: Vec<Shortfall>,
    /// One message per obstacle, including the amounts for a shortfall.
    pub messages: Vec<String>,
}

/// A pending task and the inputs that determine its placement.
#[derive(Debug)]
pub(super) struct PlacementQuery<'a> {
    pub(super) task: &'a Task,
    pub(super) revision: &'a Arc<Revision>,
    pub(super) binding: VolumeBinding,
    /// The predecessor with a reservation that this task may reuse.
    pub(super) predecessor: Option<TaskId>,
    replacements: PendingReplacements,
    /// The node of the running predecessor, where the slot counts for spreading until this task is placed.
    previous_node: Option<NodeId>,
}

impl<'a> PlacementQuery<'a> {
    /// Returns `None` if the task's revision no longer exists.
    pub(super) fn of(ctx: &ExplainContext<'a>, task: &'a Task) -> Option<Self> {
        let revision = ctx.state.revision(task.plan.revision)?;
        let mut ids = IdSource::from_seed(0);
        let draft = Draft::new(ctx.state, &mut ids, ctx.now);
        Some(Self {
            task,
            revision,
            binding: volumes::binding(&draft, &revision.template, task),
            predecessor: ReservationReuse::for_task(&draft, &revision.template, task).old(),
            replacements: PendingReplacements::for_service(&draft, task.plan.service, &[]),
            previous_node: replacements::vacated_node(&draft, task),
        })
    }

    /// Counts the service's tasks that have no node, including this one. A fix must place all of them.
    pub(super) fn pending_count(&self, ctx: &ExplainContext<'_>) -> u64 {
        let tasks = ctx.state.tasks_of_service(self.task.plan.service);
        let is_numbered = |task: &Task| matches!(task.plan.slot, SlotKey::Number(_));
        (tasks
            .filter(|task| is_numbered(task) && scheduler::needs_node(task))
            .count() as u64)
            .max(1)
    }

    pub(super) fn request(&self, ctx: &ExplainContext<'_>) -> PlacementRequest<'a> {
        self.request_for(ctx, &self.revision.template, None)
    }

    /// Builds the filter request for a modified template. `changed` overrides the view of one node.
    pub(super) fn request_for<'t>(
        &self,
        ctx: &ExplainContext<'_>,
        template: &'t TaskTemplate,
        changed: Option<&NodeView>,
    ) -> PlacementRequest<'t> {
        let request = PlacementRequest::new(self.task.plan.service, self.revision.digest, template);
        let node_views = ctx.nodes.iter().map(|view| overridden(view, changed));
        let mut request = request.with_skew(node_views, &self.replacements);
        if let Some(previous_node) = self.previous_node.and_then(|node| ctx.nodes.get(node)) {
            request.remove_replica(&overridden(previous_node, changed).node);
        }
        request
    }

    /// Returns the candidate nodes: all nodes, or only the slot's own node for a global service.
    pub(super) fn candidate_nodes<'l>(
        &self,
        ctx: &'l ExplainContext<'_>,
    ) -> impl Iterator<Item = &'l NodeView> + use<'l> {
        let only = match self.task.plan.slot {
            SlotKey::Node(node) => Some(node),
            SlotKey::Number(_) => None,
        };
        ctx.nodes
            .iter()
            .filter(move |view| only.is_none_or(|only| view.id() == only))
    }

    /// Returns the results of all candidate nodes, fewest obstacles first.
    pub(super) fn node_results(&self, ctx: &ExplainContext<'_>) -> Vec<NodeFilterResult> {
        let request = self.request(ctx);
        let mut all: Vec<NodeFilterResult> = self
            .candidate_nodes(ctx)
            .map(|view| NodeFilterResult::of(ctx, &request, self, view))
            .collect();
        all.sort_by(|a, b| (a.obstacles.len(), &a.name, a.node).cmp(&(b.obstacles.len(), &b.name, b.node)));
        all
    }

    /// Returns the result of one node, or `None` if it is not a candidate.
    pub(super) fn node_result(&self, ctx: &ExplainContext<'_>, node: NodeId) -> Option<NodeFilterResult> {
        let view = self.candidate_nodes(ctx).find(|view| view.id() == node)?;
        Some(NodeFilterResult::of(ctx, &self.request(ctx), self, view))
    }

    /// Runs the scheduler on a scratch copy. Returns the task with its assigned node, or with the reason why
    /// it has none.
    pub(super) fn dry_run(&self, ctx: &ExplainContext<'_>) -> Option<Task> {
        let mut ids = IdSource::from_seed(0);
        let mut draft = Draft::new(ctx.state, &mut ids, ctx.now);
        let mut nodes = ctx.nodes.clone();
        scheduler::place(&mut draft, &mut nodes, &[self.task.id]);
        draft.task(self.task.id).cloned()
    }
}

/// Returns `changed` if it is the same node as `view`, and `view` otherwise.
fn overridden<'v>(view: &'v NodeView, changed: Option<&'v NodeView>) -> &'v NodeView {
    changed
        .filter(|changed| changed.id() == view.id())
        .unwrap_or(view)
}

impl NodeFilterResult {
    fn of(
        ctx: &ExplainContext<'_>,
        request: &PlacementRequest<'_>,
        query: &PlacementQuery<'_>,
        view: &NodeView,
    ) -> Self {
        let obstacles = request.obstacles(view, &query.binding, query.predecessor);
        let shortfalls = shortfalls(request, view, query.predecessor);
        let messages = obstacles
            .iter()
            .map(|obstacle| {
                generic::describe_obstacle(ctx, query, view, obstacle)
                    .unwrap_or_else(|| describe_obstacle(ctx, &view.node, obstacle, &shortfalls))
            })
            .collect();
        Self {
            node: view.id(),
            name: view.node.name().into_owned(),
            obstacles,
            shortfalls,
            messages,
        }
    }
}

/// Returns the resources of which a node has too little for the request.
pub(super) fn shortfalls(
    request: &PlacementRequest<'_>,
    view: &NodeView,
    predecessor: Option<TaskId>,
) -> Vec<Shortfall> {
    if view.node.status.description.is_none() {
        return Vec::new();
    }
    let (missing, held) = (
        view.shortfall(&request.demand, predecessor),
        view.reserved_by(predecessor),
    );
    let (free, capacity) = (view.free(predecessor), view.capacity());
    let short = |kind: &ResourceKind| kind.get(&missing) > 0;
    let of = |kind: ResourceKind| Shortfall {
        kind,
        // A reused reservation may be larger than the request.
        needed: kind.get(&request.demand.resources).max(kind.get(&held)),
        free: kind.get(&free),
        capacity: kind.get(&capacity),
        missing: kind.get(&missing),
    };
    RESOURCE_KINDS.into_iter().filter(short).map(of).collect()
}

fn describe_obstacle(
    ctx: &ExplainContext<'_>,
    node: &Node,
    obstacle: &Obstacle,
    shortfalls: &[Shortfall],
) -> String {
    let short = |kind: ResourceKind| shortfalls.iter().find(|short| short.kind == kind);
    let numbers = match obstacle {
        Obstacle::Cpu { .. } => short(ResourceKind::Cpus),
        Obstacle::Memory { .. } => short(ResourceKind::Memory),
        Obstacle::Pids { .. } => short(ResourceKind::Pids),
        _ => None,
    };
    match (obstacle, numbers) {
        (_, Some(numbers)) => numbers.to_string(),
        (Obstacle::HostPort { port, holder }, _) => match holder.and_then(|id| ctx.task(id)) {
            Some(task) => format!("host port {port} is taken by {}", ctx.task_name(task)),
            None => obstacle.to_string(),
        },
        (Obstacle::VolumeElsewhere { volume, node }, _) => {
            format!("volume {volume} is on node {}", ctx.node_name(*node))
        }
        (Obstacle::Drained, _) if node.plan.removing_since.is_some() => "is being removed".to_owned(),
        (Obstacle::NotReady, _) if node.full_disk().is_some() => "not ready: its disk is full".to_owned(),
        (Obstacle::Constraint(text), _) => match actual_label(node, text) {
            Some((name, value)) => format!("{obstacle} (the label {name} is {value:?})"),
            None => obstacle.to_string(),
        },
        (Obstacle::NotReady, _) => {
            let (state, since) = (node.status.state, text::since(ctx.now, node.status.since));
            format!("not ready: {state} for {since}")
        }
        (Obstacle::NoAgent, _) => "no agent: the node accepts no tasks".to_owned(),
        (Obstacle::AgentTooOld { level }, _) => {
            let version = node
                .status
                .description
                .as_ref()
                .map_or("", |description| &description.agent_version);
            format!(
                "the service requires feature level {level}, which agent {version} does not support: \
                 upgrade Shoal on this node"
            )
        }
        (Obstacle::MaxReplicas { limit }, _) => {
            format!("max_replicas_per_node reached ({limit} of {limit})")
        }
        (other, None) => other.to_string(),
    }
}

/// Returns the node label that a constraint tests, and its value on this node.
fn actual_label<'n>(node: &'n Node, constraint: &str) -> Option<(&'n String, &'n String)> {
    let parsed = shoal_proto::spec::constraint::parse(constraint).ok()?;
    let (name, ..) = parsed.node_label()?;
    node.plan
        .labels
        .iter()
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
}

//! Per-node filter results for a pending task: every obstacle on each node, with the amounts involved. The
//! obstacles come from the scheduler's own filters; this module only formats and sorts them.
//!
//! A `NodeView` is the scheduler's record of a node and its current usage.

use std::borrow::Cow;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::service::{SlotKey, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::describe_data;

use super::resource::{RESOURCE_KINDS, ResourceKind, Shortfall};
use super::{ExplainContext, Explanation, fix, generic};
use crate::draft::Draft;
use crate::ids::IdSource;
use crate::scheduler::claims::{ClaimKind, SlotClaim};
use crate::scheduler::filter::{PlacementRequest, VolumeBinding};
use crate::scheduler::node_view::NodeView;
use crate::scheduler::replacements::{self, PendingReplacements};
use crate::scheduler::reservation_reuse::ReservationReuse;
use crate::scheduler::{self, NodeCache, volumes};
use crate::text;

/// Maximum number of node results in an explanation.
const NODE_RESULTS_MAX: usize = 200;

/// Maximum number of claims that one message describes.
const CLAIMS_MAX: usize = 3;

/// The result of running the scheduler's filters for one task on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFilterResult {
    pub node: NodeId,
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
    pub(super) ctx: &'a ExplainContext<'a>,
    pub(super) task: &'a Task,
    pub(super) template: &'a TaskTemplate,
    pub(super) request: PlacementRequest<'a>,
    /// The restriction that the task's local volumes put on its node.
    pub(super) binding: VolumeBinding,
    /// The predecessor with a reservation that this task may reuse.
    pub(super) predecessor: Option<TaskId>,
    /// The number of the service's tasks that have no node, including this one. A fix must place all of them.
    pub(super) pending_count: u64,
    /// The service's tasks that are being replaced, which affect the replica counts for `max_skew`.
    replacements: PendingReplacements,
    /// The node of the running predecessor, where the slot counts for spreading until this task is placed.
    previous_node: Option<NodeId>,
    /// The nodes without the claims that this task may take.
    nodes: Cow<'a, NodeCache>,
}

impl Explanation {
    /// Runs the scheduler for a pending task on a scratch copy, and adds each node's filter result and the
    /// suggested fixes. Returns the task's status according to that run.
    pub(super) fn add_placement(&mut self, ctx: &ExplainContext<'_>, task: &Task) -> Option<String> {
        let Some(query) = PlacementQuery::new(ctx, task) else {
            return Some("pending: its revision no longer exists".to_owned());
        };
        let mut results: Vec<_> = query
            .candidate_nodes()
            .map(|view| query.node_result(view))
            .collect();
        results.sort_by_cached_key(|result| (result.obstacles.len(), result.name.clone(), result.node));
        self.node_results_omitted = results.len().saturating_sub(NODE_RESULTS_MAX);
        results.truncate(NODE_RESULTS_MAX);
        self.node_results = results;

        // Run the scheduler itself to get the status. The draft is discarded.
        let mut ids = IdSource::from_seed(0);
        let mut draft = Draft::new(ctx.state, &mut ids, ctx.now);
        scheduler::place(&mut draft, &mut ctx.nodes.clone(), &[task.id]);
        let plan = &draft.task(task.id)?.plan;
        if let Some(node) = plan.node {
            return Some(format!("about to be assigned to node {}", ctx.node_name(node)));
        }
        let reason = plan.pending.as_deref()?;
        if let Reason::Displacing { tasks, .. } = reason {
            self.facts.push(format!(
                "{} displaces {}",
                ctx.task_name(task),
                ctx.task_names(tasks)
            ));
        } else if !matches!(reason, Reason::NetworkFull { .. }) {
            self.fixes = fix::fixes(&query);
        }
        Some(format!("pending: {}", ctx.reason(reason)))
    }
}

impl<'a> PlacementQuery<'a> {
    /// Collects the placement inputs of `task`. Returns `None` if its revision no longer exists.
    pub(super) fn new(ctx: &'a ExplainContext<'a>, task: &'a Task) -> Option<Self> {
        let service = task.plan.service;
        let revision = ctx.state.revision(task.plan.revision)?;
        let template = &revision.template;
        let mut ids = IdSource::from_seed(0);
        let draft = Draft::new(ctx.state, &mut ids, ctx.now);
        let is_pending =
            |task: &Task| matches!(task.plan.slot, SlotKey::Number(_)) && scheduler::needs_node(task);
        let pending = ctx
            .state
            .tasks_of_service(service)
            .filter(|task| is_pending(task));
        let mut query = Self {
            ctx,
            task,
            template,
            request: PlacementRequest::new(service, revision.digest, template).with_other_services(&draft),
            binding: volumes::binding(&draft, template, task),
            predecessor: ReservationReuse::for_task(&draft, template, task).old(),
            pending_count: pending.count().max(1) as u64,
            replacements: PendingReplacements::for_set_of(&draft, task, &[]),
            previous_node: replacements::vacated_node(&draft, task),
            nodes: Cow::Borrowed(&ctx.nodes),
        };
        if ctx.nodes.has_claims(service) {
            query.nodes.to_mut().lift_claims(task);
        }
        query
            .request
            .separations
            .select_slot(ctx.state, service, task.plan.slot);
        // Add the replica counts for `max_skew`, which need the other fields.
        query.request = query.request_for(template, None);
        Some(query)
    }

    /// Builds the filter request for a template, with the replica counts for `max_skew`. `changed` overrides the
    /// view of one node.
    pub(super) fn request_for<'t>(
        &self,
        template: &'t TaskTemplate,
        changed: Option<&NodeView>,
    ) -> PlacementRequest<'t> {
        let request = self.request.with_template(template);
        let node_views = self.ctx.nodes.iter().map(|view| overridden(view, changed));
        let mut request = request.with_skew(node_views, &self.replacements);
        if let Some(previous_node) = self.previous_node.and_then(|node| self.ctx.nodes.get(node)) {
            request.remove_replica(&overridden(previous_node, changed).node);
        }
        request
    }

    /// Returns the candidate nodes: all nodes, or only the slot's own node for a global service.
    pub(super) fn candidate_nodes(&self) -> impl Iterator<Item = &NodeView> {
        self.nodes.iter().filter(|view| match self.task.plan.slot {
            SlotKey::Node(node) => view.id() == node,
            SlotKey::Number(_) => true,
        })
    }

    pub(super) fn is_of_other_service(&self, id: TaskId) -> bool {
        let task = self.ctx.state.task(id);
        task.is_some_and(|task| task.plan.service != self.task.plan.service)
    }

    pub(super) fn obstacles(&self, view: &NodeView) -> Vec<Obstacle> {
        self.request.obstacles(view, &self.binding, self.predecessor)
    }

    pub(super) fn node_result(&self, view: &NodeView) -> NodeFilterResult {
        let (obstacles, shortfalls) = (self.obstacles(view), self.shortfalls(view));
        let message = |obstacle: &Obstacle| {
            let text = generic::describe_obstacle(self, view, obstacle)
                .or_else(|| describe_obstacle(self.ctx, &view.node, obstacle, &shortfalls))
                .unwrap_or_else(|| obstacle.to_string());
            let claims = view
                .claims()
                .filter_map(|claim| describe_claim(self.ctx, claim, obstacle));
            claims
                .take(CLAIMS_MAX)
                .fold(text, |text, claim| format!("{text}; {claim}"))
        };
        NodeFilterResult {
            node: view.id(),
            name: view.node.name().into_owned(),
            messages: obstacles.iter().map(message).collect(),
            obstacles,
            shortfalls,
        }
    }

    /// Returns the resources of which a node has too little for the task.
    pub(super) fn shortfalls(&self, view: &NodeView) -> Vec<Shortfall> {
        if view.node.status.description.is_none() {
            return Vec::new();
        }
        let demand = &self.request.demand;
        let missing = view.shortfall(demand, self.predecessor);
        let is_short = |kind: &ResourceKind| kind.get(&missing) > 0;
        let shortfall = |kind: ResourceKind| Shortfall {
            kind,
            // A reused reservation may be larger than the request.
            needed: kind
                .get(&demand.resources)
                .max(kind.get(&view.reserved_by(self.predecessor))),
            free: kind.get(&view.free(self.predecessor)),
            capacity: kind.get(&view.capacity()),
            missing: kind.get(&missing),
        };
        RESOURCE_KINDS
            .into_iter()
            .filter(is_short)
            .map(shortfall)
            .collect()
    }
}

/// Returns `changed` if it is the same node as `view`, and `view` otherwise.
fn overridden<'v>(view: &'v NodeView, changed: Option<&'v NodeView>) -> &'v NodeView {
    changed
        .filter(|changed| changed.id() == view.id())
        .unwrap_or(view)
}

/// Describes the part of a claim that contributes to `obstacle`, and how to release it.
fn describe_claim(ctx: &ExplainContext<'_>, claim: &SlotClaim, obstacle: &Obstacle) -> Option<String> {
    let amount = |kind: ResourceKind| {
        let amount = kind.get(&claim.demand.resources);
        (amount > 0).then(|| format!("{} {kind}", kind.format(amount)))
    };
    let kept = match obstacle {
        Obstacle::Cpu { .. } => amount(ResourceKind::Cpus)?,
        Obstacle::Memory { .. } => amount(ResourceKind::Memory)?,
        Obstacle::Pids { .. } => amount(ResourceKind::Pids)?,
        Obstacle::GenericResources { kind, .. } => generic::format_amount(kind, claim.generic.get(kind)?),
        Obstacle::HostPort { holder, .. } | Obstacle::NamedResource { holder, .. }
            if *holder == Some(claim.anchor.id) =>
        {
            "it".to_owned()
        }
        _ => return None,
    };
    let purpose = match claim.kind {
        ClaimKind::Restart => "until it runs again",
        ClaimKind::Move => "for the move of its volume",
        ClaimKind::Rollback | ClaimKind::Spare | ClaimKind::Stalled => {
            "for a rollback, until its update ends"
        }
    };
    let service = &ctx.state.service(claim.anchor.plan.service)?.name;
    Some(format!(
        "{} keeps {kept} {purpose} (see `shoal why {service}`, or scale down or remove {service} to release it)",
        ctx.task_name(&claim.anchor)
    ))
}

/// Describes an obstacle with details from the state. Returns `None` if the obstacle's own text is complete.
fn describe_obstacle(
    ctx: &ExplainContext<'_>,
    node: &Node,
    obstacle: &Obstacle,
    shortfalls: &[Shortfall],
) -> Option<String> {
    let shortfall = |kind| Some(shortfalls.iter().find(|short| short.kind == kind)?.to_string());
    Some(match obstacle {
        Obstacle::Cpu { .. } => shortfall(ResourceKind::Cpus)?,
        Obstacle::Memory { .. } => shortfall(ResourceKind::Memory)?,
        Obstacle::Pids { .. } => shortfall(ResourceKind::Pids)?,
        Obstacle::HostPort { port, holder } => {
            format!("host port {port} is in use by {}", ctx.task_names(&[(*holder)?]))
        }
        Obstacle::VolumeElsewhere { volume, node } => {
            format!(
                "{} is on {}",
                describe_data(volume),
                text::node_phrase(ctx.state, *node)
            )
        }
        Obstacle::Drained if node.plan.removing_since.is_some() => "the node is being removed".to_owned(),
        // The scheduler also reports a ready node with a full disk as not ready.
        Obstacle::NotReady if node.status.state == NodeState::Ready => "the node's disk is full".to_owned(),
        Obstacle::NotReady => {
            let (state, since) = (node.status.state, text::since(ctx.now, node.status.since));
            format!("the node has been {state} for {since}")
        }
        Obstacle::Constraint(text) => {
            let (name, value) = actual_label(node, text)?;
            format!("{obstacle} (its label {name} is {value:?})")
        }
        Obstacle::AgentTooOld { level } => {
            let version = &node.status.description.as_ref()?.agent_version;
            format!(
                "the service requires feature level {level}, which agent {version} does not support: \
                 upgrade Shoal on this node"
            )
        }
        _ => return None,
    })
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

//! Plans task moves that even out the load, for example after nodes have joined or recovered.
//!
//! The search is greedy and ranks nodes as the scheduler does, so a moved task is not moved back. It first evens
//! out each service over its preferences and nodes, then evens out the total number of tasks per node. An operator's
//! request runs both phases, and [`automatic`] takes single moves from the first.
//!
//! A service's *spread preferences* are node labels, such as zone and then rack, that arrange the nodes in a
//! tree. A node's *path* is its value for each of these labels, and a *branch* is a prefix of a path.

pub mod automatic;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::service::{SchedulingMode, Service, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::object::update::RolloutState;
use shoal_proto::spec::constraint::{self, NodeAttribute};
use shoal_proto::spec::container::PullPolicy;
use shoal_proto::time::Timestamp;

use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::surge::writes_data;
use crate::scheduler::filter::{PlacementRequest, VolumeBinding, availability_obstacle};
use crate::scheduler::node_view::{NodeView, TaskDemand};
use crate::scheduler::replacements::PendingReplacements;
use crate::scheduler::separation::Separations;
use crate::scheduler::spread::label_value;
use crate::scheduler::{NodeCache, generic};
use crate::state::predicates::{handover, rollout_state};
use crate::state::{State, Transaction};

/// Maximum number of moves in one plan. Each move starts one container and stops another.
const PLANNED_MOVES_MAX: usize = 1_000;
/// Maximum number of node pairs compared for one plan, about ten seconds of CPU time.
const COMPARISONS_MAX: usize = 50_000_000;

/// The moves that would even out the load.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RebalancePlan {
    /// The moves, best first.
    pub moves: Vec<TaskMove>,
    /// Whether the search hit a limit. If so, another rebalance may find more moves once these are done.
    pub truncated: bool,
}

/// The move of one task to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskMove {
    pub task: TaskId,
    /// The task's current node.
    pub from: NodeId,
    /// The destination node.
    pub to: NodeId,
}

/// The quantity that a move must even out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BalanceGoal {
    /// The replicas of one service, over its preferences and over the nodes.
    Replicas,
    /// The total number of tasks per node, without making the spread of any service worse.
    NodeLoad,
}

/// Plans moves greedily until no move improves the balance or a limit is reached.
///
/// No task moves twice. Tasks are left in place if they have persistent data, are being updated, are not
/// running, or their service has opted out.
pub fn rebalance(state: &State, now: Timestamp) -> RebalancePlan {
    let mut search = RebalanceSearch::new(state);
    let mut candidates: Vec<MovableTasks<'_>> = state
        .services()
        .filter_map(|service| MovableTasks::for_service(state, service, now))
        .collect();
    // Phase 1: even out the replicas of each service.
    for candidate in &mut candidates {
        while let Some(task_move) = search.best_for_service(candidate) {
            search.add_move(candidate, task_move);
        }
    }
    // Phase 2: even out the total number of tasks per node. `balanced` holds the nodes with no useful move.
    // They are checked again after other moves have changed the load.
    let mut balanced = BTreeSet::new();
    let mut moved = false;
    loop {
        match search.best_from_fullest(&candidates, &mut balanced) {
            Some((index, task_move)) => {
                search.add_move(&mut candidates[index], task_move);
                moved = true;
            }
            None if moved => {
                balanced.clear();
                moved = false;
            }
            None => break,
        }
    }
    search.plan.truncated = search.limit_reached();
    search.plan
}

/// Returns the moves that were requested and have not finished.
pub fn moves_in_progress(state: &State) -> Vec<TaskMove> {
    let active = state.tasks().filter(|task| task.plan.desired.wants_to_run());
    let moves = active.filter_map(|task| {
        Some(TaskMove {
            task: task.id,
            from: task.plan.node?,
            to: *task.plan.moves_to.as_deref()?,
        })
    });
    moves.collect()
}

/// Returns the transaction that requests `moves`. Each task keeps running until its replacement runs on the
/// destination. Tasks that were stopped in the meantime are skipped.
pub fn request_moves(state: &State, moves: &[TaskMove]) -> Transaction {
    let mut transaction = Transaction::new();
    for task_move in moves {
        let task = state.task(task_move.task);
        if let Some(task) = task.filter(|task| task.plan.desired == DesiredState::Running) {
            let mut task = Task::clone(task);
            task.plan.moves_to = Some(task_move.to.into());
            transaction.put(task);
        }
    }
    transaction
}

/// The search state, with the nodes as they would be after the moves planned so far.
struct RebalanceSearch {
    nodes: NodeCache,
    /// Number of node pairs compared so far. Limited by `COMPARISONS_MAX`.
    comparisons: usize,
    plan: RebalancePlan,
}

impl RebalanceSearch {
    fn new(state: &State) -> Self {
        let mut search = Self {
            nodes: NodeCache::new(state),
            comparisons: 0,
            plan: RebalancePlan::default(),
        };
        for task_move in moves_in_progress(state) {
            search.count_move_in_progress(state, task_move);
        }
        search
    }

    fn limit_reached(&self) -> bool {
        self.plan.moves.len() >= PLANNED_MOVES_MAX || self.comparisons >= COMPARISONS_MAX
    }

    /// Counts an unfinished move at its destination, unless its replacement is already counted there.
    fn count_move_in_progress(&mut self, state: &State, task_move: TaskMove) {
        let Some(task) = state.task(task_move.task) else {
            return;
        };
        let mut slot = state.tasks_of_slot(task.plan.service, task.plan.slot);
        let replacement_placed = slot.any(|next| {
            let replaces = next.plan.replaces();
            replaces.is_some_and(|(old, _)| old == task.id) && next.plan.node.is_some()
        });
        match state.template_of(task) {
            Some(template) if !replacement_placed => self.apply_move(task, template, task_move),
            _ => self
                .nodes
                .change(task_move.from, |view| view.mark_stopping(task.id)),
        }
    }

    /// Applies a move to the node views. The source keeps its reservation, because the task runs there until
    /// its replacement does.
    fn apply_move(&mut self, task: &Task, template: &TaskTemplate, task_move: TaskMove) {
        self.nodes
            .change(task_move.from, |view| view.mark_stopping(task.id));
        self.nodes.change(task_move.to, |view| {
            let mut task = Task::clone(task);
            task.plan.node = Some(task_move.to);
            task.plan.generic_resources =
                generic::allocate(view, &template.generic, None).unwrap_or_default();
            view.add(&task, &TaskDemand::from_template(template));
        });
    }

    /// Adds a move to the plan, and removes its task from the service's movable tasks.
    fn add_move(&mut self, candidate: &mut MovableTasks<'_>, task_move: TaskMove) {
        if let Some(task) = candidate.movable.get_mut(&task_move.from).and_then(Vec::pop) {
            self.apply_move(task, candidate.request.template, task_move);
            self.plan.moves.push(task_move);
        }
        candidate.movable.retain(|_, tasks| !tasks.is_empty());
    }

    /// Returns the minimum of a metric over all available nodes.
    fn least(&self, metric: impl Fn(&NodeView) -> u32) -> u32 {
        let available = self
            .nodes
            .iter()
            .filter(|view| availability_obstacle(&view.node).is_none());
        available.map(metric).min().unwrap_or_default()
    }

    /// Returns the move that most improves the spread of one service.
    fn best_for_service(&mut self, candidate: &MovableTasks<'_>) -> Option<TaskMove> {
        let replicas = |view: &NodeView| view.replicas(candidate.service.id);
        let least = self.least(replicas);
        // With preferences, a move can help even if the nodes have equal replica counts.
        let is_source = |view: &&NodeView| {
            !candidate.preferences.is_empty()
                || replicas(view) > least + 1
                || candidate.is_beside_partner(view)
        };
        let branches = candidate.branches(&self.nodes);
        let views = candidate.movable.keys().filter_map(|id| self.nodes.get(*id));
        let mut sources: Vec<&NodeView> = views.filter(is_source).collect();
        sources.sort_by_cached_key(|view| (Reverse(candidate.load(&branches, view)), view.id()));
        // Nodes with the same label values and replica count are equivalent, so check only one of each.
        let mut seen = BTreeSet::new();
        sources.retain(|view| {
            seen.insert((
                candidate.path(view),
                replicas(view),
                candidate.is_beside_partner(view),
            ))
        });
        let sources: Vec<NodeId> = sources.into_iter().map(NodeView::id).collect();
        sources
            .into_iter()
            .find_map(|from| self.best_from(candidate, from, BalanceGoal::Replicas))
    }

    /// Returns the best move from the most loaded node that has one, with the index of its service in
    /// `candidates`.
    fn best_from_fullest(
        &mut self,
        candidates: &[MovableTasks<'_>],
        balanced: &mut BTreeSet<NodeId>,
    ) -> Option<(usize, TaskMove)> {
        let least = self.least(NodeView::total_replicas);
        let is_source =
            |view: &&NodeView| view.total_replicas() > least + 1 && !balanced.contains(&view.id());
        let mut fullest: Vec<&NodeView> = self.nodes.iter().filter(is_source).collect();
        fullest.sort_by_key(|view| (Reverse(view.total_replicas()), view.id()));
        let fullest: Vec<NodeId> = fullest.into_iter().map(NodeView::id).collect();
        for from in fullest {
            for (index, candidate) in candidates.iter().enumerate() {
                if let Some(task_move) = self.best_from(candidate, from, BalanceGoal::NodeLoad) {
                    return Some((index, task_move));
                }
            }
            balanced.insert(from);
        }
        None
    }

    /// Returns the best move for one of the service's tasks on the node `from`.
    fn best_from(
        &mut self,
        candidate: &MovableTasks<'_>,
        from: NodeId,
        goal: BalanceGoal,
    ) -> Option<TaskMove> {
        let task = candidate.movable.get(&from)?.last()?;
        if self.limit_reached() {
            return None;
        }
        let nodes = &self.nodes;
        let source = nodes.get(from)?;
        // Unfinished moves already count at their destinations. Remove this task from its source too.
        let mut request = candidate
            .request
            .clone()
            .with_skew(nodes.iter(), &PendingReplacements::default());
        request.remove_replica(&source.node);
        let branches = candidate.branches(nodes);
        // Gains are compared lexicographically. Their last element is the total node load.
        let mut best: Option<(Vec<i64>, NodeId)> = None;
        let is_beside_partner = candidate.is_beside_partner(source);
        for to in nodes
            .iter()
            .filter(|to| to.id() != from && !candidate.excluded.contains(&to.id()))
        {
            self.comparisons += 1;
            let gain = candidate.gain(&branches, source, to);
            // When spreading a service, total node load only breaks ties between destinations. It does not
            // justify a move.
            let deciding_len = match goal {
                BalanceGoal::Replicas => gain.len() - 1,
                BalanceGoal::NodeLoad => gain.len(),
            };
            // The most significant criterion that changes decides whether the move helps. If none changes, leaving a
            // partner does.
            let first_change = gain[..deciding_len].iter().find(|part| **part != 0);
            let helps = first_change.map_or(is_beside_partner, |part| *part > 0);
            let better = best.as_ref().is_none_or(|(best_gain, _)| gain > *best_gain);
            if helps && better && request.obstacle(to, &VolumeBinding::Free, None).is_none() {
                best = Some((gain, to.id()));
            }
        }
        best.map(|(_, to)| TaskMove {
            task: task.id,
            from,
            to,
        })
    }
}

/// The movable tasks of one service.
struct MovableTasks<'a> {
    state: &'a State,
    service: &'a Arc<Service>,
    /// The requirements, with the `apart_from` preferences as rules.
    request: PlacementRequest<'a>,
    /// The nodes to which no task may move.
    excluded: BTreeSet<NodeId>,
    /// The digest of the service's desired template.
    digest: Digest,
    /// The node labels of the service's spread preferences, most significant first.
    preferences: Vec<NodeAttribute>,
    /// Tasks by node. The last task of each list is moved first.
    movable: BTreeMap<NodeId, Vec<&'a Arc<Task>>>,
    now: Timestamp,
}

impl<'a> MovableTasks<'a> {
    /// Returns `None` if the service has no movable task.
    fn for_service(state: &'a State, service: &'a Arc<Service>, now: Timestamp) -> Option<Self> {
        let is_settled = rollout_state(service) == RolloutState::Completed && service.release.is_none();
        let replicated = matches!(service.settings.mode, SchedulingMode::Replicated { .. });
        let is_live = service.removed_at.is_none() && service.waits_for.is_empty();
        let service_ctx =
            ServiceContext::new(state, service).filter(|_| is_settled && replicated && is_live)?;
        if service.settings.stays_in_place || is_immovable(&service_ctx.desired.template) {
            return None;
        }
        let mut request = Arc::unwrap_or_clone(service_ctx.request(service_ctx.desired.id)?);
        request.separations = Separations::new(state, service.id);
        request.separations.is_strict = true;
        let mut movable = BTreeMap::<NodeId, Vec<&Arc<Task>>>::new();
        // Tasks arrive in slot order, so high slots move first. The primary of a stateful service tends to
        // have a low slot number.
        for task in state.tasks_of_service(service.id) {
            if let Some(node) = task.plan.node.filter(|_| may_move(&service_ctx, task)) {
                movable.entry(node).or_default().push(task);
            }
        }
        let preferences = service_ctx.desired.template.placement.spread.iter();
        (!movable.is_empty()).then(|| Self {
            state,
            service,
            request,
            excluded: BTreeSet::new(),
            digest: service_ctx.desired.digest,
            preferences: preferences
                .filter_map(|text| constraint::parse_spread(text).ok())
                .collect(),
            movable,
            now,
        })
    }

    /// Returns whether the service's tasks on a node break an `apart_from` preference, and should yield.
    fn is_beside_partner(&self, view: &NodeView) -> bool {
        self.request.separations.violation(&view.node).is_some()
    }

    /// Returns the service's replica count for each prefix of preference label values.
    fn branches<'n>(&self, nodes: &'n NodeCache) -> BTreeMap<Vec<&'n str>, u32> {
        let mut branches = BTreeMap::new();
        for view in nodes.iter().filter(|_| !self.preferences.is_empty()) {
            let replicas = view.replicas(self.service.id);
            let path = self.path(view);
            for depth in 1..=path.len() {
                *branches.entry(path[..depth].to_vec()).or_default() += replicas;
            }
        }
        branches
    }

    /// Returns the node's value for each spread preference, such as its zone and then its rack.
    fn path<'n>(&self, view: &'n NodeView) -> Vec<&'n str> {
        self.preferences
            .iter()
            .map(|preference| label_value(preference, &view.node))
            .collect()
    }

    /// Returns the counts that placement minimises for a node, most significant first.
    fn load<'n>(&self, branches: &BTreeMap<Vec<&'n str>, u32>, view: &'n NodeView) -> Vec<u32> {
        let path = self.path(view);
        let branch_counts =
            (1..=path.len()).map(|depth| branches.get(&path[..depth]).copied().unwrap_or_default());
        let node_counts = [view.replicas(self.service.id), view.total_replicas()];
        branch_counts.chain(node_counts).collect()
    }

    /// Returns how much a move improves each placement criterion, most significant first. Positive values are
    /// improvements.
    fn gain<'n>(
        &self,
        branches: &BTreeMap<Vec<&'n str>, u32>,
        from: &'n NodeView,
        to: &'n NodeView,
    ) -> Vec<i64> {
        let (from_path, to_path) = (self.path(from), self.path(to));
        // Subtract the moved task, so that a move helps only if the counts differ by two or more.
        let improvement =
            |at_source: u32, at_destination: u32| i64::from(at_source) - 1 - i64::from(at_destination);
        let mut gain = Vec::with_capacity(from_path.len() + 3);
        for depth in 1..=from_path.len() {
            let replicas = |path: &[&'n str]| branches.get(&path[..depth]).copied().unwrap_or_default();
            let same_branch = from_path[..depth] == to_path[..depth];
            gain.push(if same_branch {
                0
            } else {
                improvement(replicas(&from_path), replicas(&to_path))
            });
        }
        // Failures count against a destination, but are no reason to move a running task.
        let failures = to.failure_penalty(self.state, self.service.id, self.digest, self.now);
        gain.push(-i64::try_from(failures).unwrap_or(i64::MAX));
        gain.push(improvement(
            from.replicas(self.service.id),
            to.replicas(self.service.id),
        ));
        gain.push(improvement(from.total_replicas(), to.total_replicas()));
        gain
    }
}

/// Returns whether tasks of this template must not be rebalanced. Their data may be local or get two
/// concurrent writers, or another node can neither pull nor copy their image.
fn is_immovable(template: &TaskTemplate) -> bool {
    let container = &template.container;

    writes_data(template) || (container.pull == PullPolicy::Never && !container.has_fixed_image())
}

/// Returns whether a task is running on a valid node and is not pinned, draining, moving or being replaced.
fn may_move(service_ctx: &ServiceContext<'_>, task: &Task) -> bool {
    let is_running = task.status.state == TaskState::Running && task.plan.desired == DesiredState::Running;
    let mut others = service_ctx.state.tasks_of_slot(task.plan.service, task.plan.slot);
    let is_only_task = !others.any(|other| other.id != task.id && other.plan.desired.wants_to_run());
    let is_settled = task.plan.connection_drain.is_none() && task.plan.moves_to.is_none();
    is_running
        && is_only_task
        && is_settled
        && service_ctx.task_node_state(task).is_valid()
        && service_ctx.pinning_volume(task).is_none()
        && !would_interrupt(service_ctx, task)
}

/// Returns whether a task is its service's only replica, and must stop before it starts on another node.
fn would_interrupt(service_ctx: &ServiceContext<'_>, task: &Task) -> bool {
    let ServiceContext {
        state,
        service,
        desired,
        ..
    } = service_ctx;
    service.settings.mode.scale() == Some(1)
        && handover(state, service, task, &desired.template)
            .move_obstacle()
            .is_some()
}

#[cfg(test)]
mod tests;

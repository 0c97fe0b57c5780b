//! Plans task moves that even out the load, for example after nodes have joined or recovered.
//!
//! Tasks are rebalanced only on an operator's request. The search is greedy and ranks nodes as the scheduler
//! does, so a moved task is not moved back. It first evens out each service over its preferences and nodes,
//! then evens out the total number of tasks per node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::constraint::{self, Subject};
use shoal_proto::container::PullPolicy;
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::service::{Mode, Service, TaskTemplate};
use shoal_proto::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;
use shoal_proto::update::RolloutState;

use super::filter::{Binding, Request, availability};
use super::node_view::{Demand, NodeView};
use super::spread::value_of;
use super::succession::Succession;
use super::{Nodes, generic};
use crate::orchestrator::scope::Scope;
use crate::orchestrator::surge::writes_data;
use crate::state::{Group, State};

/// Maximum number of moves in one plan. Each move starts one container and stops another.
const PLANNED_MAX: usize = 1_000;
/// Maximum number of node pairs compared for one plan, about ten seconds of CPU time.
const LOOKS_MAX: usize = 50_000_000;

/// The moves that would even out the load.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The moves, best first.
    pub moves: Vec<Move>,
    /// Whether the search hit a limit. If so, another rebalance may find more moves once these are done.
    pub more: bool,
}

/// The move of one task to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Move {
    /// The task to move.
    pub task: TaskId,
    /// The task's current node.
    pub from: NodeId,
    /// The destination node.
    pub to: NodeId,
}

/// The quantity that a move must even out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Even {
    /// The replicas of one service, over its preferences and over the nodes.
    Copies,
    /// The total number of tasks per node, without making the spread of any service worse.
    Nodes,
}

/// Plans moves greedily until no move improves the balance or a limit is reached.
///
/// No task moves twice. Tasks are left in place if they have persistent data, are being updated, or are not
/// running.
#[must_use]
pub fn rebalance(state: &State, now: Timestamp) -> Plan {
    let mut search = Search {
        nodes: Nodes::of(state),
        looks: 0,
        plan: Plan::default(),
    };
    for one in under_way(state) {
        search.count_under_way(state, one);
    }
    let mut spreads: Vec<Spread<'_>> = state
        .services()
        .filter_map(|service| Spread::of(state, service, now))
        .collect();
    for spread in &mut spreads {
        while let Some(found) = search.best(spread) {
            search.take(spread, found);
        }
    }
    // Nodes with no useful move. They are checked again after other moves have changed the load.
    let mut content = BTreeSet::new();
    let mut moved = false;
    loop {
        match search.of_the_fullest(&spreads, &mut content) {
            Some((at, found)) => {
                search.take(&mut spreads[at], found);
                moved = true;
            }
            None if moved => {
                content.clear();
                moved = false;
            }
            None => break,
        }
    }
    search.plan.more = search.is_over();
    search.plan
}

/// Returns the moves that were requested and have not finished.
#[must_use]
pub fn under_way(state: &State) -> Vec<Move> {
    let asked = state.tasks().filter(|task| task.plan.desired.wants_to_run());
    let moves = asked.filter_map(|task| {
        Some(Move {
            task: task.id,
            from: task.plan.node?,
            to: task.plan.moves_to?,
        })
    });
    moves.collect()
}

/// Returns the group that requests `moves`. Each task keeps running until its replacement runs on the
/// destination. Tasks that were stopped in the meantime are skipped.
#[must_use]
pub fn ordered(state: &State, moves: &[Move]) -> Group {
    let mut group = Group::new();
    for found in moves {
        let task = state.task(found.task);
        if let Some(task) = task.filter(|task| task.plan.desired == DesiredState::Running) {
            let mut task = Task::clone(task);
            task.plan.moves_to = Some(found.to);
            group.put(task);
        }
    }
    group
}

/// The search state, with the nodes as they would be after the moves planned so far.
struct Search {
    nodes: Nodes,
    looks: usize,
    plan: Plan,
}

impl Search {
    fn is_over(&self) -> bool {
        self.plan.moves.len() >= PLANNED_MAX || self.looks >= LOOKS_MAX
    }

    /// Counts an unfinished move at its destination, unless its replacement is already counted there.
    fn count_under_way(&mut self, state: &State, one: Move) {
        let Some(task) = state.task(one.task) else {
            return;
        };
        let mut slot = state.tasks_of_slot(task.plan.service, task.plan.slot);
        let comes = slot.any(|next| {
            let replaces = next.plan.replaces();
            replaces.is_some_and(|(old, _)| old == task.id) && next.plan.node.is_some()
        });
        match state.template_of(task) {
            Some(template) if !comes => self.count(task, template, one),
            _ => self.nodes.change(one.from, |view| view.stop_wanting(task.id)),
        }
    }

    /// Applies a move to the node views. The source keeps its reservation, because the task runs there until
    /// its replacement does.
    fn count(&mut self, task: &Task, template: &TaskTemplate, one: Move) {
        self.nodes.change(one.from, |view| view.stop_wanting(task.id));
        self.nodes.change(one.to, |view| {
            let mut task = Task::clone(task);
            task.plan.node = Some(one.to);
            task.plan.given = generic::give(view, &template.generic, None).unwrap_or_default();
            view.add(&task, &Demand::of(template));
        });
    }

    fn take(&mut self, spread: &mut Spread<'_>, found: Move) {
        if let Some(task) = spread.movable.get_mut(&found.from).and_then(Vec::pop) {
            self.count(task, spread.request.template, found);
            self.plan.moves.push(found);
        }
        spread.movable.retain(|_, tasks| !tasks.is_empty());
    }

    /// Returns the minimum of a metric over all available nodes.
    fn least(&self, of: impl Fn(&NodeView) -> u32) -> u32 {
        let takes = self
            .nodes
            .iter()
            .filter(|view| availability(&view.node).is_none());
        takes.map(of).min().unwrap_or_default()
    }

    /// Returns the move that most improves the spread of one service.
    fn best(&mut self, spread: &Spread<'_>) -> Option<Move> {
        let copies = |view: &NodeView| view.copies(spread.service.id);
        let least = self.least(copies);
        // With preferences, a move can help even if the nodes have equal replica counts.
        let worth = |view: &&NodeView| !spread.levels.is_empty() || copies(view) > least + 1;
        let branches = spread.branches(&self.nodes);
        let views = spread.movable.keys().filter_map(|id| self.nodes.get(*id));
        let mut from: Vec<&NodeView> = views.filter(worth).collect();
        from.sort_by_cached_key(|view| (Reverse(spread.burden(&branches, view)), view.id()));
        // Nodes with the same label values and replica count are equivalent, so check only one of each.
        let mut asked = BTreeSet::new();
        from.retain(|view| asked.insert((spread.path(view), copies(view))));
        let from: Vec<NodeId> = from.into_iter().map(NodeView::id).collect();
        from.into_iter()
            .find_map(|from| self.best_from(spread, from, Even::Copies))
    }

    /// Returns the best move from the most loaded node that has one, with the index of its service in
    /// `spreads`.
    fn of_the_fullest(
        &mut self,
        spreads: &[Spread<'_>],
        content: &mut BTreeSet<NodeId>,
    ) -> Option<(usize, Move)> {
        let least = self.least(NodeView::copies_of_all);
        let worth = |view: &&NodeView| view.copies_of_all() > least + 1 && !content.contains(&view.id());
        let mut fullest: Vec<&NodeView> = self.nodes.iter().filter(worth).collect();
        fullest.sort_by_key(|view| (Reverse(view.copies_of_all()), view.id()));
        let fullest: Vec<NodeId> = fullest.into_iter().map(NodeView::id).collect();
        for from in fullest {
            for (at, spread) in spreads.iter().enumerate() {
                if let Some(found) = self.best_from(spread, from, Even::Nodes) {
                    return Some((at, found));
                }
            }
            content.insert(from);
        }
        None
    }

    /// Returns the best move for one of the service's tasks on the node `from`.
    fn best_from(&mut self, spread: &Spread<'_>, from: NodeId, even: Even) -> Option<Move> {
        let task = spread.movable.get(&from)?.last()?;
        if self.is_over() {
            return None;
        }
        let (nodes, here) = (&self.nodes, self.nodes.get(from)?);
        // Unfinished moves already count at their destinations. Remove this task from its source too.
        let mut request = Request::clone(&spread.request).among(nodes.iter(), &Succession::default());
        request.leave(&here.node);
        let branches = spread.branches(nodes);
        let mut best: Option<(Vec<i64>, NodeId)> = None;
        for to in nodes.iter().filter(|to| to.id() != from) {
            self.looks += 1;
            let gain = spread.gain(&branches, here, to);
            // When spreading a service, total node load only breaks ties between destinations. It does not
            // justify a move.
            let reasons = match even {
                Even::Copies => gain.len() - 1,
                Even::Nodes => gain.len(),
            };
            let first = gain[..reasons].iter().find(|part| **part != 0);
            let helps = first.is_some_and(|part| *part > 0);
            let better = best.as_ref().is_none_or(|(most, _)| gain > *most);
            if helps && better && request.obstacle(to, &Binding::Free, None).is_none() {
                best = Some((gain, to.id()));
            }
        }
        best.map(|(_, to)| Move {
            task: task.id,
            from,
            to,
        })
    }
}

/// The movable tasks of one service.
struct Spread<'a> {
    service: &'a Arc<Service>,
    request: Arc<Request<'a>>,
    content: Digest,
    levels: Vec<Subject>,
    /// Tasks by node. The last task of each list is moved first.
    movable: BTreeMap<NodeId, Vec<&'a Arc<Task>>>,
    now: Timestamp,
}

impl<'a> Spread<'a> {
    /// Returns `None` if the service has no movable task.
    fn of(state: &'a State, service: &'a Arc<Service>, now: Timestamp) -> Option<Self> {
        let changes = |state: RolloutState| state != RolloutState::Completed;
        let rests = !service
            .rollout
            .as_ref()
            .is_some_and(|rollout| changes(rollout.state));
        let replicated = matches!(service.settings.mode, Mode::Replicated { .. });
        let lives = service.removed_at.is_none() && service.waits_for.is_empty();
        let scope = Scope::of(state, service).filter(|_| rests && replicated && lives)?;
        if stays(&scope.wanted.template) {
            return None;
        }
        let request = scope.request(scope.wanted.id)?;
        let mut movable = BTreeMap::<NodeId, Vec<&Arc<Task>>>::new();
        // Tasks arrive in slot order, so high slots move first. The primary of a stateful service tends to
        // have a low slot number.
        for task in state.tasks_of_service(service.id) {
            if let Some(node) = task.plan.node.filter(|_| may_move(&scope, task)) {
                movable.entry(node).or_default().push(task);
            }
        }
        let levels = scope.wanted.template.placement.spread.iter();
        (!movable.is_empty()).then(|| Self {
            service,
            request,
            content: scope.wanted.digest,
            levels: levels.filter_map(|text| constraint::spread(text).ok()).collect(),
            movable,
            now,
        })
    }

    /// Returns the service's replica count for each prefix of preference label values.
    fn branches<'n>(&self, nodes: &'n Nodes) -> BTreeMap<Vec<&'n str>, u32> {
        let mut branches = BTreeMap::new();
        for view in nodes.iter().filter(|_| !self.levels.is_empty()) {
            let copies = view.copies(self.service.id);
            let path = self.path(view);
            for depth in 1..=path.len() {
                *branches.entry(path[..depth].to_vec()).or_default() += copies;
            }
        }
        branches
    }

    fn path<'n>(&self, view: &'n NodeView) -> Vec<&'n str> {
        self.levels
            .iter()
            .map(|level| value_of(level, &view.node))
            .collect()
    }

    /// Returns the counts that placement minimises for a node, most significant first.
    fn burden<'n>(&self, branches: &BTreeMap<Vec<&'n str>, u32>, view: &'n NodeView) -> Vec<u32> {
        let path = self.path(view);
        let below = (1..=path.len()).map(|depth| branches.get(&path[..depth]).copied().unwrap_or_default());
        let here = [view.copies(self.service.id), view.copies_of_all()];
        below.chain(here).collect()
    }

    /// Returns how much a move improves each placement criterion, most significant first. Positive values are
    /// improvements.
    fn gain<'n>(
        &self,
        branches: &BTreeMap<Vec<&'n str>, u32>,
        from: &'n NodeView,
        to: &'n NodeView,
    ) -> Vec<i64> {
        let (ours, theirs) = (self.path(from), self.path(to));
        let less = |here: u32, there: u32| i64::from(here) - 1 - i64::from(there);
        let mut gain = Vec::with_capacity(ours.len() + 3);
        for depth in 1..=ours.len() {
            let copies = |path: &[&'n str]| branches.get(&path[..depth]).copied().unwrap_or_default();
            let same = ours[..depth] == theirs[..depth];
            gain.push(if same {
                0
            } else {
                less(copies(&ours), copies(&theirs))
            });
        }
        // Failures count against a destination, but are no reason to move a running task.
        let failures = to.many_failures(self.service.id, self.content, self.now);
        gain.push(-i64::try_from(failures).unwrap_or(i64::MAX));
        gain.push(less(from.copies(self.service.id), to.copies(self.service.id)));
        gain.push(less(from.copies_of_all(), to.copies_of_all()));
        gain
    }
}

/// Returns whether tasks of this template must not be rebalanced. Their data may be local or get two
/// concurrent writers, or their image is never pulled and may be missing elsewhere.
fn stays(template: &TaskTemplate) -> bool {
    writes_data(template) || template.container.pull == PullPolicy::Never
}

/// Returns whether a task is running on a valid node and is not pinned, draining, moving or being replaced.
fn may_move(scope: &Scope<'_>, task: &Task) -> bool {
    let runs = task.status.state == TaskState::Running && task.plan.desired == DesiredState::Running;
    let mut others = scope.state.tasks_of_slot(task.plan.service, task.plan.slot);
    let alone = !others.any(|other| other.id != task.id && other.plan.desired.wants_to_run());
    let rests = task.plan.leaving.is_none() && task.plan.moves_to.is_none();
    runs && alone && rests && scope.standing(task).is_fine() && scope.bound_by(task).is_none()
}

#[cfg(test)]
#[path = "rebalance_test.rs"]
mod tests;

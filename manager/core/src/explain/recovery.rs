//! Suggests fixes for a task that is tied to one node: its node is down, or its volumes are on a node that is
//! down, removed, drained or excluded by the task's constraints.

use shoal_proto::id::NodeId;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::host_path_in;

use super::copies::{self, volume_fix};
use super::data;
use super::remedy::SuggestedChange;
use super::{ExplainContext, Explanation, Fix};
use crate::ops::backup::restore::{self, LostVolumes};
use crate::ops::volume_copy::idle_copies;
use crate::ops::volume_move::{add_tied_names, best_destination, suggest_destination, unpin_command};
use crate::orchestrator::context::ServiceContext;
use crate::scheduler::data::TaskData;
use crate::scheduler::volumes;
use crate::state::State;
use crate::state::predicates::{is_drained, is_global, is_lost, lost_since};
use crate::text;

impl Explanation {
    /// Adds the fixes for a task's node and volumes, and returns whether there are any. Bringing a lost node
    /// back comes first, because it loses no data.
    pub(super) fn add_recovery(&mut self, ctx: &ExplainContext<'_>, task: &Task) -> bool {
        let state = ctx.state;
        let service = state.service(task.plan.service);
        let Some(service) = service.filter(|_| task.plan.desired.wants_to_run()) else {
            return false;
        };
        let choices = copies::choices(ctx, service, task).unwrap_or_default();
        self.facts.extend(choices.facts);
        let has_copies = !choices.current.is_empty() || !choices.older.is_empty();
        self.fixes.extend(choices.current);
        if !choices.in_place.is_empty() {
            self.fixes
                .extend(choices.in_place.into_iter().chain(choices.older));
            return true;
        }
        let Some((data_node, names)) = local_volumes(ctx, task) else {
            // Without local volumes, the only fix is to bring a lost node back.
            let lost_node = task.plan.node.filter(|_| lost_since(state, task).is_some());
            if let Some(node) = lost_node {
                self.suggest_return(ctx, node, "");
            }
            return lost_node.is_some();
        };
        let has_path = names.iter().any(|name| host_path_in(name).is_some());
        let mut fixes = match state.node(data_node) {
            Some(node) if is_lost(node) => {
                let mut outcome = format!("; {} then runs again with its data", service.name);
                if ServiceContext::new(state, service)
                    .is_some_and(|scope| !scope.is_paused() && !scope.is_up_to_date(task))
                {
                    outcome += &format!(
                        ", and is updated to service revision {}",
                        ctx.revision_number(service.revision)
                    );
                }
                self.suggest_return(ctx, data_node, &outcome);
                lost_volume_fixes(ctx, service, data_node, &names)
            }
            Some(node) if has_path && (is_drained(node) || unpin_command(state, service, node).is_some()) => {
                vec![data::copy_fix(ctx, service, data_node, &names)]
            }
            // The node is up, but the service's constraints exclude it.
            Some(node) if unpin_command(state, service, node).is_some() => {
                Vec::from_iter(move_fix(ctx, service, data_node, &names))
            }
            // The volumes of a global service, and those with a template in their name, cannot be moved.
            Some(node) if is_drained(node) && !is_global(service) && !names.concat().contains("{{") => {
                let (_, commands) = move_commands(ctx, service, data_node, &names);
                let to = best_destination(state, data_node, &[service]);
                let removals = to.map(|to| removals_before_move(state, to.id, &names));
                let description = format!(
                    "move {} to another node{}",
                    text::volumes(&names),
                    removals.unwrap_or_default()
                );
                vec![volume_fix(description, commands)]
            }
            Some(_) => Vec::new(),
            // The node was removed from the cluster.
            None => lost_volume_fixes(ctx, service, data_node, &names),
        };
        if !fixes.is_empty() {
            fixes.extend(TaskData::of(state, task).and_then(|data| data::mark_fix(service, data)));
        }
        self.fixes.extend_from_slice(&fixes);
        self.fixes.extend(choices.older);
        has_copies || !fixes.is_empty()
    }

    /// Makes the recovery of a node the first fix, with `outcome` appended to its description. If placement
    /// also needs other changes on that node, the existing fixes already include the recovery and are kept
    /// instead.
    fn suggest_return(&mut self, ctx: &ExplainContext<'_>, node: NodeId, outcome: &str) {
        let recover = SuggestedChange::RecoverNode(node);
        let mut fix = Fix::from_node_change(ctx, recover.clone());
        self.fixes.retain(|other| *other != fix);
        if !self.fixes.iter().any(|other| other.changes.contains(&recover)) {
            fix.description += outcome;
            self.fixes.insert(0, fix);
        }
    }
}

/// Returns the node that holds a task's local volumes, and their names and those of the volumes tied to them, quoted
/// for the shell.
fn local_volumes(ctx: &ExplainContext<'_>, task: &Task) -> Option<(NodeId, Vec<String>)> {
    let template = ctx.state.template_of(task)?;
    let data_node = volumes::data_node(ctx.state, task, template)?;
    let data = TaskData::of_task(ctx.state, task, template);
    let mut names: Vec<String> = data.names().map(text::shell_quote).collect();
    add_tied_names(ctx.state, data_node, &mut names);
    (!names.is_empty()).then_some((data_node, names))
}

/// Returns the commands that move volumes from `data_node`, and whether they must first remove constraints.
fn move_commands(
    ctx: &ExplainContext<'_>,
    service: &Service,
    data_node: NodeId,
    names: &[String],
) -> (bool, Vec<String>) {
    let (target, mut commands) = suggest_destination(ctx.state, data_node, &[service]);
    let removes_constraints = !commands.is_empty();
    let from = text::node_for_command(ctx.state, data_node);
    commands.push(format!(
        "shoal volume move --from {from} --to {target} {}",
        names.join(" ")
    ));
    (removes_constraints, commands)
}

/// Suggests moving volumes from `data_node`, if another node satisfies the service's constraints.
fn move_fix(ctx: &ExplainContext<'_>, service: &Service, data_node: NodeId, names: &[String]) -> Option<Fix> {
    let (removes_constraints, commands) = move_commands(ctx, service, data_node, names);
    let to = best_destination(ctx.state, data_node, &[service])?.id;
    let description = format!(
        "move {} to a node that satisfies the constraints{}",
        text::volumes(names),
        removals_before_move(ctx.state, to, names)
    );
    (!removes_constraints).then(|| volume_fix(description, commands))
}

/// Returns a clause for each unused copy on the destination `to`, which a move would refuse to overwrite.
fn removals_before_move(state: &State, to: NodeId, names: &[String]) -> String {
    let node = text::node_for_command(state, to);
    let occupied = names
        .iter()
        .filter(|name| idle_copies(state, name).contains_key(&to));
    let clauses = occupied.map(|name| {
        format!(", after `shoal volume rm --node {node} {name}` has deleted the unused copy there")
    });
    Vec::from_iter(clauses).concat()
}

/// Suggests restoring or discarding the volumes on a node that is down or removed.
fn lost_volume_fixes(
    ctx: &ExplainContext<'_>,
    service: &Service,
    data_node: NodeId,
    names: &[String],
) -> Vec<Fix> {
    let (paths, names): (Vec<String>, Vec<String>) = names
        .iter()
        .cloned()
        .partition(|name| host_path_in(name).is_some());
    let use_paths = data::use_commands(ctx, service, data_node, &paths);
    let mut fixes = match names.is_empty() {
        true => vec![volume_fix(
            format!(
                "continue on another node, once you have restored the files of {} there",
                data::list_paths(&paths)
            ),
            Vec::new(),
        )],
        false => restore_fixes(ctx, service, data_node, &names),
    };
    for fix in &mut fixes {
        fix.commands.extend_from_slice(&use_paths);
    }
    fixes
}

/// Suggests restoring or discarding volumes that are no host paths.
fn restore_fixes(
    ctx: &ExplainContext<'_>,
    service: &Service,
    data_node: NodeId,
    names: &[String],
) -> Vec<Fix> {
    let lost = LostVolumes {
        service,
        node: data_node,
        names,
    };
    let mut discard = format!(
        "discard {} and start {} with an empty volume on another node",
        text::volumes(names),
        service.name
    );
    discard += &lost.describe_occupants(ctx.state);
    let mut condition = String::new();
    if ctx.state.node(data_node).is_some() {
        let node = ctx.node_name(data_node);
        condition = format!("if node {node} does not return, ");
        discard = format!("remove node {node} (ID {data_node}), {discard}");
    }
    restore::options(ctx.state, ctx.now, &lost)
        .into_iter()
        .map(|option| volume_fix(format!("{condition}{}", option.description), option.commands))
        .chain([volume_fix(discard, lost.discard_commands(ctx.state))])
        .collect()
}

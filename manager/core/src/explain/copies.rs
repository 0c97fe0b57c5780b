//! Lists the copies of a volume for which a task waits, each with the command that chooses it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use shoal_proto::id::NodeId;
use shoal_proto::object::node::Availability;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::{CopyMark, CopyProblem, Volume};

use super::{ExplainContext, Fix};
use crate::ops::backup::restore::{self, LostVolumes};
use crate::ops::volume_copy::{idle_copies, is_gone};
use crate::ops::volume_move::{add_tied_names, unpin_command};
use crate::scheduler::data::TaskData;
use crate::scheduler::filter::PlacementRequest;
use crate::scheduler::volumes::{data_node, is_withheld, task_copies};
use crate::state::predicates::{is_global, is_lost};
use crate::text;

/// The choices for a task whose volumes are in doubt, or on a node where it cannot run.
#[derive(Default)]
pub(super) struct CopyChoices {
    pub(super) facts: Vec<String>,
    /// The copies that have all writes.
    pub(super) current: Vec<Fix>,
    /// The fixes on the volumes' own node, if that is up.
    pub(super) in_place: Vec<Fix>,
    /// The copies that may be older than a backup.
    pub(super) older: Vec<Fix>,
}

pub(super) fn choices(ctx: &ExplainContext<'_>, service: &Service, task: &Task) -> Option<CopyChoices> {
    let state = ctx.state;
    let template = state.template_of(task)?;
    let data = TaskData::of_task(state, task, template);
    // A slot that has never run may have its volumes on several nodes. A host path cannot move, so it comes first.
    let first_copy = || {
        let volumes = data.volumes().flat_map(|name| state.volumes_named(name));
        let mut copies = data.host_paths().chain(volumes);
        copies
            .find(|volume| !volume.is_spare() && !is_gone(state, volume.node))
            .map(|volume| volume.node)
    };
    let Some(node) = data_node(state, task, template).or(task.plan.node) else {
        let node = first_copy().filter(|_| !is_global(service))?;
        return Some(CopyChoices {
            in_place: data
                .volumes()
                .filter_map(|name| split_fix(ctx, name, node))
                .collect(),
            ..CopyChoices::default()
        });
    };
    let volumes: BTreeMap<&str, &Volume> = task_copies(state, task, node)
        .map(|volume| (volume.name.as_str(), &**volume))
        .collect();
    let volumes: Vec<&Volume> = volumes.into_values().collect();
    let is_up = state.node(node).is_some_and(|node| !is_lost(node));
    let mut choices = CopyChoices::default();
    let problems = volumes
        .iter()
        .filter_map(|volume| Some((*volume, volume.problem()?)));
    for (volume, problem) in problems.filter(|_| is_up) {
        choices.facts.push(format!(
            "volume {} {problem} on node {}, so no task starts on it until you choose a copy",
            volume.name,
            ctx.node_name(node)
        ));
        choices
            .in_place
            .extend(own_node_fixes(ctx, service, volume, problem));
    }
    if is_up && task.plan.node.is_none() && !is_global(service) {
        choices
            .in_place
            .extend(data.volumes().filter_map(|name| split_fix(ctx, name, node)));
    }
    let request = PlacementRequest::for_template(template);
    let is_suitable = state
        .node(node)
        .is_some_and(|node| request.suitability_obstacle(node).is_none());
    if is_global(service) || (is_up && is_suitable && choices.facts.is_empty()) {
        return Some(choices);
    }
    let mut names = volumes.iter().map(|volume| volume.name.clone()).collect();
    add_tied_names(state, node, &mut names);
    let on_node = |name: &String| state.volumes_named(name).find(|volume| volume.node == node);
    let volumes: Vec<&Volume> = names
        .iter()
        .filter_map(|name| on_node(name).map(AsRef::as_ref))
        .collect();
    for (is_current, fix) in other_node_fixes(ctx, service, node, &volumes) {
        if is_current {
            choices.current.push(fix)
        } else {
            choices.older.push(fix)
        }
    }
    Some(choices)
}

/// Suggests bringing a volume to `node`, which has the task's other volumes, if services use it on another node.
fn split_fix(ctx: &ExplainContext<'_>, name: &str, node: NodeId) -> Option<Fix> {
    let state = ctx.state;
    let local = state.volumes_named(name).find(|volume| volume.node == node);
    let mut others = state
        .volumes_named(name)
        .filter(|volume| volume.node != node && !volume.is_spare());
    let used = others.next().filter(|_| others.next().is_none())?;
    let (from, to) = (
        text::node_for_command(state, used.node),
        text::node_for_command(state, node),
    );
    let mut names = vec![name.to_owned()];
    add_tied_names(state, used.node, &mut names);
    let (volumes, names) = (text::volumes(&names), names.join(" "));
    match local {
        Some(local) if is_withheld(state, local) => Some(volume_fix(
            format!(
                "switch all services to the restored {volumes} on node {to}, and give up the writes on node {from}"
            ),
            vec![format!("shoal volume use --node {to} {names}")],
        )),
        None if state.node(used.node).is_some_and(|node| !is_lost(node)) => Some(volume_fix(
            format!("move {volumes} to node {to}, which has the other volumes"),
            vec![format!("shoal volume move --from {from} --to {to} {names}")],
        )),
        _ => None,
    }
}

pub(super) const fn volume_fix(description: String, commands: Vec<String>) -> Fix {
    Fix {
        changes: Vec::new(),
        description,
        commands,
    }
}

/// Returns the other copies that no replica uses, with their marks.
fn alternatives(ctx: &ExplainContext<'_>, volume: &Volume) -> BTreeMap<NodeId, Option<CopyMark>> {
    idle_copies(ctx.state, &volume.name)
        .into_iter()
        .filter(|(node, _)| *node != volume.node && volume.mounted_as() == volume.name)
        .collect()
}

/// Suggests each other node that has copies of all `volumes`, newest first, with whether they have all writes.
fn other_node_fixes(
    ctx: &ExplainContext<'_>,
    service: &Service,
    from: NodeId,
    volumes: &[&Volume],
) -> Vec<(bool, Fix)> {
    let state = ctx.state;
    let Some(first) = volumes.first() else {
        return Vec::new();
    };
    let names: Vec<String> = volumes
        .iter()
        .map(|volume| text::shell_quote(&volume.name))
        .collect();
    let mut copies = Vec::from_iter(alternatives(ctx, first));
    copies.retain(|(node, _)| {
        volumes
            .iter()
            .all(|volume| alternatives(ctx, volume).contains_key(node))
    });
    copies.sort_by_key(|(_, mark)| Reverse(mark.map(|mark| mark.identity.since)));
    let has_replicas = state
        .volumes_named(&first.name)
        .any(|other| other.node != from && !other.is_spare());
    let from = if has_replicas {
        format!(" --from {}", text::node_for_command(state, from))
    } else {
        String::new()
    };
    let suggest = |(id, mark): (NodeId, Option<CopyMark>)| {
        let node = state.node(id)?;
        let (is_current, history) = describe_copy(ctx, first, id, mark);
        let when = if is_lost(node) { " once that is back" } else { "" };
        let mut commands = Vec::from_iter(unpin_command(state, service, node));
        if node.plan.availability != Availability::Active {
            let name = text::node_for_command(state, id);
            commands.push(format!("shoal node update --availability active {name}"));
        }
        commands.push(format!(
            "shoal volume use --node {}{from} {}",
            text::node_for_command(state, id),
            names.join(" ")
        ));
        Some((
            is_current,
            volume_fix(
                format!(
                    "use {} on node {}{when}: {history}",
                    text::volumes(&names),
                    node.name()
                ),
                commands,
            ),
        ))
    };
    copies.into_iter().filter_map(suggest).collect()
}

/// Returns whether the copy on another node has all writes of `volume`, and its history.
fn describe_copy(
    ctx: &ExplainContext<'_>,
    volume: &Volume,
    node: NodeId,
    mark: Option<CopyMark>,
) -> (bool, String) {
    let is_newer = volume
        .copy_record()
        .others
        .iter()
        .any(|other| other.node == node && other.is_newer);
    let is_restored = ctx
        .state
        .volumes_named(&volume.name)
        .any(|other| other.node == node && other.restored_at.is_some());
    match mark {
        Some(mark) if mark.is_superseded => (false, "it is stale, and lacks the later writes".to_owned()),
        Some(mark) if mark.identity == volume.identity() => {
            (true, "it is the copy that was last in use".to_owned())
        }
        Some(mark) if is_newer => (
            true,
            format!(
                "it is a newer copy, which came into use {} ago",
                text::since(ctx.now, mark.identity.since)
            ),
        ),
        Some(_) if is_restored => (
            false,
            "it was restored from a backup, and lacks the writes since that backup".to_owned(),
        ),
        _ => (false, "its content is unknown".to_owned()),
    }
}

/// Suggests restoring a volume in place, and accepting it as it is.
fn own_node_fixes(
    ctx: &ExplainContext<'_>,
    service: &Service,
    volume: &Volume,
    problem: CopyProblem,
) -> Vec<Fix> {
    let lost = LostVolumes {
        service,
        node: volume.node,
        names: &[text::shell_quote(&volume.name)],
    };
    let outcome = match problem {
        CopyProblem::Missing => "start with an empty",
        CopyProblem::Replaced => "use the new, possibly empty",
        CopyProblem::Stale => "give up the later writes, and use the stale",
    };
    let accept = format!(
        "{outcome} volume {} on node {}",
        volume.name,
        ctx.node_name(volume.node)
    );
    let restores = restore::options(ctx.state, ctx.now, &lost).into_iter();
    restores
        .map(|option| volume_fix(option.description, option.commands))
        .chain([volume_fix(accept, lost.discard_commands(ctx.state))])
        .collect()
}

//! Plans `shoal volume move` and its cancellation.
//!
//! A move is stored on its volume, so a new leader continues it:
//!
//! 1. [`begin`] validates the move and marks the volume as copying.
//! 2. The orchestrator stops the tasks that mount it, and the scheduler keeps their replacements pending.
//! 3. Once [`users`] have ended, the leader copies the files from one agent to the other.
//! 4. [`crate::controllers::volume_move`] points the volumes and their slots at the destination, where the pending tasks
//!    are then placed.
//!
//! Until step 4 the source is unchanged, and a failure lets the tasks start there again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Obstacle;
use shoal_proto::object::service::{Service, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::{Relocation, RelocationState, Volume, describe_data};
use shoal_proto::spec::constraint;

use crate::ops::{ErrorKind, PlanError, host_path, volume_copy};
use crate::orchestrator::restart::is_exhausted;
use crate::scheduler::data::TaskData;
use crate::scheduler::filter::{PlacementRequest, VolumeBinding, availability_obstacle};
use crate::scheduler::separation::Separations;
use crate::scheduler::{NodeCache, generic};
use crate::state::predicates::{is_global, is_lost, is_unfinished};
use crate::state::{State, Transaction};
use crate::text;

/// Returns the services that mount a volume of this name, each with its current template.
pub fn services<'s>(
    state: &'s State,
    volume: &'s Volume,
) -> impl Iterator<Item = (&'s Service, &'s TaskTemplate)> {
    services_with_removed(state, volume).filter(|(service, _)| service.removed_at.is_none())
}

/// Like [`services`], and includes the removed ones, whose tasks may have yet to stop.
pub(super) fn services_with_removed<'s>(
    state: &'s State,
    volume: &'s Volume,
) -> impl Iterator<Item = (&'s Service, &'s TaskTemplate)> {
    state
        .services()
        .filter_map(|service| Some((&**service, &*state.revision(service.revision)?.template)))
        .filter(|(service, template)| TaskData::of_service(state, service.id, template).uses(volume))
}

/// Returns a volume, followed by the `selected` ones on its node that services tie to it, directly or through others.
pub(super) fn tied_volumes(
    state: &State,
    volume: &Arc<Volume>,
    selected: impl Fn(&Volume) -> bool,
) -> Vec<Arc<Volume>> {
    let others = state.volumes_on_node(volume.node);
    let mut others: Vec<_> = others
        .filter(|other| other.id != volume.id && selected(other))
        .collect();
    let (mut group, mut unvisited) = (Vec::new(), vec![volume]);
    while let Some(volume) = unvisited.pop() {
        for (service, template) in services(state, volume) {
            let data = TaskData::of_service(state, service.id, template);
            unvisited.extend(others.extract_if(.., |other| data.uses(other)));
        }
        group.push(Arc::clone(volume));
    }
    group
}

/// Adds to `names` the volumes that must leave `node` together with them.
pub(crate) fn add_tied_names(state: &State, node: NodeId, names: &mut Vec<String>) {
    let named: Vec<_> = state
        .volumes_on_node(node)
        .filter(|volume| names.contains(&volume.name))
        .collect();
    for volume in named
        .into_iter()
        .flat_map(|volume| tied_volumes(state, volume, |other| !other.is_spare()))
    {
        if !names.contains(&volume.name) {
            names.push(volume.name.clone());
        }
    }
}

/// Returns the tasks on the volume's node that mount it, including terminal tasks.
pub fn users<'s>(state: &'s State, volume: &'s Volume) -> impl Iterator<Item = &'s Arc<Task>> {
    let tasks = state.tasks_on_node(volume.node);
    tasks.filter(|task| TaskData::of(state, task).is_some_and(|data| data.uses(volume)))
}

/// Starts to move `volumes` to the node `to`. Skips a volume that is already being moved there.
///
/// Fails if scheduling is paused, the destination is unavailable, a volume is being moved elsewhere, or a
/// service that mounts one of the volumes could not run on the destination.
pub fn begin(
    state: &State,
    volumes: &[Arc<Volume>],
    to: &Node,
    remove_source: bool,
) -> Result<Transaction, PlanError> {
    let reject = |message| Err(ErrorKind::FailedPrecondition.error(message));
    if state.is_paused() {
        return reject("scheduling is paused after a restore: run `shoal cluster resume` first".to_owned());
    }
    if let Some(obstacle) = availability_obstacle(to) {
        return reject(format!("node {} cannot take tasks: {obstacle}", to.name()));
    }
    let mut transaction = Transaction::new();
    for volume in volumes {
        match volume.copying() {
            Some(current) if current.to == to.id => continue,
            Some(_) => {
                return reject(format!(
                    "volume {0} is being moved to another node: wait, or run `shoal volume move --cancel {0}`",
                    volume.name
                ));
            }
            None => {}
        }
        host_path::check_is_volume(&volume.name, "move")?;
        if volume.mounted_as() != volume.name {
            return reject(format!(
                "cannot move volume {}, because its name comes from a template",
                volume.name
            ));
        }
        if let Some(problem) = volume.problem() {
            return reject(volume_copy::problem_error(state, volume, problem));
        }
        if awaits_takeover(state, volume) {
            return reject(format!(
                "the restored volume {0} is not in use yet: wait until its service runs, or run `shoal volume use --node {1} {0}`",
                volume.name,
                text::node_for_command(state, volume.node)
            ));
        }
        for service_and_template in services(state, volume) {
            validate_service(state, service_and_template, (volume, volumes), to)?;
        }
        let relocation = Relocation {
            from: volume.node,
            to: to.id,
            remove_source,
            state: RelocationState::Copying,
        };
        transaction.put(with_relocation(volume, Some(relocation)));
    }
    // A move that has begun already claims its room.
    let starting = volumes.iter().filter(|volume| volume.copying().is_none());
    match restart_error(state, starting.map(Arc::as_ref), to.id) {
        Some(error) => reject(format!("{error}: resolve that first, or choose another node")),
        None => Ok(transaction),
    }
}

/// Returns whether a slot would still return to the copy that a restored one replaces. A move would stop its new task, and
/// the lost node could then come back first.
fn awaits_takeover(state: &State, volume: &Volume) -> bool {
    let mut slots = services(state, volume).flat_map(|(service, _)| state.slots_of(service.id));
    let is_replaced = |node| {
        let mut copies = state.volumes_named(&volume.name);
        copies.any(|old| {
            old.node == node && old.is_spare() && old.identity().lineage == volume.identity().lineage
        })
    };
    volume.restored_at.is_some()
        && !volume.is_spare()
        && slots.any(|slot| slot.volume_node.is_some_and(is_replaced))
}

/// Returns why a task that stops for a copy of `volumes` could not start again on `node`.
pub(crate) fn restart_error<'s>(
    state: &'s State,
    volumes: impl Iterator<Item = &'s Volume>,
    node: NodeId,
) -> Option<String> {
    let tasks = volumes.flat_map(|volume| users(state, volume));
    let active = tasks.filter(|task| task.plan.desired.wants_to_run() && is_unfinished(task));
    let slots: BTreeMap<_, _> = active
        .map(|task| ((task.plan.service, task.plan.slot), task))
        .collect();
    let mut view = NodeCache::new(state).get(node)?.clone();
    slots.into_values().find_map(|task| {
        let service = state.service(task.plan.service)?;
        let revision = state.revision(service.revision)?;
        let mut request = PlacementRequest::new(service.id, revision.digest, &revision.template);
        request.separations = Separations::new(state, service.id);
        request.separations.select_slot(state, service.id, task.plan.slot);
        let is_lasting = |obstacle: &Obstacle| match obstacle {
            // The orchestrator gives a global service no task on a paused node.
            Obstacle::Paused => is_global(service),
            // The copy itself waits for a node that reconnects.
            Obstacle::NotReady => view.node.full_disk().is_some(),
            _ => true,
        };
        let obstacles = request.obstacles(&view, &VolumeBinding::Free, Some(task.id));
        let cause = match obstacles.into_iter().find(is_lasting) {
            Some(Obstacle::NotReady) => "its disk is full".to_owned(),
            Some(obstacle) => obstacle.to_string(),
            None => {
                let mut next = Task::clone(task);
                next.plan.generic_resources =
                    generic::allocate(&view, &revision.template.generic, Some(task.id)).unwrap_or_default();
                view.add(&next, &request.demand);
                let slot = state.slot(service.id, task.plan.slot)?;
                is_exhausted(&service.settings.effective_restart(), slot)
                    .then(|| "no restart attempts are left".to_owned())?
            }
        };
        Some(format!(
            "task {} could not start again on node {} ({cause})",
            text::task_name(state, task),
            view.node.name()
        ))
    })
}

/// Returns the nodes that are available to volumes that leave `from`.
pub(crate) fn destinations(state: &State, from: NodeId) -> impl Iterator<Item = &Arc<Node>> {
    state
        .nodes()
        .filter(move |node| node.id != from && availability_obstacle(node).is_none())
}

/// Returns the available node where the fewest of `services` have failing constraints, among those that `apart_from`
/// allows. Prefers one without an old copy of their volumes.
pub(crate) fn best_destination<'s>(
    state: &'s State,
    from: NodeId,
    services: &[&Service],
) -> Option<&'s Arc<Node>> {
    let revisions = services
        .iter()
        .filter_map(|service| state.revision(service.revision));
    let names = revisions.flat_map(|revision| TaskData::of_revision(state, revision).volumes());
    let occupied: BTreeMap<_, _> = names
        .flat_map(|name| volume_copy::idle_copies(state, name))
        .collect();
    let rules = Vec::from_iter(services.iter().map(|service| Separations::new(state, service.id)));
    let allowed = destinations(state, from)
        .filter(|node| rules.iter().all(|rules| rules.obstacles(node).next().is_none()));
    allowed.min_by_key(|node| {
        let failing = services
            .iter()
            .filter_map(|service| unpin_command(state, service, node));
        (failing.count(), occupied.contains_key(&node.id))
    })
}

/// Suggests a destination for the volumes of `services` that leave `from`.
///
/// Returns the node's name for use in a command line, and the commands that remove those constraints. The
/// name is the placeholder `NODE` if no other node is available.
pub fn suggest_destination(state: &State, from: NodeId, services: &[&Service]) -> (String, Vec<String>) {
    let suggestion = best_destination(state, from, services).map(|node| {
        let commands = services
            .iter()
            .filter_map(|service| unpin_command(state, service, node));
        (
            text::node_for_command(state, node.id),
            commands.collect::<Vec<_>>(),
        )
    });
    suggestion.unwrap_or_else(|| ("NODE".to_owned(), Vec::new()))
}

/// Returns the command that removes the service's constraints that fail on `node`, or `None` if all of them
/// hold.
pub(crate) fn unpin_command(state: &State, service: &Service, node: &Node) -> Option<String> {
    let constraints = &state.revision(service.revision)?.template.placement.constraints;
    let failing = constraints
        .iter()
        .filter(|text| constraint::parse(text).is_ok_and(|parsed| !parsed.matches(node)));
    let flags: String = failing
        .map(|constraint| format!(" --constraint-rm {}", text::shell_quote(constraint)))
        .collect();
    (!flags.is_empty()).then(|| format!("shoal service update --detach{flags} {}", service.name))
}

/// Checks that a service that mounts `volume` can follow it to the node `to`. `moved` holds all volumes of
/// the request, and must include every other local volume that the service mounts on the source.
pub(super) fn validate_service(
    state: &State,
    (service, template): (&Service, &TaskTemplate),
    (volume, moved): (&Volume, &[Arc<Volume>]),
    to: &Node,
) -> Result<(), PlanError> {
    let (service_name, volume_name) = (&service.name, &volume.name);
    if is_global(service) {
        return Err(ErrorKind::FailedPrecondition.error(format!(
            "the global service {service_name} has its own volume {volume_name} on every node, so it cannot be moved"
        )));
    }
    if let Some(obstacle) = PlacementRequest::for_template(template).suitability_obstacle(to) {
        let remedy = unpin_command(state, service, to).map_or_else(
            || "update the service with --detach".to_owned(),
            |command| format!("run `{command}`"),
        );
        return Err(ErrorKind::FailedPrecondition.error(format!(
            "service {service_name} mounts {volume_name} and cannot run on {} ({obstacle}): {remedy} first, then try again",
            to.name()
        )));
    }
    let data = TaskData::of_service(state, service.id, template);
    let is_left =
        |other: &&Arc<Volume>| data.uses(other) && moved.iter().all(|included| included.id != other.id);
    let is_active = || {
        let mut tasks = state.tasks_of_service(service.id);
        tasks.any(|task| task.plan.desired.wants_to_run())
            && state.node(volume.node).is_some_and(|node| !is_lost(node))
    };
    // Volumes and host paths change their node by different commands, so the service is split in between.
    for other in state.volumes_on_node(volume.node).filter(is_left) {
        if other.host_path().is_some() == volume.host_path().is_some() {
            return Err(ErrorKind::FailedPrecondition.error(format!(
                "service {service_name} also mounts volume {}: name both volumes, so that they move together",
                other.name
            )));
        }
        if is_active() {
            return Err(ErrorKind::FailedPrecondition.error(format!(
                "service {service_name} also mounts {}, which changes its node by another command: stop the \
                 service first, with `shoal service scale {service_name}=0`",
                describe_data(&other.name)
            )));
        }
    }
    Ok(())
}

/// Returns the moves that have a step left to execute.
fn in_progress(state: &State) -> impl Iterator<Item = (&Arc<Volume>, &Relocation)> {
    let moves = state
        .volumes()
        .filter_map(|volume| Some((volume, volume.relocation.as_ref()?)));
    moves.filter(|(_, relocation)| !matches!(relocation.state, RelocationState::Failed(_)))
}

/// Fails while a volume of this name is being moved, because its copies on both nodes then only appear to be unused.
pub fn check_no_move(state: &State, name: &str) -> Result<(), PlanError> {
    if in_progress(state).all(|(volume, _)| volume.name != name) {
        return Ok(());
    }
    Err(ErrorKind::FailedPrecondition.error(format!(
        "volume {name} is being moved: wait, or run `shoal volume move --cancel {name}`"
    )))
}

/// Returns the volumes of the moves in progress, in groups that move together, each with its first volume's move.
pub(crate) fn groups(state: &State) -> Vec<(Vec<Arc<Volume>>, Relocation)> {
    let mut taken = BTreeSet::new();
    let mut groups = Vec::new();
    for (volume, relocation) in in_progress(state) {
        if !taken.contains(&volume.id) {
            let volumes = with_companions(state, volume);
            taken.extend(volumes.iter().map(|volume| volume.id));
            groups.push((volumes, relocation.clone()));
        }
    }
    groups
}

/// Returns a volume, and those that are being copied on the same way and are tied to it through services.
fn with_companions(state: &State, volume: &Arc<Volume>) -> Vec<Arc<Volume>> {
    let ends = |volume: &Volume| {
        volume
            .copying()
            .map(|relocation| (relocation.from, relocation.to))
    };
    let mut group = tied_volumes(state, volume, |other| {
        ends(other).is_some() && ends(other) == ends(volume)
    });
    group.sort_by_key(|volume| volume.id);
    group
}

/// Fails the copies of these volumes, and of those that move with them.
pub fn cancel(state: &State, volumes: &[Arc<Volume>]) -> Transaction {
    let is_named = |moved: &Arc<Volume>| volumes.iter().any(|named| named.id == moved.id);
    let mut transaction = Transaction::new();
    for (group, relocation) in groups(state) {
        if relocation.state == RelocationState::Copying && group.iter().any(is_named) {
            for volume in &group {
                transaction.put(failed(volume, &relocation, "it was cancelled"));
            }
        }
    }
    transaction
}

/// Returns the record of a volume whose move has failed.
pub(crate) fn failed(volume: &Volume, relocation: &Relocation, error: &str) -> Volume {
    let relocation = Relocation {
        state: RelocationState::Failed(error.to_owned()),
        ..relocation.clone()
    };
    with_relocation(volume, Some(relocation))
}

pub(crate) fn with_relocation(volume: &Volume, relocation: Option<Relocation>) -> Volume {
    Volume {
        relocation,
        ..volume.clone()
    }
}

#[cfg(test)]
mod tests;

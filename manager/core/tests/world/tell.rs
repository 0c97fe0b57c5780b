//! The event log of the test cluster, which is the output of the golden scripts. It records the leader's
//! decisions and how tasks ended, and omits the agents' routine progress.

use shoal_core::state::State;
use shoal_proto::generic;
use shoal_proto::id::NodeId;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Service, SlotKey};
use shoal_proto::task::{Task, TaskState};
use shoal_proto::update::{Direction, RolloutState};

use super::World;

pub(crate) fn say(world: &mut World, words: String) {
    let ms = world.now.ms_since(world.began);
    world.told.push(format!("{:>6.1}s {words}", ms as f64 / 1e3));
}

pub(crate) fn tell(world: &mut World, before: &State) {
    let state = world.state.clone();
    for (was, is) in state.nodes_since(before) {
        if let (Some(was), Some(is)) = (was, is)
            && was.status.state != is.status.state
        {
            say(world, format!("{} is {}", is.name(), is.status.state));
        }
    }
    // Ids with the same timestamp sort randomly, so order the output by slot.
    let mut tasks: Vec<_> = state.tasks_since(before).collect();
    tasks.sort_by_key(|(was, is)| {
        was.or(*is)
            .map(|task| (task.plan.service, task.plan.slot, was.is_none()))
    });
    for (was, is) in tasks {
        match (was, is) {
            (None, Some(task)) => {
                name(world, &state, task);
                let words = made(world, &state, task);
                say(world, words);
            }
            (Some(was), Some(is)) => changed(world, &state, was, is),
            (Some(was), None) => {
                let words = format!("{} forgotten", world.names[&was.id]);
                say(world, words);
            }
            (None, None) => {}
        }
    }
    for (was, is) in state.services_since(before) {
        match (was, is) {
            (Some(was), Some(is)) => service(world, &state, was, is),
            (Some(was), None) => say(world, format!("{}: forgotten", was.name)),
            _ => {}
        }
    }
}

fn name(world: &mut World, state: &State, task: &Task) {
    let slot = slot(state, task);
    let nth = world.made.entry(slot.clone()).or_insert(0_usize);
    *nth += 1;
    world.names.insert(task.id, format!("{slot}/{nth}"));
}

pub(crate) fn slot(state: &State, task: &Task) -> String {
    let service = state
        .service(task.plan.service)
        .map_or("?", |service| service.name.as_str());
    match task.plan.slot {
        SlotKey::Number(number) => format!("{service}.{number}"),
        SlotKey::Node(node) => format!("{service}.{}", node_name(state, node)),
    }
}

fn made(world: &World, state: &State, task: &Task) -> String {
    let number = state
        .revision(task.plan.revision)
        .map_or(0, |revision| revision.number);
    let mut words = format!(
        "{} of r{number}, desired {}",
        world.names[&task.id], task.plan.desired
    );
    match (task.plan.node, task.plan.pending.as_deref()) {
        (Some(node), waits) => {
            words += &format!(", on {}{}", node_name(state, node), given(task));
            words += &waits
                .map(|why| format!(", {}", short(world, why)))
                .unwrap_or_default();
        }
        (None, Some(reason)) => words += &format!(", waits: {}", short(world, reason)),
        (None, None) => words += ", unplaced",
    }
    if let Some((old, reason)) = task.plan.replaces() {
        words += &format!(", for {}: {}", task_name(world, &old), short(world, reason));
    }
    if task.plan.inherits.is_some() {
        words += ", in its place";
    }
    if let Some((since, delay_ms)) = task.plan.start_after() {
        let until = (since + delay_ms).ms_since(world.began);
        words += &format!(", held until {:.1}s", until as f64 / 1e3);
    }
    words
}

fn changed(world: &mut World, state: &State, was: &Task, is: &Task) {
    let name = world.names[&is.id].clone();
    if was.plan.desired != is.plan.desired {
        let mut words = format!("{name} desired {}", is.plan.desired);
        if let Some(reason) = is
            .plan
            .stop_reason
            .as_deref()
            .filter(|_| was.plan.stop_reason.is_none())
        {
            words += &format!(": {}", short(world, reason));
        }
        say(world, words);
    }
    leaves(world, &name, was, is);
    if was.plan.node != is.plan.node
        && let Some(node) = is.plan.node
    {
        let place = if is.plan.inherits.is_some() {
            ", in its predecessor's place"
        } else {
            ""
        };
        say(
            world,
            format!("{name} placed on {}{}{place}", node_name(state, node), given(is)),
        );
    }
    if was.plan.pending != is.plan.pending
        && let Some(reason) = is.plan.pending.as_deref()
    {
        let words = format!("{name} waits: {}", short(world, reason));
        say(world, words);
    }
    let bad = matches!(
        is.status.state,
        TaskState::Failed | TaskState::Rejected | TaskState::Orphaned | TaskState::Complete
    );
    if was.status.state != is.status.state && bad {
        say(world, format!("{name} {}", is.status.state));
    }
}

/// Formats a task's generic resources as ` with gpu=a`. Empty if it has none.
fn given(task: &Task) -> String {
    match task.plan.given.is_empty() {
        true => String::new(),
        false => format!(" with {}", generic::words(&task.plan.given)),
    }
}

fn leaves(world: &mut World, name: &str, was: &Task, is: &Task) {
    match (&was.plan.leaving, &is.plan.leaving) {
        (None, Some(_)) => say(world, format!("{name} leaves")),
        (Some(_), None) => say(world, format!("{name} stays")),
        (Some(was), Some(is)) if was != is => {
            let unheard: Vec<String> = is.unheard.iter().map(|node| world.nodes[node].clone()).collect();
            let words = match unheard.as_slice() {
                [] => format!("{name} drains"),
                some => format!("{name} drains, {} not waited for any longer", some.join(" ")),
            };
            say(world, words);
        }
        _ => {}
    }
}

fn service(world: &mut World, state: &State, was: &Service, is: &Service) {
    let number = |id| state.revision(id).map_or(0, |revision| revision.number);
    if was.revision != is.revision {
        say(world, format!("{}: wants r{}", is.name, number(is.revision)));
    }
    let stage = |service: &Service| service.rollout.as_ref().map(|r| (r.state, r.direction, r.to));
    if stage(was) != stage(is)
        && let Some(rollout) = &is.rollout
    {
        let direction = match rollout.direction {
            Direction::Update => "update",
            Direction::Rollback => "rollback",
        };
        let words = match rollout.state {
            RolloutState::Running => "begins",
            RolloutState::Paused => "paused",
            RolloutState::Completed => "completed",
        };
        let why = rollout
            .reason
            .as_ref()
            .map(|reason| format!(": {}", short(world, reason)));
        say(
            world,
            format!("{}: {direction} {words}{}", is.name, why.unwrap_or_default()),
        );
    }
    let waits_for = |service: &Service| {
        let running = service
            .rollout
            .as_ref()
            .filter(|r| r.state == RolloutState::Running);
        running.and_then(|rollout| rollout.reason.clone())
    };
    if let (true, Some(reason)) = (
        stage(was) == stage(is) && waits_for(was) != waits_for(is),
        waits_for(is),
    ) {
        say(
            world,
            format!("{}: update waits: {}", is.name, short(world, &reason)),
        );
    }
    let stands = |service: &Service| service.job.as_ref().map(|job| (job.iteration, job.state));
    if stands(was) != stands(is)
        && let Some(job) = &is.job
    {
        let why = job
            .reason
            .as_ref()
            .map(|reason| format!(": {}", short(world, reason)));
        let why = why.unwrap_or_default();
        say(world, format!("{}: job {}{why}", is.name, job.state));
    }
    let stops_first = |service: &Service| service.rollout.as_ref().and_then(|it| it.stop_first.clone());
    if let (None, Some(reason)) = (stops_first(was), stops_first(is)) {
        let why = short(world, &reason);
        say(world, format!("{}: stops old tasks first: {why}", is.name));
    }
    if was.good_revision != is.good_revision {
        say(
            world,
            format!("{}: r{} is good", is.name, is.good_revision.map_or(0, number)),
        );
    }
}

/// Formats a reason with names instead of ids.
fn short(world: &World, reason: &Reason) -> String {
    let mut words = reason.to_string();
    for (id, name) in &world.nodes {
        words = words.replace(&format!("node {id}"), name);
    }
    // Ids start with a timestamp, which has a leading zero in these tests.
    if words.contains("task 0") {
        for (id, name) in &world.names {
            words = words.replace(&format!("task {id}"), name);
        }
    }
    words
}

fn task_name(world: &World, id: &shoal_proto::id::TaskId) -> String {
    world.names.get(id).cloned().unwrap_or_else(|| "?".to_owned())
}

fn node_name(state: &State, id: NodeId) -> String {
    state
        .node(id)
        .map_or_else(|| "a removed node".to_owned(), |node| node.name().into_owned())
}

/// Summarizes the state without times or ids, so that runs with different timing can be compared.
pub(crate) fn outcome(world: &World) -> Vec<String> {
    let state = &world.state;
    let number = |id| state.revision(id).map_or(0, |revision| revision.number);
    let mut lines = Vec::new();
    for service in state.services() {
        let rollout = service.rollout.as_ref();
        let rollout = rollout.map(|it| (it.direction, it.state, number(it.to), it.failed_slots));
        let good = service.good_revision.map(number);
        lines.push(format!(
            "{} r{} {rollout:?} good {good:?}",
            service.name,
            number(service.revision)
        ));
        // Skip terminal tasks, because the time at which they are pruned varies.
        let open = |task: &&std::sync::Arc<Task>| !task.status.state.is_terminal();
        for task in state.tasks_of_service(service.id).filter(open) {
            let (slot, node) = (
                slot(state, task),
                task.plan.node.map(|node| node_name(state, node)),
            );
            lines.push(format!(
                "{slot} r{} {} desired {} on {node:?}",
                number(task.plan.revision),
                task.status.state,
                task.plan.desired
            ));
        }
    }
    for revision in state.stacks().flat_map(|stack| &stack.revisions) {
        let outcome = revision.outcome.as_ref().map(|outcome| outcome.state);
        lines.push(format!(
            "stack r{} {outcome:?} restores {:?}",
            revision.number, revision.restores
        ));
    }
    lines.extend(
        world
            .made
            .iter()
            .map(|(slot, many)| format!("{slot} had {many} tasks")),
    );
    lines.sort();
    lines
}

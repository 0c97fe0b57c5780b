//! Invariant 19: a node is never overcommitted, and a host port or a named generic resource, such as a GPU,
//! has one holder. A replacement that inherits its predecessor's reservation counts once together with it.

use std::collections::BTreeMap;

use shoal_proto::generic::Portion;
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::node::Node;
use shoal_proto::resources::Resources;
use shoal_proto::service::{HostPort, Protocol, share_an_address};
use shoal_proto::task::Task;

use super::{Transition, newly_placed};
use crate::state::State;

pub(super) fn check(transition: &Transition<'_>, found: &mut Vec<String>) {
    let mut asked = BTreeMap::<NodeId, Resources>::new();
    for task in newly_placed(transition) {
        if let Some(node) = task.plan.node {
            widen(
                asked.entry(node).or_default(),
                reserved_for(transition.after, task),
            );
        }
    }
    for (node, asked) in asked {
        check_reservations(transition.after, (node, asked), found);
        check_ports(transition.after, node, found);
        check_things(transition.after, node, found);
    }
}

/// Accessor for one kind of resource.
pub(super) type Amount = fn(&Resources) -> u64;

/// Every kind of resource, with its name for messages.
pub(super) const AMOUNTS: [(&str, Amount); 3] = [
    ("nano CPUs", |r| r.nano_cpus),
    ("bytes of memory", |r| r.memory_bytes),
    ("pids", |r| r.pids),
];

/// Returns the non-terminal tasks on a node.
pub(super) fn open_tasks(state: &State, node: NodeId) -> impl Iterator<Item = &Task> {
    state
        .tasks_on_node(node)
        .map(AsRef::as_ref)
        .filter(|task| !task.status.state.is_terminal())
}

/// Returns the total reservations on a node. An inherited reservation counts once.
pub(super) fn promised(state: &State, node: NodeId) -> Resources {
    let mut places = BTreeMap::<TaskId, Resources>::new();
    for task in open_tasks(state, node) {
        let place = places.entry(place_of(state, task)).or_default();
        widen(place, reserved_for(state, task));
    }
    let total = |amount: Amount| places.values().map(amount).sum::<u64>();
    Resources {
        nano_cpus: total(|r| r.nano_cpus),
        memory_bytes: total(|r| r.memory_bytes),
        pids: total(|r| r.pids),
    }
}

/// Returns how much of a resource the node offers to tasks, excluding the amount reserved for the host.
/// `None` if the node does not report the resource.
pub(super) fn limit(node: &Node, amount: Amount) -> Option<u64> {
    let all = amount(&node.status.description.as_ref()?.resources);
    let left = all.saturating_sub(amount(&node.plan.reserved));
    // A node reports zero for an unknown amount.
    (all > 0).then(|| left.max(1))
}

fn reserved_for(state: &State, task: &Task) -> Resources {
    let template = state.template_of(task);
    template
        .map(|template| template.resources.reservations)
        .unwrap_or_default()
}

fn widen(place: &mut Resources, by: Resources) {
    place.nano_cpus = place.nano_cpus.max(by.nano_cpus);
    place.memory_bytes = place.memory_bytes.max(by.memory_bytes);
    place.pids = place.pids.max(by.pids);
}

/// Checks only the resources that the new tasks reserve. A node that has lost capacity keeps its tasks, and
/// still accepts tasks that do not reserve that resource.
fn check_reservations(state: &State, (id, asked): (NodeId, Resources), found: &mut Vec<String>) {
    let Some(node) = state.node(id) else {
        return;
    };
    let promised = promised(state, id);
    for (what, amount) in AMOUNTS.into_iter().filter(|(_, amount)| amount(&asked) > 0) {
        let promised = amount(&promised);
        if let Some(limit) = limit(node, amount).filter(|limit| promised > *limit) {
            found.push(format!(
                "node {id} has {limit} {what} for tasks and promised {promised}"
            ));
        }
    }
}

/// Maximum length of an inheritance chain to follow.
const HEIRS_MAX: usize = 100;

/// Returns the task that first held this task's reservation: the start of its inheritance chain on the same
/// node, terminal or not.
fn place_of(state: &State, task: &Task) -> TaskId {
    let mut place = task;
    for _ in 0..HEIRS_MAX {
        let Some(id) = place.plan.inherits else {
            break;
        };
        match state.task(id) {
            Some(older) if older.plan.node == place.plan.node => place = older,
            Some(_) => break,
            None => return id,
        }
    }
    place.id
}

fn check_ports(state: &State, node: NodeId, found: &mut Vec<String>) {
    let mut holders = BTreeMap::<(Protocol, u16), (TaskId, &HostPort)>::new();
    for task in open_tasks(state, node) {
        let ports = state
            .template_of(task)
            .map(|template| template.host_ports.as_slice())
            .unwrap_or_default();
        for port in ports.iter().filter(|port| port.published_port != 0) {
            let place = place_of(state, task);
            let before = holders.insert((port.protocol, port.published_port), (place, port));
            if let Some((other, held)) = before
                && other != place
                && share_an_address(held.host_ip, port.host_ip)
            {
                let number = port.published_port;
                found.push(format!(
                    "port {number} of node {node} is given to {other} and {place}"
                ));
            }
        }
    }
}

/// Checks generic resources: each named one has one holder, and the discrete ones do not exceed the node's
/// count.
fn check_things(state: &State, node: NodeId, found: &mut Vec<String>) {
    let description = state.node(node).and_then(|node| node.status.description.as_ref());
    let Some(has) = description.and_then(|known| known.generic.as_ref()) else {
        return;
    };
    let mut holders = BTreeMap::<(&str, &str), TaskId>::new();
    let mut counts = BTreeMap::<(&str, TaskId), u64>::new();
    for task in open_tasks(state, node) {
        let place = place_of(state, task);
        for (kind, portion) in &task.plan.given {
            let names = match portion {
                Portion::Named(names) => names.as_slice(),
                Portion::Count(count) => {
                    let of_place = counts.entry((kind, place)).or_default();
                    *of_place = (*of_place).max(*count);
                    continue;
                }
            };
            for name in names {
                let other = holders
                    .insert((kind, name), place)
                    .filter(|other| *other != place);
                if let Some(other) = other {
                    found.push(format!(
                        "{kind} {name} of node {node} is given to {other} and {place}"
                    ));
                }
            }
        }
    }
    for (kind, portion) in has {
        let of_kind = counts
            .iter()
            .filter(|((counted, _), _)| *counted == kind.as_str());
        let given: u64 = of_kind.map(|(_, count)| count).sum();
        if let Portion::Count(limit) = portion
            && given > *limit
        {
            found.push(format!("node {node} has {limit} {kind} and gave {given}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::generic::{self, Things};
    use shoal_proto::resources::{ResourceSpec, Resources};
    use shoal_proto::service::{HostPort, Mode, Protocol, TaskTemplate};
    use shoal_proto::task::TaskState;

    use crate::fixture::Fixture;

    #[test]
    fn a_node_that_is_promised_beyond_its_memory_is_found() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let reservations = Resources {
            memory_bytes: 5 << 30,
            ..Resources::default()
        };
        let resources = ResourceSpec {
            reservations,
            ..ResourceSpec::default()
        };
        let template = TaskTemplate {
            resources,
            ..TaskTemplate::default()
        };
        let web = fixture.service_with("web", Mode::default(), template);
        let first = fixture.task(web, 1, Some(node), TaskState::Running);
        assert!(fixture.violated().is_empty());
        let heir = |task: &mut shoal_proto::task::Task| {
            task.plan.inherits = Some(first);
            task.plan.replaces = Some(Box::new((first, shoal_proto::reason::Reason::Updated)));
        };
        fixture.task_with(web, 1, Some(node), heir);
        assert!(fixture.violated().is_empty(), "the pair counts once");
        fixture.task(web, 2, Some(node), TaskState::Assigned);
        assert_eq!(fixture.violated(), ["capacity"]);
    }

    #[test]
    fn what_is_reserved_for_others_and_promised_to_a_task_is_found() {
        for (gib, expected) in [(3, None), (4, Some("capacity"))] {
            let mut fixture = Fixture::new();
            let node = fixture.node();
            fixture.edit_node(node, |node| node.plan.reserved.memory_bytes = gib << 30);
            let mut template = TaskTemplate::default();
            template.resources.reservations.memory_bytes = 5 << 30;
            let web = fixture.service_with("web", Mode::default(), template);
            fixture.task(web, 1, Some(node), TaskState::Assigned);
            assert_eq!(fixture.violated().first().copied(), expected);
        }
    }

    /// Adds a node with two GPUs and two licences, and a task that holds one of each.
    fn lent(fixture: &mut Fixture) -> (shoal_proto::id::NodeId, Things, shoal_proto::id::TaskId) {
        let node = fixture.node();
        fixture.lend(node, "gpu=a,b,licence=2");
        let given = generic::parse("gpu=a,licence=1").unwrap();
        let web = fixture.service("web", 3);
        let first = fixture.task_with(web, 1, Some(node), |task| task.plan.given = given.clone());
        (node, given, first)
    }

    #[test]
    fn a_card_that_is_given_twice_is_found() {
        let mut fixture = Fixture::new();
        let (node, given, first) = lent(&mut fixture);
        let web = fixture.service("next", 3);
        fixture.task_with(web, 1, Some(node), |task| {
            task.plan.given = given.clone();
            task.plan.inherits = Some(first);
        });
        assert!(fixture.violated().is_empty(), "the pair has it once");
        fixture.task_with(web, 2, Some(node), |task| {
            task.plan.given = generic::parse("gpu=b").unwrap();
        });
        assert!(fixture.violated().is_empty(), "there are two");
        fixture.task_with(web, 3, Some(node), |task| {
            task.plan.given = generic::parse("gpu=a").unwrap();
        });
        assert_eq!(fixture.violated(), ["capacity"]);
    }

    #[test]
    fn more_licences_than_there_are_are_found() {
        let mut fixture = Fixture::new();
        let (node, ..) = lent(&mut fixture);
        let web = fixture.service("next", 3);
        let two = generic::parse("licence=2").unwrap();
        fixture.task_with(web, 1, Some(node), |task| task.plan.given = two);
        assert_eq!(fixture.violated(), ["capacity"]);
    }

    #[test]
    fn a_host_port_that_is_given_twice_is_found() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let port = HostPort {
            protocol: Protocol::Tcp,
            container_port: 80,
            published_port: 80,
            host_ip: None,
        };
        let template = TaskTemplate {
            host_ports: vec![port],
            ..TaskTemplate::default()
        };
        let web = fixture.service_with("web", Mode::default(), template);
        fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.task(web, 2, Some(node), TaskState::Assigned);
        assert_eq!(fixture.violated(), ["capacity"]);
    }
}

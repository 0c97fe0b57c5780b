//! Invariant 19: a node is never overcommitted, and a host port or a named generic resource, such as a GPU,
//! has one holder. A replacement that inherits its predecessor's reservation counts once together with it.

use std::collections::BTreeMap;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::node::Node;
use shoal_proto::object::service::{HostPort, Protocol, addresses_overlap};
use shoal_proto::object::task::Task;
use shoal_proto::spec::generic::ResourceAmount;
use shoal_proto::spec::resources::Resources;

use super::{Transition, newly_placed};
use crate::state::State;

/// Checks each node to which one log entry assigns a task.
pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    // For each node that got a task, the largest amount of each resource that a new task reserves.
    let mut requested = BTreeMap::<NodeId, Resources>::new();
    for task in newly_placed(transition) {
        if let Some(node) = task.plan.node {
            raise_to(
                requested.entry(node).or_default(),
                reserved_for(transition.after, task),
            );
        }
    }
    for (node, requested) in requested {
        check_reservations(transition.after, node, requested, violations);
        check_ports(transition.after, node, violations);
        check_generic_resources(transition.after, node, violations);
    }
}

/// Accessor for one kind of resource.
pub(super) type ResourceAccessor = fn(&Resources) -> u64;

/// Every kind of resource, with its name for messages.
pub(super) const RESOURCE_KINDS: [(&str, ResourceAccessor); 3] = [
    ("nano CPUs", |r| r.nano_cpus),
    ("bytes of memory", |r| r.memory_bytes),
    ("pids", |r| r.pids),
];

/// Returns the non-terminal tasks on a node.
pub(super) fn active_tasks(state: &State, node: NodeId) -> impl Iterator<Item = &Task> {
    state
        .tasks_on_node(node)
        .map(AsRef::as_ref)
        .filter(|task| !task.status.state.is_terminal())
}

/// Returns the total reservations on a node. An inherited reservation counts once.
pub(super) fn total_reserved(state: &State, node: NodeId) -> Resources {
    let mut reservations = BTreeMap::<TaskId, Resources>::new();
    for task in active_tasks(state, node) {
        let reservation = reservations.entry(reservation_owner(state, task)).or_default();
        raise_to(reservation, reserved_for(state, task));
    }
    let total = |amount: ResourceAccessor| reservations.values().map(amount).sum::<u64>();
    Resources {
        nano_cpus: total(|r| r.nano_cpus),
        memory_bytes: total(|r| r.memory_bytes),
        pids: total(|r| r.pids),
    }
}

/// Returns how much of a resource the node offers to tasks, excluding the amount reserved for the host.
/// `None` if the node does not report the resource.
pub(super) fn limit(node: &Node, amount: ResourceAccessor) -> Option<u64> {
    let reported = amount(&node.status.description.as_ref()?.resources);
    let for_tasks = reported.saturating_sub(amount(&node.plan.reserved));
    // A node reports zero for an unknown amount.
    (reported > 0).then(|| for_tasks.max(1))
}

fn reserved_for(state: &State, task: &Task) -> Resources {
    let template = state.template_of(task);
    template
        .map(|template| template.resources.reservations)
        .unwrap_or_default()
}

/// Raises each amount in `reservation` to at least the amount in `minimum`.
fn raise_to(reservation: &mut Resources, minimum: Resources) {
    reservation.nano_cpus = reservation.nano_cpus.max(minimum.nano_cpus);
    reservation.memory_bytes = reservation.memory_bytes.max(minimum.memory_bytes);
    reservation.pids = reservation.pids.max(minimum.pids);
}

/// Checks only the resources that the new tasks reserve. A node that has lost capacity keeps its tasks, and
/// still accepts tasks that do not reserve that resource.
fn check_reservations(state: &State, id: NodeId, requested: Resources, violations: &mut Vec<String>) {
    let Some(node) = state.node(id) else {
        return;
    };
    let total_reserved = total_reserved(state, id);
    for (name, amount) in RESOURCE_KINDS
        .into_iter()
        .filter(|(_, amount)| amount(&requested) > 0)
    {
        let total_reserved = amount(&total_reserved);
        if let Some(limit) = limit(node, amount).filter(|limit| total_reserved > *limit) {
            violations.push(format!(
                "node {id} has {limit} {name} for tasks, but {total_reserved} are reserved"
            ));
        }
    }
}

/// Maximum length of an inheritance chain to follow.
const CHAIN_LEN_MAX: usize = 100;

/// Returns the task that first held this task's reservation: the start of its inheritance chain on the same
/// node, terminal or not.
fn reservation_owner(state: &State, task: &Task) -> TaskId {
    let mut owner = task;
    for _ in 0..CHAIN_LEN_MAX {
        let Some(id) = owner.plan.inherits_from else {
            break;
        };
        match state.task(id) {
            Some(older) if older.plan.node == owner.plan.node => owner = older,
            Some(_) => break,
            // The deleted task still identifies the chain.
            None => return id,
        }
    }
    owner.id
}

/// Checks that each fixed host port on `node` has one holder.
fn check_ports(state: &State, node: NodeId, violations: &mut Vec<String>) {
    let mut holders = BTreeMap::<(Protocol, u16), Vec<(TaskId, &HostPort)>>::new();
    for task in active_tasks(state, node) {
        let ports = state
            .template_of(task)
            .map(|template| template.host_ports.as_slice())
            .unwrap_or_default();
        for port in ports.iter().filter(|port| port.published_port != 0) {
            let owner = reservation_owner(state, task);
            let earlier = holders.entry((port.protocol, port.published_port)).or_default();
            let conflict = earlier
                .iter()
                .find(|(other, held)| *other != owner && addresses_overlap(held.host_ip, port.host_ip));
            if let Some((other, _)) = conflict {
                let number = port.published_port;
                violations.push(format!(
                    "port {number} of node {node} is allocated to both {other} and {owner}"
                ));
            }
            earlier.push((owner, port));
        }
    }
}

/// Checks generic resources: each named one has one holder, and the discrete ones do not exceed the node's
/// count.
fn check_generic_resources(state: &State, node: NodeId, violations: &mut Vec<String>) {
    let description = state.node(node).and_then(|node| node.status.description.as_ref());
    let Some(advertised) = description.and_then(|description| description.generic.as_ref()) else {
        return;
    };
    // The holder of each named resource by kind and name, and the discrete counts by kind and holder.
    let mut holders = BTreeMap::<(&str, &str), TaskId>::new();
    let mut counts = BTreeMap::<(&str, TaskId), u64>::new();
    for task in active_tasks(state, node) {
        let owner = reservation_owner(state, task);
        for (kind, amount) in &task.plan.generic_resources {
            let names = match amount {
                ResourceAmount::Named(names) => names.as_slice(),
                ResourceAmount::Count(count) => {
                    let owner_count = counts.entry((kind, owner)).or_default();
                    *owner_count = (*owner_count).max(*count);
                    continue;
                }
            };
            for name in names {
                let other = holders
                    .insert((kind, name), owner)
                    .filter(|other| *other != owner);
                if let Some(other) = other {
                    violations.push(format!(
                        "{kind} {name} of node {node} is allocated to both {other} and {owner}"
                    ));
                }
            }
        }
    }
    for (kind, amount) in advertised {
        let of_kind = counts
            .iter()
            .filter(|((counted, _), _)| *counted == kind.as_str());
        let allocated: u64 = of_kind.map(|(_, count)| count).sum();
        if let ResourceAmount::Count(limit) = amount
            && allocated > *limit
        {
            violations.push(format!(
                "node {node} has {limit} {kind}, but {allocated} are allocated"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::{HostPort, SchedulingMode, TaskTemplate};
    use shoal_proto::object::task::TaskState;
    use shoal_proto::spec::generic::{self, GenericResources};
    use shoal_proto::spec::resources::{ResourceSpec, Resources};

    use crate::fixture::Fixture;

    #[test]
    fn detects_overcommitted_memory() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        // The node has 8 GiB, so only one reservation of 5 GiB fits.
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
        let web = fixture.service_with("web", SchedulingMode::default(), template);
        let first = fixture.task(web, 1, Some(node), TaskState::Running);
        assert!(fixture.violations().is_empty());
        let replacement = |task: &mut shoal_proto::object::task::Task| {
            task.plan.inherits_from = Some(first);
            task.plan.replaces = Some(Box::new((first, shoal_proto::object::reason::Reason::Updated)));
        };
        fixture.task_with(web, 1, Some(node), replacement);
        assert!(fixture.violations().is_empty(), "the pair counts once");
        fixture.task(web, 2, Some(node), TaskState::Assigned);
        assert_eq!(fixture.violations(), ["capacity"]);
    }

    #[test]
    fn detects_use_of_memory_reserved_for_the_host() {
        // The node has 8 GiB, and the task reserves 5.
        for (gib, expected) in [(3, None), (4, Some("capacity"))] {
            let mut fixture = Fixture::new();
            let node = fixture.node();
            fixture.edit_node(node, |node| node.plan.reserved.memory_bytes = gib << 30);
            let mut template = TaskTemplate::default();
            template.resources.reservations.memory_bytes = 5 << 30;
            let web = fixture.service_with("web", SchedulingMode::default(), template);
            fixture.task(web, 1, Some(node), TaskState::Assigned);
            assert_eq!(fixture.violations().first().copied(), expected);
        }
    }

    /// Adds a node with two GPUs and two licences, and a task that holds one of each. Returns the node, the
    /// resources that the task holds, and the task.
    fn node_with_generic_resources(
        fixture: &mut Fixture,
    ) -> (shoal_proto::id::NodeId, GenericResources, shoal_proto::id::TaskId) {
        let node = fixture.node();
        fixture.advertise(node, "gpu=a,b,licence=2");
        let allocated = generic::parse("gpu=a,licence=1").unwrap();
        let web = fixture.service("web", 3);
        let first = fixture.task_with(web, 1, Some(node), |task| {
            task.plan.generic_resources = allocated.clone()
        });
        (node, allocated, first)
    }

    #[test]
    fn detects_a_gpu_allocated_twice() {
        let mut fixture = Fixture::new();
        let (node, allocated, first) = node_with_generic_resources(&mut fixture);
        let api = fixture.service("api", 3);
        fixture.task_with(api, 1, Some(node), |task| {
            task.plan.generic_resources = allocated.clone();
            task.plan.inherits_from = Some(first);
        });
        assert!(
            fixture.violations().is_empty(),
            "a task and its replacement share one GPU"
        );
        fixture.task_with(api, 2, Some(node), |task| {
            task.plan.generic_resources = generic::parse("gpu=b").unwrap();
        });
        assert!(fixture.violations().is_empty(), "the node has two GPUs");
        fixture.task_with(api, 3, Some(node), |task| {
            task.plan.generic_resources = generic::parse("gpu=a").unwrap();
        });
        assert_eq!(fixture.violations(), ["capacity"]);
    }

    #[test]
    fn detects_overcommitted_discrete_resources() {
        let mut fixture = Fixture::new();
        let (node, ..) = node_with_generic_resources(&mut fixture);
        let api = fixture.service("api", 3);
        let two_licences = generic::parse("licence=2").unwrap();
        fixture.task_with(api, 1, Some(node), |task| {
            task.plan.generic_resources = two_licences
        });
        assert_eq!(fixture.violations(), ["capacity"]);
    }

    #[test]
    fn detects_a_duplicate_host_port() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let port = HostPort::tcp(80, 80);
        let template = TaskTemplate {
            host_ports: vec![port],
            ..TaskTemplate::default()
        };
        let web = fixture.service_with("web", SchedulingMode::default(), template);
        fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.task(web, 2, Some(node), TaskState::Assigned);
        assert_eq!(fixture.violations(), ["capacity"]);
    }
}

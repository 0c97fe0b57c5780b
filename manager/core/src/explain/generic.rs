//! Explains shortages of generic resources such as GPUs: the counts, the current holders, and the tasks that
//! would have to release them.
//!
//! In these functions, `query` holds the pending task, and `view` is the scheduler's record of one node and
//! its usage. An obstacle is one reason why the scheduler rejects that node.

use shoal_proto::id::TaskId;
use shoal_proto::object::reason::Obstacle;
use shoal_proto::spec::generic::{GenericResources, Quantity, ResourceAmount, ResourceRequests};

use super::placement::PlacementQuery;
use crate::scheduler::generic::Inventory;
use crate::scheduler::node_view::NodeView;

/// Describes a generic resource obstacle with the node's inventory. Returns `None` for other obstacles.
pub(super) fn describe_obstacle(
    query: &PlacementQuery<'_>,
    view: &NodeView,
    obstacle: &Obstacle,
) -> Option<String> {
    match obstacle {
        Obstacle::GenericResources { kind, .. } => {
            let inventory = Inventory::new(view, kind, query.predecessor);
            let needs = &query.template.generic.get(kind)?.quantity;
            let (free, total) = (inventory.free(), inventory.total());
            let held = match inventory.holders().collect::<Vec<_>>().as_slice() {
                [] => String::new(),
                holders => format!(" (the rest is held by {})", query.ctx.task_names(holders)),
            };
            Some(format!(
                "the task needs {needs} {kind}, but the node has {free} free of {total}{held}"
            ))
        }
        Obstacle::NamedResource { kind, name, holder } => Some(match holder {
            Some(task) => format!("{kind} {name} is held by {}", query.ctx.task_names(&[*task])),
            None => format!("{obstacle} (it has {})", view.generic_resources()?.get(kind)?),
        }),
        _ => None,
    }
}

/// Returns the tasks of other services that hold this resource kind, or `None` if releasing all of them would
/// not be enough.
pub(super) fn blocking_tasks(query: &PlacementQuery<'_>, view: &NodeView, kind: &str) -> Option<Vec<TaskId>> {
    let is_of_other_service = |id: TaskId| query.is_of_other_service(id);
    let request = query.template.generic.get(kind)?;
    let inventory = Inventory::new(view, kind, query.predecessor);
    let holders = inventory
        .holders()
        .filter(|id| is_of_other_service(*id))
        .collect();
    inventory
        .without(is_of_other_service)
        .allocate(&request.quantity)
        .ok()?;
    Some(holders)
}

/// Returns the number of free units, as a smaller request that would fit. Returns `None` if none are free or
/// the task requests specific units.
pub(super) fn reduced_count(query: &PlacementQuery<'_>, view: &NodeView, kind: &str) -> Option<u64> {
    let request = query.template.generic.get(kind)?;
    let free = Inventory::new(view, kind, query.predecessor).free();
    let is_count = matches!(request.quantity, Quantity::Count(_) | Quantity::All);
    (is_count && free > 0).then_some(free)
}

/// Returns the minimum generic resources that a node needs to satisfy the requests.
pub(super) fn minimum_for(requests: &ResourceRequests) -> GenericResources {
    let amount = |quantity: &Quantity| match quantity {
        Quantity::Count(count) => ResourceAmount::Count(*count),
        Quantity::All => ResourceAmount::Count(1),
        Quantity::Specific(units) => ResourceAmount::Named(units.clone()),
    };
    requests
        .iter()
        .map(|(kind, request)| (kind.clone(), amount(&request.quantity)))
        .collect()
}

/// Formats an amount, such as `2 gpu` or `gpu GPU-1,GPU-2`.
pub(super) fn format_amount(kind: &str, amount: &ResourceAmount) -> String {
    match amount {
        ResourceAmount::Count(count) => format!("{count} {kind}"),
        ResourceAmount::Named(_) => format!("{kind} {amount}"),
    }
}

/// Formats the node's free amount of each kind, such as `1 of 2 gpu`.
pub(super) fn free_summary(view: &NodeView) -> Vec<String> {
    let kinds = view.generic_resources().into_iter().flatten();
    let format_kind = |(kind, _): (&String, &ResourceAmount)| {
        let inventory = Inventory::new(view, kind, None);
        format!("{} of {} {kind}", inventory.free(), inventory.total())
    };
    kinds.map(format_kind).collect()
}

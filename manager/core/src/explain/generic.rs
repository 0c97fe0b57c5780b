//! Explains shortages of generic resources such as GPUs: the counts, the current holders, and the tasks that
//! would have to release them.

use shoal_proto::id::TaskId;
use shoal_proto::object::reason::Obstacle;
use shoal_proto::spec::generic::{GenericResources, Quantity, ResourceAmount, ResourceRequests};

use super::ExplainContext;
use super::placement::PlacementQuery;
use crate::scheduler::generic::Inventory;
use crate::scheduler::node_view::NodeView;

/// Maximum number of holders listed by name. The rest are counted.
const HOLDERS_MAX: usize = 5;

/// Describes a generic resource obstacle, such as `0 of 2 gpu free, needs 1: held by train.1`. Returns `None`
/// for other obstacles.
pub(super) fn describe_obstacle(
    ctx: &ExplainContext<'_>,
    query: &PlacementQuery<'_>,
    view: &NodeView,
    obstacle: &Obstacle,
) -> Option<String> {
    match obstacle {
        Obstacle::GenericResources { kind, .. } => {
            let inventory = Inventory::new(view, kind, query.predecessor);
            let needs = &query.revision.template.generic.get(kind)?.quantity;
            let (free, size) = (inventory.free(), inventory.total());
            let holders: Vec<TaskId> = inventory.holders().collect();
            let held = match holders.as_slice() {
                [] => String::new(),
                some => format!(": held by {}", task_names(ctx, some)),
            };
            Some(format!("{free} of {size} {kind} free, needs {needs}{held}"))
        }
        Obstacle::NamedResource {
            kind,
            name,
            holder: Some(task),
        } => Some(format!("{kind} {name} is held by {}", task_names(ctx, &[*task]))),
        Obstacle::NamedResource {
            kind,
            name,
            holder: None,
        } => {
            let has = view.generic_resources().and_then(|resources| resources.get(kind));
            let has = has.map(|has| format!(" (it has {has})")).unwrap_or_default();
            Some(format!("has no {kind} {name}{has}"))
        }
        _ => None,
    }
}

/// Formats the names of up to `HOLDERS_MAX` tasks, and the number of remaining ones.
pub(super) fn task_names(ctx: &ExplainContext<'_>, tasks: &[TaskId]) -> String {
    let name = |id: &TaskId| {
        ctx.task(*id)
            .map_or_else(|| id.to_string(), |task| ctx.task_name(task))
    };
    let shown: Vec<String> = tasks.iter().take(HOLDERS_MAX).map(name).collect();
    match tasks.len().saturating_sub(HOLDERS_MAX) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Returns the tasks of other services that hold this resource kind, or `None` if releasing all of them would
/// not be enough.
pub(super) fn blocking_tasks(
    ctx: &ExplainContext<'_>,
    query: &PlacementQuery<'_>,
    view: &NodeView,
    kind: &str,
) -> Option<Vec<TaskId>> {
    let is_other = |id: TaskId| {
        let task = ctx.task(id);
        task.is_some_and(|task| task.plan.service != query.task.plan.service)
    };
    let request = query.revision.template.generic.get(kind)?;
    let inventory = Inventory::new(view, kind, query.predecessor);
    let holders = inventory.holders().filter(|id| is_other(*id)).collect();
    inventory.without(is_other).allocate(&request.quantity).ok()?;
    Some(holders)
}

/// Returns the number of free units, as a smaller request that would fit. Returns `None` if none are free or
/// the task requests specific units.
pub(super) fn reduced_count(query: &PlacementQuery<'_>, view: &NodeView, kind: &str) -> Option<u64> {
    let request = query.revision.template.generic.get(kind)?;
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

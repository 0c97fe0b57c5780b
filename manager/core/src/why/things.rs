//! Explains shortages of generic resources such as GPUs: the counts, the current holders, and the tasks that
//! would have to release them.

use shoal_proto::generic::{Portion, Quantity, Things, Wishes};
use shoal_proto::id::TaskId;
use shoal_proto::reason::Obstacle;

use super::Look;
use super::verdict::Asked;
use crate::scheduler::generic::Shelf;
use crate::scheduler::node_view::NodeView;

/// Maximum number of holders listed by name. The rest are counted.
const HOLDERS_MAX: usize = 5;

/// Describes a generic resource obstacle, such as `0 of 2 gpu free, needs 1: held by train.1`. Returns `None`
/// for other obstacles.
pub(super) fn say(
    look: &Look<'_>,
    asked: &Asked<'_>,
    view: &NodeView,
    obstacle: &Obstacle,
) -> Option<String> {
    match obstacle {
        Obstacle::Things { kind, .. } => {
            let shelf = Shelf::of(view, kind, asked.old);
            let needs = &asked.revision.template.generic.get(kind)?.quantity;
            let (free, size) = (shelf.free(), shelf.size());
            let holders: Vec<TaskId> = shelf.holders().collect();
            let held = match holders.as_slice() {
                [] => String::new(),
                some => format!(": held by {}", names(look, some)),
            };
            Some(format!("{free} of {size} {kind} free, needs {needs}{held}"))
        }
        Obstacle::Thing {
            kind,
            name,
            holder: Some(task),
        } => Some(format!("{kind} {name} is held by {}", names(look, &[*task]))),
        Obstacle::Thing {
            kind,
            name,
            holder: None,
        } => {
            let has = view.things().and_then(|things| things.get(kind));
            let has = has.map(|has| format!(", but {has}")).unwrap_or_default();
            Some(format!("has no {kind} {name}{has}"))
        }
        _ => None,
    }
}

/// Formats the names of up to `HOLDERS_MAX` tasks, and the number of remaining ones.
pub(super) fn names(look: &Look<'_>, tasks: &[TaskId]) -> String {
    let name = |id: &TaskId| {
        look.task(*id)
            .map_or_else(|| id.to_string(), |task| look.task_name(task))
    };
    let shown: Vec<String> = tasks.iter().take(HOLDERS_MAX).map(name).collect();
    match tasks.len().saturating_sub(HOLDERS_MAX) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Returns the tasks of other services that hold this resource kind, or `None` if releasing all of them would
/// not be enough.
pub(super) fn in_the_way(
    look: &Look<'_>,
    asked: &Asked<'_>,
    view: &NodeView,
    kind: &str,
) -> Option<Vec<TaskId>> {
    let is_other = |id: TaskId| {
        let task = look.task(id);
        task.is_some_and(|task| task.plan.service != asked.task.plan.service)
    };
    let wish = asked.revision.template.generic.get(kind)?;
    let shelf = Shelf::of(view, kind, asked.old);
    let holders = shelf.holders().filter(|id| is_other(*id)).collect();
    shelf.without(is_other).give(&wish.quantity).ok()?;
    Some(holders)
}

/// Returns the number of free units, as a smaller request that would fit. Returns `None` if none are free or
/// the task requests specific units.
pub(super) fn fewer(asked: &Asked<'_>, view: &NodeView, kind: &str) -> Option<u64> {
    let wish = asked.revision.template.generic.get(kind)?;
    let free = Shelf::of(view, kind, asked.old).free();
    let some = matches!(wish.quantity, Quantity::Count(_) | Quantity::All);
    (some && free > 0).then_some(free)
}

/// Returns the minimum generic resources that a node needs to satisfy the requests.
pub(super) fn enough(wishes: &Wishes) -> Things {
    let portion = |quantity: &Quantity| match quantity {
        Quantity::Count(count) => Portion::Count(*count),
        Quantity::All => Portion::Count(1),
        Quantity::These(names) => Portion::Named(names.clone()),
    };
    wishes
        .iter()
        .map(|(kind, wish)| (kind.clone(), portion(&wish.quantity)))
        .collect()
}

/// Formats an amount, such as `2 gpu` or `gpu GPU-1,GPU-2`.
pub(super) fn one_kind(kind: &str, portion: &Portion) -> String {
    match portion {
        Portion::Count(count) => format!("{count} {kind}"),
        Portion::Named(_) => format!("{kind} {portion}"),
    }
}

/// Formats the node's free amount of each kind, such as `1 of 2 gpu`.
pub(super) fn left(view: &NodeView) -> Vec<String> {
    let kinds = view.things().into_iter().flatten();
    let left = |(kind, _): (&String, &Portion)| {
        let shelf = Shelf::of(view, kind, None);
        format!("{} of {} {kind}", shelf.free(), shelf.size())
    };
    kinds.map(left).collect()
}

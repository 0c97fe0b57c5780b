//! Computes the desired slots of a replicated service. Scaling up uses the lowest free slot numbers, and
//! scaling down removes the least useful tasks first. The caller creates and stops the tasks.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::NodeId;
use shoal_proto::service::SlotKey;

use super::draft::Draft;
use super::restart;
use super::scope::Scope;
use super::slot::Facts;
use super::{Roster, Surplus};

/// The order in which slots are removed on scale-down. Later variants are removed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Worth {
    Running,
    Leaving,
    Assigned,
    Lost,
    Unassigned,
    Spent,
}

/// Returns the desired slots of a service with this many replicas.
#[must_use]
pub(super) fn roster(
    draft: &Draft<'_>,
    scope: &Scope<'_>,
    slots: &BTreeMap<SlotKey, Facts<'_>>,
    replicas: u64,
) -> Roster {
    let mut kept: Vec<SlotKey> = filled(draft, scope, slots);
    let wanted = usize::try_from(replicas).unwrap_or(usize::MAX);
    if kept.len() > wanted {
        kept = most_worth(scope, slots, kept);
        kept.truncate(wanted);
    }
    let missing = wanted - kept.len();
    let kept: BTreeSet<SlotKey> = kept.into_iter().collect();
    let free = (1_u64..).map(SlotKey::Number).filter(|key| !kept.contains(key));
    let create = free.take(missing.min(draft.budget)).collect();
    let surplus = slots.keys().copied().filter(|key| !kept.contains(key));
    let surplus = surplus.map(|key| (key, Surplus::ScaledDown)).collect();
    Roster {
        kept,
        create,
        surplus,
        more: missing > draft.budget,
    }
}

/// Returns the slots that have an active task or have exhausted their restarts.
fn filled(draft: &Draft<'_>, scope: &Scope<'_>, slots: &BTreeMap<SlotKey, Facts<'_>>) -> Vec<SlotKey> {
    let policy = &scope.service.settings.restart;
    let spent = |key: SlotKey| {
        draft
            .slot(scope.service.id, key)
            .is_some_and(|slot| restart::is_spent(policy, slot))
    };
    let filled = slots
        .values()
        .filter(|facts| facts.main.is_some() || spent(facts.key));
    filled.map(|facts| facts.key).collect()
}

/// Sorts slots so that those to keep come first: by task state, then by fewest replicas on the same node,
/// then by lowest number. The primary of a stateful service tends to have a low slot number.
fn most_worth(scope: &Scope<'_>, slots: &BTreeMap<SlotKey, Facts<'_>>, kept: Vec<SlotKey>) -> Vec<SlotKey> {
    let mut copies: BTreeMap<NodeId, u64> = BTreeMap::new();
    let mut ranked: Vec<(Worth, u64, SlotKey)> = Vec::new();
    let mut order = kept;
    order.sort_by_cached_key(|key| (slots.get(key).map(|facts| worth(scope, facts)), *key));
    for key in order {
        let Some(facts) = slots.get(&key) else {
            continue;
        };
        let nth = facts.main.and_then(|main| main.plan.node).map_or(0, |node| {
            let nth = copies.entry(node).or_default();
            *nth += 1;
            *nth
        });
        ranked.push((worth(scope, facts), nth, key));
    }
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, _, key)| key).collect()
}

fn worth(scope: &Scope<'_>, facts: &Facts<'_>) -> Worth {
    match facts.main {
        None => Worth::Spent,
        Some(main) if main.plan.node.is_none() => Worth::Unassigned,
        Some(main) if !scope.standing(main).is_fine() => Worth::Lost,
        // Prefer to remove a task that is already draining its connections.
        Some(main) if facts.is_running() && main.plan.leaving.is_some() => Worth::Leaving,
        Some(_) if facts.is_running() => Worth::Running,
        Some(_) => Worth::Assigned,
    }
}

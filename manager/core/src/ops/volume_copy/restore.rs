//! Records a restore, and decides whether the services use the restored copy.
//!
//! | the copy in use | the restored copy |
//! | --- | --- |
//! | is on the same node | replaces it |
//! | is on a node that is up | is a spare, unless the operator switches to it |
//! | is on a lost node, and belongs to one service that has no other volume | is used, unless that node returns first with a copy not known to be stale |
//! | is on a lost node, and is *tied* to further services or volumes | is a spare until all tied volumes are restored on its node |
//!
//! Tied volumes switch in one transaction. Otherwise one service could follow a restored copy, and another one return
//! to the old copy with its node.

use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::volume::{CopyRecord, CopyStage, Volume};

use super::choice::{cancel_first_placements, record_on, refuse, replaced_record, switch_records, switched};
use super::{Sightings, adopted, is_gone, successor};
use crate::ops::volume_move::{services, tied_volumes};
use crate::ops::{PlanContext, PlanError};
use crate::scheduler::volumes::{is_withheld, volume_node_of};
use crate::state::predicates::is_global;
use crate::state::{State, Transaction};
use crate::text;

/// Records that a backup was restored on `node`. With `switch`, the services use that copy in any case.
pub fn restored(
    plan: &mut PlanContext<'_>,
    name: &str,
    node: NodeId,
    switch: bool,
) -> Result<Transaction, PlanError> {
    let (state, existing) = (plan.state, record_on(plan.state, name, node));
    let tied = tied_copies(state, name, node);
    if tied
        .first()
        .is_some_and(|used| switch || is_gone(state, used.node))
    {
        match tied_switches(plan, &tied, node, switch) {
            Some(switches) if switch => return switch_records(state, switches),
            Some(switches) => return Ok(switched(state, switches)),
            None if switch => {
                return refuse(format!(
                    "the services of volume {name} also need {}: restore the other volumes on that node first, without --use",
                    text::volumes(&names(&tied[1..]))
                ));
            }
            None => {}
        }
    }
    let switch = switch || (tied.is_empty() && is_lost_and_stale(state, name, node));
    let replaced = match switch {
        true => replaced_record(state, name, node, None)?,
        false => existing.cloned(),
    };
    let old = replaced.unwrap_or_else(|| first_record(plan, name, node));
    let mut next = filled(plan, &old, node);
    if switch {
        return switch_records(state, vec![(old, next)]);
    }
    let mut transaction = Transaction::new();
    if let Some(copy) = next
        .copy
        .as_mut()
        .filter(|_| existing.is_none_or(|volume| volume.is_spare()))
    {
        let used = state.volumes_named(name).filter(|volume| !volume.is_spare());
        let (lost, reachable): (Vec<_>, Vec<_>) = used.partition(|volume| is_gone(state, volume.node));
        copy.is_spare = !tied.is_empty() || (lost.is_empty() && !reachable.is_empty());
        copy.identity.lineage = copy.identity.data;
        if let [lost] = lost[..] {
            copy.identity.lineage = lost.identity().lineage;
            if !copy.is_spare {
                transaction.put(as_spare(lost));
            }
        }
    }
    cancel_first_placements(state, &mut transaction, [&next]);
    transaction.put(next);
    Ok(transaction)
}

/// Returns whether the only copy in use is on a lost node other than `node`, and a newer one has been seen.
fn is_lost_and_stale(state: &State, name: &str, node: NodeId) -> bool {
    let used: Vec<_> = state
        .volumes_named(name)
        .filter(|volume| !volume.is_spare())
        .collect();
    matches!(used[..], [used] if used.node != node
        && is_gone(state, used.node)
        && used.copy_record().others.iter().any(|other| other.is_newer))
}

/// Returns the record for a node that has none of this name.
fn first_record(plan: &mut PlanContext<'_>, name: &str, node: NodeId) -> Arc<Volume> {
    let (state, volume) = (plan.state, adopted(plan, name, node, &Sightings::new()));
    // The scheduler prefers a service's own copies, so this one gets the owner of the copy in use.
    let owner = state.volumes_named(name).find(|other| !other.is_spare());
    let user = || services(state, &volume).next().map(|(service, _)| service.id);
    let service = owner
        .map(|other| other.service)
        .or_else(user)
        .unwrap_or(volume.service);
    Arc::new(Volume { service, ..volume })
}

/// Returns the record of the restored copy that follows `old`.
fn filled(plan: &mut PlanContext<'_>, old: &Volume, node: NodeId) -> Volume {
    let mut copy = successor(plan.state, plan.now, old, &Sightings::new());
    copy.identity.data = plan.ids.volume(plan.now);
    copy.stage = CopyStage::Recognised;
    Volume {
        node,
        restored_at: Some(plan.now),
        copy: Some(copy),
        ..old.clone()
    }
}

fn as_spare(volume: &Volume) -> Volume {
    Volume {
        copy: Some(CopyRecord {
            is_spare: true,
            ..volume.copy_record()
        }),
        ..volume.clone()
    }
}

/// Returns the only copy of this name in use, followed by the volumes that are tied to it. Returns none if that copy is
/// on `node`, or has at most one service and no companion.
fn tied_copies(state: &State, name: &str, node: NodeId) -> Vec<Arc<Volume>> {
    let used: Vec<_> = state
        .volumes_named(name)
        .filter(|volume| !volume.is_spare())
        .collect();
    let [used] = used[..] else {
        return Vec::new();
    };
    let users: Vec<_> = services(state, used).map(|(service, _)| service).collect();
    // A host path cannot be restored. Its services wait until an operator has chosen its node too.
    let tied = tied_volumes(state, used, |other| {
        !other.is_spare() && other.host_path().is_none()
    });
    let can_switch = used.node != node && !users.iter().any(|service| is_global(service));
    match can_switch && (tied.len() > 1 || users.len() > 1) {
        true => tied,
        false => Vec::new(),
    }
}

/// Returns each tied record with its successor on `node`, if the first is the last one to be restored there. Without an
/// operator's `switch`, a spare counts only if it was restored for the lost copy.
fn tied_switches(
    plan: &mut PlanContext<'_>,
    tied: &[Arc<Volume>],
    node: NodeId,
    switch: bool,
) -> Option<Vec<(Arc<Volume>, Volume)>> {
    let state = plan.state;
    let is_restored = |old: &Arc<Volume>| {
        record_on(state, &old.name, node).is_some_and(|spare| {
            let (own, lost) = (spare.identity(), old.identity());
            spare.is_spare()
                && spare.restored_at.is_some()
                && spare.problem().is_none()
                && (switch || (own.lineage == lost.lineage && own.since > lost.since))
        })
    };
    let switches = tied.iter().map(|old| (Arc::clone(old), filled(plan, old, node)));
    tied[1..].iter().all(is_restored).then(|| switches.collect())
}

fn names(volumes: &[Arc<Volume>]) -> Vec<String> {
    volumes.iter().map(|volume| volume.name.clone()).collect()
}

/// Returns a warning if the services do not use the copy that was just restored on `node`.
pub fn unused_restore_warning(state: &State, name: &str, node: NodeId) -> Option<String> {
    let own = record_on(state, name, node)?;
    let used = state
        .volumes_named(name)
        .filter(|volume| volume.node != node && !volume.is_spare());
    let nodes: Vec<_> = used.map(|volume| text::node_name(state, volume.node)).collect();
    // Below the level of identities, only the slots show which copy is in use.
    let is_pinned_here = services(state, own).any(|(service, template)| {
        is_global(service)
            || state
                .slots_of(service.id)
                .any(|slot| volume_node_of(state, slot, template) == Some(node))
    });
    if nodes.is_empty() || (is_pinned_here && !is_withheld(state, own)) || !own.is_spare() {
        return None;
    }
    let user = services(state, own).next().map_or_else(
        || "the next deploy".to_owned(),
        |(service, _)| format!("service {}", service.name),
    );
    let problem = format!(
        "{user} still uses the copy of volume {name} on {}, not the restored one",
        text::list(&nodes)
    );
    let (mut tied, target) = (
        tied_copies(state, name, node),
        text::node_for_command(state, node),
    );
    let all = match tied.is_empty() {
        true => name.to_owned(),
        false => names(&tied).join(" "),
    };
    tied.retain(|volume| record_on(state, &volume.name, node).is_none());
    Some(match tied.is_empty() {
        true => format!(
            "{problem}: switch with `shoal volume use --node {target} {all}`, or delete it with `shoal volume rm --node \
             {target} {name}`"
        ),
        false => format!(
            "{problem}: also restore {} on that node, the last one with --use, or give that data up with `shoal volume use --empty \
             --node {target} {all}`",
            text::volumes(&names(&tied))
        ),
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};

    use super::*;
    use crate::controllers::housekeeping::delete_node;
    use crate::explain::ExplainContext;
    use crate::fixture::{Fixture, volume_mount};
    use crate::ids::IdSource;
    use crate::leader::Leader;
    use crate::ops::volume_copy::removed;

    /// Returns the services `one` with volume `x`, and `both` with `x` and `y`, on the first of three nodes.
    fn cluster() -> (Fixture, [NodeId; 3]) {
        let mut fixture = Fixture::new();
        let first = fixture.node();
        for (name, volumes) in [("one", &["x"][..]), ("both", &["x", "y"])] {
            let mut template = TaskTemplate::default();
            template.container.mounts = volumes.iter().map(|name| volume_mount(name)).collect();
            fixture.service_with(name, SchedulingMode::default(), template);
            settle(&mut fixture);
        }
        let nodes = [first, fixture.node(), fixture.node()];
        (fixture, nodes)
    }

    /// Returns the nodes of the tasks that should run.
    fn settle(fixture: &mut Fixture) -> Vec<NodeId> {
        fixture.settle(&mut Leader::new(IdSource::from_seed(fixture.state.index())));
        let active = fixture
            .state
            .tasks()
            .filter(|task| task.plan.desired.wants_to_run());
        active.filter_map(|task| task.plan.node).collect()
    }

    /// Returns the warning or the error.
    fn restore(fixture: &mut Fixture, name: &str, node: NodeId, switch: bool) -> Option<String> {
        fixture.now = fixture.now + 1;
        let Fixture { state, ids, now, .. } = fixture;
        match restored(
            &mut PlanContext {
                state,
                ids,
                now: *now,
            },
            name,
            node,
            switch,
        ) {
            Ok(transaction) => fixture.transaction(|it| *it = transaction).unwrap(),
            Err(error) => return Some(error.message),
        };
        unused_restore_warning(&fixture.state, name, node)
    }

    #[test]
    fn services_follow_tied_volumes_only_once_all_are_restored_on_one_node() {
        let (mut fixture, [a, b, c]) = cluster();
        // A spare from before the loss does not count.
        restore(&mut fixture, "y", b, false).unwrap();
        fixture.mark_down(a);
        let warning = restore(&mut fixture, "x", b, false).unwrap();
        assert!(warning.contains("`shoal volume use --node n2 x y`"), "{warning}");
        let warning = restore(&mut fixture, "y", c, false).unwrap();
        assert!(
            warning.contains("also restore volume x on that node"),
            "{warning}"
        );
        assert_eq!(settle(&mut fixture), [a, a]);
        assert_eq!(restore(&mut fixture, "x", c, false), None);
        assert_eq!(settle(&mut fixture), [c, c]);
        assert!(fixture.state.volumes().all(|volume| volume.node != a));
    }

    fn advice(fixture: &Fixture, service: &str) -> String {
        let id = fixture.state.service_named(service).unwrap().id;
        let why = ExplainContext::new(&fixture.state, fixture.now)
            .explain_service(id)
            .unwrap();
        Vec::from_iter(why.fixes.into_iter().flat_map(|fix| fix.commands)).join("\n")
    }

    #[test]
    fn advice_for_one_service_covers_the_tied_volumes() {
        let (mut fixture, [a, ..]) = cluster();
        fixture.mark_down(a);
        settle(&mut fixture);
        let advice = advice(&fixture, "one");
        assert!(advice.contains(&format!("rm --force --node {a} x y")), "{advice}");
    }

    #[test]
    fn a_service_does_not_take_a_restored_copy_while_another_uses_a_new_one() {
        let (mut fixture, [a, b, c]) = cluster();
        let mut transaction = Transaction::new();
        delete_node(
            &mut transaction,
            &fixture.state,
            fixture.state.node(a).unwrap(),
            fixture.now,
        );
        fixture.transactions(vec![transaction]);
        settle(&mut fixture);
        fixture.transactions(vec![removed(&fixture.state, "x", a)]);
        let [fresh] = settle(&mut fixture)[..] else {
            panic!("only `one` can start");
        };
        let other = if fresh == b { c } else { b };
        restore(&mut fixture, "y", other, false);
        let warning = restore(&mut fixture, "x", other, false).unwrap();
        assert!(warning.contains("not the restored one"), "{warning}");
        assert_eq!(settle(&mut fixture), [fresh]);
        let advice = advice(&fixture, "both");
        assert!(advice.contains("shoal volume use --node n"), "{advice}");
    }

    #[test]
    fn a_switch_needs_all_tied_volumes() {
        let (mut fixture, [_, b, _]) = cluster();
        let error = restore(&mut fixture, "x", b, true).unwrap();
        assert!(error.contains("also need volume y"), "{error}");
        restore(&mut fixture, "y", b, false).unwrap();
        assert_eq!(restore(&mut fixture, "x", b, true), None);
        assert_eq!(settle(&mut fixture), [b, b]);
    }
}

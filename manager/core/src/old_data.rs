//! Reads the state of earlier releases.
//!
//! A new leader commits the [`migration`] before it does anything else, so the rest of the core can rely on the result:
//!
//! - The cluster has at least the level of the previous release.
//! - Every operator has a name. Releases up to 0.4.0 admitted *contexts* without one, by a shared token.
//!
//! The other functions interpret the data that the migration leaves as it is.

use shoal_proto::digest::Digest;
use shoal_proto::id::OperatorId;
use shoal_proto::level;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::operator::{Operator, OperatorRole, Rights};
use shoal_proto::object::service::{Service, ServiceSettings};
use shoal_proto::object::target::EarlierPorts;
use shoal_proto::object::update::{RolloutDirection, UpdateOrder};

use crate::ports::{Occasion, has_differences, has_same_frontends, is_same_version, rebase};
use crate::state::{Object, State, Transaction};

/// Plans what is left of the migration, the level first. Each object has its own transaction, because the contexts may
/// not fit in one log entry.
pub fn migration(state: &State) -> Vec<Transaction> {
    let mut transactions = Vec::new();
    let Some(cluster) = state.cluster() else {
        return transactions;
    };
    if cluster.level < level::PREVIOUS {
        transactions.push(write(Cluster {
            level: level::PREVIOUS,
            ..Cluster::clone(cluster)
        }));
    }
    for context in state.operators().filter(|operator| operator.name.is_none()) {
        let revoked_with_token = cluster.shared_access_revoked.then_some(state.newest_time());
        transactions.push(write(Operator {
            revoked_at: context.revoked_at.or(revoked_with_token),
            ..named(Operator::clone(context))
        }));
    }
    transactions
}

fn write(object: impl Into<Object>) -> Transaction {
    let mut transaction = Transaction::new();
    transaction.put(object);
    transaction
}

/// Makes a named operator of a context of the shared token.
fn named(context: Operator) -> Operator {
    Operator {
        name: Some(format!("context-{}", context.id)),
        used_shared_token: true,
        ..context
    }
}

/// Returns the record for a context of release 0.1.0, which kept none. It is an admin.
pub(crate) fn unrecorded_context(id: OperatorId, key: Digest) -> Operator {
    named(Operator {
        key: Some(key),
        ..Operator::new(id, Rights::for_role(OperatorRole::Admin))
    })
}

/// Returns whether an operator is revoked, in a state that may not be migrated yet, such as a backup's.
pub(crate) fn is_revoked(state: &State, operator: &Operator) -> bool {
    operator.revoked_at.is_some() || (operator.name.is_none() && !admits_contexts(state))
}

/// Returns whether an operator's record must never be deleted, because a revoked context would be an admin without it.
/// Such records cannot pile up, because the shared token admits nobody any more.
pub(crate) fn is_permanent(state: &State, operator: &Operator) -> bool {
    operator.used_shared_token && operator.revoked_at.is_some() && admits_contexts(state)
}

fn admits_contexts(state: &State) -> bool {
    state
        .cluster()
        .is_some_and(|cluster| !cluster.shared_access_revoked)
}

/// Keeps an unset order when a rollback restores settings of level 4, which would roll the service back stop-first.
pub(crate) fn keep_unset_order(restored: &mut ServiceSettings, current: &ServiceSettings) {
    let pairs = [
        (&mut restored.update, &current.update),
        (&mut restored.rollback, &current.rollback),
    ];
    for (restored, current) in pairs {
        if (restored.order, current.order) == (UpdateOrder::StopFirstInUpdates, UpdateOrder::Auto) {
            restored.order = UpdateOrder::Auto;
        }
    }
}

/// Returns the settings from before the last rollout, if that changed the frontends.
pub(crate) fn saved_settings(service: &Service) -> Option<&ServiceSettings> {
    let rollout = service.rollout.as_ref()?;
    let is_restored = |name| service.settings_changed_at.get(name) == Some(&rollout.started_at);
    let saved = match rollout.direction {
        RolloutDirection::Update => &service.rollback_settings,
        RolloutDirection::Rollback if is_restored("routes") || is_restored("ingress_ports") => {
            &service.previous_settings
        }
        RolloutDirection::Rollback => return None,
    };
    saved
        .as_deref()
        .filter(|saved| !has_same_frontends(saved, &service.settings))
}

/// Returns the ports of the version before the current one, for a service that was last updated below level 4. It has no
/// record of them, only its saved settings.
pub(crate) fn inferred_ports(state: &State, service: &Service) -> Option<EarlierPorts> {
    let (saved, rollout) = (saved_settings(service)?, service.rollout.as_ref()?);
    let (from, current) = (state.revision(rollout.from)?, state.revision(service.revision)?);
    let is_update = rollout.direction == RolloutDirection::Update;
    if is_same_version(&from.template, &current.template) || !is_update {
        return None;
    }
    let revisions = state.revisions_of(service.id).filter(|revision| {
        let is_older = revision.number < from.number;
        is_same_version(&revision.template, &from.template)
            || (is_older && !is_same_version(&revision.template, &current.template))
    });
    let ports = EarlierPorts {
        revisions: revisions.map(|revision| revision.id).collect(),
        ..EarlierPorts::default()
    };
    Some(rebase(&ports, saved, &service.settings, Occasion::NewVersion)).filter(has_differences)
}

#[cfg(test)]
mod tests {
    use shoal_proto::digest::Digest;
    use shoal_proto::level;
    use shoal_proto::object::Cause;
    use shoal_proto::object::cluster::Cluster;
    use shoal_proto::object::operator::{OPERATORS_MAX, Operator, OperatorRole, OperatorStatus, Rights};

    use crate::fixture::Fixture;
    use crate::state::Proposal;

    #[test]
    fn level_is_raised_and_contexts_keep_their_access_under_a_name() {
        for (shared_access_revoked, status) in
            [(false, OperatorStatus::Active), (true, OperatorStatus::Revoked)]
        {
            let mut fixture = Fixture::new();
            let cluster = Cluster::clone(fixture.state.cluster().unwrap());
            fixture.put(Cluster {
                level: 2,
                shared_access_revoked,
                ..cluster
            });
            let id = fixture.ids.operator(fixture.now);
            let context = Operator::new(id, Rights::for_role(OperatorRole::Admin));
            fixture.put(Operator {
                key: Some(Digest::of(b"key")),
                ..context
            });

            fixture.transactions(super::migration(&fixture.state));
            let (cluster, operator) = (
                fixture.state.cluster().unwrap(),
                fixture.state.operator(id).unwrap(),
            );
            assert_eq!(cluster.level, level::PREVIOUS);
            assert_eq!(operator.name, Some(format!("context-{id}")));
            assert_eq!(operator.status(cluster, fixture.now), status);
            assert!(super::migration(&fixture.state).is_empty());
        }
    }

    #[test]
    fn full_list_of_contexts_is_migrated_within_the_limits_of_a_proposal() {
        let mut fixture = Fixture::new();
        for _ in 0..OPERATORS_MAX {
            let id = fixture.ids.operator(fixture.now);
            fixture.put(Operator::new(id, Rights::for_role(OperatorRole::Admin)));
        }
        for transaction in super::migration(&fixture.state) {
            let proposal = Proposal::new(fixture.now, Cause::default(), vec![transaction]);
            proposal.check_limits().unwrap();
            fixture.apply(&proposal);
        }
        let named = fixture
            .state
            .operators()
            .filter(|operator| operator.name.is_some());
        assert_eq!(named.count(), OPERATORS_MAX);
    }
}

//! Migrates the state of earlier releases. A new leader commits this before it does anything else, so the rest of the core
//! can rely on the result:
//!
//! - The cluster has at least the level of the previous release.
//! - Every operator has a name. Releases up to 0.4.0 admitted *contexts* without one, by a shared token.

use shoal_proto::level;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::operator::Operator;

use crate::state::{Object, State, Transaction};

/// Plans what is left of the migration, the level first. Each object has its own transaction, because the contexts may
/// not fit in one log entry.
pub fn plan(state: &State) -> Vec<Transaction> {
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
pub(crate) fn named(context: Operator) -> Operator {
    Operator {
        name: Some(format!("context-{}", context.id)),
        used_shared_token: true,
        ..context
    }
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

            fixture.transactions(super::plan(&fixture.state));
            let (cluster, operator) = (
                fixture.state.cluster().unwrap(),
                fixture.state.operator(id).unwrap(),
            );
            assert_eq!(cluster.level, level::PREVIOUS);
            assert_eq!(operator.name, Some(format!("context-{id}")));
            assert_eq!(operator.status(cluster, fixture.now), status);
            assert!(super::plan(&fixture.state).is_empty());
        }
    }

    #[test]
    fn full_list_of_contexts_is_migrated_within_the_limits_of_a_proposal() {
        let mut fixture = Fixture::new();
        for _ in 0..OPERATORS_MAX {
            let id = fixture.ids.operator(fixture.now);
            fixture.put(Operator::new(id, Rights::for_role(OperatorRole::Admin)));
        }
        for transaction in super::plan(&fixture.state) {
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

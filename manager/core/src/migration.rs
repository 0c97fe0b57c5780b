//! Migrates the state of earlier releases. A new leader commits this before it does anything else, so the rest of the core
//! can rely on the result:
//!
//! - The cluster has at least the level of the previous release.
//! - Every operator has a name. Releases up to 0.4.0 admitted *contexts* without one, by a shared token.

use shoal_proto::level;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::operator::Operator;

use crate::state::{State, Transaction};

/// Plans the migration. The transaction is empty if there is nothing left to migrate.
pub fn plan(state: &State) -> Transaction {
    let mut transaction = Transaction::new();
    let Some(cluster) = state.cluster() else {
        return transaction;
    };
    if cluster.level < level::PREVIOUS {
        transaction.put(Cluster {
            level: level::PREVIOUS,
            ..Cluster::clone(cluster)
        });
    }
    for context in state.operators().filter(|operator| operator.name.is_none()) {
        let revoked_with_token = cluster.shared_access_revoked.then_some(state.newest_time());
        transaction.put(Operator {
            revoked_at: context.revoked_at.or(revoked_with_token),
            ..named(Operator::clone(context))
        });
    }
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
    use shoal_proto::object::cluster::Cluster;
    use shoal_proto::object::operator::{Operator, OperatorRole, OperatorStatus, Rights};

    use crate::fixture::Fixture;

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

            fixture.transactions(vec![super::plan(&fixture.state)]);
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
}

//! Tests of the limit on operator records. The manager's API tests cover the operations themselves.
//!
//! At the limit, a new record may only replace one whose loss changes nobody's access. A context of
//! an earlier release's shared token is an admin even without a record, so
//! the record of its revocation must stay.

use shoal_proto::digest::Digest;
use shoal_proto::object::operator::{LastUse, OPERATORS_MAX, Operator, OperatorRole, Rights};

use super::record_use;
use crate::fixture::Fixture;

/// Fills the state to the limit with operators that `edit` has changed, and returns whether the use of a
/// further context is recorded.
fn admits_another_after(edit: fn(&mut Operator)) -> bool {
    let mut fixture = Fixture::new();
    let operators: Vec<_> = (0..OPERATORS_MAX)
        .map(|_| {
            let mut operator = Operator::new(
                fixture.ids.operator(fixture.now),
                Rights::for_role(OperatorRole::Admin),
            );
            edit(&mut operator);
            operator
        })
        .collect();
    let result = fixture.transaction(|transaction| {
        for operator in operators {
            transaction.put(operator);
        }
    });
    result.unwrap();
    let id = fixture.ids.operator(fixture.now);
    let last_use = LastUse {
        at: fixture.now,
        source: String::new(),
    };
    let transaction = record_use(&fixture.state, id, Digest::of(b"key"), last_use);
    fixture.transactions(vec![transaction]);
    assert_eq!(fixture.state.operators().count(), OPERATORS_MAX);
    fixture.state.operator(id).is_some()
}

#[test]
fn evicts_an_operator_record_only_if_access_is_unaffected() {
    assert!(admits_another_after(
        |revoked| revoked.revoked_at = Some(revoked.id.created_at())
    ));
    assert!(!admits_another_after(
        |named| named.name = Some(named.id.to_string())
    ));
    assert!(!admits_another_after(|revoked_context| {
        revoked_context.used_shared_token = true;
        revoked_context.revoked_at = Some(revoked_context.id.created_at());
    }));
}

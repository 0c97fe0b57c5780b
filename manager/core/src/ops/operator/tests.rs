//! Tests of the limit on operator records. The manager's API tests cover the operations themselves.
//!
//! At the limit, a new record may only replace one whose loss changes nobody's access. A context of
//! an earlier release's shared token is an admin even without a record, so
//! the record of its revocation must stay, and does not count.

use shoal_proto::digest::Digest;
use shoal_proto::object::operator::{LastUse, OPERATORS_MAX, Operator, OperatorRole, Rights};

use crate::controllers::operator_use::record_use;
use crate::fixture::Fixture;

/// Fills the state to the limit with operators that `edit` has changed, and uses a further context. Returns the
/// number of records if that use is recorded.
fn records_after_another(edit: fn(&mut Operator)) -> Option<usize> {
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
    fixture
        .state
        .operator(id)
        .map(|_| fixture.state.operators().count())
}

#[test]
fn evicts_an_operator_record_only_if_access_is_unaffected() {
    assert_eq!(
        records_after_another(|revoked| revoked.revoked_at = Some(revoked.id.created_at())),
        Some(OPERATORS_MAX)
    );
    assert_eq!(
        records_after_another(|named| named.name = Some(named.id.to_string())),
        None
    );
    assert_eq!(
        records_after_another(|context| context.used_shared_token = true),
        None
    );
}

#[test]
fn revoked_context_frees_its_place_and_keeps_its_record() {
    let records = records_after_another(|context| {
        context.used_shared_token = true;
        context.revoked_at = Some(context.id.created_at());
    });
    assert_eq!(records, Some(OPERATORS_MAX + 1));
}

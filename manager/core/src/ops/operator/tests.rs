//! Tests of the limit on operator records. The manager's API tests cover the operations themselves.

use shoal_proto::digest::Digest;
use shoal_proto::object::operator::{LastUse, OPERATORS_MAX, Operator, OperatorRole, Rights};

use super::record_use;
use crate::fixture::Fixture;

/// Fills the state with operators like `template`, and returns whether a further context can be listed.
fn has_room_after(template: fn(&mut Operator)) -> bool {
    let mut fixture = Fixture::new();
    let operators: Vec<_> = (0..OPERATORS_MAX)
        .map(|_| {
            let mut operator =
                Operator::new(fixture.ids.operator(fixture.now), Rights::of(OperatorRole::Admin));
            template(&mut operator);
            operator
        })
        .collect();
    let result = fixture.group(|group| operators.into_iter().for_each(|operator| _ = group.put(operator)));
    result.unwrap();
    let (id, at, source) = (fixture.ids.operator(fixture.now), fixture.now, String::new());
    let group = record_use(&fixture.state, id, Digest::of(b"key"), LastUse { at, source });
    fixture.groups(vec![group]);
    assert_eq!(fixture.state.operators().count(), OPERATORS_MAX);
    fixture.state.operator(id).is_some()
}

#[test]
fn a_record_is_dropped_only_if_that_changes_nobodys_access() {
    assert!(has_room_after(|unnamed| unnamed.used_shared_token = true));
    assert!(has_room_after(
        |revoked| revoked.revoked_at = Some(revoked.id.created_at())
    ));
    assert!(!has_room_after(|named| named.name = Some(named.id.to_string())));
    assert!(!has_room_after(|revoked_context| {
        revoked_context.used_shared_token = true;
        revoked_context.revoked_at = Some(revoked_context.id.created_at());
    }));
}

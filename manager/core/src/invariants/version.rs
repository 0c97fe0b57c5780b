//! Invariant 5: every accepted change increments the object's version by exactly one, so of two changes that
//! expect the same version, one is rejected.
//!
//! A status report of a task or node instead increments only that object's separate status version.

use super::Transition;
use crate::state::{Object, StateEvent};

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for event in transition.events {
        let StateEvent::Put { before, after } = event else {
            continue;
        };
        let old = before.as_ref().map_or(0, |object| object.meta().version);
        let new = after.meta().version;
        let status_only = before
            .as_ref()
            .is_some_and(|before| new == old && status_version(after) == status_version(before) + 1);
        if new != old + 1 && !status_only {
            violations.push(format!("{} went from version {old} to {new}", after.key()));
        }
    }
}

/// Returns the status version of a task or node, and 0 for other objects.
pub(super) fn status_version(object: &Object) -> u64 {
    match object {
        Object::Task(task) => task.status.version,
        Object::Node(node) => node.status.version,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Transition, check};
    use crate::fixture::Fixture;
    use crate::state::StateEvent;

    #[test]
    fn detects_a_skipped_version() {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 1).id;
        let mut jumped = (**fixture.state.service(web).unwrap()).clone();
        let before = Some(jumped.clone().into());
        jumped.meta.version += 2;
        let events = [StateEvent::Put {
            before,
            after: jumped.into(),
        }];
        let (before, after) = (&fixture.state, &fixture.state);
        let violations = check(&Transition {
            before,
            after,
            events: &events,
        });
        assert_eq!(violations[0].property, "version");
    }
}

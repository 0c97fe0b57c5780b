//! Invariant 5: a transaction is applied only if its version guards hold, so of two changes that expect the
//! same version, one is rejected. A guard is a precondition of a transaction.
//!
//! Guards are checked against the state before the log entry, because the versions in the events cannot
//! reveal a skipped guard.

use std::collections::BTreeSet;

use super::Violation;
use super::version::status_version;
use crate::state::{Applied, Guard, Object, ObjectKey, Proposal, State};

/// Returns a violation for each guard that failed although its transaction was applied.
pub fn check_guards(before: &State, proposal: &Proposal, applied: &Applied) -> Vec<Violation> {
    if applied.repeated {
        return Vec::new();
    }
    // Objects that earlier transactions of this entry wrote. `before` is outdated for them, so they are skipped.
    let mut written = BTreeSet::new();
    let mut violations = Vec::new();
    for (transaction, result) in proposal.transactions.iter().zip(&applied.results) {
        let Ok(rows) = result else {
            continue;
        };
        for guard in &transaction.guards {
            if let Some((key, problem)) = failed_guard(before, guard)
                && !written.contains(key)
            {
                violations.push(Violation {
                    number: 5,
                    property: "guard",
                    message: format!("a transaction was applied although {key} {problem}"),
                });
            }
        }
        written.extend(rows.iter().map(|row| row.key.clone()));
    }
    violations
}

/// Returns the key and a description of the mismatch, if a version or absence guard fails in `before`.
fn failed_guard<'g>(before: &State, guard: &'g Guard) -> Option<(&'g ObjectKey, String)> {
    let (key, expected, version): (_, _, fn(&Object) -> u64) = match guard {
        Guard::At { key, version } => (key, *version, |object| object.meta().version),
        Guard::StatusAt { key, version } => (key, *version, status_version),
        Guard::Absent(key) => {
            let exists = before.object(key).is_some();
            return exists.then(|| (key, "already existed".to_owned()));
        }
        _ => return None,
    };
    let actual = before.object(key).as_ref().map(version);
    (actual != Some(expected)).then(|| (key, format!("was at version {actual:?}, not {expected}")))
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::Cause;

    use super::check_guards;
    use crate::fixture::Fixture;
    use crate::state::{Proposal, Transaction};

    #[test]
    fn detects_an_ignored_version_guard() {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 1).id;
        let stored = (**fixture.state.service(web).unwrap()).clone();
        let mut transaction = Transaction::new();
        transaction.put(stored);
        let proposal = Proposal::new(fixture.now, Cause::default(), vec![transaction]);
        let before = fixture.state.clone();
        let applied = fixture.apply(&proposal);
        assert!(check_guards(&before, &proposal, &applied).is_empty());
        // Check the same transaction against the newer state, as if its guard had been ignored.
        let violations = check_guards(&fixture.state, &proposal, &applied);
        assert_eq!(violations[0].property, "guard");
    }
}

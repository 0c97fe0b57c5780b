//! Checks a stack's automatic rollback as if the operator who deployed had requested it.
//!
//! The rollback is checked twice. At the deploy it is planned on a copy of the state, so that the operator gets an
//! early denial. The leader checks it again before it commits, because an admin may have changed a service or a grant
//! in between.

use shoal_proto::object::Cause;
use shoal_proto::object::operator::OperatorRole;
use shoal_proto::object::stack::{DeployState, Stack, StackFailureAction};

use super::{Denial, Permissions, Permitted};
use crate::ids::IdSource;
use crate::ops::PlanContext;
use crate::ops::stack::history::last_good;
use crate::ops::stack::rollback::{RollbackCause, StackRollbackRequest, rollback};
use crate::ops::stack::{RequestMode, StackCaller};
use crate::state::{Proposal, State, Transaction};

impl Permissions<'_> {
    /// Checks the rollback that would follow if the planned deploy of `stack` failed.
    pub(super) fn check_automatic_rollback(&self, stack: &Stack) -> Permitted {
        let newest = stack.revisions.last().filter(|newest| {
            let state = newest.outcome.as_ref().map(|outcome| outcome.state);
            newest.on_failure == StackFailureAction::Rollback && state == Some(DeployState::InProgress)
        });
        let (Some(newest), Some(to), None) = (newest, last_good(stack), stack.removed_at) else {
            return Ok(());
        };
        let (now, cause) = (newest.created_at, Cause::default());
        let mut deploy = Transaction::new();
        deploy.changes = self.planned.to_vec();
        let mut state = self.state.clone();
        state.apply(
            state.index() + 1,
            &Proposal::new(now, cause.clone(), vec![deploy]),
        );
        let request = StackRollbackRequest {
            stack,
            to,
            cause: RollbackCause::Failure,
            caller: StackCaller {
                writer: &newest.deployed_by,
                cause: &cause,
                mode: RequestMode::Apply,
            },
        };
        // The ids of this plan are never stored.
        let mut plan = PlanContext {
            state: &state,
            ids: &mut IdSource::from_seed(self.state.index()),
            now,
        };
        // A rollback that cannot be planned restores nothing.
        let Ok(planned) = rollback(&mut plan, &request) else {
            return Ok(());
        };
        let permissions = Permissions {
            state: &state,
            ..*self
        };
        permissions.check_transaction(&planned.transaction).map_err(|denial| Denial {
            reason: format!(
                "the automatic rollback of stack {} to revision {to} exceeds this operator's rights, so deploy with \
                 `--on-failure pause`: {}",
                stack.name, denial.reason
            ),
            ..denial
        })
    }
}

/// Checks the planned rollback of the stack's newest deploy against the present rights of the operator who deployed.
pub(crate) fn check_leaders_rollback(state: &State, stack: &Stack, planned: &Transaction) -> Permitted {
    let name = stack.revisions.last().map(|newest| &newest.deployed_by);
    let namesakes = state
        .operators()
        .filter(|operator| name.is_some() && operator.name.as_ref() == name);
    // The name of a revoked operator can be given to a new one.
    let operator = namesakes.max_by_key(|operator| (operator.revoked_at.is_none(), operator.revoked_at));
    match operator.filter(|operator| operator.rights.role != OperatorRole::Admin) {
        Some(operator) => Permissions::new(state, operator).check_transaction(planned),
        None => Ok(()),
    }
}

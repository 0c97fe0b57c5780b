//! Stack removal. Services are removed immediately; the other members are deleted after the last task that
//! uses them has ended.

use shoal_proto::object::ObjectKind;
use shoal_proto::object::stack::Stack;

use crate::ops::service::revise;
use crate::ops::{PlanContext, PlanError};
use crate::state::{Guard, ObjectKey, State, Transaction};

/// Maximum number of members, and of service revisions, deleted in one log entry.
const DELETE_BATCH_MAX: usize = 100;

/// Removes the stack's services and marks the stack as removed.
///
/// Fails if a service cannot be removed.
pub fn remove(plan: &mut PlanContext<'_>, stack: &Stack, writer: &str) -> Result<Transaction, PlanError> {
    let mut transaction = Transaction::new();
    for service in plan.state.live_services(stack.id) {
        let planned = revise::remove(&mut plan.revise_as(writer), service.id)?;
        transaction.guards.extend(planned.transaction.guards);
        transaction.changes.extend(planned.transaction.changes);
    }
    transaction.put(Stack {
        removed_at: Some(plan.now),
        ..stack.clone()
    });
    Ok(transaction)
}

/// Returns the next cleanup step for a removed stack. Deletes its unreferenced networks, secrets and configs,
/// and the service revisions that only its history retains. Deletes the stack itself last.
pub(crate) fn clean_up(state: &State, stack: &Stack) -> Transaction {
    let members: Vec<ObjectKey> = state.stack_members(stack.id).cloned().collect();
    let non_services = members.iter().filter(|key| key.kind() != ObjectKind::Service);
    let unreferenced: Vec<&ObjectKey> = non_services.filter(|key| state.referrer(key).is_none()).collect();
    let mut transaction = Transaction::new();
    for key in unreferenced.iter().take(DELETE_BATCH_MAX) {
        if let Some(object) = state.object(key) {
            transaction
                .guard(Guard::Unreferenced((*key).clone()))
                .delete(object);
        }
    }
    let history = state.orphaned_revisions(&stack.revisions, &[]);
    for revision in history.iter().take(DELETE_BATCH_MAX) {
        transaction.delete(revision.clone());
    }
    if members.is_empty() && history.is_empty() {
        transaction
            .guard(Guard::Unreferenced(ObjectKey::Stack(stack.id)))
            .delete(stack.clone());
    }
    transaction
}

//! Stack removal. Services are removed immediately; [`crate::controllers::stack_outcome`] deletes the other members
//! after the last task that uses them has ended.

use shoal_proto::object::stack::Stack;

use crate::ops::service::revise;
use crate::ops::{PlanContext, PlanError};
use crate::state::Transaction;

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

//! Adds objects to a stack one at a time, as `docker stack deploy` does.
//!
//! A stack that is built this way has no revisions until its first `shoal stack deploy`. Until then it exists only for
//! its members, and is deleted after the last one.

use shoal_proto::id::StackId;
use shoal_proto::object::Meta;
use shoal_proto::object::stack::Stack;

use crate::ops::PlanContext;
use crate::state::{Guard, ObjectKey, Transaction};

/// Returns the stack named `name` for a new member in `transaction`, and creates it if needed. An empty name means no
/// stack.
pub fn join(plan: &mut PlanContext<'_>, transaction: &mut Transaction, name: &str) -> Option<StackId> {
    if name.is_empty() {
        return None;
    }
    if let Some(stack) = plan.state.stack_named(name) {
        // The version changes if the stack is removed in the meantime.
        transaction.guard(Guard::At {
            key: ObjectKey::Stack(stack.id),
            version: stack.meta.version,
        });
        return Some(stack.id);
    }
    let id = plan.ids.stack(plan.now);
    transaction.put(Stack {
        id,
        meta: Meta::default(),
        name: name.to_owned(),
        revisions: Vec::new(),
        removed_at: None,
    });
    Some(id)
}

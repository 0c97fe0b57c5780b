//! Decides whether a task is up to date, so that an update need not replace it.
//!
//! A task is up to date if it has the desired template, or if only the placement rules differ and its node
//! satisfies the new ones.

use shoal_proto::object::task::Task;

use super::context::ServiceContext;
use crate::state::State;

/// Returns whether `task` has its service's desired template, or differs only in placement rules that its
/// node satisfies.
pub fn is_up_to_date(state: &State, task: &Task) -> bool {
    let service = state.service(task.plan.service);
    let scope = service.and_then(|service| ServiceContext::new(state, service));
    scope.is_some_and(|scope| scope.is_up_to_date(task))
}

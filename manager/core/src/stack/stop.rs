//! Stops and starts a stack. A stopped service is scaled to zero and keeps its other settings. Starting it
//! restores its previous replica count.

use shoal_proto::service::Mode;
use shoal_proto::stack::Stack;

use super::draft::{Asker, Draft, StackPlan, live_services};
use super::history;
use super::rollback::meant;
use crate::plan::{Done, Plan, Refused};
use crate::service::stop::{self, Presence};

/// Stops or starts the named services, or all services if `services` is empty. Skips services that are not
/// replicated, with a warning.
///
/// # Errors
/// Fails if a name matches no service of the stack.
pub fn stop(
    plan: &mut Plan<'_>,
    (stack, services): (&Stack, &[String]),
    presence: Presence,
    asker: Asker<'_>,
) -> Result<StackPlan, Refused> {
    let live = live_services(plan.state, stack.id);
    let meant = meant(&stack.name, &live, services)?;
    let mut draft = Draft::new(plan, asker, stack.id);
    let what = match presence {
        Presence::Stopped => Done::Stopped,
        Presence::Started => Done::Started,
    };
    for service in live.iter().filter(|service| meant.contains(&service.id)) {
        if !matches!(service.settings.mode, Mode::Replicated { .. }) {
            draft.warnings.push(format!(
                "service {} has no number of replicas and is left as it is: `shoal service rm` ends it",
                service.name
            ));
            continue;
        }
        draft.revise(plan.ids, (&service.name, what), |request| {
            stop::stop(request, service.id, presence)
        })?;
    }
    let newest = history::find(stack, 0)?.number;
    Ok(draft.finish(newest))
}

#[cfg(test)]
#[path = "stop_test.rs"]
mod tests;

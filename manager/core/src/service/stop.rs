//! Stops a service by scaling it to zero, and starts it again by restoring its replica count.

use shoal_proto::id::ServiceId;
use shoal_proto::service::Mode;

use super::revise::{Request, ReviseError, finish, live, scale};
use super::{Effect, Planned};
use crate::state::Group;

/// Whether to stop or start a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// Scale to zero replicas.
    Stopped,
    /// Restore the replica count from before the stop.
    Started,
}

/// Plans to stop a service and save its replica count, or to restore that count. A count that was set while
/// the service was stopped is kept.
///
/// # Errors
/// Fails if the service is not in replicated mode.
pub fn stop(request: &mut Request<'_>, id: ServiceId, presence: Presence) -> Result<Planned, ReviseError> {
    let before = live(request.state, id)?;
    let Mode::Replicated { replicas } = before.settings.mode else {
        return Err(ReviseError::NotReplicated(before.name.clone()));
    };
    let wanted = match presence {
        Presence::Stopped => 0,
        Presence::Started => before.stopped_replicas.unwrap_or(replicas),
    };
    let mut planned = scale(request, id, wanted)?;
    if planned.effect == Effect::Unchanged {
        return Ok(planned);
    }
    planned.service.stopped_replicas = (presence == Presence::Stopped).then_some(replicas);
    Ok(finish(before, planned.service, Group::new()))
}

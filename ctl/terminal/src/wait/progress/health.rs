//! Adds the managers' health of a service to its progress, so that a wait never contradicts a listing.

use shoal_client::api::ServiceRow;
use shoal_proto::object::health::HealthState::{Degraded, Down, Healthy, Updating};

use super::{Phase, Progress, ProgressState};

pub(super) fn qualify(mut progress: Progress, row: &ServiceRow) -> Progress {
    let (name, health) = (&row.service.name, &row.status.health);
    progress.caveat = match health.state {
        // The managers cannot tell a dead node from one that is cut off.
        _ if row.desired == 0 && !progress.down_nodes.is_empty() => {
            let nodes = Vec::from_iter(progress.down_nodes.iter().cloned()).join(", ");
            Some(format!(
                "{name} may keep running on {nodes} until the managers reach its tasks there"
            ))
        }
        Degraded | Down => Some(format!("{name} is {}", health.state)),
        Healthy if !health.reason.is_empty() => {
            Some(format!("all tasks of {name} are stopped: {}", health.reason))
        }
        _ => None,
    };
    let is_finished = matches!(
        progress.state,
        ProgressState::Converged | ProgressState::RolledBack(_)
    );
    let all_run = progress.phase == Phase::Running && row.desired > 0 && row.running >= row.desired;
    progress.is_refusing = all_run && is_finished && health.state == Down;
    if progress.is_refusing {
        progress.state = ProgressState::InProgress;
    }
    let is_unconfirmed =
        all_run && row.status.updated < row.desired && matches!(health.state, Updating | Degraded | Down);
    if progress.state == ProgressState::InProgress && (progress.is_refusing || is_unconfirmed) {
        progress.hold = Some(health.reason.clone());
    }
    progress
}

//! Adds the managers' health of a service to its progress, so that a wait never contradicts a listing.

use shoal_client::api::{ServiceRow, TaskRow};
use shoal_proto::object::health::HealthState::{Degraded, Down, Stopped, Updating};
use shoal_proto::object::task::TaskState;

use super::{Phase, Progress, ProgressState};
use crate::wait::Goal;

pub(super) fn qualify(mut progress: Progress, row: &ServiceRow, tasks: &[TaskRow]) -> Progress {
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
        Stopped => Some(format!("{name} is stopped")),
        _ => unused_ports(tasks).map(|ports| format!("nothing in {name} listens on container port {ports}")),
    };
    // No command but `job run` can end the problems of a schedule.
    let has_problem = matches!(health.state, Degraded | Down) && row.service.runs.is_none();
    progress.problem = has_problem.then(|| health.to_string());
    let all_run = progress.phase == Phase::Running && row.desired > 0 && row.running >= row.desired;
    let is_unconfirmed =
        all_run && row.status.updated < row.desired && matches!(health.state, Updating | Degraded | Down);
    if progress.state == ProgressState::InProgress && is_unconfirmed {
        progress.hold = Some(health.reason.clone());
    }
    progress
}

/// Lists the ports that the running tasks were awaited on, if they listen on none of them.
fn unused_ports(tasks: &[TaskRow]) -> Option<String> {
    let running = tasks
        .iter()
        .filter(|row| row.up_to_date && row.task.status.state == TaskState::Running);
    let mut running = running.map(|row| &row.task);
    let awaited = running
        .clone()
        .find_map(|task| task.plan.awaited_ports.as_deref())?;
    let is_unused = running.all(|task| {
        let open = task.status.listening.as_ref();
        open.is_some_and(|open| open.iter().all(|port| !awaited.ports.contains(port)))
    });
    let ports: Vec<String> = awaited.ports.iter().map(u16::to_string).collect();
    (is_unused && !ports.is_empty()).then(|| ports.join(" or "))
}

/// Keeps a service that is degraded or down from reaching its goal.
pub(in crate::wait) fn hold_if_impaired(progress: &mut Progress, goal: Goal) {
    if progress.problem.is_none() {
        return;
    }
    let is_rolling = matches!(progress.phase, Phase::Updated | Phase::RolledBack);
    match (&progress.state, goal) {
        (ProgressState::Converged, Goal::Converged | Goal::Settled | Goal::Unchanged)
        | (ProgressState::RolledBack(_), Goal::Settled | Goal::Unchanged) => {
            progress.state = ProgressState::InProgress;
            progress.hold.clone_from(&progress.problem);
            progress.is_impaired = true;
        }
        (ProgressState::InProgress | ProgressState::Blocked(_), Goal::Unchanged) => {
            // A slow start may yet succeed, as after an interrupted first deploy.
            let is_starting = progress.failed.is_none() && progress.slots.iter().any(|slot| slot.is_live);
            progress.is_impaired = !is_rolling && !is_starting && progress.release.is_none();
        }
        _ => {}
    }
}

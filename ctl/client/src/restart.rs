//! The checks of every restart: `service restart`, `stack restart`, `shoal restart` and the dashboard's buttons. A restart
//! replaces tasks with equal ones. `service update --force` is an update, so it also continues a paused one.

use shoal_proto::object::service::Service;
use shoal_proto::object::update::RolloutState;

/// The reason why a command would start no task of a service.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdleService {
    #[error("{name} is stopped: start it with `shoal stack start {stack} {name}`")]
    Stopped { stack: String, name: String },
    #[error("{0} is a scheduled job: start a run with `shoal job run {0}`")]
    Scheduled(String),
    #[error("{0} has no replicas: start one with `shoal service scale {0}=1`")]
    NoReplicas(String),
}

/// A restart would replace the tasks that a paused update has spared.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} has a paused update, which a restart would continue: see `shoal why {0}`")]
pub struct PausedUpdate(String);

/// Fails if a restart would replace no task of the service, which belongs to `stack`.
pub fn check_has_tasks(stack: &str, service: &Service) -> Result<(), IdleService> {
    let name = service.name.clone();
    if service.stopped_replicas.is_some() {
        Err(IdleService::Stopped {
            stack: stack.to_owned(),
            name,
        })
    } else if service.settings.schedule.is_some() {
        Err(IdleService::Scheduled(name))
    } else if service.settings.mode.scale() == Some(0) {
        Err(IdleService::NoReplicas(name))
    } else {
        Ok(())
    }
}

/// Fails if the new tasks would differ from the running ones.
pub fn check_not_paused(service: &Service) -> Result<(), PausedUpdate> {
    let is_paused = service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.state == RolloutState::Paused);
    // The managers refuse a restart during a release, with the remedy for that.
    match is_paused && service.release.is_none() {
        true => Err(PausedUpdate(service.name.clone())),
        false => Ok(()),
    }
}

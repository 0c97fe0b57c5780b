//! Refuses a change of services after which one would start without its data.
//!
//! During an upgrade, an anonymous volume still goes with its task: the cluster needs level 5 to record it, and so does
//! the node's agent. The state has no trace of such a volume, so the nodes are queried.

use std::sync::Arc;

use shoal_core::ops::service::hidden_data;
use shoal_core::state::predicates::is_running;
use shoal_core::state::{State, Transaction};
use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::level;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::is_generated_name;
use shoal_proto::wire;
use tonic::Status;

use super::LIST_TIMEOUT;
use crate::api::Api;
use crate::dispatcher::volumes::NodeVolumes;
use crate::names::node_name;
use crate::rpc::error::from_rejection;

/// The volumes of the nodes on which the services of a request have unprotected tasks.
pub(crate) struct DataGuard(NodeVolumes);

impl DataGuard {
    /// Queries no node outside an upgrade.
    pub(crate) async fn new(api: &Api, services: &[Arc<Service>]) -> Self {
        let state = api.state();
        let mut nodes = Vec::new();
        for service in services {
            nodes.extend(unprotected_tasks(&state, service.id).map(|(_, node)| node));
        }
        let query = wire::LookAtVolumes::default();
        let listing =
            (api.dispatcher).list_volumes(&state, |node| nodes.contains(&node.id), query, LIST_TIMEOUT);
        Self(listing.await)
    }

    /// Checks a transaction that has the records of the data that its request has found.
    pub(crate) fn check(&self, state: &State, transaction: &Transaction) -> Result<(), Status> {
        hidden_data::check(state, transaction).map_err(from_rejection)?;
        for service in transaction.services() {
            let ends_tasks = state.service(service.id).is_some_and(|before| {
                before.revision != service.revision
                    || (service.wants_no_replicas() && !before.wants_no_replicas())
            });
            if ends_tasks {
                unprotected_tasks(state, service.id)
                    .try_for_each(|(task, node)| self.check_task(state, service, task, node))?;
            }
        }
        Ok(())
    }

    /// Fails if the task has an anonymous volume. An untouched one counts, because Redis writes only when it stops.
    fn check_task(&self, state: &State, service: &Service, task: &Task, node: NodeId) -> Result<(), Status> {
        let (name, hostname) = (&service.name, node_name(state, node));
        let volumes = match self.0.get(&node) {
            None => return Ok(()),
            Some(Ok(report)) => &report.volumes,
            Some(Err(why)) => {
                return Err(Status::aborted(format!(
                    "cannot check {name} for anonymous volumes, which are not kept during the upgrade: no response from \
                     {hostname} ({why}); try again when that is fixed"
                )));
            }
        };
        let is_named = |volume: &str| {
            let template = state.template_of(task);
            template.is_some_and(|it| {
                it.container
                    .mounts
                    .iter()
                    .any(|mount| mount.volume() == Some(volume))
            })
        };
        let mut users = (volumes.iter())
            .filter(|volume| is_generated_name(&volume.name) && !is_named(&volume.name))
            .flat_map(|volume| &volume.users);
        let Some(user) = users.find(|user| {
            user.writes
                && user.task_id == task.id.to_string()
                && service.settings.data_scope(&user.destination).is_none()
        }) else {
            return Ok(());
        };
        let (path, is_finished) = (&user.destination, state.level() >= level::FIFTH);
        let upgrade = match is_finished {
            true => format!("upgrade the agent of node {hostname}"),
            false => "run `shoal cluster upgrade --finish`".to_owned(),
        };
        let discard = match is_finished {
            true => format!("shoal service update --data-add {path}=scratch {name}"),
            false => format!("shoal service rm {name}"),
        };
        Err(Status::failed_precondition(format!(
            "{name} keeps {path} in an anonymous volume, which would be deleted with its task: to keep it, first \
             {upgrade}; to discard it, run `{discard}`"
        )))
    }
}

/// Returns the service's running tasks whose anonymous volumes only a finished upgrade would keep, with their nodes.
fn unprotected_tasks(state: &State, service: ServiceId) -> impl Iterator<Item = (&Arc<Task>, NodeId)> {
    let service = state
        .service(service)
        .filter(|it| it.settings.keeps_anonymous_volumes());
    let tasks = service.into_iter().flat_map(|it| state.tasks_of_service(it.id));
    tasks.filter(|task| is_running(state, task)).filter_map(|task| {
        let node = state.node(task.plan.node?)?;
        let agent_level = node.status.description.as_ref()?.level;
        (state.level().min(agent_level) < level::FIFTH).then_some((task, node.id))
    })
}

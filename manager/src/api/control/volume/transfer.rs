//! Handles `BackupVolume` and `RestoreVolume`: finds the volume's node and relays the data between the client
//! and that node's agent. A restored volume is recorded in the cluster state, so that tasks are scheduled on
//! the node that has their data.

use futures::StreamExt as _;
use shoal_core::ops::{PlanContext, host_path, volume_copy, volume_move};
use shoal_core::scheduler::data::TaskData;
use shoal_core::state::State;
use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::spec::constraint;
use shoal_proto::wire::{self, bulk_down, restore_volume_up as up};
use tonic::{Request, Response, Status, Streaming};

use super::{node_of, resolve};
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::dispatcher::Pipe;
use crate::dispatcher::volumes::has_agent;
use crate::names::{actor_name, node_name};
use crate::rpc::{ResponseStream, RpcResult, error};

/// Streams an archive of the volume from its node to the client.
pub(crate) async fn backup(
    api: &Api,
    request: Request<wire::BackupVolumeRequest>,
) -> RpcResult<ResponseStream<wire::VolumePiece>> {
    let (caller, request) = split_request(request)?;
    host_path::check_is_volume(&request.name, "back up").map_err(error::from_rejection)?;
    let row = resolve(api, &request.name, &request.node).await?;
    // The hooks are commands that run in a task, like an exec. Their text may contain passwords, so the audit
    // log gets only the flags.
    let hooks = [(" --before", &request.before), (" --after", &request.after)];
    let hooks: String = hooks
        .iter()
        .filter(|(_, hook)| !hook.is_empty())
        .map(|(flag, _)| *flag)
        .collect();
    let action = format!("volume backup{hooks} --node {} {}", row.hostname, row.name);
    let object = format!("volume {}", row.name);
    api.auditor.record_access(&caller, &action, &object).await;
    let save = wire::SaveVolumeOnNode {
        name: request.name,
        live: request.live,
        before: request.before,
        after: request.after,
        with_warnings: true,
        operator: actor_name(&caller.actor()),
    };
    let pipe = Pipe::open(
        &api.dispatcher,
        node_of(&row)?,
        bulk_down::Message::SaveVolume(save),
    )
    .await?;
    Ok(Response::new(pipe.download()))
}

/// Streams an archive from the client into a volume. The first message names the volume, and the others carry
/// the data.
pub(crate) async fn restore(
    api: &Api,
    request: Request<Streaming<wire::RestoreVolumeUp>>,
) -> RpcResult<wire::Done> {
    let (caller, mut requests) = split_request(request)?;
    let Some(up::Message::Start(start)) = requests.message().await?.and_then(|up| up.message) else {
        return Err(Status::invalid_argument(
            "the first message must specify the volume to restore",
        ));
    };
    host_path::check_is_volume(&start.name, "restore").map_err(error::from_rejection)?;
    let action = format!("volume restore {}", start.name);
    let context = WriteContext::new(&caller, &start.request_id, action)?;
    api.authorize_restore(&caller, &context, &start).await?;
    let node = target_node(api, &start).await?;
    check_no_shared_user(&api.state(), &start.name)?;
    super::check_no_backup(&api.state(), &start.name, node)?;
    volume_move::check_no_move(&api.state(), &start.name).map_err(error::from_rejection)?;
    let (name, switch) = (start.name.clone(), start.use_copy);
    let record = |plan: &mut PlanContext<'_>| {
        volume_copy::restored(plan, &name, node, switch).map_err(error::from_rejection)
    };
    if switch {
        // A switch that is impossible fails before any data changes.
        api.write(&context.clone().with_dry_run(true), record).await?;
    }
    let hostname = node_name(&api.state(), node);
    // The data changes before the write below, which may never happen.
    let action = format!("volume upload --node {hostname} {}", start.name);
    api.auditor
        .record_access(&caller, &action, &format!("volume {}", start.name))
        .await;
    let fill = wire::FillVolumeOnNode {
        name: start.name,
        replace: start.replace,
        exact: false,
        operator: actor_name(&caller.actor()),
    };
    let pipe = Pipe::open(&api.dispatcher, node, bulk_down::Message::FillVolume(fill)).await?;
    let chunks = requests.map(|request| match request?.message {
        Some(up::Message::Piece(bytes)) => Ok(bytes),
        _ => Err(Status::invalid_argument(
            "expected backup data after the first message",
        )),
    });
    let warnings = pipe.upload(chunks.boxed()).await?;
    // Record the volume only after all data has arrived, because a task that waits for the volume is
    // scheduled immediately.
    let outcome = api.write(&context, record).await?;
    if switch {
        super::choice::wait_for_switch(api).await;
    }
    let mut done = outcome.to_done();
    done.warnings.extend(warnings);
    done.warnings
        .extend(volume_copy::unused_restore_warning(&outcome.state, &name, node));
    done.warnings
        .extend(placement_warning(&outcome.state, &name, node));
    Ok(Response::new(done))
}

/// Fails if a task uses the volume as shared storage. The agent that restores it sees only its own node's containers.
fn check_no_shared_user(state: &State, name: &str) -> Result<(), Status> {
    for service in state.services() {
        let tasks = state.tasks_of_service(service.id);
        let active = tasks.filter(|task| task.plan.node.is_some() && !task.status.state.is_terminal());
        let mut mounts = active
            .filter_map(|task| state.template_of(task))
            .flat_map(|template| &template.container.mounts);
        if mounts.any(|mount| mount.volume() == Some(name) && mount.local_volume().is_none()) {
            return Err(Status::failed_precondition(format!(
                "volume {name} is in use on shared storage: stop service {} first, and remove any lost node that has its tasks",
                service.name
            )));
        }
    }
    Ok(())
}

/// Returns a warning if a constraint keeps the volume's service off the node.
fn placement_warning(state: &State, volume: &str, node: NodeId) -> Option<String> {
    let (service, node) = (
        state.service(mounting_service(state, volume)?)?,
        state.node(node)?,
    );
    let mut constraints = state
        .revision(service.revision)?
        .template
        .placement
        .constraints
        .iter();
    let unmet = constraints.find(|text| constraint::parse(text).is_ok_and(|parsed| !parsed.matches(node)))?;
    Some(format!(
        "service {} cannot run on node {}: change its constraint {unmet:?}, also in its Compose file",
        service.name,
        node.name()
    ))
}

/// Returns a service that mounts the volume in its current revision.
fn mounting_service(state: &State, name: &str) -> Option<ServiceId> {
    let mounts = |service: &&std::sync::Arc<shoal_proto::object::service::Service>| {
        let revision = state.revision(service.revision);
        service.removed_at.is_none()
            && revision.is_some_and(|revision| {
                let mut mounts = revision.template.container.mounts.iter();
                mounts.any(|mount| mount.volume() == Some(name))
                    || TaskData::of_revision(state, revision)
                        .volumes()
                        .any(|own| own == name)
            })
    };
    state.services().find(mounts).map(|service| service.id)
}

/// Returns the node to restore to: the node that has the volume, else the requested node, else the only node
/// with an agent.
async fn target_node(api: &Api, start: &wire::RestoreVolumeStart) -> Result<NodeId, Status> {
    let not_found = match resolve(api, &start.name, &start.node).await {
        Ok(row) if api.state().node(node_of(&row)?).is_none() => {
            Status::not_found(format!("the node of volume {} was removed", row.name))
        }
        Ok(row) => return node_of(&row),
        Err(status) if status.code() == tonic::Code::NotFound => status,
        Err(status) if status.code() == tonic::Code::FailedPrecondition && start.node.is_empty() => {
            return Err(Status::failed_precondition(format!(
                "{}; pass --node to restore it on another node",
                status.message()
            )));
        }
        Err(status) => return Err(status),
    };
    let state = api.state();
    if !start.node.is_empty() {
        return Ok(refs::node(&state, &start.node)?.id);
    }
    let mut nodes = state.nodes().filter(|node| has_agent(node));
    match (nodes.next(), nodes.next()) {
        (Some(only), None) => Ok(only.id),
        _ => Err(Status::invalid_argument(format!(
            "{}; pass --node to choose the node to create it on",
            not_found.message()
        ))),
    }
}

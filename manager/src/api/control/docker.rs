//! Handlers that only the Docker API calls.
//!
//! The two long lists respond in Docker's JSON, because encoding each object as protobuf and decoding it again would
//! cost more than the rest of the request. Docker clients poll them hundreds of times a second, so the reads use the
//! leader's lease.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_core::ops::standalone;
use shoal_core::state::State;
use shoal_docker_api::{Networks, ServicePage, ServiceStatus, StoredService, TaskPage};
use shoal_proto::id::NetworkId;
use shoal_proto::object::service::Service;
use shoal_proto::spec::docker_api::DockerWrite;
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use super::{service, task};
use crate::api::redact::Redactor;
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::raft::LeaderCheck;
use crate::rpc::error::from_rejection;
use crate::rpc::{ResponseStream, RpcResult};

/// Number of objects per page. Small pages stay in the CPU's cache.
const PAGE_OBJECTS: usize = 50;

pub(super) async fn list_services(
    api: &Api,
    request: Request<wire::ListDockerServicesRequest>,
) -> RpcResult<ResponseStream<wire::DockerPage>> {
    let redactor = Redactor::for_request(&request)?;
    let wire::ListDockerServicesRequest {
        filters,
        stale,
        with_status,
        insert_defaults,
    } = request.into_inner();
    let (view, services) =
        service::select(api, wire::ListRequest { filters, stale }, LeaderCheck::Lease).await?;
    Ok(
        view.respond_in_pages(services, PAGE_OBJECTS, move |view, services| {
            let state = &view.state;
            let revision = |id| Some(redactor.visible_revision(state, state.revision(id)?));
            let to_stored = |service: &Arc<Service>| {
                let status = with_status.then(|| view.status().service(service));
                Some(StoredService {
                    service: Arc::clone(service),
                    revision: revision(service.revision)?,
                    previous_revision: service.previous_revision.and_then(revision),
                    status: status.map(|status| ServiceStatus {
                        running_tasks: status.running,
                        desired_tasks: status.desired,
                        completed_tasks: status.completed,
                    }),
                })
            };
            let addresses = services.iter().flat_map(|service| &service.addresses);
            let page = ServicePage {
                services: services.iter().filter_map(to_stored).collect(),
                networks: networks(state, addresses.map(|(network, _)| *network)),
            };
            wire::DockerPage {
                json: page.to_json(insert_defaults),
            }
        }),
    )
}

pub(super) async fn list_tasks(
    api: &Api,
    request: Request<wire::ListDockerTasksRequest>,
) -> RpcResult<ResponseStream<wire::DockerPage>> {
    let redactor = Redactor::for_request(&request)?;
    let wire::ListDockerTasksRequest {
        filters,
        stale,
        desired_states,
    } = request.into_inner();
    let (view, tasks) =
        task::select(api, wire::ListTasksRequest { filters, stale }, LeaderCheck::Lease).await?;
    let api = api.clone();
    Ok(view.respond_in_pages(tasks, PAGE_OBJECTS, move |view, tasks| {
        let state = &view.state;
        let progress = task::progress(&api, tasks.iter().map(|task| task.id));
        let revisions: BTreeSet<_> = tasks.iter().map(|task| task.plan.revision).collect();
        let templates = revisions.into_iter().filter_map(|id| {
            let revision = redactor.visible_revision(state, state.revision(id)?);
            Some((id, Arc::clone(&revision.template)))
        });
        let rows = tasks
            .iter()
            .map(|task| (Arc::clone(task), task::derived_columns(state, task, &progress)));
        let addresses = tasks.iter().flat_map(|task| &task.plan.addresses);
        let page = TaskPage {
            tasks: rows.collect(),
            templates: templates.collect(),
            networks: networks(state, addresses.map(|(network, _)| *network)),
        };
        wire::DockerPage {
            json: page.to_json(&desired_states),
        }
    }))
}

fn networks(state: &State, ids: impl Iterator<Item = NetworkId>) -> Networks {
    ids.filter_map(|id| state.network(id)).cloned().collect()
}

pub(super) async fn attach_node(
    api: &Api,
    request: Request<wire::AttachNodeRequest>,
) -> RpcResult<wire::Network> {
    let (caller, request) = split_request(request)?;
    let action = format!("network attach {}", request.network);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let find = |state: &State| -> Result<_, Status> {
        Ok((
            refs::node(state, &request.r#ref)?,
            refs::network(state, &request.network)?,
        ))
    };
    let outcome = api
        .write(&context, |plan| {
            let (node, network) = find(plan.state)?;
            standalone::attach(plan.state, &node, &network).map_err(from_rejection)
        })
        .await?;
    let (node, network) = find(&outcome.state)?;
    Ok(Response::new((&network.for_node(node.id)).into()))
}

/// Converts the `docker_write` field of a request that changes a service.
pub(super) fn parse_write(write: Option<wire::DockerWrite>) -> Result<Option<DockerWrite>, Status> {
    Ok(write.map(DockerWrite::try_from).transpose()?)
}

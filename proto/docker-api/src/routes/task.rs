//! The Docker API's `/tasks` routes, translated to gRPC calls.

mod page;

use std::sync::Arc;

use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::task::Task;
use shoal_proto::wire;

pub use self::page::TaskPage;
use super::network::Networks;
use crate::cluster::{Cluster, from_wire, get_request, rpc};
use crate::filters::Filters;
use crate::list::join_pages;
use crate::request::ApiRequest;
use crate::response::{self, ApiResult, Response};

/// Docker's filter keys, each with its gRPC key.
const GRPC_FILTERS: [(&str, &str); 6] = [
    ("id", "id"),
    ("name", "name"),
    ("service", "service"),
    ("node", "node"),
    ("label", "service-label"),
    ("_up-to-date", "up-to-date"),
];

pub(super) async fn list(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let keys = [
        "id",
        "name",
        "service",
        "node",
        "label",
        "desired-state",
        "runtime",
        "_up-to-date",
    ];
    let filters = Filters::parse(&request.query, &keys)?;
    if !filters.allows("runtime", "container") {
        return Ok(response::json(&[(); 0]));
    }
    let query = wire::ListDockerTasksRequest {
        filters: filters.to_grpc(&GRPC_FILTERS),
        stale: false,
        desired_states: filters.values("desired-state").to_vec(),
    };
    Ok(join_pages(rpc!(cluster, list_docker_tasks, query)?))
}

pub(super) async fn inspect(cluster: &Cluster, id: &str) -> ApiResult<Response> {
    let detail = rpc!(cluster, get_task, get_request(id))?;
    let mut row = detail.row.unwrap_or_default();
    let task: Task = from_wire(row.task.take())?;
    let template = detail.template.map(TaskTemplate::try_from).transpose()?;
    let template = template.map(|template| (task.plan.revision, Arc::new(template)));
    let page = TaskPage {
        tasks: vec![(Arc::new(task), row)],
        templates: template.into_iter().collect(),
        networks: Networks::fetch(cluster).await?,
    };
    let (task, row) = &page.tasks[0];
    Ok(response::json(&page.shared_json().task(task, row)))
}

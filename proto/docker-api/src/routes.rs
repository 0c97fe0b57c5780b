//! The route table of the Docker API.
//!
//! `handle` parses an HTTP request, dispatches it by method and path, and adds Docker's response headers. The
//! submodules translate requests to gRPC calls on `Cluster`, and the results to Docker's JSON.
//!
//! | routes | modules |
//! | --- | --- |
//! | `/_ping`, `/version`, `/info` | `system` |
//! | `/swarm`, `/nodes` | `swarm`, `node` |
//! | `/services`, `/tasks` and their logs | `service`, `task`, `logs` |
//! | `/networks` | `network` |
//! | `/secrets`, `/configs` | `content` |
//! | `/distribution` | `image` |
//! | `/events` | `events` |

mod content;
mod events;
mod image;
mod logs;
mod network;
mod node;
mod service;
mod swarm;
mod system;
mod task;

use http::HeaderValue;
use serde::Serialize;
use shoal_proto::object::Meta;
use shoal_proto::object::stack::NAMESPACE_LABEL;
use tonic::body::Body;

use self::content::ContentKind;
pub use self::content::content_from_json;
pub use self::network::{Networks, network_from_json};
pub use self::service::{ServicePage, ServiceStatus, StoredService};
pub use self::swarm::refuse_membership_change;
pub use self::task::TaskPage;
use crate::cluster::Cluster;
use crate::json::StringMap;
use crate::request::{ApiRequest, VERSION_MAX, format_version};
use crate::response::{ApiError, ApiResult, Response};
use crate::time::rfc3339;

/// Stands in for a value that the caller may not read.
const HIDDEN: &str = "<hidden>";

/// Handles one request of the Docker API.
pub async fn handle(cluster: Cluster, request: http::Request<Body>) -> Response {
    let result = match ApiRequest::read(request).await {
        Ok(request) => route(&cluster, &request).await,
        Err(error) => Err(error),
    };
    let mut response = result.unwrap_or_else(ApiError::into_response);
    let headers = response.headers_mut();
    let version = HeaderValue::try_from(format_version(VERSION_MAX)).expect("a version is ASCII");
    headers.insert("api-version", version);
    headers.insert("docker-experimental", HeaderValue::from_static("false"));
    headers.insert("ostype", HeaderValue::from_static("linux"));
    headers.insert("server", HeaderValue::from_static("Shoal"));
    response
}

async fn route(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
    match (request.method.as_str(), path.as_slice()) {
        ("GET" | "HEAD", ["_ping"]) => Ok(system::ping(request)),
        ("GET", ["version"]) => Ok(system::version()),
        ("GET", ["info"]) => system::info(cluster).await,
        ("GET", ["events"]) => events::stream(cluster, request).await,
        ("GET", ["distribution", name @ .., "json"]) => {
            image::inspect(cluster, request, &name.join("/")).await
        }

        ("GET", ["swarm"]) => swarm::inspect(cluster).await,
        ("POST", ["swarm", "update"]) => swarm::update(cluster, request).await,
        ("GET", ["swarm", "unlockkey"]) => swarm::unlock_key(cluster).await,
        ("POST", ["swarm", action]) => Err(refuse_membership_change(action).unwrap_or_else(unknown_route)),

        ("GET", ["nodes"]) => node::list(cluster, request).await,
        ("GET", ["nodes", id]) => node::inspect(cluster, id).await,
        ("POST", ["nodes", id, "update"]) => node::update(cluster, request, id).await,
        ("DELETE", ["nodes", id]) => node::remove(cluster, request, id).await,

        ("GET", ["services"]) => service::list(cluster, request).await,
        ("POST", ["services", "create"]) => service::create(cluster, request).await,
        ("GET", ["services", id]) => service::inspect(cluster, request, id).await,
        ("POST", ["services", id, "update"]) => service::update(cluster, request, id).await,
        ("DELETE", ["services", id]) => service::remove(cluster, id).await,
        ("GET", ["services", id, "logs"]) => logs::of_service(cluster, request, id).await,

        ("GET", ["tasks"]) => task::list(cluster, request).await,
        ("GET", ["tasks", id]) => task::inspect(cluster, id).await,
        ("GET", ["tasks", id, "logs"]) => logs::of_task(cluster, request, id).await,

        ("GET", ["networks"]) => network::list(cluster, request).await,
        ("POST", ["networks", "create"]) => network::create(cluster, request).await,
        ("POST", ["networks", "prune"]) => network::prune(cluster, request).await,
        ("POST", ["networks", id, "attach"]) => network::attach(cluster, id).await,
        ("GET", ["networks", id]) => network::inspect(cluster, request, id).await,
        ("DELETE", ["networks", id]) => network::remove(cluster, id).await,

        (method, ["secrets", rest @ ..]) => {
            route_content(cluster, request, ContentKind::Secret, (method, rest)).await
        }
        (method, ["configs", rest @ ..]) => {
            route_content(cluster, request, ContentKind::Config, (method, rest)).await
        }
        _ => Err(unknown_route()),
    }
}

async fn route_content(
    cluster: &Cluster,
    request: &ApiRequest,
    kind: ContentKind,
    method_and_path: (&str, &[&str]),
) -> ApiResult<Response> {
    match method_and_path {
        ("GET", []) => content::list(cluster, request, kind).await,
        ("POST", ["create"]) => content::create(cluster, request, kind).await,
        ("GET", [id]) => content::inspect(cluster, kind, id).await,
        ("POST", [id, "update"]) => content::update(cluster, request, kind, id).await,
        ("DELETE", [id]) => content::remove(cluster, kind, id).await,
        _ => Err(unknown_route()),
    }
}

fn unknown_route() -> ApiError {
    ApiError::not_found(
        "page not found: this socket serves only Shoal's Swarm API; for containers, images and volumes, use the \
         Docker Engine of a node",
    )
}

/// Returns the stack that the labels of a new object name, or an empty string. `docker stack deploy` sets the label.
pub fn stack_of(labels: &StringMap) -> String {
    labels.get(NAMESPACE_LABEL).cloned().unwrap_or_default()
}

/// An object of Swarm's API: the fields that all of them share, followed by those in `T`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmObject<T> {
    #[serde(rename = "ID")]
    id: String,
    version: Version,
    created_at: String,
    updated_at: String,
    #[serde(flatten)]
    fields: T,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Version {
    index: u64,
}

impl<T> SwarmObject<T> {
    fn new(id: impl ToString, meta: &Meta, fields: T) -> Self {
        Self {
            id: id.to_string(),
            version: Version { index: meta.version },
            created_at: rfc3339(meta.created_at),
            updated_at: rfc3339(meta.updated_at),
            fields,
        }
    }
}

#[cfg(test)]
mod tests;

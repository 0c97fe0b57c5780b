//! The Docker API's `/_ping`, `/version` and `/info` routes. On a manager's host, the agent combines them
//! with those of the Engine.

use http::{HeaderValue, Method, StatusCode};
use serde_json::json;
use shoal_proto::level;
use shoal_proto::object::node::Node;
use shoal_proto::wire;

use super::swarm;
use crate::cluster::{Cluster, rpc};
use crate::request::{ApiRequest, VERSION_MAX, VERSION_MIN, format_version};
use crate::response::{self, ApiResult, Response};

pub(super) fn ping(request: &ApiRequest) -> Response {
    let mut response = match request.method {
        Method::HEAD => response::empty(StatusCode::OK),
        _ => response::text("OK"),
    };
    let headers = response.headers_mut();
    headers.insert("swarm", HeaderValue::from_static("active/manager"));
    headers.insert(
        "cache-control",
        HeaderValue::from_static("no-cache, no-store, must-revalidate"),
    );
    response
}

pub(super) fn version() -> Response {
    response::json(&json!({
        "Platform": {"Name": "Shoal"},
        "Components": [{"Name": "Shoal", "Version": level::VERSION}],
        "Version": level::VERSION,
        "ApiVersion": format_version(VERSION_MAX),
        "MinAPIVersion": format_version(VERSION_MIN),
        "Os": "linux",
        "Arch": shoal_proto::spec::constraint::normalize_arch(std::env::consts::ARCH),
    }))
}

/// Uses stale reads, so that `docker info` also works without quorum.
pub(super) async fn info(cluster: &Cluster) -> ApiResult<Response> {
    let status = cluster.local_status().await?;
    // Describe the caller's node. A client on a workstation has none, so it gets the responding manager's.
    let request = wire::GetRequest {
        r#ref: cluster
            .node
            .map_or_else(|| "self".to_owned(), |node| node.to_string()),
        stale: true,
    };
    let node = Node::try_from(rpc!(cluster, get_node, request)?)?;
    let managers = status.managers.iter();
    let managers: Vec<_> = managers
        .map(|manager| json!({"NodeID": manager.node_id, "Addr": manager.addr}))
        .collect();
    let error = match status.quorum_lost || status.age_ms > 0 {
        true => "this manager has no leader; see `shoal --stale cluster status`",
        false => "",
    };
    Ok(response::json(&json!({
        "ID": status.cluster_id,
        "Name": node.name(),
        "ServerVersion": level::VERSION,
        "OperatingSystem": "Shoal",
        "OSType": "linux",
        "Swarm": {
            "NodeID": node.id.to_string(),
            "NodeAddr": node.status.addr.map(|address| address.to_string()).unwrap_or_default(),
            "LocalNodeState": "active",
            "ControlAvailable": true,
            "Error": error,
            "Nodes": status.nodes_total,
            "Managers": managers.len(),
            "RemoteManagers": managers,
            "Cluster": swarm::cluster_info(&status)?,
        },
    })))
}

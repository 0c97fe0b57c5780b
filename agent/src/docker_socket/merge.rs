//! The Docker API routes that combine the local Engine's data with the cluster's, as dockerd does in Swarm
//! mode. The agent's Docker socket uses them on a node that is also a manager. `worker` has those of other nodes.
//!
//! Each handler takes the client's request `head`, and sends it to the Engine, to a manager or to both.
//! Local data stays available while the managers are not.

mod containers;
mod events;
mod worker;

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use http::header::HOST;
use http::request::Parts;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use serde_json::{Value, json};
use shoal_docker_api::forward::Forwarder;
use shoal_docker_api::response::{self, ApiError, ApiResult, Response};
use shoal_docker_api::{Query, read_body};
use tonic::body::Body;

use super::bridges::Bridges;
use super::engine::pass_through;
use super::managers::Managers;
use crate::engine::{LABEL_CLUSTER, LABEL_NETWORK};

/// The length of the abbreviated ids that the docker CLI prints.
const SHORT_ID_LEN: usize = 12;

/// The two sources of a combined response.
pub(super) struct Merger<'a> {
    pub(super) engine: &'a Path,
    pub(super) bridges: &'a Bridges,
    pub(super) managers: &'a Managers,
    /// Sends requests to a manager.
    pub(super) forwarder: &'a Arc<Forwarder>,
}

/// The Engine's network that carries a cluster network on this node. Clients see only the cluster's id.
struct EngineBridge {
    engine_id: String,
    cluster_id: String,
    name: String,
    gateway: Option<Ipv4Addr>,
}

impl EngineBridge {
    /// Returns `None` for any other network of the Engine.
    fn from_json(network: &Value) -> Option<Self> {
        let pools = network["IPAM"]["Config"].as_array().into_iter().flatten();
        Some(Self {
            engine_id: network["Id"].as_str()?.to_owned(),
            cluster_id: network["Labels"][LABEL_NETWORK].as_str()?.to_owned(),
            name: network["Name"].as_str()?.to_owned(),
            gateway: pools
                .filter_map(|pool| pool["Gateway"].as_str()?.parse().ok())
                .next(),
        })
    }

    /// Returns whether `text` is one of the two ids, in full or as the docker CLI abbreviates it.
    fn has_id(&self, text: &str) -> bool {
        text.len() >= SHORT_ID_LEN && (self.engine_id.starts_with(text) || self.cluster_id.starts_with(text))
    }
}

impl Merger<'_> {
    /// Handles `/_ping`, and reports the node as an active Swarm manager. The Engine's response sets the API
    /// version, because a client uses one version for all routes.
    pub(super) async fn ping(&self, head: Parts) -> Response {
        let mut response = self.send_to_engine(&head).await;
        if !response.status().is_success() {
            return self.send_to_manager(&head).await;
        }
        response
            .headers_mut()
            .insert("swarm", HeaderValue::from_static("active/manager"));
        response
    }

    /// Returns the Engine's `/info` with the `Swarm` section of the cluster.
    pub(super) async fn info(&self, head: Parts) -> Response {
        let (local, cluster) = self.fetch_both(&head).await;
        let swarm = match cluster {
            Ok(mut info) => info["Swarm"].take(),
            Err(error) => json!({"LocalNodeState": "error", "Error": error.message}),
        };
        match local {
            Ok(Value::Object(mut info)) => {
                info.insert("Swarm".to_owned(), swarm);
                response::json(&info)
            }
            _ => response::json(&json!({"Swarm": swarm, "Warnings": ["the Docker Engine does not respond"]})),
        }
    }

    /// Lists the Engine's own networks followed by the cluster's. If one source fails, returns the other's
    /// list.
    pub(super) async fn list_networks(&self, head: Parts) -> Response {
        let networks = match self.fetch_both(&head).await {
            (Ok(Value::Array(mut local)), Ok(Value::Array(cluster))) => {
                local.retain(|network| !is_bridge_of_cluster_network(network));
                local.extend(cluster);
                Value::Array(local)
            }
            // A client that wants only cluster networks must not conclude that there are none.
            (_, Err(error)) if head.uri.query().is_some_and(|query| query.contains("swarm")) => {
                return error.into_response();
            }
            (Ok(networks), _) | (_, Ok(networks)) => networks,
            (Err(error), _) => return error.into_response(),
        };
        response::json(&networks)
    }

    /// Inspects (`GET`) or removes (`DELETE`) a network of the Engine or of the cluster.
    pub(super) async fn inspect_or_remove_network(&self, mut head: Parts, name_or_id: &str) -> Response {
        let mut inspection = head.clone();
        inspection.method = Method::GET;
        let bridges = self.engine_bridges().await;
        if let Some(bridge) = bridges
            .iter()
            .find(|bridge| head.method == Method::GET && bridge.has_id(name_or_id))
        {
            replace_in_target(&mut inspection, name_or_id, &bridge.engine_id);
            replace_in_target(&mut head, name_or_id, &bridge.cluster_id);
        }
        if Query::parse(head.uri.query().unwrap_or_default()).get("scope") == Some("swarm") {
            return self.send_to_manager(&head).await;
        }

        // A network that exists only on the Engine is the Engine's to handle.
        let local = read_json(self.send_to_engine(&inspection).await).await.ok();
        let is_local = local.as_ref().is_some_and(|network| {
            // The Engine also matches a short name as the prefix of an id.
            let is_exact = network["Name"] == name_or_id || name_or_id.len() >= SHORT_ID_LEN;
            is_exact && !is_bridge_of_cluster_network(network)
        });
        if is_local {
            return self.send_to_engine(&head).await;
        }

        // Otherwise try the cluster, and fall back to the Engine's match if there is one.
        let response = self.send_to_manager(&head).await;
        let Some(mut local) = local else {
            return response;
        };
        if head.method == Method::DELETE {
            return match response.status() {
                StatusCode::NOT_FOUND => self.send_to_engine(&head).await,
                _ => response,
            };
        }
        let Ok(mut network) = read_json(response).await else {
            return response::json(&local);
        };

        // Complete the cluster's network with the containers that the Engine lists on this node.
        network["Containers"] = local["Containers"].take();
        // Each node has a gateway of its own.
        if let (Some(Value::Object(pool)), Some(gateway)) = (
            network.pointer_mut("/IPAM/Config/0"),
            local.pointer("/IPAM/Config/0/Gateway"),
        ) {
            pool.insert("Gateway".to_owned(), gateway.clone());
        }
        response::json(&network)
    }

    /// Creates an overlay or Swarm-scoped network in the cluster, and any other network on the Engine.
    pub(super) async fn create_network(&self, request: Request<Body>) -> Response {
        let (head, body) = request.into_parts();
        let body = match read_body(body).await {
            Ok(body) => body,
            Err(error) => return error.into_response(),
        };
        let fields: serde_json::Map<String, Value> = serde_json::from_slice(&body).unwrap_or_default();
        let has = |key: &str, value: &str| {
            fields
                .iter()
                .any(|(k, v)| k.eq_ignore_ascii_case(key) && v == value)
        };
        if has("Driver", "overlay") || has("Scope", "swarm") {
            return self.forwarder.send(&head, body).await;
        }
        pass_through(self.engine, Request::from_parts(head, Body::new(Full::new(body)))).await
    }

    /// Prunes the networks of both the Engine and the cluster, and returns one combined report.
    pub(super) async fn prune_networks(&self, head: Parts) -> Response {
        let mut deleted = Vec::new();
        let (local, cluster) = self.fetch_both(&head).await;
        for report in [local, cluster] {
            match report {
                Ok(report) => {
                    deleted.extend(report["NetworksDeleted"].as_array().cloned().unwrap_or_default())
                }
                Err(error) => return error.into_response(),
            }
        }
        response::json(&json!({"NetworksDeleted": deleted}))
    }

    /// Returns the bridges of the cluster's networks. A failure shows in the request that the caller sends next.
    async fn engine_bridges(&self) -> Vec<EngineBridge> {
        let mut query = Query::default();
        query.set("filters", json!({"label": [LABEL_NETWORK]}).to_string());
        let head = new_head(Method::GET, &format!("/networks?{}", query.encode()));
        let networks = read_json(self.send_to_engine(&head).await)
            .await
            .unwrap_or_default();
        networks
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(EngineBridge::from_json)
            .collect()
    }

    async fn send_to_engine(&self, head: &Parts) -> Response {
        pass_through(self.engine, Request::from_parts(head.clone(), Body::empty())).await
    }

    async fn send_to_manager(&self, head: &Parts) -> Response {
        self.forwarder.send(head, Bytes::new()).await
    }

    /// Returns the JSON of the Engine and that of the cluster.
    async fn fetch_both(&self, head: &Parts) -> (ApiResult<Value>, ApiResult<Value>) {
        let local = async { read_json(self.send_to_engine(head).await).await };
        let cluster = async { read_json(self.send_to_manager(head).await).await };
        tokio::join!(local, cluster)
    }
}

/// Returns the head of a request of the agent's own.
fn new_head(method: Method, target: &str) -> Parts {
    let mut head = Request::new(()).into_parts().0;
    head.method = method;
    head.uri = target.parse().unwrap_or_default();
    head.headers.insert(HOST, HeaderValue::from_static("docker"));
    head
}

/// Replaces an id in the path and the query of a request.
fn replace_in_target(head: &mut Parts, old: &str, new: &str) {
    if let Ok(uri) = head.uri.to_string().replace(old, new).parse() {
        head.uri = uri;
    }
}

/// Returns whether an Engine network is the bridge that the agent created for a cluster network on this node.
fn is_bridge_of_cluster_network(network: &Value) -> bool {
    network["Labels"].get(LABEL_CLUSTER).is_some()
}

/// Returns the JSON body of a successful response, or else the error that the response carries.
async fn read_json(response: Response) -> ApiResult<Value> {
    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    let json: Value = serde_json::from_slice(&body).unwrap_or_default();
    if status.is_success() {
        return Ok(json);
    }
    let message = json["message"]
        .as_str()
        .map_or_else(|| String::from_utf8_lossy(&body), Into::into);
    Err(ApiError::new(status, message))
}

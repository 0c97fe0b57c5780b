//! The Engine's container routes that depend on the cluster.
//!
//! | route | change |
//! | --- | --- |
//! | list, inspect | A cluster network has its cluster's id. The filter `is-task` selects Shoal's tasks. |
//! | create | An attachable network is extended to this node, and its gateway becomes the DNS server. |
//! | connect, disconnect | The network may be named by its cluster's id. `connect` extends it to this node. |

use std::collections::BTreeMap;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::request::Parts;
use http::{Method, Request, StatusCode};
use http_body_util::Full;
use serde_json::{Map, Value, json};
use shoal_docker_api::response::{self, ApiError, ApiResult, Response};
use shoal_docker_api::{Query, read_body};
use shoal_proto::object::network::Network;
use shoal_proto::spec::docker_api::ENGINE_NETWORKS;
use tonic::body::Body;

use super::{EngineBridge, Merger, new_head, read_json, replace_in_target};
use crate::docker_socket::engine::pass_through;
use crate::engine::LABEL_TASK;
use crate::network::dns::{RESOLV_CONF, container_resolvers};

impl Merger<'_> {
    /// Handles the routes in the table above, and passes all others to the Engine.
    pub(in crate::docker_socket) async fn container_route(
        &self,
        segments: &[&str],
        request: Request<Body>,
    ) -> Response {
        let method = request.method().clone();
        let result = match (method.as_str(), segments) {
            ("GET", ["containers", "json"] | ["containers", _, "json"]) => {
                self.read_containers(request.into_parts().0).await
            }
            ("POST", ["containers", "create"]) => self.create_container(request).await,
            ("POST", ["networks", name, action @ ("connect" | "disconnect")]) => {
                self.connect(request, name, *action == "connect").await
            }
            _ => Ok(pass_through(self.engine, request).await),
        };
        result.unwrap_or_else(ApiError::into_response)
    }

    async fn read_containers(&self, mut head: Parts) -> ApiResult<Response> {
        let bridges = self.engine_bridges().await;
        let is_task = translate_filters(&mut head, &bridges);
        let mut json = read_json(self.send_to_engine(&head).await).await?;
        match &mut json {
            Value::Array(containers) => {
                containers.retain(|container| {
                    is_task.is_none_or(|wanted| wanted == container["Labels"][LABEL_TASK].is_string())
                });
                containers
                    .iter_mut()
                    .for_each(|container| show_cluster_ids(container, &bridges));
            }
            container => show_cluster_ids(container, &bridges),
        }
        Ok(response::json(&json))
    }

    async fn create_container(&self, request: Request<Body>) -> ApiResult<Response> {
        let (mut head, body) = request.into_parts();
        let mut body = read_body(body).await?;
        let mut config: Value = serde_json::from_slice(&body).unwrap_or_default();
        let mut names: Vec<String> = strings(&config["NetworkingConfig"]["EndpointsConfig"]);
        names.extend(config["HostConfig"]["NetworkMode"].as_str().map(str::to_owned));
        names.dedup();
        let mut gateway = None;
        for name in names {
            if let Some(bridge) = self.attach(&name).await? {
                gateway = gateway.or(bridge.gateway);
                use_bridge(&mut config, &name, &bridge);
            }
        }
        if let Some(gateway) = gateway
            && let Some(host_config @ (Value::Null | Value::Object(_))) = config
                .as_object_mut()
                .map(|config| config.entry("HostConfig").or_insert(Value::Null))
        {
            let own = strings(&host_config["Dns"]);
            host_config["Dns"] = container_resolvers(gateway, &own, RESOLV_CONF.as_ref()).into();
            body = Bytes::from(config.to_string());
        }
        head.headers.remove(TRANSFER_ENCODING);
        head.headers.insert(CONTENT_LENGTH, body.len().into());
        Ok(pass_through(self.engine, Request::from_parts(head, Body::new(Full::new(body)))).await)
    }

    async fn connect(&self, request: Request<Body>, name: &str, is_connect: bool) -> ApiResult<Response> {
        let (mut head, body) = request.into_parts();
        let bridge = match is_connect {
            true => self.attach(name).await?,
            false => self.find_bridge(name).await,
        };
        if let Some(bridge) = bridge.filter(|bridge| bridge.has_id(name)) {
            replace_in_target(&mut head, name, &bridge.engine_id);
        }
        Ok(pass_through(self.engine, Request::from_parts(head, body)).await)
    }

    async fn find_bridge(&self, name_or_id: &str) -> Option<EngineBridge> {
        let mut bridges = self.engine_bridges().await.into_iter();
        bridges.find(|bridge| bridge.name == name_or_id || bridge.has_id(name_or_id))
    }

    /// Returns the bridge of the cluster network `name_or_id`, which a manager's agent creates if necessary. Returns
    /// `None` if that is no cluster network.
    async fn attach(&self, name_or_id: &str) -> ApiResult<Option<EngineBridge>> {
        if name_or_id.is_empty() || name_or_id.contains([':', '/']) || ENGINE_NETWORKS.contains(&name_or_id) {
            return Ok(None);
        }
        let bridge = self.find_bridge(name_or_id).await;
        if !self.managers.is_local() {
            return Ok(bridge);
        }
        if bridge.is_none() {
            let local = new_head(Method::GET, &format!("/networks/{name_or_id}"));
            let local = read_json(self.send_to_engine(&local).await).await;
            // The Engine also matches a short name as the prefix of an id.
            if local.is_ok_and(|local| local["Name"] == name_or_id || name_or_id.len() >= super::SHORT_ID_LEN)
            {
                return Ok(None);
            }
        }
        let by_id = bridge.as_ref().filter(|bridge| bridge.has_id(name_or_id));
        let reference = by_id.map_or(name_or_id, |bridge| bridge.cluster_id.as_str());
        let attachment = new_head(Method::POST, &format!("/networks/{reference}/attach"));
        let network = match read_json(self.send_to_manager(&attachment).await).await {
            Ok(network) => network,
            Err(error) if error.status == StatusCode::NOT_FOUND => return Ok(None),
            // Without the managers, a bridge that exists still works.
            Err(error) if error.status != StatusCode::FORBIDDEN && bridge.is_some() => return Ok(bridge),
            Err(error) => return Err(error),
        };
        let failure = |error: String| {
            ApiError::unavailable(format!(
                "cannot create network {name_or_id} on this node: {error}"
            ))
        };
        let network: Network = serde_json::from_value(network).map_err(|error| failure(error.to_string()))?;
        self.bridges
            .ensure(&network)
            .await
            .map_err(|error| failure(error.to_string()))?;
        Ok(self.find_bridge(&network.id.to_string()).await)
    }
}

/// Makes a container's configuration refer to the network `name` as the Engine knows it.
fn use_bridge(config: &mut Value, name: &str, bridge: &EngineBridge) {
    if let Some(mode) = config
        .pointer_mut("/HostConfig/NetworkMode")
        .filter(|mode| **mode == name)
    {
        *mode = bridge.name.clone().into();
    }
    if let Some(Value::Object(endpoints)) = config.pointer_mut("/NetworkingConfig/EndpointsConfig")
        && let Some(mut endpoint) = endpoints.remove(name)
    {
        // A client that copies another container repeats the id from its inspection.
        if let Some(settings) = endpoint.as_object_mut() {
            settings.remove("NetworkID");
        }
        endpoints.insert(bridge.name.clone(), endpoint);
    }
}

fn show_cluster_ids(container: &mut Value, bridges: &[EngineBridge]) {
    let networks = container
        .pointer_mut("/NetworkSettings/Networks")
        .and_then(Value::as_object_mut);
    for endpoint in networks.into_iter().flat_map(Map::values_mut) {
        if let Some(bridge) = bridges
            .iter()
            .find(|bridge| endpoint["NetworkID"] == bridge.engine_id.as_str())
        {
            endpoint["NetworkID"] = bridge.cluster_id.clone().into();
        }
    }
}

/// Gives the `network` filter of a request the Engine's ids. Removes the filter `is-task` and returns its value,
/// because the Engine knows only the tasks of Swarm.
fn translate_filters(head: &mut Parts, bridges: &[EngineBridge]) -> Option<bool> {
    let mut query = Query::parse(head.uri.query()?);
    let sent: Map<String, Value> = serde_json::from_str(query.get("filters")?).ok()?;
    let mut filters: BTreeMap<String, Vec<String>> = sent
        .into_iter()
        .map(|(key, values)| (key, strings(&values)))
        .collect();
    for network in filters.get_mut("network").into_iter().flatten() {
        if let Some(bridge) = bridges.iter().find(|bridge| bridge.has_id(network)) {
            network.clone_from(&bridge.engine_id);
        }
    }
    let is_task = match filters
        .remove("is-task")
        .unwrap_or_default()
        .first()
        .map(String::as_str)
    {
        None => None,
        Some("true" | "1") => Some(true),
        Some("false" | "0") => Some(false),
        // The request stays unchanged, and the Engine reports the invalid value.
        Some(_) => return None,
    };
    query.set("filters", json!(filters).to_string());
    head.uri = format!("{}?{}", head.uri.path(), query.encode()).parse().ok()?;
    is_task
}

/// Returns the strings of an array, or the keys of an object. Clients spell a filter's values in both ways.
fn strings(values: &Value) -> Vec<String> {
    match values {
        Value::Object(set) => set.keys().cloned().collect(),
        Value::Array(list) => list.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        _ => Vec::new(),
    }
}

//! Describes a worker and its networks as dockerd does in Swarm mode, for a task with `docker_api: node-info`.
//!
//! All data comes from the Engine and from the node's network view, so the task needs no right on a manager.

use std::net::SocketAddr;
use std::sync::PoisonError;

use http::HeaderValue;
use http::request::Parts;
use serde_json::{Value, json};
use shoal_docker_api::response::{self, ApiError, Response};
use shoal_proto::id::NetworkId;
use shoal_proto::net::view::View;
use shoal_proto::object::network::{INGRESS_NAME, ingress_network};

use super::{Merger, read_json, replace_in_target};
use crate::engine::LABEL_NETWORK;

impl Merger<'_> {
    pub(in crate::docker_socket) async fn worker_ping(&self, head: Parts) -> Response {
        let mut response = self.send_to_engine(&head).await;
        response
            .headers_mut()
            .insert("swarm", HeaderValue::from_static("active/worker"));
        response
    }

    pub(in crate::docker_socket) async fn worker_info(&self, head: Parts) -> Response {
        let mut info = match read_json(self.send_to_engine(&head).await).await {
            Ok(info) => info,
            Err(error) => return error.into_response(),
        };
        let Some(view) = self.bridges.view() else {
            return ApiError::unavailable("the agent is still starting; retry").into_response();
        };
        let describe = |address: &String| {
            let host = address.parse::<SocketAddr>().ok().map(|address| address.ip());
            let peer = view.peers.iter().find(|(_, peer)| host == Some(peer.host.into()));
            json!({"NodeID": peer.map(|(id, _)| id.to_string()).unwrap_or_default(), "Addr": address})
        };
        let addresses = self
            .managers
            .addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        info["Swarm"] = json!({
            "NodeID": view.node.to_string(),
            "NodeAddr": view.peers.get(&view.node).map(|peer| peer.host.to_string()).unwrap_or_default(),
            "LocalNodeState": "active",
            "ControlAvailable": false,
            "Error": "",
            "RemoteManagers": addresses.iter().map(describe).collect::<Vec<_>>(),
        });
        response::json(&info)
    }

    /// Inspects the network `name_or_id`, or else lists the networks.
    pub(in crate::docker_socket) async fn worker_networks(
        &self,
        mut head: Parts,
        name_or_id: Option<&str>,
    ) -> Response {
        if let Some(id) = name_or_id
            && let Some(bridge) = self
                .engine_bridges()
                .await
                .iter()
                .find(|bridge| bridge.has_id(id))
        {
            replace_in_target(&mut head, id, &bridge.engine_id);
        }
        let mut json = match read_json(self.send_to_engine(&head).await).await {
            Ok(json) => json,
            Err(error) => return error.into_response(),
        };
        let view = self.bridges.view();
        match &mut json {
            Value::Array(networks) => networks
                .iter_mut()
                .for_each(|network| show_as_overlay(network, view.as_deref())),
            network => show_as_overlay(network, view.as_deref()),
        }
        response::json(&json)
    }
}

/// Rewrites the bridge of a cluster network as that network. Leaves other networks unchanged.
fn show_as_overlay(network: &mut Value, view: Option<&View>) {
    let Some(Ok(id)) = network["Labels"][LABEL_NETWORK]
        .as_str()
        .map(str::parse::<NetworkId>)
    else {
        return;
    };
    let seen = view.and_then(|view| view.networks.get(&id));
    network["Id"] = id.to_string().into();
    network["Scope"] = "swarm".into();
    network["Driver"] = "overlay".into();
    network["Attachable"] = seen.is_some_and(|seen| seen.attachable).into();
    network["Options"] = json!({});
    if id == ingress_network() {
        network["Name"] = INGRESS_NAME.into();
        network["Ingress"] = true.into();
    }
    if let Some(labels) = network["Labels"].as_object_mut() {
        labels.retain(|key, _| !key.starts_with("io.shoal."));
    }
}

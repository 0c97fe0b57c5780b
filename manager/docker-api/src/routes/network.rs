//! `/networks`, for the cluster's networks. The agent adds those of the local Engine.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use http::StatusCode;
use serde_json::{Value, json};
use shoal_proto::id::NetworkId;
use shoal_proto::object::network::{Network, NetworkSpec, ingress_network};
use shoal_proto::wire;

use super::stack_of;
use crate::cluster::{Cluster, get_request, list_request, remove_request, request_id, rpc};
use crate::filters::Filters;
use crate::json::{StringMap, json_objects};
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, Response};
use crate::time::rfc3339;

/// Every cluster network spans the nodes, whichever driver it was created with.
const DRIVER: &str = "overlay";
const SCOPE: &str = "swarm";

json_objects! {
    struct NewNetwork {
        "Name" name: String,
        "Driver" driver: String,
        "Scope" scope: String,
        "Internal" internal: bool,
        "Attachable" attachable: bool,
        "Ingress" ingress: bool,
        "EnableIPv4" ipv4: Option<bool>,
        "EnableIPv6" ipv6: bool,
        "IPAM" ipam: Ipam,
        "Options" options: StringMap,
        "Labels" labels: StringMap,
        /// Names are always unique.
        "CheckDuplicate" check_duplicate: bool,
    }

    struct Ipam {
        "Driver" driver: String,
        "Config" pools: Vec<IpamPool>,
    }

    struct IpamPool {
        "Subnet" subnet: String,
        "Gateway" gateway: String,
    }
}

/// The cluster's networks by id.
pub(super) struct Networks(BTreeMap<NetworkId, Network>);

impl Networks {
    pub(super) async fn fetch(cluster: &Cluster) -> ApiResult<Self> {
        let mut networks = BTreeMap::new();
        for message in rpc!(cluster, list_networks, list_request(Vec::new()))?.networks {
            let network = Network::try_from(message)?;
            networks.insert(network.id, network);
        }
        Ok(Self(networks))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Network> {
        self.0.values()
    }

    /// Returns an address on a network in CIDR form, such as `10.128.0.5/20`.
    pub(super) fn cidr(&self, network: NetworkId, address: Ipv4Addr) -> Option<String> {
        let subnet = self.0.get(&network)?.subnet?;
        Some(format!("{address}/{}", subnet.prefix()))
    }
}

pub(super) async fn list(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let keys = ["dangling", "driver", "id", "label", "name", "scope", "type"];
    let filters = Filters::parse(&request.query, &keys)?;
    let is_match = |network: &&Network| {
        filters.matches("name", |part| matches_name(&network.spec.name, part))
            && filters.matches("id", |prefix| network.id.text().starts_with(prefix))
            && filters.allows("driver", DRIVER)
            && filters.allows("scope", SCOPE)
            && filters.allows("type", "custom")
            && filters.allows_labels(&network.spec.labels)
            // A network has address blocks while it has tasks, and for a short time afterwards.
            && filters.matches("dangling", |value| ["true", "1"].contains(&value) == network.blocks.is_empty())
    };
    let networks = Networks::fetch(cluster).await?;
    let matching: Vec<Value> = networks.iter().filter(is_match).map(to_json).collect();
    Ok(response::json(&matching))
}

/// Docker matches a regular expression. This supports a substring with optional `^` and `$`.
fn matches_name(name: &str, pattern: &str) -> bool {
    format!("^{name}$").contains(pattern)
}

pub(super) async fn inspect(
    cluster: &Cluster,
    request: &ApiRequest,
    name_or_id: &str,
) -> ApiResult<Response> {
    match (request.query.get("scope"), name_or_id) {
        // The docker CLI resolves `--network host` to an id, which the spec then names.
        (Some(SCOPE), "host" | "none") => Ok(response::json(&json!({
            "Name": name_or_id, "Id": name_or_id, "Scope": SCOPE, "Driver": name_or_id,
        }))),
        (Some(SCOPE) | None, _) => {
            let network = Network::try_from(rpc!(cluster, get_network, get_request(name_or_id))?)?;
            Ok(response::json(&to_json(&network)))
        }
        (Some(_), _) => Err(ApiError::not_found(format!("network {name_or_id:?} not found"))),
    }
}

pub(super) async fn create(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let mut json: NewNetwork = request.strict_json()?;
    let unsupported = [
        (json.ingress, "another ingress network"),
        (json.ipv4 == Some(false), "a network without IPv4"),
        (json.ipam.pools.len() > 1, "several subnets in one network"),
        (
            !["", "default"].contains(&json.ipam.driver.as_str()),
            "IPAM drivers",
        ),
        (
            !["", SCOPE].contains(&json.scope.as_str()),
            "a cluster network with another scope than swarm",
        ),
    ];
    if let Some((_, feature)) = unsupported.iter().find(|(is_requested, _)| *is_requested) {
        return Err(ApiError::bad_request(format!("Shoal does not support {feature}")));
    }
    let pool = json.ipam.pools.pop().unwrap_or_default();
    let stack = stack_of(&json.labels);
    let spec = NetworkSpec {
        name: json.name,
        labels: json.labels,
        driver: json.driver,
        driver_options: json.options,
        internal: json.internal,
        attachable: json.attachable,
        subnet: pool.subnet,
        gateway: pool.gateway,
        ipv6: json.ipv6,
    };
    let creation = wire::CreateNetworkRequest {
        request_id: request_id(),
        spec: Some((&spec).into()),
        stack,
    };
    let created = rpc!(cluster, create_network, creation)?;
    let body = json!({"Id": created.id, "Warning": created.warnings.join("; ")});
    Ok(response::json_with_status(StatusCode::CREATED, &body))
}

pub(super) async fn remove(cluster: &Cluster, name_or_id: &str) -> ApiResult<Response> {
    rpc!(cluster, remove_network, remove_request(name_or_id))?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

fn to_json(network: &Network) -> Value {
    let spec = &network.spec;
    json!({
        "Name": spec.name,
        "Id": network.id.to_string(),
        "Created": rfc3339(network.meta.created_at),
        "Scope": SCOPE,
        "Driver": DRIVER,
        "EnableIPv4": true,
        "EnableIPv6": spec.ipv6,
        "IPAM": {"Driver": "default", "Options": null, "Config": pools(network)},
        "Internal": spec.internal,
        "Attachable": spec.attachable,
        "Ingress": network.id == ingress_network(),
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": false,
        "Containers": null,
        "Options": spec.driver_options,
        "Labels": spec.labels,
    })
}

/// Returns a network in the form in which a task lists it.
pub(super) fn to_task_json(network: &Network) -> Value {
    let spec = &network.spec;
    json!({
        "ID": network.id.to_string(),
        "Spec": {
            "Name": spec.name,
            "Labels": spec.labels,
            "Ingress": network.id == ingress_network(),
            "Scope": SCOPE,
        },
        "DriverState": {"Name": DRIVER},
        "IPAMOptions": {"Driver": {"Name": "default"}, "Configs": pools(network)},
    })
}

fn pools(network: &Network) -> Vec<IpamPool> {
    let to_pool = |subnet: &_| IpamPool {
        subnet: ToString::to_string(subnet),
        gateway: network.spec.gateway.clone(),
    };
    network.subnet.iter().map(to_pool).collect()
}

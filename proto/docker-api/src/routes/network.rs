//! The Docker API's `/networks` routes, translated to gRPC calls. They cover the cluster's networks. The
//! agent adds those of the local Engine.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use http::StatusCode;
use serde_json::{Value, json};
use shoal_proto::id::NetworkId;
use shoal_proto::object::network::{Network, NetworkSpec, ingress_network};
use shoal_proto::spec::docker_api::ENGINE_NETWORKS;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;

use super::stack_of;
use crate::clock::now;
use crate::cluster::{Cluster, get_request, list_request, remove_request, request_id, rpc};
use crate::filters::{Filters, has_label};
use crate::json::{StringMap, json_objects, parse_supported};
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, Response};
use crate::time::{parse_unix, rfc3339, to_ms};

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
        "Options" options: StringMap,
    }

    struct IpamPool {
        "Subnet" subnet: String,
        "Gateway" gateway: String,
    }
}

/// Networks of the cluster, by id.
pub struct Networks(BTreeMap<NetworkId, Arc<Network>>);

impl FromIterator<Arc<Network>> for Networks {
    fn from_iter<I: IntoIterator<Item = Arc<Network>>>(networks: I) -> Self {
        Self(
            networks
                .into_iter()
                .map(|network| (network.id, network))
                .collect(),
        )
    }
}

impl Networks {
    pub(super) async fn fetch(cluster: &Cluster) -> ApiResult<Self> {
        Self::fetch_with(cluster, list_request(Vec::new())).await
    }

    async fn fetch_with(cluster: &Cluster, request: wire::ListRequest) -> ApiResult<Self> {
        let messages = rpc!(cluster, list_networks, request)?.networks.into_iter();
        messages
            .map(|message| Ok(Arc::new(Network::try_from(message)?)))
            .collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Network> {
        self.0.values().map(Arc::as_ref)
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
    let networks = match Networks::fetch(cluster).await {
        // Networks still carry traffic without quorum, and the agent would otherwise list only the Engine's.
        Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {
            Networks::fetch_with(
                cluster,
                wire::ListRequest {
                    filters: Vec::new(),
                    stale: true,
                },
            )
            .await?
        }
        fetched => fetched?,
    };
    let matching: Vec<Value> = networks.iter().filter(is_match).map(to_json).collect();
    Ok(response::json(&matching))
}

/// Returns whether a `name` filter matches. Docker takes a regular expression. This supports a substring with
/// optional `^` and `$`, by adding both characters to the name.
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
        (Some(SCOPE), "bridge" | "host" | "none") => Ok(response::json(&json!({
            "Name": name_or_id, "Id": name_or_id, "Scope": SCOPE, "Driver": name_or_id,
        }))),
        (Some(SCOPE) | None, _) => {
            let network = Network::try_from(rpc!(cluster, get_network, get_request(name_or_id))?)?;
            Ok(response::json(&to_json(&network)))
        }
        (Some(_), _) => Err(ApiError::not_found(format!("network {name_or_id:?} not found"))),
    }
}

/// Parses the request that creates a network. Also returns a warning about options without effect.
pub fn network_from_json(body: &[u8]) -> ApiResult<(NetworkSpec, Option<String>)> {
    let mut json: NewNetwork = parse_supported(
        body,
        &["ConfigOnly", "ConfigFrom", "IPRange", "AuxiliaryAddresses"],
    )?;
    if ENGINE_NETWORKS.contains(&json.name.as_str()) {
        let message = format!("{} is a pre-defined network: choose another name", json.name);
        return Err(ApiError::new(StatusCode::FORBIDDEN, message));
    }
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
    Ok((
        spec,
        (!json.ipam.options.is_empty()).then(|| "IPAM.Options have no effect".to_owned()),
    ))
}

pub(super) async fn create(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let (spec, warning) = network_from_json(&request.body)?;
    let creation = wire::CreateNetworkRequest {
        request_id: request_id(),
        spec: Some((&spec).into()),
        stack: stack_of(&spec.labels),
    };
    let mut created = rpc!(cluster, create_network, creation)?;
    created.warnings.extend(warning);
    let body = json!({"Id": created.id, "Warning": created.warnings.join("; ")});
    Ok(response::json_with_status(StatusCode::CREATED, &body))
}

/// Extends an attachable network to the caller's node. Docker lacks this route: an agent calls it before it creates a
/// standalone container, and receives Shoal's own network object.
pub(super) async fn attach(cluster: &Cluster, name_or_id: &str) -> ApiResult<Response> {
    let node = cluster.node.ok_or_else(super::unknown_route)?;
    let network = Network::try_from(rpc!(cluster, get_network, get_request(name_or_id))?)?;
    // Shoal also matches the end of an id, and Docker does not.
    if !network.spec.name.eq_ignore_ascii_case(name_or_id) && !network.id.text().starts_with(name_or_id) {
        return Err(ApiError::not_found(format!("network {name_or_id} not found")));
    }
    if !network.spec.attachable {
        let message = format!("network {name_or_id} is not manually attachable: create it with --attachable");
        return Err(ApiError::new(StatusCode::FORBIDDEN, message));
    }
    let attachment = wire::AttachNodeRequest {
        request_id: request_id(),
        r#ref: node.to_string(),
        network: network.id.to_string(),
    };
    Ok(response::json(&Network::try_from(rpc!(
        cluster,
        attach_node,
        attachment
    )?)?))
}

pub(super) async fn remove(cluster: &Cluster, name_or_id: &str) -> ApiResult<Response> {
    rpc!(cluster, remove_network, remove_request(name_or_id))?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Removes the networks that no service or node uses.
pub(super) async fn prune(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let filters = Filters::parse(&request.query, &["label", "label!", "until"])?;
    let until = filters
        .values("until")
        .first()
        .map(|text| parse_until(text))
        .transpose()?;
    let is_candidate = |network: &&Network| {
        let labels = &network.spec.labels;
        network.id != ingress_network()
            && network.blocks.is_empty()
            && until.is_none_or(|until| network.meta.created_at <= until)
            && filters.allows_labels(labels)
            && !filters
                .values("label!")
                .iter()
                .any(|filter| has_label(labels, filter))
    };
    let mut deleted = Vec::new();
    let networks = Networks::fetch(cluster).await?;
    let candidates: Vec<&Network> = networks.iter().filter(is_candidate).collect();
    for network in candidates {
        let removal = wire::RemoveRequest {
            wait_for_tasks: false,
            ..remove_request(&network.id.text())
        };
        match rpc!(cluster, remove_network, removal) {
            Ok(_) => deleted.push(&network.spec.name),
            // A service without tasks uses the network, or it is already gone.
            Err(error) if [StatusCode::BAD_REQUEST, StatusCode::NOT_FOUND].contains(&error.status) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(response::json(&json!({"NetworksDeleted": deleted})))
}

/// Parses an age such as `24h`, an RFC 3339 time, or Unix seconds.
fn parse_until(text: &str) -> ApiResult<Timestamp> {
    let from_age = |age: jiff::SignedDuration| now().as_ms().checked_sub(age.as_millis().try_into().ok()?);
    let from_time = |time: jiff::Timestamp| time.as_millisecond().try_into().ok();
    let ms = parse_unix(text).map(to_ms);
    let ms = ms
        .or_else(|| from_age(text.parse().ok()?))
        .or_else(|| from_time(text.parse().ok()?));
    let problem =
        || format!("invalid filter until={text:?}: expected an age such as 24h, or an RFC 3339 time");
    ms.map(Timestamp::from_ms)
        .ok_or_else(|| ApiError::bad_request(problem()))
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

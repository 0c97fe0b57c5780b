//! Creates and removes the Engine's bridge networks. Each cluster network is one bridge on the node,
//! configured with the address block that the cluster allocated to this node.

use std::collections::HashMap;
use std::net::Ipv6Addr;

use bollard::models::{
    Ipam, IpamConfig, Network, NetworkConnectRequest, NetworkCreateRequest, NetworkDisconnectRequest,
};
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::{INGRESS_ENGINE_NAME, OPTION_MTU};

use super::{DockerEngine, Filters, cluster_filter, create};
use crate::engine::{
    Attachment, EngineError, EngineResult, LABEL_CLUSTER, LABEL_NETWORK, NetworkPlan, Refusal,
};

/// Sets the name of the bridge device.
const OPTION_BRIDGE: &str = "com.docker.network.bridge.name";
/// Controls whether the Engine masquerades the containers' outgoing traffic.
const OPTION_MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
/// Control whether the Engine lets other hosts route directly to containers, for IPv4 and IPv6.
const OPTIONS_GATEWAY_MODE: [&str; 2] = [
    "com.docker.network.bridge.gateway_mode_ipv4",
    "com.docker.network.bridge.gateway_mode_ipv6",
];
/// First API version (Engine 28) that blocks direct routing to containers unless [`OPTIONS_GATEWAY_MODE`]
/// select `nat-unprotected`. Engine 27 rejects that mode.
const API_UNPROTECTED: (u32, u32) = (1, 48);
const OVERLAP_RETRIES: u32 = 8;
const OVERLAP_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(500);

/// Connects a container to a network. Succeeds if it is already connected.
pub(super) async fn connect(
    engine: &DockerEngine,
    container: &str,
    attachment: &Attachment,
) -> EngineResult<()> {
    let request = NetworkConnectRequest {
        container: container.to_owned(),
        endpoint_config: Some(create::endpoint(attachment, engine.api().await?)),
    };
    let client = engine.client()?;
    match engine.check(client.connect_network(&attachment.network, request).await) {
        Err(error) if error.is(Refusal::AlreadyConnected) => Ok(()),
        other => other,
    }
}

/// Creates the network unless it exists. Retries if the subnet overlaps, because the Engine holds a subnet a
/// little longer than it lists the network, and also completes requests of cancelled jobs.
pub(super) async fn ensure(engine: &DockerEngine, plan: &NetworkPlan) -> EngineResult<()> {
    for _ in 0..OVERLAP_RETRIES {
        match ensure_once(engine, plan).await {
            Err(error) if error.is(Refusal::SubnetTaken) => tokio::time::sleep(OVERLAP_RETRY_DELAY).await,
            result => return result,
        }
    }
    ensure_once(engine, plan).await
}

/// Creates the network unless a matching one exists. Replaces an outdated network of this cluster, but never
/// a foreign one.
async fn ensure_once(engine: &DockerEngine, plan: &NetworkPlan) -> EngineResult<()> {
    let client = engine.client()?;
    if let Some(existing) = find_by_name(engine, &plan.name).await? {
        let labels = existing.labels.clone().unwrap_or_default();
        if same_label(plan, &labels, LABEL_NETWORK) && matches_plan(plan, &existing) {
            return Ok(());
        }
        if !same_label(plan, &labels, LABEL_CLUSTER) {
            return Err(EngineError::Conflict(format!(
                "network {} already exists on this node and does not belong to the cluster; rename or \
                 remove it",
                plan.name
            )));
        }
        let is_replaced = !same_label(plan, &labels, LABEL_NETWORK) || plan.subnet != subnet_of(&existing);
        let id = existing.id.unwrap_or_default();
        if plan.name == INGRESS_ENGINE_NAME && is_replaced {
            disconnect_all(engine, &id).await?;
        }
        remove_leftover(engine, &plan.name, &id).await?;
    }
    remove_overlapping(engine, plan).await?;
    let request = network_request(plan, engine.api().await?);
    match engine.check(client.create_network(request).await) {
        Ok(_) => Ok(()),
        // Another task on this node created the network first.
        Err(EngineError::Conflict(_)) => Ok(()),
        Err(error) if error.is(Refusal::NetworkExists) => Ok(()),
        Err(error) => Err(error),
    }
}

pub(super) async fn remove(engine: &DockerEngine, name: &str) -> EngineResult<()> {
    match find_by_name(engine, name).await?.and_then(|existing| existing.id) {
        Some(id) => remove_by_id(engine, &id).await,
        None => Ok(()),
    }
}

/// Finds a network by its exact name. An inspect call is not safe here: if no network is named `db`, the
/// Engine returns any network with an id that starts with `db`.
async fn find_by_name(engine: &DockerEngine, name: &str) -> EngineResult<Option<Network>> {
    let filters = Filters::from([("name", vec![name.to_owned()])]);
    let mut candidates = engine.list_networks(&filters).await?.into_iter();
    Ok(candidates.find(|existing| existing.name.as_deref() == Some(name)))
}

async fn remove_by_id(engine: &DockerEngine, id: &str) -> EngineResult<()> {
    let removed = engine.client()?.remove_network(id).await;
    engine.if_found(removed).map(drop)
}

fn same_label(plan: &NetworkPlan, labels: &HashMap<String, String>, label: &str) -> bool {
    labels.contains_key(label) && labels.get(label) == plan.labels.get(label)
}

/// Removes this cluster's networks that overlap the planned subnet. Cluster networks never overlap, so these
/// were deleted from the cluster and the sweeper has not removed them yet.
async fn remove_overlapping(engine: &DockerEngine, plan: &NetworkPlan) -> EngineResult<()> {
    let (Some(subnet), Some(cluster)) = (plan.subnet, plan.labels.get(LABEL_CLUSTER)) else {
        return Ok(());
    };
    for existing in engine.list_networks(&cluster_filter(cluster)).await? {
        if subnet_of(&existing).is_some_and(|other| other.overlaps(subnet)) {
            let (name, id) = (existing.name.unwrap_or_default(), existing.id.unwrap_or_default());
            remove_leftover(engine, &name, &id).await?;
        }
    }
    Ok(())
}

/// Returns a network's IPv4 subnet.
fn subnet_of(network: &Network) -> Option<Subnet> {
    let mut configs = network.ipam.iter().flat_map(|ipam| ipam.config.iter().flatten());
    configs.find_map(|config| config.subnet.as_ref()?.parse().ok())
}

/// Disconnects the containers of an ingress network that the cluster has moved. They are unreachable on it, and may
/// be waiting for replacements that need the new network.
async fn disconnect_all(engine: &DockerEngine, id: &str) -> EngineResult<()> {
    let client = engine.client()?;
    let network = engine.if_found(client.inspect_network(id, None).await)?;
    for container in network
        .and_then(|network| network.containers)
        .unwrap_or_default()
        .into_keys()
    {
        let request = NetworkDisconnectRequest {
            container,
            force: Some(true),
        };
        // The container may have stopped meanwhile. Otherwise the removal of the network reports the failure.
        client.disconnect_network(id, request).await.ok();
    }
    Ok(())
}

/// Removes a network that was deleted from the cluster and conflicts with a new one.
async fn remove_leftover(engine: &DockerEngine, name: &str, id: &str) -> EngineResult<()> {
    match remove_by_id(engine, id).await {
        Err(EngineError::Rejected(message) | EngineError::Conflict(message)) => {
            Err(EngineError::Conflict(format!(
                "cannot replace the old network {name} until its containers on this node are removed: \
                 {message}"
            )))
        }
        other => other,
    }
}

/// Returns whether an existing network has the planned addresses and bridge name.
fn matches_plan(plan: &NetworkPlan, existing: &Network) -> bool {
    if plan.subnet.is_none() {
        return true;
    }
    let is_configured = |wanted: &IpamConfig| {
        let mut configs = existing.ipam.iter().flat_map(|ipam| ipam.config.iter().flatten());
        configs.any(|actual| {
            (&actual.subnet, &actual.gateway, &actual.ip_range)
                == (&wanted.subnet, &wanted.gateway, &wanted.ip_range)
        })
    };
    let options = existing.options.as_ref();
    let bridge = options.and_then(|options| options.get(OPTION_BRIDGE));
    let same_families = existing.enable_ipv6.unwrap_or_default() == plan.prefix.is_some();
    same_families && ipam_configs(plan).iter().all(is_configured) && bridge == Some(&plan.bridge)
}

/// Returns the IPAM configuration for IPv4 and, on a dual-stack network, for IPv6.
fn ipam_configs(plan: &NetworkPlan) -> Vec<IpamConfig> {
    let Some(subnet) = plan.subnet else {
        return Vec::new();
    };
    // The gateway is the first address of this node's block, and the Engine allocates only from that block.
    let mut configs = vec![IpamConfig {
        subnet: Some(subnet.to_string()),
        gateway: plan.block.map(|block| block.first().to_string()),
        ip_range: plan.block.map(|block| block.to_string()),
        ..IpamConfig::default()
    }];
    if let Some(prefix) = plan.prefix {
        let cidr = |(first, length): (Ipv6Addr, u8)| format!("{first}/{length}");
        let block = plan.block.map(|block| prefix.range(block));
        configs.push(IpamConfig {
            subnet: Some(cidr(prefix.range(subnet))),
            gateway: block.map(|(first, _)| first.to_string()),
            ip_range: block.map(cidr),
            ..IpamConfig::default()
        });
    }
    configs
}

fn network_request(plan: &NetworkPlan, api: (u32, u32)) -> NetworkCreateRequest {
    let mut options: HashMap<String, String> = plan.options.clone().into_iter().collect();
    if plan.subnet.is_some() {
        let mut set = |name: &str, value: String| options.insert(name.to_owned(), value);
        set(OPTION_BRIDGE, plan.bridge.clone());
        // The agent's own rules masquerade only the traffic that leaves the cluster.
        set(OPTION_MASQUERADE, "false".to_owned());
        if api >= API_UNPROTECTED {
            // The Engine would drop traffic from the tunnel. The agent's own rules enforce network isolation.
            let family_count = if plan.prefix.is_some() { 2 } else { 1 };
            for option in &OPTIONS_GATEWAY_MODE[..family_count] {
                set(option, "nat-unprotected".to_owned());
            }
        }
    }
    if let Some(mtu) = plan.mtu {
        options.insert(OPTION_MTU.to_owned(), mtu.to_string());
    }
    NetworkCreateRequest {
        name: plan.name.clone(),
        driver: Some("bridge".to_owned()),
        internal: Some(plan.internal),
        // `docker swarm leave` disconnects all containers from attachable networks. A bridge admits them anyway.
        attachable: Some(false),
        // Always explicit, because the Engine's default is configurable.
        enable_ipv6: Some(plan.prefix.is_some()),
        ipam: plan.subnet.map(|_| Ipam {
            config: Some(ipam_configs(plan)),
            ..Ipam::default()
        }),
        options: Some(options),
        labels: Some(plan.labels.clone().into_iter().collect()),
        ..NetworkCreateRequest::default()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::{NetworkPlan, network_request};

    /// Returns the driver options requested from an Engine with this API version, for a network with or
    /// without IPv6.
    fn options(api: (u32, u32), prefix: Option<&str>) -> HashMap<String, String> {
        let plan = NetworkPlan {
            name: "front".to_owned(),
            subnet: Some("10.1.0.0/20".parse().unwrap()),
            block: Some("10.1.8.16/28".parse().unwrap()),
            prefix: prefix.map(|prefix| prefix.parse().unwrap()),
            bridge: "shl1".to_owned(),
            mtu: Some(1_450),
            ..NetworkPlan::default()
        };
        let request = network_request(&plan, api);
        assert_eq!(request.enable_ipv6, Some(prefix.is_some()));
        request.options.unwrap()
    }

    const MODES: [&str; 2] = [
        "com.docker.network.bridge.gateway_mode_ipv4",
        "com.docker.network.bridge.gateway_mode_ipv6",
    ];
    const PREFIX: Option<&str> = Some("fd12:3456:789a::/96");

    #[test]
    fn engine_28_and_later_get_nat_unprotected_mode() {
        // Engines 28 and 29, with either firewall backend, drop packets routed to a container unless its
        // network has this mode.
        for api in [(1, 48), (1, 52)] {
            let ipv4_only = options(api, None);
            assert_eq!(
                ipv4_only.get(MODES[0]).map(String::as_str),
                Some("nat-unprotected")
            );
            assert!(!ipv4_only.contains_key(MODES[1]), "{ipv4_only:?}");
            let dual_stack = options(api, PREFIX);
            let modes = MODES.map(|mode| dual_stack.get(mode).map(String::as_str));
            assert_eq!(modes, [Some("nat-unprotected"); 2]);
        }
    }

    #[test]
    fn older_engines_get_no_gateway_mode() {
        for api in [(1, 41), (1, 47)] {
            let requested = options(api, PREFIX);
            assert!(
                MODES.iter().all(|mode| !requested.contains_key(*mode)),
                "{requested:?}"
            );
            let expected = [
                ("com.docker.network.bridge.name", "shl1"),
                ("com.docker.network.bridge.enable_ip_masquerade", "false"),
                ("com.docker.network.driver.mtu", "1450"),
            ];
            let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(requested, HashMap::from(expected));
        }
    }
}

//! Network handlers: list, get, create and remove. The subnet is assigned at creation, and the spec is
//! immutable.

pub(super) mod diagnosis;
mod findings;

use futures::future::join_all;
use shoal_core::allocator::address;
use shoal_core::ops;
use shoal_core::state::{Guard, ObjectKey, State, Transaction};
use shoal_proto::object::ObjectKind;
use shoal_proto::object::network::{INGRESS_NAME, Network, NetworkSpec, OPTION_MTU, ingress_network};
use shoal_proto::wire;
use tonic::{Request, Status};

use self::diagnosis::query_network;
use super::member;
use crate::api::filters::Filters;
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::rpc::error::from_rejection;
use crate::rpc::{RpcResult, required};

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListNetworksResponse> {
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &["id", "name", "label", "driver", "stack"])?;
    let view = api.view(request.stale).await?;
    let is_match = |network: &&std::sync::Arc<Network>| {
        filters.matches_id(&network.id.text())
            && filters.matches_name("name", &network.spec.name)
            && filters.matches_labels("label", &network.spec.labels)
            && filters.matches("driver", |driver| driver == network.spec.driver)
            && filters.matches("stack", |stack| {
                stack == refs::stack_name(&view.state, network.stack)
            })
    };
    let networks = view
        .state
        .networks()
        .filter(is_match)
        .map(|network| to_wire(&view.state, network))
        .collect();
    Ok(view.respond(wire::ListNetworksResponse {
        networks,
        index: view.index(),
    }))
}

pub(super) async fn get(api: &Api, request: Request<wire::GetRequest>) -> RpcResult<wire::Network> {
    let request = request.into_inner();
    let view = api.view(request.stale).await?;
    let network = refs::network(&view.state, &request.r#ref)?;
    Ok(view.respond(to_wire(&view.state, &network)))
}

fn to_wire(state: &State, network: &Network) -> wire::Network {
    let usage = address::usage(state, network).map(|usage| wire::AddressUsage {
        used: usage.used,
        size: usage.size,
    });
    let prefix = state.prefix_of(network).map(|prefix| prefix.to_string());
    wire::Network {
        usage,
        prefix: prefix.unwrap_or_default(),
        ..network.into()
    }
}

pub(super) async fn create(
    api: &Api,
    request: Request<wire::CreateNetworkRequest>,
) -> RpcResult<wire::Created> {
    let (caller, request) = split_request(request)?;
    let spec: NetworkSpec = required("spec", request.spec)?;
    member::validate_stack_name(&request.stack)?;
    let action = format!("network create {}", spec.name);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    check_mtu(api, &[&spec]).await?;
    let outcome = api
        .write(&context, |plan| {
            let mut transaction = Transaction::new();
            let id = plan.ids.network(plan.now);
            let stack = ops::stack::membership::join(plan, &mut transaction, &request.stack);
            transaction
                .put(ops::network::create(plan.state, id, stack, spec.clone()).map_err(from_rejection)?);
            Ok(transaction)
        })
        .await?;
    outcome.to_created(ObjectKind::Network).map(tonic::Response::new)
}

/// Rejects new networks with an MTU option above the tunnel MTU of any node, because each of their tasks
/// would fail. Nodes that do not respond are ignored.
pub(super) async fn check_mtu(api: &Api, new_networks: &[&NetworkSpec]) -> Result<(), Status> {
    // Returns the network's name, whether it is encrypted, and its MTU.
    let requested_mtu = |spec: &&NetworkSpec| {
        let text = spec.driver_options.get(OPTION_MTU)?;
        Some((spec.name.clone(), spec.is_encrypted(), text.parse::<u32>().ok()?))
    };
    let requested: Vec<_> = new_networks.iter().filter_map(requested_mtu).collect();
    if requested.is_empty() {
        return Ok(());
    }
    let state = api.state();
    let queries = state
        .nodes()
        .map(async |node| Some((query_network(api, node).await.ok()?, node.name())));
    let reports: Vec<_> = join_all(queries).await.into_iter().flatten().collect();
    for (name, encrypted, mtu) in requested {
        let limits = reports.iter().map(|(report, node)| {
            // `sealed_mtu` is the MTU of the node's encrypted tunnel.
            let limit = if encrypted {
                report.sealed_mtu
            } else {
                report.tunnel_mtu
            };
            (limit, node)
        });
        // Zero means that the node does not know its MTU yet.
        let lowest = limits.filter(|(limit, _)| *limit > 0).min();
        if let Some((limit, node)) = lowest.filter(|(limit, _)| mtu > *limit) {
            return Err(Status::invalid_argument(format!(
                "network {name} requests MTU {mtu}, but the maximum between nodes is {limit} (on {node}): \
                 set {OPTION_MTU}={limit} or omit the option"
            )));
        }
    }
    Ok(())
}

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    if let Ok(network) = refs::network(&api.state(), &request.r#ref) {
        member::check_stopping_tasks(api, ObjectKey::Network(network.id), request.wait_for_tasks).await?;
    }
    let action = format!("network rm {}", request.r#ref);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let outcome = api
        .write(&context, |plan| {
            let network = refs::network(plan.state, &request.r#ref)?;
            if network.id == ingress_network() {
                return Err(Status::failed_precondition(format!(
                    "network {INGRESS_NAME} is built in and cannot be removed"
                )));
            }
            let mut transaction = Transaction::new();
            transaction
                .guard(Guard::Unreferenced(ObjectKey::Network(network.id)))
                .delete(network);
            Ok(transaction)
        })
        .await?;
    Ok(tonic::Response::new(outcome.to_done()))
}

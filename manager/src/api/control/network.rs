//! Network handlers: list, get, create and remove. The subnet is assigned at creation, and the spec is
//! immutable.

use futures::future::join_all;
use shoal_core::allocator::address;
use shoal_core::network::made;
use shoal_core::state::{Group, Guard, ObjectKey, State};
use shoal_proto::network::{INGRESS_NAME, Network, NetworkSpec, OPTION_MTU, ingress_network};
use shoal_proto::object::Kind;
use shoal_proto::wire::{self, Invalid};
use tonic::{Request, Status};

use super::Answer;
use super::diagnosis::ask_one;
use crate::api::fault::refused;
use crate::api::filters::Filters;
use crate::api::read::Freshness;
use crate::api::write::{Intent, open};
use crate::api::{Api, refs};

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> Answer<wire::ListNetworksResponse> {
    let asked = request.into_inner();
    let filters = Filters::parse(&asked.filters, &["id", "name", "label", "driver", "stack"])?;
    let view = api.view(Freshness::of(asked.stale)).await?;
    let fits = |network: &&std::sync::Arc<Network>| {
        filters.holds_id(&network.id.text())
            && filters.holds_name("name", &network.spec.name)
            && filters.holds_labels("label", &network.spec.labels)
            && filters.holds("driver", |driver| driver == network.spec.driver)
            && filters.holds("stack", |stack| {
                stack == refs::stack_name(&view.state, network.stack)
            })
    };
    let networks = view
        .state
        .networks()
        .filter(fits)
        .map(|network| told(&view.state, network))
        .collect();
    Ok(view.answer(wire::ListNetworksResponse {
        networks,
        index: view.index(),
    }))
}

pub(super) async fn get(api: &Api, request: Request<wire::GetRequest>) -> Answer<wire::Network> {
    let asked = request.into_inner();
    let view = api.view(Freshness::of(asked.stale)).await?;
    let network = refs::network(&view.state, &asked.r#ref)?;
    Ok(view.answer(told(&view.state, &network)))
}

fn told(state: &State, network: &Network) -> wire::Network {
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

pub(super) async fn create(api: &Api, request: Request<wire::CreateNetworkRequest>) -> Answer<wire::Created> {
    let (caller, asked) = open(request)?;
    let spec = asked.spec.ok_or_else(|| Invalid::new("spec", "is missing"))?;
    let spec = NetworkSpec::try_from(spec).map_err(|error| error.within("spec"))?;
    let intent = Intent::new(
        &caller,
        &asked.request_id,
        format!("network create {}", spec.name),
    )?;
    check_mtu(api, &[&spec]).await?;
    let outcome = api
        .write(&intent, |plan| {
            let mut group = Group::new();
            let id = plan.ids.network(plan.now);
            group.put(made(plan.state, id, None, spec.clone()).map_err(refused)?);
            Ok(group)
        })
        .await?;
    outcome.created(Kind::Network).map(tonic::Response::new)
}

/// Rejects new networks with an MTU option above the tunnel MTU of any node, because each of their tasks
/// would fail. Nodes that do not respond are ignored.
pub(super) async fn check_mtu(api: &Api, made: &[&NetworkSpec]) -> Result<(), Status> {
    let asks = |spec: &&NetworkSpec| {
        let text = spec.driver_options.get(OPTION_MTU)?;
        Some((spec.name.clone(), spec.is_encrypted(), text.parse::<u32>().ok()?))
    };
    let wanted: Vec<_> = made.iter().filter_map(asks).collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let state = api.inner.machine.state();
    let looks = state
        .nodes()
        .map(async |node| Some((ask_one(api, node).await.ok()?, node.name())));
    let seen: Vec<_> = join_all(looks).await.into_iter().flatten().collect();
    for (name, sealed, mtu) in wanted {
        let most = seen.iter().map(|(seen, node)| {
            let most = if sealed { seen.sealed_mtu } else { seen.tunnel_mtu };
            (most, node)
        });
        // Zero means that the node does not know its MTU yet.
        let least = most.filter(|(most, _)| *most > 0).min();
        if let Some((most, node)) = least.filter(|(most, _)| mtu > *most) {
            return Err(Status::invalid_argument(format!(
                "network {name} asks for packets of {mtu} bytes, and between the nodes {most} fit, as on {node}: write \
                 {OPTION_MTU}={most} or leave it out"
            )));
        }
    }
    Ok(())
}

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveRequest>) -> Answer<wire::Done> {
    let (caller, asked) = open(request)?;
    let intent = Intent::new(&caller, &asked.request_id, format!("network rm {}", asked.r#ref))?;
    let outcome = api
        .write(&intent, |plan| {
            let network = refs::network(plan.state, &asked.r#ref)?;
            if network.id == ingress_network() {
                return Err(Status::failed_precondition(format!(
                    "network {INGRESS_NAME} is the cluster's own and stays as long as the cluster does"
                )));
            }
            let mut group = Group::new();
            group
                .guard(Guard::Unreferenced(ObjectKey::Network(network.id)))
                .delete(network);
            Ok(group)
        })
        .await?;
    Ok(tonic::Response::new(outcome.done()))
}

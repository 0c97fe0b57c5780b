//! Registry handlers: stores credentials in the cluster state, which is encrypted at rest, and resolves image
//! tags to digests through a node's Docker Engine.

use shoal_core::ops::access::{Permissions, Permitted};
use shoal_core::ops::registry;
use shoal_core::state::predicates::{is_engine_silent, is_lost};
use shoal_core::state::{State, Transaction};
use shoal_identity::Caller;
use shoal_proto::object::Meta;
use shoal_proto::object::registry::Registry;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::suggest::suggest_names;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Request, Response, Status};

use crate::api::Api;
use crate::api::filters::Filters;
use crate::api::write::split_request;
use crate::commit::WriteContext;
use crate::dispatcher::{AgentError, AgentRequest, AgentResponse, ImageQuery};
use crate::names::with_names;
use crate::rpc::RpcResult;

/// Time limit for resolving a tag through one node. At most `RESOLVE_NODES_MAX` nodes are tried.
const RESOLVE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);
const RESOLVE_NODES_MAX: usize = 3;
/// Maximum length of a password or token.
const PASSWORD_BYTES_MAX: usize = 16 * 1024;

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListRegistriesResponse> {
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &["host"])?;
    let view = api.view(request.stale).await?;
    let matching = view
        .state
        .registries()
        .filter(|registry| filters.matches("host", |host| host == registry.host));
    let registries = matching.map(|registry| wire::RegistryRow {
        host: registry.host.clone(),
        username: registry.username.clone(),
        updated_at_ms: registry.meta.updated_at.as_ms(),
    });
    let registries = registries.collect();
    Ok(view.respond(wire::ListRegistriesResponse { registries }))
}

pub(super) async fn login(api: &Api, request: Request<wire::LoginRegistryRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let credential = request
        .credential
        .ok_or_else(|| InvalidField::new("credential", "is missing"))?;
    let credentials = parse_credential(credential).map_err(|error| error.within("credential"))?;
    let action = format!("{} {}", registry::LOGIN_ACTION, credentials.host);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let outcome = api
        .write(&context, |plan| {
            let mut transaction = Transaction::new();
            registry::log_in(&mut transaction, plan.state, credentials.clone());
            Ok(transaction)
        })
        .await?;
    Ok(Response::new(outcome.to_done()))
}

pub(super) async fn logout(api: &Api, request: Request<wire::RemoveRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let host = canonical_host(&request.r#ref).to_owned();
    let context = WriteContext::new(&caller, &request.request_id, format!("registry logout {host}"))?;
    let outcome = api
        .write(&context, |plan| {
            let stored = plan.state.registry(&host);
            let stored = stored.ok_or_else(|| {
                let suggestion = suggest_names(&host, plan.state.registries().map(|registry| &registry.host));
                Status::not_found(format!(
                    "no credentials are stored for registry {host:?}{suggestion}"
                ))
            })?;
            let mut transaction = Transaction::new();
            transaction.delete(stored.clone());
            Ok(transaction)
        })
        .await?;
    Ok(Response::new(outcome.to_done()))
}

/// Normalizes a registry address to the host name that its credentials are stored under.
fn canonical_host(host: &str) -> &str {
    let bare = host.trim_start_matches("https://").trim_start_matches("http://");
    let bare = bare.split('/').next().unwrap_or(bare);
    match bare {
        "" | "index.docker.io" | "registry-1.docker.io" | "hub.docker.com" => "docker.io",
        other => other,
    }
}

fn parse_credential(credential: wire::RegistryCredential) -> Result<Registry, InvalidField> {
    if credential.password.len() > PASSWORD_BYTES_MAX {
        return Err(InvalidField::new(
            "password",
            format!("is longer than {PASSWORD_BYTES_MAX} bytes"),
        ));
    }
    if credential.username.is_empty() || credential.password.is_empty() {
        return Err(InvalidField::new("", "username and password are both required"));
    }
    Ok(Registry {
        meta: Meta::default(),
        host: canonical_host(&credential.host).to_owned(),
        username: credential.username,
        password: credential.password,
    })
}

/// Stores the credentials that are attached to a deploy of `specs`. Ignores those without a host.
pub(super) fn store_credentials(
    transaction: &mut Transaction,
    state: &State,
    context: &WriteContext,
    credentials: &[wire::RegistryCredential],
    specs: &[ServiceSpec],
) -> Result<(), Status> {
    let deployer = context.caller.as_deref().and_then(Caller::restricted);
    for credential in credentials
        .iter()
        .filter(|credential| !credential.host.is_empty())
    {
        let credential = parse_credential(credential.clone()).map_err(|error| error.within("credential"))?;
        let is_granted =
            deployer.is_none_or(|deployer| Permissions::new(state, deployer).has_registry(&credential.host));
        registry::store_for_deploy(transaction, state, specs, &credential, is_granted);
    }
    Ok(())
}

/// Resolves an image tag to its digest and platforms. If no node can, the response has an empty digest and
/// the last error as a warning.
pub(super) async fn resolve_image(
    api: &Api,
    request: Request<wire::ResolveImageRequest>,
) -> RpcResult<wire::ResolvedImage> {
    let (caller, request) = split_request(request)?;
    if request.image.is_empty() {
        return Err(InvalidField::new("image", "is empty: expected a name such as nginx:1.27").into());
    }
    let state = api.state();
    api.authorize(
        &state,
        &caller,
        &format!("image resolve {}", request.image),
        |permissions| check_pull(permissions, &request.image, request.credential.as_ref()),
    )?;
    let deployer = caller.restricted().map(AsRef::as_ref);
    let query = ImageQuery::new(&state, deployer, request.image, request.credential);
    let nodes = state
        .nodes()
        .filter(|node| !is_lost(node) && !is_engine_silent(node))
        .map(|node| node.id)
        .filter(|node| api.dispatcher.sessions.is_open(*node));
    let mut warning = "no connected node is available to query the registry".to_owned();
    for node in nodes.take(RESOLVE_NODES_MAX) {
        let resolving = query.send(|query| resolve_on_node(api, node, query));
        match tokio::time::timeout(RESOLVE_TIMEOUT, resolving).await {
            Ok(Ok(image)) => return Ok(Response::new(image)),
            Ok(Err(error)) => warning = format!("node {node}: {error}"),
            Err(_) => warning = format!("node {node} did not respond within {RESOLVE_TIMEOUT:?}"),
        }
    }
    Ok(Response::new(wire::ResolvedImage {
        digest: String::new(),
        platforms: Vec::new(),
        warning: with_names(&state, &warning),
    }))
}

/// Checks that a deployer may use the cluster's credential, unless the request brings one.
pub(super) fn check_pull(
    permissions: Permissions<'_>,
    image: &str,
    given: Option<&wire::RegistryCredential>,
) -> Permitted {
    match given {
        Some(credential) if !credential.host.is_empty() => Ok(()),
        _ => permissions.check_image(image),
    }
}

/// Resolves a tag through one node. If the registry rejects the request, returns the registry's error
/// message.
async fn resolve_on_node(
    api: &Api,
    node: shoal_proto::id::NodeId,
    query: wire::ResolveImageOnNode,
) -> Result<wire::ResolvedImage, AgentError> {
    match api
        .dispatcher
        .send_request(node, AgentRequest::Resolve(query))
        .await?
    {
        Some(AgentResponse::Image(image)) if !image.digest.is_empty() => Ok(wire::ResolvedImage {
            digest: image.digest,
            platforms: image.platforms,
            warning: String::new(),
        }),
        _ => Err(AgentError::Failed("the registry returned no digest".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::{ImageQuery, canonical_host, wire};

    /// Sends a query with the credentials of `users` to a registry that accepts only the user `accepted`.
    async fn send(users: &[&str], accepted: &str) -> Result<String, String> {
        let credential = |user: &&str| wire::RegistryCredential {
            username: (*user).to_owned(),
            ..wire::RegistryCredential::default()
        };
        let query = ImageQuery {
            image: "app".to_owned(),
            credentials: users.iter().map(credential).collect(),
        };
        let registry = |query: wire::ResolveImageOnNode| {
            let user = query
                .credential
                .map_or("anonymous".to_owned(), |credential| credential.username);
            std::future::ready(if user == accepted { Ok(user) } else { Err(user) })
        };
        query.send(registry).await
    }

    #[tokio::test]
    async fn query_tries_each_credential_in_order() {
        assert_eq!(send(&["cluster", "own"], "cluster").await.unwrap(), "cluster");
        assert_eq!(send(&["cluster", "own"], "own").await.unwrap(), "own");
        assert_eq!(send(&["cluster", "own"], "nobody").await.unwrap_err(), "own");
        assert_eq!(send(&[], "anonymous").await.unwrap(), "anonymous");
    }

    #[test]
    fn normalizes_registry_hosts() {
        for name in [
            "",
            "docker.io",
            "https://index.docker.io/v1/",
            "registry-1.docker.io",
        ] {
            assert_eq!(canonical_host(name), "docker.io");
        }
        assert_eq!(
            canonical_host("https://registry.example:5000/v2/"),
            "registry.example:5000"
        );
    }
}

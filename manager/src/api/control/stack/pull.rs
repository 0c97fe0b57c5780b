//! Handles `PullStack`: pulls a stack's images ahead of a deploy, on every node that could run its tasks.
//! Nodes pull concurrently, each one image at a time. The cluster state is not changed.

use std::collections::{BTreeMap, BTreeSet};

use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::object::registry::registry_of;
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::stack::StackSpec;
use shoal_proto::spec::container::PullPolicy;
use shoal_proto::wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::host_paths::eligible_nodes;
use crate::api::control::registry::check_pull;
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::dispatcher::{AgentRequest, ImageQuery};
use crate::names::node_name;
use crate::rpc::{ResponseStream, RpcResult};

/// Number of results buffered for a slow client.
const RESULT_BUFFER: usize = 64;

/// Starts the pulls, and returns a stream with one result for each node and image.
pub(crate) async fn pull(
    api: &Api,
    request: Request<wire::PullStackRequest>,
) -> RpcResult<ResponseStream<wire::ImagePulled>> {
    // Pulls share the concurrency limit of log requests.
    let permit = api.limits.log_readers.try_acquire()?;
    let (caller, mut request) = split_request(request)?;
    let state = api.linearizable_view().await?.state;
    let (name, templates) = stack_templates(&state, request.spec.take(), &request.r#ref)?;
    let action = format!("stack pull {name}");
    api.authorize(&state, &caller, &action, |permissions| {
        permissions.check_stack(&name)
    })?;
    let images_by_node = images_by_node(api, &state, &name, &templates)?;
    api.authorize(&state, &caller, &action, |permissions| {
        let mut images = images_by_node.values().flatten();
        images.try_for_each(|image| check_pull(permissions, image, given_credential(&request, image)))
    })?;
    api.auditor
        .record_access(&caller, &action, &format!("stack {name}"))
        .await;
    // Start one task per node. The tasks share the permit, which is released when the last one ends.
    let total = images_by_node.values().map(|images| images.len() as u64).sum();
    let (results_tx, results) = mpsc::channel(RESULT_BUFFER);
    let permit = std::sync::Arc::new(permit);
    let distinct_images: BTreeSet<_> = images_by_node.values().flatten().collect();
    let deployer = caller.restricted().map(AsRef::as_ref);
    let queries_by_image: BTreeMap<_, _> = distinct_images
        .into_iter()
        .map(|image| {
            let given = given_credential(&request, image).cloned();
            (image, ImageQuery::new(&state, deployer, image.clone(), given))
        })
        .collect();
    for (&node, images) in &images_by_node {
        let name = node_name(&state, node);
        let queries: Vec<_> = images
            .iter()
            .map(|image| queries_by_image[image].clone())
            .collect();
        let (api, results_tx, permit) = (api.clone(), results_tx.clone(), permit.clone());
        tokio::spawn(async move {
            for query in queries {
                let pulling =
                    query.send(|query| api.dispatcher.send_request(node, AgentRequest::Pull(query)));
                let error = tokio::select! {
                    pulled = pulling => pulled.err().map(|error| error.to_string()).unwrap_or_default(),
                    () = results_tx.closed() => return,
                };
                let result = wire::ImagePulled {
                    node_name: name.clone(),
                    image: query.image,
                    error,
                    total,
                };
                if results_tx.send(Ok(result)).await.is_err() {
                    return;
                }
            }
            drop(permit);
        });
    }
    Ok(Response::new(Box::pin(ReceiverStream::new(results))))
}

/// Returns the name and the task templates of `spec`, or else of the stored stack `reference`. A spec is not
/// planned as a deploy, because its ports, networks and secrets do not affect a pull.
fn stack_templates(
    state: &State,
    spec: Option<wire::StackSpec>,
    reference: &str,
) -> Result<(String, Vec<TaskTemplate>), Status> {
    if let Some(spec) = spec {
        let spec = StackSpec::try_from(spec).map_err(|error| error.within("spec"))?;
        return Ok((
            spec.name,
            spec.services
                .into_iter()
                .map(|service| service.template)
                .collect(),
        ));
    }
    let stack = refs::stack(state, reference)?;
    let services = state.live_services(stack.id);
    let revisions = services
        .iter()
        .filter_map(|service| state.revision(service.revision));
    let templates = revisions.map(|revision| TaskTemplate::clone(&revision.template));
    Ok((stack.name.clone(), templates.collect()))
}

/// Returns the images to pull on each node that is eligible for at least one of the templates.
fn images_by_node(
    api: &Api,
    state: &State,
    stack: &str,
    templates: &[TaskTemplate],
) -> Result<BTreeMap<NodeId, BTreeSet<String>>, Status> {
    let mut images_by_node: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
    let pulled = templates
        .iter()
        .filter(|template| template.container.pull != PullPolicy::Never);
    if pulled.clone().next().is_none() && !templates.is_empty() {
        return Err(Status::failed_precondition(format!(
            "stack {stack} has no images to pull from a registry: they were sent to the nodes, or must already \
             exist there"
        )));
    }
    for template in pulled {
        for node in eligible_nodes(api, state, template) {
            images_by_node
                .entry(node)
                .or_default()
                .insert(template.container.image_reference());
        }
    }
    if images_by_node.is_empty() {
        return Err(Status::failed_precondition(format!(
            "no ready node can run a task of stack {stack}: compare its constraints with `shoal node ls`"
        )));
    }
    Ok(images_by_node)
}

/// Returns the request's credential for the image's registry, if it has one.
fn given_credential<'r>(
    request: &'r wire::PullStackRequest,
    image: &str,
) -> Option<&'r wire::RegistryCredential> {
    let mut given = request.credentials.iter();
    given.find(|credential| credential.host == registry_of(image))
}

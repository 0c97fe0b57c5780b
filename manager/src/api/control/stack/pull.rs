//! Handles `PullStack`: pulls a stack's images ahead of a deploy, on every node that could run its tasks.
//! Nodes pull concurrently, each one image at a time. The cluster state is not changed.

use std::collections::{BTreeMap, BTreeSet};

use shoal_core::ops::stack::deploy::{DeployRequest, Prune, deploy};
use shoal_core::ops::stack::{RequestMode, StackCaller};
use shoal_core::state::{Proposal, State};
use shoal_proto::id::NodeId;
use shoal_proto::object::registry::registry_of;
use shoal_proto::object::stack::StackSpec;
use shoal_proto::spec::container::PullPolicy;
use shoal_proto::wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::host_paths::eligible_nodes;
use crate::api::control::registry::{check_pull, with_credential};
use crate::api::dispatcher::{AgentRequest, send_request};
use crate::api::error::from_rejection;
use crate::api::write::{WriteContext, split_request};
use crate::api::{Api, ResponseStream, RpcResult, refs};
use crate::names::node_name;

/// Number of results buffered for a slow client.
const RESULT_BUFFER: usize = 64;

/// Starts the pulls, and returns a stream with one result for each node and image.
pub(crate) async fn pull(
    api: &Api,
    request: Request<wire::PullStackRequest>,
) -> RpcResult<ResponseStream<wire::ImagePulled>> {
    // Pulls share the concurrency limit of log requests.
    let permit = api.log_readers.try_acquire()?;
    let (caller, mut request) = split_request(request)?;
    // With a spec, pull the images that its deploy would need. Otherwise pull those of the stored stack.
    let (state, stack) = match request.spec.take() {
        Some(spec) => {
            let spec = StackSpec::try_from(spec).map_err(|error| error.within("spec"))?;
            let action = format!("stack pull {}", spec.name);
            let context = WriteContext::new(&caller, &request.request_id, action)?.with_dry_run(true);
            api.authorize(&api.state(), &caller, &context.cause.action, |permissions| {
                permissions.check_stack(&spec.name)
            })?;
            (state_after_deploy(api, &context, &spec).await?, spec.name)
        }
        None => (
            State::clone(&api.linearizable_view().await?.state),
            request.r#ref.clone(),
        ),
    };
    let images_by_node = images_by_node(api, &state, &stack)?;
    let name = refs::stack(&state, &stack)?.name.clone();
    let action = format!("stack pull {name}");
    api.authorize(&state, &caller, &action, |permissions| {
        permissions.check_stack(&name)?;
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
    for (node, images) in images_by_node {
        let name = node_name(&state, node);
        let queries: Vec<_> = images
            .into_iter()
            .map(|image| with_credential(&state, &image, given_credential(&request, &image).cloned()))
            .collect();
        let (api, results_tx, permit) = (api.clone(), results_tx.clone(), permit.clone());
        tokio::spawn(async move {
            for pull_request in queries {
                let image = pull_request.image.clone();
                let pulling = send_request(&api, node, AgentRequest::Pull(pull_request));
                let error = tokio::select! {
                    pulled = pulling => pulled.err().unwrap_or_default(),
                    () = results_tx.closed() => return,
                };
                let result = wire::ImagePulled {
                    node_name: name.clone(),
                    image,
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

/// Returns the state that would result from deploying `spec`.
async fn state_after_deploy(api: &Api, context: &WriteContext, spec: &StackSpec) -> Result<State, Status> {
    let writer = context.writer();
    let command = DeployRequest {
        spec,
        prune: Prune::Nothing,
        caller: StackCaller {
            writer: &writer,
            cause: &context.cause,
            mode: RequestMode::DryRun,
        },
    };
    // The write is a dry run, so it validates and authorizes the deploy without committing it. The
    // transaction is applied to a copy of the state instead.
    let mut after = None;
    api.write(context, |plan| {
        let transaction = deploy(plan, &command).map_err(from_rejection)?.transaction;
        let mut state = plan.state.clone();
        let proposal = Proposal::new(plan.now, context.cause.clone(), vec![transaction.clone()]);
        state.apply(state.index() + 1, &proposal);
        after = Some(state);
        Ok(transaction)
    })
    .await?;
    after.ok_or_else(|| Status::internal("the deployment was not planned"))
}

/// Returns the images to pull on each node that is eligible for at least one of the stack's services.
fn images_by_node(
    api: &Api,
    state: &State,
    stack: &str,
) -> Result<BTreeMap<NodeId, BTreeSet<String>>, Status> {
    let stack = refs::stack(state, stack)?;
    let mut images_by_node: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
    let services = state.live_services(stack.id);
    let revisions = services
        .iter()
        .filter_map(|service| state.revision(service.revision));
    let templates = revisions.map(|revision| &revision.template);
    let templates: Vec<_> = templates
        .filter(|template| template.container.pull != PullPolicy::Never)
        .collect();
    if templates.is_empty() && !services.is_empty() {
        return Err(Status::failed_precondition(format!(
            "stack {} has no images to pull from a registry: they were sent to the nodes, or must already \
             exist there",
            stack.name
        )));
    }
    for template in templates {
        for node in eligible_nodes(api, state, template) {
            images_by_node
                .entry(node)
                .or_default()
                .insert(template.container.image_reference());
        }
    }
    if images_by_node.is_empty() {
        return Err(Status::failed_precondition(format!(
            "no ready node can run a task of stack {}: run `shoal why` for details",
            stack.name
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

//! Handles `PullStack`: pulls a stack's images ahead of a deploy, on every node that could run its tasks.
//! Nodes pull concurrently, each one image at a time. The cluster state is not changed.

use std::collections::{BTreeMap, BTreeSet};

use shoal_core::stack::deploy::{Prune, StackOrder, deploy};
use shoal_core::stack::{Asker, Telling, live_services};
use shoal_core::state::{Proposal, State};
use shoal_proto::container::PullPolicy;
use shoal_proto::id::NodeId;
use shoal_proto::registry::registry_of;
use shoal_proto::stack::StackSpec;
use shoal_proto::wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::host_paths::takers;
use super::{Answer, Answers};
use crate::api::dispatcher::{BulkAnswer, Question, ask};
use crate::api::fault::refused;
use crate::api::logs::READERS_MAX;
use crate::api::read::Freshness;
use crate::api::write::{Intent, open};
use crate::api::{Api, one_of, refs};

/// Number of results buffered for a slow client.
const WAITING_MAX: usize = 64;

pub(super) async fn pull(
    api: &Api,
    request: Request<wire::PullStackRequest>,
) -> Answer<Answers<wire::ImagePulled>> {
    let place = one_of(&api.inner.readers, "calls for output", READERS_MAX)?;
    let (caller, mut asked) = open(request)?;
    let (state, stack) = match asked.spec.take() {
        Some(spec) => {
            let spec = StackSpec::try_from(spec).map_err(|error| error.within("spec"))?;
            let what = format!("stack pull {}", spec.name);
            let intent = Intent::new(&caller, &asked.request_id, what)?.only_planned_if(true);
            (planned(api, &intent, &spec).await?, spec.name)
        }
        None => (
            State::clone(&api.view(Freshness::of(false)).await?.state),
            asked.r#ref.clone(),
        ),
    };
    let wanted = wanted(api, &state, &stack)?;
    let total = wanted.values().map(|images| images.len() as u64).sum();
    let (out, pulled) = mpsc::channel(WAITING_MAX);
    let place = std::sync::Arc::new(place);
    for (node, images) in wanted {
        let name = state
            .node(node)
            .map_or_else(|| node.to_string(), |found| found.name().into_owned());
        let questions: Vec<_> = images
            .into_iter()
            .map(|image| question(&state, &asked, image))
            .collect();
        let (api, out, place) = (api.clone(), out.clone(), place.clone());
        tokio::spawn(async move {
            for question in questions {
                let image = question.image.clone();
                let error = tokio::select! {
                    pulled = pull_one(&api, node, question) => pulled.err().unwrap_or_default(),
                    () = out.closed() => return,
                };
                let news = wire::ImagePulled {
                    node_name: name.clone(),
                    image,
                    error,
                    total,
                };
                if out.send(Ok(news)).await.is_err() {
                    return;
                }
            }
            drop(place);
        });
    }
    Ok(Response::new(Box::pin(ReceiverStream::new(pulled))))
}

/// Returns the state that would result from deploying `spec`.
async fn planned(api: &Api, intent: &Intent, spec: &StackSpec) -> Result<State, Status> {
    let writer = intent.writer();
    let order = StackOrder {
        spec,
        prune: Prune::Nothing,
        asker: Asker {
            writer: &writer,
            cause: &intent.cause,
            telling: Telling::Plan,
        },
    };
    let mut after = None;
    api.write(intent, |plan| {
        let group = deploy(plan, &order).map_err(refused)?.group;
        let mut state = plan.state.clone();
        let proposal = Proposal::new(plan.now, intent.cause.clone(), vec![group.clone()]);
        state.apply(state.index() + 1, &proposal);
        after = Some(state);
        Ok(group)
    })
    .await?;
    after.ok_or_else(|| Status::internal("the deployment was not planned"))
}

/// Returns the images to pull on each node that is eligible for at least one of the stack's services.
fn wanted(api: &Api, state: &State, stack: &str) -> Result<BTreeMap<NodeId, BTreeSet<String>>, Status> {
    let stack = refs::stack(state, stack)?;
    let mut wanted: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
    let services = live_services(state, stack.id);
    let revisions = services
        .iter()
        .filter_map(|service| state.revision(service.revision));
    let images = revisions.map(|revision| &revision.template);
    let images: Vec<_> = images
        .filter(|one| one.container.pull != PullPolicy::Never)
        .collect();
    if images.is_empty() && !services.is_empty() {
        return Err(Status::failed_precondition(format!(
            "no registry is asked for the images of stack {}: they were sent, or are to be there",
            stack.name
        )));
    }
    for template in images {
        for node in takers(api, state, template) {
            wanted
                .entry(node)
                .or_default()
                .insert(template.container.image_reference());
        }
    }
    if wanted.is_empty() {
        return Err(Status::failed_precondition(format!(
            "no node that is ready could run a task of stack {}: `shoal why` says more",
            stack.name
        )));
    }
    Ok(wanted)
}

fn question(state: &State, asked: &wire::PullStackRequest, image: String) -> wire::ResolveImageOnNode {
    let registry = registry_of(&image);
    let given = asked
        .credentials
        .iter()
        .find(|credential| credential.host == registry)
        .cloned();
    let kept = || {
        state.registry(registry).map(|kept| wire::RegistryCredential {
            host: kept.host.clone(),
            username: kept.username.clone(),
            password: kept.password.clone(),
        })
    };
    let credential = given.or_else(kept);
    wire::ResolveImageOnNode { image, credential }
}

async fn pull_one(api: &Api, node: NodeId, question: wire::ResolveImageOnNode) -> Result<(), String> {
    let asked = ask(api, node, Question::Pull(question)).await;
    let mut answers = asked.map_err(|status| status.message().to_owned())?;
    while let Some(answer) = answers.recv().await {
        match answer {
            BulkAnswer::End(error) if error.is_empty() => return Ok(()),
            BulkAnswer::End(error) => return Err(error),
            _ => {}
        }
    }
    Err("the node went away meanwhile".to_owned())
}

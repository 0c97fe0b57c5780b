//! Tests of `--images-from` for the service `shop_api`, which has the tag `api:2` and no digest.
//!
//! The cluster has two nodes. The service's task runs the image `A` on the first, and `B` is a later image. A text such as
//! `A-` lists the images that a reference names on the two nodes.

use shoal_proto::object::node::{NodePlan, NodeState, NodeStatus};
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::stack::StackSpec;

use super::backup::assert_exit;
use super::builds::project;
use super::responses::service_detail;
use super::*;

const ID: &str = "sha256:aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
const DIGEST: &str = "sha256:dddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddd";
const RESOLVED: &str = "";
const MISSING: &str = "manifest unknown";
const UNREACHABLE: &str = "connection refused";

fn node_id(number: u128) -> NodeId {
    NodeId::new(Timestamp::ZERO, number)
}

fn two_nodes() -> Vec<u8> {
    let row = |number| {
        let node = Node {
            id: node_id(number),
            meta: Meta::default(),
            plan: NodePlan::default(),
            status: NodeStatus {
                state: NodeState::Ready,
                description: Some(NodeDescription {
                    hostname: format!("h{number}"),
                    ..NodeDescription::default()
                }),
                ..NodeStatus::default()
            },
        };
        wire::NodeRow {
            node: Some((&node).into()),
            ..wire::NodeRow::default()
        }
    };
    let listing = wire::ListNodesResponse {
        nodes: vec![row(1), row(2)],
        index: 1,
    };
    listing.encode_to_vec()
}

/// Returns a listing of one running task, whose container has the name of its image.
fn task_with(image: &str) -> Vec<u8> {
    let mut listing =
        wire::ListTasksResponse::decode(&*tasks(TaskState::Running)).expect("the listing is valid");
    let stored = listing.tasks[0].task.take().expect("the row has a task");
    let mut task = Task::try_from(stored).expect("the task is valid");
    task.status.container = Some(image.into());
    task.status.image_id = Some(ID.to_owned());
    listing.tasks[0].task = Some((&task).into());
    listing.encode_to_vec()
}

fn inspection(images: &str) -> Vec<u8> {
    let mut found = wire::ImageInspection::default();
    for (number, image) in (1..).zip(images.chars()).filter(|(_, image)| *image != '-') {
        let content = wire::ImageContent {
            fingerprint: image.to_string(),
            container_ids: vec![image.to_string()],
        };
        found.node_ids.push(node_id(number).to_string());
        found.contents.insert(node_id(number).to_string(), content);
    }
    found.encode_to_vec()
}

/// Deploys the stack `target` with the images of `shop`. `failure` is the registry's error for the tag. The inspections return
/// `images` in turn: first for the task's image ID, then for each candidate. The deployed service's own task runs `own`.
async fn promote(
    (target, own): (&str, &'static str),
    failure: &'static str,
    images: &'static str,
) -> (Option<TaskTemplate>, Output) {
    let (inspections, listings) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let lookup = wire::ResolvedImage {
        digest: if failure == RESOLVED { DIGEST } else { "" }.to_owned(),
        warning: failure.to_owned(),
        ..wire::ResolvedImage::default()
    };
    let args = format!("deploy --detach --pull changed -p {target} --images-from shop");
    let (folder, child) = start_in(
        project("api: {image: 'api:2'}"),
        &args,
        move |method| match method {
            "DeployStack" => Ok(deployed_network()),
            "GetStack" => Ok(stack(&[revision(2, 2)])),
            "ListServices" => Ok(services()),
            "GetService" => Ok(service_detail(|_| {})),
            "ListNodes" => Ok(two_nodes()),
            "ListTasks" if listings.fetch_add(1, Ordering::Relaxed) == 0 => Ok(task_with("A")),
            "ListTasks" => Ok(task_with(own)),
            "ResolveImage" => Ok(lookup.encode_to_vec()),
            "InspectImage" => {
                let turn = inspections.fetch_add(1, Ordering::Relaxed);
                Ok(inspection(images.split(' ').nth(turn).unwrap_or_default()))
            }
            _ => Ok(Vec::new()),
        },
    );
    let output = wait_for_exit(child).await;
    let template = std::fs::read(folder.path().join("DeployStack"))
        .ok()
        .map(|request| {
            let request = wire::DeployStackRequest::decode(request.as_slice()).expect("the request is valid");
            let mut spec = StackSpec::try_from(request.spec.expect("the request has a spec"))
                .expect("the spec is valid");
            spec.services.remove(0).template
        });
    (template, output)
}

#[tokio::test]
async fn the_service_gets_a_reference_to_the_image_that_the_tasks_run() {
    let pinned = format!("api@{DIGEST}");
    for (failure, images, expected) in [
        (RESOLVED, "A- A-", pinned.as_str()),
        (MISSING, "A- A-", "api:2"),
        (UNREACHABLE, "AA AA", "api:2"),
        // The tag has moved in the registry, or on the second node.
        (RESOLVED, "AA -B AA", ID),
        (MISSING, "AA AB AA", ID),
    ] {
        let (template, output) = promote(("production", "A"), failure, images).await;
        assert_exit(&output, 0, "production_api takes the image");
        let template = template.expect("the stack was submitted");
        assert_eq!(template.container.image_reference(), expected, "{images}");
    }
}

#[tokio::test]
async fn the_deploy_is_refused_if_a_node_could_run_another_image() {
    for (failure, images) in [
        (RESOLVED, "A- -- A-"),
        (MISSING, "A- AB A-"),
        (UNREACHABLE, "A- A- A-"),
    ] {
        let (template, output) = promote(("production", "A"), failure, images).await;
        let text = assert_exit(&output, FAILURE, "shop_api has the image api:2 without a digest");
        assert!(
            text.contains("deploy shop with `--resolve-image always`"),
            "{text}"
        );
        assert!(template.is_none(), "{images}");
    }
}

#[tokio::test]
async fn tasks_under_the_same_tag_are_replaced_only_if_their_image_differs() {
    // The mock has one service, which is also the one that takes the image.
    for (own, images, force_update) in [("A", "AA AA AA", 0), ("B", "AA AA BB", 1)] {
        let (template, output) = promote(("shop", own), MISSING, images).await;
        assert_exit(&output, 0, "shop_api takes the image api:2");
        assert_eq!(
            template.expect("the stack was submitted").force_update,
            force_update
        );
    }
}

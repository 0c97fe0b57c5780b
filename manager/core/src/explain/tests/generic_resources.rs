//! Tests of the explanations and fixes for a shortage of GPUs.
//!
//! `messages` returns the reasons why the node `n1` rejects a pending task, and `commands` the CLI commands
//! of the first suggested fix.

use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::task::TaskState;
use shoal_proto::spec::generic::{self, ResourceRequest};

use super::{commands, explain_task, messages, pending_task, service};
use crate::explain::ExplainContext;
use crate::fixture::Fixture;

fn request_generic(template: &mut TaskTemplate, text: &str) {
    let (kind, quantity) = generic::parse_request(text).unwrap();
    template.generic.insert(kind, ResourceRequest::new(quantity));
}

/// Creates a node with the GPUs `a` and `b`, of which the task `train.1` holds those in `held`.
fn with_gpus(held: &str) -> Fixture {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    fixture.advertise(node, "gpu=a,b");
    let train = service(&mut fixture, "train", |_| {});
    fixture.task_with(train, 1, Some(node), |task| {
        task.plan.generic_resources = generic::parse(held).unwrap();
        task.status.state = TaskState::Running;
    });
    fixture
}

#[test]
fn gpu_shortage_lists_counts_and_holders() {
    let mut fixture = with_gpus("gpu=a,b");
    let web = service(&mut fixture, "web", |template| request_generic(template, "gpu=1"));
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        messages(&explanation, "n1"),
        ["the task needs 1 gpu, but the node has 0 free of 2 (the rest is held by train.1)"]
    );
    let fixes: Vec<&str> = explanation
        .fixes
        .iter()
        .map(|fix| fix.description.as_str())
        .collect();
    let expected = ["free 1 gpu on node n1 (held by train.1)", "add a node with 1 gpu"];
    assert_eq!(fixes, expected);
    let node = fixture.state.nodes().next().unwrap().id;
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_node(node)
        .unwrap();
    let facts = explanation.facts.join("; ");
    assert!(facts.contains("0 of 2 gpu"), "{facts}");
}

#[test]
fn suggests_fewer_gpus_if_some_are_free() {
    let mut fixture = with_gpus("gpu=a");
    let web = service(&mut fixture, "web", |template| request_generic(template, "gpu=2"));
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        explanation.fixes[0].description,
        "request 1 gpu for web instead of 2"
    );
    let command = "shoal service update --generic-resource-add gpu=1 web";
    assert_eq!(commands(&explanation), [command]);
}

#[test]
fn named_gpu_reports_its_holder_or_the_alternatives() {
    let mut fixture = with_gpus("gpu=a");
    let web = service(&mut fixture, "web", |template| {
        // Units are requested by index or by name: 0 is `a`, and the node has no `z`.
        request_generic(template, "gpu=0,z")
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        messages(&explanation, "n1"),
        [
            "gpu a is held by train.1",
            "the node does not have gpu z (it has a,b)"
        ]
    );
}

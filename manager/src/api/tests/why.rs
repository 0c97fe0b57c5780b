//! Tests of `shoal why` through the API: applying the suggested fix gets a pending task placed.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. A `FakeAgent` is a worker node
//! that the test drives.
//!
//! In an explanation, `verdicts` has the reasons (`words`) why each node cannot run a task, and `matters`
//! lists the tasks of a service or node that are not in their desired state.

use shoal_proto::wire;
use shoal_proto::wire::control_client::ControlClient;
use tonic::Code;
use tonic::transport::Channel;

use super::{FakeAgent, create_request, create_web, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

fn explain_request(reference: &str, kind: &str) -> wire::GetExplanationRequest {
    wire::GetExplanationRequest {
        r#ref: reference.to_owned(),
        stale: false,
        kind: kind.to_owned(),
    }
}

async fn why(control: &mut ControlClient<Channel>, reference: &str) -> wire::Explanation {
    control
        .get_explanation(explain_request(reference, ""))
        .await
        .unwrap()
        .into_inner()
}

/// Returns a service that is constrained to nodes with the label `zone=a`.
fn constrained_service() -> wire::ServiceSpec {
    let mut spec = web_spec();
    let placement = wire::Placement {
        constraints: vec!["node.labels.zone==a".to_owned()],
        ..wire::Placement::default()
    };
    spec.template.as_mut().unwrap().placement = Some(placement);
    spec
}

#[tokio::test]
async fn suggested_fix_places_the_task() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    control
        .create_service(create_request(1, constrained_service()))
        .await
        .unwrap();
    let mut watch = control
        .watch(wire::WatchRequest::default())
        .await
        .unwrap()
        .into_inner();
    // Wait until the leader has created the task. It stays pending, because host1 lacks the label.
    let explanation = loop {
        let tasks = control
            .list_tasks(wire::ListTasksRequest::default())
            .await
            .unwrap();
        if !tasks.into_inner().tasks.is_empty() {
            break why(&mut control, "web.1").await;
        }
        watch.message().await.unwrap();
    };
    assert_eq!(explanation.kind, "task");
    assert!(
        explanation.summary.contains("no suitable node"),
        "{explanation:?}"
    );
    let verdict = explanation
        .verdicts
        .iter()
        .find(|verdict| verdict.hostname == "host1")
        .unwrap();
    assert_eq!(
        verdict.words,
        ["the node does not satisfy the constraint node.labels.zone==a"]
    );
    assert_eq!(
        explanation.fixes[0].commands,
        ["shoal node update --label-add zone=a host1"]
    );

    // The explanations of the service and of the node both list the pending task.
    let service = why(&mut control, "web").await;
    assert_eq!(
        (service.kind.as_str(), service.matters.len()),
        ("service", 1),
        "{service:?}"
    );
    let node = why(&mut control, "host1").await;
    assert_eq!(
        (node.kind.as_str(), node.matters[0].name.as_str()),
        ("node", "web.1"),
        "{node:?}"
    );

    // Apply the suggested fix.
    let update = wire::UpdateNodeRequest {
        request_id: request_id(2),
        r#ref: "host1".to_owned(),
        labels_add: [("zone".to_owned(), "a".to_owned())].into(),
        ..wire::UpdateNodeRequest::default()
    };
    control.update_node(update).await.unwrap();
    let set = agent.next_assignments().await;
    assert_eq!(set.tasks.len(), 1);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn ambiguous_name_requires_a_kind() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let _agent = FakeAgent::join(&fixture, "web").await;
    create_web(&mut control).await;
    let error = control
        .get_explanation(explain_request("web", ""))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(
        error
            .message()
            .contains("a service or a node; select one with --kind"),
        "{error:?}"
    );
    let node = control
        .get_explanation(explain_request("web", "node"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((node.kind.as_str(), node.name.as_str()), ("node", "web"));
    for (reference, kind, code) in [
        ("nothing", "", Code::NotFound),
        ("", "", Code::InvalidArgument),
        ("web", "stack", Code::InvalidArgument),
        ("web.7", "task", Code::NotFound),
    ] {
        let error = control
            .get_explanation(explain_request(reference, kind))
            .await
            .unwrap_err();
        assert_eq!(error.code(), code, "{reference} {kind}: {error:?}");
    }
    let error = control
        .get_explanation(explain_request("wbe", ""))
        .await
        .unwrap_err();
    assert!(error.message().ends_with("did you mean web?"), "{error:?}");
    fixture.manager.stop().await;
}

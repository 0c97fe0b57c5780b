//! Tests of task resource usage, which the manager requests from the tasks' nodes.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. A `FakeAgent` is a worker node
//! that the test drives. The manager sends its requests on a bulk connection: a gRPC stream that the agent
//! opens when it receives `OpenBulk`. `Down` messages go to the agent, and `Up` messages to the manager.

use shoal_proto::wire;
use shoal_proto::wire::bulk_down::Message as Down;
use shoal_proto::wire::bulk_up::Message as Up;
use shoal_proto::wire::session_down::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::{FakeAgent, create_request, operator, web_spec};
use crate::tests::fixture::TestManager;

/// Responds to each measure request with the usage of `task` and of one unknown task.
async fn serve_usage(mut agent: FakeAgent, task: String) {
    let bulk_id = agent
        .next_matching(|message| match message {
            Message::OpenBulk(open) => Some(open.bulk_id),
            _ => None,
        })
        .await;
    let (up, outgoing) = mpsc::channel(4);
    let send = async |message| {
        let sent = up
            .send(wire::BulkUp {
                message: Some(message),
            })
            .await;
        sent.unwrap();
    };
    send(Up::Attach(bulk_id)).await;
    let bulk = agent.client.bulk(ReceiverStream::new(outgoing)).await;
    let mut down = bulk.unwrap().into_inner();
    while let Ok(Some(command)) = down.message().await {
        assert_eq!(command.message, Some(Down::Measure(true)));
        let usage = |task: &str| wire::TaskUsage {
            task_id: task.to_owned(),
            cpu_ns: 7,
            ..wire::TaskUsage::default()
        };
        let request = command.request;
        let error = String::new();
        let tasks = vec![usage(&task), usage("0000000000000000000000000")];
        let ingress_requests = [("web".to_owned(), 9)].into();
        send(Up::Usage(wire::NodeUsage {
            request,
            tasks,
            ingress_requests,
        }))
        .await;
        send(Up::End(wire::BulkEnd { request, error })).await;
    }
}

#[tokio::test]
async fn measures_tasks_and_reports_unreachable_nodes() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agents = [
        FakeAgent::join(&fixture, "host1").await,
        FakeAgent::join(&fixture, "host2").await,
    ];
    // Run the global service `web`, with one task on each node.
    let mut spec = web_spec();
    let mode = wire::mode::Kind::Global(wire::Nothing {});
    spec.settings.as_mut().unwrap().mode = Some(wire::Mode { kind: Some(mode) });
    control.create_service(create_request(1, spec)).await.unwrap();
    let mut tasks = Vec::new();
    for agent in &mut agents {
        let task = agent.next_assignments().await.tasks[0].task.clone().unwrap().id;
        agent.report(&task, wire::TaskState::Running).await;
        tasks.push(task);
    }
    // Only host1 responds. Its task is measured, the unknown task is ignored, and host2 is listed as missing.
    let [connected, disconnected] = agents;
    let agent_task = tokio::spawn(serve_usage(connected, tasks[0].clone()));
    drop(disconnected);
    let measure_request = |reference: &str| wire::MeasureTasksRequest {
        refs: vec![reference.to_owned()],
    };
    let response = control
        .measure_tasks(measure_request("web"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.tasks.len(), 1, "{response:?}");
    assert_eq!(
        (
            response.tasks[0].name.as_str(),
            response.tasks[0].node_name.as_str()
        ),
        ("web.host1", "host1")
    );
    assert_eq!(response.tasks[0].usage.as_ref().unwrap().cpu_ns, 7);
    assert_eq!(response.missing.len(), 1);
    assert!(
        response.missing[0].starts_with("no usage data for the tasks on node host2: "),
        "{response:?}"
    );
    // A reference can be a node name or a task's display name, in any letter case.
    for reference in ["host1", "web.host1", "WEB.HOST1"] {
        let response = control
            .measure_tasks(measure_request(reference))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (response.tasks.len(), response.missing.len()),
            (1, 0),
            "{reference}"
        );
    }
    let all = control.measure_tasks(wire::MeasureTasksRequest::default()).await;
    let proxy = all.unwrap().into_inner().proxies.remove(0);
    assert_eq!((proxy.node_name.as_str(), proxy.requests["web"]), ("host1", 9));
    let error = control.measure_tasks(measure_request("wbe")).await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    assert!(error.message().ends_with("did you mean web?"), "{error}");
    agent_task.abort();
    fixture.manager.stop().await;
}

//! Tests of task resource usage, which the manager requests from the tasks' nodes.

use shoal_proto::wire;
use shoal_proto::wire::bulk_down::Message as Down;
use shoal_proto::wire::bulk_up::Message as Up;
use shoal_proto::wire::session_down::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::api_test::{Agent, create, operator, web};
use crate::testing::House;

/// Responds to each measure request with the usage of `task` and of one unknown task.
async fn answer(mut agent: Agent, task: String) {
    let open = agent
        .told(|word| match word {
            Message::OpenBulk(open) => Some(open.bulk_id),
            _ => None,
        })
        .await;
    let (up, waiting) = mpsc::channel(4);
    let say = async |message| {
        let said = up
            .send(wire::BulkUp {
                message: Some(message),
            })
            .await;
        said.unwrap();
    };
    say(Up::Attach(open)).await;
    let bulk = agent.client.bulk(ReceiverStream::new(waiting)).await;
    let mut down = bulk.unwrap().into_inner();
    while let Ok(Some(asked)) = down.message().await {
        assert_eq!(asked.message, Some(Down::Measure(true)));
        let usage = |task: &str| wire::TaskUsage {
            task_id: task.to_owned(),
            cpu_ns: 7,
            ..wire::TaskUsage::default()
        };
        let (request, error) = (asked.request, String::new());
        let tasks = vec![usage(&task), usage("0000000000000000000000000")];
        say(Up::Usage(wire::NodeUsage { request, tasks })).await;
        say(Up::End(wire::BulkEnd { request, error })).await;
    }
}

#[tokio::test]
async fn tasks_are_measured_where_they_are_and_a_silent_node_is_named() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let mut agents = [Agent::come(&house, "one").await, Agent::come(&house, "two").await];
    let mut spec = web();
    let mode = wire::mode::Kind::Global(wire::Nothing {});
    spec.settings.as_mut().unwrap().mode = Some(wire::Mode { kind: Some(mode) });
    control.create_service(create(1, spec)).await.unwrap();
    let mut tasks = Vec::new();
    for agent in &mut agents {
        let task = agent.assigned().await.tasks[0].task.clone().unwrap().id;
        agent.report(&task, wire::TaskState::Running).await;
        tasks.push(task);
    }
    let [one, two] = agents;
    let answering = tokio::spawn(answer(one, tasks[0].clone()));
    drop(two);
    let ask = |wanted: &str| wire::MeasureTasksRequest {
        refs: vec![wanted.to_owned()],
    };
    let seen = control.measure_tasks(ask("web")).await.unwrap().into_inner();
    assert_eq!(seen.tasks.len(), 1, "{seen:?}");
    assert_eq!(
        (seen.tasks[0].name.as_str(), seen.tasks[0].node_name.as_str()),
        ("web.one", "one")
    );
    assert_eq!(seen.tasks[0].usage.as_ref().unwrap().cpu_ns, 7);
    assert_eq!(seen.missing.len(), 1);
    assert!(
        seen.missing[0].starts_with("the tasks of node two are missing: "),
        "{seen:?}"
    );
    // A reference can be a node name or a task's display name, in any letter case.
    for wanted in ["one", "web.one", "WEB.ONE"] {
        let seen = control.measure_tasks(ask(wanted)).await.unwrap().into_inner();
        assert_eq!((seen.tasks.len(), seen.missing.len()), (1, 0), "{wanted}");
    }
    let error = control.measure_tasks(ask("wbe")).await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    assert!(error.message().ends_with("did you mean web?"), "{error}");
    answering.abort();
    house.manager.stop().await;
}

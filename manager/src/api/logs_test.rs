//! Tests of service logs: each node streams its tasks' output over its own connection, and the manager merges
//! the lines by timestamp.

use shoal_proto::wire;
use shoal_proto::wire::bulk_down::Message as Down;
use shoal_proto::wire::bulk_up::Message as Up;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::session_down::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::api_test::{Agent, SOON, create, operator, request_id, web};
use super::volume_test::beat;
use crate::testing::House;

/// The behaviour of a fake agent after it has sent its lines.
#[derive(Clone, Copy)]
enum Then {
    /// End the stream normally.
    End,
    /// Keep the stream open.
    Stay,
    /// Drop the connection.
    Break,
}

/// Produces a fake agent's response to a log request: timestamped lines, and the action after them.
type Answer = fn(&wire::ReadLogs) -> (Vec<(u64, String)>, Then);

/// Runs a fake agent that reports its assigned tasks as running and serves log requests with `answer`.
async fn run(mut agent: Agent, answer: Answer) {
    tokio::spawn(beat(agent.client.clone(), agent.welcome.clone()));
    while let Ok(Some(down)) = agent.down.message().await {
        match down.message {
            Some(Message::OpenBulk(open)) => {
                tokio::spawn(talk(agent.client.clone(), open.bulk_id, answer));
            }
            Some(Message::Assignments(set)) => {
                for one in set.tasks {
                    agent
                        .report(&one.task.unwrap().id, wire::TaskState::Running)
                        .await;
                }
            }
            _ => {}
        }
    }
}

async fn talk(mut client: DispatcherClient<Channel>, bulk_id: u64, answer: Answer) {
    let (up, waiting) = mpsc::channel(16);
    let say = async |message| {
        let up = up.send(wire::BulkUp {
            message: Some(message),
        });
        up.await.is_ok()
    };
    say(Up::Attach(bulk_id)).await;
    let down = client.bulk(ReceiverStream::new(waiting)).await;
    let mut down = down.unwrap().into_inner();
    let question = down.message().await.unwrap().unwrap();
    let (request, Some(Down::Logs(asked))) = (question.request, question.message) else {
        panic!("asked for something else");
    };
    say(Up::Open(wire::PipeOpen { request })).await;
    let (lines, then) = answer(&asked);
    for (time_ns, line) in lines {
        let line = wire::LogLine {
            request,
            task_id: asked.task_ids[0].clone(),
            time_ns,
            line: line.into_bytes(),
            ..wire::LogLine::default()
        };
        if !say(Up::Log(line)).await {
            return;
        }
    }
    let error = String::new();
    if matches!(then, Then::End) {
        say(Up::End(wire::BulkEnd { request, error })).await;
    }
    if matches!(then, Then::Break) {
        drop(up);
    }
    // Wait for the manager to close the stream. Dropping this end first would discard lines that are still in
    // flight.
    while let Ok(Some(_)) = down.message().await {}
}

fn said(lines: &[(u64, &str)]) -> Vec<(u64, String)> {
    lines
        .iter()
        .map(|(time, line)| (*time, (*line).to_owned()))
        .collect()
}

/// Waits until at least `wanted` tasks are running.
async fn running(control: &mut ControlClient<Channel>, wanted: usize) {
    let all = async {
        loop {
            let listed = control.list_tasks(wire::ListTasksRequest::default()).await;
            let rows = listed.unwrap().into_inner().tasks.into_iter();
            let state = |row: wire::TaskRow| row.task.unwrap().status.unwrap().state;
            let running = i32::from(wire::TaskState::Running);
            if rows.map(state).filter(|state| *state == running).count() >= wanted {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(SOON, all).await.unwrap();
}

async fn read(
    control: &mut ControlClient<Channel>,
    services: &[&str],
    options: wire::LogOptions,
) -> Streaming<wire::LogLine> {
    let request = wire::ReadServiceLogsRequest {
        r#ref: services[0].to_owned(),
        refs: services[1..].iter().map(|name| (*name).to_owned()).collect(),
        options: Some(options),
    };
    control.read_service_logs(request).await.unwrap().into_inner()
}

const FOLLOW: wire::LogOptions = wire::LogOptions {
    follow: true,
    tail: None,
    since_ns: 0,
    until_ns: 0,
};

/// Returns the next log line or missing-output notice.
async fn next(lines: &mut Streaming<wire::LogLine>) -> Option<String> {
    let next = tokio::time::timeout(SOON, lines.message()).await;
    let line = next.expect("a line").unwrap()?;
    Some(if line.missing.is_empty() {
        String::from_utf8(line.line).unwrap()
    } else {
        line.missing
    })
}

async fn all(mut lines: Streaming<wire::LogLine>) -> Vec<String> {
    let mut all = Vec::new();
    while let Some(line) = next(&mut lines).await {
        all.push(line);
    }
    all
}

#[tokio::test]
async fn the_output_of_several_nodes_comes_in_the_order_of_its_time() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let answers: [(&str, Answer); 2] = [
        ("one", |_| (said(&[(1, "a"), (4, "d"), (5, "e")]), Then::End)),
        ("two", |_| (said(&[(2, "b"), (3, "c"), (6, "f")]), Then::End)),
    ];
    for (name, answer) in answers {
        tokio::spawn(run(Agent::come(&house, name).await, answer));
    }
    let mut spec = web();
    let mode = wire::mode::Kind::Global(wire::Nothing {});
    spec.settings.as_mut().unwrap().mode = Some(wire::Mode { kind: Some(mode) });
    control.create_service(create(1, spec)).await.unwrap();
    running(&mut control, 2).await;
    let lines = read(&mut control, &["web"], wire::LogOptions::default()).await;
    assert_eq!(all(lines).await.concat(), "abcdef");
    house.manager.stop().await;
}

#[tokio::test]
async fn several_services_are_read_as_one_and_each_node_is_asked_once() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let answer: Answer = |asked| {
        let lines = (0..6_000).map(|time| (time, asked.task_ids.len().to_string()));
        (lines.collect(), Then::End)
    };
    tokio::spawn(run(Agent::come(&house, "one").await, answer));
    for (number, name) in [(1, "web"), (2, "api")] {
        let spec = wire::ServiceSpec {
            name: name.to_owned(),
            ..web()
        };
        control.create_service(create(number, spec)).await.unwrap();
    }
    running(&mut control, 2).await;
    let lines = read(&mut control, &["web", "api"], wire::LogOptions::default()).await;
    let lines = all(lines).await;
    assert_eq!(lines.len(), 6_000, "{:?}", lines.last());
    assert!(lines.iter().all(|line| line == "2"), "both tasks in one question");
    house.manager.stop().await;
}

#[tokio::test]
async fn followed_output_goes_on_with_tasks_that_come_later() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let answer: Answer = |asked| {
        let lines = asked.task_ids.iter().map(|task| (1, task.clone()));
        (lines.collect(), Then::Stay)
    };
    tokio::spawn(run(Agent::come(&house, "one").await, answer));
    control.create_service(create(1, web())).await.unwrap();
    let mut lines = read(&mut control, &["web"], FOLLOW).await;
    let first = next(&mut lines).await.unwrap();
    let scale = wire::Scale {
        r#ref: "web".to_owned(),
        replicas: 2,
    };
    let scale = wire::ScaleServicesRequest {
        request_id: request_id(2),
        scales: vec![scale],
    };
    control.scale_services(scale).await.unwrap();
    let second = next(&mut lines).await.unwrap();
    let listed = control.list_tasks(wire::ListTasksRequest::default()).await;
    let tasks = listed.unwrap().into_inner().tasks;
    let mut known: Vec<String> = tasks.into_iter().map(|row| row.task.unwrap().id).collect();
    known.sort();
    let mut heard = vec![first, second];
    heard.sort();
    assert_eq!(heard, known);
    house.manager.stop().await;
}

#[tokio::test]
async fn output_that_is_followed_from_before_the_container_is_there_comes_with_it() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let mut agent = Agent::come(&house, "one").await;
    control.create_service(create(1, web())).await.unwrap();
    let task = agent.assigned().await.tasks[0].task.clone().unwrap().id;
    let mut of_service = read(&mut control, &["web"], FOLLOW).await;
    let mut of_task = read(&mut control, &["web.1"], FOLLOW).await;
    agent.report(&task, wire::TaskState::Running).await;
    tokio::spawn(run(agent, |_| (said(&[(1, "hello")]), Then::End)));
    assert_eq!(next(&mut of_service).await.as_deref(), Some("hello"));
    assert_eq!(next(&mut of_task).await.as_deref(), Some("hello"));
    assert_eq!(next(&mut of_task).await, None, "one task ends, a service goes on");
    house.manager.stop().await;
}

#[tokio::test]
async fn followed_output_goes_on_where_it_was_when_a_node_is_back() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let answer: Answer = |asked| match asked.options.unwrap().since_ns {
        0 => (said(&[(6, "a"), (7, "b")]), Then::Break),
        since => (vec![(since, format!("from {since}"))], Then::Stay),
    };
    tokio::spawn(run(Agent::come(&house, "one").await, answer));
    control.create_service(create(1, web())).await.unwrap();
    let mut lines = read(&mut control, &["web"], FOLLOW).await;
    assert_eq!(next(&mut lines).await.as_deref(), Some("a"));
    assert_eq!(next(&mut lines).await.as_deref(), Some("b"));
    let lost = next(&mut lines).await.unwrap();
    assert!(
        lost.contains("on node one ends early") && lost.ends_with("it goes on when the node answers"),
        "{lost}"
    );
    assert_eq!(next(&mut lines).await.as_deref(), Some("from 8"));
    house.manager.stop().await;
}

#[tokio::test]
async fn a_node_that_cannot_be_asked_for_output_is_named() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let mut agent = Agent::come(&house, "gone").await;
    control.create_service(create(1, web())).await.unwrap();
    let task = agent.assigned().await.tasks[0].task.clone().unwrap().id;
    agent.report(&task, wire::TaskState::Running).await;
    running(&mut control, 1).await;
    drop(agent);
    let lines = read(&mut control, &["web"], wire::LogOptions::default()).await;
    let told = all(lines).await;
    assert_eq!(told.len(), 1, "{told:?}");
    assert!(
        told[0].contains(&format!("the output of task {task} on node gone is missing")),
        "{told:?}"
    );
    house.manager.stop().await;
}

#[tokio::test]
async fn a_name_that_is_nearly_right_is_answered_with_the_right_one() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    control.create_service(create(1, web())).await.unwrap();
    let request = wire::ReadServiceLogsRequest {
        refs: vec!["wbe".to_owned()],
        ..wire::ReadServiceLogsRequest::default()
    };
    let error = control.read_service_logs(request).await.unwrap_err();
    assert!(
        error.message().ends_with("list them; did you mean web?"),
        "{error}"
    );
    house.manager.stop().await;
}

//! Tests `ReadServiceLogs`, the API behind `shoal service logs`.
//!
//! Container logs are stored on the nodes. To read them, the manager requests a bulk connection from each
//! node's agent: a gRPC stream for large transfers, separate from the agent's session. It sends a log request
//! on each connection, and merges the returned lines by timestamp.
//!
//! The tests run a real manager with fake agents. A `LogResponder` defines the lines that an agent returns,
//! and whether it then ends the stream, keeps it open or disconnects.

use shoal_proto::object::service::{SchedulingMode, ServiceSettings};
use shoal_proto::wire;
use shoal_proto::wire::bulk_down::Message as ManagerMessage;
use shoal_proto::wire::bulk_up::Message as AgentMessage;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::session_down::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::bulk_agent::send_heartbeats;
use super::{FakeAgent, TEST_TIMEOUT, create_request, create_web, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

/// The behaviour of a fake agent after it has sent its lines.
#[derive(Clone, Copy)]
enum AfterLines {
    /// End the stream normally.
    End,
    /// Keep the stream open.
    StayOpen,
    /// Drop the connection.
    Disconnect,
}

/// Produces a fake agent's response to a log request: its lines as `(timestamp in ns, text)`, and the agent's
/// behaviour after sending them.
type LogResponder = fn(&wire::ReadLogs) -> (Vec<(u64, String)>, AfterLines);

/// Runs a fake agent that reports its assigned tasks as running and serves log requests with `responder`.
async fn run_logging_agent(mut agent: FakeAgent, responder: LogResponder) {
    tokio::spawn(send_heartbeats(agent.client.clone(), agent.welcome.clone()));
    while let Ok(Some(down)) = agent.down.message().await {
        match down.message {
            Some(Message::OpenBulk(open)) => {
                tokio::spawn(serve_log_request(agent.client.clone(), open.bulk_id, responder));
            }
            Some(Message::Assignments(set)) => {
                for assignment in set.tasks {
                    agent
                        .report(&assignment.task.unwrap().id, wire::TaskState::Running)
                        .await;
                }
            }
            _ => {}
        }
    }
}

/// Opens the bulk connection `bulk_id`, and responds to one log request with the lines from `responder`. All
/// lines are attributed to the request's first task, or else to a removed one.
async fn serve_log_request(mut client: DispatcherClient<Channel>, bulk_id: u64, responder: LogResponder) {
    let (to_manager, outgoing) = mpsc::channel(16);
    let send = async |message| {
        let sent = to_manager.send(wire::BulkUp {
            message: Some(message),
        });
        sent.await.is_ok()
    };
    send(AgentMessage::Attach(bulk_id)).await;
    let response = client.bulk(ReceiverStream::new(outgoing)).await;
    let mut from_manager = response.unwrap().into_inner();
    let command = from_manager.message().await.unwrap().unwrap();
    let request_number = command.request;
    let Some(ManagerMessage::Logs(log_request)) = command.message else {
        panic!("expected a log request");
    };
    send(AgentMessage::Open(wire::PipeOpen {
        request: request_number,
    }))
    .await;
    let (lines, after_lines) = responder(&log_request);
    for (time_ns, line) in lines {
        let line = wire::LogLine {
            request: request_number,
            task_id: log_request.task_ids.first().cloned().unwrap_or_default(),
            of_removed_tasks: log_request.task_ids.is_empty(),
            time_ns,
            line: line.into_bytes(),
            ..wire::LogLine::default()
        };
        if !send(AgentMessage::Log(line)).await {
            return;
        }
    }
    if matches!(after_lines, AfterLines::End) {
        send(AgentMessage::End(wire::BulkEnd {
            request: request_number,
            error: String::new(),
        }))
        .await;
    }
    if matches!(after_lines, AfterLines::Disconnect) {
        drop(to_manager);
    }
    // Wait for the manager to close the stream. Dropping this end first would discard lines that are still in
    // flight.
    while let Ok(Some(_)) = from_manager.message().await {}
}

/// Converts `(timestamp in ns, text)` literals to the owned lines that a `LogResponder` returns.
fn timed_lines(lines: &[(u64, &str)]) -> Vec<(u64, String)> {
    lines
        .iter()
        .map(|(time, line)| (*time, (*line).to_owned()))
        .collect()
}

/// Waits until at least `count` tasks are running.
async fn wait_for_running_tasks(control: &mut ControlClient<Channel>, count: usize) {
    let all_running = async {
        loop {
            let listed = control.list_tasks(wire::ListTasksRequest::default()).await;
            let rows = listed.unwrap().into_inner().tasks.into_iter();
            let state = |row: wire::TaskRow| row.task.unwrap().status.unwrap().state;
            let running = i32::from(wire::TaskState::Running);
            if rows.map(state).filter(|state| *state == running).count() >= count {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, all_running).await.unwrap();
}

/// Opens the merged log stream of the named services or tasks, as a client does.
async fn read_logs(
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

/// The options of `shoal service logs --follow`.
const FOLLOW: wire::LogOptions = wire::LogOptions {
    follow: true,
    tail: None,
    since_ns: 0,
    until_ns: 0,
};

/// Returns the text of the next log line, or the manager's notice that some output is missing. Returns `None`
/// at the end of the stream.
async fn next_line(lines: &mut Streaming<wire::LogLine>) -> Option<String> {
    let next = tokio::time::timeout(TEST_TIMEOUT, lines.message()).await;
    let line = next.expect("a line").unwrap()?;
    Some(if line.missing.is_empty() {
        String::from_utf8(line.line).unwrap()
    } else {
        line.missing
    })
}

/// Reads the stream to its end, and returns all lines and notices.
async fn collect_lines(mut lines: Streaming<wire::LogLine>) -> Vec<String> {
    let mut all = Vec::new();
    while let Some(line) = next_line(&mut lines).await {
        all.push(line);
    }
    all
}

#[tokio::test]
async fn merges_the_logs_of_several_nodes_by_time() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let responders: [(&str, LogResponder); 2] = [
        ("host1", |_| {
            (timed_lines(&[(1, "a"), (4, "d"), (5, "e")]), AfterLines::End)
        }),
        ("host2", |_| {
            (timed_lines(&[(2, "b"), (3, "c"), (6, "f")]), AfterLines::End)
        }),
    ];
    for (name, responder) in responders {
        tokio::spawn(run_logging_agent(
            FakeAgent::join(&fixture, name).await,
            responder,
        ));
    }

    // A global service runs one task on each of the two nodes.
    let mut spec = web_spec();
    let mode = wire::mode::Kind::Global(wire::Nothing {});
    spec.settings.as_mut().unwrap().mode = Some(wire::Mode { kind: Some(mode) });
    control.create_service(create_request(1, spec)).await.unwrap();
    wait_for_running_tasks(&mut control, 2).await;
    let lines = read_logs(&mut control, &["web"], wire::LogOptions::default()).await;
    assert_eq!(collect_lines(lines).await.concat(), "abcdef");
    fixture.manager.stop().await;
}

#[tokio::test]
async fn reads_several_services_with_one_request_per_node() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let responder: LogResponder = |log_request| {
        // Each line is the number of tasks in the request.
        let lines = (0..6_000).map(|time| (time, log_request.task_ids.len().to_string()));
        (lines.collect(), AfterLines::End)
    };
    tokio::spawn(run_logging_agent(
        FakeAgent::join(&fixture, "host1").await,
        responder,
    ));
    for (number, name) in [(1, "web"), (2, "api")] {
        let spec = wire::ServiceSpec {
            name: name.to_owned(),
            ..web_spec()
        };
        control
            .create_service(create_request(number, spec))
            .await
            .unwrap();
    }
    wait_for_running_tasks(&mut control, 2).await;
    let lines = read_logs(&mut control, &["web", "api"], wire::LogOptions::default()).await;
    let lines = collect_lines(lines).await;
    assert_eq!(lines.len(), 6_000, "{:?}", lines.last());
    assert!(
        lines.iter().all(|line| line == "2"),
        "both tasks are read in one request"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn follow_picks_up_new_tasks() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let responder: LogResponder = |log_request| {
        // Each task logs its own id.
        let lines = log_request.task_ids.iter().map(|task| (1, task.clone()));
        (lines.collect(), AfterLines::StayOpen)
    };
    tokio::spawn(run_logging_agent(
        FakeAgent::join(&fixture, "host1").await,
        responder,
    ));
    create_web(&mut control).await;
    let mut lines = read_logs(&mut control, &["web"], FOLLOW).await;
    let first_task = next_line(&mut lines).await.unwrap();

    // Add a second task while the stream is open.
    let scale = wire::Scale {
        r#ref: "web".to_owned(),
        replicas: 2,
    };
    let scale = wire::ScaleServicesRequest {
        request_id: request_id(2),
        scales: vec![scale],
    };
    control.scale_services(scale).await.unwrap();
    let second_task = next_line(&mut lines).await.unwrap();
    let listed = control.list_tasks(wire::ListTasksRequest::default()).await;
    let tasks = listed.unwrap().into_inner().tasks;
    let mut listed_ids: Vec<String> = tasks.into_iter().map(|row| row.task.unwrap().id).collect();
    listed_ids.sort();
    let mut received = vec![first_task, second_task];
    received.sort();
    assert_eq!(received, listed_ids);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn follow_waits_for_the_container() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    create_web(&mut control).await;
    let task_id = agent.next_assignments().await.tasks[0].task.clone().unwrap().id;

    // Open both streams while the task is assigned but has no container yet.
    let mut service_lines = read_logs(&mut control, &["web"], FOLLOW).await;
    let mut task_lines = read_logs(&mut control, &["web.1"], FOLLOW).await;
    agent.report(&task_id, wire::TaskState::Running).await;
    tokio::spawn(run_logging_agent(agent, |_| {
        (timed_lines(&[(1, "hello")]), AfterLines::End)
    }));
    assert_eq!(next_line(&mut service_lines).await.as_deref(), Some("hello"));
    assert_eq!(next_line(&mut task_lines).await.as_deref(), Some("hello"));
    assert_eq!(
        next_line(&mut task_lines).await,
        None,
        "a task's log stream ends, unlike a service's"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn slot_between_two_restarts_has_the_log_of_the_crashed_task() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    create_web(&mut control).await;
    let crashed = agent.next_assignments().await.tasks[0].task.clone().unwrap().id;
    agent.report(&crashed, wire::TaskState::Running).await;
    wait_for_running_tasks(&mut control, 1).await;
    agent.report(&crashed, wire::TaskState::Failed).await;
    let waiting = loop {
        let tasks = agent.next_assignments().await.tasks.into_iter();
        if let Some(id) = tasks
            .map(|assigned| assigned.task.unwrap().id)
            .find(|id| *id != crashed)
        {
            break id;
        }
    };
    // The second task gets no report, so it never starts.
    tokio::spawn(send_heartbeats(agent.client.clone(), agent.welcome.clone()));
    tokio::spawn(async move {
        let responder: LogResponder = |request| (vec![(1, request.task_ids.concat())], AfterLines::End);
        while let Ok(Some(down)) = agent.down.message().await {
            if let Some(Message::OpenBulk(open)) = down.message {
                tokio::spawn(serve_log_request(agent.client.clone(), open.bulk_id, responder));
            }
        }
        // The session's sender must stay open until here.
        drop(agent);
    });

    let of_slot = read_logs(&mut control, &["web.1"], wire::LogOptions::default()).await;
    assert_eq!(collect_lines(of_slot).await, [crashed]);
    let of_id = read_logs(&mut control, &[waiting.as_str()], wire::LogOptions::default()).await;
    assert!(collect_lines(of_id).await[0].starts_with("no logs yet"));
    fixture.manager.stop().await;
}

#[tokio::test]
async fn follow_resumes_after_a_node_reconnects() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;

    // The agent disconnects after its first response. Its second response echoes the requested start time.
    let responder: LogResponder = |log_request| match log_request.options.unwrap().since_ns {
        0 => (timed_lines(&[(6, "a"), (7, "b")]), AfterLines::Disconnect),
        since => (vec![(since, format!("from {since}"))], AfterLines::StayOpen),
    };
    tokio::spawn(run_logging_agent(
        FakeAgent::join(&fixture, "host1").await,
        responder,
    ));
    create_web(&mut control).await;
    let mut lines = read_logs(&mut control, &["web"], FOLLOW).await;
    assert_eq!(next_line(&mut lines).await.as_deref(), Some("a"));
    assert_eq!(next_line(&mut lines).await.as_deref(), Some("b"));
    let disconnect_notice = next_line(&mut lines).await.unwrap();
    assert!(
        disconnect_notice.contains("on node host1 is incomplete")
            && disconnect_notice.ends_with("it resumes when the node responds"),
        "{disconnect_notice}"
    );

    // The manager resumes 1 ns after the last line that it received, so no line is repeated.
    assert_eq!(next_line(&mut lines).await.as_deref(), Some("from 8"));
    fixture.manager.stop().await;
}

#[tokio::test]
async fn reports_an_unreachable_node() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    create_web(&mut control).await;
    let task_id = agent.next_assignments().await.tasks[0].task.clone().unwrap().id;
    agent.report(&task_id, wire::TaskState::Running).await;
    wait_for_running_tasks(&mut control, 1).await;

    // Close the agent's session. The stream then contains only a notice about the missing output.
    drop(agent);
    let lines = read_logs(&mut control, &["web"], wire::LogOptions::default()).await;
    let output = collect_lines(lines).await;
    assert_eq!(output.len(), 1, "{output:?}");
    assert!(
        output[0].contains("the output of task web.1 on node host1 is missing: node host1 "),
        "{output:?}"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn reads_saved_logs_from_nodes_without_tasks() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let responder: LogResponder = |request| {
        let (tasks, services) = (request.task_ids.len(), request.saved.len());
        (
            vec![(1 + tasks as u64, format!("{tasks} task, {services} saved"))],
            AfterLines::End,
        )
    };
    tokio::spawn(run_logging_agent(
        FakeAgent::join(&fixture, "host1").await,
        responder,
    ));
    create_web(&mut control).await;
    wait_for_running_tasks(&mut control, 1).await;
    tokio::spawn(run_logging_agent(
        FakeAgent::join(&fixture, "host2").await,
        responder,
    ));
    drop(FakeAgent::join(&fixture, "host3").await);

    let request = |tail| wire::ReadServiceLogsRequest {
        r#ref: String::new(),
        refs: vec!["web".to_owned()],
        options: Some(wire::LogOptions {
            tail,
            ..wire::LogOptions::default()
        }),
    };
    let mut lines = control
        .read_service_logs(request(None))
        .await
        .unwrap()
        .into_inner();
    let notice = lines.message().await.unwrap().unwrap();
    assert!(
        notice.missing.contains("removed tasks on host3")
            && notice.of_removed_tasks
            && !notice.node_unreachable,
        "{notice:?}"
    );
    assert_eq!(collect_lines(lines).await, ["0 task, 1 saved", "1 task, 1 saved"]);

    // A tail reports the saved logs on host2, and neither --tail 0 nor the Docker API's request concerns saved logs.
    let omitted = "the logs of removed tasks are omitted; to include them, add --since 7d";
    for (tail, expected) in [
        (5, vec![omitted, "1 task, 1 saved"]),
        (0, vec!["1 task, 0 saved"]),
    ] {
        let lines = control.read_service_logs(request(Some(tail))).await.unwrap();
        assert_eq!(collect_lines(lines.into_inner()).await, expected);
    }
    let docker = read_logs(&mut control, &["web"], wire::LogOptions::default()).await;
    assert_eq!(collect_lines(docker).await, ["1 task, 0 saved"]);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn slot_includes_its_saved_logs_and_no_other_slot() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    // The line of the node without tasks comes after the end of the other node's stream.
    let responder: LogResponder = |request| {
        let tasks = request.task_ids.len();
        let slots: String = request.saved.iter().map(|saved| saved.slot.as_str()).collect();
        let line = (9 - tasks as u64, format!("{tasks} task, slots [{slots}]"));
        (vec![line], AfterLines::End)
    };
    tokio::spawn(run_logging_agent(
        FakeAgent::join(&fixture, "host1").await,
        responder,
    ));
    let settings = ServiceSettings {
        mode: SchedulingMode::Replicated { replicas: 2 },
        ..ServiceSettings::default()
    };
    let spec = wire::ServiceSpec {
        settings: Some((&settings).into()),
        ..web_spec()
    };
    control.create_service(create_request(1, spec)).await.unwrap();
    wait_for_running_tasks(&mut control, 2).await;
    tokio::spawn(run_logging_agent(
        FakeAgent::join(&fixture, "host2").await,
        responder,
    ));

    for (tail, expected) in [
        (None, vec!["1 task, slots [2]", "0 task, slots [2]"]),
        (Some(5), vec!["1 task, slots []"]),
    ] {
        let request = wire::ReadServiceLogsRequest {
            r#ref: String::new(),
            refs: vec!["web.2".to_owned()],
            options: Some(wire::LogOptions {
                tail,
                ..wire::LogOptions::default()
            }),
        };
        let lines = control.read_service_logs(request).await.unwrap();
        assert_eq!(collect_lines(lines.into_inner()).await, expected);
    }
    fixture.manager.stop().await;
}

#[tokio::test]
async fn tail_reports_omitted_saved_logs_once_and_only_if_some_exist() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let settings = ServiceSettings {
        mode: SchedulingMode::Replicated { replicas: 0 },
        ..ServiceSettings::default()
    };
    let spec = wire::ServiceSpec {
        settings: Some((&settings).into()),
        ..web_spec()
    };
    control.create_service(create_request(1, spec)).await.unwrap();
    let mut read_tail = async || {
        let request = wire::ReadServiceLogsRequest {
            r#ref: String::new(),
            refs: vec!["web".to_owned()],
            options: Some(wire::LogOptions {
                tail: Some(5),
                ..wire::LogOptions::default()
            }),
        };
        collect_lines(control.read_service_logs(request).await.unwrap().into_inner()).await
    };

    // One node has no saved logs, and the other cannot respond.
    let agent = FakeAgent::join(&fixture, "host1").await;
    tokio::spawn(run_logging_agent(agent, |_| (Vec::new(), AfterLines::End)));
    drop(FakeAgent::join(&fixture, "host2").await);
    assert_eq!(read_tail().await, Vec::<String>::new());

    for name in ["host3", "host4"] {
        let agent = FakeAgent::join(&fixture, name).await;
        tokio::spawn(run_logging_agent(agent, |_| {
            (timed_lines(&[(0, "")]), AfterLines::End)
        }));
    }
    assert_eq!(
        read_tail().await,
        ["the logs of removed tasks are omitted; to include them, add --since 7d"]
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn unknown_service_error_suggests_a_similar_name() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    create_web(&mut control).await;
    let request = wire::ReadServiceLogsRequest {
        refs: vec!["wbe".to_owned()],
        ..wire::ReadServiceLogsRequest::default()
    };
    let error = control.read_service_logs(request).await.unwrap_err();
    assert!(
        error
            .message()
            .ends_with("`shoal service ps SERVICE`; did you mean web?"),
        "{error}"
    );
    fixture.manager.stop().await;
}

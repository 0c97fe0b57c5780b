//! Tests of `Exec`: streaming in both directions between a client and an agent, and cleanup when either side
//! disconnects.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. A `FakeAgent` is a worker node
//! that the test drives. `web_spec` is the service `web` with one replica.
//!
//! For each command, the manager requests a pipe from the agent: a dedicated gRPC stream. On it, `Down`
//! messages go to the agent and `Up` messages to the manager.

use std::assert_matches;

use shoal_proto::wire;
use shoal_proto::wire::bulk_down::Message as Down;
use shoal_proto::wire::bulk_up::Message as Up;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::wire::exec_down::Message as ExecResponse;
use shoal_proto::wire::exec_up::Message as ExecRequest;
use shoal_proto::wire::session_down::Message;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::{FakeAgent, TEST_TIMEOUT, channel, create_request, create_web, operator, web_spec};
use crate::tests::fixture::TestManager;

/// The fake agent's behaviour during a command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExecBehaviour {
    /// Echoes the input, and exits with code 3 at the end of the input.
    Echo,
    /// Disconnects at the first input.
    Disconnect,
}

/// Opens one pipe on request and serves one command. Returns the agent and the received command once the pipe
/// closes.
async fn serve_command(mut agent: FakeAgent, behaviour: ExecBehaviour) -> (FakeAgent, wire::RunInTask) {
    let bulk_id = agent
        .next_matching(|message| match message {
            Message::OpenBulk(open) => Some(open.bulk_id),
            _ => None,
        })
        .await;
    let (up, outbound) = mpsc::channel(1);
    let send = async |message| {
        up.send(wire::BulkUp {
            message: Some(message),
        })
        .await
        .ok()
    };
    send(Up::Attach(bulk_id)).await;
    let bulk = agent.client.bulk(ReceiverStream::new(outbound)).await;
    let mut down = bulk.unwrap().into_inner();
    let mut received = None;
    while let Ok(Some(wire::BulkDown { request, message })) = down.message().await {
        match message.unwrap() {
            Down::Run(run) => {
                received = Some(run);
                send(Up::Open(wire::PipeOpen { request })).await;
            }
            Down::Input(_) if behaviour == ExecBehaviour::Disconnect => break,
            Down::Input(bytes) => {
                let stderr = false;
                send(Up::Piece(wire::Piece {
                    request,
                    stderr,
                    bytes,
                }))
                .await;
            }
            Down::InputEnd(_) => {
                send(Up::CommandEnd(wire::CommandEnd {
                    request,
                    exit_code: 3,
                }))
                .await;
                let error = String::new();
                send(Up::End(wire::BulkEnd { request, error })).await;
            }
            other => panic!("unexpected message: {other:?}"),
        }
    }
    (agent, received.unwrap())
}

/// Starts a fake agent that runs a task of `web` and serves one command. Returns the task id and the agent's
/// handle.
async fn start_task(
    fixture: &TestManager,
    behaviour: ExecBehaviour,
) -> (String, JoinHandle<(FakeAgent, wire::RunInTask)>) {
    let mut agent = FakeAgent::join(fixture, "host1").await;
    operator(fixture)
        .await
        .create_service(create_request(1, web_spec()))
        .await
        .unwrap();
    let task = agent.next_assignments().await.tasks[0].task.clone().unwrap().id;
    agent.report(&task, wire::TaskState::Running).await;
    (task, tokio::spawn(serve_command(agent, behaviour)))
}

/// Starts `cat` in a task of `target`, and returns the call's two streams.
async fn exec_cat(
    control: &mut ControlClient<Channel>,
    target: &str,
) -> Result<(mpsc::Sender<wire::ExecUp>, Streaming<wire::ExecDown>), Status> {
    let (requests, outbound) = mpsc::channel(1);
    let command = wire::CommandSpec {
        words: vec!["cat".to_owned()],
        env: vec!["KEY=hunter2".to_owned()],
        input: true,
        ..wire::CommandSpec::default()
    };
    let start = wire::ExecStart {
        r#ref: target.to_owned(),
        command: Some(command),
    };
    let message = Some(ExecRequest::Start(start));
    requests.send(wire::ExecUp { message }).await.unwrap();
    let responses = control.exec(ReceiverStream::new(outbound)).await?;
    Ok((requests, responses.into_inner()))
}

async fn next_response(responses: &mut Streaming<wire::ExecDown>) -> Result<Option<ExecResponse>, Status> {
    let next = tokio::time::timeout(TEST_TIMEOUT, responses.message()).await;
    Ok(next.expect("a response")?.map(|down| down.message.unwrap()))
}

#[tokio::test]
async fn echoes_a_megabyte_through_a_follower() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    let (task, agent) = start_task(&first, ExecBehaviour::Echo).await;
    let credentials = first.join_admin().await;
    let mut control = ControlClient::new(channel(&second, &credentials.unwrap()).await);

    let (requests, mut responses) = exec_cat(&mut control, "web").await.unwrap();
    let Some(ExecResponse::Started(started)) = next_response(&mut responses).await.unwrap() else {
        panic!("not started");
    };
    assert_eq!(
        (started.task_id.as_str(), started.node_name.as_str()),
        (task.as_str(), "host1")
    );
    // Send the input while reading the output. The sender is dropped at the end, which ends the input.
    let sent: Vec<u8> = (0..1_000_000_u32).map(|n| (n % 251) as u8).collect();
    let payload = sent.clone();
    tokio::spawn(async move {
        for chunk in payload.chunks(64 * 1024) {
            let message = Some(ExecRequest::Input(chunk.to_vec()));
            requests.send(wire::ExecUp { message }).await.unwrap();
        }
    });
    let mut echoed = Vec::new();
    let end = loop {
        match next_response(&mut responses).await.unwrap().expect("more") {
            ExecResponse::Output(bytes) => echoed.extend(bytes),
            other => break other,
        }
    };
    assert_eq!(end, ExecResponse::ExitCode(3));
    assert!(echoed == sent, "{} bytes came back", echoed.len());
    assert_eq!(next_response(&mut responses).await.unwrap(), None);
    let (_, received) = tokio::time::timeout(TEST_TIMEOUT, agent).await.unwrap().unwrap();
    assert_eq!(
        (received.task_id, received.command.unwrap().words),
        (task, vec!["cat".to_owned()])
    );
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test]
async fn pipe_closes_when_either_side_disconnects() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let (task, agent) = start_task(&fixture, ExecBehaviour::Echo).await;
    let (requests, mut responses) = exec_cat(&mut control, "web.1").await.unwrap();
    assert_matches!(
        next_response(&mut responses).await,
        Ok(Some(ExecResponse::Started(_)))
    );
    // The client disconnects, and the agent sees its pipe close.
    drop((requests, responses));
    let (agent, _) = tokio::time::timeout(TEST_TIMEOUT, agent).await.unwrap().unwrap();

    // The agent disconnects, and the client gets an error.
    let disconnecting_agent = tokio::spawn(serve_command(agent, ExecBehaviour::Disconnect));
    let (requests, mut responses) = exec_cat(&mut control, &task).await.unwrap();
    assert_matches!(
        next_response(&mut responses).await,
        Ok(Some(ExecResponse::Started(_)))
    );
    let message = Some(ExecRequest::Input(b"input".to_vec()));
    requests.send(wire::ExecUp { message }).await.unwrap();
    let error = next_response(&mut responses).await.unwrap_err();
    assert_eq!(error.code(), Code::Aborted, "{error}");
    assert!(error.message().contains("lost the connection to node"), "{error}");
    disconnecting_agent.await.unwrap();
    fixture.manager.stop().await;
}

#[tokio::test]
async fn input_without_its_promised_end_marker_does_not_end_normally() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    let (task, agent) = start_task(&first, ExecBehaviour::Echo).await;
    let credentials = first.join_admin().await;
    let mut control = ControlClient::new(channel(&second, &credentials.unwrap()).await);
    let mut outcome = async |marker: Option<ExecRequest>| {
        let command = wire::CommandSpec {
            words: vec!["cat".to_owned()],
            input: true,
            ..Default::default()
        };
        let start = ExecRequest::Start(wire::ExecStart {
            r#ref: task.clone(),
            command: Some(command),
        });
        let messages = [start].into_iter().chain(marker).map(Some);
        let messages: Vec<_> = messages.map(|message| wire::ExecUp { message }).collect();
        let mut request = tonic::Request::new(tokio_stream::iter(messages));
        let key = shoal_proto::spec::command::MARKS_INPUT_END_METADATA;
        request.metadata_mut().insert(key, 1_u32.into());
        let mut responses = control.exec(request).await?.into_inner();
        next_response(&mut responses).await?;
        next_response(&mut responses).await
    };
    assert_eq!(outcome(None).await.unwrap_err().code(), Code::Aborted);
    let _agent = tokio::spawn(serve_command(agent.await.unwrap().0, ExecBehaviour::Echo));
    let marked = outcome(Some(ExecRequest::Input(Vec::new()))).await;
    assert_eq!(marked.unwrap(), Some(ExecResponse::ExitCode(3)));
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test]
async fn errors_for_invalid_targets_include_a_hint() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let error = exec_cat(&mut control, "nothing").await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    assert!(error.message().contains("shoal service ls"), "{error}");
    create_web(&mut control).await;
    let error = exec_cat(&mut control, "wbe").await.unwrap_err();
    assert!(error.message().ends_with("did you mean web?"), "{error}");
    let error = exec_cat(&mut control, "web").await.unwrap_err();
    assert_eq!(
        error.message(),
        "service web has no running task: run `shoal why web` for details"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn error_names_the_disconnected_node() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let (task, agent) = start_task(&fixture, ExecBehaviour::Echo).await;
    agent.abort();
    // Retry until the manager has noticed that the session is closed.
    let node_disconnected = async {
        loop {
            let error = exec_cat(&mut control, &task).await.unwrap_err();
            if error.message().starts_with("node host1, which has task") {
                return error;
            }
        }
    };
    let error = tokio::time::timeout(TEST_TIMEOUT, node_disconnected)
        .await
        .unwrap();
    assert_eq!(error.code(), Code::Unavailable);
    fixture.manager.stop().await;
}

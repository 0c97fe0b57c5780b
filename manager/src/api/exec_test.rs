//! Tests of `Exec`: streaming in both directions between a client and an agent, and cleanup when either side
//! disconnects.

use shoal_proto::identity::Role;
use shoal_proto::wire;
use shoal_proto::wire::bulk_down::Message as Down;
use shoal_proto::wire::bulk_up::Message as Up;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::wire::exec_down::Message as Heard;
use shoal_proto::wire::exec_up::Message as Said;
use shoal_proto::wire::session_down::Message;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::api_test::{Agent, SOON, channel, create, operator, web};
use crate::testing::House;

/// The fake agent's behaviour during a command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Does {
    /// Echoes the input, and exits with code 3 at the end of the input.
    Echo,
    /// Disconnects at the first input.
    Die,
}

/// Opens one pipe on request and serves one command. Returns the agent and the received command once the pipe
/// closes.
async fn carry_out(mut agent: Agent, does: Does) -> (Agent, wire::RunInTask) {
    let open = agent
        .told(|word| match word {
            Message::OpenBulk(open) => Some(open.bulk_id),
            _ => None,
        })
        .await;
    let (up, waiting) = mpsc::channel(1);
    let say = async |message| {
        up.send(wire::BulkUp {
            message: Some(message),
        })
        .await
        .ok()
    };
    say(Up::Attach(open)).await;
    let bulk = agent.client.bulk(ReceiverStream::new(waiting)).await;
    let mut down = bulk.unwrap().into_inner();
    let mut ran = None;
    while let Ok(Some(wire::BulkDown { request, message })) = down.message().await {
        match message.unwrap() {
            Down::Run(run) => {
                ran = Some(run);
                say(Up::Open(wire::PipeOpen { request })).await;
            }
            Down::Input(_) if does == Does::Die => break,
            Down::Input(bytes) => {
                let stderr = false;
                say(Up::Piece(wire::Piece {
                    request,
                    stderr,
                    bytes,
                }))
                .await;
            }
            Down::InputEnd(_) => {
                say(Up::CommandEnd(wire::CommandEnd {
                    request,
                    exit_code: 3,
                }))
                .await;
                let error = String::new();
                say(Up::End(wire::BulkEnd { request, error })).await;
            }
            other => panic!("not asked for: {other:?}"),
        }
    }
    (agent, ran.unwrap())
}

/// Starts a fake agent that runs a task of `web` and serves one command. Returns the task id and the agent's
/// handle.
async fn one_task(house: &House, does: Does) -> (String, JoinHandle<(Agent, wire::RunInTask)>) {
    let mut agent = Agent::come(house, "one").await;
    operator(house)
        .await
        .create_service(create(1, web()))
        .await
        .unwrap();
    let task = agent.assigned().await.tasks[0].task.clone().unwrap().id;
    agent.report(&task, wire::TaskState::Running).await;
    (task, tokio::spawn(carry_out(agent, does)))
}

async fn run(
    control: &mut ControlClient<Channel>,
    beside: &str,
) -> Result<(mpsc::Sender<wire::ExecUp>, Streaming<wire::ExecDown>), Status> {
    let (said, waiting) = mpsc::channel(1);
    let command = wire::CommandSpec {
        words: vec!["cat".to_owned()],
        env: vec!["KEY=hunter2".to_owned()],
        input: true,
        ..wire::CommandSpec::default()
    };
    let start = wire::ExecStart {
        r#ref: beside.to_owned(),
        command: Some(command),
    };
    let message = Some(Said::Start(start));
    said.send(wire::ExecUp { message }).await.unwrap();
    let heard = control.exec(ReceiverStream::new(waiting)).await?;
    Ok((said, heard.into_inner()))
}

async fn next(heard: &mut Streaming<wire::ExecDown>) -> Result<Option<Heard>, Status> {
    let next = tokio::time::timeout(SOON, heard.message()).await;
    Ok(next.expect("an answer")?.map(|down| down.message.unwrap()))
}

#[tokio::test]
async fn a_megabyte_goes_through_a_manager_that_does_not_lead_to_a_command_and_back() {
    let first = House::found().await;
    let second = first.joined("second").await;
    let (task, agent) = one_task(&first, Does::Echo).await;
    let credentials = first.join(&first.token(Role::Operator), Role::Operator).await;
    let mut control = ControlClient::new(channel(&second, &credentials.unwrap()).await);

    let (said, mut heard) = run(&mut control, "web").await.unwrap();
    let Some(Heard::Started(started)) = next(&mut heard).await.unwrap() else {
        panic!("not started");
    };
    assert_eq!(
        (started.task_id.as_str(), started.node_name.as_str()),
        (task.as_str(), "one")
    );
    let sent: Vec<u8> = (0..1_000_000_u32).map(|n| (n % 251) as u8).collect();
    let pieces = sent.clone();
    tokio::spawn(async move {
        for piece in pieces.chunks(64 * 1024) {
            let message = Some(Said::Input(piece.to_vec()));
            said.send(wire::ExecUp { message }).await.unwrap();
        }
    });
    let mut back = Vec::new();
    let end = loop {
        match next(&mut heard).await.unwrap().expect("more") {
            Heard::Output(bytes) => back.extend(bytes),
            other => break other,
        }
    };
    assert_eq!(end, Heard::ExitCode(3));
    assert!(back == sent, "{} bytes came back", back.len());
    assert_eq!(next(&mut heard).await.unwrap(), None);
    let (_, ran) = tokio::time::timeout(SOON, agent).await.unwrap().unwrap();
    assert_eq!(
        (ran.task_id, ran.command.unwrap().words),
        (task, vec!["cat".to_owned()])
    );
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test]
async fn a_pipe_closes_when_the_operator_is_gone_and_when_the_node_is() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let (task, agent) = one_task(&house, Does::Echo).await;
    let (said, mut heard) = run(&mut control, "web.1").await.unwrap();
    assert!(matches!(next(&mut heard).await, Ok(Some(Heard::Started(_)))));
    drop((said, heard));
    let (agent, _) = tokio::time::timeout(SOON, agent).await.unwrap().unwrap();

    let dying = tokio::spawn(carry_out(agent, Does::Die));
    let (said, mut heard) = run(&mut control, &task).await.unwrap();
    assert!(matches!(next(&mut heard).await, Ok(Some(Heard::Started(_)))));
    let message = Some(Said::Input(b"last words".to_vec()));
    said.send(wire::ExecUp { message }).await.unwrap();
    let error = next(&mut heard).await.unwrap_err();
    assert_eq!(error.code(), Code::Aborted, "{error}");
    assert!(error.message().contains("is lost"), "{error}");
    dying.await.unwrap();
    house.manager.stop().await;
}

#[tokio::test]
async fn what_cannot_run_a_command_is_named_with_what_helps() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let error = run(&mut control, "nothing").await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    assert!(error.message().contains("shoal service ls"), "{error}");
    control.create_service(create(1, web())).await.unwrap();
    let error = run(&mut control, "wbe").await.unwrap_err();
    assert!(error.message().ends_with("did you mean web?"), "{error}");
    let error = run(&mut control, "web").await.unwrap_err();
    assert_eq!(
        error.message(),
        "no task of service web runs: `shoal why web` says why"
    );
    house.manager.stop().await;
}

#[tokio::test]
async fn a_node_out_of_touch_is_named() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let (task, agent) = one_task(&house, Does::Echo).await;
    agent.abort();
    let gone = async {
        loop {
            let error = run(&mut control, &task).await.unwrap_err();
            if error.message().starts_with("node one, which has task") {
                return error;
            }
        }
    };
    let error = tokio::time::timeout(SOON, gone).await.unwrap();
    assert_eq!(error.code(), Code::Unavailable);
    house.manager.stop().await;
}

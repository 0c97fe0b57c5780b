//! Handles `Exec`: resolves the task and its node, checks and audits the access, and relays the streams
//! between the client and the node's agent.

use futures::StreamExt as _;
use shoal_core::ops::service::privilege;
use shoal_core::state::State;
use shoal_proto::object::audit::AuditResult;
use shoal_proto::object::grant::GrantKind;
use shoal_proto::spec::command::{AttachMode, CommandSpec, MARKS_INPUT_END_METADATA, TerminalSize};
use shoal_proto::wire::{self, InvalidField, bulk_down, bulk_up, exec_down, exec_up};
use tonic::{Request, Response, Status, Streaming};

use super::Api;
use super::task_access::{self, START_TIMEOUT, connected_node, resolve_task, until_end_marker};
use super::write::split_request;
use crate::dispatcher::Pipe;
use crate::names::{actor_name, task_name};
use crate::rpc::{ResponseStream, RpcResult, first_message};

/// Runs a command in a task's container. The client sends `Start`, and then input and terminal sizes. It
/// receives `Started` and, unless the command is detached, the output and the exit code.
pub(super) async fn exec(
    api: &Api,
    request: Request<Streaming<wire::ExecUp>>,
) -> RpcResult<ResponseStream<wire::ExecDown>> {
    let marks_end = request.metadata().contains_key(MARKS_INPUT_END_METADATA);
    let (caller, mut requests) = split_request(request)?;
    let start = receive_start(&mut requests).await?;
    let command: CommandSpec = start
        .command
        .unwrap_or_default()
        .try_into()
        .map_err(|error: InvalidField| error.within("command"))?;
    let view = api.linearizable_view().await?;
    let task = resolve_task(&view.state, &start.r#ref)?;

    // Check and audit the access. The arguments and the environment may contain passwords, so the audit log
    // gets only the program.
    let name = task_name(&view.state, &task);
    let flag = if command.privileged { " --privileged" } else { "" };
    let action = format!(
        "exec{flag} {name} {}",
        command.argv.first().map_or("", String::as_str)
    );
    task_access::authorize(api, &caller, &action, &task, command.privileged).await?;
    let object = format!("task {name}");
    check_policy(&view.state, &command).inspect_err(|status| {
        let record = api.auditor.record(&caller, &action, &object);
        api.auditor
            .record_rejection(record, AuditResult::Denied, status.message());
    })?;
    let node = connected_node(api, &view.state, &task)?;
    api.auditor.record_access(&caller, &action, &object).await;

    // Start the command on the node, and relay its streams.
    let run = wire::RunInTask {
        task_id: task.id.to_string(),
        command: Some((&command).into()),
        operator: actor_name(&caller.actor()),
    };
    let pipe = Pipe::open(&api.dispatcher, node.id, bulk_down::Message::Run(run)).await?;
    let started = wire::ExecStarted {
        task_id: task.id.to_string(),
        node_name: node.name().into_owned(),
    };
    let first = wire::ExecDown {
        message: Some(exec_down::Message::Started(started)),
    };
    if command.attach == AttachMode::Detached {
        return Ok(Response::new(Box::pin(futures::stream::iter([Ok(first)]))));
    }
    let mut input = requests.map(|request| to_node(request?)).boxed();
    if marks_end {
        input = until_end_marker(input);
    }
    Ok(Response::new(pipe.relay(first, input, to_client)))
}

/// Receives the client's first message, which specifies the task and the command.
async fn receive_start(requests: &mut Streaming<wire::ExecUp>) -> Result<wire::ExecStart, Status> {
    let first = first_message(requests, START_TIMEOUT, "the command to run").await?;
    match first.and_then(|up| up.message) {
        Some(exec_up::Message::Start(start)) => Ok(start),
        _ => Err(Status::invalid_argument(
            "the first message must specify the command to run",
        )),
    }
}

/// Converts a client's message after the first to the message for the agent.
fn to_node(request: wire::ExecUp) -> Result<bulk_down::Message, Status> {
    match request.message {
        Some(exec_up::Message::Input(bytes)) => Ok(bulk_down::Message::Input(bytes)),
        Some(exec_up::Message::Resize(size)) => {
            let size = TerminalSize::try_from(size)?;
            Ok(bulk_down::Message::Resize(size.into()))
        }
        Some(exec_up::Message::Start(_)) => {
            Err(Status::invalid_argument("only one command is allowed per call"))
        }
        None => Err(Status::invalid_argument(
            "unknown message: this manager may be older than the client",
        )),
    }
}

/// Converts an agent's output or exit code to the message for the client. Returns `None` for other messages.
fn to_client(up: bulk_up::Message) -> Option<wire::ExecDown> {
    let message = match up {
        bulk_up::Message::Piece(chunk) if chunk.stderr => exec_down::Message::ErrorOutput(chunk.bytes),
        bulk_up::Message::Piece(chunk) => exec_down::Message::Output(chunk.bytes),
        bulk_up::Message::CommandEnd(end) => exec_down::Message::ExitCode(end.exit_code),
        _ => return None,
    };
    Some(wire::ExecDown {
        message: Some(message),
    })
}

/// Rejects a privileged command if the cluster's policy (`cluster update --privileged refuse`) forbids it.
fn check_policy(state: &State, command: &CommandSpec) -> Result<(), Status> {
    let grant = GrantKind::Option.grant("privileged");
    if !command.privileged || privilege::is_allowed(state, &grant) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "this cluster refuses access to the host: omit --privileged, or allow it with `shoal cluster update {}`",
        grant.to_flag()
    )))
}

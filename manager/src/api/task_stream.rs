//! Handles `OpenTaskStream`: relays one connection of `shoal port-forward`, or one archive of `shoal cp`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use futures::StreamExt as _;
use shoal_proto::wire::stream_target::Kind;
use shoal_proto::wire::task_stream_down::Message as Down;
use shoal_proto::wire::task_stream_up::Message as Up;
use shoal_proto::wire::{self, InvalidField, bulk_down, bulk_up};
use tonic::{Request, Response, Status, Streaming};

use super::Api;
use super::task_access::{self, START_TIMEOUT, connected_node, resolve_task, until_end_marker};
use super::write::split_request;
use crate::dispatcher::Pipe;
use crate::names::{actor_name, task_name};
use crate::rpc::{ResponseStream, RpcResult, first_message};

/// Maximum number of one operator's streams. A pool of forwarded connections must leave pipes for backups and others.
const STREAMS_MAX: usize = 50;
const PATH_BYTES_MAX: usize = 4_096;

/// Counts the open streams of each operator. Each stream holds a clone of its operator's `Arc`.
#[derive(Default)]
pub(super) struct OperatorShares(Mutex<BTreeMap<String, Arc<()>>>);

impl OperatorShares {
    fn acquire(&self, operator: &str) -> Result<Arc<()>, Status> {
        let mut shares = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        let share = shares.entry(operator.to_owned()).or_default();
        if Arc::strong_count(share) > STREAMS_MAX {
            return Err(Status::resource_exhausted(format!(
                "you have reached the limit of {STREAMS_MAX} forwarded connections and copies: close some, or shrink the client's pool"
            )));
        }
        Ok(Arc::clone(share))
    }
}

pub(super) async fn open(
    api: &Api,
    request: Request<Streaming<wire::TaskStreamUp>>,
) -> RpcResult<ResponseStream<wire::TaskStreamDown>> {
    let (caller, mut requests) = split_request(request)?;
    let first = first_message(&mut requests, START_TIMEOUT, "the task to connect to").await?;
    let Some(Up::Start(start)) = first.and_then(|up| up.message) else {
        return Err(Status::invalid_argument("the first message must name the task"));
    };
    let view = api.linearizable_view().await?;
    let task = resolve_task(&view.state, &start.r#ref)?;
    let name = task_name(&view.state, &task);
    let action = describe(&name, start.target.as_ref())?;
    task_access::authorize(api, &caller, &action, &task, false).await?;
    let node = connected_node(api, &view.state, &task)?;
    let started = down(Down::Started(wire::TaskStreamStarted {
        task_name: name.clone(),
        node_name: node.name().into_owned(),
    }));
    if start.dry_run {
        return Ok(Response::new(Box::pin(futures::stream::iter([Ok(started)]))));
    }

    let operator = actor_name(&caller.actor());
    let share = api.limits.task_streams.acquire(&operator)?;
    api.auditor
        .record_access(&caller, &action, &format!("task {name}"))
        .await;
    let request = wire::StreamOnNode {
        task_id: task.id.to_string(),
        target: start.target,
        operator,
    };
    let pipe = Pipe::open(&api.dispatcher, node.id, bulk_down::Message::OpenStream(request)).await?;
    let input = requests.map(|request| match request?.message {
        Some(Up::Data(bytes)) => Ok(bulk_down::Message::Input(bytes)),
        _ => Err(Status::invalid_argument("only data may follow the first message")),
    });
    let output = pipe.relay(started, until_end_marker(input.boxed()), to_client);
    Ok(Response::new(Box::pin(output.inspect(move |_| {
        let _held_until_the_end = &share;
    }))))
}

/// Validates the target, and returns the action for the audit log.
fn describe(task: &str, target: Option<&wire::StreamTarget>) -> Result<String, InvalidField> {
    match target.and_then(|target| target.kind.as_ref()) {
        Some(Kind::Port(port @ 1..=65_535)) => Ok(format!("port-forward {task} {port}")),
        Some(Kind::ReadPath(path)) if path.len() <= PATH_BYTES_MAX => Ok(format!("cp from {task}:{path}")),
        Some(Kind::WritePath(path)) if path.len() <= PATH_BYTES_MAX => Ok(format!("cp to {task}:{path}")),
        _ => Err(InvalidField::new(
            "target",
            format!("must be a port from 1 to 65535, or a path of at most {PATH_BYTES_MAX} bytes"),
        )),
    }
}

fn to_client(up: bulk_up::Message) -> Option<wire::TaskStreamDown> {
    match up {
        bulk_up::Message::Piece(chunk) => Some(down(Down::Data(chunk.bytes))),
        bulk_up::Message::PathFound(found) => Some(down(Down::Destination(found))),
        _ => None,
    }
}

const fn down(message: Down) -> wire::TaskStreamDown {
    wire::TaskStreamDown {
        message: Some(message),
    }
}

#[cfg(test)]
mod tests {
    use super::{OperatorShares, STREAMS_MAX};

    #[test]
    fn full_share_limits_only_its_operator_until_a_stream_ends() {
        let shares = OperatorShares::default();
        let mut open = Vec::from_iter((0..STREAMS_MAX).map(|_| shares.acquire("ann").unwrap()));
        assert!(shares.acquire("ann").is_err() && shares.acquire("bob").is_ok());
        open.pop();
        assert!(shares.acquire("ann").is_ok());
    }
}

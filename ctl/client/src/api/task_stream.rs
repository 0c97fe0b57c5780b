//! The RPC behind `shoal port-forward` and `shoal cp`: a byte stream to a port or a path in a task's container.

use anyhow::bail;
use futures::StreamExt as _;
use shoal_proto::wire;
pub use shoal_proto::wire::stream_target::Kind as TargetKind;
use shoal_proto::wire::task_stream_down::Message as Down;
use shoal_proto::wire::task_stream_up::Message as Up;
pub use shoal_proto::wire::{PathFound, StreamTarget, TaskStreamStarted};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{ClusterClient, status_to_error};

const INPUT_BUFFER: usize = 4;

pub struct TaskStream {
    pub started: TaskStreamStarted,
    /// Takes chunks of at most 64 KiB. An empty one ends the input; dropping the sender without one resets the stream.
    pub input: mpsc::Sender<Vec<u8>>,
    pub output: TaskOutput,
}

/// The messages from the task. Dropping it ends the call.
pub struct TaskOutput(Streaming<wire::TaskStreamDown>);

impl TaskOutput {
    /// Returns the next chunk, or `None` once the call has succeeded.
    pub async fn chunk(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        match self.next().await? {
            Some(Down::Data(bytes)) => Ok(Some(bytes)),
            Some(_) => bail!("the manager sent an unexpected message"),
            None => Ok(None),
        }
    }

    /// Returns the state of the path that is to be written.
    pub async fn destination(&mut self) -> anyhow::Result<PathFound> {
        match self.next().await? {
            Some(Down::Destination(found)) => Ok(found),
            _ => bail!("the node did not describe the destination"),
        }
    }

    async fn next(&mut self) -> anyhow::Result<Option<Down>> {
        Ok(self
            .0
            .message()
            .await
            .map_err(status_to_error)?
            .and_then(|down| down.message))
    }
}

impl ClusterClient {
    /// Opens a stream to a task, or to a service's first running one. A dry run only checks the task and the rights.
    pub async fn task_stream(
        &mut self,
        task: &str,
        target: StreamTarget,
        dry_run: bool,
    ) -> anyhow::Result<TaskStream> {
        self.wait_for_leader().await?;
        let (input, chunks) = mpsc::channel(INPUT_BUFFER);
        let start = Up::Start(wire::TaskStreamStart {
            r#ref: task.to_owned(),
            target: Some(target),
            dry_run,
        });
        let up = futures::stream::iter([start]).chain(ReceiverStream::new(chunks).map(Up::Data));
        let up = up.map(|message| wire::TaskStreamUp {
            message: Some(message),
        });
        let mut output = TaskOutput(
            self.control
                .open_task_stream(up)
                .await
                .map_err(status_to_error)?
                .into_inner(),
        );
        match output.next().await? {
            Some(Down::Started(started)) => Ok(TaskStream {
                started,
                input,
                output,
            }),
            _ => bail!("the manager closed the stream before it started"),
        }
    }
}

//! Serves `shoal port-forward` and `shoal cp`. Neither needs a program in the task's container.

mod files;
mod port;
mod spool;

use anyhow::{Context as _, Result};
use shoal_proto::id::TaskId;
use shoal_proto::wire;
use shoal_proto::wire::stream_target::Kind;
use tokio::sync::mpsc;

use self::files::ContainerFiles;
use super::SessionContext;
use super::bulk::{BulkInput, Responder};
use super::exec::running_container;

pub(super) async fn open(
    context: &SessionContext,
    out: &Responder,
    params: wire::StreamOnNode,
    input: mpsc::Receiver<BulkInput>,
) -> Result<()> {
    let task: TaskId = params.task_id.parse()?;
    let target = params.target.unwrap_or_default();
    let kind = target.kind.context("this agent is older than the request")?;
    let (name, container) = (
        context.agent.task_name(task),
        running_container(context, task).await?,
    );
    tracing::info!(
        operator = params.operator,
        task = name,
        ?kind,
        "opening a stream to a task"
    );
    let files = ContainerFiles {
        engine: &*context.engine,
        container: &container,
        mounts: context.agent.mounts(task),
    };
    match kind {
        Kind::Port(port) => {
            let observed = context.engine.inspect(&container).await?;
            let observed = observed.with_context(|| format!("task {name} has ended"))?;
            port::relay(port::connect(&observed, port.try_into()?).await?, out, input).await
        }
        Kind::ReadPath(path) => files.send(&path, target.follow_link, out).await,
        Kind::WritePath(path) => files.receive(&path, out, input).await,
    }
}

//! The bulk connection, which the agent opens at a manager's request to serve logs, exec, image, volume and
//! diagnostic requests.
//!
//! It is separate from the session, so it never delays reports or heartbeats. Requests are multiplexed by id,
//! and all queues are bounded. A request that transfers a lot of data gets a connection of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use shoal_proto::id::TaskId;
use shoal_proto::object::service::IngressPort;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::{self, bulk_down, bulk_up::Message as Up};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use super::{SessionContext, convert, exec, image, logs, usage, volume};
use crate::engine::ListedContainer;
use crate::network::port_taken;
use crate::network::reconciler::desired::encrypted_mtu;
use crate::network::repairs::Repair;
use crate::network::wireguard::WireguardBackend;

/// Capacity of the outgoing queue. Handlers wait while it is full.
const OUTGOING_QUEUE_MAX: usize = 64;
/// Maximum number of requests handled concurrently. Further requests wait.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// Maximum number of running and waiting requests. The manager's own limit is lower.
const REQUESTS_MAX: usize = 1_024;
/// Capacity of a request's input queue. A full queue applies backpressure to the whole connection.
const INPUT_QUEUE_MAX: usize = 4;

pub(super) type BulkSender = mpsc::Sender<wire::BulkUp>;

/// Input from the client to a running request.
#[derive(Debug)]
pub(super) enum BulkInput {
    /// A chunk of data.
    Chunk(Vec<u8>),
    /// End of input.
    End,
    /// The client's terminal was resized.
    Resize(wire::TerminalSize),
}

/// A running or waiting request. Dropping it cancels the request.
struct BulkRequest {
    running: AbortOnDropHandle<()>,
    input: mpsc::Sender<BulkInput>,
}

pub(super) async fn run(context: SessionContext, address: String, bulk_id: u64) {
    if let Err(error) = serve(&context, &address, bulk_id).await {
        tracing::warn!(address, error, "bulk connection failed");
    }
}

async fn serve(context: &SessionContext, address: &str, bulk_id: u64) -> Result<(), String> {
    let channel = context.dial(address).await?;
    let (out, up) = mpsc::channel(OUTGOING_QUEUE_MAX);
    send(&out, Up::Attach(bulk_id)).await?;
    let mut down = DispatcherClient::new(channel)
        .bulk(ReceiverStream::new(up))
        .await
        .map_err(status_message)?
        .into_inner();
    let dispatching = dispatch(&mut down, &out, |request, message, input_rx| {
        handle_request(context.clone(), out.clone(), request, message, input_rx)
    });
    tokio::select! {
        result = dispatching => result,
        // Detects a closed connection even while a full input queue keeps the incoming stream from being
        // read.
        () = out.closed() => Ok(()),
    }
}

/// Spawns `handle_request` for each incoming request and routes input to it. Cancels the unfinished requests when the
/// stream ends.
async fn dispatch<A, F>(
    down: &mut (impl Stream<Item = Result<wire::BulkDown, tonic::Status>> + Unpin),
    out: &BulkSender,
    handle_request: A,
) -> Result<(), String>
where
    A: Fn(u64, bulk_down::Message, mpsc::Receiver<BulkInput>) -> F,
    F: Future<Output = ()> + Send + 'static,
{
    let permits = Arc::new(Semaphore::new(CONCURRENT_REQUESTS_MAX));
    let mut jobs: BTreeMap<u64, BulkRequest> = BTreeMap::new();
    while let Some(params) = down.next().await.transpose().map_err(status_message)? {
        jobs.retain(|_, job| !job.running.is_finished());
        let request = params.request;
        let input = match params.message {
            Some(bulk_down::Message::Input(bytes)) => BulkInput::Chunk(bytes),
            Some(bulk_down::Message::InputEnd(_)) => BulkInput::End,
            Some(bulk_down::Message::Resize(size)) => BulkInput::Resize(size),
            Some(bulk_down::Message::Cancel(_)) | None => {
                jobs.remove(&request);
                continue;
            }
            Some(_) if jobs.len() >= REQUESTS_MAX => {
                let error = format!("this node has reached its limit of {REQUESTS_MAX} pending requests");
                send(out, Up::End(wire::BulkEnd { request, error })).await?;
                continue;
            }
            Some(message) => {
                let (input, input_rx) = mpsc::channel(INPUT_QUEUE_MAX);
                let handler =
                    run_with_permit(Arc::clone(&permits), handle_request(request, message, input_rx));
                let running = AbortOnDropHandle::new(tokio::spawn(handler));
                jobs.insert(request, BulkRequest { running, input });
                continue;
            }
        };
        if let Some(job) = jobs.get(&request) {
            // The send fails only if the request has finished or is about to.
            job.input.send(input).await.ok();
        }
    }
    Ok(())
}

async fn run_with_permit(permits: Arc<Semaphore>, handler: impl Future<Output = ()>) {
    // Acquiring cannot fail, because the semaphore is never closed.
    let _permit = permits.acquire_owned().await;
    handler.await;
}

fn status_message(status: tonic::Status) -> String {
    status.message().to_owned()
}

pub(super) async fn send(out: &BulkSender, message: Up) -> Result<(), String> {
    let envelope = wire::BulkUp {
        message: Some(message),
    };
    out.send(envelope)
        .await
        .map_err(|_| "the bulk connection is closed".to_owned())
}

async fn handle_request(
    context: SessionContext,
    out: BulkSender,
    request: u64,
    message: bulk_down::Message,
    input: mpsc::Receiver<BulkInput>,
) {
    let result = match message {
        bulk_down::Message::Logs(params) => {
            logs::read(&context.engine, context.facts.cluster, &out, request, params).await
        }
        bulk_down::Message::Resolve(params) => resolve(&context, &out, request, params).await,
        bulk_down::Message::Pull(params) => pull(&context, params).await,
        bulk_down::Message::LookAtNetwork(_) => report_network(&context, &out, request).await,
        bulk_down::Message::Measure(_) => usage::measure(&context, &out, request).await,
        bulk_down::Message::Run(params) => exec::run(&context, &out, request, params, input).await,
        bulk_down::Message::LookAtVolumes(params) => volume::list(&context, &out, request, params).await,
        bulk_down::Message::RemoveVolume(params) => volume::remove(&context, params).await,
        bulk_down::Message::SaveVolume(params) => volume::backup(&context, &out, request, params).await,
        bulk_down::Message::FillVolume(params) => {
            volume::restore(&context, &out, request, params, input).await
        }
        bulk_down::Message::LoadImage(params) => {
            image::load(&*context.engine, &out, request, params, input).await
        }
        bulk_down::Message::LookForPaths(params) => check_paths(&out, request, params).await,
        bulk_down::Message::LookForPorts(params) => ports(&out, request, params).await,
        bulk_down::Message::InspectImage(reference) => {
            image::inspect(&*context.engine, &out, request, &reference).await
        }
        bulk_down::Message::PruneImages(params) => context
            .engine
            .prune_images(&params.keep)
            .await
            .map_err(|error| error.to_string()),
        bulk_down::Message::Cancel(_)
        | bulk_down::Message::Input(_)
        | bulk_down::Message::InputEnd(_)
        | bulk_down::Message::Resize(_) => Ok(()),
    };
    let error = result.err().unwrap_or_default();
    // If this send fails, the connection is closed and the error cannot be delivered.
    send(&out, Up::End(wire::BulkEnd { request, error })).await.ok();
}

async fn resolve(
    context: &SessionContext,
    out: &BulkSender,
    request: u64,
    params: wire::ResolveImageOnNode,
) -> Result<(), String> {
    let credentials = params.credential.map(convert::credentials);
    let resolved = context
        .engine
        .resolve(&params.image, credentials.as_ref())
        .await
        .map_err(|error| error.to_string())?;
    let platforms = resolved.platforms.iter().map(Into::into).collect();
    send(
        out,
        Up::Image(wire::ImageResolved {
            request,
            digest: resolved.digest,
            platforms,
        }),
    )
    .await
}

/// Pulls an image before a task needs it. Skips an image that is already present, as a task would.
async fn pull(context: &SessionContext, params: wire::ResolveImageOnNode) -> Result<(), String> {
    let error_message = |error: crate::engine::EngineError| error.to_string();
    if context
        .engine
        .image_present(&params.image)
        .await
        .map_err(error_message)?
    {
        return Ok(());
    }
    let credentials = params.credential.map(convert::credentials);
    let ignore_progress = |_: String| {};
    let pulled = context
        .engine
        .pull(&params.image, credentials.as_ref(), &ignore_progress)
        .await;
    pulled.map_err(error_message)
}

/// Reports which of the requested host paths do not exist. A path that cannot be checked is not reported as
/// missing.
async fn check_paths(out: &BulkSender, request: u64, params: wire::LookForPaths) -> Result<(), String> {
    let mut missing = Vec::new();
    for path in params.paths {
        if tokio::fs::try_exists(&path).await.is_ok_and(|exists| !exists) {
            missing.push(path);
        }
    }
    send(out, Up::Paths(wire::PathsSeen { request, missing })).await
}

/// Reports which of the requested ports are already in use. Identifying the owner can be slow, so this runs
/// on a blocking thread.
async fn ports(out: &BulkSender, request: u64, params: wire::LookForPorts) -> Result<(), String> {
    let ports = params.ports.into_iter().map(IngressPort::try_from);
    let ports: Vec<_> = ports
        .collect::<Result<_, _>>()
        .map_err(|error: wire::InvalidField| error.to_string())?;
    let scan = tokio::task::spawn_blocking(move || ports.iter().filter_map(port_taken).collect::<Vec<_>>());
    let in_use = scan.await.map_err(|error| error.to_string())?;
    send(
        out,
        Up::Ports(wire::PortsSeen {
            request,
            taken: in_use,
        }),
    )
    .await
}

/// Reports this node's network diagnostics: probe results, problems, repairs and MTUs.
async fn report_network(context: &SessionContext, out: &BulkSender, request: u64) -> Result<(), String> {
    let progress = context.agent.progress.borrow().clone();
    let probes = &context.agent.probes;
    let mut problems = progress.network.problems;
    let mended = progress.network.repairs;
    problems.extend(mended.iter().filter_map(Repair::problem));
    let report = wire::NetworkReport {
        request,
        reaches: probes.reaches().iter().map(Into::into).collect(),
        problems,
        lacks: progress.network.limitations,
        mended: mended.into_iter().map(convert::encode_repair).collect(),
        kept: progress.network.firewall_rules,
        tunnel_mtu: probes.tunnel_mtu(),
        sealed_mtu: encrypted_mtu(probes.tunnel_mtu()),
        applied_index: progress.applied,
        sealed_by: progress
            .network
            .wireguard_backend
            .map(WireguardBackend::name)
            .unwrap_or_default()
            .to_owned(),
    };
    send(out, Up::Network(report)).await
}

/// Finds the container of a task, running or not.
pub(super) async fn find_container(
    context: &SessionContext,
    task: TaskId,
) -> Result<ListedContainer, String> {
    let listed = context.engine.list(context.facts.cluster).await;
    let mut listed = listed.map_err(|error| error.to_string())?.into_iter();
    let container = listed.find(|container| container.task == task);
    container.ok_or_else(|| format!("task {task} has no container on this node any more"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use futures::{StreamExt as _, stream};
    use shoal_proto::wire::{self, bulk_down};
    use tokio::sync::{Semaphore, mpsc};

    use super::{CONCURRENT_REQUESTS_MAX, dispatch};

    /// A request handler that counts its start and then waits for a permit.
    async fn blocking_handler((started, release): (Arc<AtomicUsize>, Arc<Semaphore>)) {
        started.fetch_add(1, Ordering::Relaxed);
        release.acquire().await.expect("the semaphore is open").forget();
    }

    #[tokio::test]
    async fn queues_requests_above_the_concurrency_limit() {
        const REQUEST_COUNT: usize = 3 * CONCURRENT_REQUESTS_MAX;
        let params = (0..REQUEST_COUNT as u64).map(|request| {
            Ok(wire::BulkDown {
                request,
                message: Some(bulk_down::Message::Measure(true)),
            })
        });
        // Keep the stream open.
        let mut down = stream::iter(params).chain(stream::pending());
        let (out, mut rejected) = mpsc::channel(1);
        let (started, release) = (Arc::new(AtomicUsize::new(0)), Arc::new(Semaphore::new(0)));
        let handler = (Arc::clone(&started), Arc::clone(&release));
        tokio::spawn(
            async move { dispatch(&mut down, &out, |_, _, _| blocking_handler(handler.clone())).await },
        );
        let wait_for_started = async |wanted: usize| {
            while started.load(Ordering::Relaxed) < wanted {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let deadline = Duration::from_secs(30);
        tokio::time::timeout(deadline, wait_for_started(CONCURRENT_REQUESTS_MAX))
            .await
            .expect("requests start up to the concurrency limit");
        assert_eq!(started.load(Ordering::Relaxed), CONCURRENT_REQUESTS_MAX);
        release.add_permits(REQUEST_COUNT);
        tokio::time::timeout(deadline, wait_for_started(REQUEST_COUNT))
            .await
            .expect("all requests start eventually");
        assert!(rejected.try_recv().is_err());
    }
}

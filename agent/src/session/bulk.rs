//! The bulk connection, which the agent opens at a manager's request to serve logs, exec, image, volume and
//! diagnostic requests.
//!
//! It is separate from the session, so it never delays reports or heartbeats. Requests are multiplexed by id,
//! and all queues are bounded. A request that transfers a lot of data gets a connection of its own.
//!
//! Wire messages are named by direction: `Down` comes from the manager, and `Up` goes to it.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Result, anyhow};
use futures::{Stream, StreamExt as _};
use shoal_proto::id::TaskId;
use shoal_proto::object::service::{HostPort, IngressPort};
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::{self, bulk_down::Message as Down, bulk_up::Message as Up};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{
    SessionContext, access_log, convert, exec, host_paths, host_usage, image, logs, status_error,
    task_stream, upload, usage, volume,
};
use crate::engine::exec::ATTACHED;
use crate::network::port_conflict;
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
/// How long an exiting agent waits for its commands. It includes the time until SIGKILL.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(7);

/// Cancelled when the process exits. Bulk connections outlive their session.
static EXITING: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);

type BulkSender = mpsc::Sender<wire::BulkUp>;

/// Sends the responses to one request.
pub(super) struct Responder {
    pub(super) out: BulkSender,
    /// The request's id, which each response repeats.
    pub(super) request: u64,
}

impl Responder {
    pub(super) async fn send(&self, message: Up) -> Result<()> {
        send(&self.out, message).await
    }

    /// Confirms the start of a streaming request.
    pub(super) async fn open(&self) -> Result<()> {
        let request = self.request;
        self.send(Up::Open(wire::PipeOpen { request })).await
    }

    /// Sends a chunk of a stream's data.
    pub(super) async fn chunk(&self, bytes: Vec<u8>, stderr: bool) -> Result<()> {
        let request = self.request;
        self.send(Up::Piece(wire::Piece {
            request,
            stderr,
            bytes,
        }))
        .await
    }
}

/// Input from the client to a running request.
#[derive(Debug)]
pub(super) enum BulkInput {
    Chunk(Vec<u8>),
    End,
    /// The client's terminal was resized.
    Resize(wire::TerminalSize),
    PartUrl(wire::PartUrl),
}

/// A running or waiting request. Dropping it cancels the request.
struct BulkRequest {
    running: AbortOnDropHandle<()>,
    input: mpsc::Sender<BulkInput>,
}

/// Opens the bulk connection `bulk_id` to the manager at `address`, and serves requests until it closes.
pub(super) async fn run(context: SessionContext, address: String, bulk_id: u64) {
    if let Err(error) = serve(&context, &address, bulk_id).await {
        tracing::warn!(address, error = error.to_string(), "bulk connection failed");
    }
}

/// Cancels all requests before the process exits, and waits until their commands are terminated. The exit would
/// otherwise look like the end of a command's input.
pub async fn close_bulk_connections() {
    EXITING.cancel();
    ATTACHED.close();
    tokio::time::timeout(CLOSE_TIMEOUT, ATTACHED.wait()).await.ok();
}

async fn serve(context: &SessionContext, address: &str, bulk_id: u64) -> Result<()> {
    let channel = context.dial(address).await?;
    let (out, outgoing) = mpsc::channel(OUTGOING_QUEUE_MAX);
    send(&out, Up::Attach(bulk_id)).await?;
    let mut down = DispatcherClient::new(channel)
        .bulk(ReceiverStream::new(outgoing))
        .await
        .map_err(status_error)?
        .into_inner();
    let dispatching = dispatch(&mut down, &out, |request, message, input_rx| {
        let out = out.clone();
        handle_request(context.clone(), Responder { out, request }, message, input_rx)
    });
    tokio::select! {
        result = dispatching => result,
        () = EXITING.cancelled() => Ok(()),
        // Detects a closed connection even while a full input queue keeps the incoming stream from being
        // read.
        () = out.closed() => Ok(()),
    }
}

/// Spawns `handle_request` for each incoming request and routes input to it. Cancels the unfinished
/// requests when the stream ends.
async fn dispatch<A, F>(
    down: &mut (impl Stream<Item = Result<wire::BulkDown, tonic::Status>> + Unpin),
    out: &BulkSender,
    handle_request: A,
) -> Result<()>
where
    A: Fn(u64, Down, mpsc::Receiver<BulkInput>) -> F,
    F: Future<Output = ()> + Send + 'static,
{
    let permits = Arc::new(Semaphore::new(CONCURRENT_REQUESTS_MAX));
    let mut requests: BTreeMap<u64, BulkRequest> = BTreeMap::new();
    while let Some(incoming) = down.next().await.transpose().map_err(status_error)? {
        requests.retain(|_, entry| !entry.running.is_finished());
        let request = incoming.request;
        // Input for a running request is forwarded below. Every other message is handled in its arm.
        let input = match incoming.message {
            Some(Down::Input(bytes)) => BulkInput::Chunk(bytes),
            Some(Down::InputEnd(_)) => BulkInput::End,
            Some(Down::Resize(size)) => BulkInput::Resize(size),
            Some(Down::PartUrl(url)) => BulkInput::PartUrl(url),
            Some(Down::Cancel(_)) | None => {
                requests.remove(&request);
                continue;
            }
            Some(_) if requests.len() >= REQUESTS_MAX => {
                let error = format!("this node has reached its limit of {REQUESTS_MAX} pending requests");
                send(out, Up::End(wire::BulkEnd { request, error })).await?;
                continue;
            }
            Some(message) => {
                let (input, input_rx) = mpsc::channel(INPUT_QUEUE_MAX);
                let handler =
                    run_with_permit(Arc::clone(&permits), handle_request(request, message, input_rx));
                let running = AbortOnDropHandle::new(tokio::spawn(handler));
                requests.insert(request, BulkRequest { running, input });
                continue;
            }
        };
        if let Some(entry) = requests.get(&request) {
            // The send fails only if the request has finished or is about to.
            entry.input.send(input).await.ok();
        }
    }
    Ok(())
}

async fn run_with_permit(permits: Arc<Semaphore>, handler: impl Future<Output = ()>) {
    // Acquiring cannot fail, because the semaphore is never closed.
    let _permit = permits.acquire_owned().await;
    handler.await;
}

async fn send(out: &BulkSender, message: Up) -> Result<()> {
    let message = Some(message);
    let sent = out.send(wire::BulkUp { message }).await;
    sent.map_err(|_| anyhow!("the bulk connection is closed"))
}

/// Runs one request, then sends its end message, which carries the error if there was one.
async fn handle_request(
    context: SessionContext,
    out: Responder,
    message: Down,
    input: mpsc::Receiver<BulkInput>,
) {
    let result = route(&context, &out, message, input).await;
    let error = result.err().map(|error| error.to_string()).unwrap_or_default();
    let request = out.request;
    // If this send fails, the connection is closed and the error cannot be delivered.
    out.send(Up::End(wire::BulkEnd { request, error })).await.ok();
}

/// Calls the handler for the type of the request.
async fn route(
    context: &SessionContext,
    out: &Responder,
    message: Down,
    input: mpsc::Receiver<BulkInput>,
) -> Result<()> {
    let (engine, cluster) = (&context.engine, context.node_info.cluster);
    match message {
        Down::Logs(params) => {
            let archive = &context.agent.logs;
            let node = logs::NodeLogs {
                engine,
                cluster,
                archive,
            };
            logs::read(node, out, params, |task| context.agent.task_name(task)).await
        }
        Down::Resolve(params) => image::resolve(&**engine, out, params).await,
        Down::Pull(params) => image::pull(&**engine, params).await,
        Down::LookAtNetwork(_) => report_network(context, out).await,
        Down::Measure(_) => usage::measure(context, out).await,
        Down::Run(params) => exec::run(context, out, params, input).await,
        Down::OpenStream(params) => task_stream::open(context, out, params, input).await,
        Down::ReadHealthLog(task) => report_health_log(context, out, task.parse()?).await,
        Down::MeasureHost(_) => host_usage::measure(&**engine, out).await,
        Down::SearchAccessLog(params) => access_log::search(out, params).await,
        Down::LookAtVolumes(params) => volume::list(context, out, params).await,
        Down::RemoveVolume(params) => Ok(crate::volumes::remove(&**engine, cluster, &params.name).await?),
        Down::MarkVolume(params) => Ok(engine.mark_volume(&params.name, params.mark.parse()?).await?),
        Down::SaveVolume(params) => volume::backup(context, out, params).await,
        Down::FillVolume(params) => volume::restore(context, out, params, input).await,
        Down::UploadBackup(params) => upload::run(engine, cluster, out, params, input).await,
        Down::LoadImage(params) => image::load(&**engine, out, params, input).await,
        Down::SaveImage(reference) => image::save(&**engine, out, &reference).await,
        Down::LookForPaths(params) => host_paths::look(&**engine, out, params).await,
        Down::LookForPorts(params) => check_ports(context, out, params).await,
        Down::ListForeignNetworks(_) => {
            let (request, names) = (out.request, engine.foreign_networks(cluster).await?);
            out.send(Up::ForeignNetworks(wire::ForeignNetworks { request, names }))
                .await
        }
        Down::InspectImage(reference) => image::inspect(&**engine, out, &reference).await,
        // These start no request. `dispatch` handles them.
        Down::Cancel(_) | Down::Input(_) | Down::InputEnd(_) | Down::Resize(_) | Down::PartUrl(_) => Ok(()),
    }
}

/// Reports the results of a task's health check, or none if its container is gone.
async fn report_health_log(context: &SessionContext, out: &Responder, task: TaskId) -> Result<()> {
    let containers = context.engine.list(context.node_info.cluster).await?;
    let results = match containers.iter().find(|container| container.task == task) {
        Some(container) => context.engine.health_log(&container.id).await?,
        None => Vec::new(),
    };
    let results = results.into_iter().map(|result| wire::HealthResult {
        at_ms: result.at_ms,
        exit_code: result.exit_code,
        output: result.output,
    });
    let (request, results) = (out.request, results.collect());
    out.send(Up::HealthLog(wire::HealthLog { request, results }))
        .await
}

/// Reports which of the requested ports are already in use. Identifying the owner can be slow, so this runs
/// on a blocking thread.
async fn check_ports(context: &SessionContext, out: &Responder, params: wire::LookForPorts) -> Result<()> {
    let ports = params.ports.into_iter().map(IngressPort::try_from);
    let ports = ports.collect::<Result<Vec<_>, _>>()?;
    let scan = tokio::task::spawn_blocking(move || ports.iter().filter_map(port_conflict).collect());
    let request = out.request;
    let taken = scan.await?;
    let screened = params.screened.into_iter().map(HostPort::try_from);
    let screened = screened.collect::<Result<Vec<_>, _>>()?;
    let policies = match screened.is_empty() {
        true => None,
        false => context.agent.firewall.policies().await,
    };
    let closed = policies.as_ref().map(|policies| policies.closed(&screened));
    let restricted = policies.map(|policies| policies.restricted(&screened));
    let report = wire::PortsSeen {
        request,
        taken,
        is_screened: closed.is_some(),
        closed: closed.iter().flatten().map(Into::into).collect(),
        restricted: restricted.unwrap_or_default().to_string(),
    };
    out.send(Up::Ports(report)).await
}

/// Reports this node's network diagnostics: probe results, problems, repairs and MTUs. The wire field
/// names date from an earlier release: `sealed` means encrypted with WireGuard.
async fn report_network(context: &SessionContext, out: &Responder) -> Result<()> {
    let progress = context.agent.progress.borrow().clone();
    let probes = &context.agent.probes;
    let mut problems = progress.network.problems;
    let repairs = progress.network.repairs;
    problems.extend(repairs.iter().filter_map(Repair::problem));
    let report = wire::NetworkReport {
        request: out.request,
        reaches: probes.reachability().iter().map(Into::into).collect(),
        problems,
        lacks: progress.network.limitations,
        mended: repairs.into_iter().map(convert::encode_repair).collect(),
        kept: progress.network.firewall_rules,
        tunnel_mtu: probes.tunnel_mtu(),
        sealed_mtu: encrypted_mtu(probes.tunnel_mtu()),
        applied_index: *context.agent.applied_index.borrow(),
        sealed_by: progress
            .network
            .wireguard_backend
            .map(WireguardBackend::name)
            .unwrap_or_default()
            .to_owned(),
    };
    out.send(Up::Network(report)).await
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

//! The bulk connection, which the agent opens at a manager's request to serve logs, exec, image, volume and
//! diagnostic requests.
//!
//! It is separate from the session, so it never delays reports or heartbeats. Requests are multiplexed by id,
//! and all queues are bounded. A request that transfers a lot of data gets a connection of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use shoal_proto::id::TaskId;
use shoal_proto::service::IngressPort;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::{self, bulk_down, bulk_up::Message as Up};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use super::{Link, convert, exec, image, logs, usage, volume};
use crate::engine::Listed;
use crate::network::desired::sealed_mtu;
use crate::network::mended::Mended;
use crate::network::port_taken;
use crate::network::wireguard::Means;

/// Capacity of the outgoing queue. Handlers wait while it is full.
const UP_MAX: usize = 64;
/// Maximum number of requests handled concurrently. Further requests wait.
const ANSWERED_MAX: usize = 64;
/// Maximum number of running and waiting requests. The manager's own limit is lower.
const REQUESTS_MAX: usize = 1_024;
/// Capacity of a request's input queue. A full queue applies backpressure to the whole connection.
const INPUT_MAX: usize = 4;

pub(super) type Out = mpsc::Sender<wire::BulkUp>;

/// Input from the client to a running request.
#[derive(Debug)]
pub(super) enum Input {
    /// A chunk of data.
    Piece(Vec<u8>),
    /// End of input.
    End,
    /// The client's terminal was resized.
    Resize(wire::TerminalSize),
}

/// A running or waiting request. Dropping it cancels the request.
struct Job {
    running: AbortOnDropHandle<()>,
    input: mpsc::Sender<Input>,
}

pub(super) async fn run(link: Link, address: String, bulk_id: u64) {
    if let Err(words) = serve(&link, &address, bulk_id).await {
        tracing::warn!(address, words, "second connection ended");
    }
}

async fn serve(link: &Link, address: &str, bulk_id: u64) -> Result<(), String> {
    let channel = link.dial(address).await?;
    let (out, up) = mpsc::channel(UP_MAX);
    send(&out, Up::Attach(bulk_id)).await?;
    let mut down = DispatcherClient::new(channel)
        .bulk(ReceiverStream::new(up))
        .await
        .map_err(said)?
        .into_inner();
    let taking = take(&mut down, &out, |request, what, said| {
        answer(link.clone(), out.clone(), request, what, said)
    });
    tokio::select! {
        taken = taking => taken,
        // Detects a closed connection even while a full input queue keeps the incoming stream from being
        // read.
        () = out.closed() => Ok(()),
    }
}

/// Spawns `answer` for each incoming request and routes input to it. Cancels the unfinished requests when the
/// stream ends.
async fn take<A, F>(
    down: &mut (impl Stream<Item = Result<wire::BulkDown, tonic::Status>> + Unpin),
    out: &Out,
    answer: A,
) -> Result<(), String>
where
    A: Fn(u64, bulk_down::Message, mpsc::Receiver<Input>) -> F,
    F: Future<Output = ()> + Send + 'static,
{
    let turns = Arc::new(Semaphore::new(ANSWERED_MAX));
    let mut jobs: BTreeMap<u64, Job> = BTreeMap::new();
    while let Some(asked) = down.next().await.transpose().map_err(said)? {
        jobs.retain(|_, job| !job.running.is_finished());
        let request = asked.request;
        let input = match asked.message {
            Some(bulk_down::Message::Input(bytes)) => Input::Piece(bytes),
            Some(bulk_down::Message::InputEnd(_)) => Input::End,
            Some(bulk_down::Message::Resize(size)) => Input::Resize(size),
            Some(bulk_down::Message::Cancel(_)) | None => {
                jobs.remove(&request);
                continue;
            }
            Some(_) if jobs.len() >= REQUESTS_MAX => {
                let error = format!("this node has {REQUESTS_MAX} requests to answer already");
                send(out, Up::End(wire::BulkEnd { request, error })).await?;
                continue;
            }
            Some(what) => {
                let (input, said) = mpsc::channel(INPUT_MAX);
                let answering = in_turn(Arc::clone(&turns), answer(request, what, said));
                let running = AbortOnDropHandle::new(tokio::spawn(answering));
                jobs.insert(request, Job { running, input });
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

async fn in_turn(turns: Arc<Semaphore>, answering: impl Future<Output = ()>) {
    // Acquiring cannot fail, because the semaphore is never closed.
    let _turn = turns.acquire_owned().await;
    answering.await;
}

fn said(status: tonic::Status) -> String {
    status.message().to_owned()
}

pub(super) async fn send(out: &Out, message: Up) -> Result<(), String> {
    let piece = wire::BulkUp {
        message: Some(message),
    };
    out.send(piece)
        .await
        .map_err(|_| "second connection is closed".to_owned())
}

async fn answer(link: Link, out: Out, request: u64, what: bulk_down::Message, input: mpsc::Receiver<Input>) {
    let answered = match what {
        bulk_down::Message::Logs(asked) => {
            logs::read(&link.engine, link.facts.cluster, &out, request, asked).await
        }
        bulk_down::Message::Resolve(asked) => resolve(&link, &out, request, asked).await,
        bulk_down::Message::Pull(asked) => pull(&link, asked).await,
        bulk_down::Message::LookAtNetwork(_) => network(&link, &out, request).await,
        bulk_down::Message::Measure(_) => usage::measure(&link, &out, request).await,
        bulk_down::Message::Run(asked) => exec::run(&link, &out, request, asked, input).await,
        bulk_down::Message::LookAtVolumes(asked) => volume::look(&link, &out, request, asked).await,
        bulk_down::Message::RemoveVolume(asked) => volume::remove(&link, asked).await,
        bulk_down::Message::SaveVolume(asked) => volume::save(&link, &out, request, asked).await,
        bulk_down::Message::FillVolume(asked) => volume::fill(&link, &out, request, asked, input).await,
        bulk_down::Message::LoadImage(asked) => image::load(&*link.engine, &out, request, asked, input).await,
        bulk_down::Message::LookForPaths(asked) => paths(&out, request, asked).await,
        bulk_down::Message::LookForPorts(asked) => ports(&out, request, asked).await,
        bulk_down::Message::InspectImage(reference) => {
            image::inspect(&*link.engine, &out, request, &reference).await
        }
        bulk_down::Message::PruneImages(asked) => link
            .engine
            .prune_images(&asked.keep)
            .await
            .map_err(|error| error.to_string()),
        bulk_down::Message::Cancel(_)
        | bulk_down::Message::Input(_)
        | bulk_down::Message::InputEnd(_)
        | bulk_down::Message::Resize(_) => Ok(()),
    };
    let error = answered.err().unwrap_or_default();
    // If this send fails, the connection is closed and the error cannot be delivered.
    send(&out, Up::End(wire::BulkEnd { request, error })).await.ok();
}

async fn resolve(
    link: &Link,
    out: &Out,
    request: u64,
    asked: wire::ResolveImageOnNode,
) -> Result<(), String> {
    let credentials = asked.credential.map(convert::credentials);
    let found = link
        .engine
        .resolve(&asked.image, credentials.as_ref())
        .await
        .map_err(|error| error.to_string())?;
    let platforms = found.platforms.iter().map(Into::into).collect();
    send(
        out,
        Up::Image(wire::ImageResolved {
            request,
            digest: found.digest,
            platforms,
        }),
    )
    .await
}

/// Pulls an image before a task needs it. Skips an image that is already present, as a task would.
async fn pull(link: &Link, asked: wire::ResolveImageOnNode) -> Result<(), String> {
    let said = |error: crate::engine::EngineError| error.to_string();
    if link.engine.image_present(&asked.image).await.map_err(said)? {
        return Ok(());
    }
    let credentials = asked.credential.map(convert::credentials);
    let unheard = |_: String| {};
    let pulled = link
        .engine
        .pull(&asked.image, credentials.as_ref(), &unheard)
        .await;
    pulled.map_err(said)
}

/// Reports which of the requested host paths do not exist. A path that cannot be checked is not reported as
/// missing.
async fn paths(out: &Out, request: u64, asked: wire::LookForPaths) -> Result<(), String> {
    let mut missing = Vec::new();
    for path in asked.paths {
        if tokio::fs::try_exists(&path).await.is_ok_and(|there| !there) {
            missing.push(path);
        }
    }
    send(out, Up::Paths(wire::PathsSeen { request, missing })).await
}

/// Reports which of the requested ports are already in use. Identifying the owner can be slow, so this runs
/// on a blocking thread.
async fn ports(out: &Out, request: u64, asked: wire::LookForPorts) -> Result<(), String> {
    let ports = asked.ports.into_iter().map(IngressPort::try_from);
    let ports: Vec<_> = ports
        .collect::<Result<_, _>>()
        .map_err(|error: wire::Invalid| error.to_string())?;
    let look = tokio::task::spawn_blocking(move || ports.iter().filter_map(port_taken).collect::<Vec<_>>());
    let taken = look.await.map_err(|error| error.to_string())?;
    send(out, Up::Ports(wire::PortsSeen { request, taken })).await
}

/// Reports this node's network diagnostics: probe results, problems, repairs and MTUs.
async fn network(link: &Link, out: &Out, request: u64) -> Result<(), String> {
    let progress = link.agent.progress.borrow().clone();
    let probes = &link.agent.probes;
    let mut problems = progress.network.problems;
    let mended = progress.network.mended;
    problems.extend(mended.iter().filter_map(Mended::problem));
    let seen = wire::NetworkReport {
        request,
        reaches: probes.reaches().iter().map(Into::into).collect(),
        problems,
        lacks: progress.network.lacks,
        mended: mended.into_iter().map(convert::mended).collect(),
        kept: progress.network.in_firewalls,
        tunnel_mtu: probes.tunnel_mtu(),
        sealed_mtu: sealed_mtu(probes.tunnel_mtu()),
        applied_index: progress.applied,
        sealed_by: progress
            .network
            .sealed_by
            .map(Means::name)
            .unwrap_or_default()
            .to_owned(),
    };
    send(out, Up::Network(seen)).await
}

/// Finds the container of a task, running or not.
pub(super) async fn container_of(link: &Link, task: TaskId) -> Result<Listed, String> {
    let listed = link.engine.list(link.facts.cluster).await;
    let mut listed = listed.map_err(|error| error.to_string())?.into_iter();
    let container = listed.find(|one| one.task == task);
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

    use super::{ANSWERED_MAX, take};

    /// A request handler that counts its start and then waits for a permit.
    async fn held((begun, may_end): (Arc<AtomicUsize>, Arc<Semaphore>)) {
        begun.fetch_add(1, Ordering::Relaxed);
        may_end.acquire().await.expect("it is open").forget();
    }

    #[tokio::test]
    async fn requests_wait_for_their_turn_and_none_is_refused() {
        const ASKED: usize = 3 * ANSWERED_MAX;
        let asked = (0..ASKED as u64).map(|request| {
            Ok(wire::BulkDown {
                request,
                message: Some(bulk_down::Message::Measure(true)),
            })
        });
        // Keep the stream open.
        let mut down = stream::iter(asked).chain(stream::pending());
        let (out, mut refused) = mpsc::channel(1);
        let (begun, may_end) = (Arc::new(AtomicUsize::new(0)), Arc::new(Semaphore::new(0)));
        let answering = (Arc::clone(&begun), Arc::clone(&may_end));
        tokio::spawn(async move { take(&mut down, &out, |_, _, _| held(answering.clone())).await });
        let reaches = async |wanted: usize| {
            while begun.load(Ordering::Relaxed) < wanted {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let soon = Duration::from_secs(30);
        tokio::time::timeout(soon, reaches(ANSWERED_MAX))
            .await
            .expect("as many at once");
        assert_eq!(begun.load(Ordering::Relaxed), ANSWERED_MAX);
        may_end.add_permits(ASKED);
        tokio::time::timeout(soon, reaches(ASKED))
            .await
            .expect("all in the end");
        assert!(refused.try_recv().is_err());
    }
}

//! Serves `GET /events` of the Docker API by merging the local Engine's event stream with the cluster's,
//! which comes from a manager. Both streams hold one JSON event per line.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::ready;
use futures::stream::{self, Stream, StreamExt as _};
use http::header::ACCEPT;
use http::request::Parts;
use http_body_util::BodyExt as _;
use serde_json::Value;
use shoal_docker_api::Query;
use shoal_docker_api::forward::Forwarder;
use shoal_docker_api::response::{self, JSON, Response};

use super::Merger;
use crate::clock;

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

impl Merger<'_> {
    /// Responds with the events of both sources, interleaved in order of arrival.
    pub(in crate::docker_socket) async fn events(&self, mut head: Parts) -> Response {
        // Without this header, every version of the Engine sends one JSON object per line.
        head.headers.remove(ACCEPT);
        let local = self.send_to_engine(&head).await;
        if !local.status().is_success() {
            return local;
        }
        // With `until`, both streams end by themselves, so there is no need to reconnect.
        if Query::parse(head.uri.query().unwrap_or_default())
            .get("until")
            .is_some()
        {
            let cluster = self.send_to_manager(&head).await;
            return response::stream(JSON, stream::select(lines(local), lines(cluster)).map(Ok));
        }
        // The response ends with the Engine's stream. `None` marks that end.
        let local = lines(local).map(Some).chain(stream::iter([None]));
        let cluster = follow_cluster(Arc::clone(self.forwarder), head).map(Some);
        let merged = stream::select(local, cluster).scan((), |(), lines| ready(lines));
        response::stream(JSON, merged.map(Ok))
    }
}

/// Streams the cluster's events, and resumes after the last one whenever the manager's stream breaks. Ends if the
/// manager rejects the request.
fn follow_cluster(forwarder: Arc<Forwarder>, head: Parts) -> impl Stream<Item = Bytes> {
    // The end of the pipeline records the time of each event, and a reconnect reads it.
    let last_event_ns = Arc::new(AtomicU64::new(clock::now().as_ms() * 1_000_000));
    let resume_after = Arc::clone(&last_event_ns);
    // An endless series of requests. The next one is sent when the previous response has ended.
    let responses = stream::iter(0_u64..).then(move |attempt| {
        let (forwarder, mut head) = (Arc::clone(&forwarder), head.clone());
        let since = Duration::from_nanos(resume_after.load(Ordering::Relaxed) + 1);
        async move {
            if attempt > 0 {
                tokio::time::sleep(RECONNECT_DELAY).await;
                let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
                let target = format!(
                    "{path}?{query}&since={}.{:09}",
                    since.as_secs(),
                    since.subsec_nanos()
                );
                head.uri = target.parse().unwrap_or_default();
            }
            forwarder.send(&head, Bytes::new()).await
        }
    });
    let accepted = responses.take_while(|response| ready(!response.status().is_client_error()));
    accepted.flat_map(lines).inspect(move |lines| {
        let events = serde_json::Deserializer::from_slice(lines).into_iter::<Value>();
        if let Some(time_ns) = events
            .flatten()
            .last()
            .and_then(|event| event["timeNano"].as_u64())
        {
            last_event_ns.store(time_ns, Ordering::Relaxed);
        }
    })
}

/// Splits the body of a successful response at line ends, so that two streams never mix within a line.
fn lines(response: Response) -> impl Stream<Item = Bytes> {
    let is_success = response.status().is_success();
    let chunks = response.into_body().into_data_stream();
    let whole_lines = chunks.scan(BytesMut::new(), move |buffer, chunk| {
        let lines = chunk.ok().filter(|_| is_success).map(|chunk| {
            buffer.extend_from_slice(&chunk);
            let end = buffer
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map_or(0, |index| index + 1);
            buffer.split_to(end).freeze()
        });
        ready(lines)
    });
    whole_lines.filter(|lines| ready(!lines.is_empty()))
}

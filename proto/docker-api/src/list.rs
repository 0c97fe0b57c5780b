//! Long lists. The leader serializes one page at a time, and the route joins the pages into one JSON array.

use bytes::Bytes;
use futures::channel::mpsc;
use futures::{Stream, StreamExt as _, TryStreamExt as _, future, stream};
use serde::{Serialize, Serializer as _};
use shoal_proto::wire;
use tonic::Status;

use crate::response::{self, JSON, Response};

/// The size of a typical service or task in JSON.
const OBJECT_BYTES: usize = 1024;

/// Serializes the objects of one page as a JSON array.
pub(crate) fn to_page(objects: impl Iterator<Item = impl Serialize>) -> Vec<u8> {
    let (_, objects_max) = objects.size_hint();
    let mut json = Vec::with_capacity(objects_max.unwrap_or_default() * OBJECT_BYTES);
    let written = serde_json::Serializer::new(&mut json).collect_seq(objects);
    written.expect("responses have only string keys");
    json
}

/// Returns a response with one array of the objects in all `pages`.
pub(crate) fn join_pages(
    pages: impl Stream<Item = Result<wire::DockerPage, Status>> + Send + 'static,
) -> Response {
    let mut is_first = true;
    let objects = read_ahead(pages)
        .try_filter(|page| future::ready(page.json.len() > "[]".len()))
        .map_ok(move |wire::DockerPage { mut json }| {
            // Drop the page's brackets, and put a comma before every page but the first.
            json[0] = b',';
            json.pop();
            Bytes::from(json).slice(usize::from(std::mem::take(&mut is_first))..)
        });
    let text = |text: &'static str| stream::iter([Ok(Bytes::from(text))]);
    response::stream(JSON, text("[").chain(objects).chain(text("]\n")))
}

/// Polls `items` in a task of its own, which ends early if the returned stream is dropped.
///
/// The task never waits for the client, because a follower reads the pages over the connection to the leader that all
/// its requests share.
fn read_ahead<T: Send + 'static>(
    items: impl Stream<Item = T> + Send + 'static,
) -> mpsc::UnboundedReceiver<T> {
    let (sender, receiver) = mpsc::unbounded();
    tokio::spawn(async move {
        let mut items = std::pin::pin!(items);
        while let Some(item) = items.next().await {
            if sender.unbounded_send(item).is_err() {
                break;
            }
            // The items are usually ready at once, and the receiver must get its turn.
            tokio::task::yield_now().await;
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use shoal_proto::wire;

    use super::{join_pages, to_page};

    async fn joined(pages: &[&[u32]]) -> String {
        let to_message = |page: &&[u32]| {
            Ok(wire::DockerPage {
                json: to_page(page.iter()),
            })
        };
        let messages: Vec<_> = pages.iter().map(to_message).collect();
        let body = join_pages(futures::stream::iter(messages)).into_body();
        String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap()
    }

    #[tokio::test]
    async fn joins_pages_and_skips_empty_ones() {
        assert_eq!(joined(&[&[], &[1, 2], &[], &[3], &[]]).await, "[1,2,3]\n");
        assert_eq!(joined(&[&[]]).await, "[]\n");
        assert_eq!(joined(&[]).await, "[]\n");
    }
}

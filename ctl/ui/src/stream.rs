//! A tab's stream of JSON lines: its page, the freshness of the data, and log lines.
//!
//! Changes are not queued. The stream renders the current state, waits until the connection has room for it,
//! and pauses. All changes in the meantime lead to one more rendering, so a slow tab gets fewer updates.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;

use super::logs::{LogDenials, LogFollower};
use super::model::LiveCluster;
use super::page::Page;
use super::usage::UsageHistory;

/// The pause between two updates of a tab.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// The interval of status messages, which also show the script that the stream is alive.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// The data that all tabs share.
pub(super) struct TabSources {
    pub(super) cluster: LiveCluster,
    usage: UsageHistory,
    log_denials: LogDenials,
}

impl TabSources {
    pub(super) fn new(cluster: LiveCluster) -> Self {
        Self {
            usage: UsageHistory::start(&cluster),
            cluster,
            log_denials: LogDenials::default(),
        }
    }
}

/// Starts the stream of a page, with the log lines that contain `search`. Dropping the stream ends all work for it.
/// `assets/stream.js` has the types of the messages.
pub(super) fn open(sources: Rc<TabSources>, page: Page, search: String) -> ReceiverStream<Bytes> {
    let (tab, lines) = mpsc::channel(1);
    tokio::task::spawn_local(async move {
        let logs = LogFollower::new(&sources.cluster, &sources.log_denials, &search);
        let source = page.log_source();
        tokio::select! {
            biased;
            () = tab.closed() => {}
            () = send_status(&tab, &sources.cluster) => {}
            () = send_updates(&tab, &sources, &page, &logs) => {}
            Some(()) = OptionFuture::from(source.map(|source| logs.follow(source))) => {}
        }
    });
    ReceiverStream::new(lines)
}

async fn send_status(tab: &mpsc::Sender<Bytes>, cluster: &LiveCluster) {
    loop {
        let operator = cluster.snapshot().operator.clone();
        let identity = match operator.name.as_str() {
            "" => operator.role,
            name => format!("{name} ({})", operator.role),
        };
        let staleness = cluster
            .staleness()
            .map(|stale| json!({"reason": stale.reason, "ageMs": stale.age_ms}));
        let status = json!({"type": "status", "identity": identity, "staleness": staleness});
        send(tab, &status).await;
        sleep(STATUS_INTERVAL).await;
    }
}

async fn send_updates(tab: &mpsc::Sender<Bytes>, sources: &TabSources, page: &Page, logs: &LogFollower<'_>) {
    let mut changes = sources.cluster.changes();
    changes.mark_changed();
    let mut shown = Value::Null;
    loop {
        // The batch is older than the page and follows it, so the page already has a place for the lines.
        let batch = logs.take_batch();
        if changes.borrow_and_update().has_changed() {
            let message = match page.render(&sources.cluster, &sources.usage).await {
                Ok(page) => json!({"type": "page", "title": page.title, "html": page.html}),
                Err(error) => json!({"type": "error", "message": format!("{error:#}")}),
            };
            if message != shown {
                send(tab, &message).await;
                shown = message;
            }
        }
        if let Some(batch) = batch {
            send(tab, &batch).await;
        }
        sleep(UPDATE_INTERVAL).await;
    }
}

async fn send(tab: &mpsc::Sender<Bytes>, message: &Value) {
    // `open` detects a closed tab.
    tab.send(format!("{message}\n").into()).await.ok();
}

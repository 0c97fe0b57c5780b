//! Serves `/healthz` and `/metrics` on loopback, and optionally `/metrics` alone on another address.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use futures::future::BoxFuture;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::command::{DaemonPhase, DaemonState};
use crate::kind::DaemonKind;

/// Bucket bounds of every histogram, in seconds.
const BUCKETS: [f64; 9] = [0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0];
/// Interval for draining histogram samples, which the recorder otherwise buffers until the next scrape.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Computes labelled metrics for one scrape.
type Collector = Arc<dyn Fn() -> BoxFuture<'static, String> + Send + Sync>;

/// The registered collector. It is process-wide, like the recorder of the `metrics` crate.
static COLLECTOR: Mutex<Option<Collector>> = Mutex::new(None);

/// Appends the output of `collect` to every scrape, until `stop` completes.
pub async fn collect_until(
    collect: impl Fn() -> BoxFuture<'static, String> + Send + Sync + 'static,
    stop: impl Future,
) {
    let registered = || COLLECTOR.lock().unwrap_or_else(PoisonError::into_inner);
    let collector: Collector = Arc::new(collect);
    *registered() = Some(Arc::clone(&collector));
    stop.await;
    // A later call may have replaced the collector. That one must stay registered.
    registered().take_if(|current| Arc::ptr_eq(current, &collector));
}

/// An error from starting the health and metrics server.
#[derive(Debug, thiserror::Error)]
pub enum HealthError {
    #[error(
        "health and metrics are served on loopback only, not on {0}; --metrics-listen serves metrics on any address"
    )]
    NotLoopback(SocketAddr),
    /// The address cannot be bound, usually because it is in use.
    #[error("health and metrics cannot be served on {address}: {source}")]
    Bind {
        address: SocketAddr,
        /// The underlying I/O error.
        source: io::Error,
    },
}

#[derive(Clone)]
struct HandlerState {
    kind: DaemonKind,
    state: watch::Receiver<DaemonState>,
    metrics: Option<PrometheusHandle>,
}

/// Serves health and metrics on `address`, and only metrics on `public`, until `stop` is cancelled.
///
/// Fails if `address` is not a loopback address or an address cannot be bound.
pub async fn serve(
    kind: DaemonKind,
    address: SocketAddr,
    public: Option<SocketAddr>,
    state: watch::Receiver<DaemonState>,
    stop: CancellationToken,
) -> Result<JoinHandle<()>, HealthError> {
    if !address.ip().is_loopback() {
        return Err(HealthError::NotLoopback(address));
    }
    // Installing a second recorder in one process fails, which happens in tests. The first recorder then
    // receives all metrics.
    let metrics = PrometheusBuilder::new()
        .set_buckets(&BUCKETS)
        .and_then(PrometheusBuilder::install_recorder)
        .inspect_err(|error| tracing::warn!(%error, "cannot install the metrics recorder"))
        .ok();
    tokio::spawn(stop.clone().run_until_cancelled_owned(upkeep(metrics.clone())));
    let shared = HandlerState { kind, state, metrics };
    let router = Router::new().route("/metrics", get(metrics_text));
    if let Some(public) = public {
        listen(public, router.clone().with_state(shared.clone()), stop.clone()).await?;
    }
    listen(
        address,
        router.route("/healthz", get(healthz)).with_state(shared),
        stop,
    )
    .await
}

/// Binds `address` and serves `router` in a new task until `stop` is cancelled.
async fn listen(
    address: SocketAddr,
    router: Router,
    stop: CancellationToken,
) -> Result<JoinHandle<()>, HealthError> {
    let listener = TcpListener::bind(address)
        .await
        .map_err(|source| HealthError::Bind { address, source })?;
    Ok(tokio::spawn(async move {
        let served = axum::serve(listener, router)
            .with_graceful_shutdown(stop.cancelled_owned())
            .await;
        if let Err(error) = served {
            tracing::warn!(%address, %error, "the health and metrics server has stopped");
        }
    }))
}

/// Drains histogram samples periodically. Returns at once if there is no recorder.
async fn upkeep(metrics: Option<PrometheusHandle>) {
    let Some(metrics) = metrics else { return };
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        metrics.run_upkeep();
    }
}

async fn healthz(State(shared): State<HandlerState>) -> (StatusCode, String) {
    let state = shared.state.borrow().clone();
    health_response(shared.kind, &state)
}

/// Returns the status code and body for `/healthz`.
///
/// - 200: the daemon is running, or is waiting for `init` or `join`.
/// - 503: the daemon is starting or locked, an agent has no session, or a manager has no quorum or a full
///   disk.
/// - 410: the node was removed from the cluster.
fn health_response(kind: DaemonKind, state: &DaemonState) -> (StatusCode, String) {
    let (code, label) = match (state.phase, kind) {
        (DaemonPhase::Running, DaemonKind::Manager) if !state.problems.is_empty() => {
            return (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("{}\n", state.problems.join("\n")),
            );
        }
        (DaemonPhase::Running, _) => return (StatusCode::OK, "ok\n".to_owned()),
        (DaemonPhase::Waiting, _) => (StatusCode::OK, "waiting"),
        (DaemonPhase::Joining, DaemonKind::Agent) => (StatusCode::SERVICE_UNAVAILABLE, "no session"),
        (DaemonPhase::Joining, DaemonKind::Manager) => (StatusCode::SERVICE_UNAVAILABLE, "starting"),
        (DaemonPhase::Locked, _) => (StatusCode::SERVICE_UNAVAILABLE, "locked"),
        (DaemonPhase::Removed, _) => (StatusCode::GONE, "removed"),
    };
    (code, format!("{label}: {}\n", state.message))
}

async fn metrics_text(State(shared): State<HandlerState>) -> String {
    let collector = COLLECTOR.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let mut text = shared.metrics.map(|metrics| metrics.render()).unwrap_or_default();
    if let Some(collect) = collector {
        text.push_str(&collect().await);
    }
    text
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use axum::http::StatusCode;
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    use super::{HealthError, health_response, serve};
    use crate::command::{DaemonPhase, DaemonState};
    use crate::kind::DaemonKind;

    #[test]
    fn healthz_reports_phase_and_message() {
        let response = |phase, kind| {
            let message = "details".to_owned();
            let state = DaemonState {
                phase,
                message,
                ..DaemonState::default()
            };
            health_response(kind, &state)
        };
        let unavailable = StatusCode::SERVICE_UNAVAILABLE;
        assert_eq!(
            response(DaemonPhase::Waiting, DaemonKind::Agent),
            (StatusCode::OK, "waiting: details\n".to_owned())
        );
        assert_eq!(
            response(DaemonPhase::Joining, DaemonKind::Agent),
            (unavailable, "no session: details\n".to_owned())
        );
        assert_eq!(
            response(DaemonPhase::Joining, DaemonKind::Manager),
            (unavailable, "starting: details\n".to_owned())
        );
        assert_eq!(
            response(DaemonPhase::Running, DaemonKind::Manager),
            (StatusCode::OK, "ok\n".to_owned())
        );
        assert_eq!(
            response(DaemonPhase::Removed, DaemonKind::Agent),
            (StatusCode::GONE, "removed: details\n".to_owned())
        );
    }

    #[tokio::test]
    async fn rejects_a_non_loopback_address() {
        let (_state, state_receiver) = watch::channel(DaemonState::default());
        let address = "0.0.0.0:0".parse().unwrap();
        let result = serve(
            DaemonKind::Agent,
            address,
            None,
            state_receiver,
            CancellationToken::new(),
        )
        .await;
        assert_matches!(result, Err(HealthError::NotLoopback(_)));
    }
}

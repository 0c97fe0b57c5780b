//! Tests of the mirror against a fake manager with one task, `web.1`, which runs on the only node.

use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use futures::future::{BoxFuture, ready};
use futures::{Stream, stream};
use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::wire::{self, watch_event::What};
use tokio::sync::mpsc;
use tokio_stream::wrappers::{UnboundedReceiverStream, UnixListenerStream};
use tonic::Status;
use tonic::body::Body;
use tonic::server::{Grpc, NamedService};
use tonic_prost::ProstCodec;

use super::*;
use crate::page::Page;
use crate::usage::UsageHistory;

#[derive(Clone, Default)]
struct WatchedManager(Arc<Mutex<WatchedState>>);

#[derive(Default)]
struct WatchedState {
    index: u64,
    quorum_lost: bool,
    is_revoked: bool,
    role: &'static str,
    tasks: Vec<wire::TaskRow>,
    watch: Option<mpsc::UnboundedSender<Result<wire::WatchEvent, Status>>>,
    /// The methods of the list calls so far.
    lists: Vec<String>,
}

impl WatchedState {
    fn send(&self, before: Option<What>, what: What) {
        let event = |what| wire::WatchEvent {
            index: self.index,
            what: Some(what),
            ..Default::default()
        };
        let before = before.map(event).map(Box::new);
        let watch = self.watch.as_ref().unwrap();
        watch
            .send(Ok(wire::WatchEvent {
                before,
                ..event(what)
            }))
            .ok();
    }

    fn commit(&mut self, before: What, after: What) {
        self.index += 1;
        self.send(Some(before), after);
        self.send(None, What::Current(true));
    }
}

impl WatchedManager {
    fn state(&self) -> MutexGuard<'_, WatchedState> {
        self.0.lock().unwrap()
    }

    async fn run(&self, test: impl AsyncFnOnce(LiveCluster)) {
        self.state().tasks = vec![task(TaskState::Running)];
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("manager.sock");
        let incoming = UnixListenerStream::new(tokio::net::UnixListener::bind(&socket).unwrap());
        let server = tonic::transport::Server::builder().add_service(self.clone());
        tokio::spawn(server.serve_with_incoming(incoming));
        let session = Session {
            host: Some(format!("unix://{}", socket.display())),
            context: None,
            freshness: Freshness::Linearizable,
            idle: Default::default(),
        };
        let test = Box::pin(async { test(LiveCluster::start(&session).await.unwrap()).await });
        tokio::task::LocalSet::new().run_until(test).await;
    }
}

impl NamedService for WatchedManager {
    const NAME: &'static str = "shoal.v1.Control";
}

type PendingResponse = BoxFuture<'static, Result<http::Response<Body>, !>>;

impl tower::Service<http::Request<Body>> for WatchedManager {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = PendingResponse;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let mut state = self.state();
        let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
        if method.starts_with("List") {
            state.lists.push(method.clone());
        }
        match method.as_str() {
            _ if state.is_revoked => Box::pin(ready(Ok(Status::permission_denied("revoked").into_http()))),
            "Watch" => {
                let (sender, events) = mpsc::unbounded_channel();
                state.watch = Some(sender);
                state.send(None, What::Current(true));
                respond(request, UnboundedReceiverStream::new(events))
            }
            "GetClusterStatus" => {
                let status = wire::ClusterStatus {
                    spec: Some((&ClusterSpec::default()).into()),
                    level: shoal_proto::level::CURRENT.into(),
                    index: state.index,
                    quorum_lost: state.quorum_lost,
                    age_ms: if state.quorum_lost { 90_000 } else { 0 },
                    ..Default::default()
                };
                respond(request, stream::iter([Ok(status)]))
            }
            "WhoAmI" if state.quorum_lost => {
                Box::pin(ready(Ok(Status::unavailable("no quorum").into_http())))
            }
            "WhoAmI" => {
                let operator = OperatorRow {
                    role: state.role.to_owned(),
                    ..Default::default()
                };
                respond(request, stream::iter([Ok(operator)]))
            }
            "ListTaskPages" => {
                let (tasks, index) = (state.tasks.clone(), state.index);
                respond(
                    request,
                    stream::iter([Ok(wire::ListTasksResponse { tasks, index })]),
                )
            }
            _ => respond(request, stream::iter([Ok(())])),
        }
    }
}

/// Ignores the request's content. A unary response is a stream of one message.
fn respond<A: prost::Message + 'static>(
    request: http::Request<Body>,
    messages: impl Stream<Item = Result<A, Status>> + Send + 'static,
) -> PendingResponse {
    let mut response = Some(tonic::Response::new(messages));
    let handler =
        tower::service_fn(move |_: tonic::Request<()>| ready(Ok::<_, Status>(response.take().unwrap())));
    let mut grpc = Grpc::new(ProstCodec::<A, ()>::default());
    Box::pin(async move { Ok(grpc.server_streaming(handler, request).await) })
}

fn node_id() -> NodeId {
    NodeId::new(Timestamp::ZERO, 1)
}

fn node(state: NodeState) -> What {
    let mut node = Node {
        id: node_id(),
        meta: Default::default(),
        plan: Default::default(),
        status: Default::default(),
    };
    node.status.state = state;
    What::Node((&node).into())
}

fn task(state: TaskState) -> wire::TaskRow {
    let service = ServiceId::new(Timestamp::ZERO, 1);
    let revision = RevisionId::new(Timestamp::ZERO, 1);
    let mut task = Task {
        id: TaskId::new(Timestamp::ZERO, 1),
        meta: Default::default(),
        plan: TaskPlan::new(service, SlotKey::Number(1), revision, DesiredState::Running),
        status: TaskStatus {
            state,
            ..Default::default()
        },
    };
    task.plan.node = Some(node_id());
    wire::TaskRow {
        task: Some((&task).into()),
        service_name: "web".to_owned(),
        ..Default::default()
    }
}

/// Waits for a notification after which the condition holds.
async fn until(live: &LiveCluster, holds: impl Fn(&Snapshot) -> bool) {
    let mut changes = live.changes();
    while !holds(&live.snapshot()) {
        let changed = timeout(Duration::from_secs(10), changes.changed()).await;
        assert!(changed.is_ok(), "no change; {:?}", live.staleness());
    }
}

#[tokio::test]
async fn lists_only_what_a_change_concerns() {
    let manager = WatchedManager::default();
    let test = async |live: LiveCluster| {
        // A new role has no event. The probe finds it, and lists nothing.
        manager.state().lists.clear();
        manager.state().role = "viewer";
        manager.state().index += 1;
        until(&live, |now| now.operator.role == "viewer").await;
        assert!(manager.state().lists.is_empty());

        let [running, failed] = [TaskState::Running, TaskState::Failed].map(task).map(What::Task);
        manager.state().commit(running, failed.clone());
        until(&live, |now| {
            now.tasks().any(|row| row.task.status.state == TaskState::Failed)
        })
        .await;
        assert_eq!(manager.state().lists, ["ListNodes", "ListServices"]);
        assert_eq!(live.snapshot().events[0].name, "web.1");

        manager.state().commit(failed, What::Deleted(Default::default()));
        until(&live, |now| now.tasks_on(node_id()).count() == 0).await;
    };
    manager.run(test).await;
}

#[tokio::test]
async fn reads_tasks_again_after_a_node_failure_or_missed_events() {
    let manager = WatchedManager::default();
    let test = async |live: LiveCluster| {
        manager.state().tasks[0].unknown_since_ms = Some(1);
        manager
            .state()
            .commit(node(NodeState::Ready), node(NodeState::Down));
        until(&live, |now| now.tasks().any(|row| row.unknown_since.is_some())).await;

        manager.state().tasks.clear();
        manager.state().send(None, What::Resync(true));
        until(&live, |now| now.tasks().count() == 0).await;
    };
    manager.run(test).await;
}

#[tokio::test]
async fn reports_the_age_of_its_data_without_a_quorum() {
    let manager = WatchedManager::default();
    manager.state().quorum_lost = true;
    let test = async |live: LiveCluster| {
        let staleness = live.staleness().unwrap();
        assert!(
            staleness.reason == "no quorum" && staleness.age_ms >= 90_000,
            "{staleness:?}"
        );
        assert_eq!(live.snapshot().tasks().count(), 1);

        manager.state().quorum_lost = false;
        until(&live, |_| live.staleness().is_none()).await;
        // A silent connection causes no error, but the last confirmation ages.
        live.state.borrow_mut().confirmed_at = Timestamp::ZERO;
        assert!(live.staleness().is_some());

        manager.state().quorum_lost = true;
        manager.state().watch = None;
        until(&live, |now| now.status.quorum_lost).await;
        assert_eq!(live.staleness().unwrap().reason, "no quorum");
    };
    manager.run(test).await;
}

#[tokio::test]
async fn shows_no_page_and_keeps_no_value_after_a_revocation() {
    let manager = WatchedManager::default();
    let test = async |live: LiveCluster| {
        let usage = UsageHistory::start(&live);
        live.cache.store("key", async { Ok(1_u8) }).await;
        manager.state().is_revoked = true;
        until(&live, |_| live.check_access().is_err()).await;
        let page = Page::Overview;
        let error = Box::pin(page.render(&live, &usage)).await.unwrap_err();
        assert!(error.to_string().starts_with("revoked"), "{error}");
        assert_eq!(live.cache.last_value::<u8>("key"), None);

        // The managers also end the watch of an operator whose rights are only reduced.
        manager.state().is_revoked = false;
        until(&live, |_| live.check_access().is_ok()).await;
    };
    manager.run(test).await;
}

#[tokio::test]
async fn a_slow_read_continues_after_the_page_and_is_shared() {
    let test = async |live: LiveCluster| {
        let (respond, response) = tokio::sync::oneshot::channel::<u8>();
        assert!(
            live.cached("key", async move |_| Ok(response.await?))
                .await
                .is_err()
        );
        assert!(live.cached("key", async |_| Ok(2_u8)).await.is_err());
        respond.send(1).unwrap();
        until(&live, |_| live.cache.last_value("key") == Some(Rc::new(1_u8))).await;
    };
    WatchedManager::default().run(test).await;
}

//! Tests that the session client accepts a message above the usual gRPC size limit, `CALL_BYTES_MAX`. A stub
//! of the dispatcher, the managers' service for agents, sends a large network view: the list of task
//! addresses (endpoints) that a node routes traffic to.

use std::pin::Pin;

use futures::Stream;
use prost::Message as _;
use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_proto::limits::{CALL_BYTES_MAX, SESSION_BYTES_MAX};
use shoal_proto::net::view::{Endpoint, EndpointState, ViewChange};
use shoal_proto::time::Timestamp;
use shoal_proto::wire::dispatcher_server::{Dispatcher, DispatcherServer};
use shoal_proto::wire::{self, session_down::Message};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status, Streaming};

use super::client;

/// More endpoints than one node's view holds in a large cluster.
const ENDPOINTS: u32 = 20_000;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A dispatcher that sends this message at the start of each session.
struct StubDispatcher(wire::SessionDown);

#[tonic::async_trait]
impl Dispatcher for StubDispatcher {
    type SessionStream = ResponseStream<wire::SessionDown>;
    type FetchContentStream = ResponseStream<wire::ContentChunk>;
    type BulkStream = ResponseStream<wire::BulkDown>;

    async fn session(
        &self,
        _up: Request<Streaming<wire::SessionUp>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let responses = futures::stream::iter([Ok(self.0.clone())]);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn heartbeat(
        &self,
        _beat: Request<wire::HeartbeatRequest>,
    ) -> Result<Response<wire::HeartbeatResponse>, Status> {
        Err(Status::unimplemented("only sessions"))
    }

    async fn fetch_content(
        &self,
        _request: Request<wire::FetchContentRequest>,
    ) -> Result<Response<Self::FetchContentStream>, Status> {
        Err(Status::unimplemented("only sessions"))
    }

    async fn copy_image(
        &self,
        _request: Request<wire::CopyImageRequest>,
    ) -> Result<Response<wire::ImageCopied>, Status> {
        Err(Status::unimplemented("only sessions"))
    }

    async fn bulk(
        &self,
        _up: Request<Streaming<wire::BulkUp>>,
    ) -> Result<Response<Self::BulkStream>, Status> {
        Err(Status::unimplemented("only sessions"))
    }
}

/// Returns a view of `ENDPOINTS` endpoints, ten for each service, each with addresses on two networks.
fn large_view() -> ViewChange {
    let mut view = ViewChange::empty(NodeId::new(Timestamp::from_ms(1), 1));
    let networks = [1, 2].map(|n| NetworkId::new(Timestamp::from_ms(2), n));
    for n in 0..ENDPOINTS {
        let endpoint = Endpoint {
            is_preview: false,
            is_lost: false,
            standby: None,
            names: Vec::new(),
            service: ServiceId::new(Timestamp::from_ms(3), (n / 10).into()),
            slot: Some(u64::from(n % 10)),
            node: view.node,
            addresses: networks.map(|network| (network, (0x0a80_0000 + n).into())).into(),
            aliases: networks
                .map(|network| (network, vec![format!("name-{n}")]))
                .into(),
            mesh: Some(networks[0]),
            state: EndpointState::Ready,
            earlier_ports: None,
        };
        let task = TaskId::new(Timestamp::from_ms(4), n.into());
        view.endpoints.changed.insert(task, endpoint);
    }
    view
}

#[tokio::test]
async fn receives_a_view_of_twenty_thousand_endpoints() {
    let view = large_view();
    let set = wire::Assignments {
        complete: true,
        view: Some((&view).into()),
        ..wire::Assignments::default()
    };
    let bytes = set.encoded_len();
    assert!((CALL_BYTES_MAX..SESSION_BYTES_MAX).contains(&bytes), "{bytes}");
    let dispatcher = StubDispatcher(wire::SessionDown {
        message: Some(Message::Assignments(set)),
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let server = DispatcherServer::new(dispatcher).max_encoding_message_size(SESSION_BYTES_MAX);
    let serving = Server::builder().add_service(server);
    tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
    let channel = Channel::from_shared(format!("http://{address}")).expect("an address");
    let channel = channel.connect().await.expect("the server is listening");
    let requests = futures::stream::iter([wire::SessionUp::default()]);
    let mut down = client(channel)
        .session(requests)
        .await
        .expect("a session")
        .into_inner();
    let first = down
        .message()
        .await
        .expect("the client accepts the large message")
        .expect("a message");
    let Some(Message::Assignments(set)) = first.message else {
        panic!("expected an assignments message");
    };
    let decoded = ViewChange::try_from(set.view.expect("a view")).expect("the view is valid");
    assert_eq!(decoded, view);
}

#[test]
fn broken_connection_is_not_reported_as_a_rejection() {
    let is_lost = |status| {
        matches!(
            super::disconnect_reason("h1", status),
            super::DisconnectReason::Lost(_)
        )
    };
    assert!(is_lost(tonic::Status::from_error(
        std::io::Error::other("reset").into()
    )));
    assert!(!is_lost(tonic::Status::permission_denied("removed")));
}

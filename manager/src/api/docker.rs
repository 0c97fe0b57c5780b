//! Serves the Docker API on the gRPC port and the local socket, under a path prefix.
//!
//! This layer is the outermost one. It hands a Docker request to `shoal-docker-api`, together with a gRPC client that
//! calls the layers below it with the request's own connection. Each of those calls is therefore authorized, forwarded
//! to the leader and audited as if the caller had made it directly.

use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Either, ready};
use http::StatusCode;
use shoal_docker_api::response::{ApiError, Response};
use shoal_docker_api::{Cluster, PATH_PREFIX};
use shoal_identity::{Caller, ConnectionPeer, Principal};
use shoal_proto::wire::DOCKER_SOCKET_METADATA;
use tonic::body::Body;
use tower::{Layer, Service, ServiceExt as _};

/// A tower layer that serves the Docker API, and passes all other requests on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DockerApiLayer;

impl<S> Layer<S> for DockerApiLayer {
    type Service = DockerApiService<S>;

    fn layer(&self, grpc: S) -> Self::Service {
        DockerApiService { grpc }
    }
}

/// The service that [`DockerApiLayer`] creates.
#[derive(Debug, Clone)]
pub(crate) struct DockerApiService<S> {
    grpc: S,
}

impl<S> Service<http::Request<Body>> for DockerApiService<S>
where
    S: Service<http::Request<Body>, Response = Response, Error = !> + Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
    type Response = Response;
    type Error = !;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response, !>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.grpc.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if !request.uri().path().starts_with(PATH_PREFIX) {
            return Either::Left(self.grpc.call(request));
        }
        let peer = request.extensions().get::<ConnectionPeer>();
        let Some(peer) = peer
            .filter(|peer| Caller::from_peer(peer).principal != Principal::Anonymous)
            .cloned()
        else {
            let error = ApiError::new(
                StatusCode::UNAUTHORIZED,
                "the request needs a certificate of this cluster",
            );
            return Either::Right(ready(Ok(error.into_response())).boxed());
        };
        let node = Caller::from_peer(&peer).node().ok();
        let socket = request.headers().get(DOCKER_SOCKET_METADATA).cloned();
        let grpc = self.grpc.clone();
        let cluster = Cluster::new(node, move |mut call| {
            call.extensions_mut().insert(peer.clone());
            if let Some(socket) = &socket {
                call.headers_mut().insert(DOCKER_SOCKET_METADATA, socket.clone());
            }
            grpc.clone().oneshot(call).boxed()
        });
        Either::Right(shoal_docker_api::handle(cluster, request).map(Ok).boxed())
    }
}

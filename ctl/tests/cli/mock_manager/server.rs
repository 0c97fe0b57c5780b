//! A gRPC server that stands in for a manager. It handles every method as raw bytes, so a test supplies only
//! the responses that it needs.

use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use prost::bytes::{Buf as _, BufMut as _};
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status, Streaming};

/// Maps a gRPC method name to an encoded response. Empty bytes decode as the default message.
pub(super) type Responder = dyn Fn(&str) -> Result<Vec<u8>, Status> + Send + Sync;

/// A mock manager that serves canned responses and records the requests.
#[derive(Clone)]
pub(super) struct MockManager {
    pub(super) responder: Arc<Responder>,
    /// The directory in which the last request of each method is saved, in a file named after the method.
    /// The messages of a stream are concatenated.
    pub(super) requests_dir: PathBuf,
}

impl NamedService for MockManager {
    const NAME: &'static str = "shoal.v1.Control";
}

impl tower::Service<http::Request<Body>> for MockManager {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = request.uri().path().rsplit('/').next().unwrap_or_default();
        let response = (self.responder)(method);
        let recorded = self.requests_dir.join(method);
        Box::pin(async move {
            let handler =
                tower::service_fn(move |received| record(received, recorded.clone(), response.clone()));
            Ok(Grpc::new(RawCodec).client_streaming(handler, request).await)
        })
    }
}

async fn record(
    request: Request<Streaming<Vec<u8>>>,
    path: PathBuf,
    response: Result<Vec<u8>, Status>,
) -> Result<Response<Vec<u8>>, Status> {
    let messages = request.into_inner().try_concat().await?;
    // The directory may already be deleted if the CLI exited without waiting for the response.
    std::fs::write(path, messages).ok();
    response.map(Response::new)
}

/// A gRPC codec that passes messages through as bytes.
#[derive(Debug, Clone, Copy)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut bytes = vec![0; from.remaining()];
        from.copy_to_slice(&mut bytes);
        Ok(Some(bytes))
    }
}

/// Serves the daemon's local API from the same responder.
#[derive(Clone)]
pub(super) struct MockDaemon(pub(super) MockManager);

impl NamedService for MockDaemon {
    const NAME: &'static str = "shoal.v1.Local";
}

impl tower::Service<http::Request<Body>> for MockDaemon {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.call(request)
    }
}

//! Relays the streams of `docker exec`, so that a slow client receives the whole output or an error.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use http::Request;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use shoal_docker_api::split_version;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;
use tonic::body::Body;

use crate::engine::EngineError;
use crate::engine::docker::whole_output;
use crate::engine::exec::ExecOutput;

/// The start of a frame with an error of the server. The docker CLI prints the payload and fails.
const ERROR_FRAME: [u8; 4] = [3, 0, 0, 0];

pub(super) struct ExecRelay {
    socket: PathBuf,
    id: String,
    started_at: Instant,
}

impl ExecRelay {
    /// Returns a relay if the request starts an exec instance.
    pub(super) fn for_request(socket: &Path, request: &Request<Body>) -> Option<Self> {
        let path = split_version(request.uri().path()).1;
        let id = path.strip_prefix("/exec/")?.strip_suffix("/start")?;
        Some(Self {
            socket: socket.to_owned(),
            id: id.to_owned(),
            started_at: Instant::now(),
        })
    }

    /// Relays the output to a client that did not upgrade the connection.
    pub(super) fn body(self, body: Incoming) -> Body {
        let output = self.output(body.into_data_stream().boxed());
        Body::new(StreamBody::new(
            output.map(|bytes| Ok::<_, !>(Frame::data(bytes))),
        ))
    }

    pub(super) async fn tunnel(self, client: TokioIo<Upgraded>, engine: TokioIo<Upgraded>) -> io::Result<()> {
        let (mut from_client, mut to_client) = tokio::io::split(client);
        let (from_engine, mut to_engine) = tokio::io::split(engine);
        let source = stream::try_unfold(from_engine, |mut from_engine| async move {
            let mut bytes = BytesMut::with_capacity(CHUNK_BYTES_MAX);
            let count = from_engine.read_buf(&mut bytes).await?;
            io::Result::Ok((count > 0).then(|| (bytes.freeze(), from_engine)))
        });
        let mut chunks = self.output(source.boxed());
        let output = async {
            while let Some(bytes) = chunks.next().await {
                to_client.write_all(&bytes).await?;
            }
            to_client.shutdown().await
        };
        let input = async {
            // A command may exit without reading its input. Its output must still arrive.
            tokio::io::copy(&mut from_client, &mut to_engine).await.ok();
            to_engine.shutdown().await.ok();
            io::Result::Ok(())
        };
        tokio::try_join!(output, input).map(drop)
    }

    /// Passes on the Engine's bytes with their frame headers, and appends an error in the same format.
    fn output<E: Display + 'static>(
        self,
        source: BoxStream<'static, Result<Bytes, E>>,
    ) -> BoxStream<'static, Bytes> {
        let source = source.map(|item| match item {
            Ok(bytes) => Ok(ExecOutput { stderr: false, bytes }),
            Err(error) => Err(EngineError::Unreachable(error.to_string())),
        });
        let (chunks, _) = whole_output(&self.socket, self.id, self.started_at, source.boxed());
        let mut has_frames = None;
        let encoded = chunks.map(move |item| match item {
            Ok(chunk) => {
                has_frames.get_or_insert(matches!(chunk.bytes[..], [1 | 2, 0, 0, 0, ..]));
                chunk.bytes
            }
            // The broken connection may have ended within a frame. The client's request for the exit code fails.
            Err(EngineError::Unreachable(_)) => Bytes::new(),
            Err(error) if has_frames == Some(true) => {
                let text = error.to_string();
                [
                    &ERROR_FRAME[..],
                    &(text.len() as u32).to_be_bytes(),
                    text.as_bytes(),
                ]
                .concat()
                .into()
            }
            Err(error) => format!("\r\n{error}\r\n").into(),
        });
        encoded.boxed()
    }
}

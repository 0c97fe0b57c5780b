//! An HTTP client for the origin's Docker Engine, on a local socket or through SSH.
//!
//! Responses are read into the types of `view.rs`.

use std::cell::RefCell;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt as _;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_client::ssh::{Destination, Prompts};
use shoal_docker_api::engine::{self, EngineConnection};
use shoal_proto::value::InvalidValue;
use tokio::net::UnixStream;
use tonic::body::Body;

use crate::view::{CreatedObject, EngineInfo};
use shoal_hosts::remote_shell::RemoteShell;

const SOCKET: &str = "/var/run/docker.sock";
/// A label of every network that an agent has created.
pub(crate) const AGENT_LABEL: &str = "io.shoal.cluster";
/// Longer than the 20 s after which a Swarm manager reports that it has no quorum.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineAddress {
    Socket(String),
    Ssh(Destination),
}

impl EngineAddress {
    /// Returns the start of a `shoal migrate` command for this Engine.
    pub fn command(&self, verb: &str) -> String {
        match *self == Self::default() {
            true => format!("shoal migrate {verb}"),
            false => format!(
                "shoal migrate {verb} --from {}",
                shell_words::quote(&self.to_string())
            ),
        }
    }
}

impl Default for EngineAddress {
    fn default() -> Self {
        Self::Socket(SOCKET.to_owned())
    }
}

impl FromStr for EngineAddress {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        match text.strip_prefix("unix://") {
            Some(path) => Ok(Self::Socket(path.to_owned())),
            None => text.parse().map(Self::Ssh),
        }
    }
}

impl fmt::Display for EngineAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) => write!(f, "unix://{path}"),
            Self::Ssh(destination) => destination.fmt(f),
        }
    }
}

/// A response with an error status.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct EngineRefusal {
    status: StatusCode,
    message: String,
}

enum Transport {
    Socket(String),
    Ssh(Box<RemoteShell>),
}

pub struct Engine {
    pub address: EngineAddress,
    /// The response to `GET /info` at the time of the connection.
    pub(crate) info: EngineInfo,
    transport: Transport,
    idle: RefCell<Vec<EngineConnection>>,
}

impl Engine {
    pub async fn connect(address: &EngineAddress) -> anyhow::Result<Self> {
        let transport = match address {
            EngineAddress::Socket(path) => Transport::Socket(path.clone()),
            EngineAddress::Ssh(destination) => {
                let shell = RemoteShell::open_for(destination, SOCKET, Prompts::detect()).await;
                Transport::Ssh(Box::new(
                    shell.with_context(|| format!("cannot log in to {destination}"))?,
                ))
            }
        };
        let mut engine = Self {
            address: address.clone(),
            info: EngineInfo::default(),
            transport,
            idle: RefCell::default(),
        };
        engine.info = engine.get("/info").await.map_err(|error| {
            anyhow!("{error:#}; run this as root on a Swarm manager or on the Compose project's host, or name that host with --from USER@HOST")
        })?;
        Ok(engine)
    }

    pub(crate) fn hostname(&self) -> &str {
        &self.info.name
    }

    /// Returns the Engine's node id, which is empty outside a Swarm.
    pub(crate) fn swarm_node(&self) -> &str {
        &self.info.swarm.node
    }

    pub(crate) fn is_in_swarm(&self) -> bool {
        !["", "inactive"].contains(&self.info.swarm.local_node_state.as_str())
    }

    pub(crate) fn is_swarm_manager(&self) -> bool {
        self.info.swarm.control_available
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let body = self.send(Request::get(path), Vec::new()).await?;
        serde_json::from_slice(&body)
            .with_context(|| format!("the Engine's response to GET {path} is incomplete or invalid"))
    }

    /// Like [`Self::get`], for an object that may not exist.
    pub(crate) async fn find<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<Option<T>> {
        unless_missing(self.get(path).await)
    }

    /// Returns the id of the new object.
    pub(crate) async fn create(&self, path: &str, body: &Value) -> anyhow::Result<String> {
        let created: CreatedObject = serde_json::from_slice(&self.post(path, body).await?)
            .with_context(|| format!("the Engine's response to POST {path} has no id"))?;
        Ok(created.id)
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> anyhow::Result<Bytes> {
        let body = if body.is_null() {
            Vec::new()
        } else {
            body.to_string().into()
        };
        self.send(Request::post(path), body).await
    }

    /// Succeeds also if the object does not exist.
    pub(crate) async fn delete(&self, path: &str) -> anyhow::Result<()> {
        unless_missing(self.send(Request::delete(path), Vec::new()).await).map(drop)
    }

    pub(crate) async fn send(&self, request: http::request::Builder, body: Vec<u8>) -> anyhow::Result<Bytes> {
        let request = engine::request(request, body)?;
        // A container's own grace period limits its stop.
        let is_stop = request.method() == Method::POST && request.uri().path().ends_with("/stop");
        let exchange = tokio::time::timeout(
            if is_stop { Duration::MAX } else { REQUEST_TIMEOUT },
            self.exchange(request),
        )
        .await;
        let exchange =
            exchange.unwrap_or_else(|_| Err(anyhow!("no response in {} s", REQUEST_TIMEOUT.as_secs())));
        let (status, body) =
            exchange.with_context(|| format!("cannot reach the Docker Engine at {}", self.address))?;
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            return Ok(body);
        }
        let message = engine::error_message(status, &body);
        // Errors from Swarm start with `rpc error: code = Unknown desc = `.
        let message = message.rsplit("desc = ").next().unwrap_or_default().to_owned();
        Err(EngineRefusal { status, message }.into())
    }

    async fn exchange(&self, request: Request<Body>) -> anyhow::Result<(StatusCode, Bytes)> {
        let mut connection = self.connection().await?;
        let (head, body) = connection.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        self.idle.borrow_mut().push(connection);
        Ok((head.status, body))
    }

    async fn connection(&self) -> anyhow::Result<EngineConnection> {
        let idle = self.idle.borrow_mut().pop();
        if let Some(mut connection) = idle
            && connection.ready().await.is_ok()
        {
            return Ok(connection);
        }
        let stream = match &self.transport {
            Transport::Socket(path) => UnixStream::connect(path).await?,
            Transport::Ssh(shell) => {
                shell
                    .stream(&[
                        "docker",
                        "--host",
                        &format!("unix://{SOCKET}"),
                        "system",
                        "dial-stdio",
                    ])
                    .await?
            }
        };
        Ok(engine::connect(stream).await?)
    }
}

fn unless_missing<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error)
            if error
                .downcast_ref::<EngineRefusal>()
                .is_some_and(|refusal| refusal.status == StatusCode::NOT_FOUND) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Encodes a name or a filter for a URL.
pub(crate) fn encoded(value: impl ToString) -> String {
    utf8_percent_encode(&value.to_string(), NON_ALPHANUMERIC).to_string()
}

//! One task as the proxy sees it: its pool of connections, its reachability and its error count.
//!
//! A connection carries one request at a time, even with HTTP/2, so clients never share a flow control window. The
//! task's agent waits for these connections before it stops the task, so an unlisted task keeps no idle ones.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustix::net::sockopt;
use shoal_proto::ingress::proxy::RoutedTask;
use shoal_proto::ingress::{ClosedPort, TaskResponses};
use tokio::net::TcpStream;

use crate::limits::{
    ACKNOWLEDGE_TIMEOUT, AVOID_TIME, BUFFER_BYTES_MAX, CLOSED_PORT_TIME, CONNECT_TIMEOUT, HEAD_BYTES_MAX,
    HEADERS_MAX, POOL_FRESH_TIME, POOL_IDLE_TIMEOUT, STALL_TIMEOUT,
};
use crate::lock;
use crate::log::Throttle;
use crate::request_body::RequestBody;
use crate::stall::StallGuard;
use crate::sticky;
use crate::task_stream::TaskStream;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    /// HTTP/1.1 for requests that fit the task's receive buffer. `TCP_USER_TIMEOUT` detects a dead node early.
    Small,
    /// HTTP/1.1 for uploads and WebSockets, where that option would also cut off a task that pauses its reading.
    Streaming,
    Grpc,
}

/// The properties that make two connections to a task interchangeable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct PoolKey {
    pub(crate) port: u16,
    pub(crate) transport: Transport,
    pub(crate) timeout: Duration,
}

pub(crate) enum TaskConnection {
    Http1(http1::SendRequest<RequestBody>),
    Http2(http2::SendRequest<RequestBody>),
}

impl TaskConnection {
    /// The error returns the request if none of it was sent.
    pub(crate) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, Box<TrySendError<Request<RequestBody>>>> {
        Ok(match self {
            Self::Http1(sender) => sender.try_send_request(request).await?,
            Self::Http2(sender) => sender.try_send_request(request).await?,
        })
    }

    fn is_ready(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_ready(),
            Self::Http2(sender) => sender.is_ready(),
        }
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_closed(),
            Self::Http2(sender) => sender.is_closed(),
        }
    }
}

pub(crate) struct Backend {
    pub(crate) task: RoutedTask,
    /// The task's name in a sticky cookie.
    pub(crate) token: u64,
    pub(crate) warnings: Throttle,
    pub(crate) has_served_grpc: AtomicBool,
    state: Mutex<BackendState>,
}

#[derive(Default)]
struct BackendState {
    is_listed: bool,
    /// The most recently used connection is last.
    idle: Vec<IdleConnection>,
    avoided_since: Option<Instant>,
    /// The last refusal of each port.
    refused_at: BTreeMap<u16, Instant>,
    responses: u64,
    errors: u64,
}

struct IdleConnection {
    key: PoolKey,
    connection: TaskConnection,
    since: Instant,
}

impl Backend {
    pub(crate) fn new(task: RoutedTask) -> Arc<Self> {
        Arc::new(Self {
            task,
            token: sticky::token(&task.id.to_string()),
            warnings: Throttle::new(),
            has_served_grpc: AtomicBool::new(false),
            state: Mutex::default(),
        })
    }

    pub(crate) fn set_listed(&self, is_listed: bool) {
        let mut state = lock(&self.state);
        state.is_listed = is_listed;
        if !is_listed {
            state.idle.clear();
        }
    }

    pub(crate) fn close_idle_connections(&self) {
        lock(&self.state)
            .idle
            .retain(|idle| idle.since.elapsed() < POOL_IDLE_TIMEOUT);
    }

    pub(crate) fn avoid(&self) {
        lock(&self.state).avoided_since = Some(Instant::now());
    }

    pub(crate) fn is_avoided(&self) -> bool {
        lock(&self.state)
            .avoided_since
            .is_some_and(|since| since.elapsed() < AVOID_TIME)
    }

    pub(crate) fn count(&self, is_error: bool) {
        let mut state = lock(&self.state);
        state.responses += 1;
        state.errors += u64::from(is_error);
    }

    pub(crate) fn take_responses(&self) -> Option<TaskResponses> {
        let mut state = lock(&self.state);
        (state.responses > 0).then(|| TaskResponses {
            task: self.task.id,
            total: std::mem::take(&mut state.responses),
            errors: std::mem::take(&mut state.errors),
        })
    }

    pub(crate) fn closed_ports(&self) -> Vec<ClosedPort> {
        let (refused_at, task) = (&mut lock(&self.state).refused_at, self.task.id);
        refused_at.retain(|_, at| at.elapsed() < CLOSED_PORT_TIME);
        refused_at.keys().map(|&port| ClosedPort { task, port }).collect()
    }

    /// Connects to the closed ports again, so that their report stays true without further requests.
    pub(crate) fn probe_closed_ports(self: &Arc<Self>) {
        let state = lock(&self.state);
        for &port in state.refused_at.keys().filter(|_| state.is_listed) {
            let (backend, transport, timeout) = (self.clone(), Transport::Small, STALL_TIMEOUT);
            tokio::spawn(async move {
                drop(
                    backend
                        .connect(PoolKey {
                            port,
                            transport,
                            timeout,
                        })
                        .await,
                )
            });
        }
    }

    /// Skips the connections that are still finishing their previous request.
    pub(crate) fn take_idle(&self, key: PoolKey, is_replayable: bool) -> Option<TaskConnection> {
        let pool = &mut lock(&self.state).idle;
        let index = pool
            .iter()
            .rposition(|idle| idle.key == key && idle.connection.is_ready())
            .filter(|index| is_replayable || pool[*index].since.elapsed() < POOL_FRESH_TIME);
        if index.is_none() {
            pool.retain(|idle| !idle.connection.is_closed());
        }
        Some(pool.remove(index?).connection)
    }

    pub(crate) async fn connect(&self, key: PoolKey) -> io::Result<TaskConnection> {
        let address = SocketAddr::from((self.task.address, key.port));
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await?;
        let stream = stream.inspect_err(|error| {
            if error.kind() == io::ErrorKind::ConnectionRefused {
                lock(&self.state).refused_at.insert(key.port, Instant::now());
            }
        })?;
        lock(&self.state).refused_at.remove(&key.port);
        stream.set_nodelay(true)?;
        // Probes detect a node that dies after it has acknowledged the request.
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, ACKNOWLEDGE_TIMEOUT / 2)?;
        sockopt::set_tcp_keepintvl(&stream, Duration::from_secs(2))?;
        if key.transport == Transport::Small {
            sockopt::set_tcp_user_timeout(&stream, ACKNOWLEDGE_TIMEOUT.as_millis() as u32)?;
        }
        let stream = TokioIo::new(StallGuard::new(TaskStream(stream), key.timeout));
        if key.transport == Transport::Grpc {
            let (sender, driver) = http2::Builder::new(TokioExecutor::new())
                .max_header_list_size(HEAD_BYTES_MAX as u32)
                .initial_stream_window_size(2 * BUFFER_BYTES_MAX as u32)
                .max_send_buf_size(BUFFER_BYTES_MAX)
                .handshake(stream)
                .await
                .map_err(io::Error::other)?;
            tokio::spawn(driver);
            return Ok(TaskConnection::Http2(sender));
        }
        let (sender, driver) = http1::Builder::new()
            .max_buf_size(BUFFER_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            .handshake(stream)
            .await
            .map_err(io::Error::other)?;
        tokio::spawn(driver.with_upgrades());
        Ok(TaskConnection::Http1(sender))
    }
}

/// A connection that carries a response. It returns to the pool when dropped; hyper closes it if the response was cut short.
pub(crate) struct Lease {
    backend: Arc<Backend>,
    key: PoolKey,
    connection: Option<TaskConnection>,
}

impl Lease {
    pub(crate) const fn new(backend: Arc<Backend>, key: PoolKey, connection: TaskConnection) -> Self {
        Self {
            backend,
            key,
            connection: Some(connection),
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut state = lock(&self.backend.state);
        if let Some(connection) = self
            .connection
            .take_if(|connection| state.is_listed && !connection.is_closed())
        {
            state.idle.push(IdleConnection {
                key: self.key,
                connection,
                since: Instant::now(),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_probe_finds_that_a_port_has_opened() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let backend = Backend::new(RoutedTask {
            id: "0".repeat(25).parse().unwrap(),
            address: [127, 0, 0, 1].into(),
            earlier_ports: None,
        });
        backend.set_listed(true);
        lock(&backend.state)
            .refused_at
            .insert(listener.local_addr().unwrap().port(), Instant::now());
        backend.probe_closed_ports();
        while Arc::strong_count(&backend) > 1 {
            tokio::task::yield_now().await;
        }
        assert!(backend.closed_ports().is_empty());
    }

    #[tokio::test]
    async fn an_unlisted_task_pools_nothing() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let key = PoolKey {
            port: listener.local_addr().unwrap().port(),
            transport: Transport::Small,
            timeout: STALL_TIMEOUT,
        };
        let backend = Backend::new(RoutedTask {
            id: "0".repeat(25).parse().unwrap(),
            address: [127, 0, 0, 1].into(),
            earlier_ports: None,
        });
        let lease = async || Lease::new(backend.clone(), key, backend.connect(key).await.unwrap());
        backend.set_listed(true);
        let busy = lease().await;
        drop(lease().await);
        assert_eq!(lock(&backend.state).idle.len(), 1);
        backend.set_listed(false);
        drop(busy);
        assert!(lock(&backend.state).idle.is_empty());
    }
}

//! The proxy's limits. None of them bounds the size of a body or the duration of a request that makes progress.

use std::time::Duration;

/// The size of the first line and the headers of a request.
pub(crate) const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The number of header lines of an HTTP/1 request or response.
pub(crate) const HEADERS_MAX: usize = 256;
/// The data that one direction of an HTTP/1 connection, or one HTTP/2 response, buffers for a slow receiver.
pub(crate) const BUFFER_BYTES_MAX: usize = 128 * 1024;

/// The connections of all clients. Further ones wait in the kernel's queue.
pub(crate) const CONNECTIONS_MAX: u64 = 20_000;
/// The connections of one IPv4 address or IPv6 /64, unless it is a trusted proxy.
pub(crate) const CLIENT_CONNECTIONS_MAX: usize = 1_024;
/// The open requests of such a client. Each one occupies a connection to a task.
pub(crate) const CLIENT_REQUESTS_MAX: usize = 4_096;
/// The open requests of one HTTP/2 connection.
pub(crate) const STREAMS_MAX: u32 = 128;

/// The time for a PROXY protocol header, for the first byte after it, and for the TLS handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for the headers of a connection's first request.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time from a response to the end of the next request's headers. Load balancers expect more than 60 s.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(75);
/// The longest pause in a request's body, except with gRPC.
pub(crate) const UPLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time in which a request or a WebSocket moves no data in either direction, unless its route sets another.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The time that a request waits for its turn to have a password checked.
pub(crate) const PASSWORD_QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time to connect to a task. It allows for one lost SYN.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The time in which a task's node must acknowledge a small request.
pub(crate) const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which an unreachable task is the last choice.
pub(crate) const AVOID_TIME: Duration = Duration::from_secs(10);
/// The time for which a refused connection is reported, unless a later one succeeds.
pub(crate) const CLOSED_PORT_TIME: Duration = Duration::from_secs(60);
/// The number of tasks that one request tries.
pub(crate) const ATTEMPTS_MAX: usize = 5;
/// The idle time of a connection to a task.
pub(crate) const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for a request that cannot be sent again. It fails if the task closes the connection at that moment, as gunicorn
/// does after 2 s.
pub(crate) const POOL_FRESH_TIME: Duration = Duration::from_millis(500);

/// The time without an agent after which the routes count as stale. An agent's restart is shorter.
pub(crate) const AGENT_ABSENCE_MAX: Duration = Duration::from_secs(15);

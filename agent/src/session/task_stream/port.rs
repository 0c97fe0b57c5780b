//! Connects to a port from inside a container's network namespace, and relays the connection.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use rustix::net::sockopt::set_socket_linger;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::engine::ObservedContainer;
use crate::network::create_in_namespace;
use crate::session::bulk::{BulkInput, Responder};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Tries loopback first, and then the container's own addresses.
pub(super) async fn connect(container: &ObservedContainer, port: u16) -> Result<TcpStream> {
    let pid = container.pid.context("the task's container is not running")?;
    let namespace = File::open(format!("/proc/{pid}/ns/net"))
        .map_err(|error| anyhow!("cannot open the task's network namespace: {error}"))?;
    let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let mut first_error = None;
    for address in loopback.into_iter().chain(container.addresses.values().copied()) {
        let attempt = async {
            socket_in(&namespace, address)?
                .connect((address, port).into())
                .await
        };
        match timeout(CONNECT_TIMEOUT, attempt)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
        {
            Ok(stream) => return Ok(stream),
            Err(error) => first_error = first_error.or(Some(error.kind())),
        }
    }
    match first_error.unwrap_or(io::ErrorKind::ConnectionRefused) {
        io::ErrorKind::ConnectionRefused => bail!(
            "nothing listens on TCP port {port} in the task: use the container's port, not a published one"
        ),
        other => bail!("cannot connect to port {port} in the task: {other}"),
    }
}

/// Creates a socket for the family of `address`.
fn socket_in(namespace: &File, address: IpAddr) -> io::Result<TcpSocket> {
    create_in_namespace(namespace, || match address {
        IpAddr::V4(_) => TcpSocket::new_v4(),
        IpAddr::V6(_) => TcpSocket::new_v6(),
    })
}

/// Copies data in both directions until both have ended. A half-close is passed on, and any other end is a reset.
pub(super) async fn relay(
    mut stream: TcpStream,
    out: &Responder,
    mut input: mpsc::Receiver<BulkInput>,
) -> Result<()> {
    stream.set_nodelay(true)?;
    stream.set_zero_linger()?;
    out.open().await?;
    let (mut reader, mut writer) = stream.split();
    let reset = |error: io::Error| anyhow!("the task ended the connection: {}", error.kind());
    let sending = async {
        while let Some(BulkInput::Chunk(bytes)) = input.recv().await {
            writer.write_all(&bytes).await?;
        }
        writer.shutdown().await
    };
    let receiving = async {
        let mut bytes = vec![0; CHUNK_BYTES_MAX];
        loop {
            let length = reader.read(&mut bytes).await.map_err(reset)?;
            out.chunk(bytes[..length].to_vec(), false).await?;
            if length == 0 {
                return anyhow::Ok(());
            }
        }
    };
    // A failed write must not discard what the task has sent before its reset, such as an error message.
    let (sent, ()) = tokio::try_join!(async { Ok(sending.await) }, receiving)?;
    sent.map_err(reset)?;
    Ok(set_socket_linger(&stream, None)?)
}

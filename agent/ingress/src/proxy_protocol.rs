//! Reads the PROXY protocol header, of version 1 or 2, with which a TCP load balancer reports its client.

use std::io;
use std::net::IpAddr;

use ppp::{HeaderResult, PartialResult as _, v1, v2};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

const CHUNK_BYTES: usize = 512;

/// The client's address, and the balancer's port to which it connected.
type Reported = (IpAddr, u16);

/// Consumes the header and no byte after it. Returns `None` for a balancer's own connection, such as a health check.
pub(crate) async fn read(stream: &mut TcpStream) -> io::Result<Option<Reported>> {
    let (mut received, mut chunk) = (Vec::new(), [0; CHUNK_BYTES]);
    loop {
        let (consumed, peeked) = (received.len(), stream.peek(&mut chunk).await?);
        if peeked == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        received.extend(&chunk[..peeked]);
        let (length, reported) = match HeaderResult::parse(&received) {
            HeaderResult::V1(Ok(header)) => (header.header.len(), of_text(&header)),
            HeaderResult::V2(Ok(header)) => (header.len(), of_binary(&header)),
            error if error.is_incomplete() || is_unfinished_line(&received) => {
                stream.read_exact(&mut chunk[..peeked]).await?;
                continue;
            }
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        stream
            .read_exact(&mut chunk[..length.saturating_sub(consumed)])
            .await?;
        return Ok(reported);
    }
}

pub(crate) fn starts_header(start: [u8; 4]) -> bool {
    v1::PROTOCOL_PREFIX.as_bytes().starts_with(&start) || v2::PROTOCOL_PREFIX.starts_with(&start)
}

/// The parser takes a line that is cut within an address for an invalid one.
fn is_unfinished_line(received: &[u8]) -> bool {
    received.starts_with(v1::PROTOCOL_PREFIX.as_bytes())
        && !received.contains(&b'\n')
        && received.len() < CHUNK_BYTES
}

fn of_text(header: &v1::Header<'_>) -> Option<Reported> {
    match header.addresses {
        v1::Addresses::Tcp4(ends) => Some((ends.source_address.into(), ends.destination_port)),
        v1::Addresses::Tcp6(ends) => Some((ends.source_address.into(), ends.destination_port)),
        v1::Addresses::Unknown => None,
    }
}

fn of_binary(header: &v2::Header<'_>) -> Option<Reported> {
    match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(ends)) => {
            Some((ends.source_address.into(), ends.destination_port))
        }
        (v2::Command::Proxy, v2::Addresses::IPv6(ends)) => {
            Some((ends.source_address.into(), ends.destination_port))
        }
        _ => None,
    }
}

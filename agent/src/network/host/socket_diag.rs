//! Lists the listening TCP sockets of a network namespace with netlink's `sock_diag`, as `ss -lt` does.
//!
//! The kernel then visits only its table of listeners. A read of `/proc/net/tcp` also walks the table of all the host's
//! connections, which takes milliseconds even if it is empty.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::netlink::SOCK_DIAG;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};

use super::namespace::create_in_namespace;
use super::netlink::{self, DONE, DUMP, RawMessage};

/// `SOCK_DIAG_BY_FAMILY`, the type of the request and of each socket in the response.
const BY_FAMILY: u16 = 20;
/// `AF_INET` and `AF_INET6`.
const IPV4: u8 = 2;
const IPV6: u8 = 10;
/// `IPPROTO_TCP`.
const TCP: u8 = 6;
/// The set of states that holds only `TCP_LISTEN`.
const LISTENING: u32 = 1 << 10;
/// The size of `inet_diag_sockid`, which a dump leaves empty.
const SOCKET_ID_BYTES: usize = 48;
/// The largest datagram of a dump.
const DATAGRAM_BYTES: usize = 32 << 10;

/// Returns the addresses on which the network namespace of a process listens.
///
/// Fails if the process has exited, or the kernel lacks the module `tcp_diag`.
pub(super) fn listeners_of(pid: u32) -> io::Result<Vec<SocketAddr>> {
    let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
    listeners(&create_in_namespace(&namespace, open)?)
}

fn open() -> io::Result<OwnedFd> {
    Ok(socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(SOCK_DIAG),
    )?)
}

fn listeners(socket: &OwnedFd) -> io::Result<Vec<SocketAddr>> {
    Ok([dump(socket, IPV4, TCP)?, dump(socket, IPV6, TCP)?].concat())
}

fn dump(socket: &OwnedFd, family: u8, protocol: u8) -> io::Result<Vec<SocketAddr>> {
    // An `inet_diag_req_v2`, without extensions.
    let mut body = vec![family, protocol, 0, 0];
    body.extend(LISTENING.to_ne_bytes());
    body.extend([0; SOCKET_ID_BYTES]);
    send(
        socket,
        &netlink::request(BY_FAMILY, DUMP, &body),
        SendFlags::empty(),
    )?;
    let (mut found, mut buffer) = (Vec::new(), vec![0_u8; DATAGRAM_BYTES]);
    loop {
        // The kernel queues each datagram during the previous call.
        let (length, _) = recv(socket, &mut buffer[..], RecvFlags::DONTWAIT)?;
        for RawMessage { kind, body, .. } in netlink::messages(&buffer[..length]) {
            match kind {
                BY_FAMILY => found.push(local_address(body).ok_or(io::ErrorKind::InvalidData)?),
                // The last message holds the dump's error number.
                DONE if body.starts_with(&[0; 4]) => return Ok(found),
                _ => return Err(io::ErrorKind::Unsupported.into()),
            }
        }
    }
}

/// Parses an `inet_diag_msg`: the family, three more bytes, the local and the remote port, and the local address.
fn local_address(message: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(*message.get(4..)?.first_chunk::<2>()?);
    let address = message.get(8..)?;
    let address = match *message.first()? {
        IPV4 => IpAddr::from(*address.first_chunk::<4>()?),
        IPV6 => IpAddr::from(*address.first_chunk::<16>()?),
        _ => return None,
    };
    Some(SocketAddr::new(address, port))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::{IPV4, dump, listeners, open};

    #[test]
    fn lists_listeners_of_both_families_and_no_connection() {
        // A machine may lack IPv6.
        let bound = ["127.0.0.1:0", "[::1]:0"].map(TcpListener::bind);
        let addresses = Vec::from_iter(
            bound
                .iter()
                .flatten()
                .map(|listener| listener.local_addr().unwrap()),
        );
        let client = TcpStream::connect(addresses[0]).unwrap();
        let found = listeners(&open().unwrap()).unwrap();
        assert!(
            addresses.iter().all(|address| found.contains(address)),
            "{found:?}"
        );
        assert!(!found.contains(&client.local_addr().unwrap()));
    }

    #[test]
    fn protocol_without_its_module_is_an_error_and_no_empty_list() {
        assert!(dump(&open().unwrap(), IPV4, 200).is_err());
    }
}

//! UDP transport for userspace WireGuard with generic segmentation offload (GSO).
//!
//! Consecutive packets of equal length to the same peer pass through the kernel as one buffer, which is split
//! as late as possible. All other packets use gotatun's normal send path.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gotatun::packet::Packet;
use gotatun::udp::socket::{UdpSocket, UdpSocketFactory};
use gotatun::udp::{UdpSend, UdpTransportFactory, UdpTransportFactoryParams};
use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};
use rustix::net::sockopt::{set_socket_recv_buffer_size_force, set_socket_send_buffer_size_force};
use tokio::io::Interest;

/// Maximum number of segments in one GSO send. This is the kernel's limit before Linux 6.9.
pub(super) const SEGMENTS_MAX: usize = 64;
/// Maximum UDP payload of an IPv4 packet.
pub(super) const PAYLOAD_MAX: usize = 65_535 - 20 - 8;

/// Factory for the WireGuard UDP sockets.
#[derive(Debug)]
pub(super) struct GsoSocketFactory {
    /// Size of the send and receive buffers, in bytes.
    buffer_size: usize,
}

impl GsoSocketFactory {
    /// Creates a factory that forces this buffer size, regardless of the host's `rmem_max` and `wmem_max`.
    pub(super) const fn with_buffers(bytes: usize) -> Self {
        Self { buffer_size: bytes }
    }
}

impl UdpTransportFactory for GsoSocketFactory {
    type Send = GsoSender;
    type Recv = UdpSocket;

    async fn bind(&mut self, params: &UdpTransportFactoryParams) -> io::Result<(GsoSender, UdpSocket)> {
        let (socket, receiver) = UdpSocketFactory::default().bind(params).await?;
        let enlarged = set_socket_recv_buffer_size_force(&socket, self.buffer_size)
            .and_then(|()| set_socket_send_buffer_size_force(&socket, self.buffer_size));
        if let Err(error) = enlarged {
            tracing::warn!(%error, "cannot enlarge the WireGuard socket buffers; encrypted networks may drop packets during \
                 bursts");
        }
        let gso_enabled = Arc::new(AtomicBool::new(true));
        Ok((GsoSender { socket, gso_enabled }, receiver))
    }
}

/// The sending half of a socket, which batches packets with GSO.
#[derive(Clone)]
pub(super) struct GsoSender {
    socket: UdpSocket,
    /// Cleared once the kernel reports that GSO is unsupported.
    gso_enabled: Arc<AtomicBool>,
}

type AddressedPacket = (Packet, SocketAddr);

impl UdpSend for GsoSender {
    type SendManyBuf = <UdpSocket as UdpSend>::SendManyBuf;

    async fn send_to(&self, packet: Packet, to: SocketAddr) -> io::Result<()> {
        self.socket.send_to(packet, to).await
    }

    fn max_number_of_packets_to_send(&self) -> usize {
        self.socket.max_number_of_packets_to_send()
    }

    async fn send_many_to(
        &self,
        buffer: &mut Self::SendManyBuf,
        packets: &mut Vec<AddressedPacket>,
    ) -> io::Result<()> {
        while !packets.is_empty() {
            let gso_enabled = self.gso_enabled.load(Ordering::Relaxed);
            let unbatched_len = if gso_enabled {
                unbatched_len(packets)
            } else {
                packets.len()
            };
            let batched = if unbatched_len == 0 { batch_len(packets) } else { 0 };
            if batched > 0 && self.send_batch(&packets[..batched]).await? {
                packets.drain(..batched);
                continue;
            }
            // Send the leading unbatchable packets, or the batch that the kernel rejected, without GSO.
            let mut singles = packets.drain(..unbatched_len.max(batched)).collect();
            self.socket.send_many_to(buffer, &mut singles).await?;
        }
        Ok(())
    }

    fn local_addr(&self) -> io::Result<Option<SocketAddr>> {
        UdpSend::local_addr(&self.socket)
    }

    fn set_fwmark(&self, mark: u32) -> io::Result<()> {
        self.socket.set_fwmark(mark)
    }
}

impl GsoSender {
    /// Sends a batch counted by [`batch_len`] in one call. Returns `false`, with no packet sent, if the kernel
    /// rejects the batch.
    async fn send_batch(&self, packets: &[AddressedPacket]) -> io::Result<bool> {
        let (first, to) = &packets[0];
        let length = u16::try_from(first.len()).map_err(io::Error::other)?;
        let segments: Vec<IoSlice<'_>> = packets.iter().map(|(packet, _)| IoSlice::new(packet)).collect();
        let to = SockaddrStorage::from(*to);
        let socket = self.socket.socket();
        let send = || {
            let control = [ControlMessage::UdpGsoSegments(&length)];
            let sent = sendmsg(
                socket.as_raw_fd(),
                &segments,
                &control,
                MsgFlags::MSG_DONTWAIT,
                Some(&to),
            );
            sent.map_err(io::Error::from)
        };
        let Err(error) = socket.async_io(Interest::WRITABLE, send).await else {
            return Ok(true);
        };
        match error.raw_os_error().map(Errno::from_raw) {
            // The outgoing device has no checksum offload, or the kernel is too old.
            Some(Errno::EIO | Errno::ENOPROTOOPT | Errno::EOPNOTSUPP) => {
                self.gso_enabled.store(false, Ordering::Relaxed);
                Ok(false)
            }
            // A segment exceeds the path MTU to this peer.
            Some(Errno::EINVAL | Errno::EMSGSIZE) => Ok(false),
            _ => Err(error),
        }
    }
}

/// Returns the number of leading packets that cannot start a batch.
fn unbatched_len(packets: &[AddressedPacket]) -> usize {
    let mut starts = 0..packets.len();
    starts
        .find(|index| batch_len(&packets[*index..]) > 1)
        .unwrap_or(packets.len())
}

/// Returns the number of leading packets that form one batch. They share a destination and a length, except
/// that the last may be shorter.
fn batch_len(packets: &[AddressedPacket]) -> usize {
    let (first, to) = &packets[0];
    let mut bytes = 0;
    for (index, (packet, other)) in packets.iter().take(SEGMENTS_MAX).enumerate() {
        bytes += packet.len();
        if other != to || packet.len() > first.len() || bytes > PAYLOAD_MAX {
            return index.max(1);
        }
        if packet.len() < first.len() {
            return index + 1;
        }
    }
    packets.len().min(SEGMENTS_MAX)
}

#[cfg(test)]
mod tests;

//! The TUN device of userspace WireGuard, with batched writes.
//!
//! A write costs several times as much as decrypting its packet. Nearly all packets are VXLAN, so consecutive ones
//! are often equally long datagrams of one UDP flow. The writer passes such a *batch* to the kernel as one packet with
//! UDP segmentation offload (USO). The kernel splits it at the VXLAN socket, and then merges the TCP segments inside.
//!
//! ```text
//! IP UDP payload │ IP UDP payload │ IP UDP payload  ──►  virtio header │ IP UDP │ payload payload payload
//! ```
//!
//! Reads are not batched. That needs the ioctl `TUNSETOFFLOAD`, for which the `tun` crate has no safe call.

use std::io;
use std::sync::Arc;

use gotatun::packet::{Ip, Packet, PacketBufPool};
use gotatun::tun::tun::{self, AsyncDevice};
use gotatun::tun::{IpRecv, IpSend, MtuWatcher};
use tokio::sync::mpsc;

use super::gso::{PAYLOAD_MAX, SEGMENTS_MAX};

/// The first long-term kernel on which batches are safe. Some earlier ones accept them, but pass them to a
/// VXLAN socket without splitting them.
const BATCHING_KERNEL: (u32, u32) = (6, 12);
/// GRO flush timeout. The kernel merges the unbatched packets of a connection for this long, so the
/// task receives and acknowledges them as one. The last packet of a request or response is not delayed.
///
/// In measurements, 20 microseconds gained less and 200 gained no more.
const GRO_FLUSH_TIMEOUT_NS: u32 = 50_000;
/// Maximum number of packets that wait for the writer.
const QUEUE_LEN: usize = 256;

/// Length of `struct virtio_net_hdr`, which precedes every packet in both directions.
const VIRTIO_LEN: usize = 10;
/// Size of the read buffer, which holds a packet at any MTU.
const READ_LEN: usize = VIRTIO_LEN + (1 << 16);
const VIRTIO_NEEDS_CHECKSUM: u8 = 1;
const VIRTIO_GSO_UDP_L4: u8 = 5;
/// The first byte of an IPv4 header without options.
const PLAIN_IPV4: u8 = 0x45;
const IP_LEN: usize = 20;
const UDP_LEN: usize = 8;
const HEADERS_LEN: usize = IP_LEN + UDP_LEN;
const UDP_CHECKSUM_OFFSET: usize = 6;
const UDP_PROTOCOL: u8 = 17;

/// Creates the device with generic receive offload (GRO) enabled, and starts the task that writes to it.
pub(super) fn create(name: &str) -> Result<(TunWriter, TunReader), tun::Error> {
    let can_batch = supports_batches(&rustix::system::uname().release().to_string_lossy());
    let mut config = tun::Configuration::default();
    config.tun_name(name).platform_config(|linux| {
        linux.vnet_hdr(true).napi(true);
    });
    let device = Arc::new(tun::create_as_async(&config)?);
    let setting = format!("/sys/class/net/{name}/gro_flush_timeout");
    if let Err(error) = std::fs::write(&setting, GRO_FLUSH_TIMEOUT_NS.to_string()) {
        tracing::warn!(%error, setting, "cannot set the GRO flush timeout; encrypted networks will be slower");
    }
    let (sender, queue) = mpsc::channel(QUEUE_LEN);
    tokio::spawn(write_queued(Arc::clone(&device), queue, can_batch));
    Ok((
        TunWriter(sender),
        TunReader {
            device,
            buffer: vec![0; READ_LEN],
        },
    ))
}

/// Returns whether a kernel release, such as `6.12.48+deb13-amd64`, is at least [`BATCHING_KERNEL`].
fn supports_batches(release: &str) -> bool {
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map_while(|number| number.parse::<u32>().ok());
    let (major, minor) = (numbers.next(), numbers.next());
    major.zip(minor).is_some_and(|version| version >= BATCHING_KERNEL)
}

/// Reads the packets to encrypt.
pub(super) struct TunReader {
    device: Arc<AsyncDevice>,
    /// A read into one of gotatun's buffers, which hold 4,096 bytes, would truncate a jumbo frame.
    buffer: Vec<u8>,
}

impl IpRecv for TunReader {
    async fn recv<'a>(
        &'a mut self,
        pool: &mut PacketBufPool,
    ) -> io::Result<impl Iterator<Item = Packet<Ip>> + 'a> {
        let length = self.device.recv(&mut self.buffer).await?;
        // The device has no offloads, so the packet is complete and its virtio header holds nothing of use.
        let bytes = self.buffer.get(VIRTIO_LEN..length).unwrap_or_default();
        let mut packet = pool.get();
        packet.buf_mut().clear();
        packet.buf_mut().extend_from_slice(bytes);
        match packet.try_into_ip() {
            Ok(packet) => Ok(std::iter::once(packet)),
            Err(error) => Err(io::Error::other(error.to_string())),
        }
    }

    /// gotatun uses the MTU only to limit the padding. The device's MTU is a multiple of the padding, so no limit is
    /// needed.
    fn mtu(&self) -> MtuWatcher {
        MtuWatcher::new(u16::MAX)
    }
}

/// Queues decrypted packets for [`write_queued`].
pub(super) struct TunWriter(mpsc::Sender<Packet>);

impl IpSend for TunWriter {
    async fn send(&mut self, packet: Packet<Ip>) -> io::Result<()> {
        let queued = self.0.send(packet.into_bytes()).await;
        queued.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
    }
}

/// Writes the queued packets in order. It never waits for a batch to fill.
async fn write_queued(device: Arc<AsyncDevice>, mut queue: mpsc::Receiver<Packet>, mut can_batch: bool) {
    let (mut packets, mut buffer) = (Vec::<Packet>::new(), Vec::new());
    while queue.recv_many(&mut packets, QUEUE_LEN).await > 0 {
        let mut start = 0;
        while start < packets.len() {
            let count = if can_batch {
                batch_len(&packets[start..])
            } else {
                1
            };
            encode(&packets[start..start + count], &mut buffer);
            match device.send(&buffer).await {
                Ok(_) => {}
                Err(error) if count > 1 && error.kind() == io::ErrorKind::InvalidInput => {
                    tracing::warn!(%error, "the TUN device rejects batches; encrypted networks will be slower");
                    can_batch = false;
                    continue;
                }
                Err(error) => tracing::warn!(%error, "cannot write to the TUN device; dropping packets"),
            }
            start += count;
        }
        packets.clear();
    }
}

/// Returns whether a packet is a whole UDP datagram with a payload, in IPv4 without options.
fn is_datagram(packet: &[u8]) -> bool {
    const FRAGMENT_BITS: u16 = 0x3fff;
    let word = |at: usize| u16::from_be_bytes([packet[at], packet[at + 1]]);
    packet.len() > HEADERS_LEN
        && packet[0] == PLAIN_IPV4
        && packet[9] == UDP_PROTOCOL
        && word(6) & FRAGMENT_BITS == 0
        && usize::from(word(IP_LEN + 4)) == packet.len() - IP_LEN
}

/// Returns whether two datagrams' headers differ only in their lengths, ids and checksums.
fn is_same_flow(one: &[u8], other: &[u8]) -> bool {
    one[..2] == other[..2] && one[6..10] == other[6..10] && one[12..24] == other[12..24]
}

/// Returns the number of leading packets that form one batch, at least 1. Only the last may be shorter than the first.
fn batch_len(packets: &[Packet]) -> usize {
    let first: &[u8] = &packets[0];
    if !is_datagram(first) {
        return 1;
    }
    let limit = SEGMENTS_MAX.min(PAYLOAD_MAX / (first.len() - HEADERS_LEN));
    let mut count = 1;
    for packet in packets.iter().take(limit).skip(1) {
        if packet.len() > first.len() || !is_datagram(packet) || !is_same_flow(first, packet) {
            break;
        }
        count += 1;
        if packet.len() < first.len() {
            break;
        }
    }
    count
}

/// Replaces the content of `buffer` with the bytes that write a batch counted by [`batch_len`].
///
/// The kernel does not verify the UDP checksums of a batch. WireGuard has authenticated its packets.
fn encode(batch: &[Packet], buffer: &mut Vec<u8>) {
    let first: &[u8] = &batch[0];
    buffer.clear();
    if batch.len() == 1 {
        buffer.resize(VIRTIO_LEN, 0);
        buffer.extend_from_slice(first);
        return;
    }
    let word = |length: usize| u16::try_from(length).expect("a batch fits in an IP packet");
    buffer.extend([VIRTIO_NEEDS_CHECKSUM, VIRTIO_GSO_UDP_L4]);
    // The fields `hdr_len`, `gso_size`, `csum_start` and `csum_offset`.
    for field in [
        HEADERS_LEN,
        first.len() - HEADERS_LEN,
        IP_LEN,
        UDP_CHECKSUM_OFFSET,
    ] {
        buffer.extend(word(field).to_ne_bytes());
    }
    buffer.extend_from_slice(first);
    for packet in &batch[1..] {
        buffer.extend_from_slice(&packet[HEADERS_LEN..]);
    }

    let (ip, udp) = buffer[VIRTIO_LEN..].split_at_mut(IP_LEN);
    let udp_len = word(udp.len());
    ip[2..4].copy_from_slice(&word(IP_LEN + udp.len()).to_be_bytes());
    ip[10..12].fill(0);
    let checksum = !ones_complement_sum(ip, 0);
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    // The kernel expects the sum of the pseudo-header, and completes the checksum of each segment.
    let pseudo_header = ones_complement_sum(&ip[12..], u32::from(UDP_PROTOCOL) + u32::from(udp_len));
    udp[4..6].copy_from_slice(&udp_len.to_be_bytes());
    udp[UDP_CHECKSUM_OFFSET..UDP_LEN].copy_from_slice(&pseudo_header.to_be_bytes());
}

/// Adds the 16-bit words of a header to `sum`, as the Internet checksum does (RFC 1071).
fn ones_complement_sum(header: &[u8], mut sum: u32) -> u16 {
    for word in header.as_chunks::<2>().0 {
        sum += u32::from(u16::from_be_bytes(*word));
    }
    loop {
        match u16::try_from(sum) {
            Ok(folded) => return folded,
            Err(_) => sum = (sum & 0xffff) + (sum >> 16),
        }
    }
}

#[cfg(test)]
mod tests;

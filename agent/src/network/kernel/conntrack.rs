//! Minimal conntrack client. Deletes and counts the connections to given task addresses.
//!
//! It encodes the netlink messages itself, because it needs little of the protocol: dump the table, compare
//! addresses, and send a tuple back.
//!
//! An entry has an original and a reply tuple. After DNAT to a task, the original destination is still the
//! virtual IP or host address that the client dialled, and the *reply source* is the task's address. Entries
//! are therefore selected by their reply source.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use rtnetlink::sys::Socket;

use super::nfnetlink::{ANY_FAMILY, attribute, open, request, write_attribute};
use super::{DnatFlows, ProxyFlows, StaleFlows, sysctl};
use crate::network::host::netlink::{DONE, DUMP, ERROR, RawMessage, messages};
use crate::network::model::addressing::IpFamily;

/// `NFNL_SUBSYS_CTNETLINK`, the upper byte of the message type.
const SUBSYSTEM: u16 = 1;
const GET: u16 = SUBSYSTEM << 8 | 1;
const DELETE: u16 = SUBSYSTEM << 8 | 2;
/// Connection attributes: `CTA_TUPLE_ORIG`, `CTA_TUPLE_REPLY`, `CTA_ID` and `CTA_ZONE`.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const ID: u16 = 12;
const ZONE: u16 = 18;
/// Tuple attributes (`CTA_TUPLE_IP`, `CTA_TUPLE_PROTO`), followed by the attributes nested in them.
const ADDRESSES: u16 = 1;
const PROTOCOL: u16 = 2;
const SOURCE: u16 = 1;
const DESTINATION: u16 = 2;
/// `CTA_IP_V6_SRC` and `CTA_IP_V6_DST`.
const SOURCE6: u16 = 3;
const DESTINATION6: u16 = 4;
const PROTOCOL_NUMBER: u16 = 1;
const DESTINATION_PORT: u16 = 3;
const UDP: u8 = 17;
/// Attribute path to the TCP state: `CTA_PROTOINFO`, `CTA_PROTOINFO_TCP`, `CTA_PROTOINFO_TCP_STATE`.
const PROTOINFO: u16 = 4;
const PROTOINFO_TCP: u16 = 1;
const STATE: u16 = 1;
/// TCP state `TIME_WAIT`: both sides have closed.
const TIME_WAIT: u8 = 7;
/// Maximum number of addresses to dump one at a time with a kernel-side filter. Every dump walks the whole
/// table.
const FILTERED_DUMPS_MAX: usize = 4;
/// Up to this many entries, one unfiltered dump costs less than a second walk over all hash buckets.
const SMALL_TABLE: u64 = 2_000;
/// `CTA_FILTER`, followed by its nested attribute and flag that match on the source of the reply tuple.
const FILTER: u16 = 25;
const FILTER_BY_REPLY: u16 = 2;
const BY_SOURCE: u32 = 1;
/// TCP states of a live connection, `SYN_SENT` through `CLOSE_WAIT`.
const ALIVE: std::ops::RangeInclusive<u8> = 1..=5;
/// `NLA_F_NESTED`, set in the type of an attribute that contains others.
const NESTED: u16 = 0x8000;

/// Deletes the matching conntrack entries and returns their number. Blocks.
pub(super) fn delete(stale: &StaleFlows) -> io::Result<usize> {
    let socket = open()?;
    let mut count = 0;
    let addresses = stale.removed.union(&stale.draining).copied().collect();
    let visit = |entry: &ConntrackEntry| {
        if entry.is_stale(stale) || entry.is_untranslated(&stale.opened_udp_ports) {
            count += 1;
            // No ack is requested, so an entry that has expired in the meantime causes no error.
            let family = family(entry.reply_source);
            socket.send(&request(DELETE, family, 0, &identity(entry.attributes)), 0)?;
        }
        Ok(())
    };
    if stale.opened_udp_ports.is_empty() {
        for_each_entry(&addresses, visit)?;
    } else {
        dump_all(&open()?, visit)?;
    }
    Ok(count)
}

/// Counts the live TCP connections to these tasks that come from outside the cluster networks or through a
/// published port. Blocks.
pub(super) fn count(flows: &DnatFlows) -> io::Result<usize> {
    let mut count = 0;
    for_each_entry(&flows.tasks, |entry| {
        count += usize::from(entry.is_external(flows));
        Ok(())
    })?;
    Ok(count)
}

/// Calls `visit` for every connection to one of these addresses. It may also be called for other connections.
///
/// For a few addresses the dump is filtered by the kernel. Kernels before 5.8 ignore the filter and list
/// every entry.
fn for_each_entry(
    addresses: &BTreeSet<IpAddr>,
    mut visit: impl FnMut(&ConntrackEntry) -> io::Result<()>,
) -> io::Result<()> {
    let socket = open()?;
    if addresses.len() > FILTERED_DUMPS_MAX || (addresses.len() > 1 && is_table_small()) {
        return dump_all(&socket, visit);
    }
    for address in addresses {
        let dump_request = request(GET, family(*address), DUMP, &reply_source_filter(*address));
        socket.send(&dump_request, 0)?;
        let mut visit = |entry: &ConntrackEntry| {
            if entry.reply_source == *address {
                return visit(entry);
            }
            Ok(())
        };
        read_dump(&socket, &mut visit)?;
    }
    Ok(())
}

fn dump_all(socket: &Socket, visit: impl FnMut(&ConntrackEntry) -> io::Result<()>) -> io::Result<()> {
    socket.send(&request(GET, ANY_FAMILY, DUMP, &[]), 0)?;
    read_dump(socket, visit)
}

fn is_table_small() -> bool {
    let entries = sysctl::value("net/netfilter/nf_conntrack_count");
    entries
        .and_then(|text| text.parse::<u64>().ok())
        .is_some_and(|entries| entries <= SMALL_TABLE)
}

/// Receives the response to a dump request and calls `visit` for each entry.
fn read_dump(socket: &Socket, mut visit: impl FnMut(&ConntrackEntry) -> io::Result<()>) -> io::Result<()> {
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        for RawMessage { kind, body, .. } in messages(&bytes) {
            match kind {
                DONE => return Ok(()),
                ERROR => return Err(parse_error(body)),
                // The attributes follow the nfnetlink header of 4 bytes.
                _ => ConntrackEntry::parse(body.get(4..).unwrap_or_default())
                    .iter()
                    .try_for_each(&mut visit)?,
            }
        }
    }
}

/// Builds the attributes of a dump request that filters on the reply source address.
fn reply_source_filter(address: IpAddr) -> Vec<u8> {
    let mut source = Vec::new();
    match address {
        IpAddr::V4(address) => write_attribute(&mut source, SOURCE, &address.octets()),
        IpAddr::V6(address) => write_attribute(&mut source, SOURCE6, &address.octets()),
    }
    let mut tuple = Vec::new();
    write_attribute(&mut tuple, ADDRESSES | NESTED, &source);
    let mut filter = Vec::new();
    write_attribute(&mut filter, FILTER_BY_REPLY, &BY_SOURCE.to_ne_bytes());
    let mut attributes = Vec::new();
    write_attribute(&mut attributes, REPLY | NESTED, &tuple);
    write_attribute(&mut attributes, FILTER | NESTED, &filter);
    attributes
}

struct ConntrackEntry<'a> {
    attributes: &'a [u8],
    /// Source and destination of the original direction.
    source: IpAddr,
    destination: IpAddr,
    /// Source of the reply direction, which is the destination after DNAT.
    reply_source: IpAddr,
    protocol: u8,
}

impl<'a> ConntrackEntry<'a> {
    /// Parses an entry. Returns `None` unless it is IPv4 or IPv6.
    fn parse(attributes: &'a [u8]) -> Option<Self> {
        let original = attribute(attributes, ORIGINAL)?;
        let reply = attribute(attributes, REPLY)?;
        let address = |tuple, ipv4_kind, ipv6_kind| {
            let addresses = attribute(tuple, ADDRESSES)?;
            if let Some(bytes) = attribute(addresses, ipv4_kind) {
                let bytes: [u8; 4] = bytes.try_into().ok()?;
                return Some(IpAddr::V4(Ipv4Addr::from(bytes)));
            }
            let bytes: [u8; 16] = attribute(addresses, ipv6_kind)?.try_into().ok()?;
            Some(IpAddr::V6(Ipv6Addr::from(bytes)))
        };
        Some(Self {
            attributes,
            source: address(original, SOURCE, SOURCE6)?,
            destination: address(original, DESTINATION, DESTINATION6)?,
            reply_source: address(reply, SOURCE, SOURCE6)?,
            protocol: *attribute(attribute(original, PROTOCOL)?, PROTOCOL_NUMBER)?.first()?,
        })
    }

    /// Returns whether this entry must be deleted.
    ///
    /// Entries in `TIME_WAIT` are kept. The kernel recycles them when the port is reused, possibly during the
    /// dump, and the delete request would then match the new connection.
    fn is_stale(&self, stale: &StaleFlows) -> bool {
        let is_udp = self.protocol == UDP;
        let matches = stale.removed.contains(&self.reply_source)
            || is_udp && stale.draining.contains(&self.reply_source);
        matches && self.state() != Some(TIME_WAIT)
    }

    /// Returns whether this UDP flow ends at one of `ports` on the host itself.
    fn is_untranslated(&self, ports: &BTreeSet<u16>) -> bool {
        let is_local = || UdpSocket::bind((self.destination, 0)).is_ok();
        self.protocol == UDP
            && self.destination == self.reply_source
            && self.destination_port().is_some_and(|port| ports.contains(&port))
            && is_local()
    }

    /// Returns whether this is a live TCP connection to one of the tasks, with its source or original
    /// destination outside the cluster's subnets, or from a proxy if the filter selects those.
    fn is_external(&self, flows: &DnatFlows) -> bool {
        let within = |address: IpAddr| flows.subnets.iter().any(|subnet| subnet.contains(&address));
        let is_selected = match &flows.proxies {
            Some(proxies) => self.is_from(proxies),
            None => !(within(self.source) && within(self.destination)),
        };
        flows.tasks.contains(&self.reply_source)
            && self.state().is_some_and(|state| ALIVE.contains(&state))
            && is_selected
    }

    fn is_from(&self, proxies: &ProxyFlows) -> bool {
        self.destination == self.reply_source
            && proxies.sources.iter().any(|source| source.contains(&self.source))
            && self
                .destination_port()
                .is_some_and(|port| proxies.ports.contains(&port))
    }

    fn destination_port(&self) -> Option<u16> {
        let protocol = attribute(attribute(self.attributes, ORIGINAL)?, PROTOCOL)?;
        let bytes = attribute(protocol, DESTINATION_PORT)?.try_into().ok()?;
        Some(u16::from_be_bytes(bytes))
    }

    /// Returns the TCP state, or `None` for other protocols.
    fn state(&self) -> Option<u8> {
        let states = attribute(self.attributes, PROTOINFO)?;
        let state = attribute(attribute(states, PROTOINFO_TCP)?, STATE)?;
        state.first().copied()
    }
}

/// Returns the attributes that identify an entry in a request.
fn identity(attributes: &[u8]) -> Vec<u8> {
    let mut identity = Vec::new();
    for (kind, nested) in [(ORIGINAL, NESTED), (ID, 0), (ZONE, 0)] {
        if let Some(value) = attribute(attributes, kind) {
            write_attribute(&mut identity, kind | nested, value);
        }
    }
    identity
}

/// Returns `AF_INET` or `AF_INET6`.
fn family(address: IpAddr) -> u8 {
    match IpFamily::from_address(address) {
        IpFamily::V4 => 2,
        IpFamily::V6 => 10,
    }
}

fn parse_error(body: &[u8]) -> io::Error {
    let code = body.get(..4).and_then(|code| code.try_into().ok());
    io::Error::from_raw_os_error(-code.map_or(0, i32::from_ne_bytes))
}

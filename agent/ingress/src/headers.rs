//! Checks and rewrites headers, and finds the client behind trusted proxies (pure).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Version};
use ipnet::{IpNet, Ipv4Net};
use shoal_proto::spec::route::{HeaderEdit, parse_address_range};

use crate::refusal::Refusal;
use crate::routing::host_name;

static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) static FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

#[derive(Clone, Default)]
pub(crate) struct AddressSet(Vec<IpNet>);

impl AddressSet {
    /// An invalid entry matches nothing, and an IPv4-mapped one matches its IPv4 addresses.
    pub(crate) fn new(ranges: &[String]) -> Self {
        let unmapped = |range: IpNet| match (range.addr().to_canonical(), range.prefix_len().checked_sub(96))
        {
            (IpAddr::V4(address), Some(bits)) => Ipv4Net::new(address, bits).map_or(range, IpNet::V4),
            _ => range,
        };
        Self(
            ranges
                .iter()
                .filter_map(|text| parse_address_range(text).ok())
                .map(unmapped)
                .collect(),
        )
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|range| range.contains(&address))
    }
}

/// A route's headers to set, or to remove.
pub(crate) struct HeaderEdits(Vec<(HeaderName, Option<HeaderValue>)>);

impl HeaderEdits {
    /// The managers have validated the edits.
    pub(crate) fn new(edits: &[HeaderEdit]) -> Self {
        let parse = |edit: &HeaderEdit| {
            let value = edit
                .value
                .as_ref()
                .map(|value| HeaderValue::from_bytes(value.as_bytes()));
            Some((edit.name.parse().ok()?, value.transpose().ok()?))
        };
        Self(edits.iter().filter_map(parse).collect())
    }

    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.0 {
            // CGI reads `_` as `-`, so a client could otherwise send its own value beside this one.
            remove_where(headers, |other| {
                other.contains('_') && other.replace('_', "-") == name.as_str()
            });
            match value {
                // Each of these lines is a cookie of its own.
                Some(value) if name == http::header::SET_COOKIE => _ = headers.append(name, value.clone()),
                Some(value) => _ = headers.insert(name, value.clone()),
                None => _ = headers.remove(name),
            }
        }
    }
}

/// The other end of an accepted connection, with the header values that all its requests share.
pub(crate) struct Peer {
    pub(crate) address: IpAddr,
    pub(crate) is_tls: bool,
    address_value: HeaderValue,
    local_port: HeaderValue,
}

impl Peer {
    pub(crate) fn new(address: IpAddr, local_port: u16, is_tls: bool) -> Self {
        let address = address.to_canonical();
        Self {
            address,
            is_tls,
            address_value: address_value(address),
            local_port: local_port.into(),
        }
    }
}

fn address_value(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).expect("an address is ASCII")
}

/// The source of a request: the peer, or the client that a trusted peer reports.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    /// `0.0.0.0` if a trusted proxy reports something that is not an address.
    pub(crate) address: IpAddr,
    pub(crate) is_https: bool,
    pub(crate) is_peer_trusted: bool,
}

impl Origin {
    pub(crate) fn new(headers: &HeaderMap, peer: &Peer, trusted: &AddressSet) -> Self {
        let mut origin = Self {
            address: peer.address,
            is_https: peer.is_tls,
            is_peer_trusted: trusted.contains(peer.address),
        };
        if !origin.is_peer_trusted {
            return origin;
        }
        if let Some(scheme) = items(headers, &FORWARDED_PROTO).next() {
            origin.is_https = scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss");
        }
        // Each proxy appends its peer, so all entries before the last untrusted one can be forged.
        for hop in items(headers, &FORWARDED_FOR).rev().map(String::from_utf8_lossy) {
            let address = hop
                .parse()
                .or_else(|_| hop.parse::<SocketAddr>().map(|socket| socket.ip()));
            origin.address = address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()).to_canonical();
            if !trusted.contains(origin.address) {
                break;
            }
        }
        origin
    }

    /// Sets `Host` and the forwarded headers. Those of a trusted peer are kept.
    pub(crate) fn write(self, headers: &mut HeaderMap, peer: &Peer, authority: HeaderValue) {
        remove_where(headers, |name| {
            // CGI reads `_` as `-`, and turns `Proxy` into the variable HTTP_PROXY.
            let is_disguised = name.contains('_') && is_forwarded(&name.replace('_', "-"));
            is_disguised || name == "proxy" || (!self.is_peer_trusted && is_forwarded(name))
        });
        if headers.append(&FORWARDED_FOR, peer.address_value.clone()) {
            join(headers, &FORWARDED_FOR, b", ");
        }
        let client = if self.address == peer.address {
            peer.address_value.clone()
        } else {
            address_value(self.address)
        };
        headers.insert(&REAL_IP, client);
        let scheme = HeaderValue::from_static(if self.is_https { "https" } else { "http" });
        // A proxy that reports the scheme received the request on a port of its own.
        if headers.insert(&FORWARDED_PROTO, scheme).is_none() {
            headers
                .entry(&FORWARDED_PORT)
                .or_insert_with(|| peer.local_port.clone());
        }
        headers
            .entry(&FORWARDED_HOST)
            .or_insert_with(|| authority.clone());
        headers.insert(HOST, authority);
    }
}

fn is_forwarded(name: &str) -> bool {
    name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip")
}

/// Returns the items of a comma-separated header, from all its lines.
fn items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
    headers
        .get_all(name)
        .into_iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
}

fn has_item(headers: &HeaderMap, name: &HeaderName, wanted: &str) -> bool {
    items(headers, name).any(|item| item.eq_ignore_ascii_case(wanted.as_bytes()))
}

fn is_repeated(headers: &HeaderMap, name: &HeaderName) -> bool {
    headers.get_all(name).iter().nth(1).is_some()
}

fn join(headers: &mut HeaderMap, name: &HeaderName, separator: &[u8]) {
    let lines: Vec<_> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
    if let Ok(joined) = HeaderValue::try_from(lines.join(separator)) {
        headers.insert(name, joined);
    }
}

fn remove_where(headers: &mut HeaderMap, is_unwanted: impl Fn(&str) -> bool) {
    let names: Vec<_> = headers
        .keys()
        .filter(|name| is_unwanted(name.as_str()))
        .cloned()
        .collect();
    for name in names {
        headers.remove(name);
    }
}

/// Joins the cookies that HTTP/2 sends separately, because HTTP/1.1 allows only one line.
pub(crate) fn join_cookies(headers: &mut HeaderMap) {
    if is_repeated(headers, &COOKIE) {
        join(headers, &COOKIE, b"; ");
    }
}

/// Removes the headers that apply to one connection only.
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed: Vec<_> = items(headers, &CONNECTION)
        .filter(|name| !name.eq_ignore_ascii_case(b"keep-alive"))
        .filter_map(|name| HeaderName::from_bytes(name).ok())
        .collect();
    if headers.remove(TRANSFER_ENCODING).is_some() {
        headers.remove(CONTENT_LENGTH);
    }
    for name in listed.iter().filter(|name| !is_forwarded(name.as_str())) {
        headers.remove(name);
    }
    remove_where(headers, |name| {
        matches!(
            name,
            "connection" | "keep-alive" | "te" | "upgrade" | "http2-settings"
        ) || name.starts_with("proxy-")
    });
}

/// Returns the request's `HOST[:PORT]`. An absolute target or `:authority` must agree with `Host`.
pub(crate) fn authority(head: &Parts) -> Result<HeaderValue, Refusal> {
    if is_repeated(&head.headers, &HOST) {
        return Err(Refusal::InvalidHost);
    }
    let host = head.headers.get(HOST);
    let Some(target) = head.uri.authority() else {
        return host.cloned().ok_or(Refusal::InvalidHost);
    };
    if host.is_some_and(|host| host_name(host.to_str().unwrap_or_default()) != host_name(target.as_str())) {
        return Err(Refusal::InvalidHost);
    }
    HeaderValue::from_str(target.as_str()).map_err(|_| Refusal::InvalidHost)
}

/// Returns whether two servers could disagree on where the body ends.
pub(crate) fn is_length_ambiguous(headers: &HeaderMap, has_two_lengths: bool) -> bool {
    match items(headers, &TRANSFER_ENCODING).count() {
        0 => is_repeated(headers, &CONTENT_LENGTH),
        // hyper has checked that the last encoding is `chunked`.
        1 => has_two_lengths,
        _ => true,
    }
}

/// Returns the protocols to which the client wants to switch. HTTP/2 and TLS are ignored, because such a tunnel would carry
/// requests past the routes' checks.
pub(crate) fn requested_upgrade(head: &Parts) -> Option<HeaderValue> {
    let protocols = head.headers.get(UPGRADE)?;
    let carries_http = |protocol: &[u8]| {
        let name = protocol.to_ascii_lowercase();
        [&b"h2"[..], b"http", b"tls"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
    };
    let is_upgrade = head.version == Version::HTTP_11 && has_item(&head.headers, &CONNECTION, "upgrade");
    (is_upgrade && !items(&head.headers, &UPGRADE).any(carries_http)).then(|| protocols.clone())
}

/// Returns the protocol to which the task switches, if it is one of those that the client has `requested`.
pub(crate) fn accepted_upgrade(response: &HeaderMap, requested: &HeaderValue) -> Option<HeaderValue> {
    let accepted = response.get(UPGRADE)?;
    let mut offers = requested.as_bytes().split(|byte| *byte == b',');
    offers
        .any(|offer| offer.trim_ascii().eq_ignore_ascii_case(accepted.as_bytes()))
        .then(|| accepted.clone())
}

pub(crate) fn set_upgrade(headers: &mut HeaderMap, protocols: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocols);
}

/// gRPC-Web does not count, since it works over HTTP/1.1.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let suffix = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    matches!(suffix, Some([] | [b'+' | b';', ..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_the_last_untrusted_hop() {
        let trusted = AddressSet::new(&["10.0.0.0/24".into(), "::ffff:10.0.1.0/120".into()]);
        for (peer, hops, client) in [
            ("::ffff:192.0.2.1", "10.0.0.1", "192.0.2.1"),
            (
                "::ffff:10.0.0.1",
                "192.0.2.9, ::ffff:192.0.2.1, 10.0.1.1",
                "192.0.2.1",
            ),
            ("10.0.0.1", "[2001:db8::1]:5000", "2001:db8::1"),
            ("10.0.0.1", "192.0.2.9, unknown", "0.0.0.0"),
        ] {
            let headers = HeaderMap::from_iter([(FORWARDED_FOR.clone(), HeaderValue::from_static(hops))]);
            let peer = Peer::new(peer.parse().unwrap(), 80, false);
            assert_eq!(Origin::new(&headers, &peer, &trusted).address.to_string(), client);
        }
    }
}

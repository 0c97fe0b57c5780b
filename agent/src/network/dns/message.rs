//! DNS wire format. Validates queries (RFC 1035, RFC 6891), and encodes responses within the client's size
//! limit.
//!
//! This is the only module that uses `hickory_proto`. It does not resolve names.

use std::net::IpAddr;

use hickory_proto::op::{Edns, Message, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::names::{Answer, QueryType, Question};

/// TTL of cluster records. Changes must be visible everywhere within a second.
const TTL_S: u32 = 1;
/// Maximum number of addresses in a response. Larger sets are sampled at random.
pub(super) const ADDRESSES_MAX: usize = 2_048;
/// Largest UDP payload that crosses any path without fragmentation. The server advertises it in EDNS.
pub(super) const UDP_PAYLOAD_MAX: u16 = 1_232;
/// UDP payload limit for clients without EDNS.
const UDP_PAYLOAD_MIN: u16 = 512;
/// Maximum size of a message over TCP.
pub(super) const MESSAGE_MAX: usize = 65_535;
/// Length of the message header.
const HEADER_LEN: usize = 12;
/// The QR bit in byte 2 of the header, which marks a response.
const RESPONSE_FLAG: u8 = 0x80;
/// Length of a record without its name and data: type, class, TTL and data length.
const RECORD_OVERHEAD: usize = 10;
/// Length of a name compression pointer.
const POINTER_LEN: usize = 2;
/// Number of names that `hickory_proto` compresses. It writes all further names in full.
const POINTERS_MAX: usize = 100;

/// Transport of a query and its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DnsTransport {
    Udp,
    Tcp,
}

/// Result of parsing an incoming message.
#[derive(Debug)]
pub(super) enum ParsedMessage {
    /// A valid query.
    Request(Box<DnsRequest>),
    /// An invalid or unsupported query, with the error response to send.
    Invalid(Vec<u8>),
    /// A response or a truncated header, which must be dropped.
    Ignored,
}

/// A valid query, with the fields that its response must echo.
#[derive(Debug)]
pub(super) struct DnsRequest {
    pub(super) question: Question,
    /// Maximum size of a locally built response, in bytes.
    pub(super) limit: usize,
    /// Maximum size of a response relayed from upstream, in bytes. The upstream resolver sees the client's
    /// own limit.
    pub(super) relayed_max: usize,
    query: Query,
    metadata: Metadata,
    edns: Option<Edns>,
}

/// Parses and validates an incoming message.
pub(super) fn parse(bytes: &[u8], transport: DnsTransport) -> ParsedMessage {
    // Responding to a response could start an endless loop.
    let is_query = bytes.get(2).is_some_and(|flags| flags & RESPONSE_FLAG == 0);
    if bytes.len() < HEADER_LEN || !is_query {
        return ParsedMessage::Ignored;
    }
    let parsed = Message::from_vec(bytes)
        .ok()
        .filter(|message| message.queries.is_empty() || question_bytes(bytes).is_some());
    let Some(mut message) = parsed else {
        let id = u16::from_be_bytes([bytes[0], bytes[1]]);
        let response = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
        return ParsedMessage::Invalid(encode(&response));
    };
    let error_code = error_code(&message);
    let query = message.queries.pop().unwrap_or_default();
    let payload = message.max_payload();
    let (limit, relayed_max) = match transport {
        DnsTransport::Udp => (
            payload.clamp(UDP_PAYLOAD_MIN, UDP_PAYLOAD_MAX).into(),
            payload.into(),
        ),
        DnsTransport::Tcp => (MESSAGE_MAX, MESSAGE_MAX),
    };
    let request = DnsRequest {
        question: question(&query),
        limit,
        relayed_max,
        query,
        metadata: message.metadata,
        edns: message.edns,
    };
    match error_code {
        Some(code) => ParsedMessage::Invalid(encode(&request.response(code))),
        None => ParsedMessage::Request(Box::new(request)),
    }
}

/// Returns the error code for an invalid or unsupported query, or `None` if the query is valid.
fn error_code(message: &Message) -> Option<ResponseCode> {
    if message.metadata.op_code != OpCode::Query {
        return Some(ResponseCode::NotImp);
    }
    let [query] = message.queries.as_slice() else {
        return Some(ResponseCode::FormErr);
    };
    if message.version() > 0 {
        return Some(ResponseCode::BADVERS);
    }
    let transfer = matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR);
    (transfer || query.query_class() != DNSClass::IN).then_some(ResponseCode::Refused)
}

fn question(query: &Query) -> Question {
    let mut name = query.name().to_ascii().to_lowercase();
    if name.ends_with('.') {
        name.pop();
    }
    let kind = match query.query_type() {
        RecordType::A | RecordType::ANY => QueryType::A,
        RecordType::AAAA => QueryType::Aaaa,
        RecordType::PTR => QueryType::Ptr,
        _ => QueryType::Other,
    };
    Question { name, kind }
}

impl DnsRequest {
    /// Encodes the response. Addresses are shuffled. Those that do not fit are omitted, which sets the TC bit
    /// over UDP.
    pub(super) fn reply(&self, answer: Answer) -> Vec<u8> {
        let code = match answer {
            Answer::NxDomain => ResponseCode::NXDomain,
            Answer::Refused => ResponseCode::Refused,
            Answer::External => ResponseCode::ServFail,
            Answer::Addresses(_) | Answer::Weighted(_) | Answer::Pointer(_) => ResponseCode::NoError,
        };
        let mut response = self.response(code);
        response.metadata.authoritative = matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
        match answer {
            Answer::Addresses(addresses) => self.add_addresses(&mut response, addresses),
            Answer::Weighted(weights) => {
                let entry = weights
                    .choose_weighted(&mut rand::rng(), |(_, weight)| *weight)
                    .ok();
                self.add_addresses(&mut response, Vec::from_iter(entry.map(|(ip, _)| *ip)));
            }
            Answer::Pointer(name) => response.answers.extend(self.pointer(&name)),
            Answer::NxDomain | Answer::Refused | Answer::External => {}
        }
        encode(&response)
    }

    /// Encodes a SERVFAIL response, for a query that could not be forwarded.
    pub(super) fn servfail(&self) -> Vec<u8> {
        self.reply(Answer::External)
    }

    /// Encodes an empty response with the TC bit, which makes the client retry over TCP.
    pub(super) fn truncated(&self) -> Vec<u8> {
        let mut response = self.response(ResponseCode::NoError);
        response.metadata.truncation = true;
        encode(&response)
    }

    /// Builds a response with this code and no records.
    fn response(&self, code: ResponseCode) -> Message {
        let mut response = Message::response(self.metadata.id, self.metadata.op_code);
        response.metadata.recursion_desired = self.metadata.recursion_desired;
        response.metadata.recursion_available = true;
        response.metadata.response_code = code;
        response.queries.push(self.query.clone());
        response.edns = self.edns.as_ref().map(|_| {
            let mut edns = Edns::new();
            edns.set_max_payload(UDP_PAYLOAD_MAX);
            edns
        });
        response
    }

    /// Adds as many addresses as fit the size limit, in random order.
    fn add_addresses(&self, response: &mut Message, mut addresses: Vec<IpAddr>) {
        addresses.shuffle(&mut rand::rng());
        addresses.truncate(ADDRESSES_MAX);

        // Count the records that fit. The first `POINTERS_MAX` have a compressed name, and the rest a full
        // one.
        let remaining = self.limit.saturating_sub(encode(response).len());
        let ipv6 = addresses.first().is_some_and(IpAddr::is_ipv6);
        let record_len = RECORD_OVERHEAD + if ipv6 { 16 } else { 4 };
        let compressed = (remaining / (POINTER_LEN + record_len)).min(POINTERS_MAX);
        // The encoded name is one byte longer than its text with the trailing dot.
        let name_len = self.query.name().len() + 1;
        let uncompressed = (remaining - compressed * (POINTER_LEN + record_len)) / (name_len + record_len);
        let fitting_count = if compressed < POINTERS_MAX {
            compressed
        } else {
            compressed + uncompressed
        };
        // A TCP client has no larger transport to retry on.
        response.metadata.truncation = fitting_count < addresses.len() && self.limit < MESSAGE_MAX;
        let records = addresses.into_iter().take(fitting_count);
        response
            .answers
            .extend(records.map(|address| self.record(address_data(address))));
    }

    fn pointer(&self, name: &str) -> Option<Record> {
        let name = Name::from_ascii(format!("{name}.")).ok()?;
        Some(self.record(RData::PTR(PTR(name))))
    }

    fn record(&self, data: RData) -> Record {
        Record::from_rdata(self.query.name().clone(), TTL_S, data)
    }
}

fn address_data(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    }
}

fn encode(message: &Message) -> Vec<u8> {
    message
        .to_vec()
        .expect("a DNS message with one question and a bounded answer is encodable")
}

/// Returns whether `reply` is a response with the id and question of `query`. Both are in wire format, and
/// `query` must already be validated.
pub(super) fn matches_query(query: &[u8], reply: &[u8]) -> bool {
    // Bytes 0 and 1 hold the id.
    if reply.len() < HEADER_LEN || reply[..2] != query[..2] || reply[2] & RESPONSE_FLAG == 0 {
        return false;
    }
    // Bytes 4 and 5 hold the number of questions.
    if reply[4..6] == [0, 0] {
        // Some resolvers omit the question from error responses.
        return code(reply) != 0;
    }
    let Some(question) = question_bytes(query) else {
        return false;
    };
    let repeated = &reply[HEADER_LEN..];
    repeated.len() >= question.len() && repeated[..question.len()].eq_ignore_ascii_case(question)
}

/// Returns the four-bit response code from the header, without the EDNS extension.
pub(super) fn code(reply: &[u8]) -> u8 {
    reply.get(3).map_or(0, |flags| flags & 0x0f)
}

/// Returns whether the response is SERVFAIL, NOTIMP or REFUSED, in which case another resolver may succeed.
pub(super) fn is_refusal(reply: &[u8]) -> bool {
    matches!(code(reply), 2 | 4 | 5)
}

/// Returns the name, type and class of the first question. Returns `None` if the name is cut short or
/// compressed; the first name in a message has no earlier name to point to.
fn question_bytes(query: &[u8]) -> Option<&[u8]> {
    let mut offset = HEADER_LEN;
    // Skip the labels. Each has a length byte below 64; larger values start a compression pointer.
    while let Some(length @ 1..64) = query.get(offset).copied() {
        offset += 1 + usize::from(length);
    }
    // The labels are followed by a zero byte, the type (2 bytes) and the class (2 bytes).
    let question = query.get(HEADER_LEN..offset + 5)?;
    (query[offset] == 0).then_some(question)
}

#[cfg(test)]
mod tests;

//! Tests of DNS query parsing and response encoding. A test builds a query with `hickory_proto`, parses it,
//! passes an `Answer` to `reply`, and decodes the result.
//!
//! A UDP response may have 512 bytes, or the client's EDNS size within 512 to 1,232 bytes. A TCP response may
//! have 65,535 bytes.

use std::assert_matches;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData, RecordType};
use proptest::prelude::{any, prop, proptest};

use super::super::names::{Answer, QueryType};
use super::{ADDRESSES_MAX, DnsRequest, DnsTransport, ParsedMessage, is_refusal, matches_query, parse};

fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    let name = Name::from_ascii(name).unwrap();
    message.queries.push(Query::query(name, kind));
    message
}

/// Adds an EDNS record that advertises a UDP payload size of `bytes`.
fn with_payload(mut message: Message, bytes: u16) -> Message {
    let mut edns = Edns::new();
    edns.set_max_payload(bytes);
    message.edns = Some(edns);
    message
}

/// Parses a query that must be valid.
fn request(message: &Message, transport: DnsTransport) -> Box<DnsRequest> {
    match parse(&message.to_vec().unwrap(), transport) {
        ParsedMessage::Request(request) => request,
        other => panic!("{other:?}"),
    }
}

/// Parses a query that must be invalid, and returns the code of the error response.
fn error_code(message: &Message) -> ResponseCode {
    match parse(&message.to_vec().unwrap(), DnsTransport::Udp) {
        ParsedMessage::Invalid(reply) => {
            let reply = Message::from_vec(&reply).unwrap();
            assert_eq!(reply.metadata.id, message.metadata.id);
            reply.metadata.response_code
        }
        other => panic!("{other:?}"),
    }
}

/// Returns `count` distinct IPv4 addresses.
fn addresses(count: u32) -> Vec<IpAddr> {
    let address = |n| Ipv4Addr::from_bits(0x0a00_0000 + n).into();
    (0..count).map(address).collect()
}

fn ipv6_addresses(count: u32) -> Vec<IpAddr> {
    let address = |n| Ipv6Addr::from_bits((0xfd << 120) + u128::from(n)).into();
    (0..count).map(address).collect()
}

fn addresses_in(reply: &Message) -> Vec<IpAddr> {
    let returned = reply.answers.iter().map(|record| match &record.data {
        RData::A(address) => address.0.into(),
        RData::AAAA(address) => address.0.into(),
        other => panic!("{other:?}"),
    });
    returned.collect()
}

#[test]
fn lookup_ignores_case_and_response_preserves_it() {
    let request = request(&query("Tasks.WEB.", RecordType::A), DnsTransport::Udp);
    assert_eq!(request.question.name, "tasks.web");
    assert_eq!(request.question.kind, QueryType::A);
    let reply = request.reply(Answer::Addresses(addresses(1)));
    let reply = Message::from_vec(&reply).unwrap();
    assert_eq!(reply.answers[0].name.to_ascii(), "Tasks.WEB.");
    assert_eq!(reply.queries[0].name().to_ascii(), "Tasks.WEB.");
    let meta = reply.metadata;
    assert!(meta.authoritative && meta.recursion_desired && meta.recursion_available && !meta.truncation);
    assert!(reply.edns.is_none() && reply.answers[0].ttl <= 1);
}

#[test]
fn maps_answers_to_response_codes() {
    let request = request(&query("web.", RecordType::MX), DnsTransport::Udp);
    assert_eq!(request.question.kind, QueryType::Other);
    let rows = [
        (Answer::Addresses(Vec::new()), ResponseCode::NoError),
        (Answer::NxDomain, ResponseCode::NXDomain),
        (Answer::Refused, ResponseCode::Refused),
        (Answer::External, ResponseCode::ServFail),
    ];
    for (answer, code) in rows {
        let reply = Message::from_vec(&request.reply(answer)).unwrap();
        assert_eq!(reply.metadata.response_code, code);
        assert!(reply.answers.is_empty());
    }
}

#[test]
fn picks_one_address_by_weight() {
    let request = request(&query("api.", RecordType::A), DnsTransport::Udp);
    let backends = addresses(2);
    let mut counts = [0_u32; 2];
    for _ in 0..4_000 {
        let reply = request.reply(Answer::Weighted(vec![(backends[0], 3), (backends[1], 1)]));
        let returned = addresses_in(&Message::from_vec(&reply).unwrap());
        assert_eq!(
            returned.len(),
            1,
            "given several addresses, a client would ignore the weights"
        );
        counts[backends
            .iter()
            .position(|address| *address == returned[0])
            .unwrap()] += 1;
    }
    // The expected count is 1,000. The margin is about seven standard deviations.
    assert!((800..=1_200).contains(&counts[1]), "{counts:?}");
    let empty = Message::from_vec(&request.reply(Answer::Weighted(Vec::new()))).unwrap();
    assert!(empty.answers.is_empty() && empty.metadata.response_code == ResponseCode::NoError);
}

#[test]
fn encodes_ptr_records() {
    let request = request(
        &query("2.0.1.127.in-addr.arpa.", RecordType::PTR),
        DnsTransport::Udp,
    );
    assert_eq!(request.question.kind, QueryType::Ptr);
    let reply = Message::from_vec(&request.reply(Answer::Pointer("shop_web.2".to_owned()))).unwrap();
    let RData::PTR(name) = &reply.answers[0].data else {
        panic!("{reply:?}");
    };
    assert_eq!(name.0.to_ascii(), "shop_web.2.");
}

#[test]
fn response_fits_the_client_size_limit() {
    let plain = query("tasks.web.", RecordType::A);
    let rows = [
        (plain.clone(), DnsTransport::Udp, 512),
        (with_payload(plain.clone(), 100), DnsTransport::Udp, 512),
        (with_payload(plain.clone(), 900), DnsTransport::Udp, 900),
        (with_payload(plain.clone(), 65_000), DnsTransport::Udp, 1_232),
        (with_payload(plain, 512), DnsTransport::Tcp, 65_535),
    ];
    for (message, transport, limit) in rows {
        let request = request(&message, transport);
        assert_eq!(request.limit, limit);
        let bytes = request.reply(Answer::Addresses(addresses(1_000)));
        assert!(bytes.len() <= limit, "{} of {limit}", bytes.len());
        let reply = Message::from_vec(&bytes).unwrap();
        assert_eq!(reply.metadata.truncation, transport == DnsTransport::Udp);
        assert_eq!(reply.edns.is_some(), message.edns.is_some());
        let returned = addresses_in(&reply);
        if transport == DnsTransport::Tcp {
            assert_eq!(returned.len(), 1_000);
        } else {
            // One more A record, of 16 bytes, would not fit.
            assert!(bytes.len() + 16 > limit && !returned.is_empty());
        }
    }
}

#[test]
fn aaaa_response_fits_the_size_limit() {
    let request = request(&query("tasks.web.", RecordType::AAAA), DnsTransport::Udp);
    assert_eq!(request.question.kind, QueryType::Aaaa);
    let bytes = request.reply(Answer::Addresses(ipv6_addresses(1_000)));
    // One more AAAA record, of 28 bytes, would not fit.
    assert!(bytes.len() <= 512 && bytes.len() + 28 > 512, "{}", bytes.len());
    let reply = Message::from_vec(&bytes).unwrap();
    assert!(reply.metadata.truncation);
    let expected = ipv6_addresses(1_000);
    assert!(
        addresses_in(&reply)
            .iter()
            .all(|address| expected.contains(address))
    );
}

#[test]
fn tcp_response_fits_with_long_names() {
    // Only the first 100 records have a compressed name, so a longer name leaves room for fewer records.
    for (labels, min_count) in [(1, 1_500), (25, 200)] {
        let name = "123456789.".repeat(labels);
        let request = request(&query(&name, RecordType::AAAA), DnsTransport::Tcp);
        let bytes = request.reply(Answer::Addresses(ipv6_addresses(5_000)));
        let reply = Message::from_vec(&bytes).unwrap();
        assert!(
            !reply.metadata.truncation,
            "a TCP response must not set the truncation flag"
        );
        let returned = addresses_in(&reply).len();
        assert!(returned >= min_count && returned <= ADDRESSES_MAX, "{returned}");
    }
}

#[test]
fn samples_large_address_sets() {
    let request = request(&query("tasks.web.", RecordType::A), DnsTransport::Tcp);
    let all_addresses = addresses(5_000);
    let mut samples = [(); 2].map(|()| {
        let reply = request.reply(Answer::Addresses(all_addresses.clone()));
        addresses_in(&Message::from_vec(&reply).unwrap())
    });
    assert!(samples.iter().all(|returned| returned.len() == ADDRESSES_MAX));
    assert_ne!(samples[0], samples[1]);
    for returned in &mut samples {
        returned.sort_unstable();
        returned.dedup();
        assert_eq!(returned.len(), ADDRESSES_MAX);
    }
}

#[test]
fn rejects_invalid_queries() {
    let web = query("web.", RecordType::A);
    let mut notify = web.clone();
    notify.metadata.op_code = OpCode::Notify;
    assert_eq!(error_code(&notify), ResponseCode::NotImp);
    let mut two_questions = web.clone();
    two_questions.queries.push(two_questions.queries[0].clone());
    assert_eq!(error_code(&two_questions), ResponseCode::FormErr);
    let mut no_question = web.clone();
    no_question.queries.clear();
    assert_eq!(error_code(&no_question), ResponseCode::FormErr);
    let mut chaos = web.clone();
    chaos.queries[0].set_query_class(DNSClass::CH);
    assert_eq!(error_code(&chaos), ResponseCode::Refused);
    assert_eq!(
        error_code(&query("web.", RecordType::AXFR)),
        ResponseCode::Refused
    );
    let mut future_edns = with_payload(web, 1_232);
    future_edns.edns.as_mut().unwrap().set_version(1);
    assert_eq!(
        u16::from(error_code(&future_edns)),
        u16::from(ResponseCode::BADVERS)
    );
}

#[test]
fn ignores_responses_and_rejects_malformed_names() {
    let mut reply = query("web.", RecordType::A).to_vec().unwrap();
    // Set the QR bit, which marks a response.
    reply[2] |= 0x80;
    for bytes in [&reply[..], &[], &[0; 11]] {
        assert_matches!(parse(bytes, DnsTransport::Udp), ParsedMessage::Ignored);
    }
    // Replace the name, which is in bytes 12 to 16, with a compression pointer into the header.
    let mut compressed = query("web.", RecordType::A).to_vec().unwrap();
    compressed.splice(12..17, [0xc0, 0x05]);
    assert_matches!(parse(&compressed, DnsTransport::Udp), ParsedMessage::Invalid(_));
    // Cut the message off inside the name.
    let mut truncated = query("web.", RecordType::A).to_vec().unwrap();
    truncated.truncate(14);
    assert_matches!(parse(&truncated, DnsTransport::Udp), ParsedMessage::Invalid(_));
}

#[test]
fn matches_responses_to_queries() {
    let query_bytes = query("Web.Example.org.", RecordType::A).to_vec().unwrap();
    let request = request(&Message::from_vec(&query_bytes).unwrap(), DnsTransport::Udp);
    let reply = request.reply(Answer::NxDomain);
    assert!(matches_query(&query_bytes, &reply) && !is_refusal(&reply));
    // The question follows the header of 12 bytes, and its first letter is at offset 13.
    let mut lowercased = reply.clone();
    lowercased[12..].make_ascii_lowercase();
    assert!(lowercased != reply && matches_query(&query_bytes, &lowercased));
    assert!(is_refusal(&request.servfail()));
    let mut wrong_id = reply.clone();
    wrong_id[0] ^= 1;
    assert!(!matches_query(&query_bytes, &wrong_id));
    let mut wrong_name = reply.clone();
    wrong_name[13] = b'x';
    assert!(!matches_query(&query_bytes, &wrong_name));
    assert!(!matches_query(&query_bytes, &query_bytes));
    let last = reply.len() - 1;
    assert!(!matches_query(&query_bytes, &reply[..last]));
    assert!(!matches_query(&query_bytes, &reply[..5]));
}

proptest! {
    #[test]
    fn handles_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        let transport = [DnsTransport::Udp, DnsTransport::Tcp][bytes.len() % 2];
        if let ParsedMessage::Request(request) = parse(&bytes, transport) {
            let reply = request.reply(Answer::Addresses(addresses(100)));
            assert!(reply.len() <= request.limit && matches_query(&bytes, &reply));
        }
    }

    #[test]
    fn handles_a_corrupted_byte(index in 0..40_usize, byte in any::<u8>()) {
        let mut bytes = with_payload(query("tasks.web.", RecordType::A), 900).to_vec().unwrap();
        let index = index % bytes.len();
        bytes[index] = byte;
        if let ParsedMessage::Request(request) = parse(&bytes, DnsTransport::Udp) {
            let reply = request.reply(Answer::Addresses(addresses(100)));
            assert!(reply.len() <= request.limit);
        }
    }
}

//! A stub DNS server for tests. It answers every A query over UDP with one fixed address.
//!
//! Usage: `resolver LISTEN ADDRESS`

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::ExitCode;

/// Maximum size of a query, in bytes.
const MAX_QUERY_BYTES: usize = 512;
/// Size of the DNS header, in bytes.
const HEADER_BYTES: usize = 12;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let parsed = match args.as_slice() {
        [listen, address] => listen.parse().ok().zip(address.parse().ok()),
        _ => None,
    };
    let Some((listen, address)) = parsed else {
        eprintln!("usage: resolver LISTEN ADDRESS");
        return ExitCode::from(2);
    };
    match serve(listen, address) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("resolver: {listen}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve(listen: SocketAddr, address: Ipv4Addr) -> std::io::Result<()> {
    let socket = UdpSocket::bind(listen)?;
    let mut buffer = [0; MAX_QUERY_BYTES];
    loop {
        let (length, client) = socket.recv_from(&mut buffer)?;
        let Some(response) = build_response(&buffer[..length], address) else {
            continue;
        };
        socket.send_to(&response, client)?;
    }
}

/// Builds the response: the question and one A record, or no records for other query types. Returns `None`
/// for a truncated query.
fn build_response(query: &[u8], address: Ipv4Addr) -> Option<Vec<u8>> {
    let labels = query.get(HEADER_BYTES..)?;
    // The question is a name that ends in a zero byte, then two bytes of type and two of class.
    let end = HEADER_BYTES + labels.iter().position(|byte| *byte == 0)? + 5;
    let mut response = query.get(..end)?.to_vec();
    let is_type_a = response.get(end - 4..end - 2)? == [0, 1];
    // Flags: a response, with recursion desired and available, and no error.
    response[2..4].copy_from_slice(&[0x81, 0x80]);
    // Record counts: one answer or none, no authority records and no additional records.
    response[6..HEADER_BYTES].copy_from_slice(&[0, u8::from(is_type_a), 0, 0, 0, 0]);
    if is_type_a {
        // Pointer to the question's name, type A, class IN, TTL 5 s, data length 4.
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4]);
        response.extend(address.octets());
    }
    Some(response)
}

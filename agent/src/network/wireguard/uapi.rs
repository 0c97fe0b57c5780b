//! Client for WireGuard's cross-platform userspace API (UAPI), the text protocol that configures a userspace
//! WireGuard process over a Unix socket. Encoding and parsing are pure; only `apply_and_get` performs I/O.

use std::path::Path;
use std::time::Duration;

use data_encoding::HEXLOWER;
use shoal_proto::net::wireguard_key::WireGuardKey;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use zeroize::Zeroizing;

use super::{ObservedPeer, ObservedWireguard, PrivateKey, WireguardChange};

/// Request for the complete device configuration.
const GET: &str = "get=1\n\n";
/// Timeout of one request and its response.
const TIMEOUT_MS: u64 = 2_000;
/// Maximum response size in bytes, enough for about 20,000 peers.
const RESPONSE_BYTES_MAX: u64 = 8 << 20;

/// Initial size of the response buffer, enough for about 150 peers. The response holds the private key, and a
/// buffer that grows leaves a copy of it in freed memory.
const RESPONSE_CAPACITY: usize = 64 << 10;

/// A failed UAPI request.
#[derive(Debug, thiserror::Error)]
pub enum UapiError {
    /// The socket has no listener, or the connection closed early.
    #[error("userspace WireGuard is unreachable")]
    Io(#[from] std::io::Error),
    /// The request timed out.
    #[error("userspace WireGuard did not respond within {TIMEOUT_MS} ms")]
    Timeout,
    /// The process rejected the request with this errno.
    #[error("userspace WireGuard rejected the request: errno {0}")]
    Rejected(String),
    /// The response is malformed. Holds the name of the offending field but not its value, which may be a
    /// private key.
    #[error("invalid response from userspace WireGuard: {0:?}")]
    Malformed(String),
}

/// Applies `change`, if given, and returns the current configuration of the WireGuard process at `socket`.
///
/// Fails if the process does not respond, rejects the request or sends a malformed response.
pub async fn apply_and_get(
    socket: &Path,
    change: Option<&WireguardChange>,
) -> Result<ObservedWireguard, UapiError> {
    if let Some(change) = change {
        parse_response(&exchange(socket, &encode_set(change)).await?)?;
    }
    parse_response(&exchange(socket, GET).await?)
}

/// Sends one request over a new connection and returns the whole response.
async fn exchange(socket: &Path, request: &str) -> Result<Zeroizing<String>, UapiError> {
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(request.as_bytes()).await?;
        // The server responds, reads EOF and closes the connection, which ends the read below.
        stream.shutdown().await?;
        let mut response = Zeroizing::new(String::with_capacity(RESPONSE_CAPACITY));
        let mut limited = stream.take(RESPONSE_BYTES_MAX);
        limited.read_to_string(&mut response).await?;
        Ok(response)
    };
    let timeout = Duration::from_millis(TIMEOUT_MS);
    tokio::time::timeout(timeout, exchange)
        .await
        .map_err(|_| UapiError::Timeout)?
}

/// Encodes a change as a UAPI `set` request.
fn encode_set(change: &WireguardChange) -> Zeroizing<String> {
    let mut lines = Vec::from_iter(change.port.map(|port| format!("listen_port={port}")));
    for key in &change.removed {
        lines.push(format!("public_key={}", HEXLOWER.encode(key.as_bytes())));
        lines.push("remove=true".to_owned());
    }
    for (key, peer) in &change.put {
        lines.push(format!("public_key={}", HEXLOWER.encode(key.as_bytes())));
        lines.push(format!("endpoint={}", peer.endpoint));
        lines.push("replace_allowed_ips=true".to_owned());
        lines.extend(
            peer.allowed_ips()
                .map(|address| format!("allowed_ip={address}/32")),
        );
    }
    let rest: String = lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect();
    let Some(key) = &change.key else {
        return format!("set=1\n{rest}\n").into();
    };
    // `concat` allocates once, so it leaves no copy of the key in freed memory.
    let hex = Zeroizing::new(HEXLOWER.encode(key.secret_bytes()));
    ["set=1\nprivate_key=", hex.as_str(), "\n", &rest, "\n"]
        .concat()
        .into()
}

fn parse_response(response: &str) -> Result<ObservedWireguard, UapiError> {
    let mut observed = ObservedWireguard::default();
    let mut errno = None;
    // Peer fields belong to the preceding `public_key` line.
    let mut current_peer = None;
    for line in response.lines().filter(|line| !line.is_empty()) {
        let malformed = || UapiError::Malformed(line.split('=').next().unwrap_or_default().to_owned());
        let (name, value) = line.split_once('=').ok_or_else(malformed)?;
        match name {
            "errno" => errno = Some(value.to_owned()),
            "private_key" => {
                observed.key = Some(PrivateKey::from_bytes(decode_key(value).ok_or_else(malformed)?).public())
            }
            "listen_port" => observed.port = value.parse().map_err(|_| malformed())?,
            "public_key" => {
                let key = decode_key(value)
                    .and_then(WireGuardKey::from_bytes)
                    .ok_or_else(malformed)?;
                current_peer = Some(key);
                observed.peers.insert(key, ObservedPeer::default());
            }
            "endpoint" | "allowed_ip" => {
                let peer = current_peer
                    .and_then(|key| observed.peers.get_mut(&key))
                    .ok_or_else(malformed)?;
                match name {
                    "endpoint" => peer.endpoint = Some(value.parse().map_err(|_| malformed())?),
                    _ => peer.allowed.push(value.parse().map_err(|_| malformed())?),
                }
            }
            // Ignore unused fields, such as traffic counters.
            _ => {}
        }
    }
    match errno.as_deref() {
        Some("0") => Ok(observed),
        Some(other) => Err(UapiError::Rejected(other.to_owned())),
        None => Err(UapiError::Malformed("no errno".to_owned())),
    }
}

fn decode_key(hex: &str) -> Option<[u8; 32]> {
    let bytes = Zeroizing::new(HEXLOWER.decode(hex.as_bytes()).ok()?);
    bytes.as_slice().try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::{UapiError, encode_set, parse_response};
    use crate::network::wireguard::change;
    use crate::network::wireguard::diff::tests::{config, key, observed};
    use crate::network::wireguard::{ObservedWireguard, WireguardChange};

    #[test]
    fn set_request_lists_each_key_once_and_ends_with_a_blank_line() {
        // Peer `n` has a key of 32 bytes `n`, the host `192.0.2.n` and the tunnel address `10.255.128.n`.
        let desired = config(&[1, 2]);
        let mut update = change(&desired, &ObservedWireguard::default(), None)
            .expect("a new device needs the full configuration");
        update.removed = vec![key(3)];
        let text = encode_set(&update).to_string();
        assert!(text.starts_with("set=1\nprivate_key=") && text.ends_with("allowed_ip=10.255.128.2/32\n\n"));
        assert_eq!(text.matches("public_key=").count(), 3);
        let removal = format!("public_key={}\nremove=true\n", "03".repeat(32));
        let addition = format!(
            "public_key={}\nendpoint=192.0.2.1:4787\nreplace_allowed_ips=true\nallowed_ip=10.255.128.1/32\n",
            "01".repeat(32)
        );
        assert!(text.contains(&removal) && text.contains(&addition), "{text}");
        assert_eq!(*encode_set(&WireguardChange::default()), "set=1\n\n");
    }

    #[test]
    fn parses_a_get_response() {
        let desired = config(&[1]);
        let private = data_encoding::HEXLOWER.encode(desired.key.secret_bytes());
        let response = format!(
            "private_key={private}\nlisten_port=4787\npublic_key={}\nendpoint=192.0.2.1:4787\nallowed_ip=10.255.128.1/32\n\
             last_handshake_time_sec=5\nrx_bytes=1\nprotocol_version=1\nerrno=0\n\n",
            "01".repeat(32)
        );
        assert_eq!(
            parse_response(&response).expect("a valid response"),
            observed(&desired)
        );
    }

    #[test]
    fn errors_do_not_leak_keys() {
        assert_matches!(parse_response("errno=22\n\n"), Err(UapiError::Rejected(number)) if number == "22");
        for text in [
            "",
            "listen_port=4787\n",
            "allowed_ip=10.0.0.0/8\nerrno=0\n",
            "private_key=zz\nerrno=0\n",
        ] {
            let error = parse_response(text).expect_err(text);
            assert!(!error.to_string().contains("zz"), "{error}");
        }
    }
}

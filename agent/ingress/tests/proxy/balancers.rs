//! A load balancer in front of the proxy: the PROXY protocol, the default certificate and the health path.

use std::net::SocketAddr;

use ppp::v2::{Builder, Command, Protocol, Version};
use rustls::version::TLS13;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::rig::{Rig, exchange, read_until, request, soon};

const HEALTH: &str = "/.well-known/shoal/health";
const TEXT_HEADER: &str = "PROXY TCP4 192.0.2.7 198.51.100.1 40000 8443\r\n";

#[tokio::test]
async fn only_a_listed_balancer_reports_the_client() {
    let mut rig = Rig::start().await;
    let get = request("GET", "/", &["X-Forwarded-For: 203.0.113.1"]);
    assert_eq!(rig.raw(&format!("{TEXT_HEADER}{get}")).await.status(), 400);
    read_until(
        rig.process.stderr.as_mut().unwrap(),
        "--proxy-protocol-add 127.0.0.1",
    )
    .await;
    rig.settings().proxy_protocol = vec!["127.0.0.0/8".into()];
    rig.apply().await;

    let ends: [SocketAddr; 2] =
        ["[2001:db8::7]:40000", "[2001:db8::1]:443"].map(|text| text.parse().unwrap());
    let binary = |command| {
        let builder = Builder::with_addresses(Version::Two | command, Protocol::Stream, (ends[0], ends[1]));
        builder.write_tlv(0xe0, &[0; 700]).unwrap().build().unwrap()
    };
    for (header, client) in [
        (TEXT_HEADER.into(), "192.0.2.7"),
        (b"PROXY UNKNOWN\r\n".to_vec(), "127.0.0.1"),
        (binary(Command::Proxy), "2001:db8::7"),
        (binary(Command::Local), "127.0.0.1"),
    ] {
        for cut in (0..header.len()).take(50) {
            let mut stream = rig.connect().await;
            stream.set_nodelay(true).unwrap();
            stream.write_all(&header[..cut]).await.unwrap();
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            stream
                .write_all(&[&header[cut..], get.as_bytes()].concat())
                .await
                .unwrap();
            assert_eq!(
                exchange(&mut stream, "").await.header("got-x-forwarded-for"),
                client,
                "{cut}"
            );
        }
    }
    // A balancer that adds no header would pass on one that a client wrote.
    let mut stream = rig.connect().await;
    stream.write_all(get.as_bytes()).await.unwrap();
    assert!(soon(stream.read_u8()).await.is_err());
}

#[tokio::test]
async fn a_host_without_a_certificate_gets_the_default() {
    let mut rig = Rig::start().await;
    let error = async |rig: &Rig| {
        let connected = rig
            .connect_tls(&rig.connector(&TLS13, "http/1.1"), "other.test")
            .await;
        connected.err().map(|error| error.to_string()).unwrap_or_default()
    };
    assert!(error(&rig).await.contains("invalid peer certificate"));
    rig.settings().default_certificate = Some("tls.test".into());
    rig.apply().await;
    assert_eq!(error(&rig).await, "");
    rig.update.lacks_keys = true;
    rig.apply().await;
    assert!(error(&rig).await.contains("alert"));
}

#[tokio::test]
async fn health_fails_on_a_node_that_leaves_or_lacks_the_keys_of_a_route() {
    let mut rig = Rig::start().await;
    for (is_leaving, lacks_keys, routes, status) in [
        (false, false, 2, 200),
        (true, false, 2, 503),
        (false, true, 2, 503),
        (false, true, 1, 200),
    ] {
        (rig.update.is_leaving, rig.update.lacks_keys) = (is_leaving, lacks_keys);
        rig.service.routes.truncate(routes);
        rig.apply().await;
        assert_eq!(rig.get(HEALTH, &[]).await.status(), status);
        assert_eq!(rig.get("/", &[]).await.status(), 200);
    }
}

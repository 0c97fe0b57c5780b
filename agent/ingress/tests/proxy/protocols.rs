//! TLS, HTTP/2, gRPC, WebSockets and streaming.

use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::HandshakeKind;
use rustls::version::{TLS12, TLS13};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use crate::rig::{Rig, exchange, read_until, request, send, soon};

async fn http2_client(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> http2::SendRequest<BoxBody<Bytes, !>> {
    let (sender, driver) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(driver);
    sender
}

#[tokio::test]
async fn tls_follows_renewals_and_resumes_across_commands() {
    let mut rig = Rig::start().await;
    for version in [&TLS12, &TLS13] {
        rig.renew_certificate().await;
        rig.update = rig.update.abridged(&rig.update);
        let connector = rig.connector(version, "http/1.1");
        for is_resumed in [false, true] {
            rig.apply().await;
            let mut client = rig.connect_tls(&connector, "tls.test").await.unwrap();
            let head = exchange(&mut client, "GET / HTTP/1.1\r\nHost: tls.test\r\n\r\n").await;
            assert_eq!(head.header("got-x-forwarded-proto"), "https");
            assert_eq!(
                client.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed),
                is_resumed
            );
        }
        assert!(rig.connect_tls(&connector, "other.test").await.is_err());
    }
}

#[tokio::test]
async fn http2_becomes_http1_with_one_cookie_line_and_the_whole_body() {
    let rig = Rig::start().await;
    let mut client = http2_client(
        rig.connect_tls(&rig.connector(&TLS13, "h2"), "tls.test")
            .await
            .unwrap(),
    )
    .await;
    let data = Bytes::from("0123456789".repeat(2_000_000));
    let upload = Request::post("https://tls.test/up")
        .header("cookie", "a=1")
        .header("cookie", "b=2");
    let response = soon(client.send_request(upload.body(Full::new(data.clone()).boxed()).unwrap()))
        .await
        .unwrap();
    assert_eq!(response.headers()["got-cookie"], "a=1; b=2");
    assert_eq!(response.headers()["got-host"], "tls.test");
    assert_eq!(response.headers()["target"], "/up");
    assert!(soon(response.collect()).await.unwrap().to_bytes() == data);

    let head = Request::head("https://other.test/")
        .body(BoxBody::default())
        .unwrap();
    let response = soon(client.send_request(head)).await.unwrap();
    assert_eq!(soon(response.collect()).await.unwrap().to_bytes(), "");
}

#[tokio::test]
async fn grpc_keeps_its_trailers_and_releases_its_task() {
    let mut rig = Rig::start().await;
    let mut client = http2_client(rig.connect().await).await;
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 5.into())]);
    for _ in 0..2 {
        let body = Full::from("message").with_trailers(std::future::ready(Some(Ok(trailers.clone()))));
        let call = Request::post("http://plain.test/a.B/C").header("content-type", "application/grpc+proto");
        let response = soon(client.send_request(call.body(body.boxed()).unwrap()))
            .await
            .unwrap();
        assert_eq!(response.headers()["got-te"], "trailers");
        assert_eq!(
            soon(response.collect()).await.unwrap().trailers(),
            Some(&trailers)
        );
    }
    rig.service.live.clear();
    rig.apply().await;
    soon(rig.connections.wait_for(|open| *open == 0)).await.unwrap();
}

#[tokio::test]
async fn a_tunnel_needs_both_sides_and_outlives_the_supervisor() {
    let mut rig = Rig::start().await;
    let h2c = ["Connection: Upgrade", "Upgrade: h2c"];
    assert_eq!(rig.get("/", &h2c).await.header("got-upgrade"), "");
    assert_eq!(rig.get("/socket", &h2c).await.status(), 502);

    let upgrade = ["Connection: keep-alive, Upgrade", "Upgrade: WebSocket"];
    let mut client = rig.connect().await;
    assert_eq!(
        exchange(&mut client, &request("GET", "/", &upgrade))
            .await
            .status(),
        200
    );
    let head = exchange(&mut client, &request("GET", "/socket", &upgrade)).await;
    assert_eq!((head.status(), head.header("got-x-real-ip")), (101, "127.0.0.1"));
    let other = ["Connection: Upgrade", "Upgrade: tcp", "Content-Length: 0"];
    let head = rig.raw(&request("POST", "/socket", &other)).await;
    assert_eq!((head.status(), head.header("upgrade")), (101, "tcp"));
    rig.apply().await;
    rig.terminate().await;
    send(&mut client, "ping").await;
    assert_eq!(read_until(&mut client, "ping").await, "ping");
}

#[tokio::test]
async fn bodies_stream_both_ways_after_100_continue() {
    let rig = Rig::start().await;
    let mut client = rig.connect().await;
    let upload = request(
        "PUT",
        "/",
        &["Expect: 100-continue", "Transfer-Encoding: chunked"],
    );
    assert_eq!(
        rig.raw(&upload.replace("plain.test", "other.test"))
            .await
            .status(),
        404
    );
    assert_eq!(exchange(&mut client, &upload).await.status(), 100);
    for word in ["first", "later"] {
        send(&mut client, &format!("5\r\n{word}\r\n")).await;
        read_until(&mut client, word).await;
    }
}

#[tokio::test]
async fn truncated_response_resets_a_client_that_reads_until_the_close() {
    let rig = Rig::start().await;
    let mut client = rig.connect().await;
    send(&mut client, "CUT / HTTP/1.0\r\nHost: plain.test\r\n\r\n").await;
    let error = soon(client.read_to_end(&mut Vec::new())).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
}

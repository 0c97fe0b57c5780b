//! Tests that the accept loop reports each rejected connection with its address and cause.
//!
//! `TestCa::new(n)` is a CA with a new key for the cluster id `n`, so two CAs with the same `n` claim the
//! same cluster but do not trust each other. `node(n)` is a node id. `dial_pinned` trusts a server by the
//! digest of its root certificate, as a joining host does.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::{AcceptLimits, RejectedConnection, accept};
use crate::testing::{TestCa, node};
use crate::{ExpectedPeer, LiveCredentials, Subject, dial, dial_pinned};

/// Starts a server as manager 1. Returns its address and a receiver for rejected connections.
async fn start_server(
    ca: &TestCa,
    limits: AcceptLimits,
) -> (String, mpsc::UnboundedReceiver<RejectedConnection>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, rejections) = mpsc::unbounded_channel();
    let on_reject = Arc::new(move |rejected| sender.send(rejected).unwrap());
    let live = LiveCredentials::new(ca.issue(Subject::Manager(node(1))));
    let incoming = accept(listener, &live, limits, on_reject, std::future::pending());
    let server = tonic::transport::Server::builder();
    tokio::spawn(
        server
            .clone()
            .add_routes(tonic::service::Routes::default())
            .serve_with_incoming(incoming),
    );
    (address, rejections)
}

async fn next_rejection(rejections: &mut mpsc::UnboundedReceiver<RejectedConnection>) -> String {
    let received = tokio::time::timeout(Duration::from_secs(10), rejections.recv()).await;
    let rejected = received.expect("the rejection is reported").unwrap();
    assert!(rejected.peer().unwrap().ip().is_loopback());
    rejected.to_string()
}

#[tokio::test]
async fn reports_rejections_with_address_and_cause() {
    let ca = TestCa::new(1);
    let (address, mut rejections) = start_server(&ca, AcceptLimits::default()).await;

    // The client sends plain HTTP.
    let mut plain = TcpStream::connect(&address).await.unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let message = next_rejection(&mut rejections).await;
    let from = plain.local_addr().unwrap();
    assert_eq!(
        message,
        format!("connection from {from} failed: the client is not using TLS")
    );

    // A client that disconnects is not reported, so the next report is about the next client.
    drop(TcpStream::connect(&address).await.unwrap());

    // The client presents a certificate from another CA.
    let foreign = LiveCredentials::new(TestCa::new(1).issue(Subject::Worker(node(2))));
    dial_pinned(&address, ca.root.digest(), Some(&foreign)).await.ok();
    let message = next_rejection(&mut rejections).await;
    assert!(
        message.contains("was not signed by this cluster's certificate authority"),
        "{message}"
    );

    // The client belongs to another cluster and rejects the manager's certificate.
    let other_ca = TestCa::new(2);
    let stranger = LiveCredentials::new(other_ca.issue(Subject::Worker(node(2))));
    dial(&address, ExpectedPeer::manager(other_ca.cluster), &stranger)
        .await
        .unwrap_err();
    let message = next_rejection(&mut rejections).await;
    assert!(
        message.contains("the client rejected this manager's certificate"),
        "{message}"
    );
}

#[tokio::test]
async fn reports_handshake_timeouts_and_connection_limits() {
    let ca = TestCa::new(1);
    let limits = AcceptLimits {
        handshake_timeout: Duration::from_millis(1_000),
        per_address: 2,
        ..AcceptLimits::default()
    };
    let (address, mut rejections) = start_server(&ca, limits).await;
    // No client starts a handshake. The third is rejected at once, and the first two time out.
    let mut connections = Vec::new();
    for _ in 0..3 {
        connections.push(TcpStream::connect(&address).await.unwrap());
    }
    let message = next_rejection(&mut rejections).await;
    assert!(
        message.ends_with("that address has reached the limit of 2 open connections"),
        "{message}"
    );
    let message = next_rejection(&mut rejections).await;
    assert!(message.ends_with("handshake timed out after 1 s"), "{message}");
}

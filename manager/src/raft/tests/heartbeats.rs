//! Tests of the heartbeat stream. The peer belongs to no group, so it receives only the test's requests.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use openraft::network::{RPCOption, RaftNetworkV2 as _};
use openraft::raft::AppendEntriesRequest;

use super::bed::{TEST_TIMEOUT, TestManager, default_config};
use crate::raft::transport::Network;
use crate::raft::transport::pool::ChannelClass;
use crate::raft::types::{Types, Vote};

async fn connect() -> (Network, TestManager) {
    let faults = Default::default();
    let sender = TestManager::new("sender", &faults, default_config).await;
    let peer = TestManager::new("peer", &faults, default_config).await;
    let factory = &sender.raft().inner.factory;
    (factory.network(&peer.manager(), ChannelClass::Heartbeat), peer)
}

fn request(term: u64) -> AppendEntriesRequest<Types> {
    AppendEntriesRequest {
        vote: Vote::new_committed(term, 1),
        prev_log_id: None,
        leader_commit: None,
        entries: Vec::new(),
    }
}

/// Sends a heartbeat as the leader of `term`, and returns whether the peer accepted it.
async fn heartbeat(network: &mut Network, term: u64) -> bool {
    let response = network.append_entries(request(term), RPCOption::new(TEST_TIMEOUT));
    response.await.unwrap().is_ok()
}

#[tokio::test]
async fn twenty_heartbeats_share_one_rpc() {
    let (mut network, peer) = connect().await;
    for _ in 0..60 {
        assert!(heartbeat(&mut network, 2).await);
    }
    assert_eq!(peer.rpc_count.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn heartbeats_continue_after_a_rejection() {
    let (mut network, _peer) = connect().await;
    assert!(heartbeat(&mut network, 2).await);
    assert!(!heartbeat(&mut network, 1).await);
    assert!(heartbeat(&mut network, 2).await);
}

#[tokio::test]
async fn response_to_a_cancelled_heartbeat_does_not_confirm_the_next() {
    let (mut network, _peer) = connect().await;
    assert!(heartbeat(&mut network, 2).await);
    assert_eq!(heartbeat(&mut network, 2).now_or_never(), None);
    assert!(!heartbeat(&mut network, 1).await);
}

#[tokio::test]
async fn heartbeat_on_a_stalled_connection_times_out() {
    let (mut network, peer) = connect().await;
    assert!(heartbeat(&mut network, 2).await);
    peer.faults.lock().unwrap().round_trip = TEST_TIMEOUT;
    let response = network.append_entries(request(2), RPCOption::new(Duration::from_millis(50)));
    let error = response.await.unwrap_err().to_string();
    assert!(error.contains("did not respond within 50ms"), "{error}");
}

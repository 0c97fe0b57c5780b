//! Tests of the heartbeat stream. The peer belongs to no group, so it receives only the test's requests.

use std::sync::atomic::Ordering;

use futures::FutureExt as _;
use openraft::network::{RPCOption, RaftNetworkV2 as _};
use openraft::raft::AppendEntriesRequest;

use super::bed::{TEST_TIMEOUT, TestManager, default_config};
use crate::raft::transport::Network;
use crate::raft::transport::pool::ChannelClass;
use crate::raft::types::Vote;

async fn connect() -> (Network, TestManager) {
    let faults = Default::default();
    let sender = TestManager::new("sender", &faults, default_config).await;
    let peer = TestManager::new("peer", &faults, default_config).await;
    let factory = &sender.raft().inner.factory;
    (factory.network(&peer.manager(), ChannelClass::Heartbeat), peer)
}

/// Sends a heartbeat as the leader of `term`, and returns whether the peer accepted it.
async fn heartbeat(network: &mut Network, term: u64) -> bool {
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(term, 1),
        prev_log_id: None,
        leader_commit: None,
        entries: Vec::new(),
    };
    let response = network.append_entries(request, RPCOption::new(TEST_TIMEOUT));
    response.await.unwrap().is_success()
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

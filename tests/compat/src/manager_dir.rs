//! Opens the data directory of a single manager without starting the daemon.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use shoal_core::state::State;
use shoal_manager::raft::{self, Dial, DialError, Leadership, RaftConfig, RaftMember};
use shoal_manager::state_machine::StateMachine;
use tonic::transport::Channel;

const TIMEOUT: Duration = Duration::from_secs(60);

struct NoPeers;

#[async_trait::async_trait]
impl Dial for NoPeers {
    async fn channel(&self, manager: &RaftMember) -> Result<Channel, DialError> {
        Err(DialError {
            manager: manager.clone(),
            reason: "the fixture has a single manager".to_owned(),
        })
    }
}

/// Replays the log, waits until the directory holds a snapshot, and returns the state.
pub async fn open(config: RaftConfig) -> Result<Arc<State>> {
    let machine = Arc::new(StateMachine::new());
    let raft = raft::start(config, machine.clone(), Arc::new(NoPeers)).await?;
    let ready = async {
        raft.leadership().wait_for(Leadership::is_ready_leader).await?;
        while raft.metrics().snapshot_index.is_none() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(TIMEOUT, ready).await??;
    raft.shutdown().await;
    Ok(machine.state())
}

//! A dedicated Tokio runtime for Raft.
//!
//! Tokio runs ready tasks in order. On a shared runtime the sessions of a thousand agents delay the leader's
//! heartbeats beyond the election timeout, and every election makes all agents reconnect.

use std::sync::Arc;

use tokio::runtime::{Builder, Runtime};

use super::{Dial, Machine, OpenError, RaftConfig, RaftHandle};

/// With two threads, heartbeats continue while a large entry is applied.
const THREADS: usize = 2;

/// The runtime of one Raft instance. Dropping it cancels the instance's tasks.
#[derive(Debug)]
pub struct RaftRuntime(Option<Runtime>);

impl RaftRuntime {
    /// Runs [`super::start()`] on a new runtime.
    ///
    /// Fails if the threads cannot be created or the log cannot be opened.
    pub async fn start(
        config: RaftConfig,
        machine: Arc<dyn Machine>,
        dial: Arc<dyn Dial>,
    ) -> Result<(Self, RaftHandle), OpenError> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("raft")
            .enable_all()
            .build()
            .map_err(OpenError::start)?;
        let started = runtime.spawn(super::start(config, machine, dial));
        let runtime = Self(Some(runtime));
        let handle = started.await.map_err(OpenError::start)??;
        Ok((runtime, handle))
    }
}

impl Drop for RaftRuntime {
    fn drop(&mut self) {
        // A plain drop blocks, which is not allowed within another runtime.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

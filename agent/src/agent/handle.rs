//! What others have of a running loop: what they may say to it, what it tells the managers, and how far it is.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use shoal_proto::id::TaskId;
use tokio::sync::{Notify, mpsc, watch};

use crate::assignments::{SetIndex, Update};
use crate::network::probe::Probes;
use crate::network::{Told, wireguard};
use crate::reporter::Reporter;
use crate::shutdown::ShutdownProgress;
use crate::task::ShutdownPhase;

/// Something the managers said.
#[derive(Debug)]
pub enum Word {
    /// A set of assignments or a change.
    Update(Box<Update>),
    /// An unknown task is to go.
    Remove(TaskId),
    /// An unknown task stays.
    Keep(TaskId),
    /// A session began: its epoch.
    Session(u64),
    /// Everything of this cluster is to go from this node.
    RemoveAll,
    /// The host is shutting down. Sent by the daemon, not by a manager.
    HostShutdown(ShutdownPhase),
}

/// What is shared with the session: reports going up, and how far this node is.
#[derive(Default)]
pub struct Outbox {
    reporter: Mutex<Reporter>,
    /// Rings when there is something new.
    pub bell: Notify,
}

impl Outbox {
    /// The reports.
    pub fn reporter(&self) -> MutexGuard<'_, Reporter> {
        self.reporter.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How far this node is, for heartbeats and for whoever waits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// Newest set that was obeyed.
    pub seen: SetIndex,
    /// Index of the newest set whose networks the kernel holds.
    pub applied: u64,
    /// Containers of this cluster on this node.
    pub containers: usize,
    /// Tasks that run.
    pub running: usize,
    /// Whether the Engine answers.
    pub engine_answers: bool,
    /// Nothing of the cluster is left on this host: no container, no network, no file.
    pub cleared: bool,
    /// What of the network is worth telling.
    pub network: Told,
    /// Set while the host shuts down.
    pub shutdown: Option<ShutdownProgress>,
}

/// Speaks to a running loop. Cheap to clone.
#[derive(Clone)]
pub struct AgentHandle {
    pub(super) words: mpsc::UnboundedSender<Word>,
    /// What goes up.
    pub outbox: Arc<Outbox>,
    /// How far the node is.
    pub progress: watch::Receiver<Progress>,
    /// How the other nodes are reached.
    pub probes: Probes,
    /// How far encryption is.
    pub sealed: watch::Receiver<wireguard::Told>,
}

impl AgentHandle {
    /// Passes on what a manager said.
    pub fn say(&self, word: Word) {
        // The loop outlives every session.
        self.words.send(word).ok();
    }
}

//! The agent's event loop, which runs for as long as the node is a member of one cluster.
//!
//! The loop owns the node's task state and does no socket I/O itself. Each iteration drains a batch of
//! inputs, runs one reconcile pass over the whole state, and hands the results to other tokio tasks:
//!
//! ```text
//! session   (manager commands)    --+                  +--> executor (container jobs)
//! watcher   (Engine events, lists) -+--> reconcile() --+--> network  (desired kernel state)
//! executor  (job results)         --+                  +--> outbox   (status reports)
//! timer, network status           --+                  +--> store    (state file)
//! ```
//!
//! The loop acts on containers only while its cache of them is complete. After the Engine restarts or stops
//! responding, it waits for a new container list and for the inspection of every container that differs from
//! the cache.

mod handle;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_proto::id::TaskId;
use tokio::sync::{mpsc, watch};

pub use self::handle::{AgentHandle, Outbox, Progress, Word};
use crate::assignments::{Applied, Extent};
use crate::clock;
use crate::engine::{Engine, Listed, NodeFacts};
use crate::executor::{ContentSource, Executor, News};
use crate::network::way_out::look_again;
use crate::network::{Kernel, NodeNetwork, wireguard};
use crate::reconcile::{Local, files_wanted, outcome, reconcile, takes_connections};
use crate::reporter::EngineWord;
use crate::secrets::SecretFiles;
use crate::shutdown::ShutdownProgress;
use crate::store::{Saved, Store};
use crate::sweeper::Sweeper;
use crate::task::World;
use crate::watcher::{self, Sight};

/// Maximum interval between two reconcile passes.
const TICK_MS: u64 = 2_000;
/// Maximum interval between two reconcile passes while the node leaves its cluster.
const LEAVING_TICK_MS: u64 = 100;
/// Maximum number of queued inputs that are drained before a reconcile pass.
const BATCH_MAX: usize = 256;

/// The dependencies of the event loop.
pub struct Parts {
    /// The Docker Engine client.
    pub engine: Arc<dyn Engine>,
    /// Access to the kernel's network configuration.
    pub kernel: Arc<dyn Kernel>,
    /// Fetches the contents of secrets and configs.
    pub content: Arc<dyn ContentSource>,
    /// The directories that hold secret and config files.
    pub files: SecretFiles,
    /// Persists the agent's state across restarts.
    pub store: Store,
    /// The node's identity and host properties.
    pub facts: NodeFacts,
}

/// The event loop and the state that it owns.
pub struct Agent {
    parts: Parts,
    local: Local,
    epoch: u64,
    leaving: bool,
    instance: Option<String>,
    looked: Looked,
    network: NodeNetwork,
    executor: Executor,
    sweeper: Sweeper,
    outbox: Arc<Outbox>,
    progress: watch::Sender<Progress>,
    words: mpsc::UnboundedReceiver<Word>,
    news: mpsc::UnboundedReceiver<News>,
    saver: watch::Sender<Arc<Saved>>,
}

/// Whether the container cache is in sync with the Engine. The loop does not act on a partial cache.
#[derive(Debug, PartialEq, Eq)]
enum Looked {
    /// No container list has arrived since the agent started, or since the Engine restarted or was
    /// unreachable.
    Not,
    /// The list has arrived, and the containers with these ids are still being inspected.
    Partly(BTreeSet<String>),
    /// The cache is complete.
    Yes,
}

/// An event that wakes the loop.
enum Input {
    Word(Word),
    News(News),
    Sight(Sight),
    Time,
}

impl Agent {
    /// Creates the loop and its handle from the persisted state.
    #[must_use]
    pub fn new(parts: Parts, saved: Saved) -> (Self, AgentHandle) {
        let (words_to, words) = mpsc::unbounded_channel();
        let (news_to, news) = mpsc::unbounded_channel();
        let network = NodeNetwork::start(
            Arc::clone(&parts.kernel),
            parts.store.beside(wireguard::KEYS),
            parts.facts.ipv6,
        );
        let (files, content) = (parts.files.clone(), Arc::clone(&parts.content));
        let engine = Arc::clone(&parts.engine);
        let executor = Executor::new(engine, network.keeper(), files, content, news_to);
        let outbox = Arc::new(Outbox::default());
        let (progress, progress_seen) = watch::channel(Progress::default());
        let handle = AgentHandle {
            words: words_to,
            outbox: Arc::clone(&outbox),
            progress: progress_seen,
            probes: network.probes(),
            sealed: network.sealed(),
        };
        let local = Local {
            assignments: saved.assignments.clone(),
            records: saved.records.clone(),
            ..Local::default()
        };
        let agent = Self {
            sweeper: Sweeper::new(
                Arc::clone(&parts.engine),
                parts.files.clone(),
                parts.facts.cluster,
            ),
            parts,
            local,
            epoch: saved.epoch,
            leaving: false,
            instance: None,
            looked: Looked::Not,
            network,
            executor,
            outbox,
            progress,
            words,
            news,
            saver: watch::Sender::new(Arc::new(saved)),
        };
        (agent, handle)
    }

    /// Runs the loop until `stop` becomes true or its sender is dropped. Containers keep running afterwards.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let (sight_to, mut sights) = mpsc::unbounded_channel();
        let watcher = tokio::spawn(watcher::watch(
            Arc::clone(&self.parts.engine),
            self.parts.facts.cluster,
            sight_to,
        ));
        let saver = tokio::spawn(save(self.parts.store.clone(), self.saver.subscribe()));
        let mut wake = Duration::ZERO;
        loop {
            let input = tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                Some(word) = self.words.recv() => Input::Word(word),
                Some(news) = self.news.recv() => Input::News(news),
                Some(sight) = sights.recv() => Input::Sight(sight),
                () = self.network.changed() => Input::Time,
                () = tokio::time::sleep(wake) => Input::Time,
            };
            self.take(input);
            // Tokio runs a woken task next. Yielding lets the other ready jobs report first, so that a burst of
            // events gets one pass over all tasks rather than one pass each.
            tokio::task::yield_now().await;
            for _ in 0..BATCH_MAX {
                let more = self.words.try_recv().map(Input::Word);
                let more = more.or_else(|_| self.news.try_recv().map(Input::News));
                let Ok(more) = more.or_else(|_| sights.try_recv().map(Input::Sight)) else {
                    break;
                };
                self.take(more);
            }
            wake = self.decide();
        }
        watcher.abort();
        drop(self.saver);
        // Wait until the final state is on disk.
        saver.await.ok();
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Word(word) => self.take_word(word),
            Input::News(news) => self.take_news(news),
            Input::Sight(sight) => self.take_sight(sight),
            Input::Time => {}
        }
    }

    fn take_word(&mut self, word: Word) {
        let assignments = &mut self.local.assignments;
        match word {
            Word::Update(update) => {
                let (extent, index) = (update.extent, update.index);
                match assignments.apply(*update) {
                    Applied::Yes => self.local.confirmed |= extent == Extent::Complete,
                    refused => tracing::warn!(?refused, ?index, ours = ?assignments.index, "set not obeyed"),
                }
            }
            Word::Remove(task) => assignments.word_remove(task),
            Word::Keep(task) => assignments.word_keep(task),
            Word::Session(epoch) => {
                self.epoch = epoch;
                self.parts.facts.epoch = epoch;
            }
            Word::RemoveAll => {
                let all = assignments.tasks.keys().copied().collect::<BTreeSet<_>>();
                let seen = self.local.containers.values().map(|seen| seen.task);
                for task in seen.chain(all).collect::<BTreeSet<_>>() {
                    assignments.word_remove(task);
                }
                assignments.carried.clear();
                assignments.view = None;
                self.leaving = true;
                self.sweeper.hurry();
            }
            Word::HostShutdown(phase) => {
                self.local.shutdown = Some(phase);
                self.outbox.reporter().note_engine(EngineWord::HostShutdown);
            }
        }
    }

    fn take_news(&mut self, news: News) {
        match news {
            News::Seen {
                container,
                task,
                seen,
                instance,
            } => {
                self.local.unreadable.remove(&task);
                if instance
                    .is_some_and(|instance| self.instance.as_ref().is_some_and(|ours| *ours != instance))
                {
                    // The Engine has restarted, so the other cached containers are stale. The end of the
                    // event stream triggers a new list.
                    self.instance = None;
                    self.looked = Looked::Not;
                }
                match seen {
                    Some(seen) => drop(self.local.containers.insert(container.clone(), *seen)),
                    None => drop(self.local.containers.remove(&container)),
                }
                self.looked_at(&container);
            }
            News::Unreadable { container, task } => {
                self.local.unreadable.insert(task);
                self.looked_at(&container);
            }
            News::Outcome(task, result) => outcome(&mut self.local, task, result, clock::now()),
            News::Silent(words) => self.silent(words),
        }
    }

    fn looked_at(&mut self, container: &str) {
        if let Looked::Partly(left) = &mut self.looked {
            left.remove(container);
            if left.is_empty() {
                self.looked = Looked::Yes;
            }
        }
    }

    fn take_sight(&mut self, sight: Sight) {
        match sight {
            Sight::Event(event) => {
                let record = self.local.records.get(&event.task);
                let ours = record.is_some_and(|record| record.job.is_some());
                // A job inspects its container when it finishes, so the events that it causes need no
                // inspection.
                if !(ours && matches!(event.what.as_str(), "create" | "start")) {
                    self.executor.look(event.container, event.task);
                }
            }
            Sight::Silent(words) => self.silent(words),
            Sight::List(list, instance) => self.take_list(&list, instance),
        }
    }

    /// Compares a container list with the cache, and inspects each container that is new, changed or missing.
    fn take_list(&mut self, list: &[Listed], instance: String) {
        if self.instance.as_ref() != Some(&instance) {
            tracing::info!(instance, "engine answers");
            self.looked = Looked::Not;
            self.instance = Some(instance);
        }
        self.outbox.reporter().note_engine(EngineWord::Answers);
        look_again(self.local.containers.values_mut());
        let listed: BTreeSet<&str> = list.iter().map(|one| one.id.as_str()).collect();
        let known = self
            .local
            .containers
            .values()
            .filter(|seen| !listed.contains(seen.id.as_str()));
        let mut doubtful: BTreeMap<String, TaskId> = known.map(|seen| (seen.id.clone(), seen.task)).collect();
        let differs = list
            .iter()
            .filter(|one| one.differs(self.local.containers.get(&one.id)));
        doubtful.extend(differs.map(|one| (one.id.clone(), one.task)));
        for (container, task) in &doubtful {
            self.executor.look(container.clone(), *task);
        }
        if self.looked != Looked::Yes {
            let left: BTreeSet<String> = doubtful.into_keys().collect();
            self.looked = if left.is_empty() {
                Looked::Yes
            } else {
                Looked::Partly(left)
            };
        }
    }

    fn silent(&mut self, words: String) {
        if self.instance.take().is_some() {
            tracing::warn!(words, "engine is silent");
        }
        self.looked = Looked::Not;
        self.outbox.reporter().note_engine(EngineWord::Silent(words));
    }

    /// Runs one reconcile pass and dispatches its results. Returns the time until the next pass is due.
    fn decide(&mut self) -> Duration {
        let now = clock::now();
        let instance = self.instance.clone().filter(|_| self.looked == Looked::Yes);
        let world = World {
            now,
            boot: self.parts.facts.boot.clone(),
            instance,
        };
        self.network.warn(&mut self.local);
        let plan = reconcile(&mut self.local, &world);
        // Update the network first, so that traffic is diverted before a container is stopped.
        self.network.show(&self.local);
        if self.leaving && self.local.containers.is_empty() {
            self.network.clear();
        }
        for action in plan.actions {
            let assigned = self.local.assignments.tasks.get(&action.task());
            self.executor.carry_out(
                action,
                assigned,
                &self.local.assignments.carried,
                &self.parts.facts,
            );
        }
        let unknown = plan
            .unknown
            .into_iter()
            .map(|unknown| (unknown.task, unknown.name))
            .collect();
        self.report(unknown, world.instance.is_some());
        if world.instance.is_some() {
            self.sweeper
                .sweep(&files_wanted(&self.local), &self.local.assignments.carried, now);
        }
        self.account(world.instance.is_some());
        self.save();
        let tick = Duration::from_millis(if self.leaving { LEAVING_TICK_MS } else { TICK_MS });
        plan.wake_at
            .map_or(tick, |due| Duration::from_millis(due.ms_since(now)).min(tick))
    }

    fn report(&self, unknown: BTreeMap<TaskId, String>, engine_answers: bool) {
        let mut reporter = self.outbox.reporter();
        for (task, record) in &self.local.records {
            if self.local.assignments.tasks.contains_key(task) {
                reporter.note(*task, &record.status);
            }
        }
        reporter.retain(|task| self.local.assignments.tasks.contains_key(task));
        if engine_answers {
            reporter.note_unknown(unknown);
        }
        drop(reporter);
        self.outbox.bell.notify_one();
    }

    fn account(&self, engine_answers: bool) {
        let running = self
            .local
            .records
            .values()
            .filter(|record| takes_connections(record))
            .count();
        metrics::gauge!("shoal_agent_tasks_running").set(running as f64);
        metrics::gauge!("shoal_agent_engine_answers").set(if engine_answers { 1.0 } else { 0.0 });
        let seen = self.local.assignments.index;
        self.progress.send_if_modified(|progress| {
            // An assignment set counts as applied once the kernel has its networks. Pulls and stops do not
            // delay the acknowledgement.
            let applied = self.network.applied(seen.index);
            let network = self.network.told();
            let containers = self.local.containers.len();
            let cleared =
                self.leaving && containers == 0 && self.local.records.is_empty() && self.sweeper.is_done();
            let cleared = cleared && self.network.is_cleared();
            let next = Progress {
                seen,
                applied,
                containers,
                running,
                engine_answers,
                cleared,
                network,
                shutdown: self.local.shutdown.map(|_| ShutdownProgress::of(&self.local)),
            };
            let changed = *progress != next;
            *progress = next;
            changed
        });
    }

    fn save(&self) {
        self.saver.send_if_modified(|saved| {
            let same = saved.epoch == self.epoch
                && saved.records == self.local.records
                && saved.assignments == self.local.assignments;
            if !same {
                *saved = Arc::new(Saved {
                    assignments: self.local.assignments.clone(),
                    records: self.local.records.clone(),
                    epoch: self.epoch,
                });
            }
            !same
        });
    }
}

/// Writes the state to disk on a blocking thread after each change. If changes outpace the disk, only the
/// latest is written.
async fn save(store: Store, mut states: watch::Receiver<Arc<Saved>>) {
    loop {
        let ended = states.changed().await.is_err();
        let saved = states.borrow_and_update().clone();
        let store = store.clone();
        let written = tokio::task::spawn_blocking(move || store.save(&saved)).await;
        if let Ok(Err(error)) = written {
            tracing::error!(%error, "state could not be written");
        }
        if ended {
            return;
        }
    }
}

#[cfg(test)]
#[path = "agent_test.rs"]
mod tests;

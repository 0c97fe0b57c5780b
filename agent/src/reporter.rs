//! Buffers the reports for the managers: task statuses, unknown containers and the Engine's status.
//!
//! Only the latest value of each is kept. Every session starts with a full snapshot, so reports lost with an
//! earlier session need no retransmission.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::TaskId;
use shoal_proto::task::TaskStatus;

/// Maximum number of task statuses in one message.
pub const BATCH_MAX: usize = 500;

/// The Engine's availability, as reported to the managers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineWord {
    /// The Engine responds.
    Answers,
    /// The Engine does not respond. Holds the error message.
    Silent(String),
    /// The host is shutting down.
    HostShutdown,
}

/// One message to the managers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// The latest statuses of tasks that changed.
    Tasks(Vec<(TaskId, TaskStatus)>),
    /// The complete list of the cluster's unassigned containers on this node, as container names by task.
    Unknown(BTreeMap<TaskId, String>),
    /// The Engine's availability.
    Engine(EngineWord),
}

/// Tracks the latest value of each report and whether it has been sent.
#[derive(Debug, Clone, Default)]
pub struct Reporter {
    newest: BTreeMap<TaskId, TaskStatus>,
    changed: BTreeSet<TaskId>,
    unknown: BTreeMap<TaskId, String>,
    unknown_changed: bool,
    engine: Option<EngineWord>,
    engine_changed: bool,
}

impl Reporter {
    /// Records a task's current status, and queues it if it changed.
    pub fn note(&mut self, task: TaskId, status: &TaskStatus) {
        if self.newest.get(&task) != Some(status) {
            self.newest.insert(task, status.clone());
            self.changed.insert(task);
        }
    }

    /// Drops the tasks for which `known` returns false.
    pub fn retain(&mut self, known: impl Fn(&TaskId) -> bool) {
        self.newest.retain(|task, _| known(task));
        self.changed.retain(|task| known(task));
    }

    /// Replaces the list of unknown containers, and queues it if it changed.
    pub fn note_unknown(&mut self, unknown: BTreeMap<TaskId, String>) {
        self.unknown_changed |= unknown != self.unknown;
        self.unknown = unknown;
    }

    /// Records the Engine's status. [`EngineWord::HostShutdown`] is final and is never overwritten.
    pub fn note_engine(&mut self, word: EngineWord) {
        if self.engine == Some(EngineWord::HostShutdown) {
            return;
        }
        self.engine_changed |= self.engine.as_ref() != Some(&word);
        self.engine = Some(word);
    }

    /// Starts a session. Returns all task statuses for the hello message, and queues the Engine's status and
    /// any unknown containers again. After that, only changes are sent.
    pub fn open(&mut self) -> Vec<(TaskId, TaskStatus)> {
        self.changed.clear();
        self.unknown_changed = !self.unknown.is_empty();
        self.engine_changed = self.engine.is_some();
        self.newest
            .iter()
            .map(|(task, status)| (*task, status.clone()))
            .collect()
    }

    /// Takes the next unsent report. The Engine's status goes first, then task statuses, then unknown
    /// containers.
    pub fn take_next(&mut self) -> Option<Report> {
        if let Some(word) = self.engine.clone().filter(|_| self.engine_changed) {
            self.engine_changed = false;
            return Some(Report::Engine(word));
        }
        let batch: Vec<_> = std::iter::from_fn(|| self.changed.pop_first())
            .take(BATCH_MAX)
            .collect();
        if !batch.is_empty() {
            let full = batch
                .into_iter()
                .filter_map(|task| Some((task, self.newest.get(&task)?.clone())));
            return Some(Report::Tasks(full.collect()));
        }
        self.unknown_changed.then(|| {
            self.unknown_changed = false;
            Report::Unknown(self.unknown.clone())
        })
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::task::{TaskState, TaskStatus};

    use super::{EngineWord, Report, Reporter};
    use crate::testing::task_id;

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus {
            state,
            ..TaskStatus::default()
        }
    }

    #[test]
    fn only_the_newest_status_goes_up_and_only_once() {
        let mut reporter = Reporter::default();
        reporter.note(task_id(1), &status(TaskState::Preparing));
        reporter.note(task_id(1), &status(TaskState::Running));
        let Some(Report::Tasks(batch)) = reporter.take_next() else {
            panic!("nothing")
        };
        assert_eq!(batch, vec![(task_id(1), status(TaskState::Running))]);
        reporter.note(task_id(1), &status(TaskState::Running));
        assert_eq!(reporter.take_next(), None);
    }

    #[test]
    fn a_session_opens_with_the_whole_account() {
        let mut reporter = Reporter::default();
        reporter.note(task_id(1), &status(TaskState::Running));
        reporter.note_unknown([(task_id(5), "web.1".to_owned())].into());
        reporter.note_engine(EngineWord::Answers);
        while reporter.take_next().is_some() {}
        assert_eq!(reporter.open().len(), 1);
        assert_eq!(reporter.take_next(), Some(Report::Engine(EngineWord::Answers)));
        assert_eq!(
            reporter.take_next(),
            Some(Report::Unknown([(task_id(5), "web.1".to_owned())].into()))
        );
        assert_eq!(reporter.take_next(), None);
    }

    #[test]
    fn a_host_shutdown_is_reported_in_every_session_while_the_engine_still_responds() {
        let mut reporter = Reporter::default();
        let shutdown = Report::Engine(EngineWord::HostShutdown);
        reporter.note_engine(EngineWord::HostShutdown);
        reporter.note_engine(EngineWord::Answers);
        assert_eq!(reporter.take_next(), Some(shutdown.clone()));
        reporter.open();
        assert_eq!(reporter.take_next(), Some(shutdown));
    }

    #[test]
    fn the_last_unknown_task_is_taken_back() {
        let mut reporter = Reporter::default();
        reporter.note_unknown([(task_id(5), "web.1".to_owned())].into());
        reporter.take_next();
        reporter.note_unknown([].into());
        assert_eq!(reporter.take_next(), Some(Report::Unknown([].into())));
    }
}

//! Buffers the reports for the managers: task statuses, unknown containers and the Engine's status.
//!
//! Only the latest value of each is kept. Every session starts with a full snapshot, so reports lost with an
//! earlier session need no retransmission.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_proto::id::TaskId;
use shoal_proto::object::task::{TaskState, TaskStatus};

/// Maximum number of task statuses in one message.
pub const BATCH_MAX: usize = 500;
/// How long a report that only shows progress may wait for the task's next status to replace it.
const PROGRESS_DELAY: Duration = Duration::from_millis(200);

/// The Engine's availability, as reported to the managers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineStatus {
    /// The Engine responds.
    Responsive,
    /// The Engine does not respond. Holds the error message.
    Unresponsive(String),
    /// The host is shutting down.
    HostShutdown,
    /// The Engine responds, and the agent is about to exit without stopping its tasks.
    AgentStopping,
}

/// One message to the managers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// The latest statuses of tasks that changed.
    Tasks(Vec<(TaskId, TaskStatus)>),
    /// The complete list of the cluster's unassigned containers on this node, as container names by task.
    Unknown(BTreeMap<TaskId, String>),
    /// The Engine's availability.
    Engine(EngineStatus),
}

/// Tracks the latest value of each report and whether it has been sent.
#[derive(Debug, Clone, Default)]
pub struct Reporter {
    latest: BTreeMap<TaskId, TaskStatus>,
    changed: BTreeSet<TaskId>,
    unknown: BTreeMap<TaskId, String>,
    unknown_changed: bool,
    engine: Option<EngineStatus>,
    engine_changed: bool,
}

impl Reporter {
    /// Records a task's current status, and queues it if it changed.
    pub fn record_task(&mut self, task: TaskId, status: &TaskStatus) {
        if self.latest.get(&task) != Some(status) {
            self.latest.insert(task, status.clone());
            self.changed.insert(task);
        }
    }

    /// Queues the statuses of tasks again that the managers take for newly assigned, if they have progressed here.
    ///
    /// A cluster that was restored from a backup may place a task a second time. It ignored the status in the hello
    /// message, because the task had no node then.
    pub fn repeat_for(&mut self, newly_assigned: impl IntoIterator<Item = TaskId>) {
        let has_progressed = |task: &TaskId| {
            self.latest
                .get(task)
                .is_some_and(|latest| latest.state > TaskState::Assigned)
        };
        self.changed
            .extend(newly_assigned.into_iter().filter(has_progressed));
    }

    /// Drops the tasks for which `known` returns false.
    pub fn retain(&mut self, known: impl Fn(&TaskId) -> bool) {
        self.latest.retain(|task, _| known(task));
        self.changed.retain(|task| known(task));
    }

    /// Replaces the list of unknown containers, and queues it if it changed.
    pub fn record_unknown(&mut self, unknown: BTreeMap<TaskId, String>) {
        self.unknown_changed |= unknown != self.unknown;
        self.unknown = unknown;
    }

    /// Records the Engine's status. [`EngineStatus::HostShutdown`] and [`EngineStatus::AgentStopping`] are final.
    pub fn record_engine(&mut self, status: EngineStatus) {
        if matches!(
            self.engine,
            Some(EngineStatus::HostShutdown | EngineStatus::AgentStopping)
        ) {
            return;
        }
        self.engine_changed |= self.engine.as_ref() != Some(&status);
        self.engine = Some(status);
    }

    /// Starts a session. Returns all task statuses for the hello message, and queues the Engine's status and
    /// any unknown containers again. After that, only changes are sent.
    pub fn start_session(&mut self) -> Vec<(TaskId, TaskStatus)> {
        self.changed.clear();
        self.unknown_changed = !self.unknown.is_empty();
        self.engine_changed = self.engine.is_some();
        self.latest
            .iter()
            .map(|(task, status)| (*task, status.clone()))
            .collect()
    }

    /// Returns how long the unsent reports may wait, or `None` if there are none.
    pub fn max_delay(&self) -> Option<Duration> {
        if self.engine_changed || self.unknown_changed {
            return Some(Duration::ZERO);
        }
        let delay = |status: &TaskStatus| {
            if status.state.is_replicated() {
                Duration::ZERO
            } else {
                PROGRESS_DELAY
            }
        };
        self.changed
            .iter()
            .filter_map(|task| self.latest.get(task))
            .map(delay)
            .min()
    }

    /// Takes the next unsent report. The Engine's status goes first, then task statuses, then unknown
    /// containers.
    pub fn take_next(&mut self) -> Option<Report> {
        if self.engine_changed
            && let Some(status) = self.engine.clone()
        {
            self.engine_changed = false;
            return Some(Report::Engine(status));
        }
        let batch: Vec<_> = std::iter::from_fn(|| self.changed.pop_first())
            .take(BATCH_MAX)
            .collect();
        if !batch.is_empty() {
            let statuses = batch
                .into_iter()
                .filter_map(|task| Some((task, self.latest.get(&task)?.clone())));
            return Some(Report::Tasks(statuses.collect()));
        }
        if self.unknown_changed {
            self.unknown_changed = false;
            return Some(Report::Unknown(self.unknown.clone()));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::task::{TaskState, TaskStatus};

    use super::{Duration, EngineStatus, PROGRESS_DELAY, Report, Reporter};
    use crate::testing::task_id;

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus {
            state,
            ..TaskStatus::default()
        }
    }

    #[test]
    fn sends_only_the_latest_status_once() {
        let mut reporter = Reporter::default();
        reporter.record_task(task_id(1), &status(TaskState::Preparing));
        reporter.record_task(task_id(1), &status(TaskState::Running));
        let Some(Report::Tasks(batch)) = reporter.take_next() else {
            panic!("nothing")
        };
        assert_eq!(batch, vec![(task_id(1), status(TaskState::Running))]);
        reporter.record_task(task_id(1), &status(TaskState::Running));
        assert_eq!(reporter.take_next(), None);
    }

    #[test]
    fn repeats_the_status_of_a_task_that_is_placed_again() {
        let mut reporter = Reporter::default();
        reporter.record_task(task_id(1), &status(TaskState::Failed));
        reporter.record_task(task_id(2), &status(TaskState::Failed));
        reporter.start_session();
        reporter.repeat_for([task_id(1), task_id(3)]);
        let expected = vec![(task_id(1), status(TaskState::Failed))];
        assert_eq!(reporter.take_next(), Some(Report::Tasks(expected)));
    }

    #[test]
    fn only_progress_may_wait() {
        let mut reporter = Reporter::default();
        assert_eq!(reporter.max_delay(), None);
        reporter.record_task(task_id(1), &status(TaskState::Preparing));
        reporter.record_task(task_id(2), &status(TaskState::Starting));
        assert_eq!(reporter.max_delay(), Some(PROGRESS_DELAY));
        for state in [TaskState::Ready, TaskState::Running, TaskState::Failed] {
            let mut reporter = reporter.clone();
            reporter.record_task(task_id(3), &status(state));
            assert_eq!(reporter.max_delay(), Some(Duration::ZERO), "{state}");
        }
        reporter.record_engine(EngineStatus::HostShutdown);
        assert_eq!(reporter.max_delay(), Some(Duration::ZERO));
    }

    #[test]
    fn session_starts_with_a_full_snapshot() {
        let mut reporter = Reporter::default();
        reporter.record_task(task_id(1), &status(TaskState::Running));
        reporter.record_unknown([(task_id(5), "web.1".to_owned())].into());
        reporter.record_engine(EngineStatus::Responsive);
        while reporter.take_next().is_some() {}
        assert_eq!(reporter.start_session().len(), 1);
        assert_eq!(
            reporter.take_next(),
            Some(Report::Engine(EngineStatus::Responsive))
        );
        assert_eq!(
            reporter.take_next(),
            Some(Report::Unknown([(task_id(5), "web.1".to_owned())].into()))
        );
        assert_eq!(reporter.take_next(), None);
    }

    #[test]
    fn resends_host_shutdown_in_every_session_despite_a_responsive_engine() {
        let mut reporter = Reporter::default();
        let shutdown = Report::Engine(EngineStatus::HostShutdown);
        reporter.record_engine(EngineStatus::HostShutdown);
        reporter.record_engine(EngineStatus::Responsive);
        assert_eq!(reporter.take_next(), Some(shutdown.clone()));
        reporter.start_session();
        assert_eq!(reporter.take_next(), Some(shutdown));
    }

    #[test]
    fn reports_when_the_unknown_list_becomes_empty() {
        let mut reporter = Reporter::default();
        reporter.record_unknown([(task_id(5), "web.1".to_owned())].into());
        reporter.take_next();
        reporter.record_unknown([].into());
        assert_eq!(reporter.take_next(), Some(Report::Unknown([].into())));
    }
}

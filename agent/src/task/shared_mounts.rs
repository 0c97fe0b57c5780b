//! Keeps a task from starting on data that a container outside its stack is writing to.
//!
//! | The other container mounts, read-write | It is | The task |
//! | --- | --- | --- |
//! | one of the task's volumes | a Swarm task, or in the Compose project named like the task's stack | waits |
//! | a local volume that a new service writes to | anything | waits |
//! | a host path that the task writes to | the same service, under Swarm or Compose | waits |
//! | either, and the service is new or was stopped | the same service of another stack, as when a file is deployed twice | waits |
//! | either | anything else outside the cluster | runs, with a warning |
//!
//! A task with such mounts starts only on a fresh list of the host's containers. The code is pure: it tells the
//! event loop when to fetch a list.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use shoal_proto::id::TaskId;
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::spec::container::Mount;
use shoal_proto::time::Timestamp;

use super::assignments::AssignedTask;
use super::reconcile::LocalState;
use crate::engine::data::kept_volumes;
use crate::engine::{ContainerState, EngineResult, ForeignContainer, ObservedContainer};

/// The age up to which a list can permit a start.
const START_AGE_MS: u64 = 1_000;
/// The age at which a list is renewed for the warnings of running tasks.
const WARNING_AGE_MS: u64 = 10_000;

/// The latest list of the containers outside the cluster.
#[derive(Debug, Default)]
pub struct MountGuard {
    latest: Option<(Timestamp, EngineResult<Vec<ForeignContainer>>)>,
    is_fetching: bool,
}

impl MountGuard {
    /// Records the list that [`MountGuard::apply`] requested.
    pub fn record(&mut self, list: EngineResult<Vec<ForeignContainer>>, now: Timestamp) {
        self.latest = Some((now, list));
        self.is_fetching = false;
    }

    /// Holds back the tasks that may not start, and warns those that run. Returns whether to fetch a new list.
    pub fn apply(&mut self, local: &mut LocalState, now: Timestamp) -> bool {
        let age_ms = self.latest.as_ref().map_or(u64::MAX, |(at, _)| now.ms_since(*at));
        let list = self.latest.as_ref().map(|(_, list)| list);
        let foreign = list.and_then(|list| list.as_deref().ok()).unwrap_or_default();
        let mut is_due = false;
        local.held_back = namesakes(local);
        for container in local.containers.values() {
            let assigned = local.assignments.tasks.get(&container.task);
            let Some(assigned) = assigned.filter(|assigned| has_data(assigned)) else {
                continue;
            };
            let mut conflicts = conflicts(assigned, container, foreign);
            let record = local.records.get_mut(&container.task);
            let has_ended = record
                .as_ref()
                .is_some_and(|record| record.status.state.is_terminal());
            let may_start =
                assigned.desired.wants_to_run() && assigned.desired != DesiredState::Ready && !has_ended;
            if container.state == ContainerState::Created && may_start {
                let is_stale = age_ms > START_AGE_MS;
                is_due |= is_stale;
                let failure = list.and_then(|list| list.as_ref().err());
                let failure =
                    failure.map(|error| format!("cannot check who else uses the task's mounts: {error}"));
                let wait = conflicts
                    .find(|conflict| conflict.blocks)
                    .map(|conflict| conflict.wait_message());
                let message = wait.or(failure).or_else(|| is_stale.then(String::new));
                if let Some(message) = message {
                    local.held_back.entry(container.task).or_insert(message);
                }
            } else if container.state == ContainerState::Running {
                is_due |= age_ms > WARNING_AGE_MS;
                if let Some(record) = record.filter(|record| record.warning.is_empty()) {
                    record.warning = conflicts
                        .next()
                        .map(|conflict| conflict.warning())
                        .unwrap_or_default();
                }
            }
        }
        let should_fetch = is_due && !self.is_fetching;
        self.is_fetching |= is_due;
        should_fetch
    }
}

/// Returns the tasks that wait because a service of the same name in another stack writes to their data, each with a message.
fn namesakes(local: &LocalState) -> BTreeMap<TaskId, String> {
    let state = |task: &AssignedTask| local.records.get(&task.task).map(|record| record.status.state);
    let has_started = |task: &AssignedTask| state(task) >= Some(TaskState::Starting);
    let yields = |task: &AssignedTask| task.kept_data.yields_to_namesake && !has_started(task);
    let may_write = |task: &&Arc<AssignedTask>| match has_started(task) {
        true => state(task).is_some_and(|state| !state.is_terminal()),
        false => task.desired.wants_to_run(),
    };
    let tasks = || local.assignments.tasks.values().filter(may_write);
    let waiting = tasks().filter(|new| yields(new)).filter_map(|new| {
        // If both would yield, the earlier service runs.
        let is_rival = |other: &&Arc<AssignedTask>| {
            other.stack != new.stack
                && short_name(other) == short_name(new)
                && (!yields(other) || other.service < new.service)
        };
        tasks().filter(is_rival).find_map(|other| {
            let data = written_data(new).find(|data| written_data(other).any(|own| own == *data))?;
            let message = format!(
                "waiting for {data}: service {} writes to it; give this stack its own data, stop that service, or set \
                 update_config.order to start-first if both may write",
                other.service_name
            );
            Some((new.task, message))
        })
    });
    waiting.collect()
}

/// Returns the name of a task's service within its stack.
fn short_name(task: &AssignedTask) -> &str {
    let name = task
        .stack
        .as_ref()
        .and_then(|stack| task.service_name.strip_prefix(stack)?.strip_prefix('_'));
    name.unwrap_or(&task.service_name)
}

fn written_data(task: &AssignedTask) -> impl Iterator<Item = &str> {
    let sources = task
        .template
        .container
        .mounts
        .iter()
        .filter_map(Mount::written_data);
    sources.filter(|source| !source.contains("{{"))
}

/// Data of a task that another container writes to.
struct MountConflict<'a> {
    /// `volume NAME` or `host path PATH`.
    data: String,
    container: &'a str,
    blocks: bool,
    /// Whether Swarm or Compose would start the container again.
    is_managed: bool,
}

impl MountConflict<'_> {
    fn wait_message(&self) -> String {
        let Self { data, container, .. } = self;
        let remedy = match self.is_managed {
            true => "stop its Swarm service or Compose project".to_owned(),
            false => format!("run `docker stop {container}` on the node"),
        };
        format!(
            "waiting for {data}: container {container}, which is not a task of this cluster, mounts it read-write; \
             {remedy}"
        )
    }

    fn warning(&self) -> String {
        let Self { data, container, .. } = self;
        format!(
            "container {container}, which is not a task of this cluster, also mounts {data} read-write; stop it \
             unless the data is meant for two writers"
        )
    }
}

fn has_data(assigned: &AssignedTask) -> bool {
    let mut mounts = assigned.template.container.mounts.iter();
    mounts.any(|mount| mount.volume().is_some() || mount.data_path().is_some())
        || kept_volumes(&assigned.kept_data).next().is_some()
}

fn conflicts<'a>(
    assigned: &'a AssignedTask,
    container: &'a ObservedContainer,
    foreign: &'a [ForeignContainer],
) -> impl Iterator<Item = MountConflict<'a>> {
    let writes = foreign
        .iter()
        .flat_map(|other| other.writes.iter().map(move |source| (other, source)));
    writes.filter_map(move |(other, source)| {
        let mut paths = assigned
            .template
            .container
            .mounts
            .iter()
            .filter_map(Mount::data_path);
        let (data, blocks) = if container.volumes.contains(source) {
            let project = assigned.stack.as_ref().unwrap_or(&assigned.service_name);
            let mut mounts = assigned.template.container.mounts.iter();
            let is_first_writer = assigned.kept_data.is_first_use
                && mounts.any(|mount| !mount.read_only && mount.local_volume() == Some(source));
            (
                format!("volume {source}"),
                is_first_writer || other.is_task || other.project.as_ref() == Some(project),
            )
        } else if paths.any(|path| path == Path::new(source)) {
            (format!("host path {source}"), false)
        } else {
            return None;
        };
        Some(MountConflict {
            data,
            container: &other.name,
            is_managed: other.is_task || other.project.is_some(),
            blocks: blocks || other.service.as_ref() == Some(&assigned.service_name),
        })
    })
}

//! Task handlers: list and get. Rows include service and node names, and progress that only the leader holds
//! in memory.

pub(super) mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_core::explain::task::crash_loop;
use shoal_core::orchestrator::up_to_date::is_up_to_date;
use shoal_core::orchestrator::writer;
use shoal_core::state::predicates::lost_since;
use shoal_core::state::{ObjectKey, State, fold_name};
use shoal_core::status::Takeover;
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{DesiredState, Task};
use shoal_proto::wire;
use tonic::{Code, Request, Status};

use super::node;
use crate::api::filters::Filters;
use crate::api::read::ReadView;
use crate::api::redact::Redactor;
use crate::api::{Api, refs};
use crate::names::{node_name, task_name};
use crate::raft::LeaderCheck;
use crate::rpc::{ResponseStream, RpcResult};

const FILTERS: &[&str] = &[
    "id",
    "name",
    "service",
    "node",
    "stack",
    "desired-state",
    "label",
    "service-label",
    "up-to-date",
];

/// Number of tasks per page of a streamed list.
const PAGE_TASKS: usize = 500;

/// Progress messages by task. The leader holds them in memory; they are not replicated.
pub(crate) type TaskProgress = BTreeMap<TaskId, String>;

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListTasksRequest>,
) -> RpcResult<wire::ListTasksResponse> {
    let (view, tasks) = select(api, request.into_inner(), LeaderCheck::Quorum).await?;
    Ok(view.respond(page(api, &view.state, &tasks)))
}

pub(super) async fn list_pages(
    api: &Api,
    request: Request<wire::ListTasksRequest>,
) -> RpcResult<ResponseStream<wire::ListTasksResponse>> {
    let (view, tasks) = select(api, request.into_inner(), LeaderCheck::Quorum).await?;
    let api = api.clone();
    Ok(view.respond_in_pages(tasks, PAGE_TASKS, move |view, tasks| {
        page(&api, &view.state, tasks)
    }))
}

/// Builds one response with a row for each of `tasks`.
fn page(api: &Api, state: &State, tasks: &[Arc<Task>]) -> wire::ListTasksResponse {
    let task_progress = progress(api, tasks.iter().map(|task| task.id));
    wire::ListTasksResponse {
        tasks: tasks
            .iter()
            .map(|task| row(state, task, &task_progress))
            .collect(),
        index: state.index(),
    }
}

/// Returns the view that was read and the tasks in it that match the request's filters.
pub(super) async fn select(
    api: &Api,
    request: wire::ListTasksRequest,
    check: LeaderCheck,
) -> Result<(ReadView, Vec<Arc<Task>>), Status> {
    let filters = Filters::parse(&request.filters, FILTERS)?;
    filters.validate_values("up-to-date", &["true", "false"])?;
    filters.validate_values(
        "desired-state",
        &["ready", "running", "complete", "shutdown", "remove"],
    )?;
    let view = api.view_with(request.stale, check).await?;
    let selector = TaskSelector::resolve(api, &view.state, &filters)?;
    let tasks: Vec<Arc<Task>> = selector
        .candidates(&view.state)
        .filter(|task| selector.matches(&view.state, &filters, task))
        .collect();
    Ok((view, tasks))
}

pub(super) async fn get(api: &Api, request: Request<wire::GetRequest>) -> RpcResult<wire::TaskDetail> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let view = api.view(request.stale).await?;
    let task =
        by_name(&view.state, &request.r#ref).map_or_else(|| refs::task(&view.state, &request.r#ref), Ok)?;
    let task_progress = progress(api, [task.id]);
    let owner = ObjectKey::Service(task.plan.service);
    let detail = wire::TaskDetail {
        row: Some(row(&view.state, &task, &task_progress)),
        template: view
            .state
            .template_of(&task)
            .map(|template| redactor.visible(&view.state, &owner, &**template).as_ref().into()),
        index: view.index(),
    };
    Ok(view.respond(detail))
}

/// Resolves a name such as `web.2`, or `web.HOST` for a global service, to the newest task of that slot. A
/// replacement that was abandoned gives way to the older task that still runs.
pub(crate) fn by_name(state: &State, reference: &str) -> Option<Arc<Task>> {
    let (service, slot) = reference.split_once('.')?;
    let service = state.service_named(service)?;
    let is_match = |task: &&Arc<Task>| {
        fold_name(&task_name(state, task)) == fold_name(reference) || task.plan.slot.to_string() == slot
    };
    let tasks = state.tasks_of_service(service.id).filter(is_match);
    tasks
        .max_by_key(|task| (task.plan.desired.wants_to_run(), task.id))
        .cloned()
}

/// The target of a command that accepts either a service or a task.
#[derive(Debug)]
pub(crate) enum ServiceOrTask {
    /// All tasks of a service.
    Service(Arc<Service>),
    Task(Arc<Task>),
}

/// Resolves a name, an id or a partial id to a service or, failing that, to a task.
pub(crate) fn service_or_task(state: &State, reference: &str) -> Result<ServiceOrTask, Status> {
    let service_error = match refs::service_or_removed(state, reference) {
        Ok(service) => return Ok(ServiceOrTask::Service(service)),
        Err(status) => status,
    };
    match by_name(state, reference).map_or_else(|| refs::task(state, reference), Ok) {
        Ok(task) => Ok(ServiceOrTask::Task(task)),
        Err(task_error) if task_error.code() != Code::NotFound => Err(task_error),
        Err(_) if service_error.code() != Code::NotFound => Err(service_error),
        Err(_) => Err(Status::not_found(format!(
            "service or task {reference:?} not found: list them with `shoal service ls` and `shoal service \
             ps SERVICE`{}",
            refs::suggest_service(state, reference)
        ))),
    }
}

/// The `service`, `service-label` and `node` filters, resolved to distinct ids.
struct TaskSelector {
    /// `None` selects all services.
    services: Option<BTreeSet<ServiceId>>,
    /// An empty set selects all nodes.
    nodes: BTreeSet<NodeId>,
}

impl TaskSelector {
    fn resolve(api: &Api, state: &State, filters: &Filters) -> Result<Self, Status> {
        let service = |name: &String| refs::service_or_removed(state, name).map(|service| service.id);
        let node = |name: &String| node::resolve(api, state, name).map(|node| node.id);
        let named = filters.values("service").iter().map(service);
        let named: BTreeSet<ServiceId> = named.collect::<Result<_, _>>()?;
        let mut services = (!named.is_empty()).then_some(named);
        if !filters.values("service-label").is_empty() {
            let labelled = state.services().filter(|service| {
                services.as_ref().is_none_or(|named| named.contains(&service.id))
                    && filters.matches_labels("service-label", &service.settings.labels)
            });
            services = Some(labelled.map(|service| service.id).collect());
        }
        let nodes = filters
            .values("node")
            .iter()
            .map(node)
            .collect::<Result<_, _>>()?;
        Ok(Self { services, nodes })
    }

    /// Returns a superset of the matching tasks, using the service or node index where possible.
    fn candidates<'a>(&'a self, state: &'a State) -> Box<dyn Iterator<Item = Arc<Task>> + 'a> {
        let Self { services, nodes } = self;
        if let Some(services) = services {
            Box::new(
                services
                    .iter()
                    .flat_map(|id| state.tasks_of_service(*id))
                    .cloned(),
            )
        } else if !nodes.is_empty() {
            Box::new(nodes.iter().flat_map(|id| state.tasks_on_node(*id)).cloned())
        } else {
            Box::new(state.tasks().cloned())
        }
    }

    /// Returns whether one of the `candidates` passes the remaining filters.
    fn matches(&self, state: &State, filters: &Filters, task: &Task) -> bool {
        let is_on_node = task.plan.node.is_some_and(|node| self.nodes.contains(&node));
        let service = state.service(task.plan.service);
        let stack = || {
            service
                .map(|service| refs::stack_name(state, service.stack))
                .unwrap_or_default()
        };
        let no_labels = BTreeMap::new();
        let labels = state
            .template_of(task)
            .map_or(&no_labels, |template| &template.container.labels);
        (self.nodes.is_empty() || is_on_node)
            && filters.matches_id(&task.id.text())
            && (filters.values("name").is_empty() || filters.matches_name("name", &task_name(state, task)))
            && filters.matches("desired-state", |value| {
                matches_desired_state(value, task.plan.desired)
            })
            && filters.matches("up-to-date", |value| {
                (value == "true") == is_up_to_date(state, task)
            })
            && filters.matches("stack", |value| value == stack())
            && filters.matches_labels("label", labels)
    }
}

/// Matches the `desired-state` filter. As in Swarm, `running` also matches tasks with the desired state
/// `ready`.
fn matches_desired_state(value: &str, desired: DesiredState) -> bool {
    desired.to_string() == value || (value == "running" && desired == DesiredState::Ready)
}

/// Returns the unreplicated progress of tasks: the latest agent report, or a description of the crash loop
/// that delays the task. Empty on a follower.
pub(crate) fn progress(api: &Api, tasks: impl IntoIterator<Item = TaskId>) -> TaskProgress {
    let tasks: Vec<TaskId> = tasks.into_iter().collect();
    let mut progress = reported_progress(api, tasks.iter().copied());
    let state = api.state();
    // `None` on a follower.
    let now = api.store.leader.with_seen(|_, now| now);
    let crash_loops = tasks.into_iter().filter_map(|id| {
        let message = crash_loop(&state, state.task(id)?, now?)?;
        Some((id, message))
    });
    progress.extend(crash_loops);
    progress
}

/// Returns the progress that the agents last reported for these tasks.
pub(super) fn reported_progress(api: &Api, tasks: impl IntoIterator<Item = TaskId>) -> TaskProgress {
    let reported = api.store.leader.with_seen(|seen, _| {
        let progress_of = |task: TaskId| {
            let progress = seen.progress(task)?;
            let text = match progress.message.as_str() {
                "" => progress.state.to_string(),
                message if message == progress.state.to_string() => message.to_owned(),
                message => format!("{}: {message}", progress.state),
            };
            Some((task, text))
        };
        tasks.into_iter().filter_map(progress_of).collect()
    });
    reported.unwrap_or_default()
}

/// Builds a task's row, with the names of its service, stack and node.
pub(crate) fn row(state: &State, task: &Task, task_progress: &TaskProgress) -> wire::TaskRow {
    wire::TaskRow {
        task: Some(task.into()),
        ..derived_columns(state, task, task_progress)
    }
}

/// Builds a task's row without the task itself.
pub(super) fn derived_columns(state: &State, task: &Task, task_progress: &TaskProgress) -> wire::TaskRow {
    let service = state.service(task.plan.service);
    let revision = state.revision(task.plan.revision);
    let template = revision.map(|revision| &revision.template);
    let ports = template.map(|template| template.host_ports.iter().map(Into::into).collect());
    // A global service's task is named after its node even while it is pending.
    let node = match task.plan.slot {
        SlotKey::Node(id) => state.node(id),
        SlotKey::Number(_) => task.plan.node.and_then(|id| state.node(id)),
    };
    let takeover = Takeover::by(state, task);
    let takeover_wait = takeover.as_ref().and_then(|takeover| takeover.wait.as_ref());

    wire::TaskRow {
        task: None,
        service_name: service.map(|service| service.name.clone()).unwrap_or_default(),
        node_name: node.map(|node| node.name().into_owned()).unwrap_or_default(),
        image: template
            .map(|template| template.container.image.clone())
            .unwrap_or_default(),
        revision_number: revision.map(|revision| revision.number).unwrap_or_default(),
        stack_name: service
            .map(|service| refs::stack_name(state, service.stack))
            .unwrap_or_default(),
        progress: task_progress
            .get(&task.id)
            .filter(|_| !task.status.state.is_terminal())
            .cloned()
            .unwrap_or_default(),
        host_ports: ports.unwrap_or_default(),
        up_to_date: is_up_to_date(state, task),
        unheard_names: unacked_node_names(state, task),
        unknown_since_ms: lost_since(state, task).map(|since| since.as_ms()),
        writer_wait: writer::describe_lost(state, task).unwrap_or_default(),
        takeover_wait: takeover_wait.map(ToString::to_string).unwrap_or_default(),
        takes_over_from: takeover
            .map(|takeover| takeover.old.to_string())
            .unwrap_or_default(),
        of_job: service.is_some_and(|service| service.settings.mode.is_job()),
        role: service.map_or(0, |service| {
            wire::TaskRole::from(service.role_of(&task.plan)).into()
        }),
    }
}

/// Returns the names of the nodes that have not confirmed that they send no new connections to a task that is
/// being drained.
fn unacked_node_names(state: &State, task: &Task) -> Vec<String> {
    let unacked = task.plan.connection_drain.iter().flat_map(|drain| &drain.unacked);
    unacked.map(|id| node_name(state, *id)).collect()
}

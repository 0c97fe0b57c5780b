//! The overview: the cluster's problems, its nodes, its stacks and the recent events.

use std::cmp::Reverse;

use askama::Template;
use futures::future::join_all;
use shoal_client::api::ClusterStatus;
use shoal_client::view::event::EventRow;
use shoal_proto::object::health::{HealthState, Problem};
use shoal_proto::object::update::Approval;
use shoal_text::words::count_of;

use super::cell::{Cell, name_nodes, path_of};
use super::node_map::NodeMap;
use super::problem::{ProblemCard, fix_cell};
use super::table::TableSection;
use crate::model::{LiveCluster, Snapshot};
use crate::prose::Prose;

/// Each explanation is a call to a manager after every change. The object's own page has the others.
const EXPLAINED_MAX: usize = 6;
const STACKS_MAX: usize = 5;
const EVENTS_MAX: usize = 30;

#[derive(Template)]
#[template(path = "overview.html")]
pub(super) struct OverviewPage<'a> {
    status: &'a ClusterStatus,
    health: Cell,
    totals: [(&'static str, Cell); 4],
    problems: Vec<ProblemCard>,
    more_problems: TableSection,
    problem_count: usize,
    /// The services whose rollout continues only on an operator's command.
    awaiting_approval: Vec<Cell>,
    nodes: NodeMap,
    /// The name and health of the least healthy stacks.
    stacks: Vec<(Cell, Cell)>,
    stack_count: usize,
    events: Vec<EventItem>,
}

struct EventItem {
    is_problem: bool,
    time: Cell,
    /// The object, with the message as its note.
    subject: Cell,
}

pub(super) async fn render(live: &LiveCluster) -> askama::Result<String> {
    let snapshot = live.snapshot();
    let explained = distinct_problems(&snapshot.status)
        .into_iter()
        .take(EXPLAINED_MAX);
    let cards =
        join_all(explained.map(|Problem { kind, name, health }| ProblemCard::read(live, kind, name, health)));
    OverviewPage::new(&snapshot, cards.await.into_iter().flatten().collect()).render()
}

impl<'a> OverviewPage<'a> {
    /// `cards` are those of the first [`distinct_problems`].
    pub(super) fn new(snapshot: &'a Snapshot, cards: Vec<ProblemCard>) -> Self {
        let status = &snapshot.status;
        let mut stacks: Vec<_> = snapshot.stacks.iter().collect();
        stacks.sort_by_key(|row| Reverse(row.health.state));
        let stacks = stacks.iter().take(STACKS_MAX).map(|row| {
            (
                Cell::object("stack", &row.stack.name),
                Cell::health_label(&row.health),
            )
        });
        let services = snapshot.services.iter().map(|row| &row.service);
        let waiting = services.filter(|service| {
            service
                .rollout
                .as_ref()
                .is_some_and(|rollout| rollout.approval == Approval::Pending)
        });
        let problems = distinct_problems(status);
        let events = snapshot.events.iter().take(EVENTS_MAX);
        Self {
            status,
            health: Cell::state(
                status
                    .health
                    .as_ref()
                    .map_or(HealthState::Unknown, |health| health.state),
            ),
            totals: totals(status),
            more_problems: problem_table(&problems[cards.len()..]),
            problem_count: problems.len(),
            problems: cluster_problem(status).into_iter().chain(cards).collect(),
            awaiting_approval: waiting
                .map(|service| Cell::object("service", &service.name))
                .collect(),
            nodes: NodeMap::new(snapshot),
            stacks: stacks.collect(),
            stack_count: snapshot.stacks.len(),
            events: events.map(|event| event_item(snapshot, event)).collect(),
        }
    }
}

/// Leaves out a manager whose node is down. The node's card has the cause and the fixes.
fn distinct_problems(status: &ClusterStatus) -> Vec<&Problem> {
    let is_node_down = |name: &str| {
        let mut nodes = status.problems.iter().filter(|problem| problem.kind == "node");
        nodes.any(|node| node.name == name && node.health.state == HealthState::Down)
    };
    let problems = status.problems.iter();
    problems
        .filter(|problem| problem.kind != "manager" || !is_node_down(&problem.name))
        .collect()
}

/// Returns the problem of the cluster as a whole, which the status does not list with those of its objects.
fn cluster_problem(status: &ClusterStatus) -> Option<ProblemCard> {
    let health = status
        .health
        .as_ref()
        .filter(|health| health.state.is_problem())?;
    let has_own_cause = status.quorum_lost || status.paused.is_some() || status.problems.is_empty();
    has_own_cause.then(|| ProblemCard::new("cluster", "", health))
}

fn problem_table(problems: &[&Problem]) -> TableSection {
    let row = |Problem { kind, name, health }: &Problem| {
        let cells = [
            Cell::object(kind, name).with_note(kind),
            Cell::health(health),
            Cell::time(health.since),
            fix_cell(kind, name),
        ];
        (format!("{kind} {name}"), cells)
    };
    TableSection::new("more-problems", "More problems")
        .with_rows(
            ["Object", "Health", "Since", "Fix"],
            problems.iter().copied().map(row),
        )
        .if_cut("`shoal cluster status` lists them all.")
}

fn totals(status: &ClusterStatus) -> [(&'static str, Cell); 4] {
    let (ready, nodes) = status.nodes;
    let reachable = status.managers.iter().filter(|manager| manager.reachable).count();
    let tolerance = match status.tolerated_manager_failures {
        _ if status.quorum_lost => "no quorum".to_owned(),
        count => format!("tolerates {}", count_of(count, "failure")),
    };
    [
        ("Nodes ready", Cell::text(format!("{ready} of {nodes}"))),
        (
            "Managers reachable",
            Cell::text(format!("{reachable} of {}", status.managers.len())).with_note(&tolerance),
        ),
        ("Services", Cell::text(status.services)),
        match status.quorum_lost {
            true => (
                "Tasks running",
                Cell::text("unknown")
                    .with_note(&format!("{} when the quorum was lost", status.tasks_running)),
            ),
            false => ("Tasks running", Cell::text(status.tasks_running)),
        },
    ]
}

fn event_item(snapshot: &Snapshot, event: &EventRow) -> EventItem {
    let subject = match event.kind {
        "task" if !event.service.is_empty() => Cell::link(&event.name, path_of("service", &event.service)),
        kind @ ("stack" | "service" | "node") => Cell::object(kind, &event.name),
        kind => Cell::text(format!("{kind} {}", event.name)),
    };
    EventItem {
        is_problem: event.is_problem(),
        time: Cell::time(event.at),
        subject: subject.with_note(&name_nodes(snapshot, event.message.clone())),
    }
}

//! The revisions of a stack, and the differences between two of them.

use anyhow::Context as _;
use askama::Template;
use askama::filters::HtmlSafe;
use shoal_client::api::{ServiceRow, StackRevisionDetail, StackRow};
use shoal_client::plan::{self, PlannedChange};
use shoal_client::view::stack::{
    action_label, running_revision, status_label, undoing_revision, undone_services,
};
use shoal_proto::object::health::HealthState;
use shoal_proto::object::stack::{DeployState, Stack, StackRevision};
use shoal_text::words::text_or_empty;

use super::cell::{Cell, name_nodes, path_of};
use super::table::{TableSection, read_failure};
use super::{PageQuery, requested_values};
use crate::action;
use crate::model::{LiveCluster, Snapshot};
use crate::prose::Prose;
use crate::values::Values;

#[derive(Default, Template)]
#[template(path = "compare.html")]
pub(super) struct DiffSection {
    path: String,
    /// The revisions to choose from, newest first.
    numbers: Vec<u64>,
    /// The label, the parameter and the selected revision of both sides.
    sides: Vec<(&'static str, &'static str, u64)>,
    changes: Vec<PlannedChange>,
    /// The link that shows or hides confidential values.
    switch: Cell,
    error: Option<String>,
}

impl HtmlSafe for DiffSection {}

impl DiffSection {
    /// Compares the revisions that the query names, or else the last two.
    pub(super) async fn read(live: &LiveCluster, stack: &Stack, query: &PageQuery) -> Self {
        let numbers: Vec<u64> = stack
            .revisions
            .iter()
            .rev()
            .map(|revision| revision.number)
            .collect();
        let [latest, previous, ..] = numbers[..] else {
            return Self::default();
        };
        let select = |key: &str, default| {
            query
                .get(key)
                .map_or(Some(default), |text| text.parse::<u64>().ok())
        };
        let (from, to) = (select("from", previous), select("to", latest));
        let read = async |number: Option<u64>| {
            let number = number.filter(|number| numbers.contains(number));
            let number = number.context("the stack has no such revision; choose two from the lists")?;
            let key = format!("revision {} {number}", stack.id);
            let name = stack.name.clone();
            live.cached(&key, async move |client| {
                client.stack_revision(&name, number).await
            })
            .await
        };
        let revisions = futures::try_join!(read(from), read(to));
        let (from, to) = (from.unwrap_or(previous), to.unwrap_or(latest));
        let mut section = Self {
            path: path_of("stack", &stack.name),
            numbers,
            sides: vec![("From", "from", from), ("To", "to", to)],
            ..Self::default()
        };
        match revisions {
            Ok((old, new)) => {
                let link = format!("{}?from={from}&to={to}", section.path);
                let (shown, hidden) = (plan::between_revisions(&old, &new), hidden_changes(&old, &new));
                (section.switch, section.changes) = match requested_values(query) {
                    _ if shown == hidden => (Cell::default(), shown),
                    Values::Hidden => (
                        Cell::link("Show the hidden values", format!("{link}&values=shown#diff")),
                        hidden,
                    ),
                    Values::Shown => (Cell::link("Hide the values", format!("{link}#diff")), shown),
                };
            }
            Err(error) => section.error = Some(read_failure("the changes", &error)),
        }
        section
    }
}

fn hidden_changes(old: &StackRevisionDetail, new: &StackRevisionDetail) -> Vec<PlannedChange> {
    let (mut old, mut new) = (old.clone(), new.clone());
    Values::Hidden.apply(old.services.iter_mut().chain(&mut new.services));
    plan::between_revisions(&old, &new)
}

/// Returns the number of the stack's newest revision, unless a service was rolled back from it.
pub(super) fn intact_revision(stack: &Stack, services: &[ServiceRow]) -> Option<u64> {
    let newest = stack.revisions.last().map(|newest| newest.number);
    newest.filter(|_| undone_services(stack, services).is_empty())
}

/// Returns the number of the revision that the services run, or `None` if there is none or the read fails.
pub(super) async fn read_running(live: &LiveCluster, stack: &Stack, services: &[ServiceRow]) -> Option<u64> {
    if let Some(number) = intact_revision(stack, services) {
        return Some(number);
    }
    let (key, stack, services) = (format!("running {}", stack.id), stack.clone(), services.to_vec());
    let running = live.cached(&key, async move |client| {
        running_revision(client, &stack, &services).await
    });
    *running.await.ok()?
}

/// Returns revision number `running`, or else the newest, and a cell with its number and the rollback that led to it.
pub(super) fn current_revision(stack: &Stack, running: Option<u64>) -> Option<(&StackRevision, Cell)> {
    let newest = stack.revisions.last()?;
    let running = stack
        .revisions
        .iter()
        .find(|revision| Some(revision.number) == running);
    let note = match running {
        None => "services were rolled back".to_owned(),
        Some(older) if older.number != newest.number => format!("revision {} was rolled back", newest.number),
        Some(_) if newest.restores.is_some() => action_label(newest),
        Some(_) => String::new(),
    };
    let current = running.unwrap_or(newest);
    Some((current, Cell::text(current.number).with_note(&note)))
}

pub(super) fn revision_table(snapshot: &Snapshot, row: &StackRow, running: Option<u64>) -> TableSection {
    let stack = &row.stack;
    let path = path_of("stack", &stack.name);
    let rows = stack.revisions.iter().enumerate().rev().map(|(index, revision)| {
        let number = revision.number;
        let marker = match running {
            Some(running) if running == number => " (current)",
            None if index + 1 == stack.revisions.len() => " (partly current)",
            _ => "",
        };
        let undone = undoing_revision(stack, number).map(|by| format!("undone by revision {by}"));
        let changes = stack.revisions[..index].last().map(|previous| {
            let from = previous.number;
            Cell::link(
                &format!("{from} → {number}"),
                format!("{path}?from={from}&to={number}#diff"),
            )
        });
        let cells = [
            Cell::text(format!("{number}{marker}")).with_note(&text_or_empty(undone)),
            status(snapshot, stack, revision),
            Cell::time(revision.created_at),
            Cell::text(&revision.deployed_by),
            Cell::text(action_label(revision)),
            Cell::code(&text_or_empty(revision.commit.as_ref())),
            changes.unwrap_or_default(),
            Cell::actions(action::for_stack_revision(snapshot, row, number)),
        ];
        (number.to_string(), cells)
    });
    let headings = [
        "Revision", "Status", "Created", "By", "Action", "Commit", "Changes", "Restore",
    ];
    TableSection::new("revisions", "Revisions").with_rows(headings, rows)
}

fn status(snapshot: &Snapshot, stack: &Stack, revision: &StackRevision) -> Cell {
    let Some(outcome) = &revision.outcome else {
        return Cell::default();
    };
    let is_latest = stack
        .revisions
        .last()
        .is_some_and(|latest| latest.number == revision.number);
    let look = match outcome.state {
        DeployState::Converged if outcome.late_failure().is_some() => HealthState::Down,
        DeployState::Converged => HealthState::Healthy,
        DeployState::InProgress if is_latest => HealthState::Updating,
        DeployState::InProgress => HealthState::Unknown,
        DeployState::RollingBack | DeployState::RolledBack => HealthState::Degraded,
        DeployState::Failed => HealthState::Down,
    };
    let failure = outcome
        .failure
        .as_ref()
        .map(|(service, reason)| format!("{service}: {reason}"));
    Cell::badge(look, status_label(stack, revision)).with_note(&name_nodes(snapshot, text_or_empty(failure)))
}

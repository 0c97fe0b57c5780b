//! A problem with the explanation and the fixes that `shoal why` prints for it.

use std::rc::Rc;

use askama::Template;
use askama::filters::HtmlSafe;
use shoal_client::api::why::Explanation;
use shoal_client::view::why::{fixes_heading, issue_rows};
use shoal_proto::object::health::{Health, HealthState};
use shoal_text::words::short_digests;

use super::cell::{Cell, path_of};
use super::table::read_failure;
use crate::model::LiveCluster;
use crate::prose::Prose;

/// The number of affected tasks that are visible before the details are opened.
const OPEN_ISSUES_MAX: usize = 2;
const DETAILS_MAX: usize = 30;

#[derive(Default, Template)]
#[template(path = "problem.html", whitespace = "minimize")]
pub(super) struct ProblemCard {
    kind: String,
    name: String,
    link: Cell,
    state: HealthState,
    since: Cell,
    reason: String,
    /// The command that prints more.
    command: String,
    why: Rc<Explanation>,
    fixes_heading: &'static str,
    issues: Vec<String>,
    details: Vec<String>,
    history: Vec<(Cell, String)>,
    error: Option<String>,
}

impl HtmlSafe for ProblemCard {}

impl ProblemCard {
    pub(super) fn new(kind: &str, name: &str, health: &Health) -> Self {
        Self {
            kind: kind.to_owned(),
            name: name.to_owned(),
            link: Cell::object(kind, name),
            state: health.state,
            since: Cell::time(health.since),
            reason: short_digests(&health.reason),
            command: command_for(kind, name),
            ..Self::default()
        }
    }

    /// Returns the card of an object with its explanation, or `None` if the object has no problem.
    pub(super) async fn read(live: &LiveCluster, kind: &str, name: &str, health: &Health) -> Option<Self> {
        let card = health.state.is_problem().then(|| Self::new(kind, name, health))?;
        let why_kind = match kind {
            "node" | "service" => kind,
            "route" => "",
            _ => return Some(card),
        };
        let key = format!("why {kind} {name}");
        let (name, why_kind) = (name.to_owned(), why_kind.to_owned());
        let why = live.cached(&key, async move |client| client.why(&name, &why_kind).await);
        Some(card.with_explanation(why.await))
    }

    pub(super) fn with_explanation(self, why: anyhow::Result<Rc<Explanation>>) -> Self {
        let why = match why {
            Ok(why) => why,
            Err(error) => {
                return Self {
                    error: Some(read_failure("the explanation", &error)),
                    ..self
                };
            }
        };
        let mut issues = issue_rows(&why.issues)
            .into_iter()
            .map(|[task, _, state, reason]| match short_digests(&reason) {
                reason if self.reason.contains(&reason) => format!("{task} ({state})"),
                reason => format!("{task} ({state}): {reason}"),
            });
        let open_issues = issues.by_ref().take(OPEN_ISSUES_MAX).collect();
        let rejections = why
            .filter_results
            .iter()
            .filter(|node| !node.obstacles.is_empty())
            .map(|node| format!("node {}: {}", node.name, node.obstacles.join("; ")));
        let mut details = vec![why.summary.clone()];
        details.extend(why.facts.iter().cloned().chain(issues).chain(rejections));
        let omitted = details.len().saturating_sub(DETAILS_MAX) + why.omitted_nodes as usize;
        details.truncate(DETAILS_MAX);
        details.extend((omitted > 0).then(|| format!("and {omitted} more")));
        Self {
            fixes_heading: fixes_heading(&why.fixes),
            issues: open_issues,
            details,
            history: why
                .causes
                .iter()
                .map(|cause| (Cell::time(cause.at), cause.description.clone()))
                .collect(),
            why,
            ..self
        }
    }
}

/// Leads from a problem without a card to its fixes: on its object's page if that has the card, or else in a terminal.
pub(super) fn fix_cell(kind: &str, name: &str) -> Cell {
    match kind {
        "node" | "service" => Cell::link("Show the fix", format!("{}#problems", path_of(kind, name))),
        _ => Cell::text(format!("`{}`", command_for(kind, name))),
    }
}

fn command_for(kind: &str, name: &str) -> String {
    match kind {
        "node" | "service" | "route" => shell_words::join(["shoal", "why", name]),
        "notifier" => "shoal notify ls".to_owned(),
        "backup" => "shoal backup status".to_owned(),
        _ => "shoal cluster status".to_owned(),
    }
}

//! The dashboard's pages: their URLs, and the HTML inside `<main>`.
//!
//! A page takes most of its data from the snapshot, and runs its further reads concurrently. A read that fails
//! shows its error in its own section. The page fills the widgets of `cell`, `table` and `header`, and its template
//! only arranges them. Every list has a limit, so the size of a page does not grow with the cluster.

mod audit;
mod cell;
mod header;
mod node;
mod node_map;
mod overview;
mod problem;
mod resources;
mod revisions;
mod rollout;
mod runs;
mod service;
mod service_history;
mod services;
mod settings;
mod stack;
mod table;
mod task;
mod tasks;
mod volumes;

use std::collections::BTreeMap;

use askama::Template;
use percent_encoding::percent_decode_str;
use shoal_proto::suggest::near_names;

use self::cell::Cell;
use super::logs::LogSource;
use super::model::LiveCluster;
use super::prose::TargetFlags;
use super::usage::UsageHistory;
use super::values::Values;

/// The parameters of a URL, without the empty ones.
type PageQuery = BTreeMap<String, String>;

fn requested_values(query: &PageQuery) -> Values {
    match query.get("values").map(String::as_str) {
        Some("shown") => Values::Shown,
        _ => Values::Hidden,
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Page {
    Overview,
    Services { search: String },
    Stack(String, PageQuery),
    Service(String, Values),
    Task(String),
    Resources,
    Node(String),
    Audit(PageQuery),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RenderedPage {
    pub(super) title: String,
    pub(super) html: String,
}

#[derive(Template)]
#[template(path = "missing.html")]
struct MissingPage<'a> {
    kind: &'a str,
    name: &'a str,
    suggestions: Vec<Cell>,
}

/// Renders the page for a name that is not among the `known` ones, with links to the near ones.
fn render_missing(kind: &str, name: &str, known: impl Iterator<Item: AsRef<str>>) -> askama::Result<String> {
    let suggestions = near_names(name, known)
        .iter()
        .map(|near| Cell::object(kind, near))
        .collect();
    MissingPage {
        kind,
        name,
        suggestions,
    }
    .render()
}

impl Page {
    pub(super) fn parse(path_and_query: &str) -> Option<Self> {
        let (path, query) = path_and_query.split_once('?').unwrap_or((path_and_query, ""));
        let mut query: PageQuery = form_urlencoded::parse(query.as_bytes())
            .map(|(key, value)| (key.into_owned(), value.trim().to_owned()))
            .filter(|(_, value)| !value.is_empty())
            .collect();
        let decode = |name: &str| percent_decode_str(name).decode_utf8_lossy().into_owned();
        let segments: Vec<&str> = path.strip_prefix('/')?.split_terminator('/').collect();
        Some(match segments[..] {
            [] => Self::Overview,
            ["services"] => Self::Services {
                search: query.remove("q").unwrap_or_default(),
            },
            ["stacks", name] => Self::Stack(decode(name), query),
            ["services", name] => Self::Service(decode(name), requested_values(&query)),
            ["tasks", id] => Self::Task(decode(id)),
            ["resources"] => Self::Resources,
            ["nodes", name] => Self::Node(decode(name)),
            ["audit"] => Self::Audit(query),
            _ => return None,
        })
    }

    pub(super) fn log_source(&self) -> Option<LogSource<'_>> {
        match self {
            Self::Service(name, _) => Some(LogSource::Service(name)),
            Self::Task(id) => Some(LogSource::Task(id)),
            _ => None,
        }
    }

    pub(super) async fn render(
        &self,
        live: &LiveCluster,
        usage: &UsageHistory,
    ) -> anyhow::Result<RenderedPage> {
        live.check_access()?;
        let (title, html) = match self {
            Self::Overview => ("Overview", overview::render(live).await),
            Self::Services { search } => ("Services", services::render(&live.snapshot(), search)),
            Self::Stack(name, query) => (name.as_str(), stack::render(live, name, query).await),
            Self::Service(name, values) => (name.as_str(), service::render(live, usage, name, *values).await),
            Self::Task(id) => ("Task", task::render(live, id).await),
            Self::Resources => ("Resources", resources::render(live).await),
            Self::Node(name) => (name.as_str(), node::render(live, usage, name).await),
            Self::Audit(query) => ("Audit log", audit::render(live, query).await),
        };
        Ok(RenderedPage {
            title: title.to_owned(),
            html: TargetFlags::of(&live.writer()).add_to_html(&html?),
        })
    }
}

#[cfg(test)]
mod tests;

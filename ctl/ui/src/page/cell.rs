//! One value on a page: text, a link, a state or a time.

use askama::Template;
use askama::filters::HtmlSafe;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use shoal_client::view::{ListItem, health_label};
use shoal_proto::object::health::{Health, HealthState};
use shoal_proto::object::reason::Reason;
use shoal_proto::time::Timestamp;
use shoal_text::time::local_time;
use shoal_text::words::{short_digests, truncate};

use crate::action::ActionButtons;
use crate::model::Snapshot;
use crate::prose::Prose;

const ENCODED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
const NOTE_CHARACTERS_MAX: usize = 500;

#[derive(Default, Template)]
#[template(path = "cell.html", whitespace = "suppress")]
pub(super) struct Cell {
    style: CellStyle,
    text: String,
    /// A second, quieter line.
    note: String,
}

impl HtmlSafe for Cell {}

#[derive(Default)]
enum CellStyle {
    #[default]
    Plain,
    Code,
    Link(String),
    /// The state selects the shape and the colour beside the text.
    Badge(HealthState),
    Time(Timestamp),
    Actions(ActionButtons),
}

impl Cell {
    fn new(style: CellStyle, text: impl ToString) -> Self {
        Self {
            style,
            text: text.to_string(),
            note: String::new(),
        }
    }

    pub(super) fn text(text: impl ToString) -> Self {
        Self::new(CellStyle::Plain, text)
    }

    /// Shows a key of a list command's JSON output, so that both have the same wording.
    pub(super) fn listed(item: &ListItem, key: &str) -> Self {
        Self::text(item.data[key].as_str().unwrap_or_default())
    }

    pub(super) fn code(text: &str) -> Self {
        Self::new(CellStyle::Code, short_digests(text))
    }

    pub(super) fn link(text: &str, href: String) -> Self {
        Self::new(CellStyle::Link(href), text)
    }

    /// Shows an object's name, as a link if its kind has a page.
    pub(super) fn object(kind: &str, name: &str) -> Self {
        match kind {
            "stack" | "service" | "node" => Self::link(name, path_of(kind, name)),
            "manager" => Self::object("node", name),
            _ => Self::text(name),
        }
    }

    pub(super) fn badge(state: HealthState, word: impl ToString) -> Self {
        Self::new(CellStyle::Badge(state), word)
    }

    pub(super) fn state(state: HealthState) -> Self {
        Self::badge(state, state)
    }

    /// Shows the same text as a `HEALTH` column of the CLI.
    pub(super) fn health_label(health: &Health) -> Self {
        Self::badge(health.state, health_label(health))
    }

    pub(super) fn health(health: &Health) -> Self {
        Self::state(health.state).with_note(&health.reason)
    }

    /// Shows a time, unless it is unknown. The script turns it into an age, so the HTML stays the same as time passes.
    pub(super) fn time(at: impl Into<Option<Timestamp>>) -> Self {
        match at.into() {
            None | Some(Timestamp::ZERO) => Self::default(),
            Some(at) => Self::new(CellStyle::Time(at), full_time(at)),
        }
    }

    pub(super) fn actions(buttons: ActionButtons) -> Self {
        Self::new(CellStyle::Actions(buttons), "")
    }

    pub(super) fn with_note(self, note: &str) -> Self {
        Self {
            note: truncate(&short_digests(note), NOTE_CHARACTERS_MAX),
            ..self
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        match &self.style {
            CellStyle::Actions(buttons) => buttons.is_empty(),
            _ => self.text.is_empty(),
        }
    }
}

/// Returns the path of the page of a stack, service or node.
pub(super) fn path_of(kind: &str, name: &str) -> String {
    format!("/{kind}s/{}", utf8_percent_encode(name, ENCODED_IN_PATH))
}

pub(super) fn full_time(at: Timestamp) -> String {
    local_time(at, "%Y-%m-%d %H:%M:%S")
}

/// Replaces the node IDs in a message with names.
pub(super) fn name_nodes(snapshot: &Snapshot, message: String) -> String {
    Reason::Other(message).describe(|id| {
        let row = snapshot.nodes.iter().find(|row| row.node.id == id)?;
        Some(row.node.name().into_owned())
    })
}

//! `shoal events`: prints past and live cluster events, one line each.
//!
//! If the connection is lost, the command resumes after the last Raft index that it printed in full.

use std::collections::BTreeMap;
use std::time::Duration;

use anstyle::AnsiColor;
use clap::Args;
use serde_json::json;
use shoal_client::api::{ClusterClient, WatchItem, WatchStart, WatchedObject};
use shoal_client::clock;
use shoal_client::exit::{self, Exit, ExitError, usage_error};
use shoal_client::session::Session;
use shoal_client::view::event::{EventDescriber, EventRow};
use shoal_proto::suggest::did_you_mean;
use shoal_proto::time::Timestamp;
use shoal_terminal::render::format::{ListFormat, ListFormatParser};
use shoal_terminal::render::output::{PipeState, print_line, write_stdout};
use shoal_text::escape;
use shoal_text::time::{TimeArg, local_time, parse_time};

use super::warn;

/// Help text shown after the options.
pub const HELP: &str = "Filters: type (node, service, task, stack, secret, config, network, volume, route, cluster), name, service, \
     node,\n\
     event (failed, down, running, updated, scaled, …)\n\
     \n\
     Examples:\n  shoal events --since 2h --until 0s   # events of the last two hours\n  shoal events -f \
     event=failed -f event=down\n  shoal events --after 4711 --format json  # resume after this index";

/// The valid filter keys.
const FILTER_KEYS: [&str; 5] = ["type", "name", "service", "node", "event"];
/// Delay before reopening a watch that ended.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// Arguments of `events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Show retained events since a relative time (2h) or a timestamp (2026-12-01T03:00)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<TimeArg>,
    /// Stop at this time, in the same format as --since; a date alone means 00:00 on that day, and 0s prints past
    /// events and exits
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<TimeArg>,
    /// Resume after this index, taken from a line of --format json; warns if events were missed
    #[arg(long, value_name = "INDEX", conflicts_with = "since")]
    after: Option<u64>,
    /// Filter events; different keys must all match, repeated keys match any of their values
    #[arg(short = 'f', long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<String>,
    /// Output format: table, json (one object per line), or a template such as '{{.Object}} {{.Action}}'
    #[arg(long, value_name = "FORMAT", default_value = "table", hide_possible_values = true, value_parser = ListFormatParser)]
    format: ListFormat,
}

/// Filters, formats and prints events.
struct EventPrinter {
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    filters: BTreeMap<String, Vec<String>>,
    format: ListFormat,
    describer: EventDescriber,
    /// The time of the last event, used for events without a timestamp.
    last_at: Timestamp,
    /// The cluster's Raft index when the command started.
    start_index: u64,
}

/// Whether to keep reading events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EventFlow {
    Continue,
    Stop,
}

pub(crate) async fn run(session: &Session, args: EventsArgs) -> anyhow::Result<Exit> {
    let now = clock::now();
    let to_timestamp = |time: TimeArg| Timestamp::from_ms(time.to_unix_ns(now.as_ms()) / 1_000_000);
    let mut cluster = session.cluster().await?;
    let (nodes, start_index) = cluster
        .read_both(
            async |c| c.nodes(Vec::new()).await,
            async |c| c.latest_index().await,
        )
        .await?;
    let mut printer = EventPrinter {
        since: args.since.map(to_timestamp),
        until: args.until.map(to_timestamp),
        filters: parse_filters(&args.filters)?,
        format: args.format,
        describer: EventDescriber::new(&nodes),
        last_at: now,
        start_index,
    };
    let from = match (args.after, args.since) {
        (Some(index), _) => WatchStart::After(index),
        (None, Some(_)) => WatchStart::Oldest,
        (None, None) => WatchStart::Now,
    };
    tokio::select! {
        result = follow(&mut cluster, from, &mut printer) => result,
        // Ctrl-C is the normal way to stop and leaves no operation running, so no message is printed.
        _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
    }
}

/// Prints events until `--until` is reached or the output pipe closes. Reopens the watch whenever it ends.
async fn follow(
    cluster: &mut ClusterClient,
    mut from: WatchStart,
    printer: &mut EventPrinter,
) -> anyhow::Result<Exit> {
    loop {
        let mut events = cluster
            .events(from)
            .await
            .map_err(|error| suggest_resuming(error, from))?;
        // If the connection is lost, an incomplete transaction is dropped and read again from the next
        // manager.
        let mut pending = EventBatch::default();
        while let Some((index, at, item)) = events.next().await? {
            // Print the buffered transaction once an item follows that is not part of it.
            if let Some(complete) = pending.take_if_complete(index, &item) {
                from = WatchStart::After(complete.index);
                if printer.print_batch(complete)? == EventFlow::Stop {
                    return Ok(Exit::Success);
                }
            }
            match item {
                WatchItem::Changed { before, after } => {
                    (pending.index, pending.at) = (index, at);
                    pending.changes.push((before, after));
                }
                WatchItem::Notice(notice) => {
                    let row = EventRow::from_notice(notice, at);
                    if printer.print_rows(index, vec![row])? == EventFlow::Stop {
                        return Ok(Exit::Success);
                    }
                }
                WatchItem::Discarded(until) if printer.since.is_some_and(|since| since <= until) => {
                    warn(&[format!("events up to {} are no longer kept", format_time(until))]);
                }
                WatchItem::Discarded(_) => {}
                WatchItem::Missed => {
                    printer.report_missed(index);
                    // The requested index is no longer retained, so every retained event is new.
                    from = WatchStart::Oldest;
                    break;
                }
                WatchItem::CaughtUp => {
                    from = WatchStart::After(index);
                    if printer.caught_up(index) == EventFlow::Stop {
                        return Ok(Exit::Success);
                    }
                }
            }
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Adds the command that resumes the watch to the error of a lost connection.
fn suggest_resuming(error: anyhow::Error, from: WatchStart) -> anyhow::Error {
    match (exit::from_error(&error), from) {
        (Exit::NoManager, WatchStart::After(index)) => ExitError::with(
            Exit::NoManager,
            format!("{error:#}; to resume, run `shoal events --after {index}`"),
        ),
        _ => error,
    }
}

/// The changes of one transaction, which share a Raft index. They are buffered until the transaction is
/// complete, because resuming after its index would skip the rest.
#[derive(Debug, Default)]
struct EventBatch {
    index: u64,
    at: Option<Timestamp>,
    /// The old and new state of each object.
    changes: Vec<(Option<WatchedObject>, Option<WatchedObject>)>,
}

impl EventBatch {
    /// Takes the buffered transaction if the next item, `item` at `index`, does not belong to it.
    fn take_if_complete(&mut self, index: u64, item: &WatchItem) -> Option<Self> {
        let same_transaction = index == self.index && matches!(item, WatchItem::Changed { .. });
        (!same_transaction && !self.changes.is_empty()).then(|| std::mem::take(self))
    }
}

impl EventPrinter {
    fn print_batch(&mut self, batch: EventBatch) -> anyhow::Result<EventFlow> {
        for (before, after) in batch.changes {
            self.last_at = batch.at.unwrap_or(self.last_at);
            let rows = self.describer.describe(before.as_ref(), after, batch.at);
            if self.print_rows(batch.index, rows)? == EventFlow::Stop {
                return Ok(EventFlow::Stop);
            }
        }
        Ok(EventFlow::Continue)
    }

    /// Prints the rows that pass `--since` and the filters. Stops at `--until` or on a closed pipe.
    fn print_rows(&mut self, index: u64, rows: Vec<EventRow>) -> anyhow::Result<EventFlow> {
        for mut row in rows {
            let at = *row.at.get_or_insert(self.last_at);
            self.last_at = at;
            if self.until.is_some_and(|until| at > until) {
                return Ok(EventFlow::Stop);
            }
            if self.since.is_some_and(|since| at < since) {
                continue;
            }
            self.describer.replace_node_ids(&mut row);
            if self.matches_filters(&row)
                && write_stdout(&self.format_line(index, &row)?) == PipeState::Closed
            {
                return Ok(EventFlow::Stop);
            }
        }
        Ok(EventFlow::Continue)
    }

    fn format_line(&self, index: u64, row: &EventRow) -> anyhow::Result<String> {
        match &self.format {
            ListFormat::Table => Ok(format_text(row)),
            ListFormat::Json => Ok(format!("{}\n", row.to_json(index))),
            ListFormat::Rows(template) | ListFormat::Columns(template) => {
                Ok(format!("{}\n", template.render(&row.to_json(index))?))
            }
        }
    }

    fn report_missed(&self, index: u64) {
        warn(&[
            "events were missed: the manager no longer retains them; continuing from the oldest retained \
             event"
                .to_owned(),
        ]);
        if matches!(self.format, ListFormat::Json) {
            print_line(json!({"Index": index, "Type": "missed", "Action": "missed"}));
        }
    }

    /// Decides whether to stop, given that all events up to `index` have been printed.
    fn caught_up(&self, index: u64) -> EventFlow {
        let until_has_passed = self.until.is_some_and(|until| clock::now() >= until);
        match until_has_passed && index >= self.start_index {
            true => EventFlow::Stop,
            false => EventFlow::Continue,
        }
    }

    fn matches_filters(&self, row: &EventRow) -> bool {
        self.filters.iter().all(|(key, values)| {
            let value = match key.as_str() {
                "type" => row.kind,
                "name" => &row.name,
                "service" => &row.service,
                "node" => &row.node,
                _ => &row.event,
            };
            // Match by prefix, as the list commands do.
            values.iter().any(|prefix| value.starts_with(prefix))
        })
    }
}

fn parse_filters(filters: &[String]) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut parsed: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for filter in filters {
        let (key, value) = filter
            .split_once('=')
            .ok_or_else(|| usage_error(format!("filter {filter:?} is not KEY=VALUE")))?;
        if !FILTER_KEYS.contains(&key) {
            let suggestion = did_you_mean(key, FILTER_KEYS.into_iter());
            let keys = FILTER_KEYS.join(", ");
            let message = format!("unknown filter {key:?}: valid filters are {keys}{suggestion}");
            return Err(usage_error(message));
        }
        parsed.entry(key.to_owned()).or_default().push(value.to_owned());
    }
    Ok(parsed)
}

fn format_text(row: &EventRow) -> String {
    let at = row.at.map(format_time).unwrap_or_default();
    let style = if row.is_problem() {
        AnsiColor::Red.on_default()
    } else {
        anstyle::Style::new()
    };
    let (kind, name, message) = (row.kind, escape::line(&row.name), escape::line(&row.message));
    format!("{at}  {kind:<8} {name:<24} {style}{message}{style:#}\n")
}

fn format_time(at: Timestamp) -> String {
    local_time(at, "%Y-%m-%d %H:%M:%S")
}

#[cfg(test)]
mod tests {
    use shoal_client::api::WatchItem;
    use shoal_client::view::event::EventRow;
    use shoal_terminal::render::format::ListFormat;

    use super::{EventBatch, EventPrinter, parse_filters};

    #[test]
    fn emits_a_batch_only_when_its_transaction_is_complete() {
        let mut pending = EventBatch::default();
        let mut batches = Vec::new();
        let changed = || WatchItem::Changed {
            before: None,
            after: None,
        };
        let items = [
            (7, changed()),
            (7, changed()),
            (8, changed()),
            (8, WatchItem::CaughtUp),
            (8, WatchItem::CaughtUp),
        ];
        for (index, item) in items {
            let complete = pending.take_if_complete(index, &item);
            batches.push(complete.map(|complete| (complete.index, complete.changes.len())));
            if matches!(item, WatchItem::Changed { .. }) {
                pending.index = index;
                pending.changes.push((None, None));
            }
        }
        assert_eq!(batches, [None, None, Some((7, 2)), Some((8, 1)), None]);
    }

    #[test]
    fn filters_match_any_value_of_a_key_and_all_keys() {
        let filters = [
            "event=failed",
            "event=pending",
            "event=update started",
            "service=shop_",
        ]
        .map(str::to_owned);
        let printer = EventPrinter {
            since: None,
            until: None,
            filters: parse_filters(&filters).unwrap(),
            format: ListFormat::Table,
            describer: Default::default(),
            last_at: Default::default(),
            start_index: 0,
        };
        let row = |service: &str, event: &str| EventRow {
            at: None,
            kind: "task",
            name: format!("{service}.1"),
            service: service.to_owned(),
            node: String::new(),
            event: event.to_owned(),
            message: String::new(),
        };
        assert!(printer.matches_filters(&row("shop_web", "failed")));
        assert!(printer.matches_filters(&row("shop_web", "pending")));
        assert!(printer.matches_filters(&row("shop_web", "update started")));
        let json = row("shop_web", "update started").to_json(1);
        assert_eq!(json["Action"], "update started");
        assert!(!printer.matches_filters(&row("shop_web", "running")));
        assert!(!printer.matches_filters(&row("other_web", "failed")));
        let error = parse_filters(&["evnet=x".to_owned()]).unwrap_err().to_string();
        assert!(error.contains("did you mean event?"), "{error}");
    }
}

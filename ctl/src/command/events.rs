//! `shoal events`: prints past and live cluster events, one line each.
//!
//! If the connection is lost, the command resumes after the last Raft index that it printed in full.

use std::collections::BTreeMap;
use std::time::Duration;

use anstyle::AnsiColor;
use clap::Args;
use serde_json::json;
use shoal_proto::time::Timestamp;

use super::log_choice::{Moment, moment_ns};
use super::warn;
use crate::client::{Begin, Cluster, News, Thing};
use crate::clock;
use crate::exit::{Ends, Exit};
use crate::render::escape;
use crate::render::format::{ListFormat, ReadsListFormat};
use crate::render::output::{Heard, say};
use crate::render::table::local_time;
use crate::session::Session;
use crate::story::{self, Told};
use shoal_proto::nearest::hint;

/// Help text shown after the options.
pub const HELP: &str = "Filters: type (node, service, task, stack, secret, config, network, volume, cluster), name, service, node,\n\
                        event (failed, down, running, updated, scaled, …)\n\nExamples:\n  shoal events --since 2h --until 0s   # what \
                        happened tonight\n  shoal events -f event=failed -f event=down\n  shoal events --after 4711 --format json  \
                        # go on behind the last line";

/// The valid filter keys.
const KEYS: [&str; 5] = ["type", "name", "service", "node", "event"];
/// Delay before reopening a watch that ended.
const PAUSE: Duration = Duration::from_millis(500);

/// Arguments of `events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Show retained events since a relative time (2h) or a timestamp (2026-12-01T03:00)
    #[arg(long, value_name = "TIME", value_parser = moment_ns)]
    since: Option<Moment>,
    /// Stop at this time, in the same format as --since; 0s prints past events and exits
    #[arg(long, value_name = "TIME", value_parser = moment_ns)]
    until: Option<Moment>,
    /// Resume after this index, taken from a line of --format json; warns if events were missed
    #[arg(long, value_name = "INDEX", conflicts_with = "since")]
    after: Option<u64>,
    /// Filter events; different keys must all match, repeated keys match any of their values
    #[arg(short = 'f', long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<String>,
    /// Output format: table, json (one object per line), or a template such as '{{.Name}} {{.Event}}'
    #[arg(long, value_name = "FORMAT", default_value = "table", hide_possible_values = true, value_parser = ReadsListFormat)]
    format: ListFormat,
}

/// Filters, formats and prints events.
struct Reader {
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    filters: BTreeMap<String, Vec<String>>,
    format: ListFormat,
    /// Node names by ID. Used to replace IDs in messages and to name the removed node of a task.
    nodes: BTreeMap<String, String>,
    /// Service names by ID, learned from events. The manager omits the name for a task of a removed service.
    services: BTreeMap<String, String>,
    /// The time of the last event, used for events without a timestamp.
    last_at: Timestamp,
    /// The cluster's Raft index when the command started.
    newest: u64,
}

/// Whether to keep reading events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    More,
    Enough,
}

pub(crate) async fn run(session: &Session, args: EventsArgs) -> anyhow::Result<Exit> {
    let now = clock::now();
    let moment = |moment: Moment| Timestamp::from_ms(moment.ns(now.as_ms()) / 1_000_000);
    let mut cluster = session.cluster().await?;
    let nodes = cluster.nodes(Vec::new()).await?.into_iter();
    let mut reader = Reader {
        since: args.since.map(moment),
        until: args.until.map(moment),
        filters: read_filters(&args.filters)?,
        format: args.format,
        nodes: nodes
            .map(|row| (row.node.id.to_string(), row.node.name().into_owned()))
            .collect(),
        services: BTreeMap::new(),
        last_at: now,
        newest: cluster.newest_index().await?,
    };
    let from = match (args.after, args.since) {
        (Some(index), _) => Begin::After(index),
        (None, Some(_)) => Begin::Oldest,
        (None, None) => Begin::Now,
    };
    tokio::select! {
        ended = follow(&mut cluster, from, &mut reader) => ended,
        // Ctrl-C is the normal way to stop and leaves no operation running, so no message is printed.
        _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
    }
}

async fn follow(cluster: &mut Cluster, mut from: Begin, reader: &mut Reader) -> anyhow::Result<Exit> {
    loop {
        let mut events = cluster.events(from).await?;
        // If the connection is lost, an incomplete transaction is dropped and read again from the next
        // manager.
        let mut open = AtOnce::default();
        while let Some((index, at, news)) = events.next().await? {
            if let Some(whole) = open.whole_before(index, &news) {
                from = Begin::After(whole.index);
                if reader.tell_all(whole)? == Next::Enough {
                    return Ok(Exit::Done);
                }
            }
            match news {
                News::Changed { before, after } => {
                    (open.index, open.at) = (index, at);
                    open.changes.push((before, after));
                }
                News::Notice {
                    kind,
                    name,
                    event,
                    message,
                } => {
                    let kind = if kind == "service" { "service" } else { "cluster" };
                    if reader.tell(index, vec![story::told((kind, &name), at, &event, message)])?
                        == Next::Enough
                    {
                        return Ok(Exit::Done);
                    }
                }
                News::Discarded(until) if reader.since.is_some_and(|since| since <= until) => {
                    warn(&[format!("events up to {} are no longer kept", clock_time(until))]);
                }
                News::Discarded(_) => {}
                News::Missed => {
                    reader.missed(index);
                    // The requested index is no longer retained, so every retained event is new.
                    from = Begin::Oldest;
                    break;
                }
                News::Current => {
                    from = Begin::After(index);
                    if reader.caught_up(index) == Next::Enough {
                        return Ok(Exit::Done);
                    }
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The changes of one transaction, which share a Raft index. They are buffered until the transaction is
/// complete, because resuming after its index would skip the rest.
#[derive(Debug, Default)]
struct AtOnce {
    index: u64,
    at: Option<Timestamp>,
    /// The old and new state of each object.
    changes: Vec<(Option<Thing>, Option<Thing>)>,
}

impl AtOnce {
    /// Takes the buffered transaction if the next item, `news` at `index`, does not belong to it.
    fn whole_before(&mut self, index: u64, news: &News) -> Option<Self> {
        let goes_on = index == self.index && matches!(news, News::Changed { .. });
        (!goes_on && !self.changes.is_empty()).then(|| std::mem::take(self))
    }
}

impl Reader {
    fn learn<'a>(&mut self, things: impl Iterator<Item = &'a Thing>) {
        for thing in things {
            match thing {
                Thing::Service(service) => {
                    drop(self.services.insert(service.id.to_string(), service.name.clone()))
                }
                Thing::Node(node) => drop(self.nodes.insert(node.id.to_string(), node.name().into_owned())),
                _ => {}
            }
        }
    }

    /// Fills in a task's service and node name from the caches. The manager omits the names of removed
    /// objects.
    fn name(&self, thing: Option<&mut Thing>) {
        let Some(Thing::Task(row)) = thing else {
            return;
        };
        if row.service.is_empty() {
            let id = row.task.plan.service.to_string();
            row.service = self.services.get(&id).cloned().unwrap_or(id);
        }
        if let Some(node) = row.task.plan.node.filter(|_| row.node.is_empty()) {
            row.node = self
                .nodes
                .get(&*node.text())
                .cloned()
                .unwrap_or_else(|| node.to_string());
        }
    }

    fn tell_all(&mut self, at_once: AtOnce) -> anyhow::Result<Next> {
        for (before, mut after) in at_once.changes {
            self.last_at = at_once.at.unwrap_or(self.last_at);
            self.learn(before.iter().chain(&after));
            self.name(after.as_mut());
            let story = story::tell(before.as_ref(), after.as_ref());
            if self.tell(at_once.index, story)? == Next::Enough {
                return Ok(Next::Enough);
            }
        }
        Ok(Next::More)
    }

    fn tell(&mut self, index: u64, story: Vec<Told>) -> anyhow::Result<Next> {
        for mut told in story {
            let at = *told.at.get_or_insert(self.last_at);
            self.last_at = at;
            if self.until.is_some_and(|until| at > until) {
                return Ok(Next::Enough);
            }
            if self.since.is_some_and(|since| at < since) {
                continue;
            }
            for (id, name) in &self.nodes {
                told.words = told.words.replace(id, name);
            }
            if self.is_wanted(&told) && say(&self.line(index, &told)?) == Heard::Nobody {
                return Ok(Next::Enough);
            }
        }
        Ok(Next::More)
    }

    fn line(&self, index: u64, told: &Told) -> anyhow::Result<String> {
        match &self.format {
            ListFormat::Table => Ok(for_eyes(told)),
            ListFormat::Json => Ok(format!("{}\n", told.as_data(index))),
            ListFormat::Rows(template) | ListFormat::Columns(template) => {
                Ok(format!("{}\n", template.render(&told.as_data(index))?))
            }
        }
    }

    fn missed(&self, index: u64) {
        warn(&["events were missed: the manager does not keep them any more; it goes on with the oldest that it has".to_owned()]);
        if matches!(self.format, ListFormat::Json) {
            say(&format!(
                "{}\n",
                json!({"Index": index, "Type": "missed", "Event": "missed"})
            ));
        }
    }

    /// Decides whether to stop, given that all events up to `index` have been printed.
    fn caught_up(&self, index: u64) -> Next {
        let is_over = self.until.is_some_and(|until| clock::now() >= until);
        match is_over && index >= self.newest {
            true => Next::Enough,
            false => Next::More,
        }
    }

    fn is_wanted(&self, told: &Told) -> bool {
        self.filters.iter().all(|(key, values)| {
            let value = match key.as_str() {
                "type" => told.kind,
                "name" => &told.name,
                "service" => &told.service,
                "node" => &told.node,
                _ => &told.event,
            };
            // Match by prefix, as the list commands do.
            values.iter().any(|wanted| value.starts_with(wanted.as_str()))
        })
    }
}

fn read_filters(filters: &[String]) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut read: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for filter in filters {
        let (key, value) = filter
            .split_once('=')
            .ok_or_else(|| Ends::with(Exit::Usage, format!("filter {filter:?} is not KEY=VALUE")))?;
        if !KEYS.contains(&key) {
            let near = hint(key, KEYS.into_iter());
            let message = format!("unknown filter {key:?}: known here are {}{near}", KEYS.join(", "));
            return Err(Ends::with(Exit::Usage, message));
        }
        read.entry(key.to_owned()).or_default().push(value.to_owned());
    }
    Ok(read)
}

/// Returns whether an event indicates a problem and is highlighted.
fn is_bad(event: &str) -> bool {
    [
        "failed",
        "rejected",
        "orphaned",
        "down",
        "unhealthy",
        "waits",
        "degraded",
        "no quorum",
        "paused",
    ]
    .iter()
    .any(|word| event.contains(word))
}

fn for_eyes(told: &Told) -> String {
    let at = told.at.map(clock_time).unwrap_or_default();
    let style = if is_bad(&told.event) {
        AnsiColor::Red.on_default()
    } else {
        anstyle::Style::new()
    };
    format!(
        "{at}  {:<8} {:<24} {style}{}{style:#}\n",
        told.kind,
        escape::line(&told.name),
        escape::line(&told.words)
    )
}

fn clock_time(at: Timestamp) -> String {
    local_time(at, "%Y-%m-%d %H:%M:%S")
}

#[cfg(test)]
mod tests {
    use super::{AtOnce, Reader, read_filters};
    use crate::client::News;
    use crate::render::format::ListFormat;
    use crate::story::Told;

    #[test]
    fn one_goes_on_after_an_index_only_when_all_that_happened_at_it_was_told() {
        let mut open = AtOnce::default();
        let mut told = Vec::new();
        let changed = || News::Changed {
            before: None,
            after: None,
        };
        let news = [
            (7, changed()),
            (7, changed()),
            (8, changed()),
            (8, News::Current),
            (8, News::Current),
        ];
        for (index, news) in news {
            let whole = open.whole_before(index, &news);
            told.push(whole.map(|whole| (whole.index, whole.changes.len())));
            if matches!(news, News::Changed { .. }) {
                open.index = index;
                open.changes.push((None, None));
            }
        }
        assert_eq!(told, [None, None, Some((7, 2)), Some((8, 1)), None]);
    }

    #[test]
    fn filters_are_alternatives_within_a_key_and_all_hold_across_keys() {
        let filters = ["event=failed", "event=down", "service=shop_"].map(str::to_owned);
        let reader = Reader {
            since: None,
            until: None,
            filters: read_filters(&filters).unwrap(),
            format: ListFormat::Table,
            nodes: Default::default(),
            services: Default::default(),
            last_at: Default::default(),
            newest: 0,
        };
        let told = |service: &str, event: &str| Told {
            at: None,
            kind: "task",
            name: format!("{service}.1"),
            service: service.to_owned(),
            node: String::new(),
            event: event.to_owned(),
            words: String::new(),
        };
        assert!(reader.is_wanted(&told("shop_web", "failed")));
        assert!(!reader.is_wanted(&told("shop_web", "running")));
        assert!(!reader.is_wanted(&told("other_web", "failed")));
        let wrong = read_filters(&["evnet=x".to_owned()]).unwrap_err().to_string();
        assert!(wrong.contains("did you mean event?"), "{wrong}");
    }
}

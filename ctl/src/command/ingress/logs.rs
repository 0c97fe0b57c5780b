//! `shoal ingress logs`: prints the newest matching requests of all proxies, oldest first.

use clap::Args;
use serde_json::json;
use shoal_client::api::access_log::{AccessLogEntry, AccessLogQuery, StatusRange};
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_client::view::ListItem;
use shoal_client::{clock, inspect};
use shoal_proto::time::{NS_PER_MS, Timestamp};
use shoal_proto::value::InvalidValue;
use shoal_terminal::render::format::{ListFormat, ListFormatParser};
use shoal_terminal::render::output::{PrintArgs, print_list, write_stdout};
use shoal_terminal::render::table;
use shoal_text::time::{TimeArg, local_time, parse_time};
use shoal_text::values::parse_duration_ms;
use shoal_text::words::or_dash;

use crate::command::warn;

/// Text that `--help` prints after the options.
pub(super) const HELP: &str = "Examples:\n  shoal ingress logs shop.example.com\n  shoal ingress logs --status 5xx \
     --since 1h\n  shoal ingress logs --min-duration 500ms --format json\n\
     \n\
     The log is off until `shoal ingress update --access-log on`. Requests for the health path are left out.";

const HEADERS: [&str; 7] = ["TIME", "NODE", "CLIENT", "STATUS", "DURATION", "TASK", "REQUEST"];

/// Arguments of `ingress logs`.
#[derive(Debug, Args)]
pub struct AccessLogArgs {
    /// Only requests for these hostnames
    #[arg(value_name = "HOSTNAME", value_parser = parse_hostname)]
    hosts: Vec<String>,
    /// Only responses with this status, such as 404 or 5xx (repeatable)
    #[arg(long, value_name = "STATUS", value_delimiter = ',', value_parser = parse_status)]
    status: Vec<StatusRange>,
    /// Only requests that took at least this long, such as 500ms
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    min_duration: Option<u64>,
    /// Only requests since a relative time (10m) or a timestamp (2026-12-01T03:00)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<TimeArg>,
    /// Only requests until this time, in the same format as --since; a date alone means 00:00 on that day
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<TimeArg>,
    /// Show the newest N matching requests, at most 1000
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100)]
    tail: u32,
    /// Output format: table, json (one object per line), or a template such as '{{.Client}} {{.Path}}'
    #[arg(long, value_name = "FORMAT", default_value = "table", hide_possible_values = true, value_parser = ListFormatParser)]
    format: ListFormat,
}

/// Returns a hostname as the proxy logs it.
fn parse_hostname(text: &str) -> Result<String, InvalidValue> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    if !(1..=253).contains(&name.len()) || !name.bytes().all(is_valid) {
        return Err(InvalidValue(format!(
            "{text:?} is not a hostname: expected one such as shop.example.com, without a scheme, port or path"
        )));
    }
    Ok(name.to_ascii_lowercase())
}

fn parse_status(text: &str) -> Result<StatusRange, InvalidValue> {
    let (first, last) = match text.to_ascii_lowercase().strip_suffix("xx") {
        Some(class) => (format!("{class}00"), format!("{class}99")),
        None => (text.to_owned(), text.to_owned()),
    };
    match (first.parse::<u32>(), last.parse::<u32>()) {
        (Ok(first @ 100..=999), Ok(last)) => Ok(StatusRange { first, last }),
        _ => Err(InvalidValue(format!(
            "{text:?} is not an HTTP status: expected a code such as 404, or a class such as 5xx"
        ))),
    }
}

pub(super) async fn run(session: &Session, args: AccessLogArgs) -> anyhow::Result<Exit> {
    let now_ms = clock::now().as_ms();
    let query = AccessLogQuery {
        hosts: args.hosts,
        statuses: args.status,
        min_duration_ms: args.min_duration.unwrap_or_default(),
        since_ns: args.since.map_or(0, |since| since.to_unix_ns(now_ms)),
        until_ns: args.until.map(|until| until.to_unix_ns(now_ms)),
        limit: args.tail,
    };
    let mut log = session.cluster().await?.access_log(query).await?;
    let items: Vec<ListItem> = log.entries.iter().map(list_item).collect();
    match args.format {
        // A long request runs past the terminal's edge, which keeps the other rows compact.
        ListFormat::Table => {
            _ = write_stdout(&table::render_full(
                &HEADERS,
                items.iter().map(|item| &item.cells),
            ))
        }
        format => _ = print_list(&PrintArgs { format, quiet: false }, &HEADERS, items)?,
    }
    if log.stopped_at_ns > 0 {
        let time = inspect::time(Timestamp::from_ms(log.stopped_at_ns.div_ceil(NS_PER_MS)));
        log.warnings.push(format!(
            "the log is too large for one search, so older requests are missing: continue with --until {time}"
        ));
    }
    warn(&log.warnings);
    Ok(Exit::Success)
}

fn list_item(entry: &AccessLogEntry) -> ListItem {
    let (at, duration_ms) = (
        Timestamp::from_ms(entry.at_ns / NS_PER_MS),
        entry.duration_us as f64 / 1e3,
    );
    let target = if entry.task_name.is_empty() {
        &entry.service_name
    } else {
        &entry.task_name
    };
    let status = match entry.cut_by.as_str() {
        "" => entry.status.to_string(),
        side => format!("{} (cut by {side})", entry.status),
    };
    ListItem {
        id: String::new(),
        cells: vec![
            local_time(at, "%Y-%m-%d %H:%M:%S"),
            entry.node_name.clone(),
            entry.client.clone(),
            status,
            format!("{duration_ms:.0}ms"),
            or_dash(target).to_owned(),
            format!("{} {}{}", entry.method, entry.host, entry.path),
        ],
        data: json!({
            "At": inspect::time(at), "Node": entry.node_name, "Client": entry.client, "Protocol": entry.protocol,
            "Method": entry.method, "Host": entry.host, "Path": entry.path, "Status": entry.status,
            "Bytes": entry.body_bytes, "DurationMs": duration_ms, "Service": entry.service_name,
            "Task": entry.task_name, "TaskID": entry.task_id, "CutBy": entry.cut_by,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::{AccessLogEntry, list_item, parse_hostname, parse_status};

    #[test]
    fn status_shows_that_a_response_was_cut() {
        for (cut_by, expected) in [("", "200"), ("task", "200 (cut by task)")] {
            let item = list_item(&AccessLogEntry {
                status: 200,
                cut_by: cut_by.to_owned(),
                ..AccessLogEntry::default()
            });
            assert_eq!(item.cells[3], expected);
            assert_eq!(item.data["CutBy"], cut_by);
        }
    }

    #[test]
    fn status_is_a_code_or_a_class() {
        let bounds = |text: &str| parse_status(text).ok().map(|range| (range.first, range.last));
        assert_eq!(bounds("404"), Some((404, 404)));
        assert_eq!(bounds("5XX"), Some((500, 599)));
        for text in ["", "xx", "5", "50x", "55xx", "1000", "slow"] {
            assert_eq!(bounds(text), None, "{text}");
        }
    }

    #[test]
    fn hostname_is_normalised_and_a_url_is_rejected() {
        assert_eq!(parse_hostname("Shop.Example.com.").unwrap(), "shop.example.com");
        for text in [
            "",
            "https://shop.example.com",
            "shop.example.com:443",
            "*.example.com",
        ] {
            assert!(parse_hostname(text).is_err(), "{text}");
        }
    }
}

//! `shoal audit`: prints the audit log.

use clap::Args;
use serde_json::json;
use shoal_client::api::AuditQuery;
use shoal_client::exit::Exit;
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::ListItem;
use shoal_client::view::audit::{parse_since_ms, parse_until_ms, result_text};
use shoal_proto::object::audit::AuditRecord;
use shoal_terminal::render::format::{ListFormat, ListFormatParser};
use shoal_terminal::render::output::{PrintArgs, print_list};
use shoal_text::time::local_time;
use shoal_text::words::or_dash;

/// Help text shown after the options.
pub const HELP: &str = "Needs the admin role. Records are printed oldest first. Different filters must all match, and a \
     repeated filter matches any of its values.\n\
     \n\
     Examples:\n  shoal audit --since 7d --operator ann\n  shoal audit --object 'secret shop_key'   # who changed or \
     removed it\n  shoal audit --result denied --format json";

/// Arguments of `audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Only calls by this operator; local:USER for a manager's socket
    #[arg(long, value_name = "NAME")]
    operator: Vec<String>,
    /// Only actions that contain this text, such as exec or 'service rm'
    #[arg(long, value_name = "TEXT")]
    action: Vec<String>,
    /// Only objects that contain this text, such as shop_web or 'stack shop'
    #[arg(long, value_name = "TEXT")]
    object: Vec<String>,
    /// Only calls with this result
    #[arg(long, value_parser = ["ok", "denied", "failed"])]
    result: Vec<String>,
    /// Only calls from this IP address; socket:HOST for a manager's socket, tunnel:HOST for SSH
    #[arg(long, value_name = "ADDR")]
    source: Vec<String>,
    /// Only calls since a relative time (2h, 7d), a date (2026-12-01) or a timestamp (2026-12-01T03:00)
    #[arg(long, value_name = "TIME", value_parser = parse_since_ms)]
    since: Option<u64>,
    /// Only calls until this time, in the same format as --since; a date includes that whole day
    #[arg(long, value_name = "TIME", value_parser = parse_until_ms)]
    until: Option<u64>,
    /// Only the newest N matching records
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    tail: Option<u64>,
    /// Output format: table, json (one object per line), or a template such as '{{.Operator}} {{.Action}}'
    #[arg(long, value_name = "FORMAT", default_value = "table", hide_possible_values = true, value_parser = ListFormatParser)]
    format: ListFormat,
}

pub(crate) async fn run(session: &Session, args: AuditArgs) -> anyhow::Result<Exit> {
    let filters = [
        ("operator", args.operator),
        ("action", args.action),
        ("object", args.object),
        ("result", args.result),
        ("source", args.source),
    ];
    let filters = filters
        .iter()
        .flat_map(|(key, values)| values.iter().map(move |value| format!("{key}={value}")));
    let query = AuditQuery {
        filters: filters.collect(),
        since_ms: args.since.unwrap_or_default(),
        until_ms: args.until.unwrap_or_default(),
        tail: args.tail.unwrap_or_default(),
        ..AuditQuery::default()
    };
    let records = session.cluster().await?.audit_records(query).await?;
    let print = PrintArgs {
        format: args.format,
        quiet: false,
    };
    let header = ["TIME", "OPERATOR", "SOURCE", "RESULT", "ACTION", "OBJECT"];
    print_list(&print, &header, records.iter().map(list_item).collect())
}

fn list_item(record: &AuditRecord) -> ListItem {
    let result = result_text(record);
    let time = local_time(record.at, "%Y-%m-%d %H:%M:%S");
    let cells = [
        &time,
        &record.operator,
        &record.source,
        &result,
        &record.action,
        &record.object,
    ];
    ListItem {
        id: String::new(),
        cells: cells.map(|cell| or_dash(cell).to_owned()).into(),
        data: json!({
            "Time": inspect::time(record.at),
            "Operator": record.operator,
            "Source": record.source,
            "Action": record.action,
            "Object": record.object,
            "Result": record.result.as_str(),
            "Reason": record.reason,
            "Count": record.count,
        }),
    }
}

//! `shoal operator ls` and `shoal operator whoami`.

use serde_json::{Value, json};
use shoal_client::api::{ClusterClient, OperatorRow};
use shoal_client::exit::Exit;
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::{ListItem, time_ago};
use shoal_proto::time::Timestamp;
use shoal_terminal::render::listing::Listing;
use shoal_terminal::render::output::{Format, FormatArgs, ListArgs, print_line};
use shoal_text::escape;
use shoal_text::time::local_time;
use shoal_text::words::{natural_cmp, or_dash};

const HEADER: [&str; 8] = [
    "ID",
    "NAME",
    "ROLE",
    "STACKS",
    "STATUS",
    "EXPIRES",
    "LAST USED",
    "GRANTS",
];

pub(super) async fn list(session: &Session, args: ListArgs) -> anyhow::Result<Exit> {
    let read = async |cluster: &mut ClusterClient| {
        let mut rows = cluster.operators(args.filters.clone()).await?;
        // Sort by name, with the unnamed operators last.
        rows.sort_by(|a, b| {
            a.name
                .is_empty()
                .cmp(&b.name.is_empty())
                .then_with(|| natural_cmp(&a.name, &b.name))
        });
        let item = |row: &OperatorRow| ListItem {
            id: row.id.clone(),
            cells: cells(row).into(),
            data: to_json(row),
        };
        Ok(Listing::new(&HEADER, rows.iter().map(item)).optional(&["LAST USED", "EXPIRES", "ID"]))
    };
    args.view.list(session, read).await
}

pub(super) async fn who_am_i(session: &Session, args: FormatArgs) -> anyhow::Result<Exit> {
    let row = session.cluster().await?.who_am_i().await?;
    if args.format == Format::Json {
        print_line(to_json(&row));
        return Ok(Exit::Success);
    }
    let [id, name, role, stacks, _status, expires, _last_used, grants] = cells(&row);
    let lines = [
        ("Name:", name),
        ("ID:", id),
        ("Role:", role),
        ("Stacks:", stacks),
        ("Grants:", grants),
        ("Expires:", expires),
    ];
    // Omit the empty cells, which hold a dash.
    for (label, text) in lines.iter().filter(|(_, text)| text != or_dash("")) {
        print_line(format!("{label:<9}{}", escape::line(text)));
    }
    Ok(Exit::Success)
}

fn cells(row: &OperatorRow) -> [String; 8] {
    let name = &row.name;
    let stacks = match row.role.as_str() {
        "deployer" if row.stacks.is_empty() => "all".to_owned(),
        _ => row.stacks.join(", "),
    };
    let expires = row
        .expires_at_ms
        .map(|ms| local_time(Timestamp::from_ms(ms), "%Y-%m-%d %H:%M"));
    let last_used = match (
        row.last_used_at_ms.map(Timestamp::from_ms),
        row.last_source.as_str(),
    ) {
        (None, _) => "never".to_owned(),
        (Some(at), "") => time_ago(at),
        (Some(at), source) => format!("{} from {source}", time_ago(at)),
    };
    let expires = expires.as_deref().unwrap_or("never");
    let cells = [
        &row.id,
        name,
        &row.role,
        &stacks,
        &row.status,
        expires,
        &last_used,
        &row.grants.join(", "),
    ];
    cells.map(|cell| or_dash(cell).to_owned())
}

fn to_json(row: &OperatorRow) -> Value {
    let time = |ms: Option<u64>| ms.map(|ms| inspect::time(Timestamp::from_ms(ms)));
    json!({
        "ID": row.id,
        "Name": row.name,
        "Role": row.role,
        "Stacks": row.stacks,
        "Grants": row.grants,
        "Status": row.status,
        "CreatedAt": time(row.created_at_ms),
        "ExpiresAt": time(row.expires_at_ms),
        "LastUsedAt": time(row.last_used_at_ms),
        "LastSource": row.last_source,
    })
}

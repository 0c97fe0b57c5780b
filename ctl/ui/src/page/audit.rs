//! The audit log, newest first, with the filters of `shoal audit`.

use askama::Template;
use shoal_client::api::AuditQuery;
use shoal_client::view::audit::{parse_since_ms, parse_until_ms, result_text};
use shoal_proto::object::audit::{AuditRecord, AuditResult};
use shoal_proto::object::health::HealthState;

use super::PageQuery;
use super::cell::{Cell, full_time};
use super::table::{ROWS_MAX, TableSection};
use crate::access::missing_role;
use crate::model::LiveCluster;

/// The label, the parameter and the placeholder of each text field.
const FIELDS: [(&str, &str, &str); 6] = [
    ("Operator", "operator", "name"),
    ("Action", "action", "service scale"),
    ("Object", "object", "part of a name"),
    ("Source", "source", "IP address"),
    ("Since", "since", "7d, or a date"),
    ("Until", "until", "2h, or a date"),
];

#[derive(Template)]
#[template(path = "audit.html")]
struct AuditPage<'a> {
    query: &'a PageQuery,
    may_read: bool,
    records: TableSection,
}

impl AuditPage<'_> {
    fn value(&self, parameter: &str) -> &str {
        self.query.get(parameter).map_or("", String::as_str)
    }

    fn results(&self) -> [(&'static str, bool); 3] {
        ["ok", "denied", "failed"].map(|result| (result, self.value("result") == result))
    }
}

pub(super) async fn render(live: &LiveCluster, query: &PageQuery) -> askama::Result<String> {
    let role = live.snapshot().operator.role.clone();
    let missing = missing_role(&role, "ListAuditRecords");
    let may_read = missing.is_none() && !role.is_empty();
    let table = TableSection::new("audit", "Records");
    let records = if may_read {
        let key = format!("audit {query:?}");
        let request = audit_query(query);
        let records = live.cached(&key, async move |client| client.audit_records(request?).await);
        match records.await {
            Ok(records) => record_table(table, &records),
            Err(error) => table.with_error("the audit log", &error),
        }
    } else if missing.is_some() {
        table.if_empty("The audit log needs the admin role. Ask an admin.")
    } else {
        table.if_empty(
            "Your role is unknown until the managers have a quorum. `shoal audit --stale` needs none.",
        )
    };
    AuditPage {
        query,
        may_read,
        records,
    }
    .render()
}

pub(super) fn audit_query(query: &PageQuery) -> anyhow::Result<AuditQuery> {
    let filters = ["operator", "action", "object", "result", "source"]
        .into_iter()
        .filter_map(|key| Some(format!("{key}={}", query.get(key)?)));
    Ok(AuditQuery {
        filters: filters.collect(),
        since_ms: query.get("since").map_or(Ok(0), |text| parse_since_ms(text))?,
        until_ms: query.get("until").map_or(Ok(0), |text| parse_until_ms(text))?,
        tail: ROWS_MAX as u64,
        ..AuditQuery::default()
    })
}

fn record_table(mut table: TableSection, records: &[AuditRecord]) -> TableSection {
    if records.len() >= ROWS_MAX {
        table = table.with_notice(
            "lead",
            format!("These are the newest {ROWS_MAX} matches. Set Until to see older ones."),
        );
    }
    let rows = records.iter().enumerate().rev().map(|(index, record)| {
        let look = match record.result {
            AuditResult::Ok => HealthState::Healthy,
            AuditResult::Failed => HealthState::Degraded,
            AuditResult::Denied => HealthState::Down,
        };
        let cells = [
            Cell::text(full_time(record.at)),
            Cell::text(&record.operator).with_note(&record.source),
            Cell::code(&record.action),
            Cell::text(&record.object),
            Cell::badge(look, result_text(record)).with_note(&record.reason),
        ];
        (index.to_string(), cells)
    });
    table
        .with_rows(["Time", "Operator", "Action", "Object", "Result"], rows)
        .if_empty("No record matches.")
}

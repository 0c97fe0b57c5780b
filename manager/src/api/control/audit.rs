//! Handles `ListAuditRecords`: filters the replicated audit log.

use shoal_proto::object::audit::AuditRecord;
use shoal_proto::wire;
use tonic::Request;

use crate::api::Api;
use crate::api::filters::Filters;
use crate::rpc::RpcResult;

/// Returns the matching records, oldest first. A nonzero `tail` keeps only that many of the newest.
pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListAuditRecordsRequest>,
) -> RpcResult<wire::ListAuditRecordsResponse> {
    let request = request.into_inner();
    let filters = Filters::parse(
        &request.filters,
        &["operator", "source", "action", "object", "result"],
    )?;
    filters.validate_values("result", &["ok", "denied", "failed"])?;
    // Commit this manager's queued records, so that the list includes them.
    api.auditor.flush().await;
    let view = api.view(request.stale).await?;
    let until_ms = match request.until_ms {
        0 => u64::MAX,
        ms => ms,
    };
    let is_match = |record: &AuditRecord| {
        (request.since_ms..=until_ms).contains(&record.at.as_ms())
            && filters.matches("operator", |name| name.eq_ignore_ascii_case(&record.operator))
            && filters.matches("source", |source| source == record.source)
            && filters.matches("action", |text| record.action.contains(text))
            && filters.matches("object", |text| record.object.contains(text))
            && filters.matches("result", |result| result == record.result.as_str())
    };
    let mut records: Vec<_> = view.state.audit_records().filter(is_match).collect();
    records.sort_by_key(|record| record.at);
    let tail = usize::try_from(request.tail).ok().filter(|tail| *tail > 0);
    let skipped = tail.map_or(0, |tail| records.len().saturating_sub(tail));
    let records = records[skipped..].iter().map(Into::into).collect();
    Ok(view.respond(wire::ListAuditRecordsResponse { records }))
}

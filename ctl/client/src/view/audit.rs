//! The time bounds of an audit query, and the result of a record.

use shoal_proto::object::audit::AuditRecord;
use shoal_proto::value::InvalidValue;
use shoal_text::time::{TimeArg, parse_time};

use crate::clock;

/// Converts a time for a query. There, zero means no bound, so the result is at least 1.
fn bound_ms(time: TimeArg) -> u64 {
    (time.to_unix_ns(clock::now().as_ms()) / 1_000_000).max(1)
}

/// Parses a value of `--since` for a query.
pub fn parse_since_ms(text: &str) -> Result<u64, InvalidValue> {
    parse_time(text).map(bound_ms)
}

/// Parses a value of `--until` for a query. A date includes its day, so that a search of one day finds its records.
pub fn parse_until_ms(text: &str) -> Result<u64, InvalidValue> {
    // Only a date is still valid with a time appended.
    let end_of_day = parse_time(&format!("{text}T23:59:59.999"));
    end_of_day.or_else(|_| parse_time(text)).map(bound_ms)
}

pub fn result_text(record: &AuditRecord) -> String {
    match record.count {
        1 => record.result.as_str().to_owned(),
        count => format!("{} ({count} times)", record.result.as_str()),
    }
}

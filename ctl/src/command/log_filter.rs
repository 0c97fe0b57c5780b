//! Filters log lines by time range and pattern, and parses the values of `--since` and `--until`.

use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use regex::bytes::Regex;

use crate::client::LogLine;
use crate::values;

const NS_PER_MS: u64 = 1_000_000;

/// Flags that filter log lines.
#[derive(Debug, Args)]
pub(super) struct LogFilter {
    /// Show logs since a relative time (10m) or a timestamp (2026-12-01T10:30:00Z; local time if it has no
    /// zone)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(super) since: Option<TimeArg>,
    /// Show logs until this time, in the same format as --since
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(super) until: Option<TimeArg>,
    /// Only show lines that match this regular expression; if repeated, any of them
    #[arg(long, value_name = "PATTERN", value_parser = Regex::new)]
    pub(super) grep: Vec<Regex>,
}

/// A relative or absolute time from the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeArg {
    /// This long before now.
    Ago(Duration),
    /// Nanoseconds since the Unix epoch.
    At(u64),
}

impl TimeArg {
    /// Returns the time in nanoseconds since the Unix epoch.
    pub(super) fn to_unix_ns(self, now_ms: u64) -> u64 {
        match self {
            Self::Ago(duration) => {
                let ago_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
                now_ms.saturating_sub(ago_ms).saturating_mul(NS_PER_MS)
            }
            Self::At(time_ns) => time_ns,
        }
    }
}

/// Parses the formats that Docker accepts: a duration, a timestamp with or without a zone, a date, or Unix
/// seconds.
pub(super) fn parse_time(text: &str) -> Result<TimeArg, String> {
    if let Ok(ago_ms) = values::parse_days_or_duration_ms(text) {
        return Ok(TimeArg::Ago(Duration::from_millis(ago_ms)));
    }
    let unix_ns = text.parse::<f64>().ok().and_then(|seconds| {
        let since_epoch = Duration::try_from_secs_f64(seconds).ok()?;
        i128::try_from(since_epoch.as_nanos()).ok()
    });
    let with_zone = || text.parse::<Timestamp>().ok();
    let without_zone = || {
        let local = text.parse::<DateTime>().ok()?;
        Some(local.to_zoned_datetime(TimeZone::system()).ok()?.timestamp())
    };
    let time_ns = unix_ns.or_else(|| with_zone().or_else(without_zone).map(Timestamp::as_nanosecond));
    let time_ns = time_ns.and_then(|ns| u64::try_from(ns).ok());
    time_ns.map(TimeArg::At).ok_or_else(|| {
        format!(
            "invalid time {text:?}: expected a relative time (90s, 10m, 24h) or a timestamp \
             (2026-12-01T10:30:00Z, 2026-12-01)"
        )
    })
}

impl LogFilter {
    /// Returns whether a line matches the patterns and is not later than `until_ns`.
    pub(super) fn matches(&self, line: &LogLine, until_ns: Option<u64>) -> bool {
        let in_range = until_ns.is_none_or(|until| line.time_ns <= until);
        let matches_pattern = || self.grep.iter().any(|pattern| pattern.is_match(&line.line));
        in_range && (self.grep.is_empty() || matches_pattern())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser;

    use super::{LogFilter, TimeArg, parse_time};
    use crate::client::LogLine;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        filter: LogFilter,
    }

    fn parse_filter(args: &str) -> LogFilter {
        TestCli::parse_from(format!("logs {args}").split_whitespace()).filter
    }

    fn line(time_ns: u64, text: &str) -> LogLine {
        LogLine {
            task: "t".to_owned(),
            stderr: false,
            time_ns,
            line: text.as_bytes().to_vec(),
            is_partial: false,
        }
    }

    #[test]
    fn parses_relative_and_absolute_times() {
        let second = 1_000_000_000;
        assert_eq!(parse_time("1h30m"), Ok(TimeArg::Ago(Duration::from_secs(5_400))));
        assert_eq!(parse_time("0"), Ok(TimeArg::Ago(Duration::ZERO)));
        assert_eq!(parse_time("1970-01-01T00:01:00Z"), Ok(TimeArg::At(60 * second)));
        // One day and one second, minus the zone's hour.
        assert_eq!(
            parse_time("1970-01-02T00:00:01+01:00"),
            Ok(TimeArg::At(82_801 * second))
        );
        assert_eq!(
            parse_time("86400.5"),
            Ok(TimeArg::At(86_400 * second + second / 2))
        );
        let day = parse_time("2026-12-01").expect("a valid date");
        assert_eq!(parse_time("2026-12-01T00:00"), Ok(day));
        assert_eq!(TimeArg::Ago(Duration::from_secs(2)).to_unix_ns(5_000), 3 * second);
        assert_eq!(TimeArg::Ago(Duration::from_secs(9)).to_unix_ns(5_000), 0);
        for invalid in ["yesterday", "2026-13-01", "-5m", "", "1e400"] {
            let message = parse_time(invalid).unwrap_err();
            assert!(message.contains(": expected a relative time"), "{message}");
        }
    }

    #[test]
    fn filters_lines_by_pattern_and_time() {
        let unfiltered = parse_filter("");
        assert!(unfiltered.matches(&line(9, "anything"), None));
        assert!(unfiltered.matches(&line(9, "anything"), Some(9)));
        assert!(!unfiltered.matches(&line(10, "anything"), Some(9)));
        let with_patterns = parse_filter("--grep ^GET --grep (?i)error");
        assert!(with_patterns.matches(&line(1, "GET /"), None));
        assert!(with_patterns.matches(&line(1, "an ERROR"), None));
        assert!(!with_patterns.matches(&line(1, "POST / not GET"), None));
        assert!(!with_patterns.matches(&line(2, "GET /"), Some(1)));
        let bytes = LogLine {
            line: vec![0xff, b'G', b'E', b'T'],
            is_partial: false,
            ..line(1, "")
        };
        assert!(
            parse_filter("--grep GET").matches(&bytes, None),
            "lines with invalid UTF-8 are searched too"
        );
    }

    #[test]
    fn rejects_an_invalid_pattern() {
        let result = TestCli::try_parse_from(["logs", "--grep", "(open"]);
        let message = result.err().expect("the pattern is invalid").to_string();
        assert!(
            message.contains("--grep") && message.contains("unclosed group"),
            "{message}"
        );
    }
}

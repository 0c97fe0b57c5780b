//! Filters log lines by time range and pattern.

use clap::Args;
use regex::bytes::Regex;
use shoal_client::api::LogLine;
use shoal_text::time::{TimeArg, parse_time};

/// Flags that filter log lines.
#[derive(Debug, Args)]
pub(super) struct LogFilter {
    /// Show logs since a relative time (10m) or a timestamp (2026-12-01T10:30:00Z; local time if it has no
    /// zone)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(super) since: Option<TimeArg>,
    /// Show logs until this time, in the same format as --since; a date alone means 00:00 on that day
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(super) until: Option<TimeArg>,
    /// Only show lines that match this regular expression; if repeated, any of them
    #[arg(long, value_name = "PATTERN", value_parser = Regex::new)]
    pub(super) grep: Vec<Regex>,
}

impl LogFilter {
    /// Returns whether a line matches the patterns and is not later than `until_ns`.
    pub(super) fn matches(&self, line: &LogLine, until_ns: Option<u64>) -> bool {
        let in_range = until_ns.is_none_or(|until| line.time_ns <= until);
        // A terminal puts a carriage return before each newline, even after one that the program wrote.
        let end = line.line.iter().rposition(|byte| *byte != b'\r');
        let text = &line.line[..end.map_or(0, |index| index + 1)];
        let matches_pattern = || self.grep.iter().any(|pattern| pattern.is_match(text));
        in_range && (self.grep.is_empty() || matches_pattern())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use shoal_client::api::LogLine;

    use super::LogFilter;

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
            label: None,
            stderr: false,
            time_ns,
            line: text.as_bytes().to_vec(),
            is_partial: false,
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
    fn end_of_a_line_precedes_its_carriage_returns() {
        for text in ["END17", "END17\r", "END17\r\r"] {
            assert!(
                parse_filter("--grep END17$").matches(&line(1, text), None),
                "{text:?}"
            );
        }
        assert!(parse_filter("--grep ^$").matches(&line(1, "\r"), None));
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

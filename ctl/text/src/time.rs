//! Formats times and ages, and parses the values of `--since` and `--until`.

use std::time::Duration;

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use shoal_proto::time::{NS_PER_MS, Timestamp};
use shoal_proto::value::InvalidValue;

use crate::values;
use crate::words::count_of;

/// Formats a timestamp in the local time zone with a `strftime` format.
pub fn local_time(at: Timestamp, format: &str) -> String {
    let at =
        jiff::Timestamp::from_millisecond(i64::try_from(at.as_ms()).unwrap_or(i64::MAX)).unwrap_or_default();
    at.to_zoned_datetime(TimeZone::system())
        .strftime(format)
        .to_string()
}

/// Formats a duration in its largest whole unit, such as `3 minutes`.
pub fn format_age(ms: u64) -> String {
    const UNITS: [(u64, &str); 5] = [
        (86_400_000 * 7, "week"),
        (86_400_000, "day"),
        (3_600_000, "hour"),
        (60_000, "minute"),
        (1_000, "second"),
    ];
    match UNITS.into_iter().find(|(unit_ms, _)| ms >= *unit_ms) {
        Some((unit_ms, name)) => count_of(ms / unit_ms, name),
        None => "less than a second".to_owned(),
    }
}

/// A relative or absolute time from the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeArg {
    /// This long before now.
    Ago(Duration),
    /// Nanoseconds since the Unix epoch.
    At(u64),
}

impl TimeArg {
    /// Returns the time in nanoseconds since the Unix epoch.
    pub fn to_unix_ns(self, now_ms: u64) -> u64 {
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
pub fn parse_time(text: &str) -> Result<TimeArg, InvalidValue> {
    if let Ok(ago_ms) = values::parse_days_or_duration_ms(text) {
        return Ok(TimeArg::Ago(Duration::from_millis(ago_ms)));
    }
    let unix_ns = text.parse::<f64>().ok().and_then(|seconds| {
        let since_epoch = Duration::try_from_secs_f64(seconds).ok()?;
        i128::try_from(since_epoch.as_nanos()).ok()
    });
    let with_zone = || text.parse::<jiff::Timestamp>().ok();
    let without_zone = || {
        let local = text.parse::<DateTime>().ok()?;
        Some(local.to_zoned_datetime(TimeZone::system()).ok()?.timestamp())
    };
    let time_ns = unix_ns.or_else(|| {
        with_zone()
            .or_else(without_zone)
            .map(jiff::Timestamp::as_nanosecond)
    });
    let time_ns = time_ns.and_then(|ns| u64::try_from(ns).ok());
    time_ns.map(TimeArg::At).ok_or_else(|| {
        InvalidValue(format!(
            "invalid time {text:?}: expected a relative time (90s, 10m, 24h) or a timestamp \
             (2026-12-01T10:30:00Z, 2026-12-01)"
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{TimeArg, format_age, parse_time};

    #[test]
    fn formats_ages_in_the_largest_whole_unit() {
        for (ms, text) in [
            (0, "less than a second"),
            (1_000, "1 second"),
            (119_000, "1 minute"),
            (7_200_000, "2 hours"),
        ] {
            assert_eq!(format_age(ms), text);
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
            let message = parse_time(invalid).unwrap_err().0;
            assert!(message.contains(": expected a relative time"), "{message}");
        }
    }
}

//! Parses and formats the values that operators type: durations, sizes and CPU counts.

use std::fmt::Write as _;

use shoal_proto::spec::container::BindRecursion;

/// An error from parsing a value. Each variant holds the input text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseValueError {
    /// Invalid duration.
    #[error("{0:?} is not a duration: expected numbers with units, such as 90s, 1m30s or 500ms")]
    Duration(String),
    /// Invalid size.
    #[error("{0:?} is not a size: expected bytes or a number with a unit, such as 512k, 64m or 2g")]
    Bytes(String),
    /// Invalid CPU count.
    #[error("{0:?} is not a number of CPUs: expected a number with at most nine decimals, such as 0.5 or 2")]
    Cpus(String),
}

/// Parses a Go-style duration (`1m30s`, `500ms`, `1.5h`, `0`) into milliseconds, rounding up.
///
/// # Errors
/// If the text is malformed or negative.
pub fn parse_duration_ms(text: &str) -> Result<u64, ParseValueError> {
    let invalid = || ParseValueError::Duration(text.to_owned());
    if text == "0" {
        return Ok(0);
    }
    let mut rest = text;
    let mut total_ns = 0_f64;
    if rest.is_empty() {
        return Err(invalid());
    }
    while !rest.is_empty() {
        let digits = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .ok_or_else(invalid)?;
        let number: f64 = rest[..digits].parse().map_err(|_| invalid())?;
        rest = &rest[digits..];
        let letters = rest
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(rest.len());
        total_ns += number * unit_ns(&rest[..letters]).ok_or_else(invalid)?;
        rest = &rest[letters..];
    }
    Ok((total_ns / 1e6).ceil() as u64)
}

fn unit_ns(unit: &str) -> Option<f64> {
    Some(match unit {
        "ns" => 1.0,
        "us" | "µs" => 1e3,
        "ms" => 1e6,
        "s" => 1e9,
        "m" => 60e9,
        "h" => 3_600e9,
        _ => return None,
    })
}

/// Formats milliseconds as a compact Go-style duration: 90,000 becomes `1m30s`.
#[must_use]
pub fn format_duration(ms: u64) -> String {
    let (hours, minutes, seconds, rest) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1_000 % 60, ms % 1_000);
    let mut out = String::new();
    for (number, unit) in [(hours, "h"), (minutes, "m"), (seconds, "s"), (rest, "ms")] {
        if number > 0 {
            write!(out, "{number}{unit}").expect("writing to a String cannot fail");
        }
    }
    if out.is_empty() { "0s".to_owned() } else { out }
}

/// Parses a size (`1024`, `64m`, `1.5g`, `10MiB`) into bytes. As in Docker, units are powers of 1024.
///
/// # Errors
/// If the text is malformed or negative.
pub fn parse_bytes(text: &str) -> Result<u64, ParseValueError> {
    let invalid = || ParseValueError::Bytes(text.to_owned());
    let text = text.trim();
    let digits = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let number: f64 = text[..digits].parse().map_err(|_| invalid())?;
    let unit = text[digits..].trim().to_ascii_lowercase();
    let power = match unit.trim_end_matches('b').trim_end_matches('i') {
        "" => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        "p" => 5,
        _ => return Err(invalid()),
    };
    let size = number * 1024_f64.powi(power);
    if size > u64::MAX as f64 {
        Err(invalid())
    } else {
        Ok(size as u64)
    }
}

/// Formats a size with a binary unit: 1,536 becomes `1.5KiB`.
#[must_use]
pub fn format_bytes(size: u64) -> String {
    let mut size = size as f64;
    for unit in ["B", "KiB", "MiB", "GiB", "TiB", "PiB"] {
        if size < 1_000.0 {
            let decimals = usize::from(size < 10.0 && size.fract() > 0.0);
            return format!("{size:.decimals$}{unit}");
        }
        size /= 1_024.0;
    }
    format!("{size:.0}EiB")
}

/// Parses a CPU count into billionths of a CPU, without rounding: `0.5` becomes 500,000,000.
///
/// # Errors
/// If the text is malformed, negative or has more than nine decimals.
pub fn parse_nano_cpus(text: &str) -> Result<u64, ParseValueError> {
    let invalid = || ParseValueError::Cpus(text.to_owned());
    let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
    if decimals.len() > 9 || (whole.is_empty() && decimals.is_empty()) {
        return Err(invalid());
    }
    let number = |digits: &str| {
        if digits.is_empty() {
            Ok(0)
        } else {
            digits.parse::<u64>().map_err(|_| invalid())
        }
    };
    let billionths = number(&format!("{decimals:0<9}"))?;
    number(whole)?
        .checked_mul(1_000_000_000)
        .and_then(|n| n.checked_add(billionths))
        .ok_or_else(invalid)
}

/// Parses Docker's `bind-recursive` option, which controls the submounts of a bind mount.
///
/// # Errors
/// If the value is unknown.
pub fn parse_bind_recursion(text: &str) -> Result<BindRecursion, String> {
    match text {
        "enabled" => Ok(BindRecursion::Enabled),
        "disabled" => Ok(BindRecursion::Disabled),
        "writable" => Ok(BindRecursion::Writable),
        "readonly" => Ok(BindRecursion::ReadOnly),
        _ => Err(format!(
            "invalid value {text:?}; expected enabled, disabled, writable or readonly"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::{format_bytes, format_duration, parse_bytes, parse_duration_ms, parse_nano_cpus};

    #[test]
    fn parses_go_durations() {
        for (text, ms) in [
            ("0", 0),
            ("0s", 0),
            ("5s", 5_000),
            ("1m30s", 90_000),
            ("1.5h", 5_400_000),
            ("1us", 1),
        ] {
            assert_eq!(parse_duration_ms(text), Ok(ms), "{text}");
        }
        for text in ["", "5", "5 s", "-1s", "1x", "s"] {
            assert!(parse_duration_ms(text).is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn durations_round_trip() {
        for ms in [0, 1, 999, 5_000, 90_000, 3_600_000, 5_400_001] {
            assert_eq!(parse_duration_ms(&format_duration(ms)), Ok(ms));
        }
    }

    #[test]
    fn sizes_are_powers_of_1024() {
        for (text, size) in [
            ("0", 0),
            ("512", 512),
            ("64m", 64 << 20),
            ("1.5G", 3 << 29),
            ("10MiB", 10 << 20),
            ("1kb", 1024),
        ] {
            assert_eq!(parse_bytes(text), Ok(size), "{text}");
        }
        for text in ["", "m", "-1", "10x", "1e3"] {
            assert!(parse_bytes(text).is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn formats_sizes_compactly() {
        for (size, text) in [
            (0, "0B"),
            (999, "999B"),
            (1_000, "1.0KiB"),
            (1_536, "1.5KiB"),
            (64 << 20, "64MiB"),
            (3 << 49, "1.5PiB"),
        ] {
            assert_eq!(format_bytes(size), text);
        }
    }

    #[test]
    fn parses_cpus_exactly() {
        for (text, nano) in [
            ("0.5", 500_000_000),
            ("2", 2_000_000_000),
            (".25", 250_000_000),
            ("0.000000001", 1),
        ] {
            assert_eq!(parse_nano_cpus(text), Ok(nano), "{text}");
        }
        for text in ["", "-1", "1.0000000001", "a", "."] {
            assert!(parse_nano_cpus(text).is_err(), "{text:?} was accepted");
        }
    }
}

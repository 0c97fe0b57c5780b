//! Parses and formats the values that operators type, such as durations, sizes, ports and policy names. Flags
//! and Compose files share these parsers.

pub mod route;
pub mod schedule;

use std::fmt::Write as _;
use std::ops::RangeInclusive;

use shoal_proto::object::release::Strategy;
use shoal_proto::object::service::{
    EndpointMode, HostPort, IngressPort, NetworkTarget, Protocol, RestartCondition, SchedulingMode,
};
use shoal_proto::object::update::{FailureAction, UpdateOrder};
use shoal_proto::spec::container::BindRecursion;
use shoal_proto::spec::release::validate_weight;
use shoal_proto::value::InvalidValue;

/// The default mode of secret and config files: world-readable, as in Swarm.
pub const DEFAULT_FILE_MODE: u32 = 0o444;
/// The generic resource kind of GPUs.
pub const GPU: &str = "gpu";

/// Returns the text of an environment file without its byte order mark.
///
/// Fails if the lines end with CR alone. Such a file would be read as one line, which loses its variables.
pub fn env_file_text(content: &str) -> anyhow::Result<&str> {
    anyhow::ensure!(
        content.contains('\n') || !content.trim_end().contains('\r'),
        "the file's lines end with CR alone; save it with LF or CRLF line endings"
    );
    Ok(content.strip_prefix('\u{feff}').unwrap_or(content))
}

/// Parses a Go-style duration (`1m30s`, `500ms`, `1.5h`, `0`) into milliseconds, rounding up.
///
/// Fails if the text is malformed or negative.
pub fn parse_duration_ms(text: &str) -> Result<u64, InvalidValue> {
    let invalid = || {
        InvalidValue(format!(
            "{text:?} is not a duration: expected numbers with units, such as 90s, 1m30s or 500ms"
        ))
    };
    if text == "0" {
        return Ok(0);
    }
    let mut rest = text;
    let mut total_ns = 0_f64;
    if rest.is_empty() {
        return Err(invalid());
    }
    while !rest.is_empty() {
        let number_len = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .ok_or_else(invalid)?;
        let number: f64 = rest[..number_len].parse().map_err(|_| invalid())?;
        rest = &rest[number_len..];
        let unit_len = rest
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(rest.len());
        total_ns += number * unit_ns(&rest[..unit_len]).ok_or_else(invalid)?;
        rest = &rest[unit_len..];
    }
    Ok((total_ns / 1e6).ceil() as u64)
}

/// Like [`parse_duration_ms`], and also accepts a whole number of days, such as `90d`. Docker has no such unit.
///
/// Fails if the text is neither.
pub fn parse_days_or_duration_ms(text: &str) -> Result<u64, InvalidValue> {
    match text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok()) {
        Some(days) => Ok(u64::from(days) * 86_400_000),
        None => parse_duration_ms(text),
    }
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
pub fn format_duration(ms: u64) -> String {
    let hours = ms / 3_600_000;
    let minutes = ms / 60_000 % 60;
    let seconds = ms / 1_000 % 60;
    let millis = ms % 1_000;
    let mut out = String::new();
    for (number, unit) in [(hours, "h"), (minutes, "m"), (seconds, "s"), (millis, "ms")] {
        if number > 0 {
            write!(out, "{number}{unit}").expect("writing to a String cannot fail");
        }
    }
    if out.is_empty() { "0s".to_owned() } else { out }
}

/// Parses a size (`1024`, `64m`, `1.5g`, `10MiB`) into bytes. As in Docker, units are powers of 1024.
///
/// Fails if the text is malformed or negative.
pub fn parse_bytes(text: &str) -> Result<u64, InvalidValue> {
    let invalid = || {
        InvalidValue(format!(
            "{text:?} is not a size: expected bytes or a number with a unit, such as 512k, 64m or 2g"
        ))
    };
    let text = text.trim();
    let number_len = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let number: f64 = text[..number_len].parse().map_err(|_| invalid())?;
    let unit = text[number_len..].trim().to_ascii_lowercase();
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
/// Fails if the text is malformed, negative or has more than nine decimals.
pub fn parse_nano_cpus(text: &str) -> Result<u64, InvalidValue> {
    let invalid = || {
        InvalidValue(format!(
            "{text:?} is not a number of CPUs: expected a number with at most nine decimals, such as 0.5 or 2"
        ))
    };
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
    // Pad the decimals with zeros to nine digits.
    let billionths = number(&format!("{decimals:0<9}"))?;
    number(whole)?
        .checked_mul(1_000_000_000)
        .and_then(|n| n.checked_add(billionths))
        .ok_or_else(invalid)
}

/// Parses Docker's `bind-recursive` option, which controls the submounts of a bind mount.
pub fn parse_bind_recursion(text: &str) -> Result<BindRecursion, InvalidValue> {
    match text {
        "enabled" => Ok(BindRecursion::Enabled),
        "disabled" => Ok(BindRecursion::Disabled),
        "writable" => Ok(BindRecursion::Writable),
        "readonly" => Ok(BindRecursion::ReadOnly),
        _ => Err(InvalidValue(format!(
            "invalid value {text:?}; expected enabled, disabled, writable or readonly"
        ))),
    }
}

/// Parses a service mode. A replicated service or job gets one replica.
pub fn parse_mode(text: &str) -> Result<SchedulingMode, InvalidValue> {
    match text {
        "replicated" => Ok(SchedulingMode::default()),
        "global" => Ok(SchedulingMode::Global),
        "replicated-job" => Ok(SchedulingMode::ReplicatedJob {
            max_concurrent: 0,
            total_completions: 1,
        }),
        "global-job" => Ok(SchedulingMode::GlobalJob),
        _ => Err(InvalidValue(format!(
            "{text:?} is not a mode; expected replicated, global, replicated-job or global-job"
        ))),
    }
}

pub fn parse_endpoint_mode(text: &str) -> Result<EndpointMode, InvalidValue> {
    match text.to_ascii_lowercase().as_str() {
        "vip" => Ok(EndpointMode::Vip),
        "dnsrr" => Ok(EndpointMode::DnsRoundRobin),
        _ => Err(InvalidValue(format!(
            "{text:?} is not an endpoint mode; expected vip or dnsrr"
        ))),
    }
}

pub fn parse_restart_condition(text: &str) -> Result<RestartCondition, InvalidValue> {
    match text {
        "none" => Ok(RestartCondition::None),
        "on-failure" => Ok(RestartCondition::OnFailure),
        "any" => Ok(RestartCondition::Any),
        _ => Err(InvalidValue(format!(
            "{text:?} is not a condition; expected none, on-failure or any"
        ))),
    }
}

pub fn parse_failure_action(text: &str) -> Result<FailureAction, InvalidValue> {
    match text {
        "pause" => Ok(FailureAction::Pause),
        "continue" => Ok(FailureAction::Continue),
        "rollback" => Ok(FailureAction::Rollback),
        "auto" => Ok(FailureAction::Auto),
        _ => Err(InvalidValue(format!(
            "{text:?} is not an action; expected auto, pause, continue or rollback"
        ))),
    }
}

pub fn parse_update_order(text: &str) -> Result<UpdateOrder, InvalidValue> {
    match text {
        "stop-first" => Ok(UpdateOrder::StopFirst),
        "start-first" => Ok(UpdateOrder::StartFirst),
        "auto" => Ok(UpdateOrder::Auto),
        _ => Err(InvalidValue(format!(
            "{text:?} is not an order; expected auto, stop-first or start-first"
        ))),
    }
}

/// Parses a boolean of a Compose file. Also accepts the YAML 1.1 forms, such as `yes` and `off`.
pub fn parse_boolean(text: &str) -> Result<bool, InvalidValue> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Ok(true),
        "false" | "no" | "n" | "off" => Ok(false),
        _ => Err(InvalidValue(format!("{text:?} is not true or false"))),
    }
}

/// Parses a fraction from 0 to 1 into millionths.
pub fn parse_ratio_ppm(text: &str) -> Result<u32, InvalidValue> {
    match text.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok((ratio * 1e6).round() as u32),
        _ => Err(InvalidValue(format!(
            "{text:?} is not a ratio; expected a number from 0 to 1"
        ))),
    }
}

/// Parses a soft or hard ulimit. -1 means unlimited.
pub fn parse_ulimit(text: &str) -> Result<i64, InvalidValue> {
    match text.parse() {
        Ok(limit @ -1..) => Ok(limit),
        _ if text == "unlimited" => Ok(-1),
        _ => Err(InvalidValue(format!(
            "{text:?} is not a limit; expected a number, or -1 for none"
        ))),
    }
}

/// Parses permission bits in the given radix.
pub fn parse_file_mode(text: &str, radix: u32) -> Result<u32, InvalidValue> {
    match u32::from_str_radix(text.trim_start_matches("0o"), radix) {
        Ok(mode @ ..=0o7777) => Ok(mode),
        _ => Err(InvalidValue(format!(
            "{text:?} is not a file mode; expected octal bits such as 0440"
        ))),
    }
}

pub fn parse_protocol(text: &str) -> Result<Protocol, InvalidValue> {
    match text.to_ascii_lowercase().as_str() {
        "tcp" => Ok(Protocol::Tcp),
        "udp" => Ok(Protocol::Udp),
        "sctp" => Ok(Protocol::Sctp),
        other => Err(InvalidValue(format!(
            "{other:?} is not a protocol; expected tcp, udp or sctp"
        ))),
    }
}

/// Parses a port (`80`) or a range of ports (`80-82`).
pub fn parse_port_range(text: &str) -> Result<RangeInclusive<u16>, InvalidValue> {
    let number = |text: &str| match text.trim().parse::<u16>() {
        Ok(port @ 1..) => Ok(port),
        _ => Err(InvalidValue(format!(
            "{text:?} is not a port; expected a number from 1 to 65535"
        ))),
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = number(first)?..=number(last)?;
    if range.is_empty() {
        return Err(InvalidValue(format!("the range {text} ends before it begins")));
    }
    Ok(range)
}

/// Returns the host-mode port with the numbers, protocol and address of `port`.
pub fn to_host_port(port: &IngressPort) -> HostPort {
    HostPort {
        protocol: port.protocol,
        container_port: port.container_port,
        published_port: port.published_port,
        host_ip: port.host_ip,
    }
}

/// Returns the network that a name refers to. `host` and `none` are the Engine's predefined networks.
pub fn network_target(name: &str) -> NetworkTarget {
    match name {
        "host" => NetworkTarget::Host,
        "none" => NetworkTarget::None,
        _ => NetworkTarget::Named(name.to_owned()),
    }
}

/// Returns `ALL`, or the upper-case name of a capability with the `CAP_` prefix.
pub fn normalize_capability(name: &str) -> String {
    match name.trim().to_ascii_uppercase() {
        name if name == "ALL" || name.starts_with("CAP_") => name,
        name => format!("CAP_{name}"),
    }
}

/// Splits a command line into arguments by POSIX quoting rules, without any expansion. As in Docker, and
/// unlike in a shell, `#` does not start a comment and a carriage return is whitespace.
pub fn split_command(text: &str) -> Result<Vec<String>, InvalidValue> {
    // `shell_words` has no option for either difference. So split twice, with different substitutes for the two
    // characters, and restore them wherever the results differ.
    let split = |letter, blank| {
        shell_words::split(&text.replace('#', letter).replace('\r', blank))
            .map_err(|_| InvalidValue("a quote in the command is not closed".to_owned()))
    };
    let (first, second) = (split("a", " ")?, split("b", "\t")?);
    // An odd number of trailing backslashes leaves one with nothing to escape.
    if text.chars().rev().take_while(|c| *c == '\\').count() % 2 == 1 {
        return Err(InvalidValue("the command ends with a backslash".to_owned()));
    }
    let restore = |pair| match pair {
        ('a', 'b') => '#',
        (' ', '\t') => '\r',
        (same, _) => same,
    };
    let pairs = first.iter().zip(&second);
    Ok(pairs
        .map(|(a, b)| a.chars().zip(b.chars()).map(restore).collect())
        .collect())
}

/// Parses an update strategy. `rolling` gives `None`.
///
/// Fails for an unknown name.
pub fn parse_strategy(text: &str) -> Result<Option<Strategy>, InvalidValue> {
    (text != "rolling").then(|| text.parse()).transpose()
}

/// Parses the pause of a release step, in milliseconds. `manual` gives `None`.
///
/// Fails if the text is neither `manual` nor a duration.
pub fn parse_pause_ms(text: &str) -> Result<Option<u64>, InvalidValue> {
    let duration = (text != "manual").then(|| parse_duration_ms(text)).transpose();
    duration.map_err(|_| {
        InvalidValue(format!(
            "invalid pause {text:?}; expected manual, or a duration such as 2m"
        ))
    })
}

/// Parses the weight of a canary step, such as `5` or `5%`. It must exceed `previous`.
///
/// Fails if the weight is not a whole percentage above `previous`.
pub fn parse_weight(text: &str, previous: u32) -> Result<u32, InvalidValue> {
    let weight = text.strip_suffix('%').unwrap_or(text).parse();
    let weight = weight.map_err(|_| {
        InvalidValue(format!(
            "invalid weight {text:?}; expected a whole percentage from 1 to 100"
        ))
    })?;
    validate_weight(previous, weight).map_err(|error| InvalidValue(error.to_string()))
}

/// Returns the arguments that run `command` in the container's shell.
pub fn shell_command(command: &str) -> Vec<String> {
    ["/bin/sh", "-c", command].map(str::to_owned).to_vec()
}

#[cfg(test)]
mod tests {
    use super::{
        format_bytes, format_duration, parse_bytes, parse_duration_ms, parse_nano_cpus, split_command,
    };

    #[test]
    fn splits_commands_like_docker() {
        let cases: &[(&str, &[&str])] = &[
            ("", &[]),
            ("echo  hi", &["echo", "hi"]),
            ("sh -c 'a b; c'", &["sh", "-c", "a b; c"]),
            ("a\"b c\"d ''", &["ab cd", ""]),
            ("echo cost $5 > x", &["echo", "cost", "$5", ">", "x"]),
            (
                "#a join #ops b#c '#' \\# \"\\#\"",
                &["#a", "join", "#ops", "b#c", "#", "#", "\\#"],
            ),
            ("\"a\\\"b\\n\" c\\ d", &["a\"b\\n", "c d"]),
            ("'a\\' b\\\nc \\\n d\\\\", &["a\\", "bc", "d\\"]),
            ("a\r\nb 'c\r\n\t d'\r", &["a", "b", "c\r\n\t d"]),
        ];
        for (text, expected) in cases {
            assert_eq!(split_command(text).unwrap(), *expected, "{text:?}");
        }
        for (text, expected) in [
            ("echo 'x", "not closed"),
            ("echo #it's", "not closed"),
            ("\"x\\", "not closed"),
            ("x\\", "backslash"),
            ("x\\\\\\", "backslash"),
        ] {
            assert!(split_command(text).unwrap_err().0.contains(expected), "{text:?}");
        }
    }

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

//! Parses and formats the settings of schedules and backups.

use shoal_proto::calendar::{self, ScheduleError};
use shoal_proto::spec::backup::BackupMethod;
use shoal_proto::spec::schedule::{Overlap, Schedule};
use shoal_proto::value::InvalidValue;

use super::parse_duration_ms;

/// Validates a cron expression, and keeps its spelling.
pub fn parse_cron(text: &str) -> Result<String, ScheduleError> {
    validate(text, None).map(|()| text.to_owned())
}

/// Validates the name of a time zone, and keeps its spelling.
pub fn parse_time_zone(text: &str) -> Result<String, ScheduleError> {
    validate("@daily", Some(text)).map(|()| text.to_owned())
}

fn validate(cron: &str, time_zone: Option<&str>) -> Result<(), ScheduleError> {
    let schedule = Schedule {
        cron: cron.to_owned(),
        time_zone: time_zone.map(str::to_owned),
    };
    calendar::validate(&schedule)
}

pub fn parse_overlap(text: &str) -> Result<Overlap, InvalidValue> {
    match text {
        "skip" => Ok(Overlap::Skip),
        "replace" => Ok(Overlap::Replace),
        _ => Err(InvalidValue(format!(
            "invalid overlap {text:?}: expected skip or replace"
        ))),
    }
}

pub const fn format_overlap(overlap: Overlap) -> &'static str {
    match overlap {
        Overlap::Skip => "skip",
        Overlap::Replace => "replace",
    }
}

/// Parses a timeout or a deadline.
pub fn parse_time_limit_ms(text: &str) -> Result<u64, InvalidValue> {
    match parse_duration_ms(text)? {
        0 => Err(InvalidValue(format!(
            "{text:?} leaves no time: expected a duration such as 1h"
        ))),
        ms => Ok(ms),
    }
}

pub fn parse_keep(text: &str) -> Result<u32, InvalidValue> {
    let count = text.parse().ok().filter(|count| *count != 0);
    count.ok_or_else(|| InvalidValue(format!("invalid number of backups {text:?}: expected 1 or more")))
}

/// Returns the one method that is set. There is no default, because none suits every volume.
pub fn choose_method(
    stop: bool,
    live: bool,
    command: Option<Vec<String>>,
) -> Result<BackupMethod, &'static str> {
    match (stop, live, command) {
        (true, false, None) => Ok(BackupMethod::Stop),
        (false, true, None) => Ok(BackupMethod::Live),
        (false, false, Some(argv)) => Ok(BackupMethod::Command(argv)),
        (false, false, None) => Err(
            "the backup has no method: set stop to true to stop the volume's users for the copy, command to store a \
             dump, or live to true to copy files in use, which is unsafe for a database",
        ),
        _ => Err("the backup has several methods: keep one of stop, live and command"),
    }
}

//! Evaluates cron expressions in time zones.
//!
//! Daylight saving follows Vixie cron. A fixed time, whose minute and hour have no `*` and no step, occurs once: at
//! the end of a skipped hour, or in the first pass of a repeated one. Other expressions match whatever the clock shows.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::ZonedDateTime;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::spec::schedule::{Calendar, Schedule};
use crate::time::Timestamp;

const NICKNAMES: [&str; 7] = [
    "@hourly",
    "@daily",
    "@midnight",
    "@weekly",
    "@monthly",
    "@yearly",
    "@annually",
];
const CRON_BYTES_MAX: usize = 512;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    #[error(
        "invalid cron expression {cron:?}: {problem}; write five fields (minute, hour, day, month, weekday) such as \
         \"30 2 * * *\", or a nickname such as @daily"
    )]
    Cron { cron: String, problem: String },
    #[error("cron expression {0:?} never fires: choose a day that its months have")]
    NeverFires(String),
    #[error("unknown time zone {0:?}: use an IANA name such as Europe/Berlin")]
    TimeZone(String),
}

/// The calendar with the host's time zone rules, or the bundled ones for a zone that the host lacks.
#[derive(Debug, Clone, Copy)]
pub struct SystemCalendar;

impl Calendar for SystemCalendar {
    fn next_after(&self, schedule: &Schedule, time: Timestamp) -> Option<Timestamp> {
        let cron = parse(&schedule.cron).ok()?;
        let next = cron.find_next_occurrence(&zoned(schedule, time)?, false).ok()?;
        u64::try_from(next.timestamp().as_millisecond())
            .ok()
            .map(Timestamp::from_ms)
    }
}

/// Checks that the expression and the time zone are valid, and that the schedule has instants.
pub fn validate(schedule: &Schedule) -> Result<(), ScheduleError> {
    parse(&schedule.cron)?;
    time_zone(schedule)?;
    let first = SystemCalendar.next_after(schedule, Timestamp::ZERO);
    first
        .map(drop)
        .ok_or_else(|| ScheduleError::NeverFires(schedule.cron.clone()))
}

/// Formats a time in the schedule's zone, such as `2027-03-28 03:00 CEST`.
pub fn local_time(schedule: &Schedule, time: Timestamp) -> String {
    let text = zoned(schedule, time).map(|time| time.strftime("%Y-%m-%d %H:%M %Z").to_string());
    text.unwrap_or_default()
}

fn parse(cron: &str) -> Result<Cron, ScheduleError> {
    let parser = CronParser::builder()
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        // Accepts `0/15`, as Kubernetes and Quartz do.
        .sloppy_ranges(true)
        .build();
    // A sixth field means seconds to some tools and the year to others.
    let fields = cron.split_whitespace().count();
    let parsed = if cron.len() > CRON_BYTES_MAX {
        Err(format!("it is longer than {CRON_BYTES_MAX} bytes"))
    } else if fields == 5 || NICKNAMES.contains(&cron) {
        parser.parse(cron).map_err(|_| invalid_field(&parser, cron))
    } else if cron.starts_with('@') {
        Err("the nickname is unknown".to_owned())
    } else {
        Err(format!("the number of fields is {fields}"))
    };
    parsed.map_err(|problem| ScheduleError::Cron {
        cron: cron.to_owned(),
        problem,
    })
}

/// Names the first field that the parser also rejects on its own.
fn invalid_field(parser: &CronParser, cron: &str) -> String {
    const FIELDS: [&str; 5] = [
        "minute (0-59)",
        "hour (0-23)",
        "day (1-31)",
        "month (1-12)",
        "weekday (0-7)",
    ];
    for (index, (text, name)) in cron.split_whitespace().zip(FIELDS).enumerate() {
        let mut alone = ["*"; 5];
        alone[index] = text;
        if parser.parse(&alone.join(" ")).is_err() {
            return format!("{text:?} is not a valid {name}");
        }
    }
    "its fields cannot be combined".to_owned()
}

fn time_zone(schedule: &Schedule) -> Result<TimeZone, ScheduleError> {
    let Some(name) = &schedule.time_zone else {
        return Ok(TimeZone::UTC);
    };
    // Every host must accept the same names, which rules out a host's own, such as `localtime`.
    let bundled = TimeZoneDatabase::bundled().get(name);
    let bundled = bundled.map_err(|_| ScheduleError::TimeZone(name.clone()))?;
    Ok(TimeZone::get(name).unwrap_or(bundled))
}

/// Rounds down to a whole second.
fn zoned(schedule: &Schedule, time: Timestamp) -> Option<ZonedDateTime> {
    let time = jiff::Timestamp::from_second(i64::try_from(time.as_ms() / 1_000).ok()?).ok()?;
    Some(time.to_zoned_datetime(time_zone(schedule).ok()?))
}

#[cfg(test)]
mod tests;

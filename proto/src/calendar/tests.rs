//! Compares the calendar with a model of a cron daemon, which looks at the local clock once a minute.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::{SystemCalendar, local_time, validate};
use crate::spec::schedule::{Calendar, Schedule};
use crate::time::Timestamp;

/// These zones change by an hour, by half an hour, by two hours, at midnight and at 02:45.
const ZONES: [&str; 7] = [
    "Europe/Berlin",
    "America/New_York",
    "Australia/Lord_Howe",
    "Antarctica/Troll",
    "America/Santiago",
    "America/Havana",
    "Pacific/Chatham",
];

fn schedule(cron: &str, zone: &str) -> Schedule {
    Schedule {
        cron: cron.to_owned(),
        time_zone: Some(zone.to_owned()),
    }
}

/// One field of an expression. The model uses the values, and never parses the text.
struct CronField {
    text: String,
    values: Vec<i8>,
}

/// A linear congruential generator.
struct Dice(u64);

impl Dice {
    fn between(&mut self, low: i8, high: i8) -> i8 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        low + ((self.0 >> 33) % (high - low + 1) as u64) as i8
    }

    /// Returns a field for `low..=high`, whose first number is close to `near`. `stars` weights `*`.
    fn field(&mut self, (low, high): (i8, i8), near: i8, stars: i8) -> CronField {
        let first = (near + self.between(-1, 1)).clamp(low, high);
        let (last, step) = (self.between(first, high), self.between(2, 5) as usize);
        let (text, values) = match self.between(0, 4 + stars) {
            0 | 1 => (first.to_string(), vec![first]),
            2 => (format!("{first},{last}"), vec![first, last]),
            3 => (format!("{first}-{last}"), (first..=last).collect()),
            4 => (format!("*/{step}"), (low..=high).step_by(step).collect()),
            _ => ("*".to_owned(), (low..=high).collect()),
        };
        CronField { text, values }
    }
}

fn matches([minute, hour, day, month, weekday]: &[CronField; 5], time: DateTime) -> bool {
    let is_day = day.values.contains(&time.day());
    let is_weekday = weekday.values.contains(&time.weekday().to_sunday_zero_offset());
    let needs_both = day.text == "*" || weekday.text == "*";
    minute.values.contains(&time.minute())
        && hour.values.contains(&time.hour())
        && month.values.contains(&time.month())
        && if needs_both {
            is_day && is_weekday
        } else {
            is_day || is_weekday
        }
}

/// Returns the seconds in `start + 1..=end` at which the daemon fires.
fn daemon(fields: &[CronField; 5], zone: &TimeZone, start: i64, end: i64) -> Vec<i64> {
    let clock = |second| zone.to_datetime(jiff::Timestamp::from_second(second).unwrap());
    let is_fixed = !fields[..2].iter().any(|field| field.text.starts_with('*'));
    let mut reached = clock(start);
    let fires = |second: &i64| {
        if !is_fixed {
            return matches(fields, clock(*second));
        }
        // Catch up with a clock that jumped ahead, and wait for one that went back.
        let mut is_due = false;
        while reached < clock(*second) {
            reached += jiff::SignedDuration::from_mins(1);
            is_due |= matches(fields, reached);
        }
        is_due
    };
    (start + 60..=end).step_by(60).filter(fires).collect()
}

#[test]
fn agrees_with_a_cron_daemon_across_daylight_saving() {
    let mut compared = 0;
    for seed in 0..700 {
        let (mut dice, name) = (Dice(seed), ZONES[seed as usize % ZONES.len()]);
        let zone = TimeZone::get(name).unwrap();
        let mut changes = zone.following("2020-01-01T00:00Z".parse().unwrap());
        let change = changes.nth(dice.between(0, 11) as usize).unwrap().timestamp();
        let (local, minute) = (zone.to_datetime(change), dice.between(0, 4) * 15);
        let fields = [
            dice.field((0, 59), minute, 1),
            dice.field((0, 23), local.hour(), 1),
            dice.field((1, 31), local.day(), 10),
            dice.field((1, 12), local.month(), 30),
            dice.field((0, 6), 0, 10),
        ];
        let schedule = schedule(
            &fields.each_ref().map(|field| field.text.as_str()).join(" "),
            name,
        );
        let change = change.as_second();
        let (start, end) = (change - 30 * 3_600, change + 30 * 3_600);
        let expected = daemon(&fields, &zone, start, end);
        let around_change = (change - 7_201..change + 7_200)
            .step_by(600)
            .chain([change, start]);
        for from in around_change.chain(expected.iter().copied()) {
            let next = SystemCalendar.next_after(&schedule, Timestamp::from_ms(from as u64 * 1_000 + seed));
            assert_eq!(
                next.map(|next| next.as_ms() as i64 / 1_000)
                    .filter(|next| *next <= end),
                expected
                    .get(expected.partition_point(|second| *second <= from))
                    .copied(),
                "seed {seed}: {schedule} after second {from}, with a change at {local}"
            );
        }
        compared += expected.len();
    }
    assert!(compared > 10_000, "{compared}");
}

#[test]
fn a_fixed_time_occurs_once_on_the_days_of_a_change() {
    let nightly = schedule("30 2 * * *", "Europe/Berlin");
    for (from, expected) in [
        ("2025-03-29T12:00Z", "2025-03-30 03:00 CEST"),
        ("2025-10-25T12:00Z", "2025-10-26 02:30 CEST"),
        ("2025-10-26T00:30Z", "2025-10-27 02:30 CET"),
    ] {
        let from = Timestamp::from_ms(from.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64);
        assert_eq!(
            local_time(&nightly, SystemCalendar.next_after(&nightly, from).unwrap()),
            expected
        );
    }
}

#[test]
fn refuses_schedules_that_cannot_run() {
    for cron in super::NICKNAMES
        .into_iter()
        .chain(["0 0 29 2 *", "0 9 * jan mon-fri", "0/15 * * * *"])
    {
        assert_eq!(validate(&schedule(cron, "UTC")), Ok(()));
    }
    for (cron, zone, expected) in [
        ("0 30 2 * * *", "UTC", "fields is 6"),
        ("61 * * * *", "UTC", "is not a valid minute (0-59)"),
        ("0 0 * * someday", "UTC", "is not a valid weekday"),
        ("@reboot", "UTC", "nickname is unknown"),
        ("0 0 30 2 *", "UTC", "never fires"),
        ("@daily", "Europe/Atlantis", "unknown time zone"),
        ("@daily", "localtime", "unknown time zone"),
    ] {
        let error = validate(&schedule(cron, zone)).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

//! Decides which instant of a schedule is due. Scheduled jobs and backups share it. All times are wall-clock times.
//!
//! Only the latest instant that has passed can be due, so an outage is followed by one run. The caller marks it as
//! handled in the entry that starts the run, so neither a new leader nor a clock that steps back repeats it.
//!
//! Handled instants are ranges, because a single "last run" in the future would silence the schedule:
//!
//! ```text
//! an hourly schedule, and the clock   handled
//! runs from 01:00 to 03:10            01:00-03:00
//! jumps to 09:10                      01:00-03:00, 09:00
//! is set back to 03:20                01:00-03:00, 09:00    03:00 is not repeated
//! reaches 04:00                       01:00-04:00, 09:00    04:00 runs
//! ```

use shoal_proto::spec::schedule::{Calendar, HandledInstants, Schedule};
use shoal_proto::time::Timestamp;

/// The number of ranges that are kept. Each outage, suspension or clock step can add one.
const RANGES_MAX: usize = 32;

/// Returns the latest instant up to `now`, unless it is handled. The caller applies its deadline, if it has one.
pub fn due(
    calendar: &dyn Calendar,
    schedule: &Schedule,
    handled: &HandledInstants,
    now: Timestamp,
) -> Option<Timestamp> {
    latest(calendar, schedule, now).filter(|instant| !is_handled(handled, *instant))
}

/// Returns the latest instant up to `now`.
pub fn latest(calendar: &dyn Calendar, schedule: &Schedule, now: Timestamp) -> Option<Timestamp> {
    // Bisecting the forward search cannot disagree with it about daylight saving, as a backward search could.
    let passed_after = |time| {
        calendar
            .next_after(schedule, time)
            .filter(|next| time < *next && *next <= now)
    };
    let (mut found, mut limit) = (passed_after(Timestamp::ZERO)?, now);
    while found < limit {
        let middle = found + limit.ms_since(found) / 2;
        match passed_after(middle) {
            Some(later) => found = later,
            None => limit = middle,
        }
    }
    Some(found)
}

/// Records that `instant` was run or skipped.
pub fn mark_handled(
    calendar: &dyn Calendar,
    schedule: &Schedule,
    handled: &mut HandledInstants,
    instant: Timestamp,
) {
    if is_handled(handled, instant) {
        return;
    }
    let ranges = &mut handled.0;
    let index = ranges.partition_point(|(_, last)| *last < instant);
    match ranges[..index].last_mut() {
        Some((_, last)) if calendar.next_after(schedule, *last) == Some(instant) => *last = instant,
        _ => ranges.insert(index, (instant, instant)),
    }
    if ranges.len() > RANGES_MAX {
        // Forget the range at the far end. Merging two ranges could cover instants that are yet to come.
        ranges.remove(if index > RANGES_MAX / 2 { 0 } else { RANGES_MAX });
    }
}

/// Makes a new, changed or resumed schedule wait for its first instant after `now`.
pub fn skip_past(
    calendar: &dyn Calendar,
    schedule: &Schedule,
    handled: &mut HandledInstants,
    now: Timestamp,
) {
    if let Some(instant) = latest(calendar, schedule, now) {
        mark_handled(calendar, schedule, handled, instant);
    }
}

fn is_handled(handled: &HandledInstants, instant: Timestamp) -> bool {
    handled
        .0
        .iter()
        .any(|(first, last)| (*first..=*last).contains(&instant))
}

/// A calendar for tests, in which every schedule fires at the multiples of this many milliseconds.
#[cfg(any(test, feature = "invariants"))]
#[derive(Debug, Clone, Copy)]
pub struct PeriodicCalendar(pub u64);

#[cfg(any(test, feature = "invariants"))]
impl Calendar for PeriodicCalendar {
    fn next_after(&self, _: &Schedule, time: Timestamp) -> Option<Timestamp> {
        Some(time + (self.0 - time.as_ms() % self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::{HandledInstants, PeriodicCalendar, RANGES_MAX, Schedule, Timestamp, due, mark_handled};

    /// Returns the instants that run as the clock shows these times, and the number of stored ranges.
    fn follow(clock: impl IntoIterator<Item = u64>) -> (Vec<u64>, usize) {
        let schedule = Schedule {
            cron: String::new(),
            time_zone: None,
        };
        let (calendar, mut handled) = (PeriodicCalendar(100), HandledInstants::default());
        let runs = clock.into_iter().filter_map(|now| {
            let instant = due(&calendar, &schedule, &handled, Timestamp::from_ms(now))?;
            mark_handled(&calendar, &schedule, &mut handled, instant);
            Some(instant.as_ms())
        });
        (runs.collect(), handled.0.len())
    }

    #[test]
    fn clock_steps_neither_repeat_nor_silence_instants() {
        let clock = [99, 100, 199, 200, 310, 910, 320, 150, 400];
        assert_eq!(follow(clock), (vec![100, 200, 300, 900, 400], 2));
    }

    #[test]
    fn the_ranges_are_bounded_and_keep_the_newest_entry() {
        let (runs, ranges) = follow((10..110).map(|n| n * 200).chain([21_800, 100, 100]));
        assert_eq!((runs.len(), ranges), (101, RANGES_MAX));
    }
}

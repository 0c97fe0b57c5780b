//! Wire conversions for schedules and for the runs of scheduled jobs. `macros.rs` explains the syntax.

use super::InvalidField;
use super::checks::{Checked, duration, if_set};
use super::field::Convert;
use crate::object::job::{JobAction, JobRun, JobRunState, JobRuns};
use crate::spec::schedule::{JobSchedule, Overlap, Schedule};
use crate::{calendar, wire};

enums! {
    Overlap = Overlap { Skip, Replace }
    JobRunState = JobRunState { Starting, Running, Complete, Failed, Replaced, Stopped, Skipped, Missed }
    JobAction = JobAction { Run, Replace, Suspend, Resume }
}

messages! {
    Schedule = Schedule where has_instants { cron, time_zone };
    JobSchedule = JobSchedule {
        schedule, overlap,
        timeout_ms where if_set(duration),
        deadline_ms or(Self::DEFAULT_DEADLINE_MS) where if_set(duration),
    };
    JobRuns = JobRuns {
        history, is_suspended as suspended, is_stopped as stopped,
    } withholding(handled, last_missed, enabled_at);
    JobRun = JobRun { number, at as at_ms, instants, state, duration_ms, reason };
}

fn has_instants(schedule: &Schedule) -> Checked {
    calendar::validate(schedule).map_err(|error| InvalidField::new("", error.to_string()))
}

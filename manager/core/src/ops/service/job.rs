//! Resets a job's status when its revision, mode or restart policy changes. The reset is part of the same
//! write as the change, so a waiting client cannot mistake the old result for the new one.

use shoal_proto::object::job::{JobState, JobStatus};
use shoal_proto::object::service::Service;
use shoal_proto::time::Timestamp;

/// Marks a job as running if it is new or if a change affects its result. Also clears the rollout, because
/// jobs have no rolling updates. A scheduled job only notes a change of its schedule.
pub(super) fn reset_status(service: &mut Service, before: Option<&Service>, now: Timestamp) {
    if !service.settings.mode.is_job() {
        return;
    }
    service.rollout = None;
    if let Some(new) = &service.settings.schedule {
        let old = before.and_then(|before| before.settings.schedule.as_ref());
        if old.is_none_or(|old| old.schedule != new.schedule) {
            service.runs.get_or_insert_default().enabled_at = Some(now);
        }
        if old.is_none() {
            service.job = Some(JobStatus {
                state: JobState::Complete,
                ..JobStatus::started(service.revision, now)
            });
        }
        return;
    }
    let was_scheduled = service.runs.take().is_some();
    let unchanged = before.is_some_and(|before| {
        let (old, new) = (&before.settings, &service.settings);
        before.revision == service.revision && old.mode == new.mode && old.restart == new.restart
    });
    if !unchanged || was_scheduled {
        service.job = Some(JobStatus::started(service.revision, now));
    }
}

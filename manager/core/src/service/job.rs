//! Resets a job's status when its revision, mode or restart policy changes. The reset is part of the same
//! write as the change, so a waiting client cannot mistake the old result for the new one.

use shoal_proto::job::JobStatus;
use shoal_proto::service::Service;
use shoal_proto::time::Timestamp;

/// Marks a job as running if it is new or if a change affects its result. Also clears the rollout, because
/// jobs have no rolling updates.
pub(super) fn begin(service: &mut Service, before: Option<&Service>, now: Timestamp) {
    if !service.settings.mode.is_job() {
        return;
    }
    service.rollout = None;
    let same = before.is_some_and(|before| {
        let (was, is) = (&before.settings, &service.settings);
        before.revision == service.revision && was.mode == is.mode && was.restart == is.restart
    });
    if !same {
        service.job = Some(JobStatus::begun(service.revision, now));
    }
}

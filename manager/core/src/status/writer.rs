//! The health of a service whose task may still write to shared storage.

use shoal_proto::object::health::Health;
use shoal_proto::object::health::HealthState::Unknown;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::Service;
use shoal_proto::time::Timestamp;

use super::StatusEvaluator;
use crate::orchestrator::writer;
use crate::state::predicates::lost_since;
use crate::text;

impl StatusEvaluator<'_> {
    /// Returns the reason to wait for a writer of the service, and the start of that wait.
    pub(crate) fn writer_wait(&self, service: &Service) -> Option<(Reason, Timestamp)> {
        self.state.tasks_of_service(service.id).find_map(|task| {
            let since = lost_since(self.state, task).or(task.plan.stop_since)?;
            Some((writer::wait_for(self.state, task, self.now)?, since))
        })
    }

    /// Replaces a health that shows no problem with `unknown` while the end of a writer is unconfirmed.
    pub(super) fn unless_writing(&self, service: &Service, health: Health) -> Health {
        if health.state.is_problem() {
            return health;
        }
        self.writer_wait(service).map_or(health, |(reason, since)| {
            Unknown.with_reason(text::reason(self.state, &reason), since)
        })
    }
}

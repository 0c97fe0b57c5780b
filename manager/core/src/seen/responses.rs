//! Counts the responses of a release's new tasks, as the ingress proxies report them.

use imbl::OrdMap;
use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::ingress::TaskResponses;
use shoal_proto::object::release::ErrorRateLimit;
use shoal_proto::object::service::Service;
use shoal_proto::object::update::RolloutState;

use crate::state::State;

/// Earlier responses are scaled down to this number, so that a long good run does not hide a new failure.
const REMEMBERED_RESPONSES: u64 = 1_000;

/// The recent responses of each revision that is being released with a limit on its error rate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReleaseResponses(OrdMap<(ServiceId, RevisionId), ResponseCount>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ResponseCount {
    total: u64,
    /// The share of errors, in millionths.
    error_ppm: u64,
}

/// Returns the new revision and its limit, until the monitor period after promotion has passed.
fn analysis(service: &Service) -> Option<(RevisionId, ErrorRateLimit)> {
    let rollout = service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.state != RolloutState::Completed)?;
    Some((rollout.to, service.release.as_ref()?.policy.error_rate?))
}

impl ReleaseResponses {
    pub fn record(&mut self, state: &State, reported: TaskResponses) {
        if let Some(task) = state.task(reported.task)
            && let Some((revision, limit)) = state
                .service(task.plan.service)
                .and_then(|service| analysis(service))
            && revision == task.plan.revision
            && reported.total > 0
        {
            let count = self.0.entry((task.plan.service, revision)).or_default();
            let earlier = count.total.min(REMEMBERED_RESPONSES.max(limit.min_requests));
            count.total = earlier.saturating_add(reported.total);
            let errors = earlier
                .saturating_mul(count.error_ppm)
                .saturating_add(reported.errors.saturating_mul(1_000_000));
            count.error_ppm = errors / count.total;
        }
    }

    /// Describes the error rate of the service's release, if it exceeds the limit.
    pub fn failure(&self, service: &Service) -> Option<String> {
        let (revision, limit) = analysis(service)?;
        let count = self.0.get(&(service.id, revision))?;
        (count.total >= limit.min_requests && count.error_ppm > u64::from(limit.max_ppm)).then(|| {
            format!(
                "{}% of the last {} responses of the new tasks of {} were 5xx, and the error rate may be {}%",
                count.error_ppm.div_ceil(100) as f64 / 100.0,
                count.total,
                service.name,
                f64::from(limit.max_ppm) / 10_000.0
            )
        })
    }

    pub fn failing_services<'a>(&'a self, state: &'a State) -> impl Iterator<Item = ServiceId> + 'a {
        let services = self.0.keys().filter_map(|(id, _)| state.service(*id));
        services
            .filter(|service| self.failure(service).is_some())
            .map(|service| service.id)
    }

    pub(super) fn prune(&mut self, state: &State) {
        super::retain(&mut self.0, |(id, counted), _| {
            state
                .service(*id)
                .and_then(|service| analysis(service))
                .is_some_and(|(revision, _)| revision == *counted)
        });
    }
}

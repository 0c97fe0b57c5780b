//! The health of a notifier.

use shoal_proto::object::health::Health;
use shoal_proto::object::health::HealthState::{Degraded, Healthy};
use shoal_proto::object::notification::{Notifier, NotifierKind};

use super::StatusEvaluator;

// Each is long enough for a retry.
const MESSAGE_GRACE_MS: u64 = 20_000;
const HEARTBEAT_GRACE_MS: u64 = 75_000;

impl StatusEvaluator<'_> {
    /// A notifier is degraded from a lasting failure until the next delivery.
    pub fn notifier(&self, notifier: &Notifier) -> Health {
        let grace_ms = match notifier.spec.kind {
            NotifierKind::Heartbeat => HEARTBEAT_GRACE_MS,
            _ => MESSAGE_GRACE_MS,
        };
        self.unknown_if_stale(match &notifier.failure {
            Some(failure) if failure.since + grace_ms <= self.wall_now => Degraded.with_reason(
                format!(
                    "deliveries fail: {}; repair the receiver, then run `shoal notify test {}`",
                    failure.reason, notifier.name
                ),
                self.cluster_time(failure.since),
            ),
            _ => Healthy.with_reason("", notifier.meta.created_at),
        })
    }
}

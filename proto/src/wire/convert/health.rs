//! Wire conversions for health in responses. A state that this build does not recognize becomes `unknown`.

use crate::object::health::{Health, HealthState, Problem, ServiceHealth};
use crate::object::overlap::TaskTraits;
use crate::time::Timestamp;
use crate::wire;

impl From<Health> for wire::Health {
    fn from(health: Health) -> Self {
        Self {
            state: health.state.to_string(),
            reason: health.reason,
            since_ms: health.since.as_ms(),
        }
    }
}

impl From<wire::Health> for Health {
    fn from(health: wire::Health) -> Self {
        let state = HealthState::ALL
            .into_iter()
            .find(|state| state.as_str() == health.state);
        state
            .unwrap_or_default()
            .with_reason(health.reason, Timestamp::from_ms(health.since_ms))
    }
}

impl From<ServiceHealth> for wire::ServiceHealth {
    fn from(status: ServiceHealth) -> Self {
        Self {
            health: Some(status.health.into()),
            available_slots: status.available,
            updated_slots: status.updated,
            crashing_slots: status.crashing,
            traits: Some(status.traits.into()),
        }
    }
}

impl From<wire::ServiceHealth> for ServiceHealth {
    fn from(status: wire::ServiceHealth) -> Self {
        Self {
            health: status.health.unwrap_or_default().into(),
            available: status.available_slots,
            updated: status.updated_slots,
            crashing: status.crashing_slots,
            traits: status.traits.unwrap_or_default().into(),
        }
    }
}

impl From<TaskTraits> for wire::TaskTraits {
    fn from(traits: TaskTraits) -> Self {
        Self {
            is_worker: traits.is_worker,
            has_image_volume: traits.has_image_volume,
        }
    }
}

impl From<wire::TaskTraits> for TaskTraits {
    fn from(traits: wire::TaskTraits) -> Self {
        Self {
            is_worker: traits.is_worker,
            has_image_volume: traits.has_image_volume,
        }
    }
}

impl From<Problem> for wire::Problem {
    fn from(problem: Problem) -> Self {
        Self {
            kind: problem.kind,
            name: problem.name,
            health: Some(problem.health.into()),
        }
    }
}

impl From<wire::Problem> for Problem {
    fn from(problem: wire::Problem) -> Self {
        Self {
            kind: problem.kind,
            name: problem.name,
            health: problem.health.unwrap_or_default().into(),
        }
    }
}

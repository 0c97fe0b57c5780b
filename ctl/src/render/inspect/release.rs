//! The JSON of canary and blue-green releases. Durations are in nanoseconds in a spec, as in Docker.

use serde_json::{Value, json};
use shoal_proto::object::release::{Release, ReleaseCheck, ReleasePolicy, ReleaseStep};

use super::NANOS_PER_MS;

/// Converts a policy. The `Pause` of a manual step is null.
pub(super) fn policy(policy: &ReleasePolicy) -> Value {
    let step = |step: &ReleaseStep| json!({"Weight": step.weight, "Pause": step.pause_ms.map(|ms| ms * NANOS_PER_MS)});
    let check = |check: &ReleaseCheck| {
        json!({
            "Command": check.command,
            "Image": check.image,
            "Interval": check.interval_ms * NANOS_PER_MS,
            "Timeout": check.timeout_ms * NANOS_PER_MS,
        })
    };
    json!({
        "Strategy": policy.strategy.to_string(),
        "Steps": policy.steps.iter().map(step).collect::<Vec<_>>(),
        "Check": policy.check.as_ref().map(check),
        "KeepOld": policy.keep_old_ms * NANOS_PER_MS,
    })
}

/// Converts the state of a release. `Step` counts from 1, and is null after the last step.
#[must_use]
pub fn status(release: &Release, left_ms: Option<u64>) -> Value {
    json!({
        "Strategy": release.policy.strategy.to_string(),
        "Phase": release.phase.to_string(),
        "Step": release.current_step().map(|_| release.step + 1),
        "Steps": release.policy.steps.len(),
        "Weight": release.weight,
        "RemainingMs": left_ms,
    })
}

//! Validates a canary or blue-green policy against the rest of its service's spec.
//!
//! Such a release runs a second set of tasks, the preview, beside the live one, and shifts connections to it
//! with Shoal's load balancer. A step's weight is the percentage of new connections that the preview gets.
//! The check is a one-shot task that tests the preview.

use crate::object::release::{ReleaseCheck, ReleasePolicy, ReleaseStep, Strategy};
use crate::object::service::{EndpointMode, NetworkTarget, SchedulingMode, ServiceSpec};
use crate::object::update::PauseAfter;
use crate::spec::container::Mount;

/// The shortest interval and timeout of a check. Each run starts a container and writes to the Raft log.
const CHECK_MIN_MS: u64 = 1_000;

/// The reason why a service cannot have its release policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReleaseError {
    /// The service is global or a job.
    #[error("the {0} strategy is only for replicated services, not for global services or jobs: remove it")]
    NotReplicated(Strategy),
    #[error("the canary strategy needs at least one step, such as a weight of 10 with a pause of 5m")]
    NoSteps,
    /// A weight is zero or above 100.
    #[error("weight {0} is out of range: expected a percentage from 1 to 100")]
    WeightOutOfRange(u32),
    /// A weight does not exceed the one before it.
    #[error("weight {weight} follows weight {previous}: each step must have a higher weight than the last")]
    WeightNotRising {
        /// The weight of the step.
        weight: u32,
        /// The weight of the step before it.
        previous: u32,
    },
    /// A blue-green policy has weights.
    #[error("the blue-green strategy switches all traffic at once and has no weights: use canary for steps")]
    BlueGreenWithSteps,
    /// A canary has no virtual IP to apply its weights to.
    #[error("canary weights need a virtual IP, which endpoint mode dnsrr lacks: use vip, or blue-green")]
    WeightsWithoutVip,
    /// Clients reach the tasks without Shoal's load balancer.
    #[error(
        "the {0} strategy cannot control connections to host-mode ports or on the host network: publish the \
         ports in ingress mode, or use a rolling update"
    )]
    BypassesLoadBalancer(Strategy),
    /// The two sets would share a volume's data, or the new set would start without it.
    #[error(
        "the {strategy} strategy runs two sets of tasks, which cannot share the local volume {volume}: use a \
         rolling update for this service"
    )]
    LocalVolume {
        /// The requested strategy.
        strategy: Strategy,
        /// The volume's name.
        volume: String,
    },
    /// `pause_after` belongs to rolling updates.
    #[error("pause_after is only for rolling updates: remove it, and use a manual pause of the {0} strategy")]
    PauseAfter(Strategy),
    /// A preview port has no release to show.
    #[error("a preview port needs the canary or blue-green strategy: set one, or remove the port")]
    PreviewPortWithoutStrategy,
    /// The check has nothing to run.
    #[error("the check needs a command, and its image must not be empty")]
    EmptyCheck,
    /// The check's command has the form of a health check.
    #[error("the check's command starts with {0}, which only a health check needs: remove it")]
    HealthCheckPrefix(String),
    /// The check's interval or timeout is too short.
    #[error("the interval and the timeout of the check must be at least 1s")]
    CheckTooFrequent,
    /// The check could not reach the preview.
    #[error("the check reaches the new tasks over a network of the service, which has none: attach one")]
    CheckWithoutNetwork,
    #[error(
        "the error rate counts the responses of routes, and the service has none: add a route, or use a check"
    )]
    ErrorRateWithoutRoutes,
    #[error("the error rate must be below 100%, and needs a minimum of at least 1 request")]
    ErrorRateOutOfRange,
}

/// Validates the release policy and the preview ports of `spec`.
///
/// Returns the first problem found.
pub fn validate(spec: &ServiceSpec) -> Result<(), ReleaseError> {
    let (settings, template) = (&spec.settings, &spec.template);
    let Some(policy) = settings.release.as_deref() else {
        return match settings.ingress_ports.iter().any(|port| port.preview) {
            true => Err(ReleaseError::PreviewPortWithoutStrategy),
            false => Ok(()),
        };
    };
    let strategy = policy.strategy;
    if !matches!(settings.mode, SchedulingMode::Replicated { .. }) {
        return Err(ReleaseError::NotReplicated(strategy));
    }
    validate_steps(policy)?;
    if strategy == Strategy::Canary && settings.endpoint == EndpointMode::DnsRoundRobin {
        return Err(ReleaseError::WeightsWithoutVip);
    }
    let mut networks = template.networks.iter();
    if !template.host_ports.is_empty() || networks.any(|used| used.network == NetworkTarget::Host) {
        return Err(ReleaseError::BypassesLoadBalancer(strategy));
    }
    if let Some(volume) = template.container.mounts.iter().find_map(Mount::local_volume) {
        let volume = volume.to_owned();
        return Err(ReleaseError::LocalVolume { strategy, volume });
    }
    if settings.update.pause_after != PauseAfter::Never {
        return Err(ReleaseError::PauseAfter(strategy));
    }
    if let Some(limit) = policy.error_rate {
        if settings.routes.is_empty() {
            return Err(ReleaseError::ErrorRateWithoutRoutes);
        }
        if limit.max_ppm >= 1_000_000 || limit.min_requests == 0 {
            return Err(ReleaseError::ErrorRateOutOfRange);
        }
    }
    policy
        .check
        .iter()
        .try_for_each(|check| validate_check(check, spec))
}

fn validate_steps(policy: &ReleasePolicy) -> Result<(), ReleaseError> {
    match (policy.strategy, policy.steps.as_slice()) {
        (Strategy::BlueGreen, [ReleaseStep { weight: 0, .. }]) => Ok(()),
        (Strategy::BlueGreen, _) => Err(ReleaseError::BlueGreenWithSteps),
        (Strategy::Canary, []) => Err(ReleaseError::NoSteps),
        (Strategy::Canary, steps) => {
            let mut weights = steps.iter().map(|step| step.weight);
            weights.try_fold(0, validate_weight).map(drop)
        }
    }
}

/// Validates the weight of a canary step, and returns it. `previous` is zero for the first step.
///
/// Fails if the weight is not a percentage, or does not exceed `previous`.
pub const fn validate_weight(previous: u32, weight: u32) -> Result<u32, ReleaseError> {
    match weight {
        0 | 101.. => Err(ReleaseError::WeightOutOfRange(weight)),
        _ if weight <= previous => Err(ReleaseError::WeightNotRising { weight, previous }),
        _ => Ok(weight),
    }
}

fn validate_check(check: &ReleaseCheck, spec: &ServiceSpec) -> Result<(), ReleaseError> {
    let is_blank = |text: &String| text.trim().is_empty();
    if check.command.iter().all(is_blank) || check.image.as_ref().is_some_and(is_blank) {
        return Err(ReleaseError::EmptyCheck);
    }
    if let Some(prefix) = check
        .command
        .first()
        .filter(|word| ["CMD", "CMD-SHELL"].contains(&word.as_str()))
    {
        return Err(ReleaseError::HealthCheckPrefix(prefix.clone()));
    }
    if check.interval_ms.min(check.timeout_ms) < CHECK_MIN_MS {
        return Err(ReleaseError::CheckTooFrequent);
    }
    // The ingress network isolates its tasks from each other.
    let ingress = NetworkTarget::Cluster(crate::object::network::ingress_network());
    let mut networks = spec.template.networks.iter().map(|used| &used.network);
    match networks.any(|network| ![&ingress, &NetworkTarget::None].contains(&network)) {
        true => Ok(()),
        false => Err(ReleaseError::CheckWithoutNetwork),
    }
}

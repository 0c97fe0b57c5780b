//! Flags for canary and blue-green releases. The strategy is applied first, because the other flags refine it.
//!
//! In a release, the new tasks start alongside the old ones and pass through steps, each with a weight (a
//! percentage of new connections) and a pause. Promotion then gives them all traffic. A blue-green release
//! has one step, the preview, with a weight of zero.

use anyhow::{Context as _, ensure};
use shoal_proto::object::release::{ErrorRateLimit, ReleaseCheck, ReleasePolicy, ReleaseStep, Strategy};
use shoal_proto::object::service::ServiceSpec;
use shoal_text::values::route::{parse_error_rate_ppm, parse_min_requests};
use shoal_text::values::{parse_duration_ms, parse_pause_ms, parse_strategy, parse_weight, shell_command};

use super::FlagAction::Set;
use super::network::publish_add;
use super::{Flag, set};

/// Each entry has a name, a value name and example, help text and an action that applies `v` to spec `s`.
pub(super) static FLAGS: &[Flag] = &[
    Flag::new(
        "update-strategy",
        ("STRATEGY", "blue-green"),
        "Update strategy: rolling, canary or blue-green (default rolling)",
        Set(strategy),
    ),
    Flag::new(
        "update-steps",
        ("STEPS", "5:2m,50:manual"),
        "Canary steps, each as WEIGHT:PAUSE: the percentage of new connections, and a duration or manual",
        Set(steps),
    ),
    Flag::new(
        "update-promote-after",
        ("DURATION", "10m"),
        "Time after which a blue-green preview is promoted, or manual (default manual)",
        Set(|s, v| {
            let steps = &mut policy_of(s, Strategy::BlueGreen)?.steps;
            steps
                .iter_mut()
                .try_for_each(|step| set(&mut step.pause_ms, parse_pause_ms(v)))
        }),
    ),
    Flag::new(
        "update-keep-old",
        ("DURATION", "1h"),
        "Time that the old tasks stay after promotion, for a fast rollback (default 5m for blue-green, 0s for canary)",
        Set(|s, v| set(&mut policy(s)?.keep_old_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "update-preview-ports",
        ("PORTS", "8081:80"),
        "Ports that lead to the new tasks during a release, separated by commas; none removes them",
        Set(preview_ports),
    ),
    Flag::new(
        "update-check",
        ("COMMAND", "./smoke-test.sh"),
        "Shell command that must succeed in each step; it finds the new tasks at $SHOAL_PREVIEW_HOST. none removes it",
        Set(check_command),
    ),
    Flag::new(
        "update-check-image",
        ("IMAGE", "curlimages/curl"),
        "Image of the check (default the image that is being released)",
        Set(|s, v| {
            check(s)?.image = (!v.is_empty()).then(|| v.to_owned());
            Ok(())
        }),
    ),
    Flag::new(
        "update-check-interval",
        ("DURATION", "1m"),
        "Time between runs of the check (default 30s)",
        Set(|s, v| set(&mut check(s)?.interval_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "update-check-timeout",
        ("DURATION", "5m"),
        "Maximum time for one run of the check (default 1m)",
        Set(|s, v| set(&mut check(s)?.timeout_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "max-error-rate",
        ("PERCENT", "5%"),
        "Abort a release if its new tasks return a higher share of 5xx responses on the routes, such as 5%; none removes it",
        Set(max_error_rate),
    ),
    Flag::new(
        "error-rate-min-requests",
        ("N", "100"),
        "Number of requests before the error rate counts (default 20)",
        Set(|s, v| {
            let limit = policy(s)?.error_rate.as_mut().context("needs --max-error-rate")?;
            set(&mut limit.min_requests, parse_min_requests(v))
        }),
    ),
];

/// Returns the release policy for editing. Fails if the service uses rolling updates.
fn policy(spec: &mut ServiceSpec) -> anyhow::Result<&mut ReleasePolicy> {
    let policy = spec.settings.release.as_deref_mut();
    policy.context("needs --update-strategy canary or blue-green")
}

/// Like `policy`, but fails unless the policy has this strategy.
fn policy_of(spec: &mut ServiceSpec, strategy: Strategy) -> anyhow::Result<&mut ReleasePolicy> {
    let policy = policy(spec).ok().filter(|policy| policy.strategy == strategy);
    policy.with_context(|| format!("needs --update-strategy {strategy}"))
}

/// Returns the release's check for editing. Fails if there is none.
fn check(spec: &mut ServiceSpec) -> anyhow::Result<&mut ReleaseCheck> {
    policy(spec)?.check.as_mut().context("needs --update-check")
}

/// Sets the strategy. Another strategy starts from its defaults but keeps the check and the error rate. `rolling`
/// also removes the preview ports.
fn strategy(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let settings = &mut spec.settings;
    let Some(strategy) = parse_strategy(text)? else {
        settings.release = None;
        settings.ingress_ports.retain(|port| !port.preview);
        return Ok(());
    };
    let policy = settings
        .release
        .get_or_insert_with(|| Box::new(ReleasePolicy::new(strategy)));
    if policy.strategy != strategy {
        **policy = ReleasePolicy {
            check: policy.check.take(),
            error_rate: policy.error_rate,
            ..ReleasePolicy::new(strategy)
        };
    }
    Ok(())
}

/// Applies a list of `WEIGHT[:PAUSE]`.
fn steps(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let steps = &mut policy_of(spec, Strategy::Canary)?.steps;
    steps.clear();
    for step in text.split(',') {
        let (weight, pause) = step.split_once(':').unwrap_or((step, "0s"));
        let previous = steps.last().map_or(0, |step| step.weight);
        steps.push(ReleaseStep {
            weight: parse_weight(weight, previous)?,
            pause_ms: parse_pause_ms(pause)?,
        });
    }
    Ok(())
}

/// Replaces the preview ports with a list in the short syntax of `--publish`.
fn preview_ports(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    ensure!(
        !text.contains('='),
        "expected PUBLISHED:TARGET, or several separated by commas"
    );
    // Fail unless the service has a release strategy.
    policy(spec)?;
    spec.settings.ingress_ports.retain(|port| !port.preview);
    // Append the ports as ordinary ingress ports, and then mark the appended ones.
    let first = spec.settings.ingress_ports.len();
    for port in text.split(',').filter(|_| text != "none") {
        publish_add(spec, port)?;
    }
    for port in &mut spec.settings.ingress_ports[first..] {
        port.preview = true;
    }
    Ok(())
}

fn check_command(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    ensure!(!text.trim().is_empty(), "expected a command, or none");
    let check = &mut policy(spec)?.check;
    match text {
        "none" => *check = None,
        _ => check.get_or_insert_with(|| ReleaseCheck::new(Vec::new())).command = shell_command(text),
    }
    Ok(())
}

fn max_error_rate(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    if text == "none" {
        if let Some(policy) = &mut spec.settings.release {
            policy.error_rate = None;
        }
        return Ok(());
    }
    let limit = policy(spec)?.error_rate.get_or_insert(ErrorRateLimit {
        max_ppm: 0,
        min_requests: ErrorRateLimit::DEFAULT_MIN_REQUESTS,
    });
    set(&mut limit.max_ppm, parse_error_rate_ppm(text))
}

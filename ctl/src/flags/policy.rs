//! Flags for service settings: mode, replicas, labels, dependencies, and the restart, update and rollback
//! policies.

use anyhow::{Context as _, anyhow, bail};
use shoal_proto::object::service::{RestartCondition, SchedulingMode, ServiceSpec};
use shoal_proto::object::update::{FailureAction, UpdateOrder, UpdatePolicy};
use shoal_proto::spec::dependency::{Condition, Dependency};

use super::FlagAction::Set;
use super::FlagScope::{Both, Create, Update};
use super::{Flag, parse_key_value, remove_from};
use crate::values;

pub(super) static FLAGS: &[&[Flag]] = &[SCALE, DEPENDS, RESTART, UPDATE, ROLLBACK];

static SCALE: &[Flag] = &[
    Flag::new(
        "mode",
        Create,
        "global",
        "Service mode: replicated, global, replicated-job or global-job (default replicated)",
        Set(mode),
    ),
    Flag::new(
        "replicas",
        Both,
        "3",
        "Number of tasks, or of completions for a job (default 1)",
        Set(replicas),
    ),
    Flag::new(
        "drain",
        Both,
        "3s",
        "Time for a task to finish its open connections before it is stopped (default 2s)",
        Set(|s, v| {
            let mut drain_ms = 0;
            set_duration(&mut drain_ms, v)?;
            s.settings.drain_ms = Some(drain_ms);
            Ok(())
        }),
    ),
    Flag::new(
        "min-available",
        Both,
        "2",
        "Minimum number of tasks to keep running during updates and moves (default 0)",
        Set(|s, v| number(&mut s.settings.min_available, v)),
    ),
    Flag::new(
        "max-concurrent",
        Both,
        "2",
        "Maximum number of concurrent tasks of a replicated job (default all)",
        Set(max_concurrent),
    ),
    Flag::new(
        "label",
        Create,
        "team=blue",
        "Set a service label",
        Set(label_add),
    )
    .short('l'),
    Flag::new(
        "label-rm",
        Update,
        "team",
        "Remove a service label",
        Set(|s, v| {
            s.settings
                .labels
                .remove(v)
                .map(drop)
                .ok_or_else(|| anyhow!("the service has no label {v}"))
        }),
    ),
    Flag::new(
        "label-add",
        Update,
        "team=blue",
        "Set a service label",
        Set(label_add),
    ),
];

static DEPENDS: &[Flag] = &[
    Flag::new("depends-on", Create, "db:healthy", DEPENDS_HELP, Set(depends_on)),
    Flag::new(
        "depends-on-rm",
        Update,
        "db",
        "Remove a dependency on a service",
        Set(|s, v| {
            remove_from(
                &mut s.settings.depends_on,
                &format!("dependency on {v}"),
                |dependency| dependency.service == v,
            )
        }),
    ),
    Flag::new(
        "depends-on-add",
        Update,
        "db:healthy",
        DEPENDS_HELP,
        Set(depends_on),
    ),
];

const DEPENDS_HELP: &str = "Start only once another service has started, is healthy or has completed";

static RESTART: &[Flag] = &[
    Flag::new(
        "restart-condition",
        Both,
        "on-failure",
        "When to restart a task that exits: none, on-failure or any (default any)",
        Set(|s, v| {
            s.settings.restart.condition = match v {
                "none" => RestartCondition::None,
                "on-failure" => RestartCondition::OnFailure,
                "any" => RestartCondition::Any,
                other => bail!("{other:?} is not a restart condition: use none, on-failure or any"),
            };
            Ok(())
        }),
    ),
    Flag::new(
        "restart-delay",
        Both,
        "1s",
        "Delay before a task is restarted (default 5s)",
        Set(|s, v| set_duration(&mut s.settings.restart.delay_ms, v)),
    ),
    Flag::new(
        "restart-max-attempts",
        Both,
        "3",
        "Maximum number of restarts before giving up (0 for unlimited)",
        Set(|s, v| number(&mut s.settings.restart.max_attempts, v)),
    ),
    Flag::new(
        "restart-window",
        Both,
        "60s",
        "Window in which restart attempts are counted (0 for unlimited)",
        Set(|s, v| set_duration(&mut s.settings.restart.window_ms, v)),
    ),
];

static UPDATE: &[Flag] = &[
    Flag::new(
        "update-parallelism",
        Both,
        "2",
        "Maximum number of tasks updated at once (0 for all; default 1)",
        Set(|s, v| number(&mut s.settings.update.parallelism, v)),
    ),
    Flag::new(
        "update-delay",
        Both,
        "1s",
        "Delay between update batches (default 0s)",
        Set(|s, v| set_duration(&mut s.settings.update.delay_ms, v)),
    ),
    Flag::new(
        "update-monitor",
        Both,
        "3s",
        "Time to monitor each new task for failure (default 5s)",
        Set(|s, v| set_duration(&mut s.settings.update.monitor_ms, v)),
    ),
    Flag::new(
        "update-failure-action",
        Both,
        "rollback",
        "Action when too many tasks fail: pause, continue or rollback (default pause)",
        Set(|s, v| {
            s.settings.update.failure_action = parse_failure_action(v)?;
            Ok(())
        }),
    ),
    Flag::new(
        "update-max-failure-ratio",
        Both,
        "0.25",
        "Fraction of tasks that may fail during an update (default 0)",
        Set(|s, v| set_failure_ratio(&mut s.settings.update, v)),
    ),
    Flag::new(
        "update-order",
        Both,
        "start-first",
        "Update order: stop-first or start-first (default stop-first)",
        Set(|s, v| set_order(&mut s.settings.update, v)),
    ),
    Flag::new(
        "update-progress-deadline",
        Both,
        "20m",
        "Maximum time for a new task to start running (0 for unlimited; default 10m)",
        Set(|s, v| set_duration(&mut s.settings.update.progress_deadline_ms, v)),
    ),
    Flag::new(
        "update-pause-after",
        Both,
        "first-batch",
        "When to pause until --resume: first-batch, each-batch or never (default never)",
        Set(|s, v| {
            s.settings.update.pause_after = v.parse().map_err(anyhow::Error::msg)?;
            Ok(())
        }),
    ),
];

static ROLLBACK: &[Flag] = &[
    Flag::new(
        "rollback-parallelism",
        Both,
        "2",
        "Maximum number of tasks rolled back at once (0 for all; default 1)",
        Set(|s, v| number(&mut s.settings.rollback.parallelism, v)),
    ),
    Flag::new(
        "rollback-delay",
        Both,
        "1s",
        "Delay between rollback batches (default 0s)",
        Set(|s, v| set_duration(&mut s.settings.rollback.delay_ms, v)),
    ),
    Flag::new(
        "rollback-monitor",
        Both,
        "3s",
        "Time to monitor each new task for failure (default 5s)",
        Set(|s, v| set_duration(&mut s.settings.rollback.monitor_ms, v)),
    ),
    Flag::new(
        "rollback-failure-action",
        Both,
        "continue",
        "Action when too many tasks fail: pause or continue (default pause)",
        Set(|s, v| {
            s.settings.rollback.failure_action = match parse_failure_action(v)? {
                FailureAction::Rollback => {
                    bail!("a rollback cannot be rolled back automatically: use pause or continue")
                }
                other => other,
            };
            Ok(())
        }),
    ),
    Flag::new(
        "rollback-max-failure-ratio",
        Both,
        "0.25",
        "Fraction of tasks that may fail during a rollback (default 0)",
        Set(|s, v| set_failure_ratio(&mut s.settings.rollback, v)),
    ),
    Flag::new(
        "rollback-order",
        Both,
        "start-first",
        "Rollback order: stop-first or start-first (default stop-first)",
        Set(|s, v| set_order(&mut s.settings.rollback, v)),
    ),
    Flag::new(
        "rollback-progress-deadline",
        Both,
        "20m",
        "Maximum time for a new task to start running (0 for unlimited; default 10m)",
        Set(|s, v| set_duration(&mut s.settings.rollback.progress_deadline_ms, v)),
    ),
];

fn mode(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    spec.settings.mode = match text {
        "replicated" => SchedulingMode::Replicated { replicas: 1 },
        "global" => SchedulingMode::Global,
        "replicated-job" => SchedulingMode::ReplicatedJob {
            max_concurrent: 0,
            total_completions: 1,
        },
        "global-job" => SchedulingMode::GlobalJob,
        other => bail!("{other:?} is not a mode: use replicated, global, replicated-job or global-job"),
    };
    Ok(())
}

fn replicas(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let wanted: u64 = text.parse().context("expected a whole number")?;
    match &mut spec.settings.mode {
        SchedulingMode::Replicated { replicas: number }
        | SchedulingMode::ReplicatedJob {
            total_completions: number,
            ..
        } => *number = wanted,
        SchedulingMode::Global | SchedulingMode::GlobalJob => {
            bail!(
                "replicas apply only to replicated services and jobs: a global service has one task per \
                 node"
            )
        }
    }
    Ok(())
}

fn max_concurrent(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    match &mut spec.settings.mode {
        SchedulingMode::ReplicatedJob { max_concurrent, .. } => {
            *max_concurrent = text.parse().context("expected a whole number")?
        }
        _ => bail!("applies only to replicated jobs"),
    }
    Ok(())
}

fn depends_on(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let (service, condition) = match text.split_once(':') {
        None => (text, Condition::Started),
        Some((service, "started")) => (service, Condition::Started),
        Some((service, "healthy")) => (service, Condition::Healthy),
        Some((service, "completed")) => (service, Condition::Completed),
        Some((_, other)) => bail!("{other:?} is not a condition: use started, healthy or completed"),
    };
    let list = &mut spec.settings.depends_on;
    match list.iter_mut().find(|dependency| dependency.service == service) {
        Some(existing) => existing.condition = condition,
        None => list.push(Dependency::on(service, condition)),
    }
    Ok(())
}

fn label_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let (key, value) = parse_key_value(text)?;
    spec.settings.labels.insert(key, value);
    Ok(())
}

fn number(field: &mut u64, text: &str) -> anyhow::Result<()> {
    *field = text.parse().context("expected a whole number")?;
    Ok(())
}

fn set_duration(field: &mut u64, text: &str) -> anyhow::Result<()> {
    *field = values::parse_duration_ms(text)?;
    Ok(())
}

fn parse_failure_action(text: &str) -> anyhow::Result<FailureAction> {
    Ok(match text {
        "pause" => FailureAction::Pause,
        "continue" => FailureAction::Continue,
        "rollback" => FailureAction::Rollback,
        other => bail!("{other:?} is not a failure action: use pause, continue or rollback"),
    })
}

fn set_failure_ratio(policy: &mut UpdatePolicy, text: &str) -> anyhow::Result<()> {
    let share: f64 = text.parse().context("expected a number from 0 to 1")?;
    if !(0.0..=1.0).contains(&share) {
        bail!("ratio {text} is out of range: expected a number from 0 to 1");
    }
    policy.max_failure_ratio_ppm = (share * 1e6).round() as u32;
    Ok(())
}

fn set_order(policy: &mut UpdatePolicy, text: &str) -> anyhow::Result<()> {
    policy.order = match text {
        "stop-first" => UpdateOrder::StopFirst,
        "start-first" => UpdateOrder::StartFirst,
        other => bail!("{other:?} is not an order: use stop-first or start-first"),
    };
    Ok(())
}

//! Flags for service settings: mode, replicas, labels, dependencies, and the restart, update and rollback
//! policies.

use anyhow::{Context as _, bail};
use shoal_proto::object::service::{SchedulingMode, ServiceSpec};
use shoal_proto::object::update::{FailureAction, PauseAfter};
use shoal_proto::spec::dependency::{Condition, Dependency};
use shoal_text::values::{
    parse_duration_ms, parse_failure_action, parse_mode, parse_ratio_ppm, parse_restart_condition,
    parse_update_order,
};

use super::FlagAction::Set;
use super::{Flag, insert, remove_by, remove_key, set, set_number};

/// Each entry has a name, a value name and example, help text and an action that applies `v` to spec `s`.
pub(super) static FLAGS: &[Flag] = &[
    Flag::create(
        "mode",
        ("MODE", "global"),
        "Service mode: replicated, global, replicated-job or global-job (default replicated)",
        Set(|s, v| set(&mut s.settings.mode, parse_mode(v))),
    ),
    Flag::new(
        "replicas",
        ("N", "3"),
        "Number of tasks, or of completions for a job (default 1)",
        Set(replicas),
    ),
    Flag::new(
        "drain",
        ("DURATION", "3s"),
        "Time for a task to finish its open connections before it is stopped (default 2s)",
        Set(|s, v| set(&mut s.settings.drain_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "min-available",
        ("N", "2"),
        "Minimum number of tasks to keep running during updates and moves (default 0)",
        Set(|s, v| set_number(&mut s.settings.min_available, v)),
    ),
    Flag::new(
        "max-concurrent",
        ("N", "2"),
        "Maximum number of concurrent tasks of a replicated job (default all)",
        Set(|s, v| match &mut s.settings.mode {
            SchedulingMode::ReplicatedJob { max_concurrent, .. } => set_number(max_concurrent, v),
            _ => bail!("applies only to replicated jobs"),
        }),
    ),
    Flag::update(
        "label-rm",
        ("KEY", "team"),
        "Remove a service label",
        Set(|s, v| remove_key(&mut s.settings.labels, "label", v)),
    ),
    Flag::create(
        "label",
        ("KEY=VALUE", "team=blue"),
        "Set a service label",
        Set(|s, v| insert(&mut s.settings.labels, v)),
    )
    .short('l')
    .on_update("label-add"),
    Flag::update(
        "depends-on-rm",
        ("SERVICE", "db"),
        "Remove a dependency on a service",
        Set(|s, v| remove_by(&mut s.settings.depends_on, "dependency on", v, |d| &d.service)),
    ),
    Flag::create(
        "depends-on",
        ("SERVICE[:CONDITION]", "db:healthy"),
        "Start only once another service has started, is healthy or has completed",
        Set(depends_on),
    )
    .on_update("depends-on-add"),
    Flag::new(
        "restart-condition",
        ("CONDITION", "on-failure"),
        "When to restart a task that exits: none, on-failure or any (default any)",
        Set(|s, v| {
            s.settings.restart.may_complete = false;
            set(&mut s.settings.restart.condition, parse_restart_condition(v))
        }),
    ),
    Flag::new(
        "restart-delay",
        ("DURATION", "1s"),
        "Delay before a task is restarted (default 5s)",
        Set(|s, v| set(&mut s.settings.restart.delay_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "restart-max-attempts",
        ("N", "3"),
        "Maximum number of restarts before giving up (0 for unlimited)",
        Set(|s, v| set_number(&mut s.settings.restart.max_attempts, v)),
    ),
    Flag::new(
        "restart-window",
        ("DURATION", "60s"),
        "Window in which restart attempts are counted (0 for unlimited)",
        Set(|s, v| set(&mut s.settings.restart.window_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "update-parallelism",
        ("N", "2"),
        "Maximum number of tasks updated at once (0 for all; default 1)",
        Set(|s, v| set_number(&mut s.settings.update.parallelism, v)),
    ),
    Flag::new(
        "update-delay",
        ("DURATION", "1s"),
        "Delay between update batches (default: the first batch outlasts the monitor period)",
        Set(|s, v| {
            s.settings.update.set_delay(parse_duration_ms(v)?);
            Ok(())
        }),
    ),
    Flag::new(
        "update-monitor",
        ("DURATION", "3s"),
        "Time to monitor each new task for failure (default 5s)",
        Set(|s, v| set(&mut s.settings.update.monitor_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "update-failure-action",
        ("ACTION", "rollback"),
        "Action when too many tasks fail: pause, continue, rollback or auto (default auto: roll back unless data or a secret has changed)",
        Set(|s, v| set(&mut s.settings.update.failure_action, parse_failure_action(v))),
    ),
    Flag::new(
        "update-max-failure-ratio",
        ("RATIO", "0.25"),
        "Fraction of tasks that may fail during an update (default 0)",
        Set(|s, v| set(&mut s.settings.update.max_failure_ratio_ppm, parse_ratio_ppm(v))),
    ),
    Flag::new(
        "update-order",
        ("ORDER", "start-first"),
        "Update order: stop-first, start-first or auto (default auto: start-first for a server without data)",
        Set(|s, v| set(&mut s.settings.update.order, parse_update_order(v))),
    ),
    Flag::new(
        "update-progress-deadline",
        ("DURATION", "20m"),
        "Maximum time for a new task to start running (0 for unlimited; default 10m)",
        Set(|s, v| set(&mut s.settings.update.progress_deadline_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "update-pause-after",
        ("WHEN", "first-batch"),
        "When to pause until --resume: first-batch, each-batch or never (default never)",
        Set(|s, v| set(&mut s.settings.update.pause_after, v.parse::<PauseAfter>())),
    ),
    Flag::new(
        "rollback-parallelism",
        ("N", "2"),
        "Maximum number of tasks rolled back at once (0 for all; default 1)",
        Set(|s, v| set_number(&mut s.settings.rollback.parallelism, v)),
    ),
    Flag::new(
        "rollback-delay",
        ("DURATION", "1s"),
        "Delay between rollback batches (default 0s)",
        Set(|s, v| set(&mut s.settings.rollback.delay_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "rollback-monitor",
        ("DURATION", "3s"),
        "Time to monitor each new task for failure (default 5s)",
        Set(|s, v| set(&mut s.settings.rollback.monitor_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "rollback-failure-action",
        ("ACTION", "continue"),
        "Action when too many tasks fail: pause or continue (default pause)",
        Set(|s, v| match parse_failure_action(v) {
            Ok(FailureAction::Rollback) => {
                bail!("a rollback cannot be rolled back automatically: use pause or continue")
            }
            action => set(&mut s.settings.rollback.failure_action, action),
        }),
    ),
    Flag::new(
        "rollback-max-failure-ratio",
        ("RATIO", "0.25"),
        "Fraction of tasks that may fail during a rollback (default 0)",
        Set(|s, v| set(&mut s.settings.rollback.max_failure_ratio_ppm, parse_ratio_ppm(v))),
    ),
    Flag::new(
        "rollback-order",
        ("ORDER", "start-first"),
        "Rollback order: stop-first, start-first or auto (default auto: the update order)",
        Set(|s, v| set(&mut s.settings.rollback.order, parse_update_order(v))),
    ),
    Flag::new(
        "rollback-progress-deadline",
        ("DURATION", "20m"),
        "Maximum time for a new task to start running (0 for unlimited; default 10m)",
        Set(|s, v| {
            set(
                &mut s.settings.rollback.progress_deadline_ms,
                parse_duration_ms(v),
            )
        }),
    ),
];

fn replicas(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let count = text.parse().context("expected a whole number")?;
    spec.settings.mode = spec.settings.mode.scaled(count).context(
        "replicas apply only to replicated services and jobs: a global service has one task per node",
    )?;
    Ok(())
}

/// Applies `SERVICE[:CONDITION]`. An existing dependency on that service gets the new condition.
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

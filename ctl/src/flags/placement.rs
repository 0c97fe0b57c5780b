//! Flags for task placement, resource limits and reservations.

use anyhow::{Context as _, anyhow, bail};
use shoal_proto::object::service::{SchedulingMode, ServiceSpec};

use super::FlagAction::{Set, Unsupported};
use super::FlagScope::{Both, Create, Update};
use super::{Flag, remove_from};
use crate::values;

const CONSTRAINT_HELP: &str = "Add a placement constraint";
const PREF_HELP: &str = "Spread over the values of a label";

pub(super) static FLAGS: &[&[Flag]] = &[PLACEMENT];

static PLACEMENT: &[Flag] = &[
    Flag::new(
        "constraint",
        Create,
        "node.role==worker",
        CONSTRAINT_HELP,
        Set(constraint_add),
    ),
    Flag::new(
        "constraint-rm",
        Update,
        "node.role==worker",
        "Remove a constraint",
        Set(|s, v| {
            remove_from(
                &mut s.template.placement.constraints,
                &format!("constraint {v}"),
                |c| strip_whitespace(c) == strip_whitespace(v),
            )
        }),
    ),
    Flag::new(
        "constraint-add",
        Update,
        "node.role==worker",
        CONSTRAINT_HELP,
        Set(constraint_add),
    ),
    Flag::new(
        "placement-pref",
        Create,
        "spread=node.labels.zone",
        PREF_HELP,
        Set(pref_add),
    ),
    Flag::new(
        "placement-pref-rm",
        Update,
        "spread=node.labels.zone",
        "Remove a placement preference",
        Set(|s, v| {
            let label = parse_spread(v)?;
            remove_from(
                &mut s.template.placement.spread,
                &format!("placement preference {v}"),
                |p| *p == label,
            )
        }),
    ),
    Flag::new(
        "placement-pref-add",
        Update,
        "spread=node.labels.zone",
        PREF_HELP,
        Set(pref_add),
    ),
    Flag::new(
        "replicas-max-per-node",
        Both,
        "2",
        "Maximum number of tasks per node (0 for unlimited)",
        Set(|s, v| {
            if !matches!(
                s.settings.mode,
                SchedulingMode::Replicated { .. } | SchedulingMode::ReplicatedJob { .. }
            ) {
                bail!("applies only to replicated services: a global service has one task per node");
            }
            set_number(&mut s.template.placement.max_replicas_per_node, v)
        }),
    ),
    Flag::new(
        "max-skew",
        Both,
        "1",
        "Maximum difference in task count between values of the first spread label (0 for unlimited)",
        Set(|s, v| set_number(&mut s.template.placement.max_skew, v)),
    ),
    Flag::new(
        "limit-cpu",
        Both,
        "0.5",
        "CPU limit per task",
        Set(|s, v| set_cpus(&mut s.template.resources.limits.nano_cpus, v)),
    ),
    Flag::new(
        "limit-memory",
        Both,
        "64m",
        "Memory limit per task",
        Set(|s, v| set_memory(&mut s.template.resources.limits.memory_bytes, v)),
    ),
    Flag::new(
        "limit-pids",
        Both,
        "100",
        "Process limit per task (0 for unlimited)",
        Set(|s, v| set_number(&mut s.template.resources.limits.pids, v)),
    ),
    Flag::new(
        "reserve-cpu",
        Both,
        "0.25",
        "CPUs to reserve per task",
        Set(|s, v| set_cpus(&mut s.template.resources.reservations.nano_cpus, v)),
    ),
    Flag::new(
        "reserve-memory",
        Both,
        "32m",
        "Memory to reserve per task",
        Set(|s, v| set_memory(&mut s.template.resources.reservations.memory_bytes, v)),
    ),
    Flag::new(
        "memory-swap",
        Both,
        "1g",
        "Swap",
        Unsupported("swap cannot be set per task: use --limit-memory"),
    ),
    Flag::new(
        "memory-swappiness",
        Both,
        "0",
        "Swappiness",
        Unsupported("swappiness cannot be set per task: use --limit-memory"),
    ),
];

fn strip_whitespace(text: &str) -> String {
    text.chars().filter(|c| !c.is_whitespace()).collect()
}

/// Adds a constraint. Only the syntax is checked here, to catch typos without a round trip; the manager
/// validates the key.
fn constraint_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    if !text.contains("==") && !text.contains("!=") {
        bail!("expected KEY==VALUE or KEY!=VALUE, such as node.role==worker");
    }
    let list = &mut spec.template.placement.constraints;
    if !list.iter().any(|c| strip_whitespace(c) == strip_whitespace(text)) {
        list.push(text.to_owned());
    }
    Ok(())
}

fn parse_spread(text: &str) -> anyhow::Result<String> {
    let label = text
        .strip_prefix("spread=")
        .ok_or_else(|| anyhow!("expected spread=KEY, such as spread=node.labels.zone"))?;
    Ok(label.trim().to_owned())
}

fn pref_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    spec.template.placement.spread.push(parse_spread(text)?);
    Ok(())
}

fn set_number(field: &mut u64, text: &str) -> anyhow::Result<()> {
    *field = text.parse().context("expected a whole number")?;
    Ok(())
}

fn set_cpus(field: &mut u64, text: &str) -> anyhow::Result<()> {
    *field = values::parse_nano_cpus(text)?;
    Ok(())
}

fn set_memory(field: &mut u64, text: &str) -> anyhow::Result<()> {
    *field = values::parse_bytes(text)?;
    Ok(())
}

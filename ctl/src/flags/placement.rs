//! Flags for task placement, resource limits and reservations.

use anyhow::{Context as _, anyhow, bail};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::separation::Separation;
use shoal_text::values::{parse_bytes, parse_nano_cpus};

use super::FlagAction::{Set, Switch, Unsupported};
use super::csv::CsvFields;
use super::{Flag, parse_switch, push, remove_by, remove_if, set, set_number};

/// Each entry has a name, a value name and example, help text and an action that applies `v` to spec `s`.
pub(super) static FLAGS: &[Flag] = &[
    Flag::update(
        "constraint-rm",
        ("CONSTRAINT", "node.role==worker"),
        "Remove a constraint",
        Set(|s, v| {
            let list = &mut s.template.placement.constraints;
            remove_if(list, "constraint", v, |c| is_same_constraint(c, v))
        }),
    ),
    Flag::create(
        "constraint",
        ("CONSTRAINT", "node.role==worker"),
        "Add a placement constraint",
        Set(constraint_add),
    )
    .on_update("constraint-add"),
    Flag::update(
        "placement-pref-rm",
        ("PREFERENCE", "spread=node.labels.zone"),
        "Remove a placement preference",
        Set(|s, v| {
            let (list, label) = (&mut s.template.placement.spread, parse_spread(v)?);
            remove_if(list, "placement preference", v, |p| p == label)
        }),
    ),
    Flag::create(
        "placement-pref",
        ("PREFERENCE", "spread=node.labels.zone"),
        "Spread over the values of a label",
        Set(|s, v| push(&mut s.template.placement.spread, parse_spread(v)?)),
    )
    .on_update("placement-pref-add"),
    Flag::new(
        "replicas-max-per-node",
        ("N", "2"),
        "Maximum number of tasks per node (0 for unlimited)",
        Set(|s, v| match s.settings.mode.scale() {
            Some(_) => set_number(&mut s.template.placement.max_replicas_per_node, v),
            None => bail!("applies only to replicated services: a global service has one task per node"),
        }),
    ),
    Flag::new(
        "max-skew",
        ("N", "1"),
        "Maximum difference in task count between values of the first spread label (0 for unlimited)",
        Set(|s, v| set_number(&mut s.template.placement.max_skew, v)),
    ),
    Flag::update(
        "apart-from-rm",
        ("SERVICE", "db"),
        "Remove the rules that keep the tasks apart from a service",
        Set(|s, v| {
            remove_by(&mut s.settings.apart_from, "apart_from rule for", v, |rule| {
                &rule.service
            })
        }),
    ),
    Flag::create(
        "apart-from",
        ("RULE", "db,across=node.labels.zone,required=false"),
        "Keep the tasks off the nodes of another service in the stack: SERVICE[,across=LABEL][,required=false]",
        Set(apart_from),
    )
    .on_update("apart-from-add"),
    Flag::new(
        "priority",
        ("N", "100"),
        "Priority from -1000 to 1000; a task that fits nowhere displaces tasks of a lower one (default 0)",
        Set(|s, v| {
            set(
                &mut s.settings.priority,
                v.parse::<i64>().context("expected a whole number"),
            )
        }),
    ),
    Flag::new(
        "rebalance",
        ("BOOL", "false"),
        "Let rebalancing move the tasks (default true)",
        Switch(|s, v| s.settings.stays_in_place = !v),
    ),
    Flag::new(
        "limit-cpu",
        ("CPUS", "0.5"),
        "CPU limit per task",
        Set(|s, v| set(&mut s.template.resources.limits.nano_cpus, parse_nano_cpus(v))),
    ),
    Flag::new(
        "limit-memory",
        ("BYTES", "64m"),
        "Memory limit per task",
        Set(|s, v| set(&mut s.template.resources.limits.memory_bytes, parse_bytes(v))),
    ),
    Flag::new(
        "limit-pids",
        ("N", "100"),
        "Process limit per task (0 for unlimited)",
        Set(|s, v| set_number(&mut s.template.resources.limits.pids, v)),
    ),
    Flag::new(
        "reserve-cpu",
        ("CPUS", "0.25"),
        "CPUs to reserve per task",
        Set(|s, v| {
            set(
                &mut s.template.resources.reservations.nano_cpus,
                parse_nano_cpus(v),
            )
        }),
    ),
    Flag::new(
        "reserve-memory",
        ("BYTES", "32m"),
        "Memory to reserve per task",
        Set(|s, v| {
            set(
                &mut s.template.resources.reservations.memory_bytes,
                parse_bytes(v),
            )
        }),
    ),
    Flag::new(
        "memory-swap",
        ("BYTES", "1g"),
        "Swap",
        Unsupported("swap cannot be set per task: use --limit-memory"),
    ),
    Flag::new(
        "memory-swappiness",
        ("N", "0"),
        "Swappiness",
        Unsupported("swappiness cannot be set per task: use --limit-memory"),
    ),
];

/// Compares two constraints, ignoring whitespace.
fn is_same_constraint(a: &str, b: &str) -> bool {
    let compact = |text: &str| text.replace(char::is_whitespace, "");
    compact(a) == compact(b)
}

/// Adds a constraint. Only the syntax is checked here, to catch typos without a round trip; the manager
/// validates the key.
fn constraint_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    if !text.contains("==") && !text.contains("!=") {
        bail!("expected KEY==VALUE or KEY!=VALUE, such as node.role==worker");
    }
    let list = &mut spec.template.placement.constraints;
    if !list.iter().any(|c| is_same_constraint(c, text)) {
        list.push(text.to_owned());
    }
    Ok(())
}

/// Applies `SERVICE[,across=LABEL][,required=BOOL]`, in place of a rule with the same service and label.
fn apart_from(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let (service, options) = text.split_once(',').unwrap_or((text, "required=true"));
    let mut fields = CsvFields::parse(options)?;
    let required = fields.take(&["required"])?;
    let rule = Separation {
        service: service.to_owned(),
        across: fields.take(&["across"])?.unwrap_or_default(),
        is_preference: !required.map_or(Ok(true), |text| parse_switch(&text))?,
    };
    fields.finish("across and required")?;
    let rules = &mut spec.settings.apart_from;
    rules.retain(|other| !other.names(service) || other.label() != rule.label());
    rules.push(rule);
    rules.sort();
    Ok(())
}

fn parse_spread(text: &str) -> anyhow::Result<&str> {
    let label = text
        .strip_prefix("spread=")
        .ok_or_else(|| anyhow!("expected spread=KEY, such as spread=node.labels.zone"))?;
    Ok(label.trim())
}

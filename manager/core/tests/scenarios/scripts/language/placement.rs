//! The script settings and commands for `priority`, `apart_from`, `lease` and the loss of a node.

use std::collections::BTreeSet;

use shoal_core::explain::ExplainContext;
use shoal_core::simulate::spare::check_spare_capacity;
use shoal_core::simulate::{SimulatedEvent, SlotResult, simulate};
use shoal_core::status::StatusEvaluator;
use shoal_proto::object::service::ServiceSettings;
use shoal_proto::spec::separation::Separation;

use super::Scenario;

/// Applies a setting such as `apart-from=db,cache:zone`. Returns `false` if the key is unknown.
pub(super) fn apply_setting(settings: &mut ServiceSettings, key: &str, value: &str) -> bool {
    match key {
        "priority" => settings.priority = value.parse().expect("a number"),
        "lease" => settings.lease_ms = super::duration_ms(value),
        "rebalance" => settings.stays_in_place = value == "false",
        "apart-from" | "rather-apart-from" => {
            let rule = |text: &str| {
                let (service, label) = text.split_once(':').unzip();
                Separation {
                    service: service.unwrap_or(text).to_owned(),
                    across: label
                        .map(|label| format!("node.labels.{label}"))
                        .unwrap_or_default(),
                    is_preference: key != "apart-from",
                }
            };
            settings.apart_from = value.split_terminator(',').map(rule).collect();
        }
        _ => return false,
    }
    true
}

impl Scenario {
    /// Logs the nodes of each service's running tasks.
    pub(super) fn show_layout(&mut self) {
        let world = &mut self.world;
        let mut lines = Vec::new();
        for service in world.state.services() {
            let nodes = world
                .running(service.id)
                .into_iter()
                .filter_map(|task| task.plan.node);
            let live = nodes.filter(|node| world.agents.get(node).is_some_and(|agent| agent.alive));
            let mut names: Vec<&str> = live.map(|node| world.nodes[&node].as_str()).collect();
            names.sort_unstable();
            lines.push(format!("{}: {}", service.name, names.join(" ")));
        }
        lines.sort();
        world.log.extend(lines);
    }

    /// Logs the summary's facts and the commands of `shoal why`.
    pub(super) fn show_why(&mut self, name: &str) {
        let ctx = ExplainContext::new(&self.world.state, self.world.now);
        let explanation = ctx.explain_service(self.service_id(name)).expect("a service");
        let fixes = explanation.fixes.iter();
        let fixes = fixes.map(|fix| format!("fix: {} {:?}", fix.description, fix.commands));
        self.world
            .log
            .extend(explanation.facts.iter().cloned().chain(fixes));
    }

    pub(super) fn show_health(&mut self, name: &str) {
        let (state, now) = (&self.world.state, self.world.now);
        let service = state.service(self.service_id(name)).expect("a service");
        let status = StatusEvaluator::new(state, now).service(service);
        self.world.log.push(status.health.health.to_string());
    }

    /// Logs the services that depend on one node.
    pub(super) fn show_fragile(&mut self) {
        for entry in check_spare_capacity(&self.world.state, self.world.now).fragile {
            let line = format!(
                "{} needs {}: {}",
                entry.service_name, entry.node_name, entry.reason
            );
            self.world.log.push(line);
        }
    }

    /// Logs the prediction for the loss of a node.
    pub(super) fn simulate_loss(&mut self, name: &str) {
        let events = BTreeSet::from([SimulatedEvent::Kill(self.world.node_named(name).id)]);
        for task in simulate(&self.world.state, &events, self.world.now).tasks {
            let result = match task.result {
                SlotResult::Moved(node) => format!("moves to {}", self.world.nodes[&node]),
                SlotResult::Pending(reason) | SlotResult::Stuck(reason) | SlotResult::Stopped(reason) => {
                    reason
                }
            };
            self.world.log.push(format!("{}: {result}", task.name));
        }
    }
}

//! Explains the settings by which services affect each other's placement: `priority` and `apart_from`.

use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;

use super::{ExplainContext, Explanation, Fix};
use crate::state::State;

impl Explanation {
    /// States the service's settings, and suggests removing each rule that excludes a node in `node_results`.
    pub(super) fn add_neighbours(&mut self, ctx: &ExplainContext<'_>, service: &Service) {
        let settings = &service.settings;
        if settings.priority != 0 {
            self.facts.push(format!("its priority is {}", settings.priority));
        }
        if settings.stays_in_place {
            self.facts.push("rebalancing does not move its tasks".to_owned());
        }
        for (partner, rule) in ctx.state.partners_of(service) {
            let owner = if rule.names(&service.name) {
                &partner.name
            } else {
                &service.name
            };
            self.facts.push(format!("{owner} stays apart from {rule}"));
            let obstacle = Obstacle::ApartFrom {
                service: partner.name.clone(),
                across: rule.across.clone(),
            };
            if self
                .node_results
                .iter()
                .any(|result| result.obstacles == [obstacle.clone()])
            {
                self.fixes.push(Fix {
                    changes: Vec::new(),
                    description: format!("let {} run beside {}", service.name, partner.name),
                    commands: vec![format!(
                        "shoal service update --apart-from-rm {} {owner}",
                        rule.service
                    )],
                });
            }
        }
    }
}

/// Returns the reason for which the last task that had a node in this slot stopped, if it was displaced.
pub(super) fn displacement_of<'s>(state: &'s State, task: &Task) -> Option<&'s Reason> {
    let tasks = state.tasks_of_slot(task.plan.service, task.plan.slot);
    let last = tasks
        .filter(|other| other.plan.node.is_some())
        .max_by_key(|other| other.id)?;
    last.plan.displaced_reason()
}

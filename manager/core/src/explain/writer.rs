//! Explains the wait for a task that may still write to shared storage.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::Service;

use super::{ExplainContext, Explanation, Fix};

impl Explanation {
    /// Adds the wait for the service's own writer or for that of a removed service, and the command that ends it.
    pub(super) fn add_writer_wait(&mut self, ctx: &ExplainContext<'_>, service: &Service) {
        let stored = || {
            let tasks = ctx.state.tasks_of_service(service.id);
            let mut reasons = tasks.filter_map(|task| task.plan.pending.as_deref());
            reasons.find(|reason| reason.is_writer_wait()).cloned()
        };
        let own = ctx.status().writer_wait(service).map(|(reason, _)| reason);
        let Some(reason) = own.or_else(stored) else {
            return;
        };
        let fact = ctx.reason(&reason);
        if !self.facts.iter().any(|other| other.contains(&fact)) {
            self.facts.push(fact);
        }
        if let Reason::UnconfirmedWriter { service, node, .. } = reason {
            self.fixes.push(Fix {
                changes: Vec::new(),
                description: format!(
                    "make sure that {service} can no longer write on node {}, and then go on without that task",
                    ctx.node_name(node)
                ),
                commands: vec![format!("shoal service update --interrupt {service}")],
            });
        }
    }
}

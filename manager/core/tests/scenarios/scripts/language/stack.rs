//! The script commands that act on a whole stack.

use std::sync::Arc;

use shoal_core::ops::service::revise::RollbackScope;
use shoal_core::ops::service::stop::RunState;
use shoal_core::ops::stack::deploy::{DeployRequest, Prune, deploy};
use shoal_core::ops::stack::rollback::{RollbackCause, StackRollbackRequest, rollback};
use shoal_core::ops::stack::{RequestMode, StackCaller, StackPlan, stop};
use shoal_core::ops::{PlanContext, PlanError};
use shoal_proto::object::stack::{Stack, StackFailureAction, StackSpec};
use shoal_proto::object::{Actor, Cause};

use super::{Scenario, parse_spec};

impl Scenario {
    /// Handles `deploy shop db image=db:1 + web replicas=2`. With `--rollback` after its name, the whole stack rolls back.
    pub(super) fn deploy(&mut self, name: &str, rest: &[&str]) {
        let rolls_back = rest.first() == Some(&"--rollback");
        let services = rest[usize::from(rolls_back)..]
            .split(|word| *word == "+")
            .map(|tokens| parse_spec(tokens[0], &tokens[1..]));
        let spec = &StackSpec {
            name: name.to_owned(),
            services: services.collect(),
            on_failure: rolls_back.then_some(StackFailureAction::Rollback),
            ..StackSpec::default()
        };
        let prune = Prune::Services;
        self.change_stack(|plan, caller| {
            deploy(
                plan,
                &DeployRequest {
                    spec,
                    prune,
                    caller,
                    commit: None,
                },
            )
        });
    }

    /// Handles `stack-rollback shop 1`, which may end with `settings` or `jobs`.
    pub(super) fn roll_back_stack(&mut self, name: &str, to: &str, option: Option<&str>) {
        let cause = match option {
            Some("settings") => RollbackCause::Requested(RollbackScope::TemplateAndSettings),
            Some("jobs") => RollbackCause::RequestedWithJobs(RollbackScope::Template),
            _ => RollbackCause::Requested(RollbackScope::Template),
        };
        let stack = &self.stack_named(name);
        self.change_stack(|plan, caller| {
            let request = StackRollbackRequest {
                stack,
                to: to.parse().expect("a revision"),
                cause,
                caller,
            };
            rollback(plan, &request)
        });
    }

    /// Handles `stack-stop shop` and `stack-start shop`.
    pub(super) fn set_run_state(&mut self, name: &str, run_state: RunState) {
        let stack = self.stack_named(name);
        self.change_stack(|plan, caller| stop::set_run_state(plan, (&stack, &[]), run_state, caller));
    }

    fn stack_named(&self, name: &str) -> Arc<Stack> {
        Arc::clone(self.world.state.stack_named(name).expect("a stack"))
    }

    /// Plans a change as the operator `ann`, and applies it.
    fn change_stack(
        &mut self,
        change: impl FnOnce(&mut PlanContext<'_>, StackCaller<'_>) -> Result<StackPlan, PlanError>,
    ) {
        let cause = Cause {
            actor: Actor::Operator("ann".to_owned()),
            action: String::new(),
        };
        let caller = StackCaller {
            writer: "ann",
            cause: &cause,
            mode: RequestMode::Apply,
        };
        let world = &mut self.world;
        let mut plan = PlanContext {
            state: &world.state,
            ids: &mut world.ids,
            now: world.now,
        };
        let planned = change(&mut plan, caller).expect("a change that the stack allows");
        let warnings = planned.response.warnings.iter();
        world
            .log
            .extend(warnings.map(|warning| format!("warning: {warning}")));
        world.apply_for(cause, vec![planned.transaction]);
    }
}

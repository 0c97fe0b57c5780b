//! Runs task actions on the fake Engine. It replaces the executor in tests and in the simulation.

use super::{JobOutcome, TaskAction};
use crate::engine::fake::FakeCore;
use crate::engine::{ContainerPlan, EngineError, EngineResult};

impl FakeCore {
    /// Executes an agent action synchronously. `plan` is the container that `TaskAction::Prepare` creates.
    pub fn perform(&mut self, action: &TaskAction, plan: Option<ContainerPlan>) -> JobOutcome {
        let done = |result: EngineResult<()>| result.map_or_else(JobOutcome::Failed, |()| JobOutcome::Done);
        if self.hangs(action, plan.as_ref()) {
            return JobOutcome::Failed(EngineError::Unreachable("the call timed out".to_owned()));
        }
        match action {
            TaskAction::Cancel(_) => JobOutcome::Cancelled,
            TaskAction::Prepare(_) => match plan.map(|plan| self.prepare(plan)) {
                Some(Ok(container)) => JobOutcome::Prepared(container),
                Some(Err(error)) => JobOutcome::Failed(error),
                None => JobOutcome::Failed(EngineError::Rejected("no plan".to_owned())),
            },
            TaskAction::Start(_, container) => done(self.start(container)),
            TaskAction::PostStart(_, container) => done(self.post_start(container)),
            TaskAction::Stop(_, container) => done(self.stop(container)),
            TaskAction::Remove(_, container) => done(self.remove(container)),
        }
    }

    /// Returns whether an action concerns a hung container or volume.
    fn hangs(&self, action: &TaskAction, plan: Option<&ContainerPlan>) -> bool {
        let mut volumes = plan.iter().flat_map(|plan| &plan.volumes);
        let mut containers = self.hung.iter().filter_map(|id| self.container(id));
        volumes.any(|volume| self.hung.contains(&volume.name))
            || containers.any(|container| container.task == action.task())
    }
}

//! Transient failures: health checks and hooks that fail on every host, images that are not published yet,
//! slow Engines and lost Engine responses. Also simulates the behaviour of a started container.
//!
//! The methods extend `World`, the simulation's state, and `agent` is an index into its hosts.

use shoal_agent::engine::fake::FakeCall;
use shoal_agent::engine::{EngineError, Health, ResolvedImage};
use shoal_agent::task::{JobOutcome, TaskAction};

use crate::agents::AgentEvent;
use crate::coverage::CoveragePoint;
use crate::ground_truth::has_health_check;
use crate::services::{BAD_IMAGE, JOB_IMAGE};
use crate::world::{Event, World};

/// Minimum and maximum duration of a transient failure.
const FAILURE_DURATION_MS: (u64, u64) = (5_000, 90_000);
/// Factor by which a slow Engine multiplies the duration of every job.
pub(crate) const SLOW_FACTOR: u64 = 20;
/// Probability that the response to a container creation is lost.
const LOST_RESPONSE_PERCENT: u64 = 1;

/// A dependency that fails temporarily on all hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TransientFailure {
    /// All health checks fail.
    Checks,
    /// All post-start hooks fail.
    Hooks,
}

/// Returns the name of an image that is published only after a service starts using it.
fn late_image(number: u64) -> String {
    format!("late:{number}")
}

impl World {
    /// Starts a transient failure, and redeploys a service that it affects.
    pub(crate) fn start_transient_failure(&mut self, failure: TransientFailure) {
        let until = self.now + self.between(FAILURE_DURATION_MS.0, FAILURE_DURATION_MS.1);
        self.transient_failures.insert(failure, until);
        // In `services.rs`, `entry` has a health check and `steady` has a post-start hook.
        self.redeploy(match failure {
            TransientFailure::Checks => "entry",
            TransientFailure::Hooks => "steady",
        });
    }

    fn is_failing(&self, failure: TransientFailure) -> bool {
        self.transient_failures
            .get(&failure)
            .is_some_and(|until| *until > self.now)
    }

    /// Ends all transient failures.
    pub(crate) fn end_transient_failures(&mut self) {
        self.transient_failures.clear();
        self.publish_late_images();
        self.agents.iter_mut().for_each(|agent| agent.slow_until = 0);
        if !self.is_scripted {
            (0..self.agents.len()).for_each(|agent| self.end_failing_checks(agent));
        }
    }

    /// Lets the checks pass in the containers that are not healthy. The agent keeps one that has never been.
    fn end_failing_checks(&mut self, agent: usize) {
        let host = &self.agents[agent];
        let failing = host
            .engine
            .all()
            .filter(|seen| matches!(seen.health, Some(Health::Starting | Health::Unhealthy(_))));
        let (generation, failing) = (
            host.generation,
            Vec::from_iter(failing.map(|seen| seen.id.clone())),
        );
        for container in failing {
            // Later than the first result of a container that has just started.
            self.schedule_after(
                1_000,
                Event::Agent(agent, generation, AgentEvent::Healthy(container)),
            );
        }
    }

    /// Updates a random service to an image that is not published yet.
    pub(crate) fn deploy_unpublished_image(&mut self) {
        self.late_images += 1;
        let image = late_image(self.late_images);
        if let Some(id) = self.random_service(|service| !service.settings.mode.is_job()) {
            self.update_to(id, &image);
        }
        let delay_ms = self.between(FAILURE_DURATION_MS.0, FAILURE_DURATION_MS.1);
        self.schedule_after(delay_ms, Event::PublishImages);
    }

    /// Makes all late images available to every host.
    pub(crate) fn publish_late_images(&mut self) {
        for image in (1..=self.late_images).map(late_image) {
            for agent in &mut self.agents {
                let resolved = ResolvedImage {
                    digest: String::new(),
                    platforms: Vec::new(),
                };
                agent.engine.publish(&image, resolved);
            }
        }
    }

    /// Slows a host's Engine down for a random time.
    pub(crate) fn slow_down_engine(&mut self, agent: usize) {
        self.coverage.count(CoveragePoint::EngineSlow);
        self.agents[agent].slow_until = self.now + self.between(FAILURE_DURATION_MS.0, FAILURE_DURATION_MS.1);
    }

    /// Injects a hook failure or a lost response into the Engine before it performs `action`. Skips an
    /// unresponsive Engine.
    pub(crate) fn inject_engine_error(&mut self, agent: usize, action: &TaskAction) {
        let hooks_fail = self.is_failing(TransientFailure::Hooks);
        let loses_response =
            matches!(action, TaskAction::Prepare(_)) && self.fault_chance(LOST_RESPONSE_PERCENT);
        let engine = &mut self.agents[agent].engine;
        if engine.instance().is_none() {
            return;
        }
        if hooks_fail && matches!(action, TaskAction::PostStart(..)) {
            engine.fail(FakeCall::Hook, EngineError::Rejected("exit code 1".to_owned()));
            self.coverage.count(CoveragePoint::HookFailed);
        } else if loses_response {
            engine.fail(
                FakeCall::CreateResponse,
                EngineError::Unreachable("response lost".to_owned()),
            );
            self.coverage.count(CoveragePoint::EngineResponseLost);
        }
    }

    /// Counts a pull that failed because the image was missing.
    pub(crate) fn count_pull(&mut self, action: &TaskAction, result: &JobOutcome) {
        if let (TaskAction::Prepare(_), JobOutcome::Failed(EngineError::NotFound(_))) = (action, result) {
            self.coverage.count(CoveragePoint::PullFailed);
        }
    }

    /// Schedules the next events of a started container: job completion, a crash or a health check result.
    pub(crate) fn on_container_started(&mut self, agent: usize, container: &str) {
        let host = &self.agents[agent];
        let Some(plan) = host.engine.plan_of(container) else {
            return;
        };
        let (generation, is_checked) = (host.generation, has_health_check(&plan.spec));
        let (is_job, is_bad) = (plan.image == JOB_IMAGE, plan.image == BAD_IMAGE);
        let container = || container.to_owned();
        if is_job {
            let duration_ms = self.between(1_000, 9_000);
            // One run in five exits with code 1.
            let code = i64::from(self.chance(20));
            let end = AgentEvent::Exit(container(), code);
            self.schedule_after(duration_ms, Event::Agent(agent, generation, end));
        }
        let next = match (is_bad, is_checked) {
            (true, _) => AgentEvent::Exit(container(), 1),
            (false, true) if self.is_failing(TransientFailure::Checks) => AgentEvent::Unhealthy(container()),
            (false, true) => AgentEvent::Healthy(container()),
            (false, false) => return,
        };
        let delay = self.between(100, 900);
        self.schedule_after(delay, Event::Agent(agent, generation, next));
    }

    /// Fails the health check of a running container, and lets it pass again shortly afterwards.
    pub(crate) fn flap_health_check(&mut self, agent: usize) {
        let running = self.agents[agent].running().into_values().flatten();
        let mut running: Vec<String> = running.collect();
        let engine = &self.agents[agent].engine;
        let has_health_check = |id: &String| {
            engine
                .plan_of(id)
                .is_some_and(|plan| has_health_check(&plan.spec))
        };
        running.retain(has_health_check);
        let Some(container) = running.pop() else {
            return;
        };
        let generation = self.agents[agent].generation;
        let delay_ms = self.between(1, 500);
        let recovery = AgentEvent::Healthy(container.clone());
        self.schedule_after(delay_ms, Event::Agent(agent, generation, recovery));
        self.agent_event(agent, generation, AgentEvent::Unhealthy(container));
    }
}

//! Transient failures: health checks and hooks that fail on every host, images that are not published yet,
//! slow Engines and lost Engine responses. Also simulates the behaviour of a started container.

use shoal_agent::engine::fake::Op;
use shoal_agent::engine::{EngineError, Resolved};
use shoal_agent::task::{Action, Outcome};

use crate::agents::AgentEvent;
use crate::services::{BAD_IMAGE, JOB_IMAGE};
use crate::tally::Met;
use crate::world::{Event, World};

/// Minimum and maximum duration of a transient failure.
const ILL_MS: (u64, u64) = (5_000, 90_000);
/// Factor by which a slow Engine multiplies the duration of every job.
pub(crate) const SLOW_FACTOR: u64 = 20;
/// Probability that the response to a container creation is lost.
const LOST_ANSWERS_PERCENT: u64 = 1;

/// A dependency that fails temporarily on all hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ailment {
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
    pub(crate) fn fall_ill(&mut self, of: Ailment) {
        let over = self.now + self.between(ILL_MS.0, ILL_MS.1);
        self.ails.insert(of, over);
        self.deploy(match of {
            Ailment::Checks => "entry",
            Ailment::Hooks => "steady",
        });
    }

    fn fails(&self, what: Ailment) -> bool {
        self.ails.get(&what).is_some_and(|over| *over > self.now)
    }

    /// Ends all transient failures.
    pub(crate) fn recover(&mut self) {
        self.ails.clear();
        self.publish();
        self.agents.iter_mut().for_each(|agent| agent.slow_until = 0);
    }

    /// Updates a random service to an image that is not published yet.
    pub(crate) fn deploy_too_early(&mut self) {
        self.late_images += 1;
        let image = late_image(self.late_images);
        if let Some(id) = self.any_service(|service| !service.settings.mode.is_job()) {
            self.update_to(id, &image);
        }
        let later = self.between(ILL_MS.0, ILL_MS.1);
        self.after(later, Event::Published);
    }

    /// Makes all late images available to every host.
    pub(crate) fn publish(&mut self) {
        for image in (1..=self.late_images).map(late_image) {
            for agent in &mut self.agents {
                let resolved = Resolved {
                    digest: String::new(),
                    platforms: Vec::new(),
                };
                agent.engine.publish(&image, resolved);
            }
        }
    }

    /// Slows a host's Engine down for a random time.
    pub(crate) fn slow_down(&mut self, agent: usize) {
        self.tally.count(Met::EngineSlow);
        self.agents[agent].slow_until = self.now + self.between(ILL_MS.0, ILL_MS.1);
    }

    /// Injects a hook failure or a lost response into the Engine before it performs `action`. Skips an
    /// unresponsive Engine.
    pub(crate) fn spoil(&mut self, agent: usize, action: &Action) {
        let hooks_fail = self.fails(Ailment::Hooks);
        let loses_answer = matches!(action, Action::Prepare(_)) && self.mishap(LOST_ANSWERS_PERCENT);
        let engine = &mut self.agents[agent].engine;
        if engine.instance().is_none() {
            return;
        }
        if hooks_fail && matches!(action, Action::PostStart(..)) {
            engine.fail(Op::Hook, EngineError::Refused("exit code 1".to_owned()));
            self.tally.count(Met::HookFailed);
        } else if loses_answer {
            engine.fail(Op::CreateAnswer, EngineError::Silent("answer lost".to_owned()));
            self.tally.count(Met::EngineAnswerLost);
        }
    }

    /// Counts a pull that failed because the image was missing.
    pub(crate) fn count_pull(&mut self, action: &Action, result: &Outcome) {
        if let (Action::Prepare(_), Outcome::Failed(EngineError::Missing(_))) = (action, result) {
            self.tally.count(Met::PullFailed);
        }
    }

    /// Schedules the next events of a started container: job completion, a crash or a health check result.
    pub(crate) fn container_runs(&mut self, agent: usize, container: &str) {
        let one = &self.agents[agent];
        let Some(made_of) = one.engine.plan_of(container) else {
            return;
        };
        let (life, checked) = (one.life, made_of.spec.health.is_some());
        let (is_job, is_bad) = (made_of.image == JOB_IMAGE, made_of.image == BAD_IMAGE);
        let container = || container.to_owned();
        if is_job {
            let (takes, code) = (self.between(1_000, 9_000), i64::from(self.chance(20)));
            let end = AgentEvent::Exit(container(), code);
            self.after(takes, Event::Agent(agent, life, end));
        }
        let next = match (is_bad, checked) {
            (true, _) => AgentEvent::Exit(container(), 1),
            (false, true) if self.fails(Ailment::Checks) => AgentEvent::Unhealthy(container()),
            (false, true) => AgentEvent::Healthy(container()),
            (false, false) => return,
        };
        let delay = self.between(100, 900);
        self.after(delay, Event::Agent(agent, life, next));
    }

    /// Fails the health check of a running container, and lets it pass again shortly afterwards.
    pub(crate) fn flip_check(&mut self, agent: usize) {
        let running = self.agents[agent].running().into_values().flatten();
        let mut running: Vec<String> = running.collect();
        let engine = &self.agents[agent].engine;
        let checked = |id: &String| engine.plan_of(id).is_some_and(|made| made.spec.health.is_some());
        running.retain(checked);
        let Some(container) = running.pop() else {
            return;
        };
        let life = self.agents[agent].life;
        let soon = self.between(1, 500);
        let again = AgentEvent::Healthy(container.clone());
        self.after(soon, Event::Agent(agent, life, again));
        self.agent_event(agent, life, AgentEvent::Unhealthy(container));
    }
}

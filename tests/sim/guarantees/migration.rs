//! Plays the migration job on which the service depends, and checks that no version starts before its migration.

use shoal_proto::object::service::{
    RestartCondition, SchedulingMode, ServiceSettings, ServiceSpec, TaskTemplate,
};
use shoal_proto::spec::dependency::{Condition, Dependency};

use super::application::Application;
use super::trial::{Trial, Verdict};
use crate::agents::AgentEvent;
use crate::world::Event;

const JOB: &str = "migrate";
const RUN_MS: u64 = 3_000;

pub(super) fn image(version: usize) -> String {
    format!("{JOB}:{version}")
}

/// Returns the job of a version. It is not retried after a failure of its own.
pub(super) fn job(version: usize) -> ServiceSpec {
    let mut template = TaskTemplate::default();
    template.container.image = image(version);
    let mut settings = ServiceSettings {
        mode: SchedulingMode::ReplicatedJob {
            max_concurrent: 1,
            total_completions: 1,
        },
        ..ServiceSettings::default()
    };
    settings.restart.condition = RestartCondition::None;
    ServiceSpec {
        name: JOB.to_owned(),
        settings,
        template,
    }
}

pub(super) fn dependency() -> Dependency {
    Dependency {
        service: JOB.to_owned(),
        condition: Condition::Completed,
        required: true,
        restart: false,
    }
}

impl Trial<'_> {
    /// Schedules the end of each migration that has started on a host.
    pub(super) fn play_migrations(&mut self, host: usize) {
        if !self.case.has_migration {
            return;
        }
        for (task, containers) in self.world.agents[host].running() {
            let assigned = self.world.agents[host].local.assignments.tasks.get(&task);
            let tag =
                assigned.and_then(|it| it.template.container.image.strip_prefix(JOB)?.strip_prefix(':'));
            let Some(version) = tag.and_then(|tag| tag.parse::<usize>().ok()) else {
                continue;
            };
            if self.migrations.contains_key(&task) {
                continue;
            }
            let fails = self.versions[version].application == Application::FailedMigration;
            self.migrations
                .insert(task, (!fails).then_some((version, self.world.now + RUN_MS)));
            self.log(|_| format!("  the migration of v{version} starts"));
            for container in containers {
                let exit = AgentEvent::Exit(container, fails.into());
                self.world.schedule_after(RUN_MS, Event::Agent(host, 0, exit));
            }
        }
    }

    /// Checks a replica that starts. A rollback runs no job, so it needs none.
    pub(super) fn check_migrated(&self, version: usize) -> Verdict {
        let mut successes = self.migrations.values().flatten();
        let is_migrated = successes.any(|(migrated, at)| *migrated == version && *at <= self.world.now);
        self.forbid(
            self.case.has_migration && !is_migrated && !self.restored.contains(&version),
            "depends_on: a version starts before its migration has succeeded",
        )
    }
}

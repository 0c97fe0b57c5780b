//! Plays a story: the set-up, the events, and an ending in which the service and ordinary pruning must return.

use shoal_core::ops::service::stop::RunState;
use shoal_core::state::Transaction;
use shoal_core::state::predicates::rollout_state;
use shoal_proto::object::backup::BackupTarget;
use shoal_proto::object::node::Availability;
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::RolloutState;

use super::model::Journal;
use super::site::{Reply, Site, TARGET};
use super::story::{HOSTS, Incident, Place};
use crate::agents::AgentEvent;
use crate::guarantees::exceptions::DataException;

/// The time for a restart or a move.
pub(super) const SETTLE_MS: u64 = 9_000;

impl Site<'_> {
    /// Plays the story up to its first violation.
    pub(super) fn play(&mut self) {
        let story = self.story;
        self.require(Self::set_up, "the first deploy fails");
        for (word, incident, pause_ms) in &story.events {
            self.log(|_| word.clone());
            let is_afresh = *incident == Incident::Deploy && self.is_cleared();
            if let Err(error) = self.perform(*incident) {
                self.log(|_| format!("  refused: {error}"));
            }
            match (pause_ms, incident) {
                (Some(pause_ms), _) => self.run_for(1 + pause_ms),
                (None, Incident::Write | Incident::Truncate | Incident::Accept) => self.run_for(1),
                (None, _) => {
                    self.await_detection();
                    self.settle(SETTLE_MS);
                    if is_afresh {
                        self.require_fresh_start();
                    }
                }
            }
            if self.violation.is_some() {
                return;
            }
        }
        self.require(Self::end, "a command fails after all faults have ended");
    }

    /// Runs commands that Shoal must not refuse.
    pub(super) fn require(&mut self, commands: impl FnOnce(&mut Self) -> Reply, shape: &'static str) {
        if let Err(error) = commands(self) {
            self.log(|_| format!("  refused: {error}"));
            self.forbid(true, shape);
        }
    }

    /// Returns whether the stack and all copies of its volume are gone, and every host can report that.
    fn is_cleared(&self) -> bool {
        !self.model.has_stack && (0..HOSTS).all(|host| self.is_up(host) && self.disk(host).is_none())
    }

    /// Checks that the service starts with no further command.
    fn require_fresh_start(&mut self) {
        let is_serving = self.run_until(|site| site.serving_host().is_some());
        self.forbid(
            !is_serving,
            "a stack that was removed with its volume does not start afresh",
        );
    }

    fn set_up(&mut self) -> Reply {
        self.set_up_storage();
        let mut transaction = Transaction::new();
        transaction.put(BackupTarget {
            name: TARGET.to_owned(),
            ..BackupTarget::default()
        });
        self.commit(transaction);
        self.perform(Incident::Save)?;
        if self.story.is_adopted {
            self.write(0, 'w');
        }
        self.set_availability(|host| host != 0, Availability::Pause);
        self.deploy()?;
        self.settle(SETTLE_MS);
        self.set_availability(|host| host != 0, Availability::Active);
        self.perform(Incident::Write)?;
        self.perform(Incident::Save)
    }

    fn perform(&mut self, incident: Incident) -> Reply {
        let writer = self
            .model
            .live_host()
            .filter(|host| self.is_running(*host))
            .ok_or("the database is down");
        match incident {
            Incident::Write => self.write(writer?, 'w'),
            Incident::Truncate => self.write(writer?, 'x'),
            Incident::Crash => {
                for container in self.world.agents[writer?].running().into_values().flatten() {
                    self.world.agent_event(writer?, 0, AgentEvent::Exit(container, 1));
                }
            }
            Incident::Election => self.world.lose_leader(),
            Incident::Lose(host) => self.cut_off(host).map(|()| self.power_off(host))?,
            Incident::Cut(host) => self.cut_off(host)?,
            Incident::Reboot(host) => self.reboot(host)?,
            Incident::Heal => (0..HOSTS).for_each(|host| self.bring_back(host)),
            Incident::Wipe(host) => self.wipe(host)?,
            Incident::Recreate(host) => {
                self.wipe(host)?;
                self.fill(host, &Journal::default());
            }
            Incident::Save => self.saved.push((self.state().clone(), self.model.clone())),
            Incident::Recover => self.recover(self.saved.len() - 1, None)?,
            Incident::RecoverAndUse(host) => self.recover(self.saved.len() - 1, Some(host))?,
            Incident::RecoverEarly => self.recover(0, None)?,
            Incident::Follow(position) => self.follow_advice(position),
            _ => self.command(incident)?,
        }
        Ok(())
    }

    fn command(&mut self, incident: Incident) -> Reply {
        self.await_sessions();
        match incident {
            Incident::Backup => self.back_up(Ok(())),
            Incident::FailedBackup => self.back_up(Err("the bucket is down".to_owned())),
            Incident::Accept => self.accept(),
            Incident::Move(host) => self.move_volume(host, false),
            Incident::MoveAndRemove(host) => self.move_volume(host, true),
            Incident::CancelMove => self.cancel_move(),
            Incident::RemoveVolume(host) => self.remove_volume(host),
            Incident::Use(host) => self.use_copy(host, None, false),
            Incident::UseEmpty(host) => self.use_copy(host, None, true),
            Incident::Restore(host) | Incident::RestoreAndUse(host) | Incident::RestoreOldest(host) => {
                let oldest = self
                    .bucket
                    .first()
                    .filter(|_| incident == Incident::RestoreOldest(host));
                let id = oldest.map(|backup| backup.id.clone());
                let content = self.download(id.as_deref())?;
                self.restore(host, &content, incident == Incident::RestoreAndUse(host))
            }
            Incident::Drain(host) => self.drain(host),
            Incident::Undrain => {
                self.set_availability(|_| true, Availability::Active);
                Ok(())
            }
            Incident::Stop => self.set_run_state(RunState::Stopped),
            Incident::Start => self.set_run_state(RunState::Started),
            Incident::Deploy => self.deploy(),
            Incident::RemoveStack => self.remove_stack(),
            _ => unreachable!("{incident:?} needs no leader"),
        }
    }

    pub(super) fn wipe(&mut self, host: usize) -> Reply {
        let is_needed = self.disk(host).is_some_and(|copy| self.model.allows(&copy));
        if self.unreported.remove(&host).is_some() && is_needed {
            self.model
                .permitted
                .push((Journal::default(), DataException::Unreported));
        }
        let engine = &mut self.world.agents[host].engine;
        for container in engine.containers().keys() {
            engine.remove(container).map_err(|error| error.to_string())?;
        }
        self.delete_copy(host)
    }

    /// Returns whether all updates ended in time.
    pub(super) fn await_rollouts(&mut self) -> bool {
        self.run_until(|site| {
            site.state().services().all(|service| {
                let mut tasks = site.state().tasks_of_service(service.id);
                match rollout_state(service) {
                    RolloutState::Running => false,
                    RolloutState::Paused => true,
                    // An update skips a slot whose volume is unavailable, and replaces its task later.
                    RolloutState::Completed => tasks.all(|task| {
                        let is_updated =
                            task.plan.revision == service.revision && task.status.state == TaskState::Running;
                        is_updated || !task.plan.desired.wants_to_run()
                    }),
                }
            })
        })
    }

    fn end(&mut self) -> Reply {
        self.log(|_| "the faults end".to_owned());
        self.perform(Incident::Heal)?;
        if (0..HOSTS).any(|host| self.is_drained(host)) {
            self.perform(Incident::Undrain)?;
        }
        self.settle(SETTLE_MS);
        let is_afresh = self.is_cleared();
        if !self.model.has_stack && self.deploy().is_err() {
            // A deploy refuses to choose between copies of which the cluster has no record.
            let mut hosts = self.model.live_host().into_iter().chain(0..HOSTS);
            let host = hosts.find(|host| self.is_up(*host) && self.disk(*host).is_some());
            self.use_copy(host.ok_or("the deploy fails without any copy")?, None, false)?;
            self.deploy()?;
        }
        self.set_run_state(RunState::Started)?;
        if is_afresh {
            self.require_fresh_start();
        }
        if self.was_recovered {
            // A task may have started before a returning host put its copy in doubt. Its next start must decide.
            self.perform(Incident::Crash).ok();
        }
        self.follow_advice(self.story.seed as usize);
        if self.story.place == Place::NamedVolume {
            return self.check_backups_resume();
        }
        // The next task must find the last write too.
        self.deploy()?;
        self.settle(SETTLE_MS);
        let is_serving = self.run_until(|site| site.serving_host().is_some());
        self.forbid(
            !is_serving,
            "a deploy stops the service after all faults have ended",
        );
        Ok(())
    }

    fn check_backups_resume(&mut self) -> Reply {
        self.await_rollouts();
        let is_paused = self
            .state()
            .services()
            .any(|service| rollout_state(service) == RolloutState::Paused);
        if is_paused && self.story.has_fault() {
            // A fault has failed an update, which holds back a backup that stops the service.
            self.deploy()?;
            self.await_rollouts();
        }
        for _ in 0..=self.story.keep {
            self.run_for(1_000);
            self.back_up(Ok(()))?;
        }
        let is_current = self
            .bucket
            .last()
            .is_some_and(|backup| backup.content == self.model.wanted);
        self.forbid(!is_current, "a backup reads another copy than the service");
        self.accept()?;
        self.back_up(Ok(()))?;
        self.forbid(
            self.bucket.len() != self.story.keep as usize,
            "ordinary pruning does not resume",
        );
        Ok(())
    }
}

//! Checks that a wait has a cause, and that the commands of `shoal why` end it when they are pasted.

use shoal_core::explain::{ExplainContext, Explanation};
use shoal_proto::object::node::Availability;

use super::events::SETTLE_MS;
use super::model::Journal;
use super::site::{Reply, SERVICE, Site, refuse_if};
use super::story::{HOSTS, Place};

impl Site<'_> {
    /// Returns `None` unless the service should be running.
    fn explanation(&self) -> Option<Explanation> {
        let service = self.state().service_named(SERVICE)?;
        let should_run = service.removed_at.is_none() && service.settings.mode.scale() == Some(1);
        should_run.then(|| {
            ExplainContext::new(self.state(), self.now())
                .explain_service(service.id)
                .unwrap_or_default()
        })
    }

    pub(super) fn why(&self) -> String {
        let why = self.explanation().unwrap_or_default();
        let mut lines = vec![format!("shoal why: {}", why.summary)];
        lines.extend(why.facts);
        lines.extend(
            why.issues
                .iter()
                .map(|issue| format!("{}: {}", issue.status, issue.reason)),
        );
        lines.extend(
            why.fixes
                .iter()
                .map(|fix| format!("{}: {:?}", fix.description, fix.commands)),
        );
        lines.join("\n            ")
    }

    /// Returns the fixes that the operator can paste now.
    fn offers(&self) -> Vec<String> {
        let mut fixes = self.explanation().unwrap_or_default().fixes;
        // These need a host that is down, or send the operator to a listing that is empty.
        fixes.retain(|fix| fix.changes.is_empty() && !fix.description.contains("once that is back"));
        // This one is for a paused update, not for the wait.
        fixes.retain(|fix| {
            !fix.commands
                .iter()
                .any(|command| command.starts_with("shoal service rollback"))
        });
        fixes.retain(|fix| !(self.bucket.is_empty() && fix.description.contains("shoal backup ls")));
        // A mark ends the wait by declaring that the files are no data, after which G7 does not apply.
        fixes.retain(|fix| !fix.commands.concat().contains("--data-add"));
        fixes
            .iter()
            .filter(|fix| !fix.commands.is_empty())
            .map(|fix| {
                // The operator also runs a command that the description requires first.
                let first = fix.description.split_once(", after `");
                let first = first.and_then(|(_, rest)| Some(rest.split_once('`')?.0.to_owned()));
                Vec::from_iter(first.into_iter().chain(fix.commands.iter().cloned())).join(" && ")
            })
            .collect()
    }

    pub(super) fn follow_advice(&mut self, position: usize) {
        self.await_detection();
        self.settle(SETTLE_MS);
        if self.explanation().is_none() || self.run_until(|site| site.serving_host().is_some()) {
            return;
        }
        self.forbid(self.story.has_lease, "a service with a lease does not fail over");
        let offers = self.offers();
        let is_offered = |text: &str| offers.iter().any(|offer| offer.contains(text));
        if let Some(host) = self
            .reachable_live_host()
            .filter(|host| self.disk(*host).is_some() && !self.is_drained(*host))
            // The writer of shared storage may have been succeeded by one whose start nobody has seen.
            .filter(|_| !self.story.place.is_shared())
        {
            self.forbid(
                !self.was_recovered && self.model.is_written,
                "the service waits although its copy is intact",
            );
            let is_named = is_offered(&format!("volume use --node h{}", host + 1));
            self.forbid(!is_named, "`why` does not offer the newest copy");
        }
        // The operator has removed the live copy, and the two others are on lost hosts. `why` names both hosts.
        let is_undecidable = self.model.live_host().is_none()
            && (0..HOSTS)
                .filter(|host| !self.is_up(*host) && self.disk(*host).is_some())
                .count()
                > 1;
        if offers.is_empty() && is_undecidable {
            return;
        }
        self.forbid(offers.is_empty(), "`why` offers no command that ends a wait");
        self.forbid(
            !self.bucket.is_empty() && !is_offered("shoal backup"),
            "`why` does not offer the backups",
        );
        let Some(offer) = offers.get(position % offers.len().max(1)) else {
            return;
        };
        let mut dump = Journal::default();
        for command in offer.split(" && ") {
            self.log(|_| format!("  $ {command}"));
            self.require(
                |site| site.paste(command, &mut dump),
                "a command of `why` is refused",
            );
            self.run_for(500);
        }
        let is_serving = self.run_until(|site| site.serving_host().is_some());
        // The slot may have had copies on two lost hosts, which the operator gives up one at a time.
        let has_lost_host = (0..HOSTS).any(|host| !self.is_up(host) && !self.removed.contains(&host));
        if !is_serving && has_lost_host && offer.contains("shoal node rm") && self.violation.is_none() {
            return self.follow_advice(position);
        }
        self.forbid(!is_serving, "the commands of `why` do not end the wait");
    }

    fn activate(&mut self, host: usize) -> Reply {
        self.set_availability(|other| other == host, Availability::Active);
        Ok(())
    }

    /// Runs one printed command. `dump` is the file on the operator's workstation.
    fn paste(&mut self, command: &str, dump: &mut Journal) -> Reply {
        let words: Vec<&str> = command.split_whitespace().collect();
        let value = |flag: &str| words.iter().skip_while(|word| **word != flag).nth(1).copied();
        let named = |name: &str| {
            self.world
                .agents
                .iter()
                .position(|agent| name == agent.hostname || name.parse().ok() == Some(agent.node))
        };
        let host = value("--node")
            .or(words.last().copied())
            .and_then(named)
            .ok_or("the command names no node");
        let from = value("--from").and_then(named);
        match words[..] {
            [":", ..] => Ok(()),
            ["shoal", "volume", "use", ..] if self.story.place == Place::HostPath => {
                // The advice leaves it to the operator to copy the files, or to restore them.
                let source = from
                    .filter(|from| self.is_up(*from))
                    .and_then(|from| self.disk(from));
                self.fill(host?, &source.unwrap_or_else(|| Journal("w0 ".to_owned())));
                self.use_copy(host?, from, false)
            }
            ["shoal", "volume", "move", ..] => {
                let to = value("--to").and_then(named).ok_or("the command names no node")?;
                self.move_volume(to, false)
            }
            ["shoal", "service", "scale", "db=0"] => self.scale(0),
            ["shoal", "service", "scale", "db=1"] => self.scale(1),
            ["shoal", "service", "update", "--interrupt", SERVICE] => self.interrupt(),
            ["shoal", "volume", "use", ..] => self.use_copy(host?, from, words.contains(&"--empty")),
            ["shoal", "volume", "rm", ..] => self.remove_volume(host?),
            ["shoal", "volume", "backup", ..] => {
                refuse_if(self.disk(host?).is_none(), "there is no such volume")
            }
            ["shoal", "node", "update", "--availability", "active", _] => self.activate(host?),
            ["shoal", "node", "rm", ..] => self.remove_node(host?),
            ["shoal", source, "restore", ..] => {
                let content = if source == "backup" {
                    self.download(value("--id"))?
                } else {
                    Journal("w0 ".to_owned())
                };
                let has_data = self.disk(host?).is_some_and(|old| !old.0.is_empty());
                refuse_if(
                    has_data && !words.contains(&"--replace"),
                    "the volume is not empty",
                )?;
                self.restore(host?, &content, words.contains(&"--use"))
            }
            ["shoal", "backup", "download", ..] => {
                self.download(value("--id")).map(|content| *dump = content)
            }
            ["shoal", "backup", "run", ..] => self.back_up(Ok(())),
            ["shoal", "backup", "accept", ..] => self.accept(),
            ["shoal", "service", "wait", ..] => refuse_if(!self.await_rollouts(), "the update does not end"),
            ["until", "shoal", "exec", ..] => refuse_if(
                !self.run_until(|site| site.serving_host().is_some()),
                "the database never starts",
            ),
            ["shoal", "exec", "-i", ..] => {
                let host = self.serving_host().ok_or("the database is down")?;
                self.fill(host, dump);
                self.write(host, 's');
                self.was_restored = true;
                Ok(())
            }
            _ => Err("the check does not know this command".to_owned()),
        }
    }
}

//! The last line of a command that waits: the result, the time taken, the number of tasks replaced and the next step.

use std::collections::{BTreeMap, BTreeSet};

use shoal_client::exit::{self, Exit, ExitError};
use shoal_proto::object::service::SlotKey;
use shoal_text::values::format_duration;
use shoal_text::words::{count_of, short_digests};
use tokio::time::Instant;

use super::WaitArgs;
use super::progress::{Phase, Progress};
use super::report::Reported;

/// The totals of a command, which may wait twice: for a deploy, and then for its rollback.
pub struct WaitSummary {
    pub args: WaitArgs,
    started_at: Instant,
    /// The replaced slots of each service that was seen in a rollout. A slot that is rolled back counts once.
    replaced: BTreeMap<String, BTreeSet<SlotKey>>,
    /// The caveat of each service at its latest poll, by name.
    caveats: BTreeMap<String, String>,
    pub(super) reported: Reported,
    /// The commands to run after a failure.
    pub(super) next_step: Option<String>,
}

impl WaitSummary {
    pub fn start(args: WaitArgs) -> Self {
        Self {
            args,
            started_at: Instant::now(),
            replaced: BTreeMap::new(),
            caveats: BTreeMap::new(),
            reported: Reported::default(),
            next_step: None,
        }
    }

    /// Adds the replacements in one poll. Ignores rollouts that ended before the wait.
    pub(super) fn record(&mut self, snapshots: &[Progress]) {
        for progress in snapshots {
            match &progress.caveat {
                Some(caveat) => self.caveats.insert(progress.name.clone(), caveat.clone()),
                None => self.caveats.remove(&progress.name),
            };
            let is_rolling =
                matches!(progress.phase, Phase::Updated | Phase::RolledBack) && progress.state.is_pending();
            if is_rolling || self.replaced.contains_key(&progress.id) {
                self.replaced
                    .entry(progress.id.clone())
                    .or_default()
                    .extend(&progress.replaced);
            }
        }
    }

    /// Prints the last line, which starts with `label` after a success. An error is itself the last line.
    pub fn finish(&self, label: Option<&str>, result: anyhow::Result<Exit>) -> anyhow::Result<Exit> {
        let exit = result.map_err(|error| self.close(error))?;
        if !self.args.prints_status() {
            return Ok(exit);
        }
        let totals = self.totals();
        match (exit, label) {
            (Exit::Success, Some(label)) if !self.caveats.is_empty() => {
                let caveats = Vec::from_iter(self.caveats.values().map(String::as_str));
                anstream::eprintln!("{label} after {totals}, but {}", caveats.join("; "))
            }
            (Exit::Success, Some(label)) => anstream::eprintln!("{label} after {totals}"),
            (Exit::AwaitingPromotion, _) => anstream::eprintln!("paused for promotion after {totals}"),
            _ => {}
        }
        Ok(exit)
    }

    /// Adds the totals, unless progress is hidden, and the next step to an error.
    fn close(&self, error: anyhow::Error) -> anyhow::Error {
        if !self.args.prints_status() && self.next_step.is_none() {
            return error;
        }
        let mut message = format!("{error:#}");
        if self.args.prints_status() {
            message = short_digests(&format!("{message} (after {})", self.totals()));
        }
        message.extend(self.next_step.as_ref().map(|step| format!("; next: {step}")));
        ExitError::with(exit::from_error(&error), message)
    }

    /// Formats the time and, if there was a rollout, the count: `14s, 3 tasks replaced`.
    pub(super) fn totals(&self) -> String {
        let time = format_duration(self.started_at.elapsed().as_secs().max(1) * 1_000);
        if self.replaced.is_empty() {
            return time;
        }
        let count: usize = self.replaced.values().map(BTreeSet::len).sum();
        format!("{time}, {} replaced", count_of(count as u64, "task"))
    }
}

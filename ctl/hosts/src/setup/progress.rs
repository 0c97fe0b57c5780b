//! Shows each host's current step: in one live line per host on a terminal, and otherwise as timestamped lines.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use shoal_client::ssh::{PromptListener, PromptPhase};
use shoal_text::escape;
use shoal_text::time::local_time;

const TICK: Duration = Duration::from_millis(120);

/// The progress of all hosts, on standard error.
pub struct HostProgress {
    /// Hidden while a login may prompt.
    display: MultiProgress,
    /// Whether standard error is a terminal.
    is_live: bool,
    bars: RefCell<Vec<(String, ProgressBar)>>,
    /// The warnings that have been printed. A host is checked more than once.
    warnings: RefCell<BTreeSet<String>>,
    _prompts: PromptListener,
}

impl Default for HostProgress {
    fn default() -> Self {
        Self::new(ProgressDrawTarget::stderr)
    }
}

impl HostProgress {
    fn new(target: fn() -> ProgressDrawTarget) -> Self {
        let display = MultiProgress::with_draw_target(target());
        Self {
            display: display.clone(),
            is_live: !display.is_hidden(),
            bars: RefCell::default(),
            warnings: RefCell::default(),
            _prompts: PromptListener::new(move |phase| match phase {
                PromptPhase::Start => {
                    display.clear().ok();
                    display.set_draw_target(ProgressDrawTarget::hidden());
                }
                PromptPhase::End => display.set_draw_target(target()),
            }),
        }
    }

    /// Shows that `host` has begun a step.
    pub fn step(&self, host: &str, step: &str) {
        let step = escape::line(step);
        if self.is_live {
            self.bar(host).set_message(step);
        } else {
            anstream::eprintln!(
                "{} {host}: {step}",
                local_time(shoal_client::clock::now(), "%H:%M:%S")
            );
        }
    }

    /// Shows the result for `host`, and stops its spinner.
    pub fn finish(&self, host: &str, result: &str) {
        self.step(host, result);
        if self.is_live {
            self.bar(host).finish();
        }
    }

    /// Prints the warnings in the output of a command on `host`, each only once.
    pub(super) fn print_warnings(&self, host: &str, output: &str) {
        for (_, warning) in output.lines().filter_map(|line| line.split_once("warning: ")) {
            let line = escape::line(&format!("warning: {host}: {warning}"));
            if self.warnings.borrow_mut().insert(line.clone()) {
                self.display.suspend(|| anstream::eprintln!("{line}"));
            }
        }
    }

    /// Erases the live lines, so that other output can follow.
    pub fn clear(&self) {
        for (_, bar) in self.bars.take() {
            bar.finish_and_clear();
        }
    }

    fn bar(&self, host: &str) -> ProgressBar {
        let mut bars = self.bars.borrow_mut();
        if let Some((_, bar)) = bars.iter().find(|(name, _)| name == host) {
            return bar.clone();
        }
        let style =
            ProgressStyle::with_template("{spinner} {prefix}: {wide_msg}").expect("the template is valid");
        let bar = self.display.add(
            ProgressBar::new_spinner()
                .with_style(style)
                .with_prefix(host.to_owned()),
        );
        bar.enable_steady_tick(TICK);
        bars.push((host.to_owned(), bar.clone()));
        bar
    }
}

#[cfg(test)]
mod tests {
    use indicatif::ProgressDrawTarget;
    use shoal_client::ssh::{PromptTurn, Prompts};

    use super::HostProgress;

    #[tokio::test]
    async fn is_hidden_while_a_login_may_prompt() {
        let progress = HostProgress::new(|| ProgressDrawTarget::term_like(Box::new(console::Term::stderr())));
        let turn = PromptTurn::take(Prompts::Allowed).await;
        assert!(progress.display.is_hidden());
        drop(turn);
        assert!(!progress.display.is_hidden());
    }
}

//! The background task that keeps Shoal's rules in the host firewalls and publishes their status. It polls,
//! because operators and other programs reload firewalls without notice.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::openings::Openings;
use crate::network::kernel::Kernel;
use crate::network::probe::Probes;
use crate::network::view::View;

/// Interval between two checks of the firewalls.
const LOOK_MS: u64 = 5_000;

/// The status of the host firewall integration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// One description for each chain or zone that holds Shoal's rules, with the traffic that they allow.
    pub kept: Vec<String>,
    /// Blocking rules and errors that the agent cannot fix.
    pub problems: Vec<String>,
    /// Firewall settings that break only some traffic, each with its remedy.
    pub limits: Vec<String>,
    /// Whether a requested cleanup has removed all of Shoal's rules.
    pub cleared: bool,
}

/// The desired state of the host firewalls.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Wish {
    /// No network view has arrived yet, so existing rules stay unchanged.
    #[default]
    Unknown,
    /// Install and maintain these rules.
    Keep(Openings),
    /// Remove all of Shoal's rules.
    Clear,
}

/// Maintains Shoal's rules in the host firewalls until it is dropped. The rules then stay in place, because
/// the containers keep running.
#[derive(Debug)]
pub struct Beside {
    wishes: watch::Sender<Wish>,
    state: watch::Receiver<State>,
    job: JoinHandle<()>,
}

impl Beside {
    /// Spawns the background task on the current tokio runtime. The task changes no rules until `show` or
    /// `clear` is called. While probes to other nodes fail, it also searches for rules that block them.
    #[must_use]
    pub fn start(kernel: Arc<dyn Kernel>, probes: Probes) -> Self {
        let (wishes, wished) = watch::channel(Wish::default());
        let (told, state) = watch::channel(State::default());
        let job = tokio::spawn(keep((kernel, probes), wished, told));
        Self { wishes, state, job }
    }

    /// Sets the desired rules to those that a node with this view needs.
    pub fn show(&self, view: &Arc<View>) {
        self.wish(Wish::Keep(Openings::of(view)));
    }

    /// Requests the removal of all of Shoal's rules.
    pub fn clear(&self) {
        self.wish(Wish::Clear);
    }

    fn wish(&self, wish: Wish) {
        self.wishes.send_if_modified(|is| {
            let differs = *is != wish;
            *is = wish;
            differs
        });
    }

    /// Subscribes to the status.
    #[must_use]
    pub fn state(&self) -> watch::Receiver<State> {
        self.state.clone()
    }
}

impl Drop for Beside {
    fn drop(&mut self) {
        self.job.abort();
    }
}

async fn keep(
    (kernel, probes): (Arc<dyn Kernel>, Probes),
    mut wishes: watch::Receiver<Wish>,
    told: watch::Sender<State>,
) {
    loop {
        let wish = wishes.borrow_and_update().clone();
        let openings = match &wish {
            Wish::Unknown => None,
            Wish::Keep(openings) => Some(Some(openings)),
            Wish::Clear => Some(None),
        };
        if let Some(openings) = openings {
            let mut state = kernel.beside(openings).await;
            let troubled = probes.troubled();
            // Listing whole tables can be slow, so do it only while probes fail.
            if let Some(openings) = openings.filter(|_| !troubled.is_empty()) {
                state
                    .problems
                    .extend(kernel.in_the_way(openings, &troubled).await);
            }
            tell(&told, state);
        }
        let wait = Duration::from_millis(LOOK_MS);
        if let Ok(Err(_)) = tokio::time::timeout(wait, wishes.changed()).await {
            return;
        }
    }
}

/// Publishes the status, and logs the problems and rules that are new since the previous check.
fn tell(told: &watch::Sender<State>, state: State) {
    told.send_if_modified(|is| {
        for problem in state.problems.iter().filter(|new| !is.problems.contains(new)) {
            tracing::warn!("{problem}");
        }
        for kept in state.kept.iter().filter(|new| !is.kept.contains(new)) {
            tracing::info!("rules of ours in the host's firewall: {kept}");
        }
        let differs = *is != state;
        *is = state;
        differs
    });
}

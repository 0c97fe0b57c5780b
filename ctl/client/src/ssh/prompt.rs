//! Gives the terminal to one login at a time.
//!
//! `ssh` writes its prompts straight to the terminal, where a display that redraws itself would erase them. A login that
//! may prompt therefore holds a [`PromptTurn`], and each live display hides itself for that time.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::Prompts;

type Handler = dyn Fn(PromptPhase) + Send + Sync;

static TERMINAL: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
static HANDLERS: Mutex<Vec<Weak<Handler>>> = Mutex::new(Vec::new());

/// The start or the end of a login that may prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PromptPhase {
    Start,
    End,
}

/// Calls a handler around each login that may prompt, until it is dropped.
pub struct PromptListener {
    _handler: Arc<Handler>,
}

impl PromptListener {
    pub fn new(handler: impl Fn(PromptPhase) + Send + Sync + 'static) -> Self {
        let handler: Arc<Handler> = Arc::new(handler);
        let mut handlers = HANDLERS.lock().unwrap_or_else(PoisonError::into_inner);
        handlers.retain(|other| other.strong_count() > 0);
        handlers.push(Arc::downgrade(&handler));
        Self { _handler: handler }
    }
}

/// The exclusive right to prompt on the terminal.
pub struct PromptTurn {
    _terminal: tokio::sync::MutexGuard<'static, ()>,
}

impl PromptTurn {
    /// Waits for the terminal, and hides the live displays. A login without prompts needs no turn.
    pub async fn take(prompts: Prompts) -> Option<Self> {
        if prompts == Prompts::Never {
            return None;
        }
        let terminal = TERMINAL.lock().await;
        notify(PromptPhase::Start);
        Some(Self { _terminal: terminal })
    }

    pub(crate) fn is_taken() -> bool {
        TERMINAL.try_lock().is_err()
    }
}

impl Drop for PromptTurn {
    fn drop(&mut self) {
        notify(PromptPhase::End);
    }
}

fn notify(phase: PromptPhase) {
    let handlers = HANDLERS.lock().unwrap_or_else(PoisonError::into_inner);
    for handler in handlers.iter().filter_map(Weak::upgrade) {
        handler(phase);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt as _;

    use super::{PromptListener, PromptPhase, PromptTurn, Prompts};

    #[tokio::test]
    async fn logins_that_may_prompt_take_turns_and_are_announced() {
        let (sender, phases) = mpsc::channel();
        let listener = PromptListener::new(move |phase| sender.send(phase).unwrap());
        let first = PromptTurn::take(Prompts::Allowed).await;
        assert!(PromptTurn::take(Prompts::Allowed).now_or_never().is_none());
        assert!(PromptTurn::take(Prompts::Never).await.is_none());
        drop(first);
        drop(listener);
        assert!(PromptTurn::take(Prompts::Allowed).await.is_some());
        assert_eq!(Vec::from_iter(phases), [PromptPhase::Start, PromptPhase::End]);
    }
}

//! Keeps the output of tasks, and confidential values, out of messages.
//!
//! An agent's message about a task can quote a health check, a hook, the command or an Engine error. It is copied
//! into the reasons of replacements, rollouts, releases, jobs and deploys. A public reason is therefore built from
//! typed reasons and fixed phrases, and never by deleting parts of such a text.

use std::collections::BTreeSet;

use shoal_proto::object::reason::Reason;

use crate::state::State;
use crate::text;

const REASON_CHARS_MAX: usize = 400;
/// Shorter values, such as `1` and `on`, occur in every text.
const VALUE_BYTES_MIN: usize = 4;
/// A part of a value is masked from this length, because a quote may be cut in the middle of the value.
const FRAGMENT_BYTES: usize = 8;

/// Words in a free-form reason, and the phrase that stands for them. The first match wins.
const PHRASES: [(&str, &str); 15] = [
    (
        "refuse connections",
        "the tasks refuse the connections of their routes",
    ),
    ("unhealthy container", "a task failed its health check"),
    ("post_start hook", "a post_start hook failed"),
    ("out of memory", "a task ran out of memory"),
    ("no suitable node", "no node is suitable"),
    ("no node is eligible", "no node is suitable"),
    ("no progress for", "a task did not start in time"),
    ("has not started in", "a task did not start in time"),
    ("but is not ready", "a task has started but is not ready"),
    ("health check", "a task failed its health check"),
    ("pull", "the image is not available"),
    ("image", "the image is not available"),
    ("executable file not found", "the command was not found"),
    ("timed out", "a timeout passed"),
    ("timeout", "a timeout passed"),
];

/// Replaces a free-form reason with a fixed phrase. Only an exit code is copied.
pub(super) fn summarize(reason: &str) -> String {
    if let Some((_, phrase)) = PHRASES.iter().find(|(words, _)| reason.contains(words)) {
        return (*phrase).to_owned();
    }
    let code = ["non-zero exit (", "exit code "].iter().find_map(|words| {
        let (_, rest) = reason.split_once(words)?;
        rest.split(|c: char| !c.is_ascii_digit())
            .next()?
            .parse::<u8>()
            .ok()
    });
    code.map_or_else(
        || "the cause may quote a task, so see `shoal why`".to_owned(),
        |code| format!("a task exited with code {code}"),
    )
}

pub(super) fn public_reason(state: &State, reason: &Reason) -> String {
    match reason {
        Reason::NoSuitableNode(_)
        | Reason::NodeDown(_)
        | Reason::NodeRemoved(_)
        | Reason::NetworkFull { .. }
        | Reason::AttemptsExhausted { .. }
        | Reason::MinAvailable { .. }
        | Reason::Displacing { .. }
        | Reason::Displaced(_)
        | Reason::UnconfirmedWriter { .. }
        | Reason::StopWaits { .. }
        | Reason::HostRebooted
        | Reason::EngineRestarted
        | Reason::ContainerGone => text::reason(state, reason),
        Reason::WaitsFor { service, .. } => format!("waiting for {service}"),
        _ => summarize(&reason.to_string()),
    }
}

/// Makes a text one line of limited length.
pub(super) fn clip(text: &str) -> String {
    let mut chars = text.trim().chars().map(|c| if c.is_control() { ' ' } else { c });
    let mut line: String = chars.by_ref().take(REASON_CHARS_MAX).collect();
    line.extend(chars.next().map(|_| '…'));
    line
}

/// The cluster's environment values and secrets, and each word in them, such as the password in a URL.
pub(super) struct ConfidentialValues<'a>(BTreeSet<&'a [u8]>);

impl<'a> ConfidentialValues<'a> {
    pub(super) fn of(state: &'a State) -> Self {
        let variables = state.revisions().flat_map(|revision| {
            let container = &revision.template.container;
            let hooks = container.hooks.post_start.iter().chain(&container.hooks.pre_stop);
            container.env.iter().chain(hooks.flat_map(|hook| &hook.env))
        });
        let environment = variables.filter_map(|variable| Some(variable.split_once('=')?.1.as_bytes()));
        let versions = state.secrets().flat_map(|secret| &secret.versions);
        let secrets = versions.filter_map(|version| Some(&state.blob(&version.digest)?.bytes.0[..]));
        let values = environment.chain(secrets).flat_map(|value| {
            let words = value.split(|byte| byte.is_ascii_whitespace() || b"=:@/\"',;&".contains(byte));
            words
                .filter(|word| word.len() < FRAGMENT_BYTES)
                .chain([value.trim_ascii()])
        });
        Self(values.filter(|value| value.len() >= VALUE_BYTES_MIN).collect())
    }

    /// Replaces each value, and each long fragment of one, with `***`.
    pub(super) fn mask(&self, text: &str) -> String {
        let windows =
            || (VALUE_BYTES_MIN..=FRAGMENT_BYTES).flat_map(|size| text.as_bytes().windows(size).enumerate());
        let mut public: BTreeSet<&[u8]> = windows().map(|(_, window)| window).collect();
        for fragment in self
            .0
            .iter()
            .flat_map(|value| value.windows(value.len().min(FRAGMENT_BYTES)))
        {
            public.remove(fragment);
        }
        let mut is_hidden = vec![false; text.len()];
        for (start, window) in windows().filter(|(_, window)| !public.contains(window)) {
            is_hidden[start..start + window.len()].fill(true);
        }
        let mut masked = String::new();
        for (index, c) in text.char_indices() {
            if !is_hidden[index] {
                masked.push(c);
            } else if !masked.ends_with("***") {
                masked.push_str("***");
            }
        }
        masked
    }
}

//! Keeps `shoal why` from printing a reason twice.
//!
//! The health, the rollout, the tasks and the history of a service often end in the same reason. The managers send each
//! of them whole, because JSON and the dashboard use them singly.

use shoal_text::escape;

/// A shorter text is no longer than the reference to it.
const WORDS_MIN: usize = 3;

/// The sentences printed so far.
#[derive(Debug, Default)]
pub(super) struct PrintedReasons(Vec<String>);

impl PrintedReasons {
    /// Escapes a sentence, and replaces its final reason with `as above` if an earlier sentence ends in that reason.
    pub(super) fn shorten(&mut self, sentence: &str) -> String {
        let sentence = escape::line(sentence);
        let is_repeat = |start: &usize| {
            let reason = &sentence[*start..];
            let mut earlier = self.0.iter().map(|earlier| earlier.trim_end_matches(')'));
            reason.split(' ').count() >= WORDS_MIN
                && earlier.any(|earlier| earlier.ends_with(reason.trim_end_matches(')')))
        };
        let after_colons = sentence.match_indices(": ").map(|(index, _)| index + 2);
        let shortened = match std::iter::once(0).chain(after_colons).find(is_repeat) {
            Some(start) => format!("{}as above", &sentence[..start]),
            None => sentence.clone(),
        };
        self.0.push(sentence);
        shortened
    }

    /// Like [`Self::shorten`], but drops a repeated reason, and keeps the text before the first colon, which names a
    /// fact or an event.
    pub(super) fn shorten_detail(&mut self, line: &str) -> String {
        match line.split_once(": ") {
            Some((head, reason)) => {
                let line = format!("{}: {}", escape::line(head), self.shorten(reason));
                line.trim_end_matches(": as above").to_owned()
            }
            None => escape::line(line),
        }
    }
}

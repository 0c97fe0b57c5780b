//! Shows messages with their backticks as code, and with commands that reach the dashboard's cluster.
//!
//! Templates do not know the cluster. They leave a mark after each `shoal`, which [`TargetFlags`] replaces in the finished
//! HTML. Data cannot contain the mark, because it is escaped.

use std::fmt;

use askama::filters::{Escaper as _, Html, HtmlSafe};
use shoal_client::api::ClusterClient;
use shoal_client::exit::{self, ExitError};

const FLAGS_MARK: &str = "<!--flags-->";
/// The subcommands that do not act on the selected cluster.
const LOCAL_COMMANDS: [&str; 5] = ["ui", "context", "cluster create", "cluster init", "cluster join"];

/// The HTML of a message or a command.
pub(crate) struct Prose(String);

impl HtmlSafe for Prose {}

impl fmt::Display for Prose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Prose {
    pub(crate) fn new(message: impl AsRef<str>) -> Self {
        Self(map_parts(message.as_ref(), escape, |code| {
            format!("<code>{}</code>", Self::command(code))
        }))
    }

    pub(crate) fn command(command: impl AsRef<str>) -> Self {
        let command = command.as_ref();
        Self(match cluster_arguments(command) {
            Some(arguments) => format!("shoal {FLAGS_MARK}{}", escape(arguments)),
            None => escape(command),
        })
    }
}

/// The flags that select the dashboard's cluster, quoted for a shell and each followed by a space.
pub(crate) struct TargetFlags(String);

impl TargetFlags {
    pub(crate) fn of(cluster: &ClusterClient) -> Self {
        let flags = cluster.target_flags();
        Self(
            flags
                .iter()
                .map(|flag| shell_words::quote(flag).into_owned() + " ")
                .collect(),
        )
    }

    /// Adds the flags to the commands of all [`Prose`] in `html`.
    pub(crate) fn add_to_html(&self, html: &str) -> String {
        html.replace(FLAGS_MARK, &escape(&self.0))
    }

    /// Adds the flags to the commands of a message that the script will show.
    pub(crate) fn add_to_text(&self, message: &str) -> String {
        map_parts(message, str::to_owned, |code| match cluster_arguments(code) {
            Some(arguments) => format!("`shoal {}{arguments}`", self.0),
            None => format!("`{code}`"),
        })
    }

    pub(crate) fn add_to_error(&self, error: &anyhow::Error) -> anyhow::Error {
        ExitError::with(exit::from_error(error), self.add_to_text(&format!("{error:#}")))
    }
}

/// Converts the parts between two backticks with `code`, and the others with `text`.
fn map_parts(mut message: &str, text: impl Fn(&str) -> String, code: impl Fn(&str) -> String) -> String {
    let mut mapped = String::new();
    while let Some((before, rest)) = message.split_once('`')
        && let Some((quoted, after)) = rest.split_once('`')
    {
        mapped.extend([text(before), code(quoted)]);
        message = after;
    }
    mapped + &text(message)
}

/// Returns the arguments of a `shoal` command that acts on a cluster.
fn cluster_arguments(command: &str) -> Option<&str> {
    let arguments = command.strip_prefix("shoal ")?;
    let is_local = LOCAL_COMMANDS.iter().any(|local| {
        let rest = arguments.strip_prefix(*local);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    });
    (!is_local).then_some(arguments)
}

fn escape(text: &str) -> String {
    let mut html = String::new();
    // Writing to a string cannot fail.
    Html.write_escaped_str(&mut html, text).ok();
    html
}

#[cfg(test)]
mod tests {
    use super::*;

    fn production() -> TargetFlags {
        TargetFlags("--context prod ".to_owned())
    }

    #[test]
    fn shows_code_without_backticks_and_commands_with_the_context() {
        let html = |message: &str| production().add_to_html(&Prose::new(message).to_string());
        assert_eq!(
            html("set `image`, and see `shoal why web`"),
            "set <code>image</code>, and see <code>shoal --context prod why web</code>"
        );
        assert_eq!(html("restart `shoal ui`"), "restart <code>shoal ui</code>");
        assert_eq!(
            html("`<b>` <!--flags--> `cut"),
            "<code>&#60;b&#62;</code> &#60;!--flags--&#62; `cut"
        );
    }

    #[test]
    fn a_plain_message_keeps_its_backticks() {
        assert_eq!(
            production().add_to_text("`shoal cluster join-token worker`, then `shoal cluster join h1`"),
            "`shoal --context prod cluster join-token worker`, then `shoal cluster join h1`"
        );
    }
}

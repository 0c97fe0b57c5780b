//! Wire conversions for commands that run in a task's container: `exec` commands and lifecycle hooks.

use super::Invalid;
use super::checks::{list, optional, text, texts};
use crate::command::{CommandSpec, TerminalSize, Tie};
use crate::hook::{Hook, Hooks};
use crate::wire;

impl From<&CommandSpec> for wire::CommandSpec {
    fn from(spec: &CommandSpec) -> Self {
        Self {
            words: spec.words.clone(),
            env: spec.env.clone(),
            user: spec.user.clone(),
            directory: spec.directory.clone(),
            privileged: spec.privileged,
            input: spec.tie == Tie::InputAndOutput,
            terminal: spec.terminal.map(Into::into),
            detached: spec.tie == Tie::Nothing,
        }
    }
}

impl TryFrom<wire::CommandSpec> for CommandSpec {
    type Error = Invalid;
    fn try_from(spec: wire::CommandSpec) -> Result<Self, Invalid> {
        let tie = match (spec.input, spec.detached) {
            (false, false) => Tie::Output,
            (true, false) => Tie::InputAndOutput,
            (false, true) => Tie::Nothing,
            (true, true) => {
                let why = "a detached command has nobody's input: ask for one of the two";
                return Err(Invalid::new("detached", why));
            }
        };
        Ok(Self {
            words: program(spec.words)?,
            env: variables(spec.env)?,
            user: text(spec.user, "user")?,
            directory: text(spec.directory, "directory")?,
            privileged: spec.privileged,
            tie,
            terminal: optional(spec.terminal, "terminal")?,
        })
    }
}

fn program(words: Vec<String>) -> Result<Vec<String>, Invalid> {
    if words.first().is_none_or(String::is_empty) {
        return Err(Invalid::new("words", "names no program: say what to run"));
    }
    texts(words, "words")
}

fn variables(env: Vec<String>) -> Result<Vec<String>, Invalid> {
    let unnamed = |entry: &&String| entry.split('=').next().is_none_or(str::is_empty);
    if let Some(entry) = env.iter().find(unnamed) {
        let why = format!(
            "holds an entry without a name, of {} bytes: write NAME=value",
            entry.len()
        );
        return Err(Invalid::new("env", why));
    }
    texts(env, "env")
}

impl From<&Hooks> for wire::Hooks {
    fn from(hooks: &Hooks) -> Self {
        Self {
            post_start: hooks.post_start.iter().map(Into::into).collect(),
            pre_stop: hooks.pre_stop.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<wire::Hooks> for Hooks {
    type Error = Invalid;
    fn try_from(hooks: wire::Hooks) -> Result<Self, Invalid> {
        Ok(Self {
            post_start: list(hooks.post_start, "post_start")?,
            pre_stop: list(hooks.pre_stop, "pre_stop")?,
        })
    }
}

impl From<&Hook> for wire::Hook {
    fn from(hook: &Hook) -> Self {
        Self {
            words: hook.words.clone(),
            env: hook.env.clone(),
            user: hook.user.clone(),
            directory: hook.directory.clone(),
            privileged: hook.privileged,
        }
    }
}

impl TryFrom<wire::Hook> for Hook {
    type Error = Invalid;
    fn try_from(hook: wire::Hook) -> Result<Self, Invalid> {
        Ok(Self {
            words: program(hook.words)?,
            env: variables(hook.env)?,
            user: text(hook.user, "user")?,
            directory: text(hook.directory, "directory")?,
            privileged: hook.privileged,
        })
    }
}

impl From<TerminalSize> for wire::TerminalSize {
    fn from(size: TerminalSize) -> Self {
        Self {
            rows: size.rows.into(),
            columns: size.columns.into(),
        }
    }
}

impl TryFrom<wire::TerminalSize> for TerminalSize {
    type Error = Invalid;
    fn try_from(size: wire::TerminalSize) -> Result<Self, Invalid> {
        let short = |value: u32, field| {
            u16::try_from(value)
                .map_err(|_| Invalid::new(field, format!("is {value}: at most {} are taken", u16::MAX)))
        };
        Ok(Self {
            rows: short(size.rows, "rows")?,
            columns: short(size.columns, "columns")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::command::{CommandSpec, TerminalSize, Tie};
    use crate::wire;

    fn command() -> CommandSpec {
        CommandSpec {
            words: vec!["sh".to_owned(), "-c".to_owned(), "true".to_owned()],
            env: vec!["KEY=hunter2".to_owned(), "HOME".to_owned()],
            user: "1000:1000".to_owned(),
            directory: "/srv".to_owned(),
            privileged: true,
            tie: Tie::InputAndOutput,
            terminal: Some(TerminalSize {
                rows: 24,
                columns: 80,
            }),
        }
    }

    #[test]
    fn a_command_comes_back_as_it_was_and_shows_no_value_of_its_environment() {
        for tie in [Tie::Output, Tie::InputAndOutput, Tie::Nothing] {
            let command = CommandSpec { tie, ..command() };
            let sent = wire::CommandSpec::from(&command);
            assert!(!format!("{sent:?}{command:?}").contains("hunter2"));
            assert_eq!(CommandSpec::try_from(sent), Ok(command));
        }
    }

    #[test]
    fn what_cannot_run_is_refused_with_what_would_be_right() {
        let refused = |change: fn(&mut wire::CommandSpec)| {
            let mut sent = wire::CommandSpec::from(&command());
            change(&mut sent);
            CommandSpec::try_from(sent).unwrap_err().to_string()
        };
        assert!(refused(|sent| sent.words.clear()).starts_with("words: names no program"));
        assert!(refused(|sent| sent.detached = true).starts_with("detached: "));
        assert!(refused(|sent| sent.env.push("=x".to_owned())).ends_with("write NAME=value"));
        let size = refused(|sent| {
            sent.terminal = Some(wire::TerminalSize {
                rows: 70_000,
                columns: 1,
            })
        });
        assert_eq!(size, "terminal.rows: is 70000: at most 65535 are taken");
    }
}

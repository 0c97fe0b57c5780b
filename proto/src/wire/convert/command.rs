//! Wire conversions for commands that run in a task's container: `exec` commands and lifecycle hooks.

use super::InvalidField;
use super::checks::{list, optional, strings, text};
use crate::spec::command::{AttachMode, CommandSpec, TerminalSize};
use crate::spec::hook::{Hook, Hooks};
use crate::wire;

impl From<&CommandSpec> for wire::CommandSpec {
    fn from(spec: &CommandSpec) -> Self {
        Self {
            words: spec.argv.clone(),
            env: spec.env.clone(),
            user: spec.user.clone(),
            directory: spec.directory.clone(),
            privileged: spec.privileged,
            input: spec.attach == AttachMode::InputAndOutput,
            terminal: spec.terminal.map(Into::into),
            detached: spec.attach == AttachMode::Detached,
        }
    }
}

impl TryFrom<wire::CommandSpec> for CommandSpec {
    type Error = InvalidField;
    fn try_from(spec: wire::CommandSpec) -> Result<Self, InvalidField> {
        let attach_mode = match (spec.input, spec.detached) {
            (false, false) => AttachMode::Output,
            (true, false) => AttachMode::InputAndOutput,
            (false, true) => AttachMode::Detached,
            (true, true) => {
                let problem = "a detached command cannot read standard input: set either detached or input";
                return Err(InvalidField::new("detached", problem));
            }
        };
        Ok(Self {
            argv: command_args(spec.words)?,
            env: env_vars(spec.env)?,
            user: text(spec.user, "user")?,
            directory: text(spec.directory, "directory")?,
            privileged: spec.privileged,
            attach: attach_mode,
            terminal: optional(spec.terminal, "terminal")?,
        })
    }
}

fn command_args(words: Vec<String>) -> Result<Vec<String>, InvalidField> {
    if words.first().is_none_or(String::is_empty) {
        return Err(InvalidField::new("words", "is empty: specify a command to run"));
    }
    strings(words, "words")
}

fn env_vars(env: Vec<String>) -> Result<Vec<String>, InvalidField> {
    let unnamed = |entry: &&String| entry.split('=').next().is_none_or(str::is_empty);
    if let Some(entry) = env.iter().find(unnamed) {
        let problem = format!(
            "contains an entry of {} bytes without a name: write NAME=value",
            entry.len()
        );
        return Err(InvalidField::new("env", problem));
    }
    strings(env, "env")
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
    type Error = InvalidField;
    fn try_from(hooks: wire::Hooks) -> Result<Self, InvalidField> {
        Ok(Self {
            post_start: list(hooks.post_start, "post_start")?,
            pre_stop: list(hooks.pre_stop, "pre_stop")?,
        })
    }
}

impl From<&Hook> for wire::Hook {
    fn from(hook: &Hook) -> Self {
        Self {
            words: hook.argv.clone(),
            env: hook.env.clone(),
            user: hook.user.clone(),
            directory: hook.directory.clone(),
            privileged: hook.privileged,
        }
    }
}

impl TryFrom<wire::Hook> for Hook {
    type Error = InvalidField;
    fn try_from(hook: wire::Hook) -> Result<Self, InvalidField> {
        Ok(Self {
            argv: command_args(hook.words)?,
            env: env_vars(hook.env)?,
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
    type Error = InvalidField;
    fn try_from(size: wire::TerminalSize) -> Result<Self, InvalidField> {
        let to_u16 = |value: u32, field| {
            u16::try_from(value)
                .map_err(|_| InvalidField::new(field, format!("is {value}: the limit is {}", u16::MAX)))
        };
        Ok(Self {
            rows: to_u16(size.rows, "rows")?,
            columns: to_u16(size.columns, "columns")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::command::{AttachMode, CommandSpec, TerminalSize};
    use crate::wire;

    fn command() -> CommandSpec {
        CommandSpec {
            argv: vec!["sh".to_owned(), "-c".to_owned(), "true".to_owned()],
            env: vec!["KEY=hunter2".to_owned(), "HOME".to_owned()],
            user: "1000:1000".to_owned(),
            directory: "/srv".to_owned(),
            privileged: true,
            attach: AttachMode::InputAndOutput,
            terminal: Some(TerminalSize {
                rows: 24,
                columns: 80,
            }),
        }
    }

    #[test]
    fn round_trips_and_redacts_env_values() {
        for attach_mode in [
            AttachMode::Output,
            AttachMode::InputAndOutput,
            AttachMode::Detached,
        ] {
            let command = CommandSpec {
                attach: attach_mode,
                ..command()
            };
            let sent = wire::CommandSpec::from(&command);
            assert!(!format!("{sent:?}{command:?}").contains("hunter2"));
            assert_eq!(CommandSpec::try_from(sent), Ok(command));
        }
    }

    #[test]
    fn rejects_invalid_commands() {
        let error_for = |change: fn(&mut wire::CommandSpec)| {
            let mut sent = wire::CommandSpec::from(&command());
            change(&mut sent);
            CommandSpec::try_from(sent).unwrap_err().to_string()
        };
        assert!(
            error_for(|sent| sent.words.clear()).starts_with("words: is empty: specify a command to run")
        );
        assert!(error_for(|sent| sent.detached = true).starts_with("detached: "));
        assert!(error_for(|sent| sent.env.push("=x".to_owned())).ends_with("write NAME=value"));
        let size = error_for(|sent| {
            sent.terminal = Some(wire::TerminalSize {
                rows: 70_000,
                columns: 1,
            })
        });
        assert_eq!(size, "terminal.rows: is 70000: the limit is 65535");
    }
}

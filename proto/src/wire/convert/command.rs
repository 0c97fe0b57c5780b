//! Wire conversions for commands that run in a task's container: `exec` commands and lifecycle hooks.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire. `as b & c` sends it as two fields.
//! - `where check`: validates an incoming value.

use super::InvalidField;
use super::checks::{Checked, ensure};
use super::field::Convert;
use crate::spec::command::{AttachMode, CommandSpec, TerminalSize};
use crate::spec::hook::{Hook, Hooks};
use crate::wire;

messages! {
    CommandSpec = CommandSpec {
        attach as detached & input,
        argv as words where has_program,
        env where named_variables,
        user, directory, privileged, terminal,
    };
    TerminalSize = TerminalSize { rows where fits_u16, columns where fits_u16 };
    Hooks = Hooks { post_start, pre_stop };
    Hook = Hook {
        argv as words where has_program,
        env where named_variables,
        user, directory, privileged,
    };
}

impl From<TerminalSize> for wire::TerminalSize {
    fn from(size: TerminalSize) -> Self {
        Self::from(&size)
    }
}

/// Sent as the fields `detached` and `input`.
impl Convert<(bool, bool)> for AttachMode {
    fn to_wire(&self) -> (bool, bool) {
        (*self == Self::Detached, *self == Self::InputAndOutput)
    }

    fn from_wire((detached, input): (bool, bool), field: &str) -> Result<Self, InvalidField> {
        match (detached, input) {
            (false, false) => Ok(Self::Output),
            (false, true) => Ok(Self::InputAndOutput),
            (true, false) => Ok(Self::Detached),
            (true, true) => {
                let problem = "a detached command cannot read standard input: set either detached or input";
                Err(InvalidField::new(field, problem))
            }
        }
    }
}

fn has_program(argv: &[String]) -> Checked {
    let is_valid = argv.first().is_some_and(|program| !program.is_empty());
    ensure(is_valid, || "is empty: specify a command to run")
}

fn named_variables(env: &[String]) -> Checked {
    env.iter().try_for_each(|entry| {
        let bytes = entry.len();
        let problem = || format!("contains an entry of {bytes} bytes without a name: write NAME=value");
        ensure(!entry.is_empty() && !entry.starts_with('='), problem)
    })
}

fn fits_u16(value: &u32) -> Checked {
    let problem = || format!("is {value}: the limit is {}", u16::MAX);
    ensure(u16::try_from(*value).is_ok(), problem)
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

//! The flags of `service create` and `service update`, defined as one table.
//!
//! Each entry has a name, an example, help text and a function that edits a `ServiceSpec`. The clap parser,
//! the help output and the tests are all derived from the table. Flags are applied in table order, not in
//! command-line order.
//!
//! Docker flags that Shoal does not support are listed too, and fail with a reason. No flag is accepted and
//! then ignored.

mod container;
mod csv;
mod generic_resources;
mod health;
mod mounts;
mod network;
mod placement;
mod policy;
#[cfg(test)]
mod tests;

use anyhow::{Context as _, anyhow, bail};
use clap::{Arg, ArgAction, ArgMatches, Command};
pub(crate) use container::{set_env, set_env_from_file};
use shoal_proto::object::service::ServiceSpec;

use crate::exit::{Exit, ExitError};

/// The commands that accept a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlagScope {
    /// `service create`.
    Create,
    /// `service update`.
    Update,
    /// Both commands, under the same flag name.
    Both,
}

/// The action that a flag performs on a spec.
pub(crate) enum FlagAction {
    /// Edits the spec. Called once per value, in command-line order.
    Set(fn(&mut ServiceSpec, &str) -> anyhow::Result<()>),
    /// A boolean flag, given bare or with `=true` or `=false`.
    Switch(fn(&mut ServiceSpec, Switch)),
    /// An unsupported flag. The message gives the reason and an alternative.
    Unsupported(&'static str),
}

/// The value of a boolean flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Switch {
    /// `--flag` or `--flag=true`.
    True,
    /// `--flag=false`.
    False,
}

/// An entry of the flag table.
pub(crate) struct Flag {
    /// Long name, without the leading dashes.
    pub(crate) name: &'static str,
    /// Short name, if Docker has one.
    pub(crate) short: Option<char>,
    pub(crate) scope: FlagScope,
    /// A valid value, shown in the help and used by the tests.
    pub(crate) example: &'static str,
    /// One line of help text.
    pub(crate) help: &'static str,
    pub(crate) action: FlagAction,
}

impl Flag {
    pub(crate) const fn new(
        name: &'static str,
        scope: FlagScope,
        example: &'static str,
        help: &'static str,
        action: FlagAction,
    ) -> Self {
        Self {
            name,
            short: None,
            scope,
            example,
            help,
            action,
        }
    }

    pub(crate) const fn short(mut self, letter: char) -> Self {
        self.short = Some(letter);
        self
    }
}

/// Returns all flags in the order they are applied. Removals come before additions of the same kind.
pub(crate) fn all_flags() -> impl Iterator<Item = &'static Flag> {
    [
        container::FLAGS,
        health::FLAGS,
        mounts::FLAGS,
        network::FLAGS,
        placement::FLAGS,
        generic_resources::FLAGS,
        policy::FLAGS,
    ]
    .into_iter()
    .flatten()
    .copied()
    .flatten()
}

/// Returns the name and scope of each supported flag, for end-to-end tests.
pub fn supported() -> impl Iterator<Item = (&'static str, FlagScope)> {
    all_flags()
        .filter(|f| !matches!(f.action, FlagAction::Unsupported(_)))
        .map(|f| (f.name, f.scope))
}

fn applies_to(flag: &Flag, scope: FlagScope) -> bool {
    flag.scope == scope || flag.scope == FlagScope::Both
}

/// Adds the flags for `service create` or `service update` to a clap command.
#[must_use]
pub fn add_to(mut command: Command, scope: FlagScope) -> Command {
    for flag in all_flags().filter(|f| applies_to(f, scope)) {
        let mut arg = Arg::new(flag.name)
            .long(flag.name)
            .help(flag.help)
            .action(ArgAction::Append);
        if let Some(letter) = flag.short {
            arg = arg.short(letter);
        }
        arg = match flag.action {
            FlagAction::Switch(_) => arg
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_name("BOOL"),
            FlagAction::Set(_) | FlagAction::Unsupported(_) => {
                arg.num_args(1).value_name(flag.example).allow_hyphen_values(true)
            }
        };
        if matches!(flag.action, FlagAction::Unsupported(_)) {
            arg = arg.hide(true);
        }
        command = command.arg(arg);
    }
    command
}

/// Applies the parsed flags to `spec`, in table order.
///
/// # Errors
/// If a value is invalid or a flag is unsupported. The error names the flag.
pub fn apply(spec: &mut ServiceSpec, matches: &ArgMatches, scope: FlagScope) -> anyhow::Result<()> {
    for flag in all_flags().filter(|f| applies_to(f, scope)) {
        let Some(values) = matches.get_many::<String>(flag.name) else {
            continue;
        };
        for value in values {
            apply_one(spec, flag, value).with_context(|| format!("--{} {value}", flag.name))?;
        }
    }
    Ok(())
}

/// Returns true if any flag that edits the spec is present.
#[must_use]
pub fn any_present(matches: &ArgMatches, scope: FlagScope) -> bool {
    all_flags().any(|f| applies_to(f, scope) && matches.contains_id(f.name))
}

/// Returns true if any of the named flags is present.
#[must_use]
pub fn any_of(matches: &ArgMatches, names: &[&str]) -> bool {
    names.iter().any(|name| matches.contains_id(name))
}

fn apply_one(spec: &mut ServiceSpec, flag: &Flag, value: &str) -> anyhow::Result<()> {
    match flag.action {
        FlagAction::Set(set) => set(spec, value),
        FlagAction::Switch(set) => match value {
            "true" | "1" | "yes" => {
                set(spec, Switch::True);
                Ok(())
            }
            "false" | "0" | "no" => {
                set(spec, Switch::False);
                Ok(())
            }
            other => bail!("{other:?} is neither true nor false"),
        },
        FlagAction::Unsupported(reason) => bail!("{reason}"),
    }
}

/// Splits `KEY=VALUE`. The value may be empty, but the key may not.
pub(crate) fn parse_key_value(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() {
        return Err(ExitError::with(
            Exit::Usage,
            format!("{text:?}: a key is required before the =, as in zone=a"),
        ));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Removes all matching items from `list`. If there are none, returns an error that names `label`.
pub(crate) fn remove_from<T>(
    list: &mut Vec<T>,
    label: &str,
    matches: impl Fn(&T) -> bool,
) -> anyhow::Result<()> {
    let before = list.len();
    list.retain(|item| !matches(item));
    if list.len() == before {
        Err(anyhow!("the service has no {label}"))
    } else {
        Ok(())
    }
}

//! Command-line arguments shared by the agent and the manager.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::PathBuf;

use clap::error::ContextKind;
use clap::{Args, Command, Parser};
use shoal_identity::MACHINE_ID_FILE;
use shoal_proto::value::InvalidValue;

use crate::kind::DaemonKind;

/// Parses the command line, or exits. If an invalid value is from the environment, the error names the variable.
pub fn parse_or_exit<P: Parser>() -> P {
    P::try_parse().unwrap_or_else(|error| {
        let Some(variable) = invalid_variable(&P::command(), &error) else {
            error.exit()
        };
        eprintln!("{error}The value is from the environment variable {variable}: correct or unset it.");
        std::process::exit(error.exit_code())
    })
}

/// Returns the environment variable that holds the value that `error` rejects.
fn invalid_variable(command: &Command, error: &clap::Error) -> Option<String> {
    // The argument is formatted as `--flag <VALUE>`.
    let argument = error.get(ContextKind::InvalidArg)?.to_string();
    let flag = argument.strip_prefix("--")?.split(' ').next()?;
    let value = error.get(ContextKind::InvalidValue)?.to_string();
    let arguments = command.get_subcommands().flat_map(Command::get_arguments);
    arguments
        .filter(|argument| argument.get_long() == Some(flag))
        .filter_map(|argument| argument.get_env()?.to_str())
        .find(|variable| std::env::var(variable).is_ok_and(|set| set == value))
        .map(str::to_owned)
}

/// Host options
#[derive(Debug, Clone, Args)]
pub struct HostArgs {
    /// Directory for state and identity
    #[arg(
        long,
        env = "SHOAL_DATA_DIR",
        default_value = "/var/lib/shoal",
        value_name = "DIR"
    )]
    pub data_dir: PathBuf,
    /// Path of the host's machine-id file
    #[arg(long, env = "SHOAL_MACHINE_ID_FILE", default_value = MACHINE_ID_FILE, value_name = "FILE", hide = true)]
    pub machine_id_file: PathBuf,
    /// Name of this host (default: the system hostname)
    #[arg(long, env = "SHOAL_HOSTNAME", value_name = "NAME", hide = true)]
    pub hostname: Option<String>,
}

impl HostArgs {
    /// Returns the identity directory, which the agent and the manager of a host share.
    pub fn identity_dir(&self) -> PathBuf {
        self.data_dir.join("identity")
    }
}

/// Join token options
#[derive(Debug, Args)]
pub struct TokenArgs {
    /// Join token; prefer --token-file, standard input (`-`) or the environment
    #[arg(
        long,
        env = "SHOAL_TOKEN",
        hide_env_values = true,
        conflicts_with = "token_file"
    )]
    pub token: Option<String>,
    /// Read the join token from a file
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

/// An error from reading the join token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The token file cannot be read.
    #[error("token file {}", .path.display())]
    File {
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Standard input cannot be read.
    #[error("token from standard input")]
    StandardInput(#[source] io::Error),
    /// No token was given.
    #[error(
        "a join token is required (--token, --token-file, SHOAL_TOKEN, or `--token -` for standard input): \
         print one on a manager with `shoal cluster join-token {}`", .0.role()
    )]
    Missing(DaemonKind),
}

impl TokenArgs {
    /// Reads the token from a file, standard input (`-`), `--token` or the environment, and trims it. `kind`
    /// selects the role in the error message.
    ///
    /// Fails if no token was given or its source cannot be read.
    pub fn read(&self, kind: DaemonKind) -> Result<String, TokenError> {
        let text = match (&self.token, &self.token_file) {
            (_, Some(path)) => std::fs::read_to_string(path).map_err(|source| TokenError::File {
                path: path.clone(),
                source,
            })?,
            (Some(token), _) if token == "-" => {
                let mut text = String::new();
                io::stdin()
                    .read_to_string(&mut text)
                    .map_err(TokenError::StandardInput)?;
                text
            }
            (Some(token), _) => token.clone(),
            (None, None) => return Err(TokenError::Missing(kind)),
        };
        Ok(text.trim().to_owned())
    }
}

/// Parses a `KEY=VALUE` label.
///
/// Fails if the `=` is missing or the key is empty.
pub fn parse_label(text: &str) -> Result<(String, String), InvalidValue> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(InvalidValue(format!(
            "{text:?} is not a label: expected KEY=VALUE"
        ))),
    }
}

/// Collects labels into a map. For a repeated key, the last value wins.
pub fn label_map(labels: &[(String, String)]) -> BTreeMap<String, String> {
    labels.iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::{TokenArgs, TokenError, parse_label};
    use crate::kind::DaemonKind;

    #[test]
    fn token_file_is_trimmed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        std::fs::write(&file, "SHOAL-1\n").unwrap();
        let args = TokenArgs {
            token: None,
            token_file: Some(file),
        };
        assert_eq!(args.read(DaemonKind::Agent).unwrap(), "SHOAL-1");
    }

    #[test]
    fn missing_token_error_names_the_join_token_command() {
        let no_token = TokenArgs {
            token: None,
            token_file: None,
        };
        let message = |kind| no_token.read(kind).unwrap_err().to_string();
        assert!(message(DaemonKind::Agent).ends_with("`shoal cluster join-token worker`"));
        assert!(message(DaemonKind::Manager).ends_with("`shoal cluster join-token manager`"));
    }

    #[test]
    fn missing_token_file_error_names_the_path() {
        let args = TokenArgs {
            token: None,
            token_file: Some("/nowhere/token".into()),
        };
        let error = args.read(DaemonKind::Agent).unwrap_err();
        assert_matches!(error, TokenError::File { .. });
        assert_eq!(error.to_string(), "token file /nowhere/token");
    }

    #[test]
    fn label_requires_a_key() {
        assert_eq!(parse_label("a=b=c").unwrap(), ("a".to_owned(), "b=c".to_owned()));
        assert!(parse_label("=b").is_err() && parse_label("a").is_err());
    }
}

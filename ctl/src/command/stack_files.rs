//! The flags that select a stack's Compose files, loading them with diagnostics, and `shoal stack check`.
//! Works offline.

use std::io::{IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};

use crate::compose::build::Images;
use crate::compose::finding::Level;
use crate::compose::interpolate::Unset;
use crate::compose::run::Outside;
use crate::compose::{self, Input, Loaded, Options, Report};
use crate::exit::{Ends, Exit};
use crate::render::diagnostic::{self, Style};
use crate::render::output::{Format, FormatArgs, say};

/// Maximum number of bytes read from standard input.
const STDIN_BYTES_MAX: u64 = 4 << 20;

/// Flags that select and load Compose files.
#[derive(Debug, Clone, Args)]
pub struct FileArgs {
    /// Compose file, or - for standard input; multiple files are merged in order. Defaults to COMPOSE_FILE,
    /// or else compose.yaml, docker-compose.yml or docker-stack.yml in the current directory
    #[arg(
        short = 'c',
        long = "compose-file",
        value_name = "FILE",
        value_delimiter = ',',
        value_hint = ValueHint::FilePath
    )]
    files: Vec<PathBuf>,
    /// Environment file to read instead of the .env next to the first Compose file
    #[arg(long = "env-file", value_name = "FILE", value_hint = ValueHint::FilePath)]
    env_files: Vec<PathBuf>,
    /// Base directory for relative paths; defaults to the directory of the first Compose file
    #[arg(long, value_name = "FOLDER", value_hint = ValueHint::DirPath)]
    project_directory: Option<PathBuf>,
    /// Profile to enable, in addition to those in COMPOSE_PROFILES
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
    /// Allow include: to reference files outside the project directory
    #[arg(long)]
    include_outside: bool,
    /// Build the images of services that have build:, using the local Docker
    #[arg(long)]
    build: bool,
    /// Treat warnings, such as an unset variable, as errors
    #[arg(long)]
    strict: bool,
}

/// Arguments of `stack check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    output: FormatArgs,
    /// Stack name, used to check the length of full object names
    stack: Option<String>,
}

impl FileArgs {
    /// Loads the files and prints their diagnostics to standard error.
    ///
    /// # Errors
    /// Fails if the files are invalid or standard input cannot be read.
    pub(crate) fn load(&self, stack: Option<String>) -> anyhow::Result<Loaded> {
        let outcome = self.outcome(stack)?;
        let report = match &outcome {
            Ok(loaded) => &loaded.report,
            Err(report) => report,
        };
        anstream::eprint!("{}", diagnostic::text(&report.sources, &report.findings, style()));
        outcome.map_err(|_| invalid("the file cannot be deployed; nothing has changed"))
    }

    /// Loads the files without printing. With `--strict`, warnings become errors.
    fn outcome(&self, stack: Option<String>) -> anyhow::Result<Result<Loaded, Box<Report>>> {
        let outcome = compose::load(&self.options(stack)?);
        if !self.strict {
            return Ok(outcome);
        }
        let strict = |mut report: Box<Report>| {
            report.findings.refuse_warnings();
            report
        };
        Ok(match outcome {
            Ok(loaded) if loaded.report.findings.count(Level::Warning) > 0 => {
                Err(strict(Box::new(loaded.report)))
            }
            outcome => outcome.map_err(strict),
        })
    }

    /// Returns whether any file was given with `-c`.
    pub(crate) fn is_any_named(&self) -> bool {
        !self.files.is_empty()
    }

    /// Rejects the flags that only apply to Compose files. For commands that can run without a file and would
    /// otherwise ignore them.
    ///
    /// # Errors
    /// Returns a usage error that names the first such flag.
    pub(crate) fn check_none_meant(&self) -> anyhow::Result<()> {
        let said = [
            ("--env-file", !self.env_files.is_empty()),
            ("--project-directory", self.project_directory.is_some()),
            ("--profile", !self.profiles.is_empty()),
            ("--include-outside", self.include_outside),
            ("--build", self.build),
            ("--strict", self.strict),
        ];
        let first = said.into_iter().find(|(_, given)| *given);
        first.map_or(Ok(()), |(option, _)| Err(needs_file(option)))
    }

    fn options(&self, stack: Option<String>) -> anyhow::Result<Options> {
        let files = self.files.iter();
        if files.clone().filter(|file| file.as_os_str() == "-").count() > 1 {
            return Err(invalid("standard input can be read once: give -c - one time"));
        }
        let files = files.map(|path| input(path)).collect::<anyhow::Result<_>>()?;
        Ok(Options {
            files,
            project_dir: self.project_directory.clone(),
            // Skip variables that are not valid UTF-8, because they cannot be interpolated into the file.
            env: std::env::vars_os()
                .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
                .collect(),
            env_files: self.env_files.clone(),
            stack_name: stack,
            profiles: self.profiles.clone(),
            unset: if self.strict { Unset::Refuse } else { Unset::Warn },
            images: if self.build { Images::Built } else { Images::Named },
            outside: if self.include_outside {
                Outside::Allow
            } else {
                Outside::Refuse
            },
        })
    }
}

/// Returns the usage error for a flag that requires `-c`.
pub(super) fn needs_file(option: &str) -> anyhow::Error {
    invalid(&format!("{option} is about a file: name one with -c"))
}

fn invalid(message: &str) -> anyhow::Error {
    Ends::with(Exit::Usage, message)
}

fn input(path: &Path) -> anyhow::Result<Input> {
    if path.as_os_str() != "-" {
        return Ok(Input::File(path.to_owned()));
    }
    let mut text = String::new();
    let read = std::io::stdin()
        .lock()
        .take(STDIN_BYTES_MAX)
        .read_to_string(&mut text);
    match read {
        Ok(_) => Ok(Input::Text("<stdin>".to_owned(), text)),
        Err(error) => Err(invalid(&format!(
            "cannot read a file from standard input: {error}"
        ))),
    }
}

fn style() -> Style {
    if std::io::stderr().is_terminal() {
        Style::Colour
    } else {
        Style::Plain
    }
}

/// Runs `stack check`: validates the files and prints the diagnostics.
///
/// # Errors
/// Fails with [`Exit::Usage`] if the files are invalid.
pub(crate) fn check(args: &CheckArgs) -> anyhow::Result<Exit> {
    if args.output.format == Format::Table {
        let loaded = args.files.load(args.stack.clone())?;
        let services = match loaded.model.services.len() {
            1 => "1 service".to_owned(),
            count => format!("{count} services"),
        };
        say(&format!("{} can be deployed: {services}\n", loaded.stack));
        return Ok(Exit::Done);
    }
    let outcome = args.files.outcome(args.stack.clone())?;
    let valid = outcome.is_ok();
    let report: Report = match outcome {
        Ok(loaded) => loaded.report,
        Err(report) => *report,
    };
    for finding in diagnostic::json(&report.sources, &report.findings) {
        say(&format!("{}\n", serde_json::to_string(&finding)?));
    }
    Ok(if valid { Exit::Done } else { Exit::Usage })
}

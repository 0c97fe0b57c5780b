//! The flags that select a stack's Compose files, loading them with diagnostics, and `shoal stack check`.
//! Works offline.

use std::io::{IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};
use shoal_client::exit::{Exit, usage_error};
use shoal_compose::build::ImageSource;
use shoal_compose::diagnostic::{self, ColorMode};
use shoal_compose::finding::Severity;
use shoal_compose::load::interpolate::UnsetPolicy;
use shoal_compose::load::outline::{self, Declared, Outline};
use shoal_compose::load::process_env;
use shoal_compose::load::state::ExternalIncludes;
use shoal_compose::{ComposeInput, Findings, LoadOptions, LoadReport, LoadedStack};
use shoal_terminal::render::output::{Format, FormatArgs, print_line, write_stdout};
use shoal_text::escape;
use shoal_text::words::count_of;

use crate::command::warn;

/// Maximum number of bytes read from standard input.
const STDIN_BYTES_MAX: u64 = 4 << 20;
const UNDEPLOYABLE: &str = "the file cannot be deployed until the errors above are resolved";

/// Flags that locate the files of a Compose project.
#[derive(Debug, Clone, Args)]
pub struct ProjectFileArgs {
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
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    project_directory: Option<PathBuf>,
}

/// Flags that select and load Compose files.
#[derive(Debug, Clone, Args)]
pub struct ComposeFileArgs {
    #[command(flatten)]
    project: ProjectFileArgs,
    /// Profile to enable, in addition to those in COMPOSE_PROFILES
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
    /// Allow include: to reference files outside the project directory
    #[arg(long)]
    include_outside: bool,
    /// Build the images of services that have build:, using the local Docker; a deploy uploads those that have no
    /// image:. Without this flag, a deploy keeps the images that were uploaded
    #[arg(long)]
    build: bool,
    /// Treat warnings, such as an unset variable, as errors
    #[arg(long)]
    strict: bool,
}

/// Arguments of `stack check`.
#[derive(Debug, Args)]
pub struct StackCheckArgs {
    #[command(flatten)]
    files: ComposeFileArgs,
    #[command(flatten)]
    output: FormatArgs,
    /// Stack name, used to check the length of full object names
    stack: Option<String>,
}

/// Returns the stack that a deploy with these environment files selects in this directory, and the doubts about its
/// name. A project whose files cannot be read counts as none.
pub(crate) fn current_project(env_files: Vec<PathBuf>) -> Option<(String, Vec<String>)> {
    let options = LoadOptions {
        env: process_env(),
        env_files,
        ..LoadOptions::default()
    };
    let mut doubts = Vec::new();
    let name = outline::find(&options, &mut doubts).ok()??.name;
    Some((name, doubts))
}

/// Prints the doubts about the stack's name. With `must_be_certain`, they are errors.
fn find_outline(options: &LoadOptions, must_be_certain: bool) -> anyhow::Result<Option<Outline<'_>>> {
    let mut doubts = Vec::new();
    let found = outline::find(options, &mut doubts);
    warn(&doubts);
    match found {
        Ok(found) if doubts.is_empty() || !must_be_certain => return Ok(found),
        Ok(_) => {}
        Err(report) => print_report(&report),
    }
    Err(usage_error(
        "cannot read the stack's name: fix the problems above, or pass it with -p",
    ))
}

impl ProjectFileArgs {
    /// Returns `stack` or the name that a deploy would choose without it, or `None` outside a project.
    pub(crate) fn stack_name(&self, stack: Option<String>) -> anyhow::Result<Option<String>> {
        let options = self.load_options(stack)?;
        Ok(find_outline(&options, false)?.map(|project| project.name))
    }

    /// Returns the stack that a command may change, and the objects in its files if those are readable.
    ///
    /// Fails outside a project, and if the name is in doubt, because the default name may be another stack's.
    pub(crate) fn stack_to_change(
        &self,
        stack: Option<String>,
    ) -> anyhow::Result<(String, Option<Declared>)> {
        let options = self.load_options(stack)?;
        let project = find_outline(&options, options.stack_name.is_none())?.ok_or_else(|| {
            usage_error("this directory has no Compose file: name a stack from `shoal stack ls` with -p")
        })?;
        let declared = project.declared();
        Ok((project.name, declared))
    }

    fn load_options(&self, stack: Option<String>) -> anyhow::Result<LoadOptions> {
        let files = self.files.iter();
        if files.clone().filter(|file| file.as_os_str() == "-").count() > 1 {
            return Err(usage_error(
                "standard input can only be read once: do not repeat -c -",
            ));
        }
        let files = files.map(|path| input(path)).collect::<anyhow::Result<_>>()?;
        Ok(LoadOptions {
            files,
            project_dir: self.project_directory.clone(),
            env: process_env(),
            env_files: self.env_files.clone(),
            stack_name: stack,
            ..LoadOptions::default()
        })
    }
}

impl ComposeFileArgs {
    /// Loads the files and prints their diagnostics to standard error.
    ///
    /// Fails if the files are invalid or standard input cannot be read.
    pub(super) fn load(&self, stack: Option<String>) -> anyhow::Result<LoadedStack> {
        self.load_offline(&self.load_options(stack)?)
    }

    /// Like [`Self::load`], for a project whose containers already run. Without `--build`, every service needs `image:`.
    pub(crate) fn load_for_move(&self, stack: Option<String>) -> anyhow::Result<LoadedStack> {
        let mut options = self.load_options(stack)?;
        if !self.build {
            options.images = ImageSource::Registry;
        }
        self.load_offline(&options)
    }

    fn load_offline(&self, options: &LoadOptions) -> anyhow::Result<LoadedStack> {
        let loaded = self.load_with(options)?;
        for volume in &loaded.model.data_volumes {
            anstream::eprintln!("note: {}", escape::line(&super::data::describe(volume)));
        }
        Ok(loaded)
    }

    /// Like [`Self::load`], but leaves the findings about local paths to the caller, who can compare them with the
    /// cluster.
    pub(super) fn load_for_cluster(&self, stack: Option<String>) -> anyhow::Result<LoadedStack> {
        self.load_with(&LoadOptions {
            defers_local_paths: true,
            ..self.load_options(stack)?
        })
    }

    /// Prints further findings about the loaded files. Fails if they prevent a deploy.
    pub(super) fn report(&self, loaded: &LoadedStack, mut findings: Findings) -> anyhow::Result<()> {
        if self.strict {
            findings.promote_warnings();
        }
        anstream::eprint!(
            "{}",
            diagnostic::text(&loaded.report.sources, &findings, color_mode())
        );
        findings
            .can_deploy()
            .then_some(())
            .ok_or_else(|| usage_error(UNDEPLOYABLE))
    }

    fn load_with(&self, options: &LoadOptions) -> anyhow::Result<LoadedStack> {
        let result = self.try_load(options);
        let report = match &result {
            Ok(loaded) => &loaded.report,
            Err(report) => report,
        };
        print_report(report);
        let loaded = result.map_err(|_| usage_error(UNDEPLOYABLE))?;
        for note in super::notes::collect(&loaded.model) {
            anstream::eprintln!("note: {}", escape::line(&note));
        }
        Ok(loaded)
    }

    /// Loads the files without printing. With `--strict`, warnings become errors.
    fn try_load(&self, options: &LoadOptions) -> Result<LoadedStack, Box<LoadReport>> {
        let result = shoal_compose::load(options);
        if !self.strict {
            return result;
        }
        let promote_warnings = |mut report: Box<LoadReport>| {
            report.findings.promote_warnings();
            report
        };
        match result {
            Ok(loaded) if loaded.report.findings.count(Severity::Warning) > 0 => {
                Err(promote_warnings(Box::new(loaded.report)))
            }
            result => result.map_err(promote_warnings),
        }
    }

    /// Returns whether `--build` was given.
    pub(super) const fn has_build_flag(&self) -> bool {
        self.build
    }

    /// Returns whether any file was given with `-c`.
    pub(crate) fn has_files(&self) -> bool {
        !self.project.files.is_empty()
    }

    /// Rejects the flags that only apply to Compose files. For commands that can run without a file and would
    /// otherwise ignore them.
    ///
    /// Returns a usage error that names the first such flag.
    pub(crate) fn reject_file_flags(&self) -> anyhow::Result<()> {
        let flags = [
            ("--env-file", !self.project.env_files.is_empty()),
            ("--project-directory", self.project.project_directory.is_some()),
            ("--profile", !self.profiles.is_empty()),
            ("--include-outside", self.include_outside),
            ("--build", self.build),
            ("--strict", self.strict),
        ];
        let first = flags.into_iter().find(|(_, given)| *given);
        first.map_or(Ok(()), |(option, _)| Err(requires_file_error(option)))
    }

    fn load_options(&self, stack: Option<String>) -> anyhow::Result<LoadOptions> {
        Ok(LoadOptions {
            profiles: self.profiles.clone(),
            unset: if self.strict {
                UnsetPolicy::Error
            } else {
                UnsetPolicy::Warn
            },
            images: if self.build {
                ImageSource::Built
            } else {
                ImageSource::Deployed
            },
            external_includes: if self.include_outside {
                ExternalIncludes::Allow
            } else {
                ExternalIncludes::Deny
            },
            ..self.project.load_options(stack)?
        })
    }
}

/// Returns the usage error for a flag that requires `-c`.
pub(super) fn requires_file_error(option: &str) -> anyhow::Error {
    usage_error(format!("{option} requires a Compose file: specify one with -c"))
}

/// Converts a `-c` argument to an input. For `-`, reads standard input.
fn input(path: &Path) -> anyhow::Result<ComposeInput> {
    if path.as_os_str() != "-" {
        return Ok(ComposeInput::File(path.to_owned()));
    }
    let mut text = String::new();
    let read = std::io::stdin()
        .lock()
        .take(STDIN_BYTES_MAX)
        .read_to_string(&mut text);
    match read {
        Ok(_) => Ok(ComposeInput::Text("<stdin>".to_owned(), text)),
        Err(error) => Err(usage_error(format!(
            "cannot read a file from standard input: {error}"
        ))),
    }
}

fn print_report(report: &LoadReport) {
    anstream::eprint!(
        "{}",
        diagnostic::text(&report.sources, &report.findings, color_mode())
    );
}

fn color_mode() -> ColorMode {
    if std::io::stderr().is_terminal() {
        ColorMode::Colour
    } else {
        ColorMode::Plain
    }
}

/// Runs `stack check`: validates the files and prints the diagnostics.
///
/// Fails with [`Exit::Usage`] if the files are invalid.
pub(crate) fn check(args: &StackCheckArgs) -> anyhow::Result<Exit> {
    if args.output.format == Format::Table {
        let loaded = args.files.load(args.stack.clone())?;
        let services = count_of(loaded.model.services.len() as u64, "service");
        write_stdout(&format!("{} can be deployed: {services}\n", loaded.stack));
        return Ok(Exit::Success);
    }
    let outcome = args.files.try_load(&args.files.load_options(args.stack.clone())?);
    let valid = outcome.is_ok();
    let report: LoadReport = match outcome {
        Ok(loaded) => loaded.report,
        Err(report) => *report,
    };
    for finding in diagnostic::json(&report.sources, &report.findings) {
        print_line(serde_json::to_string(&finding)?);
    }
    Ok(if valid { Exit::Success } else { Exit::Usage })
}

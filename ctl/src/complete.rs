//! Shell completion.
//!
//! The shell scripts pass the current command line to the hidden command `shoal __complete`, which prints the
//! candidates:
//!
//! 1. `line` parses the partial command line. Subcommands, options and enumerated values come from the clap
//!    definition.
//! 2. `value_source` maps the argument at the cursor to a further source of values: files, directories or object
//!    names.
//! 3. Object names are fetched from a manager, and context names from the local configuration.
//!
//! Completion runs while the user types, so it uses short timeouts and never prints an error. If no manager
//! responds, the object names are left out.

mod line;
mod script;
mod value_source;

use std::path::PathBuf;
use std::time::Duration;

use clap::Command;
pub use script::Shell;
use shoal_client::api::{ClusterClient, ConnectTarget, Freshness, NameQuery, ObjectName};
use shoal_client::context::ContextStore;
use shoal_compose::load::{ComposeInput, LoadOptions, outline, process_env};
use shoal_text::words::natural_cmp;
use tokio::time::timeout;

use self::line::PartialCommandLine;
use self::value_source::{NameSet, ValueSource};

/// Timeouts for fetching names from a manager.
#[derive(Debug, Clone, Copy)]
pub struct CompletionTimeouts {
    pub connect: Duration,
    /// Timeout for the whole lookup, including the connection.
    pub total: Duration,
}

impl Default for CompletionTimeouts {
    /// The defaults are short, so that the shell does not appear to hang.
    fn default() -> Self {
        Self {
            connect: Duration::from_millis(300),
            total: Duration::from_secs(1),
        }
    }
}

/// The settings that completion uses to reach a manager.
#[derive(Debug, Clone)]
pub struct CompletionEnv {
    /// The saved contexts, or `None` if the user has no home directory.
    pub contexts: Option<ContextStore>,
    /// The value of `SHOAL_HOST`, used if the command line has no `--host`.
    pub host: Option<String>,
    /// Timeouts for the requests to the manager.
    pub timeouts: CompletionTimeouts,
}

/// A completion candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Candidate {
    /// The full text of the completed argument.
    word: String,
    /// A short description; may be empty.
    description: String,
}

/// An instruction to the shell that accompanies the candidates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Directive {
    /// Append a space after the completed argument, as usual.
    None,
    /// Append no space, because the argument continues.
    NoSpace,
    /// Use the shell's own file completion.
    Files,
    /// Use the shell's own directory completion.
    Directories,
}

/// Returns the output of `shoal __complete`.
///
/// `words` are the arguments after the program name, up to and including the one at the cursor, which may be
/// empty.
///
/// The output has one line per candidate: `WORD` or `WORD<tab>DESCRIPTION`. A line that starts with a colon
/// is a directive to the shell: `:files`, `:folders` or `:nospace`.
pub async fn complete(command: Command, words: &[String], env: &CompletionEnv) -> String {
    let mut command = command;
    command.build();
    let line = PartialCommandLine::parse(&command, words);
    let mut candidates = line.static_candidates();
    let mut directive = Directive::None;
    match line.value_source(project_name) {
        ValueSource::None => {}
        ValueSource::Files => directive = Directive::Files,
        ValueSource::Directories => directive = Directive::Directories,
        ValueSource::Names(set) => {
            if matches!(set, NameSet::ScaleSpecs(_)) {
                directive = Directive::NoSpace;
            }
            candidates.extend(name_candidates(&set, &line, env).await);
        }
    }
    render(&candidates, directive)
}

fn project_name(mut options: LoadOptions) -> Option<String> {
    options.env = process_env();
    // Reading `/dev/stdin` would block the shell.
    options.env_files.retain(|path| path.is_file());
    options
        .files
        .retain(|file| matches!(file, ComposeInput::File(path) if path.is_file()));
    Some(outline::find(&options, &mut Vec::new()).ok()??.name)
}

fn render(candidates: &[Candidate], directive: Directive) -> String {
    let mut out = match directive {
        Directive::None => String::new(),
        Directive::NoSpace => ":nospace\n".to_owned(),
        Directive::Files => ":files\n".to_owned(),
        Directive::Directories => ":folders\n".to_owned(),
    };
    for Candidate { word, description } in candidates {
        // Skip candidates that would break the line format or look like a directive.
        if word.contains(char::is_control) || word.starts_with(':') {
            continue;
        }
        let description = description.lines().next().unwrap_or_default().replace('\t', " ");
        out.push_str(word);
        if !description.is_empty() {
            out.push('\t');
            out.push_str(&description);
        }
        out.push('\n');
    }
    out
}

/// Returns the object names that start with the typed text. Falls back to ids if no name matches.
async fn name_candidates(
    set: &NameSet,
    line: &PartialCommandLine<'_>,
    env: &CompletionEnv,
) -> Vec<Candidate> {
    let mut names = names(set, line, env).await;
    names.retain(|entry| !line.is_given(&entry.name) && !line.is_given(&entry.id));
    let candidate = |word: &str, description: String| Candidate {
        word: format!("{}{word}{}", line.value_prefix(), set.suffix()),
        description,
    };
    let has_prefix = |word: &str| !word.is_empty() && word.starts_with(line.typed());
    let by_name = names.iter().filter(|entry| has_prefix(&entry.name));
    let mut candidates: Vec<Candidate> = by_name
        .map(|entry| candidate(&entry.name, entry.description.clone()))
        .collect();
    if candidates.is_empty() && !line.typed().is_empty() {
        let by_id = names.iter().filter(|entry| has_prefix(&entry.id));
        let description = |entry: &ObjectName| format!("{} {}", entry.name, entry.description);
        candidates.extend(by_id.map(|entry| candidate(&entry.id, description(entry))));
    }
    candidates.sort_by(|a, b| natural_cmp(&a.word, &b.word));
    candidates.dedup_by(|a, b| a.word == b.word);
    candidates
}

/// Returns all names in the set: local contexts, or cluster objects fetched from a manager.
async fn names(set: &NameSet, line: &PartialCommandLine<'_>, env: &CompletionEnv) -> Vec<ObjectName> {
    let queries = set.object_types();
    // Only contexts have no object type.
    if queries.is_empty() {
        return context_names(env.contexts.as_ref());
    }
    let mut fetched = Vec::new();
    // On timeout, use the names received so far.
    let fetch = fetch_names(&queries, line, env, &mut fetched);
    timeout(env.timeouts.total, fetch).await.ok();
    fetched
}

/// Connects to a manager and appends its object names to `fetched`. Returns `None` if it cannot connect.
/// Errors are discarded, because completion cannot display them.
async fn fetch_names(
    queries: &[NameQuery],
    line: &PartialCommandLine<'_>,
    env: &CompletionEnv,
    fetched: &mut Vec<ObjectName>,
) -> Option<()> {
    let host = line.host().or(env.host.as_deref());
    let target = match &env.contexts {
        Some(contexts) => ConnectTarget::find_in(contexts, host, line.context()).ok()?,
        None => ConnectTarget::Socket(PathBuf::from(host?.strip_prefix("unix://")?)),
    };
    let connecting = ClusterClient::connect(target, Freshness::BestEffort);
    let mut cluster = timeout(env.timeouts.connect, connecting).await.ok()?.ok()?;
    for query in queries {
        fetched.extend(cluster.names(query).await.unwrap_or_default());
    }
    Some(())
}

fn context_names(contexts: Option<&ContextStore>) -> Vec<ObjectName> {
    let Some(contexts) = contexts else {
        return Vec::new();
    };
    let current = contexts.current();
    let name = |name: String| {
        let is_current = current.as_deref() == Some(name.as_str());
        ObjectName {
            description: if is_current { "current" } else { "" }.to_owned(),
            id: String::new(),
            name,
        }
    };
    let names = contexts.names().unwrap_or_default();
    names.into_iter().map(name).collect()
}

#[cfg(test)]
pub mod tests;

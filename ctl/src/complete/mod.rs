//! Shell completion.
//!
//! The shell scripts pass the current command line to the hidden command `shoal __complete`, which prints the
//! candidates:
//!
//! 1. `line` parses the partial command line. Subcommands, options and enumerated values come from the clap
//!    definition.
//! 2. `wants` maps the argument at the cursor to a further source of values: files, directories or object
//!    names.
//! 3. Object names are fetched from a manager, and context names from the local configuration.
//!
//! Completion runs while the user types, so it uses short timeouts and never prints an error. If no manager
//! responds, the object names are left out.

mod line;
#[cfg(test)]
mod line_test;
#[cfg(test)]
mod live_test;
#[cfg(test)]
mod manager_test;
mod script;
mod wants;

use std::path::PathBuf;
use std::time::Duration;

use clap::Command;
pub use script::Shell;
use tokio::time::timeout;

use self::line::Line;
use self::wants::{Kind, Want};
use crate::client::{Cluster, Freshness, Name, Named, Target};
use crate::context::Contexts;
use crate::render::table::natural;

/// Timeouts for fetching names from a manager.
#[derive(Debug, Clone, Copy)]
pub struct Patience {
    /// Timeout for connecting.
    pub connect: Duration,
    /// Timeout for the whole lookup, including the connection.
    pub all: Duration,
}

impl Default for Patience {
    /// The defaults are short, so that the shell does not appear to hang.
    fn default() -> Self {
        Self {
            connect: Duration::from_millis(300),
            all: Duration::from_secs(1),
        }
    }
}

/// The settings that completion uses to reach a manager.
#[derive(Debug, Clone)]
pub struct Surroundings {
    /// The saved contexts, or `None` if the user has no home directory.
    pub contexts: Option<Contexts>,
    /// The value of `SHOAL_HOST`, used if the command line has no `--host`.
    pub host: Option<String>,
    /// Timeouts for the requests to the manager.
    pub patience: Patience,
}

/// A completion candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Candidate {
    /// The full text of the completed argument.
    word: String,
    /// A short description; may be empty.
    about: String,
}

/// An instruction to the shell that accompanies the candidates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Manner {
    /// Append a space after the completed argument, as usual.
    Plain,
    /// Append no space, because the argument continues.
    Open,
    /// Use the shell's own file completion.
    Files,
    /// Use the shell's own directory completion.
    Folders,
}

/// Returns the output of `shoal __complete`.
///
/// `words` are the arguments after the program name, up to and including the one at the cursor, which may be
/// empty.
///
/// The output has one line per candidate: `WORD` or `WORD<tab>DESCRIPTION`. A line that starts with a colon
/// is a directive to the shell: `:files`, `:folders` or `:nospace`.
pub async fn answer(command: Command, words: &[String], around: &Surroundings) -> String {
    let mut command = command;
    command.build();
    let line = Line::read(&command, words);
    let (mut found, mut manner) = (line.offers(), Manner::Plain);
    match line.want() {
        Want::Nothing => {}
        Want::Files => manner = Manner::Files,
        Want::Folders => manner = Manner::Folders,
        Want::Live(kind) => {
            if matches!(kind, Kind::Scales(_)) {
                manner = Manner::Open;
            }
            found.extend(live(&kind, &line, around).await);
        }
    }
    print(&found, manner)
}

fn print(found: &[Candidate], manner: Manner) -> String {
    let mut out = match manner {
        Manner::Plain => String::new(),
        Manner::Open => ":nospace\n".to_owned(),
        Manner::Files => ":files\n".to_owned(),
        Manner::Folders => ":folders\n".to_owned(),
    };
    for Candidate { word, about } in found {
        // Skip candidates that would break the line format or look like a directive.
        if word.contains(char::is_control) || word.starts_with(':') {
            continue;
        }
        let about = about.lines().next().unwrap_or_default().replace('\t', " ");
        out.push_str(word);
        if !about.is_empty() {
            out.push('\t');
            out.push_str(&about);
        }
        out.push('\n');
    }
    out
}

/// Returns the object names that start with the typed text. Falls back to ids if no name matches.
async fn live(kind: &Kind, line: &Line<'_>, around: &Surroundings) -> Vec<Candidate> {
    let mut names = names(kind, line, around).await;
    names.retain(|known| !line.is_given(&known.name) && !line.is_given(&known.id));
    let candidate = |word: &str, about: String| Candidate {
        word: format!("{}{word}{}", line.before(), kind.after()),
        about,
    };
    let fits = |word: &str| !word.is_empty() && word.starts_with(line.typed());
    let by_name = names.iter().filter(|known| fits(&known.name));
    let mut found: Vec<Candidate> = by_name
        .map(|known| candidate(&known.name, known.about.clone()))
        .collect();
    if found.is_empty() && !line.typed().is_empty() {
        let by_id = names.iter().filter(|known| fits(&known.id));
        let about = |known: &Name| format!("{} {}", known.name, known.about);
        found.extend(by_id.map(|known| candidate(&known.id, about(known))));
    }
    found.sort_by(|a, b| natural(&a.word, &b.word));
    found.dedup_by(|a, b| a.word == b.word);
    found
}

async fn names(kind: &Kind, line: &Line<'_>, around: &Surroundings) -> Vec<Name> {
    let wanted = kind.named();
    if wanted.is_empty() {
        return context_names(around.contexts.as_ref());
    }
    let mut found = Vec::new();
    // On timeout, use the names received so far.
    let asked = ask(&wanted, line, around, &mut found);
    timeout(around.patience.all, asked).await.ok();
    found
}

/// Connects to a manager and appends its object names to `found`. Errors are ignored, because completion
/// cannot display them.
async fn ask(wanted: &[Named], line: &Line<'_>, around: &Surroundings, found: &mut Vec<Name>) -> Option<()> {
    let host = line.host().or(around.host.as_deref());
    let target = match &around.contexts {
        Some(contexts) => Target::find_in(contexts, host, line.context()).ok()?,
        None => Target::Socket(PathBuf::from(host?.strip_prefix("unix://")?)),
    };
    let reached = Cluster::connect(target, Freshness::Glimpse);
    let mut cluster = timeout(around.patience.connect, reached).await.ok()?.ok()?;
    for of in wanted {
        found.extend(cluster.names(of).await.unwrap_or_default());
    }
    Some(())
}

fn context_names(contexts: Option<&Contexts>) -> Vec<Name> {
    let Some(contexts) = contexts else {
        return Vec::new();
    };
    let current = contexts.current();
    let name = |name: String| {
        let is_current = current.as_deref() == Some(name.as_str());
        Name {
            about: if is_current { "current" } else { "" }.to_owned(),
            id: String::new(),
            name,
        }
    };
    contexts
        .names()
        .unwrap_or_default()
        .into_iter()
        .map(name)
        .collect()
}

//! Parses a partial command line against the clap definition, to find the current subcommand, the options
//! already given and the kind of argument at the cursor. Performs no I/O.

use std::collections::BTreeSet;

use clap::{Arg, ArgAction, Command};
use shoal_compose::{ComposeInput, LoadOptions};

use super::Candidate;
use super::value_source::{self, ValueSource};

/// The kind of argument that is expected at the cursor.
enum CursorContext<'a> {
    /// A subcommand, an option or a positional argument.
    Argument,
    OptionValue(&'a Arg),
}

/// Parser state of a command line, up to the cursor.
pub(super) struct PartialCommandLine<'a> {
    /// The innermost subcommand so far.
    command: &'a Command,
    /// Subcommand names so far, without the program name.
    path: Vec<&'a str>,
    cursor: CursorContext<'a>,
    /// The option prefix when the value at the cursor is attached to its option, such as `--context=`.
    value_prefix: String,
    /// The partial text at the cursor, without `value_prefix`.
    typed: String,
    /// Ids of the options given so far.
    given_options: BTreeSet<String>,
    /// Positional arguments of the innermost subcommand.
    positionals: Vec<String>,
    /// Set after `--`, and within trailing arguments such as a container's command.
    positional_only: bool,
    /// The values of `--host` and `--context`, which select the cluster to fetch names from.
    host: Option<String>,
    context: Option<String>,
    /// The options so far that select a Compose project.
    project: LoadOptions,
}

impl<'a> PartialCommandLine<'a> {
    /// Parses the arguments after the program name. The last one is the partial argument at the cursor.
    pub(super) fn parse(command: &'a Command, words: &[String]) -> Self {
        let mut line = Self {
            command,
            path: Vec::new(),
            cursor: CursorContext::Argument,
            value_prefix: String::new(),
            typed: String::new(),
            given_options: BTreeSet::new(),
            positionals: Vec::new(),
            positional_only: false,
            host: None,
            context: None,
            project: LoadOptions::default(),
        };
        let Some((partial, finished_words)) = words.split_last() else {
            return line;
        };
        for word in finished_words {
            line.consume(word);
        }
        line.consume_partial(partial);
        line
    }

    /// Consumes a complete argument.
    fn consume(&mut self, word: &str) {
        if let CursorContext::OptionValue(option) = self.cursor {
            self.cursor = CursorContext::Argument;
            self.record_option_value(option, word);
        } else if !self.positional_only && word == "--" {
            self.positional_only = true;
        } else if !self.positional_only && word.starts_with("--") {
            self.consume_long(word);
        } else if !self.positional_only && word.starts_with('-') && word != "-" {
            self.consume_short(word);
        } else if let Some(subcommand) = self.subcommand(word) {
            self.command = subcommand;
            self.path.push(subcommand.get_name());
            self.positionals.clear();
        } else {
            self.positionals.push(word.to_owned());
            let is_trailing = self.next_positional().is_some_and(Arg::is_trailing_var_arg_set);
            self.positional_only |= is_trailing;
        }
    }

    fn consume_long(&mut self, word: &str) {
        let (name, value) = word.split_once('=').map_or((word, None), |(n, v)| (n, Some(v)));
        let Some(option) = self.find_long_option(name) else {
            return;
        };
        self.given_options.insert(option.get_id().to_string());
        match value {
            Some(value) => self.record_option_value(option, value),
            None if takes_next_word(option) => self.cursor = CursorContext::OptionValue(option),
            None => {}
        }
    }

    /// Consumes a group of short options. The last may have a value, either attached or in the next argument.
    fn consume_short(&mut self, word: &str) {
        let mut letters = word.chars().skip(1);
        while let Some(letter) = letters.next() {
            let has_letter = |arg: &&Arg| arg.get_short() == Some(letter);
            let Some(option) = self.command.get_arguments().find(has_letter) else {
                return;
            };
            self.given_options.insert(option.get_id().to_string());
            if !takes_next_word(option) {
                continue;
            }
            if letters.next().is_none() {
                self.cursor = CursorContext::OptionValue(option);
            }
            return;
        }
    }

    fn record_option_value(&mut self, option: &Arg, value: &str) {
        match option.get_id().as_str() {
            "context" => self.context = Some(value.to_owned()),
            // After a subcommand, `--host` is an `/etc/hosts` entry and not the manager's address.
            "host" if self.path.is_empty() => self.host = Some(value.to_owned()),
            "stack" => self.project.stack_name = Some(value.to_owned()),
            "files" => self
                .project
                .files
                .extend(value.split(',').map(|path| ComposeInput::File(path.into()))),
            "env_files" => self.project.env_files.push(value.into()),
            "project_directory" => self.project.project_dir = Some(value.into()),
            _ => {}
        }
    }

    /// Consumes the partial argument at the cursor.
    fn consume_partial(&mut self, word: &str) {
        word.clone_into(&mut self.typed);
        if matches!(self.cursor, CursorContext::OptionValue(_)) || self.positional_only {
            return;
        }
        // In `--name=val`, only the value is completed.
        let Some((name, value)) = word.split_once('=') else {
            return;
        };
        if let Some(option) = self.find_long_option(name).filter(|option| takes_value(option)) {
            self.cursor = CursorContext::OptionValue(option);
            self.value_prefix = format!("{name}=");
            value.clone_into(&mut self.typed);
        }
    }

    fn subcommand(&self, word: &str) -> Option<&'a Command> {
        if self.positional_only {
            return None;
        }
        let subcommands = self.command.get_subcommands();
        let mut matching = subcommands.filter(|subcommand| {
            subcommand.get_name() == word || subcommand.get_all_aliases().any(|a| a == word)
        });
        matching.next()
    }

    fn find_long_option(&self, name: &str) -> Option<&'a Arg> {
        let name = name.strip_prefix("--")?;
        self.command
            .get_arguments()
            .find(|arg| arg.get_long() == Some(name))
    }

    /// Returns the positional argument that the next value belongs to.
    fn next_positional(&self) -> Option<&'a Arg> {
        let args: Vec<&Arg> = self.command.get_positionals().collect();
        let repeated = args.last().filter(|last| takes_many(last));
        args.get(self.positionals.len()).or(repeated).copied()
    }

    /// Returns the option or positional argument that takes the value at the cursor.
    fn arg_at_cursor(&self) -> Option<&'a Arg> {
        match self.cursor {
            CursorContext::OptionValue(option) => Some(option),
            CursorContext::Argument if self.is_option() => None,
            CursorContext::Argument => self.next_positional(),
        }
    }

    /// Returns whether the text at the cursor is the start of an option name.
    fn is_option(&self) -> bool {
        !self.positional_only && self.typed.starts_with('-')
    }

    /// Returns where to find the values for the argument at the cursor that clap does not know: files,
    /// directories or object names. `project_name` reads the stack's name from a Compose project.
    pub(super) fn value_source(&self, project_name: fn(LoadOptions) -> Option<String>) -> ValueSource {
        let stack = match self.path[..] {
            ["deploy" | "down" | "restart" | "ps" | "logs"] => project_name(self.project.clone()),
            ["stack", ..] => self.positionals.first().cloned(),
            _ => None,
        };
        self.arg_at_cursor().map_or(ValueSource::None, |arg| {
            value_source::for_arg(&self.path, arg, stack.as_deref())
        })
    }

    /// Returns the option prefix of the value at the cursor, such as `--context=`, or an empty string.
    pub(super) fn value_prefix(&self) -> &str {
        &self.value_prefix
    }

    /// Returns the partial text at the cursor, without the option prefix.
    pub(super) fn typed(&self) -> &str {
        &self.typed
    }

    /// Returns whether `name` has already been given for the repeatable positional argument.
    pub(super) fn is_given(&self, name: &str) -> bool {
        let is_positional = matches!(self.cursor, CursorContext::Argument);
        let matches_name =
            |value: &String| value == name || value.split_once('=').is_some_and(|(n, _)| n == name);
        let last_positional = self.command.get_positionals().count().saturating_sub(1);
        is_positional && self.positionals.iter().skip(last_positional).any(matches_name)
    }

    /// Returns the value of the global `--host` option.
    pub(super) fn host(&self) -> Option<&str> {
        self.host.as_deref()
    }

    pub(super) fn context(&self) -> Option<&str> {
        self.context.as_deref()
    }

    /// Returns the subcommands, options and enumerated values that start with the typed text.
    pub(super) fn static_candidates(&self) -> Vec<Candidate> {
        if matches!(self.cursor, CursorContext::Argument) && self.is_option() {
            return self.option_candidates();
        }
        let mut candidates = self.possible_values();
        if matches!(self.cursor, CursorContext::Argument) && !self.positional_only {
            candidates.extend(self.subcommands());
        }
        candidates
    }

    fn subcommands(&self) -> impl Iterator<Item = Candidate> {
        let visible = self
            .command
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set());
        let matching = visible.filter(|subcommand| subcommand.get_name().starts_with(&self.typed));
        matching.map(|subcommand| Candidate {
            word: subcommand.get_name().to_owned(),
            description: subcommand
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default(),
        })
    }

    /// Returns the matching options that are repeatable or have not been given yet.
    fn option_candidates(&self) -> Vec<Candidate> {
        let is_repeatable = |arg: &Arg| matches!(arg.get_action(), ArgAction::Append | ArgAction::Count);
        let is_available = |arg: &&Arg| {
            !arg.is_positional()
                && !arg.is_hide_set()
                && (is_repeatable(arg) || !self.given_options.contains(arg.get_id().as_str()))
        };
        let mut candidates = Vec::new();
        for arg in self.command.get_arguments().filter(is_available) {
            let description = arg.get_help().map(ToString::to_string).unwrap_or_default();
            let long = arg.get_long().map(|name| format!("--{name}"));
            let short = arg.get_short().map(|letter| format!("-{letter}"));
            for word in [long, short].into_iter().flatten() {
                let description = description.clone();
                candidates.push(Candidate { word, description });
            }
        }
        candidates.retain(|candidate| candidate.word.starts_with(&self.typed));
        candidates
    }

    /// Returns the matching possible values that clap defines for the argument.
    fn possible_values(&self) -> Vec<Candidate> {
        let values = self
            .arg_at_cursor()
            .map(Arg::get_possible_values)
            .unwrap_or_default();
        let matching = values
            .iter()
            .filter(|value| !value.is_hide_set() && value.get_name().starts_with(&self.typed));
        let candidates = matching.map(|value| Candidate {
            word: format!("{}{}", self.value_prefix, value.get_name()),
            description: value.get_help().map(ToString::to_string).unwrap_or_default(),
        });
        candidates.collect()
    }
}

fn takes_value(option: &Arg) -> bool {
    option.get_action().takes_values()
}

/// Returns whether the option takes its value from the next argument.
fn takes_next_word(option: &Arg) -> bool {
    takes_value(option) && !option.is_require_equals_set()
}

fn takes_many(arg: &Arg) -> bool {
    arg.get_num_args().is_some_and(|range| range.max_values() > 1)
        || matches!(arg.get_action(), ArgAction::Append)
}

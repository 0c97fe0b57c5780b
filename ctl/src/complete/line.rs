//! Parses a partial command line against the clap definition, to find the current subcommand, the options
//! already given and the kind of argument at the cursor. Performs no I/O.

use std::collections::BTreeSet;

use clap::{Arg, ArgAction, Command};

use super::Candidate;
use super::wants::{self, Want};

/// The kind of argument that is expected at the cursor.
enum Place<'a> {
    /// A subcommand, an option or a positional argument.
    Word,
    /// The value of an option.
    Value(&'a Arg),
}

/// Parser state of a command line, up to the cursor.
pub(super) struct Line<'a> {
    command: &'a Command,
    /// Subcommand names so far, without the program name.
    path: Vec<&'a str>,
    place: Place<'a>,
    /// The option prefix when the value at the cursor is attached to its option, such as `--context=`.
    before: String,
    typed: String,
    /// Ids of the options given so far.
    options: BTreeSet<String>,
    /// Positional arguments of the innermost subcommand.
    values: Vec<String>,
    /// Set after `--`, and within trailing arguments such as a container's command.
    only_values: bool,
    host: Option<String>,
    context: Option<String>,
}

impl<'a> Line<'a> {
    /// Parses the arguments after the program name. The last one is the partial argument at the cursor.
    pub(super) fn read(command: &'a Command, words: &[String]) -> Self {
        let mut line = Self {
            command,
            path: Vec::new(),
            place: Place::Word,
            before: String::new(),
            typed: String::new(),
            options: BTreeSet::new(),
            values: Vec::new(),
            only_values: false,
            host: None,
            context: None,
        };
        let Some((last, complete)) = words.split_last() else {
            return line;
        };
        for word in complete {
            line.take(word);
        }
        line.stop_at(last);
        line
    }

    /// Consumes a complete argument.
    fn take(&mut self, word: &str) {
        if let Place::Value(option) = self.place {
            self.place = Place::Word;
            self.give(option, word);
        } else if !self.only_values && word == "--" {
            self.only_values = true;
        } else if !self.only_values && word.starts_with("--") {
            self.take_long(word);
        } else if !self.only_values && word.starts_with('-') && word != "-" {
            self.take_short(word);
        } else if let Some(verb) = self.verb(word) {
            self.command = verb;
            self.path.push(verb.get_name());
            self.values.clear();
        } else {
            self.values.push(word.to_owned());
            let belongs_to_others = self.by_place().is_some_and(Arg::is_trailing_var_arg_set);
            self.only_values |= belongs_to_others;
        }
    }

    fn take_long(&mut self, word: &str) {
        let (name, value) = word.split_once('=').map_or((word, None), |(n, v)| (n, Some(v)));
        let Some(option) = self.long(name) else {
            return;
        };
        self.options.insert(option.get_id().to_string());
        match value {
            Some(value) => self.give(option, value),
            None if takes_next(option) => self.place = Place::Value(option),
            None => {}
        }
    }

    /// Consumes a group of short options. The last may have a value, either attached or in the next argument.
    fn take_short(&mut self, word: &str) {
        let mut letters = word.chars().skip(1);
        while let Some(letter) = letters.next() {
            let has = |arg: &&Arg| arg.get_short() == Some(letter);
            let Some(option) = self.command.get_arguments().find(has) else {
                return;
            };
            self.options.insert(option.get_id().to_string());
            if !takes_next(option) {
                continue;
            }
            if letters.next().is_none() {
                self.place = Place::Value(option);
            }
            return;
        }
    }

    fn give(&mut self, option: &Arg, value: &str) {
        match option.get_id().as_str() {
            "context" => self.context = Some(value.to_owned()),
            // After a subcommand, `--host` is an `/etc/hosts` entry and not the manager's address.
            "host" if self.path.is_empty() => self.host = Some(value.to_owned()),
            _ => {}
        }
    }

    /// Consumes the partial argument at the cursor.
    fn stop_at(&mut self, word: &str) {
        word.clone_into(&mut self.typed);
        let option = word.split_once('=').filter(|_| word.starts_with("--"));
        if matches!(self.place, Place::Value(_)) || self.only_values {
            return;
        }
        let Some((name, value)) = option else {
            return;
        };
        if let Some(option) = self.long(name).filter(|option| takes_value(option)) {
            self.place = Place::Value(option);
            self.before = format!("{name}=");
            value.clone_into(&mut self.typed);
        }
    }

    fn verb(&self, word: &str) -> Option<&'a Command> {
        if self.only_values {
            return None;
        }
        let verbs = self.command.get_subcommands();
        let mut named =
            verbs.filter(|verb| verb.get_name() == word || verb.get_all_aliases().any(|a| a == word));
        named.next()
    }

    fn long(&self, name: &str) -> Option<&'a Arg> {
        let name = name.strip_prefix("--")?;
        self.command
            .get_arguments()
            .find(|arg| arg.get_long() == Some(name))
    }

    /// Returns the positional argument that the next value belongs to.
    fn by_place(&self) -> Option<&'a Arg> {
        let args: Vec<&Arg> = self.command.get_positionals().collect();
        let repeated = args.last().filter(|last| takes_many(last));
        args.get(self.values.len()).or(repeated).copied()
    }

    /// Returns the option or positional argument that takes the value at the cursor.
    fn arg(&self) -> Option<&'a Arg> {
        match self.place {
            Place::Value(option) => Some(option),
            Place::Word if self.is_option() => None,
            Place::Word => self.by_place(),
        }
    }

    fn is_option(&self) -> bool {
        !self.only_values && self.typed.starts_with('-')
    }

    /// Returns the source of any candidates in addition to those from [`Line::offers`].
    pub(super) fn want(&self) -> Want {
        // Only `stack` subcommands use this value. Their first positional argument is the stack name.
        let stack = self.values.first().map(String::as_str);
        self.arg()
            .map_or(Want::Nothing, |arg| wants::of(&self.path, arg, stack))
    }

    /// Returns the option prefix of the value at the cursor, such as `--context=`, or an empty string.
    pub(super) fn before(&self) -> &str {
        &self.before
    }

    /// Returns the partial text at the cursor, without the option prefix.
    pub(super) fn typed(&self) -> &str {
        &self.typed
    }

    /// Returns whether `name` has already been given for the repeatable positional argument.
    pub(super) fn is_given(&self, name: &str) -> bool {
        let own = matches!(self.place, Place::Word);
        let is_it = |value: &String| value == name || value.split_once('=').is_some_and(|(n, _)| n == name);
        let first = self.command.get_positionals().count().saturating_sub(1);
        own && self.values.iter().skip(first).any(is_it)
    }

    /// Returns the value of the global `--host` option.
    pub(super) fn host(&self) -> Option<&str> {
        self.host.as_deref()
    }

    /// Returns the value of `--context`.
    pub(super) fn context(&self) -> Option<&str> {
        self.context.as_deref()
    }

    /// Returns the subcommands, options and enumerated values that start with the typed text.
    pub(super) fn offers(&self) -> Vec<Candidate> {
        if matches!(self.place, Place::Word) && self.is_option() {
            return self.options();
        }
        let mut found = self.listed_values();
        if matches!(self.place, Place::Word) && !self.only_values {
            found.extend(self.verbs());
        }
        found
    }

    fn verbs(&self) -> impl Iterator<Item = Candidate> {
        let shown = self.command.get_subcommands().filter(|verb| !verb.is_hide_set());
        let fits = shown.filter(|verb| verb.get_name().starts_with(&self.typed));
        fits.map(|verb| Candidate {
            word: verb.get_name().to_owned(),
            about: verb.get_about().map(ToString::to_string).unwrap_or_default(),
        })
    }

    /// Returns the matching options that are repeatable or have not been given yet.
    fn options(&self) -> Vec<Candidate> {
        let again = |arg: &Arg| matches!(arg.get_action(), ArgAction::Append | ArgAction::Count);
        let open = |arg: &&Arg| {
            !arg.is_positional()
                && !arg.is_hide_set()
                && (again(arg) || !self.options.contains(arg.get_id().as_str()))
        };
        let mut found = Vec::new();
        for arg in self.command.get_arguments().filter(open) {
            let about = arg.get_help().map(ToString::to_string).unwrap_or_default();
            let long = arg.get_long().map(|name| format!("--{name}"));
            let short = arg.get_short().map(|letter| format!("-{letter}"));
            for word in [long, short].into_iter().flatten() {
                let about = about.clone();
                found.push(Candidate { word, about });
            }
        }
        found.retain(|candidate| candidate.word.starts_with(&self.typed));
        found
    }

    /// Returns the matching possible values that clap defines for the argument.
    fn listed_values(&self) -> Vec<Candidate> {
        let listed = self.arg().map(Arg::get_possible_values).unwrap_or_default();
        let fits = listed
            .iter()
            .filter(|value| !value.is_hide_set() && value.get_name().starts_with(&self.typed));
        let candidate = fits.map(|value| Candidate {
            word: format!("{}{}", self.before, value.get_name()),
            about: value.get_help().map(ToString::to_string).unwrap_or_default(),
        });
        candidate.collect()
    }
}

fn takes_value(option: &Arg) -> bool {
    option.get_action().takes_values()
}

/// Returns whether the option takes its value from the next argument.
fn takes_next(option: &Arg) -> bool {
    takes_value(option) && !option.is_require_equals_set()
}

fn takes_many(arg: &Arg) -> bool {
    arg.get_num_args().is_some_and(|range| range.max_values() > 1)
        || matches!(arg.get_action(), ArgAction::Append)
}

//! Renders secrets and configs that are Go templates, with values that only the task's node knows.
//!
//! A template can access only its own task's placeholders, environment, secrets and configs. This module does
//! no file I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use gotmpl::{MissingKey, Template, TemplateError, Value};
use shoal_proto::config::CONFIG_BYTES_MAX;

use crate::engine::Values;
use crate::secrets::FileKind;

/// Maximum total number of `range` iterations in one template.
const TURNS_MAX: u64 = 100_000;

/// An unrendered secret or config of a task.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Raw {
    pub kind: FileKind,
    /// The name of the secret or config in the cluster.
    pub name: String,
    /// The names by which templates refer to the file: its target as written in the spec, and its absolute
    /// path in the container.
    pub places: [String; 2],
    pub bytes: Vec<u8>,
}

/// A rendered template.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Filled {
    pub bytes: Vec<u8>,
    /// `Secret` for a config that includes a secret, so that it is stored like one.
    pub kind: FileKind,
}

/// State that the template functions record during rendering.
#[derive(Default)]
struct Notes {
    shows_secret: bool,
    /// The quoted argument of the function call that failed.
    failed_at: Option<String>,
}

/// Renders `file`. `all` holds all secrets and configs of the same task.
///
/// # Errors
/// Returns a message with the file's name and, if known, the line and column.
pub(crate) fn fill_in(
    file: &Raw,
    all: &Arc<Vec<Raw>>,
    values: &Values,
    env: &[String],
) -> Result<Filled, String> {
    let kind = match file.kind {
        FileKind::Secret => "secret",
        FileKind::Config => "config",
    };
    let told = |words: String| format!("template of {kind} {}{words}", file.name);
    let text = std::str::from_utf8(&file.bytes)
        .map_err(|error| told(format!(": byte {} is no text in UTF-8", error.valid_up_to())))?;
    let notes = Arc::new(Mutex::new(Notes::default()));
    let written = write_out(text, prepared(all, env, &notes), values);
    let notes = notes.lock().unwrap_or_else(PoisonError::into_inner);
    let bytes = written.map_err(|error| told(explain(text, &error, notes.failed_at.as_deref())))?;
    let kind = if notes.shows_secret {
        FileKind::Secret
    } else {
        file.kind
    };
    Ok(Filled { bytes, kind })
}

fn write_out(text: &str, template: Template, values: &Values) -> Result<Vec<u8>, TemplateError> {
    let mut out = Bounded(String::new());
    template.parse(text)?.execute_fmt(&mut out, &tree(values))?;
    Ok(out.0.into_bytes())
}

/// Returns an empty Go template with the functions that Swarm adds to the language.
fn prepared(all: &Arc<Vec<Raw>>, env: &[String], notes: &Arc<Mutex<Notes>>) -> Template {
    let pairs = env.iter().filter_map(|pair| pair.split_once('='));
    let env: BTreeMap<String, String> = pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
    let variable = looking_up(notes, "variable of the task", move |wanted| {
        let known = env.keys().cloned().collect();
        env.get(wanted).cloned().ok_or(known)
    });
    let seen = notes.clone();
    let secrets = files(all, FileKind::Secret);
    let secret = looking_up(notes, "secret of the task", move |wanted| {
        seen.lock().unwrap_or_else(PoisonError::into_inner).shows_secret = true;
        secrets(wanted)
    });
    let config = looking_up(notes, "config of the task", files(all, FileKind::Config));
    Template::new("")
        .missing_key(MissingKey::Error)
        .max_range_iters(TURNS_MAX)
        .func("env", variable)
        .func("secret", secret)
        .func("config", config)
        .func("join", join)
        .func("index", index)
}

type Found = Result<String, Vec<String>>;

/// Builds a template function that looks up one name. If the name is unknown, the error lists the known
/// names.
fn looking_up(
    notes: &Arc<Mutex<Notes>>,
    what: &'static str,
    find: impl Fn(&str) -> Found + Send + Sync + 'static,
) -> impl Fn(&[Value]) -> Result<Value, TemplateError> + Send + Sync + 'static {
    let notes = notes.clone();
    move |arguments| {
        let [Value::String(wanted)] = arguments else {
            return Err(TemplateError::Exec(format!(
                "one name in quotes is wanted, of a {what}"
            )));
        };
        find(wanted)
            .map(|text| Value::String(text.into()))
            .map_err(|known| {
                notes.lock().unwrap_or_else(PoisonError::into_inner).failed_at =
                    Some(format!("\"{wanted}\""));
                let known = if known.is_empty() {
                    "none".to_owned()
                } else {
                    known.join(", ")
                };
                TemplateError::Exec(format!("no {what} is called {wanted:?}: there is {known}"))
            })
    }
}

/// Returns a function that looks up the task's secrets or configs by target path.
fn files(all: &Arc<Vec<Raw>>, kind: FileKind) -> impl Fn(&str) -> Found + Send + Sync + 'static {
    let all = all.clone();
    move |wanted| {
        let mut these = all.iter().filter(|file| file.kind == kind);
        let found = these
            .clone()
            .find(|file| file.places.iter().any(|place| place == wanted));
        let text = found.map(|file| String::from_utf8_lossy(&file.bytes).into_owned());
        text.ok_or_else(|| these.by_ref().map(|file| file.places[0].clone()).collect())
    }
}

/// Implements `join LIST SEPARATOR`, as in Swarm.
fn join(arguments: &[Value]) -> Result<Value, TemplateError> {
    let [Value::List(parts), Value::String(separator)] = arguments else {
        return Err(TemplateError::Exec(
            "join wants a list and a separator".to_owned(),
        ));
    };
    let parts: Vec<String> = parts.iter().map(ToString::to_string).collect();
    Ok(Value::String(parts.join(separator).into()))
}

/// Implements `index`. As in Go, a missing key of a string map yields an empty string.
fn index(arguments: &[Value]) -> Result<Value, TemplateError> {
    let Some((first, keys)) = arguments.split_first() else {
        return Err(TemplateError::Exec(
            "index wants a map or a list, and a key".to_owned(),
        ));
    };
    let found = keys
        .iter()
        .try_fold(first.clone(), |value, key| value.index(key))?;
    Ok(match found {
        Value::Nil => Value::String("".into()),
        found => found,
    })
}

/// Converts dotted placeholder names into nested maps, so that `.Service.Name` is the key `Name` in the map
/// `Service`.
fn tree(values: &Values) -> Value {
    let mut root = BTreeMap::new();
    for (path, value) in values.plain() {
        let steps: Vec<&str> = path.split('.').skip(1).collect();
        put(&mut root, &steps, Value::String(value.as_str().into()));
    }
    let labels = values.labels().iter();
    let labels: BTreeMap<String, Value> = labels
        .map(|(key, value)| (key.clone(), Value::String(value.as_str().into())))
        .collect();
    put(&mut root, &["Service", "Labels"], Value::from(labels));
    into_value(root)
}

/// A node in the tree of placeholder values.
enum Branch {
    Leaf(Value),
    More(BTreeMap<String, Branch>),
}

fn put(root: &mut BTreeMap<String, Branch>, steps: &[&str], value: Value) {
    let Some((first, rest)) = steps.split_first() else {
        return;
    };
    if rest.is_empty() {
        root.insert((*first).to_owned(), Branch::Leaf(value));
        return;
    }
    let below = root
        .entry((*first).to_owned())
        .or_insert_with(|| Branch::More(BTreeMap::new()));
    if let Branch::More(below) = below {
        put(below, rest, value);
    }
}

fn into_value(root: BTreeMap<String, Branch>) -> Value {
    let one = |(key, branch)| match branch {
        Branch::Leaf(value) => (key, value),
        Branch::More(below) => (key, into_value(below)),
    };
    Value::from(root.into_iter().map(one).collect::<BTreeMap<String, Value>>())
}

/// Formats an error as `, line 3, column 8: …`. Execution errors carry no position, so this searches the
/// template for the failing name.
fn explain(text: &str, error: &TemplateError, failed_at: Option<&str>) -> String {
    let (place, words) = match error {
        TemplateError::Parse {
            line, col, message, ..
        }
        | TemplateError::Lex {
            line, col, message, ..
        } => (Some((*line, *col)), message.clone()),
        TemplateError::MissingKey { key } => (
            place_of(text, &format!(".{key}")),
            format!("there is no .{key}: known are .Service, .Node and .Task"),
        ),
        TemplateError::Exec(words) => (failed_at.and_then(|at| place_of(text, at)), words.clone()),
        TemplateError::UndefinedFunction(name) => {
            (place_of(text, name), format!("there is no function {name}"))
        }
        TemplateError::Write => (None, format!("it becomes larger than {CONFIG_BYTES_MAX} bytes")),
        other => (None, other.to_string()),
    };
    match place {
        Some((line, column)) => format!(", line {line}, column {column}: {words}"),
        None => format!(": {words}"),
    }
}

/// Returns the 1-based line and column of the first occurrence of `word` between `{{` and `}}`.
fn place_of(text: &str, word: &str) -> Option<(usize, usize)> {
    let inside = |at: &usize| text[..*at].rfind("{{") > text[..*at].rfind("}}");
    let at = text.match_indices(word).map(|(at, _)| at).find(inside)?;
    let line_start = text[..at].rfind('\n').map_or(0, |end| end + 1);
    let line = text[..at].matches('\n').count() + 1;
    Some((line, text[line_start..at].chars().count() + 1))
}

/// An output buffer that fails when it would exceed `CONFIG_BYTES_MAX`.
struct Bounded(String);

impl fmt::Write for Bounded {
    fn write_str(&mut self, more: &str) -> fmt::Result {
        if self.0.len() + more.len() > CONFIG_BYTES_MAX {
            return Err(fmt::Error);
        }
        self.0.push_str(more);
        Ok(())
    }
}

#[cfg(test)]
#[path = "fill_in_test.rs"]
mod tests;

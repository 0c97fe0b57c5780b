//! Renders secrets and configs that are Go templates, with values that only the task's node knows.
//!
//! A template can access only its own task's placeholders, environment, secrets and configs. This module does
//! no file I/O. [`BoundedTemplate`] limits the time and memory of each template.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use gotmpl::{TemplateError, Value};
use shoal_proto::object::config::CONFIG_BYTES_MAX;
use shoal_proto::template::BoundedTemplate;
use tokio::sync::Semaphore;

use crate::engine::PlaceholderValues;
use crate::secrets::FileKind;

/// Templates are rendered one at a time, which bounds their total memory and leaves the other blocking threads free.
static RENDERING: Semaphore = Semaphore::const_new(1);

/// An unrendered secret or config of a task.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SourceFile {
    pub kind: FileKind,
    /// The name of the secret or config in the cluster.
    pub name: String,
    /// The names by which templates refer to the file: its target as written in the spec, and its absolute
    /// path in the container.
    pub paths: [String; 2],
    pub bytes: Vec<u8>,
}

/// A rendered template.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct RenderedFile {
    pub bytes: Vec<u8>,
    /// `Secret` for a config that includes a secret, so that it is stored like one.
    pub kind: FileKind,
}

/// The reason why a template was not rendered.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RenderError {
    /// `detail` starts with the line and column, if they are known.
    #[error("template of {kind} {name}{detail}")]
    Invalid {
        kind: &'static str,
        name: String,
        detail: String,
    },
    #[error("cannot render a template: {0}")]
    Aborted(#[from] tokio::task::JoinError),
}

/// State that the template functions record during rendering.
#[derive(Default)]
struct RenderState {
    uses_secret: AtomicBool,
    /// The quoted argument of the function call that failed.
    failed_argument: OnceLock<String>,
}

/// Renders the file at `index` of `task_files`, which holds all secrets and configs of one task. The work is done
/// outside the threads that serve the other tasks.
pub(crate) async fn render(
    index: usize,
    task_files: &Arc<Vec<SourceFile>>,
    values: &PlaceholderValues,
    env: &[String],
) -> Result<RenderedFile, RenderError> {
    let (task_files, values, env) = (Arc::clone(task_files), values.clone(), env.to_vec());
    let permit = RENDERING.acquire().await;
    let rendering = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        render_blocking(&task_files[index], &task_files, &values, &env)
    });
    rendering.await?
}

fn render_blocking(
    file: &SourceFile,
    task_files: &Arc<Vec<SourceFile>>,
    values: &PlaceholderValues,
    env: &[String],
) -> Result<RenderedFile, RenderError> {
    let kind = match file.kind {
        FileKind::Secret => "secret",
        FileKind::Config => "config",
    };
    let with_context = |detail| RenderError::Invalid {
        kind,
        name: file.name.clone(),
        detail,
    };
    let text = std::str::from_utf8(&file.bytes)
        .map_err(|error| with_context(format!(": invalid UTF-8 at byte {}", error.valid_up_to())))?;
    let state = Arc::new(RenderState::default());
    let rendered = new_template(task_files, env, &state).run(text, &value_tree(values));
    let rendered = rendered.and_then(|output| output).map(String::into_bytes);
    let failed_argument = state.failed_argument.get().map(String::as_str);
    let bytes = rendered.map_err(|error| with_context(format_error(text, &error, failed_argument)))?;
    let kind = if state.uses_secret.load(Ordering::Relaxed) {
        FileKind::Secret
    } else {
        file.kind
    };
    Ok(RenderedFile { bytes, kind })
}

/// Returns an empty Go template with the functions that Swarm adds to the language.
fn new_template(
    task_files: &Arc<Vec<SourceFile>>,
    env: &[String],
    state: &Arc<RenderState>,
) -> BoundedTemplate {
    let pairs = env.iter().filter_map(|pair| pair.split_once('='));
    let env: BTreeMap<String, String> = pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
    let variable = lookup_function(state, "environment variable", move |name| {
        let known = env.keys().cloned().collect();
        env.get(name).cloned().ok_or(known)
    });
    let secret_state = state.clone();
    let secrets = file_lookup(task_files, FileKind::Secret);
    let secret = lookup_function(state, "secret", move |name| {
        secret_state.uses_secret.store(true, Ordering::Relaxed);
        secrets(name)
    });
    let config = lookup_function(state, "config", file_lookup(task_files, FileKind::Config));
    BoundedTemplate::default()
        .with_function("env", variable)
        .with_function("secret", secret)
        .with_function("config", config)
        .with_function("join", join)
        .with_function("index", index)
}

/// The value, or the known names if the requested one is not among them.
type LookupResult = Result<String, Vec<String>>;

/// Builds a template function that looks up one name. If the name is unknown, the error lists the known
/// names.
fn lookup_function(
    state: &Arc<RenderState>,
    description: &'static str,
    find: impl Fn(&str) -> LookupResult + Send + Sync + 'static,
) -> impl Fn(&[Value]) -> Result<Value, TemplateError> + Send + Sync + 'static {
    let state = state.clone();
    move |arguments| {
        let [Value::String(name)] = arguments else {
            return Err(TemplateError::Exec(format!(
                "expected one quoted {description} name"
            )));
        };
        let known = match find(name) {
            Ok(text) => return Ok(Value::String(text.into())),
            Err(known) if known.is_empty() => "none".to_owned(),
            Err(known) => known.join(", "),
        };
        state.failed_argument.get_or_init(|| format!("\"{name}\""));
        Err(TemplateError::Exec(format!(
            "the task has no {description} named {name:?}; available: {known}"
        )))
    }
}

/// Returns a function that looks up the task's secrets or configs by target path.
fn file_lookup(
    task_files: &Arc<Vec<SourceFile>>,
    kind: FileKind,
) -> impl Fn(&str) -> LookupResult + Send + Sync + 'static {
    let task_files = task_files.clone();
    move |name| {
        let mut candidates = task_files.iter().filter(|file| file.kind == kind);
        let found = candidates
            .clone()
            .find(|file| file.paths.iter().any(|path| path == name));
        let text = found.map(|file| String::from_utf8_lossy(&file.bytes).into_owned());
        text.ok_or_else(|| candidates.by_ref().map(|file| file.paths[0].clone()).collect())
    }
}

/// Implements `join LIST SEPARATOR`, as in Swarm.
fn join(arguments: &[Value]) -> Result<Value, TemplateError> {
    let [Value::List(parts), Value::String(separator)] = arguments else {
        return Err(TemplateError::Exec(
            "join requires a list and a separator".to_owned(),
        ));
    };
    let parts: Vec<String> = parts.iter().map(ToString::to_string).collect();
    Ok(Value::String(parts.join(separator).into()))
}

/// Implements `index`. As in Go, a missing key of a string map yields an empty string.
fn index(arguments: &[Value]) -> Result<Value, TemplateError> {
    let Some((first, keys)) = arguments.split_first() else {
        return Err(TemplateError::Exec(
            "index requires a map or a list, and a key".to_owned(),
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

/// Returns the template's data: the placeholder values and the service's labels.
fn value_tree(values: &PlaceholderValues) -> Value {
    let string = |text: &str| Value::String(text.into());
    let labels = values
        .labels
        .iter()
        .map(|(key, text)| (key.clone(), string(text)));
    let mut entries = vec![("Service.Labels", Value::from(labels.collect::<BTreeMap<_, _>>()))];
    for (path, text) in &values.fields {
        entries.push((path.trim_start_matches('.'), string(text)));
    }
    nest(entries)
}

/// Converts dotted names into nested maps, so that `Service.Name` is the key `Name` in the map `Service`.
fn nest(entries: Vec<(&str, Value)>) -> Value {
    let mut map = BTreeMap::new();
    let mut groups = BTreeMap::<&str, Vec<_>>::new();
    for (path, value) in entries {
        match path.split_once('.') {
            Some((key, rest)) => groups.entry(key).or_default().push((rest, value)),
            None => drop(map.insert(path.to_owned(), value)),
        }
    }
    for (key, group) in groups {
        map.insert(key.to_owned(), nest(group));
    }
    Value::from(map)
}

/// Formats an error as `, line 3, column 8: …`. Execution errors carry no position, so this searches the
/// template for the failing name.
fn format_error(text: &str, error: &TemplateError, failed_argument: Option<&str>) -> String {
    let (position, detail) = match error {
        TemplateError::Parse {
            line, col, message, ..
        }
        | TemplateError::Lex {
            line, col, message, ..
        } => (Some((*line, *col)), message.clone()),
        TemplateError::MissingKey { key } => (
            position_of(text, &format!(".{key}")),
            format!("unknown field .{key}; the top-level fields are .Service, .Node and .Task"),
        ),
        TemplateError::Exec(detail) => (
            failed_argument.and_then(|argument| position_of(text, argument)),
            detail.clone(),
        ),
        TemplateError::UndefinedFunction(name) => {
            (position_of(text, name), format!("unknown function {name}"))
        }
        TemplateError::Write => (
            None,
            format!("the rendered output exceeds the limit of {CONFIG_BYTES_MAX} bytes"),
        ),
        other => (None, other.to_string()),
    };
    match position {
        Some((line, column)) => format!(", line {line}, column {column}: {detail}"),
        None => format!(": {detail}"),
    }
}

/// Returns the 1-based line and column of the first occurrence of `needle` between `{{` and `}}`.
fn position_of(text: &str, needle: &str) -> Option<(usize, usize)> {
    // Inside an action, the nearest preceding delimiter is `{{`.
    let is_in_action = |offset: &usize| text[..*offset].rfind("{{") > text[..*offset].rfind("}}");
    let offset = text
        .match_indices(needle)
        .map(|(offset, _)| offset)
        .find(is_in_action)?;
    let line_start = text[..offset].rfind('\n').map_or(0, |end| end + 1);
    let line = text[..offset].matches('\n').count() + 1;
    Some((line, text[line_start..offset].chars().count() + 1))
}

#[cfg(test)]
mod tests;

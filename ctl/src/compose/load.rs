//! The whole way from files to a checked model. Reads the files it is told to, their `.env`, and what they name; the
//! environment comes as a value.

use std::collections::BTreeMap;
use std::path::{Path as FilePath, PathBuf};
use std::rc::Rc;

use super::build::{self, Build, Images};
use super::finding::{Finding, Findings};
use super::interpolate::Unset;
use super::model::Model;
use super::project::{self, Project, same_file};
use super::relocate::{each, relocate};
use super::run::{Outside, Run, Variables};
use super::source::Sources;
use super::tree::{Entry, Node, Value};
use super::unset::{self, UnsetUse};
use super::{check, convert, read, usual};

/// The variable that holds the stack's name: obeyed where the caller sets it, and there for every file.
const STACK_NAME: &str = "COMPOSE_PROJECT_NAME";

/// A file to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// At a path.
    File(PathBuf),
    /// Already read, with the name to show; `-c -` comes this way.
    Text(String, String),
}

/// What to load and how.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// First to last; later ones are merged over earlier ones. Without any, those that are meant in this folder.
    pub files: Vec<Input>,
    /// Relative paths begin here; none means the first file's folder.
    pub project_dir: Option<PathBuf>,
    /// The caller's environment. It goes before `.env`.
    pub env: BTreeMap<String, String>,
    /// Instead of `.env` in the project's folder.
    pub env_files: Vec<PathBuf>,
    /// Goes before `COMPOSE_PROJECT_NAME`, `name:` and the folder's name.
    pub stack_name: Option<String>,
    /// Beside those of `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// What to do about variables that are not set.
    pub unset: Unset,
    /// Whether files outside the project's folder may be included.
    pub outside: Outside,
    /// Whether services with `build:` have their images made.
    pub images: Images,
}

/// What a run has to say.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// The texts the findings point into.
    pub sources: Sources,
    /// All findings.
    pub findings: Findings,
}

/// A set of files that can be deployed.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// What they say.
    pub model: Model,
    /// The stack's name.
    pub stack: String,
    /// What it would be if nobody had given one: `name:` of the files, or their folder's.
    pub own_name: String,
    /// The merged tree.
    pub tree: Node,
    /// Its relative paths begin here.
    pub folder: PathBuf,
    /// What makes the images of services, by their full names; empty unless that was asked for.
    pub builds: BTreeMap<String, Build>,
    /// Environment files that were read.
    pub env_files: Vec<String>,
    /// Where active services use variables that are not set.
    pub unset: Vec<UnsetUse>,
    /// The configs whose `content` uses a variable that is not set, each with that variable.
    pub unset_in_configs: Vec<(String, String)>,
    /// Warnings, with the texts.
    pub report: Report,
}

impl Loaded {
    /// The merged tree as a file of the current folder: it has the stack's name, and its paths begin there.
    #[must_use]
    pub fn as_file(&self) -> Node {
        let mut tree = self.tree.clone();
        relocate(&mut tree, &self.folder, FilePath::new(""));
        each(&mut tree, "services")
            .flat_map(|service| each(service, "depends_on"))
            .for_each(name_condition);
        let place = tree.place;
        if let Value::Map(map) = &mut tree.value {
            map.remove("name");
            let name = Entry {
                key: "name".to_owned(),
                place,
                value: Node::text_at(place, &self.stack),
            };
            map.entries.insert(0, name);
        }
        tree
    }
}

/// Compose requires a condition in the long form of a dependency.
fn name_condition(dependency: &mut Node) {
    let place = dependency.place;
    if dependency.is_null() {
        *dependency = Node::map_at(place, Vec::new());
    }
    if let Value::Map(details) = &mut dependency.value
        && details.get("condition").is_none()
    {
        details.entries.push(Entry {
            key: "condition".to_owned(),
            place,
            value: Node::text_at(place, "service_started"),
        });
    }
}

/// Loads files.
///
/// # Errors
/// The report, when it holds at least one error.
pub fn load(options: &Options) -> Result<Loaded, Box<Report>> {
    let mut report = Report::default();
    match load_into(options, &mut report) {
        Some(loaded) if report.findings.can_deploy() => Ok(Loaded { report, ..loaded }),
        _ => Err(Box::new(report)),
    }
}

/// Everything but the report, which the caller has.
fn load_into(options: &Options, report: &mut Report) -> Option<Loaded> {
    let mut run = Run::new(&mut report.sources, &mut report.findings);
    (run.unset, run.outside) = (options.unset, options.outside);
    let found = find(options, &mut run);
    let Merged {
        tree,
        variables,
        own_name,
    } = merged(options, &found, &mut run);
    let Found { base, env_files, .. } = found;
    let scopes = run.scopes;
    let (sources, findings) = (&mut report.sources, &mut report.findings);
    let lookup = |name: &str| variables.get(name).cloned();
    let tree = tree?;
    if let Some(finding) = first_layout(&tree) {
        findings.push(finding);
        return None;
    }
    let profiles = profiles(options, &variables);
    let active = without_inactive(tree.clone(), &profiles);
    check::every_key(&active, findings);
    let mut reader = read::Reader {
        findings: &mut *findings,
        sources,
        lookup: &lookup,
        scopes: &scopes,
        files: read::Files::default(),
        env_files: read::EnvFiles::default(),
        base: &base,
        images: options.images,
        profiles: &profiles,
    };
    let mut model = read::model(&active, &mut reader);
    let mut builds = read::builds(&tree, &mut reader);
    let mut unset = unset::find(&active, &reader);
    unset.append(&mut reader.env_files.unset);
    let unset_in_configs = unset::find_in_configs(&active, &reader);
    let stack = stack_name(&variables, &model, findings);
    if options.images == Images::Built {
        builds = build::named(&mut model, builds, &stack, findings);
    }
    check::model(&mut model, &stack, findings);
    if findings.can_deploy() {
        check::specs(&model, &convert(&model, &stack).spec, findings);
    }
    Some(Loaded {
        unset,
        unset_in_configs,
        builds,
        model,
        stack,
        own_name,
        tree,
        folder: base,
        env_files: env_files.iter().map(|path| path.display().to_string()).collect(),
        report: Report::default(),
    })
}

/// Those that were asked for, and those of the environment.
fn profiles(options: &Options, variables: &Variables) -> Vec<String> {
    let from_env = variables.get("COMPOSE_PROFILES").map_or("", String::as_str);
    let from_env = from_env.split(',').map(str::trim).filter(|name| !name.is_empty());
    options
        .profiles
        .iter()
        .cloned()
        .chain(from_env.map(str::to_owned))
        .collect()
}

/// The tree with only `profiles:` left of each inactive service, so that nothing else of it is judged.
fn without_inactive(mut tree: Node, active: &[String]) -> Node {
    for service in each(&mut tree, "services") {
        let Value::Map(body) = &mut service.value else {
            continue;
        };
        let items = body.get("profiles").and_then(Node::as_list).unwrap_or_default();
        let profiles: Vec<String> = items
            .iter()
            .filter_map(|item| Some(item.as_scalar()?.text.clone()))
            .collect();
        if !read::is_active(&profiles, active) {
            body.entries.retain(|entry| entry.key == "profiles");
        }
    }
    tree
}

/// What is read, and what it may use.
struct Found {
    files: Vec<Input>,
    /// Relative paths begin here.
    base: PathBuf,
    env_files: Vec<PathBuf>,
    variables: Variables,
}

/// Finds the files: those named, or those that are meant, which variables may say. Each environment file is read once:
/// a pipe is empty afterwards.
fn find(options: &Options, run: &mut Run<'_>) -> Found {
    let folder = project_dir(options, &options.files);
    let mut env_files = env_files_of(options, &folder);
    let mut variables = project::variables(run, &options.env, &env_files);
    let files = if options.files.is_empty() {
        let meant = usual::files(FilePath::new(""), &variables, run.findings);
        meant.into_iter().map(Input::File).collect()
    } else {
        options.files.clone()
    };
    let base = project_dir(options, &files);
    // Files that a variable names may stand in another folder, which has variables of its own.
    let is_read = |path: &PathBuf| env_files.iter().any(|read| same_file(read) == same_file(path));
    let mut further = env_files_of(options, &base);
    further.retain(|path| !is_read(path));
    variables = project::variables(run, &variables, &further);
    env_files.append(&mut further);
    Found {
        files,
        base,
        env_files,
        variables,
    }
}

fn project_dir(options: &Options, files: &[Input]) -> PathBuf {
    let first = files.iter().find_map(|input| match input {
        Input::File(path) => path.parent().map(FilePath::to_path_buf),
        Input::Text(..) => None,
    });
    options.project_dir.clone().or(first).unwrap_or_default()
}

/// Environment files to read: those named, or the usual one.
fn env_files_of(options: &Options, base: &FilePath) -> Vec<PathBuf> {
    let usual = base.join(".env");
    match options.env_files.as_slice() {
        [] if usual.is_file() => vec![usual],
        files => files.to_vec(),
    }
}

/// All files as one.
struct Merged {
    tree: Option<Node>,
    /// With the stack's name.
    variables: Rc<Variables>,
    own_name: String,
}

fn merged(options: &Options, found: &Found, run: &mut Run<'_>) -> Merged {
    let mut variables = found.variables.clone();
    let written = project::read(run, &found.files);
    let own_name = project::name(&written, &variables).unwrap_or_else(|| folder_name(&found.base));
    let name = given_name(options, &variables).unwrap_or_else(|| own_name.clone());
    variables.insert(STACK_NAME.to_owned(), name);
    let project = Project {
        folder: found.base.clone(),
        root: found.base.clone(),
        variables: Rc::new(variables),
        open: Vec::new(),
    };
    if found.files.is_empty() {
        let message = format!(
            "no file was named and none of {} is there; use -c FILE",
            usual::NAMES.join(", ")
        );
        run.findings.push(Finding::error("", message));
    }
    Merged {
        tree: project::merged(run, &project, written),
        variables: project.variables,
        own_name,
    }
}

/// Services at the top level, as in the layout before `services:` came.
fn first_layout(tree: &Node) -> Option<Finding> {
    let map = tree.as_map()?;
    if map.get("services").is_some() {
        return None;
    }
    let is_service = |node: &Node| {
        node.as_map()
            .is_some_and(|body| ["image", "build"].iter().any(|k| body.get(k).is_some()))
    };
    let entry = map
        .entries
        .iter()
        .find(|entry| !entry.key.starts_with("x-") && is_service(&entry.value))?;
    let message = format!(
        "{} is a service at the top level, as in the first layout; indent all services under services:",
        entry.key
    );
    Some(Finding::error(&entry.key, message).at(entry.place))
}

/// The name the caller gives: said, or in the environment.
fn given_name(options: &Options, variables: &Variables) -> Option<String> {
    let given = options.stack_name.as_ref().or_else(|| variables.get(STACK_NAME));
    given.filter(|name| !name.is_empty()).cloned()
}

/// The stack's name, which everything in the files could use already.
fn stack_name(variables: &Variables, model: &Model, findings: &mut Findings) -> String {
    let name = variables.get(STACK_NAME).cloned().unwrap_or_default();
    if let Err(error) = check::check_stack_name(&name) {
        let finding = Finding::error("name", error.to_string());
        let written = model.name.as_ref().filter(|written| written.value == name);
        findings.push(match written {
            Some(written) => finding.at(written.place),
            None => finding,
        });
    }
    name
}

/// The folder's name with the characters a stack may have.
fn folder_name(base: &FilePath) -> String {
    let base = if base.as_os_str().is_empty() {
        FilePath::new(".")
    } else {
        base
    };
    let full = std::path::absolute(base).unwrap_or_else(|_| base.to_path_buf());
    let name = full
        .file_name()
        .map(|name| name.to_string_lossy().to_lowercase())
        .unwrap_or_default();
    let kept: String = name
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
        .collect();
    kept.trim_matches(['-', '_']).to_owned()
}

#[cfg(test)]
#[path = "load_test.rs"]
mod tests;

//! Loads Compose files into a validated model. This is the entry point of the pipeline that the parent module
//! describes.
//!
//! Loading locates the Compose files and the `.env` file, determines the stack name, merges the files into
//! one tree, and then reads and validates the services in the active profiles. It also reads the files that
//! they reference. The caller passes the process environment in `LoadOptions`.

mod default_files;
pub mod dotenv;
pub mod extends;
pub(super) mod file;
pub mod include;
pub mod interpolate;
pub mod local;
pub mod merge;
pub mod normalise;
pub mod outline;
pub(super) mod project;
mod relocate;
pub mod state;
pub mod unset;

use std::collections::BTreeMap;
use std::path::{Path as FilePath, PathBuf};
use std::rc::Rc;

use self::interpolate::UnsetPolicy;
use self::local::DeployedPaths;
use self::project::{Project, canonical_path};
use self::relocate::{mapping_values, relocate};
use self::state::{ExternalIncludes, LoadState, Variables};
use self::unset::UnsetUse;
use super::build::{self, ImageBuild, ImageSource};
use super::finding::{Finding, Findings, Severity};
use super::model::{ComposeModel, MountSource};
use super::source::Sources;
use super::yaml::tree::{Entry, Node, Value};
use super::{check, convert, read};

/// The variable that holds the stack name. The caller may set it, and it is always defined during
/// interpolation.
const PROJECT_NAME_VAR: &str = "COMPOSE_PROJECT_NAME";

/// The source of a Compose file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ComposeInput {
    /// A path on the local file system.
    File(PathBuf),
    /// A display name and the file's contents, as used for standard input (`-c -`).
    Text(String, String),
}

/// Options for loading a Compose project.
#[derive(Debug, Clone, Default)]
pub struct LoadOptions {
    /// The Compose files; later ones override earlier ones. If empty, the default files for the current
    /// directory are used.
    pub files: Vec<ComposeInput>,
    /// The base directory for relative paths. Defaults to the directory of the first file.
    pub project_dir: Option<PathBuf>,
    /// The caller's environment. It takes precedence over `.env`.
    pub env: BTreeMap<String, String>,
    /// Environment files to read instead of the project directory's `.env`.
    pub env_files: Vec<PathBuf>,
    /// The stack name. It takes precedence over `COMPOSE_PROJECT_NAME`, `name:` and the directory name, in
    /// that order.
    pub stack_name: Option<String>,
    /// Profiles to activate in addition to those in `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// The policy for unset variables.
    pub unset: UnsetPolicy,
    /// Whether `include:` may refer to files outside the project directory.
    pub external_includes: ExternalIncludes,
    /// Whether the images of services with `build:` will be built.
    pub images: ImageSource,
    /// Whether the caller gets the findings about local paths from [`LoadedStack::resolve_local_paths`] instead.
    pub defers_local_paths: bool,
}

/// The errors and warnings from loading, with the source text needed to display them.
#[derive(Debug, Clone, Default)]
pub struct LoadReport {
    /// The files that the findings refer to.
    pub sources: Sources,
    /// The errors and warnings.
    pub findings: Findings,
}

/// A Compose project that loaded without errors.
#[derive(Debug, Clone)]
pub struct LoadedStack {
    /// The validated model.
    pub model: ComposeModel,
    /// The stack name.
    pub stack: String,
    /// The name that the stack would have without an override: `name:` from the files, or the directory name.
    pub default_name: String,
    /// Whether only the directory gives the stack its name.
    pub is_named_after_directory: bool,
    /// The merged YAML tree, including inactive services.
    pub tree: Node,
    /// The base directory for the relative paths in `tree`.
    pub project_dir: PathBuf,
    /// Image builds by full service name. Empty with [`ImageSource::Registry`].
    pub builds: BTreeMap<String, ImageBuild>,
    /// Paths of the project's environment files that were read.
    pub env_files: Vec<String>,
    /// References to unset variables in active services.
    pub unset: Vec<UnsetUse>,
    /// `(config, variable)` pairs for configs that reference an unset variable in `content:`.
    pub unset_in_configs: Vec<(String, String)>,
    /// The warnings.
    pub report: LoadReport,
    /// The model as it was read, if it mounts a local path.
    unresolved: Option<ComposeModel>,
}

impl LoadedStack {
    pub const fn has_local_paths(&self) -> bool {
        self.unresolved.is_some()
    }

    /// Returns the model with the choices for local paths that agree with the cluster, and the findings about those paths.
    pub fn resolve_local_paths(&self, deployed: &DeployedPaths) -> (ComposeModel, Findings) {
        let (mut findings, mut repeated) = (Findings::default(), Findings::default());
        let Some(mut model) = self.unresolved.clone() else {
            return (self.model.clone(), findings);
        };
        local::resolve(&mut model, &self.stack, deployed, &mut findings);
        validate(&mut model, &self.stack, &mut repeated);
        for finding in repeated.sorted() {
            if finding.level == Severity::Error {
                findings.push(finding.clone());
            }
        }
        (model, findings)
    }

    /// Returns the merged tree as a standalone Compose file, with `name:` set to the stack name and paths
    /// relative to the current directory.
    pub fn to_standalone_tree(&self) -> Node {
        let mut tree = self.tree.clone();
        relocate(&mut tree, &self.project_dir, FilePath::new(""));
        mapping_values(&mut tree, "services")
            .flat_map(|service| mapping_values(service, "depends_on"))
            .for_each(add_default_condition);
        let span = tree.span;
        if let Value::Map(map) = &mut tree.value {
            map.remove("name");
            let name = Entry {
                key: "name".to_owned(),
                span,
                value: Node::text_at(span, &self.stack),
            };
            map.entries.insert(0, name);
        }
        tree
    }
}

/// Adds the default `condition`, which Compose requires in the long syntax of `depends_on`.
fn add_default_condition(dependency: &mut Node) {
    let span = dependency.span;
    if dependency.is_null() {
        *dependency = Node::map_at(span, Vec::new());
    }
    if let Value::Map(details) = &mut dependency.value
        && details.get("condition").is_none()
    {
        details.entries.push(Entry {
            key: "condition".to_owned(),
            span,
            value: Node::text_at(span, "service_started"),
        });
    }
}

/// Loads and validates a Compose project.
///
/// Returns the report if it contains at least one error.
pub fn load(options: &LoadOptions) -> Result<LoadedStack, Box<LoadReport>> {
    let mut report = LoadReport::default();
    match load_into(options, &mut report) {
        Some(loaded) if report.findings.can_deploy() => Ok(LoadedStack { report, ..loaded }),
        _ => Err(Box::new(report)),
    }
}

/// Returns the process environment for [`LoadOptions::env`], without the variables that are not valid UTF-8.
pub fn process_env() -> Variables {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Runs the pipeline and collects findings in `report`. The result has an empty report, which the caller
/// replaces.
fn load_into(options: &LoadOptions, report: &mut LoadReport) -> Option<LoadedStack> {
    // Merge all files into one tree.
    let mut state = LoadState::new(&mut report.sources, &mut report.findings);
    state.unset = options.unset;
    state.external_includes = options.external_includes;
    let inputs = find_inputs(options, &mut state);
    let MergedProject {
        tree,
        variables,
        default_name,
        is_named_after_directory,
    } = merge_project(options, &inputs, &mut state);
    let ProjectInputs { base, env_files, .. } = inputs;
    let scopes = state.scopes;
    let (sources, findings) = (&mut report.sources, &mut report.findings);
    let lookup = |name: &str| variables.get(name).cloned();
    let tree = tree?;
    if let Some(finding) = reject_v1_format(&tree) {
        findings.push(finding);
        return None;
    }

    // Check the keys of the active services, and read them into the model.
    let profiles = profiles(options, &variables);
    let active_tree = without_inactive(tree.clone(), &profiles);
    check::check_keys(&active_tree, findings);
    let mut reader = read::ModelReader {
        findings: &mut *findings,
        sources,
        lookup: &lookup,
        scopes: &scopes,
        files: read::FileCache::default(),
        env_files: read::EnvFileCache::default(),
        base: &base,
        images: options.images,
        profiles: &profiles,
    };
    let mut model = read::model(&active_tree, &mut reader);
    let mut builds = read::builds(&tree, &mut reader);
    // Record the uses of unset variables, so that a deploy can refuse to blank a running service's values.
    let mut unset = unset::find(&active_tree, &reader);
    unset.append(&mut reader.env_files.unset);
    let unset_in_configs = unset::find_in_configs(&active_tree, &reader);

    // Validate the model as a whole, and then the specs that it converts to.
    let stack = stack_name(&variables, &model, findings);
    if options.images != ImageSource::Registry {
        builds = build::assign_image_names(&mut model, builds, &stack);
    }
    if options.images == ImageSource::Built {
        build::reject_cycles(&builds, findings);
    }
    let unresolved = resolve_offline(&mut model, &stack, options, findings);
    validate(&mut model, &stack, findings);
    Some(LoadedStack {
        unresolved,
        unset,
        unset_in_configs,
        builds,
        model,
        stack,
        default_name,
        is_named_after_directory,
        tree,
        project_dir: base,
        env_files: env_files.iter().map(|path| path.display().to_string()).collect(),
        report: LoadReport::default(),
    })
}

/// Resolves the local paths as a first deploy would. Returns the model as it was, if it has any.
fn resolve_offline(
    model: &mut ComposeModel,
    stack: &str,
    options: &LoadOptions,
    findings: &mut Findings,
) -> Option<ComposeModel> {
    let mut mounts = model.services.values().flat_map(|service| &service.mounts);
    let unresolved = mounts
        .any(|mount| matches!(mount.value.source, MountSource::Local(_)))
        .then(|| model.clone())?;
    let mut deferred = Findings::default();
    let findings = if options.defers_local_paths {
        &mut deferred
    } else {
        findings
    };
    local::resolve(model, stack, &DeployedPaths::default(), findings);
    Some(unresolved)
}

fn validate(model: &mut ComposeModel, stack: &str, findings: &mut Findings) {
    check::check_model(model, stack, findings);
    if findings.can_deploy() {
        check::check_specs(model, &convert(model, stack).spec, findings);
    }
}

/// Returns the active profiles, from the options and from `COMPOSE_PROFILES`.
fn profiles(options: &LoadOptions, variables: &Variables) -> Vec<String> {
    let from_env = variables.get("COMPOSE_PROFILES").map_or("", String::as_str);
    let from_env = from_env.split(',').map(str::trim).filter(|name| !name.is_empty());
    options
        .profiles
        .iter()
        .cloned()
        .chain(from_env.map(str::to_owned))
        .collect()
}

/// Removes every key except `profiles:` from inactive services, so that they are not validated.
fn without_inactive(mut tree: Node, active: &[String]) -> Node {
    for service in mapping_values(&mut tree, "services") {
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

/// The files and variables of the top-level project.
#[derive(Debug)]
struct ProjectInputs {
    files: Vec<ComposeInput>,
    /// The base directory for relative paths.
    base: PathBuf,
    env_files: Vec<PathBuf>,
    variables: Variables,
}

impl ProjectInputs {
    /// Returns `name:` from the files, or else the directory's name.
    fn default_name(&self, documents: &[project::RawDocument]) -> String {
        project::name(documents, &self.variables).unwrap_or_else(|| name_from_dir(&self.base))
    }
}

/// Locates the Compose files and reads the environment files. If the caller gives no files, variables such as
/// `COMPOSE_FILE` may select them.
///
/// Each environment file is read only once, because it may be a pipe.
fn find_inputs(options: &LoadOptions, state: &mut LoadState<'_>) -> ProjectInputs {
    let initial_dir = project_dir(options, &options.files);
    let mut env_files = select_env_files(options, &initial_dir);
    let mut variables = project::variables(state, &options.env, &env_files);
    let files = if options.files.is_empty() {
        let default_files = default_files::files(FilePath::new(""), &variables, state.findings);
        default_files.into_iter().map(ComposeInput::File).collect()
    } else {
        options.files.clone()
    };
    let base = project_dir(options, &files);
    // Files selected by a variable may be in another directory, which has its own `.env`.
    let is_read = |path: &PathBuf| {
        env_files
            .iter()
            .any(|read| canonical_path(read) == canonical_path(path))
    };
    let mut extra_files = select_env_files(options, &base);
    extra_files.retain(|path| !is_read(path));
    variables = project::variables(state, &variables, &extra_files);
    env_files.append(&mut extra_files);
    ProjectInputs {
        files,
        base,
        env_files,
        variables,
    }
}

/// Returns the base directory for relative paths: the one from the options, or else that of the first file.
/// An empty path means the current directory.
fn project_dir(options: &LoadOptions, files: &[ComposeInput]) -> PathBuf {
    let first = files.iter().find_map(|input| match input {
        ComposeInput::File(path) => path.parent().map(FilePath::to_path_buf),
        ComposeInput::Text(..) => None,
    });
    options.project_dir.clone().or(first).unwrap_or_default()
}

/// Returns the environment files from the options, or else the `.env` in `base` if it exists.
fn select_env_files(options: &LoadOptions, base: &FilePath) -> Vec<PathBuf> {
    let default_file = base.join(".env");
    match options.env_files.as_slice() {
        [] if default_file.is_file() => vec![default_file],
        files => files.to_vec(),
    }
}

/// The result of merging the project's files.
struct MergedProject {
    tree: Option<Node>,
    /// The project's variables, including `COMPOSE_PROJECT_NAME`.
    variables: Rc<Variables>,
    default_name: String,
    is_named_after_directory: bool,
}

/// Parses and merges the files. The stack name is determined first, because interpolation may refer to it.
fn merge_project(options: &LoadOptions, inputs: &ProjectInputs, state: &mut LoadState<'_>) -> MergedProject {
    let mut variables = inputs.variables.clone();
    let documents = project::parse_files(state, &inputs.files);
    let default_name = inputs.default_name(&documents);
    let name = explicit_name(options, &variables);
    let is_named_after_directory = name.is_none() && project::name(&documents, &variables).is_none();
    let name = name.unwrap_or_else(|| default_name.clone());
    variables.insert(PROJECT_NAME_VAR.to_owned(), name);
    let project = Project {
        dir: inputs.base.clone(),
        root_dir: inputs.base.clone(),
        variables: Rc::new(variables),
        include_stack: Vec::new(),
    };
    if inputs.files.is_empty() {
        let message = format!(
            "no Compose file found (looked for {}); specify one with -c FILE",
            default_files::DEFAULT_NAMES.join(", ")
        );
        state.findings.push(Finding::error("", message));
    }
    MergedProject {
        tree: project::expand_and_merge(state, &project, documents),
        variables: project.variables,
        default_name,
        is_named_after_directory,
    }
}

/// Returns an error if the file uses the version 1 format, which has services at the top level.
fn reject_v1_format(tree: &Node) -> Option<Finding> {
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
        "{} is a top-level service, as in the version 1 file format; indent all services under services:",
        entry.key
    );
    Some(Finding::error(&entry.key, message).at(entry.span))
}

/// Returns the stack name from the options or from `COMPOSE_PROJECT_NAME`, if set.
fn explicit_name(options: &LoadOptions, variables: &Variables) -> Option<String> {
    let explicit = options
        .stack_name
        .as_ref()
        .or_else(|| variables.get(PROJECT_NAME_VAR));
    explicit.filter(|name| !name.is_empty()).cloned()
}

/// Validates and returns the stack name that was used during interpolation.
fn stack_name(variables: &Variables, model: &ComposeModel, findings: &mut Findings) -> String {
    let name = variables.get(PROJECT_NAME_VAR).cloned().unwrap_or_default();
    if let Err(error) = check::check_stack_name(&name) {
        let finding = Finding::error("name", error.to_string());
        let declared = model.name.as_ref().filter(|declared| declared.value == name);
        findings.push(match declared {
            Some(declared) => finding.at(declared.span),
            None => finding,
        });
    }
    name
}

/// Derives a stack name from the directory name: lower case, with invalid characters removed.
fn name_from_dir(base: &FilePath) -> String {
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
mod tests;

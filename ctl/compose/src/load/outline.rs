//! Reads the outline of a project without validating its services, for commands that need no deployable file.

use super::interpolate::{UnsetPolicy, interpolate};
use super::state::LoadState;
use super::{LoadOptions, LoadReport, ProjectInputs, explicit_name, find_inputs, merge_project, project};
use crate::finding::{Findings, Severity};
use crate::yaml::tree::Entry;

/// A project whose stack name is known.
#[derive(Debug)]
pub struct Outline<'a> {
    /// The stack name that [`super::load`] would choose.
    pub name: String,
    options: &'a LoadOptions,
    inputs: ProjectInputs,
}

/// The objects that a project's files declare.
#[derive(Debug, Default)]
pub struct Declared {
    /// The services of all profiles, without the stack's prefix.
    pub services: Vec<String>,
    /// The full names of the volumes with `external`.
    pub external_volumes: Vec<String>,
}

/// Returns the outline, or `None` if there is no project. A problem that may hide the stack's name is added to
/// `doubts`: an error in an environment file, or an unset variable in `name:`.
///
/// Returns the report if the name depends on a Compose file that cannot be parsed, or on a required variable.
pub fn find<'a>(
    options: &'a LoadOptions,
    doubts: &mut Vec<String>,
) -> Result<Option<Outline<'a>>, Box<LoadReport>> {
    let mut report = LoadReport::default();
    let (mut env_findings, mut name_findings) = (Findings::default(), Findings::default());
    let inputs = find_inputs(
        options,
        &mut LoadState::new(&mut report.sources, &mut env_findings),
    );
    let mut name = explicit_name(options, &inputs.variables);
    if name.is_none() && !inputs.files.is_empty() {
        let mut state = LoadState::new(&mut report.sources, &mut report.findings);
        let documents = project::parse_files(&mut state, &inputs.files);
        let lookup = |name: &str| inputs.variables.get(name).cloned();
        for declared in documents
            .iter()
            .filter_map(|file| file.tree.as_map()?.get("name"))
        {
            interpolate(
                &mut declared.clone(),
                &lookup,
                UnsetPolicy::default(),
                &mut name_findings,
            );
        }
        if report.findings.can_deploy() && !name_findings.can_deploy() {
            report.findings = std::mem::take(&mut name_findings);
        }
        name = Some(inputs.default_name(&documents));
    }
    let env_errors = env_findings
        .sorted()
        .into_iter()
        .filter(|finding| finding.level == Severity::Error);
    doubts.extend(
        env_errors
            .chain(name_findings.sorted())
            .map(|finding| match finding.span {
                Some(span) => format!("{}: {}", report.sources.location(span), finding.message),
                None => finding.message.clone(),
            }),
    );
    if !report.findings.can_deploy() {
        return Err(Box::new(report));
    }
    Ok(name.map(|name| Outline {
        name,
        options,
        inputs,
    }))
}

impl Outline<'_> {
    /// Returns the objects in the files, or `None` if there is no readable Compose file.
    pub fn declared(&self) -> Option<Declared> {
        let mut report = LoadReport::default();
        let mut state = LoadState::new(&mut report.sources, &mut report.findings);
        let tree = merge_project(self.options, &self.inputs, &mut state).tree?;
        let section = |key| Some(&tree.as_map()?.get(key)?.as_map()?.entries);
        let volumes = section("volumes").into_iter().flatten();
        Some(Declared {
            services: section("services")?
                .iter()
                .map(|entry| entry.key.clone())
                .collect(),
            external_volumes: volumes.filter_map(external_name).collect(),
        })
    }
}

/// Returns the name of a volume, unless the stack owns it. The older syntax has the name below `external`.
fn external_name(volume: &Entry) -> Option<String> {
    let external = volume.value.as_map()?.get("external")?;
    if external
        .as_scalar()
        .is_some_and(|flag| flag.text.eq_ignore_ascii_case("false"))
    {
        return None;
    }
    let mut names = [external, &volume.value]
        .into_iter()
        .filter_map(|node| node.as_map()?.get("name")?.as_scalar());
    Some(names.next().map_or(&volume.key, |name| &name.text).clone())
}

//! Fetches a task's secrets and configs from a manager, renders those that are templates, and writes the
//! files that the container mounts. A secret for a variable goes into the plan instead.
//!
//! This is one step of preparing a task. `plan` is the container's Engine configuration, and `plan.files` has
//! one mount for each secret and config. A deferred task is retried later, whereas `EngineError::Rejected`
//! ends it.

use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::id::VersionId;
use shoal_proto::spec::container::{FileTarget, SecretUse, variable_value};

use super::Executor;
use crate::engine::{ContainerPlan, EngineError};
use crate::secrets::template::{SourceFile, render};
use crate::secrets::{FileKind, NewFile, SecretFiles, lookup_id};
use crate::task::JobOutcome;
use crate::task::assignments::AssignedTask;

impl Executor {
    /// Fetches, renders and writes the task's files, and sets their host paths and the secret variables in `plan`.
    pub(super) async fn write_files(
        &self,
        assigned: &AssignedTask,
        plan: &mut ContainerPlan,
    ) -> Result<(), JobOutcome> {
        // Fetch all files before rendering any, because a template can include the others.
        let mut sources = Vec::new();
        for (index, file) in contents_of(assigned).enumerate() {
            let destination = plan.files.get(index).map(|mount| mount.destination.clone());
            sources.push(SourceFile {
                kind: file.kind,
                name: file.name.to_owned(),
                paths: [file.target.path.clone(), destination.unwrap_or_default()],
                bytes: self.fetch_content(assigned, file.version, file.name).await?,
            });
        }
        let sources = Arc::new(sources);
        // Render the templates. The entry of any other file is `None`.
        let mut rendered = Vec::new();
        for (index, file) in contents_of(assigned).enumerate() {
            let is_template = file
                .version
                .is_some_and(|version| assigned.templates.contains(&version));
            let result = match is_template {
                true => Some(render(index, &sources, &plan.values, &plan.spec.env).await),
                false => None,
            };
            rendered.push(
                result
                    .transpose()
                    .map_err(|error| EngineError::Rejected(error.to_string()))?,
            );
        }
        // Write the files. A rendered file replaces its source.
        let contents = contents_of(assigned).zip(sources.iter().zip(&rendered));
        let contents = contents.map(|(file, (source, rendered))| NewFile {
            kind: rendered.as_ref().map_or(source.kind, |rendered| rendered.kind),
            target: file.target,
            bytes: rendered
                .as_ref()
                .map_or(&source.bytes, |rendered| &rendered.bytes),
        });
        let contents: Vec<_> = contents.collect();
        let (files, variables) = contents.split_at(plan.files.len());
        for ((variable, used), content) in assigned.template.container.secret_variables().zip(variables) {
            let value = variable_value(content.bytes).map_err(|problem| {
                EngineError::Rejected(format!(
                    "secret {} {problem}, so it cannot fill {variable}: mount it as a file",
                    used.name
                ))
            })?;
            plan.spec
                .env
                .retain(|entry| entry.split('=').next() != Some(variable));
            plan.spec.env.push(format!("{variable}={value}"));
        }
        let paths = self.files.write(assigned.task, files);
        let paths = paths.map_err(|error| EngineError::Rejected(error.to_string()))?;
        for (file, path) in plan.files.iter_mut().zip(paths) {
            file.source = path.to_string_lossy().into_owned();
        }
        Ok(())
    }

    /// Fetches one secret or config and verifies its digest. Defers the task if either step fails.
    async fn fetch_content(
        &self,
        assigned: &AssignedTask,
        version: Option<VersionId>,
        name: &str,
    ) -> Result<Vec<u8>, JobOutcome> {
        let missing = |field| EngineError::Rejected(format!("assignment has no {field} for {name}"));
        let version = version.ok_or_else(|| missing("version"))?;
        let digest = assigned.contents.get(&version).ok_or_else(|| missing("digest"))?;
        let fetched = self.content.fetch(version).await;
        let bytes = fetched
            .map_err(|error| JobOutcome::Deferred(format!("waiting for the content of {name}: {error}")))?;
        if Digest::of(&bytes) != *digest {
            return Err(JobOutcome::Deferred(format!(
                "content of {name} does not match its digest"
            )));
        }
        Ok(bytes)
    }

    /// Sets the file owners that are given by name. Names resolve against the container's `/etc/passwd` and
    /// `/etc/group`, so the container must exist.
    pub(super) async fn chown_named_owners(
        &self,
        assigned: &AssignedTask,
        plan: &ContainerPlan,
        container: &str,
    ) -> Result<(), EngineError> {
        for (TaskFile { name, target, .. }, file) in contents_of(assigned).zip(&plan.files) {
            if is_number(&target.uid) && is_number(&target.gid) {
                continue;
            }
            let uid = self
                .resolve_id(container, "/etc/passwd", &target.uid, name)
                .await?;
            let gid = self
                .resolve_id(container, "/etc/group", &target.gid, name)
                .await?;
            let owned = SecretFiles::set_owner(file.source.as_ref(), uid, gid);
            owned.map_err(|error| EngineError::Rejected(error.to_string()))?;
        }
        Ok(())
    }

    /// Returns the numeric id of `owner`. A name is looked up in the container's `database` file.
    async fn resolve_id(
        &self,
        container: &str,
        database: &str,
        owner: &str,
        file_name: &str,
    ) -> Result<u32, EngineError> {
        if is_number(owner) {
            return Ok(owner.parse().unwrap_or(0));
        }
        let names = self
            .engine
            .read_file(container, database)
            .await?
            .unwrap_or_default();
        lookup_id(&String::from_utf8_lossy(&names), owner).ok_or_else(|| {
            EngineError::Rejected(format!(
                "owner {owner:?} of {file_name} not found in the image's {database}"
            ))
        })
    }
}

/// Returns whether an owner needs no name lookup. An empty owner stands for id 0.
fn is_number(text: &str) -> bool {
    text.is_empty() || text.parse::<u32>().is_ok()
}

/// A secret or config that a task uses.
struct TaskFile<'a> {
    version: Option<VersionId>,
    name: &'a str,
    kind: FileKind,
    target: &'a FileTarget,
}

impl<'a> From<&'a SecretUse> for TaskFile<'a> {
    fn from(secret: &'a SecretUse) -> Self {
        Self {
            version: secret.version,
            name: secret.name.as_str(),
            kind: FileKind::Secret,
            target: &secret.file,
        }
    }
}

/// Iterates over the mounted secrets and the configs, in the order of `ContainerPlan::files`, and then over the secrets
/// for variables.
fn contents_of(assigned: &AssignedTask) -> impl Iterator<Item = TaskFile<'_>> {
    let container = &assigned.template.container;
    let configs = container.configs.iter().map(|config| TaskFile {
        version: config.version,
        name: config.name.as_str(),
        kind: FileKind::Config,
        target: &config.file,
    });
    let variables = container.secret_variables().map(|(_, used)| used.into());
    container
        .secret_files()
        .map(TaskFile::from)
        .chain(configs)
        .chain(variables)
}

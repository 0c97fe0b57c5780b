//! Fetches a task's secrets and configs from a manager, renders those that are templates, and writes the
//! files that the container mounts.

use std::sync::Arc;

use shoal_proto::container::FileTarget;
use shoal_proto::digest::Digest;
use shoal_proto::id::VersionId;

use super::Executor;
use crate::assignments::Assigned;
use crate::engine::{ContainerPlan, EngineError};
use crate::fill_in::{Raw, fill_in};
use crate::secrets::{FileKind, NewFile, SecretFiles, number_of};
use crate::task::Outcome;

impl Executor {
    pub(super) async fn write_files(
        &self,
        assigned: &Assigned,
        plan: &mut ContainerPlan,
    ) -> Result<(), Outcome> {
        let refused = |words: String| Outcome::Failed(EngineError::Refused(words));
        let mut raw = Vec::new();
        for ((version, name, kind, target), bound) in files_of(assigned).zip(&plan.files) {
            raw.push(Raw {
                kind,
                name: name.to_owned(),
                places: [target.path.clone(), bound.destination.clone()],
                bytes: self.content(assigned, version, name).await?,
            });
        }
        let raw = Arc::new(raw);
        let mut filled = Vec::new();
        for ((version, ..), file) in files_of(assigned).zip(raw.iter()) {
            let is_template = version.is_some_and(|version| assigned.templates.contains(&version));
            filled.push(match is_template {
                true => Some(fill_in(file, &raw, &plan.values, &plan.spec.env).map_err(refused)?),
                false => None,
            });
        }
        let new = files_of(assigned).zip(raw.iter().zip(&filled));
        let new = new.map(|((.., target), (raw, filled))| NewFile {
            kind: filled.as_ref().map_or(raw.kind, |filled| filled.kind),
            target,
            bytes: filled.as_ref().map_or(&raw.bytes, |filled| &filled.bytes),
        });
        let paths = self.files.write(assigned.task, &new.collect::<Vec<_>>());
        let paths = paths.map_err(|error| refused(error.to_string()))?;
        for (file, path) in plan.files.iter_mut().zip(paths) {
            file.source = path.to_string_lossy().into_owned();
        }
        Ok(())
    }

    async fn content(
        &self,
        assigned: &Assigned,
        version: Option<VersionId>,
        name: &str,
    ) -> Result<Vec<u8>, Outcome> {
        let refused = |words: String| Outcome::Failed(EngineError::Refused(words));
        let Some(version) = version else {
            return Err(refused(format!("assignment names no version of {name}")));
        };
        let Some(digest) = assigned.contents.get(&version) else {
            return Err(refused(format!("assignment names no digest for {name}")));
        };
        let fetched = self.content.fetch(version).await;
        let bytes =
            fetched.map_err(|words| Outcome::Later(format!("waits for the content of {name}: {words}")))?;
        if Digest::of(&bytes) != *digest {
            return Err(Outcome::Later(format!("content of {name} arrived damaged")));
        }
        Ok(bytes)
    }

    /// Sets the file owners that are given by name. Names resolve against the container's `/etc/passwd` and
    /// `/etc/group`, so the container must exist.
    pub(super) async fn own_by_name(
        &self,
        assigned: &Assigned,
        plan: &ContainerPlan,
        container: &str,
    ) -> Result<(), EngineError> {
        for ((_, name, _, target), file) in files_of(assigned).zip(&plan.files) {
            if is_number(&target.uid) && is_number(&target.gid) {
                continue;
            }
            let uid = self.number(container, "/etc/passwd", &target.uid, name).await?;
            let gid = self.number(container, "/etc/group", &target.gid, name).await?;
            let owned = SecretFiles::own(file.source.as_ref(), uid, gid);
            owned.map_err(|error| EngineError::Refused(error.to_string()))?;
        }
        Ok(())
    }

    async fn number(&self, container: &str, list: &str, wanted: &str, of: &str) -> Result<u32, EngineError> {
        if is_number(wanted) {
            return Ok(wanted.parse().unwrap_or(0));
        }
        let names = self.engine.read_file(container, list).await?.unwrap_or_default();
        number_of(&String::from_utf8_lossy(&names), wanted).ok_or_else(|| {
            EngineError::Refused(format!("owner {wanted:?} of {of} is not in {list} of the image"))
        })
    }
}

fn is_number(text: &str) -> bool {
    text.is_empty() || text.parse::<u32>().is_ok()
}

/// Iterates over the secrets, then the configs, which is the order of `ContainerPlan::files`.
fn files_of(assigned: &Assigned) -> impl Iterator<Item = (Option<VersionId>, &str, FileKind, &FileTarget)> {
    let container = &assigned.template.container;
    let secrets = container
        .secrets
        .iter()
        .map(|used| (used.version, used.name.as_str(), FileKind::Secret, &used.file));
    let configs = container
        .configs
        .iter()
        .map(|used| (used.version, used.name.as_str(), FileKind::Config, &used.file));
    secrets.chain(configs)
}

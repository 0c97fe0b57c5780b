//! Converts secrets, configs and mounted local files into specs, service references and blobs to upload.
//!
//! A local file is a bind mount source on the machine that runs the CLI. The nodes do not have it, so it is
//! shipped: uploaded as a secret if only its owner may read it (`LocalFile::owner` is set), and otherwise as
//! a config. A blob is the contents of a secret or config, which the specs refer to by digest.

use std::collections::BTreeMap;
use std::path::Path;

use shoal_proto::digest::Digest;
use shoal_proto::object::content::ContentForm;
use shoal_proto::object::stack::{ContentSpec, StackSpec};
use shoal_proto::spec::container::{ConfigUse, FileTarget, SecretUse};

use super::{Converter, WritableDirectory};
use crate::model::{
    CONTENT_NAME_MAX, Content, ContentReference, LocalFile, MountSource, Service, Spanned, full_name,
};

impl Converter<'_> {
    /// Returns the specs of the stack's own secrets or configs, and the names of the external ones. Adds the
    /// contents to `blobs`.
    pub(super) fn contents(
        &self,
        contents: &BTreeMap<String, Content>,
        blobs: &mut BTreeMap<Digest, Vec<u8>>,
    ) -> (Vec<ContentSpec>, Vec<String>) {
        let (mut specs, mut external) = (Vec::new(), Vec::new());
        for (key, content) in contents {
            let name = full_name(self.stack, key, content.name.as_deref(), content.owner);
            // In a valid model, only an external object has no contents.
            let Some(bytes) = &content.bytes else {
                external.push(name);
                continue;
            };
            let digest = Digest::of(bytes);
            specs.push(ContentSpec {
                name,
                labels: content
                    .labels
                    .clone()
                    .into_iter()
                    .chain(self.stack_label())
                    .collect(),
                digest,
                form: content.form,
            });
            blobs.entry(digest).or_insert_with(|| bytes.to_vec());
        }
        (specs, external)
    }

    /// Adds each mounted local file to the stack once: as a secret if only its owner may read it, otherwise
    /// as a config.
    pub(super) fn add_local_files(&self, stack: &mut StackSpec, blobs: &mut BTreeMap<Digest, Vec<u8>>) {
        for (_, local) in self.model.services.values().flat_map(local_files) {
            let name = shipped_file_name(self.stack, &local.source);
            let specs = match local.owner {
                Some(_) => &mut stack.secrets,
                None => &mut stack.configs,
            };
            if specs.iter().any(|spec| spec.name == name) {
                continue;
            }
            let digest = Digest::of(&local.bytes);
            specs.push(ContentSpec {
                name,
                labels: self.stack_label().into(),
                digest,
                form: ContentForm::Plain,
            });
            blobs.entry(digest).or_insert_with(|| local.bytes.to_vec());
        }
    }

    /// Returns the local directories that services mount without `:ro`.
    pub(super) fn writable_directories(&self) -> Vec<WritableDirectory> {
        let mounts = self
            .model
            .services
            .iter()
            .flat_map(|(key, service)| service.mounts.iter().map(move |mount| (key, &mount.value)));
        let writable = mounts.filter_map(|(key, mount)| match &mount.source {
            MountSource::Directory(directory) if !mount.read_only => Some(WritableDirectory {
                service: self.prefixed(key),
                source: directory.source.clone(),
                target: mount.target.clone(),
            }),
            _ => None,
        });
        writable.collect()
    }

    /// Returns a service's secret references, including mounted local files that only their owner may read.
    pub(super) fn secrets(&self, service: &Service) -> Vec<SecretUse> {
        let private = local_files(service).filter(|(_, local)| local.owner.is_some());
        let files = self.files(&service.secrets, &self.model.secrets, private);
        let variables = service.secret_env.iter().map(|(variable, key)| {
            SecretUse::as_variable(
                self.content_name(&key.value, &self.model.secrets),
                variable.clone(),
            )
        });
        files
            .into_iter()
            .map(|(name, file)| SecretUse::as_file(name, file))
            .chain(variables)
            .collect()
    }

    /// Returns a service's config references, including mounted local files that are not shipped as secrets.
    pub(super) fn configs(&self, service: &Service) -> Vec<ConfigUse> {
        let public = local_files(service).filter(|(_, local)| local.owner.is_none());
        let files = self.files(&service.configs, &self.model.configs, public);
        let to_use = |(name, file)| ConfigUse {
            name,
            config: None,
            version: None,
            file,
        };
        files.into_iter().map(to_use).collect()
    }

    /// Returns the full name of a secret or config.
    pub(super) fn content_name(&self, key: &str, declared: &BTreeMap<String, Content>) -> String {
        match declared.get(key) {
            Some(content) => full_name(self.stack, key, content.name.as_deref(), content.owner),
            None => self.prefixed(key),
        }
    }

    /// Returns the full name and the file of each reference and each shipped file. They are sorted, so that
    /// reordering the entries in the Compose file does not restart the tasks.
    fn files<'f>(
        &self,
        references: &[Spanned<ContentReference>],
        declared: &BTreeMap<String, Content>,
        shipped: impl Iterator<Item = (String, &'f LocalFile)>,
    ) -> Vec<(String, FileTarget)> {
        let mut files = Vec::new();
        for ContentReference { source, file } in references.iter().map(|reference| &reference.value) {
            files.push((self.content_name(source, declared), file.clone()));
        }
        for (path, local) in shipped {
            let owner = local.owner.map(|(uid, gid)| (uid.to_string(), gid.to_string()));
            let (uid, gid) = owner.unwrap_or_default();
            let mode = local.mode;
            files.push((
                shipped_file_name(self.stack, &local.source),
                FileTarget { path, uid, gid, mode },
            ));
        }
        files.sort_by(|a, b| (&a.0, &a.1.path).cmp(&(&b.0, &b.1.path)));
        files
    }
}

/// Returns the config or secret name for a local file. The name depends only on the path as written, so
/// changed contents become a new version of the same object.
pub(crate) fn shipped_file_name(stack: &str, source: &str) -> String {
    let base = source.rsplit('/').next().unwrap_or_default();
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let base: String = base.chars().map(|c| if allowed(c) { c } else { '_' }).collect();
    let path_digest = Digest::of(source.as_bytes());
    let path_hash = data_encoding::HEXLOWER.encode(&path_digest.as_bytes()[..4]);
    let mut name = format!("{stack}_file_{path_hash}_{base}");
    name.truncate(CONTENT_NAME_MAX);
    name
}

/// Returns the local files that a service mounts, each with its path in the container. A nested mount hides
/// the files of a directory at and below its target.
fn local_files(service: &Service) -> impl Iterator<Item = (String, &LocalFile)> {
    service.mounts.iter().flat_map(|mount| match &mount.value.source {
        MountSource::Node(_) | MountSource::Local(_) => Vec::new(),
        MountSource::File(local) => vec![(mount.value.target.clone(), local)],
        MountSource::Directory(directory) => {
            let root = mount.value.target.trim_end_matches('/');
            // Find the targets of the other mounts, secrets and configs that lie inside this directory.
            let references = service.secrets.iter().chain(&service.configs);
            let mounts = service.mounts.iter().map(|other| &other.value.target);
            let targets = mounts
                .chain(references.map(|reference| &reference.value.file.path))
                .map(Path::new);
            let is_nested = |target: &&Path| target.starts_with(root) && *target != Path::new(root);
            let nested: Vec<&Path> = targets.filter(is_nested).collect();
            let is_hidden = |path: &str| nested.iter().any(|target| Path::new(path).starts_with(target));
            let files = directory.files.iter();
            let files = files.map(|(relative, local)| (format!("{root}/{relative}"), local));
            files.filter(|(path, _)| !is_hidden(path)).collect()
        }
    })
}

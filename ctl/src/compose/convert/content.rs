//! Converts secrets, configs and mounted local files into specs, service references and blobs to upload.

use std::collections::BTreeMap;
use std::path::Path;

use shoal_proto::digest::Digest;
use shoal_proto::object::content::ContentForm;
use shoal_proto::object::stack::{ContentSpec, StackSpec};
use shoal_proto::spec::container::{ConfigUse, FileTarget, SecretUse};

use super::{Converter, WritableDirectory};
use crate::compose::model::{Content, ContentReference, LocalFile, MountSource, Ownership, Service, Spanned};

/// Maximum length of a config or secret name.
const NAME_MAX: usize = 64;

impl Converter<'_> {
    /// Returns the specs of the stack's own secrets or configs, and the names of the external ones. Adds the
    /// contents to `blobs`.
    pub(super) fn contents(
        &self,
        contents: &BTreeMap<String, Content>,
        blobs: &mut BTreeMap<Digest, Vec<u8>>,
    ) -> (Vec<ContentSpec>, Vec<String>) {
        let (mut specs, mut external) = (Vec::new(), Vec::new());
        for (key, content_name) in contents {
            let name = self.full_name(key, content_name.name.as_ref(), content_name.owner);
            match &content_name.bytes {
                None => external.push(name),
                Some(bytes) => {
                    let digest = Digest::of(bytes);
                    specs.push(ContentSpec {
                        name,
                        labels: self.with_stack_label(&content_name.labels),
                        digest,
                        form: content_name.form,
                    });
                    blobs.entry(digest).or_insert_with(|| bytes.to_vec());
                }
            }
        }
        (specs, external)
    }

    /// Adds each mounted local file to the stack once: as a secret if only its owner may read it, otherwise
    /// as a config.
    pub(super) fn add_local_files(&self, stack: &mut StackSpec, blobs: &mut BTreeMap<Digest, Vec<u8>>) {
        for (_, local) in self.model.services.values().flat_map(local_files) {
            let name = self.local_file_name(local);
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
                labels: self.with_stack_label(&BTreeMap::new()),
                digest,
                form: ContentForm::Plain,
            });
            blobs.entry(digest).or_insert_with(|| local.bytes.to_vec());
        }
    }

    pub(super) fn writable_directories(&self) -> Vec<WritableDirectory> {
        let mounts = self
            .model
            .services
            .iter()
            .flat_map(|(key, service)| service.mounts.iter().map(move |mount| (key, &mount.value)));
        let writable = mounts.filter_map(|(key, mount)| match &mount.source {
            MountSource::Directory(directory) if !mount.read_only => Some(WritableDirectory {
                service: format!("{}_{key}", self.stack),
                source: directory.source.clone(),
                target: mount.target.clone(),
            }),
            _ => None,
        });
        writable.collect()
    }

    /// Returns the config or secret name for a local file. The name depends only on the path as written, so
    /// changed contents become a new version of the same object.
    fn local_file_name(&self, local: &LocalFile) -> String {
        let base = local.source.rsplit('/').next().unwrap_or_default();
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let base: String = base.chars().map(|c| if allowed(c) { c } else { '_' }).collect();
        let path = Digest::of(local.source.as_bytes());
        let short = data_encoding::HEXLOWER.encode(&path.as_bytes()[..4]);
        let mut name = format!("{}_file_{short}_{base}", self.stack);
        name.truncate(NAME_MAX);
        name
    }

    /// Returns a service's secret references, including mounted local files that only their owner may read.
    pub(super) fn secrets(&self, service: &Service) -> Vec<SecretUse> {
        let to_use = |reference: &Spanned<ContentReference>| {
            let declared = self.model.secrets.get(&reference.value.source);
            let name = self.content_name(&reference.value.source, declared);
            SecretUse {
                name,
                secret: None,
                version: None,
                file: reference_target(&reference.value),
            }
        };
        let private = local_files(service).filter(|(_, local)| local.owner.is_some());
        let shipped = private.map(|(target, local)| SecretUse {
            name: self.local_file_name(local),
            secret: None,
            version: None,
            file: local_file_target(target, local),
        });
        let mut uses: Vec<SecretUse> = service.secrets.iter().map(to_use).chain(shipped).collect();
        // Sort, so that reordering the entries in the Compose file does not restart the tasks.
        uses.sort_by(|a, b| (&a.name, &a.file.path).cmp(&(&b.name, &b.file.path)));
        uses
    }

    /// Returns a service's config references, including mounted local files that are not shipped as secrets.
    pub(super) fn configs(&self, service: &Service) -> Vec<ConfigUse> {
        let to_use = |reference: &Spanned<ContentReference>| {
            let declared = self.model.configs.get(&reference.value.source);
            let name = self.content_name(&reference.value.source, declared);
            ConfigUse {
                name,
                config: None,
                version: None,
                file: reference_target(&reference.value),
            }
        };
        let public = local_files(service).filter(|(_, local)| local.owner.is_none());
        let shipped = public.map(|(target, local)| ConfigUse {
            name: self.local_file_name(local),
            config: None,
            version: None,
            file: local_file_target(target, local),
        });
        let mut uses: Vec<ConfigUse> = service.configs.iter().map(to_use).chain(shipped).collect();
        uses.sort_by(|a, b| (&a.name, &a.file.path).cmp(&(&b.name, &b.file.path)));
        uses
    }

    fn content_name(&self, key: &str, declared: Option<&Content>) -> String {
        let owner = declared.map_or(Ownership::Stack, |content_name| content_name.owner);
        self.full_name(
            key,
            declared.and_then(|content_name| content_name.name.as_ref()),
            owner,
        )
    }
}

/// Returns the local files that a service mounts, each with its path in the container. A nested mount hides
/// the files of a directory at and below its target.
fn local_files(service: &Service) -> impl Iterator<Item = (String, &LocalFile)> {
    let mounts = || service.mounts.iter().map(|mount| &mount.value);
    let references = || {
        service
            .secrets
            .iter()
            .chain(&service.configs)
            .filter_map(|reference| reference.value.target.as_deref())
    };
    mounts().flat_map(move |mount| match &mount.source {
        MountSource::File(local) => vec![(mount.target.clone(), local)],
        MountSource::Directory(directory) => {
            let root = mount.target.trim_end_matches('/');
            let targets = mounts()
                .map(|other| other.target.as_str())
                .chain(references())
                .map(Path::new);
            let nested_targets: Vec<&Path> = targets
                .filter(|target| target.starts_with(root) && *target != Path::new(root))
                .collect();
            let files = directory
                .files
                .iter()
                .map(|(relative, local)| (format!("{root}/{relative}"), local));
            files
                .filter(|(path, _)| {
                    !nested_targets
                        .iter()
                        .any(|target| Path::new(path).starts_with(target))
                })
                .collect()
        }
        MountSource::Bind { .. }
        | MountSource::Volume { .. }
        | MountSource::Tmpfs { .. }
        | MountSource::Image { .. } => Vec::new(),
    })
}

/// Returns the path, owner and mode of a shipped file in the container.
fn local_file_target(target: String, local: &LocalFile) -> FileTarget {
    let owner = local.owner.map(|(uid, gid)| (uid.to_string(), gid.to_string()));
    let (uid, gid) = owner.unwrap_or_default();
    FileTarget {
        path: target,
        uid,
        gid,
        mode: local.mode,
    }
}

fn reference_target(reference: &ContentReference) -> FileTarget {
    FileTarget {
        path: reference
            .target
            .clone()
            .unwrap_or_else(|| reference.source.clone()),
        uid: reference.uid.clone(),
        gid: reference.gid.clone(),
        mode: reference.mode,
    }
}

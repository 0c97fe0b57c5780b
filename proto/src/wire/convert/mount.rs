//! Wire conversions for mounts, and for the secret and config files in a container.

use super::InvalidField;
use super::checks::{absolute_path, enumeration, map, name, optional_id, required, text};
use crate::limits::NAME_MAX;
use crate::spec::container::{ConfigUse, FileTarget, Mount, MountKind, SecretUse};
use crate::spec::placeholder::{self, Segment};
use crate::wire::{self, mount};

impl From<&Mount> for wire::Mount {
    fn from(mount: &Mount) -> Self {
        let kind = match &mount.kind {
            MountKind::Bind {
                source,
                propagation,
                create,
                recursion,
            } => mount::Kind::Bind(wire::BindMount {
                source: source.clone(),
                propagation: propagation.clone(),
                create: *create,
                recursion: wire::Recursion::from(*recursion).into(),
            }),
            MountKind::Volume {
                name,
                driver,
                driver_options,
                labels,
                no_copy,
                subpath,
            } => mount::Kind::Volume(wire::VolumeMount {
                name: name.clone(),
                driver: driver.clone(),
                driver_options: driver_options.clone(),
                labels: labels.clone(),
                no_copy: *no_copy,
                subpath: subpath.clone(),
            }),
            MountKind::Tmpfs {
                size_bytes,
                mode,
                options,
            } => mount::Kind::Tmpfs(wire::TmpfsMount {
                size_bytes: *size_bytes,
                mode: *mode,
                options: options.clone(),
            }),
            MountKind::Image { image, subpath } => mount::Kind::Image(wire::ImageMount {
                image: image.clone(),
                subpath: subpath.clone(),
            }),
        };
        Self {
            destination: mount.destination.clone(),
            read_only: mount.read_only,
            kind: Some(kind),
        }
    }
}

impl TryFrom<wire::Mount> for Mount {
    type Error = InvalidField;
    fn try_from(mount: wire::Mount) -> Result<Self, InvalidField> {
        let kind = match required(mount.kind, "kind")? {
            mount::Kind::Bind(bind) => MountKind::Bind {
                source: absolute_path(bind.source, "bind.source")?,
                propagation: propagation(bind.propagation)?,
                create: bind.create,
                recursion: enumeration::<wire::Recursion, _>(bind.recursion, "bind.recursion")?,
            },
            mount::Kind::Volume(volume) => MountKind::Volume {
                name: volume_name(volume.name)?,
                driver: text(volume.driver, "volume.driver")?,
                driver_options: map(volume.driver_options, "volume.driver_options")?,
                labels: map(volume.labels, "volume.labels")?,
                no_copy: volume.no_copy,
                subpath: text(volume.subpath, "volume.subpath")?,
            },
            mount::Kind::Tmpfs(tmpfs) => MountKind::Tmpfs {
                size_bytes: tmpfs.size_bytes,
                mode: mode(tmpfs.mode, "tmpfs.mode")?,
                options: text(tmpfs.options, "tmpfs.options")?,
            },
            mount::Kind::Image(image) if image.image.is_empty() => {
                return Err(InvalidField::new(
                    "image.image",
                    "is empty: name the image to mount",
                ));
            }
            mount::Kind::Image(image) => MountKind::Image {
                image: text(image.image, "image.image")?,
                subpath: text(image.subpath, "image.subpath")?,
            },
        };
        Ok(Self {
            destination: absolute_path(mount.destination, "destination")?,
            read_only: mount.read_only,
            kind,
        })
    }
}

/// Validates a volume name. An empty name denotes an anonymous volume. Placeholders such as `{{.Task.Slot}}`
/// are rendered on the node, so a sample value stands in for them here.
fn volume_name(value: String) -> Result<String, InvalidField> {
    if value.is_empty() {
        return Ok(value);
    }
    let segments = placeholder::parse_segments(&value)
        .map_err(|error| InvalidField::new("volume.name", error.to_string()))?;
    let sample = segments.into_iter().map(|segment| match segment {
        Segment::Text(text) => text,
        Segment::Value(_) | Segment::Label(_) => "1",
    });
    name(sample.collect(), 255, "volume.name")?;
    Ok(value)
}

fn propagation(value: String) -> Result<String, InvalidField> {
    match value.as_str() {
        "" | "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => Ok(value),
        _ => {
            let problem = format!(
                "{value:?} is not a propagation mode: expected private, shared, slave, rprivate, rshared \
                 or rslave"
            );
            Err(InvalidField::new("bind.propagation", problem))
        }
    }
}

fn mode(value: u32, field: &str) -> Result<u32, InvalidField> {
    if value <= 0o7777 {
        return Ok(value);
    }
    Err(InvalidField::new(
        field,
        format!("{value:o} is not a file mode: at most 7777 (octal)"),
    ))
}

impl From<&FileTarget> for wire::FileTarget {
    fn from(file: &FileTarget) -> Self {
        Self {
            path: file.path.clone(),
            uid: file.uid.clone(),
            gid: file.gid.clone(),
            mode: file.mode,
        }
    }
}

impl TryFrom<wire::FileTarget> for FileTarget {
    type Error = InvalidField;
    fn try_from(file: wire::FileTarget) -> Result<Self, InvalidField> {
        let has_parent_dir = file.path.split('/').any(|part| part == "..");
        if file.path.is_empty() || has_parent_dir || file.path.contains('\0') || file.path.len() > 4_096 {
            let problem = format!(
                "{:?} is not a path in the container: expected a name or an absolute path without ..",
                file.path
            );
            return Err(InvalidField::new("path", problem));
        }
        Ok(Self {
            path: file.path,
            uid: text(file.uid, "uid")?,
            gid: text(file.gid, "gid")?,
            mode: mode(file.mode, "mode")?,
        })
    }
}

impl From<&SecretUse> for wire::SecretUse {
    fn from(reference: &SecretUse) -> Self {
        Self {
            name: reference.name.clone(),
            secret: reference.secret.map(|id| id.to_string()),
            version: reference.version.map(|id| id.to_string()),
            file: Some((&reference.file).into()),
        }
    }
}

impl TryFrom<wire::SecretUse> for SecretUse {
    type Error = InvalidField;
    fn try_from(reference: wire::SecretUse) -> Result<Self, InvalidField> {
        Ok(Self {
            name: name(reference.name, NAME_MAX, "name")?,
            secret: optional_id(reference.secret, "secret")?,
            version: optional_id(reference.version, "version")?,
            file: super::checks::message(reference.file, "file")?,
        })
    }
}

impl From<&ConfigUse> for wire::ConfigUse {
    fn from(reference: &ConfigUse) -> Self {
        Self {
            name: reference.name.clone(),
            config: reference.config.map(|id| id.to_string()),
            version: reference.version.map(|id| id.to_string()),
            file: Some((&reference.file).into()),
        }
    }
}

impl TryFrom<wire::ConfigUse> for ConfigUse {
    type Error = InvalidField;
    fn try_from(reference: wire::ConfigUse) -> Result<Self, InvalidField> {
        Ok(Self {
            name: name(reference.name, NAME_MAX, "name")?,
            config: optional_id(reference.config, "config")?,
            version: optional_id(reference.version, "version")?,
            file: super::checks::message(reference.file, "file")?,
        })
    }
}

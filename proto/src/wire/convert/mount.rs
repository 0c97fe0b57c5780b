//! Wire conversions for mounts, and for the secret and config files in a container.

use super::Invalid;
use super::checks::{absolute, enumeration, map, name, optional_id, required, text};
use crate::container::{ConfigUse, FileTarget, Mount, MountKind, SecretUse};
use crate::limits::NAME_MAX;
use crate::placeholder::{self, Piece};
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
    type Error = Invalid;
    fn try_from(mount: wire::Mount) -> Result<Self, Invalid> {
        let kind = match required(mount.kind, "kind")? {
            mount::Kind::Bind(bind) => MountKind::Bind {
                source: absolute(bind.source, "bind.source")?,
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
                return Err(Invalid::new("image.image", "is empty: name the image to mount"));
            }
            mount::Kind::Image(image) => MountKind::Image {
                image: text(image.image, "image.image")?,
                subpath: text(image.subpath, "image.subpath")?,
            },
        };
        Ok(Self {
            destination: absolute(mount.destination, "destination")?,
            read_only: mount.read_only,
            kind,
        })
    }
}

/// Validates a volume name. An empty name denotes an anonymous volume. Placeholders such as `{{.Task.Slot}}`
/// are rendered on the node, so a sample value stands in for them here.
fn volume_name(value: String) -> Result<String, Invalid> {
    if value.is_empty() {
        return Ok(value);
    }
    let pieces =
        placeholder::pieces(&value).map_err(|error| Invalid::new("volume.name", error.to_string()))?;
    let sample = pieces.into_iter().map(|piece| match piece {
        Piece::Text(text) => text,
        Piece::Value(_) | Piece::Label(_) => "1",
    });
    name(sample.collect(), 255, "volume.name")?;
    Ok(value)
}

fn propagation(value: String) -> Result<String, Invalid> {
    match value.as_str() {
        "" | "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => Ok(value),
        _ => {
            let why = format!(
                "{value:?} is not a propagation: expected private, shared, slave, or one of these with r"
            );
            Err(Invalid::new("bind.propagation", why))
        }
    }
}

fn mode(value: u32, field: &str) -> Result<u32, Invalid> {
    if value <= 0o7777 {
        return Ok(value);
    }
    Err(Invalid::new(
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
    type Error = Invalid;
    fn try_from(file: wire::FileTarget) -> Result<Self, Invalid> {
        let climbs = file.path.split('/').any(|part| part == "..");
        if file.path.is_empty() || climbs || file.path.contains('\0') || file.path.len() > 4_096 {
            let why = format!(
                "{:?} is not a path in the container: expected a name or an absolute path without ..",
                file.path
            );
            return Err(Invalid::new("path", why));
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
    fn from(used: &SecretUse) -> Self {
        Self {
            name: used.name.clone(),
            secret: used.secret.map(|id| id.to_string()),
            version: used.version.map(|id| id.to_string()),
            file: Some((&used.file).into()),
        }
    }
}

impl TryFrom<wire::SecretUse> for SecretUse {
    type Error = Invalid;
    fn try_from(used: wire::SecretUse) -> Result<Self, Invalid> {
        Ok(Self {
            name: name(used.name, NAME_MAX, "name")?,
            secret: optional_id(used.secret, "secret")?,
            version: optional_id(used.version, "version")?,
            file: super::checks::message(used.file, "file")?,
        })
    }
}

impl From<&ConfigUse> for wire::ConfigUse {
    fn from(used: &ConfigUse) -> Self {
        Self {
            name: used.name.clone(),
            config: used.config.map(|id| id.to_string()),
            version: used.version.map(|id| id.to_string()),
            file: Some((&used.file).into()),
        }
    }
}

impl TryFrom<wire::ConfigUse> for ConfigUse {
    type Error = Invalid;
    fn try_from(used: wire::ConfigUse) -> Result<Self, Invalid> {
        Ok(Self {
            name: name(used.name, NAME_MAX, "name")?,
            config: optional_id(used.config, "config")?,
            version: optional_id(used.version, "version")?,
            file: super::checks::message(used.file, "file")?,
        })
    }
}

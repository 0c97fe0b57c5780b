//! Reads a service's `volumes:`, in short and long syntax, and its `tmpfs:`.
//!
//! A bind source is either an absolute path on the node, or a local path on the machine that runs the CLI.

use std::collections::BTreeMap;
use std::path::Path;

use shoal_proto::spec::container::{BindRecursion, MountKind, is_data_path};
use shoal_proto::value::InvalidValue;

use super::{ModelReader, Section, local};
use crate::model::local::LocalPath;
use crate::model::{Mount, MountSource, Spanned};
use crate::short_syntax::{self, ShortMount};
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::Node;

/// Warning for the `:z` and `:Z` options. The Engine cannot relabel a bind mount that must not create its
/// source.
const SELINUX_RELABEL_WARNING: &str = "SELinux labels are not changed; on nodes that enforce SELinux, label the path with the type \
     container_file_t";

const PROPAGATIONS: &[&str] = &["private", "rprivate", "shared", "rshared", "slave", "rslave"];

pub(super) fn read(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> Vec<Spanned<Mount>> {
    let mut mounts = Vec::new();
    for key in ["volumes", "tmpfs"] {
        let read = if key == "volumes" { volume } else { tmpfs };
        mounts.extend(reader.list(service, key, |reader, item, path| {
            let mount = read(reader, item, path)?;
            if !mount.target.starts_with('/') {
                let message = format!("{:?} is not an absolute path in the container", mount.target);
                return reader.reject(item.span, path, message);
            }
            Some(item.span.wrap(mount))
        }));
    }
    mounts
}

/// Reads one item of `volumes:`, in either syntax.
fn volume(reader: &mut ModelReader<'_>, item: &Node, path: KeyPath<'_>) -> Option<Mount> {
    let Some(scalar) = item.as_scalar() else {
        let section = reader.as_section(item, path)?;
        return from_long(reader, item, &section);
    };
    let Some(short) = short_syntax::mount(&scalar.text) else {
        return reader.reject(item.span, path, "expected [source:]target[:options]");
    };
    from_short(reader, item, path, short)
}

/// Converts `[source:]target[:options]`. The source is a path on the node if it is absolute, a local path if
/// it is relative or starts with `~`, and otherwise a volume name.
fn from_short(
    reader: &mut ModelReader<'_>,
    item: &Node,
    path: KeyPath<'_>,
    short: ShortMount,
) -> Option<Mount> {
    let mut read_only = false;
    let mut no_copy = false;
    let mut propagation = String::new();
    let mut relabel = false;
    for option in &short.options {
        match option.as_str() {
            "ro" | "readonly" => read_only = true,
            "rw" => read_only = false,
            "nocopy" => no_copy = true,
            "z" | "Z" => relabel = true,
            // These apply only to Docker Desktop.
            "cached" | "delegated" | "consistent" => {}
            name if PROPAGATIONS.contains(&name) => propagation = name.to_owned(),
            other => reader.warning(
                item.span,
                path,
                format!("unknown mount option {other:?} is ignored"),
            ),
        }
    }
    let source = match short.source {
        Some(source) if source.starts_with('/') => {
            // Warn only for paths on the node. Volumes and shipped files already have the correct SELinux labels.
            if relabel {
                reader.warning(item.span, path, SELINUX_RELABEL_WARNING);
            }
            MountSource::Node(MountKind::Bind {
                create: !read_only && is_data_path(Path::new(&source)),
                source,
                propagation,
                recursion: BindRecursion::default(),
            })
        }
        // A backslash marks a local path on Windows.
        Some(source) if source.starts_with(['.', '~']) || source.contains('\\') => {
            MountSource::Local(LocalPath {
                is_marked_writable: short.options.iter().any(|option| option == "rw"),
                ..local::read(reader, path, source)
            })
        }
        Some(source) if source.is_empty() => {
            return reader.reject(item.span, path, "the source before the colon is empty");
        }
        volume_name => MountSource::Node(MountKind::Volume {
            name: volume_name.unwrap_or_default(),
            driver: String::new(),
            driver_options: BTreeMap::new(),
            labels: BTreeMap::new(),
            no_copy,
            subpath: String::new(),
        }),
    };
    Some(Mount {
        target: short.target,
        read_only,
        source,
    })
}

/// Reads the long syntax, a mapping with `type:`, `source:` and `target:`.
fn from_long(reader: &mut ModelReader<'_>, item: &Node, section: &Section<'_, '_>) -> Option<Mount> {
    let path = section.path;
    let kind = reader
        .text(section, "type")
        .unwrap_or_else(|| "volume".to_owned());
    let Some(target) = reader.text(section, "target") else {
        return reader.reject(item.span, path, "expected target: and a path in the container");
    };
    for block in ["bind", "volume", "tmpfs", "image"] {
        if block != kind && section.get(block).is_some() {
            let message = format!("options under {block}: are not valid for a mount of type {kind}");
            reader.error(item.span, path, message);
        }
    }
    let read_only = reader.is_true(section, "read_only");
    let source = match reader.text(section, "source") {
        Some(local) if kind == "bind" && !local.starts_with('/') => local::read_long(reader, section, local),
        source => match node_source(reader, section, &kind, source) {
            Ok(kind) => MountSource::Node(kind),
            Err(message) => return reader.reject(item.span, path, message),
        },
    };
    Some(Mount {
        target,
        read_only,
        source,
    })
}

/// Reads a mount of type `kind` whose source is on the node. Its options are under the key `kind`.
fn node_source(
    reader: &mut ModelReader<'_>,
    section: &Section<'_, '_>,
    kind: &str,
    source: Option<String>,
) -> Result<MountKind, InvalidValue> {
    if !matches!(kind, "bind" | "volume" | "image" | "tmpfs") {
        return Err(InvalidValue(format!(
            "{kind:?} is not a type; expected volume, bind, tmpfs or image"
        )));
    }
    let options = &reader.section_or_empty(section, kind);
    Ok(match kind {
        "bind" => MountKind::Bind {
            source: source.ok_or_else(|| {
                InvalidValue("a bind mount requires source: with an absolute path on the node".to_owned())
            })?,
            propagation: reader
                .parse(options, "propagation", parse_propagation)
                .unwrap_or_default(),
            create: reader.is_true(options, "create_host_path"),
            recursion: reader
                .parse(options, "recursive", shoal_text::values::parse_bind_recursion)
                .unwrap_or_default(),
        },
        "volume" => MountKind::Volume {
            name: source.unwrap_or_default(),
            driver: String::new(),
            driver_options: BTreeMap::new(),
            labels: reader.text_map(options, "labels"),
            no_copy: reader.is_true(options, "nocopy"),
            subpath: reader.text(options, "subpath").unwrap_or_default(),
        },
        "image" => {
            let image = source.ok_or_else(|| {
                InvalidValue("an image mount requires source: with the image name".to_owned())
            })?;
            let subpath = reader.text(options, "subpath").unwrap_or_default();
            shoal_text::image::validate(&image)?;
            MountKind::Image { image, subpath }
        }
        _ if source.is_some() => return Err(InvalidValue("a tmpfs mount cannot have a source".to_owned())),
        _ => MountKind::Tmpfs {
            size_bytes: reader.bytes(options, "size").unwrap_or_default(),
            mode: reader.file_mode(options, "mode").unwrap_or_default(),
            options: String::new(),
        },
    })
}

fn parse_propagation(text: &str) -> Result<String, InvalidValue> {
    if PROPAGATIONS.contains(&text) {
        return Ok(text.to_owned());
    }
    let expected = PROPAGATIONS.join(", ");
    Err(InvalidValue(format!(
        "invalid propagation mode {text:?}; expected one of {expected}"
    )))
}

/// Parses a `tmpfs:` item such as `/run:size=64m,mode=1777`.
fn tmpfs(reader: &mut ModelReader<'_>, item: &Node, path: KeyPath<'_>) -> Option<Mount> {
    let Some(scalar) = item.as_scalar() else {
        reader.type_error(item, path, "a path with options");
        return None;
    };
    let (target, options) = scalar.text.split_once(':').unwrap_or((&scalar.text, ""));
    let (mut size_bytes, mut mode, mut read_only) = (0, 0, false);
    // The options that have no field of their own, and go to the Engine as written.
    let mut passed_through = Vec::new();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let result = match name {
            "size" if value.ends_with('%') => {
                passed_through.push(option);
                Ok(())
            }
            "size" => shoal_text::values::parse_bytes(value)
                .map(|bytes| size_bytes = bytes)
                .map_err(|e| e.to_string()),
            "mode" => u32::from_str_radix(value, 8)
                .map(|bits| mode = bits)
                .map_err(|_| format!("{value:?} is not a file mode; expected octal bits such as 1777")),
            "ro" => {
                read_only = true;
                Ok(())
            }
            // These are the Engine's defaults.
            "defaults" | "rw" | "noexec" | "nosuid" | "nodev" => Ok(()),
            "exec" | "suid" | "dev" | "atime" | "noatime" | "nodiratime" | "relatime" | "strictatime"
            | "sync" | "async" => {
                passed_through.push(option);
                Ok(())
            }
            "uid" | "gid" | "nr_inodes" | "nr_blocks" => value
                .parse::<u32>()
                .map(|_| passed_through.push(option))
                .map_err(|_| format!("{name}= takes a number, not {value:?}")),
            other => Err(format!(
                "unknown tmpfs option {other:?}; expected size=, mode=, uid=, gid=, exec or ro"
            )),
        };
        if let Err(message) = result {
            reader.error(item.span, path, message);
        }
    }
    let options = passed_through.join(",");
    let source = MountSource::Node(MountKind::Tmpfs {
        size_bytes,
        mode,
        options,
    });
    Some(Mount {
        target: target.to_owned(),
        read_only,
        source,
    })
}

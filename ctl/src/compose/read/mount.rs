//! Reads a service's `volumes:`, in short and long syntax, and its `tmpfs:`.

use shoal_proto::spec::container::BindRecursion;

use super::{ModelReader, Section, local};
use crate::compose::model::{Mount, MountSource, Spanned};
use crate::compose::short_syntax::{self, ShortMount};
use crate::compose::yaml::key_path::KeyPath;
use crate::compose::yaml::tree::Node;

/// Warning for the `:z` and `:Z` options. The Engine cannot relabel a bind mount that must not create its
/// source.
const SELINUX_RELABEL_WARNING: &str = "SELinux labels are not changed; on nodes that enforce SELinux, label the path with the type \
     container_file_t";

const PROPAGATIONS: &[&str] = &["private", "rprivate", "shared", "rshared", "slave", "rslave"];

pub(super) fn read(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> Vec<Spanned<Mount>> {
    let mut out = Vec::new();
    for (key, read) in [
        (
            "volumes",
            volume as fn(&mut ModelReader<'_>, &Node, KeyPath<'_>) -> Option<Mount>,
        ),
        ("tmpfs", tmpfs),
    ] {
        let items = reader.items(service, key);
        let list = service.path.key(key);
        for (index, item) in items.iter().enumerate() {
            let path = list.item(index);
            let Some(mount) = read(reader, item, path) else {
                continue;
            };
            if !mount.target.starts_with('/') {
                let message = format!("{:?} is not an absolute path in the container", mount.target);
                reader.error(item.span, path, message);
                continue;
            }
            out.push(Spanned {
                value: mount,
                span: item.span,
            });
        }
    }
    out
}

fn volume(reader: &mut ModelReader<'_>, item: &Node, path: KeyPath<'_>) -> Option<Mount> {
    let Some(scalar) = item.as_scalar() else {
        let section = reader.as_section(item, path)?;
        return from_long(reader, item, &section);
    };
    let Some(short) = short_syntax::mount(&scalar.text) else {
        reader.error(item.span, path, "expected [source:]target[:options]");
        return None;
    };
    from_short(reader, item, path, short)
}

fn from_short(
    reader: &mut ModelReader<'_>,
    item: &Node,
    path: KeyPath<'_>,
    short: ShortMount,
) -> Option<Mount> {
    let (mut read_only, mut no_copy, mut propagation) = (false, false, String::new());
    let mut relabel = false;
    for option in &short.options {
        match option.as_str() {
            "ro" | "readonly" => read_only = true,
            "rw" => read_only = false,
            "nocopy" => no_copy = true,
            "z" | "Z" => relabel = true,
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
        Some(source) if is_path(&source) => {
            if source.starts_with('/') {
                // Warn only for paths on the node. Volumes and shipped files already have the correct SELinux
                // labels.
                if relabel {
                    reader.warning(item.span, path, SELINUX_RELABEL_WARNING);
                }
                MountSource::Bind {
                    path: source,
                    propagation,
                    create: false,
                    recursion: BindRecursion::default(),
                }
            } else {
                local::read(reader, (item.span, path), &source, (&short.target, read_only))?
            }
        }
        Some(source) if source.is_empty() => {
            reader.error(item.span, path, "the source before the colon is empty");
            return None;
        }
        name => MountSource::Volume {
            name,
            no_copy,
            subpath: String::new(),
            labels: Default::default(),
        },
    };
    Some(Mount {
        target: short.target,
        read_only,
        source,
    })
}

fn is_path(source: &str) -> bool {
    source.starts_with(['.', '/', '~']) || source.contains('\\')
}

fn from_long(reader: &mut ModelReader<'_>, item: &Node, section: &Section<'_, '_>) -> Option<Mount> {
    let path = section.path;
    let kind = reader
        .text(section, "type")
        .unwrap_or_else(|| "volume".to_owned());
    let Some(target) = reader.text(section, "target") else {
        reader.error(item.span, path, "expected target: and a path in the container");
        return None;
    };
    let source = reader.text(section, "source");
    for block in ["bind", "volume", "tmpfs", "image"] {
        if block != kind && section.get(block).is_some_and(|(node, _)| !node.is_null()) {
            reader.error(
                item.span,
                path,
                format!("options under {block}: are not valid for a mount of type {kind}"),
            );
        }
    }
    let read_only = reader.flag(section, "read_only").unwrap_or_default();
    let local = source.as_ref().filter(|source| !source.starts_with('/'));
    let source = match kind.as_str() {
        "bind" if local.is_some() => local::read(reader, (item.span, path), local?, (&target, read_only))?,
        "bind" => bind(reader, item, section, source)?,
        "volume" => volume_source(reader, section, source),
        "tmpfs" => tmpfs_source(reader, item, section, source)?,
        "image" => image(reader, item, section, source)?,
        other => {
            reader.error(
                item.span,
                path,
                format!("{other:?} is not a type; expected volume, bind, tmpfs or image"),
            );
            return None;
        }
    };
    Some(Mount {
        target,
        read_only,
        source,
    })
}

fn bind(
    reader: &mut ModelReader<'_>,
    item: &Node,
    section: &Section<'_, '_>,
    source: Option<String>,
) -> Option<MountSource> {
    let Some(source) = source else {
        reader.error(
            item.span,
            section.path,
            "a bind mount requires source: with an absolute path on the node",
        );
        return None;
    };

    let mut bind = (String::new(), false, BindRecursion::default());
    if let Some(options) = reader.section(section, "bind") {
        let propagation = reader.parse_key(&options, "propagation", |text| {
            match PROPAGATIONS.contains(&text) {
                true => Ok(text.to_owned()),
                false => Err(format!(
                    "invalid propagation mode {text:?}; expected one of {}",
                    PROPAGATIONS.join(", ")
                )),
            }
        });
        bind.0 = propagation.map(|at| at.value).unwrap_or_default();
        bind.1 = reader.flag(&options, "create_host_path").unwrap_or_default();
        let recursion = reader.parse_key(&options, "recursive", crate::values::parse_bind_recursion);
        bind.2 = recursion.map(|at| at.value).unwrap_or_default();
    }
    Some(MountSource::Bind {
        path: source,
        propagation: bind.0,
        create: bind.1,
        recursion: bind.2,
    })
}

fn volume_source(
    reader: &mut ModelReader<'_>,
    section: &Section<'_, '_>,
    name: Option<String>,
) -> MountSource {
    let name = name.filter(|name| !name.is_empty());
    let Some(options) = reader.section(section, "volume") else {
        return MountSource::Volume {
            name,
            no_copy: false,
            subpath: String::new(),
            labels: Default::default(),
        };
    };
    MountSource::Volume {
        name,
        no_copy: reader.flag(&options, "nocopy").unwrap_or_default(),
        subpath: reader.text(&options, "subpath").unwrap_or_default(),
        labels: reader.text_map(&options, "labels"),
    }
}

fn image(
    reader: &mut ModelReader<'_>,
    item: &Node,
    section: &Section<'_, '_>,
    source: Option<String>,
) -> Option<MountSource> {
    let Some(image) = source else {
        reader.error(
            item.span,
            section.path,
            "an image mount requires source: with the image name",
        );
        return None;
    };
    if let Err(message) = crate::image::validate(&image) {
        reader.error(item.span, section.path, message);
    }
    let options = reader.section(section, "image");
    let subpath = options.and_then(|options| reader.text(&options, "subpath"));
    Some(MountSource::Image {
        image,
        subpath: subpath.unwrap_or_default(),
    })
}

fn tmpfs_source(
    reader: &mut ModelReader<'_>,
    item: &Node,
    section: &Section<'_, '_>,
    source: Option<String>,
) -> Option<MountSource> {
    if source.is_some() {
        reader.error(item.span, section.path, "a tmpfs mount cannot have a source");
        return None;
    }
    let Some(options) = reader.section(section, "tmpfs") else {
        return Some(MountSource::Tmpfs {
            size_bytes: 0,
            mode: 0,
            options: String::new(),
        });
    };
    Some(MountSource::Tmpfs {
        size_bytes: reader.bytes(&options, "size").unwrap_or_default(),
        mode: reader.file_mode(&options, "mode").unwrap_or_default(),
        options: String::new(),
    })
}

/// Parses a `tmpfs:` item such as `/run:size=64m,mode=1777`.
fn tmpfs(reader: &mut ModelReader<'_>, item: &Node, path: KeyPath<'_>) -> Option<Mount> {
    let Some(scalar) = item.as_scalar() else {
        reader.type_error(item, path, "a path with options");
        return None;
    };
    let (target, options) = scalar.text.split_once(':').unwrap_or((&scalar.text, ""));
    let (mut size_bytes, mut mode, mut read_only) = (0, 0, false);
    let mut others = Vec::new();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let result = match name {
            "size" if value.ends_with('%') => {
                others.push(option);
                Ok(())
            }
            "size" => crate::values::parse_bytes(value)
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
                others.push(option);
                Ok(())
            }
            "uid" | "gid" | "nr_inodes" | "nr_blocks" => value
                .parse::<u32>()
                .map(|_| others.push(option))
                .map_err(|_| format!("{name}= takes a number, not {value:?}")),
            other => Err(format!(
                "unknown tmpfs option {other:?}; expected size=, mode=, uid=, gid=, exec or ro"
            )),
        };
        if let Err(message) = result {
            reader.error(item.span, path, message);
        }
    }
    let options = others.join(",");
    let source = MountSource::Tmpfs {
        size_bytes,
        mode,
        options,
    };
    Some(Mount {
        target: target.to_owned(),
        read_only,
        source,
    })
}

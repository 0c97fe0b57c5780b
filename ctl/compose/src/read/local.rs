//! Reads bind mounts with a relative or `~` source, which is on the machine that runs the CLI. `load::local` decides
//! later whether each is shipped or becomes a volume.

use std::path::{Path as FilePath, PathBuf};

use super::{ModelReader, Section};
use crate::load::project::canonical_path;
use crate::model::local::{LocalPath, ProjectPaths, without_dots};
use crate::model::{MountSource, Volume};
use crate::yaml::key_path::KeyPath;

/// Returns a local source, without any of the mount's options.
pub(super) fn read(reader: &ModelReader<'_>, path: KeyPath<'_>, source: String) -> LocalPath {
    LocalPath {
        location: absolute(&reader.resolve_path(&source)),
        source,
        key: path.to_string(),
        is_marked_writable: false,
        must_exist: false,
    }
}

/// Reads the long syntax, in which `read_only: false` stands for `rw`.
pub(super) fn read_long(
    reader: &mut ModelReader<'_>,
    mount: &Section<'_, '_>,
    source: String,
) -> MountSource {
    let bind = reader.section_or_empty(mount, "bind");
    MountSource::Local(LocalPath {
        is_marked_writable: reader.flag(mount, "read_only") == Some(false),
        must_exist: reader.flag(&bind, "create_host_path") == Some(false),
        ..read(reader, mount.path, source)
    })
}

pub(super) fn project_paths(reader: &ModelReader<'_>, root: &Section<'_, '_>) -> ProjectPaths {
    let services = root.map.get("services").and_then(|node| node.as_map());
    let contexts = services
        .into_iter()
        .flat_map(|map| &map.entries)
        .filter_map(|service| {
            let build = service.value.as_map()?.get("build")?;
            let context = build.as_map().map_or(Some(build), |map| map.get("context"));
            Some(reader.resolve_path(&context?.as_scalar()?.text))
        });
    // An included file has a project of its own.
    let files = reader.sources.names();
    let files = files.filter(|name| name.ends_with(".yml") || name.ends_with(".yaml"));
    let projects = files.filter_map(|name| Some(FilePath::new(name).parent()?.to_owned()));
    let sources = contexts.chain(projects).chain([reader.base.to_owned()]);
    ProjectPaths {
        base: absolute(reader.base),
        home: absolute(&reader.resolve_path("~")),
        sources: sources.map(|path| canonical_path(&absolute(&path))).collect(),
    }
}

/// Rejects a volume that binds a relative directory, which Compose looks up in the project.
pub(super) fn check_device(reader: &mut ModelReader<'_>, volume: &Volume, path: KeyPath<'_>) {
    let option = |name: &str| volume.driver_options.get(name).map_or("", String::as_str);
    let device = option("device");
    let is_bind = option("o")
        .split(',')
        .any(|flag| matches!(flag, "bind" | "rbind"));
    if is_bind && matches!(volume.driver.as_str(), "" | "local") && device.starts_with(['.', '~']) {
        let message = format!(
            "device: {device} is on this machine, but the nodes mount it; write `{device}:TARGET:rw` in the services \
             in place of this volume, or give an absolute path on a node"
        );
        reader.error(volume.span, path, message);
    }
}

fn absolute(path: &FilePath) -> PathBuf {
    let path = FilePath::new(".").join(path);
    without_dots(&std::path::absolute(&path).unwrap_or(path))
}

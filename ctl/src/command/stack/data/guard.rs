//! Refuses a volume that would not get the live data of its local path. Each error names the cause and the remedy.

use std::path::{Component, Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use shoal_client::exit::usage_error;
use shoal_compose::model::local::DataVolume;
use shoal_proto::object::stack::{FILLED_FROM_LABEL, PROJECT_DIRECTORY_LABEL};
use shoal_proto::spec::container::{LOCAL_PATH_LABEL, Mount, MountKind};
use tokio::process::Command;

use super::{LocalData, NewVolume, label, mounts_of};
use crate::command::volume::copies::{describe, removal_commands};

const DOCKER_TIMEOUT: Duration = Duration::from_secs(20);

/// Fails if the data of a new volume's path is somewhere in the cluster.
pub(super) fn check_cluster(data: &LocalData, volume: &DataVolume) -> anyhow::Result<()> {
    check_host_paths(data, volume)?;
    check_renamed(data, volume)?;
    let (stack, DataVolume { name, path, .. }) = (&data.stack, volume);
    // The project's directory on the node is unknown, so only the end of a path can be compared.
    let end = PathBuf::from_iter(
        Path::new(path)
            .components()
            .skip(1)
            .filter(|part| *part != Component::ParentDir),
    );
    let is_same = |source: &str| source.starts_with('/') && Path::new(source).ends_with(&end);
    let mut mounts = data.listed.compose_mounts.iter();
    if let Some(mount) =
        mounts.find(|mount| mount.project.eq_ignore_ascii_case(stack) && is_same(&mount.source))
    {
        return Err(usage_error(format!(
            "the Compose project {stack} keeps {path} in {} on node {}: move the project with `shoal migrate`, or run \
             `docker compose down` there and deploy from that directory",
            mount.source, mount.hostname
        )));
    }
    for row in data
        .listed
        .rows
        .iter()
        .filter(|row| row.name.starts_with(&format!("{stack}:")))
    {
        if let Some(source) = row
            .record
            .as_ref()
            .and_then(|record| record.host_path())
            .filter(|source| is_same(source))
        {
            return Err(usage_error(format!(
                "stack {stack} has data in {source} on node {}, and {path} would replace it: write that absolute path, \
                 or give the data up with `shoal volume rm {}`",
                row.node, row.name
            )));
        }
    }
    for (service, mount) in replaced_mounts(data, volume) {
        if let MountKind::Volume {
            name: old, labels, ..
        } = &mount.kind
            && let Some(old_path) = labels.get(LOCAL_PATH_LABEL)
            && old != name
            && mounts_of(&data.services, old).next().is_none()
        {
            return Err(usage_error(format!(
                "{service} keeps {} in volume {old}, which stands for {old_path}, and {path} would not have that data: \
                 write {old_path} again, or run `shoal stack rm {stack}` first to start from {path}",
                mount.destination
            )));
        }
    }
    Ok(())
}

/// Fails if the project's directory has given its data to a stack of another name, as before it was renamed.
fn check_renamed(data: &LocalData, DataVolume { path, .. }: &DataVolume) -> anyhow::Result<()> {
    let Some(directory) = data.directory.as_ref().filter(|_| data.running.is_empty()) else {
        return Ok(());
    };
    let earlier = data.listed.rows.iter().find(|row| {
        label(row, PROJECT_DIRECTORY_LABEL) == Some(directory) && label(row, LOCAL_PATH_LABEL) == Some(path)
    });
    earlier.map_or(Ok(()), |row| {
        Err(usage_error(format!(
            "the live data of this directory's {path} is in volume {}: add `-p {}` to go on with that stack, or `-p {}` to \
             start another without that data",
            row.name, row.stack, data.stack
        )))
    })
}

/// Fails if the volume would replace a host path that a service writes to, as it does after `shoal migrate`.
pub(super) fn check_host_paths(data: &LocalData, volume: &DataVolume) -> anyhow::Result<()> {
    for (service, mount) in replaced_mounts(data, volume) {
        if let Some(source) = mount.data_path().map(Path::display) {
            return Err(usage_error(format!(
                "{service} writes to {source} on its node, and {} would replace that with a volume: write \
                 `{source}:{}`, or add -c {}.shoal.yaml from `shoal migrate export`",
                volume.path, mount.destination, data.stack
            )));
        }
    }
    Ok(())
}

/// Returns the running services' mounts at the paths where the file mounts the volume.
fn replaced_mounts<'a>(
    data: &'a LocalData,
    volume: &'a DataVolume,
) -> impl Iterator<Item = (&'a String, &'a Mount)> {
    mounts_of(&data.services, &volume.name).filter_map(|(service, new)| {
        let mut mounts = data.running.get(&service.name)?.container.mounts.iter();
        let old = mounts.find(|old| Path::new(&old.destination) == Path::new(&new.destination))?;
        Some((&service.name, old))
    })
}

/// Fails for a volume whose fill was never recorded. An agent creates the volume just before it swaps the files in.
pub(super) fn check_complete(
    data: &LocalData,
    DataVolume { name, path, .. }: &DataVolume,
) -> anyhow::Result<()> {
    let mut copies = data
        .copies(name)
        .filter(|row| label(row, FILLED_FROM_LABEL).is_some());
    match copies
        .find(|row| row.record.is_none() && row.observed.as_ref().is_some_and(|seen| !seen.has_identity))
    {
        None => Ok(()),
        Some(row) => Err(usage_error(format!(
            "the copy of {path} to volume {name} was interrupted: run `shoal volume rm --node {} {name}`, and deploy again",
            row.node
        ))),
    }
}

/// Fails if `new` would get today's files, while the volume of an `edited` path keeps older ones.
pub(super) fn check_same_age(data: &LocalData, edited: &DataVolume, new: &[NewVolume]) -> anyhow::Result<()> {
    let with_content = new.iter().filter(|new| new.survey.has_content);
    let others = Vec::from_iter(with_content.map(|new| new.volume.path.as_str())).join(", ");
    if others.is_empty() {
        return Ok(());
    }
    let copies = Vec::from_iter(data.listed.rows.iter().filter(|row| row.name == edited.name));
    Err(usage_error(format!(
        "{path} has changed since it filled {}, and {others} would be copied only now, so their data may not match. To use \
         the volume as it is, move {path} away. To delete it and copy {path} again, run:{}",
        describe(&copies),
        removal_commands(&copies),
        path = edited.path
    )))
}

/// Fails if a running container of this machine's Docker can write to one of the paths. If Docker cannot be queried, the
/// copy still fails when a file changes.
pub(super) async fn check_writers(volumes: &[NewVolume]) -> anyhow::Result<()> {
    let existing = Vec::from_iter(
        volumes
            .iter()
            .filter(|new| new.survey.exists)
            .map(|new| &new.volume),
    );
    if existing.is_empty() {
        return Ok(());
    }
    let containers = tokio::time::timeout(DOCKER_TIMEOUT, running_containers()).await;
    for container in containers.ok().flatten().unwrap_or_default() {
        if let Some(DataVolume { path, .. }) = existing
            .iter()
            .find(|volume| writes_to(&container, &volume.location))
        {
            let name = container["Name"]
                .as_str()
                .unwrap_or_default()
                .trim_start_matches('/');
            return Err(usage_error(format!(
                "container {name} still writes to {path}, so a copy would be inconsistent: stop it, or move its project \
                 with `shoal migrate`"
            )));
        }
    }
    Ok(())
}

async fn running_containers() -> Option<Vec<Value>> {
    let docker = async |args: &[&str]| {
        let mut command = Command::new("docker");
        let output = command
            .args(args)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await;
        String::from_utf8(output.ok()?.stdout).ok()
    };
    let ids = docker(&["ps", "--quiet"])
        .await
        .filter(|ids| !ids.trim().is_empty())?;
    let args = Vec::from_iter(["container", "inspect"].into_iter().chain(ids.split_whitespace()));
    serde_json::from_str(&docker(&args).await?).ok()
}

/// A mount above the path counts only within the container's own project, because CI jobs and host tools mount far more.
fn writes_to(container: &Value, location: &Path) -> bool {
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let project = container["Config"]["Labels"]["com.docker.compose.project.working_dir"].as_str();
    let (location, project) = (resolve(location), project.map(|path| resolve(Path::new(path))));
    let writable = container["Mounts"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|mount| mount["RW"] == true);
    writable
        .filter_map(|mount| mount["Source"].as_str())
        .any(|source| {
            // Docker Desktop adds this prefix.
            let source = resolve(Path::new(source.strip_prefix("/host_mnt").unwrap_or(source)));
            let is_in_project = project
                .as_ref()
                .is_some_and(|project| source.starts_with(project));
            source.starts_with(&location) || (is_in_project && location.starts_with(&source))
        })
}

#[cfg(test)]
mod tests {
    use super::{Path, writes_to};

    #[test]
    fn only_a_writable_mount_of_the_data_counts() {
        for (source, is_writable, expected) in [
            ("/p/shop/data", true, true),
            ("/host_mnt/p/shop/data/db", true, true),
            ("/p/shop", true, true),
            ("/p/shop/data", false, false),
            ("/p/shop/data2", true, false),
            ("/p", true, false),
        ] {
            let container = serde_json::json!({
                "Config": {"Labels": {"com.docker.compose.project.working_dir": "/p/shop"}},
                "Mounts": [{"Source": source, "RW": is_writable}],
            });
            assert_eq!(
                writes_to(&container, Path::new("/p/shop/data")),
                expected,
                "{source}"
            );
        }
    }
}

//! Finds the Git commit that a deploy records in the stack's history.
//!
//! The commit describes the code that runs. A deploy that releases no new build therefore records the commit of the stack
//! from which it has its images, and not the local one.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;

use shoal_client::api::ClusterClient;
use shoal_client::view::stack::running_revision;
use shoal_compose::LoadedStack;
use shoal_compose::build::build_for;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::{GitCommit, is_commit_id};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

/// Maximum number of bytes read from `git status`. Its headers fit, and one changed file makes the tree dirty.
const STATUS_BYTES_MAX: u64 = 16 * 1024;

/// Returns the commit for a deploy of `services`, of which those named in `kept` keep their built image.
pub(super) async fn of_deploy(
    cluster: &mut ClusterClient,
    loaded: &LoadedStack,
    services: &[ServiceSpec],
    kept: &[String],
    running: &BTreeMap<String, ServiceSpec>,
) -> anyhow::Result<Option<GitCommit>> {
    let has_builds = loaded.builds.values().any(|build| !build.users.is_empty());
    let releases_build = services
        .iter()
        .any(|service| build_for(&loaded.builds, &service.name).is_some() && !kept.contains(&service.name));
    if has_builds && !releases_build {
        return of_stack(cluster, &loaded.stack, running).await;
    }
    Ok(of_directory(&loaded.project_dir).await)
}

/// Returns the commit of the revision that a stack runs. It is unknown if one of the current specs in `running` has got
/// another image since.
pub(super) async fn of_stack(
    cluster: &mut ClusterClient,
    name: &str,
    running: &BTreeMap<String, ServiceSpec>,
) -> anyhow::Result<Option<GitCommit>> {
    let rows = cluster.stack_services(name).await?;
    if rows.is_empty() {
        return Ok(None);
    }
    let stack = cluster.stack(name).await?;
    let number = running_revision(cluster, &stack, &rows).await?;
    let revision = stack
        .revisions
        .iter()
        .find(|revision| Some(revision.number) == number);
    let Some(revision) = revision.filter(|revision| revision.commit.is_some()) else {
        return Ok(None);
    };
    let deployed = cluster.stack_revision(name, revision.number).await?.services;
    let image = |spec: &ServiceSpec| spec.template.container.image_reference();
    let is_intact = deployed.iter().all(|spec| {
        running
            .get(&spec.name)
            .is_none_or(|current| image(current) == image(spec))
    });
    Ok(revision.commit.clone().filter(|_| is_intact))
}

/// Returns the commit of the working tree that contains `directory`, or `None` without Git, a repository or a commit.
async fn of_directory(directory: &Path) -> Option<GitCommit> {
    let mut command = Command::new("git");
    command.arg("-C").arg(directory);
    // A build also sees the files that Git does not track.
    command.args([
        "--no-optional-locks",
        "status",
        "--porcelain=v2",
        "--branch",
        "--untracked-files=normal",
    ]);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.kill_on_drop(true).spawn().ok()?;
    let mut output = child.stdout.take()?.take(STATUS_BYTES_MAX);
    let mut status = Vec::new();
    output.read_to_end(&mut status).await.ok()?;
    parse_status(&String::from_utf8_lossy(&status))
}

/// Parses the output of `git status --porcelain=v2 --branch`: headers that start with `#`, and a line for each change.
fn parse_status(status: &str) -> Option<GitCommit> {
    let id = status
        .lines()
        .find_map(|line| line.strip_prefix("# branch.oid "))?;
    is_commit_id(id).then(|| GitCommit {
        id: id.to_owned(),
        is_dirty: status.lines().any(|line| !line.starts_with('#')),
    })
}

#[cfg(test)]
mod tests {
    use super::parse_status;

    #[test]
    fn reads_the_commit_and_whether_any_file_differs() {
        let clean = format!("# branch.oid {}\n# branch.head main\n", "ab".repeat(20));
        let label = |status: &str| parse_status(status).map(|commit| commit.to_string());
        assert_eq!(label(&clean).unwrap(), "abababababab");
        assert_eq!(
            label(&format!("{clean}? notes.py\n")).unwrap(),
            "abababababab-dirty"
        );
        assert_eq!(label("# branch.oid (initial)\n# branch.head main\n"), None);
        assert_eq!(label(""), None);
    }
}

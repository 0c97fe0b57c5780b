//! Gets the values of Swarm's secrets, which its API does not return. They stay in this process's memory.
//!
//! `--read-secrets` mounts them in a temporary task on the manager, and reads them with an exec. The application's own
//! tasks would not do: they run on other hosts, or have no `cat`. The task's image is only a few links into the host's
//! `/usr`, so it needs no registry.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use http::Request;
use serde_json::{Value, json};
use shoal_client::api::ContentKind;
use shoal_client::exit::usage_error;
use shoal_proto::object::secret::SECRET_BYTES_MAX;

use crate::engine::{Engine, encoded};
use crate::group::{MovedContent, SharedObjects};
use crate::hosts::OriginHost;
use crate::swarm::{READER_SERVICE, control};
use crate::view::{ContainerSummary, EngineImage, ExecStatus, SwarmTaskState};
use shoal_hosts::setup::retry;

const READER_TIMEOUT: Duration = Duration::from_secs(90);
/// The task ends by itself after this many seconds, in case this process is killed.
const READER_LIFETIME: &str = "600";
const STDOUT_STREAM: u8 = 1;

/// The sources of the secrets that Shoal does not have yet.
#[derive(Debug, Args)]
pub struct SecretArgs {
    /// File with the value of a Swarm secret (repeatable)
    #[arg(long = "secret", value_name = "NAME=FILE", value_parser = parse_secret_file)]
    secret_files: Vec<(String, PathBuf)>,
    /// Read the other secrets from a temporary task on the Swarm manager
    #[arg(long)]
    read_secrets: bool,
}

fn parse_secret_file(text: &str) -> Result<(String, PathBuf), &'static str> {
    let (name, path) = text.split_once('=').ok_or("expected NAME=FILE")?;
    Ok((name.to_owned(), path.into()))
}

impl SecretArgs {
    /// Fills in the values that are given as files.
    pub(crate) fn load_files(&self, objects: &mut SharedObjects) -> anyhow::Result<()> {
        for (name, path) in &self.secret_files {
            let known = super::list(objects.unknown_secrets().map(|secret| &secret.spec.name));
            let secret = objects
                .contents
                .get_mut(&(ContentKind::Secret.as_str(), name.clone()));
            let secret = secret.ok_or_else(|| {
                usage_error(format!(
                    "--secret {name} names none of the secrets to copy ({known})"
                ))
            })?;
            // The path is left out of the message, in case the user wrote the value itself.
            secret.data =
                Some(read_file(path).map_err(|error| {
                    usage_error(format!("cannot use the file of --secret {name}: {error}"))
                })?);
        }
        Ok(())
    }

    /// Returns a problem for each secret whose value has no source.
    pub(crate) fn missing(
        &self,
        engine: &Engine,
        hosts: &[OriginHost],
        objects: &SharedObjects,
    ) -> Vec<String> {
        let runs_tasks = hosts
            .iter()
            .any(|host| host.id == engine.swarm_node() && host.is_active);
        let problem = |secret: &MovedContent| {
            let alternative = if secret.spec.form.is_template() {
                ", with the template, because a task gets it only rendered"
            } else if !self.read_secrets {
                " or --read-secrets"
            } else if !runs_tasks {
                ", or use a Swarm manager with the availability active, which --read-secrets needs"
            } else {
                return None;
            };
            Some(format!(
                "Swarm does not return the value of secret {0}: pass --secret {0}=FILE{alternative}",
                secret.spec.name
            ))
        };
        objects.unknown_secrets().filter_map(problem).collect()
    }
}

fn read_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut data = Vec::new();
    std::fs::File::open(path)?
        .take(SECRET_BYTES_MAX as u64 + 1)
        .read_to_end(&mut data)?;
    ensure!(
        (1..=SECRET_BYTES_MAX).contains(&data.len()),
        "a secret has 1 to {SECRET_BYTES_MAX} bytes"
    );
    Ok(data)
}

/// Fills in the values that are still unknown.
pub(crate) async fn read_from_swarm(engine: &Engine, objects: &mut SharedObjects) -> anyhow::Result<()> {
    remove_reader(engine).await?;
    if objects.unknown_secrets().next().is_none() {
        return Ok(());
    }
    super::step(&format!(
        "reading the secrets from a temporary task on {}",
        engine.hostname()
    ));
    let read = async {
        let container = start_reader(engine, objects).await?;
        for secret in objects
            .contents
            .values_mut()
            .filter(|content| content.data.is_none())
        {
            secret.data = Some(read_in(engine, &container, &format!("/run/secrets/{}", secret.id)).await?);
        }
        engine
            .delete(&format!("/containers/{container}?force=true"))
            .await
    };
    let result = read
        .await
        .context("cannot read the secrets, so pass them with --secret NAME=FILE");
    remove_reader(engine).await.and(result)
}

/// Removes the temporary service and its image, also those of a run that was killed.
pub(crate) async fn remove_reader(engine: &Engine) -> anyhow::Result<()> {
    if !engine.is_swarm_manager() {
        return Ok(());
    }
    engine.delete(&format!("/services/{READER_SERVICE}")).await?;
    // Swarm stops the container in the background, and the secrets stay mounted until then.
    let filters = encoded(json!({"label": [format!("com.docker.swarm.service.name={READER_SERVICE}")]}));
    retry(READER_TIMEOUT, async || {
        let running: Vec<ContainerSummary> =
            engine.get(&format!("/containers/json?filters={filters}")).await?;
        ensure!(
            running.is_empty(),
            "the container of {READER_SERVICE} still runs: remove it with `docker rm --force`"
        );
        Ok(())
    })
    .await?;
    engine
        .delete(&format!("/images/{READER_SERVICE}?force=true"))
        .await
}

/// Returns the id of the reader's container.
async fn start_reader(engine: &Engine, objects: &SharedObjects) -> anyhow::Result<String> {
    engine
        .send(
            Request::post(format!("/images/create?fromSrc=-&repo={READER_SERVICE}")),
            links_into_usr()?,
        )
        .await?;
    let image: EngineImage = engine.get(&format!("/images/{READER_SERVICE}/json")).await?;
    let reference = |secret: &MovedContent| {
        let file = json!({"Name": secret.id, "UID": "0", "GID": "0", "Mode": 0o444});
        json!({"SecretID": secret.id, "SecretName": secret.spec.name, "File": file})
    };
    let spec = json!({"Name": READER_SERVICE, "TaskTemplate": {
        "ContainerSpec": {
            // Swarm does not try to pull an image that is named by its id.
            "Image": image.id,
            "Command": ["/bin/sleep", READER_LIFETIME],
            "User": "65534:65534",
            "CapabilityDrop": ["ALL"],
            "StopSignal": "SIGKILL",
            "Mounts": [{"Type": "bind", "Source": "/usr", "Target": "/usr", "ReadOnly": true}],
            "Secrets": objects.unknown_secrets().map(reference).collect::<Value>(),
        },
        "RestartPolicy": {"Condition": "none"},
        "Placement": {"Constraints": [format!("node.id=={}", engine.swarm_node())]},
    }});
    let service = engine.create("/services/create", &spec).await?;
    let task = retry(READER_TIMEOUT, async || {
        let task = control::tasks_of(engine, &service)
            .await?
            .pop()
            .context("Swarm created no task")?;
        ensure!(
            task.status.state >= SwarmTaskState::Running,
            "the task is {}",
            task.describe()
        );
        Ok(task)
    });
    let task = task.await?;
    let container = task
        .container()
        .filter(|_| task.status.state == SwarmTaskState::Running);
    container
        .map(str::to_owned)
        .with_context(|| format!("the task ended as {}", task.describe()))
}

/// Returns the reader's file system, as a tar archive.
fn links_into_usr() -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for name in ["bin", "lib", "lib64"] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        archive.append_link(&mut header, name, format!("usr/{name}"))?;
    }
    archive.into_inner()
}

/// Reads a file in a container, and checks its length, because the Engine can drop the end of an exec's output.
async fn read_in(engine: &Engine, container: &str, path: &str) -> anyhow::Result<Vec<u8>> {
    let data = run_in(engine, container, &["/bin/cat", path]).await?;
    let count = run_in(engine, container, &["/usr/bin/wc", "-c", path]).await?;
    ensure!(
        count
            .trim_ascii_start()
            .starts_with(format!("{} ", data.len()).as_bytes()),
        "the Engine sent only a part of a secret"
    );
    Ok(data)
}

async fn run_in(engine: &Engine, container: &str, command: &[&str]) -> anyhow::Result<Vec<u8>> {
    let exec = engine
        .create(
            &format!("/containers/{container}/exec"),
            &json!({"Cmd": command, "AttachStdout": true}),
        )
        .await?;
    let exec = format!("/exec/{exec}");
    let stream = engine
        .send(Request::post(format!("{exec}/start")), b"{}".into())
        .await?;
    let status: ExecStatus = engine.get(&format!("{exec}/json")).await?;
    let code = status
        .exit_code
        .with_context(|| format!("{} has not ended", command[0]))?;
    ensure!(code == 0, "{} exited with {code}", command[0]);
    standard_output(&stream).with_context(|| format!("the output of {} was cut off", command[0]))
}

/// Joins the frames of an exec's output. Each starts with its stream, three zeros and its length.
fn standard_output(mut stream: &[u8]) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while !stream.is_empty() {
        let ([STDOUT_STREAM, _, _, _, length @ ..], rest) = stream.split_first_chunk::<8>()? else {
            return None;
        };
        let (frame, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        output.extend(frame);
        stream = rest;
    }
    (!output.is_empty()).then_some(output)
}

#[cfg(test)]
mod tests {
    use super::standard_output;

    #[test]
    fn output_that_ends_inside_a_frame_is_no_value() {
        let stream = b"\x01\0\0\0\0\0\0\x02a\0\x01\0\0\0\0\0\0\x01\xff";
        assert_eq!(standard_output(stream).unwrap(), b"a\0\xff");
        for length in [0, 4, 9, 18] {
            assert_eq!(standard_output(&stream[..length]), None);
        }
    }
}

//! Builds, and optionally pushes, the images of services with `build:`. Runs the local `docker` CLI and
//! forwards its output to standard error. Does not contact a manager.
//!
//! To ship an image (`--ship`) is to upload it directly to the nodes, without a registry. This module only
//! tags such an image.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::process::Stdio;

use anyhow::Context as _;
use shoal_client::exit::usage_error;
use shoal_compose::build::{self, ImageBuild};
use shoal_proto::object::service::{Platform, ServiceSpec};
use shoal_proto::spec::container::PullPolicy;
use shoal_proto::spec::image::UPLOAD_ID_CHARS;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

/// Container label with the ID of a locally built image that has no digest. A rebuild changes the label and
/// so replaces the tasks.
const BUILT_LABEL: &str = "io.shoal.built";

/// Turns off the provenance attestation that buildx adds by default. It contains the build time, and the
/// containerd image store includes it in the image's ID and digest, so an unchanged build would replace all
/// tasks. An environment variable is used because the classic builder rejects `--provenance`. `provenance:`
/// and `sbom:` in the Compose file still apply.
const NO_DEFAULT_ATTESTATIONS: &str = "BUILDX_NO_DEFAULT_ATTESTATIONS";

/// Maximum length of an image tag.
const TAG_CHARS_MAX: usize = 128;

/// Whether images are built, and how they reach the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BuildMode {
    /// Skips the build. A dry run uses the existing images.
    Skip,
    /// Builds the images. Those that the file names stay on this machine, and the others are uploaded.
    Local,
    /// Builds the images and pushes them to their registries.
    Push,
    /// Builds the images and gives them a content-specific tag, for upload directly to the nodes.
    Ship,
}

/// Gives each service that a deploy would upload the image that it runs now, because a plan builds nothing and no registry
/// has that image. Returns the names of these services.
pub(super) fn keep_uploaded_images(
    builds: &BTreeMap<String, ImageBuild>,
    services: &mut [ServiceSpec],
    running: &BTreeMap<String, ServiceSpec>,
) -> Vec<String> {
    let is_unnamed = |service: &ServiceSpec| builds.get(&service.name).is_some_and(|build| build.is_unnamed);
    let mut names = Vec::new();
    for ServiceSpec { name, template, .. } in services.iter_mut().filter(|service| is_unnamed(service)) {
        template.container.pull = PullPolicy::Never;
        let current = running.get(name).map(|current| &current.template);
        if let Some(current) = current.filter(|current| current.container.is_uploaded()) {
            template.container.image.clone_from(&current.container.image);
            template
                .placement
                .platforms
                .clone_from(&current.placement.platforms);
        }
        names.push(name.clone());
    }
    names
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BuiltImage {
    /// The registry digest, or `None` if the image was not pushed.
    digest: Option<String>,
    /// The image ID in the local Engine.
    id: String,
    platforms: Vec<Platform>,
}

/// A wrapper around the local `docker` CLI.
pub(super) struct DockerCli {
    program: OsString,
}

impl Default for DockerCli {
    fn default() -> Self {
        Self {
            program: "docker".into(),
        }
    }
}

impl DockerCli {
    /// Builds the images of all services with `build:` and updates their specs to reference the results.
    /// Returns the full names of those services.
    ///
    /// Fails if a build or push fails. The cluster is then unchanged.
    pub(super) async fn build_all(
        &self,
        builds: &BTreeMap<String, ImageBuild>,
        services: &mut [ServiceSpec],
        mode: BuildMode,
    ) -> anyhow::Result<Vec<String>> {
        if mode == BuildMode::Push {
            validate_push_targets(builds, services)?;
        }
        let mut built_services = Vec::new();
        let mut visited = BTreeSet::new();
        for service in services {
            let Some((name, build)) = builds.get_key_value(&service.name) else {
                continue;
            };
            let image = service.template.container.image.clone();
            if mode == BuildMode::Skip {
                anstream::eprintln!(
                    "note: {}: {image} is not built for a plan; using the image as it is",
                    service.name
                );
                continue;
            }
            // First build the services that provide its base images. `visited` skips images already built.
            for name in build::build_order(builds, name, &mut visited).map_err(anyhow::Error::msg)? {
                self.build(name, &builds[name]).await?;
            }
            let built = self.push_and_inspect(&service.name, &image, build, mode).await?;
            if mode == BuildMode::Ship || (mode == BuildMode::Local && build.is_unnamed) {
                let tagged = content_tag(&image, &built.id);
                self.tag(&image, &tagged).await?;
                service.template.container.image = tagged;
                // The image is in no registry, so the nodes must not try to pull it.
                service.template.container.pull = PullPolicy::Never;
            } else if built.digest.is_none() {
                anstream::eprintln!(
                    "warning: {}: {image} was built locally and not pushed, so only a node that uses this \
                 machine's Engine can run it; add --push or --ship",
                    service.name
                );
                let labels = &mut service.template.container.labels;
                labels.insert(BUILT_LABEL.to_owned(), built.id);
            }
            service.template.container.image_digest = built.digest;
            if service.template.placement.platforms.is_empty() {
                service.template.placement.platforms = built.platforms;
            }
            built_services.push(service.name.clone());
        }
        Ok(built_services)
    }

    /// Pushes a built image if `mode` is `Push`, and returns its digest, ID and platforms.
    async fn push_and_inspect(
        &self,
        service: &str,
        image: &str,
        build: &ImageBuild,
        mode: BuildMode,
    ) -> anyhow::Result<BuiltImage> {
        let mut digest = None;
        if mode == BuildMode::Push {
            let pushed = self.push(image).await;
            digest = Some(pushed.with_context(|| format!("failed to push {image} for {service}"))?);
        }
        let (id, native_platform) = self.inspect(image).await?;
        let platforms = if build.platforms.is_empty() {
            vec![native_platform]
        } else {
            build.platforms.clone()
        };
        Ok(BuiltImage {
            digest,
            id,
            platforms,
        })
    }

    async fn build(&self, service: &str, build: &ImageBuild) -> anyhow::Result<()> {
        let image = build.image.as_deref().unwrap_or(service);
        anstream::eprintln!("building {image} for {service}");
        let built = self.run_build(image, build).await;
        built.with_context(|| format!("failed to build {image} for {service}"))
    }

    async fn run_build(&self, image: &str, build: &ImageBuild) -> anyhow::Result<()> {
        let mut command = self.command(["build", "--tag", image]);
        command.args(&build.options).arg(&build.context);
        if std::env::var_os(NO_DEFAULT_ATTESTATIONS).is_none() {
            command.env(NO_DEFAULT_ATTESTATIONS, "1");
        }
        command.envs(&build.environment);
        // Standard output is reserved for the command's results.
        command.stdout(std::io::stderr());
        if build.inline_dockerfile.is_some() {
            command.stdin(Stdio::piped());
        }
        let mut child = self.spawn(command)?;
        if let Some(text) = &build.inline_dockerfile
            && let Some(mut input) = child.stdin.take()
        {
            // If `docker` exits early it prints its own error, so a failed write can be ignored.
            let _ = input.write_all(text.as_bytes()).await;
        }
        check_status(child.wait().await?, "build")
    }

    /// Pushes an image and returns its registry digest.
    async fn push(&self, image: &str) -> anyhow::Result<String> {
        let mut command = self.command(["push", image]);
        command.stdout(Stdio::piped());
        let mut child = self.spawn(command)?;
        let output = child.stdout.take().expect("standard output is piped above");
        let mut lines = BufReader::new(output).lines();
        let mut digest = None;
        while let Some(line) = lines.next_line().await? {
            anstream::eprintln!("{line}");
            digest = parse_digest(&line).or(digest);
        }
        check_status(child.wait().await?, "push")?;
        digest.context("`docker push` printed no digest")
    }

    async fn tag(&self, image: &str, name: &str) -> anyhow::Result<()> {
        let mut child = self.spawn(self.command(["tag", image, name]))?;
        check_status(child.wait().await?, "tag")
    }

    /// Starts `docker save`, which writes the image archive to the child's standard output.
    pub(super) fn save(&self, image: &str) -> anyhow::Result<tokio::process::Child> {
        let mut command = self.command(["save", image]);
        command.stdout(Stdio::piped());
        self.spawn(command)
    }

    /// Returns the ID and the platform of a local image.
    async fn inspect(&self, image: &str) -> anyhow::Result<(String, Platform)> {
        let format = "{{.Id}} {{.Os}} {{.Architecture}}";
        let mut command = self.command(["image", "inspect", "--format", format, image]);
        command.stdout(Stdio::piped());
        let output = self.spawn(command)?.wait_with_output().await?;
        check_status(output.status, "image inspect")?;
        let text = String::from_utf8_lossy(&output.stdout);
        let mut fields = text.split_whitespace().map(str::to_owned);
        let (Some(id), Some(os), Some(arch)) = (fields.next(), fields.next(), fields.next()) else {
            anyhow::bail!("unexpected output from `docker image inspect` for {image}: {text:?}");
        };
        Ok((id, Platform { os, arch }))
    }

    fn command<const N: usize>(&self, args: [&str; N]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(args).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    fn spawn(&self, mut command: Command) -> anyhow::Result<tokio::process::Child> {
        command.spawn().map_err(|error| {
            let program = self.program.to_string_lossy();
            anyhow::anyhow!(
                "cannot run {program}: {error}; install the Docker CLI, or build the image elsewhere and \
                 set image:"
            )
        })
    }
}

/// Rejects image names without a `/`, which would be pushed to Docker Hub's official `library` namespace.
fn validate_push_targets(
    builds: &BTreeMap<String, ImageBuild>,
    services: &[ServiceSpec],
) -> anyhow::Result<()> {
    let built = services
        .iter()
        .filter(|service| builds.contains_key(&service.name));
    let unqualified = built.filter(|service| !service.template.container.image.contains('/'));
    let names: Vec<&str> = unqualified.map(|service| service.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    let message = format!(
        "no registry to push to for {}: set image: next to build:, such as image: registry.example/web",
        names.join(", ")
    );
    Err(usage_error(message))
}

fn check_status(status: std::process::ExitStatus, subcommand: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        status.success(),
        "`docker {subcommand}` failed with {status}; nothing has changed in the cluster"
    );
    Ok(())
}

/// Appends the start of the image ID to the tag, as in `shop-api:2-0123456789ab`. The name then changes, and
/// tasks are replaced, only if the content changes.
fn content_tag(image: &str, id: &str) -> String {
    let id = id.strip_prefix("sha256:").unwrap_or(id);
    let id = id.get(..UPLOAD_ID_CHARS).unwrap_or(id);
    let (path, tag) = match image.rsplit_once(':') {
        Some((path, tag)) if !tag.contains('/') => (path, tag),
        _ => (image, "latest"),
    };
    let tag: String = tag.chars().take(TAG_CHARS_MAX - UPLOAD_ID_CHARS - 1).collect();
    format!("{path}:{tag}-{id}")
}

/// Parses the digest from a line of `docker push` output, such as `1.2: digest: sha256:… size: 528`.
fn parse_digest(line: &str) -> Option<String> {
    let (_, rest) = line.split_once("digest: ")?;
    let digest = rest.split_whitespace().next()?;
    let hex = digest.strip_prefix("sha256:")?;
    (hex.len() == 64 && hex.bytes().all(|b| b.is_ascii_hexdigit())).then(|| digest.to_owned())
}

#[cfg(unix)]
#[cfg(test)]
mod tests;

//! Runs the local `docker` CLI, and forwards its output to standard error.

use std::ffi::OsString;
use std::process::Stdio;

use anyhow::Context as _;
use shoal_compose::build::{BuildPlatform, ImageBuild};
use shoal_proto::object::service::Platform;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

/// Turns off the provenance attestation that buildx adds by default. It contains the build time, and the
/// containerd image store includes it in the image's ID and digest, so an unchanged build would replace all
/// tasks. An environment variable is used because the classic builder rejects `--provenance`. `provenance:`
/// and `sbom:` in the Compose file still apply.
const NO_DEFAULT_ATTESTATIONS: &str = "BUILDX_NO_DEFAULT_ATTESTATIONS";

/// One run of `docker build`.
pub(super) struct BuildRun<'a> {
    pub build: &'a ImageBuild,
    pub image: &'a str,
    pub platforms: &'a [BuildPlatform],
    /// Whether a base image is in the local Engine, where only the Engine's own builder finds it.
    pub has_local_base: bool,
}

/// A wrapper around the local `docker` CLI.
pub(crate) struct DockerCli {
    pub(super) program: OsString,
}

impl Default for DockerCli {
    fn default() -> Self {
        Self {
            program: "docker".into(),
        }
    }
}

impl DockerCli {
    /// Returns whether `docker build` runs buildx. The classic builder rejects the options that choose an output.
    pub(super) async fn has_buildx(&self) -> anyhow::Result<bool> {
        let mut command = self.command(["build", "--help"]);
        command.stdout(Stdio::piped()).stderr(Stdio::null());
        let help = self.spawn(command)?.wait_with_output().await?.stdout;
        Ok(String::from_utf8_lossy(&help).contains("--load"))
    }

    /// Builds an image into the local Engine. Without `--load`, a builder in a container would only fill its cache, and
    /// leave the name on the previous build.
    pub(super) async fn build(&self, run: &BuildRun<'_>, has_buildx: bool) -> anyhow::Result<()> {
        self.run_build(run, if has_buildx { &["--load"] } else { &[] })
            .await
    }

    /// Makes buildx push an image itself, and returns the digest. The classic image store cannot hold several platforms.
    pub(super) async fn build_into_registry(&self, run: &BuildRun<'_>) -> anyhow::Result<String> {
        let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
        let file = directory.path().join("metadata.json");
        self.run_build(run, &["--push", "--metadata-file", &file.to_string_lossy()])
            .await?;
        let metadata = std::fs::read(&file).context("cannot read the metadata of `docker build`")?;
        let metadata: serde_json::Value = serde_json::from_slice(&metadata)?;
        let digest = metadata["containerimage.digest"].as_str();
        Ok(digest.context("`docker build` reported no digest")?.to_owned())
    }

    async fn run_build(&self, run: &BuildRun<'_>, output: &[&str]) -> anyhow::Result<()> {
        let build = run.build;
        let mut command = self.command(["build", "--tag", run.image]);
        command.args(&build.options);
        if !run.platforms.is_empty() {
            let names = Vec::from_iter(run.platforms.iter().map(|built| built.name.as_str()));
            command.args(["--platform", &names.join(",")]);
        }
        command.args(output).arg(&build.context);
        if run.has_local_base {
            command.env_remove("BUILDX_BUILDER");
        }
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
    pub(super) async fn push(&self, image: &str) -> anyhow::Result<String> {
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

    pub(super) async fn tag(&self, image: &str, name: &str) -> anyhow::Result<()> {
        let mut child = self.spawn(self.command(["tag", image, name]))?;
        check_status(child.wait().await?, "tag")
    }

    /// Starts `docker save`, which writes the image archive to the child's standard output.
    pub(crate) fn save(&self, image: &str) -> anyhow::Result<tokio::process::Child> {
        let mut command = self.command(["save", image]);
        command.stdout(Stdio::piped());
        self.spawn(command)
    }

    /// Returns the ID and the platform of a local image.
    pub(super) async fn inspect(&self, image: &str) -> anyhow::Result<(String, Platform)> {
        let format = "{{.Id}} {{.Os}} {{.Architecture}}";
        let text = self
            .read(["image", "inspect", "--format", format, image], "image inspect")
            .await?;
        let mut fields = text.split_whitespace().map(str::to_owned);
        let (Some(id), Some(os), Some(arch)) = (fields.next(), fields.next(), fields.next()) else {
            anyhow::bail!("unexpected output from `docker image inspect` for {image}: {text:?}");
        };
        Ok((id, Platform { os, arch }))
    }

    /// Returns the architecture of the local Engine.
    pub(super) async fn architecture(&self) -> anyhow::Result<String> {
        let text = self
            .read(["version", "--format", "{{.Server.Arch}}"], "version")
            .await?;
        Ok(text.trim().to_owned())
    }

    async fn read<const N: usize>(&self, args: [&str; N], subcommand: &str) -> anyhow::Result<String> {
        let mut command = self.command(args);
        command.stdout(Stdio::piped());
        let output = self.spawn(command)?.wait_with_output().await?;
        check_status(output.status, subcommand)?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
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

fn check_status(status: std::process::ExitStatus, subcommand: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        status.success(),
        "`docker {subcommand}` failed with {status}; nothing has changed in the cluster"
    );
    Ok(())
}

/// Parses the digest from a line of `docker push` output, such as `1.2: digest: sha256:… size: 528`.
fn parse_digest(line: &str) -> Option<String> {
    let (_, rest) = line.split_once("digest: ")?;
    let digest = rest.split_whitespace().next()?;
    let hex = digest.strip_prefix("sha256:")?;
    (hex.len() == 64 && hex.bytes().all(|b| b.is_ascii_hexdigit())).then(|| digest.to_owned())
}

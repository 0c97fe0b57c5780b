//! `shoal cluster init` and `join`: make this host a node, with its manager and its agent together.
//!
//! They run the daemons' own `init` and `join` commands. Tokens pass between the programs on standard input.

use std::io::IsTerminal as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use shoal_client::api::{ClusterClient, ConnectTarget, Freshness, IssuedToken, LOCAL_SOCKET, TokenKind};
use shoal_client::exit::{Exit, usage_error};
use shoal_hosts::setup::{self, programs_dir};
use shoal_identity::{JoinToken, Role};
use shoal_proto::net::subnet::Subnet;
use shoal_terminal::render::output::{print_line, write_stdout};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::input::{CREDENTIAL_BYTES_MAX, read_text};

pub(super) const INIT_HELP: &str = "Needs root, and Shoal installed on this host. On a manager, it only prints the commands again. \
    `shoal cluster create` does all this for several hosts over SSH.\n\nExample:\n  shoal cluster init --advertise eth1";
pub(super) const JOIN_HELP: &str = "Needs root, and Shoal installed on this host. The token decides whether the host becomes a \
    manager or a worker; both run tasks. It is read from --token-file, SHOAL_TOKEN or standard input. `shoal cluster \
    init` and `shoal cluster join-token` print it.\n\nExample:\n  shoal cluster join 10.0.0.11:4600 <worker.token";

/// Time limit for a daemon to serve after it has joined.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The address ranges of a new cluster.
#[derive(Debug, Args)]
pub(super) struct RangeArgs {
    /// Address pool for the subnets of networks (repeatable) [default: 10.128.0.0/9]
    #[arg(long, value_name = "SUBNET")]
    address_pool: Vec<Subnet>,
    /// Subnet for the nodes' overlay addresses [default: 10.255.0.0/16]
    #[arg(long, value_name = "SUBNET")]
    overlay_subnet: Option<Subnet>,
}

impl RangeArgs {
    /// Returns the same options for `shoal cluster init` or `shoal-manager init`.
    pub(super) fn to_options(&self) -> Vec<String> {
        let pools = self
            .address_pool
            .iter()
            .map(|pool| format!("--address-pool={pool}"));
        pools
            .chain(
                self.overlay_subnet
                    .map(|subnet| format!("--overlay-subnet={subnet}")),
            )
            .collect()
    }
}

/// Options for this host's node.
#[derive(Debug, Args)]
pub(super) struct LocalNodeArgs {
    /// IP address at which other hosts reach this one; for a manager, also an interface
    #[arg(long, value_name = "ADDR|IFACE")]
    advertise: Option<String>,
    /// Set a label on this node (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Path of the install.sh that runs this command, and has prepared the host
    #[arg(long, hide = true)]
    installer: Option<String>,
}

/// Arguments of `cluster init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    #[command(flatten)]
    node: LocalNodeArgs,
    #[command(flatten)]
    ranges: RangeArgs,
    /// Create a cluster even if this host has left another one
    #[arg(long)]
    reset: bool,
    /// Do not print the commands that add hosts, which contain tokens
    #[arg(short, long)]
    quiet: bool,
}

/// Arguments of `cluster join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Address of a manager of the cluster
    #[arg(value_name = "ADDR[:PORT]")]
    address: String,
    /// Read the join token from a file
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    node: LocalNodeArgs,
}

pub(super) async fn init(args: InitArgs) -> anyhow::Result<Exit> {
    args.node.prepare_host().await?;
    let mut words = [
        vec!["init".to_owned()],
        args.node.to_options(),
        args.ranges.to_options(),
    ]
    .concat();
    words.extend(args.reset.then(|| "--reset".to_owned()));
    let created = run_program("shoal-manager", &words, "").await?;
    let worker = local_token("worker").await?;
    let manager = worker.managers.first().context("the cluster has no manager")?;
    args.node.join_own_agent(manager, &worker.token).await?;
    print_line(created.lines().next().unwrap_or_default());
    // Without a terminal, the output often ends in a log, such as cloud-init's.
    if !args.quiet && !std::io::stdout().is_terminal() {
        print_line(
            "To add a host, get a token from `shoal cluster join-token manager` or `shoal cluster join-token worker`.",
        );
    } else if !args.quiet {
        let installer = args.node.installer.as_deref();
        let manager = join_command(installer, &local_token("manager").await?);
        write_stdout(&format!(
            "\nTo add a manager, run this on its host. Three managers tolerate one failure.\n\n    {manager}\n\n\
             To add a worker:\n\n    {}\n\n\
             Then deploy from here with `shoal stack deploy`, or from a workstation after `shoal operator add NAME --role admin`.\n",
            join_command(installer, &worker)
        ));
    }
    Ok(Exit::Success)
}

pub(super) async fn join(args: JoinArgs) -> anyhow::Result<Exit> {
    let token = read_token(args.token_file.as_deref()).map_err(usage_error)?;
    let role = token.role();
    if role == Role::Operator {
        return Err(usage_error(
            "this token is for a workstation: pass it to `shoal context create`, or get one for a host with `shoal cluster join-token worker`",
        ));
    }
    args.node.prepare_host().await?;
    if role == Role::Manager {
        run_program(
            "shoal-manager",
            &join_words(&args.address, args.node.to_options()),
            &token.reveal(),
        )
        .await?;
        args.node
            .join_own_agent(&args.address, &local_token("worker").await?.token)
            .await?;
    } else {
        join_agent(&args.address, args.node.to_options(), &token.reveal()).await?;
    }
    print_line(format!(
        "this host is a {role} of the cluster, and runs tasks; `shoal node ls` on a manager lists all nodes"
    ));
    Ok(Exit::Success)
}

/// Returns the command that joins another host. `echo` is built into the shell, so no process has the token as an argument.
pub(super) fn join_command(installer: Option<&str>, issued: &IssuedToken) -> String {
    let sudo = if std::env::var_os("SUDO_USER").is_some() {
        "sudo "
    } else {
        ""
    };
    let program = installer.map_or("shoal cluster join".to_owned(), |path| {
        format!("{} --join", shell_words::quote(path))
    });
    let manager = issued.managers.first().map_or("ADDR", String::as_str);
    format!(
        "echo {} | {sudo}{program} {}",
        issued.token,
        shell_words::quote(manager)
    )
}

impl LocalNodeArgs {
    fn to_options(&self) -> Vec<String> {
        let advertise = self
            .advertise
            .iter()
            .map(|address| format!("--advertise={address}"));
        advertise
            .chain(self.label.iter().map(|label| format!("--label={label}")))
            .collect()
    }

    /// Checks the host, configures its Engine and starts the daemons, if a package has installed the script for that.
    async fn prepare_host(&self) -> anyhow::Result<()> {
        let script = programs_dir()?.join("../lib/shoal/prepare-host.sh");
        if self.installer.is_none() && script.exists() {
            // On this process's streams, a reader such as `head` would kill the script midway.
            let output = Command::new(&script).stdin(Stdio::null()).output().await;
            let output = output.with_context(|| format!("cannot run {}", script.display()))?;
            anstream::eprint!("{}", String::from_utf8_lossy(&output.stderr));
            write_stdout(&String::from_utf8_lossy(&output.stdout));
            ensure!(
                output.status.success(),
                "this host cannot be a node yet: fix the problems above, and run the command again"
            );
        }
        Ok(())
    }

    /// Joins the agent beside a manager, whose node already has the labels. Only the manager resolves an interface.
    async fn join_own_agent(&self, manager: &str, token: &str) -> anyhow::Result<()> {
        let address = self
            .advertise
            .as_ref()
            .and_then(|text| text.parse::<IpAddr>().ok());
        join_agent(
            manager,
            Vec::from_iter(address.map(|ip| format!("--advertise={ip}"))),
            token,
        )
        .await
    }
}

fn read_token(file: Option<&Path>) -> anyhow::Result<JoinToken> {
    let text = match (file, std::env::var("SHOAL_TOKEN")) {
        (Some(file), _) => std::fs::File::open(file)
            .and_then(|file| read_text(file, CREDENTIAL_BYTES_MAX))
            .with_context(|| format!("cannot read {}", file.display()))?,
        (None, Ok(token)) => token,
        (None, Err(_)) if std::io::stdin().is_terminal() => String::new(),
        (None, Err(_)) => read_text(std::io::stdin(), CREDENTIAL_BYTES_MAX)
            .context("cannot read the token from standard input")?,
    };
    ensure!(
        !text.trim().is_empty(),
        "a join token is required, in --token-file, in SHOAL_TOKEN or on standard input: print one on a manager with `shoal \
         cluster join-token worker --quiet`"
    );
    Ok(text.parse()?)
}

/// Returns a reusable token from this host's manager, which may still be starting its API.
async fn local_token(role: &str) -> anyhow::Result<IssuedToken> {
    let fetch = async || {
        let mut cluster = ClusterClient::connect(
            ConnectTarget::Socket(LOCAL_SOCKET.into()),
            Freshness::Linearizable,
        )
        .await?;
        cluster.join_token(role, TokenKind::Current).await
    };
    setup::retry(START_TIMEOUT, fetch).await
}

fn join_words(manager: &str, options: Vec<String>) -> Vec<String> {
    let words = |words: &[&str]| words.iter().map(ToString::to_string).collect::<Vec<_>>();
    [words(&["join", "--token=-"]), options, words(&["--", manager])].concat()
}

/// Joins the agent, and waits until it has a session with the leader.
async fn join_agent(manager: &str, options: Vec<String>, token: &str) -> anyhow::Result<()> {
    run_program("shoal-agent", &join_words(manager, options), token).await?;
    let has_session = async || {
        let status = run_program("shoal-agent", &["status".to_owned()], "").await?;
        ensure!(
            status.starts_with("agent running"),
            "the agent has joined, but has no session with the leader:\n{status}"
        );
        Ok(())
    };
    setup::retry(START_TIMEOUT, has_session).await
}

/// Runs a daemon's program, and returns its standard output. Its warnings are passed on.
async fn run_program(name: &str, words: &[String], input: &str) -> anyhow::Result<String> {
    let mut command = Command::new(programs_dir()?.join(name));
    command
        .args(words)
        .env_remove("SHOAL_TOKEN")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .with_context(|| format!("install Shoal with its {name} on this host first: cannot run {name}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that exits without reading its input reports its own error.
        stdin.write_all(input.as_bytes()).await.ok();
    }
    let output = child.wait_with_output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", stderr.trim());
    anstream::eprint!("{stderr}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

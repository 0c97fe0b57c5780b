//! The command line of `shoal-agent`. Parsing validates the arguments and has no side effects.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use shoal_daemon::args::{HostArgs, TokenArgs, parse_label};

use crate::secrets::SECRETS_DIR;
use crate::task::generic_resources::RESOURCES_FILE;

/// Run the tasks of a Shoal node on the local Docker Engine
#[derive(Debug, Parser)]
#[command(name = "shoal-agent", version)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of `shoal-agent`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the daemon; it waits for `join` if this host is not in a cluster
    Run(Box<RunArgs>),
    /// Join a cluster as a node
    Join(JoinArgs),
    /// Connect this node to a restored manager, and keep its running containers
    #[command(
        after_help = "`shoal-manager restore` prints this command with its arguments.\n\n\
        Example:\n  shoal-agent reconnect 10.0.0.21:4600 --token SHOAL-1-..."
    )]
    Reconnect(ReconnectArgs),
    /// Leave the cluster and remove its tasks, networks and secrets from this host
    Leave(LeaveArgs),
    /// Show the status of the daemon on this host
    Status(SocketArgs),
    /// Run userspace WireGuard for encrypted networks; the daemon starts it if the kernel has no WireGuard
    #[command(hide = true)]
    Tunnel(TunnelArgs),
    /// Kill a task's container once its lease has run out; the daemon starts it for each task with a lease
    #[command(hide = true)]
    LeaseGuard {
        /// Directory of the lease
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
}

/// Arguments of `tunnel`.
#[derive(Debug, Clone, Args)]
pub struct TunnelArgs {
    /// Name of the WireGuard device
    #[arg(value_name = "DEVICE")]
    pub device: String,
    /// Path of the control socket that receives the key and the peers
    #[arg(value_name = "SOCKET")]
    pub socket: PathBuf,
}

/// The location of the daemon's control socket.
#[derive(Debug, Clone, Args)]
pub struct SocketArgs {
    /// Path of the daemon's control socket
    #[arg(
        long,
        env = "SHOAL_AGENT_SOCKET",
        default_value = "/run/shoal/agent.sock",
        value_name = "PATH"
    )]
    pub socket: PathBuf,
}

/// Arguments of `run`.
#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// Host settings
    #[command(flatten)]
    pub host: HostArgs,
    /// Address of the Docker Engine's socket
    #[arg(
        long,
        env = "SHOAL_ENGINE",
        default_value = "unix:///var/run/docker.sock",
        value_name = "unix://PATH"
    )]
    pub engine: String,
    /// Address at which other hosts reach this one (default: the address that the managers see)
    #[arg(long, env = "SHOAL_ADVERTISE", value_name = "ADDR")]
    pub advertise: Option<IpAddr>,
    /// Node label to set when joining (repeatable)
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Memory-backed directory for secret files
    #[arg(long, env = "SHOAL_SECRETS_DIR", default_value = SECRETS_DIR, value_name = "DIR")]
    pub secrets_dir: PathBuf,
    /// File that declares this host's generic resources, one per line: `gpu=GPU-1 /dev/nvidia0`, `licence=4`.
    /// Changes take effect within seconds
    #[arg(long, env = "SHOAL_RESOURCES", default_value = RESOURCES_FILE, value_name = "FILE")]
    pub resources: PathBuf,
    /// The daemon's control socket
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Path of the local manager's socket, if this host runs a manager
    #[arg(
        long,
        env = "SHOAL_MANAGER_SOCKET",
        default_value = "/run/shoal/manager.sock",
        value_name = "PATH",
        hide = true
    )]
    pub manager_socket: PathBuf,
    /// Address of the health and metrics endpoints (loopback only)
    #[arg(
        long,
        env = "SHOAL_AGENT_HEALTH",
        default_value = "127.0.0.1:4602",
        value_name = "ADDR:PORT"
    )]
    pub health: SocketAddr,
    /// Also serve /metrics on this address, without authentication, such as 0.0.0.0:9602
    #[arg(long, env = "SHOAL_AGENT_METRICS", value_name = "ADDR:PORT")]
    pub metrics_listen: Option<SocketAddr>,
}

/// Arguments of `join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Address of a manager in the cluster
    #[arg(value_name = "ADDR[:PORT]")]
    pub address: String,
    /// The join token
    #[command(flatten)]
    pub token: TokenArgs,
    /// Node label to set (repeatable)
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// IP address at which other hosts reach this one; SHOAL_ADVERTISE in agent.env overrides it later
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<IpAddr>,
    /// Discard this host's previous membership and remove its tasks. A current member of this cluster is left unchanged
    #[arg(long)]
    pub reset: bool,
    /// The daemon's control socket
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// Arguments of `reconnect`.
#[derive(Debug, Args)]
pub struct ReconnectArgs {
    /// Address of a manager in this node's cluster
    #[arg(value_name = "ADDR[:PORT]")]
    pub address: String,
    /// The worker join token
    #[command(flatten)]
    pub token: TokenArgs,
    /// The daemon's control socket
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// Arguments of `leave`.
#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// Leave even if containers cannot be removed
    #[arg(long)]
    pub force: bool,
    /// The daemon's control socket
    #[command(flatten)]
    pub socket: SocketArgs,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::Cli;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }
}

//! The command line of `shoal-manager`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use shoal_daemon::args::{HostArgs, TokenArgs, parse_label};
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::cluster::ClusterSpec;

use super::address_ranges::{OVERLAY, POOL};

/// Store the state of a Shoal cluster and schedule its tasks
#[derive(Debug, Parser)]
#[command(name = "shoal-manager", version)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of `shoal-manager`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the daemon; outside a cluster it waits for `init`, `join` or `restore`
    Run(RunArgs),
    /// Initialize a cluster with this host as its first manager
    Init(InitArgs),
    /// Join a cluster as a manager
    Join(JoinArgs),
    /// Stop being a manager of the cluster
    Leave(LeaveArgs),
    /// Unlock an autolocked manager; prompts for the key or reads it from standard input
    Unlock(SocketArgs),
    /// Continue as the only manager after quorum is permanently lost; without --force, only show the plan
    Recover(RecoverArgs),
    /// Restore a lost cluster from a backup, with this host as its only manager
    #[command(
        after_help = "The cluster starts with scheduling paused. The command prints the next steps.\n\n\
        Examples:\n  shoal-manager restore --dry-run cluster.age\n  shoal-manager restore --identity backup.key cluster.age"
    )]
    Restore(RestoreArgs),
    /// Show the status of the daemon on this host
    Status(SocketArgs),
}

/// The location of the daemon's control socket.
#[derive(Debug, Clone, Args)]
pub struct SocketArgs {
    /// Path of the daemon's control socket
    #[arg(
        long,
        env = "SHOAL_MANAGER_SOCKET",
        default_value = "/run/shoal/manager.sock",
        value_name = "PATH"
    )]
    pub socket: PathBuf,
}

/// Arguments of `run`.
#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// Listen address for agents, operators and other managers
    #[arg(
        long,
        env = "SHOAL_LISTEN",
        default_value = "0.0.0.0:4600",
        value_name = "ADDR:PORT"
    )]
    pub listen: SocketAddr,
    /// Address or interface to advertise to other nodes
    #[arg(long, env = "SHOAL_ADVERTISE", value_name = "ADDR|IFACE")]
    pub advertise: Option<String>,
    /// Host options
    #[command(flatten)]
    pub host: HostArgs,
    /// Control socket options
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Listen address for health checks and metrics; loopback only
    #[arg(
        long,
        env = "SHOAL_MANAGER_HEALTH",
        default_value = "127.0.0.1:4601",
        value_name = "ADDR:PORT"
    )]
    pub health: SocketAddr,
    /// Also serve /metrics without authentication on this address, such as 0.0.0.0:9601
    #[arg(long, env = "SHOAL_MANAGER_METRICS", value_name = "ADDR:PORT")]
    pub metrics_listen: Option<SocketAddr>,
    /// Maximum open connections per source address. Each agent keeps up to three, so raise it for many nodes
    /// behind one NAT
    #[arg(
        long,
        env = "SHOAL_CONNECTIONS_PER_ADDRESS",
        default_value = "512",
        value_name = "COUNT"
    )]
    pub connections_per_address: std::num::NonZeroUsize,
    /// Maximum joins and certificate renewals per second. One source address may use a tenth of this rate
    #[arg(long, env = "SHOAL_JOIN_RATE", default_value_t = 10, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub join_rate: u32,
    /// Reject new nodes once the cluster has this many, including those that are down
    #[arg(long, env = "SHOAL_MAX_NODES", default_value_t = 2_000, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    pub max_nodes: u16,
}

/// Arguments of `init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Control socket options
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Address of a manager that may already have a cluster; init fails if it responds (repeatable)
    #[arg(long = "peer", value_name = "ADDR:PORT")]
    pub peers: Vec<String>,
    /// Set a label on this node (repeatable)
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Address or interface to advertise to other nodes
    #[arg(long, value_name = "ADDR|IFACE")]
    pub advertise: Option<String>,
    /// Initialize a cluster even if this host previously belonged to one
    #[arg(long)]
    pub reset: bool,
    /// Cluster network options
    #[command(flatten)]
    pub rules: ClusterSpecArgs,
}

/// Network settings to choose at `init`, because a later change does not affect existing networks.
#[derive(Debug, Default, Args)]
pub struct ClusterSpecArgs {
    /// Address pool for networks that specify no subnet (repeatable) [default: 10.128.0.0/9]
    #[arg(long, value_name = "SUBNET")]
    pub address_pool: Vec<Subnet>,
    /// Prefix length of the subnets allocated from the pool [default: 20]
    #[arg(long, value_name = "BITS")]
    pub address_pool_prefix: Option<u8>,
    /// Subnet for the nodes' overlay addresses [default: 10.255.0.0/16]
    #[arg(long, value_name = "SUBNET")]
    pub overlay_subnet: Option<Subnet>,
}

impl ClusterSpecArgs {
    /// Returns the spec of a new cluster: the given flags, or else defaults that avoid the address ranges `on_host`.
    /// Also returns a note for each default that overlaps them.
    pub fn into_spec(self, on_host: &[Subnet]) -> (ClusterSpec, Vec<String>) {
        let mut spec = ClusterSpec::for_new_cluster();
        let mut notes = Vec::new();
        if self.address_pool.is_empty() {
            notes.extend(
                spec.address_pools
                    .iter_mut()
                    .filter_map(|pool| POOL.avoid(pool, on_host)),
            );
        } else {
            spec.address_pools = self.address_pool;
        }
        match self.overlay_subnet {
            Some(subnet) => spec.overlay_subnet = subnet,
            None => notes.extend(OVERLAY.avoid(&mut spec.overlay_subnet, on_host)),
        }
        spec.address_pool_prefix = self.address_pool_prefix.unwrap_or(spec.address_pool_prefix);
        (spec, notes)
    }
}

/// Arguments of `join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Address of a manager of the cluster
    #[arg(value_name = "ADDR[:PORT]")]
    pub address: String,
    /// Join token options
    #[command(flatten)]
    pub token: TokenArgs,
    /// Set a label on this node (repeatable)
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Address or interface to advertise to other nodes
    #[arg(long, value_name = "ADDR|IFACE")]
    pub advertise: Option<String>,
    /// Discard this host's previous cluster membership
    #[arg(long)]
    pub reset: bool,
    /// Control socket options
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// Arguments of `leave`.
#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// Leave even if the other managers cannot be notified
    #[arg(long)]
    pub force: bool,
    /// Control socket options
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// Arguments of `recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Demote all other managers, and lose any changes that only they have stored
    #[arg(long)]
    pub force: bool,
    /// Control socket options
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// Arguments of `restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Backup file written by `shoal cluster backup`
    pub file: PathBuf,
    /// Read the passphrase from the first line of this file instead of prompting
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: Option<PathBuf>,
    /// File with the age private key, for a backup that is encrypted to a public key
    #[arg(short, long, value_name = "FILE", conflicts_with = "passphrase_file")]
    pub identity: Option<PathBuf>,
    /// Address or interface to advertise to other nodes
    #[arg(long, value_name = "ADDR|IFACE")]
    pub advertise: Option<String>,
    /// Check the backup and this host without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Control socket options
    #[command(flatten)]
    pub socket: SocketArgs,
}

impl RunArgs {
    /// Returns the directory of the manager's Raft state.
    pub fn state_dir(&self) -> PathBuf {
        self.host.data_dir.join("manager")
    }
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

//! The top level of the `shoal` command line: global options and dispatch to the subcommands.

use clap::{CommandFactory as _, Parser, Subcommand};

use crate::client::{ContentKind, Freshness};
use crate::command::{
    cluster, completion, content, context, events, exec, network, node, rebalance, registry, run, service,
    simulate, stack, top, version, volume, why,
};
use crate::exit::{Ends, Exit};
use crate::session::Session;

/// Shoal: a cluster scheduler for Docker Engines
#[derive(Debug, Parser)]
#[command(
    name = "shoal",
    version,
    propagate_version = true,
    arg_required_else_help = true
)]
pub struct Cli {
    /// Manager to connect to: HOST:PORT (uses the context's certificate) or unix:///PATH
    // Not a global option, as in Docker, because `service create --host` adds an entry to `/etc/hosts`.
    #[arg(long, env = "SHOAL_HOST", value_name = "ADDR")]
    pub host: Option<String>,
    /// Context to use instead of the current one
    #[arg(long, global = true, value_name = "NAME", display_order = 900)]
    pub context: Option<String>,
    /// Allow stale reads without quorum; prints their age
    #[arg(long, global = true)]
    pub stale: bool,
    #[command(subcommand)]
    /// The subcommand to run.
    pub noun: Noun,
}

/// The top-level subcommands.
#[derive(Debug, Subcommand)]
pub enum Noun {
    /// Manage the cluster: status, join tokens, upgrades, backups
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Manage nodes
    #[command(subcommand)]
    Node(node::Command),
    /// Manage services
    #[command(subcommand)]
    Service(service::Command),
    /// Manage stacks of services from Compose files
    #[command(subcommand)]
    Stack(stack::Command),
    /// Run a command in a task's container, on any node
    #[command(after_help = exec::HELP)]
    Exec(exec::ExecArgs),
    /// Display the CPU, memory and network usage of tasks; updates live on a terminal
    #[command(after_help = top::HELP)]
    Top(top::TopArgs),
    /// Run a one-off task, stream its output and exit with its exit code
    #[command(after_help = run::HELP)]
    Run(Box<run::RunArgs>),
    /// Explain the state of a task, service or node, and suggest fixes
    #[command(after_help = why::HELP)]
    Why(why::WhyArgs),
    /// Show live and past cluster events
    #[command(after_help = events::HELP)]
    Events(events::EventsArgs),
    /// Simulate losing or draining nodes, without changing the cluster
    #[command(after_help = simulate::HELP)]
    Simulate(simulate::SimulateArgs),
    /// Move running tasks to even out the load across nodes
    #[command(after_help = rebalance::HELP)]
    Rebalance(rebalance::RebalanceArgs),
    /// Manage networks
    #[command(subcommand)]
    Network(network::Command),
    /// Manage secrets
    #[command(subcommand)]
    Secret(content::Command),
    /// Manage configs
    #[command(subcommand)]
    Config(content::Command),
    /// Manage the volumes on the nodes
    #[command(subcommand)]
    Volume(volume::Command),
    /// Manage the registry credentials stored in the cluster
    #[command(subcommand)]
    Registry(registry::Command),
    /// Manage this workstation's connections to clusters
    #[command(subcommand)]
    Context(context::Command),
    /// Show the client and manager versions
    Version(version::VersionArgs),
    /// Generate a shell script that completes commands, flags and object names
    #[command(after_help = completion::HELP)]
    Completion(completion::CompletionArgs),
    /// Print the completion candidates for a partial command line
    #[command(name = "__complete", hide = true)]
    Complete(completion::CompleteArgs),
}

impl Cli {
    /// Returns whether the command handles interrupts itself, because it must clean up before it exits.
    #[must_use]
    pub const fn minds_interruption(&self) -> bool {
        matches!(self.noun, Noun::Run(_))
    }

    /// Runs the command.
    ///
    /// # Errors
    /// Returns the command's error. [`crate::exit::of`] maps it to an exit code.
    pub async fn run(self) -> anyhow::Result<Exit> {
        if self.stale && !self.noun.only_reads() {
            let message = "--stale is for commands that only read: status, ls, ps, inspect, services, history, why, version";
            return Err(Ends::with(Exit::Usage, message));
        }
        let freshness = if self.stale {
            Freshness::Stale
        } else {
            Freshness::Newest
        };
        let session = Session {
            host: self.host,
            context: self.context,
            freshness,
        };
        match self.noun {
            Noun::Cluster(command) => command.run(&session).await,
            Noun::Node(command) => command.run(&session).await,
            Noun::Service(command) => command.run(&session).await,
            Noun::Stack(command) => command.run(&session).await,
            Noun::Exec(args) => exec::run(&session, args).await,
            Noun::Top(args) => top::run(&session, args).await,
            Noun::Run(args) => run::run(&session, *args).await,
            Noun::Why(args) => why::run(&session, args).await,
            Noun::Events(args) => events::run(&session, args).await,
            Noun::Simulate(args) => simulate::run(&session, args).await,
            Noun::Rebalance(args) => rebalance::run(&session, args).await,
            Noun::Network(command) => command.run(&session).await,
            Noun::Secret(command) => command.run(&session, ContentKind::Secret).await,
            Noun::Config(command) => command.run(&session, ContentKind::Config).await,
            Noun::Volume(command) => command.run(&session).await,
            Noun::Registry(command) => command.run(&session).await,
            Noun::Context(command) => command.run().await,
            Noun::Version(args) => version::run(&session, &args).await,
            Noun::Completion(args) => Ok(completion::script(&args)),
            Noun::Complete(args) => Ok(completion::candidates(Self::command(), session.host, args).await),
        }
    }
}

impl Noun {
    /// Returns whether the command only reads replicated state, so that any manager can serve it with
    /// `--stale`.
    const fn only_reads(&self) -> bool {
        match self {
            Self::Cluster(command) => matches!(command, cluster::Command::Status(_)),
            Self::Node(command) => matches!(
                command,
                node::Command::Ls(_) | node::Command::Inspect { .. } | node::Command::Ps(_)
            ),
            Self::Service(command) => matches!(
                command,
                service::Command::Ls(_)
                    | service::Command::Ps(_)
                    | service::Command::Inspect { .. }
                    | service::Command::History { .. }
            ),
            Self::Stack(command) => matches!(
                command,
                stack::Command::Ls(_)
                    | stack::Command::Ps(_)
                    | stack::Command::Services(_)
                    | stack::Command::History(_)
                    | stack::Command::Inspect(_)
            ),
            Self::Network(command) => {
                matches!(
                    command,
                    network::Command::Ls(_) | network::Command::Inspect { .. }
                )
            }
            Self::Secret(command) | Self::Config(command) => {
                matches!(
                    command,
                    content::Command::Ls(_) | content::Command::Inspect { .. }
                )
            }
            Self::Volume(command) => matches!(command, volume::Command::Ls(_) | volume::Command::Inspect(_)),
            Self::Why(_) | Self::Version(_) => true,
            Self::Exec(_)
            | Self::Top(_)
            | Self::Run(_)
            | Self::Registry(_)
            | Self::Context(_)
            | Self::Simulate(_)
            | Self::Rebalance(_)
            | Self::Events(_)
            | Self::Completion(_)
            | Self::Complete(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory as _};

    use super::Cli;

    /// Collects the commands that take positional arguments but have no example in their help.
    fn without_example(command: &Command, path: &str, found: &mut Vec<String>) {
        for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
            without_example(verb, &format!("{path} {}", verb.get_name()), found);
        }
        let help = command.get_after_help().map(ToString::to_string);
        let has_example = help.is_some_and(|help| help.contains("shoal "));
        if command.get_positionals().next().is_some() && !has_example {
            found.push(path.to_owned());
        }
    }

    #[test]
    fn every_command_that_takes_names_shows_an_example() {
        let mut found = Vec::new();
        without_example(&Cli::command(), "shoal", &mut found);
        assert_eq!(found, [""; 0]);
    }
}

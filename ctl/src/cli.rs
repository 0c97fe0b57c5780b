//! The command line as a whole: global options, and which noun does what.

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
    /// Manager to ask: HOST:PORT with the context's certificate, or unix:///PATH
    // Not global, as in Docker: after the verb, `service create --host` is a line of the hosts file.
    #[arg(long, env = "SHOAL_HOST", value_name = "ADDR")]
    pub host: Option<String>,
    /// Context to use instead of the current one
    #[arg(long, global = true, value_name = "NAME", display_order = 900)]
    pub context: Option<String>,
    /// Read what the manager that is asked has, even while no manager leads; how old it may be is told
    #[arg(long, global = true)]
    pub stale: bool,
    #[command(subcommand)]
    /// What to do.
    pub noun: Noun,
}

/// What a command is about.
#[derive(Debug, Subcommand)]
pub enum Noun {
    /// The cluster as a whole: status, join tokens, upgrades, backups
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Nodes of the cluster
    #[command(subcommand)]
    Node(node::Command),
    /// Services
    #[command(subcommand)]
    Service(service::Command),
    /// Stacks of services from Compose files
    #[command(subcommand)]
    Stack(stack::Command),
    /// Run a command beside a task, in its container, on whichever node that is
    #[command(after_help = exec::HELP)]
    Exec(exec::ExecArgs),
    /// Show what tasks use: CPU, memory, network; live on a terminal
    #[command(after_help = top::HELP)]
    Top(top::TopArgs),
    /// Run one task to its end, with its output here and its exit code
    #[command(after_help = run::HELP)]
    Run(Box<run::RunArgs>),
    /// Say why a task, a service or a node is as it is, and what would help
    #[command(after_help = why::HELP)]
    Why(why::WhyArgs),
    /// Show what happens in the cluster, and what happened
    #[command(after_help = events::HELP)]
    Events(events::EventsArgs),
    /// Say what would happen if nodes were lost or drained; nothing is changed
    #[command(after_help = simulate::HELP)]
    Simulate(simulate::SimulateArgs),
    /// Have running tasks move where they would be placed today, so that the load is even
    #[command(after_help = rebalance::HELP)]
    Rebalance(rebalance::RebalanceArgs),
    /// Networks
    #[command(subcommand)]
    Network(network::Command),
    /// Secrets
    #[command(subcommand)]
    Secret(content::Command),
    /// Configs
    #[command(subcommand)]
    Config(content::Command),
    /// Volumes: the data that tasks keep on their nodes
    #[command(subcommand)]
    Volume(volume::Command),
    /// Credentials for registries, kept in the cluster
    #[command(subcommand)]
    Registry(registry::Command),
    /// Clusters this workstation knows
    #[command(subcommand)]
    Context(context::Command),
    /// Print the versions of this client and of the managers
    Version(version::VersionArgs),
    /// Print the script that completes words, and names of the cluster, in a shell
    #[command(after_help = completion::HELP)]
    Completion(completion::CompletionArgs),
    /// Say what could stand at the end of a line
    #[command(name = "__complete", hide = true)]
    Complete(completion::CompleteArgs),
}

impl Cli {
    /// Whether the command sees an interruption to its end itself: it has something to take away first.
    #[must_use]
    pub const fn minds_interruption(&self) -> bool {
        matches!(self.noun, Noun::Run(_))
    }

    /// Carries the command out.
    ///
    /// # Errors
    /// What stopped it; [`crate::exit::of`] says the exit code.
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
    /// Whether a command asks for what every manager holds, and for nothing else.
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

    /// Adds the commands that take something by its place, and show no example of it.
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

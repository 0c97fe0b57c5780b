//! The top level of the `shoal` command line: global options and dispatch to the subcommands.

mod help;
mod short_names;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use shoal_client::api::{ContentKind, Freshness};
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::{IdleClient, Session};
use shoal_terminal::wait::WaitArgs;

use self::short_names::StackChoice;
use crate::command::backup::BackupCommand;
use crate::command::backup::target::TargetCommand;
use crate::command::cluster::ClusterCommand;
use crate::command::content::ContentCommand;
use crate::command::ingress::IngressCommand;
use crate::command::ingress::cert::CertCommand;
use crate::command::ingress::route::RouteCommand;
use crate::command::job::JobCommand;
use crate::command::network::NetworkCommand;
use crate::command::node::NodeCommand;
use crate::command::notify::NotifyCommand;
use crate::command::operator::OperatorCommand;
use crate::command::project::{self, ProjectArgs, ProjectPsFlags};
use crate::command::service::ServiceCommand;
use crate::command::service::logs::LogFlags;
use crate::command::stack::StackCommand;
use crate::command::stack::deploy::{self, StackDeployArgs};
use crate::command::task::FILTERS_HELP;
use crate::command::volume::VolumeCommand;
use crate::command::{
    audit, backup, completion, context, cp, docker_api, events, exec, migrate, port_forward, rebalance,
    registry, run, simulate, top, ui, version, why,
};

/// Shoal: a cluster scheduler for Docker Engines
#[derive(Debug, Parser)]
#[command(
    name = "shoal",
    version,
    propagate_version = true,
    arg_required_else_help = true,
    mut_subcommands = short_names::add_stack_option
)]
pub struct Cli {
    /// Managers to try with the context's certificate, as HOST:PORT or ssh://HOST and separated by commas; or unix:///PATH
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
    pub command: TopLevelCommand,
    #[arg(skip)]
    stack_choice: StackChoice,
}

/// The top-level subcommands.
#[derive(Debug, Subcommand)]
pub enum TopLevelCommand {
    /// Deploy the Compose project in this directory and wait for the result
    #[command(
        visible_alias = "up",
        after_help = project::DEPLOY_HELP,
        mut_arg("stack", project::as_project_option),
        mut_arg("only", project::as_service_list)
    )]
    Deploy(Box<StackDeployArgs>),
    /// Remove the Compose project in this directory from the cluster; keeps its volumes
    #[command(after_help = project::DOWN_HELP)]
    Down(project::DownArgs),
    /// Replace the tasks of the Compose project in this directory with a rolling update
    #[command(after_help = project::RESTART_HELP)]
    Restart(ProjectArgs<WaitArgs>),
    /// List the tasks of the Compose project in this directory
    #[command(after_help = format!("{FILTERS_HELP}\n\n{}", project::PS_HELP))]
    Ps(ProjectArgs<ProjectPsFlags>),
    /// Fetch the logs of the Compose project in this directory
    #[command(after_help = project::LOGS_HELP)]
    Logs(ProjectArgs<LogFlags>),
    /// Open a dashboard of the cluster in the browser
    #[command(after_help = ui::HELP)]
    Ui(ui::UiArgs),
    /// Manage the cluster: creation, status, join tokens, upgrades, backups
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// Manage services
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Manage stacks of services from Compose files
    #[command(subcommand)]
    Stack(StackCommand),
    /// Run and suspend scheduled jobs, and show their history
    #[command(subcommand)]
    Job(JobCommand),
    /// Move a live Docker Swarm or a Compose project to Shoal
    Migrate(migrate::MigrateArgs),
    /// Run a command in a task's container, on any node
    #[command(after_help = exec::HELP)]
    Exec(exec::ExecArgs),
    /// Forward local ports to a task, on any node
    #[command(after_help = port_forward::HELP)]
    PortForward(port_forward::PortForwardArgs),
    /// Copy files between this machine and a task's container
    #[command(after_help = cp::HELP)]
    Cp(cp::CpArgs),
    /// Display the CPU, memory and network usage of tasks; updates live on a terminal
    #[command(after_help = top::HELP)]
    Top(top::TopArgs),
    /// Run a one-off task, stream its output and exit with its exit code
    #[command(after_help = run::HELP)]
    Run(Box<run::RunArgs>),
    /// Explain the state of a task, service, node or hostname, and suggest fixes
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
    /// Serve Docker's Swarm API on a local socket, for the docker CLI and other Docker clients
    #[command(after_help = docker_api::HELP)]
    DockerApi(docker_api::DockerApiArgs),
    /// Manage networks
    #[command(subcommand)]
    Network(NetworkCommand),
    /// List the hostnames and paths at which services are served
    #[command(subcommand)]
    Route(RouteCommand),
    /// Manage the HTTPS proxy that serves the routes: ports, nodes, ACME
    #[command(subcommand)]
    Ingress(IngressCommand),
    /// Manage the TLS certificates of the routes
    #[command(subcommand)]
    Cert(CertCommand),
    /// Manage secrets
    #[command(subcommand)]
    Secret(ContentCommand),
    /// Manage configs
    #[command(subcommand)]
    Config(ContentCommand),
    /// Manage the volumes on the nodes
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Back up volumes and the cluster to a bucket, and restore volumes
    #[command(subcommand, after_help = backup::HELP)]
    Backup(BackupCommand),
    /// Manage notifications about failures and recoveries
    #[command(subcommand)]
    Notify(NotifyCommand),
    /// Manage the registry credentials stored in the cluster
    #[command(subcommand)]
    Registry(registry::RegistryCommand),
    /// Manage who may use the cluster: named operators, roles and grants
    #[command(subcommand)]
    Operator(OperatorCommand),
    /// Show who did what: changes, execs, log reads, backups and denied calls
    #[command(after_help = audit::HELP)]
    Audit(audit::AuditArgs),
    /// Manage this workstation's connections to clusters
    #[command(subcommand)]
    Context(context::ContextCommand),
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
    /// Parses the program's arguments, or exits with the help or an error.
    pub fn from_arguments() -> Self {
        let parsed = Self::grouped_command().try_get_matches().and_then(|matches| {
            Ok(Self {
                stack_choice: StackChoice::read(&matches),
                ..Self::from_arg_matches(&matches)?
            })
        });
        parsed.unwrap_or_else(|error| Self::suggest_group(error).exit())
    }

    /// Returns the command with a help that lists its subcommands by task.
    pub fn grouped_command() -> clap::Command {
        help::group(Self::command())
    }

    /// Adds a tip to the error for a subcommand that lacks its group, such as `scale` for `service scale`.
    fn suggest_group(mut error: clap::Error) -> clap::Error {
        let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand) else {
            return error;
        };
        let root = Self::command();
        let groups = root
            .get_subcommands()
            .filter(|group| group.find_subcommand(name).is_some());
        let commands: Vec<String> = groups
            .map(|group| format!("{} {name}", group.get_name()))
            .collect();
        if !commands.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(commands));
        }
        error
    }

    /// Returns whether the command handles interrupts itself, because it must clean up before it exits.
    pub const fn handles_interrupts(&self) -> bool {
        matches!(
            self.command,
            TopLevelCommand::Run(_) | TopLevelCommand::DockerApi(_)
        )
    }

    /// Runs the command.
    ///
    /// Returns the command's error. [`shoal_client::exit::from_error`] maps it to an exit code.
    pub async fn run(mut self) -> anyhow::Result<Exit> {
        if self.stale && !self.command.is_read_only() {
            let message = "--stale only applies to read-only commands: status, ls, ps, inspect, services, history, \
                 why, audit, version";
            return Err(usage_error(message));
        }
        let freshness = if self.stale {
            Freshness::Stale
        } else {
            Freshness::Linearizable
        };
        let session = Session {
            host: self.host,
            context: self.context,
            freshness,
            idle: IdleClient::default(),
        };
        short_names::expand(&session, &self.stack_choice, &mut self.command).await?;
        match self.command {
            TopLevelCommand::Deploy(args) => deploy::run(&session, *args).await,
            TopLevelCommand::Down(args) => project::down(&session, args).await,
            TopLevelCommand::Restart(args) => project::restart(&session, args).await,
            TopLevelCommand::PortForward(args) => port_forward::run(&session, args).await,
            TopLevelCommand::Cp(args) => cp::run(&session, args).await,
            TopLevelCommand::Ps(args) => project::ps(&session, args).await,
            TopLevelCommand::Logs(args) => project::logs(&session, args).await,
            TopLevelCommand::Ui(args) => ui::run(&session, args).await,
            TopLevelCommand::Cluster(command) => command.run(&session).await,
            TopLevelCommand::Node(command) => command.run(&session).await,
            TopLevelCommand::Service(command) => command.run(&session).await,
            TopLevelCommand::Stack(command) => command.run(&session).await,
            TopLevelCommand::Job(command) => command.run(&session).await,
            TopLevelCommand::Migrate(args) => migrate::run(&session, args).await,
            TopLevelCommand::Exec(args) => exec::run(&session, args).await,
            TopLevelCommand::Top(args) => top::run(&session, args).await,
            TopLevelCommand::Run(args) => run::run(&session, *args).await,
            TopLevelCommand::Why(args) => why::run(&session, args).await,
            TopLevelCommand::Events(args) => events::run(&session, args).await,
            TopLevelCommand::Simulate(args) => simulate::run(&session, args).await,
            TopLevelCommand::Rebalance(args) => rebalance::run(&session, args).await,
            TopLevelCommand::DockerApi(args) => docker_api::run(&session, args).await,
            TopLevelCommand::Network(command) => command.run(&session).await,
            TopLevelCommand::Route(command) => command.run(&session).await,
            TopLevelCommand::Ingress(command) => command.run(&session).await,
            TopLevelCommand::Cert(command) => command.run(&session).await,
            TopLevelCommand::Secret(command) => command.run(&session, ContentKind::Secret).await,
            TopLevelCommand::Config(command) => command.run(&session, ContentKind::Config).await,
            TopLevelCommand::Volume(command) => command.run(&session).await,
            TopLevelCommand::Backup(command) => command.run(&session).await,
            TopLevelCommand::Notify(command) => command.run(&session).await,
            TopLevelCommand::Registry(command) => command.run(&session).await,
            TopLevelCommand::Operator(command) => command.run(&session).await,
            TopLevelCommand::Audit(args) => audit::run(&session, args).await,
            TopLevelCommand::Context(command) => command.run().await,
            TopLevelCommand::Version(args) => version::run(&session, &args).await,
            TopLevelCommand::Completion(args) => Ok(completion::print_script(&args)),
            TopLevelCommand::Complete(args) => {
                Ok(completion::print_candidates(Self::command(), session.host, args).await)
            }
        }
    }
}

impl TopLevelCommand {
    /// Returns whether the command only reads replicated state, so that any manager can serve it with
    /// `--stale`.
    const fn is_read_only(&self) -> bool {
        matches!(
            self,
            Self::Cluster(ClusterCommand::Status(_))
                | Self::Node(NodeCommand::Ls(_) | NodeCommand::Inspect { .. } | NodeCommand::Ps(_))
                | Self::Service(ServiceCommand::Ls(_) | ServiceCommand::Inspect { .. })
                | Self::Service(ServiceCommand::Ps(_) | ServiceCommand::History(_))
                | Self::Stack(StackCommand::Ls(_) | StackCommand::Inspect(_) | StackCommand::Ps(_))
                | Self::Stack(StackCommand::Services(_) | StackCommand::History(_))
                | Self::Network(NetworkCommand::Ls(_) | NetworkCommand::Inspect(_))
                | Self::Secret(ContentCommand::Ls(_) | ContentCommand::Inspect(_))
                | Self::Config(ContentCommand::Ls(_) | ContentCommand::Inspect(_))
                | Self::Volume(VolumeCommand::Ls(_) | VolumeCommand::Inspect(_))
                | Self::Route(RouteCommand::Ls(_))
                | Self::Ingress(IngressCommand::Status(_))
                | Self::Cert(CertCommand::Ls(_))
                | Self::Job(JobCommand::History { .. })
                | Self::Backup(BackupCommand::Status(_) | BackupCommand::Target(TargetCommand::Ls(_)))
                | Self::Notify(NotifyCommand::Ls(_))
                | Self::Ps(_)
                | Self::Why(_)
                | Self::Operator(OperatorCommand::Ls(_))
                | Self::Audit(_)
                | Self::Version(_)
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory as _};

    use super::Cli;

    /// Collects the commands that take positional arguments but have no example in their help.
    fn collect_without_example(command: &Command, path: &str, missing: &mut Vec<String>) {
        for subcommand in command
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set())
        {
            collect_without_example(subcommand, &format!("{path} {}", subcommand.get_name()), missing);
        }
        let help = command.get_after_help().map(ToString::to_string);
        let has_example = help.is_some_and(|help| help.contains("shoal "));
        if command.get_positionals().next().is_some() && !has_example {
            missing.push(path.to_owned());
        }
    }

    #[test]
    fn every_command_that_takes_names_shows_an_example() {
        let mut missing = Vec::new();
        collect_without_example(&Cli::command(), "shoal", &mut missing);
        assert_eq!(missing, [""; 0]);
    }

    #[test]
    fn suggests_the_group_of_a_bare_subcommand() {
        let error = <Cli as clap::Parser>::try_parse_from(["shoal", "scale", "web=2"]).unwrap_err();
        let message = Cli::suggest_group(error).to_string();
        assert!(message.contains("'service scale'"), "{message}");
    }
}

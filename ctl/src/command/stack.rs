//! `shoal stack`: the subcommand definitions, and the `ls` and `services` commands.

mod backups;
mod build;
mod commit;
pub mod config;
mod data;
pub mod deploy;
pub mod diff;
pub mod files;
mod grants;
pub mod history;
mod images;
mod images_from;
mod keep;
mod leftovers;
mod locations;
mod notes;
pub(crate) mod outcome;
pub mod pull;
mod replicas;
pub mod restart;
pub mod rm;
pub mod select;
mod ship;
mod unset;
mod volumes;

use clap::{Args, Subcommand};
use serde_json::json;
use shoal_client::api::{ClusterClient, ReleaseTarget, StackRow};
use shoal_client::exit::Exit;
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::stack::status_label;
use shoal_client::view::{ListItem, health_label};
use shoal_terminal::render::listing::Listing;
use shoal_terminal::render::output::ListArgs;
use shoal_terminal::wait::WaitArgs;
use shoal_text::words::natural_cmp;

use super::service::list::read_services;
use super::service::logs;
use super::timeout::WithTimeout;
use super::{attach, task};
use crate::command::release;

/// Subcommands of `shoal stack`.
#[derive(Debug, Subcommand)]
pub enum StackCommand {
    /// Deploy a stack from Compose files and wait for the result
    #[command(
        visible_alias = "up",
        after_help = "Examples:\n  shoal stack deploy -c compose.yaml shop\n  shoal stack deploy --images-from staging -c compose.yaml shop"
    )]
    Deploy(Box<deploy::StackDeployArgs>),
    /// Wait for the latest deploy of a stack, and exit with its exit code
    #[command(
        after_help = "If the deploy converged, this also waits for any later start, restart, scale or update. It fails if any\n\
                      service of the stack is degraded, down or stopped. `shoal service wait` judges only the named ones.\n\n\
                      Example:\n  shoal stack deploy --detach -c compose.yaml shop\n  shoal stack wait shop"
    )]
    Wait(attach::StackWaitArgs),
    /// Validate Compose files offline
    #[command(after_help = "Example:\n  shoal stack check -c compose.yaml --strict")]
    Check(files::StackCheckArgs),
    /// Print the merged and interpolated Compose files, offline
    #[command(
        after_help = "Examples:\n  shoal stack config -c compose.yaml -c compose.prod.yaml\n  shoal stack config --lock-image-digests > images.yaml"
    )]
    Config(config::StackConfigArgs),
    /// List stacks
    #[command(visible_alias = "list", after_help = "Filters: id, name")]
    Ls(ListArgs),
    /// List the tasks of a stack
    #[command(after_help = format!("{}\n\nExample:\n  shoal stack ps -f desired-state=running shop", task::FILTERS_HELP))]
    Ps(task::StackPsArgs),
    /// List the services of a stack
    #[command(after_help = "Filters: id, name, label, mode\n\nExample:\n  shoal stack services shop")]
    Services(StackServicesArgs),
    /// List the revisions of a stack
    #[command(after_help = "Example:\n  shoal stack history shop")]
    History(history::StackHistoryArgs),
    /// Display detailed information on a revision of a stack
    #[command(after_help = "Example:\n  shoal stack inspect --revision 3 shop")]
    Inspect(history::StackInspectArgs),
    /// Show the differences between two revisions, or between a file and the running stack
    #[command(
        after_help = "Examples:\n  shoal stack diff             # the project in this directory\n  shoal stack diff shop        # the last two revisions\n  shoal stack diff shop 3 5\n  shoal stack diff --exit-code -c compose.yaml shop"
    )]
    Diff(Box<diff::StackDiffArgs>),
    /// Roll a stack back to an earlier revision and wait for the result
    #[command(after_help = "Example:\n  shoal stack rollback --to 3 shop")]
    Rollback(history::StackRollbackArgs),
    /// Move a stack's canary and blue-green releases past the current step, and wait for the result
    #[command(after_help = "Examples:\n  shoal stack promote shop\n  shoal stack promote --full shop")]
    Promote {
        #[command(flatten)]
        /// Promotion and wait flags.
        args: release::PromoteArgs,
        /// Stack name
        stack: String,
    },
    /// Abort a stack's canary and blue-green releases, and return all traffic to the old tasks
    #[command(after_help = "Example:\n  shoal stack abort shop")]
    Abort {
        #[command(flatten)]
        /// Wait flags.
        wait: WaitArgs,
        /// Stack name
        stack: String,
    },
    /// Fetch the logs of a stack's tasks
    #[command(after_help = "Example:\n  shoal stack logs -f --tail 20 shop web api")]
    Logs(logs::StackLogsArgs),
    /// Replace the tasks of a stack with a rolling update
    #[command(after_help = "Example:\n  shoal stack restart shop web")]
    Restart(restart::StackSelection),
    /// Stop the services of a stack; keeps its settings, networks, volumes and replica counts
    #[command(after_help = "Examples:\n  shoal stack stop shop\n  shoal stack stop shop worker")]
    Stop(restart::StackSelection),
    /// Start a stopped stack with its previous replica counts
    #[command(after_help = "Example:\n  shoal stack start shop")]
    Start(restart::StackSelection),
    /// Pull a stack's images on every node that could run it, ahead of a deploy
    #[command(
        after_help = "Examples:\n  shoal stack pull -c compose.yaml shop   # the images in the file\n  shoal stack \
             pull shop                   # the deployed images, for nodes that joined since"
    )]
    Pull(Box<WithTimeout<pull::StackPullArgs>>),
    /// Remove one or more stacks with their services, networks, secrets and configs; keeps volumes
    #[command(
        visible_aliases = ["remove", "down"],
        after_help = "Examples:\n  shoal stack rm shop\n  shoal stack rm --volumes shop    # with its volumes, except those of relative paths"
    )]
    Rm(rm::StackRmArgs),
}

/// Arguments of `stack services`.
#[derive(Debug, Args)]
pub struct StackServicesArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Stack name
    stack: String,
}

impl StackCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Deploy(args) => deploy::run(session, *args).await,
            Self::Check(args) => files::check(&args),
            Self::Config(args) => config::run(session, args).await,
            Self::Ls(args) => {
                args.view
                    .list(session, async |cluster| list(cluster, &args).await)
                    .await
            }
            Self::Ps(args) => task::stack_ps(session, args).await,
            Self::Services(args) => services(session, args).await,
            Self::History(args) => history::history(session, args).await,
            Self::Inspect(args) => history::inspect(session, args).await,
            Self::Diff(args) => diff::run(session, *args).await,
            Self::Rollback(args) => history::rollback(session, args).await,
            Self::Promote { args, stack } => {
                release::promote(session, ReleaseTarget::Stack(&stack), args).await
            }
            Self::Abort { wait, stack } => release::abort(session, ReleaseTarget::Stack(&stack), wait).await,
            Self::Logs(args) => logs::stack(session, args).await,
            Self::Restart(args) => restart::restart(session, args).await,
            Self::Stop(args) => restart::stop(session, args).await,
            Self::Start(args) => restart::start(session, args).await,
            Self::Pull(timed) => timed.run(|args| pull::run(session, args)).await,
            Self::Wait(args) => attach::stack(session, args).await,
            Self::Rm(args) => rm::run(session, args).await,
        }
    }
}

async fn list(cluster: &mut ClusterClient, args: &ListArgs) -> anyhow::Result<Listing> {
    let mut rows = cluster.stacks(args.filters.clone()).await?;
    rows.sort_by(|a, b| natural_cmp(&a.stack.name, &b.stack.name));
    let item = |row: &StackRow| {
        let latest = row.stack.revisions.last();
        // Only `docker stack deploy` creates a stack without a revision.
        let status = latest.map_or_else(
            || "deployed by docker".to_owned(),
            |latest| status_label(&row.stack, latest),
        );
        let data = json!({
            "ID": row.stack.id.to_string(),
            "Name": row.stack.name,
            "Services": row.services,
            "Status": status,
            "Health": inspect::health(&row.health),
            "DriftedServices": row.drifted_services,
        });
        ListItem {
            id: row.stack.id.to_string(),
            cells: vec![
                row.stack.name.clone(),
                row.services.to_string(),
                status,
                health_label(&row.health),
                row.drifted_services.join(", "),
            ],
            data,
        }
    };
    let header = ["NAME", "SERVICES", "STATUS", "HEALTH", "CHANGED BY HAND"];
    let has_drift = rows.iter().any(|row| !row.drifted_services.is_empty());
    let listing = Listing::new(&header, rows.iter().map(item)).optional(&["SERVICES"]);
    Ok(listing.last_column_if(has_drift && args.view.is_terminal_table()))
}

async fn services(session: &Session, mut args: StackServicesArgs) -> anyhow::Result<Exit> {
    args.list.filters.push(format!("stack={}", args.stack));
    let read = async |cluster: &mut ClusterClient| read_stack_services(cluster, &args).await;
    args.list.view.list(session, read).await
}

/// Fails if the stack does not exist, instead of returning an empty list.
async fn read_stack_services(
    cluster: &mut ClusterClient,
    args: &StackServicesArgs,
) -> anyhow::Result<Listing> {
    let (_, listing) = cluster
        .read_both(
            async |c| c.stack(&args.stack).await,
            async |c| read_services(c, &args.list.filters).await,
        )
        .await?;
    Ok(listing)
}

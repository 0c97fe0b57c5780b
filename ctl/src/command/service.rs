//! `shoal service`: the subcommand definitions, and the `rm` command.

pub mod list;
pub mod logs;
pub(crate) mod name;
pub(super) mod restart;
mod scale;
pub(crate) mod task_id;
pub mod update;

use clap::{Args, Subcommand};
use shoal_client::api::ReleaseTarget;
use shoal_client::exit::Exit;
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_terminal::render::output::ListArgs;
use shoal_terminal::wait::{self, Goal, WaitArgs};

use super::{InspectFormatArgs, attach, for_each, inspect_each, task, warn};
use crate::command::release;

/// Subcommands of `shoal service`.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service
    #[command(
        after_help = "Example:\n  shoal service create --name web --replicas 3 -p 8000:8000 nginx:1.27"
    )]
    Create(Box<update::ServiceCreateArgs>),
    /// List services
    #[command(visible_alias = "list", after_help = "Filters: id, name, label, mode, stack")]
    Ls(ListArgs),
    /// List the tasks of one or more services
    #[command(after_help = format!("{}\n\nExample:\n  shoal service ps -f up-to-date=false web", task::FILTERS_HELP))]
    Ps(task::ServicePsArgs),
    /// Display detailed information on one or more services
    #[command(
        after_help = "Examples:\n  shoal service inspect web\n  shoal service inspect -f '{{.Spec.TaskTemplate.ContainerSpec.Image}}' web"
    )]
    Inspect {
        /// Service names, IDs or unique ID prefixes
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        /// Output flags.
        format: InspectFormatArgs,
    },
    /// Scale one or more services atomically
    #[command(after_help = "Example:\n  shoal service scale web=5 api=2")]
    Scale(scale::ScaleArgs),
    /// Update a service
    #[command(
        after_help = "An omitted flag keeps the service's current value. The defaults are those of a new service.\n\n\
                      Examples:\n  shoal service update --image nginx:1.28 --update-parallelism 2 web\n  \
                      shoal service update --pause web"
    )]
    Update(Box<update::ServiceUpdateArgs>),
    /// Replace the tasks of one or more services with a rolling update
    #[command(after_help = "Example:\n  shoal service restart web")]
    Restart(ServicesArgs),
    /// Roll a service back to an earlier revision
    #[command(after_help = "Example:\n  shoal service rollback --to 3 web")]
    Rollback(update::ServiceRollbackArgs),
    /// Move a service's canary or blue-green release past the current step, and wait for the result
    #[command(
        after_help = "The blue-green services of a stack are promoted together.\n\nExamples:\n  shoal service promote web\n  shoal service promote --full web"
    )]
    Promote {
        #[command(flatten)]
        /// Promotion and wait flags.
        args: release::PromoteArgs,
        /// Service name, ID or unique ID prefix
        service: String,
    },
    /// Abort a service's canary or blue-green release, and return all traffic to the old tasks
    #[command(
        after_help = "The blue-green services of a stack are aborted together.\n\nExample:\n  shoal service abort web"
    )]
    Abort {
        #[command(flatten)]
        /// Wait flags.
        wait: WaitArgs,
        /// Service name, ID or unique ID prefix
        service: String,
    },
    /// Wait for the latest change to one or more services, and exit with its exit code
    #[command(
        after_help = "Example:\n  shoal service update --detach --image nginx:1.28 web\n  shoal service wait web"
    )]
    Wait(attach::ServiceWaitArgs),
    /// Fetch the logs of a service or task
    #[command(
        after_help = "Examples:\n  shoal service logs -f --tail 20 web\n  shoal service logs --since 10m --grep error web.2"
    )]
    Logs(logs::ServiceLogsArgs),
    /// Remove one or more services
    #[command(visible_alias = "remove", after_help = "Example:\n  shoal service rm web api")]
    Rm(ServicesArgs),
    /// List the revisions of a service
    #[command(after_help = "Example:\n  shoal service history web")]
    History(list::ServiceHistoryArgs),
}

/// Arguments of `service rm` and `service restart`.
#[derive(Debug, Args)]
pub struct ServicesArgs {
    /// Service names, IDs or unique ID prefixes
    #[arg(required = true)]
    pub(crate) services: Vec<String>,
    #[command(flatten)]
    wait: WaitArgs,
}

impl ServiceCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Create(args) => args.wait.run(update::create(session, *args)).await,
            Self::Ls(args) => list::list(session, args).await,
            Self::Ps(args) => task::service_ps(session, args).await,
            Self::Inspect { services, format } => {
                inspect_each(session, &services, &format, async |cluster, name| {
                    Ok(inspect::service(&cluster.service(name).await?))
                })
                .await
            }
            Self::Scale(args) => args.wait.run(scale::run(session, args)).await,
            Self::Restart(args) => {
                args.wait
                    .run(restart::run(session, &args.services, args.wait))
                    .await
            }
            Self::Update(args) => {
                args.wait
                    .with_dry_run(args.dry_run)
                    .run(update::update(session, *args))
                    .await
            }
            Self::Rollback(args) => args.wait.run(update::rollback(session, args)).await,
            Self::Wait(args) => attach::services(session, args).await,
            Self::Promote { args, service } => {
                release::promote(session, ReleaseTarget::Service(&service), args).await
            }
            Self::Abort { wait, service } => {
                release::abort(session, ReleaseTarget::Service(&service), wait).await
            }
            Self::Logs(args) => logs::run(session, args).await,
            Self::Rm(args) => args.wait.run(remove(session, args)).await,
            Self::History(args) => list::history(session, args).await,
        }
    }
}

async fn remove(session: &Session, args: ServicesArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let mut ids = Vec::new();
    let result = for_each(&args.services, async |service| {
        let id = cluster.service(service).await?.row.service.id.to_string();
        let response = cluster.remove_service(&id).await?;
        warn(&response.warnings);
        args.wait.print_accepted(&format!("{service}\n"));
        ids.push(id);
        Ok(())
    })
    .await;
    let wait_result = wait::services(&mut cluster, ids, Goal::Removed, args.wait).await;
    wait_result.and(result)
}

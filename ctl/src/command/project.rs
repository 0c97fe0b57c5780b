//! `shoal deploy`, `down`, `restart`, `ps` and `logs`: the stack commands in the form of `docker compose`. The stack is
//! the current directory's project or `-p`, and the positional arguments are services.

use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, Args};
use shoal_client::api::{ClusterClient, NotFound};
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::Session;
use shoal_terminal::render::output::ListArgs;
use shoal_terminal::wait::WaitArgs;

use super::service::logs::{LogFlags, print_logs, stack_services};
use super::stack::files::ProjectFileArgs;
use super::stack::restart::{self, StackSelection};
use super::stack::rm::{self, RemovalFlags, StackRmArgs};
use super::task::read_tasks;

pub(crate) const DEPLOY_HELP: &str = "\
Examples:
  shoal deploy
  shoal deploy web
  shoal deploy -c compose.prod.yaml -p shop";

pub(crate) const DOWN_HELP: &str = "\
Examples:
  shoal down
  shoal down --volumes    # with its volumes, except those of relative paths";

pub(crate) const RESTART_HELP: &str = "\
Examples:
  shoal restart
  shoal restart web";

pub(crate) const PS_HELP: &str = "\
Outside a project, it lists the tasks of the whole cluster, and takes full service names.

Examples:
  shoal ps
  shoal ps -p shop web";

pub(crate) const LOGS_HELP: &str = "\
Outside a project, it takes full service names.

Examples:
  shoal logs -f
  shoal logs -p shop --tail 20 web api.2";

/// Turns an argument for the stack's name into the option `-p`.
pub(crate) fn as_project_option(stack: Arg) -> Arg {
    stack
        .short('p')
        .long("project-name")
        .value_parser(NonEmptyStringValueParser::new())
        .help("Stack name; defaults to COMPOSE_PROJECT_NAME, name: in the file, or the directory name")
}

/// Turns `--only` of `stack deploy` into the positional arguments. If they named the stack, `shoal deploy web` would
/// start a second copy of the whole project.
pub(crate) fn as_service_list(only: Arg) -> Arg {
    only.long(None)
        .num_args(1..)
        .conflicts_with("prune")
        .help("Deploy only these services, with the networks, secrets and configs that they use")
}

/// Arguments that select the services of a project, and a command's own flags.
#[derive(Debug, Args)]
#[command(mut_arg("stack", as_project_option))]
pub struct ProjectArgs<F: Args> {
    #[command(flatten)]
    flags: F,
    #[command(flatten)]
    files: ProjectFileArgs,
    stack: Option<String>,
    /// Only these services, such as web or shop_web
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

/// Flags of `shoal ps`, which leaves out ended tasks as Compose does.
#[derive(Debug, Args)]
pub struct ProjectPsFlags {
    /// Also list the tasks that have ended
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    list: ListArgs,
}

/// Arguments of `shoal down`. It takes no names, because a service's name must not remove a stack.
#[derive(Debug, Args)]
#[command(mut_arg("stack", as_project_option))]
pub struct DownArgs {
    #[command(flatten)]
    flags: RemovalFlags,
    #[command(flatten)]
    files: ProjectFileArgs,
    stack: Option<String>,
}

pub(crate) async fn down(session: &Session, args: DownArgs) -> anyhow::Result<Exit> {
    let ((stack, declared), flags) = (args.files.stack_to_change(args.stack)?, args.flags);
    if let Some(declared) = &declared {
        // Another project may have the same name, and Compose would leave its services alone.
        let mut cluster = session.cluster().await?;
        let rows = cluster.stack_services(&stack).await?;
        session.release(cluster);
        let mut others = Vec::from_iter(rows.iter().map(|row| row.service.name.as_str()));
        others.retain(|name| {
            !declared
                .services
                .iter()
                .any(|short| *name == format!("{stack}_{short}"))
        });
        if !others.is_empty() {
            let others = others.join(", ");
            let consequence =
                format!("this also removes services of stack {stack} that are not in the file: {others}");
            flags.confirm.confirm(&consequence).await?;
        }
    }
    let external_volumes = declared.unwrap_or_default().external_volumes;
    rm::run(
        session,
        StackRmArgs {
            stacks: vec![stack],
            flags,
            external_volumes,
        },
    )
    .await
}

pub(crate) async fn restart(session: &Session, args: ProjectArgs<WaitArgs>) -> anyhow::Result<Exit> {
    let (stack, _) = args.files.stack_to_change(args.stack)?;
    let selection = StackSelection {
        wait: args.flags,
        stack,
        services: args.services,
    };
    restart::restart(session, selection).await
}

pub(crate) async fn ps(session: &Session, args: ProjectArgs<ProjectPsFlags>) -> anyhow::Result<Exit> {
    let stack = args.files.stack_name(args.stack)?;
    let ProjectPsFlags { all, list } = args.flags;
    let read = async |cluster: &mut ClusterClient| {
        let services = match &stack {
            Some(stack) => project_services(cluster, stack, &args.services).await?,
            None => args.services.clone(),
        };
        let mut scope: Vec<String> = stack.iter().map(|name| format!("stack={name}")).collect();
        if !args.services.is_empty() {
            scope.extend(services.iter().map(|name| format!("service={name}")));
        }
        read_tasks(cluster, &list, &scope, all).await
    };
    list.view.list(session, read).await
}

pub(crate) async fn logs(session: &Session, args: ProjectArgs<LogFlags>) -> anyhow::Result<Exit> {
    let stack = args.files.stack_name(args.stack)?;
    if stack.is_none() && args.services.is_empty() {
        return Err(usage_error(
            "this directory has no Compose file: name a service from `shoal service ls`, or a stack with -p",
        ));
    }
    let mut cluster = session.cluster().await?;
    let services = match stack {
        Some(stack) => project_services(&mut cluster, &stack, &args.services).await?,
        None => args.services,
    };
    print_logs(cluster, services, args.flags).await
}

/// Like [`stack_services`], but explains a missing stack, whose name the user may never have typed.
async fn project_services(
    cluster: &mut ClusterClient,
    stack: &str,
    requested: &[String],
) -> anyhow::Result<Vec<String>> {
    match stack_services(cluster, stack, requested).await {
        Err(error) if error.is::<NotFound>() => {
            let remedy = match cluster.stacks(Vec::new()).await.unwrap_or_default().is_empty() {
                true => "deploy the project with `shoal deploy`",
                false => {
                    "select a stack from `shoal stack ls` with -p, or deploy the project with `shoal deploy`"
                }
            };
            anyhow::bail!("{error}\n{remedy}")
        }
        result => result,
    }
}

//! `shoal migrate`: the arguments and help of the commands in `shoal_migrate`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueHint};
use shoal_client::api::{ClusterClient, ConnectTarget};
use shoal_client::exit::{Exit, ExitError, usage_error};
use shoal_client::session::Session;
use shoal_client::ssh::Destination;
use shoal_migrate::{
    self as migrate, DataChoices, Engine, EngineAddress, Migration, MoveOptions, SecretArgs, Selection,
};
use shoal_terminal::confirm::ConfirmArgs;
use shoal_terminal::render::output::print_line;
use shoal_text::escape;
use shoal_text::values::parse_duration_ms;

use super::stack::files::ComposeFileArgs;

const REPORT_HELP: &str = "Needs no Shoal cluster. With one, and the admin role, it also checks the agents, the registry logins and \
    Shoal's own names, ports and subnets. Exits with 8 if something cannot move.\n\n\
    Examples:\n  shoal migrate report\n  shoal migrate report --from root@manager.example shop\n  shoal migrate report -c compose.yaml blog";
const EXPORT_HELP: &str = "Writes NAME.yaml and configs/ for each of Swarm's stacks, also after its move, and NAME.shoal.yaml for a Compose project \
    with data directories or locally built images. The files hold the environment's passwords, so only you can read them. \
    They have the constraints that a move adds. Secrets are declared as external. No file is overwritten.\n\n\
    Examples:\n  shoal migrate export -o stacks\n  shoal migrate export --from root@manager.example shop";
const MOVE_HELP: &str = "Needs the admin role, and a Shoal agent on every host. Checks and prepares everything, then stops the old \
    services, starts Shoal's on the same volumes, and waits until they are healthy. If they are not, the old services start \
    again, and the exit code is 3. An interrupted move can be repeated or undone.\n\n\
    Examples:\n  shoal migrate move --read-secrets proxy shop\n  \
    shoal migrate move --from root@manager.example --secret db_password=password.txt shop\n  shoal migrate move -c compose.yaml blog";
const UNDO_HELP: &str = "Removes the services from Shoal, and starts them from the specs that the move saved on this machine, on the \
    hosts where their volumes are now. Asks for confirmation if a service has changed since.\n\n\
    Example:\n  shoal migrate undo proxy shop";
const FINISH_HELP: &str = "Refuses while Swarm has a service. Copies its unused networks, configs and secrets. Then every host leaves \
    the Swarm, loses Swarm's networks and gets live-restore; no container restarts. The stopped containers of moved Compose \
    projects are removed. Needs root on each host, over SSH for the others.\n\n\
    Examples:\n  shoal migrate finish --from root@a.example\n  shoal migrate finish root@b.example root@c.example";

/// Arguments of `migrate`.
#[derive(Debug, Args)]
pub struct MigrateArgs {
    /// The Swarm manager, or the Compose project's host: USER@HOST over SSH, or unix:///PATH
    #[arg(long, global = true, value_name = "HOST", default_value_t)]
    from: EngineAddress,
    #[command(subcommand)]
    command: MigrateCommand,
}

#[derive(Debug, Subcommand)]
enum MigrateCommand {
    /// Show what can move and what will differ, without changing anything
    #[command(after_help = REPORT_HELP)]
    Report(SelectionArgs),
    /// Write Compose files for Swarm's stacks
    #[command(after_help = EXPORT_HELP)]
    Export {
        /// Directory for the files
        #[arg(short, long, value_name = "DIR", default_value = ".", value_hint = ValueHint::DirPath)]
        output: PathBuf,
        #[command(flatten)]
        choices: DataChoices,
        /// Stacks or Compose projects; by default all
        #[arg(id = "workloads", value_name = "NAME")]
        names: Vec<String>,
    },
    /// Move stacks, loose services or a Compose project to Shoal
    #[command(after_help = MOVE_HELP)]
    Move {
        #[command(flatten)]
        secrets: SecretArgs,
        /// Go back if the new services keep crashing, or make no progress, for this long
        #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration_ms)]
        timeout: u64,
        #[command(flatten)]
        selection: SelectionArgs,
    },
    /// Return moved services to Swarm or Compose
    #[command(after_help = UNDO_HELP)]
    Undo {
        #[command(flatten)]
        confirm: ConfirmArgs,
        /// Send this workstation's registry credentials to Swarm, which forgot those of the removed services
        #[arg(long)]
        with_registry_auth: bool,
        /// The names that were moved together
        #[arg(required = true, id = "workloads", value_name = "NAME")]
        names: Vec<String>,
    },
    /// Make the hosts leave the Swarm, and give up the way back
    #[command(after_help = FINISH_HELP)]
    Finish {
        #[command(flatten)]
        secrets: SecretArgs,
        #[command(flatten)]
        confirm: ConfirmArgs,
        /// The Swarm's other hosts as USER@HOST, unless `cluster create` or `node add` has saved their logins
        #[arg(value_name = "HOST")]
        hosts: Vec<Destination>,
    },
}

#[derive(Debug, Args)]
#[command(mut_arg("files", |arg| arg.help("File of a running Compose project (repeatable); Swarm's stacks need none")))]
#[command(mut_arg("build", |arg| arg.hide(true)))]
struct SelectionArgs {
    /// Swarm's stacks and loose services, or with -c the Compose project
    #[arg(id = "workloads", value_name = "NAME")]
    names: Vec<String>,
    /// Use this workstation's credentials for the images' registries; a move sends them to the cluster
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    choices: DataChoices,
    #[command(flatten)]
    files: ComposeFileArgs,
}

impl SelectionArgs {
    async fn load(self, engine: &Engine) -> anyhow::Result<Selection> {
        let Self {
            mut names,
            with_registry_auth,
            choices,
            files,
        } = self;
        let mut project = None;
        if !files.has_files() {
            files.reject_file_flags()?;
        } else if names.len() > 1 {
            return Err(usage_error("-c describes one Compose project: give one name"));
        } else {
            let loaded = files.load_for_move(names.first().cloned());
            if loaded.is_err() {
                migrate::print_project_hints(engine, names.first().map(String::as_str)).await?;
            }
            let loaded = project.insert(loaded?);
            if !loaded.builds.is_empty() {
                return Err(usage_error("a move keeps the images that run: omit --build"));
            }
            names = vec![loaded.stack.clone()];
        }
        Ok(Selection {
            names,
            project,
            with_registry_auth,
            choices,
        })
    }
}

pub(crate) async fn run(session: &Session, args: MigrateArgs) -> anyhow::Result<Exit> {
    let message = match args.command {
        MigrateCommand::Move { .. } => {
            "interrupted, and the services may be down: run the same command again, or `shoal migrate undo`"
        }
        _ => "interrupted; the same command continues the work",
    };
    tokio::select! {
        // Ctrl-C also ends `ssh`, whose failure must not start an undo.
        biased;
        _ = tokio::signal::ctrl_c() => Err(ExitError::with(Exit::Interrupted, message)),
        result = Box::pin(dispatch(session, args)) => result,
    }
}

async fn dispatch(session: &Session, MigrateArgs { from, command }: MigrateArgs) -> anyhow::Result<Exit> {
    if matches!(&command, MigrateCommand::Move { selection, .. } if selection.names.is_empty() && !selection.files.has_files())
    {
        return Err(usage_error(format!(
            "name the stacks or services to move: `{}` lists them",
            from.command("report")
        )));
    }
    let engine = Engine::connect(&from).await?;
    let result = match command {
        MigrateCommand::Report(selection) => {
            let selection = selection.load(&engine).await?;
            return migrate::report(&engine, optional_cluster(session).await, &selection).await;
        }
        MigrateCommand::Export {
            output,
            choices,
            names,
        } => {
            let selection = Selection {
                names,
                choices,
                ..Selection::default()
            };
            return migrate::export(&engine, optional_cluster(session).await.ok(), &selection, &output)
                .await
                .map(|()| Exit::Success);
        }
        MigrateCommand::Move {
            selection,
            secrets,
            timeout,
        } => {
            let options = MoveOptions {
                selection: selection.load(&engine).await?,
                secrets,
                timeout: Duration::from_millis(timeout),
            };
            Migration::open(engine, session.cluster().await?)
                .await?
                .run(&options)
                .await?
        }
        MigrateCommand::Undo {
            confirm,
            with_registry_auth,
            names,
        } => {
            let selection = Selection {
                names,
                with_registry_auth,
                ..Selection::default()
            };
            Migration::open(engine, session.cluster().await?)
                .await?
                .undo(&selection, confirm)
                .await?
        }
        MigrateCommand::Finish {
            secrets,
            confirm,
            hosts,
        } => migrate::finish(session, engine, &hosts, &secrets, confirm).await?,
    };
    print_line(escape::line(&result));
    Ok(Exit::Success)
}

/// Returns the cluster, or the reason why the report or the export must do without it.
async fn optional_cluster(session: &Session) -> anyhow::Result<ClusterClient> {
    if session.host.is_none() && session.context.is_none() && ConnectTarget::find(None, None).is_err() {
        anyhow::bail!("there is no Shoal cluster yet");
    }
    let mut cluster = session.cluster().await?;
    cluster.require_admin("that").await.map(|()| cluster)
}

//! Entry point of `shoal-manager`. Runs the daemon, or sends a command to a running daemon over its control
//! socket.

use std::process::ExitCode;

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use shoal_core::explain::restore::restore_effects;
use shoal_core::state::State;
use shoal_daemon::args::{label_map, parse_or_exit};
use shoal_daemon::command::{DaemonPhase, LeaveMode, RecoverMode, RestoreCommand};
use shoal_daemon::kind::DaemonKind;
use shoal_daemon::local_client::{DaemonCallError, DaemonClient, InitOptions, JoinOptions};
use shoal_daemon::output::{print_error_line, print_line};
use shoal_daemon::program::{exit_code, log_to_stderr, print_warnings, stopped_by_signal};
use shoal_manager::daemon;
use shoal_manager::daemon::address_ranges;
use shoal_manager::daemon::config::{
    Cli, Command, InitArgs, JoinArgs, LeaveArgs, RecoverArgs, RestoreArgs, RunArgs, SocketArgs,
};
use shoal_manager::supervisor::essential_task_panicked;
use shoal_proto::cluster_backup::{self, KeyFiles};
use tikv_jemallocator::Jemalloc;

/// The state consists of very many small objects, and every change allocates and frees some of them.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

fn main() -> ExitCode {
    let cli: Cli = parse_or_exit();
    let runtime = tokio::runtime::Runtime::new().expect("the tokio runtime starts");
    match runtime.block_on(run_command(cli)) {
        Ok(code) => code,
        Err(error) => {
            print_error_line(format!("shoal-manager: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn run_command(cli: Cli) -> anyhow::Result<ExitCode> {
    match cli.command {
        Command::Run(args) => Ok(run(args).await),
        Command::Init(args) => init(args).await,
        Command::Join(args) => join(args).await,
        Command::Leave(args) => leave(args).await,
        Command::Unlock(args) => unlock(&args).await,
        Command::Recover(args) => recover(args).await,
        Command::Restore(args) => restore(args).await,
        Command::Status(args) => status(&args).await,
    }
}

async fn run(args: RunArgs) -> ExitCode {
    // openraft logs an error for every peer that stops. The manager logs the consequences itself.
    log_to_stderr("info,openraft=off");
    // Make all files that the daemon creates private to its user.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let stop = stopped_by_signal("stopping");
    // A graceful stop could wait for the task that has ended, so the daemon is not even dropped.
    let daemon = std::pin::pin!(daemon::run(args, stop));
    tokio::select! {
        biased;
        result = daemon => exit_code(DaemonKind::Manager, result),
        () = essential_task_panicked() => {
            tracing::error!("an essential task panicked; exiting, so that systemd restarts the manager");
            std::process::exit(1)
        }
    }
}

async fn connect(socket: &SocketArgs) -> Result<DaemonClient, DaemonCallError> {
    DaemonClient::connect(DaemonKind::Manager, &socket.socket).await
}

async fn init(args: InitArgs) -> anyhow::Result<ExitCode> {
    let mut daemon = connect(&args.socket).await?;
    let (spec, notes) = args.rules.into_spec(&address_ranges::on_host().await?);
    let options = InitOptions {
        peers: args.peers,
        labels: label_map(&args.labels),
        advertise: args.advertise.unwrap_or_default(),
        reset: args.reset,
        spec,
    };
    let outcome = daemon.init(options).await?;
    print_warnings(&outcome.warnings);
    if !outcome.already_member {
        print_warnings(&notes);
    }
    let state = if outcome.already_member {
        "already exists"
    } else {
        "initialized"
    };
    print_line(format!(
        "cluster {} {state}; this host is node {}",
        outcome.cluster, outcome.node
    ))?;
    print_line("next: to run tasks on this host and print the commands that add other hosts, run:")?;
    print_line("  shoal cluster init")?;
    Ok(ExitCode::SUCCESS)
}

async fn join(args: JoinArgs) -> anyhow::Result<ExitCode> {
    let token = args.token.read(DaemonKind::Manager)?;
    let mut daemon = connect(&args.socket).await?;
    let options = JoinOptions {
        address: args.address,
        token,
        labels: label_map(&args.labels),
        advertise: args.advertise.unwrap_or_default(),
        reset: args.reset,
    };
    let outcome = daemon.join(options).await?;
    print_warnings(&outcome.warnings);
    let state = if outcome.already_member {
        "is already"
    } else {
        "is now"
    };
    print_line(format!(
        "this host {state} a manager of cluster {}, as node {}",
        outcome.cluster, outcome.node
    ))?;
    Ok(ExitCode::SUCCESS)
}

async fn leave(args: LeaveArgs) -> anyhow::Result<ExitCode> {
    let mut daemon = connect(&args.socket).await?;
    let mode = if args.force {
        LeaveMode::Forced
    } else {
        LeaveMode::Graceful
    };
    daemon.leave(mode).await?;
    print_line("this host is no longer a manager; the daemon is waiting for `init`, `join` or `restore`")?;
    Ok(ExitCode::SUCCESS)
}

async fn unlock(args: &SocketArgs) -> anyhow::Result<ExitCode> {
    let mut daemon = connect(args).await?;
    if daemon.status().await?.state != DaemonPhase::Locked.as_str() {
        print_line("this manager is not locked")?;
        return Ok(ExitCode::SUCCESS);
    }
    daemon.unlock(read_secret("Unlock key")?).await?;
    print_line("this manager is unlocked")?;
    Ok(ExitCode::SUCCESS)
}

/// Reads one line from standard input. On a terminal, prints `prompt` and disables echo.
fn read_secret(prompt: &str) -> std::io::Result<String> {
    let input = std::io::stdin();
    let mut secret = String::new();
    let Ok(original) = tcgetattr(&input) else {
        return input.read_line(&mut secret).map(|_| secret);
    };
    let mut no_echo = original.clone();
    no_echo.local_modes = (original.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
    tcsetattr(&input, OptionalActions::Now, &no_echo)?;
    eprint!("{prompt}: ");
    let read = input.read_line(&mut secret);
    tcsetattr(&input, OptionalActions::Now, &original)?;
    read.map(|_| secret)
}

async fn recover(args: RecoverArgs) -> anyhow::Result<ExitCode> {
    let mode = if args.force {
        RecoverMode::Forced
    } else {
        RecoverMode::DryRun
    };
    connect(&args.socket).await?.recover(mode).await?;
    print_line("recovered: this host is the only manager now")?;
    print_line(
        "next: check `shoal cluster status`, remove lost nodes with `shoal node rm --force`, and add \
         managers with `shoal node promote`",
    )?;
    Ok(ExitCode::SUCCESS)
}

async fn restore(args: RestoreArgs) -> anyhow::Result<ExitCode> {
    let mut daemon = connect(&args.socket).await?;
    let keys = KeyFiles {
        passphrase: args.passphrase_file.as_deref(),
        identity: args.identity.as_deref(),
    };
    let mut snapshot = Vec::new();
    let manifest = cluster_backup::read(&args.file, keys, || read_secret("Passphrase"), &mut snapshot)?;
    let effects = match args.dry_run {
        true => Some(restore_effects(&State::from_snapshot(&snapshot)?)),
        false => None,
    };
    let command = RestoreCommand {
        snapshot,
        backup_at: manifest.created_at,
        advertise: args.advertise,
        dry_run: args.dry_run,
    };
    let restored = daemon.restore(command).await?;
    print_line(&manifest)?;
    print_warnings(&restored.warnings);
    if let Some(effects) = effects {
        print_line(format!(
            "{effects}\nDry run: nothing was changed. This host would become the only manager, at {}.",
            restored.address
        ))?;
        return Ok(ExitCode::SUCCESS);
    }
    DaemonClient::wait_until_running(DaemonKind::Manager, &args.socket.socket).await?;
    let (address, token) = (restored.address, restored.token);
    print_line(format!(
        "The cluster is restored, and scheduling is paused. This host is its only manager.

1. On every surviving node, run this. The node keeps its containers.
     shoal-agent reconnect {address} --token {token}
2. Review where the nodes differ from the backup:
     shoal cluster status
3. Start scheduling:
     shoal cluster resume
4. Let in each operator who should still have access. All are locked out, and no earlier token works.
     shoal operator ls
     shoal operator update NAME --confirm"
    ))?;
    print_error_line(
        "
warning: every change after the backup is lost, including the removal of nodes. Remove such nodes again. If one was a manager,
or the backup may have leaked, also run `shoal cluster ca --rotate` once all nodes have reconnected."
    );
    Ok(ExitCode::SUCCESS)
}

async fn status(args: &SocketArgs) -> anyhow::Result<ExitCode> {
    print_line(connect(args).await?.status().await?)?;
    Ok(ExitCode::SUCCESS)
}

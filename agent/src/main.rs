//! Entry point of `shoal-agent`. Parses the command line, then runs the daemon, sends a request to the
//! running daemon, or runs userspace WireGuard or the guard of a lease.

use std::process::ExitCode;

use shoal_agent::daemon;
use shoal_agent::daemon::config::{Cli, Command, JoinArgs, LeaveArgs, ReconnectArgs, SocketArgs};
use shoal_agent::network::wireguard::userspace;
use shoal_daemon::args::{label_map, parse_or_exit};
use shoal_daemon::command::LeaveMode;
use shoal_daemon::kind::DaemonKind;
use shoal_daemon::local_client::{DaemonCallError, DaemonClient, JoinOptions};
use shoal_daemon::output::{print_error_line, print_line};
use shoal_daemon::program::{exit_code, log_to_stderr, print_warnings, stopped_by_signal};

/// Two threads are enough, because the Docker Engine does the heavy work.
const WORKER_THREADS: usize = 2;
/// Started on demand. A look at a path on a dead file server keeps its thread, and the state file needs one too.
const BLOCKING_THREADS_MAX: usize = 64;

fn main() -> ExitCode {
    let cli: Cli = parse_or_exit();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime
        .worker_threads(WORKER_THREADS)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .enable_all()
        .build();
    let runtime = runtime.expect("the tokio runtime starts");
    match runtime.block_on(dispatch(cli)) {
        Ok(code) => code,
        Err(error) => {
            print_error_line(format!("shoal-agent: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn dispatch(cli: Cli) -> anyhow::Result<ExitCode> {
    match cli.command {
        Command::Run(args) => {
            log_to_stderr("info");
            let stop = stopped_by_signal("received a stop signal");
            let result = daemon::run(*args, stop).await;
            shoal_agent::session::close_bulk_connections().await;
            return Ok(exit_code(DaemonKind::Agent, result));
        }
        Command::Join(args) => join(args).await?,
        Command::Reconnect(args) => reconnect(args).await?,
        Command::Leave(args) => leave(args).await?,
        Command::Status(socket) => print_line(connect(&socket).await?.status().await?)?,
        Command::LeaseGuard { dir } => {
            log_to_stderr("warn");
            shoal_agent::lease::guard::run(&dir)?;
        }
        Command::Tunnel(args) => {
            log_to_stderr("warn");
            userspace::run(&args.device, &args.socket).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn connect(socket: &SocketArgs) -> Result<DaemonClient, DaemonCallError> {
    DaemonClient::connect(DaemonKind::Agent, &socket.socket).await
}

async fn join(args: JoinArgs) -> anyhow::Result<()> {
    let advertise = args.advertise.map(|address| address.to_string());
    let options = JoinOptions {
        address: args.address,
        token: args.token.read(DaemonKind::Agent)?,
        labels: label_map(&args.labels),
        advertise: advertise.unwrap_or_default(),
        reset: args.reset,
    };
    let response = connect(&args.socket).await?.join(options).await?;
    print_warnings(&response.warnings);
    let state = if response.already_member {
        "is already"
    } else {
        "is now"
    };
    print_line(format!(
        "this host {state} node {} of cluster {}",
        response.node, response.cluster
    ))?;
    Ok(())
}

async fn reconnect(args: ReconnectArgs) -> anyhow::Result<()> {
    let token = args.token.read(DaemonKind::Agent)?;
    let response = connect(&args.socket)
        .await?
        .reconnect(args.address, token)
        .await?;
    print_warnings(&response.warnings);
    DaemonClient::wait_until_running(DaemonKind::Agent, &args.socket.socket).await?;
    print_line(format!(
        "node {} is connected to cluster {}",
        response.node, response.cluster
    ))?;
    Ok(())
}

async fn leave(args: LeaveArgs) -> anyhow::Result<()> {
    let mode = if args.force {
        LeaveMode::Forced
    } else {
        LeaveMode::Graceful
    };
    print_warnings(&connect(&args.socket).await?.leave(mode).await?);
    print_line(
        "this host left the cluster; its volumes were kept; run `shoal node rm` to remove it from the node \
         list",
    )?;
    Ok(())
}

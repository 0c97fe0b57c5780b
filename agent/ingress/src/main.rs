#![doc = include_str!("../README.md")]

mod auth;
mod backend;
mod balancer;
mod client;
mod client_stream;
mod config;
mod control;
mod forward;
mod handler;
mod headers;
mod idle;
mod limits;
mod log;
mod proxy_protocol;
mod refusal;
mod request_body;
mod response;
mod routing;
mod server;
mod sockets;
mod stall;
mod sticky;
mod supervisor;
mod task_stream;
mod tls;
mod traffic;
mod worker;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};

use clap::Parser;

/// Shoal's ingress proxy. The agent starts it on the nodes that serve routes.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// The agent's socket, which provides the routes and certificates
    #[arg(long, value_name = "PATH", default_value = "/run/shoal-ingress/control.sock")]
    control: PathBuf,
    /// Receive the listening sockets on standard input instead of from systemd
    #[arg(long)]
    sockets_from_stdin: bool,
    /// Serve requests until standard input ends
    #[arg(long, hide = true)]
    worker: bool,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("shoal-ingress: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> anyhow::Result<()> {
    let listeners = if args.sockets_from_stdin {
        sockets::from_stdin()?
    } else {
        sockets::from_systemd()?
    };
    anyhow::ensure!(
        !listeners.is_empty(),
        "received no listening socket: add a route to a service, and the agent starts the proxy"
    );
    if args.worker {
        worker::run(&args.control, listeners)
    } else {
        supervisor::run(&args.control, listeners)
    }
}

/// Locks `mutex` even if it is poisoned, so that a panic in one request fails no other.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! Process setup and shutdown for both daemons: logging, signal handling, systemd readiness and exit codes.

use std::fmt::Display;
use std::process::ExitCode;

use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::journal::{self, WithPriority};
use crate::kind::DaemonKind;
use crate::log_buffer::BufferOr;

/// Exit code after the node was removed from the cluster. The systemd unit does not restart on it.
const EXIT_REMOVED: u8 = 77;
/// Exit code when the data on disk needs manual repair. The systemd unit does not restart on it.
const EXIT_NEEDS_OPERATOR: u8 = 78;

/// The reason for a daemon's exit without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The daemon received a stop request.
    Stopped,
    /// The node was removed from the cluster, so a restart would not help.
    Removed,
}

/// An error that terminates a daemon.
pub trait FatalError: Display {
    /// Returns whether the data on disk needs manual repair, in which case a restart would not help.
    fn needs_operator(&self) -> bool;
}

/// Logs to standard error with the filter in `SHOAL_LOG`, or `default_filter` if that is unset. Lines for the
/// journal carry a priority and no timestamp, because journald adds its own.
pub fn log_to_stderr(default_filter: &str) {
    let filter = EnvFilter::try_from_env("SHOAL_LOG").unwrap_or_else(|_| EnvFilter::new(default_filter));
    let stderr = || BufferOr(std::io::stderr());
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(stderr)
        // The log reader may exit first. Reporting the failed write to standard error would then panic.
        .log_internal_errors(false);
    if journal::is_stderr() {
        journal::log_panics();
        log.with_writer(WithPriority(stderr)).without_time().init();
    } else {
        log.init();
    }
}

/// Returns a token that is cancelled on SIGTERM or SIGINT, after logging the given message.
pub fn stopped_by_signal(message: &'static str) -> CancellationToken {
    let stop = CancellationToken::new();
    tokio::spawn(stop_on_signal(stop.clone(), message));
    stop
}

async fn stop_on_signal(stop: CancellationToken, message: &'static str) {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate()).expect("the SIGTERM handler can be installed");
    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    tracing::info!("{message}");
    stop.cancel();
}

/// Notifies systemd that the daemon is ready to accept commands, and starts to feed its watchdog.
pub fn notify_ready() {
    crate::watchdog::start();
    // Not fatal, because the daemon also runs without systemd.
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}

/// Logs a fatal error, if any, and returns the exit code for the systemd unit.
pub fn exit_code(kind: DaemonKind, result: Result<Exit, impl FatalError>) -> ExitCode {
    match result {
        Ok(Exit::Stopped) => ExitCode::SUCCESS,
        Ok(Exit::Removed) => ExitCode::from(EXIT_REMOVED),
        Err(error) => {
            tracing::error!(%error, "{} stopped with a fatal error", kind.program());
            if error.needs_operator() {
                ExitCode::from(EXIT_NEEDS_OPERATOR)
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

/// Returns whether the program's file was replaced or deleted after this process started, as by a package upgrade.
pub fn is_restart_due() -> bool {
    std::fs::read_link("/proc/self/exe").is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
}

/// Prints warnings to standard error.
pub fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        crate::output::print_error_line(format!("warning: {warning}"));
    }
}

//! Connections to hosts through the system's `ssh`, so that the user's aliases, jump hosts, agent and known hosts apply.
//!
//! An [`SshTunnel`] carries the TLS connection of a context to a manager. Names reach `ssh` only as data: [`Destination`]
//! admits no character with a meaning to it or to the remote shell.

mod destination;
pub mod failure;
mod jump;
mod prompt;
mod sharing;
mod tunnel;

use std::fs::File;
use std::io::IsTerminal as _;
use std::os::fd::OwnedFd;

pub use destination::Destination;
pub(crate) use destination::SCHEME;
pub use failure::PromptNeeded;
pub use jump::share_jump_host;
pub use prompt::{PromptListener, PromptPhase, PromptTurn};
pub use sharing::{MASTER_ONLY, SHARED_TIMEOUT, SshSettings, lend_connection};
pub use tunnel::SshTunnel;

/// Whether `ssh` and `sudo` may prompt on the terminal, for a password or to accept a host key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prompts {
    Allowed,
    Never,
}

impl Prompts {
    /// Allows prompts if a person can answer them. They use the controlling terminal, which stops a background job that
    /// reads from it. A command with neither its input nor its errors on a terminal is taken to be unattended.
    pub fn detect() -> Self {
        let uses_terminal = std::io::stdin().is_terminal() || std::io::stderr().is_terminal();
        let is_foreground =
            |terminal: File| rustix::termios::tcgetpgrp(terminal) == Ok(rustix::process::getpgrp());
        if uses_terminal && open_terminal().is_ok_and(is_foreground) {
            Self::Allowed
        } else {
            Self::Never
        }
    }

    pub const fn ssh_options(self) -> &'static [&'static str] {
        match self {
            Self::Allowed => &[],
            Self::Never => &["-o", "BatchMode=yes"],
        }
    }
}

/// Opens the controlling terminal, whatever the standard streams are redirected to.
pub fn open_terminal() -> std::io::Result<File> {
    File::options().read(true).write(true).open("/dev/tty")
}

/// Connects the standard input and output of `command` to the returned stream.
pub fn attach_stream(command: &mut tokio::process::Command) -> std::io::Result<tokio::net::UnixStream> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    command
        .stdin(OwnedFd::from(theirs.try_clone()?))
        .stdout(OwnedFd::from(theirs));
    ours.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(ours)
}

//! Connections to hosts through the system's `ssh`, so that the user's aliases, jump hosts, agent and known hosts apply.
//!
//! A [`RemoteShell`] runs commands as root, to set a host up. An [`SshTunnel`] carries the TLS connection of a context to
//! a manager. Names and paths reach `ssh` and the remote shell only as data: [`Destination`] admits no character with a
//! meaning to either, and every word of a remote command is quoted. Secrets travel on standard input.

mod destination;
mod failure;
mod shell;
mod tunnel;

use std::os::fd::OwnedFd;

pub(crate) use destination::{Destination, SCHEME};
pub(crate) use failure::needs_prompt;
pub(crate) use shell::{Prompts, RemoteShell};
pub(crate) use tunnel::SshTunnel;

/// Connects the standard input and output of `command` to the returned stream.
fn attach_stream(command: &mut tokio::process::Command) -> std::io::Result<tokio::net::UnixStream> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    command
        .stdin(OwnedFd::from(theirs.try_clone()?))
        .stdout(OwnedFd::from(theirs));
    ours.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(ours)
}

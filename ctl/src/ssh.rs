//! Connections to hosts through the system's `ssh`, so that the user's aliases, jump hosts, agent and known hosts apply.
//!
//! A [`RemoteShell`] runs commands as root, to set a host up. An [`SshTunnel`] carries the TLS connection of a context to
//! a manager. Names and paths reach `ssh` and the remote shell only as data: [`Destination`] admits no character with a
//! meaning to either, and every word of a remote command is quoted. Secrets travel on standard input.

mod destination;
mod failure;
mod shell;
mod tunnel;

pub(crate) use destination::{Destination, SCHEME};
pub(crate) use failure::needs_prompt;
pub(crate) use shell::{Prompts, RemoteShell};
pub(crate) use tunnel::SshTunnel;

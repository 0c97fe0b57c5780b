//! Receives and passes on the listening sockets. The proxy never binds a port itself.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use anyhow::Context;
use listenfd::ListenFd;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};

/// Room for as many descriptors as Linux allows in one message.
const ANCILLARY_BYTES: usize = rustix::cmsg_space!(ScmRights(253));

pub(crate) fn from_systemd() -> anyhow::Result<Vec<TcpListener>> {
    let mut passed = ListenFd::from_env();
    (0..passed.len())
        .filter_map(|index| passed.take_tcp_listener(index).transpose())
        .collect::<io::Result<_>>()
        .context("systemd passed a socket that is not a TCP listener: check shoal-ingress.socket")
}

pub(crate) fn from_stdin() -> anyhow::Result<Vec<TcpListener>> {
    let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    recvmsg(
        io::stdin(),
        &mut [IoSliceMut::new(&mut [0])],
        &mut ancillary,
        RecvFlags::CMSG_CLOEXEC,
    )
    .context("cannot receive the listening sockets: standard input must be a Unix socket")?;
    Ok(match ancillary.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(sockets)) => sockets.map(TcpListener::from).collect(),
        _ => Vec::new(),
    })
}

pub(crate) fn send(channel: &UnixStream, listeners: Vec<TcpListener>) -> io::Result<()> {
    let sockets: Vec<_> = listeners.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&sockets));
    sendmsg(channel, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::empty())?;
    Ok(())
}

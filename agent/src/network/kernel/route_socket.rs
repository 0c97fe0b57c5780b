//! Opens rtnetlink sockets and sends requests on them.
//!
//! `rtnetlink::Handle` is not used, because it abandons a dump that a concurrent change has interrupted, and a busy
//! Engine changes devices all the time. Such a dump is good enough here: the change also reaches the reconciler as
//! an event, which makes it read again.

use std::io;

use futures::StreamExt as _;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage as Message;
use rtnetlink::proto::{ConnectionHandle, ConnectionParts, NetlinkProtoError, new_connection};
use rtnetlink::sys::{AsyncSocket as _, SocketAddr};

use super::KernelError;

/// Sends requests on an rtnetlink socket.
pub(super) type RouteHandle = ConnectionHandle<Message>;

/// Opens a socket that receives the notifications of `groups`.
pub(super) fn open(groups: &[MulticastGroup]) -> Result<ConnectionParts<Message>, KernelError> {
    let subscribe = || {
        let parts = new_connection(nix::libc::NETLINK_ROUTE).map_err(io::Error::other)?;
        let socket = parts.0.socket_ref().socket_ref();
        socket.bind_auto()?;
        for group in groups {
            socket.add_membership(*group as u32)?;
        }
        Ok(parts)
    };
    subscribe().map_err(KernelError::Open)
}

/// Sends a request and collects the replies. `description` describes the request in errors.
pub(super) async fn send_request(
    handle: &RouteHandle,
    message: Message,
    flags: u16,
    description: &str,
) -> Result<Vec<Message>, KernelError> {
    let failure = |error| KernelError::Netlink(description.to_owned(), error);
    let mut request = NetlinkMessage::from(message);
    request.header.flags = NLM_F_REQUEST | flags;
    let responses = handle.request(request, SocketAddr::new(0, 0));
    let mut responses = responses.map_err(|error| failure(io::Error::other(error)))?;
    let mut replies = Vec::new();
    while let Some(response) = responses.next().await {
        match response.map(|response| response.payload) {
            Ok(NetlinkPayload::InnerMessage(message)) => replies.push(message),
            Ok(NetlinkPayload::Error(error)) if !error.is_ack() => {
                return Err(failure(error.to_io()));
            }
            Ok(_) => {}
            // An unusual device or route of the host must not hide the managed ones.
            Err(error @ NetlinkProtoError::MalformedMessage { .. }) => {
                tracing::debug!(%error, "skipped a netlink reply");
            }
            Err(error) => return Err(failure(io::Error::other(error))),
        }
    }
    Ok(replies)
}

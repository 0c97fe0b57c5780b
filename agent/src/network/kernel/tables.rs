//! Watches nfnetlink for changes that other programs make to the managed nftables tables. It reports only
//! that a change happened.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use rtnetlink::sys::{AsyncSocket as _, AsyncSocketExt as _, SocketAddr, TokioSocket};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinHandle;

use super::raw::{RawMessage, attribute, messages};
use super::{KernelError, Sight};
use crate::network::ours::TABLE;

/// `NFNLGRP_NFTABLES`, the multicast group for nftables changes.
const GROUP: u32 = 7;
/// `NFNL_SUBSYS_NFTABLES`, the upper byte of the message type.
const SUBSYSTEM: u16 = 10;
/// `NFT_MSG_NEWGEN`, which ends a transaction and identifies its sender.
const NEW_GENERATION: u16 = 15;
/// The attribute with the table name. It has the same number in every message type that refers to a table.
const OF_TABLE: u16 = 1;
/// `NFPROTO_IPV4` and `NFPROTO_IPV6`.
const FAMILIES: [u8; 2] = [2, 10];
/// Number of recent `nft` pids to remember.
const OWN_MAX: usize = 64;
/// Size of the receive buffer.
const BUFFER_BYTES: usize = 1 << 16;

/// Pids of the `nft` processes that the agent started recently. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct OwnRuns(Arc<Mutex<VecDeque<u32>>>);

impl OwnRuns {
    pub(super) fn add(&self, process: u32) {
        let mut runs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        runs.push_back(process);
        if runs.len() > OWN_MAX {
            runs.pop_front();
        }
    }

    fn has(&self, process: u32) -> bool {
        let runs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        runs.contains(&process)
    }
}

/// Spawns a task that sends events until the receiver is dropped.
pub(super) fn start(own: OwnRuns, sights: UnboundedSender<Sight>) -> Result<JoinHandle<()>, KernelError> {
    let mut socket = TokioSocket::new(NETLINK_NETFILTER).map_err(KernelError::Open)?;
    let opened = socket.socket_mut().bind(&SocketAddr::new(0, 0));
    let opened = opened.and_then(|()| socket.socket_mut().add_membership(GROUP));
    opened.map_err(KernelError::Open)?;
    Ok(tokio::spawn(async move {
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        let mut touched = false;
        loop {
            buffer.clear();
            let sight = match socket.recv(&mut buffer).await {
                Ok(_) => stranger(&buffer, &own, &mut touched).then_some(Sight::Ruleset),
                // The socket buffer overflowed, so a change may have been missed.
                Err(_) => Some(Sight::Ruleset),
            };
            if sight.is_some_and(|sight| sights.send(sight).is_err()) || sights.is_closed() {
                return;
            }
        }
    }))
}

/// Returns whether these messages complete another program's transaction on a managed table. `touched`
/// carries the state of an unfinished transaction between calls.
fn stranger(bytes: &[u8], own: &OwnRuns, touched: &mut bool) -> bool {
    let mut by_stranger = false;
    for RawMessage { kind, port, body } in messages(bytes) {
        let (Some(family), Some(attributes)) = (body.first(), body.get(4..)) else {
            continue;
        };
        if kind == SUBSYSTEM << 8 | NEW_GENERATION {
            // The port id of nft's socket is its process id as the agent sees it. `NFTA_GEN_PROC_PID` is the id in the initial
            // PID namespace, which differs on a host that is itself a container.
            by_stranger |= std::mem::take(touched) && !own.has(port);
        } else if kind >> 8 == SUBSYSTEM && FAMILIES.contains(family) {
            let table = attribute(attributes, OF_TABLE);
            *touched |= table.is_some_and(|name| name.strip_suffix(&[0]) == Some(TABLE.as_bytes()));
        }
    }
    by_stranger
}

#[cfg(test)]
mod tests {
    use super::super::raw::{HEADERS, write};
    use super::{NEW_GENERATION, OF_TABLE, OwnRuns, SUBSYSTEM, TABLE, stranger};

    fn message(kind: u16, port: u32, attribute: u16, value: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0; HEADERS];
        write(&mut bytes, attribute, value);
        let length = u32::try_from(bytes.len()).unwrap();
        bytes[..4].copy_from_slice(&length.to_ne_bytes());
        bytes[4..6].copy_from_slice(&(SUBSYSTEM << 8 | kind).to_ne_bytes());
        bytes[12..16].copy_from_slice(&port.to_ne_bytes());
        bytes[16] = 2;
        bytes
    }

    #[test]
    fn own_transactions_are_recognised_inside_a_pid_namespace() {
        const NEW_RULE: u16 = 6;
        const PROCESS_ID: u16 = 2;
        let own = OwnRuns::default();
        own.add(41);
        let is_foreign = |port| {
            let rule = message(NEW_RULE, port, OF_TABLE, format!("{TABLE}\0").as_bytes());
            let end = message(NEW_GENERATION, port, PROCESS_ID, &30_041_u32.to_be_bytes());
            stranger(&[rule, end].concat(), &own, &mut false)
        };
        assert!(!is_foreign(41));
        assert!(is_foreign(42));
    }
}

//! Watches nfnetlink for changes that other programs make to the managed nftables tables, and to the host's firewall. It
//! reports only that a change happened.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use nix::libc::NETLINK_NETFILTER;
use rtnetlink::sys::{AsyncSocket as _, AsyncSocketExt as _, SocketAddr, TokioSocket};
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinHandle;

use super::nfnetlink::{ANY_FAMILY, attribute, open, request};
use super::{KernelError, KernelEvent};
use crate::network::host::netlink::{RawMessage, messages};
use crate::network::model::naming::TABLE;
use crate::network::util::lock;

/// `NFNLGRP_NFTABLES`, the multicast group for nftables changes.
const GROUP: u32 = 7;
/// `NFNL_SUBSYS_NFTABLES`, the upper byte of the message type.
const SUBSYSTEM: u16 = 10;
/// `NFT_MSG_NEWGEN`, which ends a transaction and identifies its sender.
const NEW_GENERATION: u16 = 15;
/// `NFT_MSG_DELRULE`. The types up to it concern tables, chains and rules, and the next ones concern sets.
const DELETE_RULE: u16 = 8;
/// The tables that the Engine changes for each container.
const ENGINE_TABLES: [&str; 3] = ["nat", "raw", "docker-bridges"];
/// `NFT_MSG_GETGEN`, and the attribute `NFTA_GEN_ID` of its response.
const GET_GENERATION: u16 = 16;
const GENERATION_ID: u16 = 1;
/// The attribute with the table name. It has the same number in every message type that refers to a table.
const TABLE_ATTRIBUTE: u16 = 1;
/// `NFPROTO_IPV4` and `NFPROTO_IPV6`.
const FAMILIES: [u8; 2] = [2, 10];
/// Number of recent `nft` pids to remember.
const PIDS_MAX: usize = 64;
/// Size of the receive buffer.
const BUFFER_BYTES: usize = 1 << 16;

/// Pids of the `nft` processes that the agent started recently. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct NftPids(Arc<Mutex<VecDeque<u32>>>);

impl NftPids {
    pub(super) fn add(&self, pid: u32) {
        let mut pids = lock(&self.0);
        pids.push_back(pid);
        if pids.len() > PIDS_MAX {
            pids.pop_front();
        }
    }

    fn contains(&self, pid: u32) -> bool {
        lock(&self.0).contains(&pid)
    }
}

/// Returns the number that every nftables transaction increments, or `None` if it cannot be read.
pub(super) fn generation() -> Option<u32> {
    let socket = open().ok()?;
    socket
        .send(&request(SUBSYSTEM << 8 | GET_GENERATION, ANY_FAMILY, 0, &[]), 0)
        .ok()?;
    // The kernel has queued its response by now, so this does not block.
    let (bytes, _) = socket.recv_from_full().ok()?;
    let response = messages(&bytes).find(|message| message.kind == SUBSYSTEM << 8 | NEW_GENERATION)?;
    let id = attribute(response.body.get(4..)?, GENERATION_ID)?;
    id.try_into().ok().map(u32::from_be_bytes)
}

/// Spawns a task that sends events until the receiver is dropped. It notifies `firewall` of changes to the host's firewall.
pub(super) fn start(
    agent_pids: NftPids,
    events: UnboundedSender<KernelEvent>,
    firewall: Arc<Notify>,
) -> Result<JoinHandle<()>, KernelError> {
    let socket = TokioSocket::new(NETLINK_NETFILTER).map_err(KernelError::Open)?;
    let opened = socket.socket_ref().bind(&SocketAddr::new(0, 0));
    let opened = opened.and_then(|()| socket.socket_ref().add_membership(GROUP));
    opened.map_err(KernelError::Open)?;
    Ok(tokio::spawn(async move {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut table_changed = false;
        loop {
            let event = match socket.recv(&mut buffer).await {
                Ok(length) => {
                    if messages(&buffer[..length]).any(changes_firewall) {
                        firewall.notify_one();
                    }
                    is_foreign_change(&buffer[..length], &agent_pids, &mut table_changed)
                        .then_some(KernelEvent::Ruleset)
                }
                // The socket buffer overflowed, so a change may have been missed.
                Err(_) => Some(KernelEvent::Ruleset),
            };
            let send_failed = event.is_some_and(|event| events.send(event).is_err());
            if send_failed || events.is_closed() {
                return;
            }
        }
    }))
}

/// Returns whether a message changes a table, a chain or a rule that is neither Shoal's nor the Engine's.
fn changes_firewall(message: RawMessage<'_>) -> bool {
    let is_foreign = |table: &str| !table.starts_with(TABLE) && !ENGINE_TABLES.contains(&table);
    (SUBSYSTEM << 8..=SUBSYSTEM << 8 | DELETE_RULE).contains(&message.kind)
        && table_name(message.body).is_some_and(is_foreign)
}

fn table_name(body: &[u8]) -> Option<&str> {
    let name = attribute(body.get(4..)?, TABLE_ATTRIBUTE)?;
    str::from_utf8(name.strip_suffix(&[0])?).ok()
}

/// Returns whether these messages complete another program's transaction on a managed table. `table_changed`
/// carries the state of an unfinished transaction between calls.
fn is_foreign_change(bytes: &[u8], agent_pids: &NftPids, table_changed: &mut bool) -> bool {
    let mut foreign = false;
    for RawMessage { kind, port, body } in messages(bytes) {
        if kind == SUBSYSTEM << 8 | NEW_GENERATION {
            // The port id of nft's socket is its process id as the agent sees it. `NFTA_GEN_PROC_PID` is the
            // id in the initial PID namespace, which differs on a host that is itself a container.
            foreign |= std::mem::take(table_changed) && !agent_pids.contains(port);
        } else if kind >> 8 == SUBSYSTEM && body.first().is_some_and(|family| FAMILIES.contains(family)) {
            *table_changed |= table_name(body) == Some(TABLE);
        }
    }
    foreign
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::host::netlink::HEADER_LEN;
    use crate::network::kernel::nfnetlink::write_attribute;

    const NEW_RULE: u16 = 6;

    fn message(kind: u16, port: u32, attribute: u16, value: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0; HEADER_LEN + 4];
        write_attribute(&mut bytes, attribute, value);
        let length = u32::try_from(bytes.len()).unwrap();
        bytes[..4].copy_from_slice(&length.to_ne_bytes());
        bytes[4..6].copy_from_slice(&(SUBSYSTEM << 8 | kind).to_ne_bytes());
        bytes[12..16].copy_from_slice(&port.to_ne_bytes());
        // `NFPROTO_IPV4`, in the nfnetlink header.
        bytes[16] = 2;
        bytes
    }

    #[test]
    fn only_the_rules_of_other_programs_are_a_change_of_the_firewall() {
        const NEW_SET_ELEMENT: u16 = 12;
        for (kind, table, expected) in [
            (NEW_RULE, "filter", true),
            (DELETE_RULE, "firewalld", true),
            (NEW_SET_ELEMENT, "f2b-table", false),
            (NEW_RULE, "raw", false),
            (NEW_RULE, "shoal-gate", false),
        ] {
            let bytes = message(kind, 1, TABLE_ATTRIBUTE, format!("{table}\0").as_bytes());
            assert_eq!(messages(&bytes).any(changes_firewall), expected, "{table}");
        }
    }

    #[test]
    fn own_transactions_are_recognised_inside_a_pid_namespace() {
        const PROCESS_ID: u16 = 2;
        let agent_pids = NftPids::default();
        // The agent's `nft` has the pid 41 in the agent's PID namespace, and 30,041 in the initial one.
        agent_pids.add(41);
        let is_foreign = |port| {
            let rule = message(NEW_RULE, port, TABLE_ATTRIBUTE, format!("{TABLE}\0").as_bytes());
            let end = message(NEW_GENERATION, port, PROCESS_ID, &30_041_u32.to_be_bytes());
            is_foreign_change(&[rule, end].concat(), &agent_pids, &mut false)
        };
        assert!(!is_foreign(41));
        assert!(is_foreign(42));
    }
}

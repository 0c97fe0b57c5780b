//! The on-disk encoding of entries, votes, log ids and memberships.
//!
//! The layout is independent of openraft's, so that upgrading that crate cannot change the files. Format
//! versions are stored in each record's seal and in the log's meta table.
//!
//! Numbers are little-endian `u64`, flags and tags are one byte, and each list or string starts with its
//! length:
//!
//! ```text
//! entry       term | tag | nothing, command bytes or membership   (the index is the table's key)
//! vote        term | candidate | committed flag
//! log id      term | index
//! membership  list of voter sets (two during a change) | list of (Raft id, node id, address)
//! batch       flag and log id of the commit index | list of (index, entry as a string)
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::types::{
    Entry, LogId, Membership, Payload, RaftCommand, RaftMember, StoredMembership, Vote, log_id, term_of,
};

// The tag byte for each kind of payload. It follows the entry's term.
const BLANK: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// An error from decoding a record that was decrypted successfully.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid record: {0}")]
pub(crate) struct RecordError(pub(crate) &'static str);

pub(crate) fn encode_entry(entry: &Entry) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    put_u64(&mut out, term_of(&entry.log_id));
    match &entry.payload {
        Payload::Blank => out.push(BLANK),
        Payload::Normal(command) => {
            out.push(COMMAND);
            out.extend_from_slice(&command.0);
        }
        Payload::Membership(membership) => {
            out.push(MEMBERSHIP);
            put_membership(&mut out, membership);
        }
    }
    out
}

pub(crate) fn decode_entry(index: u64, bytes: &[u8]) -> Result<Entry, RecordError> {
    let mut input = RecordReader(bytes);
    let term = input.u64()?;
    let payload = match input.u8()? {
        BLANK => Payload::Blank,
        COMMAND => Payload::Normal(RaftCommand(Arc::from(input.rest()))),
        MEMBERSHIP => Payload::Membership(input.membership()?),
        _ => return Err(RecordError("unknown kind of entry")),
    };
    input.end()?;
    Ok(Entry {
        log_id: log_id(term, index),
        payload,
    })
}

/// Encodes a batch of the write-ahead log: its entries, and the commit index if it changed.
pub(crate) fn encode_batch(entries: &[&Entry], committed: Option<&LogId>) -> Vec<u8> {
    let mut out = Vec::new();
    put_optional_log_id(&mut out, committed);
    put_u64(&mut out, entries.len() as u64);
    for entry in entries {
        put_u64(&mut out, entry.log_id.index);
        put_bytes(&mut out, &encode_entry(entry));
    }
    out
}

pub(crate) fn decode_batch(bytes: &[u8]) -> Result<(Vec<Entry>, Option<LogId>), RecordError> {
    let mut input = RecordReader(bytes);
    let committed = input.optional_log_id()?;
    let mut entries = Vec::new();
    for _ in 0..input.count()? {
        let (index, len) = (input.u64()?, input.count()?);
        entries.push(decode_entry(index, input.take(len)?)?);
    }
    input.end()?;
    Ok((entries, committed))
}

pub(crate) fn encode_vote(vote: &Vote) -> Vec<u8> {
    let mut out = Vec::with_capacity(17);
    put_u64(&mut out, vote.leader_id.term);
    put_u64(&mut out, vote.leader_id.voted_for);
    out.push(u8::from(vote.committed));
    out
}

pub(crate) fn decode_vote(bytes: &[u8]) -> Result<Vote, RecordError> {
    let mut input = RecordReader(bytes);
    let (term, voted_for) = (input.u64()?, input.u64()?);
    let vote = match input.u8()? {
        0 => Vote::new(term, voted_for),
        1 => Vote::new_committed(term, voted_for),
        _ => return Err(RecordError("invalid committed flag in a vote")),
    };
    input.end()?;
    Ok(vote)
}

pub(crate) fn encode_log_id(id: &LogId) -> Vec<u8> {
    let mut out = Vec::with_capacity(16);
    put_log_id(&mut out, id);
    out
}

pub(crate) fn decode_log_id(bytes: &[u8]) -> Result<LogId, RecordError> {
    let mut input = RecordReader(bytes);
    let id = input.log_id()?;
    input.end()?;
    Ok(id)
}

/// Encodes a snapshot's header: its last log id and membership.
pub(crate) fn encode_snapshot_meta(last: Option<&LogId>, membership: &StoredMembership) -> Vec<u8> {
    let mut out = Vec::new();
    put_optional_log_id(&mut out, last);
    put_optional_log_id(&mut out, membership.log_id().as_ref());
    put_membership(&mut out, membership.membership());
    out
}

pub(crate) fn decode_snapshot_meta(bytes: &[u8]) -> Result<(Option<LogId>, StoredMembership), RecordError> {
    let mut input = RecordReader(bytes);
    let last = input.optional_log_id()?;
    let membership_log_id = input.optional_log_id()?;
    let membership = input.membership()?;
    input.end()?;
    Ok((last, StoredMembership::new(membership_log_id, membership)))
}

fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

fn put_log_id(out: &mut Vec<u8>, id: &LogId) {
    put_u64(out, term_of(id));
    put_u64(out, id.index);
}

fn put_optional_log_id(out: &mut Vec<u8>, id: Option<&LogId>) {
    out.push(u8::from(id.is_some()));
    if let Some(id) = id {
        put_log_id(out, id);
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_u64(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn put_membership(out: &mut Vec<u8>, membership: &Membership) {
    let configs = membership.get_joint_config();
    put_u64(out, configs.len() as u64);
    for voters in configs {
        put_u64(out, voters.len() as u64);
        voters.iter().for_each(|id| put_u64(out, *id));
    }
    put_u64(out, membership.nodes().count() as u64);
    for (id, manager) in membership.nodes() {
        put_u64(out, *id);
        put_bytes(out, manager.node.as_bytes());
        put_bytes(out, manager.address.as_bytes());
    }
}

/// A cursor over the bytes of a record that are not decoded yet.
struct RecordReader<'a>(&'a [u8]);

impl<'a> RecordReader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], RecordError> {
        let (head, tail) = self
            .0
            .split_at_checked(len)
            .ok_or(RecordError("unexpected end of data"))?;
        self.0 = tail;
        Ok(head)
    }

    fn u8(&mut self) -> Result<u8, RecordError> {
        Ok(self.take(1)?[0])
    }

    fn u64(&mut self) -> Result<u64, RecordError> {
        Ok(u64::from_le_bytes(
            self.take(8)?.try_into().expect("eight bytes were taken"),
        ))
    }

    /// Reads the length prefix of a list or string.
    fn count(&mut self) -> Result<usize, RecordError> {
        let count = self.u64()?;
        // Each item takes at least one byte, so a larger count is invalid.
        if count > self.0.len() as u64 {
            return Err(RecordError("a count exceeds the remaining data"));
        }
        Ok(count as usize)
    }

    fn text(&mut self) -> Result<String, RecordError> {
        let len = self.count()?;
        String::from_utf8(self.take(len)?.to_vec()).map_err(|_| RecordError("a name is not valid UTF-8"))
    }

    fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    fn log_id(&mut self) -> Result<LogId, RecordError> {
        Ok(log_id(self.u64()?, self.u64()?))
    }

    /// Reads a presence flag and, if it is set, a log id.
    fn optional_log_id(&mut self) -> Result<Option<LogId>, RecordError> {
        match self.u8()? {
            0 => Ok(None),
            1 => self.log_id().map(Some),
            _ => Err(RecordError("invalid presence flag for a log id")),
        }
    }

    fn membership(&mut self) -> Result<Membership, RecordError> {
        let mut configs = Vec::new();
        for _ in 0..self.count()? {
            let mut voters = BTreeSet::new();
            for _ in 0..self.count()? {
                voters.insert(self.u64()?);
            }
            configs.push(voters);
        }
        let mut managers = BTreeMap::new();
        for _ in 0..self.count()? {
            let raft_id = self.u64()?;
            managers.insert(
                raft_id,
                RaftMember {
                    raft_id,
                    node: self.text()?,
                    address: self.text()?,
                },
            );
        }
        // An uninitialized group has no voters, which openraft's validation would reject.
        if configs.is_empty() && managers.is_empty() {
            return Ok(Membership::default());
        }
        Membership::new(configs, managers).map_err(|_| RecordError("inconsistent membership"))
    }

    /// Fails if any bytes are left.
    fn end(&self) -> Result<(), RecordError> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(RecordError("unexpected trailing data"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership() -> Membership {
        let manager = |raft_id| RaftMember {
            raft_id,
            node: format!("node{raft_id}"),
            address: format!("10.0.0.{raft_id}:7"),
        };
        let nodes: BTreeMap<u64, RaftMember> = (1..=3).map(|id| (id, manager(id))).collect();
        Membership::new(vec![BTreeSet::from([1, 2])], nodes).unwrap()
    }

    #[test]
    fn entries_round_trip() {
        for payload in [
            Payload::Blank,
            Payload::Normal(RaftCommand(Arc::from(&b"bytes"[..]))),
            Payload::Membership(membership()),
        ] {
            let entry = Entry {
                log_id: log_id(3, 9),
                payload,
            };
            let decoded = decode_entry(9, &encode_entry(&entry)).unwrap();
            assert_eq!(encode_entry(&decoded), encode_entry(&entry));
            assert_eq!(decoded.log_id, entry.log_id);
        }
    }

    #[test]
    fn snapshot_meta_and_votes_round_trip() {
        let stored = StoredMembership::new(Some(log_id(1, 2)), membership());
        let (last, decoded) =
            decode_snapshot_meta(&encode_snapshot_meta(Some(&log_id(4, 8)), &stored)).unwrap();
        assert_eq!((last, decoded), (Some(log_id(4, 8)), stored));
        for vote in [Vote::new(3, 7), Vote::new_committed(3, 7)] {
            assert_eq!(decode_vote(&encode_vote(&vote)).unwrap(), vote);
        }
    }

    #[test]
    fn rejects_a_truncated_record() {
        let encoded = encode_snapshot_meta(Some(&log_id(4, 8)), &StoredMembership::new(None, membership()));
        for len in 0..encoded.len() {
            assert!(decode_snapshot_meta(&encoded[..len]).is_err());
        }
    }
}

//! Conversions between Shoal's protobuf messages and openraft's types.
//!
//! Every request carries an envelope, which holds the format version and the Raft ids of the sender and the
//! recipient. An openraft `Vote` is a term and a candidate. It is `committed` (`granted` on the wire) once a
//! quorum has elected that candidate, so it also identifies a leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse};
use shoal_proto::wire;
use tonic::Status;

use crate::raft::types::{
    Entry, LogId, Membership, Payload, RaftCommand, RaftMember, SnapshotMeta, StoredMembership, Types, Vote,
    log_id, term_of,
};

/// Format version of the messages between managers.
pub(crate) const FORMAT: u32 = 1;

/// The gRPC message size limit. A message holds about 1 MiB of entries, or a single entry of up to 1 MiB,
/// plus framing.
pub(crate) const MAX_MESSAGE_BYTES: usize = 4 * 1024 * 1024;

/// A follower's response to an append: the last matching log id, or a conflict or a higher vote.
pub(crate) type AppendResult = Result<Option<LogId>, AppendError<Types>>;

/// Rejects a message that is addressed to another manager or has a newer format.
pub(crate) fn check_envelope(envelope: Option<&wire::RaftEnvelope>, me: u64) -> Result<(), Status> {
    let envelope = envelope.ok_or_else(|| missing("envelope"))?;
    if envelope.format > FORMAT {
        let (found, from) = (envelope.format, envelope.from);
        return Err(Status::failed_precondition(format!(
            "manager {from} uses format {found}, but this manager supports formats up to {FORMAT}"
        )));
    }
    if envelope.to != me {
        return Err(Status::failed_precondition(format!(
            "this is manager {me}, the message is for {}",
            envelope.to
        )));
    }
    Ok(())
}

fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("the message has no {field}"))
}

pub(crate) fn log_id_to_wire(id: &LogId) -> wire::RaftLogId {
    wire::RaftLogId {
        term: term_of(id),
        index: id.index,
    }
}

fn optional_id_to_wire(id: Option<&LogId>) -> Option<wire::RaftLogId> {
    id.map(log_id_to_wire)
}

fn log_id_from_wire(id: &wire::RaftLogId) -> LogId {
    log_id(id.term, id.index)
}

fn optional_id_from_wire(id: Option<&wire::RaftLogId>) -> Option<LogId> {
    id.map(log_id_from_wire)
}

pub(crate) fn vote_to_wire(vote: &Vote) -> wire::RaftVote {
    wire::RaftVote {
        term: vote.leader_id.term,
        candidate: vote.leader_id.voted_for,
        granted: vote.committed,
    }
}

pub(crate) fn vote_from_wire(vote: Option<&wire::RaftVote>) -> Result<Vote, Status> {
    let vote = vote.ok_or_else(|| missing("vote"))?;
    Ok(if vote.granted {
        Vote::new_committed(vote.term, vote.candidate)
    } else {
        Vote::new(vote.term, vote.candidate)
    })
}

fn membership_to_wire(membership: &Membership) -> wire::RaftMembership {
    let voters = membership.get_joint_config().iter();
    let managers = membership.nodes().map(|(id, m)| wire::RaftManager {
        raft_id: *id,
        node_id: m.node.clone(),
        address: m.address.clone(),
    });
    wire::RaftMembership {
        voters: voters
            .map(|ids| wire::RaftVoters {
                raft_ids: ids.iter().copied().collect(),
            })
            .collect(),
        managers: managers.collect(),
    }
}

fn membership_from_wire(membership: &wire::RaftMembership) -> Result<Membership, Status> {
    let voters: Vec<BTreeSet<u64>> = membership
        .voters
        .iter()
        .map(|v| v.raft_ids.iter().copied().collect())
        .collect();
    let managers: BTreeMap<u64, RaftMember> = membership
        .managers
        .iter()
        .map(|m| {
            let manager = RaftMember {
                raft_id: m.raft_id,
                node: m.node_id.clone(),
                address: m.address.clone(),
            };
            (m.raft_id, manager)
        })
        .collect();
    if voters.is_empty() && managers.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(voters, managers).map_err(|e| Status::invalid_argument(format!("membership: {e}")))
}

fn entry_to_wire(entry: &Entry) -> wire::RaftEntry {
    let payload = match &entry.payload {
        Payload::Blank => None,
        Payload::Normal(command) => Some(wire::raft_entry::Payload::Command(command.0.to_vec())),
        Payload::Membership(m) => Some(wire::raft_entry::Payload::Membership(membership_to_wire(m))),
    };
    wire::RaftEntry {
        id: Some(log_id_to_wire(&entry.log_id)),
        payload,
    }
}

fn entry_from_wire(entry: wire::RaftEntry) -> Result<Entry, Status> {
    let log_id = optional_id_from_wire(entry.id.as_ref()).ok_or_else(|| missing("entry position"))?;
    let payload = match entry.payload {
        None => Payload::Blank,
        Some(wire::raft_entry::Payload::Command(bytes)) => Payload::Normal(RaftCommand(Arc::from(bytes))),
        Some(wire::raft_entry::Payload::Membership(m)) => Payload::Membership(membership_from_wire(&m)?),
    };
    Ok(Entry { log_id, payload })
}

pub(crate) fn append_to_wire(
    request: &AppendEntriesRequest<Types>,
    envelope: wire::RaftEnvelope,
) -> wire::RaftAppendRequest {
    wire::RaftAppendRequest {
        envelope: Some(envelope),
        leader: Some(vote_to_wire(&request.vote)),
        previous: optional_id_to_wire(request.prev_log_id.as_ref()),
        entries: request.entries.iter().map(entry_to_wire).collect(),
        committed: optional_id_to_wire(request.leader_commit.as_ref()),
    }
}

pub(crate) fn append_from_wire(
    request: wire::RaftAppendRequest,
) -> Result<AppendEntriesRequest<Types>, Status> {
    Ok(AppendEntriesRequest {
        vote: vote_from_wire(request.leader.as_ref())?,
        prev_log_id: optional_id_from_wire(request.previous.as_ref()),
        entries: request
            .entries
            .into_iter()
            .map(entry_from_wire)
            .collect::<Result<_, _>>()?,
        leader_commit: optional_id_from_wire(request.committed.as_ref()),
    })
}

pub(crate) fn append_result_to_wire(result: &AppendResult) -> wire::raft_append_response::Outcome {
    use wire::raft_append_response::Outcome;
    match result {
        Ok(last) => Outcome::Matched(wire::RaftMatched {
            last: optional_id_to_wire(last.as_ref()),
        }),
        Err(AppendError::Conflict { log_id: id, hint: _ }) => Outcome::Conflict(log_id_to_wire(id)),
        Err(AppendError::HigherVote(vote)) => Outcome::Newer(vote_to_wire(vote)),
    }
}

pub(crate) fn append_result_from_wire(
    outcome: Option<&wire::raft_append_response::Outcome>,
) -> Result<AppendResult, Status> {
    use wire::raft_append_response::Outcome;
    Ok(match outcome.ok_or_else(|| missing("outcome"))? {
        Outcome::Matched(matched) => Ok(optional_id_from_wire(matched.last.as_ref())),
        Outcome::Conflict(id) => Err(AppendError::Conflict {
            log_id: log_id_from_wire(id),
            hint: None,
        }),
        Outcome::Newer(vote) => Err(AppendError::HigherVote(vote_from_wire(Some(vote))?)),
    })
}

pub(crate) fn vote_request_to_wire(
    request: &VoteRequest<Types>,
    envelope: wire::RaftEnvelope,
) -> wire::RaftVoteRequest {
    wire::RaftVoteRequest {
        envelope: Some(envelope),
        candidate: Some(vote_to_wire(&request.vote)),
        last: optional_id_to_wire(request.last_log_id.as_ref()),
        transfer: request.leadership_transfer_from.is_some(),
    }
}

/// Converts a vote request for a recipient whose current vote is `own_vote`.
///
/// openraft names the leader that authorized a transfer, while the wire has only a flag. A successor campaigns in the
/// term after its leader's, and a term has one leader. So the recipient's leader authorized the transfer exactly if
/// it leads the preceding term.
pub(crate) fn vote_request_from_wire(
    request: &wire::RaftVoteRequest,
    own_vote: Vote,
) -> Result<VoteRequest<Types>, Status> {
    let mut out = VoteRequest::<Types>::new(
        vote_from_wire(request.candidate.as_ref())?,
        optional_id_from_wire(request.last.as_ref()),
    );
    let is_next_term = own_vote.leader_id.term + 1 == out.vote.leader_id.term;
    out.leadership_transfer_from =
        (request.transfer && own_vote.committed && is_next_term).then_some(own_vote);
    Ok(out)
}

pub(crate) fn vote_response_to_wire(response: &VoteResponse<Types>) -> wire::RaftVoteResponse {
    wire::RaftVoteResponse {
        vote: Some(vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last: optional_id_to_wire(response.last_log_id.as_ref()),
    }
}

pub(crate) fn vote_response_from_wire(
    response: &wire::RaftVoteResponse,
) -> Result<VoteResponse<Types>, Status> {
    let vote = vote_from_wire(response.vote.as_ref())?;
    Ok(VoteResponse::new(
        vote,
        optional_id_from_wire(response.last.as_ref()),
        response.granted,
    ))
}

pub(crate) fn snapshot_head_to_wire(
    vote: &Vote,
    meta: &SnapshotMeta,
    size_bytes: u64,
    envelope: wire::RaftEnvelope,
) -> wire::RaftSnapshotHead {
    wire::RaftSnapshotHead {
        envelope: Some(envelope),
        leader: Some(vote_to_wire(vote)),
        last: optional_id_to_wire(meta.last_log_id.as_ref()),
        membership: Some(membership_to_wire(meta.last_membership.membership())),
        membership_at: optional_id_to_wire(meta.last_membership.log_id().as_ref()),
        size_bytes,
    }
}

pub(crate) fn snapshot_head_from_wire(head: &wire::RaftSnapshotHead) -> Result<(Vote, SnapshotMeta), Status> {
    let membership = membership_from_wire(head.membership.as_ref().ok_or_else(|| missing("membership"))?)?;
    let last_membership =
        StoredMembership::new(optional_id_from_wire(head.membership_at.as_ref()), membership);
    let meta = SnapshotMeta {
        last_log_id: optional_id_from_wire(head.last.as_ref()),
        last_membership,
    };
    Ok((vote_from_wire(head.leader.as_ref())?, meta))
}

pub(crate) fn transfer_to_wire(
    request: &TransferLeaderRequest<Types>,
    envelope: wire::RaftEnvelope,
) -> wire::RaftTransferLeaderRequest {
    wire::RaftTransferLeaderRequest {
        envelope: Some(envelope),
        leader: Some(vote_to_wire(request.from_leader())),
        last: optional_id_to_wire(request.last_log_id()),
        successor: *request.to_node_id(),
    }
}

pub(crate) fn transfer_from_wire(
    request: &wire::RaftTransferLeaderRequest,
) -> Result<TransferLeaderRequest<Types>, Status> {
    let (leader, last) = (
        vote_from_wire(request.leader.as_ref())?,
        optional_id_from_wire(request.last.as_ref()),
    );
    Ok(TransferLeaderRequest::new(leader, request.successor, last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_flag_stands_for_the_leader_of_the_preceding_term() {
        let leader = Vote::new_committed(4, 1);
        let received = |leadership_transfer_from, own_vote| {
            let request = VoteRequest {
                leadership_transfer_from,
                ..VoteRequest::new(Vote::new(5, 2), None)
            };
            let message = vote_request_to_wire(&request, wire::RaftEnvelope::default());
            vote_request_from_wire(&message, own_vote)
                .unwrap()
                .leadership_transfer_from
        };
        assert_eq!(received(Some(leader), leader), Some(leader));
        assert_eq!(received(None, leader), None);
        for other in [
            Vote::new_committed(3, 3),
            Vote::new_committed(5, 3),
            Vote::new(4, 3),
        ] {
            assert_eq!(received(Some(leader), other), None);
        }
    }
}

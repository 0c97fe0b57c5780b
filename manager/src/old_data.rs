//! Reads the certificates and backups of earlier releases. [`shoal_core::old_data`] reads their state.

use shoal_core::state::State;
use shoal_identity::MembershipState;
use shoal_proto::digest::Digest;
use shoal_proto::id::OperatorId;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::retention::CopyOrigin;
use shoal_remote::layout::BackupName;

/// Returns the state of an operator from an earlier release's shared token, until it has a name. A
/// root rotation revokes the operators that were created before it, except for one exempt key.
pub(crate) fn unnamed_operator_state(
    state: &State,
    cluster: &Cluster,
    id: OperatorId,
    key: &Digest,
) -> MembershipState {
    let is_revoked = state
        .operator(id)
        .is_some_and(|operator| operator.revoked_at.is_some());
    if is_revoked
        || cluster.shared_access_revoked
        || cluster.is_revoked_by_rotation(id.created_at(), Some(*key))
    {
        return MembershipState::Removed;
    }
    match (cluster.awaits_confirmation(id), state.operator(id)) {
        (false, _) => MembershipState::Current,
        (true, Some(_)) => MembershipState::Unconfirmed,
        (true, None) => MembershipState::Superseded,
    }
}

/// Returns the last backup of a series, and the copy that it read. A backup of release 0.3.0 has no mark in the bucket, so
/// only the series knows its copy.
pub(crate) fn last_backup(state: &State, series: &str, prefix: &str) -> Option<(BackupName, CopyOrigin)> {
    let last = state.backup_series(series)?.last_success.as_ref()?;
    let copy = CopyOrigin {
        id: last.source?.0,
        restored_at: None,
    };
    Some((BackupName::parse(prefix, &last.key)?, copy))
}

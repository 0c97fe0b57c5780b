//! Client requests for this manager's Raft membership: join, check and leave.
//!
//! This module only sends the requests. The caller acts on the responses.

use std::time::Duration;

use shoal_identity::{
    DENIED_METADATA, ExpectedPeer, LiveCredentials, Membership, dial, is_removed, join_raft, leave_raft,
};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::daemon::Daemon;
use crate::manager::Manager;

/// Delay between attempts to leave.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a graceful leave, long enough for a leader change.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The way in which the cluster ended this manager's membership.
pub(crate) enum Eviction {
    Removed,
    Demoted,
}

/// Returns whether the error is permanent, so that a retry would fail too.
pub(crate) fn is_permanent(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::AlreadyExists | Code::PermissionDenied | Code::InvalidArgument
    )
}

/// Sends a join request to each known manager until one accepts it or rejects it permanently.
pub(crate) async fn request_join(
    manager: &Manager,
    membership: &Membership,
    advertise: &str,
) -> Result<(), Status> {
    let own_key = || manager.live_credentials.load().certificate().key();
    let mut last_error = Status::unavailable("no known manager address");
    for address in membership.managers.iter().filter(|address| *address != advertise) {
        let (expect, presented_key) = (ExpectedPeer::manager(membership.cluster), own_key());
        last_error = match dial(address, expect, &manager.live_credentials).await {
            Err(error) => Status::unavailable(error.to_string()),
            Ok(channel) => match join_raft(channel, advertise, manager.raft.id()).await {
                Ok(_) => return Ok(()),
                // A denial of the old key must not be mistaken for a demotion.
                Err(_) if presented_key != own_key() => {
                    Status::unavailable("this manager's key changed during the request")
                }
                Err(status) => status,
            },
        };
        if is_permanent(&last_error) {
            break;
        }
    }
    Err(last_error)
}

/// Returns whether this manager is in the Raft group and knows a leader.
pub(crate) fn is_member_with_leader(manager: &Manager) -> bool {
    let (members, me) = (manager.raft.members(), manager.raft.id());
    let is_member = members.all().any(|member| member.raft_id == me);
    is_member && manager.raft.leadership().borrow().leader.is_some()
}

/// Checks with the other managers that this one is still a member, by repeating the join request.
///
/// A manager that was removed from the group receives no more entries and does not notice that it has lost
/// its leader. The request succeeds for a member and otherwise returns the reason. It also updates the
/// address of a host that has moved.
pub(crate) async fn check_membership(daemon: &Daemon, manager: &Manager) -> Option<Eviction> {
    if manager.raft.leadership().borrow().is_leader() {
        return None;
    }
    let own_address = manager.own_address()?;
    let advertise = match &daemon.args.advertise {
        Some(_) => daemon.advertise(None).await.ok()?.to_string(),
        None => own_address.clone(),
    };
    let mut membership = daemon.membership(manager);
    membership.managers.retain(|address| *address != own_address);
    let status = request_join(manager, &membership, &advertise).await.err()?;
    let reason = status.message();
    tracing::debug!(reason, "membership check with the other managers failed");
    eviction_from_status(&status)
}

/// Returns whether the request was denied because the cluster no longer records this manager's key.
pub(crate) fn is_superseded(status: &Status) -> bool {
    status
        .metadata()
        .get(DENIED_METADATA)
        .is_some_and(|value| value == "superseded")
}

/// Returns the eviction that an error response reports, if any.
pub(crate) fn eviction_from_status(status: &Status) -> Option<Eviction> {
    if is_removed(status) {
        return Some(Eviction::Removed);
    }
    is_superseded(status).then_some(Eviction::Demoted)
}

/// Requests removal from the Raft group, retrying while the leader is unavailable. A leader that is leaving
/// transfers the leadership first, and the retry goes to its successor.
pub(crate) async fn leave(manager: &Manager) -> Result<(), Status> {
    let deadline = Instant::now() + LEAVE_TIMEOUT;
    loop {
        let Err(status) = request_leave(manager).await else {
            return Ok(());
        };
        if status.code() != Code::Unavailable || Instant::now() > deadline {
            return Err(Status::new(
                status.code(),
                format!(
                    "{}; to leave anyway, run `shoal-manager leave --force`",
                    status.message()
                ),
            ));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn request_leave(manager: &Manager) -> Result<(), Status> {
    let live: &LiveCredentials = &manager.live_credentials;
    let leader = manager.raft.leadership().borrow().leader.clone();
    let leader = leader.ok_or_else(|| Status::unavailable("the cluster currently has no leader"))?;
    let channel = dial(
        &leader.address,
        ExpectedPeer::manager(live.load().cluster()),
        live,
    )
    .await
    .map_err(|error| Status::unavailable(error.to_string()))?;
    leave_raft(channel).await
}

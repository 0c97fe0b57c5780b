//! The requests that this manager sends to the other managers about its own Raft membership: join, check and
//! leave.
//!
//! This module only sends the requests. The daemon's lifecycle loop acts on the responses.

use std::time::Duration;

use shoal_identity::{
    DENIED_METADATA, ExpectedPeer, LiveCredentials, Membership, dial, is_removed, join_raft, leave_raft,
};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::daemon::Daemon;
use crate::daemon::manager::Manager;

/// Delay between attempts to leave.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a graceful leave, long enough for a leader change.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The way in which the cluster ended this manager's membership.
pub(crate) enum Eviction {
    /// The node was removed from the cluster.
    Removed,
    /// The node is now a worker. The cluster no longer records its manager key, so its requests are denied as
    /// `superseded`.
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
        let expected_peer = ExpectedPeer::manager(membership.cluster);
        let presented_key = own_key();
        last_error = match dial(address, expected_peer, &manager.live_credentials).await {
            Err(error) => Status::unavailable(error.to_string()),
            Ok(channel) => match join_raft(channel, advertise, manager.store.raft.id()).await {
                Ok(_) => return Ok(()),
                // If the key was replaced during the request, the old key may be denied as `superseded`,
                // which looks like a demotion. Return a retryable error instead.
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

/// Has the cluster forget a manager whose join has failed. Its node would otherwise stay, without a host.
pub(crate) async fn withdraw(manager: &Manager, membership: &Membership) {
    for address in &membership.managers {
        let expected_peer = ExpectedPeer::manager(membership.cluster);
        let error = match dial(address, expected_peer, &manager.live_credentials).await {
            Ok(channel) => match leave_raft(channel).await {
                Ok(()) => return,
                Err(status) => status.message().to_owned(),
            },
            Err(error) => error.to_string(),
        };
        tracing::debug!(%address, error, "cannot withdraw the failed join through this manager");
    }
    tracing::warn!("cannot withdraw the failed join; `shoal node ls` may list this host");
}

/// Returns whether this manager is in the Raft group and knows a leader.
pub(crate) fn is_member_with_leader(manager: &Manager) -> bool {
    let members = manager.store.raft.members();
    let is_member = members
        .all()
        .any(|member| member.raft_id == manager.store.raft.id());
    is_member && manager.store.raft.leadership().borrow().leader.is_some()
}

/// Checks with the other managers that this one is still a member, by repeating the join request. Returns the
/// eviction that they report, or `None` if it is still a member or the check is inconclusive.
///
/// A manager that was removed from the group receives no more entries and does not notice that it has lost
/// its leader. The request succeeds for a member and otherwise returns the reason. It also updates the
/// address of a host that has moved.
pub(crate) async fn check_membership(daemon: &Daemon, manager: &Manager) -> Option<Eviction> {
    if manager.store.raft.leadership().borrow().is_leader() {
        return None;
    }
    let recorded_address = manager.recorded_address()?;
    // With `--advertise`, resolve the flag again, because an interface may have a new address. `None` means
    // that no command overrides the flag.
    let advertise = match &daemon.args.advertise {
        Some(_) => daemon.advertise(None).await.ok()?.to_string(),
        None => recorded_address.clone(),
    };
    let mut membership = daemon.membership(manager);
    membership.managers.retain(|address| *address != recorded_address);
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
    let leader = manager.store.raft.leadership().borrow().leader.clone();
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

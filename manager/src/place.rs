//! Client requests for this manager's Raft membership: join, check and leave.
//!
//! This module only sends the requests. The caller acts on the responses.

use std::time::Duration;

use shoal_proto::identity::{
    DENIED, Expect, LiveCredentials, Membership, ask_for_place, dial, give_up_place, is_removed,
};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::daemon::Daemon;
use crate::manager::Manager;

/// Delay between attempts to leave.
const AGAIN: Duration = Duration::from_secs(1);
/// Timeout of a graceful leave, long enough for a leader change.
const LEAVE_PATIENCE: Duration = Duration::from_secs(30);

/// The way in which the cluster ended this manager's membership.
pub(crate) enum Fate {
    Removed,
    Demoted,
}

/// Returns whether the error is permanent, so that a retry would fail too.
pub(crate) fn is_final(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::AlreadyExists | Code::PermissionDenied | Code::InvalidArgument
    )
}

/// Sends a join request to each known manager until one accepts it or rejects it permanently.
pub(crate) async fn ask_in(
    manager: &Manager,
    membership: &Membership,
    advertise: &str,
) -> Result<(), Status> {
    let own_key = || manager.live.load().certificate().key();
    let mut last = Status::unavailable("no manager is known");
    for address in membership.managers.iter().filter(|address| *address != advertise) {
        let (expect, shown) = (Expect::manager(membership.cluster), own_key());
        last = match dial(address, expect, &manager.live).await {
            Err(error) => Status::unavailable(error.to_string()),
            Ok(channel) => match ask_for_place(channel, advertise, manager.raft.id()).await {
                Ok(_) => return Ok(()),
                Err(_) if shown != own_key() => Status::unavailable("this manager changed its key meanwhile"),
                Err(status) => status,
            },
        };
        if is_final(&last) {
            break;
        }
    }
    Err(last)
}

/// Returns whether this manager is in the Raft group and knows a leader.
pub(crate) fn is_led(manager: &Manager) -> bool {
    let (members, me) = (manager.raft.members(), manager.raft.id());
    let within = members
        .voters
        .iter()
        .chain(&members.learners)
        .any(|member| member.raft_id == me);
    within && manager.raft.leadership().borrow().leader.is_some()
}

/// Checks with the other managers that this one is still a member, by repeating the join request.
///
/// A manager that was removed from the group receives no more entries and does not notice that it has lost
/// its leader. The request succeeds for a member and otherwise returns the reason. It also updates the
/// address of a host that has moved.
pub(crate) async fn ask_around(daemon: &Daemon, manager: &Manager) -> Option<Fate> {
    if manager.raft.leadership().borrow().am_leader() {
        return None;
    }
    let own = manager.own_address()?;
    let advertise = match &daemon.args.advertise {
        Some(given) => crate::addresses::advertised(Some(given), daemon.args.listen)
            .ok()?
            .to_string(),
        None => own.clone(),
    };
    let mut here = daemon.home.membership(&manager.live.load(), manager.managers());
    here.managers.retain(|address| *address != own);
    match ask_in(manager, &here, &advertise).await {
        Err(status) if is_removed(&status) => Some(Fate::Removed),
        Err(status) if is_superseded(&status) => Some(Fate::Demoted),
        Err(status) => {
            tracing::debug!(
                reason = status.message(),
                "the other managers were asked for this one's place"
            );
            None
        }
        Ok(()) => None,
    }
}

pub(crate) fn is_superseded(status: &Status) -> bool {
    status
        .metadata()
        .get(DENIED)
        .is_some_and(|word| word == "superseded")
}

/// Requests removal from the Raft group, retrying while the leader is unavailable. A leader that is leaving
/// transfers the leadership first, and the retry goes to its successor.
pub(crate) async fn leave(manager: &Manager) -> Result<(), Status> {
    let until = Instant::now() + LEAVE_PATIENCE;
    loop {
        let Err(status) = ask_out(manager).await else {
            return Ok(());
        };
        if status.code() != Code::Unavailable || Instant::now() > until {
            return Err(Status::new(
                status.code(),
                format!(
                    "{}; `shoal-manager leave --force` leaves all the same",
                    status.message()
                ),
            ));
        }
        tokio::time::sleep(AGAIN).await;
    }
}

async fn ask_out(manager: &Manager) -> Result<(), Status> {
    let live: &LiveCredentials = &manager.live;
    let leader = manager.raft.leadership().borrow().leader.clone();
    let leader = leader.ok_or_else(|| Status::unavailable("no manager leads at the moment"))?;
    let channel = dial(&leader.address, Expect::manager(live.load().cluster()), live)
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    give_up_place(channel).await
}

//! The lifecycle of one cluster membership: starts the manager (init, join or restart), handles commands from
//! the local socket, and detects when the membership ends.

use std::time::Duration;

use shoal_daemon::home::Member;
use shoal_daemon::local::Orders;
use shoal_daemon::order::{
    Answer, Before, FormerMembership, JoinOrder, LeaveOrder, Order, Outcome, Phase, RecoverOrder,
    answer_with, refuse,
};
use shoal_proto::identity::{Membership, Standing, dial_pinned, is_removed};
use shoal_proto::unlock_key::UnlockKey;
use tokio::time::Instant;
use tonic::Status;

use crate::daemon::{Begin, Daemon, DaemonError, Pending, outcome};
use crate::manager::{Manager, StartError};
use crate::place::{Fate, ask_around, ask_in, is_final, is_led, is_superseded, leave};
use crate::raft::RaftHandle;
use crate::recovery;

/// Delay between attempts to join the Raft group.
const AGAIN: Duration = Duration::from_secs(1);
/// How long the `join` command waits for the manager to join the Raft group.
const JOIN_PATIENCE: Duration = Duration::from_secs(90);
/// Consecutive "removed" or "superseded" responses after which a joining manager accepts its eviction. It has
/// no log in which to verify them.
const DENIALS: u32 = 5;
/// Interval for checking with the other managers that this one is still a member.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// Shorter check interval, used while no leader is known or this manager is not in the Raft group.
const ASK_IN_DOUBT: Duration = Duration::from_secs(2);
/// Interval for polling the local membership state.
const LOOK: Duration = Duration::from_millis(500);

/// The reason why a membership run ended.
pub(crate) enum Ended {
    /// The daemon is shutting down. The host remains a member.
    Stopped,
    /// The node was removed from the cluster.
    Removed,
    /// The manager left or was demoted. The daemon deletes its state and waits for the next command.
    Left(Answer<Vec<String>>),
    /// The manager abandons this membership to run a new join.
    Rejoin(JoinOrder, Answer<Outcome>),
    /// The manager restarts as the only member. The stopped handle supplies the unlock key for the restart.
    Recover(RaftHandle, Answer<()>),
    /// `init` failed before the cluster existed.
    NotFounded,
    /// The join was rejected or timed out.
    NotJoined,
}

/// Starts the manager, runs it until the membership ends or the daemon shuts down, and stops it.
pub(crate) async fn run(daemon: &Daemon, begin: Begin, orders: &mut Orders) -> Result<Ended, DaemonError> {
    let (manager, joining) = match begin {
        Begin::Found {
            founded,
            advertise,
            answer,
        } => {
            let advertise = advertise.to_string();
            match found(daemon, &founded, &advertise).await {
                Ok((manager, membership)) => {
                    answer_with(answer, Ok(outcome(membership, Before::New, Vec::new())));
                    (manager, None)
                }
                Err(error) => {
                    answer_with(answer, Err(Status::internal(error.to_string())));
                    return Ok(Ended::NotFounded);
                }
            }
        }
        Begin::Join {
            member,
            advertise,
            pending,
        } => {
            let Member {
                credentials,
                membership,
            } = *member;
            daemon.show(Phase::Joining, membership.clone(), "joining");
            let manager = match daemon.start(credentials, None).await {
                Ok(manager) => manager,
                Err(error) => {
                    answer_with(pending.answer, Err(Status::internal(error.to_string())));
                    return Err(error.into());
                }
            };
            (
                manager,
                Some(Joining {
                    membership,
                    advertise: advertise.to_string(),
                    pending: Some(pending),
                }),
            )
        }
        Begin::Resume {
            member,
            unlock,
            answer,
        } => {
            let resumed = resume(daemon, *member, unlock).await;
            if let Some(answer) = answer {
                let told = resumed.as_ref().map(drop);
                answer_with(answer, told.map_err(|error| Status::internal(error.to_string())));
            }
            resumed?
        }
    };
    let ended = take_part(daemon, &manager, joining, orders).await;
    manager.stop().await;
    ended
}

/// The state of a manager that has not joined the Raft group yet.
struct Joining {
    membership: Membership,
    advertise: String,
    pending: Option<Pending>,
}

async fn found(
    daemon: &Daemon,
    founded: &crate::identity::Founded,
    advertise: &str,
) -> Result<(Manager, Membership), StartError> {
    let here = daemon
        .home
        .membership(&founded.credentials, vec![advertise.to_owned()]);
    daemon.show(Phase::Joining, here.clone(), "founding a cluster");
    let manager = daemon.start(founded.copy_credentials()?, None).await?;
    if let Err(error) = finish_founding(daemon, &manager, founded, advertise).await {
        manager.stop().await;
        return Err(error);
    }
    daemon.show(Phase::Running, here.clone(), "");
    Ok((manager, here))
}

async fn finish_founding(
    daemon: &Daemon,
    manager: &Manager,
    founded: &crate::identity::Founded,
    advertise: &str,
) -> Result<(), StartError> {
    manager.found(founded, advertise).await?;
    // Store the identity last, so that an identity on disk implies that the cluster exists.
    Ok(daemon.home.keep(&founded.credentials, &[advertise.to_owned()])?)
}

async fn resume(
    daemon: &Daemon,
    member: Member,
    unlock: Option<UnlockKey>,
) -> Result<(Manager, Option<Joining>), DaemonError> {
    let Member {
        credentials,
        membership,
    } = member;
    daemon.show(Phase::Joining, membership.clone(), "coming back");
    let manager = daemon.start(credentials, unlock).await?;
    if manager.raft.has_group() {
        return Ok((manager, None));
    }
    let advertise = crate::addresses::advertised(daemon.args.advertise.as_deref(), daemon.args.listen)
        .map_err(|error| DaemonError::Failed(error.to_string()))?;
    Ok((
        manager,
        Some(Joining {
            membership,
            advertise: advertise.to_string(),
            pending: None,
        }),
    ))
}

async fn take_part(
    daemon: &Daemon,
    manager: &Manager,
    joining: Option<Joining>,
    orders: &mut Orders,
) -> Result<Ended, DaemonError> {
    let mut entering = std::pin::pin!(enter(daemon, manager, joining));
    let mut entered = false;
    let mut fate = std::pin::pin!(watch_fate(daemon, manager));
    loop {
        tokio::select! {
            result = &mut entering, if !entered => match result {
                Entered::Within => entered = true,
                Entered::Refused => return Ok(Ended::NotJoined),
                Entered::Ended(fate) => return Ok(end_by(&fate)),
            },
            reason = manager.raft.failed() => return Err(DaemonError::Failed(reason)),
            () = daemon.stop.cancelled() => return Ok(Ended::Stopped),
            fate = &mut fate => return Ok(end_by(&fate)),
            order = orders.recv() => {
                let order = order.expect("the service that takes orders lives as long as the daemon");
                if let Some(ended) = carry_out(daemon, manager, order).await {
                    return Ok(ended);
                }
            }
        }
    }
}

fn end_by(fate: &Fate) -> Ended {
    match fate {
        Fate::Removed => {
            tracing::error!(
                "this node was removed from its cluster; to join again: shoal-manager join ADDR --token T"
            );
            Ended::Removed
        }
        Fate::Demoted => {
            tracing::warn!(
                "this node is a manager no more; its state is wiped, and it waits for the next order"
            );
            Ended::Left(tokio::sync::oneshot::channel().0)
        }
    }
}

/// The result of joining the Raft group.
enum Entered {
    Within,
    /// The `join` command has received the error. The daemon deletes the partial state.
    Refused,
    /// The node was removed or demoted while this manager had no log.
    Ended(Fate),
}

/// Joins the Raft group, with retries, unless this manager is already a member.
async fn enter(daemon: &Daemon, manager: &Manager, joining: Option<Joining>) -> Entered {
    let Some(Joining {
        membership,
        advertise,
        pending,
    }) = joining
    else {
        show_running(daemon, manager).await;
        return Entered::Within;
    };
    let until = Instant::now() + JOIN_PATIENCE;
    let (mut pending, mut denied) = (pending, 0);
    loop {
        let refused = match ask_in(manager, &membership, &advertise).await {
            Ok(()) => break,
            Err(status) => status,
        };
        tracing::warn!(
            reason = refused.message(),
            "not in the group of managers yet, trying again"
        );
        daemon.show(Phase::Joining, membership.clone(), refused.message());
        let hopeless = is_final(&refused) || Instant::now() > until;
        if let Some(Pending { answer, .. }) = pending.take_if(|_| hopeless) {
            answer_with(answer, Err(refused));
            return Entered::Refused;
        }
        // One denial is not enough: a lagging manager may not know a new manager's key yet.
        let fate = fate_of(&refused);
        denied = if fate.is_some() { denied + 1 } else { 0 };
        if let (Some(fate), DENIALS..) = (fate, denied) {
            return Entered::Ended(fate);
        }
        tokio::time::sleep(AGAIN).await;
    }
    let here = show_running(daemon, manager).await;
    if let Some(Pending { answer, warnings }) = pending {
        answer_with(answer, Ok(outcome(here, Before::New, warnings)));
    }
    Entered::Within
}

/// Returns the eviction that an error response reports, if any.
fn fate_of(refused: &Status) -> Option<Fate> {
    if is_removed(refused) {
        return Some(Fate::Removed);
    }
    is_superseded(refused).then_some(Fate::Demoted)
}

/// Waits until a leader is known, then publishes the running phase.
async fn show_running(daemon: &Daemon, manager: &Manager) -> Membership {
    let mut leadership = manager.raft.leadership();
    // The wait fails only when Raft stops, which the caller handles.
    let known = leadership.wait_for(|now| now.leader.is_some()).await.is_ok();
    let here = keep_addresses(daemon, manager);
    if known {
        tracing::info!(cluster = %here.cluster, node = &*manager.identity.subject.id(), "takes part as a manager");
        daemon.show(Phase::Running, here.clone(), "");
    }
    here
}

/// Stores the managers' addresses, so that this manager can reach them after a restart.
fn keep_addresses(daemon: &Daemon, manager: &Manager) -> Membership {
    let here = daemon.home.membership(&manager.live.load(), manager.managers());
    if !here.managers.is_empty()
        && let Err(error) = daemon.home.folder.write_membership(&here)
    {
        tracing::warn!(%error, "the addresses of the managers could not be written");
    }
    here
}

/// Returns when this manager has been removed or demoted. Until then, keeps the stored manager addresses and
/// the daemon's status up to date.
async fn watch_fate(daemon: &Daemon, manager: &Manager) -> Fate {
    let mut asked = Instant::now();
    let mut managers = Vec::new();
    // Ignore `Superseded` while catching up: the log replays past states in which this node had another
    // manager, or none.
    let mut caught_up = manager.raft.has_group();
    loop {
        match manager.standing() {
            Standing::Removed => return Fate::Removed,
            Standing::Superseded if caught_up => return Fate::Demoted,
            Standing::Current => caught_up = true,
            Standing::Superseded | Standing::Unknown => {}
        }
        let newest = manager.managers();
        if !newest.is_empty() && newest != managers {
            managers = newest;
            let here = keep_addresses(daemon, manager);
            daemon.state.send_if_modified(|state| {
                let changes = state.phase == Phase::Running;
                state.membership = Some(here);
                changes
            });
        }
        let problems = manager.problems();
        daemon
            .state
            .send_if_modified(|state| std::mem::replace(&mut state.problems, problems) != state.problems);
        let every = if is_led(manager) { ASK_EVERY } else { ASK_IN_DOUBT };
        if asked.elapsed() > every {
            if let Some(fate) = ask_around(daemon, manager).await {
                return fate;
            }
            asked = Instant::now();
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Handles a local command on a running manager. Returns `Some` if the command ends the membership.
async fn carry_out(daemon: &Daemon, manager: &Manager, order: Order) -> Option<Ended> {
    let current = manager.live.load();
    let here = daemon.home.membership(&current, manager.managers());
    match order {
        Order::Init(_, answer) => {
            answer_with(answer, Ok(outcome(here, Before::Already, Vec::new())));
            None
        }
        Order::Join(order, answer) if current.roots().contains(order.token.root()) => {
            // A recently demoted manager may not have noticed the demotion before it is promoted again.
            let known = matches!(manager.standing(), Standing::Superseded | Standing::Removed);
            if known || ask_around(daemon, manager).await.is_some() {
                return Some(Ended::Rejoin(order, answer));
            }
            answer_with(answer, Ok(outcome(here, Before::Already, Vec::new())));
            None
        }
        Order::Join(order, answer) if order.former == FormerMembership::GiveUp => {
            Some(Ended::Rejoin(order, answer))
        }
        Order::Join(order, answer) => {
            let other = name_of(&order).await;
            answer_with(
                answer,
                Err(Status::failed_precondition(format!(
                    "this host is a manager of cluster {}, and the token is of {other}: leave the one first \
                 (`shoal-manager leave`), or give it up with --reset",
                    here.cluster
                ))),
            );
            None
        }
        Order::Unlock(_, answer) => {
            answer_with(answer, Ok(()));
            None
        }
        Order::Recover(order, answer) => match order_recovery(daemon, manager, order).await {
            Ok(()) => Some(Ended::Recover(manager.raft.clone(), answer)),
            Err(words) => {
                refuse(answer, &words);
                None
            }
        },
        Order::Restore(_, answer) => {
            let message = format!(
                "this host is a manager of cluster {}: restore on a new host, or delete this manager's state first with \
                 `shoal-manager leave --force`",
                here.cluster
            );
            refuse(answer, &message);
            None
        }
        Order::Reconnect(_, answer) => {
            refuse(answer, "only an agent reconnects: run `shoal-agent reconnect`");
            None
        }
        Order::Leave(LeaveOrder::Forced, answer) => Some(Ended::Left(answer)),
        Order::Leave(LeaveOrder::Orderly, answer) => match leave(manager).await {
            Ok(()) => Some(Ended::Left(answer)),
            Err(status) => {
                answer_with(answer, Err(status));
                None
            }
        },
    }
}

async fn order_recovery(daemon: &Daemon, manager: &Manager, order: RecoverOrder) -> Result<(), String> {
    let plan = recovery::plan(&manager.raft, &manager.machine.state()).await?;
    if order == RecoverOrder::Ask {
        return Err(plan.words);
    }
    let dir = daemon.args.state_dir();
    recovery::order(&dir, &plan.survivor).map_err(|error| format!("{}: {error}", dir.display()))
}

/// Describes the cluster of a join command: by id if its manager responds, otherwise by the token's CA
/// digest.
async fn name_of(order: &JoinOrder) -> String {
    match dial_pinned(&order.address, order.token.root(), None).await {
        Ok(pinned) => format!("cluster {}", pinned.cluster),
        Err(_) => format!("the cluster with the authority {}", order.token.root()),
    }
}

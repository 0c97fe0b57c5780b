//! The lifecycle of one cluster membership: starts the manager (init, join or restart), handles commands from
//! the local socket, and detects when the membership ends.

use std::time::Duration;

use shoal_daemon::command::{
    DaemonCommand, DaemonPhase, ExistingMembership, JoinCommand, LeaveMode, MembershipChange,
    MembershipOutcome, RecoverMode, Responder, reject, respond,
};
use shoal_daemon::identity_store::Member;
use shoal_daemon::local::CommandReceiver;
use shoal_identity::{Membership, MembershipState, dial_pinned};
use shoal_proto::unlock_key::UnlockKey;
use tokio::time::Instant;
use tonic::Status;

use crate::daemon::identity::NewCluster;
use crate::daemon::manager::{Manager, StartError};
use crate::daemon::membership::{
    Eviction, check_membership, eviction_from_status, is_member_with_leader, is_permanent, leave,
    request_join, withdraw,
};
use crate::daemon::{Daemon, DaemonError, PendingJoin, StartMode, outcome};
use crate::daemon::{internal, recovery};
use crate::raft::RaftHandle;

/// Delay between attempts to join the Raft group.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the `join` command waits for the manager to join the Raft group.
const JOIN_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum wait for a new manager to apply the entry that records it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Consecutive denials after which a joining manager accepts that its node was removed, or that the cluster no
/// longer records its key. It has no log in which to verify them.
const EVICTION_CONFIRMATIONS: u32 = 5;
/// Interval for checking with the other managers that this one is still a member.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Shorter check interval, used while no leader is known or this manager is not in the Raft group.
const LEADERLESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for polling the local membership state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The reason why a membership run ended.
pub(crate) enum MembershipEnd {
    /// The daemon is shutting down. The host remains a member.
    Stopped,
    /// The node was removed from the cluster.
    Removed,
    /// The manager left or was demoted. The daemon deletes its state and waits for the next command.
    Left(Responder<Vec<String>>),
    /// The manager abandons this membership to run a new join.
    Rejoin(JoinCommand, Responder<MembershipOutcome>),
    /// The manager restarts as the only member. The stopped handle supplies the unlock key for the restart.
    Recover(RaftHandle, Responder<()>),
    /// `init` failed before the cluster existed.
    InitFailed,
    /// The join was rejected or timed out.
    JoinFailed,
}

/// Starts the manager, runs it until the membership ends or the daemon shuts down, and stops it.
pub(crate) async fn run(
    daemon: &Daemon,
    start_mode: StartMode,
    commands: &mut CommandReceiver,
) -> Result<MembershipEnd, DaemonError> {
    let (manager, joining) = match start_mode {
        StartMode::Init {
            new_cluster,
            advertise,
            responder,
        } => {
            let advertise = advertise.to_string();
            match init_cluster(daemon, &new_cluster, &advertise).await {
                Ok((manager, membership)) => {
                    respond(
                        responder,
                        Ok(outcome(membership, MembershipChange::Created, Vec::new())),
                    );
                    (manager, None)
                }
                Err(error) => {
                    respond(responder, Err(internal(&error)));
                    return Ok(MembershipEnd::InitFailed);
                }
            }
        }
        StartMode::Join {
            member,
            advertise,
            pending,
        } => {
            let membership = member.membership;
            daemon.publish_state(DaemonPhase::Joining, membership.clone(), "joining");
            let manager = match daemon.start(member.credentials, None).await {
                Ok(manager) => manager,
                Err(error) => {
                    respond(pending.responder, Err(internal(&error)));
                    return Err(error.into());
                }
            };
            let joining = JoinState {
                membership,
                advertise: advertise.to_string(),
                pending: Some(pending),
            };
            (manager, Some(joining))
        }
        StartMode::Resume {
            member,
            unlock,
            responder,
        } => {
            let resumed = resume(daemon, *member, unlock).await;
            if let Some(responder) = responder {
                let result = resumed.as_ref().map(drop);
                respond(responder, result.map_err(internal));
            }
            resumed?
        }
    };
    let end = run_member(daemon, &manager, joining, commands).await;
    manager.stop().await;
    end
}

/// The state of a manager that has not joined the Raft group yet.
struct JoinState {
    membership: Membership,
    advertise: String,
    /// The `join` command that awaits the result. `None` if the join resumes after a restart.
    pending: Option<PendingJoin>,
}

/// Starts the manager, commits the cluster's first entry, and stores the identity.
async fn init_cluster(
    daemon: &Daemon,
    new_cluster: &NewCluster,
    advertise: &str,
) -> Result<(Manager, Membership), StartError> {
    let managers = vec![advertise.to_owned()];
    let membership = daemon
        .identity_store
        .membership(&new_cluster.credentials, managers.clone());
    daemon.publish_state(
        DaemonPhase::Joining,
        membership.clone(),
        "initializing the cluster",
    );
    let manager = daemon.start(new_cluster.copy_credentials()?, None).await?;
    let initialized = manager.init_cluster(new_cluster, advertise).await;
    // Store the identity last, so that an identity on disk implies that the cluster exists.
    let save = |()| Ok(daemon.identity_store.save(&new_cluster.credentials, &managers)?);
    if let Err(error) = initialized.and_then(save) {
        manager.stop().await;
        return Err(error);
    }
    daemon.publish_state(DaemonPhase::Running, membership.clone(), "");
    Ok((manager, membership))
}

/// Starts the manager with a stored identity. Also returns a `JoinState` if the log is empty, because the
/// manager must then still join the Raft group.
async fn resume(
    daemon: &Daemon,
    member: Member,
    unlock: Option<UnlockKey>,
) -> Result<(Manager, Option<JoinState>), DaemonError> {
    let membership = member.membership;
    daemon.publish_state(
        DaemonPhase::Joining,
        membership.clone(),
        "resuming cluster membership",
    );
    let manager = daemon.start(member.credentials, unlock).await?;
    if manager.store.raft.is_initialized() {
        return Ok((manager, None));
    }
    let advertise = daemon.advertise(None).await?;
    let joining = JoinState {
        membership,
        advertise: advertise.to_string(),
        pending: None,
    };
    Ok((manager, Some(joining)))
}

/// Joins the Raft group if necessary, and handles local commands until the membership ends.
async fn run_member(
    daemon: &Daemon,
    manager: &Manager,
    joining: Option<JoinState>,
    commands: &mut CommandReceiver,
) -> Result<MembershipEnd, DaemonError> {
    let mut join_future = std::pin::pin!(join_group(daemon, manager, joining));
    let mut joined = false;
    let mut eviction = std::pin::pin!(watch_for_eviction(daemon, manager));
    loop {
        tokio::select! {
            result = &mut join_future, if !joined => match result {
                GroupJoinResult::Joined => joined = true,
                GroupJoinResult::Rejected => return Ok(MembershipEnd::JoinFailed),
                GroupJoinResult::Evicted(eviction) => return Ok(handle_eviction(&eviction)),
            },
            reason = manager.store.raft.wait_for_failure() => return Err(DaemonError::Failed(reason)),
            () = daemon.stop.cancelled() => return Ok(MembershipEnd::Stopped),
            eviction = &mut eviction => return Ok(handle_eviction(&eviction)),
            command = commands.recv() => {
                let command = command.expect("the command service outlives the command loop");
                if let Some(end) = handle_command(daemon, manager, command).await {
                    return Ok(end);
                }
            }
        }
    }
}

fn handle_eviction(eviction: &Eviction) -> MembershipEnd {
    match eviction {
        Eviction::Removed => {
            tracing::error!(
                "this node was removed from its cluster; to join again: shoal-manager join ADDR --token T"
            );
            MembershipEnd::Removed
        }
        Eviction::Demoted => {
            tracing::warn!("this node was demoted; deleting its manager state and waiting for a command");
            // No client is waiting for a response, so the responder is a dummy.
            MembershipEnd::Left(tokio::sync::oneshot::channel().0)
        }
    }
}

/// The result of joining the Raft group.
enum GroupJoinResult {
    Joined,
    /// The `join` command has received the error. The daemon deletes the partial state.
    Rejected,
    /// The node was removed or demoted while this manager had no log.
    Evicted(Eviction),
}

/// Joins the Raft group, with retries, unless this manager is already a member.
async fn join_group(daemon: &Daemon, manager: &Manager, joining: Option<JoinState>) -> GroupJoinResult {
    let Some(JoinState {
        membership,
        advertise,
        mut pending,
    }) = joining
    else {
        publish_running(daemon, manager).await;
        return GroupJoinResult::Joined;
    };
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut denials = 0;
    loop {
        let status = match request_join(manager, &membership, &advertise).await {
            Ok(()) => break,
            Err(status) => status,
        };
        tracing::warn!(
            reason = status.message(),
            "failed to join the Raft group; retrying"
        );
        daemon.publish_state(DaemonPhase::Joining, membership.clone(), status.message());
        let should_fail = is_permanent(&status) || Instant::now() > deadline;
        // A join that resumes after a restart has no command to fail, and keeps retrying.
        if should_fail && let Some(PendingJoin { responder, .. }) = pending.take() {
            withdraw(manager, &membership).await;
            respond(responder, Err(status));
            return GroupJoinResult::Rejected;
        }
        // One denial is not enough: a lagging manager may not know a new manager's key yet.
        let eviction = eviction_from_status(&status);
        denials = if eviction.is_some() { denials + 1 } else { 0 };
        if denials >= EVICTION_CONFIRMATIONS
            && let Some(eviction) = eviction
        {
            return GroupJoinResult::Evicted(eviction);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    wait_until_recorded(manager).await;
    let membership = publish_running(daemon, manager).await;
    if let Some(PendingJoin { responder, warnings }) = pending {
        respond(
            responder,
            Ok(outcome(membership, MembershipChange::Created, warnings)),
        );
    }
    GroupJoinResult::Joined
}

/// Waits until the local state lists this manager. Without that record it cannot check its own membership.
async fn wait_until_recorded(manager: &Manager) {
    let mut applied = manager.store.machine.applied();
    let recorded = applied.wait_for(|_| manager.recorded_address().is_some());
    if tokio::time::timeout(CATCH_UP_TIMEOUT, recorded).await.is_err() {
        tracing::warn!("joined the Raft group, but still applying its log");
    }
}

/// Waits until a leader is known, then publishes the running phase.
async fn publish_running(daemon: &Daemon, manager: &Manager) -> Membership {
    let mut leadership = manager.store.raft.leadership();
    // The wait fails only when Raft stops, which the caller handles.
    let has_leader = leadership
        .wait_for(|current| current.leader.is_some())
        .await
        .is_ok();
    let membership = store_addresses(daemon, manager);
    if has_leader {
        tracing::info!(cluster = %membership.cluster, node = &*manager.identity.subject.id(), "running as a manager");
        daemon.publish_state(DaemonPhase::Running, membership.clone(), "");
    }
    membership
}

/// Stores the managers' addresses, so that this manager can reach them after a restart.
fn store_addresses(daemon: &Daemon, manager: &Manager) -> Membership {
    let membership = daemon.membership(manager);
    if !membership.managers.is_empty()
        && let Err(error) = daemon.identity_store.dir.write_membership(&membership)
    {
        tracing::warn!(%error, "failed to save the manager addresses");
    }
    membership
}

/// Returns when this manager has been removed or demoted. Until then, keeps the stored manager addresses and
/// the daemon's status up to date.
async fn watch_for_eviction(daemon: &Daemon, manager: &Manager) -> Eviction {
    let mut last_check = Instant::now();
    let mut managers = Vec::new();
    // Ignore `Superseded` while catching up: the log replays past states in which this node had another
    // manager, or none.
    let mut caught_up = manager.store.raft.is_initialized();
    loop {
        match manager.membership_state() {
            MembershipState::Removed => return Eviction::Removed,
            MembershipState::Superseded if caught_up => return Eviction::Demoted,
            MembershipState::Current => caught_up = true,
            MembershipState::Superseded | MembershipState::Unknown | MembershipState::Unconfirmed => {}
        }

        // Keep the stored addresses and the daemon's status up to date.
        let newest = manager.store.machine.manager_addresses();
        if !newest.is_empty() && newest != managers {
            managers = newest;
            let membership = store_addresses(daemon, manager);
            daemon.state.send_if_modified(|state| {
                let is_running = state.phase == DaemonPhase::Running;
                state.membership = Some(membership);
                is_running
            });
        }
        let problems = manager.problems();
        daemon.state.send_if_modified(|state| {
            let changed = state.problems != problems;
            state.problems = problems;
            changed
        });

        // A manager outside the Raft group receives no entries, so also check with the other managers.
        let interval = if is_member_with_leader(manager) {
            CHECK_INTERVAL
        } else {
            LEADERLESS_CHECK_INTERVAL
        };
        if last_check.elapsed() > interval {
            if let Some(eviction) = check_membership(daemon, manager).await {
                return eviction;
            }
            last_check = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_evicted(manager: &Manager) -> bool {
    matches!(
        manager.membership_state(),
        MembershipState::Superseded | MembershipState::Removed
    )
}

/// Handles a local command on a running manager. Returns `Some` if the command ends the membership.
async fn handle_command(daemon: &Daemon, manager: &Manager, command: DaemonCommand) -> Option<MembershipEnd> {
    let credentials = manager.live_credentials.load();
    let membership = daemon.membership(manager);
    let unchanged = |membership| outcome(membership, MembershipChange::Unchanged, Vec::new());
    match command {
        DaemonCommand::Init(_, responder) => {
            respond(responder, Ok(unchanged(membership)));
            None
        }
        DaemonCommand::Join(command, responder) if credentials.roots().contains(command.token.root()) => {
            // A recently demoted manager may not have noticed the demotion before it is promoted again.
            if is_evicted(manager) || check_membership(daemon, manager).await.is_some() {
                return Some(MembershipEnd::Rejoin(command, responder));
            }
            respond(responder, Ok(unchanged(membership)));
            None
        }
        DaemonCommand::Join(command, responder) if command.existing == ExistingMembership::Reset => {
            Some(MembershipEnd::Rejoin(command, responder))
        }
        DaemonCommand::Join(command, responder) => {
            let token_cluster = describe_cluster(&command).await;
            let message = format!(
                "this host is a manager of cluster {}, but the token is for {token_cluster}: leave the \
                 current cluster first (`shoal-manager leave`), or discard the membership with --reset",
                membership.cluster
            );
            respond(responder, Err(Status::failed_precondition(message)));
            None
        }
        DaemonCommand::Unlock(_, responder) => {
            respond(responder, Ok(()));
            None
        }
        DaemonCommand::Recover(command, responder) => {
            match request_recovery(daemon, manager, command).await {
                Ok(()) => Some(MembershipEnd::Recover(manager.store.raft.clone(), responder)),
                Err(status) => {
                    respond(responder, Err(status));
                    None
                }
            }
        }
        DaemonCommand::Restore(_, responder) => {
            let message = format!(
                "this host is a manager of cluster {}: restore on a new host, or delete this manager's state first with \
                 `shoal-manager leave --force`",
                membership.cluster
            );
            reject(responder, &message);
            None
        }
        DaemonCommand::Reconnect(_, responder) => {
            let message = "only an agent can reconnect: run `shoal-agent reconnect`";
            reject(responder, message);
            None
        }
        DaemonCommand::Leave(LeaveMode::Forced, responder) => Some(MembershipEnd::Left(responder)),
        DaemonCommand::Leave(LeaveMode::Graceful, responder) => match leave(manager).await {
            Ok(()) => Some(MembershipEnd::Left(responder)),
            Err(status) => {
                respond(responder, Err(status));
                None
            }
        },
    }
}

/// Stores a recovery request for the next start. A dry run returns the plan's description as the error.
async fn request_recovery(daemon: &Daemon, manager: &Manager, mode: RecoverMode) -> Result<(), Status> {
    let plan = recovery::plan(&manager.store.raft, &manager.store.state()).await?;
    if mode == RecoverMode::DryRun {
        return Err(Status::failed_precondition(plan.description));
    }
    let dir = daemon.args.state_dir();
    recovery::write_request(&dir, &plan.survivor)
        .map_err(|error| Status::failed_precondition(format!("{}: {error}", dir.display())))
}

/// Describes the cluster of a join command: by id if its manager responds, otherwise by the token's CA
/// digest.
async fn describe_cluster(command: &JoinCommand) -> String {
    match dial_pinned(&command.address, command.token.root(), None).await {
        Ok(pinned) => format!("cluster {}", pinned.cluster),
        Err(_) => format!("the cluster with root CA {}", command.token.root()),
    }
}

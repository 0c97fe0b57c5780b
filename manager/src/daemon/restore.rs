//! Starts a cluster from a backup, with this host as its only manager.
//!
//! The restored state is the backup plus one entry. That entry adds this manager, demotes the old ones, marks
//! all nodes as down until they reconnect, and pauses scheduling. It also ends every token, and locks the operators
//! out until they are confirmed, because the backup knows of no later revocation. The state is written as a Raft snapshot.
//! The identity is written last, so an interrupted restore leaves a host that belongs to no cluster.

use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use shoal_core::controllers::backup::run::forget_runs;
use shoal_core::controllers::housekeeping::demoted;
use shoal_core::ids::IdSource;
use shoal_core::ops::network::published_ports;
use shoal_core::state::{Change, LEVEL, Proposal, State, Transaction};
use shoal_daemon::command::{RestoreCommand, RestoreOutcome};
use shoal_daemon::data_dir::wipe_dir;
use shoal_daemon::identity_store::{IdentityStore, Member};
use shoal_identity::{Credentials, Identity, PrivateKey, Role, Subject, TrustedRoots};
use shoal_proto::level;
use shoal_proto::object::Actor;
use shoal_proto::object::cluster::{
    Cluster, ClusterSpec, OperatorReview, Recovery, Restore, TokenGenerations,
};
use shoal_proto::object::node::{ManagerMembership, Node, NodeRole, NodeState, NodeStatus};
use shoal_proto::object::reason::Reason;
use shoal_proto::time::Timestamp;

use crate::ca::{Authority, PublicKey, log_position, reusable_token, rotation};
use crate::clock::system_now;
use crate::daemon::identity::first_node;
use crate::raft::{self, RaftConfig};
use crate::state_machine::new_cause;

/// Restores the backup into `state_dir`. Returns the outcome and, except in a dry run, the new identity.
pub(crate) async fn restore(
    identity_store: &IdentityStore,
    state_dir: &Path,
    address: String,
    command: RestoreCommand,
) -> anyhow::Result<(RestoreOutcome, Option<Member>)> {
    let RestoreCommand {
        snapshot,
        backup_at,
        dry_run,
        ..
    } = command;
    let store = identity_store.clone();
    let raft_id = raft::new_raft_id();
    let manager = ManagerMembership {
        raft_id,
        addr: address.clone(),
    };
    let prepared =
        tokio::task::spawn_blocking(move || prepare(&store, snapshot, backup_at, manager)).await??;
    if dry_run {
        return Ok((prepared.outcome, None));
    }

    // Write the snapshot and then the identity. Undo both if either fails.
    let sole_member = raft::RaftMember {
        raft_id,
        node: prepared.credentials.identity().subject.id().to_string(),
        address: address.clone(),
    };
    let credentials = prepared.credentials;
    let managers = vec![address];
    let written = async {
        wipe_dir(state_dir)?;
        raft::seed(
            RaftConfig::new(state_dir),
            sole_member,
            prepared.index,
            prepared.snapshot,
        )
        .await?;
        anyhow::Ok(identity_store.save(&credentials, &managers)?)
    };
    if let Err(error) = written.await {
        if identity_store.dir.has_certificate(Role::Manager) {
            identity_store.remove()?;
        }
        wipe_dir(state_dir)?;
        bail!(
            "cannot write to {}, so nothing was restored: {error}",
            state_dir.display()
        );
    }
    let membership = identity_store.membership(&credentials, managers);
    Ok((
        prepared.outcome,
        Some(Member {
            credentials,
            membership,
        }),
    ))
}

/// The result of a restore, computed in memory and not yet written to disk.
struct PreparedRestore {
    snapshot: Vec<u8>,
    index: u64,
    credentials: Credentials,
    outcome: RestoreOutcome,
}

/// Applies the restore entry to the backup's state and issues this manager's certificate. Writes no files.
fn prepare(
    identity_store: &IdentityStore,
    snapshot: Vec<u8>,
    backup_at: Timestamp,
    manager: ManagerMembership,
) -> anyhow::Result<PreparedRestore> {
    let mut state = State::from_snapshot(&snapshot)?;
    drop(snapshot);
    let backup = state.cluster().context("the backup holds no cluster")?.clone();
    let now = system_now().max(state.newest_time() + 1);
    let key = PrivateKey::generate()?;
    let public_key = PublicKey::from_csr(&key.signing_request()?)?;
    let address = manager.addr.clone();

    // Make this host's node a manager with the new key.
    let mut node = own_node(identity_store, &state, &backup, now)?;
    node.plan.role = NodeRole::Manager;
    node.plan.desired_role = NodeRole::Manager;
    node.plan.manager = Some(manager);
    let keys = &mut node.plan.keys;
    keys.manager = Some(public_key.digest());
    keys.manager_next = None;
    keys.manager_roots = Some(rotation::roots_digest(&backup));
    let identity = Identity {
        cluster: backup.id,
        subject: Subject::Manager(node.id),
    };

    // Apply the restore entry.
    let mut transaction = replace_managers(&state, node, now);
    forget_runs(&state, &mut transaction);
    let restored = restored_cluster(&state, &backup, backup_at, now);
    transaction.put(restored.clone());
    let cause = new_cause(Actor::Leader, "restore");
    let applied = state.apply(state.index() + 1, &Proposal::new(now, cause, vec![transaction]));
    applied
        .results
        .into_iter()
        .try_for_each(|result| result.map(drop))?;

    // Sign the new key with the backup's root CA.
    let authority = Authority::from_state(&backup.ca)?.signed_at(log_position(&state));
    let certificate = authority.sign(
        &public_key,
        &identity,
        system_now(),
        backup.spec.certificate_lifetime_ms,
    )?;
    let roots =
        TrustedRoots::from_pem(&backup.roots_pem())?.context("the backup holds no root certificate")?;
    Ok(PreparedRestore {
        snapshot: state.to_snapshot()?,
        index: state.index(),
        credentials: Credentials::new(roots, certificate, key)?,
        outcome: RestoreOutcome {
            address,
            token: reusable_token(&authority, &restored, Role::Worker),
            warnings: warnings(&backup, &restored),
        },
    })
}

/// Returns the node of this host's agent, or a new node if the host has no agent membership.
fn own_node(
    identity_store: &IdentityStore,
    state: &State,
    backup: &Cluster,
    now: Timestamp,
) -> anyhow::Result<Node> {
    let Some(membership) = identity_store.dir.membership(identity_store.machine)? else {
        return Ok(first_node(
            identity_store,
            IdSource::from_entropy(rand::random()).node(now),
        ));
    };
    let agent_node = membership
        .node
        .filter(|_| membership.cluster == backup.id)
        .and_then(|id| state.node(id));
    agent_node.map(|node| Node::clone(node)).ok_or_else(|| {
        anyhow!("this host's agent is not a node in the backup: restore on another host, or run `shoal-agent leave --force` first")
    })
}

/// Returns the changes that make `local_node` the only manager and mark the connected nodes as down.
fn replace_managers(state: &State, local_node: Node, now: Timestamp) -> Transaction {
    let mut transaction = Transaction::new();
    for node in state.nodes() {
        if node.id != local_node.id && node.plan.keys.manager.is_some() {
            transaction.put(demoted(node));
        }
        if matches!(node.status.state, NodeState::Ready | NodeState::EngineDown) {
            let status = Box::new(NodeStatus {
                state: NodeState::Down,
                since: now,
                reason: Some(Reason::Other(
                    "it has not reconnected since the restore".to_owned(),
                )),
                ..node.status.clone()
            });
            transaction.change(Change::NodeStatus {
                node: node.id,
                status,
            });
        }
    }
    transaction.put(local_node);
    transaction
}

/// Returns the cluster object after the restore: a new incarnation, with scheduling paused.
fn restored_cluster(state: &State, backup: &Cluster, backup_at: Timestamp, now: Timestamp) -> Cluster {
    // The gap is the period whose log entries are lost. An earlier gap that is still open is extended.
    let since = match backup.recovery {
        Some(Recovery::Gap { since, .. }) => since,
        Some(Recovery::Purged) | None => state.newest_time(),
    };
    // The hosts' firewalls do not apply to published ports below this level, and no port that served may close.
    let mut firewall_bypass = backup.spec.firewall_bypass.clone();
    if backup.level < level::FIFTH {
        firewall_bypass.0.extend(
            published_ports(state)
                .iter()
                .map(|port| (port.protocol, port.published_port)),
        );
    }
    // A timestamp exceeds every generation that the lost cluster has reached since the backup.
    let generation = now.as_ms();
    Cluster {
        tokens: TokenGenerations {
            worker: generation,
            manager: generation,
            operator: generation,
        },
        one_use_tokens: Vec::new(),
        operator_review: Some(OperatorReview {
            since: now,
            confirmed: Default::default(),
        }),
        // The incarnation orders the histories of a cluster, and agents follow the highest. A timestamp is
        // higher than that of any recovery or earlier restore of this backup.
        incarnation: now.as_ms().max(backup.incarnation + 1),
        level: LEVEL,
        // The old managers may still be running and creating tasks. `shoal cluster resume` closes the gap.
        recovery: Some(Recovery::Gap {
            since,
            until: Timestamp::from_ms(u64::MAX),
        }),
        restore: Some(Restore {
            backup_at,
            restored_at: now,
            paused: true,
        }),
        spec: ClusterSpec {
            // The nodes may run images that the backup does not reference.
            prune_images: false,
            firewall_bypass,
            ..backup.spec.clone()
        },
        ..backup.clone()
    }
}

fn warnings(backup: &Cluster, restored: &Cluster) -> Vec<String> {
    let level = (backup.level < LEVEL).then(|| {
        format!(
            "the restore raises the cluster from level {} to {LEVEL}, so older managers cannot join it",
            backup.level
        )
    });
    let autolock = backup.autolock.key.as_ref().map(|_| {
        "autolock is on, with the unlock key from the time of the backup: `shoal cluster unlock-key` prints it".to_owned()
    });
    let bypass = &restored.spec.firewall_bypass;
    let ports = (*bypass != backup.spec.firewall_bypass).then(|| {
        format!("these ports stay open past the hosts' firewalls: {bypass}; `shoal network doctor` shows how to end that")
    });
    level.into_iter().chain(autolock).chain(ports).collect()
}

//! The housekeeping controller. It demotes managers, removes drained nodes, ends the drains of rebooted ones, drives stack
//! deployments and removals, advances root CA rotation, and garbage-collects unused blobs and expired tokens.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::anyhow;
use shoal_core::controllers::encryption;
use shoal_core::controllers::housekeeping::{
    DepartureStep, collect_garbage, demoted, departure_step, has_given_notice, is_ready_for_deletion,
};
use shoal_core::controllers::stack_outcome::reconcile_stack_with_proxies;
use shoal_core::seen::Seen;
use shoal_core::state::predicates::is_lost;
use shoal_core::state::{Proposal, State, Transaction};
use shoal_proto::id::NodeId;
use shoal_proto::object::Actor;
use shoal_proto::object::node::Node;
use shoal_proto::object::reboot::returned_node;
use shoal_proto::object::stack::DeployState;
use shoal_proto::time::Timestamp;

use super::ControllerContext;
use crate::ca::rotation;
use crate::clock::system_now;
use crate::commit::Store;
use crate::names::with_names;
use crate::state_machine::new_cause;

/// Interval between passes while the state does not change. Blobs and tokens expire with time alone.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The same during a deploy, the removal of a node or a pending encryption, which also depend on time and on reports.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between passes. A pass visits every node and stack, so a burst of writes is handled in
/// one.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
/// Retry delay after a failed pass.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of consecutive failed passes that degrades the manager.
const LASTING_FAILURES: u32 = 60;

pub(super) async fn run(ControllerContext { store, .. }: ControllerContext) {
    let mut applied = store.machine.applied();
    let (mut last_error, mut failures) = (String::new(), 0);
    loop {
        applied.mark_unchanged();
        if let Err(error) = run_pass(&store, &store.state()).await {
            // Log a persistent error only once.
            let error = error.to_string();
            if error != last_error {
                tracing::warn!(error, "housekeeping failed; retrying");
                last_error = error;
            }
            failures += 1;
            if failures >= LASTING_FAILURES {
                store
                    .leader
                    .supervisor()
                    .record("housekeeping failed repeatedly".to_owned());
            }
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        last_error.clear();
        failures = 0;
        tokio::time::sleep(MIN_INTERVAL).await;
        let interval = if depends_on_time(&store.state()) {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        tokio::time::timeout(interval, applied.changed()).await.ok();
    }
}

/// Returns whether a node's deletion waits for its proxy, which first gives notice and then finishes its requests.
fn awaits_proxy(store: &Store, state: &State, node: &Node, now: Timestamp) -> bool {
    let is_serving = |seen: &mut Seen, _| seen.proxy(node.id).is_some_and(|report| report.is_serving);
    is_ready_for_deletion(state, node)
        && !is_lost(node)
        && state.has_routes()
        && state.is_ingress_node(node)
        && (!has_given_notice(node, now) || store.leader.with_seen(is_serving) == Some(true))
}

fn depends_on_time(state: &State) -> bool {
    let mut outcomes = state
        .stacks()
        .filter_map(|stack| stack.revisions.last()?.outcome.as_ref());
    outcomes.any(|outcome| outcome.state == DeployState::InProgress)
        || state.nodes().any(|node| node.plan.removing_since.is_some())
        || state
            .cluster()
            .is_some_and(|cluster| cluster.pending_encryption().is_some())
}

/// Runs one pass. A failed job, such as a demotion that would lose quorum, does not block the others.
async fn run_pass(store: &Store, state: &State) -> anyhow::Result<()> {
    let mut results = Vec::new();
    let (members, now) = (store.raft.members(), store.leader.now());
    let raft_ids: BTreeMap<NodeId, u64> = members
        .all()
        .filter_map(|member| Some((member.node.parse().ok()?, member.raft_id)))
        .collect();
    for node in state
        .nodes()
        .filter(|node| !awaits_proxy(store, state, node, now))
    {
        results.push(
            match departure_step(state, node, raft_ids.get(&node.id).copied(), now) {
                Some(DepartureStep::Demote { raft_id }) => demote(store, node, raft_id).await,
                Some(DepartureStep::Delete(transaction)) => {
                    propose(store, transaction, &format!("node rm {}", node.name())).await
                }
                None => continue,
            },
        );
    }
    for node in state.nodes() {
        if let Some(returned) = returned_node(node) {
            let mut transaction = Transaction::new();
            transaction.put(returned);
            results.push(propose(store, transaction, &format!("node reboot {}", node.name())).await);
        }
    }
    if !state.is_paused() {
        results.push(reconcile_stacks(store, state).await);
    }
    if let Some(cluster) = rotation::advance(state) {
        let mut transaction = Transaction::new();
        transaction.put(cluster);
        results.push(propose(store, transaction, "cluster ca --rotate").await);
    }
    if let Some(Some(cluster)) = store.leader.with_seen(|seen, _| encryption::advance(state, seen)) {
        let mut transaction = Transaction::new();
        transaction.put(cluster);
        results.push(propose(store, transaction, "start of encryption between nodes").await);
    }
    let garbage = collect_garbage(state, now, system_now());
    if !garbage.is_empty() {
        results.push(propose(store, garbage, "garbage collection").await);
    }
    let errors = results.into_iter().filter_map(Result::err);
    let errors: Vec<String> = errors.map(|error| error.to_string()).collect();
    if errors.is_empty() {
        return Ok(());
    }
    Err(anyhow!(with_names(state, &errors.join("; "))))
}

/// Drives each stack deployment and removal to completion, even if the client that started it has
/// disconnected.
async fn reconcile_stacks(store: &Store, state: &State) -> anyhow::Result<()> {
    let seen = store.leader.with_seen(|seen, _| seen.clone());
    for stack in state.stacks() {
        let now = store.leader.now();
        if let Some((transaction, action)) =
            store.with_ids(|ids| reconcile_stack_with_proxies(state, seen.as_ref(), ids, now, stack))
        {
            propose(store, transaction, &action).await?;
        }
    }
    Ok(())
}

async fn demote(store: &Store, node: &Node, raft_id: Option<u64>) -> anyhow::Result<()> {
    if let Some(raft_id) = raft_id {
        // This fails if leadership was transferred, or the removal would lose quorum. The next pass retries.
        let removed = store.raft.ensure_removed(raft_id).await;
        removed.map_err(|error| anyhow!("cannot demote node {}: {error}", node.id))?;
    }
    let mut transaction = Transaction::new();
    transaction.put(demoted(node));
    propose(store, transaction, &format!("node demote {}", node.name())).await
}

/// Proposes a transaction. A conflict is not an error, because the next pass sees the new state.
async fn propose(store: &Store, transaction: Transaction, action: &str) -> anyhow::Result<()> {
    let proposal = Proposal::new(
        store.leader.now(),
        new_cause(Actor::Leader, action),
        vec![transaction],
    );
    let reply = store.queue.propose(None, proposal).await;
    reply.map(drop).map_err(|status| anyhow!("{}", status.message()))
}

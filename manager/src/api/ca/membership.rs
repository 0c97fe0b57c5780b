//! Handles `JoinRaft` and `LeaveRaft`, which a manager calls on the leader to enter or leave the Raft group.
//!
//! Both change the Raft membership first and the node's plan second, so retrying the request repairs a crash
//! between the two steps. The plan is the node's configuration in the cluster state, including its role.

use std::sync::Arc;
use std::time::Duration;

use shoal_core::controllers::housekeeping;
use shoal_core::state::{State, Transaction};
use shoal_identity::Caller;
use shoal_proto::id::NodeId;
use shoal_proto::object::node::{ManagerMembership, Node, NodeRole};
use shoal_proto::wire;
use tonic::Status;

use super::{ATTEMPTS_MAX, CaService, is_conflict, now};
use crate::ca::AdmissionError;
use crate::raft::{MembershipError, RaftMember};

/// Time limit for a new manager to catch up with the Raft log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

impl CaService {
    /// Handles `JoinRaft`: makes the caller a Raft voter, then records the membership in its node's plan.
    pub(super) async fn admit_manager(
        &self,
        caller: &Caller,
        request: &wire::JoinRaftRequest,
    ) -> Result<(), Status> {
        let node = caller.node()?;
        let manager = RaftMember {
            raft_id: request.raft_id,
            node: node.to_string(),
            address: request.advertise.clone(),
        };
        request.advertise.parse::<std::net::SocketAddr>().map_err(|_| {
            Status::invalid_argument(format!("{:?} is not an address with a port", request.advertise))
        })?;
        let state = self.store.state();
        let plan = state
            .node(node)
            .map(|node| node.plan.clone())
            .ok_or(AdmissionError::NodeRemoved(node))?;
        if plan.desired_role != NodeRole::Manager {
            return Err(Status::failed_precondition(format!(
                "node {node} is being demoted"
            )));
        }
        self.ensure_voter(manager).await?;
        let membership = ManagerMembership {
            raft_id: request.raft_id,
            addr: request.advertise.clone(),
        };
        if plan.role == NodeRole::Manager && plan.manager.as_ref() == Some(&membership) {
            return Ok(());
        }
        self.write_node(caller, node, "manager join", |transaction, _, node| {
            let mut node = Node::clone(node);
            node.plan.role = NodeRole::Manager;
            node.plan.manager = Some(membership.clone());
            transaction.put(node);
        })
        .await
    }

    /// Makes `manager` a Raft voter, or updates its address if it already is one.
    async fn ensure_voter(&self, manager: RaftMember) -> Result<(), MembershipError> {
        let raft = &self.store.raft;
        let members = raft.members();
        let is_voter = members.voter(manager.raft_id).is_some();
        match members.of_node(&manager.node) {
            Some(member) if member.raft_id != manager.raft_id => {
                // The node joins with a new Raft id and an empty log, so its previous member is gone.
                // Removing that member ensures that a join which restarted after a lost response is not
                // blocked forever by its first attempt.
                raft.remove_manager(member.raft_id).await?;
                raft.add_manager(manager, CATCH_UP_TIMEOUT).await
            }
            Some(member) if is_voter && member.address != manager.address => {
                raft.update_address(manager).await
            }
            _ => raft.add_manager(manager, CATCH_UP_TIMEOUT).await,
        }
    }

    /// Handles `LeaveRaft`: removes the caller from Raft, then demotes or deletes its node.
    pub(super) async fn release_manager(&self, caller: &Caller) -> Result<(), Status> {
        let id = caller.node()?;
        if self.store.state().node(id).is_none() {
            return Err(AdmissionError::NodeRemoved(id).into());
        }
        if let Some(member) = self.store.raft.members().of_node(&id.to_string()) {
            self.store.raft.ensure_removed(member.raft_id).await?;
        }
        self.write_node(caller, id, "manager leave", |transaction, state, node| {
            if node.plan.keys.agent.is_none() {
                // Without an agent, the host has no Shoal daemon left, so the node is deleted.
                housekeeping::delete_node(transaction, state, node, now(state));
                return;
            }
            transaction.put(housekeeping::demoted(node));
        })
        .await
    }

    /// Commits the changes that `change` makes for a node, and retries on conflicts.
    async fn write_node(
        &self,
        caller: &Caller,
        id: NodeId,
        action: &str,
        change: impl Fn(&mut Transaction, &State, &Arc<Node>),
    ) -> Result<(), Status> {
        let mut attempt = 1;
        loop {
            let state = self.store.state();
            let node = state.node(id).ok_or(AdmissionError::NodeRemoved(id))?;
            let mut transaction = Transaction::new();
            change(&mut transaction, &state, node);
            match self.propose_for(caller, action, transaction).await {
                Err(status) if is_conflict(&status) && attempt < ATTEMPTS_MAX => attempt += 1,
                other => return other,
            }
        }
    }
}

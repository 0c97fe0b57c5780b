//! Raft membership changes and leadership transfer.
//!
//! - **Adding.** A manager joins as a learner. It becomes a voter if it catches up within 60 s and responds within the
//!   heartbeat timeout. A slower voter would raise the quorum without ever counting towards it.
//! - **Removing.** The leader probes every voter, and rejects a removal that would leave no reachable quorum. To remove
//!   itself, it first transfers the leadership.
//! - **Raft ids** are random and never reused. A manager that has lost its data joins as a new member.
//!
//! A leader also transfers the leadership when it shuts down, and when no other manager can connect to it. Raft would
//! keep such a leader, although agents and forwarded requests cannot reach it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::rt::WatchReceiver;
use tokio::time::{Instant, sleep, timeout};

use super::error::MembershipError;
use super::handle::RaftHandle;
use super::transport::latency::SAMPLES;
use super::types::{RaftMember, Types};

/// Maximum number of voters. More would slow down every write without a practical gain in fault tolerance.
pub const MAX_MANAGERS: usize = 7;

/// Timeout for committing a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for the first response of a new manager. A firewall that drops the connection must not cost a full catch-up.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval for polling a learner's replication progress.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Retry interval for a membership change while an earlier one is in progress.
const CHANGE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The members of the Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftMembers {
    /// The voting members, sorted by Raft id.
    pub voters: Vec<RaftMember>,
    /// The non-voting members that are still catching up.
    pub learners: Vec<RaftMember>,
}

impl RaftMembers {
    /// Returns the voter or learner that runs on `node`.
    pub fn of_node(&self, node: &str) -> Option<&RaftMember> {
        self.all().find(|member| member.node == node)
    }

    /// Returns the voters, then the learners.
    pub fn all(&self) -> impl Iterator<Item = &RaftMember> {
        self.voters.iter().chain(&self.learners)
    }

    pub fn voter(&self, raft_id: u64) -> Option<&RaftMember> {
        self.voters.iter().find(|member| member.raft_id == raft_id)
    }
}

type ChangeResult = Result<(), RaftError<Types, ClientWriteError<Types>>>;

impl RaftHandle {
    /// Returns this manager's view of the membership.
    pub fn members(&self) -> RaftMembers {
        let metrics = self.inner.raft.metrics();
        let stored = metrics.borrow_watched().membership_config.clone();
        let membership = stored.membership();
        let member_with_id = |id: u64| membership.get_node(&id).cloned();
        RaftMembers {
            voters: membership.voter_ids().filter_map(member_with_id).collect(),
            learners: membership
                .non_write_voter_ids()
                .filter_map(member_with_id)
                .collect(),
        }
    }

    /// Calls `map` for each voter, in the order of their Raft ids. Unlike [`Self::members`], it copies no member.
    pub(crate) fn map_voters<T>(&self, map: impl Fn(&RaftMember) -> T) -> Vec<T> {
        let stored = self
            .inner
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        let membership = stored.membership();
        let is_voter = |id| {
            membership
                .get_joint_config()
                .iter()
                .any(|voters| voters.contains(id))
        };
        membership
            .nodes()
            .filter(|(id, _)| is_voter(*id))
            .map(|(_, member)| map(member))
            .collect()
    }

    /// Returns the `host:port` of each voter.
    pub(crate) fn voter_addresses(&self) -> Vec<String> {
        self.map_voters(|voter| voter.address.clone())
    }

    /// Adds a manager that was started with an empty log, first as a learner and then, once it has caught up,
    /// as a voter.
    ///
    /// The learner is removed again if it does not catch up within `catch_up_timeout` or its round trip is
    /// over the limit. The call is idempotent.
    pub async fn add_manager(
        &self,
        manager: RaftMember,
        catch_up_timeout: Duration,
    ) -> Result<(), MembershipError> {
        let _guard = self.inner.membership_lock.lock().await;
        self.require_leader()?;
        let members = self.members();
        if members.voters.contains(&manager) {
            return Ok(());
        }
        validate_addition(&members, &manager)?;
        if !self
            .wait_for_greeting(&manager, catch_up_timeout.min(CONTACT_TIMEOUT))
            .await
        {
            return Err(MembershipError::Unreachable(manager));
        }
        self.change_membership(ChangeMembers::AddNodes(BTreeMap::from([(
            manager.raft_id,
            manager.clone(),
        )])))
        .await?;
        if let Err(error) = self.check_learner(&manager, catch_up_timeout).await {
            self.change_membership(ChangeMembers::RemoveNodes(BTreeSet::from([manager.raft_id])))
                .await?;
            return Err(error);
        }
        self.change_membership(ChangeMembers::AddVoterIds(BTreeSet::from([manager.raft_id])))
            .await
    }

    /// Returns whether a new manager responds within `limit`.
    async fn wait_for_greeting(&self, manager: &RaftMember, limit: Duration) -> bool {
        let greeted = async {
            while !self.greet(manager).await {
                sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(limit, greeted).await.is_ok()
    }

    // Waits for the learner to catch up, then checks its round trip. A voter with heartbeats that time out
    // would raise the quorum size without ever counting towards it.
    async fn check_learner(
        &self,
        learner: &RaftMember,
        catch_up_timeout: Duration,
    ) -> Result<(), MembershipError> {
        self.wait_for_catch_up(learner, catch_up_timeout).await?;
        let round_trips = &self.inner.links.round_trips;
        // Each `greet` is a ping that records a round-trip sample. One fast sample is enough.
        for _ in 0..2 * SAMPLES {
            if self.greet(learner).await && round_trips.is_fast(learner) {
                return Ok(());
            }
        }
        Err(MembershipError::TooSlow(round_trips.slow(learner)))
    }

    /// Removes a manager permanently. Fails if the remaining reachable voters would not form a quorum.
    ///
    /// To remove itself, a leader transfers the leadership and returns `NotLeader`. The caller then repeats
    /// the request on the new leader.
    pub async fn remove_manager(&self, raft_id: u64) -> Result<(), MembershipError> {
        let _guard = self.inner.membership_lock.lock().await;
        self.require_leader()?;
        let members = self.members();
        if members.learners.iter().any(|member| member.raft_id == raft_id) {
            return self
                .change_membership(ChangeMembers::RemoveNodes(BTreeSet::from([raft_id])))
                .await;
        }
        let leaving = members.voter(raft_id).ok_or(MembershipError::Unknown(raft_id))?;
        validate_removal(leaving, &self.probe_voters(&members).await)?;
        if raft_id == self.inner.me {
            let next = self.step_down().await;
            return Err(MembershipError::NotLeader { leader: next });
        }
        self.change_membership(ChangeMembers::RemoveVoters(BTreeSet::from([raft_id])))
            .await
    }

    /// Like [`Self::remove_manager`], but succeeds if the manager is not a member.
    pub(crate) async fn ensure_removed(&self, raft_id: u64) -> Result<(), MembershipError> {
        match self.remove_manager(raft_id).await {
            Err(MembershipError::Unknown(_)) => Ok(()),
            result => result,
        }
    }

    /// Checks that removing a manager would leave a reachable quorum.
    pub async fn check_removal(&self, raft_id: u64) -> Result<(), MembershipError> {
        let members = self.members();
        let Some(leaving) = members.voter(raft_id) else {
            return Ok(());
        };
        validate_removal(leaving, &self.probe_voters(&members).await)
    }

    // Probes every voter and returns whether each responded. Cached reachability would miss a manager that
    // has just stopped, and a membership change without a quorum blocks all writes until that manager
    // returns. A stalled follower would block them too.
    async fn probe_voters<'m>(&self, members: &'m RaftMembers) -> Vec<(&'m RaftMember, bool)> {
        let probes = members.voters.iter().map(|member| async move {
            (
                member,
                self.stalled_for(member.raft_id).is_none() && self.probe(member).await,
            )
        });
        futures::future::join_all(probes).await
    }

    /// Probes every voter and learner, and returns the node ids of those that do not respond.
    pub(crate) async fn unresponsive_nodes(&self) -> Vec<String> {
        let members: Vec<RaftMember> = self.members().all().cloned().collect();
        let responses = futures::future::join_all(members.iter().map(|member| self.probe(member))).await;
        let unresponsive = members
            .into_iter()
            .zip(responses)
            .filter(|(_, responded)| !responded);
        unresponsive.map(|(member, _)| member.node).collect()
    }

    // Tries twice, because a healthy manager on a busy machine may miss the first request.
    async fn probe(&self, member: &RaftMember) -> bool {
        member.raft_id == self.inner.me || self.greet(member).await || self.greet(member).await
    }

    pub async fn update_address(&self, manager: RaftMember) -> Result<(), MembershipError> {
        let _guard = self.inner.membership_lock.lock().await;
        self.require_leader()?;
        let members = self.members();
        match members.all().find(|member| member.raft_id == manager.raft_id) {
            None => Err(MembershipError::Unknown(manager.raft_id)),
            Some(existing) if existing.node != manager.node => Err(MembershipError::Conflict(format!(
                "manager {} is node {}, not node {}",
                manager.raft_id, existing.node, manager.node
            ))),
            Some(existing) if *existing == manager => Ok(()),
            Some(_) => {
                self.change_membership(ChangeMembers::SetNodes(BTreeMap::from([(
                    manager.raft_id,
                    manager,
                )])))
                .await
            }
        }
    }

    /// Transfers the leadership to another voter and waits until it leads.
    pub async fn transfer_leader(&self, to: u64) -> Result<(), MembershipError> {
        self.require_leader()?;
        if to == self.inner.me {
            return Ok(());
        }
        if self.members().voter(to).is_none() {
            return Err(MembershipError::Unknown(to));
        }
        self.inner
            .raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|e| MembershipError::Failed(e.to_string()))?;
        let mut leadership = self.leadership();
        let transferred =
            leadership.wait_for(|current| current.leader.as_ref().is_some_and(|member| member.raft_id == to));
        match timeout(TRANSFER_TIMEOUT, transferred).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(MembershipError::Failed(format!(
                "manager {to} did not take over within {TRANSFER_TIMEOUT:?}"
            ))),
        }
    }

    /// Transfers the leadership to a reachable voter with disk space and a right clock, trying the most up-to-date
    /// first. Returns the new leader.
    pub(crate) async fn step_down(&self) -> Option<RaftMember> {
        let metrics = self.metrics();
        let mut others = self.members().voters;
        others.retain(|member| member.raft_id != self.inner.me);
        others.retain(|member| self.is_reachable(member.raft_id) && !self.is_disk_full(member.raft_id));
        others.retain(|member| self.clock_error_ms(member.raft_id).is_none());
        others.sort_by_key(|member| std::cmp::Reverse(metrics.matched.get(&member.raft_id)));
        for next in others {
            match self.transfer_leader(next.raft_id).await {
                Ok(()) => return Some(next),
                Err(error) => tracing::warn!(to = %next, %error, "failed to transfer leadership"),
            }
        }
        None
    }

    fn require_leader(&self) -> Result<(), MembershipError> {
        let leadership = self.current_leadership();
        if leadership.is_ready_leader() {
            Ok(())
        } else {
            Err(MembershipError::NotLeader {
                leader: leadership.leader,
            })
        }
    }

    // Commits a membership change, retrying while another is in progress. Right after an election, the
    // current membership may not be committed yet.
    async fn change_membership(&self, change: ChangeMembers<u64, RaftMember>) -> Result<(), MembershipError> {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let changing = self.inner.raft.change_membership(change.clone(), false);
            let timed_out = |_| MembershipError::Failed(format!("timed out after {CHANGE_TIMEOUT:?}"));
            let changed = timeout(CHANGE_TIMEOUT, changing).await.map_err(timed_out)?;
            if let Ok(response) = &changed {
                // openraft responds before it publishes the metrics from which `members` reads.
                let wait = self.inner.raft.wait(Some(CHANGE_TIMEOUT));
                wait.applied_index_at_least(Some(response.log_id.index), "membership")
                    .await
                    .ok();
            }
            match retry_reason(changed.map(drop))? {
                None => return Ok(()),
                Some(reason) if Instant::now() >= deadline => return Err(MembershipError::Failed(reason)),
                Some(_) => sleep(CHANGE_RETRY_INTERVAL).await,
            }
        }
    }

    /// Waits until a learner has every entry that the log has now.
    async fn wait_for_catch_up(
        &self,
        learner: &RaftMember,
        catch_up_timeout: Duration,
    ) -> Result<(), MembershipError> {
        let deadline = Instant::now() + catch_up_timeout;
        let goal = self.metrics().last_index;
        loop {
            let matched = self.metrics().matched.get(&learner.raft_id).copied();
            if matched.is_some() && matched >= goal {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let matched = matched.map_or("no entry".into(), |index| format!("entry {index}"));
                return Err(MembershipError::NotCaughtUp {
                    manager: learner.clone(),
                    waited: catch_up_timeout,
                    reason: format!("last replicated: {matched} of {}", goal.unwrap_or(0)),
                });
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    }
}

// Classifies the result of a membership change. `Ok(Some(reason))` means that the change should be retried.
fn retry_reason(changed: ChangeResult) -> Result<Option<String>, MembershipError> {
    let error = match changed {
        Ok(()) => return Ok(None),
        Err(RaftError::APIError(error)) => error,
        Err(fatal) => return Err(MembershipError::Failed(fatal.to_string())),
    };
    match error {
        ClientWriteError::ForwardToLeader(forward) | ClientWriteError::LogEntryDiscarded(forward) => {
            match forward.leader_node {
                // No other leader is known: this leader is waiting for the first responses of its term.
                None => Ok(Some("no quorum".into())),
                leader => Err(MembershipError::NotLeader { leader }),
            }
        }
        ClientWriteError::ChangeMembershipError(
            e @ (ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)),
        ) => Ok(Some(e.to_string())),
        other => Err(MembershipError::Failed(other.to_string())),
    }
}

fn validate_addition(members: &RaftMembers, new: &RaftMember) -> Result<(), MembershipError> {
    for existing in members.all() {
        if existing.raft_id == new.raft_id && existing != new {
            return Err(MembershipError::Conflict(format!(
                "cannot add {new}: raft id {} already belongs to {existing}",
                new.raft_id
            )));
        }
        if existing.node == new.node && existing.raft_id != new.raft_id {
            return Err(MembershipError::Conflict(format!(
                "node {} is already a manager with raft id {} and a different log; remove that manager \
                 first",
                new.node, existing.raft_id
            )));
        }
    }
    if members.voters.len() >= MAX_MANAGERS {
        return Err(MembershipError::Conflict(format!(
            "the cluster has reached the limit of {MAX_MANAGERS} managers"
        )));
    }
    Ok(())
}

/// Checks that a reachable quorum remains without `leaving`. `voters` pairs each voter with whether it is
/// reachable.
fn validate_removal(leaving: &RaftMember, voters: &[(&RaftMember, bool)]) -> Result<(), MembershipError> {
    let reject = |message: String| Err(MembershipError::WouldLoseQuorum(message));
    let total = voters.len();
    if total == 1 {
        return reject(format!("cannot remove {}: it is the only manager", leaving.node));
    }
    let counts_for_quorum =
        |(manager, reachable): &&(&RaftMember, bool)| *reachable && manager.raft_id != leaving.raft_id;
    let remaining = voters.iter().filter(counts_for_quorum).count();
    // A majority of the `total - 1` voters that remain.
    let needed = (total - 1) / 2 + 1;
    if remaining < needed {
        let unreachable: Vec<String> = voters
            .iter()
            .filter(|(_, reachable)| !reachable)
            .map(|(member, _)| member.node.clone())
            .collect();
        return reject(format!(
            "removing {} would lose quorum ({remaining} of {} managers reachable); restore or remove {} first",
            leaving.node,
            total - 1,
            unreachable.join(", ")
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manager(raft_id: u64) -> RaftMember {
        RaftMember {
            raft_id,
            node: format!("n{raft_id}"),
            address: format!("h{raft_id}:1"),
        }
    }

    /// Validates the removal of a Raft id from the voters 1, 2, ..., whose reachability `reachable` lists.
    fn try_removal(leaving: u64, reachable: &[bool]) -> Result<(), String> {
        let all: Vec<RaftMember> = (1..=reachable.len() as u64).map(manager).collect();
        let voters: Vec<(&RaftMember, bool)> = all.iter().zip(reachable.iter().copied()).collect();
        validate_removal(&manager(leaving), &voters).map_err(|e| e.to_string())
    }

    #[test]
    fn rejects_a_removal_that_loses_quorum() {
        assert!(try_removal(1, &[true]).unwrap_err().contains("only manager"));
        let message = try_removal(2, &[true, true, false]).unwrap_err();
        assert!(
            message.contains("would lose quorum (1 of 2 managers reachable)"),
            "{message}"
        );
        assert!(message.contains("restore or remove n3 first"), "{message}");
        assert!(try_removal(2, &[true, true, false, false, true]).is_err());
    }

    #[test]
    fn allows_a_removal_that_keeps_quorum() {
        assert_eq!(try_removal(3, &[true, true, false]), Ok(()));
        assert_eq!(try_removal(2, &[true, true]), Ok(()));
        assert_eq!(try_removal(2, &[true, false]), Ok(()));
        assert_eq!(try_removal(1, &[true, true, true, true, false]), Ok(()));
    }

    #[test]
    fn rejects_a_conflicting_raft_id_or_node() {
        let members = RaftMembers {
            voters: vec![manager(1), manager(2)],
            learners: vec![],
        };
        assert!(validate_addition(&members, &manager(3)).is_ok());
        let same_id = RaftMember {
            node: "other".into(),
            ..manager(2)
        };
        assert!(validate_addition(&members, &same_id).is_err());
        let same_node = RaftMember {
            raft_id: 9,
            ..manager(2)
        };
        let message = validate_addition(&members, &same_node).unwrap_err().to_string();
        assert!(
            message.contains("node n2 is already a manager with raft id 2"),
            "{message}"
        );
    }
}

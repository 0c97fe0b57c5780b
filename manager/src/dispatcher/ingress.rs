//! The configuration that the sessions send to the ingress proxies, and the proxies' reports.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use shoal_core::controllers::housekeeping::{has_given_notice, is_ready_for_deletion};
use shoal_core::dispatcher::ingress::{changes_access, configuration, lost_restrictions};
use shoal_core::state::State;
use shoal_proto::id::{NodeId, SessionId};
use shoal_proto::ingress::{IngressReport, IngressUpdate};
use shoal_proto::object::node::{Node, NodeState};
use tokio::time::{Instant, sleep};

use crate::commit::WriteOutcome;
use crate::leader::LeaderHandle;

/// The longest time for which a write waits for the proxies.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIRM_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Proxies {
    leader: LeaderHandle,
    /// The configuration of a node without a proxy.
    off: Arc<IngressUpdate>,
    /// The newest configuration, which all sessions share, and the state for which it holds.
    newest: Mutex<Option<(Arc<State>, Arc<IngressUpdate>)>>,
}

impl Proxies {
    pub(super) fn new(leader: LeaderHandle) -> Self {
        Self {
            leader,
            off: Arc::default(),
            newest: Mutex::default(),
        }
    }

    /// Returns the node's configuration for `state` or a later state. An unchanged one is usually the same allocation.
    pub(super) fn configuration(&self, state: &Arc<State>, node: NodeId) -> Arc<IngressUpdate> {
        let is_selected = |node: &&Arc<Node>| state.has_routes() && state.is_ingress_node(node);
        let Some(node) = state.node(node).filter(is_selected) else {
            return self.off.clone();
        };
        if is_ready_for_deletion(state, node) && has_given_notice(node, self.leader.now()) {
            return self.off.clone();
        }
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let (basis, shared) = newest.get_or_insert_with(|| (state.clone(), Arc::new(configuration(state))));
        if state.index() > basis.index() {
            let computed = state.ingress_changed_since(basis).then(|| configuration(state));
            if let Some(changed) = computed.filter(|computed| *computed != **shared) {
                *shared = Arc::new(changed);
            }
            *basis = state.clone();
        }
        if node.plan.removing_since.is_some() {
            return Arc::new(IngressUpdate {
                is_leaving: true,
                ..IngressUpdate::clone(shared)
            });
        }
        shared.clone()
    }

    /// Waits until the proxies follow the settings, `allow` lists and passwords that a write has changed. Returns a warning for each
    /// proxy that may not, and for each restriction that the write has removed.
    pub(crate) async fn confirm_access(&self, before: &State, write: &WriteOutcome) -> Vec<String> {
        let after = &write.state;
        if !after.has_routes() || !after.ingress_changed_since(before) {
            return Vec::new();
        }
        let mut warnings = lost_restrictions(before, after);
        if !changes_access(before, after) {
            return warnings;
        }
        let is_behind = |node: &&Arc<Node>| {
            let applied = self
                .leader
                .with_seen(|seen, _| Some(seen.node(node.id)?.applied_index));
            applied.flatten().is_none_or(|index| index < write.index)
        };
        let behind = || after.ingress_nodes().filter(is_behind);
        let deadline = Instant::now() + CONFIRM_TIMEOUT;
        while Instant::now() < deadline && behind().any(|node| node.status.state == NodeState::Ready) {
            sleep(CONFIRM_INTERVAL).await;
        }
        let warning = |node: &Arc<Node>| {
            format!(
                "the proxy of node {} has not confirmed the change, and may use the old rules: see `shoal ingress status`",
                node.name()
            )
        };
        warnings.extend(behind().map(warning));
        warnings
    }

    /// Ignores a node without a proxy, which could otherwise abort releases.
    pub(super) fn record(&self, state: &State, node: NodeId, session: SessionId, mut report: IngressReport) {
        if !state.node(node).is_some_and(|node| state.is_ingress_node(node)) {
            report = IngressReport::default();
        }
        let has_responses = !report.responses.is_empty();
        let _superseded = self
            .leader
            .with_seen(|seen, _| seen.set_proxy(state, node, session, report));
        if has_responses {
            self.leader.wake();
        }
    }

    pub(crate) fn is_serving(&self, node: NodeId) -> bool {
        self.has_reported(node, |report| report.is_serving)
    }

    pub(crate) fn serves_challenge(&self, node: NodeId, token: &str) -> bool {
        self.has_reported(node, |report| {
            report.challenges.iter().any(|served| served == token)
        })
    }

    fn has_reported(&self, node: NodeId, holds: impl FnOnce(&IngressReport) -> bool) -> bool {
        self.leader
            .with_seen(|seen, _| seen.proxy(node).is_some_and(holds))
            == Some(true)
    }
}

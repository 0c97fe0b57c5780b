//! The configuration that the sessions send to the ingress proxies, and the proxies' reports.

use std::sync::{Arc, Mutex, PoisonError};

use shoal_core::dispatcher::ingress::configuration;
use shoal_core::state::State;
use shoal_proto::id::{NodeId, SessionId};
use shoal_proto::ingress::{IngressReport, IngressUpdate};

use crate::leader::LeaderHandle;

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

    /// Returns the node's configuration for `state` or a later state. An unchanged one is the same allocation.
    pub(super) fn configuration(&self, state: &Arc<State>, node: NodeId) -> Arc<IngressUpdate> {
        if !state.has_routes() || !state.node(node).is_some_and(|node| state.is_ingress_node(node)) {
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
        shared.clone()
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

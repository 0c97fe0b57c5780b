//! Tests of the certificate authority. This file holds their fixture.

mod admission;
mod membership;
mod rate_limit;
mod signing;
mod tokens;

use std::collections::BTreeMap;

use shoal_core::ids::IdSource;
use shoal_core::state::{Proposal, State, Transaction};
use shoal_identity::{Identity, JoinToken, Role};
use shoal_proto::digest::Digest;
use shoal_proto::object::Cause;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::time::Timestamp;

use super::{AdmissionError, AdmissionRequest, Authority, admit, reusable_token};

const NOW: Timestamp = Timestamp::from_ms(1_800_000_000_000);
const DAY_MS: u64 = 24 * 3_600_000;

/// A cluster state with its root CA, without Raft.
struct CaFixture {
    state: State,
    authority: Authority,
    ids: IdSource,
    index: u64,
}

impl CaFixture {
    fn new() -> Self {
        let mut ids = IdSource::from_seed(1);
        let id = ids.cluster(NOW);
        let authority = Authority::create(id, NOW).unwrap();
        let cluster = Cluster {
            last_raft_id: 1,
            ..Cluster::new(id, 1, authority.to_state())
        };
        let mut fixture = Self {
            state: State::default(),
            authority,
            ids,
            index: 0,
        };
        let mut transaction = Transaction::new();
        transaction.put(cluster);
        fixture.write(transaction);
        fixture
    }

    fn write(&mut self, transaction: Transaction) {
        self.index += 1;
        let applied = self.state.apply(
            self.index,
            &Proposal::new(NOW, Cause::default(), vec![transaction]),
        );
        assert!(
            applied.results.iter().all(|result| result.is_ok()),
            "{:?}",
            applied.results
        );
    }

    fn change_cluster(&mut self, change: impl FnOnce(&mut Cluster)) {
        let mut cluster = self.cluster();
        change(&mut cluster);
        let mut transaction = Transaction::new();
        transaction.put(cluster);
        self.write(transaction);
    }

    fn cluster(&self) -> Cluster {
        Cluster::clone(self.state.cluster().unwrap())
    }

    fn token(&self, role: Role) -> JoinToken {
        reusable_token(&self.authority, &self.cluster(), role)
    }

    /// Runs admission and applies its changes, as the gRPC handler does.
    fn admit(&mut self, request: &AdmissionRequest, now: Timestamp) -> Result<Identity, AdmissionError> {
        let admission = admit(&self.state, &self.authority, request, &mut self.ids, now)?;
        if !admission.transaction.is_empty() {
            self.write(admission.transaction);
        }
        Ok(admission.identity)
    }
}

/// Returns a request whose public key digest is the hash of `key`.
fn admission_request(token: Option<JoinToken>, key: &str) -> AdmissionRequest {
    AdmissionRequest {
        token,
        key: Digest::of(key.as_bytes()),
        caller: None,
        address: None,
        advertised: None,
        hostname: "host".to_owned(),
        machine: None,
        labels: BTreeMap::new(),
        clock: NOW,
        level: shoal_proto::level::CURRENT,
        reconnection: None,
        max_nodes: 100,
    }
}

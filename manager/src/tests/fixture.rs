//! Test fixture: a complete manager on its own loopback port.
//!
//! `TestManager::init` starts a new cluster with one manager, and `add_manager` grows it. The managers use
//! real TLS, Raft and files. No agent runs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_core::state::{Object, Proposal, Transaction, TransactionResult};
use shoal_daemon::args::HostArgs;
use shoal_daemon::command::{DaemonPhase, DaemonState, ExistingMembership, InitCommand, JoinCommand};
use shoal_daemon::identity_store::IdentityStore;
use shoal_daemon::kind::DaemonKind;
use shoal_daemon::local::{CommandReceiver, LocalService};
use shoal_daemon::socket::LocalSocket;
use shoal_identity::{
    Applicant, Credentials, ExpectedPeer, JoinError, JoinToken, LiveCredentials, PrivateKey, Role, dial, join,
};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, OperatorId, RequestId};
use shoal_proto::object::Cause;
use shoal_proto::object::cluster::{Cluster, ClusterSpec};
use shoal_proto::object::node::Node;
use shoal_proto::object::operator::{Operator, OperatorRole, OperatorToken, Rights};
use shoal_proto::unlock_key::UnlockKey;
use shoal_proto::wire;
use shoal_proto::wire::ca_client::CaClient;
use tempfile::TempDir;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::ca::{Authority, reusable_token};
use crate::clock::system_now;
use crate::daemon::identity::NewCluster;
use crate::daemon::manager::{Manager, ManagerConfig};
use crate::raft::tests::bed::eventually;
use crate::state_machine::ApplyReply;

/// The number of conflicts after which an edit fails its test.
const CONFLICTS_MAX: usize = 20;

/// A running manager, with its data directory and identity.
pub(crate) struct TestManager {
    pub(crate) temp_dir: TempDir,
    pub(crate) address: SocketAddr,
    pub(crate) store: IdentityStore,
    pub(crate) manager: Manager,
    // These channel ends must stay open while the manager runs.
    _state: watch::Sender<DaemonState>,
    _commands: CommandReceiver,
}

/// Returns a loopback address with a port that is currently unused.
pub(crate) fn free_address() -> SocketAddr {
    std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
}

/// Returns the identity store of a host whose hostname and machine-id are both `name`.
pub(crate) fn identity_store(temp_dir: &TempDir, name: &str) -> IdentityStore {
    let host = HostArgs {
        data_dir: temp_dir.path().to_owned(),
        machine_id_file: temp_dir.path().join("machine-id"),
        hostname: Some(name.to_owned()),
    };
    std::fs::write(&host.machine_id_file, name).unwrap();
    IdentityStore::new(DaemonKind::Manager, &host)
}

impl TestManager {
    /// Starts a manager with existing credentials. It neither creates nor joins a Raft group.
    pub(crate) async fn start(
        temp_dir: TempDir,
        store: IdentityStore,
        address: SocketAddr,
        credentials: Credentials,
    ) -> Self {
        Self::start_with_unlock_key(temp_dir, store, address, credentials, None).await
    }

    pub(crate) async fn start_with_unlock_key(
        temp_dir: TempDir,
        store: IdentityStore,
        address: SocketAddr,
        credentials: Credentials,
        unlock: Option<UnlockKey>,
    ) -> Self {
        let config = ManagerConfig {
            listen: address,
            join_rate: 10,
            max_nodes: 2_000,
            limits: Default::default(),
            state_dir: temp_dir.path().join("manager"),
            identity_store: store.clone(),
            socket: LocalSocket::bind(&temp_dir.path().join("manager.sock")).unwrap(),
            unlock,
        };
        let (state, state_receiver) = watch::channel(DaemonState {
            phase: DaemonPhase::Running,
            ..DaemonState::default()
        });
        let (local, commands) = LocalService::new(DaemonKind::Manager, state_receiver);
        let manager = Manager::start(config, credentials, local).await.unwrap();
        Self {
            temp_dir,
            address,
            store,
            manager,
            _state: state,
            _commands: commands,
        }
    }

    /// Initializes a new cluster and returns its manager.
    pub(crate) async fn init() -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let (store, address) = (identity_store(&temp_dir, "first"), free_address());
        let command = InitCommand {
            peers: Vec::new(),
            labels: BTreeMap::new(),
            advertise: None,
            existing: ExistingMembership::Keep,
            spec: ClusterSpec::default(),
        };
        let new_cluster = NewCluster::new(&store, &command, &[]).unwrap();
        let fixture = Self::start(temp_dir, store, address, new_cluster.copy_credentials().unwrap()).await;
        fixture
            .manager
            .init_cluster(&new_cluster, &address.to_string())
            .await
            .unwrap();
        fixture
            .store
            .save(&new_cluster.credentials, &[address.to_string()])
            .unwrap();
        // Wait for the leader's first write. It gives the node its number in the overlay subnet, and would
        // conflict with a test that does the same.
        eventually("the first node has an overlay number", || {
            fixture.cluster().last_overlay > 0
        })
        .await;
        fixture
    }

    /// Starts another manager and adds it to this cluster's Raft group.
    pub(crate) async fn add_manager(&self, name: &str) -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let (store, address) = (identity_store(&temp_dir, name), free_address());
        let command = JoinCommand {
            address: self.address.to_string(),
            token: self.token(Role::Manager),
            labels: BTreeMap::new(),
            advertise: None,
            existing: ExistingMembership::Keep,
        };
        let (member, _) = store.join(&command, address.to_string()).await.unwrap();
        let fixture = Self::start(temp_dir, store, address, member.credentials).await;
        fixture.join_raft(self).await;
        fixture.catch_up_with(self).await;
        fixture
    }

    /// Waits until this manager has applied every write that `leader` has acknowledged.
    pub(crate) async fn catch_up_with(&self, leader: &Self) {
        let index = leader.manager.store.state().index();
        eventually("the follower has caught up", || {
            self.manager.store.state().index() >= index
        })
        .await;
    }

    /// Joins the Raft group by sending a request to `member`.
    pub(crate) async fn join_raft(&self, member: &Self) {
        let channel = self.dial(member).await;
        let request = wire::JoinRaftRequest {
            advertise: self.address.to_string(),
            raft_id: self.manager.store.raft.id(),
        };
        CaClient::new(channel).join_raft(request).await.unwrap();
    }

    /// Restarts the manager with its identity but without its log.
    pub(crate) async fn restart_without_log(self) -> Self {
        let credentials = clone_credentials(&self.manager.live_credentials.load());
        self.manager.stop().await;
        std::fs::remove_dir_all(self.temp_dir.path().join("manager")).unwrap();
        Self::start(self.temp_dir, self.store, self.address, credentials).await
    }

    /// Connects to `peer` with this manager's credentials.
    pub(crate) async fn dial(&self, peer: &Self) -> Channel {
        let expect =
            ExpectedPeer::manager(peer.manager.identity.cluster).node(peer.manager.identity.node().unwrap());
        dial(&peer.address.to_string(), expect, &self.manager.live_credentials)
            .await
            .unwrap()
    }

    /// Returns the cluster object in this manager's state.
    pub(crate) fn cluster(&self) -> Cluster {
        Cluster::clone(self.manager.store.state().cluster().unwrap())
    }

    /// Returns the cluster's certificate authority, which can sign certificates.
    pub(crate) fn authority(&self) -> Authority {
        Authority::from_state(&self.cluster().ca).unwrap()
    }

    /// Returns the cluster's reusable join token for `role`.
    pub(crate) fn token(&self, role: Role) -> JoinToken {
        reusable_token(&self.authority(), &self.cluster(), role)
    }

    /// Commits one transaction through Raft. It has no effect if it conflicts with another write.
    pub(crate) async fn write(&self, transaction: Transaction) {
        self.try_write(transaction).await.unwrap();
    }

    async fn try_write(&self, transaction: Transaction) -> TransactionResult {
        let mut proposal = Proposal::new(system_now(), Cause::default(), vec![transaction]);
        proposal.level = self.cluster().level;
        let entry = proposal.to_bytes().unwrap();
        let (_, reply) = self.manager.store.raft.propose(entry).await.unwrap();
        let mut reply: ApplyReply = rmp_serde::from_slice(&reply).unwrap();
        reply.results.remove(0)
    }

    /// Stores the object that `edited` returns. Repeats that if the leader changes the object at the same time.
    async fn put_edited(&self, edited: impl Fn() -> Object) {
        let put = || {
            let mut transaction = Transaction::new();
            transaction.put(edited());
            transaction
        };
        for _ in 0..CONFLICTS_MAX {
            if self.try_write(put()).await.is_ok() {
                return;
            }
        }
        self.write(put()).await;
    }

    /// Edits the cluster object through Raft, bypassing the API.
    pub(crate) async fn change_cluster(&self, change: impl FnOnce(&mut Cluster) + Clone) {
        self.put_edited(|| {
            let mut cluster = self.cluster();
            change.clone()(&mut cluster);
            // A test that lowers the level stands for an older cluster, which cannot store this.
            if cluster.level < shoal_proto::level::FIFTH {
                cluster.encryption = None;
            }
            cluster.into()
        })
        .await;
    }

    /// Edits a node object through Raft, bypassing the API.
    pub(crate) async fn edit_node(&self, id: NodeId, change: impl FnOnce(&mut Node) + Clone) {
        self.put_edited(|| {
            let mut node = Node::clone(self.manager.store.state().node(id).unwrap());
            change.clone()(&mut node);
            node.into()
        })
        .await;
    }

    /// Requests a demotion as `node demote` does, and waits until the leader has completed it.
    pub(crate) async fn demote(&self, id: NodeId) {
        self.edit_node(id, |node| {
            node.plan.desired_role = shoal_proto::object::node::NodeRole::Worker
        })
        .await;
        let machine = self.manager.store.machine.clone();
        let mut applied = machine.applied();
        let demoted = applied.wait_for(|_| machine.state().node(id).unwrap().plan.manager.is_none());
        tokio::time::timeout(Duration::from_secs(60), demoted)
            .await
            .unwrap()
            .unwrap();
    }

    /// Deletes the node and records its id as removed, as `node rm --force` does.
    pub(crate) async fn remove(&self, id: NodeId) {
        // Retry on conflict: the leader may concurrently assign a new node its overlay number.
        while let Some(node) = self.manager.store.state().node(id).cloned() {
            let mut cluster = self.cluster();
            cluster.removed_nodes.push((id, system_now()));
            let mut transaction = Transaction::new();
            transaction.delete(node);
            transaction.put(cluster);
            if self.try_write(transaction).await.is_ok() {
                return;
            }
        }
    }

    /// Adds an admin, and exchanges its token for a certificate.
    pub(crate) async fn join_admin(&self) -> Result<Credentials, JoinError> {
        let (created_at, random) = (system_now(), rand::random::<u64>().into());
        let token = crate::ca::token_for_request(
            &self.authority(),
            Role::Operator,
            RequestId::new(created_at, random),
        );
        let id = OperatorId::new(created_at, random);
        let mut transaction = Transaction::new();
        transaction.put(Operator {
            name: Some(format!("admin-{id}")),
            token: Some(OperatorToken {
                secret: Digest::of(token.secret()),
                created_at,
            }),
            ..Operator::new(id, Rights::for_role(OperatorRole::Admin))
        });
        self.write(transaction).await;
        self.join(&token, Role::Operator).await
    }

    /// Exchanges a token for a certificate. Starts no daemon.
    pub(crate) async fn join(&self, token: &JoinToken, role: Role) -> Result<Credentials, JoinError> {
        let applicant = Applicant {
            hostname: "worker".to_owned(),
            ..Applicant::default()
        };
        Ok(join(&self.address.to_string(), token, role, applicant, None)
            .await?
            .credentials)
    }

    /// Connects to this manager's CA service as the holder of `credentials`.
    pub(crate) async fn ca_client(&self, credentials: &Credentials) -> CaClient<Channel> {
        let live = LiveCredentials::new(clone_credentials(credentials));
        let expect = ExpectedPeer::manager(self.cluster().id);
        CaClient::new(dial(&self.address.to_string(), expect, &live).await.unwrap())
    }
}

pub(crate) fn clone_credentials(credentials: &Credentials) -> Credentials {
    let key = PrivateKey::from_der(&credentials.key().to_der()).unwrap();
    Credentials::new(
        credentials.roots().clone(),
        credentials.certificate().clone(),
        key,
    )
    .unwrap()
}

pub(crate) fn error_message(error: JoinError) -> String {
    error.to_string()
}

//! The manager-specific parts of identity handling: creating the first credentials of a new cluster, and
//! renewing the certificate.
//!
//! This module writes only to the identity directory. Recording keys in the cluster state is the CA's job.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::allocator::subnet::{self, SubnetError};
use shoal_core::ids::IdSource;
use shoal_core::state::{LEVEL, Transaction};
use shoal_daemon::command::InitCommand;
use shoal_daemon::identity_store::{IdentityStore, IdentityStoreError};
use shoal_identity::{
    Credentials, CredentialsError, Identity, KeyError, LiveCredentials, PrivateKey, Subject,
};
use shoal_proto::id::NodeId;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::Meta;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::network::Network;
use shoal_proto::object::node::{ManagerMembership, Node, NodeDescription, NodePlan, NodeRole, NodeStatus};
use tokio_util::sync::CancellationToken;

use crate::api::ca::CaService;
use crate::ca::{Authority, AuthorityError, CsrError, PublicKey};
use crate::clock::system_now;

/// An error in creating the identity of a new cluster.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A private key cannot be generated or parsed.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The root CA cannot be created, or cannot sign.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The manager's own CSR is invalid. Should never happen.
    #[error(transparent)]
    Csr(#[from] CsrError),
    /// The manager's own certificate and key do not form valid credentials. Should never happen.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The address pools have no free subnet for the ingress network.
    #[error(transparent)]
    Network(#[from] SubnetError),
    /// The overlay subnet contains an address that the host needs.
    #[error(
        "the overlay subnet {overlay} contains {address}, which is an address, a gateway or a resolver of this host: \
         pass another --overlay-subnet"
    )]
    OverlayOnHost {
        overlay: Subnet,
        /// The address inside it.
        address: Ipv4Addr,
    },
}

/// A new cluster that is not in the log yet: its initial objects and its first manager's credentials.
#[derive(Debug)]
pub struct NewCluster {
    /// The first manager's credentials.
    pub credentials: Credentials,
    /// The cluster object, which contains the root CA.
    pub cluster: Cluster,
    /// The first node, still without its Raft membership.
    pub node: Node,
    pub ingress: Network,
}

impl NewCluster {
    /// Creates a cluster with this host as its first node and manager. `on_host` are the address ranges that the
    /// host uses.
    ///
    /// Fails if the random number generator fails, or if the requested ranges would cut the host off.
    pub fn new(
        identity_store: &IdentityStore,
        command: &InitCommand,
        on_host: &[Subnet],
    ) -> Result<Self, IdentityError> {
        let overlay = command.spec.overlay_subnet;
        if let Some(single) = on_host
            .iter()
            .find(|range| range.prefix() == 32 && overlay.overlaps(**range))
        {
            let address = single.first();
            return Err(IdentityError::OverlayOnHost { overlay, address });
        }
        let ingress = subnet::ingress(&command.spec, on_host)?;
        let now = system_now();
        let mut ids = IdSource::from_entropy(rand::random());
        let (cluster_id, node_id) = (ids.cluster(now), ids.node(now));
        let authority = Authority::create(cluster_id, now)?;
        let key = PrivateKey::generate()?;
        let identity = Identity {
            cluster: cluster_id,
            subject: Subject::Manager(node_id),
        };
        let public_key = PublicKey::from_csr(&key.signing_request()?)?;
        let mut cluster = Cluster::new(cluster_id, LEVEL, authority.to_state());
        cluster.spec = command.spec.clone();
        cluster.encryption = cluster.spec.possible_encryption();
        let lifetime_ms = cluster.spec.certificate_lifetime_ms;
        let certificate = authority.sign(&public_key, &identity, now, lifetime_ms)?;
        let mut node = first_node(identity_store, node_id);
        node.plan.labels = command.labels.clone();
        node.plan.keys.manager = Some(public_key.digest());
        let credentials = Credentials::new(authority.root().clone(), certificate, key)?;
        Ok(Self {
            credentials,
            cluster,
            node,
            ingress,
        })
    }

    /// Copies the credentials. The running manager needs one copy and the identity directory another.
    ///
    /// # Errors
    /// Does not fail in practice, because the credentials were already validated.
    pub fn copy_credentials(&self) -> Result<Credentials, IdentityError> {
        let key = PrivateKey::from_der(&self.credentials.key().to_der())?;
        let (root, certificate) = (
            self.credentials.roots().clone(),
            self.credentials.certificate().clone(),
        );
        Ok(Credentials::new(root, certificate, key)?)
    }

    /// Returns the changes of the cluster's first log entry.
    pub fn first_transaction(&self, raft_id: u64, addr: &str) -> Transaction {
        let mut node = self.node.clone();
        node.plan.manager = Some(ManagerMembership {
            raft_id,
            addr: addr.to_owned(),
        });
        let mut transaction = Transaction::new();
        transaction.put(self.cluster.clone());
        transaction.put(node);
        transaction.put(self.ingress.clone());
        transaction
    }
}

/// Returns the node object for a cluster's first manager on this host, without its key.
pub(crate) fn first_node(identity_store: &IdentityStore, id: NodeId) -> Node {
    let description = NodeDescription {
        hostname: identity_store.hostname.clone(),
        machine: identity_store.machine.unwrap_or_default(),
        ..NodeDescription::default()
    };
    Node {
        id,
        meta: Meta::default(),
        plan: NodePlan {
            desired_role: NodeRole::Manager,
            role: NodeRole::Manager,
            ..NodePlan::default()
        },
        status: NodeStatus {
            since: system_now(),
            description: Some(description),
            ..NodeStatus::default()
        },
    }
}

/// A private key that is durably stored and will replace the current one. Hold the lock while changing the
/// keys or the certificate on disk, so that the stored certificate always matches a stored key.
pub type NextKey = Arc<tokio::sync::Mutex<Option<PrivateKey>>>;

/// The first retry delay after a failed renewal. It doubles up to `RETRY_DELAY_MAX`.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Interval between checks of whether a renewal is due.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Renews the certificate at half its lifetime, and when the roots or the key change, until `stop` is
/// cancelled.
///
/// After a failure the old certificate stays in use. Retries back off exponentially unless the renewal is
/// urgent: the certificate is not valid at present, a new key is pending, or the cluster is waiting for it.
pub(super) async fn run_renewal(
    identity_store: IdentityStore,
    live: LiveCredentials,
    next_key: NextKey,
    ca: CaService,
    stop: CancellationToken,
) {
    let mut retry_delay = RETRY_DELAY_MIN;
    loop {
        let mut pending_key = next_key.lock().await;
        let current = live.load();
        let now = system_now();
        let is_urgent = !current.certificate().is_valid_at(now)
            || pending_key.is_some()
            || ca.is_renewal_needed(current.certificate().key());
        let mut wait = POLL_INTERVAL;
        if is_urgent || now >= current.certificate().renew_at() {
            match renew(
                &identity_store,
                &current,
                pending_key.as_ref().unwrap_or(current.key()),
                &ca,
            )
            .await
            {
                Ok(next) => {
                    live.swap(next);
                    *pending_key = None;
                    retry_delay = RETRY_DELAY_MIN;
                    tracing::info!("certificate renewed");
                }
                Err(error) => {
                    tracing::warn!(%error, "certificate renewal failed; retrying");
                    wait = if is_urgent { RETRY_DELAY_MIN } else { retry_delay };
                    retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
                }
            }
        }
        drop(pending_key);
        if stop.run_until_cancelled(tokio::time::sleep(wait)).await.is_none() {
            return;
        }
    }
}

/// Renews the certificate and writes it to disk. New roots or a new key are used only if the write succeeds,
/// because the next renewal confirms them to the cluster.
async fn renew(
    identity_store: &IdentityStore,
    current: &Credentials,
    key: &PrivateKey,
    ca: &CaService,
) -> Result<Credentials, IdentityStoreError> {
    let next = ca.renew_own(current, key).await?;
    let key_or_roots_changed =
        next.roots() != current.roots() || next.certificate().key() != current.certificate().key();
    match identity_store.dir.write_certificate(&next) {
        Err(error) if key_or_roots_changed => return Err(error.into()),
        Err(error) => tracing::error!(%error, "the renewed certificate is in use but could not be written"),
        Ok(()) => {}
    }
    Ok(next)
}

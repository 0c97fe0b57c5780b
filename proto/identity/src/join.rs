//! The client side of certificate issuance and renewal, for agents, managers and operators.
//!
//! A join verifies the manager against the token's root digest, sends the token with a signing request, and
//! validates the returned certificate. The caller saves the result to disk.

use tonic::transport::Channel;

use super::certificate::{Certificate, MalformedCertificate, RootCertificate, TrustedRoots};
use super::clock;
use super::credentials::{Credentials, CredentialsError, LiveCredentials};
use super::dial::{DialError, PinnedChannel, dial_pinned};
use super::key::{KeyError, PrivateKey};
use super::subject::Role;
use super::token::JoinToken;
use shoal_proto::digest::Digest;
use shoal_proto::id::ClusterId;
use shoal_proto::{level, wire};

fn token_command(role: Role) -> String {
    match role {
        Role::Operator => "operator add".to_owned(),
        Role::Worker | Role::Manager => format!("cluster join-token {role}"),
    }
}

/// An error from requesting or renewing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The token is for a different role.
    #[error(
        "this is the {found} token, but the {needed} token is required: print it with `shoal {}`",
        token_command(*.needed)
    )]
    WrongToken {
        /// The token's role.
        found: Role,
        /// The role that is joining.
        needed: Role,
    },
    /// The manager is unreachable or cannot be verified.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The manager rejected the request.
    #[error("{}", .0.message())]
    Rejected(#[from] tonic::Status),
    /// The private key cannot be generated or used.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The response contains a malformed certificate.
    #[error("invalid response from the manager: {0}")]
    Malformed(#[from] MalformedCertificate),
    /// The returned certificate does not match the key or the roots.
    #[error("invalid response from the manager: {0}")]
    Mismatch(#[from] CredentialsError),
    /// The returned certificate is for another role or cluster.
    #[error("the manager returned a certificate for an unexpected identity: {0}")]
    UnexpectedIdentity(super::subject::Identity),
    /// An agent tried to reconnect to a different cluster.
    #[error(
        "this host is a node of cluster {current}, and that manager belongs to cluster {found}: to move the host there and remove \
         its tasks, run `shoal-agent join --reset`"
    )]
    OtherCluster {
        /// The agent's cluster.
        current: ClusterId,
        /// The manager's cluster.
        found: ClusterId,
    },
}

/// The information that a joining host or operator sends about itself.
#[derive(Debug, Clone, Default)]
pub struct Applicant {
    /// The hostname, or the operator's display name.
    pub hostname: String,
    /// Digest of the machine-id. See [`super::machine_digest`].
    pub machine: Option<Digest>,
    /// Initial node labels.
    pub labels: Vec<(String, String)>,
    /// A manager's address (host:port). Empty for other roles.
    pub advertise: String,
}

/// The result of a join or renewal.
#[derive(Debug)]
pub struct JoinOutcome {
    pub credentials: Credentials,
    /// Addresses (host:port) of all managers.
    pub managers: Vec<String>,
    pub warnings: Vec<String>,
}

/// Requests a first certificate for `role` from the manager at `address`.
///
/// If the host's other daemon is already a member, pass its credentials as `sibling`, so that both get the
/// same node id.
///
/// Fails if the token is for another role, the manager's CA does not match the token, or the manager rejects
/// the request. The token is sent only if the CA matches.
pub async fn join(
    address: &str,
    token: &JoinToken,
    role: Role,
    applicant: Applicant,
    sibling: Option<&LiveCredentials>,
) -> Result<JoinOutcome, JoinError> {
    check_role(token, role)?;
    let pinned = dial_pinned(address, token.root(), sibling).await?;
    join_pinned(pinned, token, role, applicant).await
}

/// Like [`join`], over a channel that was verified against `token`.
pub async fn join_pinned(
    pinned: PinnedChannel,
    token: &JoinToken,
    role: Role,
    applicant: Applicant,
) -> Result<JoinOutcome, JoinError> {
    let joined = join_over_channel(pinned.channel, token, role, applicant).await?;
    let identity = joined.credentials.identity();
    if identity.cluster != pinned.cluster {
        return Err(JoinError::UnexpectedIdentity(identity));
    }
    Ok(joined)
}

/// Like [`join`], but over a channel to a manager that is already trusted. On its Unix socket, a manager
/// treats the caller as its own node.
///
/// Fails if the token is for another role or the manager rejects the request.
pub async fn join_over_channel(
    channel: Channel,
    token: &JoinToken,
    role: Role,
    applicant: Applicant,
) -> Result<JoinOutcome, JoinError> {
    check_role(token, role)?;
    let key = PrivateKey::generate()?;
    let request = build_issue_request(token, &key, applicant)?;
    request_certificate(channel, request, key, role).await
}

/// Requests a new certificate for an agent's existing node id and key, from a manager that may not trust the
/// current certificate. A restored cluster does not know the nodes that joined, or a CA that was created,
/// after the backup. `has_manager` is whether the host also has a manager's certificate.
///
/// Fails if the manager belongs to another cluster or rejects the request.
pub async fn reconnect(
    address: &str,
    token: &JoinToken,
    current: &Credentials,
    applicant: Applicant,
    has_manager: bool,
) -> Result<JoinOutcome, JoinError> {
    check_role(token, Role::Worker)?;
    let pinned = dial_pinned(address, token.root(), None).await?;
    if pinned.cluster != current.cluster() {
        return Err(JoinError::OtherCluster {
            current: current.cluster(),
            found: pinned.cluster,
        });
    }
    // Copy the key, which is not `Clone`.
    let key = PrivateKey::from_der(&current.key().to_der())?;
    let request = wire::IssueCertificateRequest {
        reconnection: Some(wire::Reconnection {
            node_id: current.identity().subject.id().to_string(),
            has_manager,
        }),
        ..build_issue_request(token, &key, applicant)?
    };
    request_certificate(pinned.channel, request, key, Role::Worker).await
}

fn build_issue_request(
    token: &JoinToken,
    key: &PrivateKey,
    applicant: Applicant,
) -> Result<wire::IssueCertificateRequest, KeyError> {
    Ok(wire::IssueCertificateRequest {
        token: token.reveal().to_string(),
        csr: key.signing_request()?,
        hostname: applicant.hostname,
        machine: applicant
            .machine
            .map(|digest| digest.as_bytes().to_vec())
            .unwrap_or_default(),
        labels: applicant.labels.into_iter().collect(),
        advertise: applicant.advertise,
        clock_ms: clock::now().as_ms(),
        level: level::CURRENT,
        reconnection: None,
    })
}

/// Sends the request, and checks that the returned certificate matches `key` and `role`.
async fn request_certificate(
    channel: Channel,
    request: wire::IssueCertificateRequest,
    key: PrivateKey,
    role: Role,
) -> Result<JoinOutcome, JoinError> {
    let response = wire::ca_client::CaClient::new(channel)
        .issue_certificate(request)
        .await?
        .into_inner();
    let credentials = accept_issued(key, &response.issued.unwrap_or_default())?;
    let identity = credentials.identity();
    if identity.role() != role {
        return Err(JoinError::UnexpectedIdentity(identity));
    }
    Ok(JoinOutcome {
        credentials,
        managers: response.managers,
        warnings: response.warnings,
    })
}

/// Renews a certificate over `channel`, which must be authenticated with `current`. The key is reused, so
/// that it still matches the one on record if the response is lost.
///
/// Fails if the manager rejects the request.
pub async fn renew(channel: Channel, current: &Credentials) -> Result<JoinOutcome, JoinError> {
    let mut client = wire::ca_client::CaClient::new(channel);
    let response = client
        .renew_certificate(renewal_request(current, current.key())?)
        .await?;
    accept_renewal(current, current.key(), response.into_inner())
}

/// Builds the request for [`renew`], for the current key or a new one. The request confirms the roots of
/// `current`, so they must already be saved to disk.
///
/// Fails if the key cannot sign the request.
pub fn renewal_request(
    current: &Credentials,
    key: &PrivateKey,
) -> Result<wire::RenewCertificateRequest, KeyError> {
    Ok(wire::RenewCertificateRequest {
        csr: key.signing_request()?,
        clock_ms: clock::now().as_ms(),
        roots: current.roots().digest().as_bytes().to_vec(),
    })
}

/// Validates a renewal response and returns the new credentials.
///
/// Fails if the certificate does not match `key` or the cluster of `current`.
pub fn accept_renewal(
    current: &Credentials,
    key: &PrivateKey,
    response: wire::RenewCertificateResponse,
) -> Result<JoinOutcome, JoinError> {
    let key = PrivateKey::from_der(&key.to_der())?;
    let credentials = accept_issued(key, &response.issued.unwrap_or_default())?;
    if credentials.identity().cluster != current.cluster() {
        return Err(JoinError::UnexpectedIdentity(credentials.identity()));
    }
    Ok(JoinOutcome {
        credentials,
        managers: response.managers,
        warnings: response.warnings,
    })
}

fn check_role(token: &JoinToken, needed: Role) -> Result<(), JoinError> {
    match token.role() {
        found if found == needed => Ok(()),
        found => Err(JoinError::WrongToken { found, needed }),
    }
}

/// Builds credentials from an issued certificate. The roots in the response are trusted, because the server
/// has authenticated as a manager of the cluster.
fn accept_issued(key: PrivateKey, issued: &wire::Issued) -> Result<Credentials, JoinError> {
    let certificate = Certificate::from_der(&issued.certificate)?;
    let roots = match TrustedRoots::from_pem(&issued.roots)? {
        Some(roots) => roots,
        // The response has no list of roots, only the signing root.
        None => RootCertificate::from_der(&issued.root)?.into(),
    };
    Ok(Credentials::new(roots, certificate, key)?)
}

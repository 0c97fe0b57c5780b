//! The joiner's half of getting a certificate: check the authority, send the token, keep what comes back.
//!
//! The same for agents, managers and operators. Nothing here writes to disk.

use tonic::transport::Channel;

use super::certificate::{Certificate, MalformedCertificate, Root, Roots};
use super::clock;
use super::credentials::{Credentials, CredentialsError, LiveCredentials};
use super::dial::{DialError, dial_pinned};
use super::key::{KeyError, PrivateKey};
use super::name::Role;
use super::token::JoinToken;
use crate::digest::Digest;
use crate::id::ClusterId;
use crate::{level, wire};

/// No certificate came of it.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The token is for something else.
    #[error(
        "this is the {found} token, the {needed} token is needed: `shoal cluster join-token {needed}` prints it"
    )]
    WrongToken {
        /// What it is for.
        found: Role,
        /// What is joining.
        needed: Role,
    },
    /// Nobody answers, or the wrong one.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The manager says no.
    #[error("{}", .0.message())]
    Refused(#[from] tonic::Status),
    /// No key.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The answer is no certificate.
    #[error("the manager's answer: {0}")]
    Malformed(#[from] MalformedCertificate),
    /// The answer does not fit what was asked.
    #[error("the manager's answer: {0}")]
    Mismatch(#[from] CredentialsError),
    /// The answer is for another role or cluster.
    #[error("the manager's answer is a certificate of {0}, which was not asked for")]
    Other(super::name::Identity),
    /// An agent was asked to reconnect to a cluster that is not its own.
    #[error(
        "this host is a node of cluster {own}, and that manager belongs to cluster {found}: to move the host there and remove \
         its tasks, run `shoal-agent join --reset`"
    )]
    OtherCluster {
        /// The agent's cluster.
        own: ClusterId,
        /// The manager's cluster.
        found: ClusterId,
    },
}

/// What the joiner says of itself.
#[derive(Debug, Clone, Default)]
pub struct Applicant {
    /// The host's name, or the operator's name to show.
    pub hostname: String,
    /// See [`super::machine_digest`].
    pub machine: Option<Digest>,
    /// Node labels.
    pub labels: Vec<(String, String)>,
    /// host:port where a manager will be reached; empty for others.
    pub advertise: String,
}

/// What came of it.
#[derive(Debug)]
pub struct Joined {
    /// Our new identity.
    pub credentials: Credentials,
    /// host:port of all managers.
    pub managers: Vec<String>,
    /// To show to the operator.
    pub warnings: Vec<String>,
}

/// Gets a first certificate for `role` from the manager at `address`. `sibling` are the credentials of the host's other
/// daemon, if it is a member already: then both are one node.
///
/// # Errors
/// When the token is for another role, the manager's authority is not the token's (then the token was not sent), or the
/// manager refuses.
pub async fn join(
    address: &str,
    token: &JoinToken,
    role: Role,
    applicant: Applicant,
    sibling: Option<&LiveCredentials>,
) -> Result<Joined, JoinError> {
    check_role(token, role)?;
    let pinned = dial_pinned(address, token.root(), sibling).await?;
    let joined = join_through(pinned.channel, token, role, applicant).await?;
    let got = joined.credentials.identity();
    if got.cluster != pinned.cluster {
        return Err(JoinError::Other(got));
    }
    Ok(joined)
}

/// As [`join`], through a manager that is believed already. One that is asked on its own socket vouches for its host.
///
/// # Errors
/// When the token is for another role, or the manager refuses.
pub async fn join_through(
    channel: Channel,
    token: &JoinToken,
    role: Role,
    applicant: Applicant,
) -> Result<Joined, JoinError> {
    check_role(token, role)?;
    let key = PrivateKey::generate()?;
    let request = application(token, &key, applicant)?;
    request_certificate(channel, request, key, role).await
}

/// Gets a new certificate for an agent's existing node id and key, from a manager that may not trust its current one: a
/// restored cluster knows neither the nodes that joined nor the CA that was created after the backup.
///
/// # Errors
/// When the manager belongs to another cluster, or refuses.
pub async fn reconnect(
    address: &str,
    token: &JoinToken,
    current: &Credentials,
    applicant: Applicant,
    has_manager: bool,
) -> Result<Joined, JoinError> {
    check_role(token, Role::Worker)?;
    let pinned = dial_pinned(address, token.root(), None).await?;
    if pinned.cluster != current.cluster() {
        return Err(JoinError::OtherCluster {
            own: current.cluster(),
            found: pinned.cluster,
        });
    }
    let key = PrivateKey::from_der(&current.key().to_der())?;
    let request = wire::IssueCertificateRequest {
        reconnection: Some(wire::Reconnection {
            node_id: current.identity().subject.id().to_string(),
            has_manager,
        }),
        ..application(token, &key, applicant)?
    };
    request_certificate(pinned.channel, request, key, Role::Worker).await
}

fn application(
    token: &JoinToken,
    key: &PrivateKey,
    applicant: Applicant,
) -> Result<wire::IssueCertificateRequest, KeyError> {
    Ok(wire::IssueCertificateRequest {
        token: token.reveal().to_string(),
        csr: key.request()?,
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

async fn request_certificate(
    channel: Channel,
    request: wire::IssueCertificateRequest,
    key: PrivateKey,
    role: Role,
) -> Result<Joined, JoinError> {
    let answer = wire::ca_client::CaClient::new(channel)
        .issue_certificate(request)
        .await?
        .into_inner();
    let credentials = accept_issued(key, &answer.issued.unwrap_or_default())?;
    let got = credentials.identity();
    if got.role() != role {
        return Err(JoinError::Other(got));
    }
    Ok(Joined {
        credentials,
        managers: answer.managers,
        warnings: answer.warnings,
    })
}

/// Gets a fresh certificate over `channel`, which was dialled as `current`. The key is kept: it is what the state knows us
/// by, should the answer be lost.
///
/// # Errors
/// When the manager refuses.
pub async fn renew(channel: Channel, current: &Credentials) -> Result<Joined, JoinError> {
    let mut client = wire::ca_client::CaClient::new(channel);
    let answer = client.renew_certificate(renewal(current, current.key())?).await?;
    accept_renewal(current, current.key(), answer.into_inner())
}

/// The question of [`renew`], for the same key or another. It confirms the roots of `current`, which must be on the disk.
///
/// # Errors
/// When the key cannot sign.
pub fn renewal(current: &Credentials, key: &PrivateKey) -> Result<wire::RenewCertificateRequest, KeyError> {
    Ok(wire::RenewCertificateRequest {
        csr: key.request()?,
        clock_ms: clock::now().as_ms(),
        roots: current.roots().digest().as_bytes().to_vec(),
    })
}

/// What its answer makes of `current`.
///
/// # Errors
/// When the answer is not for that key and cluster.
pub fn accept_renewal(
    current: &Credentials,
    key: &PrivateKey,
    answer: wire::RenewCertificateResponse,
) -> Result<Joined, JoinError> {
    let key = PrivateKey::from_der(&key.to_der())?;
    let credentials = accept_issued(key, &answer.issued.unwrap_or_default())?;
    if credentials.identity().cluster != current.cluster() {
        return Err(JoinError::Other(credentials.identity()));
    }
    Ok(Joined {
        credentials,
        managers: answer.managers,
        warnings: answer.warnings,
    })
}

fn check_role(token: &JoinToken, needed: Role) -> Result<(), JoinError> {
    match token.role() {
        found if found == needed => Ok(()),
        found => Err(JoinError::WrongToken { found, needed }),
    }
}

/// Whoever answers has proved to be a manager of the cluster, and says whom to believe from now on.
fn accept_issued(key: PrivateKey, issued: &wire::Issued) -> Result<Credentials, JoinError> {
    let certificate = Certificate::from_der(&issued.certificate)?;
    let roots = match Roots::from_pem(&issued.roots)? {
        Some(roots) => roots,
        None => Root::from_der(&issued.root)?.into(),
    };
    Ok(Credentials::new(roots, certificate, key)?)
}

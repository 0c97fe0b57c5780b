//! Creates and validates join tokens.
//!
//! The secret of a reusable token is an HMAC of its role and generation, keyed with the CA's private key. It
//! can therefore be printed again without being stored. The secret of a one-use token is random, or derived
//! from the id of the request that created it, and the state stores only its digest.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;
use shoal_identity::{JoinToken, Role, SECRET_LEN};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, RequestId};
use shoal_proto::object::cluster::{Cluster, OneUseToken, TokenRole, TokenUse};
use shoal_proto::time::Timestamp;

use super::authority::Authority;

/// Maximum number of one-use tokens that are unused and unexpired.
const OPEN_TOKENS_MAX: usize = 100;
/// Maximum number of used or expired tokens that are kept in addition. The oldest are deleted first.
const ENDED_TOKENS_MAX: usize = 100;

/// The access that a valid token grants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenGrant {
    /// The role to join as.
    pub role: Role,
    /// The node that the token is bound to, if any.
    pub node: Option<NodeId>,
    /// For a one-use token, the digest of its secret, which identifies the token to mark as used.
    pub one_use: Option<Digest>,
}

/// The reason why a join token is rejected. The messages give a remedy, but no detail that would help to
/// guess a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is for another cluster's root CA.
    #[error(
        "the join token belongs to another cluster: print this cluster's token with `shoal cluster \
         join-token {0}`"
    )]
    OtherCluster(Role),
    /// The secret is wrong, or the token has been rotated.
    #[error(
        "invalid join token: it was rotated, or was not issued by this cluster; print the current one with \
         `shoal cluster join-token {0}`"
    )]
    Invalid(Role),
    /// The one-use token has already been used with a different key.
    #[error(
        "the one-use join token was already used {ago_s} s ago: create another with `shoal cluster \
         join-token {role} --one-use`"
    )]
    Used {
        role: Role,
        /// Seconds since the token was used.
        ago_s: u64,
    },
    #[error(
        "the one-use join token expired {ago_s} s ago: make another with `shoal cluster join-token {role} --one-use`"
    )]
    Expired {
        role: Role,
        /// Seconds since the token expired.
        ago_s: u64,
    },
}

/// The limit on outstanding one-use tokens is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the limit of {OPEN_TOKENS_MAX} unused one-use tokens is reached: wait until some are used or expire"
)]
pub struct TooManyTokens;

/// Returns the role's reusable token, which stays valid until it is rotated.
pub fn reusable_token(authority: &Authority, cluster: &Cluster, role: Role) -> JoinToken {
    let generation = match role {
        Role::Worker => cluster.tokens.worker,
        Role::Manager => cluster.tokens.manager,
        Role::Operator => cluster.tokens.operator,
    };
    JoinToken::new(
        authority.root().digest(),
        role,
        derive_secret(authority, &format!("shoal join token 1 {role} {generation}")),
    )
}

/// Generates a random one-use token. Returns it with the record to store in the state.
pub fn one_use_token(
    authority: &Authority,
    role: Role,
    node: Option<NodeId>,
    expires_at: Timestamp,
) -> (JoinToken, OneUseToken) {
    let token = JoinToken::new(authority.root().digest(), role, rand::random());
    let record = token_record(&token, node, expires_at);
    (token, record)
}

/// Derives a one-use token from an operator's request id, so that a retry returns the same token.
pub fn token_for_request(authority: &Authority, role: Role, request: RequestId) -> JoinToken {
    let secret = derive_secret(authority, &format!("shoal one-use token 1 {role} {request}"));
    JoinToken::new(authority.root().digest(), role, secret)
}

/// Returns the record that the state stores for a one-use token.
pub fn token_record(token: &JoinToken, node: Option<NodeId>, expires_at: Timestamp) -> OneUseToken {
    OneUseToken {
        secret: Digest::of(token.secret()),
        role: to_stored(token.role()),
        node,
        expires_at,
        used: None,
    }
}

/// Adds a one-use token to the cluster. It replaces any earlier token that is bound to the same node.
///
/// Fails if too many tokens are outstanding.
pub fn add_one_use_token(
    cluster: &mut Cluster,
    new_token: OneUseToken,
    now: Timestamp,
) -> Result<(), TooManyTokens> {
    let tokens = &mut cluster.one_use_tokens;
    tokens.retain(|token| token.node.is_none() || token.node != new_token.node);
    let is_open = |token: &OneUseToken| token.used.is_none() && token.expires_at > now;
    let open_count = tokens.iter().filter(|token| is_open(token)).count();
    if open_count >= OPEN_TOKENS_MAX {
        return Err(TooManyTokens);
    }
    // Delete the oldest used or expired tokens above their limit.
    let mut surplus = (tokens.len() - open_count).saturating_sub(ENDED_TOKENS_MAX);
    tokens.retain(|token| {
        let is_evicted = surplus > 0 && !is_open(token);
        surplus -= usize::from(is_evicted);
        !is_evicted
    });
    tokens.push(new_token);
    Ok(())
}

/// Rotates a role's reusable token. Also revokes the role's one-use tokens, except those that are bound to a
/// node.
pub fn rotate_token(cluster: &mut Cluster, role: Role) {
    let generation = match role {
        Role::Worker => &mut cluster.tokens.worker,
        Role::Manager => &mut cluster.tokens.manager,
        Role::Operator => &mut cluster.tokens.operator,
    };
    *generation += 1;
    cluster
        .one_use_tokens
        .retain(|token| token.role != to_stored(role) || token.node.is_some());
}

/// Marks a one-use token as used. Only `key` may present it again, to retry after a lost response.
pub(super) fn mark_used(cluster: &mut Cluster, secret: &Digest, key: Digest, now: Timestamp) {
    let tokens = cluster.one_use_tokens.iter_mut();
    for token in tokens.filter(|token| token.secret == *secret && token.used.is_none()) {
        token.used = Some(TokenUse { key, at: now });
    }
}

/// Validates a token that the holder of `key` presents. Secrets are compared in constant time.
///
/// Returns the reason for rejecting the token.
pub fn validate_token(
    authority: &Authority,
    cluster: &Cluster,
    token: &JoinToken,
    key: Digest,
    now: Timestamp,
) -> Result<TokenGrant, TokenError> {
    let role = token.role();
    if token.root() != authority.root().digest() {
        return Err(TokenError::OtherCluster(role));
    }
    let current = reusable_token(authority, cluster, role);
    if verify_slices_are_equal(current.secret(), token.secret()).is_ok() {
        return Ok(TokenGrant {
            role,
            node: None,
            one_use: None,
        });
    }
    let digest = Digest::of(token.secret());
    let record = cluster
        .one_use_tokens
        .iter()
        .find(|record| record.role == to_stored(role) && constant_time_eq(&record.secret, &digest))
        .ok_or(TokenError::Invalid(role))?;
    if let Some(used) = record.used.filter(|used| used.key != key) {
        let ago_s = now.ms_since(used.at).div_ceil(1_000);
        return Err(TokenError::Used { role, ago_s });
    }
    match now.ms_since(record.expires_at) {
        0 => Ok(TokenGrant {
            role,
            node: record.node,
            one_use: Some(record.secret),
        }),
        ago_ms => Err(TokenError::Expired {
            role,
            ago_s: ago_ms.div_ceil(1_000),
        }),
    }
}

fn constant_time_eq(first: &Digest, second: &Digest) -> bool {
    verify_slices_are_equal(first.as_bytes(), second.as_bytes()).is_ok()
}

/// Returns the truncated HMAC-SHA256 of `context`, keyed with the CA's private key.
fn derive_secret(authority: &Authority, context: &str) -> [u8; SECRET_LEN] {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &authority.key().to_der());
    let tag = hmac::sign(&key, context.as_bytes());
    let mut secret = [0; SECRET_LEN];
    secret.copy_from_slice(&tag.as_ref()[..SECRET_LEN]);
    secret
}

const fn to_stored(role: Role) -> TokenRole {
    match role {
        Role::Worker => TokenRole::Worker,
        Role::Manager => TokenRole::Manager,
        Role::Operator => TokenRole::Operator,
    }
}

//! The cluster's certificate authority. Decides which hosts and operators get a certificate, with which
//! identity and lifetime.
//!
//! A first certificate is issued in these steps:
//!
//! 1. `rate_limit` rate-limits the request.
//! 2. `csr` verifies the CSR and extracts its public key. All other CSR fields are ignored, because the
//!    CA chooses the subject.
//! 3. `token` validates the join token, which determines the role.
//! 4. `admit` finds or creates the node, and returns the changes that record its key.
//! 5. The gRPC handler commits those changes through Raft.
//! 6. `authority` signs the certificate.
//!
//! There are no certificate revocation lists. On every request, `membership` compares the caller's key with
//! the key that the state records for its node, so removing a node or replacing its key takes effect
//! immediately. `rotation` replaces the root certificate in stages.
//!
//! This module only reads the state and signs. The gRPC handlers own the connections and make the proposals.
//!
//! Join tokens come in three kinds:
//!
//! | token | secret | stored |
//! | --- | --- | --- |
//! | reusable, one per role | an HMAC of the role and a generation, keyed with the CA's key | the generation |
//! | one-use, for an operator's request | an HMAC of the request id, so a retry returns the same token | a digest |
//! | one-use, for a promotion | random, bound to one node and valid for 10 minutes | a digest |
//!
//! Rotating a role's token also revokes its one-use tokens, except those of promotions.

mod admit;
mod authority;
mod csr;
mod membership;
mod operator;
mod rate_limit;
pub mod rotation;
mod token;

pub use admit::{
    Admission, AdmissionError, AdmissionRequest, HeldCredentials, NODE_LIMIT_REMEDY, Reconnection, admit,
    renew,
};
pub use authority::{Authority, AuthorityError, ROOT_LIFETIME_MS};
pub use csr::{CSR_MAX_BYTES, CsrError, PublicKey};
pub use membership::{StateMembership, local_membership_state, log_position, membership_state};
pub use operator::NAMED_CERTIFICATE_LIFETIME_MS;
pub use rate_limit::{RateLimited, RateLimiter};
pub use token::{
    TokenError, TokenGrant, TooManyTokens, add_one_use_token, one_use_token, reusable_token, rotate_token,
    token_for_request, token_record, validate_token,
};

#[cfg(test)]
mod tests;

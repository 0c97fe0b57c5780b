//! The cluster's certificate authority. Decides which hosts and operators get a certificate, with which
//! identity and lifetime.
//!
//! A first certificate is issued in these steps:
//!
//! 1. `limit` rate-limits the request.
//! 2. `request` verifies the CSR and extracts its public key. All other CSR fields are ignored, because the
//!    CA chooses the subject.
//! 3. `token` validates the join token, which determines the role.
//! 4. `admit` finds or creates the node, and returns the changes that record its key.
//! 5. The gRPC handler commits those changes through Raft.
//! 6. `authority` signs the certificate.
//!
//! There are no certificate revocation lists. On every request, `members` compares the caller's key with the
//! key that the state records for its node, so removing a node or replacing its key takes effect immediately.
//! `rotation` replaces the root certificate in stages.
//!
//! This module only reads the state and signs. The gRPC handlers own the connections and make the proposals.

mod admit;
mod authority;
mod limit;
mod members;
mod request;
pub mod rotation;
mod token;

pub use admit::{Admission, AdmissionRequest, HeldCredentials, NODES_MAX, Reconnection, AdmissionError, admit, renew};
pub use authority::{Authority, AuthorityError, ROOT_LIFETIME_MS};
pub use limit::{RateLimited, RateLimiter};
pub use members::{StateMembership, log_position, membership_state, local_membership_state};
pub use request::{CSR_MAX_BYTES, CsrError, PublicKey};
pub use token::{
    TokenGrant, TokenError, TooManyTokens, validate_token, token_record, one_use_token, add_one_use_token, token_for_request,
    reusable_token, rotate_token,
};

#[cfg(test)]
#[path = "ca_test.rs"]
mod tests;

#![doc = include_str!("../README.md")]

mod accept;
mod address;
mod authorization;
mod call_table;
mod caller;
mod certificate;
mod clock;
mod credentials;
mod dial;
mod directory;
mod forward;
mod join;
mod key;
mod machine;
mod portable;
mod raft_membership;
mod signed_at;
mod subject;
mod tls;
mod token;
#[cfg(unix)]
mod tunnel;
mod verify;

// Storage. An `IdentityDir` is the identity directory of a host or a CLI context. `dir.membership(machine)`
// returns the cluster and node, `dir.credentials(Role::Worker)` loads the agent's `Credentials`, and
// `dir.write_identity(…)` stores them. `machine_digest` binds the identity to the host.
pub use certificate::{BACK_DATED_MS, Certificate, MalformedCertificate, RootCertificate, TrustedRoots};
pub use directory::{
    IDENTITY_FORMAT, IdentityDir, IdentityDirError, MANAGERS_MAX, Membership, PreviousMembership,
};
pub use key::{KeyError, PrivateKey};
pub use machine::{MACHINE_ID_FILE, machine_digest};
pub use portable::{InvalidCredential, PortableCredential};
pub use signed_at::SignedAt;
pub use subject::{ExpectedPeer, Identity, InvalidRole, Role, Subject};

// Renewal. Wrap the credentials once with `LiveCredentials::new(credentials)` and share clones of the result.
// After a renewal, `live.swap(new)` makes new connections use the new certificate. `Certificate::renew_at`
// returns the renewal time.
pub use credentials::{Credentials, CredentialsError, LiveCredentials};

// Clients. `dial(addr, ExpectedPeer::manager(cluster).node(id), &live).await?` returns a tonic `Channel`;
// omit `.node(…)` to accept any manager. `dial_lazy` connects on the first request. `dial_local(socket)`
// connects to a daemon's Unix socket, and a `Tunnel` through a stream of the caller's.
#[cfg(unix)]
pub use dial::dial_local;
pub use dial::{
    CONNECT_TIMEOUT, DialError, KEEP_ALIVE, PinnedChannel, dial, dial_candidate, dial_lazy, dial_pinned,
    find_verify_error,
};
#[cfg(unix)]
pub use tunnel::Tunnel;
pub use verify::VerifyError;

// Joining. `join(addr, &token, Role::Worker, Applicant { … }, sibling).await?` returns credentials, manager
// addresses and warnings. `renew(channel, &credentials)` returns new credentials. A manager joins and leaves
// the Raft group with `join_raft` and `leave_raft`.
pub use join::{
    Applicant, JoinError, JoinOutcome, accept_renewal, join, join_over_channel, join_pinned, reconnect,
    renew, renewal_request,
};
pub use raft_membership::{join_raft, leave_raft};
pub use token::{InvalidToken, JoinToken, SECRET_LEN};

// Servers.
//
// - Pass `accept(listener, &live, AcceptLimits::default(), on_reject, stop)` to tonic's
//   `serve_with_incoming`, and add `AuthorizationLayer` to the builder. For a Unix socket, wrap each
//   connection in `LocalConn`.
// - A handler gets the caller from `Caller::from_request(&request)?`. `caller.node()?` returns an agent's
//   node, and `caller.require_node(node)?` verifies it.
// - To forward a request to the leader, connect as a manager and call
//   `request.metadata_mut().insert(FORWARDED_FOR, caller.to_forwarded())`.
// - A denial carries its reason in the `DENIED_METADATA` metadata; see `is_removed` and `is_expired`.
pub use accept::{AcceptLimits, RejectCallback, RejectedConnection, TlsConnection, accept};
pub use address::{DEFAULT_PORT, with_default_port};
pub use authorization::{
    AccessObserver, AuthorizationLayer, AuthorizedService, DENIED_METADATA, DeniedCall, MembershipLookup,
    denial_message, is_expired, is_removed,
};
pub use call_table::{
    ACCESS_RULES, AccessDenied, AccessRule, AllowedCallers, MembershipState, authorize, find_rule,
};
#[cfg(unix)]
pub use caller::LocalConn;
pub use caller::{Caller, ConnectionPeer, PeerCertificate, Principal, Validity};
pub use forward::{FORWARDED_FOR, FORWARDED_USER};

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

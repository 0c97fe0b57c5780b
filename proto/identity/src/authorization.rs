//! Authorization middleware for all gRPC services.
//!
//! Identifies the caller of each request, checks it against the call table, and passes the resulting
//! [`Caller`] to the handler in the request's extensions.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{Either, Ready, ready};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tower::{Layer, Service};

use super::call_table::{AccessDenied, MembershipState, authorize};
use super::caller::{Caller, ConnectionPeer, Principal, Validity};
use super::forward::{FORWARDED_FOR, parse};
use super::signed_at::SignedAt;
use super::subject::{Identity, Role};
use shoal_proto::digest::Digest;

/// Looks up certificate holders in the current cluster state. The lookup runs on every request, so revoking a
/// role takes effect immediately.
pub trait MembershipLookup: Send + Sync + 'static {
    /// Returns the membership status of `identity`, given the public key digest and the signing position of
    /// the certificate that it presented.
    fn membership_status(&self, identity: &Identity, key: &Digest, signed_at: SignedAt) -> MembershipState;
}

/// A tower layer that authorizes every request against the call table.
#[derive(Clone)]
pub struct AuthorizationLayer {
    members: Arc<dyn MembershipLookup>,
}

impl AuthorizationLayer {
    /// Creates a layer that looks up callers in `members`.
    #[must_use]
    pub fn new(members: Arc<dyn MembershipLookup>) -> Self {
        Self { members }
    }
}

impl std::fmt::Debug for AuthorizationLayer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuthorizationLayer")
    }
}

impl<S> Layer<S> for AuthorizationLayer {
    type Service = AuthorizedService<S>;

    fn layer(&self, inner: S) -> AuthorizedService<S> {
        AuthorizedService {
            inner,
            members: self.members.clone(),
        }
    }
}

/// A service wrapped by the authorization layer.
#[derive(Clone)]
pub struct AuthorizedService<S> {
    inner: S,
    members: Arc<dyn MembershipLookup>,
}

impl<S> std::fmt::Debug for AuthorizedService<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuthorizedService")
    }
}

impl<S, B> Service<http::Request<B>> for AuthorizedService<S>
where
    S: Service<http::Request<B>, Response = http::Response<Body>, Error = Infallible>,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, Ready<Result<http::Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<B>) -> Self::Future {
        match self.authorize(&request) {
            Ok(caller) => {
                request.extensions_mut().insert(caller);
                Either::Left(self.inner.call(request))
            }
            Err(status) => Either::Right(ready(Ok(status.into_http()))),
        }
    }
}

impl<S> AuthorizedService<S> {
    /// Identifies the caller and checks it against the call table. For a forwarded request, this is the
    /// original caller.
    fn authorize<B>(&self, request: &http::Request<B>) -> Result<Caller, Status> {
        let method = request.uri().path();
        let peer = request
            .extensions()
            .get::<ConnectionPeer>()
            .ok_or_else(|| Status::internal("the connection has no peer information"))?;
        let direct = Caller::from_peer(peer);
        let caller = match request.headers().get(FORWARDED_FOR) {
            None => direct,
            Some(header) => self.forwarded_caller(&direct, header.to_str().unwrap_or_default())?,
        };
        authorize(method, &caller, || self.membership_status(&caller))
            .map_err(|denied| deny(method, &caller, denied))?;
        Ok(caller)
    }

    fn membership_status(&self, caller: &Caller) -> MembershipState {
        match (&caller.principal, &caller.key) {
            (Principal::Member(identity), Some(key)) => {
                self.members.membership_status(identity, key, caller.signed_at)
            }
            _ => MembershipState::Unknown,
        }
    }

    /// Returns the original caller from the forwarding header. `direct`, the sender of the header, must be a
    /// current manager with a valid certificate.
    fn forwarded_caller(&self, direct: &Caller, header: &str) -> Result<Caller, Status> {
        let deny = |reason: &str| {
            Err(Status::permission_denied(format!(
                "forwarded call refused: {reason}"
            )))
        };
        let Some(forwarder) = direct
            .identity()
            .filter(|identity| identity.role() == Role::Manager)
        else {
            return deny("only a manager may forward calls");
        };
        let membership_status = self.membership_status(direct);
        if membership_status == MembershipState::Unknown {
            return Err(Status::unavailable(AccessDenied::Unknown.to_string()));
        }
        if membership_status != MembershipState::Current || direct.validity != Validity::Valid {
            // The forwarding manager was most likely just demoted. `Unavailable` lets the client retry with
            // another manager.
            return Err(Status::unavailable(
                "forwarded call refused: the forwarding manager is not a current member",
            ));
        }
        match parse(header, forwarder.cluster, forwarder) {
            Some(caller) => Ok(caller),
            None => deny("cannot parse the forwarded caller"),
        }
    }
}

/// The gRPC metadata key for the machine-readable reason of a denial, such as `removed`, `expired` or
/// `superseded`.
pub const DENIED_METADATA: &str = "shoal-denied";

/// Builds the gRPC status for a denial, with its reason in [`DENIED_METADATA`].
fn deny(method: &str, caller: &Caller, denied: AccessDenied) -> Status {
    let caller_name = match &caller.principal {
        Principal::Anonymous => "an anonymous caller".to_owned(),
        Principal::Local { .. } => "a local process".to_owned(),
        Principal::Member(identity) => identity.subject.to_string(),
    };
    let text = format!("{method} refused for {caller_name}: {denied}");
    let (mut status, code) = match denied {
        AccessDenied::Unlisted => (Status::permission_denied(text), "unlisted"),
        AccessDenied::Anonymous => (Status::unauthenticated(text), "anonymous"),
        AccessDenied::Role => (Status::permission_denied(text), "role"),
        AccessDenied::Expired => (Status::unauthenticated(text), "expired"),
        AccessDenied::Unknown => (Status::unavailable(text), "unknown"),
        AccessDenied::Removed => (Status::permission_denied(text), "removed"),
        AccessDenied::Superseded => (Status::permission_denied(text), "superseded"),
    };
    status
        .metadata_mut()
        .insert(DENIED_METADATA, MetadataValue::from_static(code));
    status
}

/// Returns whether a request was denied because the caller was removed from the cluster. A daemon then logs
/// this once and exits with a dedicated exit code.
#[must_use]
pub fn is_removed(status: &Status) -> bool {
    status
        .metadata()
        .get(DENIED_METADATA)
        .is_some_and(|code| code == "removed")
}

/// Returns whether a request was denied because the caller's certificate has expired. The caller must renew
/// it first.
#[must_use]
pub fn is_expired(status: &Status) -> bool {
    status
        .metadata()
        .get(DENIED_METADATA)
        .is_some_and(|code| code == "expired")
}

//! Authorization middleware for all gRPC services.
//!
//! Identifies the caller of each request, checks it against the call table (the access rule of each method,
//! in `call_table.rs`), and passes the resulting [`Caller`] to the handler in the request's extensions. The
//! call of an operator, which is a person or program that administers the cluster, is checked again for as
//! long as it runs, so that a revocation also ends open streams.

mod denial;
mod revocation;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Either, ready};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, OperatorId};
use shoal_proto::object::operator::Operator;
use shoal_proto::wire::DOCKER_SOCKET_METADATA;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

pub use self::denial::{DENIED_METADATA, DeniedCall, denial_message, is_expired, is_removed};
use super::call_table::{AccessDenied, MembershipState, authorize};
use super::caller::{Caller, ConnectionPeer, Principal, Validity};
use super::forward::{FORWARDED_FOR, FORWARDED_USER, parse};
use super::signed_at::SignedAt;
use super::subject::{Identity, Role, Subject};

/// Interval between the checks of an operator's running call.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Looks up certificate holders in the current cluster state. The lookup runs on every request, so revoking a
/// role takes effect immediately.
pub trait MembershipLookup: Send + Sync + 'static {
    /// Returns the membership status of `identity`, given the public key digest and the signing position of
    /// the certificate that it presented.
    fn membership_status(&self, identity: &Identity, key: &Digest, signed_at: SignedAt) -> MembershipState;

    /// Returns the record of an operator, if the state has one.
    fn operator(&self, _id: OperatorId) -> Option<Arc<Operator>> {
        None
    }

    /// Replaces the ids of objects in `text` with their names.
    fn with_names(&self, text: &str) -> String {
        text.to_owned()
    }

    /// Returns the name and the rights of a Docker API socket on `node` for a call of `method`, if it currently has any.
    fn docker_socket(&self, _node: NodeId, _socket: &str, _method: &str) -> Option<Arc<Operator>> {
        None
    }
}

/// Receives the decisions of the authorization layer, for the audit log. Its methods must not block.
pub trait AccessObserver: Send + Sync + 'static {
    /// Called when a call with an operator's certificate is allowed.
    fn on_operator_call(&self, caller: &Caller);

    /// Called when a call is denied, or ended because the caller lost its rights.
    fn on_denied(&self, call: &DeniedCall);
}

/// A tower layer that authorizes every request against the call table.
#[derive(Clone)]
pub struct AuthorizationLayer {
    members: Arc<dyn MembershipLookup>,
    observer: Option<Arc<dyn AccessObserver>>,
}

impl std::fmt::Debug for AuthorizationLayer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuthorizationLayer")
    }
}

impl<S> Layer<S> for AuthorizationLayer {
    type Service = AuthorizedService<S>;

    fn layer(&self, inner: S) -> AuthorizedService<S> {
        let layer = self.clone();
        AuthorizedService { inner, layer }
    }
}

/// A service wrapped by the authorization layer.
#[derive(Debug, Clone)]
pub struct AuthorizedService<S> {
    inner: S,
    layer: AuthorizationLayer,
}

type Response = Result<http::Response<Body>, !>;

impl<S> Service<http::Request<Body>> for AuthorizedService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Either<S::Future, BoxFuture<'static, Response>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let mut caller = match self.layer.identify(&request) {
            Ok(caller) => caller,
            Err(status) => return Either::Right(ready(Ok(status.into_http())).boxed()),
        };
        // An agent that relays a call from one of its Docker API sockets names the socket in a header. The
        // call then has the rights of that socket.
        if caller.role() == Some(Role::Worker) {
            let socket = request.headers().get(DOCKER_SOCKET_METADATA);
            caller.docker_socket = socket.map(|socket| socket.to_str().unwrap_or_default().into());
        }
        if let Err(denied) = self.layer.authorize(request.uri().path(), &mut caller) {
            return Either::Right(self.layer.clone().reject(caller, denied, request).boxed());
        }
        let caller = Arc::new(caller);
        request.extensions_mut().insert(caller.clone());
        if !caller.acts_as_operator() {
            return Either::Left(self.inner.call(request));
        }

        // Report an operator's call, and run it only until the operator loses its rights.
        if let Some(observer) = &self.layer.observer
            && caller.docker_socket.is_none()
        {
            observer.on_operator_call(&caller);
        }
        let revoked = self.layer.clone().revocation_of(caller, request.uri().clone());
        let response = revocation::call_until(revoked, request, |request| self.inner.call(request));
        Either::Right(response)
    }
}

impl AuthorizationLayer {
    /// Creates a layer that looks up callers in `members`.
    pub fn new(members: Arc<dyn MembershipLookup>) -> Self {
        Self {
            members,
            observer: None,
        }
    }

    /// Reports the layer's decisions to `observer`.
    #[must_use]
    pub fn with_observer(self, observer: Arc<dyn AccessObserver>) -> Self {
        let observer = Some(observer);
        Self { observer, ..self }
    }

    /// Returns the sender of a request. For a forwarded request, this is the original caller.
    fn identify(&self, request: &http::Request<Body>) -> Result<Caller, Status> {
        let peer = request
            .extensions()
            .get::<ConnectionPeer>()
            .ok_or_else(|| Status::internal("the connection has no peer information"))?;
        let mut direct = Caller::from_peer(peer);
        let header = |name| {
            request
                .headers()
                .get(name)
                .map(|value| value.to_str().unwrap_or_default())
        };
        let Some(forwarded_for) = header(FORWARDED_FOR) else {
            return Ok(direct);
        };
        let mut caller = self
            .forwarded_caller(&direct, forwarded_for)
            .inspect_err(|status| {
                if status.code() == tonic::Code::PermissionDenied {
                    self.look_up_operator("", &mut direct);
                    self.report(&DeniedCall::new(&direct, request.uri().path(), status.message()));
                }
            })?;
        caller.unix_user = header(FORWARDED_USER).map(Arc::from);
        Ok(caller)
    }

    /// Checks the caller against the call table, and attaches its current operator record.
    fn authorize(&self, method: &str, caller: &mut Caller) -> Result<(), AccessDenied> {
        self.look_up_operator(method, caller);
        authorize(method, caller, || self.membership_status(caller))
    }

    /// Sets `caller.operator` from the current state: the rights of its Docker API socket, or its own record.
    fn look_up_operator(&self, method: &str, caller: &mut Caller) {
        let subject = caller.identity().map(|identity| identity.subject);
        caller.operator = match (subject, &caller.docker_socket) {
            (Some(Subject::Worker(node)), Some(socket)) => self.members.docker_socket(node, socket, method),
            _ => subject.and_then(|subject| self.members.operator(subject.operator()?)),
        };
    }

    /// Reports a denied call to the observer, and returns the error response.
    async fn reject(self, caller: Caller, denied: AccessDenied, request: http::Request<Body>) -> Response {
        let (head, body) = request.into_parts();
        let mut call = DeniedCall::for_denial(&caller, head.uri.path(), denied);
        if caller.acts_as_operator() {
            call.read_object(head.uri.path(), body).await;
        }
        // Every role may read names. A revoked or expired operator may not.
        if matches!(denied, AccessDenied::NeedsRole(_)) {
            call.action = self.members.with_names(&call.action);
        }
        // A node that has just joined is briefly unknown to the followers.
        if denied != AccessDenied::Unknown || caller.role() == Some(Role::Operator) {
            self.report(&call);
        }
        Ok(call.to_status(denied).into_http())
    }

    /// Completes with an error for the client once the operator has lost any of the rights that the call began with.
    async fn revocation_of(self, original: Arc<Caller>, uri: http::Uri) -> Status {
        // `restricted` is `None` for an admin, so an admin loses rights by getting any restriction.
        let has_lost_rights = |caller: &Caller| match (original.restricted(), caller.restricted()) {
            (Some(before), Some(now)) => !now.rights.includes(&before.rights),
            (None, now) => now.is_some(),
            (Some(_), None) => false,
        };
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            let mut caller = Caller::clone(&original);
            let denied = match self.authorize(uri.path(), &mut caller) {
                Ok(()) if has_lost_rights(&caller) => AccessDenied::RightsReduced,
                Ok(()) => continue,
                Err(denied) => denied,
            };
            let call = DeniedCall::for_denial(&caller, uri.path(), denied);
            self.report(&call);
            return call.to_status(denied);
        }
    }

    fn report(&self, call: &DeniedCall) {
        if let Some(observer) = &self.observer {
            observer.on_denied(call);
        }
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
        if direct.validity != Validity::Valid {
            return Err(Status::unavailable(
                "forwarded call refused: the forwarding manager's certificate is not valid by the leader's clock; \
                 compare the clocks of both hosts",
            ));
        }
        if membership_status != MembershipState::Current {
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

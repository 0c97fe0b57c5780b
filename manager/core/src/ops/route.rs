//! Admits the writes that affect routes.
//!
//! The check judges the state after a whole transaction, whichever request planned it. One deploy can therefore move
//! a route between services, or replace a proxy on port 80 with routes.

use shoal_proto::object::Cause;
use shoal_proto::object::service::{Service, ServiceSettings, TaskTemplate};
use shoal_proto::spec::route::Route;

use super::{ErrorKind, PlanError};
use crate::allocator::address::attached_networks;
use crate::allocator::route::{
    RouteConflict, check_password_file, check_proxy_ports, check_publisher, check_routes,
};
use crate::dispatcher::view::mesh_network;
use crate::state::{Change, Object, Proposal, State, Transaction};
use crate::status::CERTIFICATE_REMEDY;

pub const CLUSTER_ROUTES_MAX: usize = 5_000;

/// Fails if the transaction would cause a conflict.
///
/// A transaction that changes routes also rewrites the ingress object. Of two concurrent claims to a hostname, the
/// second then fails that object's version guard and is planned again.
pub fn admit(state: &State, transaction: &mut Transaction) -> Result<(), PlanError> {
    let changes_routes = transaction.services().any(|service| is_rerouted(state, service));
    let may_conflict = |change: &Change| {
        matches!(
            change,
            Change::Put(Object::Service(_) | Object::Secret(_) | Object::Ingress(_))
        )
    };
    if !(changes_routes || (state.has_routes() && transaction.changes.iter().any(may_conflict))) {
        return Ok(());
    }
    let mut after = state.clone();
    let proposal = Proposal::new(state.newest_time(), Cause::default(), vec![transaction.clone()]);
    // A transaction that fails here also fails when it is proposed, with the right error.
    if after
        .apply(state.index() + 1, &proposal)
        .results
        .iter()
        .any(Result::is_err)
    {
        return Ok(());
    }
    check(state, &after, transaction)?;
    if changes_routes {
        let count = after.routes().count();
        if count > CLUSTER_ROUTES_MAX {
            let message =
                format!("the cluster would have {count} routes, and the limit is {CLUSTER_ROUTES_MAX}");
            return Err(ErrorKind::LimitExceeded.error(message));
        }
        transaction.put(state.ingress().cloned().unwrap_or_default());
    }
    Ok(())
}

fn live_routes(service: &Service) -> &[Route] {
    if service.removed_at.is_some() {
        &[]
    } else {
        &service.settings.routes
    }
}

/// Returns whether a write of `service` changes its routes or their owner.
fn is_rerouted(state: &State, service: &Service) -> bool {
    let (stored, routes) = (state.service(service.id), live_routes(service));
    stored.map(|stored| live_routes(stored)).unwrap_or_default() != routes
        || (!routes.is_empty() && stored.is_some_and(|stored| stored.stack != service.stack))
}

fn check(before: &State, after: &State, transaction: &Transaction) -> Result<(), RouteConflict> {
    let Some(routed) = after.routed_services().next() else {
        return Ok(());
    };
    if !before.has_routes() || before.ingress_settings() != after.ingress_settings() {
        check_publisher(after, routed, routed)?;
        check_proxy_ports(after, routed)?;
    }
    for change in &transaction.changes {
        match change {
            Change::Put(Object::Service(service)) if service.removed_at.is_none() => {
                check_publisher(after, service, routed)?;
                if is_rerouted(before, service) {
                    check_routes(after, service, &service.settings.routes)?;
                }
            }
            Change::Put(Object::Secret(secret)) => {
                if let Some((_, route)) = after
                    .routes()
                    .find(|(_, route)| route.is_protected_by(&secret.name))
                {
                    check_password_file(after, route)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

impl From<RouteConflict> for PlanError {
    fn from(conflict: RouteConflict) -> Self {
        let kind = match conflict {
            RouteConflict::PasswordFile { .. } => ErrorKind::Invalid,
            _ => ErrorKind::AlreadyInUse,
        };
        kind.error(conflict.to_string())
    }
}

/// Returns the reasons why a service's routes will not work as its author expects.
pub(super) fn warnings(state: &State, settings: &ServiceSettings, template: &TaskTemplate) -> Vec<String> {
    let mut warnings = Vec::new();
    if settings.routes.is_empty() {
        return warnings;
    }
    let is_uncertified =
        |route: &&Route| !route.plain_http && state.served_certificate(&route.host).is_none();
    if state.ingress_settings().acme.is_none()
        && let Some(route) = settings.routes.iter().find(is_uncertified)
    {
        warnings.push(format!("{} has no certificate: {CERTIFICATE_REMEDY}", route.host));
    }
    warnings.extend(super::ingress::selection_warning(state));
    let mut networks = attached_networks(template).filter_map(|id| state.network(id));
    if let Some(encrypted) = networks.find(|network| network.spec.is_encrypted())
        && let Some(used) = mesh_network(state, template).and_then(|id| state.network(id))
        && !used.spec.is_encrypted()
    {
        warnings.push(format!(
            "routed requests cross nodes unencrypted, on network {} and not {}: give the service an encrypted network \
             as its only one that is not internal",
            used.spec.name, encrypted.spec.name
        ));
    }
    warnings
}

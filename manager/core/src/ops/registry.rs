//! Plans the writes of registry credentials.
//!
//! `registry login` sets the cluster's credential for a registry. A deploy that brings a credential gives it to its
//! services, so that a later deploy by another account does not break their pulls. It also sets the cluster's, unless
//! a login did.

use std::sync::Arc;

use shoal_proto::level;
use shoal_proto::object::registry::{Registry, ServiceCredential, registry_of};
use shoal_proto::object::service::{Service, ServiceSpec};

use crate::state::{State, Transaction};

/// The start of the action that the cause of a login records.
pub const LOGIN_ACTION: &str = "registry login";

/// Adds the write of the cluster's credential, unless a login has already stored the same one.
pub fn log_in(transaction: &mut Transaction, state: &State, credential: Registry) {
    let stored = state.registry(&credential.host);
    if !stored.is_some_and(|stored| is_from_login(stored) && stored.is_same_login(&credential)) {
        put(transaction, state, credential);
    }
}

/// Stores the credential that came with a deploy of `specs`. `transaction` must hold the rest of that deploy.
/// `is_granted` is whether the deployer may use and replace the cluster's credential for the registry.
pub fn store_for_deploy(
    transaction: &mut Transaction,
    state: &State,
    specs: &[ServiceSpec],
    credential: &Registry,
    is_granted: bool,
) {
    // Below this level, the cluster's credential is the only place.
    let has_own_credentials = state.level() >= level::THIRD;
    let stored = state.registry(&credential.host);
    let is_kept = has_own_credentials && (!is_granted || stored.is_some_and(|stored| is_from_login(stored)));
    if !is_kept && !stored.is_some_and(|stored| stored.is_same_login(credential)) {
        put(transaction, state, credential.clone());
    }
    let own = ServiceCredential {
        registry: Arc::new(credential.clone()),
        may_use_cluster_credential: is_granted,
    };
    let pulls = |spec: &&ServiceSpec| registry_of(&spec.template.container.image) == credential.host;
    for spec in specs.iter().filter(pulls).filter(|_| has_own_credentials) {
        let planned = transaction
            .services()
            .find(|service| service.name == spec.name && service.removed_at.is_none());
        if let Some(service) = planned.or_else(|| state.service_named(&spec.name)).cloned() {
            transaction.amend_service(&service, |service| give(state, service, &own));
        }
    }
}

/// Replaces the service's credential for one registry, and drops those that no kept revision needs.
fn give(state: &State, service: &mut Service, new: &ServiceCredential) {
    let id = service.id;
    service.registry_credentials.retain(|old| {
        let host = &old.registry.host;
        let mut revisions = state.revisions_of(id);
        *host != new.registry.host
            && revisions.any(|revision| registry_of(&revision.template.container.image) == host)
    });
    service.registry_credentials.push(new.clone());
}

fn is_from_login(stored: &Registry) -> bool {
    stored.meta.cause.action.starts_with(LOGIN_ACTION)
}

fn put(transaction: &mut Transaction, state: &State, credential: Registry) {
    let meta = state.registry(&credential.host).map(|stored| stored.meta.clone());
    transaction.put(Registry {
        meta: meta.unwrap_or_default(),
        ..credential
    });
}

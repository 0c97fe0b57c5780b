//! Plans the writes of registry credentials.
//!
//! `registry login` sets the cluster's credential for a registry. A deploy that brings a credential gives it to its
//! services, so that a later deploy by another account does not break their pulls. It also sets the cluster's, unless
//! a login did.
//!
//! The new credential may be wrong, so the service keeps the earlier one for the image of its last good revision. That
//! revision then still starts on any node after the update has failed.

use std::sync::Arc;

use shoal_proto::object::registry::{Registry, ServiceCredential, registry_of};
use shoal_proto::object::service::{Service, ServiceSpec};

use crate::state::{State, Transaction};

/// The start of the action that the cause of a login records.
pub const LOGIN_ACTION: &str = "registry login";
/// Maximum number of earlier credentials that a service keeps.
const KEPT_MAX: usize = 3;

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
    let stored = state.registry(&credential.host);
    let is_kept = !is_granted || stored.is_some_and(|stored| is_from_login(stored));
    if !is_kept && !stored.is_some_and(|stored| stored.is_same_login(credential)) {
        put(transaction, state, credential.clone());
    }
    let own = ServiceCredential {
        registry: Arc::new(credential.clone()),
        may_use_cluster_credential: is_granted,
        kept_for: None,
    };
    let pulls = |spec: &&ServiceSpec| registry_of(&spec.template.container.image) == credential.host;
    for spec in specs.iter().filter(pulls) {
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
    let (id, kept) = (service.id, kept_credentials(state, service, new));
    service.registry_credentials.retain(|old| {
        let host = &old.registry.host;
        let mut revisions = state.revisions_of(id);
        old.kept_for.is_none()
            && *host != new.registry.host
            && revisions.any(|revision| registry_of(&revision.template.container.image) == host)
    });
    service.registry_credentials.extend(kept);
    service.registry_credentials.push(new.clone());
}

/// Returns the credentials with which the last good revision was pulled, the newest first.
fn kept_credentials(state: &State, service: &Service, new: &ServiceCredential) -> Vec<ServiceCredential> {
    let good = service.good_revision.and_then(|id| state.revision(id));
    let Some(good) = good else {
        return Vec::new();
    };
    let image = &good.template.container.image;
    let own = service.credential_for(image).map(|own| &own.registry);
    let current = own.or_else(|| {
        state
            .registry(registry_of(image))
            .filter(|stored| !is_from_login(stored))
    });
    let replaced = current.filter(|old| old.host == new.registry.host && !old.is_same_login(&new.registry));
    let keep = |registry: &Arc<Registry>| ServiceCredential {
        registry: Arc::clone(registry),
        may_use_cluster_credential: false,
        kept_for: Some(image.clone()),
    };
    let earlier = service.credentials_kept_for(image);
    replaced
        .into_iter()
        .chain(earlier)
        .take(KEPT_MAX)
        .map(keep)
        .collect()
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

#[cfg(test)]
mod tests {
    use shoal_proto::object::Meta;
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};

    use super::*;
    use crate::dispatcher::assignment::credentials_for;
    use crate::fixture::Fixture;

    #[test]
    fn only_the_good_image_keeps_the_credential_that_wrong_ones_replace() {
        let (mut fixture, mut template) = (Fixture::new(), TaskTemplate::default());
        "app:1".clone_into(&mut template.container.image);
        fixture.service_with("web", SchedulingMode::Global, template);
        let state = &fixture.state;
        let mut service = Service::clone(state.service_named("web").unwrap());
        service.good_revision = Some(service.revision);
        for user in ["right", "wrong", "wrong", "worse"] {
            let new = ServiceCredential {
                registry: Arc::new(Registry {
                    meta: Meta::default(),
                    host: "docker.io".to_owned(),
                    username: user.to_owned(),
                    password: Default::default(),
                }),
                may_use_cluster_credential: false,
                kept_for: None,
            };
            give(state, &mut service, &new);
        }
        let users = |image| -> Vec<_> {
            let credentials = credentials_for(state, &service, image);
            credentials.iter().map(|tried| tried.username.clone()).collect()
        };
        assert_eq!(users("app:1"), ["worse", "wrong", "right"]);
        assert_eq!(users("app:2"), ["worse"]);
    }
}

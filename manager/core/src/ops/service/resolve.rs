//! Resolves the network, secret and config names in a template to ids when a revision is created, so the
//! revision's meaning never changes.
//!
//! References that already have an id are kept. This lets a template refer to objects created in the same
//! transaction.

use shoal_proto::object::network::INGRESS_NAME;
use shoal_proto::object::service::{NetworkTarget, ServiceSettings, TaskTemplate};

use crate::allocator::address::update_ingress_attachment;
use crate::state::{Guard, State, Transaction, fold_name, used_by};

/// A reference in a template that cannot be resolved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    #[error("network {0:?} does not exist: create it first, or name another")]
    Network(String),
    /// The ingress network was named explicitly. Services are attached to it automatically.
    #[error(
        "network {INGRESS_NAME} is reserved, and services are attached to it automatically when needed: \
         remove it from the service's networks"
    )]
    Ingress,
    #[error("secret {0:?} does not exist: create it first, or name another")]
    Secret(String),
    #[error("config {0:?} does not exist: create it first, or name another")]
    Config(String),
}

/// Resolves each network, secret and config in a template to its id, and pins secrets and configs to their
/// current version. Attaches the ingress network if needed.
///
/// Fails on the first name that cannot be resolved.
pub fn resolve(
    state: &State,
    template: &mut TaskTemplate,
    settings: &ServiceSettings,
) -> Result<(), ResolveError> {
    for attachment in &mut template.networks {
        if let NetworkTarget::Named(name) = &attachment.network {
            if fold_name(name) == INGRESS_NAME {
                return Err(ResolveError::Ingress);
            }
            let network = state
                .network_named(name)
                .ok_or_else(|| ResolveError::Network(name.clone()))?;
            attachment.network = NetworkTarget::Cluster(network.id);
        }
    }
    update_ingress_attachment(state, template, settings);
    let container = &mut template.container;
    for reference in container
        .secrets
        .iter_mut()
        .filter(|reference| reference.version.is_none())
    {
        let stored = state
            .secret_named(&reference.name)
            .ok_or_else(|| ResolveError::Secret(reference.name.clone()))?;
        reference.secret = Some(stored.id);
        reference.version = stored.versions.last().map(|version| version.id);
    }
    for reference in container
        .configs
        .iter_mut()
        .filter(|reference| reference.version.is_none())
    {
        let stored = state
            .config_named(&reference.name)
            .ok_or_else(|| ResolveError::Config(reference.name.clone()))?;
        reference.config = Some(stored.id);
        reference.version = stored.versions.last().map(|version| version.id);
    }
    Ok(())
}

/// Adds guards that every network, secret and config in the template still exists when the transaction is applied.
pub fn guard_references(transaction: &mut Transaction, template: &TaskTemplate) {
    transaction.guards.extend(used_by(template).map(Guard::Exists));
}

#[cfg(test)]
mod tests;

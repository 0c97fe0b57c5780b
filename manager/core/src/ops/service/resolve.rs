//! Resolves the network, secret and config names in a template to ids when a revision is created, so the
//! revision's meaning never changes.
//!
//! References that already have an id are kept. This lets a template refer to objects created in the same
//! transaction.

use shoal_proto::object::network::INGRESS_NAME;
use shoal_proto::object::service::{NetworkTarget, ServiceSettings, TaskTemplate};

use crate::allocator::address::update_ingress_attachment;
use crate::state::{Group, Guard, State, fold_name, used_by};

/// A reference in a template that cannot be resolved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// The network does not exist.
    #[error("network {0:?} does not exist: create it first, or name another")]
    Network(String),
    /// The ingress network was named explicitly. Services are attached to it automatically.
    #[error(
        "network {INGRESS_NAME} is reserved, and services are attached to it automatically when needed: \
         remove it from the service's networks"
    )]
    Ingress,
    /// The secret does not exist.
    #[error("secret {0:?} does not exist: create it first, or name another")]
    Secret(String),
    /// The config does not exist.
    #[error("config {0:?} does not exist: create it first, or name another")]
    Config(String),
}

/// Resolves each network, secret and config in a template to its id, and pins secrets and configs to their
/// current version. Attaches the ingress network if needed.
///
/// # Errors
/// Fails on the first name that cannot be resolved.
pub fn resolve(
    state: &State,
    template: &mut TaskTemplate,
    settings: &ServiceSettings,
) -> Result<(), ResolveError> {
    for used in &mut template.networks {
        if let NetworkTarget::Named(name) = &used.network {
            if fold_name(name) == INGRESS_NAME {
                return Err(ResolveError::Ingress);
            }
            let found = state
                .network_named(name)
                .ok_or_else(|| ResolveError::Network(name.clone()))?;
            used.network = NetworkTarget::Cluster(found.id);
        }
    }
    update_ingress_attachment(state, template, settings);
    let container = &mut template.container;
    for used in container.secrets.iter_mut().filter(|used| used.version.is_none()) {
        let found = state
            .secret_named(&used.name)
            .ok_or_else(|| ResolveError::Secret(used.name.clone()))?;
        used.secret = Some(found.id);
        used.version = found.versions.last().map(|version| version.id);
    }
    for used in container.configs.iter_mut().filter(|used| used.version.is_none()) {
        let found = state
            .config_named(&used.name)
            .ok_or_else(|| ResolveError::Config(used.name.clone()))?;
        used.config = Some(found.id);
        used.version = found.versions.last().map(|version| version.id);
    }
    Ok(())
}

/// Adds guards that every network, secret and config in the template still exists when the group is applied.
pub fn guard_references(group: &mut Group, template: &TaskTemplate) {
    group.guards.extend(used_by(template).map(Guard::Exists));
}

#[cfg(test)]
mod tests;

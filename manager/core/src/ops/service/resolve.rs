//! Resolves the network, secret and config names in a template to ids when a revision is created, so the
//! revision's meaning never changes.
//!
//! References that already have an id are kept. This lets a template refer to objects created in the same
//! transaction.

use shoal_proto::object::network::INGRESS_NAME;
use shoal_proto::object::service::{NetworkTarget, ServiceSettings, TaskTemplate};
use shoal_proto::suggest::suggest_names;

use crate::allocator::address::update_ingress_attachment;
use crate::state::{Guard, State, Transaction, fold_name, used_by};

/// A reference in a template that cannot be resolved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    #[error("{kind} {name:?} does not exist: create it first, or name another{suggestion}")]
    Missing {
        kind: &'static str,
        name: String,
        suggestion: String,
    },
    /// The ingress network was named explicitly. Services are attached to it automatically.
    #[error(
        "network {INGRESS_NAME} is reserved, and services are attached to it automatically when needed: \
         remove it from the service's networks"
    )]
    Ingress,
}

fn missing<'a>(kind: &'static str, name: &str, known: impl Iterator<Item = &'a String>) -> ResolveError {
    ResolveError::Missing {
        kind,
        name: name.to_owned(),
        suggestion: suggest_names(name, known),
    }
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
                .ok_or_else(|| missing("network", name, state.networks().map(|known| &known.spec.name)))?;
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
        let stored = state.secret_named(&reference.name).ok_or_else(|| {
            missing(
                "secret",
                &reference.name,
                state.secrets().map(|known| &known.name),
            )
        })?;
        reference.secret = Some(stored.id);
        reference.version = stored.versions.last().map(|version| version.id);
    }
    for reference in container
        .configs
        .iter_mut()
        .filter(|reference| reference.version.is_none())
    {
        let stored = state.config_named(&reference.name).ok_or_else(|| {
            missing(
                "config",
                &reference.name,
                state.configs().map(|known| &known.name),
            )
        })?;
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

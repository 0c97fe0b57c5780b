//! Reconstructs the service specs of a stack revision, and resolves the ids in them for display.

use shoal_proto::id::{ServiceId, VersionId};
use shoal_proto::object::content::ContentVersion;
use shoal_proto::object::service::{NetworkTarget, ServiceSpec, TaskTemplate};
use shoal_proto::object::stack::StackRevision;

use super::response::SpecNames;
use crate::state::State;

/// Returns the name of a service in a stack revision. Old revisions did not store names, so this falls back
/// to the stored service and then to the id.
pub fn service_name(state: &State, revision: &StackRevision, id: ServiceId) -> String {
    let recorded = revision.names.get(&id).cloned();
    let stored = || state.service(id).map(|service| service.name.clone());
    recorded.or_else(stored).unwrap_or_else(|| id.to_string())
}

/// Returns a service's spec as of a stack revision, or `None` if its template or settings are no longer
/// stored.
pub fn service(state: &State, revision: &StackRevision, id: ServiceId) -> Option<ServiceSpec> {
    let service_revision = state.revision(*revision.services.get(&id)?)?;
    let stored = || state.service(id).map(|service| service.settings.clone());
    Some(ServiceSpec {
        name: service_name(state, revision, id),
        settings: revision.settings.get(&id).cloned().or_else(stored)?,
        template: TaskTemplate::clone(&service_revision.template),
    })
}

/// Returns the network names and version numbers for the ids in `templates`. Deleted objects are skipped.
pub fn names<'t>(state: &State, templates: impl Iterator<Item = &'t TaskTemplate>) -> SpecNames {
    let mut names = SpecNames::default();
    for template in templates {
        for used in &template.networks {
            if let NetworkTarget::Cluster(id) = &used.network
                && let Some(network) = state.network(*id)
            {
                names.networks.insert(*id, network.spec.name.clone());
            }
        }
        let secrets = template.container.secrets.iter().filter_map(|used| {
            let secret = state.secret(used.secret?)?;
            version_number(&secret.versions, used.version?)
        });
        let configs = template.container.configs.iter().filter_map(|used| {
            let config = state.config(used.config?)?;
            version_number(&config.versions, used.version?)
        });
        names.versions.extend(secrets.chain(configs));
    }
    names
}

fn version_number(versions: &[ContentVersion], id: VersionId) -> Option<(VersionId, u64)> {
    let version = versions.iter().find(|version| version.id == id)?;
    Some((id, version.number))
}

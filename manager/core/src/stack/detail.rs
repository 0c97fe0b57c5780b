//! One revision of a stack in full: what each service was to be, and what the ids in that stand for.

use shoal_proto::content::ContentVersion;
use shoal_proto::id::{ServiceId, VersionId};
use shoal_proto::service::{NetworkTarget, ServiceSpec, TaskTemplate};
use shoal_proto::stack::StackRevision;

use super::answer::SpecNames;
use crate::state::State;

/// The name of a service of a revision; revisions of old did not keep it, and the service may be gone since.
#[must_use]
pub fn name(state: &State, revision: &StackRevision, id: ServiceId) -> String {
    let kept = revision.names.get(&id).cloned();
    let stored = || state.service(id).map(|service| service.name.clone());
    kept.or_else(stored).unwrap_or_else(|| id.to_string())
}

/// A service as a revision asked for it; none where what it was made of is not kept any more.
#[must_use]
pub fn service(state: &State, revision: &StackRevision, id: ServiceId) -> Option<ServiceSpec> {
    let made_of = state.revision(*revision.services.get(&id)?)?;
    let stored = || state.service(id).map(|service| service.settings.clone());
    Some(ServiceSpec {
        name: name(state, revision, id),
        settings: revision.settings.get(&id).cloned().or_else(stored)?,
        template: TaskTemplate::clone(&made_of.template),
    })
}

/// What the ids in templates stand for, as far as it is there.
#[must_use]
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
            number(&secret.versions, used.version?)
        });
        let configs = template.container.configs.iter().filter_map(|used| {
            let config = state.config(used.config?)?;
            number(&config.versions, used.version?)
        });
        names.versions.extend(secrets.chain(configs));
    }
    names
}

fn number(versions: &[ContentVersion], id: VersionId) -> Option<(VersionId, u64)> {
    let version = versions.iter().find(|version| version.id == id)?;
    Some((id, version.number))
}

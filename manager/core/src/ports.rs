//! Decides on which container port each revision of a service is reached.
//!
//! Published ports and routes, the *frontends*, are settings and change at once. Their targets belong to a version of
//! the program, so a revision keeps those that it had when it was last the current one:
//!
//! ```text
//!                              settings     earlier ports
//! r1, route to 80              a.test:80
//! the port alone changes       a.test:81
//! r2, route to 90              a.test:90    r1: a.test:81
//! r3, a second route to 91     + b.test:91  r1: a.test:81, no b.test    r2: no b.test
//! r4, a rollback to r1         a.test:81    r2: a.test:90               r3: a.test:90, b.test:91 removed
//! ```
//!
//! Every change of a service's revision or frontends passes through [`record`]. The network views read the result
//! through [`earlier`], and a rollback applies it with [`PortRollback`].

mod rebase;
mod rollback;

use std::borrow::Cow;

use shoal_proto::id::RevisionId;
use shoal_proto::object::network::ingress_network;
use shoal_proto::object::service::{NetworkTarget, Placement, Service, ServiceSettings, TaskTemplate};
use shoal_proto::object::target::{EarlierPorts, Frontend};
use shoal_proto::object::update::RolloutDirection;

use self::rebase::{Occasion, rebase};
pub use self::rollback::{PortRollback, rollback_warnings};
use crate::state::State;

/// Returns the ports of the revisions that differ from the service's settings.
///
/// A service that was last updated below level 4 has no record. Its saved settings then give the ports of the version
/// before the current one.
pub fn earlier<'s>(state: &State, service: &'s Service) -> Cow<'s, [EarlierPorts]> {
    if service.earlier_ports.is_empty() {
        return Cow::Owned(Vec::from_iter(inferred(state, service)));
    }
    Cow::Borrowed(&service.earlier_ports)
}

/// Returns the index of the element of `earlier` that describes `revision`.
pub fn position(earlier: &[EarlierPorts], revision: RevisionId) -> Option<usize> {
    earlier
        .iter()
        .position(|ports| ports.revisions.contains(&revision))
}

/// Returns the port on which `revision` serves `frontend`, if it does.
pub fn target(earlier: &[EarlierPorts], revision: RevisionId, frontend: &impl Frontend) -> Option<u16> {
    let own = Some(frontend.target().1);
    position(earlier, revision).map_or(own, |index| earlier[index].targets.port(frontend))
}

/// Returns whether a write of a service may change [`earlier`], or the frontends to which it applies.
pub fn is_changed(before: &Service, after: &Service) -> bool {
    let (old, new) = (saved_settings(before), saved_settings(after));
    let has_earlier = new.is_some() || !after.earlier_ports.is_empty();
    let is_revised =
        || before.revision != after.revision || !has_same_frontends(&before.settings, &after.settings);
    before.earlier_ports != after.earlier_ports || old != new || (has_earlier && is_revised())
}

/// Records the ports of the earlier revisions in `after`, which has its final settings and rollout, and runs `template`.
pub fn record(state: &State, before: &Service, after: &mut Service, template: &TaskTemplate) {
    let has_template = |id| {
        state
            .revision(id)
            .is_some_and(|it| is_same_version(&it.template, template))
    };
    if before.revision == after.revision && has_same_frontends(&before.settings, &after.settings) {
        return;
    }
    let occasion = if has_template(before.revision) {
        Occasion::Settings
    } else {
        Occasion::NewVersion
    };
    let known = earlier(state, before);
    let unlisted = state.revisions_of(before.id).map(|revision| revision.id);
    let unlisted = EarlierPorts {
        revisions: unlisted.filter(|id| position(&known, *id).is_none()).collect(),
        ..EarlierPorts::default()
    };
    let mut all = Vec::new();
    for ports in known.iter().chain([&unlisted]) {
        let mut ports = rebase(ports, &before.settings, &after.settings, occasion);
        ports
            .revisions
            .retain(|id| state.revision(*id).is_some() && !has_template(*id));
        all.extend((!ports.revisions.is_empty()).then_some(ports));
    }
    rollback::prepare_automatic(state, after, &all, template);
    all.retain(has_differences);
    after.earlier_ports = all;
}

/// Returns whether two templates share their ports. A change of placement may keep the tasks, and the ingress network
/// follows from the frontends.
pub(crate) fn is_same_version(one: &TaskTemplate, other: &TaskTemplate) -> bool {
    let comparable = |template: &TaskTemplate| {
        let mut template = TaskTemplate {
            placement: Placement::default(),
            ..template.clone()
        };
        template
            .networks
            .retain(|used| used.network != NetworkTarget::Cluster(ingress_network()));
        template
    };
    one.container == other.container && (one == other || comparable(one) == comparable(other))
}

fn has_same_frontends(one: &ServiceSettings, other: &ServiceSettings) -> bool {
    one.ingress_ports == other.ingress_ports && one.routes == other.routes
}

fn has_differences(ports: &EarlierPorts) -> bool {
    !(ports.targets.overrides.is_empty() && ports.removed_ports.is_empty() && ports.removed_routes.is_empty())
}

/// Returns the settings from before the last rollout, if that changed the frontends.
fn saved_settings(service: &Service) -> Option<&ServiceSettings> {
    let rollout = service.rollout.as_ref()?;
    let is_restored = |name| service.settings_changed_at.get(name) == Some(&rollout.started_at);
    let saved = match rollout.direction {
        RolloutDirection::Update => &service.rollback_settings,
        RolloutDirection::Rollback if is_restored("routes") || is_restored("ingress_ports") => {
            &service.previous_settings
        }
        RolloutDirection::Rollback => return None,
    };
    saved
        .as_deref()
        .filter(|saved| !has_same_frontends(saved, &service.settings))
}

fn inferred(state: &State, service: &Service) -> Option<EarlierPorts> {
    let (saved, rollout) = (saved_settings(service)?, service.rollout.as_ref()?);
    let (from, current) = (state.revision(rollout.from)?, state.revision(service.revision)?);
    let is_update = rollout.direction == RolloutDirection::Update;
    if is_same_version(&from.template, &current.template) || !is_update {
        return None;
    }
    let revisions = state.revisions_of(service.id).filter(|revision| {
        let is_older = revision.number < from.number;
        is_same_version(&revision.template, &from.template)
            || (is_older && !is_same_version(&revision.template, &current.template))
    });
    let ports = EarlierPorts {
        revisions: revisions.map(|revision| revision.id).collect(),
        ..EarlierPorts::default()
    };
    Some(rebase(&ports, saved, &service.settings, Occasion::NewVersion)).filter(has_differences)
}

#[cfg(test)]
mod tests;

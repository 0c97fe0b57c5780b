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

pub(crate) use self::rebase::{Occasion, rebase};
pub use self::rollback::{PortRollback, rollback_warnings};
use crate::old_data::{inferred_ports, saved_settings};
use crate::state::State;

/// Returns the ports of the revisions that differ from the service's settings.
pub fn earlier<'s>(state: &State, service: &'s Service) -> Cow<'s, [EarlierPorts]> {
    if service.earlier_ports.is_empty() {
        return Cow::Owned(Vec::from_iter(inferred_ports(state, service)));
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

pub(crate) fn has_same_frontends(one: &ServiceSettings, other: &ServiceSettings) -> bool {
    one.ingress_ports == other.ingress_ports && one.routes == other.routes
}

pub(crate) fn has_differences(ports: &EarlierPorts) -> bool {
    !(ports.targets.overrides.is_empty() && ports.removed_ports.is_empty() && ports.removed_routes.is_empty())
}

#[cfg(test)]
mod tests;

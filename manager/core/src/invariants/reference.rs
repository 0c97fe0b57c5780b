//! Invariant 33: every secret, config and network that is in use exists, and a version of a secret or config
//! never changes.

use std::sync::Arc;

use shoal_proto::id::VersionId;
use shoal_proto::object::content::ContentVersion;
use shoal_proto::object::service::{NetworkTarget, Revision, TaskTemplate};
use shoal_proto::spec::container::ContainerSpec;

use super::Transition;
use crate::state::{Object, State, StateEvent};

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for event in transition.events {
        let [before, after] =
            [event.before(), event.after()].map(|object| object.map_or(&[][..], Object::versions));
        let is_changed = |old: &ContentVersion| after.iter().any(|new| new.id == old.id && new != old);
        if before.iter().any(is_changed) {
            violations.push(format!("a version of {} was changed", event.key()));
        }
        if may_break_references(event) {
            check_uses(transition.after, event.object(), violations);
        }
    }
}

/// Returns whether `event` may remove a referenced object or put a revision into use. Updates of tasks and
/// networks cannot, because a task's revision and a network's spec are immutable.
fn may_break_references(event: &StateEvent) -> bool {
    match event.object() {
        Object::Task(_) => event.before().is_none(),
        Object::Network(_) => event.after().is_none(),
        Object::Secret(_) | Object::Config(_) | Object::Service(_) | Object::Revision(_) => true,
        _ => false,
    }
}

/// Checks that the revisions in use reference only existing objects. If `changed` belongs to a service,
/// checks only that service's revisions.
fn check_uses(state: &State, changed: &Object, violations: &mut Vec<String>) {
    let check = |revision: &Arc<Revision>| {
        if state.revision_in_use(revision.id).is_some() && !references_exist(state, &revision.template) {
            violations.push(format!(
                "revision {} is in use and references a missing object",
                revision.id
            ));
        }
    };
    match changed.service() {
        Some(service) => state.all_revisions_of(service).for_each(check),
        None => state.revisions().for_each(check),
    }
}

fn references_exist(state: &State, template: &TaskTemplate) -> bool {
    let networks_exist = template
        .networks
        .iter()
        .all(|attachment| match attachment.network {
            NetworkTarget::Cluster(id) => state.network(id).is_some(),
            NetworkTarget::Named(_) | NetworkTarget::Host | NetworkTarget::None => true,
        });
    networks_exist && contents_exist(state, &template.container)
}

fn contents_exist(state: &State, container: &ContainerSpec) -> bool {
    let has_version = |versions: &[ContentVersion], id: Option<VersionId>| {
        id.is_none_or(|id| versions.iter().any(|version| version.id == id))
    };
    let secrets = container.secrets.iter().all(|reference| {
        reference.secret.is_none_or(|id| {
            state
                .secret(id)
                .is_some_and(|secret| has_version(&secret.versions, reference.version))
        })
    });
    let configs = container.configs.iter().all(|reference| {
        reference.config.is_none_or(|id| {
            state
                .config(id)
                .is_some_and(|config| has_version(&config.versions, reference.version))
        })
    });
    secrets && configs
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::network::{Network, NetworkSpec};
    use shoal_proto::object::service::{NetworkTarget, SchedulingMode, TaskNetwork, TaskTemplate};

    use crate::fixture::Fixture;

    #[test]
    fn detects_the_deletion_of_a_network_in_use() {
        let mut fixture = Fixture::new();
        let id = fixture.ids.network(fixture.now);
        let spec = NetworkSpec {
            name: "net".to_owned(),
            ..NetworkSpec::default()
        };
        fixture.put(Network::new(id, None, spec));
        let networks = vec![TaskNetwork::new(NetworkTarget::Cluster(id))];
        let template = TaskTemplate {
            networks,
            ..TaskTemplate::default()
        };
        fixture.service_with("web", SchedulingMode::default(), template);
        assert!(fixture.violations().is_empty());
        let network = fixture.state.network(id).unwrap().clone();
        fixture
            .transaction(|transaction| {
                transaction.delete(network);
            })
            .unwrap();
        assert_eq!(fixture.violations(), ["reference"]);
    }
}

//! Invariant 34: names within a kind, published ports, volume names on a node, Raft ids and overlay numbers
//! are unique.

use std::collections::BTreeSet;
use std::fmt::Debug;

use super::Transition;
use crate::state::{Object, State, StateEvent, fold_name};

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let state = transition.after;
    let changed =
        |is_kind: fn(&Object) -> bool| transition.events.iter().map(StateEvent::object).any(is_kind);
    if transition.events.iter().any(sets_name) {
        let names = state.objects().filter_map(|object| {
            let name = fold_name(object.unique_name()?);
            Some((object.key().kind(), name))
        });
        check_unique("name", names, violations);
    }
    if changed(|object| matches!(object, Object::Service(_))) {
        check_unique("published port", published_ports(state), violations);
    }
    if changed(|object| matches!(object, Object::Volume(_))) {
        check_unique(
            "volume",
            state.volumes().map(|volume| (volume.node, volume.name.clone())),
            violations,
        );
    }
    if changed(|object| matches!(object, Object::Node(_))) {
        let raft_ids = state
            .nodes()
            .filter_map(|node| Some(node.plan.manager.as_ref()?.raft_id));
        check_unique("Raft id", raft_ids, violations);
        let numbers = state.nodes().filter_map(|node| node.plan.overlay);
        check_unique("overlay number", numbers, violations);
    }
}

/// Returns whether `event` gives an object a new name. An unchanged name cannot cause a duplicate.
fn sets_name(event: &StateEvent) -> bool {
    let before = event.before().and_then(Object::unique_name);
    let after = event.after().and_then(Object::unique_name);
    after.is_some() && before != after
}

fn published_ports(state: &State) -> impl Iterator<Item = (shoal_proto::object::service::Protocol, u16)> {
    state
        .services()
        .filter(|service| service.removed_at.is_none())
        .flat_map(|service| &service.settings.ingress_ports)
        .filter(|port| port.published_port != 0)
        .map(|port| (port.protocol, port.published_port))
}

fn check_unique<T: Ord + Debug>(kind: &str, values: impl Iterator<Item = T>, violations: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for value in values {
        if seen.contains(&value) {
            violations.push(format!("duplicate {kind} {value:?}"));
        }
        seen.insert(value);
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::ServiceId;
    use shoal_proto::net::overlay::OverlayNumber;
    use shoal_proto::object::node::{ManagerMembership, Node};
    use shoal_proto::object::service::{IngressPort, Protocol, Service};
    use shoal_proto::object::volume::Volume;

    use crate::fixture::Fixture;
    use crate::state::Change;

    /// Edits a service and writes it without guards.
    fn edit_unguarded(fixture: &mut Fixture, id: ServiceId, edit: impl FnOnce(&mut Service)) {
        let mut service = Service::clone(fixture.state.service(id).unwrap());
        edit(&mut service);
        fixture.change(Change::Put(service.into()));
    }

    #[test]
    fn detects_a_duplicate_name() {
        let mut fixture = Fixture::new();
        fixture.service("web", 1);
        let other = fixture.service("other", 1).id;
        let mut renamed = (**fixture.state.service(other).unwrap()).clone();
        renamed.name = "WEB".to_owned();
        renamed.id = fixture.ids.service(fixture.now);
        let revision = fixture.revision(renamed.id, 1, Default::default());
        renamed.revision = revision;
        fixture.change(Change::Put(renamed.into()));
        assert_eq!(fixture.violations(), ["unique"]);
    }

    #[test]
    fn detects_a_duplicate_port() {
        for (protocol, expected) in [(Protocol::Tcp, true), (Protocol::Udp, false)] {
            let mut fixture = Fixture::new();
            let publish = |protocol| IngressPort {
                protocol,
                ..IngressPort::tcp(8_080, 80)
            };
            let web = fixture.service("web", 1).id;
            let other = fixture.service("other", 1).id;
            let tcp = publish(Protocol::Tcp);
            edit_unguarded(&mut fixture, web, |web| web.settings.ingress_ports = vec![tcp]);
            assert!(!fixture.violations().contains(&"unique"));
            let second = publish(protocol);
            edit_unguarded(&mut fixture, other, |other| {
                other.settings.ingress_ports = vec![second]
            });
            assert_eq!(fixture.violations().contains(&"unique"), expected);
        }
    }

    #[test]
    fn detects_a_duplicate_volume() {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node()];
        let service = fixture.service("db", 1).id;
        for (node, expected) in [(0, None), (1, None), (1, Some("unique"))] {
            let volume = Volume::new(fixture.ids.volume(fixture.now), "data", nodes[node], service);
            fixture.change(Change::Put(volume.into()));
            assert_eq!(fixture.violations().first().copied(), expected);
        }
    }

    #[test]
    fn detects_a_duplicate_overlay_number() {
        let mut fixture = Fixture::new();
        for expected in [None, Some("unique")] {
            let node = fixture.node();
            fixture.edit_node(node, |node| node.plan.overlay = OverlayNumber::new(7).ok());
            assert_eq!(fixture.violations().first().copied(), expected);
        }
    }

    #[test]
    fn detects_a_duplicate_raft_id() {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node()];
        for (node, expected) in [(0, None), (1, Some("unique"))] {
            let mut member = Node::clone(fixture.state.node(nodes[node]).unwrap());
            member.plan.manager = Some(ManagerMembership {
                raft_id: 1,
                addr: "10.0.0.1:7420".to_owned(),
            });
            fixture.change(Change::Put(member.into()));
            assert_eq!(fixture.violations().first().copied(), expected);
        }
    }
}

//! Invariant 11: immutable fields never change.
//!
//! These are a task's service, slot, revision, replica set and predecessor; its node, addresses and generic resources once
//! it is assigned; all of a revision; a network's stack, subnet and spec; a service's name and kind of mode;
//! and a node's overlay number.

use std::mem::discriminant;

use shoal_proto::object::network::Network;

use super::{Transition, changed_services, changed_tasks};
use crate::state::Object;

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (before, after) in changed_tasks(transition) {
        let Some(before) = before.map(|task| &task.plan) else {
            continue;
        };
        let plan = &after.plan;
        if before.node.is_some() && before.node != plan.node {
            violations.push(format!("task {} changed its node", after.id));
        }
        if before.node.is_some() && before.addresses != plan.addresses {
            violations.push(format!("task {} changed its addresses", after.id));
        }
        if before.node.is_some() && before.generic_resources != plan.generic_resources {
            violations.push(format!("task {} changed its generic resources", after.id));
        }
        let identity = |plan: &shoal_proto::object::task::TaskPlan| {
            (plan.service, plan.slot, plan.revision, plan.replica_set)
        };
        if identity(before) != identity(plan) {
            violations.push(format!(
                "task {} changed its service, slot, revision or replica set",
                after.id
            ));
        }
        if before.replaces != plan.replaces {
            violations.push(format!("task {} changed its predecessor", after.id));
        }
    }
    for (before, after) in changed_services(transition) {
        let kind = |service: &shoal_proto::object::service::Service| discriminant(&service.settings.mode);
        if before.name != after.name || kind(before) != kind(after) {
            violations.push(format!("service {} changed its name or kind", after.id));
        }
    }
    for event in transition.events {
        match (event.before(), event.after()) {
            (Some(Object::Revision(_)), Some(Object::Revision(after))) => {
                violations.push(format!("revision {} was changed", after.id));
            }
            (Some(Object::Network(before)), Some(Object::Network(after))) => {
                let immutable_fields =
                    |network: &Network| (network.stack, network.subnet, network.spec.clone());
                let is_moving = before.moving_to().or(after.moving_to()).is_some();
                if immutable_fields(before) != immutable_fields(after) && !is_moving {
                    violations.push(format!("network {} changed its stack, subnet or spec", after.id));
                }
            }
            (Some(Object::Node(before)), Some(Object::Node(after)))
                if before.plan.overlay.is_some() && before.plan.overlay != after.plan.overlay =>
            {
                violations.push(format!("node {} changed its overlay number", after.id));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use shoal_proto::net::overlay::OverlayNumber;
    use shoal_proto::object::task::TaskState;

    use crate::fixture::Fixture;

    #[test]
    fn detects_a_changed_task_node() {
        let mut fixture = Fixture::new();
        let (node, other) = (fixture.node(), fixture.node());
        let web = fixture.service("web", 1);
        let task = fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.edit_task(task, |task| task.plan.node = Some(other));
        assert_eq!(fixture.violations(), ["immutable"]);
    }

    #[test]
    fn detects_a_changed_task_address() {
        let mut fixture = Fixture::new();
        let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/24"));
        let web = fixture.service("web", 1);
        let address = |last| (network, Ipv4Addr::new(10, 1, 0, last));
        let task = fixture.task_with(web, 1, Some(node), |task| task.plan.addresses = vec![address(7)]);
        fixture.edit_task(task, |task| task.plan.addresses = vec![address(8)]);
        assert_eq!(fixture.violations(), ["immutable"]);
    }

    #[test]
    fn detects_a_changed_subnet_or_overlay_number() {
        let mut fixture = Fixture::new();
        let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/24"));
        fixture.edit_network(network, |network| network.subnet = None);
        assert_eq!(fixture.violations(), ["immutable"]);
        let number = |number| OverlayNumber::new(number).ok();
        fixture.edit_node(node, |node| node.plan.overlay = number(1));
        assert!(fixture.violations().is_empty());
        fixture.edit_node(node, |node| node.plan.overlay = number(2));
        assert_eq!(fixture.violations(), ["immutable"]);
    }

    #[test]
    fn detects_a_rewritten_revision() {
        let mut fixture = Fixture::new();
        let revision = fixture.service("web", 1).revision;
        let stored = fixture.state.revision(revision).unwrap().clone();
        fixture.put(stored);
        assert_eq!(fixture.violations(), ["immutable"]);
    }
}

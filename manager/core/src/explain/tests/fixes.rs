//! Tests of the fixes that `shoal why` suggests for a pending task, least disruptive first.
//!
//! Nodes are named `n1`, `n2` and so on, in order of creation. Each is a linux/amd64 worker with four cores
//! and 8 GiB of memory. `node_with_reservation` adds one on which another service reserves the given number
//! of GiB. `pending_task` adds a task in slot 1. `commands` returns the CLI commands of the first fix, and
//! `messages` the reasons why one node rejects the task.

use shoal_proto::object::node::{Availability, NodeRole, NodeState, NodeStatus};
use shoal_proto::object::service::{Platform, SchedulingMode, TaskTemplate};
use shoal_proto::object::task::TaskState;
use shoal_proto::object::volume::Volume;

use super::{GIB, commands, explain_task, messages, node_with_reservation, pending_task, port, service};
use crate::explain::ExplainContext;
use crate::explain::remedy::SuggestedChange;
use crate::fixture::{Fixture, volume_mount};
use crate::ids::IdSource;
use crate::state::Change;

#[test]
fn prefers_activating_a_paused_node_to_a_drained_one() {
    let mut fixture = Fixture::new();
    let (drained, paused) = (fixture.node(), fixture.node());
    fixture.edit_node(drained, |node| node.plan.availability = Availability::Drain);
    fixture.edit_node(paused, |node| node.plan.availability = Availability::Pause);
    let web = service(&mut fixture, "web", |_| {});
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        explanation.fixes[0].description,
        "change the availability of node n2 from pause to active"
    );
    assert_eq!(
        commands(&explanation),
        ["shoal node update --availability active n2"]
    );
    assert_eq!(
        explanation.fixes[1].commands,
        ["shoal node update --availability active n1"]
    );
}

#[test]
fn combines_label_fixes_into_one_command() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    fixture.edit_node(node, |node| {
        node.plan.labels.insert("tier".to_owned(), "old".to_owned());
    });
    let web = service(&mut fixture, "web", |template| {
        let constraints = [
            "node.labels.zone==a b",
            "node.labels.disk==ssd",
            "node.labels.tier!=old",
        ];
        template.placement.constraints = constraints.map(str::to_owned).to_vec();
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        commands(&explanation),
        ["shoal node update --label-add disk=ssd --label-add 'zone=a b' --label-rm tier n1"]
    );
}

#[test]
fn labels_that_contradict_each_other_are_not_suggested() {
    let mut fixture = Fixture::new();
    fixture.node();
    let web = service(&mut fixture, "web", |template| {
        let constraints = ["node.labels.zone==a", "node.labels.zone==b"];
        template.placement.constraints = constraints.map(str::to_owned).to_vec();
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    let removed =
        "shoal service update --constraint-rm node.labels.zone==a --constraint-rm node.labels.zone==b web";
    assert_eq!(commands(&explanation), [removed]);
    assert_eq!(explanation.fixes.len(), 1, "{:?}", explanation.fixes);
}

#[test]
fn suggests_removing_a_role_constraint() {
    let mut fixture = Fixture::new();
    fixture.node();
    let web = service(&mut fixture, "web", |template| {
        template.placement.constraints = vec!["node.role == manager".to_owned()];
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        commands(&explanation),
        ["shoal service update --constraint-rm 'node.role == manager' web"]
    );
}

#[test]
fn lowers_reservations_to_fit_the_emptiest_node() {
    let mut fixture = Fixture::new();
    // The nodes have 1 GiB and 2 GiB free, and four cores each.
    node_with_reservation(&mut fixture, 7);
    node_with_reservation(&mut fixture, 6);
    let web = service(&mut fixture, "web", |template| {
        template.resources.reservations.memory_bytes = 3 * GIB;
        template.resources.reservations.nano_cpus = 5_000_000_000;
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        commands(&explanation),
        ["shoal service update --reserve-cpu 4 --reserve-memory 2048m web"]
    );
    assert!(
        explanation.fixes[0]
            .description
            .contains("reserve 2 GiB memory for web instead of 3 GiB"),
        "{:?}",
        explanation.fixes
    );
    let last_fix = explanation.fixes.last().unwrap();
    assert_eq!(last_fix.description, "add a node with 5 CPUs and 3 GiB memory");
}

#[test]
fn suggests_freeing_capacity_on_a_large_enough_node() {
    let mut fixture = Fixture::new();
    node_with_reservation(&mut fixture, 8);
    let web = service(&mut fixture, "web", |template| {
        template.resources.reservations.memory_bytes = GIB / 2
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(explanation.fixes[0].description, "free 512 MiB memory on node n1");
    assert!(explanation.fixes[0].commands.is_empty());
    assert_eq!(
        explanation.fixes[1].commands,
        ["shoal service update --reserve-memory 0m web"]
    );
}

#[test]
fn does_not_suggest_freeing_the_services_own_capacity() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = service(&mut fixture, "web", |template| {
        template.resources.reservations.memory_bytes = 8 * GIB;
    });
    fixture.task(web, 2, Some(node), TaskState::Running);
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    let fixes: Vec<&str> = explanation
        .fixes
        .iter()
        .map(|fix| fix.description.as_str())
        .collect();
    assert!(
        !fixes.is_empty() && !fixes.iter().any(|fix| fix.starts_with("free")),
        "{fixes:?}"
    );
}

#[test]
fn fixes_respect_max_skew() {
    let mut fixture = Fixture::new();
    // `web` needs host port 80 on a manager. The only manager, n1 in zone a, already runs `web`. The worker
    // n2 is also in zone a, and `proxy` holds the port on n3 in zone c.
    let nodes = [fixture.node(), fixture.node(), fixture.node()];
    for (node, zone) in nodes.into_iter().zip(["a", "a", "c"]) {
        fixture.edit_node(node, |node| {
            node.plan.labels.insert("zone".to_owned(), zone.to_owned());
        });
    }
    fixture.edit_node(nodes[0], |node| node.plan.role = NodeRole::Manager);
    let proxy = service(&mut fixture, "proxy", |template| {
        template.host_ports = vec![port(80)]
    });
    fixture.task(proxy, 1, Some(nodes[2]), TaskState::Running);
    let web = service(&mut fixture, "web", |template| {
        template.host_ports = vec![port(80)];
        template.placement.constraints = vec!["node.role==manager".to_owned()];
        template.placement.spread = vec!["node.labels.zone".to_owned()];
        template.placement.max_skew = 1;
    });
    fixture.task(web, 2, Some(nodes[0]), TaskState::Running);
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    // Removing only the constraint would make zone c eligible, and a second task in zone a would then exceed
    // `max_skew`.
    assert_eq!(
        explanation.fixes[0].description,
        "remove the constraint node.role==manager from web and free host port 80 on node n3 (used by \
         proxy.1)"
    );
}

#[test]
fn port_held_by_the_same_service_needs_a_new_node() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = service(&mut fixture, "web", |template| {
        template.host_ports = vec![port(80)]
    });
    fixture.task(web, 2, Some(node), TaskState::Running);
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(explanation.fixes.len(), 1, "{:?}", explanation.fixes);
    assert_eq!(commands(&explanation), ["shoal node add USER@HOST"]);
}

#[test]
fn suggests_raising_max_replicas_per_node() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = service(&mut fixture, "web", |template| {
        template.placement.max_replicas_per_node = 2
    });
    for slot in 2..=3 {
        fixture.task(web, slot, Some(node), TaskState::Running);
    }
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        messages(&explanation, "n1"),
        ["the node has reached max_replicas_per_node 2"]
    );
    assert_eq!(
        commands(&explanation),
        ["shoal service update --replicas-max-per-node 3 web"]
    );
}

#[test]
fn suggests_fixes_that_have_no_command() {
    let mut fixture = Fixture::new();
    let (x86_node, lost) = (fixture.node(), fixture.node());
    fixture.change(Change::NodeStatus {
        node: lost,
        status: Box::new(NodeStatus {
            state: NodeState::Down,
            epoch: 1,
            ..Default::default()
        }),
    });
    fixture.edit_node(x86_node, |_| {});
    let web = service(&mut fixture, "web", |template| {
        template.placement.platforms = vec![Platform {
            os: "linux".to_owned(),
            arch: "riscv64".to_owned(),
        }];
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        messages(&explanation, "n1"),
        ["the node does not match the platform linux/riscv64"]
    );
    assert!(
        messages(&explanation, "n2")[0].starts_with("the node has been down for "),
        "{explanation:?}"
    );
    assert_eq!(
        explanation.fixes[0].description,
        "give web an image that supports linux/amd64"
    );
    assert!(explanation.fixes[0].commands.is_empty());

    // With n1 being removed, the fix for a service without a platform is to recover n2.
    let plain = service(&mut fixture, "plain", |_| {});
    fixture.edit_node(x86_node, |node| {
        node.plan.removing_since = Some(node.meta.created_at)
    });
    let task = pending_task(&mut fixture, plain);
    let explanation = explain_task(&fixture, task);
    assert_eq!(messages(&explanation, "n1"), ["the node is being removed"]);
    assert!(
        explanation.fixes[0].description.starts_with("bring node n2 back"),
        "{:?}",
        explanation.fixes
    );
}

#[test]
fn volume_restricts_fixes_to_its_node() {
    let mut fixture = Fixture::new();
    let (data_node, _other) = (fixture.node(), fixture.node());
    fixture.edit_node(data_node, |node| node.plan.availability = Availability::Pause);
    let db = service(&mut fixture, "db", |template| {
        template.container.mounts = vec![volume_mount("db")];
    });
    let mut ids = IdSource::from_seed(9);
    let volume = ids.volume(fixture.now);
    fixture.put(Volume::new(volume, "db", data_node, db.id));
    let task = pending_task(&mut fixture, db);
    let explanation = explain_task(&fixture, task);
    assert_eq!(messages(&explanation, "n2"), ["volume db is on node n1"]);
    assert_eq!(
        commands(&explanation),
        ["shoal node update --availability active n1"]
    );
    assert_eq!(explanation.fixes.len(), 1, "{:?}", explanation.fixes);
    let node = ExplainContext::new(&fixture.state, fixture.now)
        .explain_node(data_node)
        .unwrap();
    assert!(
        node.facts
            .iter()
            .any(|fact| fact == "it holds the data of volume db"),
        "{node:?}"
    );
    assert_eq!(node.issues[0].reason, "it cannot run here: the node is paused");
}

#[test]
fn suggests_a_reservation_that_fits_every_pending_replica() {
    let mut fixture = Fixture::new();
    // Four replicas must share the 2 GiB that are free.
    node_with_reservation(&mut fixture, 6);
    let mut template = TaskTemplate::default();
    template.resources.reservations.memory_bytes = 3 * GIB;
    let web = fixture.service_with("web", SchedulingMode::Replicated { replicas: 4 }, template);
    let tasks = [1, 2, 3, 4]
        .map(|slot| fixture.task_with(web, slot, None, |task| task.status.state = TaskState::Pending));
    assert_eq!(
        commands(&explain_task(&fixture, tasks[0])),
        ["shoal service update --reserve-memory 512m web"]
    );
}

#[test]
fn lost_node_needs_no_higher_limit_to_resume_its_task() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = service(&mut fixture, "web", |template| {
        template.placement.max_replicas_per_node = 1
    });
    fixture.task(web, 1, Some(node), TaskState::Running);
    let mut status = Box::new(fixture.state.node(node).unwrap().status.clone());
    status.state = NodeState::Down;
    fixture.change(Change::NodeStatus { node, status });
    let task = pending_task(&mut fixture, web);
    assert_eq!(
        explain_task(&fixture, task).fixes[0].changes,
        [SuggestedChange::RecoverNode(node)]
    );
}

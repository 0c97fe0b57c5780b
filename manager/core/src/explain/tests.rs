use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::node::{Availability, NodeRole, NodeState};
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::service::{HostPort, Platform, SchedulingMode, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::object::update::RolloutState;
use shoal_proto::object::{Actor, Cause};
use shoal_proto::spec::generic::{self, ResourceRequest};

use super::{ExplainContext, Explanation};
use crate::fixture::{Fixture, volume_mount};

mod lost_node;

const GIB: u64 = 1 << 30;

fn service(
    fixture: &mut Fixture,
    name: &str,
    edit: impl FnOnce(&mut TaskTemplate),
) -> (ServiceId, RevisionId) {
    let mut template = TaskTemplate::default();
    edit(&mut template);
    fixture.service_with(name, SchedulingMode::Replicated { replicas: 1 }, template)
}

fn pending_task(fixture: &mut Fixture, service: (ServiceId, RevisionId)) -> TaskId {
    fixture.task_with(service, 1, None, |task| task.status.state = TaskState::Pending)
}

fn explain_task(fixture: &Fixture, task: TaskId) -> Explanation {
    ExplainContext::new(&fixture.state, fixture.now)
        .explain_task(task)
        .unwrap()
}

fn messages(explanation: &Explanation, node: &str) -> Vec<String> {
    let result = explanation.node_results.iter().find(|result| result.name == node);
    result.unwrap().messages.clone()
}

fn commands(explanation: &Explanation) -> Vec<String> {
    explanation.fixes.first().unwrap().commands.clone()
}

fn port(number: u16) -> HostPort {
    HostPort {
        protocol: Default::default(),
        container_port: 80,
        published_port: number,
        host_ip: None,
    }
}

/// Adds a node on which another service reserves `gib` GiB of memory.
fn node_with_reservation(fixture: &mut Fixture, gib: u64) -> NodeId {
    let node = fixture.node();
    let other = service(fixture, &format!("other{gib}-{node}"), |template| {
        template.resources.reservations.memory_bytes = gib * GIB;
    });
    fixture.task(other, 1, Some(node), TaskState::Running);
    node
}

#[test]
fn lists_all_obstacles_of_each_node() {
    let mut fixture = Fixture::new();
    let full = node_with_reservation(&mut fixture, 7);
    let drained = fixture.node();
    fixture.edit_node(full, |node| node.plan.availability = Availability::Pause);
    fixture.edit_node(drained, |node| node.plan.availability = Availability::Drain);
    let web = service(&mut fixture, "web", |template| {
        template.resources.reservations.memory_bytes = 2 * GIB;
        template.placement.constraints =
            vec!["node.labels.zone == a".to_owned(), "node.role!=worker".to_owned()];
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert!(
        explanation.summary.starts_with("pending: no suitable node"),
        "{}",
        explanation.summary
    );
    assert_eq!(
        messages(&explanation, "n1"),
        [
            "the node is paused",
            "the node does not satisfy the constraint node.labels.zone==a",
            "the node does not satisfy the constraint node.role!=worker",
            "the task needs 2 GiB memory, but the node has 1 GiB free of 8 GiB: short by 1 GiB",
        ]
    );
    assert_eq!(messages(&explanation, "n2").len(), 3);
    assert_eq!(
        explanation.node_results[0].name, "n2",
        "the closest fit comes first"
    );
    assert_eq!(explanation.node_results[1].shortfalls[0].missing, GIB);
}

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
fn labels_of_several_constraints_are_one_command() {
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
    let new = explanation.fixes.last().unwrap();
    assert_eq!(new.description, "add a node with 5 CPUs and 3 GiB memory");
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
fn port_conflict_names_the_holder() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let db = service(&mut fixture, "db", |template| {
        template.host_ports = vec![port(80), port(81)]
    });
    fixture.task(db, 1, Some(node), TaskState::Running);
    let web = service(&mut fixture, "web", |template| {
        template.host_ports = vec![port(80), port(81)]
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        messages(&explanation, "n1"),
        ["host port 80 is in use by db.1", "host port 81 is in use by db.1"]
    );
    let freed = "free host port 80 on node n1 (used by db.1) and free host port 81 on node n1 (used by db.1)";
    assert_eq!(explanation.fixes[0].description, freed);
    assert_eq!(
        explanation.summary,
        "pending: no suitable node (host port 80 is in use by task db.1 on 1 node)"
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
    assert_eq!(commands(&explanation), ["shoal cluster join-token worker"]);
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
    let (arm, lost) = (fixture.node(), fixture.node());
    fixture.change(crate::state::Change::NodeStatus {
        node: lost,
        status: Box::new(shoal_proto::object::node::NodeStatus {
            state: NodeState::Down,
            epoch: 1,
            ..Default::default()
        }),
    });
    fixture.edit_node(arm, |_| {});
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
    let plain = service(&mut fixture, "plain", |_| {});
    fixture.edit_node(arm, |node| node.plan.removing_since = Some(node.meta.created_at));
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
fn schedulable_task_names_its_node() {
    let mut fixture = Fixture::new();
    fixture.node();
    let web = service(&mut fixture, "web", |_| {});
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(explanation.summary, "about to be assigned to node n1");
    assert!(explanation.fixes.is_empty() && explanation.node_results[0].obstacles.is_empty());
}

#[test]
fn volume_restricts_fixes_to_its_node() {
    let mut fixture = Fixture::new();
    let (home, _other) = (fixture.node(), fixture.node());
    fixture.edit_node(home, |node| node.plan.availability = Availability::Pause);
    let db = service(&mut fixture, "db", |template| {
        template.container.mounts = vec![volume_mount("db")];
    });
    let mut ids = crate::ids::IdSource::from_seed(9);
    let volume = ids.volume(fixture.now);
    fixture.put(shoal_proto::object::volume::Volume::new(volume, "db", home, db.0));
    let task = pending_task(&mut fixture, db);
    let explanation = explain_task(&fixture, task);
    assert_eq!(messages(&explanation, "n2"), ["volume db is on node n1"]);
    assert_eq!(
        commands(&explanation),
        ["shoal node update --availability active n1"]
    );
    assert_eq!(explanation.fixes.len(), 1, "{:?}", explanation.fixes);
    let node = ExplainContext::new(&fixture.state, fixture.now)
        .explain_node(home)
        .unwrap();
    assert!(
        node.facts
            .iter()
            .any(|fact| fact == "it holds the data of volume db"),
        "{node:?}"
    );
    assert_eq!(node.issues[0].reason, "it cannot run here: the node is paused");
}

/// Creates a service with a task that was replaced after its node went down.
fn lost_and_replaced(fixture: &mut Fixture) -> (ServiceId, TaskId) {
    let (gone, other) = (fixture.node(), fixture.node());
    let web = service(fixture, "web", |template| {
        "nginx:1.27".clone_into(&mut template.container.image)
    });
    let first = fixture.task(web, 1, Some(gone), TaskState::Running);
    fixture.now = fixture.now + 1_000;
    fixture.change(crate::state::Change::NodeStatus {
        node: gone,
        status: Box::new(shoal_proto::object::node::NodeStatus {
            state: NodeState::Down,
            since: fixture.now,
            epoch: 1,
            ..Default::default()
        }),
    });
    fixture.now = fixture.now + 1_000;
    fixture.edit_task(first, |task| {
        task.plan.desired = DesiredState::Shutdown;
        task.plan.stop_reason = Some(Box::new(Reason::NodeDown(gone)));
    });
    let second = fixture.task_with(web, 1, Some(other), |task| {
        task.plan.replaces = Some(Box::new((first, Reason::NodeDown(gone))));
        task.status.state = TaskState::Running;
    });
    (web.0, second)
}

#[test]
fn timeline_shows_revision_node_loss_and_replacement() {
    let mut fixture = Fixture::new();
    let (web, task) = lost_and_replaced(&mut fixture);
    let explanation = explain_task(&fixture, task);
    assert!(
        explanation.summary.starts_with("running on node n2 for "),
        "{}",
        explanation.summary
    );
    let chain: Vec<&str> = explanation
        .causes
        .iter()
        .map(|cause| cause.description.as_str())
        .collect();
    assert_eq!(chain.len(), 4, "{chain:?}");
    let has = |index: usize, expected: &str| assert!(chain[index].contains(expected), "{chain:?}");
    // The revision and its first task have the same timestamp, so their order is unspecified.
    assert!(
        chain[..2]
            .iter()
            .any(|text| text.starts_with("revision 1 (nginx:1.27)")),
        "{chain:?}"
    );
    assert!(
        chain[..2]
            .iter()
            .any(|text| text.contains("created for web.1 on n1, revision 1")),
        "{chain:?}"
    );
    has(2, "node n1 was marked down");
    has(3, "created for web.1 on n2, revision 1, replacing ");
    has(3, ": node n1 is down");
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_service(web)
        .unwrap();
    assert_eq!(explanation.summary, "1 of 1 tasks running; desired revision is 1");
    assert!(explanation.issues.is_empty(), "{:?}", explanation.issues);
    assert!(
        explanation
            .causes
            .iter()
            .any(|cause| cause.description.contains("node n1 was marked down")),
        "{:?}",
        explanation.causes
    );
}

#[test]
fn service_reports_its_rollout_and_slot_issues() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let old = fixture.service("web", 3);
    for slot in 1..=2 {
        fixture.task(old, slot, Some(node), TaskState::Running);
    }
    let template = TaskTemplate {
        placement: shoal_proto::object::service::Placement {
            constraints: vec!["node.labels.zone==a".to_owned()],
            ..Default::default()
        },
        ..TaskTemplate::default()
    };
    let revision = fixture.revision(old.0, 2, template);
    fixture.begin_rollout(old.0, revision);
    fixture.edit_service(old.0, |service| {
        let rollout = service.rollout.as_mut().unwrap();
        rollout.state = RolloutState::Paused;
        rollout.failed_slots = 1;
        rollout.reason = Some(Reason::Operator("paused by ann".to_owned()));
    });
    fixture.task_with((old.0, revision), 3, None, |task| {
        task.status.state = TaskState::Pending;
        let elsewhere = Obstacle::Constraint("node.labels.zone==a".to_owned());
        task.plan.pending = Some(Box::new(Reason::NoSuitableNode(vec![(elsewhere, 1)])));
    });
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_service(old.0)
        .unwrap();
    assert_eq!(
        explanation.summary,
        "2 of 3 tasks running, 1 pending; desired revision is 2"
    );
    assert_eq!(
        explanation.facts[0],
        "the update from revision 1 to 2 is paused with 1 failed slot: paused by ann"
    );
    let issues: Vec<(&str, &str)> = explanation
        .issues
        .iter()
        .map(|issue| (issue.name.as_str(), issue.reason.as_str()))
        .collect();
    assert_eq!(
        issues,
        [
            ("web.1", "it stays at revision 1 while the rollout is paused"),
            ("web.2", "it stays at revision 1 while the rollout is paused"),
            (
                "web.3",
                "no suitable node (1 node does not satisfy the constraint node.labels.zone==a)"
            ),
        ]
    );
    assert_eq!(
        commands(&explanation),
        ["shoal node update --label-add zone=a n1"]
    );
}

#[test]
fn global_service_explains_skipped_nodes() {
    let mut fixture = Fixture::new();
    let (one, two) = (fixture.node(), fixture.node());
    fixture.edit_node(two, |node| node.plan.availability = Availability::Pause);
    let service = fixture.service_with("log", SchedulingMode::Global, TaskTemplate::default());
    fixture.task_with(service, 1, Some(one), |task| {
        task.plan.slot = SlotKey::Node(one);
        task.status.state = TaskState::Running;
    });
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_service(service.0)
        .unwrap();
    assert_eq!(explanation.issues.len(), 1, "{:?}", explanation.issues);
    assert_eq!(explanation.issues[0].name, "log.n2");
    assert_eq!(
        explanation.issues[0].reason,
        "the service has no task here, because the node is paused"
    );
}

#[test]
fn drained_node_reports_the_operator_and_stuck_tasks() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = service(&mut fixture, "web", |_| {});
    let stuck = fixture.task(web, 1, Some(node), TaskState::Running);
    fixture.edit_task(stuck, |task| {
        task.plan.pending = Some(Box::new(Reason::NoSuitableNode(vec![(Obstacle::Drained, 1)])));
    });
    let mut drained = shoal_proto::object::node::Node::clone(fixture.state.node(node).unwrap());
    drained.plan.availability = Availability::Drain;
    fixture
        .group(|group| {
            group.put(drained).caused_by(Cause {
                actor: Actor::Operator("ann".to_owned()),
                action: "node update n1".to_owned(),
            });
        })
        .unwrap();
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_node(node)
        .unwrap();
    assert!(
        explanation
            .summary
            .ends_with("it is drained, so its tasks move elsewhere"),
        "{}",
        explanation.summary
    );
    assert_eq!(explanation.issues[0].name, "web.1");
    let stays = "waiting to be moved: no suitable node (1 node is drained)";
    assert_eq!(explanation.issues[0].reason, stays);
    assert_eq!(
        explanation.causes.last().unwrap().description,
        "last change: node update n1 by ann"
    );
    assert_eq!(
        commands(&explanation),
        ["shoal node update --availability active n1"]
    );
}

#[test]
fn task_reports_exit_code_and_exhausted_restarts() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = service(&mut fixture, "web", |_| {});
    let task = fixture.task_with(web, 1, Some(node), |task| {
        task.plan.desired = DesiredState::Shutdown;
        task.plan.stop_reason = Some(Box::new(Reason::AttemptsExhausted {
            attempts: 3,
            max_attempts: 3,
        }));
    });
    let status = shoal_proto::object::task::TaskStatus {
        state: TaskState::Failed,
        since: fixture.now,
        epoch: 1,
        exit_code: Some(7),
        ..Default::default()
    };
    fixture.change(crate::state::Change::TaskStatus {
        task,
        node,
        status: Box::new(status),
    });
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        explanation.summary,
        "failed on node n1: task ended with exit code 7; not restarted: 3 of 3 attempts made"
    );
}

fn request_generic(template: &mut TaskTemplate, text: &str) {
    let (kind, quantity) = generic::parse_request(text).unwrap();
    template.generic.insert(kind, ResourceRequest::new(quantity));
}

/// Creates a node with two GPUs, of which `train.1` holds those in `held`.
fn with_gpus(held: &str) -> Fixture {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    fixture.advertise(node, "gpu=a,b");
    let train = service(&mut fixture, "train", |_| {});
    fixture.task_with(train, 1, Some(node), |task| {
        task.plan.generic_resources = generic::parse(held).unwrap();
        task.status.state = TaskState::Running;
    });
    fixture
}

#[test]
fn gpu_shortage_lists_counts_and_holders() {
    let mut fixture = with_gpus("gpu=a,b");
    let web = service(&mut fixture, "web", |template| request_generic(template, "gpu=1"));
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        messages(&explanation, "n1"),
        ["the task needs 1 gpu, but the node has 0 free of 2 (the rest is held by train.1)"]
    );
    let fixes: Vec<&str> = explanation
        .fixes
        .iter()
        .map(|fix| fix.description.as_str())
        .collect();
    let expected = ["free 1 gpu on node n1 (held by train.1)", "add a node with 1 gpu"];
    assert_eq!(fixes, expected);
    let node = fixture.state.nodes().next().unwrap().id;
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_node(node)
        .unwrap();
    let facts = explanation.facts.join("; ");
    assert!(facts.contains("0 of 2 gpu"), "{facts}");
}

#[test]
fn suggests_fewer_gpus_if_some_are_free() {
    let mut fixture = with_gpus("gpu=a");
    let web = service(&mut fixture, "web", |template| request_generic(template, "gpu=2"));
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        explanation.fixes[0].description,
        "request 1 gpu for web instead of 2"
    );
    let command = "shoal service update --generic-resource-add gpu=1 web";
    assert_eq!(commands(&explanation), [command]);
}

#[test]
fn named_gpu_reports_its_holder_or_the_alternatives() {
    let mut fixture = with_gpus("gpu=a");
    let web = service(&mut fixture, "web", |template| {
        request_generic(template, "gpu=0,z")
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        messages(&explanation, "n1"),
        [
            "gpu a is held by train.1",
            "the node does not have gpu z (it has a,b)"
        ]
    );
}

#[test]
fn job_reports_its_progress() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mode = SchedulingMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 3,
    };
    let job = fixture.service_with("job", mode, TaskTemplate::default());
    let done = |task: &mut shoal_proto::object::task::Task| {
        task.plan.desired = DesiredState::Complete;
        task.status.state = TaskState::Complete;
    };
    fixture.task_with(job, 1, Some(node), done);
    fixture.task(job, 2, Some(node), TaskState::Running);
    let now = fixture.now;
    fixture.edit_service(job.0, |service| {
        service.job = Some(shoal_proto::object::job::JobStatus::started(
            service.revision,
            now,
        ));
    });
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_service(job.0)
        .unwrap();
    assert_eq!(
        explanation.summary,
        "1 of 3 completions are done, 1 running; the current run is revision 1"
    );
    assert!(
        explanation.issues.is_empty(),
        "expected no issues: {explanation:?}"
    );
    assert!(
        explanation.facts[0].starts_with("the job has been running"),
        "{explanation:?}"
    );
}

#[test]
fn a_smaller_reservation_places_every_pending_replica() {
    let mut fixture = Fixture::new();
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
fn the_value_of_a_label_that_does_not_match_is_shown() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    fixture.edit_node(node, |node| {
        drop(node.plan.labels.insert("disk".to_owned(), "sdd".to_owned()))
    });
    let web = service(&mut fixture, "web", |template| {
        template.placement.constraints = vec!["node.labels.disk==ssd".to_owned()]
    });
    let task = pending_task(&mut fixture, web);
    assert!(messages(&explain_task(&fixture, task), "n1")[0].ends_with("(its label disk is \"sdd\")"));
}

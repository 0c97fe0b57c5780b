use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::node::Availability;
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::stack::Stack;

use super::*;
use crate::fixture::{Fixture, TestService, volume_mount};
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::state::Change;

const PINNED: &str = "r.example/web@sha256:01";
const UPLOADED: &str = "web:latest-0123456789ab";

fn template(image: &str) -> TaskTemplate {
    let mut template = TaskTemplate::default();
    image.clone_into(&mut template.container.image);
    if image == UPLOADED {
        template.container.pull = PullPolicy::Never;
    }
    template
}

fn settle(fixture: &mut Fixture) {
    fixture.settle(&mut Leader::new(IdSource::from_seed(fixture.state.index())));
}

/// Returns a cluster of three nodes, of which the first runs the only replica of a service.
fn cluster(template: TaskTemplate) -> (Fixture, TestService, [NodeId; 3]) {
    let mut fixture = Fixture::new();
    let first = fixture.node();
    let service = fixture.service_with("web", SchedulingMode::default(), template);
    settle(&mut fixture);
    let nodes = [first, fixture.node(), fixture.node()];
    (fixture, service, nodes)
}

fn sources_of(fixture: &Fixture, service: TestService, to: NodeId) -> Result<Vec<NodeId>, CopyRefusal> {
    sources(
        &fixture.state,
        fixture.state.revision(service.revision).unwrap(),
        to,
    )
}

#[test]
fn a_source_is_up_has_the_same_platform_and_may_run_the_service() {
    let mut constrained = template(PINNED);
    constrained.placement.constraints = vec!["node.labels.trust!=none".to_owned()];
    type Edit = fn(&mut Node);
    let edits: [Edit; 3] = [
        |node| node.status.state = NodeState::Down,
        |node| "aarch64".clone_into(&mut node.status.description.as_mut().unwrap().arch),
        |node| drop(node.plan.labels.insert("trust".to_owned(), "none".to_owned())),
    ];
    for edit in edits {
        let (mut fixture, web, [a, b, c]) = cluster(constrained.clone());
        assert_eq!(sources_of(&fixture, web, c), Ok(vec![a, b]));
        let mut changed = Node::clone(fixture.state.node(b).unwrap());
        edit(&mut changed);
        let status = Box::new(changed.status.clone());
        fixture.put(changed);
        fixture.change(Change::NodeStatus { node: b, status });
        assert_eq!(sources_of(&fixture, web, c), Ok(vec![a]));
    }
}

#[test]
fn an_update_of_the_constraints_can_copy_the_spare() {
    let (mut fixture, web, [a, b, c]) = cluster(template(UPLOADED));
    fixture.edit_service(web.id, |service| service.good_revision = Some(web.revision));
    let mut pinned = template(UPLOADED);
    pinned.placement.constraints = vec![format!("node.id=={c}")];
    let revision = fixture.revision(web.id, 2, pinned);
    let revision = fixture.state.revision(revision).unwrap();
    assert_eq!(sources(&fixture.state, revision, c), Ok(vec![a, b]));
}

#[test]
fn a_movable_tag_is_never_copied() {
    let (fixture, web, [_, b, _]) = cluster(template("r.example/web:1"));
    assert_eq!(sources_of(&fixture, web, b), Err(CopyRefusal::MovableTag));
}

#[test]
fn the_image_of_another_stack_is_copied_only_for_a_service_that_has_run_it() {
    for (image, spelling) in [(PINNED, "r.example/web:2@sha256:01"), (UPLOADED, UPLOADED)] {
        let (mut fixture, web, [a, b, c]) = cluster(template(image));
        let other = fixture.service_with("other", SchedulingMode::default(), template(spelling));
        assert_eq!(sources_of(&fixture, other, c), Err(CopyRefusal::ForeignImage));
        assert_eq!(sources_of(&fixture, web, c), Ok(vec![a, b]));
        settle(&mut fixture);
        assert_eq!(sources_of(&fixture, other, c), Ok(vec![a, b]));
    }
}

#[test]
fn an_admin_may_copy_any_image_and_an_unknown_operator_may_not() {
    let (mut fixture, _, [.., to]) = cluster(template(UPLOADED));
    let job = fixture.service_with("run", SchedulingMode::default(), template(UPLOADED));
    for (author, is_allowed) in [("local:root", true), ("ann", false)] {
        let mut revision = Revision::clone(fixture.state.revision(job.revision).unwrap());
        Arc::make_mut(&mut revision.meta.cause).actor = Actor::Operator(author.to_owned());
        assert_eq!(
            sources(&fixture.state, &revision, to).is_ok(),
            is_allowed,
            "{author}"
        );
    }
}

#[test]
fn an_image_that_was_taken_from_a_stack_is_copied_from_its_nodes() {
    for (source, is_copied) in [("staging", true), ("other", false)] {
        let (mut fixture, web, [a, _, c]) = cluster(template(UPLOADED));
        let id = fixture.ids.stack(fixture.now);
        fixture.put(Stack {
            id,
            meta: Default::default(),
            name: "staging".to_owned(),
            revisions: Vec::new(),
            removed_at: None,
        });
        fixture.edit_service(web.id, |service| service.stack = Some(id));
        let mut taken = template(UPLOADED);
        taken.placement.constraints = vec![format!("node.id=={c}")];
        taken.container.labels = [(IMAGE_SOURCE_LABEL.to_owned(), source.to_owned())].into();
        let production = fixture.service_with("production", SchedulingMode::default(), taken);
        let mut revision = Revision::clone(fixture.state.revision(production.revision).unwrap());
        Arc::make_mut(&mut revision.meta.cause).actor = Actor::Operator("local:root".to_owned());
        let expected = Vec::from_iter(is_copied.then_some(a));
        assert_eq!(sources(&fixture.state, &revision, c), Ok(expected));
    }
}

#[test]
fn two_stacks_can_upload_builds_of_the_same_sources() {
    let (mut fixture, _, [a, b, c]) = cluster(template(UPLOADED));
    let mut staging = template(UPLOADED);
    staging.container.image.insert_str(0, "staging-");
    let staging = fixture.service_with("staging", SchedulingMode::default(), staging);
    assert_eq!(sources_of(&fixture, staging, c), Ok(vec![a, b]));
}

#[test]
fn only_the_node_of_a_task_may_request_its_image() {
    let (fixture, _, [a, b, _]) = cluster(template(PINNED));
    let task = fixture.state.tasks().next().unwrap().id;
    assert!(needed_for_task(&fixture.state, a, task).is_some());
    assert!(needed_for_task(&fixture.state, b, task).is_none());
}

#[test]
fn a_spare_needs_the_setting_and_a_service_that_can_move_unless_the_image_was_uploaded() {
    for (image, has_volume, is_on, expected) in [
        (PINNED, false, true, 1),
        (PINNED, false, false, 0),
        (PINNED, true, true, 0),
        ("r.example/web:1", false, true, 1),
        (UPLOADED, true, false, 1),
    ] {
        let mut template = template(image);
        template
            .container
            .mounts
            .extend(has_volume.then(|| volume_mount("data")));
        let (mut fixture, web, _) = cluster(template);
        let mut cluster = Cluster::clone(fixture.state.cluster().unwrap());
        cluster.spec.spare_images = is_on;
        fixture.put(cluster);
        assert_eq!(
            needing_spares(&fixture.state).len(),
            expected,
            "{image} {has_volume} {is_on}"
        );
        if !has_volume {
            fixture.edit_service(web.id, |web| {
                web.settings.mode = SchedulingMode::Replicated { replicas: 2 }
            });
            settle(&mut fixture);
            assert!(needing_spares(&fixture.state).is_empty());
        }
    }
}

#[test]
fn a_large_cluster_is_sampled_for_a_spare_unless_the_image_was_uploaded() {
    for (image, expected) in [(PINNED, CANDIDATES_MAX), (UPLOADED, 43)] {
        let (mut fixture, web, [holder, ..]) = cluster(template(image));
        for _ in 0..40 {
            fixture.node();
        }
        let nodes = spare_candidates(&fixture.state, fixture.state.revision(web.revision).unwrap());
        assert_eq!((nodes.len(), nodes[0]), (expected, holder));
    }
}

#[test]
fn a_spare_goes_to_the_available_node_with_the_most_room() {
    const GIB: u64 = 1 << 30;
    let (mut fixture, web, [a, b, c]) = cluster(template(PINNED));
    let choose = |fixture: &Fixture, size_bytes| {
        let revision = fixture.state.revision(web.revision).unwrap();
        choose_spare(
            &fixture.state,
            revision,
            (a, size_bytes),
            [(b, 20 * GIB), (c, 10 * GIB)].into_iter(),
        )
    };
    assert_eq!(
        (choose(&fixture, GIB), choose(&fixture, 5 * GIB)),
        (Some(b), None)
    );
    fixture.edit_node(b, |node| node.plan.availability = Availability::Drain);
    assert_eq!(choose(&fixture, GIB), Some(c));
}

#[test]
fn an_update_prefetches_a_new_image_where_the_old_one_runs() {
    for (image, is_new) in [("r.example/web@sha256:02", true), (PINNED, false)] {
        let (mut fixture, web, [a, ..]) = cluster(template(PINNED));
        let mut next = template(image);
        next.force_update = 1;
        let revision = fixture.revision(web.id, 2, next);
        fixture.begin_rollout(web.id, revision);
        let nodes: Vec<_> = prefetches(&fixture.state)
            .into_iter()
            .map(|(_, node)| node)
            .collect();
        assert_eq!(nodes, Vec::from_iter(is_new.then_some(a)));
    }
}

//! Tests for `State::referrer`, which returns an object that prevents the deletion of another. A *revision*
//! is one version of a service's task template, and a stack's history lists the revisions of each deployment.

use shoal_proto::digest::Digest;
use shoal_proto::id::SecretId;
use shoal_proto::object::content::ContentVersion;
use shoal_proto::object::secret::Secret;
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::stack::{Stack, StackRevision};
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};
use shoal_proto::object::volume::Volume;
use shoal_proto::spec::container::{ContainerSpec, FileTarget, SecretUse};

use crate::fixture::{Fixture, TestService, volume_mount};
use crate::orchestrator::update::new_rollout;
use crate::state::{Conflict, Guard, ObjectKey};

fn secret(fixture: &mut Fixture) -> SecretId {
    let id = fixture.ids.secret(fixture.now);
    let version = ContentVersion {
        id: fixture.ids.version(fixture.now),
        number: 1,
        digest: Digest::of(b"x"),
        size_bytes: 1,
        created_at: fixture.now,
        form: shoal_proto::object::content::ContentForm::Plain,
    };
    let name = format!("secret-{id}");
    fixture.put(Secret {
        id,
        meta: Default::default(),
        stack: None,
        name,
        labels: Default::default(),
        versions: vec![version],
    });
    id
}

fn template_using(fixture: &Fixture, id: SecretId) -> TaskTemplate {
    let version = fixture.state.secret(id).unwrap().versions[0].id;
    let file = FileTarget {
        path: "x".to_owned(),
        uid: String::new(),
        gid: String::new(),
        mode: 0o444,
    };
    let used = SecretUse {
        name: "x".to_owned(),
        secret: Some(id),
        version: Some(version),
        file,
        variable: None,
    };
    let container = ContainerSpec {
        secrets: vec![used],
        ..ContainerSpec::default()
    };
    TaskTemplate {
        container,
        ..TaskTemplate::default()
    }
}

#[test]
fn desired_revision_pins_its_secret() {
    let mut fixture = Fixture::new();
    let secret = secret(&mut fixture);
    let template = template_using(&fixture, secret);
    let web = fixture
        .service_with("web", SchedulingMode::default(), template)
        .id;
    let key = ObjectKey::Secret(secret);
    let conflict = Err(Conflict::Referenced {
        key: key.clone(),
        by: Box::new(ObjectKey::Service(web)),
    });
    let guard = Guard::Unreferenced(key);
    assert_eq!(
        fixture.transaction(|transaction| {
            transaction.guard(guard);
        }),
        conflict
    );
}

#[test]
fn rotated_secret_is_released_after_rollout_and_task_exit() {
    let mut fixture = Fixture::new();
    let secret = secret(&mut fixture);
    let key = ObjectKey::Secret(secret);
    let template = template_using(&fixture, secret);
    let web = fixture.service_with("web", SchedulingMode::default(), template);
    let node = fixture.node();
    let task = fixture.task(web, 1, Some(node), TaskState::Running);
    // Revision 2 no longer uses the secret.
    let new = fixture.revision(web.id, 2, TaskTemplate::default());
    let started_at = fixture.now;
    let rollout = move |state| Rollout {
        state,
        ..new_rollout(RolloutDirection::Update, web.revision, new, started_at)
    };
    fixture.edit_service(web.id, |web| {
        (web.revision, web.previous_revision) = (new, Some(web.revision));
        web.rollout = Some(rollout(RolloutState::Running));
    });
    // The secret is held by the unfinished rollout, and then by the old task until it ends.
    assert_eq!(fixture.state.referrer(&key), Some(ObjectKey::Service(web.id)));
    fixture.edit_service(web.id, |web| web.rollout = Some(rollout(RolloutState::Completed)));
    assert_eq!(fixture.state.referrer(&key), Some(ObjectKey::Task(task)));
    fixture.report(task, node, TaskState::Shutdown, 1);
    assert_eq!(fixture.state.referrer(&key), None);
    // The old revision itself is kept, as the service's previous revision.
    assert_eq!(
        fixture.state.referrer(&ObjectKey::Revision(web.revision)),
        Some(ObjectKey::Service(web.id))
    );
}

#[test]
fn only_non_terminal_tasks_reference_their_node() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Running);
    assert_eq!(
        fixture.state.referrer(&ObjectKey::Node(node)),
        Some(ObjectKey::Task(task))
    );
    assert_eq!(
        fixture.state.referrer(&ObjectKey::Service(web.id)),
        Some(ObjectKey::Task(task))
    );
    fixture.report(task, node, TaskState::Failed, 1);
    assert_eq!(fixture.state.referrer(&ObjectKey::Node(node)), None);
    assert_eq!(
        fixture.state.referrer(&ObjectKey::Service(web.id)),
        Some(ObjectKey::Task(task))
    );
}

#[test]
fn task_references_the_volume_it_mounts() {
    let mut fixture = Fixture::new();
    let container = ContainerSpec {
        mounts: vec![volume_mount("data")],
        ..ContainerSpec::default()
    };
    let template = TaskTemplate {
        container,
        ..TaskTemplate::default()
    };
    let node = fixture.node();
    let db = fixture.service_with("db", SchedulingMode::default(), template);
    let id = fixture.ids.volume(fixture.now);
    fixture.put(Volume::new(id, "data", node, db.id));
    assert_eq!(fixture.state.referrer(&ObjectKey::Volume(id)), None);
    let task = fixture.task(db, 1, Some(node), TaskState::Running);
    assert_eq!(
        fixture.state.referrer(&ObjectKey::Volume(id)),
        Some(ObjectKey::Task(task))
    );
    assert_eq!(fixture.state.volumes_named("data").count(), 1);
}

/// Builds a stack with one deployment per given service revision.
fn stack(fixture: &mut Fixture, deployed: &[TestService]) -> Stack {
    let deployment = |(index, service): (usize, &TestService)| StackRevision {
        number: index as u64 + 1,
        created_at: fixture.now,
        deployed_by: "ann".to_owned(),
        services: [(service.id, service.revision)].into(),
        settings: Default::default(),
        names: Default::default(),
        restores: None,
        on_failure: Default::default(),
        outcome: None,
        commit: None,
    };
    Stack {
        id: fixture.ids.stack(fixture.now),
        meta: Default::default(),
        name: "shop".to_owned(),
        revisions: deployed.iter().enumerate().map(deployment).collect(),
        removed_at: None,
    }
}

#[test]
fn stack_history_pins_a_revision_until_removal() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1);
    let second = fixture.revision(web.id, 2, TaskTemplate::default());
    let third = fixture.revision(web.id, 3, TaskTemplate::default());
    let mut shop = stack(
        &mut fixture,
        &[web, web.with_revision(second), web.with_revision(second)],
    );
    fixture.put(shop.clone());
    fixture.edit_service(web.id, |service| service.revision = third);
    let holder = ObjectKey::Stack(shop.id);
    assert_eq!(
        fixture.state.referrer(&ObjectKey::Revision(second)),
        Some(holder.clone())
    );
    // Drop one of the two deployments that list `second`. Copying `meta` gives the write the current version.
    shop.meta = fixture.state.stack(shop.id).unwrap().meta.clone();
    shop.revisions.remove(1);
    fixture.put(shop.clone());
    assert_eq!(fixture.state.referrer(&ObjectKey::Revision(second)), Some(holder));
    // A removed stack pins no revision.
    shop.meta = fixture.state.stack(shop.id).unwrap().meta.clone();
    shop.removed_at = Some(fixture.now);
    fixture.put(shop);
    assert_eq!(fixture.state.referrer(&ObjectKey::Revision(second)), None);
}

#[test]
fn only_revisions_of_deleted_services_are_orphaned() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1);
    let old = fixture.service("old", 1);
    let shop = stack(&mut fixture, &[web, old]);
    let deleted = fixture.state.service(old.id).unwrap().clone();
    // The arguments are the dropped and the kept deployments.
    assert!(fixture.state.orphaned_revisions(&shop.revisions, &[]).is_empty());
    fixture
        .transaction(|transaction| {
            transaction.delete(deleted);
        })
        .unwrap();
    let orphaned = fixture.state.orphaned_revisions(&shop.revisions, &[]);
    assert_eq!(
        orphaned.iter().map(|revision| revision.id).collect::<Vec<_>>(),
        [old.revision]
    );
    assert!(
        fixture
            .state
            .orphaned_revisions(&shop.revisions, &shop.revisions)
            .is_empty()
    );
}

//! Tests that service operations produce the expected settings, revisions and rollouts.
//!
//! Settings, such as the replica count, change in place. The template, such as the image, is stored in
//! numbered revisions, and a rollback also creates a new one. No leader runs here, so a rollout never
//! completes by itself.

use std::assert_matches;

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{IngressPort, SchedulingMode, Service, ServiceSpec, TaskTemplate};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::spec::dependency::{Condition, Dependency};

use super::{ReviseError, ReviseRequest, RollbackScope, create, remove, restore, rollback, scale, update};
use crate::allocator::port::PortError;
use crate::fixture::Fixture;
use crate::ops::service::depends::DependencyError;
use crate::ops::service::{ServiceEffect, ServicePlan};

fn spec(image: &str, replicas: u64) -> ServiceSpec {
    let mut template = TaskTemplate::default();
    image.clone_into(&mut template.container.image);
    let mut spec = ServiceSpec {
        name: "web".to_owned(),
        settings: Default::default(),
        template,
    };
    spec.settings.mode = SchedulingMode::Replicated { replicas };
    spec
}

/// Plans and applies a request by the operator `writer`. Returns the stored service and the effect.
fn submit(
    fixture: &mut Fixture,
    writer: &str,
    operation: impl FnOnce(&mut ReviseRequest<'_>) -> Result<ServicePlan, ReviseError>,
) -> Result<(Service, ServiceEffect), ReviseError> {
    fixture.submit(writer, operation)
}

/// Creates the service `web` as `ann`, with the image `app:1` and two replicas.
fn create_web(fixture: &mut Fixture) -> Service {
    submit(fixture, "ann", |request| create(request, spec("app:1", 2), None))
        .expect("created")
        .0
}

#[test]
fn names_are_unique_ignoring_case() {
    let mut fixture = Fixture::new();
    create_web(&mut fixture);
    let duplicate = ServiceSpec {
        name: "WEB".to_owned(),
        ..spec("app:1", 1)
    };
    let result = submit(&mut fixture, "ann", |request| create(request, duplicate, None));
    assert_eq!(result.unwrap_err(), ReviseError::NameInUse("WEB".to_owned()));
}

#[test]
fn settings_change_records_its_writer_and_creates_no_revision() {
    let mut fixture = Fixture::new();
    let before = create_web(&mut fixture);
    let (after, effect) = submit(&mut fixture, "bob", |request| scale(request, before.id, 5)).unwrap();
    assert_eq!(
        (effect, after.revision),
        (ServiceEffect::Settings, before.revision)
    );
    assert_eq!(after.setting_writers["replicas"], "bob");
    assert_eq!(after.setting_writers["restart"], "ann");
    let (_, effect) = submit(&mut fixture, "bob", |request| scale(request, before.id, 5)).unwrap();
    assert_eq!(effect, ServiceEffect::Unchanged);
}

#[test]
fn new_template_creates_a_revision_and_a_rollout() {
    let mut fixture = Fixture::new();
    let before = create_web(&mut fixture);
    let (same, effect) = submit(&mut fixture, "ann", |request| {
        update(request, before.id, spec("app:1", 2))
    })
    .unwrap();
    assert_eq!((effect, same.last_revision_number), (ServiceEffect::Unchanged, 1));
    let (after, effect) = submit(&mut fixture, "ann", |request| {
        update(request, before.id, spec("app:2", 2))
    })
    .unwrap();
    assert_eq!((effect, after.last_revision_number), (ServiceEffect::Rollout, 2));
    assert_eq!(after.previous_revision, Some(before.revision));
    let rollout = after.rollout.unwrap();
    assert_eq!(
        (rollout.direction, rollout.state),
        (RolloutDirection::Update, RolloutState::Running)
    );
    assert_eq!((rollout.from, rollout.to), (before.revision, after.revision));
}

#[test]
fn identical_update_continues_only_a_failed_rollout() {
    let failures = Reason::TooManyFailures {
        failed: 1,
        total: 2,
        last: String::new(),
    };
    let by_operator = Reason::Operator("paused by ann".to_owned());
    for (reason, expected) in [
        (failures, RolloutState::Running),
        (by_operator, RolloutState::Paused),
    ] {
        let mut fixture = Fixture::new();
        let before = create_web(&mut fixture);
        let update_image = |request: &mut ReviseRequest<'_>| update(request, before.id, spec("app:2", 2));
        submit(&mut fixture, "ann", update_image).unwrap();
        fixture.edit_service(before.id, |web| {
            let rollout = web.rollout.as_mut().unwrap();
            (rollout.state, rollout.reason) = (RolloutState::Paused, Some(reason));
        });
        let (after, _) = submit(&mut fixture, "bob", update_image).unwrap();
        assert_eq!(after.rollout.unwrap().state, expected);
    }
}

#[test]
fn rollback_keeps_settings_by_default() {
    let mut fixture = Fixture::new();
    let first = create_web(&mut fixture);
    submit(&mut fixture, "ann", |request| {
        update(request, first.id, spec("app:2", 7))
    })
    .unwrap();
    let roll_back = |scope| move |request: &mut ReviseRequest<'_>| rollback(request, first.id, None, scope);
    let (after, _) = submit(&mut fixture, "ann", roll_back(RollbackScope::Template)).unwrap();
    let digest = |fixture: &Fixture, id| fixture.state.revision(id).unwrap().digest;
    assert_eq!(digest(&fixture, after.revision), digest(&fixture, first.revision));
    assert_eq!(
        (after.last_revision_number, &after.settings.mode),
        (3, &SchedulingMode::Replicated { replicas: 7 })
    );
    // A rollback with settings also restores the two replicas from before the update.
    let (restored, _) = submit(&mut fixture, "ann", roll_back(RollbackScope::TemplateAndSettings)).unwrap();
    assert_eq!(restored.settings.mode, SchedulingMode::Replicated { replicas: 2 });
}

#[test]
fn rejects_invalid_operations() {
    let mut fixture = Fixture::new();
    let web = create_web(&mut fixture);
    let rolled_back = submit(&mut fixture, "ann", |request| {
        rollback(request, web.id, None, RollbackScope::Template)
    });
    assert_eq!(
        rolled_back.unwrap_err(),
        ReviseError::NoPreviousRevision("web".to_owned())
    );
    let mut global = spec("app:1", 1);
    global.settings.mode = SchedulingMode::Global;
    let changed = submit(&mut fixture, "ann", |request| update(request, web.id, global)).unwrap_err();
    assert!(
        changed
            .to_string()
            .contains("the mode of service \"web\" cannot change")
    );
    submit(&mut fixture, "ann", |request| remove(request, web.id)).unwrap();
    let scaled = submit(&mut fixture, "ann", |request| scale(request, web.id, 1));
    assert_eq!(scaled.unwrap_err(), ReviseError::NotFound(web.id));
}

#[test]
fn rejects_an_unknown_network() {
    let mut fixture = Fixture::new();
    let mut requested = spec("app:1", 1);
    requested
        .template
        .networks
        .push(shoal_proto::object::service::TaskNetwork {
            network: shoal_proto::object::service::NetworkTarget::Named("front".to_owned()),
            aliases: Vec::new(),
            driver_options: Default::default(),
        });
    let result = submit(&mut fixture, "ann", |request| create(request, requested, None)).unwrap_err();
    assert!(result.to_string().contains("network \"front\" does not exist"));
}

#[test]
fn restore_rolls_back_and_applies_settings_only_if_given() {
    let mut fixture = Fixture::new();
    let before = create_web(&mut fixture);
    let old_template = TaskTemplate::clone(&fixture.state.revision(before.revision).unwrap().template);
    submit(&mut fixture, "ann", |request| {
        update(request, before.id, spec("app:2", 5))
    })
    .unwrap();
    let restore_with = |settings| {
        let old_template = old_template.clone();
        move |request: &mut ReviseRequest<'_>| {
            restore(
                request,
                before.id,
                (before.revision, old_template),
                settings,
                &Default::default(),
            )
        }
    };
    // Without settings, the old template returns as revision 3 and the five replicas stay.
    let (after, effect) = submit(&mut fixture, "bob", restore_with(None)).unwrap();
    assert_eq!((effect, after.last_revision_number), (ServiceEffect::Rollout, 3));
    assert_eq!(after.settings.mode, SchedulingMode::Replicated { replicas: 5 });
    assert_eq!(after.rollout.unwrap().direction, RolloutDirection::Rollback);
    let (_, effect) = submit(&mut fixture, "bob", restore_with(None)).unwrap();
    assert_eq!(effect, ServiceEffect::Unchanged);
    let (after, effect) = submit(&mut fixture, "bob", restore_with(Some(before.settings.clone()))).unwrap();
    assert_eq!(
        (effect, after.settings.mode),
        (ServiceEffect::Settings, before.settings.mode)
    );
}

#[test]
fn overlapping_updates_roll_back_to_the_original_revision() {
    let mut fixture = Fixture::new();
    let first = create_web(&mut fixture);
    let mut latest = first.clone();
    for image in ["app:2", "app:3"] {
        let requested = spec(image, 2);
        (latest, _) = submit(&mut fixture, "ann", |request| {
            update(request, first.id, requested)
        })
        .unwrap();
    }
    let from = latest.rollout.as_ref().unwrap().from;
    assert_eq!(
        (from, latest.previous_revision),
        (first.revision, Some(first.revision))
    );
    // A manual rollback also returns there, unless a good revision exists, which takes precedence.
    let good = fixture.state.revisions_of(first.id).nth(1).unwrap().id;
    let earlier = fixture.state.clone();
    for (good, image) in [(None, "app:1"), (Some(good), "app:2")] {
        fixture.state = earlier.clone();
        fixture.edit_service(first.id, |web| web.good_revision = good);
        let (rolled_back, _) = submit(&mut fixture, "ann", |request| {
            rollback(request, first.id, None, RollbackScope::Template)
        })
        .unwrap();
        let revision = fixture.state.revision(rolled_back.revision).unwrap();
        assert_eq!(revision.template.container.image, image);
    }
}

#[test]
fn settings_change_does_not_continue_a_failed_rollout() {
    let failures = Reason::TooManyFailures {
        failed: 1,
        total: 2,
        last: String::new(),
    };
    let by_operator = Reason::Operator("paused by bob".to_owned());
    for (reason, expected) in [
        (failures, RolloutState::Running),
        (by_operator, RolloutState::Paused),
    ] {
        let mut fixture = Fixture::new();
        let first = create_web(&mut fixture);
        let mut requested = spec("app:2", 2);
        submit(&mut fixture, "ann", |request| {
            update(request, first.id, requested.clone())
        })
        .unwrap();
        fixture.edit_service(first.id, |web| {
            let rollout = web.rollout.as_mut().unwrap();
            (rollout.state, rollout.reason) = (RolloutState::Paused, Some(reason));
        });
        requested.settings.labels.insert("a".to_owned(), "b".to_owned());
        let mut resubmit = || {
            let requested = requested.clone();
            let (after, _) = submit(&mut fixture, "ann", |request| {
                update(request, first.id, requested)
            })
            .unwrap();
            after.rollout.unwrap()
        };
        assert_eq!(
            resubmit().state,
            RolloutState::Paused,
            "a label change does not continue the rollout"
        );
        // The second submission is identical to the stored spec, so it continues a rollout that failed.
        let rollout = resubmit();
        assert_eq!((rollout.state, rollout.from), (expected, first.revision));
    }
}

/// Creates `web` from `first`, updates it to default settings, updates `db` to `other`, and rolls `web` back with
/// its settings.
fn roll_back_settings(first: ServiceSpec, other: ServiceSpec) -> ReviseError {
    let mut fixture = Fixture::new();
    let named_db = |spec| ServiceSpec {
        name: "db".to_owned(),
        ..spec
    };
    let (db, _) = submit(&mut fixture, "ann", |request| {
        create(request, named_db(spec("db:1", 1)), None)
    })
    .unwrap();
    let (web, _) = submit(&mut fixture, "ann", |request| create(request, first, None)).unwrap();
    submit(&mut fixture, "ann", |request| {
        update(request, web.id, spec("app:2", 2))
    })
    .unwrap();
    submit(&mut fixture, "ann", |request| {
        update(request, db.id, named_db(other))
    })
    .unwrap();
    submit(&mut fixture, "ann", |request| {
        rollback(request, web.id, None, RollbackScope::TemplateAndSettings)
    })
    .unwrap_err()
}

#[test]
fn rollback_rejects_a_port_that_another_service_has_taken() {
    let mut published = spec("app:1", 2);
    published.settings.ingress_ports = vec![IngressPort::tcp(8080, 80)];
    let error = roll_back_settings(published.clone(), published);
    assert_matches!(
        error,
        ReviseError::Port(PortError::InUse { port: 8080, .. }),
        "{error}"
    );
}

#[test]
fn rollback_rejects_a_dependency_cycle() {
    let depending_on = |service: &str| {
        let mut spec = spec("app:1", 2);
        spec.settings.depends_on = vec![Dependency {
            service: service.to_owned(),
            condition: Condition::Started,
            required: true,
            restart: false,
        }];
        spec
    };
    let error = roll_back_settings(depending_on("db"), depending_on("web"));
    assert_matches!(
        error,
        ReviseError::Dependency(DependencyError::Cycle(_)),
        "{error}"
    );
}

#[test]
fn rollback_of_the_template_warns_of_each_setting_that_it_keeps() {
    for (scope, expected) in [
        (RollbackScope::Template, 2),
        (RollbackScope::TemplateAndSettings, 0),
    ] {
        let mut fixture = Fixture::new();
        let id = create_web(&mut fixture).id;
        let mut changed = spec("app:2", 3);
        changed.settings.labels.insert("port".to_owned(), "90".to_owned());
        let (before, _) = submit(&mut fixture, "ann", |request| update(request, id, changed)).unwrap();
        let (after, _) = submit(&mut fixture, "ann", |request| rollback(request, id, None, scope)).unwrap();
        let warnings = crate::ops::service::kept_settings_warnings(&before, &after);
        assert_eq!(warnings.len(), expected, "{warnings:?}");
        for (warning, setting) in warnings.iter().zip(["labels", "replicas"]) {
            assert!(
                warning.contains(&format!("keeps the setting {setting} ")),
                "{warning}"
            );
        }
    }
}

#[test]
fn rollback_restores_the_image_label_without_a_warning() {
    let mut fixture = Fixture::new();
    let web = create_web(&mut fixture);
    let mut changed = spec("app:2", web.settings.mode.scale().unwrap());
    changed
        .settings
        .labels
        .insert("com.docker.stack.image".to_owned(), "app:2".to_owned());
    let (before, _) = submit(&mut fixture, "ann", |request| update(request, web.id, changed)).unwrap();
    let (after, _) = submit(&mut fixture, "ann", |request| {
        rollback(request, web.id, None, RollbackScope::Template)
    })
    .unwrap();
    assert!(crate::ops::service::kept_settings_warnings(&before, &after).is_empty());
    assert_eq!(after.settings.labels["com.docker.stack.image"], "app:1");
}

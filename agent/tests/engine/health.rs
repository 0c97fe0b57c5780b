//! Tests of health checks that are defined by the service, inherited from the image or disabled.
//!
//! `shared()` is a private Docker Engine that all tests use. `shell_with(script, change)` builds a task that
//! runs `script` in a busybox image, after `change` has edited its settings `t`, and `plan` converts a task
//! into the Engine configuration of its container.

use std::assert_matches;

use shoal_proto::spec::container::HealthCheck;

use shoal_agent::engine::{Engine as _, EngineError, Health};
use shoal_agent::task::plan::{Networks, plan};

use crate::bed::{block_on, shared, shell_with, test_node_info};
use crate::container_spec::strings;

#[test]
fn rejects_options_that_an_older_engine_lacks() {
    let api = block_on(shared().engine.info()).expect("info").api;
    let minor: u32 = api.split_once('.').expect("version").1.parse().expect("number");
    let check = HealthCheck {
        test: strings(&["CMD", "true"]),
        start_interval_ms: 500,
        ..HealthCheck::default()
    };
    let container_plan = plan(
        &shell_with("true", |t| t.container.health = Some(check)),
        &Networks::new(),
        &test_node_info(),
    );
    let created = block_on(shared().engine.create(&container_plan.expect("plan")));
    // `start_interval` needs API 1.44.
    if minor < 44 {
        let error = created.expect_err("this Engine does not support start_interval");
        assert!(
            matches!(&error, EngineError::UnsupportedFeature { .. })
                && error.to_string().contains("start_interval"),
            "{error}"
        );
    } else {
        created.expect("this Engine supports start_interval");
    }
}

#[test]
fn reports_health_and_the_last_check_output() {
    let check = |test: &str| HealthCheck {
        test: strings(&["CMD-SHELL", test]),
        interval_ms: 200,
        timeout_ms: 5_000,
        retries: 1,
        ..HealthCheck::default()
    };
    let bed = shared();
    for (test, healthy) in [("true", true), ("echo broken; exit 3", false)] {
        let assigned = shell_with("sleep 60", |t| t.container.health = Some(check(test)));
        let container_plan = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
        block_on(async {
            let id = bed.engine.create(&container_plan).await.expect("create");
            bed.engine.start(&id).await.expect("start");
            let is_settled = |health: &Option<Health>| !matches!(health, None | Some(Health::Starting));
            let seen = bed.wait_for(&id, |seen| is_settled(&seen.health)).await;
            match seen.health {
                Some(Health::Healthy) => assert!(healthy),
                Some(Health::Unhealthy(output)) => {
                    assert!(!healthy && output.contains("3: broken"), "{output}")
                }
                other => panic!("{other:?}"),
            }
            // A container list has the health too, but not the check's output.
            let listed = bed.engine.list(test_node_info().cluster).await.expect("list");
            let summary = &listed
                .iter()
                .find(|container| container.id == id)
                .expect("listed")
                .health;
            let expected = if healthy {
                Health::Healthy
            } else {
                Health::Unhealthy(String::new())
            };
            assert_eq!(*summary, Some(expected));
            bed.engine.remove(&id).await.expect("remove");
        });
    }
}

/// Runs a container until its health check leaves the starting state. Returns the result, or `None` if it has
/// no check.
fn settled_health(image: &str, script: &str, check: Option<HealthCheck>) -> Option<Health> {
    let bed = shared();
    let assigned = shell_with(script, |t| {
        image.clone_into(&mut t.container.image);
        t.container.health = check;
    });
    let container_plan = plan(&assigned, &Networks::new(), &test_node_info()).expect("plan");
    block_on(async {
        let id = bed.engine.create(&container_plan).await.expect("create");
        bed.engine.start(&id).await.expect("start");
        let is_settled = |health: &Option<Health>| *health != Some(Health::Starting);
        let seen = bed.wait_for(&id, |seen| is_settled(&seen.health)).await;
        bed.engine.remove(&id).await.expect("remove");
        seen.health
    })
}

#[test]
fn image_check_applies_unless_overridden_or_disabled() {
    let bed = shared();
    let check = "HEALTHCHECK --interval=200ms --retries=1 CMD echo from the image; false";
    let image = "shoal-test/unhealthy:1";
    // Import the test image's files again, this time with a health check that always fails.
    let tar = bed.dir.join("rootfs.tar").to_string_lossy().into_owned();
    bed.docker(&["import", "-c", "ENV PATH=/bin", "-c", check, &tar, image]);
    let inherited = settled_health(image, "exec sleep 60", None);
    assert_eq!(
        inherited,
        Some(Health::Unhealthy(
            "check exited with code 1: from the image".to_owned()
        ))
    );
    let disabled = HealthCheck {
        test: strings(&["NONE"]),
        ..HealthCheck::default()
    };
    assert_eq!(settled_health(image, "exec sleep 60", Some(disabled)), None);
    // Unset fields are inherited from the image.
    let overriding = HealthCheck {
        test: strings(&["CMD", "true"]),
        ..HealthCheck::default()
    };
    assert_eq!(
        settled_health(image, "exec sleep 60", Some(overriding)),
        Some(Health::Healthy)
    );
}

#[test]
fn failures_count_after_the_start_period_up_to_the_retry_limit() {
    // The check fails for the first two seconds. A start period or enough retries bridge that time.
    let slow_start = "sleep 2; touch /tmp/up; exec sleep 60";
    let check = |start_period_ms, retries| HealthCheck {
        test: strings(&["CMD-SHELL", "[ -e /tmp/up ]"]),
        interval_ms: 200,
        timeout_ms: 5_000,
        start_period_ms,
        start_interval_ms: 0,
        retries,
    };
    let image = crate::bed::IMAGE;
    assert_eq!(
        settled_health(image, slow_start, Some(check(60_000, 1))),
        Some(Health::Healthy)
    );
    assert_eq!(
        settled_health(image, slow_start, Some(check(0, 100))),
        Some(Health::Healthy)
    );
    let early = settled_health(image, slow_start, Some(check(0, 1)));
    assert_matches!(early, Some(Health::Unhealthy(_)));
}

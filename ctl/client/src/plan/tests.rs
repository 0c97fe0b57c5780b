//! Tests of plan computation and rendering.
//!
//! A plan lists the changes that a deploy would make. The tests build the managers' response to a dry run (a
//! `DeployResult`) by hand, and compare the printed plan.

use serde_json::{Value, json};
use shoal_proto::id::{SecretId, StackId, VersionId};
use shoal_proto::object::release::{ErrorRateLimit, ReleasePolicy, Strategy};
use shoal_proto::object::service::{IngressPort, NetworkTarget, SchedulingMode, ServiceSpec, TaskNetwork};
use shoal_proto::object::stack::StackRevision;
use shoal_proto::object::{Actor, Cause};
use shoal_proto::sample::ignored_fields;
use shoal_proto::spec::container::{FileTarget, Mount, MountKind, SecretUse};
use shoal_proto::spec::engine::{DeviceRate, NamespaceMode};
use shoal_proto::spec::route::Route;
use shoal_proto::time::Timestamp;

use super::{ChangeKind, PlannedChange, SpecFields, TaskImpact, between_revisions, from_deployment, render};
use crate::api::{DeployResult, SpecNames, StackChange, StackRevisionDetail};

/// Returns `shop_web` with one replica of `nginx:1`, and the variables `LEVEL=info` and `OLD=1`.
fn web() -> ServiceSpec {
    let mut spec = ServiceSpec {
        name: "shop_web".to_owned(),
        settings: Default::default(),
        template: Default::default(),
    };
    let container = &mut spec.template.container;
    container.image = "nginx:1".to_owned();
    container.env = vec!["LEVEL=info".to_owned(), "OLD=1".to_owned()];
    spec
}

/// Returns the managers' response for stack revision 2. `names` maps the ids in the specs to display names.
fn deployed(changes: Vec<StackChange>, names: SpecNames) -> DeployResult {
    DeployResult {
        id: String::new(),
        revision: 2,
        index: 1,
        changes,
        warnings: Vec::new(),
        names,
        volume_groups: Vec::new(),
    }
}

/// Returns a change to `shop_web`. It replaces tasks if the two task templates differ.
fn change(action: &str, before: Option<ServiceSpec>, after: Option<ServiceSpec>) -> StackChange {
    let replaces_tasks = match (&before, &after) {
        (Some(before), Some(after)) => before.template != after.template,
        _ => false,
    };
    StackChange {
        kind: "service".to_owned(),
        name: "shop_web".to_owned(),
        action: action.to_owned(),
        before,
        after,
        replaces_tasks,
        ..StackChange::default()
    }
}

/// Returns the plan that updates the service from `web()` to `after`.
fn updated(after: ServiceSpec) -> Vec<PlannedChange> {
    from_deployment(&deployed(
        vec![change("updated", Some(web()), Some(after))],
        SpecNames::default(),
    ))
}

fn version(number: u128) -> VersionId {
    VersionId::new(Timestamp::from_ms(1), number)
}

/// Returns a reference to version `number` of the secret `shop_key`.
fn secret(number: u128) -> SecretUse {
    SecretUse {
        name: "shop_key".to_owned(),
        secret: Some(SecretId::new(Timestamp::from_ms(1), 1)),
        version: Some(version(number)),
        file: FileTarget {
            path: "key".to_owned(),
            uid: String::new(),
            gid: String::new(),
            mode: 0o444,
        },
        variable: None,
    }
}

/// Returns revision `number` of the stack `shop`.
fn detail(number: u64, services: Vec<ServiceSpec>) -> StackRevisionDetail {
    StackRevisionDetail {
        name: "shop".to_owned(),
        id: StackId::new(Timestamp::from_ms(1), 1).to_string(),
        revision: StackRevision {
            number,
            created_at: Timestamp::from_ms(1),
            deployed_by: "ann".to_owned(),
            services: Default::default(),
            settings: Default::default(),
            names: Default::default(),
            restores: None,
            on_failure: Default::default(),
            outcome: None,
            commit: None,
        },
        services,
        pruned_services: Vec::new(),
        names: SpecNames::default(),
        latest: 2,
    }
}

#[test]
fn lists_each_changed_field_with_its_effect() {
    let mut after = web();
    after.settings.mode = SchedulingMode::Replicated { replicas: 3 };
    after.template.container.image = "nginx:2".to_owned();
    after.template.container.image_digest = Some("sha256:ab".to_owned());
    after.template.container.env = vec!["LEVEL=debug".to_owned(), "NEW=1".to_owned()];
    let expected = "~ service shop_web: rolling update\n    \
                  deploy.replicas: 1 → 3\n    \
                  environment.LEVEL: info → debug (replaces tasks)\n    \
                  environment.NEW: added 1 (replaces tasks)\n    \
                  environment.OLD: removed 1 (replaces tasks)\n    \
                  image: nginx:1 → nginx:2@sha256:ab (replaces tasks)\n    \
                  note: order: start-first\n\
                  1 rolling update\n";
    assert_eq!(render::text(&updated(after)), expected);
}

#[test]
fn shows_a_settings_change_as_in_place() {
    let mut after = web();
    after.settings.labels.insert("team".to_owned(), "a".to_owned());
    after.settings.ingress_ports = vec![IngressPort::tcp(8000, 80)];
    let expected = "~ service shop_web: changed in place\n    \
                  deploy.labels.team: added a\n    \
                  ports: added 8000:80/tcp\n\
                  1 changed in place\n";
    assert_eq!(render::text(&updated(after)), expected);
}

#[test]
fn compares_list_entries_and_shows_names() {
    let (mut before, mut after) = (web(), web());
    let id: shoal_proto::id::NetworkId = shoal_proto::id::NetworkId::new(Timestamp::from_ms(1), 7);
    after.template.networks = vec![TaskNetwork {
        network: NetworkTarget::Cluster(id),
        aliases: vec!["web".to_owned()],
        driver_options: Default::default(),
    }];
    let volume = |read_only| Mount {
        destination: "/data".to_owned(),
        read_only,
        kind: MountKind::volume("shop_data"),
    };
    before.template.container.mounts = vec![volume(false)];
    after.template.container.mounts = vec![volume(true)];
    before.template.container.secrets = vec![secret(1)];
    after.template.container.secrets = vec![secret(2)];
    let names = SpecNames {
        networks: [(id.to_string(), "shop_back".to_owned())].into(),
        versions: [(version(1).to_string(), 1), (version(2).to_string(), 2)].into(),
    };
    let changes = from_deployment(&deployed(
        vec![change("updated", Some(before), Some(after))],
        names,
    ));
    let expected = "~ service shop_web: rolling update\n    \
                  networks: added shop_back as web (replaces tasks)\n    \
                  secrets.shop_key: version 1 at key, mode 444 → version 2 at key, mode 444 (replaces tasks)\n    \
                  volumes: volume shop_data:/data → volume shop_data:/data, read-only (replaces tasks)\n    \
                  note: order: stop-first, because it can write to the mount at /data\n\
                  1 rolling update\n";
    assert_eq!(render::text(&changes), expected);
}

#[test]
fn placement_change_replaces_only_misplaced_tasks() {
    let mut after = web();
    after.template.placement.constraints = vec!["node.labels.zone==a".to_owned()];
    let expected = "~ service shop_web: rolling update\n    \
                  deploy.placement.constraints: added node.labels.zone==a (replaces tasks that no longer fit)\n\
                  1 rolling update\n";
    assert_eq!(render::text(&updated(after)), expected);
}

#[test]
fn notes_a_resumed_update_without_field_changes() {
    let mut resumed = change("updated", Some(web()), Some(web()));
    resumed.replaces_tasks = true;
    let expected =
        "~ service shop_web: rolling update\n    note: resumes the paused update\n1 rolling update\n";
    let actual = from_deployment(&deployed(vec![resumed], SpecNames::default()));
    assert_eq!(render::text(&actual), expected);
}

#[test]
fn relabelling_a_config_creates_no_version() {
    let config = |action: &str| StackChange {
        kind: "config".to_owned(),
        name: "shop_site".to_owned(),
        ..change(action, None, None)
    };
    let changes = vec![config("relabelled"), config("updated")];
    let actual = from_deployment(&deployed(changes, SpecNames::default()));
    let expected = "~ config shop_site: changed in place\n    \
                  labels\n\
                  ~ config shop_site: new version\n\
                  1 changed in place, 1 new version\n";
    assert_eq!(render::text(&actual), expected);
}

#[test]
fn json_has_one_line_per_applied_change() {
    let mut result = deployed(vec![change("updated", None, None)], SpecNames::default());
    result.changes[0].scaled_by = Some("bob".to_owned());
    let lines = render::deployment_json("shop", &result, &from_deployment(&result));
    let (change, accepted) = (&lines[0], &lines[1]);
    let string_at = |line: &Value, key: &str| line[key].as_str().unwrap().to_owned();
    let actual = ["Type", "Kind", "Name", "Action"].map(|key| string_at(change, key));
    assert_eq!(actual, ["change", "service", "shop_web", "updated"]);
    assert_eq!(string_at(change, "Message"), "updated service shop_web");
    assert_eq!(change["Notes"].as_array().unwrap().len(), 1);
    assert_eq!(string_at(accepted, "Type"), "accepted");
    assert_eq!(accepted["Revision"], 2);
}

#[test]
fn reports_a_reordering_that_replaces_tasks() {
    let mut after = web();
    after.template.container.env.reverse();
    let changes = updated(after);
    assert_eq!(changes[0].fields.len(), 1);
    assert_eq!(
        (changes[0].fields[0].field.as_str(), changes[0].fields[0].effect),
        ("order", TaskImpact::ReplacesAll)
    );
}

#[test]
fn new_service_lists_non_default_fields() {
    let mut created = web();
    created.settings.mode = SchedulingMode::Replicated { replicas: 2 };
    let changes = from_deployment(&deployed(
        vec![
            change("created", None, Some(created)),
            change("removed", Some(web()), None),
        ],
        SpecNames::default(),
    ));
    let expected = "+ service shop_web: created\n    \
                  deploy.replicas: 2\n    \
                  environment.LEVEL: info\n    \
                  environment.OLD: 1\n    \
                  image: nginx:1\n\
                  - service shop_web: removed\n\
                  1 created, 1 removed\n";
    assert_eq!(render::text(&changes), expected);
}

#[test]
fn notes_kept_and_reverted_changes_with_their_author() {
    let mut after = web();
    after.template.container.image = "nginx:2".to_owned();
    let mut drifted = change("updated", Some(web()), Some(after));
    drifted.scaled_by = Some("bob".to_owned());
    drifted.reset_settings = [("labels".to_owned(), ("eve".to_owned(), Timestamp::from_ms(1)))].into();
    let cause = Cause {
        actor: Actor::Operator("ann".to_owned()),
        action: "service update shop_web".to_owned(),
    };
    drifted.drift = Some((cause, Timestamp::from_ms(1)));
    let text = render::text(&from_deployment(&deployed(vec![drifted], SpecNames::default())));
    assert!(text.contains("note: reverting a change made by ann "), "{text}");
    assert!(
        text.contains("note: resetting labels to the file's value (changed by eve "),
        "{text}"
    );
    assert!(text.contains(" ago)\n"), "{text}");
    assert!(text.contains(" ago (service update shop_web)\n"), "{text}");
    assert!(
        text.contains(
            "note: keeping the current replicas (scaled by bob); the file's value has not changed\n"
        ),
        "{text}"
    );
}

#[test]
fn moved_tag_shows_both_digests() {
    let pinned = |digest: &str| {
        let mut spec = web();
        spec.template.container.image_digest = Some(digest.to_owned());
        spec
    };
    let moved = change("updated", Some(pinned("sha256:aa")), Some(pinned("sha256:bb")));
    let expected = "~ service shop_web: rolling update\n    \
                  image: nginx:1@sha256:aa → nginx:1@sha256:bb (replaces tasks)\n    \
                  note: order: start-first\n\
                  1 rolling update\n";
    let actual = from_deployment(&deployed(vec![moved], SpecNames::default()));
    assert_eq!(render::text(&actual), expected);
}

#[test]
fn notes_predicted_placement_and_pending_tasks() {
    let mut after = web();
    after.settings.mode = SchedulingMode::Replicated { replicas: 4 };
    let mut scaled = change("updated", Some(web()), Some(after));
    scaled.placements = [("h1".to_owned(), 2), ("h2".to_owned(), 1)].into();
    scaled.pending_reasons = vec!["2 nodes need more memory".to_owned()];
    let text = render::text(&from_deployment(&deployed(vec![scaled], SpecNames::default())));
    for note in [
        "note: tasks would be placed on h1 (2), h2\n",
        "note: DOES NOT FIT, the other tasks would stay pending: 2 nodes need more memory\n",
    ] {
        assert!(text.contains(note), "{text}");
    }
}

#[test]
fn prints_one_line_for_an_unchanged_stack() {
    let unchanged = change("unchanged", None, None);
    let text = render::text(&from_deployment(&deployed(vec![unchanged], SpecNames::default())));
    assert_eq!(text, "1 unchanged\n");
}

#[test]
fn revisions_are_compared_service_by_service() {
    let service_named = |name: &str| ServiceSpec {
        name: name.to_owned(),
        ..web()
    };
    let mut newer = service_named("shop_web");
    newer.template.container.image = "nginx:2".to_owned();
    let from = detail(
        1,
        vec![
            service_named("shop_old"),
            service_named("shop_same"),
            service_named("shop_web"),
        ],
    );
    let mut to = detail(
        2,
        vec![service_named("shop_same"), service_named("shop_new"), newer],
    );
    let change_kinds = |changes: Vec<PlannedChange>| -> Vec<(String, ChangeKind)> {
        changes
            .into_iter()
            .map(|change| (change.name, change.change_kind))
            .collect()
    };
    let expected = [
        ("shop_new".to_owned(), ChangeKind::Created),
        ("shop_old".to_owned(), ChangeKind::Removed),
        ("shop_same".to_owned(), ChangeKind::Unchanged),
        ("shop_web".to_owned(), ChangeKind::Rolled),
    ];
    assert_eq!(change_kinds(between_revisions(&from, &to)), expected);

    // A service whose spec has been pruned counts as a rolling update, with a note.
    to.services.retain(|service| service.name != "shop_web");
    to.pruned_services.push("shop_web".to_owned());
    let changes = between_revisions(&from, &to);
    let web = changes.iter().find(|change| change.name == "shop_web").unwrap();
    assert_eq!((web.change_kind, web.notes.len()), (ChangeKind::Rolled, 1));
}

#[test]
fn json_values_are_not_truncated() {
    let mut after = web();
    after.template.container.env = vec![format!("LEVEL={}", "x".repeat(500)), "OLD=1".to_owned()];
    let changes = updated(after);
    assert!(render::text(&changes).contains('…'));
    let data = &render::json(&changes)[0];
    assert_eq!(data["Action"], "rolling update");
    assert_eq!(data["Fields"][0]["Key"], "environment.LEVEL");
    assert_eq!(data["Fields"][0]["After"].as_str().unwrap().len(), 500);
    assert_eq!(data["Fields"][0]["ReplacesTasks"], true);
}

#[test]
fn engine_options_use_compose_keys() {
    let mut after = web();
    let engine = &mut after.template.container.engine;
    engine.pid = NamespaceMode::Host;
    engine.memory_swap_bytes = Some(-1);
    engine.block_io.read_bps = vec![DeviceRate {
        path: "/dev/sda".to_owned(),
        rate: 1024,
    }];
    let expected = "~ service shop_web: rolling update\n    \
                  blkio_config.device_read_bps: added /dev/sda 1024 (replaces tasks)\n    \
                  memswap_limit: added -1 (replaces tasks)\n    \
                  pid: added host (replaces tasks)\n    \
                  note: order: start-first\n\
                  1 rolling update\n";
    assert_eq!(render::text(&updated(after)), expected);
}

#[test]
fn every_container_field_appears_in_a_plan() {
    let missing = ignored_fields(|spec| SpecFields::from_spec(spec, &SpecNames::default()).values);
    assert_eq!(missing, [""; 0], "add these to plan/container.rs");
}

#[test]
fn routes_and_the_error_rate_change_in_place() {
    let mut after = web();
    after.settings.routes = vec![Route {
        basic_auth: Some("shop_users".to_owned()),
        allow: vec!["10.0.0.0/8".to_owned()],
        ..Route::new("shop.test", 80)
    }];
    after.settings.release = Some(Box::new(ReleasePolicy {
        error_rate: Some(ErrorRateLimit {
            max_ppm: 5_000,
            min_requests: 20,
        }),
        ..ReleasePolicy::new(Strategy::BlueGreen)
    }));
    let plan = updated(after);
    assert!(
        plan[0]
            .fields
            .iter()
            .all(|field| field.effect == TaskImpact::InPlace)
    );
    let text = render::text(&plan);
    for expected in [
        "https://shop.test to port 80 for the users in shop_users from 10.0.0.0/8",
        "0.5%",
    ] {
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn schedules_show_their_next_three_times() {
    let mut after = web();
    let schedule = json!({"cron": "0 12 * * *", "time_zone": "Europe/Berlin"});
    let job = json!({"schedule": schedule, "overlap": "Skip", "deadline_ms": 60_000});
    let backup = json!({"volume": "data", "target": "offsite", "schedule": {"cron": "@daily"}, "keep": 3, "method": "Stop", "timeout_ms": 60_000});
    after.settings.schedule = serde_json::from_value(job).unwrap();
    after.settings.backups = vec![serde_json::from_value(backup).unwrap()];
    // Midnight of 2027-03-27 in UTC, the day before summer time begins.
    assert_eq!(
        super::schedule::notes(&after.settings, Timestamp::from_ms(1_806_105_600_000)),
        [
            "next runs: 2027-03-27 12:00 CET, 2027-03-28 12:00 CEST, 2027-03-29 12:00 CEST",
            "next backups of data: 2027-03-28 00:00 UTC, 2027-03-29 00:00 UTC, 2027-03-30 00:00 UTC",
        ]
    );
    let text = render::text(&updated(after));
    for expected in [
        "x-shoal.schedule: added 0 12 * * * (Europe/Berlin)\n",
        "volumes.data.x-shoal.backup.keep: added 3\n",
        "note: next runs: ",
    ] {
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn names_each_dependency_and_the_key_of_reset_data_marks() {
    let mut after = web();
    after
        .settings
        .depends_on
        .push(shoal_proto::spec::dependency::Dependency {
            service: "shop_db".to_owned(),
            condition: Default::default(),
            required: true,
            restart: false,
        });
    let mut changed = change("updated", Some(web()), Some(after));
    changed.reset_settings = [("data".to_owned(), ("eve".to_owned(), Timestamp::from_ms(1)))].into();
    let text = render::text(&from_deployment(&deployed(vec![changed], SpecNames::default())));
    assert!(
        text.contains("depends_on.shop_db") && text.contains("resetting x-shoal.data to"),
        "{text}"
    );
}

#[test]
fn only_a_new_version_starts_a_release() {
    let mut after = ServiceSpec {
        name: "web".to_owned(),
        settings: Default::default(),
        template: Default::default(),
    };
    let old = after.template.clone();
    after.settings.release = Some(Box::new(ReleasePolicy::new(Strategy::BlueGreen)));
    after.template.force_update += 1;
    assert!(!super::starts_release(&old, &after));
    after.template.container.image.push_str("web:2");
    assert!(super::starts_release(&old, &after));
}

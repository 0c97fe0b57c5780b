//! Tests that plan stack deployments and apply them to a state.
//!
//! `fixture_with_shop` deploys the stack `shop` as revision 1, and returns its spec, which stands for the
//! Compose file. It has the services `shop_web` and `shop_api`, in that order, each with one replica of
//! `nginx:1` and one automatic port. Both use the network `shop_net`, the secret `shop_key` and the config
//! `shop_conf`.
//!
//! `fixture.deploy` returns one line per object, such as `updated service shop_web`. `fixture.edit` and
//! `fixture.scale` change a service outside the stack, as the operator `ann`; such a change is *drift*. The
//! clock stays at 1,000 ms.

use shoal_proto::digest::Digest;
use shoal_proto::object::network::NetworkSpec;
use shoal_proto::object::service::{NetworkTarget, SchedulingMode};
use shoal_proto::object::stack::{Stack, StackSpec};
use shoal_proto::spec::dependency::{Condition, Dependency};
use shoal_proto::time::Timestamp;

use super::Prune;
use crate::ops::ErrorKind;
use crate::ops::service::revise::RollbackScope;
use crate::ops::stack::RequestMode;
use crate::ops::stack::fixture::{StackFixture, describe_change, fixture_with_shop, replicas, service, shop};
use crate::state::Transaction;

#[test]
fn creates_a_stack_and_resolves_its_references_atomically() {
    let (fixture, _) = fixture_with_shop();
    let web = fixture.state.service_named("shop_web").unwrap();
    let api = fixture.state.service_named("shop_api").unwrap();
    let template = &fixture.state.revision(web.revision).unwrap().template;
    let network = fixture.state.network_named("shop_net").unwrap();
    assert_eq!(template.networks[0].network, NetworkTarget::Cluster(network.id));
    let secret = fixture.state.secret_named("shop_key").unwrap();
    assert_eq!(template.container.secrets[0].version, Some(secret.versions[0].id));
    let ports = [web, api].map(|service| service.settings.ingress_ports[0].published_port);
    assert!(ports[0] >= 30_000 && ports[0] != ports[1], "{ports:?}");
    let stack = fixture.state.stack_named("shop").unwrap();
    assert!(web.stack == Some(stack.id) && stack.revisions.len() == 1);
}

#[test]
fn redeploying_an_unchanged_file_writes_nothing() {
    let (mut fixture, spec) = fixture_with_shop();
    let index = fixture.state.index();
    let changes = fixture.deploy(&spec, Prune::Services).unwrap();
    assert!(
        changes.iter().all(|change| change.starts_with("unchanged")),
        "{changes:?}"
    );
    assert_eq!(fixture.state.index(), index);
}

#[test]
fn changed_secret_updates_the_services_that_use_it() {
    let (mut fixture, mut spec) = fixture_with_shop();
    spec.secrets[0].digest = fixture.upload(b"another secret");
    let changes = fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert!(
        changes.contains(&"updated secret shop_key".to_owned()),
        "{changes:?}"
    );
    assert!(
        changes.contains(&"updated service shop_web".to_owned()),
        "{changes:?}"
    );
    assert_eq!(fixture.state.secret_named("shop_key").unwrap().versions.len(), 2);
    assert_eq!(
        fixture
            .state
            .service_named("shop_web")
            .unwrap()
            .last_revision_number,
        2
    );
}

#[test]
fn relabelling_a_config_creates_no_version() {
    let (mut fixture, mut spec) = fixture_with_shop();
    spec.configs[0].labels.insert("team".to_owned(), "a".to_owned());
    let changes = fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert!(
        changes.contains(&"relabelled config shop_conf".to_owned()),
        "{changes:?}"
    );
    assert_eq!(fixture.state.config_named("shop_conf").unwrap().versions.len(), 1);
}

#[test]
fn keeps_a_manual_scale_unless_the_file_changes_replicas() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let mut scaled =
        shoal_proto::object::service::Service::clone(fixture.state.service_named("shop_web").unwrap());
    scaled.settings.mode = SchedulingMode::Replicated { replicas: 7 };
    let mut transaction = Transaction::new();
    transaction.put(scaled);
    fixture.apply(transaction);
    spec.services[0].template.container.image = "nginx:2".to_owned();
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(
        replicas(&fixture, "shop_web"),
        SchedulingMode::Replicated { replicas: 7 }
    );
    spec.services[0].settings.mode = SchedulingMode::Replicated { replicas: 2 };
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(
        replicas(&fixture, "shop_web"),
        SchedulingMode::Replicated { replicas: 2 }
    );
}

#[test]
fn removes_an_omitted_service_only_with_prune() {
    let (mut fixture, mut spec) = fixture_with_shop();
    spec.services.pop();
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert!(fixture.state.service_named("shop_api").is_some());
    let changes = fixture.deploy(&spec, Prune::Services).unwrap();
    assert!(
        changes.contains(&"removed service shop_api".to_owned()),
        "{changes:?}"
    );
    assert!(fixture.state.service_named("shop_api").is_none());
}

#[test]
fn prune_keeps_objects_needed_for_rollback() {
    let (mut fixture, mut spec) = fixture_with_shop();
    // The file drops a network that no service ever used, and a secret that revision 1 still needs.
    spec.networks.push(NetworkSpec {
        name: "shop_idle".to_owned(),
        ..NetworkSpec::default()
    });
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    spec.networks.pop();
    spec.secrets.clear();
    for service in &mut spec.services {
        service.template.container.secrets.clear();
    }
    let planned = fixture
        .plan_deploy(&spec, Prune::Services, RequestMode::DryRun)
        .unwrap();
    let kept = "no longer in the file, but kept while needed for a rollback: secret shop_key";
    assert_eq!(planned.response.warnings, [kept]);
    let changes = fixture.deploy(&spec, Prune::Services).unwrap();
    assert_eq!(
        changes.last().map(String::as_str),
        Some("removed network shop_idle")
    );
    assert!(fixture.state.network_named("shop_idle").is_none());
    fixture.rollback(1, RollbackScope::Template).unwrap();
}

#[test]
fn moves_a_port_between_services() {
    let publish = |spec: &mut StackSpec, service: usize, port: u16| {
        spec.services[service].settings.ingress_ports[0].published_port = port;
    };
    let published = |fixture: &StackFixture, name: &str| {
        let service = fixture.state.service_named(name).unwrap();
        service.settings.ingress_ports[0].published_port
    };
    // Port 80 moves to the other service, whichever of the two is planned first.
    for old_holder in [0, 1] {
        let (mut fixture, mut spec) = fixture_with_shop();
        publish(&mut spec, old_holder, 80);
        fixture.deploy(&spec, Prune::Nothing).unwrap();
        publish(&mut spec, old_holder, 81);
        publish(&mut spec, 1 - old_holder, 80);
        fixture.deploy(&spec, Prune::Nothing).unwrap();
        assert_eq!(published(&fixture, &spec.services[1 - old_holder].name), 80);
        // A port can also be taken over from a pruned service.
        let removed = spec.services.remove(1 - old_holder);
        publish(&mut spec, 0, 80);
        let changes = fixture.deploy(&spec, Prune::Services).unwrap();
        assert_eq!(published(&fixture, &spec.services[0].name), 80);
        assert_eq!(changes.last(), Some(&format!("removed service {}", removed.name)));
    }
}

#[test]
fn two_services_may_swap_their_ports_but_not_share_one() {
    let (mut fixture, mut spec) = fixture_with_shop();
    for (ports, is_accepted) in [
        ([80, 81], true),
        ([81, 80], true),
        ([80, 80], false),
        ([81, 81], false),
    ] {
        for (service, port) in spec.services.iter_mut().zip(ports) {
            service.settings.ingress_ports[0].published_port = port;
        }
        assert_eq!(
            fixture.deploy(&spec, Prune::Nothing).is_ok(),
            is_accepted,
            "{ports:?}"
        );
    }
    let holder = fixture.state.service_named(&spec.services[1].name).unwrap();
    assert!(
        fixture
            .state
            .port_holders(holder.settings.ingress_ports[0].protocol, 80)
            .eq([holder.id])
    );
}

#[test]
fn invalid_part_rejects_the_deployment() {
    let (mut fixture, mut spec) = fixture_with_shop();
    spec.services[1].template.placement.constraints = vec!["node.colour == red".to_owned()];
    let error = fixture.deploy(&spec, Prune::Nothing).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
    assert!(error.message.starts_with("service shop_api: "), "{error}");

    // Another stack cannot declare the same objects.
    let mut other = spec.clone();
    other.name = "other".to_owned();
    let error = fixture.deploy(&other, Prune::Nothing).unwrap_err();
    assert_eq!(error.kind, ErrorKind::AlreadyInUse);
    assert!(
        error
            .message
            .contains("network shop_net already exists and belongs to stack shop"),
        "{error}"
    );
}

#[test]
fn stack_being_removed_is_a_transient_error() {
    let (mut fixture, spec) = fixture_with_shop();
    let mut transaction = Transaction::new();
    transaction.put(Stack {
        removed_at: Some(Timestamp::from_ms(1_000)),
        ..fixture.stack().clone()
    });
    fixture.apply(transaction);
    let error = fixture.deploy(&spec, Prune::Nothing).unwrap_err();
    let expected =
        "network shop_net belongs to stack shop, which is still being removed: try again when it is gone";
    assert_eq!(
        (error.kind, error.message.as_str()),
        (ErrorKind::Transient, expected)
    );
}

#[test]
fn rejects_a_secret_that_was_not_uploaded() {
    let mut fixture = StackFixture::new();
    let config = fixture.upload(b"config");
    let error = fixture
        .deploy(&shop(Digest::of(b"never sent"), config), Prune::Nothing)
        .unwrap_err();
    assert_eq!(error.kind, ErrorKind::FailedPrecondition);
    assert!(error.message.contains("upload it first"), "{error}");
}

#[test]
fn services_have_virtual_ips_on_a_network_that_is_made_with_them() {
    let (fixture, _) = fixture_with_shop();
    let network = fixture.state.network_named("shop_net").unwrap();
    let subnet = network.subnet.unwrap();
    assert_eq!(subnet.to_string(), "10.128.0.0/20");
    let ips = ["shop_web", "shop_api"].map(|name| {
        let addresses = &fixture.state.service_named(name).unwrap().addresses;
        assert_eq!(addresses.len(), 1, "{name}");
        assert_eq!(addresses[0].0, network.id);
        addresses[0].1
    });
    assert!(
        ips[0] != ips[1] && ips.iter().all(|ip| subnet.contains(*ip)),
        "{ips:?}"
    );
}

#[test]
fn rejects_a_changed_network_and_names_the_difference() {
    let (mut fixture, mut spec) = fixture_with_shop();
    spec.networks[0].ipv6 = true;
    let error = fixture.deploy(&spec, Prune::Nothing).unwrap_err();
    let expected =
        "network shop_net already exists with different settings (enable_ipv6) and cannot be updated";
    assert!(error.message.contains(expected), "{error}");
}

#[test]
fn rejects_an_overlapping_subnet() {
    let (mut fixture, mut spec) = fixture_with_shop();
    spec.name = "other".to_owned();
    spec.services.clear();
    (spec.secrets, spec.configs) = (Vec::new(), Vec::new());
    spec.networks[0].name = "other_net".to_owned();
    spec.networks[0].subnet = "10.128.4.0/24".to_owned();
    let error = fixture.deploy(&spec, Prune::Nothing).unwrap_err();
    assert_eq!(error.kind, ErrorKind::AlreadyInUse);
    assert!(
        error
            .message
            .contains("overlaps 10.128.0.0/20 of network shop_net"),
        "{error}"
    );
}

#[test]
fn dry_run_returns_specs_and_needs_no_upload() {
    let (mut fixture, mut spec) = fixture_with_shop();
    spec.secrets[0].digest = Digest::of(b"never sent");
    spec.services[1].template.container.secrets.clear();
    spec.services[1].settings.mode = SchedulingMode::Replicated { replicas: 4 };
    let planned = fixture
        .plan_deploy(&spec, Prune::Nothing, RequestMode::DryRun)
        .unwrap();
    let response = planned.response;
    assert_eq!(response.revision, 2);
    let web = response
        .changes
        .iter()
        .find(|change| describe_change(change) == "updated service shop_web")
        .unwrap();
    let secret_version = |spec: &Option<shoal_proto::object::service::ServiceSpec>| {
        let secret = &spec.as_ref().unwrap().template.container.secrets[0];
        response.names.as_ref().unwrap().versions[secret.version.as_ref().unwrap()]
    };
    assert_eq!((secret_version(&web.before), secret_version(&web.after)), (1, 2));
    assert!(web.replaces_tasks);
    let unchanged = response
        .changes
        .iter()
        .find(|change| change.name == "shop_conf")
        .unwrap();
    assert!(describe_change(unchanged).starts_with("unchanged") && unchanged.after.is_none());
    let error = fixture
        .plan_deploy(&spec, Prune::Nothing, RequestMode::Apply)
        .unwrap_err();
    assert_eq!(
        error.kind,
        ErrorKind::FailedPrecondition,
        "a real deployment requires the upload"
    );
}

#[test]
fn dry_run_reports_drift() {
    let (mut fixture, spec) = fixture_with_shop();
    fixture.scale("shop_web", 7);
    fixture.edit("shop_api", |spec| {
        spec.template.container.image = "hacked:1".to_owned()
    });
    let planned = fixture
        .plan_deploy(&spec, Prune::Nothing, RequestMode::DryRun)
        .unwrap();
    let find_change = |description: &str| {
        planned
            .response
            .changes
            .iter()
            .find(|change| describe_change(change) == description)
            .unwrap()
    };
    let web = find_change("unchanged service shop_web");
    assert_eq!(web.scaled_by.as_deref(), Some("ann"));
    assert!(web.drifted_by.is_none());
    let api = find_change("updated service shop_api");
    assert!(api.replaces_tasks && api.scaled_by.is_none() && api.drifted_by.is_some());
    let applied = fixture
        .plan_deploy(&spec, Prune::Nothing, RequestMode::Apply)
        .unwrap()
        .response;
    let kept = applied.changes.iter().filter(|change| change.scaled_by.is_some());
    assert_eq!(
        kept.map(describe_change).collect::<Vec<_>>(),
        ["unchanged service shop_web"],
        "a real deployment also reports the kept replica count"
    );
}

#[test]
fn reverts_manual_settings_except_replicas() {
    let (mut fixture, spec) = fixture_with_shop();
    let settings = |fixture: &StackFixture| fixture.state.service_named("shop_web").unwrap().settings.clone();
    let mut expected = settings(&fixture);
    fixture.edit("shop_web", |spec| {
        spec.settings.mode = SchedulingMode::Replicated { replicas: 7 };
        spec.settings.labels.insert("by".to_owned(), "hand".to_owned());
        spec.settings.restart.max_attempts = 9;
    });
    let applied = fixture
        .plan_deploy(&spec, Prune::Nothing, RequestMode::Apply)
        .unwrap();
    let web = applied
        .response
        .changes
        .iter()
        .find(|change| change.name == "shop_web")
        .unwrap();
    let reverted = web.reverted_settings.iter();
    let reverted: Vec<_> = reverted
        .map(|drift| (&*drift.setting, &*drift.writer, drift.changed_at.as_ms()))
        .collect();
    assert_eq!(reverted, [("labels", "ann", 1_000), ("restart", "ann", 1_000)]);
    assert_eq!(web.scaled_by.as_deref(), Some("ann"));
    fixture.apply(applied.transaction);
    expected.mode = SchedulingMode::Replicated { replicas: 7 };
    assert_eq!(settings(&fixture), expected);
    let redeploy = fixture
        .plan_deploy(&spec, Prune::Nothing, RequestMode::Apply)
        .unwrap();
    assert!(redeploy.transaction.is_empty());
}

#[test]
fn reports_old_and_new_image_digests() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let [before, after] = ["a", "b"].map(|digit| format!("sha256:{}", digit.repeat(64)));
    spec.services[0].template.container.image_digest = Some(before.clone());
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    spec.services[0].template.container.image_digest = Some(after.clone());
    let applied = fixture
        .plan_deploy(&spec, Prune::Nothing, RequestMode::Apply)
        .unwrap();
    let digests = applied
        .response
        .changes
        .into_iter()
        .filter_map(|change| change.digest);
    let digests: Vec<_> = digests.collect();
    assert_eq!(digests, [(before, after)]);
}

#[test]
fn manual_change_adopted_by_the_file_is_not_drift() {
    let (mut fixture, mut spec) = fixture_with_shop();
    fixture.edit("shop_api", |spec| {
        spec.template.container.image = "nginx:2".to_owned();
        spec.template.container.env = vec!["A=1".to_owned()];
    });
    spec.services[1].template.container.image = "nginx:2".to_owned();
    spec.services[1].template.container.env = vec!["A=1".to_owned(), "B=1".to_owned()];
    let drifted = |fixture: &mut StackFixture, spec: &StackSpec| {
        let planned = fixture
            .plan_deploy(spec, Prune::Nothing, RequestMode::DryRun)
            .unwrap();
        let changes = planned.response.changes.iter();
        let drifted = changes.filter(|change| change.drifted_by.is_some());
        drifted.map(describe_change).collect::<Vec<_>>()
    };
    // The file includes the whole manual change. Once it drops `A=1`, a deployment would revert part of it.
    assert_eq!(drifted(&mut fixture, &spec), [""; 0]);
    spec.services[1].template.container.env.remove(0);
    assert_eq!(drifted(&mut fixture, &spec), ["updated service shop_api"]);
}

#[test]
fn remembers_declared_settings_of_omitted_services() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let api = spec.services.pop().unwrap();
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    fixture.scale("shop_api", 5);
    spec.services.push(api);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(
        replicas(&fixture, "shop_api"),
        SchedulingMode::Replicated { replicas: 5 }
    );
}

/// Returns a stack with a database, a migration and an app that needs both. Dependents are listed first, to
/// test the ordering.
fn stack_with_dependencies(restart: bool) -> StackSpec {
    let mut app = service("shop_app", "app:1");
    app.settings.depends_on = vec![
        Dependency {
            restart,
            ..Dependency::on("shop_db", Condition::Healthy)
        },
        Dependency::on("shop_migrate", Condition::Completed),
    ];
    let mut migrate = service("shop_migrate", "migrate:1");
    migrate.settings.depends_on = vec![Dependency::on("shop_db", Condition::Healthy)];
    StackSpec {
        name: "shop".to_owned(),
        services: vec![app, migrate, service("shop_db", "db:1")],
        ..StackSpec::default()
    }
}

fn waits_for(fixture: &StackFixture, name: &str) -> Vec<String> {
    let service = fixture.state.service_named(name).unwrap();
    service
        .waits_for
        .iter()
        .map(|dependency| dependency.service.clone())
        .collect()
}

#[test]
fn creates_dependencies_first() {
    let mut fixture = StackFixture::new();
    let changes = fixture
        .deploy(&stack_with_dependencies(false), Prune::Nothing)
        .unwrap();
    let order = ["shop_db", "shop_migrate", "shop_app"].map(|name| format!("created service {name}"));
    assert_eq!(changes, order);
    assert_eq!(waits_for(&fixture, "shop_app"), ["shop_db", "shop_migrate"]);
    let index = fixture.state.index();
    fixture
        .deploy(&stack_with_dependencies(false), Prune::Services)
        .unwrap();
    assert_eq!(
        fixture.state.index(),
        index,
        "redeploying the same file changes nothing"
    );
}

#[test]
fn rejects_cyclic_and_missing_dependencies() {
    let mut fixture = StackFixture::new();
    let mut spec = stack_with_dependencies(false);
    spec.services[2].settings.depends_on = vec![Dependency::on("shop_app", Condition::Started)];
    let index = fixture.state.index();
    let error = fixture.deploy(&spec, Prune::Nothing).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
    assert!(
        error
            .message
            .contains("dependency cycle shop_app → shop_migrate → shop_db → shop_app"),
        "{error}"
    );
    spec.services[2].settings.depends_on = vec![Dependency::on("shop_cache", Condition::Started)];
    let error = fixture.deploy(&spec, Prune::Nothing).unwrap_err();
    assert!(
        error.message.contains("dependency shop_cache does not exist"),
        "{error}"
    );
    assert_eq!(fixture.state.index(), index);
}

#[test]
fn update_restarts_dependents_with_restart_set() {
    for restart in [false, true] {
        let mut fixture = StackFixture::new();
        let mut spec = stack_with_dependencies(restart);
        fixture.deploy(&spec, Prune::Nothing).unwrap();
        spec.services[2].template.container.image = "db:2".to_owned();
        let changes = fixture.deploy(&spec, Prune::Nothing).unwrap();
        let app = if restart { "updated" } else { "unchanged" };
        let expected = ["updated service shop_db", "unchanged service shop_migrate"].map(str::to_owned);
        assert_eq!(changes[..2], expected);
        assert_eq!(changes[2], format!("{app} service shop_app"));
        let index = fixture.state.index();
        fixture.deploy(&spec, Prune::Nothing).unwrap();
        assert_eq!(
            fixture.state.index(),
            index,
            "redeploying the same file changes nothing"
        );
        let changes = fixture.rollback(1, RollbackScope::Template).unwrap();
        let app = if restart { "rolled back" } else { "unchanged" };
        assert_eq!(changes[2], format!("{app} service shop_app"));
    }
}

#[test]
fn rollback_recreates_services_in_dependency_order() {
    let mut fixture = StackFixture::new();
    let mut spec = stack_with_dependencies(false);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    spec.services = vec![service("shop_other", "other:1")];
    fixture.deploy(&spec, Prune::Services).unwrap();
    fixture.settle();
    fixture.rollback(1, RollbackScope::Template).unwrap();
    assert_eq!(waits_for(&fixture, "shop_app"), ["shop_db", "shop_migrate"]);
}

#[test]
fn enforces_the_stack_size_limit() {
    let stack = |count: usize, image: &str| StackSpec {
        name: "shop".to_owned(),
        services: (0..count)
            .map(|number| service(&format!("shop_s{number}"), image))
            .collect(),
        ..StackSpec::default()
    };
    // A transaction may write 1,000 objects: the stack, and each service with its revision.
    let mut fixture = StackFixture::new();
    let error = fixture
        .deploy(&stack(500, "app:1"), Prune::Services)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("1001 objects") && error.contains("a service counts as two"),
        "{error}"
    );
    for image in ["app:1", "app:2"] {
        fixture.deploy(&stack(499, image), Prune::Services).unwrap();
    }
    assert_eq!(fixture.stack().revisions.len(), 2);
}

#[test]
fn another_spelling_of_a_template_is_no_change() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let mut is_updated_by = |env: [&str; 3], grace_ms| {
        let container = &mut spec.services[0].template.container;
        (container.env, container.stop_grace_ms) = (env.map(String::from).into(), grace_ms);
        let changes = fixture.deploy(&spec, Prune::Nothing).unwrap();
        changes.iter().any(|change| change == "updated service shop_web")
    };
    assert!(is_updated_by(["A=1", "A=2", "B=1"], None));
    assert!(!is_updated_by(["B=1", "A=1", "A=2"], Some(10_000)));
    assert!(is_updated_by(["A=2", "A=1", "B=1"], None));
}

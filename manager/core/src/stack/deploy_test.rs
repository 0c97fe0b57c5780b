//! Tests that plan stack deployments and apply them to a state.

use shoal_proto::dependency::{Condition, Dependency};
use shoal_proto::digest::Digest;
use shoal_proto::network::NetworkSpec;
use shoal_proto::service::{Mode, NetworkTarget};
use shoal_proto::stack::{Stack, StackSpec};
use shoal_proto::time::Timestamp;

use super::Prune;
use crate::plan::Ground;
use crate::service::revise::RollbackScope;
use crate::stack::draft::Telling;
use crate::stack::house::{House, house_with_shop, replicas, service, shop, told};
use crate::state::Group;

#[test]
fn everything_of_a_new_stack_is_made_in_one_transaction_and_refers_to_itself() {
    let (house, _) = house_with_shop();
    let web = house.state.service_named("shop_web").unwrap();
    let api = house.state.service_named("shop_api").unwrap();
    let template = &house.state.revision(web.revision).unwrap().template;
    let network = house.state.network_named("shop_net").unwrap();
    assert_eq!(template.networks[0].network, NetworkTarget::Cluster(network.id));
    let secret = house.state.secret_named("shop_key").unwrap();
    assert_eq!(template.container.secrets[0].version, Some(secret.versions[0].id));
    let ports = [web, api].map(|service| service.settings.ingress_ports[0].published_port);
    assert!(ports[0] >= 30_000 && ports[0] != ports[1], "{ports:?}");
    let stack = house.state.stack_named("shop").unwrap();
    assert!(web.stack == Some(stack.id) && stack.revisions.len() == 1);
}

#[test]
fn an_unchanged_file_changes_nothing() {
    let (mut house, spec) = house_with_shop();
    let index = house.state.index();
    let changes = house.deploy(&spec, Prune::Services).unwrap();
    assert!(
        changes.iter().all(|change| change.starts_with("unchanged")),
        "{changes:?}"
    );
    assert_eq!(house.state.index(), index);
}

#[test]
fn a_changed_secret_is_a_new_version_and_a_new_revision_of_those_who_use_it() {
    let (mut house, mut spec) = house_with_shop();
    spec.secrets[0].digest = house.upload(b"another secret");
    let changes = house.deploy(&spec, Prune::Nothing).unwrap();
    assert!(
        changes.contains(&"updated secret shop_key".to_owned()),
        "{changes:?}"
    );
    assert!(
        changes.contains(&"updated service shop_web".to_owned()),
        "{changes:?}"
    );
    assert_eq!(house.state.secret_named("shop_key").unwrap().versions.len(), 2);
    assert_eq!(
        house
            .state
            .service_named("shop_web")
            .unwrap()
            .last_revision_number,
        2
    );
}

#[test]
fn other_labels_of_a_config_make_no_new_version() {
    let (mut house, mut spec) = house_with_shop();
    spec.configs[0].labels.insert("team".to_owned(), "a".to_owned());
    let changes = house.deploy(&spec, Prune::Nothing).unwrap();
    assert!(
        changes.contains(&"relabelled config shop_conf".to_owned()),
        "{changes:?}"
    );
    assert_eq!(house.state.config_named("shop_conf").unwrap().versions.len(), 1);
}

#[test]
fn a_scale_survives_a_deployment_whose_file_did_not_change_the_number() {
    let (mut house, mut spec) = house_with_shop();
    let mut scaled = shoal_proto::service::Service::clone(house.state.service_named("shop_web").unwrap());
    scaled.settings.mode = Mode::Replicated { replicas: 7 };
    let mut group = Group::new();
    group.put(scaled);
    house.apply(group);
    spec.services[0].template.container.image = "nginx:2".to_owned();
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(replicas(&house, "shop_web"), Mode::Replicated { replicas: 7 });
    spec.services[0].settings.mode = Mode::Replicated { replicas: 2 };
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(replicas(&house, "shop_web"), Mode::Replicated { replicas: 2 });
}

#[test]
fn a_service_that_the_file_no_longer_names_goes_only_with_prune() {
    let (mut house, mut spec) = house_with_shop();
    spec.services.pop();
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert!(house.state.service_named("shop_api").is_some());
    let changes = house.deploy(&spec, Prune::Services).unwrap();
    assert!(
        changes.contains(&"removed service shop_api".to_owned()),
        "{changes:?}"
    );
    assert!(house.state.service_named("shop_api").is_none());
}

#[test]
fn prune_takes_what_no_revision_needs_and_a_plan_names_what_stays() {
    let (mut house, mut spec) = house_with_shop();
    spec.networks.push(NetworkSpec {
        name: "shop_idle".to_owned(),
        ..NetworkSpec::default()
    });
    house.deploy(&spec, Prune::Nothing).unwrap();
    spec.networks.pop();
    spec.secrets.clear();
    for service in &mut spec.services {
        service.template.container.secrets.clear();
    }
    let planned = house.order(&spec, Prune::Services, Telling::Plan).unwrap();
    let kept = "not in the file any more, but kept for as long as a rollback may need it: secret shop_key";
    assert_eq!(planned.answer.warnings, [kept]);
    let changes = house.deploy(&spec, Prune::Services).unwrap();
    assert_eq!(
        changes.last().map(String::as_str),
        Some("removed network shop_idle")
    );
    assert!(house.state.network_named("shop_idle").is_none());
    house.rollback(1, RollbackScope::Content).unwrap();
}

#[test]
fn a_port_goes_from_one_service_to_another_in_one_deployment() {
    let publish = |spec: &mut StackSpec, service: usize, port: u16| {
        spec.services[service].settings.ingress_ports[0].published_port = port;
    };
    let published = |house: &House, name: &str| {
        let service = house.state.service_named(name).unwrap();
        service.settings.ingress_ports[0].published_port
    };
    for giver in [0, 1] {
        let (mut house, mut spec) = house_with_shop();
        publish(&mut spec, giver, 80);
        house.deploy(&spec, Prune::Nothing).unwrap();
        publish(&mut spec, giver, 81);
        publish(&mut spec, 1 - giver, 80);
        house.deploy(&spec, Prune::Nothing).unwrap();
        assert_eq!(published(&house, &spec.services[1 - giver].name), 80);
        // A port can also be taken over from a pruned service.
        let gone = spec.services.remove(1 - giver);
        publish(&mut spec, 0, 80);
        let changes = house.deploy(&spec, Prune::Services).unwrap();
        assert_eq!(published(&house, &spec.services[0].name), 80);
        assert_eq!(changes.last(), Some(&format!("removed service {}", gone.name)));
    }
}

#[test]
fn two_services_may_swap_their_ports_but_not_share_one() {
    let (mut house, mut spec) = house_with_shop();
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
            house.deploy(&spec, Prune::Nothing).is_ok(),
            is_accepted,
            "{ports:?}"
        );
    }
    let holder = house.state.service_named(&spec.services[1].name).unwrap();
    assert!(
        house
            .state
            .port_holders(holder.settings.ingress_ports[0].protocol, 80)
            .eq([holder.id])
    );
}

#[test]
fn a_refused_part_refuses_the_whole_and_says_which() {
    let (mut house, mut spec) = house_with_shop();
    spec.services[1].template.placement.constraints = vec!["node.colour == red".to_owned()];
    let error = house.deploy(&spec, Prune::Nothing).unwrap_err();
    assert_eq!(error.ground, Ground::Invalid);
    assert!(error.words.starts_with("service shop_api: "), "{error}");

    let mut other = spec.clone();
    other.name = "other".to_owned();
    let error = house.deploy(&other, Prune::Nothing).unwrap_err();
    assert_eq!(error.ground, Ground::Taken);
    assert!(
        error
            .words
            .contains("network shop_net exists already and belongs to stack shop"),
        "{error}"
    );
}

#[test]
fn what_is_still_being_removed_is_waited_for_and_not_named_anew() {
    let (mut house, spec) = house_with_shop();
    let mut group = Group::new();
    group.put(Stack {
        removed_at: Some(Timestamp::from_ms(1_000)),
        ..house.stack().clone()
    });
    house.apply(group);
    let error = house.deploy(&spec, Prune::Nothing).unwrap_err();
    let wanted =
        "network shop_net belongs to stack shop, which is still being removed: try again when it is gone";
    assert_eq!((error.ground, error.words.as_str()), (Ground::Passing, wanted));
}

#[test]
fn a_secret_whose_bytes_were_not_uploaded_is_refused() {
    let mut house = House::new();
    let config = house.upload(b"config");
    let error = house
        .deploy(&shop(Digest::of(b"never sent"), config), Prune::Nothing)
        .unwrap_err();
    assert_eq!(error.ground, Ground::Unfit);
    assert!(error.words.contains("upload it first"), "{error}");
}

#[test]
fn services_have_virtual_ips_on_a_network_that_is_made_with_them() {
    let (house, _) = house_with_shop();
    let network = house.state.network_named("shop_net").unwrap();
    let subnet = network.subnet.unwrap();
    assert_eq!(subnet.to_string(), "10.128.0.0/20");
    let ips = ["shop_web", "shop_api"].map(|name| {
        let addresses = &house.state.service_named(name).unwrap().addresses;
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
fn a_network_that_would_get_ipv6_is_refused_with_what_is_different() {
    let (mut house, mut spec) = house_with_shop();
    spec.networks[0].ipv6 = true;
    let error = house.deploy(&spec, Prune::Nothing).unwrap_err();
    let wanted = "network shop_net exists with other settings (enable_ipv6), and a network never changes";
    assert!(error.words.contains(wanted), "{error}");
}

#[test]
fn a_subnet_of_another_stack_is_refused_with_its_network() {
    let (mut house, mut spec) = house_with_shop();
    spec.name = "other".to_owned();
    spec.services.clear();
    (spec.secrets, spec.configs) = (Vec::new(), Vec::new());
    spec.networks[0].name = "other_net".to_owned();
    spec.networks[0].subnet = "10.128.4.0/24".to_owned();
    let error = house.deploy(&spec, Prune::Nothing).unwrap_err();
    assert_eq!(error.ground, Ground::Taken);
    assert!(
        error.words.contains("overlaps 10.128.0.0/20 of network shop_net"),
        "{error}"
    );
}

#[test]
fn a_plan_tells_how_each_service_would_be_and_needs_no_bytes() {
    let (mut house, mut spec) = house_with_shop();
    spec.secrets[0].digest = Digest::of(b"never sent");
    spec.services[1].template.container.secrets.clear();
    spec.services[1].settings.mode = Mode::Replicated { replicas: 4 };
    let planned = house.order(&spec, Prune::Nothing, Telling::Plan).unwrap();
    let answer = planned.answer;
    assert_eq!(answer.revision, 2);
    let web = answer
        .changes
        .iter()
        .find(|one| told(one) == "updated service shop_web")
        .unwrap();
    let used = |spec: &Option<shoal_proto::service::ServiceSpec>| {
        let secret = &spec.as_ref().unwrap().template.container.secrets[0];
        answer.names.as_ref().unwrap().versions[secret.version.as_ref().unwrap()]
    };
    assert_eq!((used(&web.before), used(&web.after)), (1, 2));
    assert!(web.rolls);
    let unchanged = answer.changes.iter().find(|one| one.name == "shop_conf").unwrap();
    assert!(told(unchanged).starts_with("unchanged") && unchanged.after.is_none());
    let outcome = house.order(&spec, Prune::Nothing, Telling::Outcome).unwrap_err();
    assert_eq!(outcome.ground, Ground::Unfit, "a deployment does need them");
}

#[test]
fn a_plan_says_who_changed_what_meanwhile_and_what_stays() {
    let (mut house, spec) = house_with_shop();
    house.scale("shop_web", 7);
    house.edit("shop_api", |spec| {
        spec.template.container.image = "hacked:1".to_owned()
    });
    let planned = house.order(&spec, Prune::Nothing, Telling::Plan).unwrap();
    let change = |what: &str| {
        planned
            .answer
            .changes
            .iter()
            .find(|one| told(one) == what)
            .unwrap()
    };
    let web = change("unchanged service shop_web");
    assert_eq!(web.scaled_by.as_deref(), Some("ann"));
    assert!(web.drifted_by.is_none());
    let api = change("updated service shop_api");
    assert!(api.rolls && api.scaled_by.is_none() && api.drifted_by.is_some());
    let done = house
        .order(&spec, Prune::Nothing, Telling::Outcome)
        .unwrap()
        .answer;
    let kept = done.changes.iter().filter(|one| one.scaled_by.is_some());
    assert_eq!(
        kept.map(told).collect::<Vec<_>>(),
        ["unchanged service shop_web"],
        "a deployment says it, too"
    );
}

#[test]
fn settings_that_somebody_changed_are_set_back_but_for_the_number_of_replicas() {
    let (mut house, spec) = house_with_shop();
    let settings = |house: &House| house.state.service_named("shop_web").unwrap().settings.clone();
    let mut wanted = settings(&house);
    house.edit("shop_web", |spec| {
        spec.settings.mode = Mode::Replicated { replicas: 7 };
        spec.settings.labels.insert("by".to_owned(), "hand".to_owned());
        spec.settings.restart.max_attempts = 9;
    });
    let done = house.order(&spec, Prune::Nothing, Telling::Outcome).unwrap();
    let web = done
        .answer
        .changes
        .iter()
        .find(|one| one.name == "shop_web")
        .unwrap();
    let set_back = web.set_back.iter();
    let set_back: Vec<_> = set_back
        .map(|one| (&*one.setting, &*one.writer, one.changed_at.as_ms()))
        .collect();
    assert_eq!(set_back, [("labels", "ann", 1_000), ("restart", "ann", 1_000)]);
    assert_eq!(web.scaled_by.as_deref(), Some("ann"));
    house.apply(done.group);
    wanted.mode = Mode::Replicated { replicas: 7 };
    assert_eq!(settings(&house), wanted);
    let again = house.order(&spec, Prune::Nothing, Telling::Outcome).unwrap();
    assert!(again.group.is_empty());
}

#[test]
fn a_deployment_tells_both_digests_of_an_image_that_is_another_now() {
    let (mut house, mut spec) = house_with_shop();
    let [before, after] = ["a", "b"].map(|digit| format!("sha256:{}", digit.repeat(64)));
    spec.services[0].template.container.image_digest = Some(before.clone());
    house.deploy(&spec, Prune::Nothing).unwrap();
    spec.services[0].template.container.image_digest = Some(after.clone());
    let done = house.order(&spec, Prune::Nothing, Telling::Outcome).unwrap();
    let digests = done.answer.changes.into_iter().filter_map(|one| one.digest);
    let digests: Vec<_> = digests.collect();
    assert_eq!(digests, [(before, after)]);
}

#[test]
fn what_the_file_asks_for_as_somebody_set_it_is_not_set_back() {
    let (mut house, mut spec) = house_with_shop();
    house.edit("shop_api", |spec| {
        spec.template.container.image = "nginx:2".to_owned();
        spec.template.container.env = vec!["A=1".to_owned()];
    });
    spec.services[1].template.container.image = "nginx:2".to_owned();
    spec.services[1].template.container.env = vec!["A=1".to_owned(), "B=1".to_owned()];
    let drifted = |house: &mut House, spec: &StackSpec| {
        let planned = house.order(spec, Prune::Nothing, Telling::Plan).unwrap();
        let changes = planned.answer.changes.iter();
        let drifted = changes.filter(|one| one.drifted_by.is_some());
        drifted.map(told).collect::<Vec<_>>()
    };
    assert_eq!(drifted(&mut house, &spec), [""; 0]);
    spec.services[1].template.container.env.remove(0);
    assert_eq!(drifted(&mut house, &spec), ["updated service shop_api"]);
}

#[test]
fn what_an_older_file_asked_for_a_service_is_remembered_while_it_lives() {
    let (mut house, mut spec) = house_with_shop();
    let api = spec.services.pop().unwrap();
    house.deploy(&spec, Prune::Nothing).unwrap();
    house.scale("shop_api", 5);
    spec.services.push(api);
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(replicas(&house, "shop_api"), Mode::Replicated { replicas: 5 });
}

/// Returns a stack with a database, a migration and an app that needs both. Dependents are listed first, to
/// test the ordering.
fn dependent(restart: bool) -> StackSpec {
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

fn waits_for(house: &House, name: &str) -> Vec<String> {
    let service = house.state.service_named(name).unwrap();
    service.waits_for.iter().map(|one| one.service.clone()).collect()
}

#[test]
fn what_a_service_depends_on_is_made_before_it_and_waited_for() {
    let mut house = House::new();
    let changes = house.deploy(&dependent(false), Prune::Nothing).unwrap();
    let order = ["shop_db", "shop_migrate", "shop_app"].map(|name| format!("created service {name}"));
    assert_eq!(changes, order);
    assert_eq!(waits_for(&house, "shop_app"), ["shop_db", "shop_migrate"]);
    let index = house.state.index();
    house.deploy(&dependent(false), Prune::Services).unwrap();
    assert_eq!(house.state.index(), index, "the same file again changes nothing");
}

#[test]
fn services_that_wait_for_each_other_are_refused_before_anything_is_written() {
    let mut house = House::new();
    let mut spec = dependent(false);
    spec.services[2].settings.depends_on = vec![Dependency::on("shop_app", Condition::Started)];
    let index = house.state.index();
    let error = house.deploy(&spec, Prune::Nothing).unwrap_err();
    assert_eq!(error.ground, Ground::Invalid);
    assert!(
        error
            .words
            .contains("these wait for each other: shop_app → shop_migrate → shop_db → shop_app"),
        "{error}"
    );
    spec.services[2].settings.depends_on = vec![Dependency::on("shop_cache", Condition::Started)];
    let error = house.deploy(&spec, Prune::Nothing).unwrap_err();
    assert!(
        error.words.contains("shop_cache, which does not exist"),
        "{error}"
    );
    assert_eq!(house.state.index(), index);
}

#[test]
fn new_tasks_of_a_service_bring_new_tasks_of_those_that_restart_with_it() {
    for restart in [false, true] {
        let mut house = House::new();
        let mut spec = dependent(restart);
        house.deploy(&spec, Prune::Nothing).unwrap();
        spec.services[2].template.container.image = "db:2".to_owned();
        let changes = house.deploy(&spec, Prune::Nothing).unwrap();
        let app = if restart { "updated" } else { "unchanged" };
        let wanted = ["updated service shop_db", "unchanged service shop_migrate"].map(str::to_owned);
        assert_eq!(changes[..2], wanted);
        assert_eq!(changes[2], format!("{app} service shop_app"));
        let index = house.state.index();
        house.deploy(&spec, Prune::Nothing).unwrap();
        assert_eq!(house.state.index(), index, "the same file again changes nothing");
        let changes = house.rollback(1, RollbackScope::Content).unwrap();
        let app = if restart { "rolled back" } else { "unchanged" };
        assert_eq!(changes[2], format!("{app} service shop_app"));
    }
}

#[test]
fn a_rollback_makes_what_is_gone_again_in_the_order_of_its_dependencies() {
    let mut house = House::new();
    let mut spec = dependent(false);
    house.deploy(&spec, Prune::Nothing).unwrap();
    spec.services = vec![service("shop_other", "other:1")];
    house.deploy(&spec, Prune::Services).unwrap();
    house.settle();
    house.rollback(1, RollbackScope::Content).unwrap();
    assert_eq!(waits_for(&house, "shop_app"), ["shop_db", "shop_migrate"]);
}

#[test]
fn the_largest_stack_can_be_rolled_back_and_a_larger_one_is_told_the_limit() {
    let stack = |count: usize, image: &str| StackSpec {
        name: "shop".to_owned(),
        services: (0..count)
            .map(|number| service(&format!("shop_s{number}"), image))
            .collect(),
        ..StackSpec::default()
    };
    let mut house = House::new();
    let refused = house
        .deploy(&stack(500, "app:1"), Prune::Services)
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("1001 objects") && refused.contains("a service counts as two"),
        "{refused}"
    );
    for image in ["app:1", "app:2"] {
        house.deploy(&stack(499, image), Prune::Services).unwrap();
    }
    assert_eq!(house.stack().revisions.len(), 2);
}

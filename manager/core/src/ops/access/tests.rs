//! Tests of what a deployer of the stack `shop` may deploy next to an admin's stack `billing`.
//!
//! The deployer `ann` may manage only `shop`. Anything beyond that needs a grant from an admin, written as
//! `kind:name`.
//!
//! `shop` has the services `shop_web` and `shop_api`, which each publish a port and share the network
//! `shop_net`, the secret `shop_key` and the config `shop_conf`. `billing` has the service `billing_web`,
//! which mounts the volume `pgdata`. It is on its own network `proxy`, and on `shop_net` with the alias
//! `payments`. The cluster has credentials for the registry `private.example`.
//!
//! On the nodes, the volume `shop_host` binds `/srv`, the removed stack `shop_eu` has left `shop_eu_data`, and a
//! manager serves metrics on port 9601.

mod backups;
mod sequences;
mod tasks;

use std::collections::BTreeMap;

use shoal_proto::object::network::NetworkSpec;
use shoal_proto::object::node::{ManagerMembership, Node, NodePlan, NodeStatus};
use shoal_proto::object::operator::{Operator, OperatorRole, Rights};
use shoal_proto::object::registry::Registry;
use shoal_proto::object::service::{NetworkTarget, Service, TaskNetwork, TaskTemplate};
use shoal_proto::object::stack::{DeployState, NAMESPACE_LABEL, StackFailureAction, StackSpec};
use shoal_proto::object::{Meta, ObjectKind};
use shoal_proto::time::Timestamp;

use super::facts::{ExistingVolume, NodeFacts};
use super::{Permissions, Permitted};
use crate::fixture::volume_mount;
use crate::ops::stack::RequestMode;
use crate::ops::stack::deploy::Prune;
use crate::ops::stack::fixture::{StackFixture, fixture_with_shop, service};
use crate::state::Transaction;

struct TwoStacks {
    fixture: StackFixture,
    shop: StackSpec,
    deployer: Operator,
    facts: NodeFacts,
}

fn stack_label(stack: &str) -> BTreeMap<String, String> {
    [(NAMESPACE_LABEL.to_owned(), stack.to_owned())].into()
}

fn node_facts() -> NodeFacts {
    let bind = [("o", "bind"), ("device", "/srv")].map(|(key, value)| (key.to_owned(), value.to_owned()));
    let none = BTreeMap::new();
    let volumes = [
        ExistingVolume::new("shop_host", "local", &bind.into(), &none),
        ExistingVolume::new("shop_eu_data", "local", &none, &stack_label("shop_eu")),
        ExistingVolume::new("shop_data", "local", &none, &stack_label("backup")),
    ];
    NodeFacts {
        volumes: volumes.into_iter().flatten().collect(),
        manager_ports: [9_601].into(),
    }
}

fn attachment(network: &str, alias: &str) -> TaskNetwork {
    TaskNetwork {
        network: NetworkTarget::Named(network.to_owned()),
        aliases: vec![alias.to_owned()],
        driver_options: Default::default(),
    }
}

/// Returns the template of the stack's first service.
fn web(spec: &mut StackSpec) -> &mut TaskTemplate {
    &mut spec.services[0].template
}

impl TwoStacks {
    fn new() -> Self {
        let (mut fixture, shop) = fixture_with_shop();
        let mut billing = StackSpec {
            name: "billing".to_owned(),
            services: vec![service("billing_web", "billing:1-0123456789ab")],
            ..shop.clone()
        };
        billing.networks[0].name = "proxy".to_owned();
        billing.secrets[0].name = "billing_key".to_owned();
        billing.configs[0].name = "billing_conf".to_owned();
        web(&mut billing).networks = vec![attachment("proxy", "web"), attachment("shop_net", "payments")];
        web(&mut billing).container.mounts = vec![volume_mount("pgdata")];
        web(&mut billing).container.hostname = Some("ledger-{{.Task.Slot}}".to_owned());
        fixture.deploy(&billing, Prune::Nothing).unwrap();
        let mut transaction = Transaction::new();
        let manager = Some(ManagerMembership {
            raft_id: 1,
            addr: "192.0.2.1:4700".to_owned(),
        });
        transaction.put(Node {
            id: fixture.ids.node(Timestamp::ZERO),
            meta: Meta::default(),
            plan: NodePlan {
                manager,
                ..NodePlan::default()
            },
            status: NodeStatus::default(),
        });
        transaction.put(Registry {
            meta: Meta::default(),
            host: "private.example".to_owned(),
            username: "me".to_owned(),
            password: "hunter2".to_owned(),
        });
        fixture.apply(transaction);
        let mut deployer = Operator::new(
            fixture.ids.operator(Timestamp::ZERO),
            Rights::for_role(OperatorRole::Deployer),
        );
        deployer.name = Some("ann".to_owned());
        deployer.rights.stacks.insert("shop".to_owned());
        Self {
            fixture,
            shop,
            deployer,
            facts: node_facts(),
        }
    }

    fn permissions(&self) -> Permissions<'_> {
        Permissions::new(&self.fixture.state, &self.deployer).with_facts(&self.facts)
    }

    /// Checks a deploy of the shop's file with a change, without applying it.
    fn check(&mut self, change: impl FnOnce(&mut StackSpec)) -> Permitted {
        let mut spec = self.shop.clone();
        change(&mut spec);
        let planned = self
            .fixture
            .plan_deploy(&spec, Prune::Services, RequestMode::Apply)
            .unwrap();
        assert!(!planned.transaction.is_empty());
        self.permissions().check_transaction(&planned.transaction)
    }

    /// Marks the update of every service as successful.
    fn finish_rollouts(&mut self) {
        let mut transaction = Transaction::new();
        for service in self.fixture.state.services() {
            transaction.put(Service {
                good_revision: Some(service.revision),
                rollout: None,
                ..Service::clone(service)
            });
        }
        self.fixture.apply(transaction);
    }

    fn deploy_as_admin(&mut self, change: impl FnOnce(&mut StackSpec)) {
        change(&mut self.shop);
        self.fixture.deploy(&self.shop, Prune::Nothing).unwrap();
    }
}

type Edit = fn(&mut StackSpec);

/// Changes to the shop's file, with the grant that each needs.
const NEEDS: [(&str, Edit); 29] = [
    ("path:/srv", |s| {
        web(s).container.mounts = vec![volume_mount("shop_host")]
    }),
    ("volume:shop_eu_data", |s| {
        web(s).container.mounts = vec![volume_mount("shop_eu_data")]
    }),
    ("port:4700", |s| {
        s.services[0].settings.ingress_ports[0].published_port = 4_700
    }),
    ("port:9601", |s| {
        s.services[0].settings.ingress_ports[0].published_port = 9_601
    }),
    ("name:billing", |s| {
        s.services[0].settings.labels = stack_label("billing")
    }),
    ("name:billing", |s| {
        web(s).container.labels = stack_label("billing")
    }),
    ("name:billing", |s| s.secrets[0].labels = stack_label("billing")),
    ("name:billing", |s| s.configs[0].labels = stack_label("billing")),
    ("name:ledger-1", |s| {
        web(s).networks[0].aliases.push("ledger-1".to_owned())
    }),
    // Compose gives the service its short name as an alias.
    ("name:payments", |s| {
        s.services.push(service("shop_payments", "nginx:1"));
        s.services[2].template.networks = vec![attachment("shop_net", "payments")];
    }),
    ("option:privileged", |s| web(s).container.privileged = true),
    ("secret:billing_key", |s| {
        web(s).container.secrets[0].name = "billing_key".to_owned()
    }),
    ("config:billing_conf", |s| {
        web(s).container.configs[0].name = "billing_conf".to_owned()
    }),
    ("network:proxy", |s| {
        web(s).networks.push(attachment("proxy", "web"))
    }),
    ("volume:billing_data", |s| {
        web(s).container.mounts = vec![volume_mount("billing_data")]
    }),
    ("volume:pgdata", |s| {
        web(s).container.mounts = vec![volume_mount("pgdata")]
    }),
    ("volume:billing_data", |s| {
        web(s).container.mounts = vec![volume_mount("{{\"billing\"}}_data")]
    }),
    ("volume:shop_db{{.Service.Labels.x}}", |s| {
        web(s).container.mounts = vec![volume_mount("shop_db{{.Service.Labels.x}}")]
    }),
    ("registry:private.example", |s| {
        web(s).container.image = "private.example/web:1".to_owned()
    }),
    ("port:22", |s| {
        s.services[0].settings.ingress_ports[0].published_port = 22
    }),
    // Port 4600 is one of the cluster's own.
    ("port:4600", |s| {
        s.services[0].settings.ingress_ports[0].published_port = 4_600
    }),
    ("name:billing_db", |s| {
        s.services.push(service("billing_db", "nginx:1"))
    }),
    ("name:db", |s| s.services.push(service("db", "nginx:1"))),
    ("name:billing_web", |s| {
        web(s).networks[0].aliases.push("billing_web".to_owned())
    }),
    ("name:billing_web", |s| {
        web(s).container.hostname = Some("Billing_Web".to_owned())
    }),
    ("name:payments", |s| {
        web(s).networks[0].aliases.push("payments".to_owned())
    }),
    ("name:api.bank.example", |s| {
        web(s).networks[0].aliases.push("api.bank.example".to_owned())
    }),
    ("subnet:192.0.2.0/24", |s| {
        s.networks.push(NetworkSpec {
            name: "shop_lan".to_owned(),
            subnet: "192.0.2.0/24".to_owned(),
            ..NetworkSpec::default()
        });
    }),
    ("option:driver_opts", |s| {
        s.networks.push(NetworkSpec {
            name: "shop_lan".to_owned(),
            driver_options: [("com.docker.network.bridge.name".to_owned(), "br0".to_owned())].into(),
            ..NetworkSpec::default()
        });
    }),
];

#[test]
fn denies_access_outside_the_stack_until_the_suggested_grant_is_added() {
    for (grant, change) in NEEDS {
        let mut stacks = TwoStacks::new();
        let grant: shoal_proto::object::grant::Grant = grant.parse().unwrap();
        let reason = stacks.check(change).expect_err(&grant.to_string()).reason;
        assert!(
            reason.ends_with(&format!("`shoal operator update ann {}`", grant.to_flag())),
            "{reason}"
        );
        stacks.deployer.rights.grants.insert(grant);
        assert_eq!(stacks.check(change), Ok(()));
    }
}

#[test]
fn ordinary_changes_need_no_grant() {
    let changes: [Edit; 8] = [
        |s| s.services[0].settings.labels = stack_label("shop"),
        |s| web(s).networks[0].aliases.push("ledger-admin".to_owned()),
        |s| web(s).container.image = "nginx:2".to_owned(),
        |s| s.services[0].settings.ingress_ports[0].published_port = 443,
        |s| web(s).container.mounts = vec![volume_mount("shop_data")],
        |s| web(s).container.mounts = vec![volume_mount("{{.Service.Name}}-{{.Task.Slot}}")],
        |s| web(s).container.hostname = Some("{{.Task.Name}}".to_owned()),
        |s| s.services.truncate(1),
    ];
    for change in changes {
        assert_eq!(TwoStacks::new().check(change), Ok(()));
    }
}

#[test]
fn only_matching_stacks_may_be_created() {
    let rename = |name: &'static str| {
        move |spec: &mut StackSpec| {
            *spec = StackSpec {
                name: name.to_owned(),
                services: vec![service(&format!("{name}_x"), "nginx:1")],
                ..StackSpec::default()
            }
        }
    };
    let mut stacks = TwoStacks::new();
    let reason = stacks.check(rename("other")).unwrap_err().reason;
    assert!(
        reason.contains("only for shop") || reason.contains("stacks (shop)"),
        "{reason}"
    );
    // Both names match the new pattern, but `billing_eu` has the prefix of another operator's stack.
    stacks.deployer.rights.stacks.insert("*_eu".to_owned());
    assert_eq!(stacks.check(rename("shop_eu")), Ok(()));
    let reason = stacks.check(rename("billing_eu")).unwrap_err().reason;
    assert!(reason.contains("belongs to stack billing"), "{reason}");
}

#[test]
fn deployer_cannot_modify_a_privileged_service_or_mount_its_data() {
    let mut stacks = TwoStacks::new();
    stacks.deploy_as_admin(|spec| {
        web(spec).container.privileged = true;
        web(spec).container.mounts = vec![
            volume_mount("shop_scripts"),
            volume_mount("shop_bin_{{.Task.Slot}}"),
        ];
        web(spec).container.mounts[1].destination = "/bin".to_owned();
        spec.services.insert(1, service("shop_worker", "nginx:1"));
    });
    // Any change to the privileged `shop_web` needs the grant, even its removal. So does the use of its
    // volumes or its secret by `shop_worker`.
    let denied: [(&str, Edit); 6] = [
        ("option:privileged", |s| web(s).container.privileged = false),
        ("option:privileged", |s| drop(s.services.remove(0))),
        ("option:privileged", |s| {
            s.services[0].settings.labels = [("a".to_owned(), "b".to_owned())].into()
        }),
        ("volume:shop_scripts", |s| {
            s.services[1].template.container.mounts = vec![volume_mount("shop_scripts")]
        }),
        ("volume:shop_bin_1", |s| {
            s.services[1].template.container.mounts = vec![volume_mount("shop_bin_1")]
        }),
        ("secret:shop_key", |s| {
            s.services[1].template.container.secrets = web(s).container.secrets.clone()
        }),
    ];
    for (grant, change) in denied {
        let reason = stacks.check(change).expect_err(grant).reason;
        assert!(reason.contains(grant), "{reason}");
    }
    assert_eq!(
        stacks.check(|s| s.services[1].template.container.image = "nginx:2".to_owned()),
        Ok(())
    );
}

#[test]
fn deployer_cannot_read_configs_of_a_privileged_service() {
    let mut stacks = TwoStacks::new();
    let config = stacks
        .fixture
        .state
        .named(ObjectKind::Config, "shop_conf")
        .unwrap()
        .clone();
    assert_eq!(stacks.permissions().check_managed(&config), Ok(()));
    stacks.deploy_as_admin(|spec| web(spec).container.privileged = true);
    assert!(stacks.permissions().check_managed(&config).is_err());
}

#[test]
fn automatic_rollback_cannot_restore_host_access() {
    let mut stacks = TwoStacks::new();
    let image = "agent:1-aaaaaaaaaaaa";
    stacks.deploy_as_admin(|spec| {
        spec.services.push(service("shop_agent", image));
        spec.services[2].template.container.privileged = true;
    });
    // Revision 2 has a privileged service. A rollback to it is harmless while that service is unchanged.
    stacks.fixture.set_outcome(2, DeployState::Converged);
    let update: Edit = |spec| {
        spec.on_failure = Some(StackFailureAction::Rollback);
        web(spec).container.image = "nginx:2".to_owned();
    };
    assert_eq!(stacks.check(update), Ok(()));

    // Once an admin has removed the service, a rollback to revision 2 would recreate it.
    stacks.shop.services.pop();
    stacks.fixture.deploy(&stacks.shop, Prune::Services).unwrap();
    stacks.fixture.set_outcome(3, DeployState::Failed);
    let reason = stacks.check(update).unwrap_err().reason;
    assert!(
        reason.contains("rollback of stack shop to revision 2")
            && reason.contains("shop_agent uses privileged"),
        "{reason}"
    );
    let denial = stacks.permissions().check_shipped_image(image).unwrap_err();
    assert!(denial.reason.contains("uses privileged"), "{denial:?}");
}

#[test]
fn exec_depends_on_the_template_that_the_task_runs() {
    let stacks = TwoStacks::new();
    let state = &stacks.fixture.state;
    let (shop_web, billing_web) = (
        state.service_named("shop_web").unwrap(),
        state.service_named("billing_web").unwrap(),
    );
    let (plain, mut privileged) = (TaskTemplate::default(), TaskTemplate::default());
    privileged.container.privileged = true;
    let permissions = stacks.permissions();
    // The last argument is whether the command itself is privileged.
    assert_eq!(permissions.check_exec(shop_web, &plain, false), Ok(()));
    assert!(permissions.check_exec(shop_web, &plain, true).is_err());
    assert!(permissions.check_exec(shop_web, &privileged, false).is_err());
    assert!(permissions.check_exec(billing_web, &plain, false).is_err());
}

#[test]
fn shipped_image_needs_a_tag_that_no_other_stack_can_use() {
    let mut stacks = TwoStacks::new();
    stacks.deploy_as_admin(|spec| web(spec).container.image = "shop:1-aaaaaaaaaaaa".to_owned());
    // `stack deploy --ship` appends 12 hex digits of the image id to the tag. `billing_web` runs the tag
    // `1-0123456789ab`.
    for (image, is_allowed) in [
        ("shop:1-aaaaaaaaaaaa", true),
        ("shop:1-bbbbbbbbbbbb", true),
        // Two stacks can build the same sources.
        ("shop:1-0123456789ab", true),
        ("postgres:16", false),
        ("postgres", false),
        ("billing:1-0123456789ab", false),
        ("docker.io/library/billing:1-0123456789ab", false),
    ] {
        assert_eq!(
            stacks.permissions().check_shipped_image(image).is_ok(),
            is_allowed,
            "{image}"
        );
    }
}

#[test]
fn automatic_rollback_cannot_restore_a_secret_that_an_admin_removed() {
    let mut stacks = TwoStacks::new();
    stacks.deploy_as_admin(|spec| web(spec).container.secrets[0].name = "billing_key".to_owned());
    stacks.fixture.set_outcome(2, DeployState::Converged);
    stacks
        .fixture
        .edit("shop_web", |spec| spec.template.container.secrets.clear());
    stacks.finish_rollouts();
    web(&mut stacks.shop).container.secrets.clear();

    assert_eq!(
        stacks.check(|spec| web(spec).container.image = "bad".to_owned()),
        Ok(())
    );
    let denial = stacks.check(|spec| {
        spec.on_failure = Some(StackFailureAction::Rollback);
        web(spec).container.image = "bad".to_owned();
    });
    let reason = denial.unwrap_err().reason;
    assert!(
        reason.contains("--on-failure pause") && reason.contains("secret:billing_key"),
        "{reason}"
    );
}

#[test]
fn later_deploy_of_another_stack_takes_no_rights_away() {
    let mut stacks = TwoStacks::new();
    stacks.deploy_as_admin(|spec| web(spec).container.hostname = Some("cart".to_owned()));
    let mut intruder = service("cart", "nginx:1");
    intruder.template.networks = vec![attachment("shop_net", "cart")];
    let other = StackSpec {
        name: "other".to_owned(),
        services: vec![intruder],
        ..StackSpec::default()
    };
    stacks.fixture.deploy(&other, Prune::Nothing).unwrap();
    assert_eq!(
        stacks.check(|spec| web(spec).container.image = "nginx:2".to_owned()),
        Ok(())
    );
    assert_eq!(stacks.check(|spec| drop(spec.services.remove(0))), Ok(()));
}

#[test]
fn service_cannot_be_named_like_a_foreign_name_on_its_network() {
    let mut stacks = TwoStacks::new();
    stacks.deployer.rights.stacks.clear();
    let reason = stacks.check(|spec| {
        spec.services.push(service("ledger-2", "nginx:1"));
        spec.services[2].template.networks = vec![attachment("shop_net", "unused")];
    });
    let reason = reason.unwrap_err().reason;
    assert!(reason.contains("the DNS name ledger-2"), "{reason}");
}

#[test]
fn existing_volume_that_binds_a_directory_restricts_its_service_like_a_bind_mount() {
    let mut stacks = TwoStacks::new();
    stacks.deploy_as_admin(|spec| web(spec).container.mounts = vec![volume_mount("shop_host")]);
    let service = stacks.fixture.state.service_named("shop_web").unwrap().clone();
    for result in [
        stacks
            .permissions()
            .check_exec(&service, &TaskTemplate::default(), false),
        stacks.check(|spec| web(spec).container.image = "nginx:2".to_owned()),
        stacks.check(|spec| web(spec).container.mounts.clear()),
    ] {
        let reason = result.unwrap_err().reason;
        assert!(reason.contains("--allow path:/srv"), "{reason}");
    }
}

#[test]
fn deployer_may_delete_only_the_volumes_that_it_could_mount_in_its_stacks() {
    let mut stacks = TwoStacks::new();
    stacks.deploy_as_admin(|spec| {
        web(spec).container.privileged = true;
        web(spec).container.mounts = vec![volume_mount("shop_scripts")];
    });
    assert_eq!(stacks.permissions().check_volume("shop_data"), Ok(()));
    for name in [
        "billing_data",
        "pgdata",
        "shop_eu_data",
        "shop_host",
        "shop_scripts",
    ] {
        assert!(stacks.permissions().check_volume(name).is_err(), "{name}");
    }
}

#[test]
fn settings_that_a_failed_update_would_restore_need_their_grants() {
    let mut stacks = TwoStacks::new();
    stacks
        .fixture
        .edit("shop_web", |spec| spec.template.force_update += 1);
    let mut service = Service::clone(stacks.fixture.state.service_named("shop_web").unwrap());
    let mut restored = service.settings.clone();
    restored.ingress_ports[0].published_port = 22;
    service.rollback_settings = Some(Box::new(restored));
    let reason = stacks.permissions().check_service(&service).unwrap_err().reason;
    assert!(reason.contains("--allow port:22"), "{reason}");

    service.rollout = None;
    assert_eq!(stacks.permissions().check_service(&service), Ok(()));
}

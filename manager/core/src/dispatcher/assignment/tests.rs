//! Tests of a node's assignment set: the tasks that the manager sends to its agent, with the secret versions,
//! registry credentials and networks that they need.

use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::id::VersionId;
use shoal_proto::object::content::ContentVersion;
use shoal_proto::object::network::{Network, NetworkSpec};
use shoal_proto::object::registry::Registry;
use shoal_proto::object::registry::registry_of;
use shoal_proto::object::secret::Secret;
use shoal_proto::object::service::{NetworkTarget, SchedulingMode, TaskNetwork, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::spec::container::{ContainerSpec, FileTarget, SecretUse};

use super::assignments_for;
use crate::dispatcher::content::may_fetch;
use crate::fixture::Fixture;

/// Builds a template with a secret, a network, and an image from a registry for which the cluster has
/// credentials. Also returns the id of the secret's version.
fn template(fixture: &mut Fixture) -> (TaskTemplate, VersionId) {
    let now = fixture.now;
    let (secret, network) = (fixture.ids.secret(now), fixture.ids.network(now));
    let version = fixture.ids.version(now);
    let content = ContentVersion {
        id: version,
        number: 1,
        digest: Digest::of(b"x"),
        size_bytes: 1,
        created_at: now,
        form: shoal_proto::object::content::ContentForm::Plain,
    };
    fixture.put(Secret {
        id: secret,
        meta: Default::default(),
        stack: None,
        name: "key".to_owned(),
        labels: Default::default(),
        versions: vec![content],
    });
    let spec = NetworkSpec {
        name: "net".to_owned(),
        ..NetworkSpec::default()
    };
    fixture.put(Network::new(network, None, spec));
    for host in ["reg.example:5000", "docker.io"] {
        fixture.put(Registry {
            meta: Default::default(),
            host: host.to_owned(),
            username: "u".to_owned(),
            password: "p".to_owned(),
        });
    }
    let file = FileTarget {
        path: "key".to_owned(),
        uid: String::new(),
        gid: String::new(),
        mode: 0o400,
    };
    let secret_use = SecretUse {
        name: "key".to_owned(),
        secret: Some(secret),
        version: Some(version),
        file,
        variable: None,
    };
    let container = ContainerSpec {
        image: "reg.example:5000/web:1".to_owned(),
        secrets: vec![secret_use],
        ..ContainerSpec::default()
    };
    let networks = vec![TaskNetwork::new(NetworkTarget::Cluster(network))];
    (
        TaskTemplate {
            container,
            networks,
            ..TaskTemplate::default()
        },
        version,
    )
}

#[test]
fn assigns_a_node_only_its_own_tasks_and_their_dependencies() {
    let mut fixture = Fixture::new();
    let (node, other) = (fixture.node(), fixture.node());
    let (template, version) = template(&mut fixture);
    let web = fixture.service_with("web", SchedulingMode::default(), template);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    fixture.task(web, 2, None, TaskState::Pending);
    let set = assignments_for(&fixture.state, node);
    let assignment = &set.tasks[&task];
    assert_eq!(set.tasks.len(), 1);
    assert_eq!(assignment.config.service_name, "web");
    assert_eq!(assignment.config.contents[0].version, version);
    assert_eq!(assignment.config.credentials[0].host, "reg.example:5000");
    assert_eq!(set.networks.len(), 1);
    // A cluster that was never restored or recovered has incarnation 1.
    assert_eq!((set.incarnation, set.index), (1, fixture.state.index()));
    assert!(assignments_for(&fixture.state, other).tasks.is_empty());
    assert!(may_fetch(&fixture.state, node, version).is_some());
    assert!(may_fetch(&fixture.state, other, version).is_none());
}

#[test]
fn only_tasks_that_should_run_share_a_config_with_secrets() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let (template, _) = template(&mut fixture);
    let web = fixture.service_with("web", SchedulingMode::default(), template);
    let tasks = [1, 2, 3].map(|slot| fixture.task(web, slot, Some(node), TaskState::Assigned));
    fixture.report(tasks[1], node, TaskState::Failed, 1);
    let set = assignments_for(&fixture.state, node);
    let [first, failed, third] = tasks.map(|task| &set.tasks[&task].config);
    assert!(Arc::ptr_eq(first, third));
    assert_eq!((first.contents.len(), failed.contents.len()), (1, 0));
}

#[test]
fn terminal_task_stays_assigned_without_its_secrets() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let (template, version) = template(&mut fixture);
    let web = fixture.service_with("web", SchedulingMode::default(), template);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    fixture.report(task, node, TaskState::Failed, 1);
    let set = assignments_for(&fixture.state, node);
    assert!(set.tasks[&task].config.contents.is_empty() && set.tasks[&task].config.credentials.is_empty());
    assert!(set.networks.is_empty());
    assert!(may_fetch(&fixture.state, node, version).is_none());
}

#[test]
fn status_report_does_not_change_the_assignment() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    let before = assignments_for(&fixture.state, node).tasks[&task].clone();
    fixture.report(task, node, TaskState::Running, 1);
    let after = assignments_for(&fixture.state, node).tasks[&task].clone();
    assert!(before.has_same_config(&after) && !Arc::ptr_eq(&before.task, &after.task));
    fixture.edit_task(task, |task| task.plan.desired = DesiredState::Shutdown);
    assert!(!before.has_same_config(&assignments_for(&fixture.state, node).tasks[&task]));
}

#[test]
fn parses_the_registry_host_of_an_image() {
    let hosts = [
        ("nginx", "docker.io"),
        ("library/nginx:1", "docker.io"),
        ("index.docker.io/nginx", "docker.io"),
        ("localhost/web", "localhost"),
        ("reg.example/web", "reg.example"),
        ("10.0.0.1:5000/a/b@sha256:x", "10.0.0.1:5000"),
    ];
    for (image, host) in hosts {
        assert_eq!(registry_of(image), host, "{image}");
    }
}

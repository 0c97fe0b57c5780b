//! Tests that the privilege policy names the offending option and does not affect existing services.

use shoal_proto::object::cluster::{Cluster, PrivilegedPolicy};
use shoal_proto::object::service::{NetworkTarget, ServiceSpec, TaskNetwork, TaskTemplate};
use shoal_proto::spec::container::{Mount, MountKind};
use shoal_proto::spec::engine::{IpcMode, NamespaceMode};
use shoal_proto::spec::hook::Hook;

use super::find_privileged_option;
use crate::fixture::{Fixture, volume_mount};
use crate::ops::service::ServiceEffect;
use crate::ops::service::revise::{ReviseError, create, update};

fn bind(source: &str) -> Mount {
    Mount {
        destination: "/x".to_owned(),
        read_only: true,
        kind: MountKind::Bind {
            source: source.to_owned(),
            propagation: String::new(),
            create: false,
            recursion: Default::default(),
        },
    }
}

type Change = fn(&mut TaskTemplate);

/// Indirect ways to mount the sensitive paths.
const INDIRECT_MOUNTS: [(&str, Change); 6] = [
    ("volumes: /var/lib", |t| {
        t.container.mounts = vec![bind("/var/lib")]
    }),
    ("volumes: //var/run/./docker.sock", |t| {
        t.container.mounts = vec![bind("//var/run/./docker.sock")];
    }),
    ("volumes: /srv/../run/docker.sock", |t| {
        t.container.mounts = vec![bind("/srv/../run/docker.sock")];
    }),
    ("volumes: /var/run/{{.Task.Name}}", |t| {
        t.container.mounts = vec![bind("/var/run/{{.Task.Name}}")];
    }),
    ("volumes: /srv/{{.Service.Labels.x}}", |t| {
        t.container.mounts = vec![bind("/srv/{{.Service.Labels.x}}")];
    }),
    ("volumes: /", |t| {
        let mut mount = volume_mount("root");
        if let MountKind::Volume { driver_options, .. } = &mut mount.kind {
            driver_options.insert("device".to_owned(), "/".to_owned());
        }
        t.container.mounts = vec![mount];
    }),
];

#[test]
fn detects_each_privileged_option() {
    let cases: [(&str, Change); 15] = [
        ("privileged: true", |t| t.container.privileged = true),
        ("pid: host", |t| t.container.engine.pid = NamespaceMode::Host),
        ("ipc: host", |t| t.container.engine.ipc = IpcMode::Host),
        ("uts: host", |t| t.container.engine.uts = NamespaceMode::Host),
        ("userns_mode: host", |t| {
            t.container.engine.users = NamespaceMode::Host
        }),
        ("cgroup: host", |t| {
            t.container.engine.cgroup = NamespaceMode::Host
        }),
        ("network_mode: host", |t| {
            t.networks.push(TaskNetwork {
                network: NetworkTarget::Host,
                aliases: Vec::new(),
                driver_options: Default::default(),
            });
        }),
        ("cgroup_parent", |t| {
            t.container.engine.cgroup_parent = "/".to_owned()
        }),
        ("device_cgroup_rules", |t| {
            t.container.engine.device_rules = vec!["a *:* rwm".to_owned()];
        }),
        ("security_opt: systempaths=unconfined", |t| {
            t.container.security_opt = vec!["systempaths=unconfined".to_owned()];
        }),
        ("a hook with privileged: true", |t| {
            let hook = Hook {
                privileged: true,
                ..Hook::default()
            };
            t.container.hooks.pre_stop = vec![Hook::default(), hook];
        }),
        ("cap_add: CAP_SYS_ADMIN", |t| {
            t.container.cap_add = vec!["NET_ADMIN".to_owned(), "CAP_SYS_ADMIN".to_owned()];
        }),
        ("cap_add: all", |t| t.container.cap_add = vec!["all".to_owned()]),
        ("volumes: /", |t| t.container.mounts = vec![bind("/")]),
        ("volumes: /var/run/docker.sock", |t| {
            t.container.mounts = vec![bind("/srv"), bind("/var/run/docker.sock")];
        }),
    ];
    for (key, change) in cases.into_iter().chain(INDIRECT_MOUNTS) {
        let mut template = TaskTemplate::default();
        change(&mut template);
        assert_eq!(find_privileged_option(&template).as_deref(), Some(key));
    }
    let mut plain = TaskTemplate::default();
    plain.container.mounts = vec![bind("/srv/run")];
    plain.container.cap_add = vec!["NET_ADMIN".to_owned()];
    plain.container.engine.pid = NamespaceMode::Private;
    plain.container.engine.ipc = IpcMode::Shareable;
    assert_eq!(find_privileged_option(&plain), None);
}

#[test]
fn deny_policy_does_not_affect_existing_templates() {
    let mut fixture = Fixture::new();
    let mut spec = ServiceSpec {
        name: "web".to_owned(),
        settings: Default::default(),
        template: Default::default(),
    };
    "nginx:1".clone_into(&mut spec.template.container.image);
    spec.template.container.privileged = true;
    let created = fixture.submit("ann", |request| create(request, spec.clone(), None));
    let id = created.expect("allowed").0.id;
    let mut cluster = Cluster::clone(fixture.state.cluster().expect("the cluster exists"));
    cluster.spec.privileged = PrivilegedPolicy::Refuse;
    fixture.put(cluster);
    let mut other = spec.clone();
    "other".clone_into(&mut other.name);
    let error = fixture
        .submit("ann", |request| create(request, other, None))
        .expect_err("refused");
    assert_eq!(
        error.to_string(),
        "service \"other\" uses privileged: true, which grants privileged access to the node and is not \
         allowed in this cluster: remove it, or allow it with `shoal cluster update --privileged allow`"
    );
    // Changing only the settings grants no new privilege.
    spec.settings.labels.insert("a".to_owned(), "b".to_owned());
    let mut updated = |spec: &ServiceSpec| {
        let result = fixture.submit("ann", |request| update(request, id, spec.clone()));
        result.map(|(_, effect)| effect)
    };
    assert_eq!(updated(&spec), Ok(ServiceEffect::Settings));
    "nginx:2".clone_into(&mut spec.template.container.image);
    assert!(matches!(updated(&spec), Err(ReviseError::Privileged { .. })));
    spec.template.container.privileged = false;
    assert_eq!(updated(&spec), Ok(ServiceEffect::Rollout));
}

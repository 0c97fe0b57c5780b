//! Tests that the privilege policy names the offending option and does not affect existing services.
//!
//! A grant permits one kind of host access, and is written as `kind:name`. Access that cannot be limited to a
//! known path or option needs `option:privileged`.

use std::assert_matches;

use shoal_proto::object::cluster::{Cluster, PrivilegedPolicy};
use shoal_proto::object::service::{NetworkTarget, ServiceSpec, TaskNetwork, TaskTemplate};
use shoal_proto::spec::container::{Device, LogDriver, Mount, MountKind};
use shoal_proto::spec::docker_api::{DockerApi, is_engine_socket};
use shoal_proto::spec::engine::{IpcMode, NamespaceMode};
use shoal_proto::spec::hook::Hook;

use super::host_access;
use crate::fixture::{Fixture, volume_mount};
use crate::ops::service::ServiceEffect;
use crate::ops::service::revise::{ReviseError, create, update};

/// Returns a read-only bind mount of `source`.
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

/// Returns one mount of a local volume with these driver options.
fn volume_with(options: &[(&str, &str)]) -> Vec<Mount> {
    let mut mount = volume_mount("data");
    if let MountKind::Volume { driver_options, .. } = &mut mount.kind {
        driver_options.extend(
            options
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
        );
    }
    vec![mount]
}

/// Asserts that each change to a default template needs exactly the given grants, which are separated by
/// spaces.
fn assert_requires(cases: &[(&str, Change)]) {
    for (expected, change) in cases {
        let mut template = TaskTemplate::default();
        change(&mut template);
        let grants: Vec<_> = host_access(&template)
            .into_iter()
            .map(|need| need.grant)
            .collect();
        // Parsing also shows that an admin can give the grant.
        let expected: Vec<_> = expected
            .split_whitespace()
            .map(|text| text.parse().unwrap())
            .collect();
        assert_eq!(grants, expected);
    }
}

#[test]
fn each_host_option_needs_its_grant() {
    assert_requires(&[
        ("option:privileged", |t| t.container.privileged = true),
        ("option:pid", |t| t.container.engine.pid = NamespaceMode::Host),
        ("option:ipc", |t| t.container.engine.ipc = IpcMode::Host),
        ("option:uts", |t| t.container.engine.uts = NamespaceMode::Host),
        ("option:userns_mode", |t| {
            t.container.engine.users = NamespaceMode::Host
        }),
        ("option:cgroup", |t| {
            t.container.engine.cgroup = NamespaceMode::Host
        }),
        ("option:network_mode", |t| {
            t.networks.push(TaskNetwork::new(NetworkTarget::Host));
        }),
        ("option:cgroup_parent", |t| {
            t.container.engine.cgroup_parent = "/".to_owned()
        }),
        ("option:device_cgroup_rules", |t| {
            t.container.engine.device_rules = vec!["a *:* rwm".to_owned()]
        }),
        ("option:runtime", |t| {
            t.container.engine.runtime = "nvidia".to_owned()
        }),
        ("option:annotations", |t| {
            t.container.engine.annotations = [("a".to_owned(), "b".to_owned())].into()
        }),
        ("option:security_opt", |t| {
            t.container.security_opt = vec!["seccomp=unconfined".to_owned()]
        }),
        ("option:logging", |t| {
            t.log_driver = Some(LogDriver {
                name: "syslog".to_owned(),
                options: Default::default(),
            });
        }),
        ("option:logging", |t| {
            let options = [("syslog-address".to_owned(), "unix:///run/x".to_owned())].into();
            t.log_driver = Some(LogDriver {
                name: String::new(),
                options,
            });
        }),
        ("option:privileged", |t| {
            let hook = Hook {
                privileged: true,
                ..Hook::default()
            };
            t.container.hooks.pre_stop = vec![Hook::default(), hook];
        }),
        // Names are normalized, and every container has `CHOWN` anyway.
        ("capability:NET_ADMIN capability:ALL", |t| {
            t.container.cap_add = ["cap_net_admin", "CAP_CHOWN", "all"].map(str::to_owned).into();
        }),
        ("device:/dev/sda", |t| {
            t.container.devices = vec![Device {
                host: "/dev/sda".to_owned(),
                container: "/dev/x".to_owned(),
                permissions: "r".to_owned(),
            }];
        }),
    ]);
}

#[test]
fn each_way_to_mount_the_host_needs_a_grant() {
    assert_requires(&[
        (
            "path-ro:/run/shoal/manager.sock path-ro:/var/lib/shoal/identity",
            |t| {
                t.container.mounts = vec![
                    bind("//run/./shoal/manager.sock"),
                    bind("/var/lib/shoal/identity/"),
                ];
            },
        ),
        ("path:/etc", |t| {
            t.container.mounts = vec![Mount {
                read_only: false,
                ..bind("/etc")
            }]
        }),
        ("path-ro:/srv/../run", |t| {
            t.container.mounts = vec![bind("/srv/../run")]
        }),
        ("path-ro:/srv/{{.Task.Slot}}", |t| {
            t.container.mounts = vec![bind("/srv/{{.Task.Slot}}")]
        }),
        ("option:privileged", |t| {
            t.container.mounts = vec![bind("/srv/{{.Service.Labels.x}}")]
        }),
        ("path:/", |t| {
            t.container.mounts = volume_with(&[("type", "nfs"), ("o", "ro,rbind"), ("device", "/")])
        }),
        ("option:privileged", |t| {
            let options = "lowerdir=/var/lib/shoal:/srv/bind";
            t.container.mounts = volume_with(&[("type", "overlay"), ("o", options), ("device", "/srv")])
        }),
        ("option:privileged", |t| {
            t.container.mounts = volume_with(&[("type", "overlay"), ("o", "lowerdir=/a:/b"), ("device", "")])
        }),
        ("option:privileged", |t| {
            t.container.mounts =
                volume_with(&[("type", "nfs"), ("o", "{{.Service.Labels.o}}"), ("device", "/")])
        }),
        ("option:privileged", |t| {
            t.container.mounts = volume_with(&[("type", "ext4"), ("device", "/dev/sda")])
        }),
        ("option:driver_opts", |t| {
            t.container.mounts = volume_with(&[("type", "nfs"), ("device", ":/x")])
        }),
    ]);
}

#[test]
fn confined_options_need_no_grant() {
    assert_requires(&[("", |t| {
        t.container.mounts = volume_with(&[]);
        t.container.cap_add = vec!["NET_BIND_SERVICE".to_owned()];
        t.container.security_opt = vec!["no-new-privileges".to_owned()];
        t.container.engine.pid = NamespaceMode::Private;
        t.container.engine.ipc = IpcMode::Shareable;
        t.log_driver = Some(LogDriver::bounded_default());
    })]);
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
        "service \"other\" uses privileged: true, and this cluster refuses access to the host: remove that, or \
         allow it with `shoal cluster update --allow option:privileged`"
    );
    // Changing only the settings grants no new privilege.
    spec.settings.labels.insert("a".to_owned(), "b".to_owned());
    let mut updated = |spec: &ServiceSpec| {
        let result = fixture.submit("ann", |request| update(request, id, spec.clone()));
        result.map(|(_, effect)| effect)
    };
    assert_eq!(updated(&spec), Ok(ServiceEffect::Settings));
    "nginx:2".clone_into(&mut spec.template.container.image);
    assert_matches!(updated(&spec), Err(ReviseError::Privileged { .. }));
    spec.template.container.privileged = false;
    assert_eq!(updated(&spec), Ok(ServiceEffect::Rollout));
}

#[test]
fn socket_that_an_older_agent_would_not_replace_needs_a_grant() {
    let count_grants = |source: &str| {
        assert!(is_engine_socket(&bind(source)));
        let mut template = TaskTemplate {
            docker_api: Some(DockerApi::ReadOnly),
            ..TaskTemplate::default()
        };
        template.container.mounts = vec![bind(source)];
        host_access(&template).len()
    };
    assert_eq!(
        count_grants("//var/run/docker.sock"),
        count_grants("/var/run/docker.sock") + 1
    );
}

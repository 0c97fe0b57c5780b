use shoal_proto::spec::container::MountKind;

use super::*;
use crate::fixture::{Fixture, volume_mount};

/// Returns a service with host paths, and with named volumes for the words that are none.
fn service(name: &str, mounts: &str) -> ServiceSpec {
    let mount = |source: &str| match source.starts_with('/') {
        true => Mount {
            destination: source.to_owned(),
            read_only: false,
            kind: MountKind::Bind {
                source: source.to_owned(),
                propagation: String::new(),
                create: true,
                recursion: Default::default(),
            },
        },
        false => volume_mount(source),
    };
    let mut template = TaskTemplate::default();
    template.container.mounts = mounts.split(' ').map(mount).collect();
    ServiceSpec {
        name: name.to_owned(),
        settings: Default::default(),
        template,
    }
}

/// Locates paths on three nodes. A path has a letter for each node: `-` missing, `e` empty, `n` on a network, or a digit
/// for the time of its files. The volume `db` is on n1.
fn located(services: &[ServiceSpec], paths: &[(&str, &str)]) -> String {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node(), fixture.node()];
    let mut sightings = PathSightings::new();
    for (path, letters) in paths {
        for (node, letter) in nodes.iter().zip(letters.bytes()) {
            let found = match letter {
                b'-' => FoundPath::Missing,
                b'e' => FoundPath::Empty,
                b'n' => FoundPath::Network,
                time => FoundPath::Files(Timestamp::from_ms(time.into())),
            };
            sightings
                .entry(*node)
                .or_default()
                .insert((*path).to_owned(), found);
        }
    }
    let state = &fixture.state;
    let placed = |spec: &ServiceSpec| Vec::from_iter(named_volumes(&spec.template).map(|_| nodes[0]));
    let groups = groups(state, "shop", services, None);
    let paths = groups
        .iter()
        .flat_map(|group| group.locate(state, "shop", &sightings, placed));
    let lines = paths.map(|path| {
        let flags = [
            (path.is_unused, " unused"),
            (path.origin.storage == Storage::Network, " network"),
            (path.warning.is_some(), " warned"),
        ];
        let flags: String = flags
            .iter()
            .filter(|(is_set, _)| *is_set)
            .map(|(_, text)| *text)
            .collect();
        format!(
            "{} {}{flags}",
            path.origin.path,
            text::node_name(state, path.node)
        )
    });
    lines.collect::<Vec<_>>().join(", ")
}

#[test]
fn a_path_is_recorded_where_its_files_are() {
    for (letters, expected) in [
        ("e1-", "/a n2"),
        ("132", "/a n2 warned"),
        ("-e-", "/a n2 unused"),
        ("eee", ""),
        ("---", ""),
        ("-n-", "/a n2 network"),
        ("1n-", "/a n2 network warned"),
    ] {
        assert_eq!(
            located(&[service("db", "/a")], &[("/a", letters)]),
            expected,
            "{letters}"
        );
    }
}

#[test]
fn logs_that_every_node_has_follow_the_data() {
    let services = [service("web", "/log"), service("db", "/data /log")];
    let paths = [("/data", "1--"), ("/log", "123")];
    assert_eq!(located(&services, &paths), "/data n1, /log n1 warned");
    let with_volume = [service("db", "db /log")];
    assert_eq!(located(&with_volume, &paths), "/log n1 warned");
    assert_eq!(located(&with_volume, &[("/log", "-23")]), "/log n1 unused warned");
    assert_eq!(located(&with_volume, &[("/log", "1nn")]), "/log n1");
}

#[test]
fn services_on_different_nodes_each_find_their_own_files() {
    let services = ["n1", "n2"].map(|node| {
        let mut spec = service(node, "/etcd");
        spec.template.placement.constraints = vec![format!("node.hostname=={node}")];
        spec
    });
    assert_eq!(located(&services, &[("/etcd", "123")]), "/etcd n1, /etcd n2");
}

#[test]
fn only_the_writable_data_of_one_replica_is_looked_for() {
    let mut services = [
        service("a", "/a"),
        service("b", "/b"),
        service("c", "/var/run/docker.sock /c/{{.Task.Slot}}"),
    ];
    services[0].template.container.mounts[0].read_only = true;
    services[1].settings.mode = shoal_proto::object::service::SchedulingMode::Global;
    assert!(groups(&Fixture::new().state, "shop", &services, None).is_empty());
}

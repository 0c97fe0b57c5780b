//! Tests that validation rejects each kind of invalid spec with a specific error, and accepts valid specs.

use crate::object::service::{
    EndpointMode, HostPort, IngressPort, NetworkTarget, SchedulingMode, ServiceSpec, TaskNetwork,
    TaskTemplate,
};
use crate::object::update::FailureAction;
use crate::spec::container::{ConfigUse, FileTarget, Mount, MountKind, SecretUse};
use crate::spec::schedule::{JobSchedule, Overlap, Schedule};

use super::{SpecError, validate};

/// Returns a valid spec with one replica and default settings.
fn spec() -> ServiceSpec {
    let mut template = TaskTemplate::default();
    "nginx:1".clone_into(&mut template.container.image);
    ServiceSpec {
        name: "stack_web-1".to_owned(),
        settings: Default::default(),
        template,
    }
}

/// Applies `change` to the valid spec and returns the validation error.
fn validation_error(change: impl FnOnce(&mut ServiceSpec)) -> String {
    let mut spec = spec();
    change(&mut spec);
    validate(&spec).expect_err("the spec is invalid").to_string()
}

fn ingress_port(published_port: u16) -> IngressPort {
    IngressPort::tcp(published_port, 80)
}

fn host_port(published_port: u16, container_port: u16) -> HostPort {
    HostPort::tcp(published_port, container_port)
}

fn mount(destination: &str, kind: MountKind) -> Mount {
    Mount {
        destination: destination.to_owned(),
        read_only: false,
        kind,
    }
}

#[test]
fn accepts_a_valid_service() {
    assert_eq!(validate(&spec()), Ok(()));
}

#[test]
fn names_are_dns_labels() {
    for name in ["", "-web", "web-", "we b", "wéb", &"w".repeat(64)] {
        assert!(
            validation_error(|spec| name.clone_into(&mut spec.name)).contains("not valid"),
            "{name:?}"
        );
    }
    assert!(validation_error(|spec| spec.template.container.image.clear()).contains("has no image"));
}

#[test]
fn rejects_job_update_policy_and_excessive_counts() {
    let job = |max_concurrent, total_completions| SchedulingMode::ReplicatedJob {
        max_concurrent,
        total_completions,
    };
    let with_policy = validation_error(|spec| {
        spec.settings.mode = SchedulingMode::GlobalJob;
        spec.settings.update.parallelism = 2;
    });
    assert!(
        with_policy.contains("is a job and cannot have update or rollback settings"),
        "{with_policy}"
    );
    assert!(
        validation_error(|spec| spec.settings.mode = job(100_001, 1)).contains("max-concurrent is 100001")
    );
    assert!(validation_error(|spec| spec.settings.mode = job(1, 100_001)).contains("completions is 100001"));
}

#[test]
fn numbers_out_of_range_name_their_limit() {
    let message =
        validation_error(|spec| spec.settings.mode = SchedulingMode::Replicated { replicas: 100_001 });
    assert_eq!(message, "replicas is 100001: the maximum is 100000");
    assert!(
        validation_error(|spec| spec.settings.update.max_failure_ratio_ppm = 1_000_001).contains("1000000")
    );
    assert!(
        validation_error(|spec| spec.settings.update.parallelism = 100_001).contains("parallelism is 100001")
    );
    assert!(validation_error(|spec| spec.settings.rollback.delay_ms = u64::MAX).contains("delay in ms"));
}

#[test]
fn rejects_max_attempts_above_the_slot_history() {
    let attempts = |max_attempts, window_ms| {
        let mut spec = spec();
        spec.settings.restart.max_attempts = max_attempts;
        spec.settings.restart.window_ms = window_ms;
        validate(&spec)
    };
    // A slot records its last 100 attempts. That limits `max_attempts` only if there is a window to count in.
    assert_eq!(attempts(100, 60_000), Err(SpecError::AttemptsBeyondWindow(100)));
    assert_eq!(attempts(99, 60_000), Ok(()));
    assert_eq!(attempts(100, 0), Ok(()));
}

#[test]
fn rejects_rollback_as_the_rollback_failure_action() {
    let message = validation_error(|spec| spec.settings.rollback.failure_action = FailureAction::Rollback);
    assert!(message.contains("pause or continue"));
}

#[test]
fn rejects_invalid_placement() {
    let constraint_error =
        |text: &str| validation_error(|spec| spec.template.placement.constraints.push(text.to_owned()));
    assert!(constraint_error("node.labels.zone=a").contains("no operator"));
    assert!(constraint_error("node.color==red").contains("unknown key \"node.color\""));
    assert!(
        validation_error(|spec| spec.template.placement.max_skew = 1).contains("spread=node.labels.NAME")
    );
    assert!(
        validation_error(|spec| spec.template.placement.spread.push("node.id".to_owned()))
            .contains("node.labels.NAME")
    );
    let message = validation_error(|spec| {
        spec.settings.mode = SchedulingMode::Global;
        spec.template.placement.max_replicas_per_node = 1;
    });
    assert!(message.contains("only for replicated"));
}

#[test]
fn rejects_a_reservation_above_the_limit_and_a_tiny_limit() {
    let message = validation_error(|spec| {
        spec.template.resources.limits.memory_bytes = 64 << 20;
        spec.template.resources.reservations.memory_bytes = 65 << 20;
    });
    assert!(message.contains("memory in bytes: the reservation of 68157440 exceeds the limit of 67108864"));
    assert!(
        validation_error(|spec| spec.template.resources.limits.memory_bytes = 1_000).contains("too small")
    );
}

#[test]
fn less_than_a_thousandth_of_a_core_is_refused() {
    let message = validation_error(|spec| spec.template.resources.reservations.nano_cpus = 999_999);
    assert!(message.contains("cpu reservation of 999999 billionths of a core is too small"));
    assert!(
        validation_error(|spec| spec.template.resources.limits.nano_cpus = 1).contains("cpu limit of 1 ")
    );
    let mut minimum = spec();
    minimum.template.resources.limits.nano_cpus = 1_000_000;
    assert_eq!(validate(&minimum), Ok(()));
}

fn secret(name: &str, path: &str) -> SecretUse {
    SecretUse {
        name: name.to_owned(),
        secret: None,
        version: None,
        file: file(path),
        variable: None,
    }
}

fn file(path: &str) -> FileTarget {
    FileTarget {
        path: path.to_owned(),
        uid: String::new(),
        gid: String::new(),
        mode: 0o444,
    }
}

#[test]
fn rejects_duplicate_container_paths() {
    // Two secrets, named a and b. An empty path defaults to the name.
    let error_for_paths = |path: &str, other: &str| {
        validation_error(|spec| spec.template.container.secrets = vec![secret("a", path), secret("b", other)])
    };
    assert_eq!(
        error_for_paths("key", "key"),
        "\"/run/secrets/key\" is mounted twice"
    );
    assert_eq!(error_for_paths("", "a"), "\"/run/secrets/a\" is mounted twice");
    assert_eq!(
        error_for_paths("/etc/key", "/etc/key/"),
        "\"/etc/key\" is mounted twice"
    );

    // A config and a secret.
    let message = validation_error(|spec| {
        let config = ConfigUse {
            name: "c".to_owned(),
            config: None,
            version: None,
            file: file("/run/secrets/a"),
        };
        spec.template.container.secrets = vec![secret("a", "")];
        spec.template.container.configs = vec![config];
    });
    assert_eq!(message, "\"/run/secrets/a\" is mounted twice");

    // A mount and a secret.
    let tmpfs = MountKind::Tmpfs {
        size_bytes: 0,
        mode: 0,
        options: String::new(),
    };
    let message = validation_error(|spec| {
        spec.template.container.mounts = vec![mount("/etc/key", tmpfs)];
        spec.template.container.secrets = vec![secret("a", "/etc/key")];
    });
    assert_eq!(message, "\"/etc/key\" is mounted twice");

    // One secret may be mounted at two paths.
    let mut distinct = spec();
    distinct.template.container.secrets = vec![secret("a", ""), secret("a", "copy")];
    assert_eq!(validate(&distinct), Ok(()));
}

#[test]
fn rejects_invalid_ports() {
    assert!(
        validation_error(|spec| spec.template.host_ports.push(host_port(80, 0)))
            .contains("no container port")
    );
    let twice = validation_error(|spec| {
        spec.settings.ingress_ports.push(ingress_port(80));
        spec.template.host_ports.push(host_port(80, 80));
    });
    assert!(twice.contains("port 80 is published twice"));
    let without_vip = validation_error(|spec| {
        spec.settings.endpoint = EndpointMode::DnsRoundRobin;
        spec.settings.ingress_ports.push(ingress_port(80));
    });
    assert!(without_vip.contains("dnsrr"));
}

#[test]
fn allows_a_duplicate_port_only_on_separate_addresses() {
    // Publishes port 80 on each of the given addresses. An empty string stands for all addresses.
    let check = |ingress_ips: &[&str], host_ips: &[&str]| {
        let mut spec = spec();
        let ingress_ports = ingress_ips.iter().map(|ip| IngressPort {
            host_ip: ip.parse().ok(),
            ..ingress_port(80)
        });
        let host_ports = host_ips.iter().map(|ip| HostPort {
            host_ip: ip.parse().ok(),
            ..host_port(80, 80)
        });
        spec.settings.ingress_ports = ingress_ports.collect();
        spec.template.host_ports = host_ports.collect();
        validate(&spec)
    };
    let duplicate = Err(SpecError::DuplicatePort(80));
    assert_eq!(check(&[""], &["127.0.0.1"]), duplicate);
    assert_eq!(check(&["10.0.0.1"], &["10.0.0.1"]), duplicate);
    assert_eq!(check(&[], &["0.0.0.0", "10.0.0.1"]), duplicate);
    assert_eq!(check(&["10.0.0.1", "10.0.0.2"], &[]), duplicate);
    assert_eq!(check(&["10.0.0.1"], &["10.0.0.2"]), Ok(()));
    assert_eq!(check(&[], &["0.0.0.0", "::"]), Ok(()));
}

#[test]
fn rejects_invalid_mounts_and_env() {
    let tmpfs = || MountKind::Tmpfs {
        size_bytes: 0,
        mode: 0,
        options: String::new(),
    };
    let bind = MountKind::Bind {
        source: "data".to_owned(),
        propagation: String::new(),
        create: false,
        recursion: Default::default(),
    };
    let mounts = |mounts: Vec<Mount>| validation_error(|spec| spec.template.container.mounts = mounts);
    assert!(mounts(vec![mount("data", tmpfs())]).contains("not an absolute path"));
    assert!(mounts(vec![mount("/data", bind)]).contains("absolute path of the host"));
    assert!(mounts(vec![mount("/data", tmpfs()), mount("/data/", tmpfs())]).contains("mounted twice"));
    assert!(
        validation_error(|spec| spec.template.container.env.push("=x".to_owned())).contains("NAME=value")
    );
}

#[test]
fn returns_the_first_error() {
    let mut spec = spec();
    spec.template.container.image.clear();
    assert!(validate(&spec).is_err());
    spec.name.clear();
    assert_eq!(validate(&spec), Err(SpecError::Name(String::new())));
}

#[test]
fn rejects_ingress_ports_on_host_and_none_networks() {
    for (network, name) in [(NetworkTarget::Host, "host"), (NetworkTarget::None, "none")] {
        let message = validation_error(|spec| {
            spec.template.networks = vec![TaskNetwork::new(network)];
            spec.settings.ingress_ports = vec![ingress_port(8080)];
        });
        assert!(
            message.contains(&format!("network {name} cannot publish ingress ports")),
            "{message}"
        );
        assert!(message.contains("publish with mode=host"), "{message}");
    }
}

#[test]
fn rejects_conflicting_engine_options() {
    let swap = |memory_bytes| {
        validation_error(|spec| {
            spec.template.container.engine.memory_swap_bytes = Some(64 << 20);
            spec.template.resources.limits.memory_bytes = memory_bytes;
        })
    };
    assert!(
        swap(0).starts_with("memswap_limit: limits memory plus swap, so it requires a memory limit: set ")
    );
    assert!(swap(128 << 20).contains("67108864 cannot be less than the memory limit of 134217728"));
}

#[test]
fn rejects_unknown_placeholders() {
    let error_for_env = |variable: &str| {
        let variable = variable.to_owned();
        validation_error(|spec| spec.template.container.env = vec![variable])
    };
    let expected = "unknown placeholder {{.Node.Hostnme}}; did you mean .Node.Hostname?";
    assert_eq!(error_for_env("HOST={{.Node.Hostnme}}"), expected);
}

#[test]
fn a_schedule_needs_a_job_and_time_to_run() {
    for (mode, timeout_ms, deadline_ms, expected) in [
        (SchedulingMode::Global, None, 5_000, "is not a job"),
        (SchedulingMode::GlobalJob, Some(0), 5_000, "timeout is too short"),
        (SchedulingMode::GlobalJob, None, 0, "deadline is too short"),
    ] {
        let schedule = Schedule {
            cron: "@daily".to_owned(),
            time_zone: None,
        };
        let error = validation_error(|spec| {
            spec.settings.mode = mode;
            spec.settings.schedule = Some(Box::new(JobSchedule {
                schedule,
                overlap: Overlap::Skip,
                timeout_ms,
                deadline_ms,
            }));
        });
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn only_a_volume_with_a_device_can_be_shared() {
    let check = |option: &str, label: &str| {
        let kind = MountKind::Volume {
            name: "media".to_owned(),
            driver: String::new(),
            driver_options: [(option.to_owned(), "/mnt/media".to_owned())].into(),
            labels: [("shoal.shared".to_owned(), label.to_owned())].into(),
            no_copy: false,
            subpath: String::new(),
        };
        let mut spec = spec();
        spec.template.container.mounts = vec![mount("/media", kind)];
        validate(&spec).map(|()| spec.template.container.mounts[0].local_volume().is_none())
    };
    assert_eq!(check("device", "true"), Ok(true));
    assert_eq!(check("device", "false"), Ok(false));
    for (option, label) in [("size", "true"), ("device", "yes")] {
        assert_eq!(
            check(option, label),
            Err(SpecError::SharedVolume("media".to_owned()))
        );
    }
}

#[test]
fn lease_must_outlast_an_election_and_end_within_a_day() {
    for lease_ms in [14_999, 86_400_001] {
        assert!(validation_error(|spec| spec.settings.lease_ms = lease_ms).contains("set 15s to 24h"));
    }
    for lease_ms in [0, 15_000, 86_400_000] {
        let mut spec = spec();
        spec.settings.lease_ms = lease_ms;
        assert_eq!(validate(&spec), Ok(()));
    }
}

//! Checks the effect of every flag of `service create` and `service update`: inside the container, in `docker
//! inspect`, or in the stored spec. A flag without a row in these tables fails the test.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use shoal_bed::{Host, Result};
use shoal_ctl::flags::{self, FlagScope};
use shoal_tests::cluster::{Cluster, RunningContainer};

const TIMEOUT: Duration = Duration::from_secs(40);

/// Where to observe the effect of a flag, and text that the observed value must contain. A stored number must
/// equal it.
enum Expectation {
    /// A shell command to run in the container, and its expected output.
    InContainer(&'static str, &'static str),
    /// A `docker inspect --format` template for the container, and its expected output.
    Engine(&'static str, &'static str),
    /// A JSON pointer into the output of `service inspect`, and the expected value.
    Stored(&'static str, &'static str),
    /// A host port that must respond to a request.
    Responds(u16),
}

use Expectation::{Engine, InContainer, Responds, Stored};

/// A flag, its value, and its expected effect.
type Row = (&'static str, &'static str, Expectation);

/// All flags that can be combined in one service.
const CREATE_FLAGS: &[Row] = &[
    ("env", "COLOR=blue", InContainer("echo $COLOR", "blue")),
    ("secret-env", "KEY=pin", InContainer("echo $KEY", "1234")),
    ("env-file", "/root/vars", InContainer("echo $SIZE", "big")),
    ("hostname", "web-{{.Task.Slot}}", InContainer("hostname", "web-1")),
    ("workdir", "/tmp", InContainer("pwd", "/tmp")),
    ("user", "1000:1000", InContainer("id -u", "1000")),
    ("group", "50", InContainer("id -G", "50")),
    ("tty", "true", Engine("{{.Config.Tty}}", "true")),
    ("init", "true", InContainer("cat /proc/1/comm", "docker-init")),
    (
        "read-only",
        "true",
        InContainer("touch /x 2>&1 || true", "Read-only"),
    ),
    (
        "stop-signal",
        "SIGINT",
        Engine("{{.Config.StopSignal}}", "SIGINT"),
    ),
    (
        "stop-grace-period",
        "7s",
        Stored("/Spec/TaskTemplate/ContainerSpec/StopGracePeriod", "7000000000"),
    ),
    (
        "oom-score-adj",
        "500",
        InContainer("cat /proc/1/oom_score_adj", "500"),
    ),
    (
        "container-label",
        "tier=front",
        Engine("{{index .Config.Labels \"tier\"}}", "front"),
    ),
    (
        "cap-add",
        "NET_ADMIN",
        InContainer(
            // CAP_NET_ADMIN is bit 12 of the bounding set.
            "c=$(awk '/CapBnd/{print $2}' /proc/1/status); echo bit $(((0x$c >> 12) & 1))",
            "bit 1",
        ),
    ),
    (
        "cap-drop",
        "CHOWN",
        InContainer(
            // CAP_CHOWN is bit 0.
            "c=$(awk '/CapBnd/{print $2}' /proc/1/status); echo bit $((0x$c & 1))",
            "bit 0",
        ),
    ),
    (
        "sysctl",
        "net.core.somaxconn=1024",
        InContainer("cat /proc/sys/net/core/somaxconn", "1024"),
    ),
    (
        "ulimit",
        "nofile=1024:2048",
        InContainer("grep 'open files' /proc/1/limits | tr -s ' '", "1024 2048"),
    ),
    (
        "health-cmd",
        "true",
        Engine("{{json .Config.Healthcheck.Test}}", "CMD-SHELL"),
    ),
    (
        "health-interval",
        "2s",
        Engine("{{.Config.Healthcheck.Interval}}", "2s"),
    ),
    (
        "health-timeout",
        "3s",
        Engine("{{.Config.Healthcheck.Timeout}}", "3s"),
    ),
    (
        "health-start-period",
        "4s",
        Engine("{{.Config.Healthcheck.StartPeriod}}", "4s"),
    ),
    (
        "health-retries",
        "5",
        Engine("{{.Config.Healthcheck.Retries}}", "5"),
    ),
    (
        "log-driver",
        "json-file",
        Engine("{{.HostConfig.LogConfig.Type}}", "json-file"),
    ),
    (
        "log-opt",
        "max-size=1m",
        Engine("{{index .HostConfig.LogConfig.Config \"max-size\"}}", "1m"),
    ),
    (
        "mount",
        "type=tmpfs,target=/scratch,tmpfs-size=1m",
        InContainer("grep ' /scratch ' /proc/mounts", "size=1024k"),
    ),
    (
        "secret",
        "source=key,target=/run/key,uid=1000,mode=0400",
        InContainer("cat /run/key; stat -c ' %u %a' /run/key", "hunter2 1000 400"),
    ),
    (
        "config",
        "source=conf,target=/etc/conf",
        InContainer("cat /etc/conf", "colour=red"),
    ),
    (
        "network",
        "name=back,alias=db",
        InContainer("nslookup db 127.0.0.11", "Name:"),
    ),
    ("publish", "8000:8000", Responds(8000)),
    (
        "host",
        "cache:10.0.0.9",
        InContainer("cat /etc/hosts", "10.0.0.9\tcache"),
    ),
    (
        "limit-cpu",
        "0.5",
        InContainer(
            "cat /sys/fs/cgroup/cpu.max 2>/dev/null || cat /sys/fs/cgroup/cpu/cpu.cfs_quota_us",
            "50000",
        ),
    ),
    (
        "limit-memory",
        "64m",
        InContainer(
            "cat /sys/fs/cgroup/memory.max 2>/dev/null || cat /sys/fs/cgroup/memory/memory.limit_in_bytes",
            "67108864",
        ),
    ),
    (
        "limit-pids",
        "100",
        InContainer(
            "cat /sys/fs/cgroup/pids.max 2>/dev/null || cat /sys/fs/cgroup/pids/pids.max",
            "100",
        ),
    ),
    (
        "reserve-cpu",
        "0.25",
        Stored("/Spec/TaskTemplate/Resources/Reservations/NanoCPUs", "250000000"),
    ),
    (
        "reserve-memory",
        "32m",
        Stored(
            "/Spec/TaskTemplate/Resources/Reservations/MemoryBytes",
            "33554432",
        ),
    ),
    (
        "generic-resource",
        "licence=2",
        InContainer("echo $DOCKER_RESOURCE_LICENCE", "2"),
    ),
    (
        "gpus",
        "device=GPU-2",
        InContainer("[ -c /dev/card ] && echo $DOCKER_RESOURCE_GPU", "GPU-2"),
    ),
    (
        "constraint",
        "node.platform.os==linux",
        Stored(
            "/Spec/TaskTemplate/Placement/Constraints/0",
            "node.platform.os==linux",
        ),
    ),
    (
        "placement-pref",
        "spread=node.labels.zone",
        Stored(
            "/Spec/TaskTemplate/Placement/Preferences/0/Spread/SpreadDescriptor",
            "node.labels.zone",
        ),
    ),
    (
        "max-skew",
        "1",
        Stored("/Spec/TaskTemplate/Placement/MaxSkew", "1"),
    ),
    ("replicas", "1", Stored("/Spec/Mode/Replicated/Replicas", "1")),
    ("min-available", "1", Stored("/Spec/MinAvailable", "1")),
    ("priority", "-5", Stored("/Spec/Priority", "-5")),
    ("rebalance", "false", Stored("/Spec/Rebalance", "false")),
    (
        "apart-from",
        "base,required=false",
        Stored("/Spec/ApartFrom/0/Required", "false"),
    ),
    ("docker-api", "off", Stored("/Spec/TaskTemplate/DockerAPI", "off")),
    (
        "depends-on",
        "base:healthy",
        Stored("/Spec/DependsOn/0/Condition", "healthy"),
    ),
    ("drain", "3s", Stored("/Spec/Drain", "3000000000")),
    (
        "replicas-max-per-node",
        "2",
        Stored("/Spec/TaskTemplate/Placement/MaxReplicas", "2"),
    ),
    ("label", "team=blue", Stored("/Spec/Labels/team", "blue")),
    (
        "restart-condition",
        "on-failure",
        Stored("/Spec/TaskTemplate/RestartPolicy/Condition", "on-failure"),
    ),
    (
        "restart-delay",
        "1s",
        Stored("/Spec/TaskTemplate/RestartPolicy/Delay", "1000000000"),
    ),
    (
        "restart-max-attempts",
        "3",
        Stored("/Spec/TaskTemplate/RestartPolicy/MaxAttempts", "3"),
    ),
    (
        "restart-window",
        "60s",
        Stored("/Spec/TaskTemplate/RestartPolicy/Window", "60000000000"),
    ),
    (
        "update-parallelism",
        "2",
        Stored("/Spec/UpdateConfig/Parallelism", "2"),
    ),
    (
        "update-delay",
        "1s",
        Stored("/Spec/UpdateConfig/Delay", "1000000000"),
    ),
    (
        "update-pause-after",
        "first-batch",
        Stored("/Spec/UpdateConfig/PauseAfter", "first-batch"),
    ),
    ("update-monitor", "0s", Stored("/Spec/UpdateConfig/Monitor", "0")),
    (
        "update-progress-deadline",
        "90s",
        Stored("/Spec/UpdateConfig/ProgressDeadline", "90000000000"),
    ),
    (
        "rollback-progress-deadline",
        "0s",
        Stored("/Spec/RollbackConfig/ProgressDeadline", "0"),
    ),
    (
        "update-failure-action",
        "rollback",
        Stored("/Spec/UpdateConfig/FailureAction", "rollback"),
    ),
    (
        "update-max-failure-ratio",
        "0.25",
        Stored("/Spec/UpdateConfig/MaxFailureRatio", "0.25"),
    ),
    (
        "update-order",
        "stop-first",
        Stored("/Spec/UpdateConfig/Order", "stop-first"),
    ),
    (
        "rollback-parallelism",
        "2",
        Stored("/Spec/RollbackConfig/Parallelism", "2"),
    ),
    (
        "rollback-delay",
        "1s",
        Stored("/Spec/RollbackConfig/Delay", "1000000000"),
    ),
    (
        "rollback-monitor",
        "3s",
        Stored("/Spec/RollbackConfig/Monitor", "3000000000"),
    ),
    (
        "rollback-failure-action",
        "continue",
        Stored("/Spec/RollbackConfig/FailureAction", "continue"),
    ),
    (
        "rollback-max-failure-ratio",
        "0.5",
        Stored("/Spec/RollbackConfig/MaxFailureRatio", "0.5"),
    ),
    (
        "rollback-order",
        "start-first",
        Stored("/Spec/RollbackConfig/Order", "start-first"),
    ),
];

/// Flags that conflict with those in `CREATE_FLAGS`.
const CONFLICTING_FLAGS: &[Row] = &[
    ("mode", "global", Stored("/Spec/Mode/Global", "{}")),
    (
        "entrypoint",
        "/bin/sh -c \"exec /bin/web apart\"",
        InContainer("tr '\\0' ' ' < /proc/1/cmdline", "/bin/web apart"),
    ),
    (
        "endpoint-mode",
        "dnsrr",
        Stored("/Spec/EndpointSpec/Mode", "dnsrr"),
    ),
    ("dns", "10.0.0.2", Engine("{{.HostConfig.Dns}}", " 10.0.0.2]")),
    (
        "dns-search",
        "example.org",
        InContainer("cat /etc/resolv.conf", "search example.org"),
    ),
    (
        "dns-option",
        "ndots:2",
        InContainer("cat /etc/resolv.conf", "options ndots:2"),
    ),
    (
        "no-healthcheck",
        "true",
        Engine("{{json .Config.Healthcheck.Test}}", "NONE"),
    ),
];

/// Flags that only `service update` accepts. They are applied to the service created from `CONFLICTING_FLAGS`.
const UPDATE_FLAGS: &[Row] = &[
    ("image", "shoal/web:2", InContainer("echo $VERSION", "2")),
    (
        "args",
        "/bin/web",
        Stored("/Spec/TaskTemplate/ContainerSpec/Args/0", "/bin/web"),
    ),
    ("secret-env-add", "KEY=pin", InContainer("echo $KEY", "1234")),
    ("env-add", "COLOR=green", InContainer("echo $COLOR", "green")),
    ("group-add", "50", InContainer("id -G", "50")),
    (
        "container-label-add",
        "tier=back",
        Engine("{{index .Config.Labels \"tier\"}}", "back"),
    ),
    (
        "sysctl-add",
        "net.core.somaxconn=512",
        InContainer("cat /proc/sys/net/core/somaxconn", "512"),
    ),
    (
        "ulimit-add",
        "nofile=512:512",
        InContainer("grep 'open files' /proc/1/limits | tr -s ' '", "512 512"),
    ),
    (
        "mount-add",
        "type=tmpfs,target=/more",
        InContainer("grep ' /more ' /proc/mounts", "tmpfs"),
    ),
    (
        "secret-add",
        "key",
        InContainer("cat /run/secrets/key", "hunter2"),
    ),
    ("config-add", "conf", InContainer("cat /conf", "colour=red")),
    (
        "network-add",
        "back",
        Engine("{{len .NetworkSettings.Networks}}", "1"),
    ),
    (
        "publish-add",
        "published=8100,target=8000,mode=host",
        Responds(8100),
    ),
    (
        "host-add",
        "cache:10.0.0.8",
        InContainer("cat /etc/hosts", "10.0.0.8\tcache"),
    ),
    (
        "dns-add",
        "10.0.0.3",
        Stored(
            "/Spec/TaskTemplate/ContainerSpec/DNSConfig/Nameservers/1",
            "10.0.0.3",
        ),
    ),
    (
        "dns-search-add",
        "example.com",
        Stored(
            "/Spec/TaskTemplate/ContainerSpec/DNSConfig/Search/1",
            "example.com",
        ),
    ),
    (
        "dns-option-add",
        "timeout:1",
        Stored(
            "/Spec/TaskTemplate/ContainerSpec/DNSConfig/Options/1",
            "timeout:1",
        ),
    ),
    (
        "constraint-add",
        "node.platform.os==linux",
        Stored(
            "/Spec/TaskTemplate/Placement/Constraints/0",
            "node.platform.os==linux",
        ),
    ),
    (
        "placement-pref-add",
        "spread=node.labels.rack",
        Stored(
            "/Spec/TaskTemplate/Placement/Preferences/0/Spread/SpreadDescriptor",
            "node.labels.rack",
        ),
    ),
    (
        "generic-resource-add",
        "licence=1",
        Stored(
            "/Spec/TaskTemplate/Resources/Reservations/GenericResources/0/DiscreteResourceSpec/Kind",
            "licence",
        ),
    ),
    ("label-add", "team=red", Stored("/Spec/Labels/team", "red")),
    (
        "depends-on-add",
        "base",
        Stored("/Spec/DependsOn/0/Service", "base"),
    ),
    ("force", "true", Stored("/Spec/TaskTemplate/ForceUpdate", "1")),
];

/// Flags and values that undo the `-add` flags in `UPDATE_FLAGS`.
const REMOVE_FLAGS: &[(&str, &str)] = &[
    ("secret-env-rm", "KEY"),
    ("env-rm", "COLOR"),
    ("group-rm", "50"),
    ("container-label-rm", "tier"),
    ("sysctl-rm", "net.core.somaxconn"),
    ("ulimit-rm", "nofile"),
    ("mount-rm", "/more"),
    ("secret-rm", "key"),
    ("config-rm", "conf"),
    ("network-rm", "back"),
    ("publish-rm", "8000"),
    ("host-rm", "cache:10.0.0.8"),
    ("dns-rm", "10.0.0.3"),
    ("dns-search-rm", "example.com"),
    ("dns-option-rm", "timeout:1"),
    ("constraint-rm", "node.platform.os==linux"),
    ("placement-pref-rm", "spread=node.labels.rack"),
    ("generic-resource-rm", "licence"),
    ("label-rm", "team"),
    ("depends-on-rm", "base"),
];

/// Flags of a scheduled job. `schedules` tests its runs.
const SCHEDULE_FLAGS: &[Row] = &[
    (
        "schedule",
        "30 2 29 2 *",
        Stored("/Spec/Schedule/Cron", "30 2 29 2 *"),
    ),
    (
        "schedule-time-zone",
        "Asia/Tokyo",
        Stored("/Spec/Schedule/TimeZone", "Asia/Tokyo"),
    ),
    (
        "schedule-overlap",
        "replace",
        Stored("/Spec/Schedule/Overlap", "replace"),
    ),
    (
        "schedule-timeout",
        "1m",
        Stored("/Spec/Schedule/Timeout", "60000000000"),
    ),
    (
        "schedule-deadline",
        "2m",
        Stored("/Spec/Schedule/Deadline", "120000000000"),
    ),
];

/// Flags that other tests cover: one applies only to jobs, one needs a newer Engine, and `strategies`, `https` and
/// `offsite` have the rest.
const TESTED_SEPARATELY: &[&str] = &[
    "apart-from-add",
    "apart-from-rm",
    "data",
    "data-add",
    "data-rm",
    "lease",
    "max-concurrent",
    "health-start-interval",
    "update-strategy",
    "update-steps",
    "update-promote-after",
    "update-keep-old",
    "update-preview-ports",
    "update-check",
    "update-check-image",
    "update-check-interval",
    "update-check-timeout",
    "route",
    "route-add",
    "route-rm",
    "max-error-rate",
    "error-rate-min-requests",
    "backup",
    "backup-add",
    "backup-rm",
];

#[test]
fn every_flag_has_a_row() {
    let rows = [CREATE_FLAGS, CONFLICTING_FLAGS, UPDATE_FLAGS, SCHEDULE_FLAGS]
        .into_iter()
        .flatten()
        .map(|(flag, _, _)| *flag);
    let removed = REMOVE_FLAGS.iter().map(|(flag, _)| *flag);
    let known: BTreeSet<&str> = rows
        .chain(removed)
        .chain(TESTED_SEPARATELY.iter().copied())
        .collect();
    let missing: Vec<_> = flags::supported()
        .filter(|(name, _)| !known.contains(name))
        .collect();
    assert!(
        missing.is_empty(),
        "flags missing from the test table: {missing:?}"
    );
    let updates = flags::supported()
        .filter(|(_, scope)| *scope == FlagScope::Update)
        .count();
    assert!(
        updates >= REMOVE_FLAGS.len() * 2,
        "the flag table has only {updates} rows for `service update`"
    );
}

shoal_tests::scenarios!(
    one_node,
    cluster,
    [
        create_flags_take_effect,
        update_flags_take_effect,
        separation_is_added_and_removed,
        data_marks_and_the_lease_are_stored,
        schedule_flags_are_stored_and_not_inherited,
        health_start_interval_needs_api_1_44,
    ]
);

/// Creates a cluster with the objects that the rows refer to.
fn cluster() -> Result<Cluster> {
    let cluster = Cluster::new(1, 1)?;
    let host = cluster.bed.host(1);
    host.put("/root/vars", "SIZE=big\n")?;
    let resources = "gpu=GPU-1 /dev/null:/dev/null-card\ngpu=GPU-2 /dev/zero:/dev/card\nlicence=4\n";
    host.put("/etc/shoal/resources", resources)?;
    let is_advertised = "shoal node ls | grep -q 'gpu=2 licence=4'";
    host.wait_sh(
        "the node to advertise its generic resources",
        TIMEOUT,
        is_advertised,
    )?;
    host.sh("printf %s hunter2 | shoal secret create key -")?;
    host.sh("printf %s 1234 | shoal secret create pin -")?;
    host.sh("printf %s colour=red | shoal config create conf -")?;
    cluster.ok("network create --attachable back")?;
    cluster.ok("service create --name base --no-resolve-image shoal/web:1")?;
    Ok(cluster)
}

fn create_flags_take_effect(cluster: &Cluster) -> Result<()> {
    cluster.ok(&format!(
        "service create --name rich {} --no-resolve-image shoal/web:1",
        quote_flags(CREATE_FLAGS)
    ))?;
    assert_flag_effects(cluster, "rich", CREATE_FLAGS)?;
    cluster.ok("service rm rich").map(drop)
}

fn update_flags_take_effect(cluster: &Cluster) -> Result<()> {
    cluster.ok(&format!(
        "service create --name plain {} --no-resolve-image shoal/web:1",
        quote_flags(CONFLICTING_FLAGS)
    ))?;
    assert_flag_effects(cluster, "plain", CONFLICTING_FLAGS)?;
    cluster.ok(&format!(
        "service update --no-resolve-image {} plain",
        quote_flags(UPDATE_FLAGS)
    ))?;
    assert_flag_effects(cluster, "plain", UPDATE_FLAGS)?;

    // Each `-rm` flag undoes its `-add` flag.
    let before = inspect(cluster, "plain")?;
    let removals: Vec<String> = REMOVE_FLAGS
        .iter()
        .map(|(flag, value)| quote_flag(flag, value))
        .collect();
    cluster.ok(&format!("service update {} plain", removals.join(" ")))?;
    let after = inspect(cluster, "plain")?;
    for row in UPDATE_FLAGS {
        if let (flag, _, Stored(pointer, expected)) = row
            && flag.ends_with("-add")
        {
            assert_eq!(value_to_string(before.pointer(pointer)), *expected, "--{flag}");
            assert_ne!(
                value_to_string(after.pointer(pointer)),
                *expected,
                "the value of --{flag} was not removed"
            );
        }
    }
    // Without a ulimit, the agent sets its default.
    let default = Engine("{{range .HostConfig.Ulimits}}{{.Name}}{{end}}", "nofile");
    assert_flag_effects(cluster, "base", &[("ulimit", "", default)])?;
    cluster.ok("service rm plain")?;
    Ok(())
}

/// The service of the other update flags is global, so it cannot have this rule.
fn separation_is_added_and_removed(cluster: &Cluster) -> Result<()> {
    cluster.ok("service create --name apart --replicas 0 --no-resolve-image shoal/web:1")?;
    for (flag, partners) in [("--apart-from-add base", 1), ("--apart-from-rm base", 0)] {
        cluster.ok(&format!("service update {flag} apart"))?;
        let stored = inspect(cluster, "apart")?;
        assert_eq!(
            stored["Spec"]["ApartFrom"].as_array().map(Vec::len),
            Some(partners)
        );
    }
    cluster.ok("service rm apart").map(drop)
}

fn data_marks_and_the_lease_are_stored(cluster: &Cluster) -> Result<()> {
    cluster.ok(
        "service create --name marked --replicas 0 --mount type=bind,source=/mnt,target=/db --data /db=shared \
         --lease 1m --no-resolve-image shoal/web:1",
    )?;
    assert_eq!(inspect(cluster, "marked")?["Spec"]["Lease"], 60_000_000_000_u64);
    for (flags, marks) in [
        (
            "--lease 0 --data-add /cache=scratch",
            r#"{"/cache":"scratch","/db":"shared"}"#,
        ),
        ("--mount-rm /db", r#"{"/cache":"scratch"}"#),
        ("--data-rm /cache", "{}"),
    ] {
        cluster.ok(&format!("service update {flags} marked"))?;
        assert_eq!(inspect(cluster, "marked")?["Spec"]["Data"].to_string(), marks);
    }
    let refusal = cluster
        .shoal("service update --data-add /db=shared marked")?
        .text();
    assert!(refusal.contains("no host path is mounted there"), "{refusal}");
    cluster.ok("service rm marked").map(drop)
}

fn schedule_flags_are_stored_and_not_inherited(cluster: &Cluster) -> Result<()> {
    let flags = quote_flags(SCHEDULE_FLAGS);
    cluster.ok(&format!(
        "service create --name leap --mode replicated-job {flags} --no-resolve-image shoal/web:1"
    ))?;
    let stored = inspect(cluster, "leap")?;
    for row in SCHEDULE_FLAGS {
        if let (flag, _, Stored(pointer, expected)) = row {
            assert_eq!(value_to_string(stored.pointer(pointer)), *expected, "--{flag}");
        }
    }
    let run = "run --service leap --timeout 1m --no-resolve-image --entrypoint sh";
    assert!(
        cluster
            .ok(&format!("{run} -- -c 'echo at once'"))?
            .contains("at once")
    );
    let refusal = cluster.shoal(&format!("{run} --schedule @daily"))?.text();
    assert!(refusal.contains("runs once"), "{refusal}");
    cluster.ok("service rm leap").map(drop)
}

/// The flag needs Engine API 1.44. On an older Engine the task is rejected with both version numbers.
fn health_start_interval_needs_api_1_44(cluster: &Cluster) -> Result<()> {
    let create = "service create --name slow --health-cmd true --health-start-interval 2s --restart-condition none \
                  --no-resolve-image shoal/web:1";
    let host = cluster.bed.host(1);
    let minor = host.engine_api_minor()?;
    let out = cluster.shoal(create)?;
    if minor >= 44 {
        let running = cluster.wait_running("slow", 1, TIMEOUT)?;
        let print_interval = format!(
            "docker inspect --format '{{{{.Config.Healthcheck.StartInterval}}}}' {}",
            running[0].container
        );
        assert_eq!(host.sh(&print_interval)?.trim(), "2s");
    } else {
        let text = out.text();
        assert!(
            !out.success() && text.contains("requires Docker Engine API 1.44"),
            "{text}"
        );
    }
    let stored = inspect(cluster, "slow")?;
    let pointer = "/Spec/TaskTemplate/ContainerSpec/Healthcheck/StartInterval";
    assert_eq!(value_to_string(stored.pointer(pointer)), "2000000000");
    Ok(())
}

/// Formats a flag and its value as a quoted shell argument.
fn quote_flag(flag: &str, value: &str) -> String {
    format!("'--{flag}={value}'")
}

fn quote_flags(rows: &[Row]) -> String {
    rows.iter()
        .map(|(flag, value, _)| quote_flag(flag, value))
        .collect::<Vec<_>>()
        .join(" ")
}

/// Asserts that the service's only task meets the expectation of every row.
fn assert_flag_effects(cluster: &Cluster, service: &str, rows: &[Row]) -> Result<()> {
    let host = cluster.bed.host(1);
    let running = cluster.wait_running(service, 1, TIMEOUT)?;
    let stored = inspect(cluster, service)?;
    for (flag, value, expectation) in rows {
        let actual = match expectation {
            InContainer(command, _) => exec_in(host, &running[0], command)?,
            Engine(format, _) => host.sh(&format!(
                "docker inspect --format '{format}' {}",
                running[0].container
            ))?,
            Stored(pointer, _) => value_to_string(stored.pointer(pointer)),
            Responds(port) => cluster.wait_http_response(1, *port, TIMEOUT)?,
        };
        let expected = match expectation {
            InContainer(_, expected) | Engine(_, expected) | Stored(_, expected) => expected,
            Responds(_) => "version",
        };
        // A stored number must match exactly, because `0` is a part of most default durations.
        let is_match = match expectation {
            Stored(..) if expected.parse::<f64>().is_ok() => actual == expected,
            _ => actual.contains(expected),
        };
        assert!(
            is_match,
            "--{flag} {value}: expected {expected:?}, found {actual:?}"
        );
    }
    Ok(())
}

fn exec_in(host: &Host, task: &RunningContainer, command: &str) -> Result<String> {
    let quoted = command.replace('\'', "'\\''");
    host.sh(&format!("docker exec {} sh -c '{quoted}'", task.container))
}

fn inspect(cluster: &Cluster, service: &str) -> Result<Value> {
    let text = cluster.ok(&format!("service inspect {service}"))?;
    let list: Value = serde_json::from_str(&text).expect("service inspect prints JSON");
    Ok(list[0].clone())
}

fn value_to_string(value: Option<&Value>) -> String {
    match value {
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
        None => String::new(),
    }
}

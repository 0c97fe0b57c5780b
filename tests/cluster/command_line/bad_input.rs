//! Rejected and failing commands. Each must exit with its documented code, and print the problem and a
//! remedy.
//!
//! The cluster runs the services `web` and `idle`. `svc` is the service that a test tries to create.
//!
//! The cluster has one host, h1. `expect_output` runs a shell command there, and checks its exit code and
//! that it prints every listed fragment. `interrupted_after` sends SIGINT to a command once it has printed
//! the given text.

use shoal_bed::Result;
use shoal_bed::registry::{Access, Registry};
use shoal_tests::cluster::{Cluster, PORT};

use super::{TIMEOUT, expect_output, interrupted_after};
use crate::exit_code::{
    CHECK_FAILED, FAILURE, INTERRUPTED, NO_MANAGER, ROLLED_BACK, ROLLOUT_FAILED, SUCCESS, TIMED_OUT, USAGE,
};

shoal_tests::scenarios!(
    one_node,
    cluster_with_two_services,
    [
        unknown_and_conflicting_names_are_rejected,
        bad_tokens_and_manager_addresses_are_rejected,
        invalid_specs_are_rejected,
        malformed_compose_files_are_rejected,
        size_limits_are_enforced,
        missing_images_are_reported,
        port_conflicts_are_reported,
        updates_can_be_paused_resumed_and_aborted,
        commands_return_their_documented_exit_codes,
    ]
);

fn cluster_with_two_services() -> Result<Cluster> {
    let cluster = Cluster::new(1, 1)?;
    cluster.ok("service create --name web --no-resolve-image -p 8000:8000 shoal/web:1")?;
    cluster.ok("service create --name idle --no-resolve-image --detach shoal/idle:1")?;
    Ok(cluster)
}

fn unknown_and_conflicting_names_are_rejected(cluster: &Cluster) -> Result<()> {
    let not_found = |kind: &str| format!("{kind} \"nosuch\" not found: list them with `shoal {kind} ls`");
    for (command, kind) in [
        ("node inspect nosuch", "node"),
        ("node update --availability drain nosuch", "node"),
        ("node ps nosuch", "node"),
        ("service ps nosuch", "service"),
        ("service rm nosuch", "service"),
        ("stack ps nosuch", "stack"),
        ("stack rm nosuch", "stack"),
        ("secret rm nosuch", "secret"),
        ("config inspect nosuch", "config"),
        ("network rm nosuch", "network"),
    ] {
        expect_output(cluster, &format!("shoal {command}"), FAILURE, &[&not_found(kind)])?;
    }
    // Ids created in the same second share a prefix. The suffix that tables show is enough to identify an
    // object.
    let ambiguous = [
        "is ambiguous: it may mean",
        " web (",
        " idle (",
        "use more of the id",
    ];
    expect_output(cluster, "shoal service inspect 0", FAILURE, &ambiguous)?;
    let by_short_id =
        "id=$(shoal service ls -f name=web | tail -n 1 | cut -d ' ' -f 1); shoal service ps $id";
    expect_output(cluster, by_short_id, SUCCESS, &["web.1"])?;

    // Unknown filters, formats and commands.
    let unknown_filter = ["unknown filter \"colour\": expected one of id, name"];
    expect_output(
        cluster,
        "shoal service ls -f colour=red",
        FAILURE,
        &unknown_filter,
    )?;
    expect_output(
        cluster,
        "shoal node ls -f role=king",
        FAILURE,
        &["expected manager, worker"],
    )?;
    expect_output(
        cluster,
        "shoal service ls --format yaml",
        USAGE,
        &["expected table, json, or a template"],
    )?;
    expect_output(cluster, "shoal service crate", USAGE, &["'create'"])?;

    // Names and objects that are in use.
    expect_output(
        cluster,
        "shoal service create --name web --no-resolve-image shoal/web:1",
        FAILURE,
        &["a service named \"web\" already exists: update it, or choose another name"],
    )?;
    let create_twice = "printf x | shoal secret create key - && printf x | shoal secret create key -";
    let name_conflict = [
        "name \"key\" is already in use by secret",
        "choose another name, or remove that first",
    ];
    expect_output(cluster, create_twice, FAILURE, &name_conflict)?;
    let remove_used_network = "shoal network create back && shoal service create --name client --network back -q --no-resolve-image \
              shoal/idle:1 && shoal network rm back";
    let in_use = [
        "network back is in use",
        "is in use by service client:",
        "remove or change that first",
    ];
    expect_output(cluster, remove_used_network, FAILURE, &in_use).map(drop)
}

fn bad_tokens_and_manager_addresses_are_rejected(cluster: &Cluster) -> Result<()> {
    let address = cluster.bed.host(1).address();
    let create = |token: &str, manager: &str| {
        format!("shoal context create ws --manager {manager} --token \"{token}\"")
    };
    let manager_address = format!("{address}:{PORT}");
    expect_output(
        cluster,
        &create("secret", &manager_address),
        FAILURE,
        &["`shoal cluster join-token` prints it"],
    )?;
    let with_worker_token = create("$(shoal cluster join-token worker -q)", &manager_address);
    expect_output(
        cluster,
        &with_worker_token,
        FAILURE,
        &["print it with `shoal operator add`"],
    )?;
    let with_rotated_token = format!(
        "old=$(shoal operator add tina --role viewer -q); shoal operator token tina -q; {}",
        create("$old", &manager_address)
    );
    expect_output(
        cluster,
        &with_rotated_token,
        FAILURE,
        &["the token belongs to no operator"],
    )?;
    let closed_port = create("$(shoal operator token tina -q)", &format!("{address}:1"));
    expect_output(
        cluster,
        &closed_port,
        NO_MANAGER,
        &["cannot connect to 10.99.0.11:1: Connection refused"],
    )?;
    expect_output(
        cluster,
        "shoal --host unix:///nope node ls",
        NO_MANAGER,
        &["cannot connect to the manager at /nope", "are you root?"],
    )?;
    // systemd timers run without `HOME`.
    expect_output(cluster, "env -u HOME shoal node ls", SUCCESS, &["h1"])?;
    let context_hint = ["`shoal context create NAME --manager"];
    expect_output(cluster, "shoal --host 10.9.9.9:1 node ls", FAILURE, &context_hint)?;
    expect_output(
        cluster,
        "shoal --context nosuch node ls",
        FAILURE,
        &["list contexts with `shoal context ls`"],
    )
    .map(drop)
}

fn invalid_specs_are_rejected(cluster: &Cluster) -> Result<()> {
    let create = |arguments: &str| format!("shoal service create --name svc --no-resolve-image {arguments}");
    for (arguments, code, expected) in [
        (
            "--constraint node.colour==red shoal/idle:1",
            FAILURE,
            "unknown key \"node.colour\"; expected one of node.id",
        ),
        (
            "--constraint node.role=worker shoal/idle:1",
            USAGE,
            "expected KEY==VALUE or KEY!=VALUE",
        ),
        (
            "--limit-memory 1k shoal/idle:1",
            FAILURE,
            "is too small: at least",
        ),
        (
            "--reserve-cpu 2 --limit-cpu 1 shoal/idle:1",
            FAILURE,
            "the reservation of 2000000000 exceeds the limit of 1000000000",
        ),
        (
            "--secret nosuch shoal/idle:1",
            FAILURE,
            "secret \"nosuch\" does not exist: create it first",
        ),
        (
            "--network nosuch shoal/idle:1",
            FAILURE,
            "network \"nosuch\" does not exist: create it first",
        ),
        (
            "--mode global --replicas 2 shoal/idle:1",
            USAGE,
            "replicas apply only to replicated services",
        ),
        (
            "--health-interval 5 shoal/idle:1",
            USAGE,
            "expected numbers with units, such as 90s",
        ),
        ("Shoal/Idle:1", USAGE, "image names must be lowercase"),
        ("--nmae x shoal/idle:1", USAGE, "'--name'"),
    ] {
        expect_output(cluster, &create(arguments), code, &[expected])?;
    }
    // Validation happens before the registry is contacted.
    let unreachable_registry =
        "shoal service create --name svc --constraint node.colour==red 127.0.0.1:1/x:1";
    let out = cluster.bed.host(1).exec(unreachable_registry)?;
    assert_eq!(out.code, Some(FAILURE), "{}", out.text());
    assert!(
        out.stderr.contains("unknown key \"node.colour\"") && !out.stderr.contains("digest"),
        "{}",
        out.text()
    );
    check_unsatisfiable_reservation(cluster)
}

/// An unsatisfiable reservation is accepted, because a larger node may join. The progress output names the
/// missing resource, and SIGINT ends the wait.
fn check_unsatisfiable_reservation(cluster: &Cluster) -> Result<()> {
    let create = "shoal service create --name svc --no-resolve-image --reserve-cpu 1000 shoal/idle:1";
    let impossible = interrupted_after(create, "no suitable node");
    let expected = [
        "more CPUs",
        "interrupted; the operation continues in the background",
        "`shoal service ps svc`",
    ];
    expect_output(cluster, &impossible, INTERRUPTED, &expected)?;
    expect_output(
        cluster,
        "shoal service ps svc",
        SUCCESS,
        &["pending", "no suitable node"],
    )?;
    cluster.ok("service rm svc").map(drop)
}

fn malformed_compose_files_are_rejected(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.put(
        "/root/bad.yaml",
        "services:\n  web:\n    image: shoal/web:1\n    prots: [80]\n    deploy:\n      replicas: many\n",
    )?;
    let deploy = "shoal stack deploy -c /root/bad.yaml bad";
    let errors = [
        "unknown key prots; did you mean ports?",
        "/root/bad.yaml:4:5",
        "\"many\" is not a non-negative integer",
        "/root/bad.yaml:6:17",
        "the file cannot be deployed",
    ];
    expect_output(cluster, deploy, USAGE, &errors)?;
    host.put("/root/bad.yaml", "services:\n  web:\n\timage: shoal/web:1\n")?;
    expect_output(
        cluster,
        deploy,
        USAGE,
        &["tab used for indentation", "/root/bad.yaml:3:1"],
    )?;
    expect_output(
        cluster,
        "shoal stack deploy -c /root/nosuch.yaml bad",
        USAGE,
        &["cannot read /root/nosuch.yaml"],
    )?;
    expect_output(cluster, "shoal stack ls -q | wc -l", SUCCESS, &["0"]).map(drop)
}

fn size_limits_are_enforced(cluster: &Cluster) -> Result<()> {
    let secret = "head -c 600000 /dev/zero | shoal secret create big -";
    expect_output(cluster, secret, FAILURE, &["exceeds the size limit of 500 KiB"])?;
    let config = "head -c 1100000 /dev/zero | shoal config create big -";
    expect_output(cluster, config, FAILURE, &["exceeds the size limit of 1000 KiB"])?;
    let many = "shoal service scale web=100001";
    expect_output(cluster, many, FAILURE, &["100001: the maximum is 100000"])?;
    let empty = "shoal secret create none - < /dev/null";
    expect_output(cluster, empty, FAILURE, &["needs at least one byte"]).map(drop)
}

fn missing_images_are_reported(cluster: &Cluster) -> Result<()> {
    let open_registry = Registry::start(&cluster.bed, 5000, Access::Open)?;
    let private_registry = Registry::start(&cluster.bed, 5001, Access::Password)?;
    let private_image = private_registry.push(cluster.bed.host(1), "shoal/idle:1")?;
    let create = |image: &str| {
        format!("shoal service create --name svc --restart-max-attempts 1 --restart-delay 100ms {image}")
    };
    let missing_image = format!("{}/nosuch:1", open_registry.address());
    expect_output(
        cluster,
        &create(&missing_image),
        FAILURE,
        &["not found in the registry", "manifest unknown"],
    )?;
    for (image, expected) in [
        (format!("--no-resolve-image {missing_image}"), "manifest unknown"),
        (private_image, "no basic auth credentials"),
        (
            format!("{}:1/nosuch:1", cluster.bed.host(1).address()),
            "connection refused",
        ),
    ] {
        // The reason is printed at the digest lookup, and repeated in the last line for users who read only
        // that.
        let text = expect_output(
            cluster,
            &create(&image),
            ROLLOUT_FAILED,
            &[expected, "error: svc: svc.1 rejected", "1 of 1 attempts made"],
        )?;
        let last_line = text.lines().last().unwrap_or_default();
        assert!(
            last_line.contains(expected),
            "the last line does not contain the cause: {text}"
        );
        cluster.ok("service rm svc")?;
    }
    Ok(())
}

fn port_conflicts_are_reported(cluster: &Cluster) -> Result<()> {
    let create =
        "shoal service create --name svc --no-resolve-image --restart-max-attempts 1 --restart-delay 100ms";
    expect_output(
        cluster,
        &format!("{create} -p 8000:8000 shoal/web:1"),
        FAILURE,
        &[
            "port 8000/tcp is already published by service web:",
            "choose another",
        ],
    )?;
    let host = cluster.bed.host(1);
    // A host-mode port conflicts with a process on the node.
    let mut listener = host.spawn("exec busybox nc -l -p 7777")?;
    host.wait_sh(
        "a listener on port 7777",
        TIMEOUT,
        "ss -Hltn sport = :7777 | grep -q .",
    )?;
    let result = expect_output(
        cluster,
        &format!("{create} -p mode=host,published=7777,target=8000 shoal/web:1"),
        ROLLOUT_FAILED,
        &["7777", "busybox"],
    );
    listener.kill().and_then(|()| listener.wait().map(drop)).ok();
    result?;
    cluster.ok("service rm svc").map(drop)
}

/// Covers an update that is paused by task failures and one that is paused by the operator.
fn updates_can_be_paused_resumed_and_aborted(cluster: &Cluster) -> Result<()> {
    let update = "shoal service update";
    // `shoal/web:3` fails its health check.
    let failing_update =
        "--update-failure-action pause --update-monitor 1s --no-resolve-image --image shoal/web:3 web";
    let start_slow_update = format!("{update} --detach --force --update-delay 2s --no-resolve-image web");
    let print_image = "shoal service inspect web | grep -o 'shoal/web:[0-9]' | head -n 1";
    let before = cluster.bed.host(1).sh(print_image)?;
    // The rows run in order: the first pauses the update, and the others act on that update.
    for (flags, code, expected) in [
        (failing_update, ROLLOUT_FAILED, &["web is paused: "][..]),
        (
            "--resume web",
            FAILURE,
            &["was paused because ", "use --continue to ignore these failures"],
        ),
        ("--pause web", FAILURE, &["is already paused: "]),
        ("--pause --abort web", USAGE, &["cannot be used with"]),
        (
            "--abort --replicas 3 web",
            USAGE,
            &["cannot be combined with other changes"],
        ),
        ("--continue --detach web", SUCCESS, &["web"]),
        ("--abort web", SUCCESS, &["web"]),
        ("--abort web", FAILURE, &["has no update in progress to abort"]),
    ] {
        expect_output(cluster, &format!("{update} {flags}"), code, expected)?;
    }
    assert_eq!(
        cluster.bed.host(1).sh(print_image)?,
        before,
        "aborting an update restores the previous image"
    );

    // The operator pauses and resumes a healthy update.
    expect_output(
        cluster,
        &format!("{start_slow_update} && {update} --pause web"),
        SUCCESS,
        &["web"],
    )?;
    let inspect = "shoal service inspect web";
    expect_output(cluster, inspect, SUCCESS, &["\"paused\"", "paused by "])?;
    expect_output(cluster, &format!("{update} --resume web"), SUCCESS, &["web"])?;
    expect_output(cluster, inspect, SUCCESS, &["\"completed\""])?;
    Ok(())
}

/// Scripts depend on these exit codes. `daily_use.rs` covers `STALE_PLAN`, and `operators.rs` covers
/// `DENIED`.
fn commands_return_their_documented_exit_codes(cluster: &Cluster) -> Result<()> {
    // `shoal/web:3` fails its health check.
    let update_to_unhealthy = |action: &str| {
        format!(
            "shoal service update --image shoal/web:3 --update-failure-action {action} --update-monitor 1s \
             --no-resolve-image web"
        )
    };
    let interrupted_create = interrupted_after(
        "shoal service create --name svc --no-resolve-image --reserve-cpu 1000 shoal/idle:1",
        "no suitable node",
    );
    let diff_new_stack = "printf 'services: {one: {image: shoal/idle:1}}' > /root/diff.yaml && \
                   shoal stack diff --exit-code --resolve-image never -c /root/diff.yaml diff";
    let timed_out = [
        "after no progress for 2s; the operation continues in the background",
        "check progress with `shoal node ps h1` or `shoal why h1`",
    ];
    for (command, code, expected) in [
        ("shoal service ls", SUCCESS, &["web"][..]),
        (
            "shoal service ps nosuch",
            FAILURE,
            &["service \"nosuch\" not found"],
        ),
        ("shoal service ps", USAGE, &["Usage: shoal service ps"]),
        (
            &update_to_unhealthy("rollback"),
            ROLLED_BACK,
            &["web was rolled back: "],
        ),
        (
            "shoal node update --availability drain --timeout 2s h1",
            TIMED_OUT,
            &timed_out,
        ),
        ("shoal node update --availability active h1", SUCCESS, &["h1"]),
        (
            "shoal node update --availability drain --dry-run h1",
            FAILURE,
            &["UNSCHEDULABLE", "drained"],
        ),
        (
            "shoal node update --dry-run --label-add a=b h1",
            USAGE,
            &["--dry-run requires --availability drain"],
        ),
        (
            &update_to_unhealthy("pause"),
            ROLLOUT_FAILED,
            &["web is paused: "],
        ),
        (
            "shoal --host unix:///nope node ls",
            NO_MANAGER,
            &["cannot connect to the manager"],
        ),
        (
            diff_new_stack,
            CHECK_FAILED,
            &["+ service diff_one: created", "image: shoal/idle:1"],
        ),
        (
            &interrupted_create,
            INTERRUPTED,
            &["interrupted; the operation continues in the background"],
        ),
    ] {
        expect_output(cluster, command, code, expected)?;
    }
    Ok(())
}

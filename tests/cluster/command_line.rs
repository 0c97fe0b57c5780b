//! End-to-end tests of the CLI: error messages and exit codes, progress output, logs, `run` and `exec`,
//! volume backups, and registry credentials. Each error message is expected to include a remedy.

use std::time::Duration;

use shoal_tests::bed::registry::{Access, PASSWORD, Registry, USER};
use shoal_tests::bed::{BedError, Result, wait_for};
use shoal_tests::cluster::{Cluster, PORT};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Runs a shell command on host 1 and returns its output. Fails unless it exits with `code` and prints all of
/// `expected`.
fn expect_output(cluster: &Cluster, command: &str, code: i32, expected: &[&str]) -> Result<String> {
    let out = cluster.bed.host(1).exec(command)?;
    let text = out.text();
    if out.code == Some(code) && expected.iter().all(|fragment| text.contains(fragment)) {
        return Ok(text);
    }
    Err(BedError::Other(format!(
        "`{command}` -> {:?}, expected {code} and {expected:?}:\n{text}",
        out.code
    )))
}

shoal_tests::scenarios!(
    bad_input,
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
        every_exit_code,
    ]
);

fn cluster_with_two_services() -> Result<Cluster> {
    let cluster = Cluster::new(1, 1)?;
    cluster.ok("service create --name web --no-resolve-image -p 8000:8000 shoal/web:1")?;
    cluster.ok("service create --name idle --no-resolve-image --detach shoal/idle:1")?;
    Ok(cluster)
}

/// Scripts depend on these exit codes. `everyday_stack_commands_work` covers exit code 7.
fn every_exit_code(cluster: &Cluster) -> Result<()> {
    let bad_image = |action: &str| {
        format!(
            "shoal service update --image shoal/web:3 --update-failure-action {action} --update-monitor 1s \
             --no-resolve-image web"
        )
    };
    let wait = interrupted_after(
        "shoal service create --name no --no-resolve-image --reserve-cpu 1000 shoal/idle:1",
        "no suitable node",
    );
    let differs = "printf 'services: {one: {image: shoal/idle:1}}' > /root/diff.yaml && \
                   shoal stack diff --exit-code --resolve-image never -c /root/diff.yaml diff";
    let timed_out = [
        "after no progress for 2s; the operation continues in the background",
        "check progress with `shoal node ps h1`",
    ];
    for (command, code, expected) in [
        ("shoal service ls", 0, &["web"][..]),
        ("shoal service ps nosuch", 1, &["service \"nosuch\" not found"]),
        ("shoal service ps", 2, &["Usage: shoal service ps"]),
        (&bad_image("rollback"), 3, &["web was rolled back: "]),
        (
            "shoal node update --availability drain --timeout 2s h1",
            4,
            &timed_out,
        ),
        ("shoal node update --availability active h1", 0, &["h1"]),
        (
            "shoal node update --availability drain --dry-run h1",
            1,
            &["UNSCHEDULABLE", "drained"],
        ),
        (
            "shoal node update --dry-run --label-add a=b h1",
            2,
            &["--dry-run requires --availability drain"],
        ),
        (&bad_image("pause"), 5, &["web is paused: "]),
        (
            "shoal --host unix:///nope node ls",
            6,
            &["cannot connect to the manager"],
        ),
        (
            differs,
            8,
            &["+ service diff_one: created", "image: shoal/idle:1"],
        ),
        (
            &wait,
            130,
            &["interrupted; the operation continues in the background"],
        ),
    ] {
        expect_output(cluster, command, code, expected)?;
    }
    Ok(())
}

/// Covers an update that is paused by task failures and one that is paused by the operator.
fn updates_can_be_paused_resumed_and_aborted(cluster: &Cluster) -> Result<()> {
    let update = "shoal service update";
    let bad = "--update-failure-action pause --update-monitor 1s --no-resolve-image --image shoal/web:3 web";
    let begin = format!("{update} --detach --force --update-delay 2s --no-resolve-image web");
    let image = "shoal service inspect web | grep -o 'shoal/web:[0-9]' | head -n 1";
    let before = cluster.bed.host(1).sh(image)?;
    for (flags, code, expected) in [
        (bad, 5, &["web is paused: "][..]),
        (
            "--resume web",
            1,
            &["was paused because ", "use --continue to ignore these failures"],
        ),
        ("--pause web", 1, &["is already paused: "]),
        ("--pause --abort web", 2, &["cannot be used with"]),
        (
            "--abort --replicas 3 web",
            2,
            &["cannot be combined with other changes"],
        ),
        ("--continue --detach web", 0, &["web"]),
        ("--abort web", 0, &["web"]),
        ("--abort web", 1, &["has no update in progress to abort"]),
    ] {
        expect_output(cluster, &format!("{update} {flags}"), code, expected)?;
    }
    assert_eq!(
        cluster.bed.host(1).sh(image)?,
        before,
        "aborting an update restores the previous image"
    );
    expect_output(cluster, &format!("{begin} && {update} --pause web"), 0, &["web"])?;
    let inspect = "shoal service inspect web";
    expect_output(cluster, inspect, 0, &["\"paused\"", "paused by "])?;
    expect_output(cluster, &format!("{update} --resume web"), 0, &["web"])?;
    expect_output(cluster, inspect, 0, &["\"completed\""])?;
    Ok(())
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
        expect_output(cluster, &format!("shoal {command}"), 1, &[&not_found(kind)])?;
    }
    // Ids created in the same second share a prefix. The suffix that tables show is enough to identify an
    // object.
    let ambiguous = [
        "is ambiguous: it may mean",
        " web (",
        " idle (",
        "use more of the id",
    ];
    expect_output(cluster, "shoal service inspect 0", 1, &ambiguous)?;
    let by_short_id =
        "id=$(shoal service ls -f name=web | tail -n 1 | cut -d ' ' -f 1); shoal service ps $id";
    expect_output(cluster, by_short_id, 0, &["web.1"])?;
    let unknown = ["unknown filter \"colour\": expected one of id, name"];
    expect_output(cluster, "shoal service ls -f colour=red", 1, &unknown)?;
    expect_output(
        cluster,
        "shoal node ls -f role=king",
        1,
        &["expected manager, worker"],
    )?;
    expect_output(
        cluster,
        "shoal service ls --format yaml",
        2,
        &["expected table, json, or a template"],
    )?;
    expect_output(cluster, "shoal service crate", 2, &["'create'"])?;
    expect_output(
        cluster,
        "shoal service create --name web --no-resolve-image shoal/web:1",
        1,
        &["a service named \"web\" already exists: update it, or choose another name"],
    )?;
    let twice = "printf x | shoal secret create key - && printf x | shoal secret create key -";
    let used = [
        "name \"key\" is already in use by secret",
        "choose another name, or remove that first",
    ];
    expect_output(cluster, twice, 1, &used)?;
    let rm = "shoal network create back && shoal service create --name user --network back -q --no-resolve-image \
              shoal/idle:1 && shoal network rm back";
    let in_use = [
        "network back is in use",
        "is in use by service user:",
        "remove or change that first",
    ];
    expect_output(cluster, rm, 1, &in_use).map(drop)
}

fn bad_tokens_and_manager_addresses_are_rejected(cluster: &Cluster) -> Result<()> {
    let address = cluster.bed.host(1).address();
    let create = |token: &str, manager: &str| {
        format!("shoal context create ws --manager {manager} --token \"{token}\"")
    };
    let here = format!("{address}:{PORT}");
    expect_output(
        cluster,
        &create("secret", &here),
        1,
        &["`shoal cluster join-token` prints it"],
    )?;
    let worker = create("$(shoal cluster join-token worker -q)", &here);
    expect_output(
        cluster,
        &worker,
        1,
        &["print it with `shoal cluster join-token operator`"],
    )?;
    let rotated = format!(
        "old=$(shoal cluster join-token operator -q); shoal cluster join-token operator --rotate -q; {}",
        create("$old", &here)
    );
    expect_output(cluster, &rotated, 1, &["invalid join token: it was rotated"])?;
    let closed_port = create("$(shoal cluster join-token operator -q)", &format!("{address}:1"));
    expect_output(
        cluster,
        &closed_port,
        6,
        &["cannot connect to 10.99.0.11:1: Connection refused"],
    )?;
    expect_output(
        cluster,
        "shoal --host unix:///nope node ls",
        6,
        &["cannot connect to the manager at /nope", "are you root?"],
    )?;
    // systemd timers run without `HOME`.
    expect_output(cluster, "env -u HOME shoal node ls", 0, &["h1"])?;
    let elsewhere = ["`shoal context create NAME --manager"];
    expect_output(cluster, "shoal --host 10.9.9.9:1 node ls", 1, &elsewhere)?;
    expect_output(
        cluster,
        "shoal --context nosuch node ls",
        1,
        &["list contexts with `shoal context ls`"],
    )
    .map(drop)
}

fn invalid_specs_are_rejected(cluster: &Cluster) -> Result<()> {
    let create = |arguments: &str| format!("shoal service create --name no --no-resolve-image {arguments}");
    for (arguments, code, expected) in [
        (
            "--constraint node.colour==red shoal/idle:1",
            1,
            "unknown key \"node.colour\"; expected one of node.id",
        ),
        (
            "--constraint node.role=worker shoal/idle:1",
            2,
            "expected KEY==VALUE or KEY!=VALUE",
        ),
        ("--limit-memory 1k shoal/idle:1", 1, "is too small: at least"),
        (
            "--reserve-cpu 2 --limit-cpu 1 shoal/idle:1",
            1,
            "the reservation of 2000000000 exceeds the limit of 1000000000",
        ),
        (
            "--secret nosuch shoal/idle:1",
            1,
            "secret \"nosuch\" does not exist: create it first",
        ),
        (
            "--network nosuch shoal/idle:1",
            1,
            "network \"nosuch\" does not exist: create it first",
        ),
        (
            "--mode global --replicas 2 shoal/idle:1",
            2,
            "replicas apply only to replicated services",
        ),
        (
            "--health-interval 5 shoal/idle:1",
            2,
            "expected numbers with units, such as 90s",
        ),
        ("Shoal/Idle:1", 2, "image names must be lowercase"),
        ("--nmae x shoal/idle:1", 2, "'--name'"),
    ] {
        expect_output(cluster, &create(arguments), code, &[expected])?;
    }
    // Validation happens before the registry is contacted.
    let elsewhere = "shoal service create --name no --constraint node.colour==red 127.0.0.1:1/x:1";
    let out = cluster.bed.host(1).exec(elsewhere)?;
    assert_eq!(out.code, Some(1), "{}", out.text());
    assert!(
        out.stderr.contains("unknown key \"node.colour\"") && !out.stderr.contains("digest"),
        "{}",
        out.text()
    );
    // An unsatisfiable reservation is accepted, because a larger node may join. The progress output names the
    // missing resource, and SIGINT ends the wait.
    let impossible = interrupted_after(&create("--reserve-cpu 1000 shoal/idle:1"), "no suitable node");
    let expected = [
        "more CPUs",
        "interrupted; the operation continues in the background",
        "`shoal service ps no`",
    ];
    expect_output(cluster, &impossible, 130, &expected)?;
    expect_output(
        cluster,
        "shoal service ps no",
        0,
        &["pending", "no suitable node"],
    )?;
    cluster.ok("service rm no").map(drop)
}

/// Returns a script that runs `command`, sends it SIGINT once it has printed `marker`, and exits with its exit
/// code.
fn interrupted_after(command: &str, marker: &str) -> String {
    // A shell starts background commands with SIGINT ignored, so `env` restores the default handler.
    format!(
        "rm -f /root/said; env --default-signal=INT {command} > /root/said 2>&1 & pid=$!; \
         for _ in $(seq 300); do grep -q '{marker}' /root/said && break; sleep 0.1; done; \
         kill -INT $pid; wait $pid; code=$?; cat /root/said; exit $code"
    )
}

fn malformed_compose_files_are_rejected(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.put(
        "/root/bad.yaml",
        "services:\n  web:\n    image: shoal/web:1\n    prots: [80]\n    deploy:\n      replicas: many\n",
    )?;
    let deploy = "shoal stack deploy -c /root/bad.yaml bad";
    let findings = [
        "unknown key prots; did you mean ports?",
        "/root/bad.yaml:4:5",
        "\"many\" is not a non-negative integer",
        "/root/bad.yaml:6:17",
        "the file cannot be deployed",
    ];
    expect_output(cluster, deploy, 2, &findings)?;
    host.put("/root/bad.yaml", "services:\n  web:\n\timage: shoal/web:1\n")?;
    expect_output(
        cluster,
        deploy,
        2,
        &["tab used for indentation", "/root/bad.yaml:3:1"],
    )?;
    expect_output(
        cluster,
        "shoal stack deploy -c /root/nosuch.yaml bad",
        2,
        &["cannot read /root/nosuch.yaml"],
    )?;
    expect_output(cluster, "shoal stack ls -q | wc -l", 0, &["0"]).map(drop)
}

fn size_limits_are_enforced(cluster: &Cluster) -> Result<()> {
    let secret = "head -c 600000 /dev/zero | shoal secret create big -";
    expect_output(cluster, secret, 1, &["exceeds the size limit of 500 KiB"])?;
    let config = "head -c 1100000 /dev/zero | shoal config create big -";
    expect_output(cluster, config, 1, &["exceeds the size limit of 1000 KiB"])?;
    let many = "shoal service scale web=100001";
    expect_output(cluster, many, 1, &["100001: the maximum is 100000"])?;
    let empty = "shoal secret create none - < /dev/null";
    expect_output(cluster, empty, 1, &["needs at least one byte"]).map(drop)
}

fn missing_images_are_reported(cluster: &Cluster) -> Result<()> {
    let open = Registry::start(&cluster.bed, 5000, Access::Open)?;
    let closed = Registry::start(&cluster.bed, 5001, Access::Password)?;
    let own = closed.push(cluster.bed.host(1), "shoal/idle:1")?;
    let create = |image: &str| {
        format!("shoal service create --name no --restart-max-attempts 1 --restart-delay 100ms {image}")
    };
    let missing = format!("{}/nosuch:1", open.address());
    expect_output(
        cluster,
        &create(&missing),
        1,
        &["not found in the registry", "manifest unknown"],
    )?;
    for (image, expected) in [
        (format!("--no-resolve-image {missing}"), "manifest unknown"),
        (own, "no basic auth credentials"),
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
            5,
            &[expected, "error: no: no.1 rejected", "1 of 1 attempts made"],
        )?;
        let last_line = text.lines().last().unwrap_or_default();
        assert!(
            last_line.contains(expected),
            "the last line does not contain the cause: {text}"
        );
        cluster.ok("service rm no")?;
    }
    Ok(())
}

fn port_conflicts_are_reported(cluster: &Cluster) -> Result<()> {
    let create =
        "shoal service create --name no --no-resolve-image --restart-max-attempts 1 --restart-delay 100ms";
    expect_output(
        cluster,
        &format!("{create} -p 8000:8000 shoal/web:1"),
        1,
        &[
            "port 8000/tcp is already published by service web:",
            "choose another",
        ],
    )?;
    let host = cluster.bed.host(1);
    let mut listener = host.spawn("exec busybox nc -l -p 7777")?;
    host.wait_sh(
        "a listener on port 7777",
        TIMEOUT,
        "ss -Hltn sport = :7777 | grep -q .",
    )?;
    let taken = expect_output(
        cluster,
        &format!("{create} -p mode=host,published=7777,target=8000 shoal/web:1"),
        5,
        &["7777", "busybox"],
    );
    listener.kill().and_then(|()| listener.wait().map(drop)).ok();
    taken?;
    cluster.ok("service rm no").map(drop)
}

shoal_tests::scenarios!(
    waiting,
    one_node,
    [
        progress_is_live_on_a_terminal_and_line_based_otherwise,
        services_start_in_dependency_order,
        a_failure_shows_its_reason_and_log_tail,
    ]
);

shoal_tests::scenarios!(
    daily_use,
    one_node,
    [
        everyday_stack_commands_work,
        logs_can_be_followed_and_filtered,
        run_passes_on_output_and_exit_code,
        an_interrupted_update_continues,
    ]
);

fn one_node() -> Result<Cluster> {
    Cluster::new(1, 1)
}

fn progress_is_live_on_a_terminal_and_line_based_otherwise(cluster: &Cluster) -> Result<()> {
    let mut file = "services:\n".to_owned();
    for number in 1..=8 {
        file += &format!("  svc{number}:\n    image: shoal/idle:1\n    deploy: {{replicas: 2}}\n");
    }
    cluster.bed.host(1).put("/root/many.yaml", &file)?;
    // A small terminal still shows all services, one per line.
    let deploy = "stty cols 50 rows 10; shoal stack deploy --resolve-image never -c /root/many.yaml many";
    let on = |term: &str| format!("TERM={term} script -qec '{deploy}' /dev/null");
    let output = expect_output(cluster, &on("xterm"), 0, &["converged"])?;
    for number in 1..=8 {
        assert!(
            output.contains(&format!("many_svc{number}  2/2 running")),
            "svc{number}: {output}"
        );
    }
    // A terminal without cursor movement gets plain lines.
    expect_output(cluster, &on("dumb"), 0, &["many_svc8: 2/2 running", "converged"])?;
    // Without a terminal, each change is one line on stderr, and ids go to stdout.
    let out = cluster.shoal("service create --name lone --no-resolve-image shoal/idle:1")?;
    assert_eq!(out.stdout.lines().count(), 1, "{}", out.text());
    let monitoring = "lone: 1/1 running; monitoring for failures, 5 s left\n";
    assert!(
        out.stderr.contains(monitoring) && out.stderr.trim().ends_with("converged"),
        "{}",
        out.stderr
    );
    // A first deploy has not converged if its task exits during the monitor period.
    let dies = "service create --name dies --no-resolve-image --restart-max-attempts 1 --restart-delay 0s shoal/idle:1 \
                sh -c 'sleep 2; exit 1'";
    let out = cluster.shoal(dies)?;
    assert_eq!(out.code, Some(5), "{}", out.text());
    cluster.ok("service rm dies")?;
    assert!(
        !out.stderr.contains('\u{1b}'),
        "output without a terminal must not contain escape sequences"
    );
    assert_eq!(cluster.shoal("service scale -q lone=2")?.stderr, "");
    assert_eq!(cluster.shoal("service scale -d lone=1")?.stderr, "");
    // `stack rm` returns only after the containers have stopped.
    cluster.ok("stack rm many")?;
    assert!(cluster.running("many_svc1").is_empty());
    Ok(())
}

/// `shoal run` passes on the task's output and exit code, and removes the service afterwards.
fn run_passes_on_output_and_exit_code(cluster: &Cluster) -> Result<()> {
    let before = cluster.ok("service ls -q")?;
    let run = "shoal run --no-resolve-image";
    let command =
        format!("{run} -e WHO=you shoal/idle:1 sh -c 'echo hello $WHO; sleep 1; echo oops >&2; exit 7'");
    let out = cluster.bed.host(1).exec(&command)?;
    assert_eq!(
        (out.code, out.stdout.as_str()),
        (Some(7), "hello you\n"),
        "{}",
        out.text()
    );
    assert!(out.stderr.contains("oops\n"), "{}", out.text());
    cluster.ok("service create --name like --env WHO=me --no-resolve-image shoal/idle:1")?;
    expect_output(
        cluster,
        "shoal run --service like sh -c 'echo as $WHO'",
        0,
        &["as me"],
    )?;
    cluster.ok("service rm like")?;
    expect_output(cluster, run, 2, &["an image or --service is required"])?;
    expect_output(
        cluster,
        &format!("{run} --replicas 2 shoal/idle:1"),
        2,
        &["`shoal run` runs a single task"],
    )?;
    let interrupted = interrupted_after(
        &format!("{run} shoal/idle:1 sh -c 'echo begun; sleep 600'"),
        "begun",
    );
    expect_output(cluster, &interrupted, 130, &["begun"])?;
    expect_output(
        cluster,
        &format!("{run} --keep --name kept shoal/idle:1 true"),
        0,
        &["job kept is kept"],
    )?;
    expect_output(cluster, "shoal service ls", 0, &["kept", "0/1 (1/1 completed)"])?;
    cluster.ok("service rm kept")?;
    assert_eq!(cluster.ok("service ls -q")?, before, "a job was not removed");
    Ok(())
}

fn a_failure_shows_its_reason_and_log_tail(cluster: &Cluster) -> Result<()> {
    // With a health check, the task does not count as running until the check has passed.
    let create = "shoal service create --name bad --restart-max-attempts 1 --restart-delay 100ms --no-resolve-image \
                  --health-cmd true --health-interval 5s shoal/idle:1 sh -c 'echo out of cheese; exit 3'";
    let text = expect_output(
        cluster,
        create,
        5,
        &["bad.1 | out of cheese", "1 of 1 attempts made"],
    )?;
    let failed = text
        .lines()
        .filter(|line| line.starts_with("bad: 0/1 running; bad.1 failed"))
        .count();
    assert!(failed <= 1, "the same failure is printed repeatedly: {text}");
    cluster.ok("service rm bad").map(drop)
}

fn logs_can_be_followed_and_filtered(cluster: &Cluster) -> Result<()> {
    let create = "service create --name talk --stop-grace-period 1s --restart-delay 100ms --no-resolve-image shoal/idle:1 \
                  sh -c 'while :; do echo hello; sleep 0.2; done'";
    cluster.ok(create)?;
    let first = &cluster.wait_running("talk", 1, TIMEOUT)?[0];
    let follow = interrupted_after("shoal service logs -f talk", "hello");
    expect_output(cluster, &follow, 130, &["talk.1@h1 | hello"])?;
    expect_output(
        cluster,
        "shoal service logs -n 1 talk.1",
        0,
        &["talk.1@h1 | hello"],
    )?;
    expect_output(cluster, "shoal service logs -f talk | head -n 1", 0, &["hello"])?;
    let chosen = "test $(shoal service logs --grep ^hel --since 1970-01-01 talk | grep -c 'talk.1@h1 | hello') -gt 0 && \
                  test -z \"$(shoal service logs --grep Hello talk; shoal service logs --until 1970-01-02 talk)\"";
    expect_output(cluster, chosen, 0, &[])?;
    // `--until` ends `--follow`.
    expect_output(cluster, "shoal service logs -f --until 0 talk", 0, &["hello"])?;
    let refused = "shoal service logs --since yesterday talk";
    expect_output(
        cluster,
        refused,
        2,
        &["invalid time \"yesterday\": expected a relative time"],
    )?;
    // The logs of a removed container are reported as missing, and the other tasks' logs are still printed.
    cluster
        .bed
        .host(1)
        .sh(&format!("docker rm -f {}", first.container))?;
    let again = "until shoal service logs -n 1 talk | grep hello; do sleep 0.2; done";
    expect_output(
        cluster,
        again,
        0,
        &["talk.1@h1 | hello", "has no container on this node any more"],
    )?;
    cluster.ok("service rm talk")?;
    // A log driver that cannot be read is reported.
    cluster.ok("service create --name mute --log-driver none --no-resolve-image shoal/idle:1")?;
    let unread = ["the output of task", "does not support reading"];
    expect_output(cluster, "shoal service logs mute", 0, &unread)?;
    // The cluster's log driver applies to a service that sets none.
    cluster.ok("cluster update --log-driver local")?;
    cluster.ok("service create --name usual --no-resolve-image shoal/idle:1")?;
    let container = "$(docker ps -q -f label=com.docker.swarm.service.name=usual)";
    let driver = format!("docker inspect -f 'driver {{{{.HostConfig.LogConfig.Type}}}}' {container}");
    expect_output(cluster, &driver, 0, &["driver local"])?;
    cluster.ok("service rm mute usual").map(drop)
}

fn an_interrupted_update_continues(cluster: &Cluster) -> Result<()> {
    cluster
        .ok("service create --name web --replicas 3 --no-resolve-image --update-monitor 1s shoal/web:1")?;
    let update = "shoal service update --no-resolve-image --image shoal/web:2 web";
    let expected = [
        "interrupted; the operation continues in the background; check progress with `shoal service ps web`",
    ];
    expect_output(
        cluster,
        &interrupted_after(update, "web: 0/3 updated"),
        130,
        &expected,
    )?;
    wait_for("the update to finish after the client exited", TIMEOUT, || {
        let running = cluster.running("web");
        let new = running.iter().filter(|one| one.image.contains("web:2")).count();
        if new == 3 {
            Ok(())
        } else {
            Err(format!("{running:?}"))
        }
    })
}

shoal_tests::scenarios!(
    across_nodes,
    two_nodes,
    [
        a_volume_survives_backup_and_restore,
        exec_works_in_a_task_on_another_node,
        stored_credentials_are_used_after_a_reschedule,
    ]
);

fn two_nodes() -> Result<Cluster> {
    Cluster::new(2, 1)
}

fn stored_credentials_are_used_after_a_reschedule(cluster: &Cluster) -> Result<()> {
    let registry = Registry::start(&cluster.bed, 5000, Access::Password)?;
    let address = registry.address().to_owned();
    let one = registry.push(cluster.bed.host(1), "shoal/web:1")?;
    let login = format!("echo {PASSWORD} | shoal registry login -u {USER} --password-stdin {address}");
    expect_output(cluster, &login, 0, &[&address])?;
    expect_output(cluster, "shoal registry ls", 0, &[&address, USER])?;
    let create = format!("service create --name web --constraint node.hostname==h1 {one}");
    cluster.ok(&create)?;
    // The tag is resolved to a digest once, and all tasks of the revision use that digest.
    expect_output(cluster, "shoal service inspect web", 0, &["web:1@sha256:"])?;
    cluster.ok("service update --constraint-rm node.hostname==h1 --constraint-add node.hostname==h2 web")?;
    let moved = cluster.wait_running("web", 1, TIMEOUT)?;
    assert_eq!(
        moved[0].host, 2,
        "a node without a docker login pulls with the cluster's credentials"
    );
    check_resolve_image_policies(cluster, &registry)?;
    expect_output(
        cluster,
        &format!("shoal registry logout {address}"),
        0,
        &[&address],
    )?;
    assert_eq!(cluster.ok("registry ls -q")?, "");
    cluster.ok("service rm web")?;
    for host in cluster.bed.hosts() {
        host.sh("docker image prune -af")?;
    }
    check_with_registry_auth(cluster, &address)
}

/// Tests `shoal exec` with pipes and with a terminal, and checks that the remote process ends when the client
/// exits.
fn exec_works_in_a_task_on_another_node(cluster: &Cluster) -> Result<()> {
    cluster.ok("service create --name far --constraint node.hostname==h2 --no-resolve-image shoal/idle:1")?;
    let task = &cluster.wait_running("far", 1, TIMEOUT)?[0];
    assert_eq!(task.host, 2);
    // The exit code comes from the node's Engine, and Engine 20.10 has no separate code for a missing
    // program.
    let not_found = if cluster.bed.host(2).engine_api_minor()? > 41 {
        127
    } else {
        126
    };
    for (command, code, expected) in [
        (
            "shoal exec -e KEY=v -w /tmp far sh -c 'echo $KEY $PWD; exit 42'",
            42,
            &["v /tmp"][..],
        ),
        ("shoal exec far.1 nosuch", not_found, &["nosuch"]),
        (
            "shoal exec nosuch true",
            125,
            &["service or task \"nosuch\" not found"],
        ),
        (
            "shoal exec -it far sh < /dev/null",
            2,
            &["omit -t in scripts and pipes"],
        ),
        ("shoal exec far cat", 0, &[]),
    ] {
        expect_output(cluster, command, code, expected)?;
    }
    let both_ways = "head -c 1000000 /dev/urandom > /root/sent && shoal exec -i far cat < /root/sent > /root/back && \
                     cmp /root/sent /root/back && shoal exec far sh -c 'yes | head -c 9000000' | head -c 3";
    expect_output(cluster, both_ways, 0, &["y"])?;
    for (host, daemon, words) in [
        (1, "shoal-manager", ["audit", "exec far."]),
        (
            2,
            "shoal-agent",
            ["running a command in a task's container", "exit 42"],
        ),
    ] {
        let log = cluster.bed.host(host).log(daemon)?;
        let is_logged = log
            .lines()
            .any(|line| words.iter().all(|word| line.contains(word)));
        assert!(is_logged, "{daemon} logs the exec command");
    }
    let typed = "rm -f /root/typed; \
                 (until grep -q begun /root/typed; do sleep 0.1; done; echo 'stty size; exit 7') 2> /dev/null | \
                 TERM=xterm script -qfec 'stty cols 77 rows 33; shoal exec -it far sh -c \"echo begun; exec sh\"' /root/typed";
    expect_output(cluster, typed, 7, &["33 77"])?;
    // Resize the terminal while the command runs. The command exits once it sees the new size.
    let resized = "rm -f /root/typed; \
                   (until grep -q begun /root/typed; do sleep 0.1; done; stty -F $(cat /root/tty) cols 120 rows 50; \
                   echo 'until stty size | grep -x 50.120; do sleep 0.1; done; exit 8') 2> /dev/null | \
                   TERM=xterm script -qfec 'tty > /root/tty; shoal exec -it far sh -c \"echo begun; exec sh\"' /root/typed";
    expect_output(cluster, resized, 8, &["50 120"])?;
    // One command exits on SIGHUP and the other traps it.
    for trap in ["", "trap : HUP; "] {
        let command = format!("shoal exec far sh -c \"{trap}echo begun; while :; do sleep 4321; done\"");
        expect_output(cluster, &interrupted_after(&command, "begun"), 130, &["begun"])?;
    }
    wait_for("the command to stop after its client exited", TIMEOUT, || {
        let left = cluster.bed.host(2).sh(&format!("docker top {}", task.container));
        match left {
            Ok(left) if !left.contains("4321") => Ok(()),
            left => Err(format!("{left:?}")),
        }
    })?;
    cluster.ok("service rm far").map(drop)
}

/// Tests `stack deploy --resolve-image always|changed|never` after the tag has moved to another image.
fn check_resolve_image_policies(cluster: &Cluster, registry: &Registry) -> Result<()> {
    let host = cluster.bed.host(1);
    host.sh("docker tag shoal/web:1 shoal/moving:1")?;
    let image = registry.push(host, "shoal/moving:1")?;
    host.put(
        "/root/moving.yaml",
        format!("services:\n  it:\n    image: {image}\n"),
    )?;
    let deploy = |policy: &str| {
        cluster.ok(&format!(
            "stack deploy --resolve-image {policy} -c /root/moving.yaml moving"
        ))
    };
    let running_image = || {
        cluster.ok("service inspect moving_it").map(|text| {
            // Take the last match, because the previous revision's image is printed first.
            let mut images = text.lines().filter(|line| line.contains("@sha256:"));
            images.next_back().map(str::to_owned)
        })
    };
    deploy("always")?;
    let first = running_image()?;
    assert!(first.is_some());
    host.sh("docker tag shoal/web:2 shoal/moving:1")?;
    registry.push(host, "shoal/moving:1")?;
    for policy in ["never", "changed"] {
        let text = deploy(policy)?;
        assert!(text.contains("unchanged service moving_it"), "{text}");
        assert_eq!(running_image()?, first, "policy {policy} keeps the running image");
    }
    cluster.ok("service update --label-add by=hand moving_it")?;
    let again = "shoal stack deploy --pull always -c /root/moving.yaml moving";
    expect_output(
        cluster,
        again,
        0,
        &[
            "image sha256:",
            " → sha256:",
            "resetting labels to the file's value (changed by ",
        ],
    )?;
    assert_ne!(running_image()?, first, "policy always resolves the tag again");
    assert!(
        !cluster
            .ok("service inspect -f '{{.Spec.Labels}}' moving_it")?
            .contains("hand")
    );
    cluster.ok("stack rm moving").map(drop)
}

/// `--with-registry-auth` reads credentials from the client's credential helper or Docker configuration.
fn check_with_registry_auth(cluster: &Cluster, address: &str) -> Result<()> {
    let host = cluster.bed.host(1);
    let create =
        |name: &str| format!("service create --with-registry-auth --name {name} {address}/shoal/web:1");
    let none = format!("no credentials for {address}");
    expect_output(
        cluster,
        &format!("shoal {}", create("none")),
        1,
        &[&none, "docker login"],
    )?;
    let helper = format!(
        "#!/bin/sh\nread -r key; [ \"$1 $key\" = 'get {address}' ] || exit 1\n\
         echo '{{\"ServerURL\":\"{address}\",\"Username\":\"{USER}\",\"Secret\":\"{PASSWORD}\"}}'\n"
    );
    host.put("/usr/local/bin/docker-credential-bed", helper)?;
    host.put(
        "/root/.docker/config.json",
        format!("{{\"credHelpers\": {{\"{address}\": \"bed\"}}}}"),
    )?;
    host.sh("chmod 755 /usr/local/bin/docker-credential-bed")?;
    cluster.ok(&create("helped"))?;
    cluster.ok("service rm helped")?;
    cluster.ok(&format!("registry logout {address}"))?;
    host.sh(&format!(
        "rm /root/.docker/config.json; docker login -u {USER} -p {PASSWORD} {address}"
    ))?;
    cluster.ok(&create("logged"))?;
    assert!(
        cluster.ok("registry ls -q")?.contains(address),
        "the cluster stores the credentials for later pulls"
    );
    Ok(())
}

/// A stack with a volume. The test places it on host 2 and manages it from host 1.
const VOLUME_STACK: &str =
    "services:\n  db:\n    image: shoal/idle:1\n    volumes: ['data:/data']\nvolumes: {data: {}}\n";

/// Runs a script in the task that mounts the volume.
fn in_db(cluster: &Cluster, script: &str) -> Result<String> {
    let find = "docker ps -q -f label=com.docker.swarm.service.name=keep_db";
    let on_two = cluster.bed.host(2);
    on_two.sh(&format!("docker exec $({find}) sh -c '{script}'"))
}

/// Backup and removal of a volume in use are rejected, and a failed backup leaves no file behind.
fn check_volume_in_use_is_protected(cluster: &Cluster, backup: &str) -> Result<()> {
    for (command, code, expected) in [
        ("shoal volume ls", 0, &["keep_data", "h2", "keep_db"][..]),
        (backup, 1, &["is in use", "--live"]),
        (
            "shoal volume backup -o /root/x.tar.gz nosuch",
            1,
            &["volume \"nosuch\" not found"],
        ),
        (
            "shoal volume backup --before 'echo why; exit 3' -o /root/x.tar.gz keep_data",
            1,
            &["exited with code 3: why"],
        ),
        (
            "shoal volume rm --force keep_data",
            1,
            &["is in use by task keep_db.1"],
        ),
        (
            "shoal volume rm keep_data",
            2,
            &["permanently deleted", "pass --force"],
        ),
        ("ls /root/x.tar.gz* 2>&1", 2, &["No such file"]),
    ] {
        expect_output(cluster, command, code, expected)?;
    }
    Ok(())
}

fn a_volume_survives_backup_and_restore(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.put("/root/keep.yaml", VOLUME_STACK)?;
    let deploy = "stack deploy --resolve-image never -c /root/keep.yaml keep";
    // Pause h1 so that the first task, and with it the volume, is created on h2.
    cluster.ok("node update --availability pause h1")?;
    cluster.ok(deploy)?;
    cluster.ok("node update --availability active h1")?;
    let fingerprint = "cd /data; stat -c \"%u %g %a\" . large; sha256sum large dump";
    in_db(
        cluster,
        "cd /data; dd if=/dev/urandom of=large bs=1M count=20; chown -R 70:71 .; chmod 700 . large",
    )?;

    let file = "/root/keep.tar.gz";
    let backup = format!("shoal volume backup -o {file} keep_data");
    check_volume_in_use_is_protected(cluster, &backup)?;
    let dump =
        format!("{backup} --before 'date > /data/dump; chown 70 /data/dump' --after 'touch /data/after'");
    expect_output(cluster, &dump, 0, &["checksum verified"])?;
    in_db(cluster, "test -f /data/after")?;
    let before = in_db(cluster, fingerprint)?;
    expect_output(
        cluster,
        &format!("tar -tzf {file}"),
        0,
        &["data/large", "data/dump"],
    )?;

    expect_output(
        cluster,
        "shoal stack rm keep",
        0,
        &["volumes kept with their data: volume keep_data on node h2"],
    )?;
    let restore = format!("shoal volume restore keep_data {file}");
    expect_output(cluster, &restore, 1, &["is not empty", "--replace"])?;
    expect_output(cluster, "shoal volume rm --force keep_data", 0, &["keep_data"])?;
    assert!(
        !cluster
            .bed
            .host(2)
            .sh("docker volume ls -q")?
            .contains("keep_data")
    );
    host.sh(&format!("head -c 5000000 {file} > /root/half.tar.gz"))?;
    expect_output(
        cluster,
        "shoal volume restore --node h2 keep_data /root/half.tar.gz",
        2,
        &["the file is truncated"],
    )?;
    expect_output(cluster, &restore, 1, &["pass --node"])?;
    expect_output(cluster, &format!("{restore} --node h2"), 0, &["keep_data"])?;
    cluster.ok(deploy)?;
    assert_eq!(
        in_db(cluster, fingerprint)?,
        before,
        "the task runs on its volume's node, and the data is unchanged"
    );

    expect_output(cluster, "shoal stack rm --volumes --force keep", 0, &["keep"])?;
    for host in cluster.bed.hosts() {
        assert!(!host.sh("docker volume ls -q")?.contains("keep_data"));
    }
    Ok(())
}

const SHOP: &str = "\
services:
  web:
    image: shoal/web:1
    depends_on:
      db: {condition: service_healthy}
      migrate: {condition: service_completed_successfully}
      cache: {condition: service_started}
    deploy: {update_config: {monitor: 1s}}
  migrate:
    image: shoal/idle:1
    command: [wget, -q, -O, /dev/null, 'http://db:8000/']
    restart: 'no'
    depends_on: {db: {condition: service_healthy}}
  db:
    image: shoal/web:1
    deploy: {update_config: {monitor: 1s}}
  cache:
    image: shoal/idle:1
    environment: {SIZE: '1'}
    deploy: {update_config: {monitor: 1s}}
";

/// The database, its migration and the web service start in dependency order. In the next revision the
/// database never becomes healthy: its dependents are not updated, and the whole stack rolls back, including
/// the services that updated successfully.
fn services_start_in_dependency_order(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let deploy = "shoal stack deploy --resolve-image never -c /root/shop.yaml shop";
    host.put("/root/shop.yaml", SHOP)?;
    expect_output(cluster, deploy, 0, &["converged"])?;
    let timestamp = |service: &str, field: &str| {
        let label = format!("label=com.docker.swarm.service.name=shop_{service}");
        host.sh(&format!(
            "docker inspect -f '{{{{.State.{field}}}}}' $(docker ps -aq --filter {label} | tail -n 1)"
        ))
    };
    assert!(timestamp("db", "StartedAt")? < timestamp("migrate", "StartedAt")?);
    assert!(timestamp("migrate", "FinishedAt")? < timestamp("web", "StartedAt")?);
    let web = cluster.running("shop_web");
    let next = SHOP
        .replace("SIZE: '1'", "SIZE: '2'")
        .replace("  db:\n    image: shoal/web:1", "  db:\n    image: shoal/web:3");
    host.put(
        "/root/shop.yaml",
        format!("x-shoal: {{on_failure: rollback}}\n{next}"),
    )?;
    let text = expect_output(
        cluster,
        &format!("{deploy} --format json"),
        3,
        &[
            "stack shop was rolled back to revision 1: shop_db: ",
            "\"ExitCode\":3",
        ],
    )?;
    assert_eq!(
        text.matches("\"ExitCode\"").count(),
        1,
        "expected one outcome:\n{text}"
    );
    assert_eq!(
        cluster.running("shop_web"),
        web,
        "the dependent service's tasks are not replaced"
    );
    expect_output(
        cluster,
        "shoal stack history shop",
        0,
        &["rolled back", "rollback to 1"],
    )?;
    expect_output(cluster, "shoal service inspect shop_cache", 0, &["SIZE=1"])?;
    cluster.ok("stack rm shop").map(drop)
}

/// Runs the everyday commands on a stack with a secret and a templated config.
fn everyday_stack_commands_work(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let file = "services:\n  web:\n    image: shoal/idle:1\n    environment: {USER: anna}\n    secrets: [key]\n    \
                configs: [{source: site, target: /site}]\n    deploy: {replicas: 2}\nsecrets:\n  key: {file: ./key}\nconfigs:\n  \
                site:\n    template_driver: golang\n    content: '{{env \"USER\"}}:{{secret \"key\"}}:{{.Task.Slot}}'\n";
    host.put("/root/day.yaml", file)?;
    host.put("/root/key", "one")?;
    let dry = "shoal stack deploy --dry-run --resolve-image never -c /root/day.yaml day";
    expect_output(
        cluster,
        dry,
        0,
        &["tasks would be placed on h1 (2)", "--if-revision 0"],
    )?;
    let deploy = |key: &str, revision: u32, code, expected: &[&str]| {
        host.put("/root/key", key)?;
        let command =
            format!("shoal stack deploy --if-revision {revision} --pull missing -c /root/day.yaml day");
        expect_output(cluster, &command, code, expected)
    };
    deploy("one", 0, 0, &["converged"])?;
    let site = "for c in $(docker ps -q -f label=com.docker.swarm.service.name=day_web); do docker exec $c cat /site; echo; \
                done | sort";
    expect_output(cluster, site, 0, &["anna:one:1\nanna:one:2"])?;
    deploy("two", 0, 7, &["the plan is stale", "the current revision is 1"])?;
    deploy("two", 1, 0, &["converged"])?;
    expect_output(cluster, site, 0, &["anna:two:1\nanna:two:2"])?;
    let versions = "shoal secret ls --format '{{.Name}} {{json .Versions}} {{join .UsedBy \",\"}}'";
    expect_output(cluster, versions, 0, &["day_key [1,2] day_web"])?;
    expect_output(cluster, "shoal stack rollback day", 0, &["converged"])?;
    expect_output(cluster, site, 0, &["anna:one:1\nanna:one:2"])?;
    expect_output(cluster, "shoal secret ls", 0, &["day_web (version 1)"])?;

    expect_output(cluster, "shoal stack stop day", 0, &["stopped service day_web"])?;
    assert_eq!(
        cluster.running("day_web").len(),
        0,
        "`stack stop` waits for the tasks to stop"
    );
    expect_output(cluster, "shoal stack pull day", 0, &["[1/1] h1 shoal/idle:1"])?;
    let json_fields = ["\"Type\":\"progress\"", "\"Done\":2", "\"ExitCode\":0"];
    expect_output(cluster, "shoal stack start --format json day", 0, &json_fields)?;
    let events = "shoal events --since 1h --until 0s -f service=day_web";
    expect_output(cluster, events, 0, &["running on h1", "scaled from 2 to 0 by"])?;
    expect_output(
        cluster,
        "shoal service ls --format '{{.Nmae}}'",
        1,
        &["did you mean Name?"],
    )?;
    Ok(())
}

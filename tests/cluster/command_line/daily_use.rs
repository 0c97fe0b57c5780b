//! Everyday commands on one node: the `stack` commands, `service logs`, `run`, and an interrupted update.
//!
//! The cluster has one host, h1. `expect_output` runs a shell command there, and checks its exit code and
//! that it prints every listed fragment. `interrupted_after` sends SIGINT to a command once it has printed
//! the given text.

use shoal_bed::{Result, wait_for};
use shoal_tests::cluster::Cluster;

use super::project::{
    deploy_that_is_stopped_early_fails, down_keeps_a_volume_that_is_external_or_shared,
    project_commands_take_short_names_and_keep_the_secret,
    stack_restart_and_stop_keep_the_files_of_an_anonymous_volume,
    stack_wait_follows_a_start_after_the_deploy, start_fails_if_the_tasks_crash_in_the_monitor_period,
};
use super::{TIMEOUT, expect_output, interrupted_after};
use crate::exit_code::{
    EXEC_FAILED, FAILURE, INTERRUPTED, ROLLED_BACK, ROLLOUT_FAILED, STALE_PLAN, SUCCESS, USAGE,
};

shoal_tests::scenarios!(
    one_node,
    cluster,
    [
        everyday_stack_commands_work,
        project_commands_take_short_names_and_keep_the_secret,
        down_keeps_a_volume_that_is_external_or_shared,
        stack_restart_and_stop_keep_the_files_of_an_anonymous_volume,
        deploy_that_is_stopped_early_fails,
        start_fails_if_the_tasks_crash_in_the_monitor_period,
        stack_wait_follows_a_start_after_the_deploy,
        logs_can_be_followed_and_filtered,
        logs_outlast_their_task,
        run_passes_on_output_and_exit_code,
        update_continues_after_the_client_is_interrupted,
        repeated_update_has_the_result_of_the_first,
        stop_does_not_wait_for_a_failed_dependency,
        restart_refuses_to_continue_a_paused_update,
        slot_name_selects_the_task_that_outlived_its_replacement,
    ]
);

fn cluster() -> Result<Cluster> {
    Cluster::new(1, 1)
}

/// Runs the everyday commands on a stack with a secret and a templated config.
fn everyday_stack_commands_work(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let file = "services:\n  web:\n    image: shoal/idle:1\n    environment: {USER: anna}\n    secrets: [key]\n    \
                configs: [{source: site, target: /site}]\n    deploy: {replicas: 2}\nsecrets:\n  key: {file: ./key}\nconfigs:\n  \
                site:\n    template_driver: golang\n    content: '{{env \"USER\"}}:{{secret \"key\"}}:{{.Task.Slot}}'\n";
    host.put("/root/day.yaml", file)?;
    host.put("/root/key", "one")?;
    // `--if-revision` names the stack's current revision, which is 0 before the first deploy.
    let dry_run = "shoal stack deploy --dry-run --resolve-image never -c /root/day.yaml day";
    expect_output(
        cluster,
        dry_run,
        SUCCESS,
        &["tasks would be placed on h1 (2)", "--if-revision 0"],
    )?;
    let deploy = |secret_value: &str, if_revision: u32, code, expected: &[&str]| {
        host.put("/root/key", secret_value)?;
        let command =
            format!("shoal stack deploy --if-revision {if_revision} --pull missing -c /root/day.yaml day");
        expect_output(cluster, &command, code, expected)
    };
    deploy("one", 0, SUCCESS, &["converged"])?;
    // Prints the rendered config of each task as `USER:SECRET:SLOT`.
    let print_configs = "for c in $(docker ps -q -f label=com.docker.swarm.service.name=day_web); do docker exec $c cat /site; echo; \
        done | sort";
    expect_output(cluster, print_configs, SUCCESS, &["anna:one:1\nanna:one:2"])?;

    // A new secret value creates a second version, and a rollback restores the first.
    deploy(
        "two",
        0,
        STALE_PLAN,
        &["the plan is stale", "the current revision is 1"],
    )?;
    deploy("two", 1, SUCCESS, &["converged"])?;
    expect_output(cluster, print_configs, SUCCESS, &["anna:two:1\nanna:two:2"])?;
    let versions = "shoal secret ls --format '{{.Name}} {{json .Versions}} {{join .UsedBy \",\"}}'";
    expect_output(cluster, versions, SUCCESS, &["day_key [1,2] day_web"])?;
    expect_output(cluster, "shoal stack rollback --yes day", SUCCESS, &["converged"])?;
    expect_output(cluster, print_configs, SUCCESS, &["anna:one:1\nanna:one:2"])?;
    expect_output(cluster, "shoal secret ls", SUCCESS, &["day_web (version 1)"])?;
    check_short_names(cluster)?;
    check_stop_pull_and_start(cluster)
}

/// Checks that a name without the prefix `day_` works in the project, and gets a suggestion elsewhere.
fn check_short_names(cluster: &Cluster) -> Result<()> {
    let in_project = "mkdir -p /root/day && cd /root/day && cp ../day.yaml compose.yaml && shoal logs web.2 && shoal ps web";
    expect_output(cluster, in_project, SUCCESS, &["day_web.2"])?;
    expect_output(
        cluster,
        "shoal exec web.2 true",
        EXEC_FAILED,
        &["did you mean day_web.2?"],
    )?;
    for (flag, name) in [("--secret-rm", "key"), ("--network-rm", "default")] {
        let command = format!("shoal service update {flag} {name} day_web");
        expect_output(cluster, &command, USAGE, &[&format!("did you mean day_{name}?")])?;
    }
    cluster.bed.host(1).sh("docker volume create day_orders")?;
    for (command, name) in [
        ("ps web", "day_web"),
        ("logs wbe", "day_web"),
        ("why web.9", "day_web"),
        ("why --kind task web.1", "day_web.1"),
        ("why h11", "h1"),
        ("top web", "day_web"),
        ("stack ps dya", "day"),
        ("config inspect site", "day_site"),
        (
            "service create --name other --no-resolve-image --secret key shoal/idle:1",
            "day_key",
        ),
        ("volume inspect orders", "day_orders"),
    ] {
        let expected = format!("did you mean {name}?");
        expect_output(
            cluster,
            &format!("cd / && shoal {command}"),
            FAILURE,
            &[&expected],
        )?;
    }
    Ok(())
}

/// Stops and starts the running stack `day`, and checks the events that this causes.
fn check_stop_pull_and_start(cluster: &Cluster) -> Result<()> {
    expect_output(
        cluster,
        "shoal stack stop day",
        SUCCESS,
        &["stopped service day_web"],
    )?;
    assert_eq!(
        cluster.running("day_web").len(),
        0,
        "`stack stop` waits for the tasks to stop"
    );
    expect_output(
        cluster,
        "shoal stack pull day",
        SUCCESS,
        &["[1/1] h1 shoal/idle:1"],
    )?;
    let json_fields = ["\"Type\":\"progress\"", "\"Done\":2", "\"ExitCode\":0"];
    expect_output(
        cluster,
        "shoal stack start --format json day",
        SUCCESS,
        &json_fields,
    )?;
    let events = "shoal events --since 1h --until 0s -f service=day_web";
    expect_output(
        cluster,
        events,
        SUCCESS,
        &["running on h1", "scaled from 2 to 0 by"],
    )?;
    expect_output(
        cluster,
        "shoal service ls --format '{{.Nmae}}'",
        FAILURE,
        &["did you mean Name?"],
    )?;
    Ok(())
}

fn logs_can_be_followed_and_filtered(cluster: &Cluster) -> Result<()> {
    let create = "service create --name logger --stop-grace-period 1s --restart-delay 100ms --no-resolve-image shoal/idle:1 \
                  sh -c 'while :; do echo hello; sleep 0.2; done'";
    cluster.ok(create)?;
    let first_task = &cluster.wait_running("logger", 1, TIMEOUT)?[0];
    let follow = interrupted_after("shoal service logs -f logger", "hello");
    expect_output(cluster, &follow, INTERRUPTED, &["logger.1@h1 | hello"])?;
    expect_output(
        cluster,
        "shoal service logs -n 1 logger.1",
        SUCCESS,
        &["logger.1@h1 | hello"],
    )?;
    expect_output(
        cluster,
        "shoal service logs -f logger | head -n 1",
        SUCCESS,
        &["hello"],
    )?;
    // Filters that match print some lines, and filters that do not match print none.
    let check_filters = "test $(shoal service logs --grep ^hel --since 1970-01-01 logger | grep -c 'logger.1@h1 | hello') -gt 0 && \
        test -z \"$(shoal service logs --grep Hello logger; shoal service logs --until 1970-01-02 logger)\"";
    expect_output(cluster, check_filters, SUCCESS, &[])?;
    // `--until` ends `--follow`.
    expect_output(
        cluster,
        "shoal service logs -f --until 0 logger",
        SUCCESS,
        &["hello"],
    )?;
    let invalid_time = "shoal service logs --since yesterday logger";
    expect_output(
        cluster,
        invalid_time,
        USAGE,
        &["invalid time \"yesterday\": expected a relative time"],
    )?;
    // The logs of a removed container are reported as missing, and the other tasks' logs are still printed.
    cluster
        .bed
        .host(1)
        .sh(&format!("docker rm -f {}", first_task.container))?;
    let wait_for_new_logs = "until shoal service logs -n 1 logger | grep hello; do sleep 0.2; done";
    expect_output(
        cluster,
        wait_for_new_logs,
        SUCCESS,
        &["logger.1@h1 | hello", "has no container on this node any more"],
    )?;
    cluster.ok("service rm logger")?;
    // A log driver that cannot be read is reported.
    cluster.ok("service create --name no-logs --log-driver none --no-resolve-image shoal/idle:1")?;
    let unreadable = [
        "the output of task",
        "does not support reading",
        "no logs were read",
    ];
    expect_output(cluster, "shoal service logs no-logs", FAILURE, &unreadable)?;
    // The cluster's log driver applies to a service that sets none.
    cluster.ok("cluster update --log-driver local")?;
    cluster.ok("service create --name default-logs --no-resolve-image shoal/idle:1")?;
    let container = "$(docker ps -q -f label=com.docker.swarm.service.name=default-logs)";
    let driver = format!("docker inspect -f 'driver {{{{.HostConfig.LogConfig.Type}}}}' {container}");
    expect_output(cluster, &driver, SUCCESS, &["driver local"])?;
    cluster.ok("service rm no-logs default-logs").map(drop)
}

/// The log exceeds the socket's buffers, so the Engine sends most of it after the container's removal.
fn logs_outlast_their_task(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    cluster.ok("service create --name gone --stop-grace-period 1s --no-resolve-image shoal/idle:1 sh -c 'seq 50000; exec sleep 999'")?;
    let has_last_line = "shoal service logs -n 1 gone | grep 50000";
    host.wait_sh("the last line", TIMEOUT, has_last_line)?;
    cluster.ok("service scale gone=0")?;
    let is_saved = "test -z \"$(docker ps -aq -f name=gone.1; shoal service ps -q gone)\" && \
                    shoal service logs --since 1h --grep '^50000$' gone | grep -Fx 'gone.1@h1 | 50000'";
    host.wait_sh("the saved log", TIMEOUT, is_saved)?;
    assert_eq!(host.sh("shoal service logs --raw gone | wc -l")?.trim(), "50000");
    cluster.ok("service scale gone=2")?;
    let has_both_tasks = "test $(shoal service logs --grep '^50000$' gone.1 | grep -c '^gone.1@h1 ') = 2 && \
                          test $(shoal service logs --grep '^50000$' gone | wc -l) = 3";
    host.wait_sh("the slot's saved and current logs", TIMEOUT, has_both_tasks)?;
    assert_eq!(
        host.sh("shoal service logs --raw gone.1 | wc -l")?.trim(),
        "100000"
    );
    host.sh("test $(shoal service logs --raw --grep '^50000$' gone.2 | wc -l) = 1")?;
    host.sh("shoal service logs -n 1 gone 2>&1 | tail -n 1 | grep 'removed tasks are omitted'")?;
    cluster.ok("service rm gone").map(drop)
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

    // `--service` copies the settings of an existing service.
    cluster.ok("service create --name base --env WHO=me --no-resolve-image shoal/idle:1")?;
    expect_output(
        cluster,
        "shoal run --service base sh -c 'echo as $WHO'",
        SUCCESS,
        &["as me"],
    )?;
    cluster.ok("service rm base")?;

    // Invalid arguments.
    expect_output(cluster, run, USAGE, &["an image or --service is required"])?;
    expect_output(
        cluster,
        &format!("{run} --replicas 2 shoal/idle:1"),
        USAGE,
        &["`shoal run` runs a single task"],
    )?;

    // The service is removed after Ctrl-C too, but not with `--keep`.
    let interrupted = interrupted_after(
        &format!("{run} shoal/idle:1 sh -c 'echo begun; sleep 600'"),
        "begun",
    );
    expect_output(cluster, &interrupted, INTERRUPTED, &["begun"])?;
    expect_output(
        cluster,
        &format!("{run} --keep --name job1 shoal/idle:1 true"),
        SUCCESS,
        &["job job1 is kept"],
    )?;
    expect_output(cluster, "shoal service ls", SUCCESS, &["job1", " 1/1 completed"])?;
    cluster.ok("service rm job1")?;
    assert_eq!(cluster.ok("service ls -q")?, before, "a job was not removed");
    Ok(())
}

fn update_continues_after_the_client_is_interrupted(cluster: &Cluster) -> Result<()> {
    cluster
        .ok("service create --name web --replicas 3 --no-resolve-image --update-monitor 1s shoal/web:1")?;
    let update = "shoal service update --no-resolve-image --image shoal/web:2 web";
    let expected = [
        "interrupted; the operation continues in the background; check progress with `shoal service ps web`",
    ];
    expect_output(
        cluster,
        &interrupted_after(update, "web: 0/3 updated"),
        INTERRUPTED,
        &expected,
    )?;
    wait_for("the update to finish after the client exited", TIMEOUT, || {
        let running = cluster.running("web");
        let updated = running.iter().filter(|task| task.image.contains("web:2")).count();
        if updated == 3 {
            Ok(())
        } else {
            Err(format!("{running:?}"))
        }
    })
}

fn repeated_update_has_the_result_of_the_first(cluster: &Cluster) -> Result<()> {
    cluster
        .bed
        .host(1)
        .sh("echo 1234 | shoal secret create again -")?;
    cluster.ok(
        "service create --name again --secret-env KEY=again --stop-grace-period 1s --update-monitor 20s \
         --rollback-monitor 0s --update-failure-action rollback --no-resolve-image shoal/idle:1",
    )?;
    let failing = "shoal service update --args \"sh -c 'sleep 4; exit 1'\" again";
    let repeated = format!("{failing} --detach && {failing}");
    expect_output(cluster, &repeated, ROLLED_BACK, &["again was rolled back"])?;
    let unchanged = "shoal service update --secret-env-add KEY=again again";
    expect_output(cluster, unchanged, SUCCESS, &[])?;
    cluster.ok("service rm again").map(drop)
}

fn restart_refuses_to_continue_a_paused_update(cluster: &Cluster) -> Result<()> {
    cluster.ok(
        "service create --name paused --replicas 2 --stop-grace-period 1s --update-monitor 0s --update-delay 1h \
         --no-resolve-image shoal/idle:1",
    )?;
    cluster.ok("service update --detach --env-add NEW=1 paused")?;
    cluster.ok("service update --pause paused")?;
    let refusal = ["has a paused update", "shoal why paused"];
    expect_output(cluster, "shoal service restart paused", FAILURE, &refusal)?;
    cluster.ok("service rm paused").map(drop)
}

fn slot_name_selects_the_task_that_outlived_its_replacement(cluster: &Cluster) -> Result<()> {
    cluster.ok(
        "service create --name kept --stop-grace-period 1s --update-order start-first --update-monitor 0s \
         --update-failure-action rollback --no-resolve-image shoal/idle:1",
    )?;
    expect_output(
        cluster,
        "shoal service update --entrypoint /absent kept",
        ROLLED_BACK,
        &[],
    )?;
    cluster.ok("exec kept.1 true")?;
    cluster.ok("service rm kept").map(drop)
}

fn stop_does_not_wait_for_a_failed_dependency(cluster: &Cluster) -> Result<()> {
    let file = "services:\n  \
        migrate: {image: 'shoal/idle:1', entrypoint: 'false', deploy: {mode: replicated-job, restart_policy: {condition: none}}}\n  \
        web: {image: 'shoal/idle:1', depends_on: {migrate: {condition: service_completed_successfully}}}";
    cluster.bed.host(1).put("/root/blocked.yaml", file)?;
    let deploy = "shoal stack deploy --resolve-image never -c blocked.yaml blocked";
    expect_output(
        cluster,
        deploy,
        ROLLOUT_FAILED,
        &["is waiting for blocked_migrate"],
    )?;
    cluster.ok("stack stop --timeout 30s blocked")?;
    cluster.ok("stack rm blocked").map(drop)
}

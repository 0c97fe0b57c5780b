//! Commands that wait for a deploy: their progress output, the start order of services, and failure reports.
//!
//! The cluster has one host, h1. `expect_output` runs a shell command there, and checks its exit code and
//! that it prints every listed fragment.

use std::time::Instant;

use shoal_bed::Result;
use shoal_tests::cluster::Cluster;

use super::{TIMEOUT, expect_output};
use crate::exit_code::{FAILURE, ROLLED_BACK, ROLLOUT_FAILED, SUCCESS};

shoal_tests::scenarios!(
    one_node,
    cluster,
    [
        progress_is_live_on_a_terminal_and_line_based_otherwise,
        update_on_a_terminal_shows_changing_tasks_and_ends_with_totals,
        services_start_in_dependency_order,
        task_failure_shows_its_reason_and_log_tail,
        interrupt_ends_the_wait_of_the_last_replica,
    ]
);

fn cluster() -> Result<Cluster> {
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
    // `script` runs the command on a pseudo-terminal.
    let on_terminal = |term: &str, command: &str| format!("TERM={term} script -qec '{command}' /dev/null");
    let output = expect_output(cluster, &on_terminal("xterm", deploy), SUCCESS, &["converged"])?;
    for number in 1..=8 {
        assert!(
            output.contains(&format!("many_svc{number}  ████████  2/2 running")),
            "svc{number}: {output}"
        );
    }
    // A terminal without cursor movement gets plain lines.
    expect_output(
        cluster,
        &on_terminal("dumb", "shoal service wait many_svc8"),
        SUCCESS,
        &["many_svc8: 2/2 running", "converged"],
    )?;
    // Without a terminal, progress lines go to stderr, and ids go to stdout.
    let started = Instant::now();
    let out = cluster.shoal("service create --name single --no-resolve-image shoal/idle:1")?;
    assert_eq!(out.stdout.lines().count(), 1, "{}", out.text());
    // The period of 5 s begins when the task runs. The first poll is at most as late as the rest of the command took.
    let least = 9_u64.saturating_sub(started.elapsed().as_secs()).clamp(1, 5);
    let shows = |left: u64| {
        let line = format!("single: 1/1 running; monitoring for failures, {left} s left\n");
        out.stderr.contains(&line)
    };
    assert!(
        (least..=5).any(shows) && last_line(&out.stderr).starts_with("converged after "),
        "{}",
        out.stderr
    );
    assert_no_escape_sequence(&out.stderr);
    // A first deploy has not converged if its task exits during the monitor period.
    let create_crasher = "service create --name crasher --no-resolve-image --restart-max-attempts 1 --restart-delay 0s shoal/idle:1 \
                sh -c 'sleep 2; exit 1'";
    let out = cluster.shoal(create_crasher)?;
    assert_eq!(out.code, Some(ROLLOUT_FAILED), "{}", out.text());
    assert_no_escape_sequence(&out.stderr);
    cluster.ok("service rm crasher")?;
    // `--quiet` and `--detach` print no progress.
    assert_eq!(cluster.shoal("service scale -q single=2")?.stderr, "");
    assert_eq!(cluster.shoal("service scale -d single=1")?.stderr, "");
    // `stack rm` returns only after the containers have stopped.
    cluster.ok("stack rm many")?;
    assert!(cluster.running("many_svc1").is_empty());
    Ok(())
}

fn update_on_a_terminal_shows_changing_tasks_and_ends_with_totals(cluster: &Cluster) -> Result<()> {
    let deploy = "stack deploy --resolve-image never -c /root/solo.yaml solo";
    let write_version = |version: u32| {
        let policies = "update_config: {order: stop-first, monitor: 1s}, rollback_config: {monitor: 1s}";
        let file = format!("services: {{web: {{image: 'shoal/web:{version}', deploy: {{{policies}}}}}}}");
        cluster.bed.host(1).put("/root/solo.yaml", file)
    };
    let on_terminal =
        |command: &str| format!("TERM=xterm script -qec 'stty cols 80 rows 24; shoal {command}' /dev/null");
    write_version(1)?;
    cluster.ok(deploy)?;

    write_version(2)?;
    let warning = "warning: the update interrupts solo_web: its only task stops";
    let plan = cluster.shoal(&format!("{deploy} --dry-run"))?;
    assert!(
        plan.stderr.contains(warning) && !plan.stdout.contains("interrupts"),
        "{}",
        plan.text()
    );
    let expected = [
        warning,
        "░  0/1 updated",
        "  solo_web.1  h1  web:1 → 2  ",
        "█  1/1 running",
    ];
    let screen = expect_output(cluster, &on_terminal(deploy), SUCCESS, &expected)?;
    let last = last_line(&screen);
    assert!(
        last.contains("converged after ") && last.ends_with(", 1 task replaced"),
        "{screen}"
    );

    // `shoal/web:3` fails its health check.
    let update = on_terminal("service update --no-resolve-image --image shoal/web:3 solo_web");
    let screen = expect_output(cluster, &update, ROLLED_BACK, &[warning, "web:2 → 3"])?;
    // A terminal gets a long error in several lines.
    let (_, error) = screen.rsplit_once("error: ").unwrap_or_default();
    let last = Vec::from_iter(error.split_whitespace()).join(" ");
    assert!(
        last.contains("was rolled back") && last.contains(", 1 task replaced); next: `shoal why solo_web`"),
        "{screen}"
    );
    cluster.ok("stack rm solo").map(drop)
}

fn last_line(output: &str) -> &str {
    output.trim_end().lines().last().unwrap_or_default()
}

#[track_caller]
fn assert_no_escape_sequence(output: &str) {
    assert!(
        !output.contains('\u{1b}'),
        "output without a terminal must not contain escape sequences"
    );
}

/// A stack in which `web` waits for the three other services, and `migrate` waits for `db`.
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
    expect_output(cluster, deploy, SUCCESS, &["converged"])?;
    let timestamp = |service: &str, field: &str| {
        let label = format!("label=com.docker.swarm.service.name=shop_{service}");
        host.sh(&format!(
            "docker inspect -f '{{{{.State.{field}}}}}' $(docker ps -aq --filter {label} | tail -n 1)"
        ))
    };
    assert!(timestamp("db", "StartedAt")? < timestamp("migrate", "StartedAt")?);
    assert!(timestamp("migrate", "FinishedAt")? < timestamp("web", "StartedAt")?);

    // `shoal/web:3` fails its health check.
    let web_tasks = cluster.running("shop_web");
    let failing_revision = SHOP
        .replace("SIZE: '1'", "SIZE: '2'")
        .replace("  db:\n    image: shoal/web:1", "  db:\n    image: shoal/web:3");
    host.put(
        "/root/shop.yaml",
        format!("x-shoal: {{on_failure: rollback}}\n{failing_revision}"),
    )?;
    let text = expect_output(
        cluster,
        &format!("{deploy} --format json"),
        ROLLED_BACK,
        &[
            "stack shop was rolled back to stack revision 1: shop_db: ",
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
        web_tasks,
        "the dependent service's tasks are not replaced"
    );
    expect_output(
        cluster,
        "shoal stack history shop",
        SUCCESS,
        &["rolled back", "rollback to 1"],
    )?;
    expect_output(cluster, "shoal service inspect shop_cache", SUCCESS, &["SIZE=1"])?;
    cluster.ok("stack rm shop").map(drop)
}

fn task_failure_shows_its_reason_and_log_tail(cluster: &Cluster) -> Result<()> {
    // With a health check, the task does not count as running until the check has passed.
    let create = "shoal service create --name bad --restart-max-attempts 1 --restart-delay 100ms --no-resolve-image \
                  --health-cmd true --health-interval 5s shoal/idle:1 sh -c 'echo out of cheese; exit 3'";
    let text = expect_output(
        cluster,
        create,
        ROLLOUT_FAILED,
        &["bad.1 | out of cheese", "1 of 1 attempts made"],
    )?;
    for once in ["bad.1 failed on h1", "bad.1 | out of cheese"] {
        assert_eq!(text.matches(once).count(), 1, "{text}");
    }
    cluster.ok("service rm bad").map(drop)
}

fn interrupt_ends_the_wait_of_the_last_replica(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    // The second replica finds no node, so the update must not stop the first.
    cluster.ok(
        "service create --detach --name gated --replicas 2 --replicas-max-per-node 1 --update-monitor 0s \
         --no-resolve-image shoal/idle:1",
    )?;
    host.wait_sh("one replica", TIMEOUT, "shoal service ls | grep 'gated .* 1/2'")?;
    let before = cluster.running("gated");
    let interrupt = "shoal service update --interrupt gated";
    expect_output(
        cluster,
        interrupt,
        FAILURE,
        &["no task of service \"gated\" is waiting"],
    )?;

    cluster.ok("service update --detach --env-add VERSION=2 gated")?;
    host.wait_sh(
        "the override",
        TIMEOUT,
        &format!("shoal why gated | grep '{interrupt}'"),
    )?;
    assert_eq!(cluster.running("gated"), before);
    cluster.ok("service update --interrupt --detach gated")?;
    host.wait_sh(
        "the new version",
        TIMEOUT,
        "shoal exec gated env | grep VERSION=2",
    )?;
    cluster.ok("service rm gated").map(drop)
}

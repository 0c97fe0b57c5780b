//! The moment at which a task becomes ready, on three hosts with three versions of the Engine.

use std::time::Duration;

use shoal_bed::Result;
use shoal_tests::cluster::Cluster;

use crate::deploys::{run, write};
use crate::exit_code::{ROLLED_BACK, SUCCESS, assert_exit};

const TIMEOUT: Duration = Duration::from_secs(90);

shoal_tests::scenarios!(
    engines,
    cluster,
    [
        task_is_ready_before_the_engines_first_check_but_not_before_it_listens,
        version_that_listens_only_on_loopback_is_rolled_back,
        slow_first_start_is_reported_and_not_killed,
        version_that_breaks_just_after_it_is_ready_loses_its_traffic,
    ]
);

fn cluster() -> Result<Cluster> {
    Cluster::new(3, 1)
}

/// Asserts that every host responds on a published port at the first attempt.
fn assert_served(cluster: &Cluster, port: u16, version: u32) -> Result<()> {
    for host in cluster.bed.hosts() {
        let response = host.sh(&format!("curl -sSf -m 20 http://127.0.0.1:{port}/"))?;
        assert!(response.contains(&format!("version {version}")), "{response}");
    }
    Ok(())
}

/// The deploy would time out before the Engine's first check. The check of `early` passes before the program listens,
/// and that of `own` calls the service's name.
fn task_is_ready_before_the_engines_first_check_but_not_before_it_listens(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "quick",
        r#"
services:
  early:
    image: shoal/traffic:1
    command: [sh, -c, "sleep 8; exec web"]
    ports: ["8001:8000"]
    healthcheck: {test: [CMD, "true"], interval: 10m}
    deploy: {mode: global, QUICK}
  own:
    image: shoal/traffic:1
    command: [web]
    healthcheck: {test: "wget -qO /dev/null http://own:8000/", interval: 10m}
    deploy: {mode: global, QUICK}"#,
    )?;
    assert_exit(&run(cluster, "quick", "deploy")?, SUCCESS, &[]);
    assert_served(cluster, 8001, 1)?;
    for task in cluster.wait_running("quick_own", 3, TIMEOUT)? {
        let inspect = format!(
            "docker inspect -f '{{{{.State.Health.Status}}}}' {}",
            task.container
        );
        assert_eq!(cluster.bed.host(task.host).sh(&inspect)?, "starting");
    }
    cluster.ok("stack rm quick").map(drop)
}

fn version_that_listens_only_on_loopback_is_rolled_back(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "plain",
        r#"
services:
  web:
    image: shoal/traffic:${V}
    command: [sh, -c, "sleep 2; exec web"]
    environment: {PORT: "${PORT}"}
    ports: ["8002:8000"]
    deploy:
      mode: global
      update_config: {parallelism: 0, order: start-first, failure_action: rollback, monitor: 0s}
    x-shoal: {update_config: {progress_deadline: 15s}}"#,
    )?;
    assert_exit(&run(cluster, "plain", "V=1 PORT=8000 deploy")?, SUCCESS, &[]);
    assert_served(cluster, 8002, 1)?;
    let output = run(cluster, "plain", "V=2 PORT=127.0.0.1:8000 deploy")?;
    assert_exit(&output, ROLLED_BACK, &["port 8000 only on loopback"]);
    assert_served(cluster, 8002, 1)?;
    cluster.ok("stack rm plain").map(drop)
}

/// Version 2 of `closes` stops listening, and that of `sickens` passes only its first check. The Engine would notice
/// neither for half an hour. That of h3 has no `start_interval`.
fn version_that_breaks_just_after_it_is_ready_loses_its_traffic(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "brief",
        r#"
services:
  closes:
    image: shoal/traffic:${V}
    init: true
    command: [sh, -c, "web & until [ -e /tmp/checked ]; do sleep 0.2; done; sleep 1; [ ${V} = 1 ] || killall httpd; sleep 1d"]
    ports: ["8003:8000"]
    healthcheck: {test: [CMD, touch, /tmp/checked], interval: 10m}
    deploy: {replicas: 2}
  sickens:
    image: shoal/traffic:${V}
    command: [web]
    ports: ["8004:8000"]
    healthcheck: {test: "mkdir /tmp/checked || [ ${V} = 1 ]", interval: 10m, start_period: 1m, start_interval: 2s}
    deploy: {replicas: 2, placement: {constraints: [node.hostname != h3]}}"#,
    )?;
    assert_exit(&run(cluster, "brief", "V=1 deploy")?, SUCCESS, &[]);
    assert_exit(&run(cluster, "brief", "V=2 deploy --detach")?, SUCCESS, &[]);
    let first = cluster.bed.host(1);
    for (service, port) in [("closes", 8003), ("sickens", 8004)] {
        let is_reported = format!("shoal why brief_{service} | grep 'waiting for the .* again'");
        first.wait_sh("the report", TIMEOUT, &is_reported)?;
        let only_the_old_version_responds = format!(
            "for i in $(seq 30); do curl -sSf -m 5 http://127.0.0.1:{port}/ | grep 'version 1' || exit 1; done"
        );
        first.wait_sh("the old version", TIMEOUT, &only_the_old_version_responds)?;
        assert_served(cluster, port, 1)?;
        first.sh(&is_reported)?;
    }
    cluster.ok("stack rm brief").map(drop)
}

fn slow_first_start_is_reported_and_not_killed(cluster: &Cluster) -> Result<()> {
    cluster.ok(
        "service create --detach --name slow --no-resolve-image --health-cmd 'test -e /tmp/migrated' \
         --health-interval 1s --health-retries 1 shoal/idle:1",
    )?;
    let first = cluster.bed.host(1);
    first.wait_sh("the report", TIMEOUT, "shoal why slow | grep start_period")?;
    let task = cluster.wait_running("slow", 1, TIMEOUT)?.remove(0);
    let migrate = format!("docker exec {} touch /tmp/migrated", task.container);
    cluster.bed.host(task.host).sh(&migrate)?;
    first.wait_sh(
        "the task to be ready",
        TIMEOUT,
        "shoal service ls -f name=slow | grep 1/1",
    )?;
    assert_eq!(cluster.running("slow"), [task]);
    cluster.ok("service rm slow").map(drop)
}

//! Runs the monitoring example with Debian's Prometheus and node-exporter.
//!
//! The example is in `deploy/examples/monitoring`. `guide::run_section` runs the shell blocks of one section
//! of the operator's guide. h1 is the manager, and h2 is a worker.

use std::path::Path;
use std::time::Duration;

use shoal_bed::{Host, Result, rootfs};
use shoal_tests::cluster::Cluster;
use shoal_tests::guide;

use crate::exit_code::{ROLLED_BACK, SUCCESS, assert_exit};
use crate::strategies::put_example;

const TIMEOUT: Duration = Duration::from_secs(240);

/// The prefix of the metrics that keep their released names, although `promtool` warns about some.
const RELEASED: &str = "shoal_agent_";

#[test]
fn service_down_alert_fires_and_resolves() -> Result<()> {
    let apps = rootfs::build("apps")?.join("apps");
    let cluster = Cluster::new(2, 1)?;
    let (manager, worker) = (cluster.bed.host(1), cluster.bed.host(2));
    // Hosts have no internet access, so Debian's programs stand in for the upstream images.
    let import = |program: &str, image: &str| {
        format!(
            "docker import -c 'ENTRYPOINT [\"{program}\"]' {}/prometheus.tar {image}",
            apps.display()
        )
    };
    manager
        .exec_with_timeout(TIMEOUT, &import("prometheus", "prom/prometheus:v3.5.0"))?
        .ok()?;
    cluster.bed.on_all(|host| {
        host.exec_with_timeout(
            TIMEOUT,
            &import("prometheus-node-exporter", "prom/node-exporter:v1.9.1"),
        )?
        .ok()
        .map(drop)
    })?;

    // Deploy the example as the guide describes, and a service `db` with a volume on h2.
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/examples/monitoring");
    for file in [
        "compose.yaml",
        "prometheus/prometheus.yml",
        "prometheus/alerts.yml",
    ] {
        manager.put(
            &format!("/root/monitoring/{file}"),
            std::fs::read(example.join(file)).expect("the example contains the file"),
        )?;
    }
    guide::run_section(&cluster.bed, "operate/monitoring.md", "Open the metrics port")?;
    cluster.ok("service create --name db --no-resolve-image -e PASSWORD=hunter2 --constraint node.hostname==h2 --mount source=db,target=/data shoal/idle:1")?;
    guide::run_section(&cluster.bed, "operate/monitoring.md", "Deploy Prometheus")?;

    let query = |expression: &str| {
        format!(
            "curl -sf http://127.0.0.1:9090/api/v1/query --data-urlencode 'query={expression}' | grep -q metric"
        )
    };
    for expression in [
        // The manager, two agents and two node exporters.
        "count(up == 1) == 5",
        r#"shoal_task_memory_bytes{service="db"} > 0"#,
        r#"shoal_service_tasks_healthy{service="db"} == 1"#,
    ] {
        manager.wait_sh(expression, TIMEOUT, &query(expression))?;
    }
    daemons_export_their_own_state(manager)?;
    // The manager's and the agent's metrics leak no environment variable, and pass `promtool`'s lint.
    for port in [9601, 9602] {
        let page = format!("curl -sf http://{}:{port}/metrics", manager.address());
        assert!(!worker.sh(&page)?.contains("hunter2"));
        let lint = "docker run --rm -i --network none --entrypoint promtool prom/prometheus:v3.5.0 check metrics 2>&1";
        assert_eq!(
            manager.sh(&format!("{page} | {lint} | grep -Ev '^({RELEASED})' || true"))?,
            ""
        );
    }

    promtool_decides_a_canary(manager)?;

    // Lose the node that holds the service's volume.
    let firing = query(r#"ALERTS{alertname="ShoalServiceDown", service="db", alertstate="firing"}"#);
    worker.power_off()?;
    manager.wait_sh("the alert to fire", TIMEOUT, &firing)?;
    worker.boot()?;
    manager.wait_sh(
        "the alert to resolve",
        TIMEOUT,
        &query(r#"absent(ALERTS{alertname="ShoalServiceDown"})"#),
    )?;
    Ok(())
}

/// Checks the metrics of the leadership, the rejected connections and the Engine.
fn daemons_export_their_own_state(manager: &Host) -> Result<()> {
    let address = manager.address();
    // Plain HTTP fails the TLS handshake, which counts as a rejected connection.
    manager.sh(&format!(
        "curl -s -m 5 -o /dev/null http://{address}:4600 || true"
    ))?;
    for (port, name) in [
        (9601, "shoal_raft_is_leader"),
        (9601, "shoal_connections_rejected_total"),
        (9602, "shoal_agent_engine_up"),
    ] {
        let scrape = format!("curl -sf http://{address}:{port}/metrics | grep '^{name} [1-9]'");
        manager.wait_sh(name, TIMEOUT, &scrape)?;
    }
    Ok(())
}

/// Runs the example of a release check that queries Prometheus. The API's request histogram stands in for an
/// application's metric; it has no failed requests, so only a negative limit fails the check.
fn promtool_decides_a_canary(manager: &Host) -> Result<()> {
    put_example(manager, "canary.yaml")?;
    put_example(manager, "error-rate.yaml")?;
    // Only this host has the image of the check.
    manager.put(
        "/root/here.yaml",
        "services: {web: {deploy: {placement: {constraints: [node.role==manager]}}}}",
    )?;
    let deploy = |version: u32, limit: &str| {
        let command = format!(
            "cd /root; IMAGE=shoal/web:{version} PORT=8000 PAUSE=0s MAX_ERROR_RATE={limit} PROMETHEUS=http://{}:9090 \
             METRIC=shoal_api_request_duration_seconds_count \
             shoal stack deploy --resolve-image never -c canary.yaml -c error-rate.yaml -c here.yaml shop",
            manager.address()
        );
        manager.exec_with_timeout(TIMEOUT, &command)
    };
    deploy(1, "0.01")?.ok()?;
    assert_exit(
        &deploy(2, "-1")?,
        ROLLED_BACK,
        &["shop_web.check | error rate above the limit: {} => 0"],
    );
    assert_exit(&deploy(2, "0.01")?, SUCCESS, &["waiting for promotion"]);
    manager.sh("shoal stack rm shop").map(drop)
}

//! Runs the same clients against a real Swarm on h2 and against Shoal on h1, and compares their results.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use shoal_tests::bed::{Bed, Engine, Host, Result, image, package, rootfs, swarm, wait_for};
use shoal_tests::cluster::Cluster;

use super::{HOST_SOCKET, TIMEOUT, put_file, through_shoal};

const SESSION_TIMEOUT: Duration = Duration::from_secs(900);

shoal_tests::scenarios!(
    compared_with_swarm,
    shoal_and_swarm_after_cli_session,
    [
        docker_cli_output_matches_swarm,
        prometheus_discovery_labels_match_swarm,
        adopts_a_stack_deployed_by_the_docker_cli,
    ]
);

/// Runs `session.sh` on both hosts. It leaves its transcript in `/root/transcript`, and the service `web` running.
fn shoal_and_swarm_after_cli_session() -> Result<Cluster> {
    let bed = Bed::with_engines(&[Engine::V28, Engine::V28])?;
    image::load(bed.hosts())?;
    package::install_shared(bed.host(1))?;
    let cluster = Cluster::from_installed(bed, 1, 1)?;
    swarm::init(cluster.bed.host(2))?;
    cluster.bed.on_all(|host| {
        put_file(host, "session.sh")?;
        let session = format!(
            "DOCKER_HOST=unix://{} sh /root/session.sh >/root/transcript",
            api_socket(host)
        );
        host.exec_with_timeout(SESSION_TIMEOUT, &session)?.ok().map(drop)
    })?;
    Ok(cluster)
}

fn api_socket(host: &Host) -> &'static str {
    if host.number() == 1 {
        HOST_SOCKET
    } else {
        "/var/run/docker.sock"
    }
}

fn docker_cli_output_matches_swarm(cluster: &Cluster) -> Result<()> {
    let shoal = cluster.bed.host(1);
    let transcript = shoal.get("/root/transcript")?;
    assert!(
        transcript.contains("web replicated 2/2 shoal/web:1 *:8080->8000/tcp"),
        "{transcript}"
    );
    shoal.put("/root/swarm", cluster.bed.host(2).get("/root/transcript")?)?;
    let diff = shoal.exec("diff -u /root/swarm /root/transcript")?;
    assert_eq!(diff.code, Some(0), "{}", diff.stdout);
    Ok(())
}

fn prometheus_discovery_labels_match_swarm(cluster: &Cluster) -> Result<()> {
    let shoal_labels = discovered_labels(cluster.bed.host(1))?;
    let swarm_labels = discovered_labels(cluster.bed.host(2))?;
    let only_shoal: Vec<_> = shoal_labels.difference(&swarm_labels).collect();
    let only_swarm: Vec<_> = swarm_labels.difference(&shoal_labels).collect();
    assert!(
        only_shoal.is_empty() && only_swarm.is_empty(),
        "Shoal: {only_shoal:#?}\nSwarm: {only_swarm:#?}"
    );
    Ok(())
}

/// Runs Prometheus with all three roles, and returns a `ROLE NAME=VALUE` line for each label that it discovers.
fn discovered_labels(host: &Host) -> Result<BTreeSet<String>> {
    const ROLES: [&str; 3] = ["nodes", "services", "tasks"];
    let socket = api_socket(host);
    let jobs = ROLES.map(|role| {
        format!(
            "- {{job_name: {role}, relabel_configs: [{{action: drop}}], \
             dockerswarm_sd_configs: [{{host: 'unix://{socket}', role: {role}}}]}}\n"
        )
    });
    host.put(
        "/root/prometheus.yml",
        format!("scrape_configs:\n{}", jobs.concat()),
    )?;
    let archive = rootfs::build("apps")?.join("apps/prometheus.tar");
    host.sh(&format!(
        "tar -C /root -xf {} ./usr/bin/prometheus && systemd-run /root/usr/bin/prometheus \
         --config.file /root/prometheus.yml --storage.tsdb.path /root/metrics",
        archive.display()
    ))?;
    wait_for("targets of every role", TIMEOUT / 3, || {
        let targets = host
            .sh("curl -sf localhost:9090/api/v1/targets")
            .map_err(|error| error.to_string())?;
        let targets: Value = serde_json::from_str(&targets).map_err(|error| error.to_string())?;
        let dropped = targets["data"]["droppedTargets"].as_array().into_iter().flatten();
        let lines: BTreeSet<String> = dropped
            .flat_map(|target| comparable_labels(&target["discoveredLabels"]))
            .collect();
        let has_role = |role: &&str| lines.iter().any(|line| line.starts_with(role));
        ROLES
            .iter()
            .all(has_role)
            .then_some(lines)
            .ok_or(targets.to_string())
    })
}

/// Omits the values that are specific to a cluster, and the targets that only one of the two has: those of tasks that
/// have ended, and those on the ingress network.
fn comparable_labels(labels: &Value) -> Vec<String> {
    const CLUSTER_SPECIFIC_SUFFIXES: [&str; 4] = ["_id", "_address", "__address__", "_hostname"];
    let label = |name: &str| labels[format!("__meta_dockerswarm_{name}")].as_str();
    if label("task_desired_state").is_some_and(|state| state != "running")
        || label("network_ingress") == Some("true")
    {
        return Vec::new();
    }
    let to_line = |(name, value): (&String, &Value)| {
        let is_cluster_specific = name.ends_with("_slot")
            || CLUSTER_SPECIFIC_SUFFIXES
                .iter()
                .any(|suffix| name.ends_with(suffix));
        let value = if is_cluster_specific && value != "" {
            &Value::Null
        } else {
            value
        };
        format!("{} {name}={value}", labels["job"].as_str().unwrap_or_default())
    };
    labels.as_object().into_iter().flatten().map(to_line).collect()
}

fn adopts_a_stack_deployed_by_the_docker_cli(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    // The session removed this stack, and with its last member it leaves the list.
    host.wait_sh("no stack", TIMEOUT, "test -z \"$(shoal stack ls -q)\"")?;
    host.sh(&through_shoal(
        "cd /root; docker stack deploy -d --resolve-image never -c shop.yaml shop",
    ))?;
    let containers = cluster.wait_running("shop_app", 2, TIMEOUT)?;
    assert_eq!(cluster.list("stack ls")?[0]["Name"], "shop");
    for command in ["ps", "services", "history"] {
        cluster.ok(&format!("stack {command} shop"))?;
    }
    // The docker CLI records no revision, so there is no deploy whose result `stack wait` could report.
    let stack_wait = cluster.shoal("stack wait shop")?;
    let text = stack_wait.text();
    assert!(
        !stack_wait.success() && text.contains("shoal service wait"),
        "{text}"
    );
    cluster.ok("service wait shop_app")?;

    host.sh("cd /root; shoal stack deploy --resolve-image never -c shop.yaml shop")?;
    assert_eq!(
        cluster.running("shop_app"),
        containers,
        "the adoption replaced tasks"
    );
    cluster.ok("stack rm shop")?;
    assert_eq!(
        host.sh(&through_shoal("docker secret ls -q -f name=shop"))?
            .trim(),
        ""
    );
    Ok(())
}

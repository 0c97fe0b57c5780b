//! Canary and blue-green releases on three hosts: traffic shares, previews, checks, and the commands that control
//! them. The golden scripts of `shoal-core` cover the state machine step by step.
//!
//! A release starts the new tasks beside the live ones. A canary gives them a share of the connections in
//! steps; blue-green gives them none, except on preview ports. A promotion makes them live, and an abort
//! removes them.
//!
//! The examples publish the live version on port 8080 and the preview on 8081. `canary.yaml` has a timed step
//! of 5%, a manual step of 50%, and a check that fetches `$CHECK_PATH`. In `blue-green.yaml`, `web` calls
//! `api`, and both switch together.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_bed::{Host, Output, Result, image};
use shoal_tests::cluster::{Cluster, ids};
use shoal_tests::guide;

use crate::exit_code::{FAILURE, ROLLED_BACK, SUCCESS, assert_exit};

const TIMEOUT: Duration = Duration::from_secs(240);
/// Flags for a service of `shoal/traffic` that is ready only once it listens.
const TRAFFIC_FLAGS: &str = "--no-resolve-image --update-monitor 0s --health-cmd 'traffic ask --tcp 127.0.0.1:9000 --wait 9000' \
                             --health-timeout 10s --health-interval 3s --health-start-period 30s";

shoal_tests::scenarios!(
    three_nodes,
    cluster,
    [
        canary_gets_its_weight_and_no_request_fails,
        blue_green_stack_previews_and_switches_as_one,
        failed_check_aborts_and_prints_its_output,
        refuses_a_release_without_capacity_or_a_free_port,
        release_survives_the_loss_of_the_leader_and_its_new_task,
    ]
);

/// Creates three nodes, all managers, and the network `front`.
fn cluster() -> Result<Cluster> {
    let cluster = Cluster::new(3, 3)?;
    // All nodes share one machine's cores, so allow for a node that is merely slow.
    cluster.ok("cluster update --ack-timeout 20s")?;
    cluster.ok("network create front")?;
    Ok(cluster)
}

#[test]
fn guide_commands_succeed() -> Result<()> {
    guide::run_page(&Cluster::new(1, 1)?.bed, "run/releases.md")
}

/// Copies a file of `deploy/examples/releases` to `/root` on a host.
pub(crate) fn put_example(host: &Host, name: &str) -> Result<()> {
    let example = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../deploy/examples/releases")
        .join(name);
    host.put(
        &format!("/root/{name}"),
        std::fs::read(example).expect("the example exists"),
    )
}

/// Deploys an example as the stack `shop`, with `shoal/web:VERSION`. `variables` are further assignments.
fn deploy(cluster: &Cluster, file: &str, version: u32, variables: &str) -> Result<Output> {
    let host = cluster.bed.host(1);
    put_example(host, file)?;
    let command = format!(
        "IMAGE=shoal/web:{version} PORT=8000 PAUSE=1s {variables} shoal stack deploy --resolve-image never -c /root/{file} shop"
    );
    host.exec_with_timeout(TIMEOUT, &command)
}

/// Counts responses of the form `NAME version N …` by version. Any other line counts under its own text.
pub(crate) fn by_version(responses: &str) -> BTreeMap<&str, usize> {
    let mut counts = BTreeMap::new();
    for line in responses.lines() {
        let version = line
            .split_once(" version ")
            .and_then(|(_, rest)| rest.split(' ').next());
        *counts.entry(version.unwrap_or(line)).or_default() += 1;
    }
    counts
}

/// Waits until a published port returns this version on every host. A node may apply a change just after the
/// command that made it has returned.
fn wait_for_version(cluster: &Cluster, port: u16, version: u32) -> Result<()> {
    let command =
        format!("test $(curl -sf -m 20 'http://127.0.0.1:{port}/?[1-6]' | grep -c 'version {version}') = 6");
    let mut hosts = cluster.bed.hosts().iter().filter(|host| host.is_on());
    hosts.try_for_each(|host| {
        host.wait_sh(&format!("version {version} on {port}"), TIMEOUT, &command)
            .map(drop)
    })
}

fn canary_gets_its_weight_and_no_request_fails(cluster: &Cluster) -> Result<()> {
    cluster.ok(&format!(
        "service create --name echo --replicas 2 --network front -p 9000:9000 {TRAFFIC_FLAGS} \
         --update-strategy canary --update-steps 5:manual shoal/traffic:1"
    ))?;
    cluster.ok("service create --name client --network front --no-resolve-image shoal/traffic:1")?;
    let stable = ids(&cluster.running("echo"));
    let release = "service update --no-resolve-image --image shoal/traffic:2";
    let paused = cluster.shoal(&format!("{release} --format json echo"))?;
    assert_exit(
        &paused,
        SUCCESS,
        &["shoal service promote echo", "shoal service abort echo"],
    );
    let outcome: Value =
        serde_json::from_str(paused.stdout.lines().last().unwrap_or_default()).expect("JSON");
    assert_eq!(outcome["State"], "awaiting-promotion");

    // One connection in twenty reaches the only new task, through the published port and the virtual IP.
    let traffic = image::traffic()?.display().to_string();
    let ask = |address: &str| format!("ask --tcp {address}:9000 --fresh yes --count 400 --wait 20000");
    for command in [
        format!("{traffic} {}", ask("127.0.0.1")),
        format!("shoal exec client traffic {}", ask("echo")),
    ] {
        let host = cluster.bed.host(2);
        host.wait_sh(
            "the weight to apply",
            TIMEOUT,
            &format!("{command} | grep 'version 2'"),
        )?;
        assert_eq!(by_version(&host.sh(&command)?), [("1", 380), ("2", 20)].into());
    }
    let status = "canary step 1/1, 5% of connections";
    for command in [
        "service ls",
        "service ps echo",
        "service history echo",
        "why echo",
        "events --since 1h --until 0s",
    ] {
        assert_exit(&cluster.shoal(command)?, SUCCESS, &[status]);
    }

    // A manual pause is not a problem, and only a promotion ends it.
    assert_exit(&cluster.shoal("cluster status --check")?, SUCCESS, &[]);
    assert_exit(
        &cluster.shoal("service update --resume echo")?,
        FAILURE,
        &["shoal service promote echo"],
    );

    // Clients with short and with reused connections see no failure in an abort and a promotion.
    let entry = cluster.bed.host(3);
    let mut clients = entry.spawn(&format!(
        "{traffic} load --tcp 127.0.0.1:9000 --rate 200 --wait 20000 --until /tmp/load.stop >/tmp/load 2>&1"
    ))?;
    let aborted = cluster.shoal("service abort echo")?;
    assert_exit(&aborted, SUCCESS, &["echo: 2/2"]);
    assert!(!aborted.stderr.contains("echo: 1/2"), "{}", aborted.stderr);
    assert_eq!(ids(&cluster.running("echo")), stable);
    cluster.ok(&format!("{release} --update-steps 60:manual echo"))?;
    assert_exit(&cluster.shoal("service promote echo")?, SUCCESS, &["converged"]);
    entry.sh("touch /tmp/load.stop")?;
    clients.wait().expect("the client exits");
    let report = entry.sh("cat /tmp/load")?;
    assert!(report.ends_with(" failed 0"), "{report}");
    assert_eq!(
        by_version(&entry.sh(&format!("{traffic} {}", ask("127.0.0.1")))?),
        [("2", 400)].into()
    );
    assert_exit(
        &cluster.shoal("service promote echo")?,
        FAILURE,
        &["no canary or blue-green release to promote"],
    );
    cluster.ok("service rm echo client").map(drop)
}

fn blue_green_stack_previews_and_switches_as_one(cluster: &Cluster) -> Result<()> {
    let containers =
        || -> BTreeSet<String> { &ids(&cluster.running("shop_web")) | &ids(&cluster.running("shop_api")) };
    deploy(cluster, "blue-green.yaml", 1, "")?.ok()?;
    let old = containers();
    let paused = deploy(cluster, "blue-green.yaml", 2, "")?;
    assert_exit(
        &paused,
        SUCCESS,
        &[
            "waiting for promotion",
            "shoal stack promote shop",
            "shoal stack abort shop",
        ],
    );
    wait_for_version(cluster, 8081, 2)?;
    wait_for_version(cluster, 8080, 1)?;

    // Each version of `web` reaches its own version of `api`.
    let tasks = cluster.list("service ps -f desired-state=running shop_web")?;
    for (role, version) in [("live", "1"), ("preview", "2")] {
        let task = tasks
            .iter()
            .find(|task| task["Role"] == role)
            .expect("a task in the role");
        let id = task["ID"].as_str().expect("an id");
        let script = "for name in api api api tasks.api; do wget -q -O - http://$name:8000/; done";
        assert_eq!(
            by_version(&cluster.ok(&format!("exec {id} sh -c '{script}'"))?),
            [(version, 4)].into()
        );
    }

    // Promoting one service promotes both, in the same log entry.
    cluster.ok("service promote shop_api")?;
    wait_for_version(cluster, 8080, 2)?;
    let events = cluster.list("events --since 1h --until 0s")?;
    let promotions = events
        .iter()
        .filter(|event| event["Action"] == "promoted" && event["Service"] != "echo");
    let indexes: Vec<&Value> = promotions.map(|event| &event["Index"]).collect();
    assert_matches!(indexes[..], [first, second] if first == second,
        "{indexes:?}"
    );

    // The rollback starts no container.
    assert_exit(
        &cluster.shoal("stack rollback --dry-run shop")?,
        SUCCESS,
        &["shop_web: undone"],
    );
    cluster.ok("stack rollback shop")?;
    wait_for_version(cluster, 8080, 1)?;
    assert_eq!(containers(), old);

    // A stop aborts a release, and waits for both sets.
    deploy(cluster, "blue-green.yaml", 2, "")?.ok()?;
    cluster.ok("stack stop shop")?;
    assert_eq!(containers(), BTreeSet::new());
    cluster.ok("stack rm shop").map(drop)
}

fn failed_check_aborts_and_prints_its_output(cluster: &Cluster) -> Result<()> {
    deploy(cluster, "canary.yaml", 1, "")?.ok()?;
    let failed = deploy(cluster, "canary.yaml", 2, "CHECK_PATH=/missing")?;
    assert_exit(
        &failed,
        ROLLED_BACK,
        &["the release failed: shop_web.check", "shop_web.check | ", "404"],
    );
    wait_for_version(cluster, 8080, 1)?;
    // The health check of version 3 fails.
    assert_exit(
        &deploy(cluster, "canary.yaml", 3, "")?,
        ROLLED_BACK,
        &["the release failed: shop_web.1"],
    );
    assert_exit(
        &deploy(cluster, "canary.yaml", 2, "")?,
        SUCCESS,
        &["canary step 2/2, 50% of connections"],
    );
    cluster.ok("stack abort shop")?;
    wait_for_version(cluster, 8080, 1)?;
    assert_exit(
        &cluster.shoal("stack abort shop")?,
        FAILURE,
        &["no canary or blue-green release to abort"],
    );
    cluster.ok("stack rm shop").map(drop)
}

fn refuses_a_release_without_capacity_or_a_free_port(cluster: &Cluster) -> Result<()> {
    cluster.ok(
        "service create --name tight --replicas 2 --replicas-max-per-node 1 --network front -p 8090:8000 --update-monitor 0s \
         --update-strategy blue-green --update-promote-after 1s --update-keep-old 1h --update-preview-ports 8091:8000 \
         --update-check true --update-check-image shoal/idle:1 --update-check-interval 2s --update-check-timeout 3m \
         --no-resolve-image shoal/idle:1",
    )?;
    let inspect = || -> Result<Value> {
        Ok(serde_json::from_str(&cluster.ok("service inspect tight")?).expect("JSON"))
    };
    let before = inspect()?;
    let second = 1_000_000_000_u64;
    let policy = json!({
        "Strategy": "blue-green",
        "Steps": [{"Weight": 0, "Pause": second}],
        "KeepOld": 3_600 * second,
        "ErrorRate": null,
        "Check": {"Command": ["/bin/sh", "-c", "true"], "Image": "shoal/idle:1", "Interval": 2 * second, "Timeout": 180 * second},
    });
    assert_eq!(before[0]["Spec"]["ReleaseConfig"], policy);

    // Two of the three nodes are full, so the two new tasks do not fit. A preview port conflicts like any
    // other published port.
    assert_exit(
        &cluster.shoal("service update --env-add A=1 tight")?,
        FAILURE,
        &["capacity for only 1 new task", "max_replicas_per_node"],
    );
    assert_exit(
        &cluster.shoal("service create --name other -p 8091:80 --no-resolve-image shoal/idle:1")?,
        FAILURE,
        &["port 8091/tcp is already published by service tight"],
    );
    cluster.ok("service create --name other --replicas 0 -p 8081:80 --no-resolve-image shoal/idle:1")?;
    assert_exit(
        &deploy(cluster, "blue-green.yaml", 1, "")?,
        FAILURE,
        &[
            "blue-green.yaml:17:27: ",
            "port 8081/tcp is already published by service other",
        ],
    );
    cluster.ok("service rm other")?;
    assert_eq!(inspect()?[0]["Spec"], before[0]["Spec"]);
    // With capacity for both sets, the release is promoted after its time.
    let released = cluster.shoal("service update --env-add A=1 --replicas-max-per-node 2 tight")?;
    assert_exit(&released, SUCCESS, &["converged"]);
    assert_exit(
        &cluster.shoal("service ps tight")?,
        SUCCESS,
        &["running (standby)", "old tasks on standby"],
    );
    cluster.ok("service rm tight").map(drop)
}

fn release_survives_the_loss_of_the_leader_and_its_new_task(cluster: &Cluster) -> Result<()> {
    let leader = cluster.leader()?;
    let survivor = cluster.bed.host(leader % 3 + 1);
    let shoal = |arguments: &str| survivor.exec_with_timeout(TIMEOUT, &format!("shoal {arguments}"));
    shoal(
        "service create --name web --replicas 3 -p 8080:8000 --update-monitor 0s --update-strategy canary \
         --update-steps 90:manual --no-resolve-image shoal/web:1",
    )?
    .ok()?;
    // Each node gets one of the three new tasks.
    shoal("service update --no-resolve-image --image shoal/web:2 web")?.ok()?;
    cluster.bed.host(leader).power_off()?;
    survivor.wait_sh(
        "the step to pause again with a replacement",
        TIMEOUT,
        &format!(
            "shoal node ls | grep 'h{leader} .*[Dd]own' && test $(shoal service ps web | grep -c 'running (preview) *running') = 3 \
             && shoal service ls | grep 'waiting for promotion'"
        ),
    )?;
    assert_exit(&shoal("service promote web")?, SUCCESS, &["converged"]);
    wait_for_version(cluster, 8080, 2)
}

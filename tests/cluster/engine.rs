//! Docker Engine restarts and hangs, and pulls from a private registry. With live-restore, tasks survive an
//! Engine restart. Without it, they are replaced on the same node.
//!
//! `Cluster::new(N, M)` forms a cluster of the test hosts h1 to hN, of which the first M are managers.

use std::time::{Duration, Instant};

use shoal_bed::registry::{Access, PASSWORD, Registry, USER};
use shoal_bed::{Bed, Engine, LiveRestore, Options, Result, image, wait_for};
use shoal_tests::cluster::{Cluster, ids};

use crate::host_faults::{print_delay, wait_problem};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn tasks_survive_an_engine_restart_with_live_restore() -> Result<()> {
    let cluster = Cluster::new(1, 1)?;
    let host = cluster.bed.host(1);
    cluster.ok("service create --name web --replicas 2 --no-resolve-image shoal/web:1")?;
    let before = cluster.wait_running("web", 2, TIMEOUT)?;
    host.engine_kill()?;
    host.engine_start()?;
    cluster.wait_ready(1)?;
    assert_eq!(cluster.wait_running("web", 2, TIMEOUT)?, before);
    // New tasks start on the restarted Engine, and the old ones keep running.
    cluster.ok("service scale web=3")?;
    assert!(ids(&cluster.wait_running("web", 3, TIMEOUT)?).is_superset(&ids(&before)));
    Ok(())
}

#[test]
fn resumes_health_checks_and_replaces_tasks_that_lost_their_network() -> Result<()> {
    let bed = Bed::with_engines(&[Engine::V20])?;
    image::load(bed.hosts())?;
    let cluster = Cluster::form(bed, 1)?;
    let host = cluster.bed.host(1);
    cluster.ok("network create back")?;
    let create = "service create --detach --network back --restart-condition none --no-resolve-image";
    cluster.ok(&format!("{create} --name web --replicas 5 shoal/web:1"))?;
    cluster.ok(&format!(
        "{create} --name slow --health-cmd 'test -e /tmp/up' --health-interval 1s --health-start-period 10m shoal/idle:1"
    ))?;
    let slow = cluster.wait_running("slow", 1, TIMEOUT)?;
    let web = cluster.wait_running("web", 5, TIMEOUT)?;
    host.sh("systemctl restart docker")?;
    host.wait_engine()?;
    host.sh(&format!("docker exec {} touch /tmp/up", slow[0].container))?;

    // The agent repairs a bridge, and keeps its tasks.
    let bridge = host.sh("ls -d /sys/class/net/shl*/brif/* | head -n 1 | cut -d/ -f5")?;
    host.sh(&format!("ip link set {bridge} down"))?;
    host.wait_sh(
        "the bridge to be up",
        TIMEOUT,
        &format!("ip link show up | grep {bridge}:"),
    )?;

    // Four of the five tasks lose their network, the first while the agent is down.
    let (first, second) = (&web[0].container, &web[1].container);
    host.sh(&format!(
        "systemctl stop shoal-agent && docker network disconnect back {first} && systemctl start shoal-agent"
    ))?;
    host.sh(&format!(
        "nsenter --net --target $(docker inspect --format '{{{{.State.Pid}}}}' {second}) ip link delete eth0"
    ))?;
    for (task, fault) in [(&web[2], "down"), (&web[3], "nomaster")] {
        let index = host.sh(&format!(
            "docker exec {} cat /sys/class/net/eth0/iflink",
            task.container
        ))?;
        host.sh(&format!(
            "ip link set $(grep -lx {index} /sys/class/net/*/ifindex | cut -d/ -f5) {fault}"
        ))?;
    }
    wait_for("only those four to be replaced", TIMEOUT, || {
        let running = cluster.running("web");
        let is_replaced =
            running.len() == 5 && running.iter().filter(|task| web.contains(task)).eq([&web[4]]);
        is_replaced.then_some(()).ok_or_else(|| format!("{running:?}"))
    })?;
    host.sh("shoal service ps --no-trunc web | grep 'disconnected from its network'")?;
    host.wait_sh(
        "the check to pass",
        TIMEOUT,
        "shoal service ls | grep 'slow .* 1/1'",
    )?;
    assert_eq!(cluster.running("slow"), slow);
    Ok(())
}

/// Wraps runc, and fails one `create` for each file in `/root/crashes`.
const CRASHING_RUNC: &str = r#"#!/bin/sh
crash=$(ls /root/crashes | head -n 1)
case " $* " in *" create "*) ;; *) crash= ;; esac
[ -n "$crash" ] || exec /root/runc "$@"
rm "/root/crashes/$crash"
while [ "$1" != --log ]; do shift; done
echo '{"level": "error", "msg": "runc create failed: read init-p: connection reset by peer"}' >"$2"
exit 1
"#;

#[test]
fn retries_a_start_once_after_a_runtime_crash() -> Result<()> {
    let cluster = Cluster::new(1, 1)?;
    let host = cluster.bed.host(1);
    host.put("/root/wrapper", CRASHING_RUNC)?;
    host.sh("mkdir /root/crashes && runc=$(command -v runc) && mv $runc /root/runc && install /root/wrapper $runc")?;
    let create = "shoal service create --restart-condition none --no-resolve-image --name";

    // The agent retries after one crash, although the restart condition is `none`.
    host.sh(&format!("touch /root/crashes/1 && {create} once shoal/web:1"))?;
    cluster.wait_running("once", 1, TIMEOUT)?;
    assert_eq!(host.sh("ls /root/crashes")?, "");

    // Two crashes in a row fail the task.
    let twice = host.exec(&format!(
        "touch /root/crashes/1 /root/crashes/2 && {create} twice shoal/web:1"
    ))?;
    assert!(
        !twice.success() && twice.text().contains("read init-p"),
        "{}",
        twice.text()
    );
    Ok(())
}

#[test]
fn without_live_restore_tasks_are_replaced_and_not_counted_as_failed() -> Result<()> {
    let options = Options {
        live_restore: LiveRestore::Off,
        ..Options::default()
    };
    let bed = Bed::with(2, &options)?;
    image::load(bed.hosts())?;
    // The installer enables live-restore unless the operator has disabled it explicitly.
    for host in bed.hosts() {
        host.put("/etc/docker/daemon.json", "{\"live-restore\": false}\n")?;
    }
    let cluster = Cluster::form(bed, 1)?;
    cluster.ok(
        "service create --name web --replicas 2 --restart-condition on-failure --restart-max-attempts 1 \
         --no-resolve-image shoal/web:1",
    )?;
    let before = cluster.wait_running("web", 2, TIMEOUT)?;
    for _ in 0..3 {
        cluster.bed.host(2).sh("systemctl restart docker")?;
        cluster.bed.host(2).wait_engine()?;
        let after = cluster.wait_running("web", 2, TIMEOUT)?;
        assert_eq!(
            after.iter().map(|task| task.host).collect::<Vec<_>>(),
            [1, 2],
            "the task was not replaced on the same node"
        );
        assert!(after.contains(&before[0]), "the other node's task was replaced");
    }
    let tasks = cluster.ok("service ps --no-trunc web")?;
    assert!(
        tasks.contains("engine restarted without live-restore"),
        "the reason is missing: {tasks}"
    );
    Ok(())
}

#[test]
fn hung_engine_marks_its_node_down_after_a_grace_period() -> Result<()> {
    let cluster = Cluster::new(2, 1)?;
    cluster.ok("service create --name web --replicas 2 --no-resolve-image shoal/web:1")?;
    let before = cluster.wait_running("web", 2, TIMEOUT)?;
    let hung = cluster.bed.host(2);
    hung.kill("docker", "STOP")?;
    let since = Instant::now();
    wait_problem(cluster.bed.host(1), &["its Docker Engine does not respond"])?;
    print_delay("hung Engine: status", since);
    let status = || -> std::result::Result<String, String> {
        let nodes = cluster.list("node ls").map_err(|e| e.to_string())?;
        let node = nodes.iter().find(|node| node["Hostname"] == "h2");
        Ok(node
            .and_then(|node| node["Status"].as_str())
            .unwrap_or("missing")
            .to_owned())
    };
    wait_for(
        "h2 to be marked down because its Engine hangs",
        Duration::from_secs(90),
        || match status()? {
            down if down.contains("down") => Ok(()),
            other => Err(other),
        },
    )?;
    assert!(
        since.elapsed() > Duration::from_secs(25),
        "the node was marked down too early, after {:?}",
        since.elapsed()
    );
    hung.kill("docker", "CONT")?;
    cluster.wait_ready(2)?;
    let after = cluster.wait_running("web", 2, TIMEOUT)?;
    assert!(after.contains(&before[0]), "the healthy node's task was replaced");
    Ok(())
}

#[test]
fn pulls_a_private_image_with_stored_credentials() -> Result<()> {
    let cluster = Cluster::new(2, 1)?;
    let registry = Registry::start(&cluster.bed, 5000, Access::Password)?;
    let image = registry.push(cluster.bed.host(1), "shoal/idle:1")?;
    let create = "service create --name private --constraint node.hostname==h2";
    cluster.ok(&format!("{create} --no-resolve-image --detach {image}"))?;
    wait_for("the registry's error message", TIMEOUT, || {
        let tasks = cluster.ok("service ps --no-trunc private");
        let tasks = tasks.map_err(|e| e.to_string())?;
        let is_reported = tasks.contains("no basic auth credentials");
        if is_reported { Ok(()) } else { Err(tasks) }
    })?;

    // With stored credentials, the pull succeeds.
    cluster.ok("service rm private")?;
    let login = format!(
        "shoal registry login --username {USER} --password-stdin {}",
        registry.address()
    );
    cluster
        .bed
        .host(1)
        .sh(&format!("printf %s {PASSWORD} | {login}"))?;
    cluster.ok(&format!("{create} {image}"))?;
    cluster.wait_running("private", 1, TIMEOUT)?;
    // Move the task to a node that lacks the image, without a new login.
    cluster.ok("service update --constraint-rm node.hostname==h2 private")?;
    cluster.ok("node update --availability drain h2")?;
    wait_for("the task on h1", TIMEOUT, || {
        let running = cluster.running("private");
        let has_moved = running.len() == 1 && running[0].host == 1;
        if has_moved {
            Ok(())
        } else {
            Err(format!("{running:?}"))
        }
    })?;
    // The stored password is encrypted on every disk.
    for host in cluster.bed.hosts() {
        for folder in ["/var/lib/shoal", "/run/shoal", "/var/lib/docker", "/etc/shoal"] {
            let matches = host.exec(&format!("grep -rlF {PASSWORD} {folder}"))?;
            assert_eq!(matches.stdout, "", "a password is stored in plaintext");
        }
    }
    Ok(())
}

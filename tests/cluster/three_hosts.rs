//! Failures in a three-node cluster. Acknowledged writes are never lost, and a manager failure never restarts
//! a task.
//!
//! `Cluster::new(N, M)` forms a cluster of the test hosts h1 to hN, of which the first M are managers.

use std::time::Duration;

use shoal_bed::{Result, wait_for};
use shoal_tests::cluster::Cluster;

use crate::exit_code::FAILURE;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Default duration of the overload test, in seconds. `SHOAL_BURN_S` overrides it.
const BURN_S: u64 = 30;

#[test]
fn leader_failover_restarts_no_task() -> Result<()> {
    let cluster = Cluster::new(3, 3)?;
    cluster.ok("service create --name web --replicas 3 --no-resolve-image -p 8000:8000 shoal/web:1")?;
    let before = cluster.wait_running("web", 3, TIMEOUT)?;
    let spread: Vec<usize> = before.iter().map(|task| task.host).collect();
    assert_eq!(spread, [1, 2, 3], "expected one task per node");
    let leader = cluster.leader()?;
    start_job(&cluster)?;
    cluster.bed.host(leader).kill("shoal-manager", "KILL")?;
    for (number, host) in cluster.bed.hosts().iter().enumerate() {
        let write = format!("shoal config create after-{number} /etc/hostname");
        host.wait_sh("a write through any manager", TIMEOUT, &write)?;
    }
    for host in cluster.bed.hosts() {
        let all = host.wait_sh(
            "a read through any manager",
            TIMEOUT,
            "shoal config ls --format json",
        )?;
        assert_eq!(all.lines().count(), 3, "{all}");
    }
    cluster.wait_ready(3)?;
    assert_eq!(
        cluster.wait_running("web", 3, TIMEOUT)?,
        before,
        "a task was restarted after the leader was killed"
    );
    assert_job_completes(&cluster)
}

/// Starts a job with five completions and a concurrency of two. The task in slot 2 fails once.
fn start_job(cluster: &Cluster) -> Result<()> {
    let work =
        "if [ $(hostname) = job-2 ] && mkdir /marks/once; then exit 1; fi; sleep 3; mkdir /marks/$(hostname)";
    cluster.bed.host(3).sh("mkdir /root/marks")?;
    cluster
        .ok(&format!(
            "service create --detach --name job --mode replicated-job --replicas 5 --max-concurrent 2 \
             --restart-delay 1s --hostname job-{{{{.Task.Slot}}}} --constraint node.hostname==h3 \
             --mount type=bind,source=/root/marks,target=/marks --no-resolve-image shoal/idle:1 sh -c '{work}'"
        ))
        .map(drop)
}

/// Waits for the job by scaling it to its current size, and asserts that no slot ran twice. A second run
/// would fail at `mkdir`.
fn assert_job_completes(cluster: &Cluster) -> Result<()> {
    cluster.ok("service scale job=5")?;
    let output = cluster.ok("service ls")?;
    assert!(output.contains(" 5/5 completed"), "{output}");
    let marks = cluster.bed.host(3).sh("ls /root/marks | tr '\\n' ' '")?;
    assert_eq!(marks.trim(), "job-1 job-2 job-3 job-4 job-5 once");
    let tasks = cluster.ok("service ps -q job")?;
    assert_eq!(
        tasks.lines().count(),
        6,
        "expected five completed tasks and one failed task: {tasks}"
    );
    Ok(())
}

#[test]
fn cluster_recovers_from_a_total_power_cut() -> Result<()> {
    let cluster = Cluster::new(3, 3)?;
    cluster.ok("service create --name web --replicas 4 --no-resolve-image shoal/web:1")?;
    cluster.wait_running("web", 4, TIMEOUT)?;
    cluster
        .bed
        .host(1)
        .sh("printf %s content | shoal secret create password -")?;
    cluster.bed.power_off_all()?;
    for number in [3, 1, 2] {
        cluster.bed.host(number).boot()?;
    }
    cluster.wait_ready(3)?;
    cluster.wait_running("web", 4, TIMEOUT)?;
    assert_eq!(cluster.list("secret ls")?.len(), 1);
    Ok(())
}

/// Returns each node's state and the time at which it entered that state.
fn node_states(cluster: &Cluster) -> Result<Vec<String>> {
    let state = |number: usize| {
        cluster.ok(&format!(
            "node inspect -f '{{{{.Status.State}}}} {{{{.Status.Since}}}}' h{number}"
        ))
    };
    (1..=cluster.bed.hosts().len()).map(state).collect()
}

#[test]
fn overloaded_node_is_not_marked_down() -> Result<()> {
    let seconds = std::env::var("SHOAL_BURN_S")
        .ok()
        .and_then(|s| s.parse().ok())
        .unwrap_or(BURN_S);
    let cluster = Cluster::under_load(3, 3)?;
    cluster.ok("service create --name web --replicas 3 --no-resolve-image shoal/web:1")?;
    let tasks = cluster.wait_running("web", 3, TIMEOUT)?;
    let (states, leader) = (node_states(&cluster)?, cluster.leader()?);
    // Four busy loops, and two writers that keep syncing the disk.
    let burn = "for i in 1 2 3 4; do while :; do :; done & done; \
                while :; do dd if=/dev/zero of=/data/a bs=1M count=400 conv=fsync; done & \
                while :; do dd if=/dev/zero of=/data/b bs=4k count=4000 oflag=sync; done";
    cluster.ok(&format!(
        "service create --name burn --no-resolve-image --constraint node.hostname==h3 \
         --mount type=volume,source=burnt,target=/data shoal/idle:1 sh -c '{burn}'"
    ))?;
    cluster
        .bed
        .host(1)
        .exec_with_timeout(
            Duration::from_secs(seconds) + TIMEOUT,
            &format!("sleep {seconds}"),
        )?
        .ok()?;
    // A node that was down in the meantime has a later `Since`.
    assert_eq!(node_states(&cluster)?, states);
    assert_eq!(cluster.leader()?, leader, "the leader changed");
    assert_eq!(
        cluster.wait_running("web", 3, TIMEOUT)?,
        tasks,
        "a task was replaced"
    );
    Ok(())
}

#[test]
fn shorter_heartbeat_applies_without_marking_nodes_down() -> Result<()> {
    let cluster = Cluster::new(3, 1)?;
    let states = node_states(&cluster)?;
    // The default heartbeat period is 2 s.
    let out = cluster.ok("cluster update --dispatcher-heartbeat 300ms --heartbeat-misses 6")?;
    // The new timeout of 1.8 s is shorter than the old period, so a node that missed the change would be
    // declared down.
    assert!(
        out.contains("every 300ms; a node is down after 6 missed"),
        "{out}"
    );
    let refused = cluster.shoal("cluster update --dispatcher-heartbeat 1ms")?;
    assert_eq!(refused.code, Some(FAILURE));
    let message = "heartbeat_period_ms: 1 is out of range: 100 to 60000";
    assert!(refused.text().contains(message), "{}", refused.text());
    assert!(
        cluster
            .ok("cluster inspect")?
            .contains("\"HeartbeatPeriod\": 300000000")
    );
    // Sleep longer than the old period, so that every node has received the new one.
    cluster.bed.host(1).sh("sleep 3")?;
    assert_eq!(node_states(&cluster)?, states);
    cluster.bed.host(3).power_off()?;
    wait_for(
        "the node to be down under the new heartbeat settings",
        TIMEOUT,
        || {
            let output = cluster.ok("node inspect h3").map_err(|e| e.to_string())?;
            let down = output.contains("no heartbeat from node") && output.contains("for 1.8 s");
            if down { Ok(()) } else { Err(output) }
        },
    )
}

#[test]
fn cluster_survives_daemon_crashes_and_rolling_reboots() -> Result<()> {
    let cluster = Cluster::new(3, 3)?;
    cluster.ok("service create --name web --replicas 3 --no-resolve-image shoal/web:1")?;
    let before = cluster.wait_running("web", 3, TIMEOUT)?;
    for unit in ["shoal-manager", "shoal-agent"] {
        for host in cluster.bed.hosts() {
            host.kill(unit, "KILL")?;
        }
        cluster.wait_ready(3)?;
    }
    cluster.ok("config create written-after /etc/hostname")?;
    assert_eq!(
        cluster.wait_running("web", 3, TIMEOUT)?,
        before,
        "a task was restarted after the managers and agents were killed"
    );
    for host in cluster.bed.hosts() {
        host.reboot()?;
        cluster.wait_ready(3)?;
        cluster.wait_running("web", 3, TIMEOUT)?;
        let configs = host.wait_sh("the config list", TIMEOUT, "shoal config ls --format json")?;
        assert!(
            configs.contains("written-after"),
            "through {}: {configs}",
            host.name()
        );
    }
    Ok(())
}

#[test]
fn reschedules_after_node_loss_and_stops_the_duplicate_on_return() -> Result<()> {
    let cluster = Cluster::new(3, 1)?;
    cluster.ok("service create --name web --replicas 3 --no-resolve-image shoal/web:1")?;
    cluster.wait_running("web", 3, TIMEOUT)?;
    cluster.bed.host(3).unplug()?;
    // Expect four containers: three on the remaining hosts, and one that still runs on the unplugged host.
    let running = cluster.wait_running("web", 4, TIMEOUT)?;
    assert_eq!(running.iter().filter(|task| task.host != 3).count(), 3);
    let h3_tasks = cluster.ok("node ps h3")?;
    assert!(h3_tasks.contains("unknown, was running"), "{h3_tasks}");
    cluster.bed.host(3).plug()?;
    cluster.wait_ready(3)?;
    cluster.wait_running("web", 3, TIMEOUT)?;
    Ok(())
}

/// An unplugged leader neither responds nor resets connections, so they only time out after ten seconds. A
/// pending write must be retried at the new leader before that.
#[test]
fn retries_a_write_at_the_new_leader_after_a_partition() -> Result<()> {
    const BELOW_CONNECTION_TIMEOUT: Duration = Duration::from_secs(8);
    let cluster = Cluster::new(3, 3)?;
    let leader = cluster.leader()?;
    let followers = || cluster.bed.hosts().iter().filter(|host| host.number() != leader);
    // Make sure that each follower has an open connection to the leader.
    for host in followers() {
        host.sh(&format!(
            "shoal config create before-{} /etc/hostname",
            host.number()
        ))?;
    }
    cluster.bed.host(leader).unplug()?;
    for host in followers() {
        let write = format!("shoal config create after-{} /etc/hostname", host.number());
        let out = host.exec_with_timeout(BELOW_CONNECTION_TIMEOUT, &write)?;
        assert!(out.success(), "through {}: {}", host.name(), out.text());
    }
    cluster.bed.host(leader).plug()?;
    cluster.wait_ready(3)
}

#[test]
fn rejects_a_demotion_that_would_lose_quorum() -> Result<()> {
    let cluster = Cluster::new(3, 3)?;
    cluster.bed.host(3).sh("systemctl stop shoal-manager")?;
    let refused = cluster.bed.host(1).wait_sh(
        "the leader to reject the demotion",
        TIMEOUT,
        "shoal node demote h2 2>&1 | grep 'would lose quorum (1 of 2 managers reachable)'",
    )?;
    assert!(
        refused.contains("removing h2 ") && refused.contains("; restore or remove h3 first"),
        "{refused}"
    );
    cluster.ok("config create still-written /etc/hostname")?;
    cluster.bed.host(3).sh("systemctl start shoal-manager")?;
    let demote = "shoal node demote h2";
    cluster
        .bed
        .host(1)
        .wait_sh("the demotion with all managers reachable", TIMEOUT, demote)
        .map(drop)
}

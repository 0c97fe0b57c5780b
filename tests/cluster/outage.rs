//! Checks the output of commands during an outage, and that the remedies they print work.
//!
//! `Cluster::new(N, M)` forms a cluster of the test hosts h1 to hN, of which the first M are managers.
//! `assert_exit` checks a command's exit code and fragments of its output.

use std::time::Duration;

use shoal_bed::Result;
use shoal_tests::cluster::Cluster;

use crate::exit_code::{CHECK_FAILED, FAILURE, NO_MANAGER, ROLLOUT_FAILED, SUCCESS, TIMED_OUT, assert_exit};

const TIMEOUT: Duration = Duration::from_secs(120);

const STACK: &str = "\
services:
  web:
    image: shoal/idle:1
    environment: [VERSION=$VERSION]
    deploy: {replicas: 2, update_config: {monitor: 0s}}
  global:
    image: shoal/idle:1
    environment: [VERSION=$VERSION]
    deploy: {mode: global, update_config: {monitor: 0s}}
  db:
    image: shoal/idle:1
    volumes: ['data:/data']
    deploy: {placement: {constraints: [node.hostname == h2]}, update_config: {monitor: 0s}}
volumes: {data: {}}
";

#[test]
fn crashed_task_gets_no_requests_without_a_quorum() -> Result<()> {
    let cluster = Cluster::new(2, 1)?;
    let (manager, worker) = (cluster.bed.host(1), cluster.bed.host(2));
    cluster.ok("service create --name web --mode global -p 8080:8000 --no-resolve-image shoal/web:1")?;
    let running = cluster.wait_running("web", 2, TIMEOUT)?;
    manager.sh("systemctl stop shoal-manager")?;
    worker.sh(&format!("docker kill {}", running[1].container))?;
    let requests = format!(
        "for i in 1 2 3 4 5 6; do curl -sf --max-time 1 http://{}:8080/ || exit; done",
        manager.address()
    );
    manager.wait_sh("h1 to avoid the task on h2", TIMEOUT, &requests)?;
    Ok(())
}

#[test]
fn tasks_on_a_dead_node_do_not_count_and_do_not_block_a_deploy() -> Result<()> {
    let cluster = Cluster::new(2, 1)?;
    let manager = cluster.bed.host(1);
    let deploy = |version| format!("VERSION={version} shoal stack deploy --resolve-image never shop 2>&1");
    manager.put("/root/compose.yaml", STACK)?;
    manager.sh(&deploy(1))?;
    cluster.ok("service create --name notes --no-resolve-image --update-monitor 0s --constraint node.hostname==h2 --mount source=notes,target=/data shoal/idle:1")?;
    cluster.ok("exec notes sh -c 'echo kept >/data/file'")?;
    // The printed remedy has the placeholder `FILE`. With a backup of that name, it runs unchanged.
    cluster.ok("volume backup --live -o /root/FILE notes")?;

    // Lose h2. Its tasks no longer count as running.
    cluster.bed.host(2).power_off()?;
    manager.wait_sh("h2 to be down", TIMEOUT, "shoal node ls | grep ' h2 .*down'")?;
    for replicas in ["shop_db .* 0/1", "shop_global .* 1/1", "shop_web .* 2/2"] {
        manager.wait_sh(
            replicas,
            TIMEOUT,
            &format!("shoal service ls | grep '{replicas}'"),
        )?;
    }
    manager.sh("shoal cluster status | grep '^Tasks: *3 running'")?;

    assert_exit(
        &cluster.shoal("service logs shop_db")?,
        FAILURE,
        &["on node h2 is missing", "no logs were read"],
    );

    // A deploy still replaces the other tasks, and fails for the database. The status commands explain the outage.
    assert_exit(
        &manager.exec(&format!("{} --crash-timeout 3s", deploy(2)))?,
        ROLLOUT_FAILED,
        &[
            "node h2 is down",
            "unchanged service shop_db is down",
            "3 tasks replaced",
        ],
    );
    manager.sh(&format!("{} --only web", deploy(3)))?;
    manager.sh("shoal service scale shop_web=1")?;
    assert_eq!(cluster.running("shop_web").len(), 1);
    assert_exit(
        &cluster.shoal("cluster status --check")?,
        CHECK_FAILED,
        &["service shop_db", "shop_data is on node h2", "node h2"],
    );
    assert!(!cluster.ok("cluster status")?.contains("Spare"));
    assert_exit(&cluster.shoal("stack ls")?, SUCCESS, &["degraded"]);
    manager.wait_sh(
        "the service-down event",
        TIMEOUT,
        "shoal events --since 1h --until 0s -f service=shop_db | grep 'is down'",
    )?;

    assert_exit(
        &cluster.shoal("node rm h2")?,
        FAILURE,
        &["volume shop_data", "shoal node rm --force h2"],
    );
    // `shoal why` prints numbered remedies. Runs the `shoal` commands under the one that matches `remedy`.
    let apply_remedy = |service: &str, remedy: &str| {
        let commands = manager.sh(&format!(
            "shoal why {service} | awk '/^  [0-9]/ {{ on = /{remedy}/ }} on && /^ +shoal /'"
        ))?;
        // Pause between the commands so that the cluster settles, as it would when an operator types them.
        manager.sh(&format!(
            "set -e; cd /root\n{}",
            commands.replace('\n', "; sleep 3\n")
        ))
    };
    apply_remedy("notes", "from a backup")?;
    assert_eq!(
        manager.wait_sh("the restored data", TIMEOUT, "shoal exec notes cat /data/file")?,
        "kept"
    );
    apply_remedy("shop_db", "with an empty")?;
    cluster.wait_running("shop_db", 1, TIMEOUT)?;
    cluster.ok("volume backup --live -o /root/data.tar.gz shop_data")?;
    Ok(())
}

shoal_tests::scenarios!(
    three,
    three_managers,
    [
        node_with_a_full_disk_gets_no_tasks,
        leader_with_a_blocked_port_steps_down_and_is_reported,
        remaining_manager_reports_quorum_loss,
        removes_a_stack_while_a_node_is_down,
        suggested_command_repairs_a_manager_after_an_address_change,
        node_with_a_volume_is_removed_with_the_suggested_command_and_rejoins,
    ]
);

fn three_managers() -> Result<Cluster> {
    Cluster::new(3, 3)
}

fn wait_healthy(cluster: &Cluster) -> Result<()> {
    cluster
        .bed
        .host(1)
        .wait_sh("a healthy cluster", TIMEOUT, "shoal cluster status --check")
        .map(drop)
}

fn node_with_a_full_disk_gets_no_tasks(cluster: &Cluster) -> Result<()> {
    let (manager, full) = (cluster.bed.host(1), cluster.bed.host(3));
    let directory = "/var/lib/shoal/agent";
    // Move the agent's data to a small tmpfs, and fill it.
    full.sh(&format!(
        "systemctl stop shoal-agent && cp -a {directory} /root/agent && mount -t tmpfs -o size=32m tmpfs {directory} && \
         cp -a /root/agent/. {directory} && systemctl start shoal-agent; cat /dev/zero >{directory}/ballast || true"
    ))?;
    manager.wait_sh(
        "h3 to report a full disk",
        TIMEOUT,
        "shoal node ls | grep ' h3 .*disk full'",
    )?;
    assert_exit(
        &cluster.shoal("cluster status --check")?,
        CHECK_FAILED,
        &["node h3", "is full"],
    );
    cluster.ok(
        "service create --name spread --replicas 3 --no-resolve-image --update-monitor 0s shoal/idle:1",
    )?;
    assert!(cluster.running("spread").iter().all(|task| task.host != 3));
    full.sh(&format!(
        "systemctl stop shoal-agent && umount {directory} && systemctl start shoal-agent"
    ))?;
    cluster.ok("service rm spread")?;
    wait_healthy(cluster)
}

fn leader_with_a_blocked_port_steps_down_and_is_reported(cluster: &Cluster) -> Result<()> {
    let blocked = cluster.bed.host(cluster.leader()?);
    let other = cluster.bed.host(blocked.number() % 3 + 1);
    blocked.sh("nft 'add table inet block; add chain inet block in { type filter hook input priority -10; }; add rule inet block in iif != lo tcp dport 4600 drop'")?;
    other.wait_sh(
        "the blocked manager to be reported as unreachable",
        TIMEOUT,
        &format!("shoal cluster status | grep '^{} .*unreachable'", blocked.name()),
    )?;
    assert_exit(
        &other.exec("shoal cluster status --check")?,
        CHECK_FAILED,
        &["tolerates 0 failures"],
    );
    blocked.sh("nft delete table inet block")?;
    wait_healthy(cluster)
}

fn remaining_manager_reports_quorum_loss(cluster: &Cluster) -> Result<()> {
    let (survivor, others) = (cluster.bed.host(1), &cluster.bed.hosts()[1..]);
    others
        .iter()
        .try_for_each(|host| host.sh("systemctl kill --signal STOP shoal-manager").map(drop))?;
    survivor.wait_sh(
        "/healthz to fail",
        TIMEOUT,
        "! curl -sf http://127.0.0.1:4601/healthz",
    )?;
    let message = "no quorum: 1 of 3 managers reachable";
    for command in ["cluster status", "service ls", "service scale web=2"] {
        assert_exit(
            &cluster.shoal(command)?,
            NO_MANAGER,
            &[message, "shoal-manager recover"],
        );
    }
    assert_exit(
        &cluster.shoal("--stale cluster status")?,
        NO_MANAGER,
        &[message, "stale: ", "(last known)"],
    );
    assert_exit(&cluster.shoal("--stale node ls")?, SUCCESS, &["stale: "]);
    survivor.sh("curl -sf http://127.0.0.1:4601/metrics | grep -x 'shoal_quorum 0'")?;
    survivor.sh("curl -sf http://127.0.0.1:4601/metrics | grep -x 'shoal_nodes_max 2000'")?;
    others
        .iter()
        .try_for_each(|host| host.sh("systemctl kill --signal CONT shoal-manager").map(drop))?;
    wait_healthy(cluster)?;
    assert_exit(
        &cluster.shoal("events --since 1h --until 0s -f type=cluster")?,
        SUCCESS,
        &["no quorum", "is the leader"],
    );
    Ok(())
}

fn removes_a_stack_while_a_node_is_down(cluster: &Cluster) -> Result<()> {
    let (manager, dead) = (cluster.bed.host(1), cluster.bed.host(3));
    manager.put(
        "/root/gone.yaml",
        "services: {global: {image: 'shoal/idle:1', deploy: {mode: global, update_config: {monitor: 0s}}}}",
    )?;
    let deploy = "stack deploy --resolve-image never -c /root/gone.yaml gone";
    cluster.ok(deploy)?;
    dead.power_off()?;
    assert_exit(&cluster.shoal("stack rm gone")?, SUCCESS, &["node h3 is down"]);
    cluster.ok(deploy)?;
    cluster.ok("stack rm gone")?;
    dead.boot()?;
    wait_healthy(cluster)?;
    cluster.wait_running("gone_global", 0, TIMEOUT).map(drop)
}

fn suggested_command_repairs_a_manager_after_an_address_change(cluster: &Cluster) -> Result<()> {
    let (manager, moved) = (cluster.bed.host(1), cluster.bed.host(2));
    let (old, gateway) = (moved.address(), cluster.bed.switch_address());
    moved.sh(&format!("ip addr del {old}/24 dev eth0 && ip addr add 10.99.0.52/24 dev eth0 && ip route replace default via {gateway}"))?;
    let problem = manager.wait_sh(
        "cluster status to suggest the new advertise address",
        TIMEOUT,
        "shoal cluster status | grep '^manager h2 .*SHOAL_ADVERTISE=10.99.0.52'",
    )?;
    // Run the command that the message quotes in backticks.
    moved.sh(problem.split('`').nth(1).expect("the problem contains a command"))?;
    wait_healthy(cluster)
}

fn node_with_a_volume_is_removed_with_the_suggested_command_and_rejoins(cluster: &Cluster) -> Result<()> {
    let (manager, retired) = (cluster.bed.host(1), cluster.bed.host(3));
    // A client may demote the manager that it is connected to.
    let token = cluster.ok("operator add ann --role admin --quiet")?;
    let context = format!(
        "shoal context create c --manager {} --token {token}",
        retired.address()
    );
    manager.sh(&format!(
        "export HOME=/root/operator; {context} && shoal --context c node demote h3 h2"
    ))?;

    // The removal is rejected because of the volume. The command that the error quotes keeps the data.
    let create = "service create --no-resolve-image --update-monitor 0s --constraint node.hostname==h3";
    cluster.ok(&format!(
        "{create} --name db --mount source=db,target=/data shoal/idle:1"
    ))?;
    cluster.ok("exec db sh -c 'echo kept >/data/file'")?;
    cluster.ok("service scale db=0")?;
    let refused = manager.expect_failure("shoal node rm h3")?;
    manager.sh(refused.split('`').nth(1).expect("the error contains a command"))?;
    cluster.ok("service scale db=1")?;
    assert_eq!(cluster.ok("exec db cat /data/file")?, "kept");

    // A removal that times out on a slow task can be cancelled.
    cluster.ok(&format!(
        "{create} --name slow --stop-grace-period 40s shoal/idle:1 sleep 9999"
    ))?;
    assert_exit(
        &cluster.shoal("node rm --timeout 2s h3")?,
        TIMED_OUT,
        &["slow.1", "shoal node rm --cancel h3"],
    );
    cluster.ok("node rm --cancel h3")?;
    assert_eq!(
        cluster.ok("node ls -f name=h3 --format '{{.Availability}}'")?,
        "active"
    );
    retired.sh("docker ps --quiet --filter name=slow | xargs -r docker kill")?;
    cluster.ok("service rm slow")?;

    // Remove the node, and join it again.
    let removal = cluster.shoal("node rm h3")?;
    assert!(
        removal.success() && removal.stderr.ends_with("removed\n"),
        "{}",
        removal.text()
    );
    assert_eq!(cluster.list("node ls")?.len(), 2);
    let join = format!(
        "shoal-agent join {} --token {}",
        manager.address(),
        cluster.ok("cluster join-token worker -q")?
    );
    retired.wait_sh("the agent to exit", TIMEOUT, "! systemctl is-active shoal-agent")?;
    assert_eq!(
        retired.sh("docker network ls --quiet --filter name=shoal; nft list tables | grep shoal || true")?,
        ""
    );
    let refused = retired.expect_failure(&join)?;
    assert!(refused.contains("systemctl"), "{refused}");
    retired.sh(&format!("systemctl start shoal-agent && {join}"))?;
    cluster.wait_ready(3)
}

//! Faults between hosts that leave every agent connected: blocked traffic and a wrong clock. The status, the metrics and
//! a notification must name them, and clients must not notice a task that their node cannot reach.

use std::time::{Duration, Instant};

use shoal_bed::{Host, Output, Result, image, run_checked, wait_for};
use shoal_tests::cluster::{Cluster, wait_for_responses};

use crate::notifications::receiver::Receiver;

const TIMEOUT: Duration = Duration::from_secs(120);

shoal_tests::scenarios!(
    three_managers,
    cluster,
    [
        blocked_host_is_named_and_avoided,
        one_way_cut_and_wrong_clock_of_a_follower_are_named_and_notified,
        tasks_behind_a_rule_in_docker_user_are_avoided,
        stopped_agent_is_no_path_fault,
        wrong_clock_is_named,
    ]
);

/// Creates three managers whose daemons add the offset in `/etc/clock-offset` to their wall clock.
fn cluster() -> Result<Cluster> {
    let cluster = Cluster::new(3, 3)?;
    // The hosts see the bed's directory.
    let library = cluster.bed.dir().join("clock.so").display().to_string();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/host_faults/clock.c");
    run_checked("cc", &["-shared", "-fPIC", "-o", &library, source])?;
    for host in cluster.bed.hosts() {
        set_clock(host, "+0")?;
        host.sh(&format!(
            "mkdir -p /etc/shoal && echo LD_PRELOAD={library} | tee -a /etc/shoal/manager.env >>/etc/shoal/agent.env && \
             systemctl restart shoal-manager shoal-agent"
        ))?;
    }
    cluster.wait_ready(3)?;
    cluster.ok("service create --name web --mode global -p 9000:9000 --no-resolve-image shoal/traffic:1")?;
    Ok(cluster)
}

fn set_clock(host: &Host, offset: &str) -> Result<String> {
    host.sh(&format!(
        "echo {offset} >/etc/clock-offset.new && mv /etc/clock-offset.new /etc/clock-offset"
    ))
}

/// Drops the UDP packets on the switch that match one of the conditions.
pub(crate) fn block(cluster: &Cluster, conditions: &[String]) -> Result<String> {
    let rules = conditions
        .iter()
        .map(|condition| format!("; add rule bridge cut pass {condition} ip protocol udp drop"));
    let rules = String::from_iter(rules);
    let chain = "add chain bridge cut pass { type filter hook forward priority 0; }";
    cluster
        .bed
        .at_switch(&format!("nft 'add table bridge cut; {chain}{rules}'"))?
        .ok()
}

fn unblock(cluster: &Cluster) -> Result<()> {
    cluster.bed.at_switch("nft delete table bridge cut")?.ok()?;
    wait_healthy(cluster)
}

fn wait_healthy(cluster: &Cluster) -> Result<()> {
    cluster
        .bed
        .host(1)
        .wait_sh("a healthy cluster", TIMEOUT, "shoal cluster status --check")?;
    wait_tasks(cluster, 1, 3)
}

/// Waits until a client of this host's port reaches exactly so many tasks, and loses no request.
fn wait_tasks(cluster: &Cluster, host: usize, tasks: usize) -> Result<()> {
    let (traffic, address) = (image::traffic()?, cluster.bed.host(host).address());
    let command = format!(
        "{} ask --tcp {address}:9000 --count 30 --fresh yes --wait 500",
        traffic.display()
    );
    let request = || cluster.bed.at_switch(&command).and_then(Output::ok);
    wait_for_responses(address, tasks, TIMEOUT, request).map(drop)
}

/// Waits until `cluster status --check`, run on `host`, fails with all of these texts. Returns its output.
pub(crate) fn wait_problem(host: &Host, texts: &[&str]) -> Result<String> {
    wait_for(&format!("a status with {texts:?}"), TIMEOUT, || {
        let output = host
            .exec("shoal cluster status --check")
            .map_err(|error| error.to_string())?;
        let text = output.text();
        let is_named = !output.success() && texts.iter().all(|wanted| text.contains(wanted));
        if is_named { Ok(text) } else { Err(text) }
    })
}

/// Prints the time since a fault began, for `--nocapture`. No test asserts it, because the machine's load varies.
pub(crate) fn print_delay(event: &str, began: Instant) {
    println!("{event} after {:.1} s", began.elapsed().as_secs_f64());
}

fn blocked_host_is_named_and_avoided(cluster: &Cluster) -> Result<()> {
    let tasks = cluster.wait_running("web", 3, TIMEOUT)?;
    let receiver = Receiver::start(&cluster.bed)?;
    cluster.ok(&format!("notify add ops {}", receiver.url("ops")))?;
    let blocked = cluster.bed.host(3).address();
    let began = Instant::now();
    block(
        cluster,
        &[format!("ip saddr {blocked}"), format!("ip daddr {blocked}")],
    )?;

    let reason = "between it and h1 and h2, no UDP packets pass";
    wait_problem(cluster.bed.host(1), &["1 problem", reason])?;
    print_delay("cut overlay: status", began);
    wait_tasks(cluster, 1, 2)?;
    wait_tasks(cluster, 3, 1)?;
    assert!(cluster.ok("why h3")?.contains(reason));
    let metrics = cluster
        .bed
        .host(cluster.leader()?)
        .sh("curl -fsS 127.0.0.1:4601/metrics")?;
    let degraded = metrics
        .lines()
        .filter(|line| line.starts_with("shoal_node_health") && line.ends_with("\"degraded\"} 1"));
    assert!(
        degraded.map(|line| line.contains("\"h3\"")).eq([true]),
        "{metrics}"
    );
    let message = receiver.wait_message("ops", "node.degraded")?.to_string();
    print_delay("cut overlay: notification", began);
    assert!(
        message.contains("node h3") && message.contains(reason),
        "{message}"
    );

    cluster.ok("notify rm ops")?;
    unblock(cluster)?;
    assert_eq!(
        cluster.wait_running("web", 3, TIMEOUT)?,
        tasks,
        "a task was replaced"
    );
    Ok(())
}

/// The two faults overlap, so that the test waits only once for the delay of a notification.
fn one_way_cut_and_wrong_clock_of_a_follower_are_named_and_notified(cluster: &Cluster) -> Result<()> {
    let leader = cluster.leader()?;
    let [from, to, wrong] = [0, 1, 2].map(|offset| cluster.bed.host((leader - 1 + offset) % 3 + 1));
    let receiver = Receiver::start(&cluster.bed)?;
    cluster.ok(&format!("notify add ops {}", receiver.url("ops")))?;
    let clock = "its clock is 10 min ahead";
    let cut_to = |peer: &Host| format!("between it and {}, the overlay is cut", peer.name());

    let began = Instant::now();
    set_clock(wrong, "+630")?;
    let (source, destination) = (from.address(), to.address());
    block(
        cluster,
        &[format!("ip saddr {source} ip daddr {destination} udp dport 4788")],
    )?;
    wait_problem(from, &[clock])?;
    print_delay("wrong clock of a follower: status", began);
    wait_problem(from, &[&cut_to(from), &cut_to(to)])?;
    print_delay("one-way cut: status", began);
    for (host, tasks) in [(from, 2), (to, 2), (wrong, 3)] {
        wait_tasks(cluster, host.number(), tasks)?;
    }

    for kind in ["node", "manager"] {
        receiver.wait_item("ops", &format!("{kind} {} degraded", wrong.name()), clock)?;
    }
    print_delay("wrong clock of a follower: notification", began);
    for (host, peer) in [(from, to), (to, from)] {
        receiver.wait_item("ops", &format!("node {} degraded", host.name()), &cut_to(peer))?;
    }
    print_delay("one-way cut: notification", began);

    cluster.ok("notify rm ops")?;
    set_clock(wrong, "+0")?;
    unblock(cluster)
}

/// The probes pass, because they are not forwarded.
fn tasks_behind_a_rule_in_docker_user_are_avoided(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(2);
    let rule = "DOCKER-USER -i shlvx+ -p tcp --dport 9000 -j DROP";
    let began = Instant::now();
    host.sh(&format!("iptables -I {rule}"))?;
    wait_tasks(cluster, 1, 2)?;
    print_delay("rule in DOCKER-USER: avoided", began);
    wait_tasks(cluster, 3, 2)?;
    wait_problem(host, &["1 problem", "drops traffic between tasks"])?;
    host.sh(&format!("iptables -D {rule}"))?;
    wait_healthy(cluster)
}

/// The peers' probes get no reply, but the node's tasks are reachable.
fn stopped_agent_is_no_path_fault(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(3);
    host.sh("systemctl stop shoal-agent")?;
    // The peers report a fault after 13 s, and the doctor shows the 20 s of probes that they remember.
    let is_silent = "shoal network doctor --format json | grep -qE '\"Overlay\":[^}]*\"Received\":0'";
    wait_for("the peers to forget the agent's last reply", TIMEOUT, || {
        let status = cluster.ok("cluster status").map_err(|error| error.to_string())?;
        assert!(!status.contains("between it and"), "{status}");
        cluster
            .bed
            .host(1)
            .sh(is_silent)
            .map_err(|error| error.to_string())
    })?;
    host.sh("systemctl start shoal-agent")?;
    wait_healthy(cluster)
}

fn wrong_clock_is_named(cluster: &Cluster) -> Result<()> {
    for (offset, amount) in [
        ("+630", "10 min ahead"),
        ("-7300", "2 h behind"),
        ("+31539600", "365 d ahead"),
    ] {
        let leader = cluster.leader()?;
        let (wrong, right) = (cluster.bed.host(leader), cluster.bed.host(leader % 3 + 1));
        let containers = right.sh("docker ps --quiet")?;
        let began = Instant::now();
        set_clock(wrong, offset)?;
        cluster.leader_excluding(leader)?;
        let text = format!("its clock is {amount}");
        let status = wait_problem(right, &[&text])?;
        print_delay(&format!("the leader's clock {amount}: status"), began);
        let mut named = status.lines().filter(|line| line.contains(&text));
        assert!(named.all(|line| line.contains(wrong.name())), "{status}");
        set_clock(wrong, "+0")?;
        wait_healthy(cluster)?;
        assert_eq!(right.sh("docker ps --quiet")?, containers);
    }
    Ok(())
}

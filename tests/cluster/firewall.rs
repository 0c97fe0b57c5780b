//! Nodes with real host firewalls: ufw, Debian's default firewalld, and a ruleset that the nftables service
//! flushes.
//!
//! Every host of a test is a node, and h1 is the only manager.

use std::time::Duration;

use shoal_bed::{Bed, Engine, Host, Result, image};
use shoal_tests::cluster::{Cluster, wait_for_responses};

const TIMEOUT: Duration = Duration::from_secs(180);
const PURGE: &str = "/usr/local/lib/shoal/uninstall.sh --purge";
/// Each request picks one of two tasks at random, so 30 requests reach both.
const REQUESTS: &str = "--count 30 --fresh yes --wait 2000";

/// Waits until both tasks of the service `web` respond to every request, from each task and from outside
/// through each node.
fn wait_for_traffic(cluster: &Cluster) -> Result<()> {
    let task = "$(docker ps --quiet --filter label=com.docker.swarm.service.name=web)";
    let client = image::traffic()?;
    for host in cluster.bed.hosts() {
        let inside = format!("docker exec {task} traffic ask --tcp web:9000 {REQUESTS}");
        wait_for_responses(&format!("the overlay from {}", host.name()), 2, TIMEOUT, || {
            host.sh(&inside)
        })?;
        let outside = format!(
            "{} ask --tcp {}:9000 {REQUESTS}",
            client.display(),
            host.address()
        );
        wait_for_responses(
            &format!("the published port on {}", host.name()),
            2,
            TIMEOUT,
            || cluster.bed.at_switch(&outside)?.ok(),
        )?;
    }
    Ok(())
}

/// Returns whether a client at the switch gets a response from a published port.
fn reaches(cluster: &Cluster, address: &str, port: u16) -> Result<bool> {
    let target = match address.contains(':') {
        true => format!("[{address}]:{port} --ipv6 yes"),
        false => format!("{address}:{port}"),
    };
    let request = format!("{} ask --tcp {target} --wait 1500", image::traffic()?.display());
    Ok(cluster.bed.at_switch(&request)?.success())
}

fn wait_reach(cluster: &Cluster, address: &str, port: u16, expected: bool) -> Result<()> {
    shoal_bed::wait_for(
        &format!("port {port} of {address} to be open: {expected}"),
        TIMEOUT,
        || {
            let is_reached = reaches(cluster, address, port).map_err(|error| error.to_string())?;
            (is_reached == expected).then_some(()).ok_or_else(String::new)
        },
    )
}

/// Returns the command in the line of `output` that has `text`.
#[track_caller]
fn suggested_command<'a>(output: &'a str, text: &str) -> &'a str {
    let line = output.lines().find(|line| line.contains(text));
    line.and_then(|line| line.split('`').nth(1))
        .unwrap_or_else(|| panic!("no {text:?} in:\n{output}"))
}

/// Enables ufw after the agent has seen it disabled, so that the next deploy needs a new verdict.
fn restart_ufw(host: &Host) -> Result<String> {
    host.sh("ufw disable")?;
    host.wait_sh("no gate", TIMEOUT, "! nft list tables | grep shoal-gate")?;
    host.sh("ufw --force enable")
}

/// A node stays ready for 30 s after its agent has announced a stop.
fn node_without_a_session_is_named(manager: &Host, host: &Host) -> Result<String> {
    let plan = "shoal stack deploy --dry-run --resolve-image never -c compose.yaml shop 2>&1";
    host.sh("systemctl stop shoal-agent")?;
    let output = manager.sh(plan)?;
    assert!(
        output.contains("no response from h3 on whether a firewall"),
        "{output}"
    );
    host.sh("systemctl start shoal-agent")?;
    manager.wait_sh(
        "every verdict",
        TIMEOUT,
        &format!("! {plan} | grep 'no response'"),
    )
}

fn bypassing_port_is_open_and_named(
    cluster: &Cluster,
    ufw: &Host,
    deploy: impl Fn() -> Result<String>,
) -> Result<()> {
    cluster.ok("cluster update --bypass-firewall-add 5432")?;
    wait_reach(cluster, ufw.address(), 5432, true)?;
    assert!(deploy()?.contains("port 5432/tcp is open to everyone, past the firewall of h1"));
    cluster.ok("cluster update --bypass-firewall-rm 5432")?;
    wait_reach(cluster, ufw.address(), 5432, false)
}

/// h1 has ufw, h2 has a ruleset of the nftables service, and h3 has no firewall.
#[test]
fn ufw_and_nftables_decide_who_reaches_a_published_port() -> Result<()> {
    const STACK: &str = "\
services:
  db:
    image: shoal/traffic:1
    ports: ['5432:9000', {published: 5433, target: 9000, mode: host}]
    deploy: {placement: {constraints: [node.hostname == h1]}, update_config: {monitor: 0s}}
networks: {default: {enable_ipv6: true}}
";
    const RULESET: &str = "table inet filter { chain input { type filter hook input priority filter; policy drop; \
        ct state established,related accept; iif lo accept; meta l4proto ipv6-icmp accept; tcp dport 22 accept; }; }";
    let bed = Bed::with_engines(&[Engine::V26, Engine::V28, Engine::V20])?;
    image::load(bed.hosts())?;
    bed.host(1).apt_install("ufw")?;
    bed.host(1)
        .sh("ufw logging off && ufw allow 4600/tcp && ufw --force enable")?;
    bed.host(2).sh(&format!("nft '{RULESET}'"))?;
    let cluster = Cluster::form(bed, 1)?;
    let [ufw, nftables, open] = [1, 2, 3].map(|number| cluster.bed.host(number));
    ufw.put("/root/compose.yaml", STACK)?;
    let deploy = || ufw.sh("shoal stack deploy --resolve-image never -c compose.yaml shop 2>&1");
    node_without_a_session_is_named(ufw, open)?;
    restart_ufw(ufw)?;
    let output = deploy()?;
    assert!(
        output.contains("port 5432/tcp is open to everyone on h3:"),
        "{output}"
    );
    for address in [open.address(), open.ipv6_address()] {
        wait_reach(&cluster, address, 5432, true)?;
    }
    for host in [ufw, nftables] {
        assert!(!reaches(&cluster, host.address(), 5432)? && !reaches(&cluster, host.ipv6_address(), 5432)?);
        host.sh("timeout 5 bash -c ': </dev/tcp/127.0.0.1/5432'")?;
    }
    assert!(
        !reaches(&cluster, ufw.address(), 5433)?,
        "the port in host mode is open"
    );

    bypassing_port_is_open_and_named(&cluster, ufw, deploy)?;

    // A rule for other clients is the operator's choice, and gets no warning.
    ufw.sh("ufw allow from 192.0.2.0/24 to any port 5432:5433 proto tcp")?;
    assert!(!deploy()?.contains("of h1 blocks") && !reaches(&cluster, ufw.address(), 5432)?);

    // Only h1 can have the port in host mode.
    for (host, ports) in [(ufw, "5432-5433"), (nftables, "5432")] {
        host.sh(suggested_command(
            &output,
            &format!("the firewall of {} blocks port {ports}/tcp:", host.name()),
        ))?;
    }
    assert!(!deploy()?.contains("firewall"));
    for address in [
        ufw.address(),
        ufw.ipv6_address(),
        nftables.address(),
        nftables.ipv6_address(),
    ] {
        wait_reach(&cluster, address, 5432, true)?;
    }
    wait_reach(&cluster, ufw.address(), 5433, true)?;

    steady_udp_sender_reaches_a_new_port(&cluster, open)?;
    tunnels_outlast_a_new_firewall(&cluster, open)?;
    node_works_with_outgoing_traffic_denied(&cluster, ufw, open)?;

    // A ban applies, also while the agent is stopped.
    ufw.sh(&format!("ufw prepend deny from {}", cluster.bed.switch_address()))?;
    wait_reach(&cluster, ufw.address(), 5432, false)?;
    flush_of_the_engines_rules_is_reported(ufw)?;
    ufw.sh("systemctl stop shoal-agent && ufw reload")?;
    assert!(!reaches(&cluster, ufw.address(), 5432)?);
    nftables
        .sh(&format!("{PURGE} && ! nft list ruleset | grep -i shoal"))
        .map(drop)
}

/// The sender starts before the port is published, and keeps its source port.
fn steady_udp_sender_reaches_a_new_port(cluster: &Cluster, host: &Host) -> Result<()> {
    let (client, responses) = (image::traffic()?, cluster.bed.dir().join("responses"));
    let (client, responses, address) = (client.display(), responses.display(), host.address());
    let _sender = cluster.bed.spawn_at_switch(&format!(
        "while :; do {client} ask --udp {address}:9600 --from 40021 --wait 200 >>{responses}; sleep 0.2; done"
    ))?;
    cluster.ok("service create --name syslog -p 9600:9000/udp --no-resolve-image --update-monitor 0s shoal/traffic:1")?;
    shoal_bed::wait_for("a response", TIMEOUT, || {
        let found = cluster.bed.at_switch(&format!("grep version {responses}"));
        found
            .and_then(shoal_bed::Output::ok)
            .map_err(|error| error.to_string())
    })
    .map(drop)
}

/// The task is on another node. The agent is stopped, so it cannot react.
fn tunnels_outlast_a_new_firewall(cluster: &Cluster, host: &Host) -> Result<()> {
    host.sh("systemctl stop shoal-agent && iptables -P INPUT DROP")?;
    assert!(reaches(cluster, host.address(), 5432)?);
    host.sh("iptables -P INPUT ACCEPT && systemctl start shoal-agent")
        .map(drop)
}

fn node_works_with_outgoing_traffic_denied(cluster: &Cluster, ufw: &Host, other: &Host) -> Result<()> {
    ufw.sh("ufw default deny outgoing")?;
    ufw.wait_sh("the agent's rules", TIMEOUT, "iptables -S SHOAL-OUTPUT")?;
    wait_reach(cluster, other.address(), 5432, true)
}

fn flush_of_the_engines_rules_is_reported(ufw: &Host) -> Result<()> {
    ufw.sh("nft flush ruleset && ufw --force enable")?;
    let report = "shoal cluster status 2>&1 | grep 'systemctl restart docker'";
    ufw.wait_sh("the report", TIMEOUT, report).map(drop)
}

fn wait_for_clean_firewalld(host: &Host) -> Result<()> {
    let is_clean =
        "firewall-cmd --state && ! nft list ruleset | grep -i shoal && ! grep -ri shoal /etc/firewalld";
    host.wait_sh("firewalld without Shoal's objects", TIMEOUT, is_clean)
        .map(drop)
}

/// The client is the switch.
fn bans_apply_to_routes(cluster: &Cluster) -> Result<()> {
    let (host, client) = (cluster.bed.host(2), cluster.bed.switch_address());
    host.sh("firewall-cmd --add-port=7777/tcp")?;
    cluster.ok("service create --name site --route host=site.test,port=8000,https=false --no-resolve-image shoal/web:1")?;
    let get = || {
        cluster
            .bed
            .at_switch(&format!(
                "curl -fsS -m 2 --noproxy '*' -H 'Host: site.test' {}",
                host.address()
            ))?
            .ok()
    };
    for ban in [
        format!("rich-rule='rule family=ipv4 source address={client} reject'"),
        format!("source={client} --zone=drop"),
    ] {
        shoal_bed::wait_for("the route", TIMEOUT, || get().map_err(|error| error.to_string()))?;
        host.sh(&format!("firewall-cmd --add-{ban}"))?;
        assert!(get().is_err(), "{ban}");
        host.sh(&format!("firewall-cmd --remove-{ban}"))?;
    }
    // A reload would have discarded this setting, and a reload keeps the route open.
    host.sh("firewall-cmd --query-port=7777/tcp && firewall-cmd --reload")?;
    get().map(drop)
}

#[test]
fn firewalld_passes_cluster_traffic_and_is_left_clean() -> Result<()> {
    let bed = Bed::with_engines(&[Engine::V26, Engine::V28])?;
    image::load(bed.hosts())?;
    for host in bed.hosts() {
        host.apt_install("firewalld")?;
        host.sh("systemctl start firewalld && firewall-cmd --permanent --add-port=4600/tcp && firewall-cmd --reload")?;
        // `flags owner` means that only firewalld may change its table.
        host.sh("nft list table inet firewalld | grep 'flags owner'")?;
    }
    let cluster = Cluster::form(bed, 1)?;
    let (manager, worker) = (cluster.bed.host(1), cluster.bed.host(2));
    let is_configured = "[ $(shoal network doctor | grep -c 'firewalld: zone shoal') = 2 ]";
    manager.wait_sh("the agents to reload firewalld", TIMEOUT, is_configured)?;
    cluster.ok("network create front")?;
    let output = cluster.shoal("service create --name web --mode global --network front -p 9000:9000 --no-resolve-image shoal/traffic:1")?;
    assert!(!reaches(&cluster, worker.address(), 9000)?);
    for host in cluster.bed.hosts() {
        host.sh(suggested_command(
            &output.text(),
            "the firewall of h1 and h2 blocks port 9000/tcp:",
        ))?;
    }
    wait_for_traffic(&cluster)?;

    // Shoal's zone and the traffic survive a reload.
    for host in cluster.bed.hosts() {
        host.sh("firewall-cmd --reload && firewall-cmd --get-active-zones | grep -x shoal")?;
    }
    wait_for_traffic(&cluster)?;
    let report = manager.wait_sh("a clean report from the doctor", TIMEOUT, "shoal network doctor")?;
    assert!(
        report.contains("h2 maintains firewall rule: firewalld: zone shoal"),
        "{report}"
    );

    // A zone for the client's address opens the port, and does not keep the client from this node's task.
    let client = cluster.bed.switch_address();
    worker.sh(&format!(
        "firewall-cmd --permanent --new-zone=office && firewall-cmd --permanent --zone=office --add-source={client} && \
         firewall-cmd --permanent --zone=office --add-port=9000/tcp && \
         firewall-cmd --permanent --remove-port=9000/tcp && firewall-cmd --reload"
    ))?;
    // The probes that a reload drops count as loss for 20 s.
    let report = manager.wait_sh("a clean report from the doctor", TIMEOUT, "shoal network doctor")?;
    assert!(!report.contains("blocks port"), "{report}");
    wait_for_traffic(&cluster)?;
    worker.sh("firewall-cmd --permanent --delete-zone=office && firewall-cmd --reload")?;

    bans_apply_to_routes(&cluster)?;

    // Leaving the cluster and purging the package both remove Shoal's objects.
    worker.sh("shoal-agent leave")?;
    wait_for_clean_firewalld(worker)?;
    manager.sh(PURGE)?;
    wait_for_clean_firewalld(manager)
}

#[test]
fn reports_a_flushed_ruleset_and_purge_leaves_no_bridge() -> Result<()> {
    let cluster = Cluster::new(1, 1)?;
    let host = cluster.bed.host(1);
    // This flushes the whole ruleset, including the Engine's chains.
    host.sh("systemctl restart nftables")?;
    cluster.ok("network create front")?;
    cluster.ok("service create --detach --name web --network front --no-resolve-image shoal/traffic:1")?;
    let hint = "shoal service ps --no-trunc web | grep 'run `systemctl restart docker`'";
    host.wait_sh("the remedy in the task's status", TIMEOUT, hint)?;
    host.sh("systemctl restart docker")?;
    cluster.wait_running("web", 1, TIMEOUT)?;
    host.sh(PURGE)?;
    // The names of Shoal's interfaces start with `shl`.
    let links = host.sh("ip -brief link")?;
    assert!(!links.contains("shl"), "{links}");
    Ok(())
}

#[test]
fn reports_a_network_problem_while_nft_fails() -> Result<()> {
    let cluster = Cluster::new(1, 1)?;
    let host = cluster.bed.host(1);
    let marked = "shoal node ls | grep 'ready (network problem)'";
    host.sh("mv /usr/sbin/nft /root/nft && ln -s /bin/false /usr/sbin/nft")?;
    cluster.ok("service create --detach --name web --publish 80:8000 --no-resolve-image shoal/web:1")?;
    host.wait_sh("the node to be marked", TIMEOUT, marked)?;
    host.sh("shoal cluster status 2>&1 | grep 'tasks on node h1 may be unreachable'")?;
    host.sh("mv /root/nft /usr/sbin/nft")?;
    host.wait_sh("the mark to be removed", TIMEOUT, &format!("! {marked}"))
        .map(drop)
}

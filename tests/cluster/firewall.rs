//! Nodes with real host firewalls: Debian's default firewalld, and a ruleset that the nftables service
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
    cluster.ok("network create front")?;
    cluster.ok("service create --name web --mode global --network front -p 9000:9000 --no-resolve-image shoal/traffic:1")?;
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

//! Upgrades a cluster of release 0.1.0, built from git history, to this build under load.
//!
//! h1 to h3 are managers. h4 keeps the agent and the CLI of 0.1.0 to the end. All hosts run Engine 20.10, because 0.1.0 does
//! not work with the nftables of newer hosts.
//!
//! The cluster's level decides which features it may use. Release 0.1.0 has level 1, and
//! `shoal cluster upgrade --finish` raises the cluster to level 2.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use shoal_tests::bed::{Bed, Engine, Host, Options, Result, image, package, run_checked, wait_for};
use shoal_tests::cluster::{Cluster, RunningContainer};
use shoal_tests::guide::run_section;

/// The commit of release 0.1.0.
const RELEASE_COMMIT: &str = "8c84eed";
const TIMEOUT: Duration = Duration::from_secs(180);
const DEPLOY: &str = "shoal stack deploy --resolve-image never -c shop.yaml shop";
const DEPLOY_NEWER: &str = "shoal stack deploy --detach --resolve-image never -c newer.yaml newer";

const SHOP: &str = "\
services:
  web:
    image: shoal/web:1
    ports: ['8080:8000']
    secrets: [key]
    deploy: {replicas: 4, update_config: {monitor: 0s}}
  db:
    image: shoal/idle:1
    hostname: db
    domainname: shop.example
    volumes: ['data:/data']
    deploy: {update_config: {monitor: 0s}}
  proxy:
    image: shoal/idle:1
    volumes: ['/var/run/docker.sock:/var/run/docker.sock']
    deploy: {placement: {constraints: [node.hostname == h2]}, update_config: {monitor: 0s}}
volumes: {data: {}}
secrets: {key: {file: /etc/os-release}}
";

/// `domainname` without `hostname` needs level 2.
const NEWER: &str = "\
services:
  anywhere:
    image: shoal/idle:1
    domainname: shop.example
    deploy: {replicas: 4, update_config: {monitor: 0s, parallelism: 0}}
  pinned:
    image: shoal/idle:1
    domainname: shop.example
    deploy: {placement: {constraints: [node.hostname == h4]}}
";

#[test]
fn upgrades_from_the_first_release_without_downtime() -> Result<()> {
    let cluster = old_cluster()?;
    let before = containers(&cluster);
    let stop = AtomicBool::new(false);
    // Send requests and writes throughout the upgrade. A panic is caught so that both loops are stopped
    // first.
    let (upgraded, requests, writes) = std::thread::scope(|scope| {
        let requests = scope.spawn(|| repeat(&stop, |_| send_requests(&cluster)));
        let writes = scope.spawn(|| repeat(&stop, |number| write(&cluster, number)));
        let upgraded = std::panic::catch_unwind(|| upgrade(&cluster));
        stop.store(true, Ordering::Relaxed);
        (upgraded, requests.join().unwrap(), writes.join().unwrap())
    });
    upgraded.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    let (requests, writes) = (requests?, writes?);
    println!("{requests} batches of requests and {writes} writes, none failed");
    assert!(requests > 10 && writes > 10);
    assert_eq!(cluster.list("config ls")?.len(), writes);

    // Redeploying with the new and the old CLI replaces no container.
    for host in [1, 4] {
        cluster.bed.host(host).sh(DEPLOY)?;
    }
    assert_eq!(containers(&cluster), before);
    mounted_socket_changes_only_with_its_task(&cluster)?;
    old_programs_work_at_the_new_level(&cluster)?;
    old_managers_are_refused(&cluster)
}

/// Forms a cluster of release 0.1.0 that serves the stack [`SHOP`]. h4 also acts as the workstation.
fn old_cluster() -> Result<Cluster> {
    let old = run_checked(
        concat!(env!("CARGO_MANIFEST_DIR"), "/compat/build-release"),
        &[RELEASE_COMMIT],
    )?;
    let read = |path: &std::path::Path| std::fs::read(path).expect("the package was built");
    let (old, new) = (read(old.trim().as_ref()), read(&package::tarball()?));
    let options = Options {
        engines: vec![Engine::V20],
        ..Options::under_load()
    };
    let bed = Bed::with(4, &options)?;
    image::load(bed.hosts())?;
    bed.on_all(|host| {
        host.put("/root/old.tar.gz", &old)?;
        host.put("/root/shoal.tar.gz", &new)?;
        host.put("/root/newer.yaml", NEWER)?;
        host.put("/root/shop.yaml", SHOP)?;
        install(host, "old")
    })?;
    let cluster = Cluster::from_installed(bed, 3, 4)?;
    let token = cluster.ok("cluster join-token operator --quiet")?;
    let workstation = cluster.bed.host(4);
    workstation.sh(&format!(
        "shoal context create prod --manager {} --token {token}",
        cluster.bed.host(1).address()
    ))?;
    workstation.exec_with_timeout(TIMEOUT, DEPLOY)?.ok()?;
    wait_for("every node to serve requests", TIMEOUT, || {
        send_requests(&cluster).map_err(|error| error.to_string())
    })?;
    Ok(cluster)
}

/// Installs `/root/PACKAGE.tar.gz`: `old` is release 0.1.0, and `shoal` is this build.
fn install(host: &Host, package: &str) -> Result<()> {
    let command = format!(
        "mkdir -p {package} && tar -C {package} --strip-components=1 -xzf {package}.tar.gz && {package}/install.sh"
    );
    host.exec_with_timeout(TIMEOUT, &command)?.ok().map(drop)
}

fn containers(cluster: &Cluster) -> Vec<RunningContainer> {
    let running = ["shop_web", "shop_db", "shop_proxy"]
        .map(|service| cluster.running(service))
        .concat();
    assert_eq!(running.len(), 6, "{running:?}");
    running
}

/// Calls `action` with 0, 1, 2 and so on until `stop` or the first error, and returns the number of calls.
fn repeat(stop: &AtomicBool, action: impl Fn(usize) -> Result<()>) -> Result<usize> {
    let numbers = (0..).take_while(|_| !stop.load(Ordering::Relaxed));
    numbers
        .map(action)
        .try_fold(0, |count, result| result.map(|()| count + 1))
}

/// Sends five requests to the published port of each node, each on a new connection.
fn send_requests(cluster: &Cluster) -> Result<()> {
    let addresses: Vec<_> = cluster.bed.hosts().iter().map(Host::address).collect();
    let command = format!(
        "curl -sS --fail --fail-early --max-time 10 --rate 20/s -H 'Connection: close' 'http://{{{}}}:8080/?[1-5]'",
        addresses.join(",")
    );
    cluster.bed.at_switch(&command)?.ok().map(drop)
}

/// Creates the config `write-NUMBER` with the old CLI on h4.
fn write(cluster: &Cluster, number: usize) -> Result<()> {
    cluster
        .bed
        .host(4)
        .sh(&format!(
            "echo {number} | shoal config create write-{number} - && sleep 0.3"
        ))
        .map(drop)
}

fn wait_healthy(cluster: &Cluster) -> Result<()> {
    let reachable = "[ $(shoal node ls | grep -cE ' ready .* (leader|reachable) ') = 3 ]";
    cluster
        .bed
        .host(4)
        .wait_sh("three reachable managers", TIMEOUT, reachable)?;
    cluster.wait_ready(4)
}

/// Makes host `wanted` the leader. A leader transfers leadership when it stops, and with the third manager
/// down only `wanted` can take over.
fn make_leader(cluster: &Cluster, wanted: usize) -> Result<()> {
    for _ in 0..10 {
        let leader = cluster.leader()?;
        if leader == wanted {
            return Ok(());
        }
        // The three host numbers add up to 6.
        let third = cluster.bed.host(6 - leader - wanted);
        third.sh("systemctl stop shoal-manager")?;
        cluster.bed.host(leader).sh("systemctl restart shoal-manager")?;
        third.sh("systemctl start shoal-manager")?;
        wait_healthy(cluster)?;
    }
    panic!("h{wanted} never became the leader");
}

fn assert_refused(host: &Host, command: &str, message: &str) -> Result<()> {
    let output = host.expect_failure(command)?;
    assert!(output.contains(message), "`{command}`: {output}");
    Ok(())
}

/// Upgrades h1 to h3 as the guide describes, checking the mixed versions on the way, and raises the level.
fn upgrade(cluster: &Cluster) -> Result<()> {
    let [first, second, third] = [1, 2, 3].map(|number| cluster.bed.host(number));
    run_section(&cluster.bed, "upgrade.md", "Upgrade the first manager")?;
    install(second, "shoal")?;
    wait_healthy(cluster)?;

    // While h3 is old, level 2 is rejected under a new leader and under an old one.
    make_leader(cluster, 1)?;
    assert_refused(first, "shoal cluster upgrade --finish", "manager h3 runs 0.1.0")?;
    assert_refused(first, DEPLOY_NEWER, "shoal cluster upgrade --finish")?;
    assert_refused(
        first,
        "shoal volume move --to h4 shop_data",
        "shoal cluster upgrade --finish",
    )?;
    assert_refused(
        first,
        "shoal operator add ann --role viewer",
        "shoal cluster upgrade --finish",
    )?;
    first.sh("shoal node ls | grep 'h3 .* 0.1.0' && shoal version | tee /dev/stderr | grep 'h2 .*0.2.0'")?;
    // The old follower must apply the entries that a new leader writes for every kind of task change.
    first.sh(
        "shoal service create --name mixed --no-resolve-image --update-monitor 0s --replicas 4 shoal/idle:1 &&
         shoal service update --env-add A=1 --update-parallelism 0 mixed && shoal service rm mixed",
    )?;
    make_leader(cluster, 3)?;
    assert_refused(first, "shoal cluster upgrade --finish", "a manager is too old")?;
    assert_refused(first, DEPLOY_NEWER, "shoal cluster upgrade --finish")?;

    // The downgraded manager reads a log that the new build has written to.
    install(first, "old")?;
    wait_healthy(cluster)?;
    make_leader(cluster, 1)?;
    install(first, "shoal")?;
    wait_healthy(cluster)?;
    run_section(&cluster.bed, "upgrade.md", "Upgrade the other hosts")?;

    // Finishing the upgrade needs every manager to be reachable.
    third.sh("systemctl stop shoal-manager")?;
    first.wait_sh(
        "h3 to be unreachable",
        TIMEOUT,
        "shoal version | grep 'h3 .*unreachable'",
    )?;
    assert_refused(
        first,
        "shoal cluster upgrade --finish",
        "manager h3 is unreachable",
    )?;
    third.sh("systemctl start shoal-manager")?;
    first.wait_sh(
        "cluster status to suggest finishing the upgrade",
        TIMEOUT,
        "shoal cluster status 2>&1 | grep 'run `shoal cluster upgrade --finish`'",
    )?;
    // Release 0.1.0 does not read the write-ahead log, so it must not exist while a downgrade is possible.
    let has_wal = "test -e /var/lib/shoal/manager/log.wal";
    first.sh(&format!("! {has_wal}"))?;
    run_section(&cluster.bed, "upgrade.md", "Finish the upgrade")?;
    first.wait_sh("the write-ahead log to start", TIMEOUT, has_wal)?;
    assert_eq!(cluster.list("cluster status")?[0]["Level"], 2);
    first.sh("SHOAL_CREDENTIAL=$(shoal operator add ann --role viewer --credential) shoal operator whoami | grep viewer")?;
    Ok(())
}

/// A task from before the upgrade still reaches the plain Engine. Its replacement gets the Swarm API.
fn mounted_socket_changes_only_with_its_task(cluster: &Cluster) -> Result<()> {
    let get_services = || {
        let container = cluster
            .wait_running("shop_proxy", 1, TIMEOUT)?
            .remove(0)
            .container;
        let root = format!("/proc/$(docker inspect --format '{{{{.State.Pid}}}}' {container})/root");
        let curl = format!("curl -sS --unix-socket {root}/var/run/docker.sock http://api/services");
        cluster.bed.host(2).sh(&curl)
    };
    let from_engine = get_services()?;
    assert!(from_engine.contains("not a swarm manager"), "{from_engine}");
    cluster.ok("service update --force shop_proxy")?;
    let from_shoal = get_services()?;
    assert!(from_shoal.contains("shop_web"), "{from_shoal}");
    Ok(())
}

/// The old CLI and agent on h4 keep working. A task that needs level 2 avoids h4 until that host is upgraded.
fn old_programs_work_at_the_new_level(cluster: &Cluster) -> Result<()> {
    let (new, old) = (cluster.bed.host(1), cluster.bed.host(4));
    assert_eq!(old.sh("shoal --version")?, "shoal 0.1.0");
    new.sh(DEPLOY_NEWER)?;
    let placed = cluster.wait_running("newer_anywhere", 4, TIMEOUT)?;
    assert!(placed.iter().all(|running| running.host != 4), "{placed:?}");
    for host in [new, old] {
        host.wait_sh(
            "`shoal why` to report the required feature level",
            TIMEOUT,
            "shoal why newer_pinned.1 | grep 'requires feature level 2, which agent 0.1.0'",
        )?;
        host.sh("shoal service ps --no-trunc newer_pinned | grep 'agent older than level 2'")?;
    }
    old.sh("shoal service update --env-add FROM=old newer_anywhere")?;
    let settings =
        old.sh("shoal exec newer_anywhere.1 sh -c 'echo $FROM $(cat /proc/sys/kernel/domainname)'")?;
    assert_eq!(settings, "old shop.example");

    // The old agent is first the destination and then the source of a volume move. It then runs a task
    // created by the old CLI.
    new.sh("shoal volume move --remove-source --to h4 shop_data && shoal volume move --remove-source --to h1 shop_data")?;
    old.sh(
        "set -e; shoal cluster update --log-driver json-file --task-history-limit 4; shoal service scale shop_web=8
         shoal stack restart shop db; shoal run --no-resolve-image --constraint node.hostname==h4 shoal/idle:1 true
         for command in 'cluster status' 'node ls' 'node inspect h1' 'service ls' 'stack ps shop' 'stack ps newer' \
           'volume ls' 'network doctor' 'events --since 1h --until 0s' 'top --no-stream' 'service logs shop_web'; do
           shoal $command >/dev/null
         done",
    )?;

    install(old, "shoal")?;
    assert_eq!(cluster.wait_running("newer_pinned", 1, TIMEOUT)?[0].host, 4);
    Ok(())
}

/// At level 2, an old manager can neither start on a member's data nor join.
fn old_managers_are_refused(cluster: &Cluster) -> Result<()> {
    let (member, outsider) = (cluster.bed.host(3), cluster.bed.host(4));
    let run_old = "systemctl stop shoal-manager; timeout 60 old/bin/shoal-manager run";
    assert_refused(member, run_old, "has level 2, this build understands up to 1")?;
    member.sh("systemctl start shoal-manager")?;
    wait_healthy(cluster)?;

    let token = cluster.ok("cluster join-token manager --quiet")?;
    install(outsider, "old")?;
    let join = format!(
        "shoal-manager join {} --token {token}",
        cluster.bed.host(1).address()
    );
    assert_refused(outsider, &join, "the cluster is at level 2")
}

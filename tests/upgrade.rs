//! Upgrades a cluster of the previous release, built from git history, to this build under load. A cluster of the release
//! before that gets there in two steps.
//!
//! h1 to h3 are managers. h4 keeps the previous release's agent and CLI to the end.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use shoal_bed::{Bed, Engine, Host, Options, Result, image, package, run_checked, ssh, wait_for};
use shoal_tests::certificate;
use shoal_tests::cluster::{Cluster, RunningContainer};
use shoal_tests::guide::run_section;

const PREVIOUS: &str = "0.4.0";
const PREVIOUS_COMMIT: &str = "0760419d";
/// The commit of release 0.3.0.
const EARLIER_COMMIT: &str = "a1624fb2";
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The level of this build.
const LEVEL: u32 = 5;
const FINISH: &str = "shoal cluster upgrade --finish";
const TIMEOUT: Duration = Duration::from_secs(180);
const DEPLOY: &str = "shoal stack deploy --resolve-image never -c shop.yaml shop";
const DEPLOY_PLAIN: &str = "shoal stack deploy --resolve-image never -c plain.yaml plain";
const CURL: &str =
    "curl -sS --noproxy '*' --http1.1 --fail --fail-early --max-time 10 --rate 20/s -H 'Connection: close'";

const SHOP: &str = "\
services:
  web:
    image: shoal/web:1
    ports: ['8080:8000']
    x-shoal: {routes: ['shop.test:8000']}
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

/// A service with no health check and no update settings.
const PLAIN: &str = "\
services:
  web: {image: shoal/idle:1, command: [/bin/web], environment: {VERSION: '${V}'}, ports: ['8090:8000']}
";

/// Closes the port of [`PLAIN`] in a host's input hook.
const BLOCK_PLAIN: &str =
    "nft 'table inet wall { chain in { type filter hook input priority 0; tcp dport 8090 drop; }; }'";
const CREATE_WATCHER: &str = "service create --name watcher --no-resolve-image --update-monitor 0s \
    --mount type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock,readonly shoal/idle:1";

/// Services that may run anywhere, and keep `/data` in an anonymous volume and in a host path.
const KEPT: &str = "\
services:
  anonymous: {image: shoal/idle:1, volumes: [/data], deploy: {update_config: {monitor: 0s}}}
  path: {image: shoal/idle:1, volumes: ['/srv/kept:/data'], deploy: {update_config: {monitor: 0s}}}
";
const KEPT_SERVICES: [&str; 2] = ["kept_anonymous", "kept_path"];

#[test]
fn reaches_this_release_from_0_3_0_in_two_steps_without_downtime() -> Result<()> {
    let in_two_steps = |cluster: &Cluster| {
        let (first, worker) = (cluster.bed.host(1), cluster.bed.host(4));
        worker.sh("cp old/bin/shoal earlier-cli")?;
        package::unpack(first)?;
        let skipping = "shoal-package/bin/shoal cluster upgrade --package shoal.tar.gz h1";
        assert_refused(
            first,
            skipping,
            "upgrades only from level 4: first upgrade all hosts",
        )?;
        early_manager_hands_over_its_leadership(cluster)?;

        let previous = build(PREVIOUS_COMMIT)?;
        for host in cluster.bed.hosts() {
            host.put("/root/old.tar.gz", &previous)?;
            install(host, "old")?;
            wait_healthy(cluster)?;
            if host.number() == 3 {
                first.wait_sh("level 4", TIMEOUT, FINISH)?;
                assert_refused(first, skipping, "the agent on h4 is older than 0.4.0")?;
            }
        }
        for section in [
            "Upgrade the first manager",
            "Upgrade the other hosts",
            "Finish the upgrade",
        ] {
            run_section(&cluster.bed, "operate/upgrade.md", section)?;
        }
        Ok(())
    };
    let cluster = upgrade_under_load(EARLIER_COMMIT, in_two_steps)?;
    assert_eq!(cluster.list("cluster status")?[0]["Level"], LEVEL);
    assert_refused(
        cluster.bed.host(4),
        "./earlier-cli node ls",
        &format!("install Shoal {VERSION}"),
    )
}

/// This build, installed by hand beside managers of 0.3.0, must not raise the level.
fn early_manager_hands_over_its_leadership(cluster: &Cluster) -> Result<()> {
    let first = cluster.bed.host(1);
    install(first, "shoal")?;
    wait_healthy(cluster)?;
    let leader = cluster.leader()?;
    let third = cluster.bed.host(5 - leader);
    third.sh("systemctl stop shoal-manager")?;
    cluster.bed.host(leader).sh("systemctl restart shoal-manager")?;
    third.sh("systemctl start shoal-manager")?;
    first.wait_sh(
        "the error",
        TIMEOUT,
        "journalctl -u shoal-manager | grep 'cannot lead a cluster of level 3'",
    )?;
    wait_healthy(cluster)?;
    assert_eq!(cluster.list("cluster status")?[0]["Level"], 3);
    Ok(())
}

#[test]
fn upgrades_from_0_4_0_without_downtime() -> Result<()> {
    let with_plain_service = |cluster: &Cluster| {
        deploy_plain(cluster, 1)?;
        let before = cluster.wait_running("plain_web", 1, TIMEOUT)?;
        write_kept_data(cluster)?;
        cluster.bed.host(2).sh(BLOCK_PLAIN)?;
        cluster.ok(CREATE_WATCHER)?;
        upgrade(cluster)?;
        deploy_plain(cluster, 1)?;
        assert_eq!(cluster.running("plain_web"), before);
        Ok(())
    };
    let cluster = upgrade_under_load(PREVIOUS_COMMIT, with_plain_service)?;
    old_programs_work_at_the_new_level(&cluster)?;
    plain_service_is_updated_without_a_failed_request(&cluster)?;
    data_of_running_tasks_is_adopted(&cluster)?;
    nothing_is_closed_without_consent(&cluster)?;
    encryption_starts_without_a_failed_request(&cluster)?;
    old_managers_are_refused(&cluster)
}

#[test]
fn one_command_upgrades_0_4_0_over_ssh_without_downtime() -> Result<()> {
    let over_ssh = |cluster: &Cluster| {
        let workstation = ssh::set_up(&cluster.bed)?;
        package::unpack(workstation)?;
        let upgrade = "shoal-package/bin/shoal cluster upgrade";
        let output = workstation
            .exec_with_timeout(3 * TIMEOUT, &format!("{upgrade} --package shoal.tar.gz h1 h2 h3"))?;
        for expected in [
            &format!("replace {PREVIOUS} with {VERSION}"),
            "upgraded 3 hosts",
            "left out: h4",
            "upgrade --finish",
        ] {
            assert!(
                output.success() && output.text().contains(expected),
                "{expected}: {}",
                output.text()
            );
        }
        assert!(workstation.sh(upgrade)?.contains("not finished"));
        workstation.sh(&format!("{upgrade} --finish")).map(drop)
    };
    upgrade_under_load(PREVIOUS_COMMIT, over_ssh).map(drop)
}

/// Upgrades the managers of a cluster of the release at `commit`, and checks that no request, write or container suffers.
fn upgrade_under_load(commit: &str, upgrade: fn(&Cluster) -> Result<()>) -> Result<Cluster> {
    let cluster = old_cluster(commit)?;
    let before = containers(&cluster);
    let with_writes = || repeat_during(|number| write(&cluster, number), || upgrade(&cluster));
    let (requests, (writes, ())) = repeat_during(|_| send_requests(&cluster), with_writes)?;
    println!("{requests} batches of requests and {writes} writes, none failed");
    assert!(requests > 10 && writes > 10);
    assert_eq!(cluster.list("config ls")?.len(), writes);

    // The workstation's context is from the shared token.
    cluster.bed.host(4).sh("shoal operator whoami | grep context-")?;

    // Redeploying with the new and the old CLI replaces no container.
    for host in [1, 4] {
        cluster.bed.host(host).sh(DEPLOY)?;
    }
    assert_eq!(containers(&cluster), before);
    send_requests(&cluster)?;
    Ok(cluster)
}

/// Forms a cluster of the release at `commit` that serves the stack [`SHOP`]. h4 also acts as the workstation.
fn old_cluster(commit: &str) -> Result<Cluster> {
    let (old, new) = (
        build(commit)?,
        std::fs::read(package::tarball()?).expect("the package was built"),
    );
    let options = Options {
        engines: vec![Engine::V20],
        ..Options::under_load()
    };
    let bed = Bed::with(4, &options)?;
    image::load(bed.hosts())?;
    bed.on_all(|host| {
        host.put("/root/old.tar.gz", &old)?;
        host.put("/root/shoal.tar.gz", &new)?;
        host.put("/root/plain.yaml", PLAIN)?;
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
    certificate::issue(cluster.bed.dir(), "shop", "DNS:shop.test")?;
    let directory = cluster.bed.dir().display();
    cluster.ok(&format!(
        "cert add --cert {directory}/shop.pem --key {directory}/shop.key"
    ))?;
    workstation.exec_with_timeout(TIMEOUT, DEPLOY)?.ok()?;
    wait_for("every node to serve requests", TIMEOUT, || {
        send_requests(&cluster).map_err(|error| error.to_string())
    })?;
    Ok(cluster)
}

/// Returns the package of the release at `commit`.
fn build(commit: &str) -> Result<Vec<u8>> {
    let path = run_checked(
        concat!(env!("CARGO_MANIFEST_DIR"), "/compat/build-release"),
        &[commit],
    )?;
    Ok(std::fs::read(path.trim()).expect("the package was built"))
}

/// Installs `/root/PACKAGE.tar.gz`: `old` is the release, and `shoal` is this build.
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

/// Calls `action` with 0, 1, 2 and so on while `work` runs, and fails if a call fails. Returns the number of calls and
/// the result of `work`.
fn repeat_during<T>(
    action: impl Fn(usize) -> Result<()> + Send,
    work: impl FnOnce() -> Result<T>,
) -> Result<(usize, T)> {
    let stop = AtomicBool::new(false);
    let numbers = (0..).take_while(|_| !stop.load(Ordering::Relaxed));
    std::thread::scope(|scope| {
        let calls = scope.spawn(|| {
            numbers
                .map(action)
                .try_fold(0, |count, result| result.map(|()| count + 1))
        });
        // The scope waits for the loop, so a panic must stop it too.
        let result = std::panic::catch_unwind(AssertUnwindSafe(work));
        stop.store(true, Ordering::Relaxed);
        let calls = calls.join().expect("the action does not panic");
        let value = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok((calls?, value))
    })
}

/// Returns the command that sends five requests to a published port of each node.
fn requests_to_port(cluster: &Cluster, port: u16) -> String {
    let addresses: Vec<_> = cluster.bed.hosts().iter().map(Host::address).collect();
    format!("{CURL} 'http://{{{}}}:{port}/?[1-5]'", addresses.join(","))
}

/// Sends five requests to the published port of each node, and five to its route, each on a new connection. The latter
/// are POST requests, which the proxy cannot repeat.
fn send_requests(cluster: &Cluster) -> Result<()> {
    let mut commands = vec![requests_to_port(cluster, 8080)];
    let directory = cluster.bed.dir().display();
    commands.extend(cluster.bed.hosts().iter().map(Host::address).map(|address| {
            format!("{CURL} -d '' --cacert {directory}/ca.pem --connect-to ::{address}: 'https://shop.test/cgi-bin/index.cgi?[1-5]'")
        }));
    cluster.bed.at_switch(&commands.join(" && "))?.ok().map(drop)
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

/// Checks that the leader `from` hands over to `to` in one election. The third manager is down, so `to` needs the
/// vote that `from` casts before it exits. A vote that is refused at first would cost a second term.
fn hand_over(cluster: &Cluster, from: usize, to: usize) -> Result<()> {
    let [leader, successor, third] = [from, to, 6 - from - to].map(|number| cluster.bed.host(number));
    let metrics = "curl -sf http://127.0.0.1:4601/metrics";
    make_leader(cluster, from)?;
    third.sh("systemctl stop shoal-manager")?;
    leader.wait_sh(
        "the third manager to be unreachable",
        TIMEOUT,
        "shoal node ls | grep unreachable",
    )?;
    let term = leader.sh(&format!("{metrics} | sed -n 's/^shoal_raft_term //p'"))?;
    let run = leader.sh("systemctl show --property InvocationID --value shoal-manager")?;
    leader.sh("systemctl restart shoal-manager")?;
    third.sh("systemctl start shoal-manager")?;
    let logged = format!("journalctl _SYSTEMD_INVOCATION_ID={run} | grep 'transferred leadership'");
    leader.wait_sh("the leader to log the transfer", TIMEOUT, &logged)?;
    wait_healthy(cluster)?;
    assert_eq!(cluster.leader()?, to);
    let next_term = format!("{metrics} | grep -x \"shoal_raft_term $(({term} + 1))\"");
    successor.wait_sh("the next term", TIMEOUT, &next_term).map(drop)
}

fn assert_refused(host: &Host, command: &str, message: &str) -> Result<()> {
    let output = host.expect_failure(command)?;
    assert!(output.contains(message), "`{command}`: {output}");
    Ok(())
}

/// Upgrades h1 to h3 as the guide describes, checking the mixed versions on the way, and raises the level.
fn upgrade(cluster: &Cluster) -> Result<()> {
    let [first, second, third] = [1, 2, 3].map(|number| cluster.bed.host(number));
    run_section(&cluster.bed, "operate/upgrade.md", "Upgrade the first manager")?;
    install(second, "shoal")?;
    wait_healthy(cluster)?;

    // While h3 is old, the new level is rejected under a new leader and under an old one.
    make_leader(cluster, 1)?;
    assert_refused(first, FINISH, &format!("manager h3 runs {PREVIOUS}"))?;
    first.sh(&format!(
        "shoal node ls | grep ' h3 .* {PREVIOUS}' && shoal version | tee /dev/stderr | grep 'h2 .*{VERSION}'"
    ))?;
    // The old follower must apply the entries that a new leader writes for every kind of task change.
    first.sh(
        "shoal service create --name mixed --no-resolve-image --update-monitor 0s --replicas 4 shoal/idle:1 &&
         shoal service update --env-add A=1 --label-add a=1 --update-parallelism 0 mixed && shoal service rm mixed",
    )?;
    hand_over(cluster, 1, 3)?;
    let refusal = format!("is too old for level {LEVEL}");
    assert_refused(first, FINISH, &refusal)?;
    hand_over(cluster, 3, 2)?;

    // The downgraded manager reads a log that the new build has written to.
    install(first, "old")?;
    wait_healthy(cluster)?;
    make_leader(cluster, 1)?;
    install(first, "shoal")?;
    wait_healthy(cluster)?;
    run_section(&cluster.bed, "operate/upgrade.md", "Upgrade the other hosts")?;

    // A deploy of the unchanged file needs nothing of the new level.
    first.sh(DEPLOY)?;
    // The restart would lose the anonymous volume. Its node's agent may still be reconnecting.
    let restart = "shoal stack restart kept 2>&1 | grep 'anonymous volume.*upgrade --finish'";
    first.wait_sh("the restart to be refused", TIMEOUT, restart)?;

    // Finishing the upgrade needs every manager to be reachable.
    third.sh("systemctl stop shoal-manager")?;
    first.wait_sh(
        "h3 to be unreachable",
        TIMEOUT,
        "shoal version | grep 'h3 .*unreachable'",
    )?;
    assert_refused(first, FINISH, "manager h3 is unreachable")?;
    third.sh("systemctl start shoal-manager")?;
    first.wait_sh(
        "cluster status to suggest finishing the upgrade",
        TIMEOUT,
        "shoal cluster status 2>&1 | grep 'run `shoal cluster upgrade --finish`'",
    )?;
    run_section(&cluster.bed, "operate/upgrade.md", "Finish the upgrade")?;
    assert_eq!(cluster.list("cluster status")?[0]["Level"], LEVEL);
    first.sh("SHOAL_CREDENTIAL=$(shoal operator add ann --role viewer --credential) shoal operator whoami | grep viewer")?;
    Ok(())
}

/// The port of [`PLAIN`] has served past the firewall of h2 so far, and `watcher` could write through its socket.
fn nothing_is_closed_without_consent(cluster: &Cluster) -> Result<()> {
    let first = cluster.bed.host(1);
    let request = format!(
        "curl -fsS --noproxy '*' -m 2 http://{}:8090/",
        cluster.bed.host(2).address()
    );
    first.sh(&request)?;
    first.sh("shoal network doctor | grep 'port 8090/tcp is open to everyone, past the firewall of h2'")?;
    cluster.ok("cluster update --bypass-firewall-rm 8090")?;
    first.wait_sh("the port to close", TIMEOUT, &format!("! {request}"))?;

    cluster.ok("service update --env-add A=1 watcher")?;
    assert!(!cluster.ok("service inspect watcher")?.contains("limited"));
    Ok(())
}

/// Every agent is new by now, but the network and its tasks are from the release.
fn encryption_starts_without_a_failed_request(cluster: &Cluster) -> Result<()> {
    const IS_ENCRYPTING: &str = "nft list set ip shoal sealed_hosts";
    let wait_on_all = |command: &str| {
        cluster
            .bed
            .on_all(|host| host.wait_sh("the switch", TIMEOUT, command).map(drop))
    };
    cluster.wait_ready(4)?;
    let before = cluster.running("shop_web");
    let switch = || {
        cluster.ok("cluster update --encryption all")?;
        wait_on_all(IS_ENCRYPTING)?;
        send_requests(cluster)
    };
    let (batches, ()) = repeat_during(|_| send_requests(cluster), switch)?;
    println!("{batches} batches of requests during the switch to encryption, none failed");
    assert_eq!(cluster.running("shop_web"), before);

    // h4 returns to the release later, and that agent cannot encrypt all traffic.
    cluster.ok("cluster update --encryption auto")?;
    wait_on_all(&format!("! {IS_ENCRYPTING}"))?;
    Ok(())
}

/// Deploys a version of [`PLAIN`] with the CLI that h1 has at the time.
fn deploy_plain(cluster: &Cluster, version: u32) -> Result<()> {
    let command = format!("V={version} {DEPLOY_PLAIN}");
    cluster
        .bed
        .host(1)
        .exec_with_timeout(TIMEOUT, &command)?
        .ok()
        .map(drop)
}

/// Deploys [`KEPT`] with the release, and writes a file in each service.
fn write_kept_data(cluster: &Cluster) -> Result<()> {
    cluster.bed.on_all(|host| host.sh("mkdir /srv/kept").map(drop))?;
    let host = cluster.bed.host(1);
    host.put("/root/kept.yaml", KEPT)?;
    host.exec_with_timeout(
        TIMEOUT,
        "shoal stack deploy --resolve-image never -c kept.yaml kept",
    )?
    .ok()?;
    for service in KEPT_SERVICES {
        host.sh(&format!("shoal exec {service} sh -c 'echo rows >/data/file'"))?;
    }
    Ok(())
}

/// The tasks that the release started leave their files to the next ones, on the same nodes.
fn data_of_running_tasks_is_adopted(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let listed = "shoal volume ls | grep kept_anonymous:/data && shoal volume ls | grep kept:/srv/kept";
    host.wait_sh("the records of the data", TIMEOUT, listed)?;
    let before = KEPT_SERVICES.map(|service| cluster.running(service).remove(0));
    host.exec_with_timeout(TIMEOUT, "shoal stack restart kept")?
        .ok()?;
    for (service, old) in KEPT_SERVICES.into_iter().zip(before) {
        let new = cluster.wait_running(service, 1, TIMEOUT)?.remove(0);
        assert!(
            new.host == old.host && new.container != old.container,
            "{old:?} became {new:?}"
        );
        assert_eq!(host.sh(&format!("shoal exec {service} cat /data/file"))?, "rows");
    }
    Ok(())
}

/// The default update order also protects a task that the release started.
fn plain_service_is_updated_without_a_failed_request(cluster: &Cluster) -> Result<()> {
    let request = || cluster.bed.at_switch(&requests_to_port(cluster, 8090))?.ok();
    cluster.wait_ready(4)?;
    let (batches, ()) = repeat_during(|_| request().map(drop), || deploy_plain(cluster, 2))?;
    assert!(batches > 1);
    let responses = request()?;
    assert_eq!(responses.matches("version 2").count(), 20, "{responses}");
    Ok(())
}

/// The old CLI and agent on h4 keep working. Upgrades that host at the end.
fn old_programs_work_at_the_new_level(cluster: &Cluster) -> Result<()> {
    let (new, old) = (cluster.bed.host(1), cluster.bed.host(4));
    assert_eq!(old.sh("shoal --version")?, format!("shoal {PREVIOUS}"));
    // The old agent is first the destination and then the source of a volume move. It then runs a task created by the old CLI.
    new.sh(
        "set -e; shoal volume move --to h4 shop_data; shoal volume rm --force --node h1 shop_data
         shoal volume move --to h1 shop_data; shoal volume rm --force --node h4 shop_data",
    )?;
    old.sh(
        "set -e; shoal cluster update --log-driver json-file --task-history-limit 4; shoal service scale shop_web=8
         shoal stack restart shop db; shoal run --no-resolve-image --constraint node.hostname==h4 shoal/idle:1 true
         for command in 'cluster status' 'node ls' 'node inspect h1' 'service ls' 'stack ps shop' \
           'volume ls' 'network doctor' 'events --since 1h --until 0s' 'top --no-stream' 'service logs shop_web'; do
           shoal $command >/dev/null
         done",
    )?;
    assert_refused(
        new,
        "shoal cluster update --encryption all",
        "upgrade the agent on h4",
    )?;
    cluster.ok("cluster update --encryption auto")?;

    install(old, "shoal")
}

/// At the new level, an old manager can neither start on a member's data nor join.
fn old_managers_are_refused(cluster: &Cluster) -> Result<()> {
    let (member, outsider) = (cluster.bed.host(3), cluster.bed.host(4));
    let run_old = "systemctl stop shoal-manager; timeout 60 old/bin/shoal-manager run";
    let refusal = format!("has level {LEVEL}, but this build supports up to {}", LEVEL - 1);
    assert_refused(member, run_old, &refusal)?;
    member.sh("systemctl start shoal-manager")?;
    wait_healthy(cluster)?;

    let token = cluster.ok("cluster join-token manager --quiet")?;
    install(outsider, "old")?;
    let join = format!(
        "shoal-manager join {} --token {token}",
        cluster.bed.host(1).address()
    );
    assert_refused(outsider, &join, &format!("the cluster is at level {LEVEL}"))
}

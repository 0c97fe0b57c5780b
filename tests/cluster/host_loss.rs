//! Each of three hosts loses its power, and is then rebooted, while the registry is down and a client sends requests.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use shoal_bed::registry::{Access, Registry};
use shoal_bed::{Bed, Engine, Host, Result, image, ssh, wait_for};

use crate::setup::{assert_output, bed_with_workstation, shoal, workstation};

const TIMEOUT: Duration = Duration::from_secs(400);
const REQUEST_INTERVAL: Duration = Duration::from_millis(300);
const WEB_PORT: u16 = 8001;
const SINGLE_PORT: u16 = 8002;
const PAIR_PORT: u16 = 8003;
const SLOW_PORT: u16 = 8004;

const SHOP: &str = r#"
x-quick: &quick {healthcheck: {interval: 5s}}
services:
  web: {<<: *quick, image: "$REGISTRY/shoal/web:1", ports: ["8001:8000"], deploy: {replicas: 3}}
  single: {<<: *quick, image: "$REGISTRY/shoal/web:2", ports: ["8002:8000"], x-shoal: {priority: 100}}
  pair: {<<: *quick, image: "$REGISTRY/shoal/web:1", ports: ["8003:8000"], deploy: {replicas: 2}}
  slow:
    image: $REGISTRY/shoal/web:1
    command: sh -c 'sleep 20; exec /bin/web'
    healthcheck: {interval: 2s, start_period: 120s}
    ports: ["8004:8000"]
    deploy: {replicas: 0, placement: {max_replicas_per_node: 1, constraints: [node.hostname != h1]}}
  db: {image: "$REGISTRY/shoal/idle:1", volumes: ["data:/data"]}
  standby: {image: "$REGISTRY/shoal/idle:1", x-shoal: {placement: {apart_from: [db]}}}
volumes: {data: {}}
"#;

shoal_tests::scenarios!(
    shop: Bed,
    deployed,
    [
        services_return_and_spread_after_each_power_cut,
        reboots_continue_after_an_interruption_and_fail_no_request,
        second_reboot_waits_for_a_slow_replica_and_keeps_a_new_availability,
        password_is_asked_visibly_once_before_a_reboot_and_once_after_it,
        node_returns_without_a_prompt_if_another_manager_is_listed,
    ]
);

fn nodes(bed: &Bed) -> &[Host] {
    &bed.hosts()[..3]
}

/// Deploys the stack, waits for the spare images, and stops the registry.
fn deployed() -> Result<Bed> {
    let bed = bed_with_workstation(&[Engine::V28, Engine::V26, Engine::V28])?;
    shoal(&bed, "cluster create --name prod h1 h2 h3")?.ok()?;
    shoal(&bed, "cluster update --rebalance-after 10s --ack-timeout 20s")?.ok()?;
    let registry = Registry::start(&bed, 5000, Access::Open)?;
    image::load(&bed.hosts()[..1])?;
    for image in ["shoal/web:1", "shoal/web:2", "shoal/idle:1"] {
        registry.push(bed.host(1), image)?;
        bed.host(1).sh(&format!("docker rmi {image}"))?;
    }
    workstation(&bed).put("/root/shop.yaml", SHOP.replace("$REGISTRY", registry.address()))?;
    shoal(&bed, "stack deploy -c shop.yaml shop")?.ok()?;
    let image = nodes(&bed)[hosts_of(&bed, "single")[0] - 1]
        .sh("docker inspect -f '{{.Config.Image}}' $(docker ps -qf name=single)")?;
    let spare = format!(
        "docker images | grep shoal-sha256-{}",
        image.rsplit(':').next().unwrap_or_default()
    );
    wait_for("a spare of the single replica's image", TIMEOUT, || {
        let has_spare = nodes(&bed).iter().any(|host| host.sh(&spare).is_ok());
        has_spare.then_some(()).ok_or(String::new())
    })?;
    drop(registry);
    Ok(bed)
}

/// Returns the host number of each running container of a service.
fn hosts_of(bed: &Bed, service: &str) -> Vec<usize> {
    let containers = |host: &Host| {
        let ids = host
            .sh(&format!("docker ps -q -f name=shop_{service}"))
            .unwrap_or_default();
        vec![host.number(); ids.lines().count()]
    };
    nodes(bed)
        .iter()
        .filter(|host| host.is_on())
        .flat_map(containers)
        .collect()
}

fn responds(bed: &Bed, host: &Host, port: u16) -> bool {
    let curl = format!(
        "curl -fsS --connect-timeout 3 -m 20 --noproxy '*' {}:{port}",
        host.address()
    );
    bed.at_switch(&curl).is_ok_and(|output| output.success())
}

/// Waits until every service without a volume has all its replicas, on as many hosts as possible.
fn wait_until_whole(bed: &Bed) -> Result<()> {
    wait_for("all replicas", TIMEOUT, || {
        let up: Vec<_> = nodes(bed).iter().filter(|host| host.is_on()).collect();
        for (service, replicas) in [("web", 3), ("single", 1), ("pair", 2), ("standby", 1)] {
            let hosts = hosts_of(bed, service);
            if hosts.len() != replicas || BTreeSet::from_iter(&hosts).len() != replicas.min(up.len()) {
                return Err(format!("{service} runs on {hosts:?}"));
            }
        }
        let ports = [WEB_PORT, SINGLE_PORT, PAIR_PORT];
        let serves = |host: &&Host| ports.iter().all(|port| responds(bed, host, *port));
        up.iter()
            .all(serves)
            .then_some(())
            .ok_or("a port does not respond".to_owned())
    })?;
    assert_ne!(hosts_of(bed, "standby"), hosts_of(bed, "db"));
    Ok(())
}

/// Runs `action` while a client requests `port` at each node. Returns, for each round of requests, the nodes that failed.
fn under_requests(bed: &Bed, port: u16, action: impl FnOnce() -> Result<()>) -> Result<Vec<Vec<usize>>> {
    thread::scope(|scope| {
        let (stop_on_drop, stop) = mpsc::channel::<()>();
        let client = scope.spawn(move || {
            let mut rounds = Vec::new();
            while stop.recv_timeout(REQUEST_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                let failed = nodes(bed)
                    .iter()
                    .filter(|host| !(host.is_on() && responds(bed, host, port)));
                rounds.push(failed.map(Host::number).collect());
            }
            rounds
        });
        action()?;
        drop(stop_on_drop);
        Ok(client.join().expect("the client does not panic"))
    })
}

fn services_return_and_spread_after_each_power_cut(bed: &Bed) -> Result<()> {
    assert_output(
        &shoal(bed, "cluster status")?,
        0,
        &["shop_db", "its volume shop_data is there"],
    );
    for host in nodes(bed) {
        let rounds = under_requests(bed, WEB_PORT, || {
            host.power_off()?;
            wait_until_whole(bed)?;
            host.boot()?;
            wait_until_whole(bed)
        })?;
        // Until the node is marked down, the others still send it some connections.
        let is_down = |rounds: &[Vec<usize>]| rounds.iter().all(|failed| failed.len() == 3);
        assert!(!rounds.windows(5).any(is_down), "{rounds:?}");
    }
    Ok(())
}

fn reboots_continue_after_an_interruption_and_fail_no_request(bed: &Bed) -> Result<()> {
    let boot_ids = || -> Result<BTreeSet<_>> {
        nodes(bed)
            .iter()
            .map(|host| host.sh("cat /proc/sys/kernel/random/boot_id"))
            .collect()
    };
    workstation(bed).wait_sh("a healthy cluster", TIMEOUT, "shoal node reboot --all --dry-run")?;
    let before = boot_ids()?;
    assert_output(
        &shoal(bed, "node reboot --all --if-required")?,
        0,
        &["nothing to do"],
    );
    assert_output(
        &shoal(bed, "node reboot h1=h2")?,
        1,
        &["it is not the host of node h1"],
    );
    let refused = shoal(bed, "node reboot --all")?;
    assert!(
        !refused.success() && refused.text().contains("shop_db.1 cannot leave"),
        "{}",
        refused.text()
    );
    shoal(bed, "node update --label-add shoal.reboot=drained:active:0: h2")?.ok()?;
    assert_output(
        &shoal(bed, "node reboot --force h3")?,
        1,
        &[
            "the reboot of h2 is unfinished",
            "--availability active --label-rm shoal.reboot h2`",
        ],
    );
    shoal(bed, "node update --label-rm shoal.reboot h2")?.ok()?;
    assert_eq!(boot_ids()?, before);

    let rounds = under_requests(bed, PAIR_PORT, || {
        let interrupted = ": >run; shoal node reboot --all --force >run 2>&1 & \
            until grep -q 'waiting for its daemons' run; do kill -0 $! || { cat run; exit 1; }; sleep 0.1; done; kill -KILL $!";
        workstation(bed).exec_with_timeout(TIMEOUT, interrupted)?.ok()?;
        assert_output(
            &shoal(bed, "node reboot --all --force")?,
            0,
            &["return to service", "rebooted 3 hosts"],
        );
        Ok(())
    })?;
    assert!(boot_ids()?.is_disjoint(&before));
    // Each node fails only in one stretch of time, which is its own reboot.
    let mut failed = rounds.concat();
    failed.dedup();
    assert_eq!(failed.len(), 3, "{rounds:?}");
    let plans = "node inspect -f '{{.Spec.Availability}} {{len .Spec.Labels}}' h1 h2 h3";
    assert_eq!(shoal(bed, plans)?.ok()?, ["active 0"; 3].join("\n"));
    wait_until_whole(bed)
}

/// Neither replica can leave its host.
fn second_reboot_waits_for_a_slow_replica_and_keeps_a_new_availability(bed: &Bed) -> Result<()> {
    shoal(bed, "service scale shop_slow=2")?.ok()?;
    let plan = shoal(bed, "node reboot h2 h3 --dry-run")?.ok()?;
    let last_row = plan.lines().last().unwrap_or_default();
    let second = last_row.split(' ').next().unwrap_or_default();
    shoal(bed, &format!("node update --availability pause {second}"))?.ok()?;
    let rounds = under_requests(bed, SLOW_PORT, || {
        let activate_meanwhile = format!(
            ": >run; shoal node reboot h2 h3 --force --timeout 3m >run 2>&1 & \
             until grep -q ': draining' run; do kill -0 $! || {{ cat run; exit 1; }}; sleep 0.1; done; \
             shoal node update --availability active {second}; wait $! || {{ cat run; exit 1; }}"
        );
        workstation(bed)
            .exec_with_timeout(TIMEOUT, &activate_meanwhile)?
            .ok()
            .map(drop)
    })?;
    let availability = shoal(
        bed,
        &format!("node inspect -f '{{{{.Spec.Availability}}}}' {second}"),
    )?;
    assert_eq!(availability.ok()?, "active");
    assert!(!rounds.concat().contains(&1), "{rounds:?}");
    shoal(bed, "service scale shop_slow=0")?.ok().map(drop)
}

/// Returns a script that runs `command` on a terminal, and answers its first two password prompts.
fn with_two_passwords(command: &str) -> String {
    format!(
        "rm -f screen; for n in 1 2; do \
         timeout 200 sh -c \"until [ \\$(cat screen | grep -c password:) -ge $n ]; do sleep 0.2; done; sleep 1\"; \
         echo 'open sesame'; done | TERM=xterm script -qfec '{command}' screen"
    )
}

/// The connection to the cluster starts at the rebooted host. The command's output is not on the terminal.
fn node_returns_without_a_prompt_if_another_manager_is_listed(bed: &Bed) -> Result<()> {
    for host in [bed.host(2), bed.host(3)] {
        ssh::add_user(host, "ops", "NOPASSWD: ALL")?;
        host.sh("echo 'ops:open sesame' | chpasswd && mv /home/ops/.ssh /home/ops/keys")?;
    }
    workstation(bed).wait_sh("a healthy cluster", TIMEOUT, "shoal node reboot h2 --dry-run")?;
    let typed =
        with_two_passwords("shoal --host ssh://ops@h3,ssh://ops@h2 node reboot --force h2=ops@h2 2>&1 | cat");
    let output = workstation(bed).exec_with_timeout(TIMEOUT, &typed);
    // The context has saved this login.
    bed.host(2).sh("mv /home/ops/keys /home/ops/.ssh")?;
    let screen = output?.text();
    let (before, after) = screen.split_once(": draining").unwrap_or_default();
    let prompts = Vec::from_iter(before.lines().filter(|line| line.contains("password:")));
    assert!(
        matches!(prompts[..], [first, second] if first.contains("ops@h2") && second.contains("ops@h3")),
        "{screen}"
    );
    assert!(
        after.contains("rebooted 1 host") && !after.contains("password:"),
        "{screen}"
    );
    Ok(())
}

/// The only connection to the cluster goes through the rebooted host.
fn password_is_asked_visibly_once_before_a_reboot_and_once_after_it(bed: &Bed) -> Result<()> {
    let host = bed.host(3);
    ssh::add_user(host, "eve", "NOPASSWD: ALL")?;
    host.sh("echo 'eve:open sesame' | chpasswd && mv /home/eve/.ssh /home/eve/keys")?;
    workstation(bed).wait_sh("a healthy cluster", TIMEOUT, "shoal node reboot h3 --dry-run")?;
    let typed = with_two_passwords("shoal --host ssh://eve@h3 node reboot --force h3=eve@h3");
    let output = workstation(bed).exec_with_timeout(TIMEOUT, &typed);
    // The context has saved this login.
    host.sh("mv /home/eve/keys /home/eve/.ssh")?;
    let output = output?;
    assert_output(&output, 0, &["rebooted 1 host"]);
    // A spinner would be drawn between a prompt and the end of its line.
    let screen = output.text();
    let is_intact = |line: &&str| line.trim_end().ends_with("password:");
    let (prompts, intact) = (
        screen.matches("password:").count(),
        screen.lines().filter(is_intact).count(),
    );
    assert_eq!((prompts, intact), (2, 2), "{screen}");
    assert!(!screen.contains("stays drained"), "{screen}");
    Ok(())
}

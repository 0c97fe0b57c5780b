//! Follows one cluster from an interrupted `cluster create` to an upgrade.
//!
//! h2 has no Engine, and a user with sudo. h3 is behind a jump host, and has a second address. h4 is added later. Port
//! 4600 is closed to the workstation, h5.

use std::time::Duration;

use shoal_bed::{Bed, Engine, Result, image, package, ssh};

use super::{SETUP_TIMEOUT, assert_output, bed_with_workstation, shoal, workstation};

const TIMEOUT: Duration = Duration::from_secs(120);
const CREATE: &str =
    "cluster create --name prod --admin ann --overlay-subnet 172.24.0.0/16 h1 bob@h2 hidden=10.99.0.113";
/// Matches a token, but not itself.
const TOKEN: &str = "SHOAL-[1]-";

shoal_tests::scenarios!(
    cluster: Bed,
    created,
    [
        create_follows_its_options_and_leaks_no_token,
        second_run_changes_nothing,
        context_outlives_a_manager_and_keeps_the_role,
        node_add_joins_a_host_also_after_its_removal,
        upgrade_stops_at_a_broken_host_and_then_continues,
    ]
);

/// Creates the cluster with runs that are killed at each step, and a last one that finishes.
fn created() -> Result<Bed> {
    let bed = bed_with_workstation(&[Engine::V26, Engine::Absent, Engine::V20, Engine::V28])?;
    let workstation = workstation(&bed);
    ssh::add_user(bed.host(2), "bob", "NOPASSWD: ALL")?;
    bed.host(3).sh("ip address add 10.99.0.113/24 dev eth0")?;
    workstation.put(
        "/root/.ssh/config",
        "Host hidden\n  HostName 10.99.0.13\n  ProxyJump h4\n",
    )?;
    workstation.sh("ip rule add ipproto 6 dport 4600 prohibit && ip route add prohibit 10.99.0.13")?;
    let sampler = format!(
        "while sleep 0.2; do grep -ah '{TOKEN}' /proc/[0-9]*/cmdline 2>/dev/null; done >/root/leaked"
    );
    bed.on_all(|host| {
        host.sh(&format!(
            "systemd-run --unit sampler --property RuntimeMaxSec=1500 sh -c \"{sampler}\""
        ))
        .map(drop)
    })?;

    // apt holds its lock while it waits for the answer.
    bed.host(2)
        .sh("systemd-run sh -c '(sleep 30; echo n) | apt-get remove sudo'")?;
    for (step, signal) in [
        ("h2: installing the Docker", "KILL"),
        ("h2: installing Shoal", "INT"),
        ("adding the admin", "KILL"),
        ("hidden: joining", "KILL"),
    ] {
        // A shell starts background jobs with SIGINT ignored.
        let interrupt = format!(
            ": >run; setsid env --default-signal shoal {CREATE} >run 2>&1 & until grep -q '{step}' run; do kill -0 $! || {{ cat run; exit 1; }}; \
             sleep 0.05; done; sleep 0.2; kill -{signal} -$!; wait $!; cat run | tee -a runs"
        );
        let printed = workstation.exec_with_timeout(SETUP_TIMEOUT, &interrupt)?.ok()?;
        assert!(
            signal == "KILL" || printed.contains("interrupted; the same command continues"),
            "{printed}"
        );
    }
    let output = shoal(&bed, CREATE)?;
    assert_output(
        &output,
        0,
        &["3 nodes with 3 managers", "context prod is current"],
    );
    workstation.put("/root/last-run", output.text())?;
    bed.on_all(|host| host.sh("systemctl stop sampler").map(drop))?;
    Ok(bed)
}

/// Returns a text that changes when a daemon or a container of the first three hosts restarts.
fn processes(bed: &Bed) -> Result<Vec<String>> {
    let list = "systemctl show --property InvocationID shoal-agent shoal-manager docker; docker ps --quiet";
    bed.hosts()[..3].iter().map(|host| host.sh(list)).collect()
}

fn create_follows_its_options_and_leaks_no_token(bed: &Bed) -> Result<()> {
    let nodes = shoal(
        bed,
        "node inspect -f '{{.Status.State}} {{.Status.Addr}} {{.ManagerStatus.Addr}}' h2 h3",
    )?
    .ok()?;
    assert_eq!(
        nodes,
        "ready 10.99.0.12 10.99.0.12:4600\nready 10.99.0.113 10.99.0.113:4600"
    );
    assert_output(&shoal(bed, "cluster inspect")?, 0, &["172.24.0.0/16"]);
    assert_eq!(
        shoal(bed, "operator ls --format '{{.Name}} {{.Role}}'")?.ok()?,
        "ann admin"
    );
    assert_eq!(
        bed.host(2).sh("docker info --format '{{.LiveRestoreEnabled}}'")?,
        "true"
    );
    bed.on_all(|host| {
        let found = host.sh(&format!(
            "journalctl --sync; (cat leaked runs last-run; journalctl) 2>&1 | grep -a '{TOKEN}' || true"
        ))?;
        assert_eq!(found, "", "{}", host.name());
        host.wait_sh(
            "the staging directories to be deleted",
            TIMEOUT,
            "test -e leaked && ! ls -d /var/tmp/shoal-setup.*",
        )
        .map(drop)
    })
}

fn second_run_changes_nothing(bed: &Bed) -> Result<()> {
    let snapshot = || Ok((processes(bed)?, shoal(bed, "audit")?.ok()?.lines().count()));
    let before: Result<_> = snapshot();
    assert_output(
        &shoal(bed, CREATE)?,
        0,
        &["none: already a node", "nothing to change"],
    );
    assert_eq!(snapshot()?, before?);
    assert_output(
        &shoal(bed, "cluster create --name prod h4")?,
        1,
        &["context prod is for a cluster to which h4 does not belong"],
    );
    Ok(())
}

fn context_outlives_a_manager_and_keeps_the_role(bed: &Bed) -> Result<()> {
    let managers =
        "context ls --format '{{.Name}} {{.Managers}}' | grep ^prod | cut -c 6- | tr , '\\n' | sort | xargs";
    assert_eq!(shoal(bed, managers)?.ok()?, "ssh://bob@h2 ssh://h1 ssh://hidden");
    assert_output(&shoal(bed, "--host 10.99.0.11 node ls")?, 6, &["cannot connect"]);

    // The login needs no privilege, and gives none.
    ssh::add_user(bed.host(3), "guest", "")?;
    shoal(
        bed,
        "operator add eve --role viewer -q | shoal context create eve --manager ssh://guest@hidden --token -",
    )?
    .ok()?;
    assert_output(&shoal(bed, "--context eve operator whoami")?, 0, &["viewer"]);
    assert_output(
        &shoal(bed, "--context eve network create denied")?,
        9,
        &["viewer"],
    );
    for command in [
        "node add h4".to_owned(),
        format!("cluster upgrade --package {}", package::shared_tarball(bed)?),
    ] {
        assert_output(
            &shoal(bed, &format!("--context eve {command}"))?,
            9,
            &["needs the admin role"],
        );
    }
    let from_ci = "SHOAL_CREDENTIAL=$(shoal operator add ci --role deployer --credential -q) shoal --host ssh://h4/10.99.0.12 operator whoami";
    assert_output(&workstation(bed).exec(from_ci)?, 0, &["deployer"]);

    shoal(bed, "context update eve --manager ssh://h1")?.ok()?;
    bed.host(1).power_off()?;
    workstation(bed).wait_sh(
        "a command without h1",
        TIMEOUT,
        "shoal cluster status | grep '2 of 3 reachable'",
    )?;
    assert_output(
        &shoal(bed, "--context eve node ls")?,
        6,
        &[
            "cannot connect to ssh://h1: ssh: connect to host",
            "shoal context update",
        ],
    );
    shoal(
        bed,
        "context update eve --manager ssh://h1,ssh://bob@h2 && shoal --context eve node ls",
    )?
    .ok()?;
    let from_ci = "SHOAL_CREDENTIAL=$(shoal operator add runner --role deployer --credential -q) \
        SHOAL_HOST=ssh://h4/10.99.0.11,ssh://h4/10.99.0.12 shoal operator whoami";
    assert_output(&workstation(bed).exec(from_ci)?, 0, &["deployer"]);
    let upgrade = format!(
        "cluster upgrade --package {} bob@h2",
        package::shared_tarball(bed)?
    );
    assert_output(
        &shoal(bed, &upgrade)?,
        1,
        &["nothing was changed", "manager h1 is unreachable"],
    );
    assert_output(&shoal(bed, "node add --dry-run h4")?, 0, &["worker"]);
    bed.host(1).boot()?;
    workstation(bed)
        .wait_sh("h1 to return", TIMEOUT, "shoal cluster status --check")
        .map(drop)
}

fn node_add_joins_a_host_also_after_its_removal(bed: &Bed) -> Result<()> {
    assert_output(
        &shoal(bed, "node add h4")?,
        0,
        &["worker h4 is ready", "added 1 node"],
    );
    assert_output(&shoal(bed, "node add h4")?, 0, &["nothing to change"]);
    shoal(bed, "node rm h4")?.ok()?;
    bed.host(4)
        .wait_sh("the agent to exit", TIMEOUT, "! systemctl is-active shoal-agent")?;
    assert_output(
        &shoal(bed, "node add --manager h4")?,
        0,
        &["manager h4 is ready", "4 tolerate no more failures than 3"],
    );
    assert_output(&shoal(bed, "context ls")?, 0, &["ssh://h4"]);
    shoal(bed, "node demote h4")?.ok()?;

    // A promotion finds the cluster address of a host that has several.
    bed.host(4).sh("ip address add 10.99.0.114/24 dev eth0")?;
    for (node, address) in [("h3", "10.99.0.113:4600"), ("h4", "10.99.0.14:4600")] {
        shoal(bed, &format!("node demote {node} && shoal node promote {node}"))?.ok()?;
        assert_output(&shoal(bed, "cluster status")?, 0, &[address]);
    }
    bed.host(4).sh("ip address del 10.99.0.114/24 dev eth0")?;
    shoal(bed, "node demote h4")?.ok().map(drop)
}

fn upgrade_stops_at_a_broken_host_and_then_continues(bed: &Bed) -> Result<()> {
    let workstation = workstation(bed);
    shoal(bed, "node add h4")?.ok()?;
    image::load(&bed.hosts()[..4])?;
    shoal(
        bed,
        "service create --name web --mode global --no-resolve-image --update-monitor 0s shoal/idle:1",
    )?
    .ok()?;
    shoal(bed, "cluster update --autolock")?.ok()?;
    let containers = || {
        bed.hosts()[..4]
            .iter()
            .map(|host| host.sh("docker ps --quiet"))
            .collect::<Result<Vec<_>>>()
    };
    let before = containers()?;
    // The same programs, as another build.
    workstation.sh(&format!(
        "mkdir next && tar -C next --strip-components=1 -xzf {} && echo 1000 >next/BUILT && tar --sort=name -c next | gzip -1 >next.tar.gz",
        package::shared_tarball(bed)?
    ))?;
    let built = |host: usize| bed.host(host).sh("cat /usr/local/lib/shoal/BUILT");

    // The first host in the plan cannot start its manager.
    let plan = shoal(bed, "cluster upgrade --dry-run --package next.tar.gz")?.ok()?;
    let order: Vec<usize> = plan
        .lines()
        .skip(1)
        .filter_map(|row| row.split_whitespace().nth(1)?[1..].parse().ok())
        .collect();
    assert!(order.len() == 4 && order[3] == 4, "{plan}");
    assert_output(
        &shoal(bed, &format!("node ls -f name=h{}", order[2]))?,
        0,
        &["leader"],
    );
    bed.host(order[0])
        .put("/etc/shoal/manager.env", "SHOAL_LISTEN=nonsense\n")?;
    assert_output(
        &shoal(bed, "cluster upgrade --package next.tar.gz")?,
        1,
        &["the upgrade stopped at"],
    );
    assert_ne!(built(order[1])?, "1000");
    workstation.wait_sh(
        "the manager to be missed",
        TIMEOUT,
        "shoal cluster status | grep '2 of 3 reachable'",
    )?;
    bed.host(order[0]).sh("rm /etc/shoal/manager.env")?;

    assert_output(
        &shoal(bed, "cluster upgrade --package next.tar.gz")?,
        0,
        &["unlocking the manager", "upgraded 4 hosts"],
    );
    assert_eq!((1..=4).map(built).collect::<Result<Vec<_>>>()?, ["1000"; 4]);
    assert_eq!(containers()?, before);
    let upgraded = processes(bed)?;
    assert_output(
        &shoal(bed, "cluster upgrade --package next.tar.gz")?,
        0,
        &["nothing to change"],
    );
    assert_eq!(processes(bed)?, upgraded);
    Ok(())
}

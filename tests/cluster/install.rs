//! Tests installing, upgrading and uninstalling the package, and the quickstart, on hosts with real systemd.
//!
//! `Bed::new(1)` creates one Debian test host with an Engine. `package::install` unpacks the package into
//! `shoal-package/` on it, and runs `install.sh` with the given arguments.

use std::path::Path;
use std::time::Duration;

use shoal_bed::{Bed, Engine, LiveRestore, Options, Result, image, package};
use shoal_tests::cluster::Cluster;

use crate::preflight::put_program;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for commands that install a Docker Engine.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(500);

/// A `test` expression that is true while the tmpfs for secrets is mounted.
const SECRETS_MOUNTED: &str = "\"$(stat -c %m /run/shoal/secrets 2>/dev/null)\" = /run/shoal/secrets";

const COMPLETIONS: [&str; 3] = [
    "/usr/local/share/bash-completion/completions/shoal",
    "/usr/local/share/zsh/site-functions/_shoal",
    "/etc/fish/completions/shoal.fish",
];

#[test]
fn install_and_uninstall_are_repeatable_and_leave_containers_alone() -> Result<()> {
    let options = Options {
        live_restore: LiveRestore::Off,
        ..Options::default()
    };
    let bed = Bed::with(1, &options)?;
    let host = bed.host(1);
    image::load(bed.hosts())?;
    // `mine` is a container of the operator, which Shoal must not touch.
    host.sh("docker run --detach --name mine shoal/idle:1")?;
    let inspect_container = "docker inspect --format '{{.State.StartedAt}} {{.State.Running}}' mine";
    let before = host.sh(inspect_container)?;
    // The installer must work offline, and accept Ubuntu like Debian.
    host.unplug()?;
    host.put("/etc/os-release", "ID=ubuntu\nID_LIKE=debian\n")?;
    let first = package::install(host, "")?;
    assert!(!first.stderr.contains("tested only"), "{}", first.text());
    let first = first.ok()?;
    assert!(
        first.contains("enabled live-restore") && first.contains("shoal cluster init"),
        "{first}"
    );
    assert_eq!(host.sh("docker info --format '{{.LiveRestoreEnabled}}'")?, "true");
    host.sh("test -x /usr/local/bin/shoal && test -x /usr/local/bin/shoal-manager")?;
    for script in COMPLETIONS {
        host.sh(&format!("grep 'shoal __complete' {script}"))?;
    }
    host.sh("id shoal-ingress && test -x /usr/local/bin/shoal-ingress")?;
    host.sh("systemctl is-enabled shoal-ingress.socket | grep -x static")?;
    host.sh("! systemctl is-active shoal-ingress.socket shoal-ingress.service")?;
    for unit in ["shoal-manager", "shoal-agent", "shoal-secrets"] {
        host.sh(&format!("systemctl is-enabled {unit}"))?;
    }
    assert_eq!(
        host.sh("systemd-analyze verify /etc/systemd/system/shoal-*.service 2>&1 | grep shoal- || true")?,
        ""
    );
    host.sh(&format!("test {SECRETS_MOUNTED}"))?;
    assert_eq!(
        host.sh("stat --file-system --format %T /run/shoal/secrets")?,
        "tmpfs"
    );

    // Install a second time.
    let second = package::install(host, "")?.ok()?;
    assert!(second.contains("live-restore is already enabled"), "{second}");
    assert_eq!(
        host.sh(inspect_container)?,
        before,
        "an existing container was restarted or stopped"
    );

    // Uninstall twice.
    host.sh("/usr/local/lib/shoal/uninstall.sh")?;
    host.sh("test ! -e /usr/local/bin/shoal && test -d /var/lib/shoal")?;
    host.sh("! ls /usr/local/bin/shoal* && ! ls /etc/systemd/system/shoal-ingress.*")?;
    for script in COMPLETIONS {
        host.sh(&format!("test ! -e {script}"))?;
    }
    host.sh("! systemctl is-active shoal-agent && ! systemctl is-active shoal-manager")?;
    host.sh("shoal-package/uninstall.sh")?;
    assert_eq!(host.sh(inspect_container)?, before);
    Ok(())
}

#[test]
fn upgrade_prints_both_versions_and_no_setup_instructions() -> Result<()> {
    let bed = Bed::new(1)?;
    let host = bed.host(1);
    host.put("/usr/local/bin/shoal", "#!/bin/sh\necho shoal 0.0.9\n")?;
    host.sh("chmod 755 /usr/local/bin/shoal")?;
    let printed = package::install(host, "")?.ok()?;
    let version = host.sh("shoal --version | cut -d ' ' -f 2")?;
    let both_versions = format!("version {version} installed in /usr/local/bin, replacing version 0.0.9");
    assert!(
        printed.contains(&both_versions) && !printed.contains("shoal cluster init"),
        "{printed}"
    );
    Ok(())
}

/// h2 runs the command that h1 printed for a manager, and h3 the one for a worker.
#[test]
fn one_command_on_each_host_forms_a_cluster() -> Result<()> {
    let bed = Bed::new(3)?;
    bed.on_all(package::unpack)?;
    let [first, manager, worker] = [1, 2, 3].map(|number| bed.host(number));
    let refused = worker.exec("shoal-package/install.sh --join 10.99.0.11 </dev/null")?;
    assert!(
        refused.code == Some(2) && refused.stderr.contains("needs a join token"),
        "{}",
        refused.text()
    );
    worker.sh("test ! -e /usr/local/bin/shoal")?;

    let printed = first.sh("script -qec 'shoal-package/install.sh --init --label zone=a' /dev/null")?;
    let commands: Vec<_> = printed
        .lines()
        .filter(|line| line.starts_with("    echo SHOAL-"))
        .collect();
    assert!(
        commands.len() == 2
            && commands
                .iter()
                .all(|line| line.ends_with("| shoal-package/install.sh --join 10.99.0.11:4600")),
        "{printed}"
    );
    assert!(manager.sh(commands[0])?.contains("this host is a manager"));
    worker.sh("ip address add 10.99.0.113/24 dev eth0")?;
    assert!(
        worker
            .sh(&format!("{} --agent-only --advertise 10.99.0.113", commands[1]))?
            .contains("this host is a worker")
    );
    let nodes = "shoal node inspect -f '{{.Spec.Role}} {{.Status.State}} {{.Status.Addr}}' h1 h2 h3";
    assert_eq!(
        first.sh(nodes)?,
        "manager ready 10.99.0.11\nmanager ready 10.99.0.12\nworker ready 10.99.0.113"
    );
    assert_eq!(
        first.sh("shoal node ls -f node.label=zone=a --format '{{.Hostname}}'")?,
        "h1"
    );

    let repeated = first.sh("shoal cluster init")?;
    assert!(
        repeated.contains("already exists") && !repeated.contains("SHOAL-"),
        "{repeated}"
    );
    let on_terminal = first.sh("script -qec 'shoal cluster join-token worker' /dev/null")?;
    assert!(
        on_terminal.contains("| shoal cluster join 10.99.0."),
        "{on_terminal}"
    );
    assert!(
        first
            .sh("shoal cluster join-token worker")?
            .contains("shoal-agent join 10.99.0.")
    );
    let refused =
        first.expect_failure("shoal operator add ann --role admin -q | shoal cluster join 10.99.0.11")?;
    assert!(refused.contains("this token is for a workstation"), "{refused}");
    Ok(())
}

#[test]
fn data_directory_under_usr_is_writable_in_the_sandbox() -> Result<()> {
    let bed = Bed::new(1)?;
    let host = bed.host(1);
    host.put("/etc/shoal/manager.env", "SHOAL_DATA_DIR=/usr/local/var/shoal\n")?;
    package::install(host, "")?.ok()?;
    host.sh("shoal-manager init && test -s /usr/local/var/shoal/manager/log.redb")
        .map(drop)
}

#[test]
fn with_engine_installs_everything_on_a_minimal_debian() -> Result<()> {
    let bed = Bed::with_engines(&[Engine::Absent])?;
    let host = bed.host(1);
    package::unpack(host)?;
    host.sh("! command -v dockerd && ! command -v docker && ! command -v nft")?;
    host.exec_with_timeout(INSTALL_TIMEOUT, "shoal-package/install.sh --with-engine")?
        .ok()?;
    host.sh("docker version && nft --version && systemctl is-active shoal-agent shoal-manager")?;

    // With only the CLI missing, the installer names or installs just that package.
    host.sh("dpkg --remove --force-depends docker-cli")?;
    let refused = host.exec("shoal-package/install.sh")?;
    assert!(
        refused.stderr.contains("apt-get install docker-cli"),
        "{}",
        refused.text()
    );
    let printed = host
        .exec_with_timeout(INSTALL_TIMEOUT, "shoal-package/install.sh --with-engine")?
        .ok()?;
    assert!(printed.contains("installing docker-cli\n"), "{printed}");
    Ok(())
}

#[test]
fn with_engine_starts_an_engine_that_is_stopped() -> Result<()> {
    let bed = Bed::new(1)?;
    let host = bed.host(1);
    host.sh("systemctl stop docker.socket docker && ! docker version")?;
    let printed = package::install(host, "--check --with-engine")?.ok()?;
    for message in [
        "starting the Docker Engine with systemd",
        "meets all requirements",
    ] {
        assert!(printed.contains(message), "{message}: {printed}");
    }
    host.sh("systemctl is-active docker && docker version").map(drop)
}

/// Hosts have no internet access, so the binaries come from the package and `cargo build` is a stub.
/// Everything else is real.
#[test]
fn quickstart_serves_its_stack_on_a_minimal_debian() -> Result<()> {
    let bed = Bed::with_engines(&[Engine::Absent])?;
    let host = bed.host(1);
    package::unpack(host)?;
    host.sh("dpkg --purge openssh-server ucf procps")?;
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    shoal_bed::run_checked(
        "cp",
        &["-a", &deploy.to_string_lossy(), &bed.dir().to_string_lossy()],
    )?;
    host.sh(&format!(
        "mkdir -p clone/target && cp -a {}/deploy clone/ && cp -rL shoal-package/bin clone/target/debug",
        bed.dir().display()
    ))?;
    for program in ["cargo", "cc", "make"] {
        put_program(host, program, "#!/bin/sh\n")?;
    }
    let printed = host
        .exec_with_timeout(INSTALL_TIMEOUT, "clone/deploy/quickstart")?
        .ok()?;
    assert!(printed.contains("returns: hello from Shoal"), "{printed}");
    host.sh("clone/target/debug/shoal service update --no-resolve-image \
         --route-add host=hello.test,port=8000,https=false hello_web")?;
    host.wait_sh(
        "the route",
        INSTALL_TIMEOUT,
        "curl -sSf -m 20 -H 'Host: hello.test' 127.0.0.1",
    )?;
    host.sh("clone/deploy/quickstart --stop --purge")?;
    host.wait_sh("port 80 to close", INSTALL_TIMEOUT, "! ss -Hltn | grep ':80 '")?;
    host.sh("test -z \"$(docker ps --all --quiet)\" && ! nft list ruleset | grep -i shoal")
        .map(drop)
}

/// An unrelated process with the same name must keep running.
#[test]
fn uninstall_stops_daemons_that_were_started_without_systemd() -> Result<()> {
    let bed = Bed::new(1)?;
    let host = bed.host(1);
    // Without this directory, the installer assumes that the host has no systemd.
    host.sh("rm -rf /run/systemd/system")?;
    let printed = package::install(host, "--no-start")?.ok()?;
    assert!(!printed.contains("the daemons are running"), "{printed}");
    let printed = host.sh("shoal-package/install.sh")?;
    assert!(printed.contains("start the daemons manually: "), "{printed}");

    // Start both daemons by hand, and an unrelated agent from a copy of the binary.
    host.sh("mkdir -p /root/other && cp /usr/local/bin/shoal-agent /root/other/")?;
    host.sh("/usr/local/lib/shoal/mount-secrets")?;
    for daemon in ["manager", "agent"] {
        host.sh(&format!(
            "setsid shoal-{daemon} run >/root/{daemon}.log 2>&1 </dev/null & true"
        ))?;
        host.wait_sh(
            "the daemon's socket",
            TIMEOUT,
            &format!("test -S /run/shoal/{daemon}.sock"),
        )?;
    }
    let unrelated_agent = "/root/other/shoal-agent run --data-dir /root/other/data --socket /root/other/sock --health 127.0.0.1:4799";
    host.sh(&format!("setsid {unrelated_agent} --secrets-dir /run/shoal/secrets >/root/other/log 2>&1 </dev/null & echo $! >/root/other/pid"))?;
    host.wait_sh("another agent", TIMEOUT, "test -S /root/other/sock")?;
    // An upgrade replaces the binary of the running process.
    host.sh("shoal-package/install.sh --no-start")?;
    let printed = host.sh("/usr/local/lib/shoal/uninstall.sh")?;
    for daemon in ["shoal-manager", "shoal-agent"] {
        assert!(printed.contains(&format!("{daemon} (process ")), "{printed}");
    }
    // The daemons' ports are closed, and the unrelated agent is still there to be killed.
    host.sh("! ss -Hltn | grep -qE ':460[012] '")?;
    host.sh("kill $(cat /root/other/pid)").map(drop)
}

#[test]
fn purge_removes_only_shoals_tasks_and_state() -> Result<()> {
    let cluster = Cluster::new(1, 1)?;
    let host = cluster.bed.host(1);
    host.sh("docker run --detach --name mine shoal/idle:1 && docker network create mine")?;
    host.sh("echo hush | shoal secret create word -")?;
    host.sh("shoal network create --ipv6 net")?;
    cluster.ok("service create --name web --secret word --network net --no-resolve-image shoal/web:1")?;
    // The Engine's iptables rules already drop forwarded packets. Add an nftables firewall, so that the agent
    // inserts its rules into both.
    let firewall = "add table inet wall; add chain inet wall in { type filter hook input priority 5; policy accept; }; \
                add rule inet wall in tcp dport 1 drop";
    host.sh(&format!("nft '{firewall}'"))?;
    host.wait_sh(
        "Shoal's firewall rules",
        TIMEOUT,
        "iptables-nft-save | grep SHOAL-FORWARD && nft list chain inet wall in | grep shoal",
    )?;

    // Purge. Only the operator's container and network, both named `mine`, may remain.
    let out = host.exec("/usr/local/lib/shoal/uninstall.sh --purge")?;
    assert!(
        out.stderr.contains("is still a member of a cluster"),
        "{}",
        out.text()
    );
    let printed = out.ok()?;
    assert!(printed.contains("task containers removed: 1"), "{printed}");
    // The bed mounts a disk on `/var/lib/shoal`, as an operator might, so the empty directory remains.
    host.sh("test -z \"$(ls -A /var/lib/shoal)\" && test ! -e /etc/shoal && test ! -e /run/shoal")?;
    host.sh(&format!("! test {SECRETS_MOUNTED}"))?;
    assert_eq!(host.sh("docker ps --all --format '{{.Names}}'")?, "mine");
    let networks = host.sh("docker network ls --filter driver=bridge --format '{{.Name}}' | sort | xargs")?;
    assert_eq!(networks, "bridge mine");
    host.sh("! iptables-nft-save | grep -e SHOAL && ! nft list ruleset | grep -i shoal")?;
    // Shoal's routes and rules have protocol number 171.
    for family in ["-4", "-6"] {
        let remaining = host.sh(&format!(
            "ip {family} rule | grep 'proto 171'; ip {family} route show table all proto 171"
        ))?;
        assert_eq!(remaining, "", "rules or routes remain in ip {family}");
    }
    Ok(())
}

//! Tests the `.deb` and the `.rpm`, which are made from the tarball under test. Revision 2 stands for a newer version.

use std::path::Path;
use std::time::Duration;

use shoal_bed::{Bed, Engine, Host, Result, image, package, run_checked};

use crate::setup::{assert_output, bed_with_workstation, shoal};

const TIMEOUT: Duration = Duration::from_secs(120);
const DAEMONS: &str = "systemctl show --property InvocationID --value shoal-agent shoal-manager";

/// The paths of one revision's packages, which the hosts see too.
struct NativePackages {
    deb: String,
    rpm: String,
}

fn build(bed: &Bed, revision: &str) -> Result<NativePackages> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/packaging/native");
    let (tarball, directory) = (package::tarball()?, bed.dir().to_string_lossy());
    let paths = run_checked(
        &script.to_string_lossy(),
        &[&tarball.to_string_lossy(), &directory, revision],
    )?;
    let path = |extension| {
        paths
            .lines()
            .find(|path| path.ends_with(extension))
            .expect("the script prints both paths")
            .to_owned()
    };
    Ok(NativePackages {
        deb: path(".deb"),
        rpm: path(".rpm"),
    })
}

#[test]
fn lintian_accepts_the_deb() -> Result<()> {
    let bed = Bed::new(1)?;
    run_checked("lintian", &["--fail-on", "error,warning", &build(&bed, "1")?.deb]).map(drop)
}

#[test]
fn deb_installs_upgrades_and_purges() -> Result<()> {
    let bed = bed_with_workstation(&[Engine::V26, Engine::V20])?;
    let (first, second) = (build(&bed, "1")?, build(&bed, "2")?);
    let (manager, switching) = (bed.host(1), bed.host(2));

    // h2 comes from the tarball, and switches to the package without a restart.
    assert_output(
        &shoal(
            &bed,
            &format!("cluster create --direct --package {} h1", first.deb),
        )?,
        0,
        &["1 node with 1 manager"],
    );
    manager.sh("test -x /usr/bin/shoal && test ! -e /usr/local/bin/shoal")?;
    shoal(&bed, "node add --manager h2")?.ok()?;
    image::load(&bed.hosts()[..2])?;
    shoal(
        &bed,
        "service create --name idle --mode global --no-resolve-image --update-monitor 0s shoal/idle:1",
    )?
    .ok()?;
    let containers = || {
        Ok([
            manager.sh("docker ps --quiet")?,
            switching.sh("docker ps --quiet")?,
        ])
    };
    let (tasks, daemons): (Result<_>, _) = (containers(), [manager.sh(DAEMONS)?, switching.sh(DAEMONS)?]);
    switching.apt_install(&first.deb)?;
    switching.sh("! ls /usr/local/bin/shoal* && ! ls /etc/systemd/system/shoal-*.service && test -e /etc/systemd/system/multi-user.target.wants/shoal-agent.service")?;
    wait_restart_due(manager, "h2,")?;
    assert!(
        package::install(switching, "")?
            .stderr
            .contains("installed from a .deb or .rpm")
    );

    manager.apt_install(&second.deb)?;
    wait_restart_due(manager, "h1, h2,")?;
    assert_eq!([manager.sh(DAEMONS)?, switching.sh(DAEMONS)?], daemons);
    // Either daemon alone is reason enough.
    manager.sh("systemctl restart shoal-manager")?;
    switching.sh("systemctl restart shoal-agent")?;
    manager.wait_sh("the cluster's health", TIMEOUT, "shoal cluster status --check")?;
    wait_restart_due(manager, "h1, h2,")?;

    let tarball = package::shared_tarball(&bed)?;
    assert_output(
        &shoal(&bed, &format!("cluster upgrade --package {tarball}"))?,
        1,
        &["h1: its Shoal is from a .deb"],
    );
    assert_output(
        &shoal(&bed, &format!("cluster upgrade --package {}", second.deb))?,
        0,
        &["-1 with 0.", "fewer than three managers", "upgraded 2 hosts"],
    );
    manager.sh("shoal cluster status 2>&1 | tee status && ! grep 'restart is due' status")?;
    assert_eq!(containers()?, tasks?);

    // A removal keeps the membership, and a purge leaves nothing.
    switching.sh("dpkg --remove shoal && ! pgrep shoal- && test -s /var/lib/shoal/identity/agent.crt && test -n \"$(docker ps -q)\"")?;
    switching.apt_install(&second.deb)?;
    manager.wait_sh("h2 to return", TIMEOUT, "shoal cluster status --check")?;
    switching.sh("dpkg --purge shoal")?;
    let remains = "docker ps --all --quiet; nft list tables | grep shoal; find /var/lib/shoal -mindepth 1; find /etc /usr -name '*shoal*' ! -name '*before-shoal'";
    assert_eq!(switching.sh(remains)?, "");
    Ok(())
}

fn wait_restart_due(manager: &Host, nodes: &str) -> Result<()> {
    let shown = format!("shoal cluster status 2>&1 | grep 'a restart is due on {nodes} where'");
    manager
        .wait_sh("the reminder to restart", TIMEOUT, &shown)
        .map(drop)
}

/// Debian's rpm runs the same scriptlets as another distribution's, but does not know what dpkg has installed.
#[test]
fn rpm_installs_upgrades_and_erases() -> Result<()> {
    let bed = Bed::new(1)?;
    let (first, second, host) = (build(&bed, "1")?, build(&bed, "2")?, bed.host(1));
    host.apt_install("rpm")?;
    let printed = host.sh(&format!("rpm --install --nodeps {}", first.rpm))?;
    assert!(printed.contains("shoal cluster init"), "{printed}");
    // A closed pipe does not stop the command.
    host.sh("shoal cluster init 2>&1 | true; shoal node inspect h1")?;
    assert!(
        host.sh("script -qec 'shoal cluster init' /dev/null")?
            .contains("| shoal cluster join 10.99.0.11:4600")
    );
    let files = host.sh("rpm --query --list shoal")?;
    for file in [
        "man1/shoal-stack-deploy.1.gz",
        "man8/shoal-agent.8.gz",
        "man8/shoal-ingress.8.gz",
        "shoal-ingress.socket",
        "THIRD-PARTY-NOTICES.gz",
        "completions/shoal",
    ] {
        assert!(files.contains(file), "{file}: {files}");
    }

    let daemons = host.sh(DAEMONS)?;
    host.sh(&format!("rpm --upgrade --nodeps {}", second.rpm))?;
    wait_restart_due(host, "h1,")?;
    assert_eq!(host.sh(DAEMONS)?, daemons);
    host.sh("rpm --erase shoal && ! pgrep shoal- && test ! -e /usr/bin/shoal && test -s /var/lib/shoal/manager/log.redb").map(drop)
}

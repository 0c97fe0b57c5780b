//! The installer's preflight checks. On an unsupported host it prints one line with the problem and the
//! remedy, and changes nothing.
//!
//! Each test breaks one Debian test host in several ways, often by shadowing a program with a stub script.

use std::assert_matches;
use std::time::Duration;

use shoal_bed::{Bed, Engine, Host, Result, image, package};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Installs a script that takes precedence on the host's `PATH`.
pub(crate) fn put_program(host: &Host, name: &str, script: &str) -> Result<()> {
    let path = format!("/usr/local/sbin/{name}");
    host.put(&path, script)?;
    host.sh(&format!("chmod 755 {path}")).map(drop)
}

/// Creates one host that passes the checks, with the package unpacked.
fn supported_host() -> Result<Bed> {
    let bed = Bed::new(1)?;
    package::install(bed.host(1), "--check")?.ok()?;
    Ok(bed)
}

/// Runs the installer and asserts that it fails with exactly one error, which contains `message`.
fn assert_rejected(host: &Host, message: &str) -> Result<()> {
    let out = host.exec("shoal-package/install.sh")?;
    assert_eq!(out.code, Some(1), "{message}: {}", out.text());
    let refusals: Vec<&str> = out
        .stderr
        .lines()
        .filter(|line| line.starts_with("shoal: error: "))
        .collect();
    assert_matches!(refusals[..], [line] if line.contains(message),
        "{message}: {}",
        out.text()
    );
    host.sh("test ! -e /usr/local/bin/shoal && test ! -e /etc/shoal")
        .map(drop)
}

/// Runs the checks and asserts that they pass with a warning that contains `message`.
fn assert_warning(host: &Host, message: &str) -> Result<()> {
    let out = host.exec("shoal-package/install.sh --check")?;
    assert_eq!(out.code, Some(0), "{message}: {}", out.text());
    let warns = |line: &str| line.starts_with("shoal: warning: ") && line.contains(message);
    assert!(out.stderr.lines().any(warns), "{message}: {}", out.text());
    Ok(())
}

#[test]
fn rejects_an_unusable_engine() -> Result<()> {
    let bed = supported_host()?;
    let host = bed.host(1);
    host.sh("systemctl stop docker.socket docker")?;
    assert_rejected(
        host,
        "the Docker Engine does not respond; run systemctl start docker",
    )?;
    for (api, security, message) in [
        (
            "1.40",
            "[]",
            "has API 1.40; Shoal needs 1.41 (Docker 20.10) or newer: upgrade the Engine",
        ),
        ("1.41", "[name=seccomp name=rootless]", "is rootless"),
    ] {
        let cli = format!("#!/bin/sh\ncase $1 in version) echo {api} ;; info) echo '{security}' ;; esac\n");
        put_program(host, "docker", &cli)?;
        assert_rejected(host, message)?;
    }
    // A snap's commands are symlinks to `/usr/bin/snap`.
    host.sh("mv /usr/local/sbin/docker /usr/bin/snap && ln -s /usr/bin/snap /usr/local/sbin/docker")?;
    assert_rejected(host, "is a snap")?;
    host.sh("rm /usr/local/sbin/docker /usr/bin/docker /usr/sbin/dockerd")?;
    assert_rejected(host, "no Docker Engine on this host")
}

#[test]
fn rejects_an_old_glibc_before_installing_the_engine() -> Result<()> {
    let bed = Bed::with_engines(&[Engine::Absent])?;
    let host = bed.host(1);
    package::unpack(host)?;
    put_program(host, "getconf", "#!/bin/sh\necho glibc 2.9\n")?;
    assert_rejected(host, "or newer, and this host has 2.9: upgrade the host")?;
    host.sh("! shoal-package/install.sh --with-engine && ! command -v dockerd")?;
    put_program(host, "getconf", "#!/bin/sh\nexit 1\n")?;
    assert_rejected(host, "this host has another C library")
}

#[test]
fn port_conflict_names_the_process() -> Result<()> {
    let bed = supported_host()?;
    let host = bed.host(1);
    image::load(bed.hosts())?;
    host.sh("docker run --detach --name old --publish 4600:8000 shoal/web:1")?;
    assert_rejected(
        host,
        "TCP port 4600, which shoal-manager needs, is taken by docker-proxy (process ",
    )?;
    assert_rejected(host, "for the container old")?;
    // A host without a manager does not need the port.
    host.sh("shoal-package/install.sh --check --agent-only")?;
    host.sh("docker rm --force old")?;
    for (port, owner) in [(4601, "shoal-manager"), (4602, "shoal-agent")] {
        host.sh(&format!(
            "busybox nc -l -p {port} 127.0.0.1 >/dev/null 2>&1 & echo $! >/run/holder; true"
        ))?;
        host.wait_sh(
            "the port to be in use",
            TIMEOUT,
            &format!("ss -Hltn | grep -q :{port}"),
        )?;
        assert_rejected(
            host,
            &format!("TCP port {port}, which {owner} needs, is taken by busybox (process "),
        )?;
        host.sh("kill $(cat /run/holder)")?;
    }
    Ok(())
}

#[test]
fn warns_about_an_untested_distribution_and_an_unsynchronised_clock() -> Result<()> {
    let bed = supported_host()?;
    let host = bed.host(1);
    put_program(host, "timedatectl", "#!/bin/sh\necho no\n")?;
    assert_warning(host, "the clock is not synchronised")?;
    host.put("/etc/os-release", "ID=fedora\n")?;
    assert_warning(host, "Debian and Ubuntu; this host runs fedora")
}

#[test]
fn missing_kernel_features_and_a_missing_nft_are_refused() -> Result<()> {
    let bed = supported_host()?;
    let host = bed.host(1);
    for (failing, message) in [
        ("vxlan", "this kernel cannot create a vxlan interface"),
        ("rule add", "this kernel has no policy routing"),
    ] {
        // An `ip` that fails for one kind of command.
        let ip =
            format!("#!/bin/sh\ncase \"$*\" in *\"{failing}\"*) exit 2 ;; esac\nexec /usr/sbin/ip \"$@\"\n");
        put_program(host, "ip", &ip)?;
        assert_rejected(host, message)?;
    }
    host.sh("rm /usr/local/sbin/ip")?;
    put_program(host, "nft", "#!/bin/sh\necho no such feature >&2; exit 1\n")?;
    assert_rejected(host, "this host lacks nftables: no such feature")?;
    host.sh("rm /usr/local/sbin/nft && mv /usr/sbin/nft /root")?;
    assert_rejected(host, "nft is not installed; run apt-get install nftables")?;
    host.sh("mv /root/nft /usr/sbin && mount -t tmpfs none /sys/fs/cgroup")?;
    assert_rejected(host, "no cgroups at /sys/fs/cgroup")?;
    host.put("/sys/fs/cgroup/cgroup.controllers", "cpuset cpu io pids\n")?;
    assert_warning(host, "no memory controller, so memory limits are not enforced")
}

#[test]
fn rejects_a_wrong_clock_architecture_user_or_machine_id() -> Result<()> {
    let bed = supported_host()?;
    let host = bed.host(1);
    // Date the package 25 hours in the future.
    host.sh("expr $(date +%s) + 90000 >shoal-package/BUILT")?;
    assert_rejected(host, "s before this package was built: set the clock")?;
    package::unpack(host)?;
    host.sh("echo Linux-vax >shoal-package/ARCH")?;
    assert_rejected(host, "this package is for Linux-vax, this host is Linux-")?;
    package::unpack(host)?;
    host.sh("cp -r shoal-package /tmp/ && chmod -R a+rX /tmp/shoal-package")?;
    let out = host.exec("setpriv --reuid 65534 --clear-groups /tmp/shoal-package/install.sh --check")?;
    assert!(out.stderr.contains("must run as root"), "{}", out.text());
    host.sh(": >/etc/machine-id")?;
    assert_rejected(host, "/etc/machine-id is empty")
}

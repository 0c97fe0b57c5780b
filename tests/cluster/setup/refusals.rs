//! Tests that `cluster create` reports every problem with its remedy, and then has changed no host.

use std::time::Duration;

use shoal_bed::{Bed, Engine, Result, package, ssh};

use super::{SETUP_TIMEOUT, assert_output, bed_with_workstation, shoal, workstation};

shoal_tests::scenarios!(
    checks: Bed,
    bed,
    [
        dry_run_shows_the_plan,
        names_never_become_options_or_shell_syntax,
        unreachable_host_and_user_without_sudo_are_reported_together,
        changed_and_unknown_host_keys_are_refused,
        unsuitable_hosts_and_packages_are_refused,
        sudo_password_is_asked_only_on_a_terminal,
        member_of_another_cluster_is_refused_in_any_position,
        password_login_and_ufw_are_handled_with_prompts,
        passphrase_is_asked_once_for_a_jump_host_and_once_for_its_target,
    ]
);

/// Only the last two scenarios may change h1.
fn bed() -> Result<Bed> {
    bed_with_workstation(&[Engine::V26, Engine::V20, Engine::V26])
}

/// Runs `cluster create`, and asserts its result and that neither h1 nor the workstation has changed.
fn assert_unchanged(bed: &Bed, arguments: &str, code: i32, texts: &[&str]) -> Result<()> {
    assert_output(&shoal(bed, &format!("cluster create {arguments}"))?, code, texts);
    let is_bare = "test ! -e /usr/local/bin/shoal && test ! -e /etc/shoal && ! ls -d /var/tmp/shoal-setup.*";
    bed.host(1).wait_sh(
        "the staging directory to be deleted",
        Duration::from_secs(30),
        is_bare,
    )?;
    workstation(bed).sh("test ! -e .config/shoal").map(drop)
}

fn dry_run_shows_the_plan(bed: &Bed) -> Result<()> {
    let plan = [
        "root@h1   manager   10.99.0.11",
        "install Shoal 0.",
        "; create the cluster",
    ];
    assert_unchanged(bed, "--dry-run root@h1", 0, &plan)
}

fn names_never_become_options_or_shell_syntax(bed: &Bed) -> Result<()> {
    for host in [
        "'-oProxyCommand=touch pwned'",
        "'h1;touch pwned'",
        "'$(touch pwned)@h1'",
        "'h1=$(touch pwned)'",
    ] {
        assert_unchanged(bed, &format!("-- {host}"), 2, &["is not an"])?;
    }
    // The directory of the control socket, and the package's path.
    let workstation = workstation(bed);
    workstation.sh(&format!(
        "mkdir -p './-x %h $(id)' && ln -sf {} './-x %h $(id)/p;q'",
        package::shared_tarball(bed)?
    ))?;
    workstation.sh("TMPDIR='/root/-x %h $(id)' shoal cluster create --dry-run --package './-x %h $(id)/p;q' h1 && test ! -e pwned")?;
    bed.host(1).sh("test ! -e pwned").map(drop)
}

fn unreachable_host_and_user_without_sudo_are_reported_together(bed: &Bed) -> Result<()> {
    ssh::add_user(bed.host(2), "guest", "")?;
    // No host of the bed has this address on the switch.
    let problems = [
        "found 3 problems",
        "10.99.0.99: ssh: connect to host",
        "guest@h2: the user cannot become root",
        "nobody@h2: Permission denied",
    ];
    assert_unchanged(bed, "h1 10.99.0.99 guest@h2 nobody@h2", 1, &problems)
}

fn changed_and_unknown_host_keys_are_refused(bed: &Bed) -> Result<()> {
    ssh::new_host_key(bed.host(2))?;
    assert_unchanged(
        bed,
        "h1 h2",
        1,
        &["h2: its SSH host key has changed", "ssh-keygen -f"],
    )?;
    workstation(bed).sh("ssh-keygen -R h2")?;
    assert_unchanged(bed, "h1 h2", 1, &["h2: its SSH host key is not known"])?;
    workstation(bed).sh("ssh-keyscan h2 >>.ssh/known_hosts").map(drop)
}

fn unsuitable_hosts_and_packages_are_refused(bed: &Bed) -> Result<()> {
    let second = bed.host(2);
    assert_unchanged(
        bed,
        "h1 10.99.0.11",
        1,
        &["10.99.0.11: it has the machine id of h1"],
    )?;
    assert_unchanged(bed, "--managers 3 h1 h2", 2, &["needs at least 3 hosts"])?;
    assert_unchanged(
        bed,
        "--package /etc/hosts h1",
        2,
        &["/etc/hosts is not a Shoal package"],
    )?;
    workstation(bed).sh(
        "mkdir -p deb/DEBIAN && chmod 755 deb/DEBIAN && printf 'Package: shoal\\nVersion: 9.0.0-1\\nArchitecture: riscv64\\n' >deb/DEBIAN/control \
         && dpkg-deb -Zgzip --build deb renamed",
    )?;
    assert_unchanged(
        bed,
        "--package renamed h1",
        1,
        &["h1: there is no package for it"],
    )?;

    second.sh("ip address add 192.168.7.2/24 dev eth0")?;
    assert_unchanged(bed, "h1 h2", 1, &["h2: it has several addresses", "--advertise"])?;
    second.sh("ip address del 192.168.7.2/24 dev eth0 && mv /usr/sbin/nft /usr/bin/apt-get /root")?;
    assert_unchanged(
        bed,
        "h1 h2",
        1,
        &["h2: this host lacks nftables, and has no apt-get"],
    )?;
    second.sh("mv /root/nft /usr/sbin && mv /root/apt-get /usr/bin")?;

    second.sh("echo 'AllowTcpForwarding no' >/etc/ssh/sshd_config.d/test.conf && systemctl restart ssh")?;
    assert_unchanged(
        bed,
        "h2 h1",
        1,
        &["h2: its sshd forbids port forwarding", "--direct"],
    )?;
    assert_unchanged(bed, "--direct --dry-run h2 h1", 0, &["create the cluster"])?;
    second
        .sh("rm /etc/ssh/sshd_config.d/test.conf && systemctl restart ssh")
        .map(drop)
}

fn sudo_password_is_asked_only_on_a_terminal(bed: &Bed) -> Result<()> {
    ssh::add_user(bed.host(2), "bob", "ALL")?;
    bed.host(2).sh("echo 'bob:open sesame' | chpasswd")?;
    assert_unchanged(
        bed,
        "h1 bob@h2",
        1,
        &["bob@h2: the user cannot become root (sudo: a password is required)"],
    )?;
    let typed = "rm -f screen; (timeout 100 sh -c 'until grep -qs password screen; do sleep 0.2; done; sleep 1'; echo 'open sesame') | \
        script -qfec 'shoal cluster create --dry-run bob@h2 2>errors' screen";
    let assert_asked = || -> Result<()> {
        let output = workstation(bed).exec(typed)?;
        assert_output(&output, 0, &["sudo password of bob@h2", "create the cluster"]);
        assert!(!output.text().contains("sesame"), "{}", output.text());
        Ok(())
    };
    assert_asked()?;
    bed.host(2).apt_install("sudo-rs")?;
    bed.host(2)
        .sh("ln -s /usr/bin/sudo-rs /usr/local/bin/sudo && sudo --version 2>&1 | grep sudo-rs")?;
    assert_asked()?;
    bed.host(2).sh("rm /usr/local/bin/sudo").map(drop)
}

fn member_of_another_cluster_is_refused_in_any_position(bed: &Bed) -> Result<()> {
    package::install(bed.host(2), "--init --quiet")?.ok()?;
    for hosts in ["h1 h2", "h2 h1"] {
        assert_unchanged(
            bed,
            hosts,
            1,
            &["h2: it already belongs to cluster", "shoal node add"],
        )?;
    }
    Ok(())
}

fn password_login_and_ufw_are_handled_with_prompts(bed: &Bed) -> Result<()> {
    let first = bed.host(1);
    ssh::add_user(first, "eve", "NOPASSWD: ALL")?;
    first.apt_install("ufw")?;
    first.sh("echo 'eve:open sesame' | chpasswd && rm /home/eve/.ssh/authorized_keys && ufw logging off && ufw allow ssh && ufw --force enable")?;
    assert_unchanged(
        bed,
        "h1 h3 </dev/null",
        2,
        &[
            "ufw allow from 10.99.0.13 to any port 4600 proto tcp",
            "--open-firewall",
        ],
    )?;
    // The job's standard error is the terminal.
    let in_background = "script -qec 'set -m; shoal cluster create --dry-run eve@h1 & wait $!' /dev/null";
    assert_output(&workstation(bed).exec(in_background)?, 1, &["prompt was skipped"]);
    let typed = "rm -f screen; answer() { timeout 200 sh -c \"until grep -qs '$1' screen; do sleep 0.2; done; sleep 1\"; echo \"$2\"; }; \
        (answer password 'open sesame'; answer 'a firewall blocks' y; \
        timeout 400 sh -c 'until [ $(grep -c password: screen) = 2 ]; do sleep 0.2; done; sleep 1'; echo 'open sesame') | \
        script -qfec 'shoal cluster create eve@h1 h3 && shoal node ls && shoal service ls' screen";
    let output = workstation(bed).exec_with_timeout(SETUP_TIMEOUT, typed)?;
    assert_output(&output, 0, &["2 nodes with 1 manager", "HOSTNAME"]);
    // One login is for the setup, and the later commands share another.
    assert_eq!(output.text().matches("password:").count(), 2, "{}", output.text());
    let stranger = format!("timeout 2 bash -c ': </dev/tcp/{}/4600'", first.address());
    bed.host(2).expect_failure(&stranger).map(drop)
}

fn passphrase_is_asked_once_for_a_jump_host_and_once_for_its_target(bed: &Bed) -> Result<()> {
    let workstation = workstation(bed);
    let config = format!(
        "Host hidden\n  HostName {}\n  ProxyJump h3\n",
        bed.host(1).address()
    );
    workstation.put("/root/.ssh/config", config)?;
    workstation.sh("ssh-keygen -q -p -P '' -N 'open sesame' -f .ssh/id_ed25519")?;
    for (commands, code, expected, prompts) in [
        // The second login shares the first one's connection to the jump host, as each retry of a reboot does.
        (
            "shoal cluster create --dry-run hidden; shoal cluster create --dry-run hidden",
            1,
            "hidden: it already belongs",
            3,
        ),
        (
            "export SHOAL_HOST=ssh://hidden; shoal node ls && shoal service ls",
            0,
            "HOSTNAME",
            2,
        ),
    ] {
        let typed = format!(
            "rm -f screen; for n in $(seq {prompts}); do \
             timeout 100 sh -c \"until [ \\$(cat screen | grep -c passphrase) = $n ]; do sleep 0.2; done; sleep 1\"; \
             echo 'open sesame'; done | script -qfec '{commands}' screen"
        );
        let output = workstation.exec_with_timeout(SETUP_TIMEOUT, &typed)?;
        assert_output(&output, code, &[expected]);
        assert_eq!(
            output.text().matches("passphrase").count(),
            prompts,
            "{}",
            output.text()
        );
    }
    Ok(())
}

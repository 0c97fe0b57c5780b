//! `port-forward` and `cp` on h1, for a task on h2 whose image has no shell.

use shoal_bed::Result;
use shoal_tests::cluster::Cluster;

use super::{TIMEOUT, expect_output};
use crate::exit_code::{DENIED, FAILURE, SUCCESS};
use crate::operators::{add_operator, run_as};

/// Far below the size of the large file.
const MEMORY_KIB_MAX: u64 = 400 << 10;

/// Creates a web server that listens only on its own loopback. Its image has no other file.
fn create_bare(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.bed.host(2).sh(
        "mkdir -p bare && id=$(docker create shoal/idle:1) && docker cp -L $id:/bin/busybox bare/httpd && docker rm $id \
         && tar -C bare -c . | docker import - bare:1",
    )?;
    let flags =
        "--no-resolve-image --update-monitor 0s --stop-grace-period 1s --constraint node.hostname==h2";
    cluster
        .ok(&format!(
            "service create --name {name} {flags} bare:1 /httpd -f -p 127.0.0.1:80"
        ))
        .map(drop)
}

pub(super) fn port_forward_outlives_a_reset_and_a_task(cluster: &Cluster) -> Result<()> {
    create_bare(cluster, "site")?;
    let host = cluster.bed.host(1);
    host.sh("systemd-run --unit forward --collect --property RuntimeMaxSec=600 shoal port-forward site 18080:80 18081:81")?;
    let get = "curl -sSf -m 20 http://127.0.0.1:18080/etc/hostname";
    let first = host.wait_sh("the forwarded port", TIMEOUT, get)?;
    host.sh("curl -s http://127.0.0.1:18080/httpd | head -c 1 >/dev/null")?;
    host.expect_failure("curl -sS -m 20 http://127.0.0.1:18081/")?;
    assert_eq!(host.sh(get)?, first);
    cluster.ok("service restart site")?;
    assert_ne!(host.sh(get)?, first);
    expect_output(
        cluster,
        "shoal port-forward site 18080:80",
        FAILURE,
        &["choose another local port"],
    )?;
    host.sh("systemctl stop forward")?;
    expect_output(cluster, "shoal audit", SUCCESS, &["port-forward"])?;

    abandoned_connection_is_closed(cluster)?;

    add_operator(cluster, "vera", "--role viewer")?;
    add_operator(cluster, "dan", "--role deployer --stack other")?;
    for operator in ["vera", "dan"] {
        for command in ["port-forward site :80", "cp site:/etc/hostname ."] {
            let output = run_as(cluster, operator, &format!("shoal {command}"))?;
            assert_eq!(output.code, Some(DENIED), "{}", output.text());
        }
    }
    cluster.ok("service rm site").map(drop)
}

fn abandoned_connection_is_closed(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    cluster.ok("service create --name mute --no-resolve-image --update-monitor 0s --stop-grace-period 1s shoal/idle:1 nc -ll -p 83 -e sleep 999")?;
    host.sh("echo 1 >/proc/sys/net/ipv4/tcp_fin_timeout && systemd-run --unit mute --collect --property RuntimeMaxSec=600 shoal port-forward mute 18083:83")?;
    host.wait_sh(
        "a timeout",
        TIMEOUT,
        "curl -sS -m 2 http://127.0.0.1:18083/; test $? = 28",
    )?;
    let descriptors = format!("ss -Htnp sport = :18083 | grep pid={}", host.unit_pid("mute")?);
    host.wait_sh("the connection to close", TIMEOUT, &format!("! {descriptors}"))?;
    host.sh("systemctl stop mute && shoal service rm mute").map(drop)
}

pub(super) fn cp_keeps_its_memory_and_its_target(cluster: &Cluster) -> Result<()> {
    create_bare(cluster, "box")?;
    let host = cluster.bed.host(1);
    host.sh(
        "mkdir -p tree/sub outside && echo one >tree/sub/a && chmod 751 tree/sub/a && ln -s /root/outside tree/link \
         && shoal cp tree box:/srv && shoal cp box:/srv copy && diff -r --no-dereference tree copy",
    )?;
    assert_eq!(host.sh("stat -c %a copy/sub/a")?, "751");
    // The link of the first download must not lead the second one out of its target.
    host.sh("mkdir -p second/link && echo two >second/link/b && shoal cp second box:/second")?;
    host.exec("shoal cp box:/second/. copy")?;
    assert_eq!(host.sh("ls outside")?, "");
    expect_output(cluster, "shoal cp box:/missing .", FAILURE, &["/missing"])?;

    let cp = format!("prlimit --data={} shoal cp", MEMORY_KIB_MAX << 10);
    let round_trip = format!(
        "truncate -s 1G large && date >>large && {cp} large box:/ && {cp} box:/large back && cmp large back && rm large back"
    );
    host.exec_with_timeout(TIMEOUT * 10, &round_trip)?.ok()?;
    for (number, unit) in [(1, "shoal-manager"), (2, "shoal-agent")] {
        let host = cluster.bed.host(number);
        host.sh(&format!(
            "awk '/VmHWM/ {{ print; exit $2 > {MEMORY_KIB_MAX} }}' /proc/{}/status",
            host.unit_pid(unit)?
        ))?;
    }
    cluster.ok("service scale box=2")?;
    expect_output(
        cluster,
        "shoal cp tree box:/",
        SUCCESS,
        &["only one of the 2 tasks"],
    )?;
    cluster.ok("service rm box").map(drop)
}

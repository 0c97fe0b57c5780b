//! The managers' state on disk. A lagging manager catches up from the Raft log or a snapshot, secrets are
//! encrypted at rest, a full disk only blocks writes, and a corrupt log is rejected.
//!
//! Each cluster has three hosts, all managers, so `leader % 3 + 1` is the host number of a follower. A
//! manager keeps a reserve file, which it deletes to free space when its disk is full.

use std::time::{Duration, Instant};

use shoal_bed::{Bed, Host, Output, Result, image, wait_for};
use shoal_tests::cluster::Cluster;

use crate::exit_code::FAILURE;
use crate::host_faults::{print_delay, wait_problem};
use crate::notifications::receiver::Receiver;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Content of a secret. It must not appear on any disk.
const SECRET: &str = "correct-horse-battery-staple-4711";
/// A registry password. It must not appear on any disk.
const PASSWORD: &str = "tr0ub4dor-and-3-wordfish";
/// Enough configs of 900 KiB each to exceed the 32 MiB at which the Raft log is compacted.
const LARGE_CONFIGS: usize = 40;
/// Timeout for writing the large configs, snapshotting them or transferring the snapshot. All hosts share one
/// machine and one disk.
const LARGE_TIMEOUT: Duration = Duration::from_secs(300);
/// A disk just large enough for the manager's data, its 64 MiB reserve, and the free space that it needs to
/// recreate the reserve.
const SMALL_DISK: &str = "mount -t tmpfs -o size=128m,mode=755 tmpfs /var/lib/shoal";

#[test]
fn followers_serve_requests_catch_up_and_encrypt_secrets() -> Result<()> {
    let cluster = Cluster::new(3, 3)?;
    cluster
        .bed
        .host(1)
        .sh(&format!("printf %s {SECRET} | shoal secret create password -"))?;
    cluster.bed.host(2).sh(&format!(
        "printf %s {PASSWORD} | shoal registry login -u me --password-stdin registry.invalid:5000"
    ))?;
    check_requests_through_each_manager(&cluster)?;

    // A follower that misses five entries catches up from the log.
    let leader = cluster.leader()?;
    let lagging = cluster.bed.host(leader % 3 + 1);
    let leader_host = cluster.bed.host(leader);
    lagging.sh("systemctl stop shoal-manager")?;
    leader_host.sh("for n in 1 2 3 4 5; do shoal config create small-$n /etc/hostname; done")?;
    lagging.sh("systemctl start shoal-manager")?;
    wait_caught_up(leader_host, lagging)?;
    assert_eq!(
        raft_metric(lagging, "snapshot_index")?,
        0,
        "a snapshot was sent for only five entries"
    );

    // A follower that misses compacted entries catches up from a snapshot.
    let last_index = raft_metric(lagging, "last_index")?;
    lagging.sh("systemctl stop shoal-manager")?;
    let write = format!(
        "for n in $(seq {LARGE_CONFIGS}); do head -c 691200 /dev/urandom | base64 -w 0 > large; \
         shoal config create large-$n large || exit; done"
    );
    leader_host.exec_with_timeout(LARGE_TIMEOUT, &write)?.ok()?;
    wait_for("the log to be compacted", LARGE_TIMEOUT, || {
        let purged = raft_metric(leader_host, "purged_index").map_err(|e| e.to_string())?;
        if purged > last_index {
            Ok(())
        } else {
            Err(format!(
                "purged up to index {purged}; the follower's last index was {last_index}"
            ))
        }
    })?;
    lagging.sh("systemctl start shoal-manager")?;
    wait_caught_up(leader_host, lagging)?;
    assert!(
        raft_metric(lagging, "snapshot_index")? > last_index,
        "the follower caught up without a snapshot"
    );
    let names = lagging.sh("shoal --stale config ls --format json")?;
    // One config through each manager, the five small ones and the large ones.
    assert_eq!(names.lines().count(), 3 + 5 + LARGE_CONFIGS, "{names}");

    assert_no_secret_on_disk(&cluster)
}

/// Sends writes, linearizable reads, log requests and a watch through each manager's local socket. Two of the
/// three are followers.
fn check_requests_through_each_manager(cluster: &Cluster) -> Result<()> {
    cluster.ok("service create --name web --mode global --secret password --no-resolve-image shoal/web:1")?;
    cluster.wait_running("web", 3, TIMEOUT)?;
    for host in cluster.bed.hosts() {
        let name = host.name();
        host.sh(&format!("shoal config create by-{name} /etc/hostname"))?;
        let read = host.sh("shoal config ls --format json")?;
        assert!(
            read.contains(&format!("by-{name}")),
            "{name} cannot read its own write: {read}"
        );
        // `service create` uses a watch to wait for the task. The container prints the line that `service
        // logs` must return.
        let create = format!("shoal service create --name echo-{name} --no-resolve-image shoal/web:1");
        host.sh(&format!("{create} sh -c 'echo printed-by-{name}; exec web'"))?;
        let grep_logs = format!("shoal service logs echo-{name} 2>&1 | grep printed-by-{name}");
        host.wait_sh("the line in the logs", TIMEOUT, &grep_logs)?;
        host.sh(&format!("shoal service rm echo-{name}"))?;
    }
    Ok(())
}

/// Returns the value of the metric `shoal_raft_NAME` of the host's manager.
fn raft_metric(host: &Host, name: &str) -> Result<u64> {
    let scrape = format!("curl -sf http://127.0.0.1:4601/metrics | sed -n 's/^shoal_raft_{name} //p'");
    let text = host.wait_sh(name, TIMEOUT, &format!("n=$({scrape}); [ -n \"$n\" ] && echo $n"))?;
    Ok(text.parse().expect("a number"))
}

fn wait_caught_up(leader: &Host, other: &Host) -> Result<()> {
    wait_for("the other manager to catch up", LARGE_TIMEOUT, || {
        let committed = raft_metric(leader, "committed_index").map_err(|e| e.to_string())?;
        let applied = raft_metric(other, "applied_index").map_err(|e| e.to_string())?;
        if applied >= committed {
            Ok(())
        } else {
            Err(format!("applied {applied} of {committed} entries"))
        }
    })
}

/// Asserts that neither the secret nor the password is on any host's disk. The Engine's data directory is not
/// searched.
fn assert_no_secret_on_disk(cluster: &Cluster) -> Result<()> {
    for host in cluster.bed.hosts() {
        let reader = "docker ps -q -f label=com.docker.swarm.service.name=web";
        let read = host.sh(&format!("docker exec $({reader}) cat /run/secrets/password"))?;
        assert_eq!(read, SECRET, "wrong secret in the task on {}", host.name());
        // Positive control: the search finds the secret on the tmpfs.
        let search = |needle: &str, paths: &str| {
            let paths = format!("find {paths} -type f -size -200M -print0");
            host.exec(&format!("{paths} | xargs -0 grep -alF {needle}"))
                .map(|out| out.stdout)
        };
        assert_ne!(search(SECRET, "/run/shoal")?, "");
        // The search must cover a log and a snapshot. Each manager takes its snapshot independently, so wait
        // for it.
        let files = "find /var/lib/shoal/manager -name '*.redb' -o -path '*/snapshots/*'";
        let files_exist = format!("{files} && [ $({files} | wc -l) -ge 2 ]");
        host.wait_sh("a log and a snapshot", LARGE_TIMEOUT, &files_exist)?;
        let disk = "/var/lib/shoal /etc/shoal /var/log/journal /root /etc/docker -xdev";
        assert_eq!(
            search(SECRET, disk)?,
            "",
            "the secret is in plaintext on the disk of {}",
            host.name()
        );
        assert_eq!(
            search(PASSWORD, disk)?,
            "",
            "the password is in plaintext on the disk of {}",
            host.name()
        );
    }
    Ok(())
}

shoal_tests::scenarios!(
    disk_faults,
    cluster_on_small_disks,
    [
        full_disk_blocks_only_writes,
        two_full_disks_make_the_status_unknown_and_no_node_down,
        rejects_a_corrupt_log_and_prints_remedies,
        follower_with_an_older_copy_of_its_data_catches_up,
    ]
);

fn cluster_on_small_disks() -> Result<Cluster> {
    let bed = Bed::new(3)?;
    image::load(bed.hosts())?;
    for host in bed.hosts() {
        host.sh(SMALL_DISK)?;
    }
    let cluster = Cluster::form(bed, 3)?;
    cluster.ok("service create --name web --mode global --no-resolve-image shoal/web:1")?;
    Ok(cluster)
}

fn full_disk_blocks_only_writes(cluster: &Cluster) -> Result<()> {
    let tasks = cluster.wait_running("web", 3, TIMEOUT)?;
    let receiver = Receiver::start(&cluster.bed)?;
    cluster.ok(&format!("notify add ops {}", receiver.url("ops")))?;

    let full = cluster.leader()?;
    let began = Instant::now();
    fill_disk(cluster.bed.host(full))?;
    let new_leader = cluster.leader_excluding(full)?;
    let reason = "its disk is full, so it accepts no log entries";
    wait_problem(cluster.bed.host(new_leader), &[reason])?;
    print_delay("full disk: status", began);
    check_full_leader(cluster, full, new_leader)?;
    receiver.wait_item("ops", &format!("manager h{full} down"), reason)?;
    print_delay("full disk: notification", began);
    cluster.bed.host(new_leader).sh("shoal notify rm ops")?;

    check_all_disks_full(cluster, full)?;
    assert_eq!(
        cluster.wait_running("web", 3, TIMEOUT)?,
        tasks,
        "a task was replaced"
    );
    Ok(())
}

fn two_full_disks_make_the_status_unknown_and_no_node_down(cluster: &Cluster) -> Result<()> {
    let before = cluster.wait_running("web", 3, TIMEOUT)?;
    let leader = cluster.leader()?;
    let [first, second, third] = [0, 1, 2].map(|offset| cluster.bed.host((leader - 1 + offset) % 3 + 1));
    let since = third.sh("date +%s")?;
    fill_disk(second)?;
    fill_disk(first)?;
    third.wait_sh(
        "an unknown status",
        TIMEOUT,
        "shoal service ls | grep 'web .*unknown'",
    )?;
    third.sh("docker kill $(docker ps --quiet --filter name=web) && systemctl restart shoal-agent")?;
    third.wait_sh(
        "the state's age to exceed the deadline that a new leader gives to a node",
        TIMEOUT,
        "shoal service ls 2>&1 | grep -E 'up to ([45][0-9][.]|[0-9]+m)'",
    )?;
    for host in [first, second] {
        host.sh("rm /var/lib/shoal/filler")?;
    }
    let after = cluster.wait_running("web", 3, TIMEOUT)?;
    assert_eq!(after.iter().filter(|task| before.contains(task)).count(), 2);
    let events = cluster.ok(&format!("events --since {since} --until 0s -f type=node"))?;
    assert!(!events.contains("no heartbeat"), "{events}");
    Ok(())
}

/// Fills the host's disk, leaving 1 MB free.
fn fill_disk(host: &Host) -> Result<String> {
    let free = "$(df -B1 --output=avail /var/lib/shoal | tail -n 1)";
    host.sh(&format!(
        "fallocate -l $(({free} - 1000000)) /var/lib/shoal/filler"
    ))
}

/// The full manager frees its reserve and another becomes the leader. Writes still succeed through any
/// manager, and the full one still serves stale reads.
fn check_full_leader(cluster: &Cluster, full: usize, new_leader: usize) -> Result<()> {
    let host = cluster.bed.host(full);
    host.wait_sh(
        "the disk reserve to be released",
        TIMEOUT,
        "! [ -e /var/lib/shoal/manager/reserve ]",
    )?;
    host.sh("shoal config create while-full /etc/hostname")?;
    cluster.bed.host(new_leader).wait_sh(
        "the full disk to reduce the fault tolerance",
        TIMEOUT,
        "shoal cluster status | grep 'tolerates 0 failures'",
    )?;
    let stale = host.exec("shoal --stale config ls --format json")?;
    assert!(
        stale.success() && !stale.stdout.contains("while-full"),
        "{}",
        stale.text()
    );
    assert!(
        stale.stderr.contains("stale: the response may be up to"),
        "{}",
        stale.text()
    );
    let is_reported = format!("shoal cluster status 2>&1 | grep 'the disk of manager h{full} '");
    cluster
        .bed
        .host(new_leader)
        .wait_sh("the status to report the full disk", TIMEOUT, &is_reported)
        .map(drop)
}

/// Writes are rejected with the path and the missing bytes, and stale reads still work. The cluster recovers
/// automatically once space is freed.
fn check_all_disks_full(cluster: &Cluster, already_full: usize) -> Result<()> {
    for host in cluster
        .bed
        .hosts()
        .iter()
        .filter(|host| host.number() != already_full)
    {
        fill_disk(host)?;
    }
    for host in cluster.bed.hosts() {
        let refused = wait_for("a write to be rejected", TIMEOUT, || {
            let out = host
                .exec("shoal config create x-$(date +%s%N) /etc/hostname")
                .map_err(|e| e.to_string())?;
            if out.text().contains("more bytes free") {
                Ok(out)
            } else {
                Err(out.text())
            }
        })?;
        assert_rejected(&refused, &["on the leader", "/var/lib/shoal/manager needs "]);
        let read = host.exec("shoal --stale service ls --format json")?;
        assert!(
            read.success() && read.stdout.contains("\"web\""),
            "a stale read on {}: {}",
            host.name(),
            read.text()
        );
    }
    for host in cluster.bed.hosts() {
        host.sh("rm /var/lib/shoal/filler")?;
    }
    for host in cluster.bed.hosts() {
        let write = format!("shoal config create again-{} /etc/hostname", host.name());
        host.wait_sh("a write to succeed after disk space is freed", TIMEOUT, &write)?;
        host.wait_sh(
            "the disk reserve to be restored",
            TIMEOUT,
            "[ -e /var/lib/shoal/manager/reserve ]",
        )?;
        host.wait_sh(
            "the config that was created while the disk was full",
            TIMEOUT,
            "shoal --stale config ls --format json | grep while-full",
        )?;
    }
    Ok(())
}

fn assert_rejected(out: &Output, expected: &[&str]) {
    assert_eq!(out.code, Some(FAILURE), "{}", out.text());
    for fragment in expected {
        assert!(
            out.text().contains(fragment),
            "missing {fragment:?}: {}",
            out.text()
        );
    }
}

/// The manager logs the corruption, exits without a restart loop, and leaves the file unchanged. The first
/// remedy that it prints works.
fn rejects_a_corrupt_log_and_prints_remedies(cluster: &Cluster) -> Result<()> {
    let tasks = cluster.wait_running("web", 3, TIMEOUT)?;
    cluster.ok("config create before-damage /etc/hostname")?;
    let leader = cluster.bed.host(cluster.leader()?);
    let damaged = cluster.bed.host(leader.number() % 3 + 1);
    let (log, name) = ("/var/lib/shoal/manager/log.redb", damaged.name());
    // Overwrite parts of six pages of the log with random bytes, and record the checksum of the result.
    damaged.sh(&format!(
        "systemctl stop shoal-manager; for at in 5 9 13 17 21 25; do \
         head -c 500 /dev/urandom | dd of={log} bs=1 seek=$((at * 4096)) conv=notrunc; done; sha256sum {log} > sum"
    ))?;
    damaged.sh("systemctl start shoal-manager || true")?;
    damaged.wait_sh(
        "the manager's unit to fail",
        TIMEOUT,
        "systemctl is-active shoal-manager | grep -x failed",
    )?;
    let output = damaged.log_tail("shoal-manager");
    for expected in [log, "is damaged", "To recover:", "shoal node demote", "backup"] {
        assert!(output.contains(expected), "missing {expected:?}: {output}");
    }
    damaged.sh("sha256sum -c sum")?;
    assert_eq!(
        damaged.sh("systemctl show -p NRestarts --value shoal-manager")?,
        "0"
    );

    // Retry, because the demotion is rejected while a healthy manager has missed two liveness probes.
    let demote = format!("shoal node demote {name}");
    leader.wait_sh("the demotion", 2 * TIMEOUT, &demote)?;
    damaged.sh("mv /var/lib/shoal/manager /root/damaged; systemctl start shoal-manager")?;
    leader.wait_sh(
        "the promotion to succeed",
        TIMEOUT,
        &format!("shoal node promote {name}"),
    )?;
    damaged.wait_sh(
        "the config that was created before the corruption",
        TIMEOUT,
        "shoal --stale config ls --format json | grep before-damage",
    )?;
    assert_eq!(
        cluster.wait_running("web", 3, TIMEOUT)?,
        tasks,
        "a task was replaced"
    );
    Ok(())
}

/// A follower returns with an older copy of its directory. It catches up, a notification names it, and it then makes a
/// quorum with the leader.
///
/// While the third manager is down, the same copy cannot catch up, and the status and a client both report that.
fn follower_with_an_older_copy_of_its_data_catches_up(cluster: &Cluster) -> Result<()> {
    let leader = cluster.bed.host(cluster.leader()?);
    let follower = cluster.bed.host(leader.number() % 3 + 1);
    let other = cluster.bed.host(follower.number() % 3 + 1);
    let while_stopped = |command: &str| {
        follower.sh(&format!(
            "set -e; systemctl stop shoal-manager; {command}; systemctl start shoal-manager"
        ))
    };
    let receiver = Receiver::start(&cluster.bed)?;
    leader.sh(&format!("shoal notify add old-data {}", receiver.url("old-data")))?;
    while_stopped("cp -a /var/lib/shoal/manager /root/older")?;
    leader.sh("shoal config create after-copy /etc/hostname")?;
    let has_config = "shoal --stale config ls --format json | grep after-copy";
    follower.wait_sh("the config", TIMEOUT, has_config)?;
    // The follower can apply an entry before the leader has its acknowledgement, which a later entry proves.
    leader.sh("shoal config create later /etc/hostname")?;
    follower.wait_sh("the later config", TIMEOUT, "shoal --stale config inspect later")?;
    let revert = "rm -r /var/lib/shoal/manager; cp -a /root/older /var/lib/shoal/manager";
    while_stopped(revert)?;
    let began = Instant::now();
    follower.wait_sh("the forgotten config", TIMEOUT, has_config)?;
    print_delay("old data: repair", began);
    let title = format!("storage {} failed", follower.name());
    receiver.wait_item("old-data", &title, "an older copy of its data")?;
    print_delay("old data: notification", began);
    leader.sh("shoal notify rm old-data")?;

    other.sh("systemctl stop shoal-manager")?;
    leader.wait_sh("a write", TIMEOUT, "shoal config rm after-copy")?;

    while_stopped(revert)?;
    let began = Instant::now();
    wait_problem(leader, &["has returned with an older copy of its data"])?;
    print_delay("old data without a quorum: status", began);
    leader.expect_failure("shoal config create no-quorum /etc/hostname")?;

    other.sh("systemctl start shoal-manager")?;
    leader.wait_sh(
        "three working managers",
        TIMEOUT,
        "shoal cluster status | grep 'tolerates 1 failure'",
    )?;
    let configs = leader.sh("shoal config ls")?;
    assert!(!configs.contains("after-copy"), "the removal was lost: {configs}");
    wait_caught_up(leader, follower)?;
    wait_caught_up(leader, other)
}

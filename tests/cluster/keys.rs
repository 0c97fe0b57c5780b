//! Root CA rotation, autolock, and recovery from quorum loss with a single manager, on real hosts.
//!
//! With autolock, a manager's keys are encrypted on disk, and it needs the unlock key after each restart.
//! `shoal-manager status` reports a manager as `running`, `locked`, or `waiting` to join a cluster.

use std::time::Duration;

use shoal_bed::{Bed, Host, Result, image};
use shoal_tests::cluster::{Cluster, ids};

use crate::exit_code::{DENIED, FAILURE, NO_MANAGER, TIMED_OUT, USAGE};

const TIMEOUT: Duration = Duration::from_secs(90);
const CREATE: &str = "service create --no-resolve-image --stop-grace-period 1s";
const KEY_FILE: &str = "/var/lib/shoal/identity/manager.key";

/// Forms a cluster of three managers. The first `agents` hosts also run an agent.
fn cluster(agents: usize) -> Result<Cluster> {
    let bed = Bed::new(3)?;
    image::load(&bed.hosts()[..agents])?;
    Cluster::form_with(bed, 3, agents)
}

fn assert_rejected(host: &Host, command: &str, code: i32, message: &str) -> Result<()> {
    let out = host.exec(command)?;
    assert!(
        out.code == Some(code) && out.text().contains(message),
        "{command}: {:?} {}",
        out.code,
        out.text()
    );
    Ok(())
}

fn wait_state(host: &Host, state: &str) -> Result<()> {
    let check = format!("shoal-manager status | grep '^manager {state}'");
    host.wait_sh(&format!("the manager to be {state}"), TIMEOUT, &check)
        .map(drop)
}

/// Restarts the manager, and waits until `shoal-manager status` reports `state`.
fn restart_manager(host: &Host, state: &str) -> Result<()> {
    host.sh("systemctl restart shoal-manager")?;
    wait_state(host, state)
}

fn unlock_command(key: &str) -> String {
    format!("echo {key} | shoal-manager unlock")
}

/// Waits until the manager's plaintext private key file is gone.
fn wait_key_file_removed(host: &Host) -> Result<()> {
    let check = format!("test ! -e {KEY_FILE}");
    host.wait_sh("the manager's key file to be removed", TIMEOUT, &check)
        .map(drop)
}

fn wait_key_file_restored(host: &Host) -> Result<()> {
    let check = format!("test -e {KEY_FILE}");
    host.wait_sh("the manager's key file to be restored", TIMEOUT, &check)
        .map(drop)
}

fn wait_for_single_root(cluster: &Cluster) -> Result<()> {
    for host in cluster.bed.hosts() {
        // Each of the two daemons has its own certificate and one root, which makes four.
        let count = "test $(cat /var/lib/shoal/identity/*.crt | grep -c BEGIN) = 4";
        host.wait_sh("both daemons to have a single root certificate", TIMEOUT, count)?;
    }
    Ok(())
}

#[test]
fn ca_rotation_waits_for_an_offline_host_and_restarts_no_task() -> Result<()> {
    let cluster = cluster(3)?;
    let (first, third) = (cluster.bed.host(1), cluster.bed.host(3));
    cluster.ok(&format!(
        "{CREATE} --name idle --constraint node.hostname==h2 shoal/idle:1"
    ))?;
    let tasks = ids(&cluster.running("idle"));

    // Two operators, each with its own home directory. `mine` rotates the CA, and `stolen` must lose access.
    let as_operator = |home: &str, arguments: &str| format!("HOME=/tmp/{home} shoal {arguments}");
    for home in ["mine", "stolen"] {
        let token = cluster.ok(&format!("operator add {home} --role admin --quiet"))?;
        first.sh(&as_operator(
            home,
            &format!(
                "context create prod --manager {} --token {token}",
                first.address()
            ),
        ))?;
    }
    let old = cluster.ok("cluster ca")?;
    assert_rejected(
        first,
        "shoal cluster ca --rotate",
        USAGE,
        "invalidates all join tokens",
    )?;

    // The rotation cannot finish while h3 is offline, and survives a restart of the manager.
    third.sh("systemctl stop shoal-agent && systemctl stop shoal-manager")?;
    assert_rejected(
        first,
        &as_operator("mine", "cluster ca --rotate --force --timeout 2s"),
        TIMED_OUT,
        "h3); it continues when the remaining nodes reconnect",
    )?;
    assert_rejected(
        first,
        &as_operator("stolen", "cluster ca"),
        DENIED,
        "its access was revoked",
    )?;
    restart_manager(first, "running")?;
    first.wait_sh(
        "the rotation to wait only for h3",
        TIMEOUT,
        "shoal cluster status | grep 'step 1 of 2.*waiting for h3$'",
    )?;

    // h3 returns, and the rotation finishes. Then rotate once more.
    third.sh("systemctl start shoal-manager && systemctl start shoal-agent")?;
    first.wait_sh(
        "the rotation to finish",
        TIMEOUT,
        "shoal cluster status --format json | grep 'RootRotation.:null'",
    )?;
    let new = first.sh(&as_operator("mine", "cluster ca"))?;
    let newest = first.sh(&as_operator("mine", "cluster ca --rotate --force"))?;
    assert!(
        old != new && new != newest && newest.matches("BEGIN").count() == 1,
        "{newest}"
    );
    first.sh(&as_operator("mine", "node ls"))?;
    assert_rejected(
        first,
        &as_operator("stolen", "node ls"),
        NO_MANAGER,
        "missed a root rotation",
    )?;

    // The daemons restart with the new root, and no task was replaced.
    wait_for_single_root(&cluster)?;
    third.sh("systemctl restart shoal-agent")?;
    restart_manager(third, "running")?;
    cluster.ok(&format!("{CREATE} --name everywhere --mode global shoal/idle:1"))?;
    cluster.wait_running("everywhere", 3, TIMEOUT)?;
    assert_eq!(ids(&cluster.running("idle")), tasks);
    Ok(())
}

#[test]
fn autolock_blocks_the_manager_but_not_its_agent() -> Result<()> {
    let cluster = cluster(0)?;
    let (first, second) = (cluster.bed.host(1), cluster.bed.host(2));
    // Enable autolock. After a restart h2 is locked, and its commands point to `shoal-manager unlock`.
    assert_rejected(first, "shoal cluster unlock-key --rotate", FAILURE, "--autolock")?;
    let output = cluster.ok("cluster update --autolock")?;
    let old_key = cluster.ok("cluster unlock-key --quiet")?;
    assert!(output.contains(&old_key), "{output}");
    wait_key_file_removed(second)?;
    restart_manager(second, "locked")?;
    let token = cluster.ok("cluster join-token worker --quiet")?;
    let join = format!("shoal-agent join {} --token {token}", first.address());
    for (command, code) in [
        ("shoal node ls", NO_MANAGER),
        ("shoal-manager init --reset", FAILURE),
        (&join, FAILURE),
    ] {
        assert_rejected(second, command, code, "shoal-manager unlock")?;
    }

    // The unlock key is rotated while h2 is locked, so h2 needs the old key once more.
    let new_key = cluster.ok("cluster unlock-key --rotate --quiet")?;
    assert_rejected(
        second,
        &unlock_command("SWMKEY-1-abc"),
        FAILURE,
        "not an unlock key",
    )?;
    assert_rejected(second, &unlock_command(&new_key), FAILURE, "use the previous key")?;
    let checksum = "sha256sum </var/lib/shoal/manager/key";
    // Returns a command that succeeds once the manager's data key file differs from its present content.
    let key_file_change_check = || {
        second
            .sh(checksum)
            .map(|before| format!("test \"$({checksum})\" != '{before}'"))
    };
    let has_new_key = key_file_change_check()?;
    second.sh(&unlock_command(&old_key))?;
    second.wait_sh(
        "the manager to switch to the new unlock key",
        TIMEOUT,
        &has_new_key,
    )?;
    second.sh(&join)?;
    assert_eq!(cluster.list("node ls")?.len(), 3, "expected one node per host");
    // Renewing the certificate must not write the key in plaintext.
    cluster.ok("cluster ca --rotate --force")?;
    restart_manager(second, "locked")?;
    wait_key_file_removed(second)?;
    second.sh("systemctl restart shoal-agent")?;
    second.wait_sh(
        "the agent's session",
        TIMEOUT,
        "shoal-agent status | grep '^agent running'",
    )?;
    assert_rejected(second, &unlock_command(&old_key), FAILURE, "wrong unlock key")?;

    // Disable autolock.
    let has_no_lock = key_file_change_check()?;
    second.sh(&unlock_command(&new_key))?;
    cluster.ok("cluster update --autolock=false")?;
    second.wait_sh("autolock to be disabled", TIMEOUT, &has_no_lock)?;
    wait_key_file_restored(second)?;
    restart_manager(second, "running")
}

#[test]
fn recovery_keeps_unknown_tasks_running_until_purged() -> Result<()> {
    let cluster = cluster(3)?;
    let [first, second, third] = [1, 2, 3].map(|number| cluster.bed.host(number));
    let create =
        |name: &str| format!("shoal {CREATE} --name {name} --constraint node.hostname==h1 shoal/idle:1");
    first.sh(&create("known"))?;
    let tasks = ids(&cluster.running("known"));
    cluster.ok("cluster update --autolock")?;
    let key = cluster.ok("cluster unlock-key --quiet")?;
    wait_key_file_removed(first)?;
    assert_rejected(
        first,
        "shoal-manager recover --force",
        FAILURE,
        "which is a quorum",
    )?;

    // h1 is locked and misses the service `unknown`, although its agent starts the task. Then the other two
    // managers are lost, and h1 recovers alone.
    restart_manager(first, "locked")?;
    second.sh(&create("unknown"))?;
    third.power_off()?;
    second.sh("systemctl stop shoal-manager")?;
    first.sh(&unlock_command(&key))?;
    assert_rejected(first, "shoal-manager recover", FAILURE, "which is unreachable")?;
    first.sh("shoal-manager recover --force")?;
    assert_eq!(cluster.list("service ls")?.len(), 1);
    first.sh("shoal cluster status | grep -E '^node +h3 +(unknown|down)'")?;

    // The unknown task is reported, and keeps running until the purge.
    let is_reported =
        "shoal cluster status 2>&1 | grep 'h1 has tasks that were known only to the lost managers'";
    let stray = "docker ps --quiet --filter label=com.docker.swarm.service.name=unknown | grep .";
    first.wait_sh("the unknown task to be reported", TIMEOUT, is_reported)?;
    first.sh("systemctl restart shoal-agent")?;
    first.sh(&create("later"))?;
    first.wait_sh("the unknown task to be reported again", TIMEOUT, is_reported)?;
    first.sh(stray)?;
    cluster.ok("cluster purge --force")?;
    first.wait_sh(
        "the unknown task to be removed",
        TIMEOUT,
        &format!("! {stray} && ! {is_reported}"),
    )?;
    // A manager that the recovery removed restarts, learns of its removal, and can be promoted again.
    second.sh("systemctl start shoal-manager")?;
    wait_state(second, "locked")?;
    second.sh(&unlock_command(&key))?;
    wait_state(second, "waiting")?;
    cluster.ok("node rm --force h3")?;
    first.sh("shoal node promote h2")?;
    wait_state(second, "running")?;
    wait_key_file_removed(second)?;
    assert_eq!(ids(&cluster.running("known")), tasks);
    Ok(())
}

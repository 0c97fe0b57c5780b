//! Root CA rotation, autolock, and recovery from quorum loss with a single manager, on real hosts.

use std::time::Duration;

use shoal_tests::bed::{Bed, Host, Result, image};
use shoal_tests::cluster::{Cluster, ids};

const TIMEOUT: Duration = Duration::from_secs(90);
const CREATE: &str = "service create --no-resolve-image --stop-grace-period 1s";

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

fn restart(host: &Host, state: &str) -> Result<()> {
    host.sh("systemctl restart shoal-manager")?;
    wait_state(host, state)
}

fn unlock(key: &str) -> String {
    format!("echo {key} | shoal-manager unlock")
}

/// Waits until the manager's plaintext private key file is gone (`negation` is `"!"`) or exists (`negation` is empty).
fn wait_key_file(host: &Host, negation: &str) -> Result<()> {
    let check = format!("test {negation} -e /var/lib/shoal/identity/manager.key");
    host.wait_sh(
        "the manager's key file to be removed or restored",
        TIMEOUT,
        &check,
    )
    .map(drop)
}

fn wait_for_single_root(cluster: &Cluster) -> Result<()> {
    for host in cluster.bed.hosts() {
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
    let token = cluster.ok("cluster join-token operator --quiet")?;
    let as_operator = |home: &str, arguments: &str| format!("HOME=/tmp/{home} shoal {arguments}");
    for home in ["mine", "stolen"] {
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
        2,
        "invalidates all join tokens",
    )?;
    third.sh("systemctl stop shoal-agent && systemctl stop shoal-manager")?;
    assert_rejected(
        first,
        &as_operator("mine", "cluster ca --rotate --force --timeout 2s"),
        4,
        "h3); it continues when the remaining nodes reconnect",
    )?;
    assert_rejected(
        first,
        &as_operator("stolen", "cluster ca"),
        9,
        "its access was revoked",
    )?;
    restart(first, "running")?;
    first.wait_sh(
        "the rotation to wait only for h3",
        TIMEOUT,
        "shoal cluster status | grep 'step 1 of 2.*waiting for h3$'",
    )?;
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
        6,
        "missed a root rotation",
    )?;
    wait_for_single_root(&cluster)?;
    third.sh("systemctl restart shoal-agent")?;
    restart(third, "running")?;
    cluster.ok(&format!("{CREATE} --name everywhere --mode global shoal/idle:1"))?;
    cluster.wait_running("everywhere", 3, TIMEOUT)?;
    assert_eq!(ids(&cluster.running("idle")), tasks);
    Ok(())
}

#[test]
fn autolock_blocks_the_manager_but_not_its_agent() -> Result<()> {
    let cluster = cluster(0)?;
    let (first, second) = (cluster.bed.host(1), cluster.bed.host(2));
    assert_rejected(first, "shoal cluster unlock-key --rotate", 1, "--autolock")?;
    let output = cluster.ok("cluster update --autolock")?;
    let old = cluster.ok("cluster unlock-key --quiet")?;
    assert!(output.contains(&old), "{output}");
    wait_key_file(second, "!")?;
    restart(second, "locked")?;
    let token = cluster.ok("cluster join-token worker --quiet")?;
    let join = format!("shoal-agent join {} --token {token}", first.address());
    for (command, code) in [
        ("shoal node ls", 6),
        ("shoal-manager init --reset", 1),
        (&join, 1),
    ] {
        assert_rejected(second, command, code, "shoal-manager unlock")?;
    }
    let new = cluster.ok("cluster unlock-key --rotate --quiet")?;
    assert_rejected(second, &unlock("SWMKEY-1-abc"), 1, "not an unlock key")?;
    assert_rejected(second, &unlock(&new), 1, "use the previous key")?;
    let sum = "sha256sum </var/lib/shoal/manager/key";
    let changed = || {
        second
            .sh(sum)
            .map(|before| format!("test \"$({sum})\" != '{before}'"))
    };
    let rotated = changed()?;
    second.sh(&unlock(&old))?;
    second.wait_sh("the manager to switch to the new unlock key", TIMEOUT, &rotated)?;
    second.sh(&join)?;
    assert_eq!(cluster.list("node ls")?.len(), 3, "expected one node per host");
    // Renewing the certificate must not write the key in plaintext.
    cluster.ok("cluster ca --rotate --force")?;
    restart(second, "locked")?;
    wait_key_file(second, "!")?;
    second.sh("systemctl restart shoal-agent")?;
    second.wait_sh(
        "the agent's session",
        TIMEOUT,
        "shoal-agent status | grep '^agent running'",
    )?;
    assert_rejected(second, &unlock(&old), 1, "wrong unlock key")?;
    let unlocked = changed()?;
    second.sh(&unlock(&new))?;
    cluster.ok("cluster update --autolock=false")?;
    second.wait_sh("autolock to be disabled", TIMEOUT, &unlocked)?;
    wait_key_file(second, "")?;
    restart(second, "running")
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
    wait_key_file(first, "!")?;
    assert_rejected(first, "shoal-manager recover --force", 1, "which is a quorum")?;
    restart(first, "locked")?;
    second.sh(&create("unheard"))?;
    third.power_off()?;
    second.sh("systemctl stop shoal-manager")?;
    first.sh(&unlock(&key))?;
    assert_rejected(first, "shoal-manager recover", 1, "which is unreachable")?;
    first.sh("shoal-manager recover --force")?;
    assert_eq!(cluster.list("service ls")?.len(), 1);
    first.sh("shoal cluster status | grep -E '^node +h3 +(unknown|down)'")?;
    let is_reported =
        "shoal cluster status 2>&1 | grep 'h1 has tasks that were known only to the lost managers'";
    let stray = "docker ps --quiet --filter label=com.docker.swarm.service.name=unheard | grep .";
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
    second.sh(&unlock(&key))?;
    wait_state(second, "waiting")?;
    cluster.ok("node rm --force h3")?;
    first.wait_sh("a second manager", TIMEOUT, "shoal node promote h2")?;
    wait_state(second, "running")?;
    wait_key_file(second, "!")?;
    assert_eq!(ids(&cluster.running("known")), tasks);
    Ok(())
}

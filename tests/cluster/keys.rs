//! Root CA rotation, autolock, and recovery from quorum loss with a single manager, on real hosts.

use std::time::Duration;

use shoal_tests::bed::{Bed, Host, Result, image};
use shoal_tests::cluster::{Cluster, ids};

const SOON: Duration = Duration::from_secs(90);
const CREATE: &str = "service create --no-resolve-image --stop-grace-period 1s";

/// Forms a cluster of three managers. The first `agents` hosts also run an agent.
fn cluster(agents: usize) -> Result<Cluster> {
    let bed = Bed::new(3)?;
    image::load(&bed.hosts()[..agents])?;
    Cluster::form_with(bed, 3, agents)
}

fn refuses(host: &Host, command: &str, code: i32, words: &str) -> Result<()> {
    let out = host.exec(command)?;
    assert!(
        out.code == Some(code) && out.text().contains(words),
        "{command}: {:?} {}",
        out.code,
        out.text()
    );
    Ok(())
}

fn wait_state(host: &Host, state: &str) -> Result<()> {
    let asked = format!("shoal-manager status | grep '^manager {state}'");
    host.wait_sh(&format!("the manager to be {state}"), SOON, &asked)
        .map(drop)
}

fn restart(host: &Host, state: &str) -> Result<()> {
    host.sh("systemctl restart shoal-manager")?;
    wait_state(host, state)
}

fn unlock(key: &str) -> String {
    format!("echo {key} | shoal-manager unlock")
}

/// Waits until the manager's plaintext private key file is gone (`not` is `"!"`) or exists (`not` is empty).
fn wait_key_file(host: &Host, not: &str) -> Result<()> {
    let asked = format!("test {not} -e /var/lib/shoal/identity/manager.key");
    host.wait_sh("the manager's key to move", SOON, &asked).map(drop)
}

#[test]
fn a_new_root_waits_for_a_host_that_is_away_and_restarts_no_task() -> Result<()> {
    let cluster = cluster(3)?;
    let (first, third) = (cluster.bed.host(1), cluster.bed.host(3));
    cluster.ok(&format!(
        "{CREATE} --name idle --constraint node.hostname==h2 shoal/idle:1"
    ))?;
    let tasks = ids(&cluster.running("idle"));
    let token = cluster.ok("cluster join-token operator --quiet")?;
    let at = |desk: &str, arguments: &str| format!("HOME=/tmp/{desk} shoal {arguments}");
    for desk in ["mine", "stolen"] {
        first.sh(&at(
            desk,
            &format!(
                "context create prod --manager {} --token {token}",
                first.address()
            ),
        ))?;
    }
    let old = cluster.ok("cluster ca")?;
    refuses(first, "shoal cluster ca --rotate", 2, "ends all join tokens")?;
    third.sh("systemctl stop shoal-agent && systemctl stop shoal-manager")?;
    refuses(
        first,
        &at("mine", "cluster ca --rotate --force --timeout 2s"),
        4,
        "h3: it goes on when they are back",
    )?;
    refuses(first, &at("stolen", "cluster ca"), 1, "has ended; join again")?;
    restart(first, "running")?;
    first.wait_sh(
        "the others to be done",
        SOON,
        "shoal cluster status | grep 'step 1 of 2.*waiting for h3$'",
    )?;
    third.sh("systemctl start shoal-manager && systemctl start shoal-agent")?;
    first.wait_sh(
        "the rotation to end",
        SOON,
        "shoal cluster status --format json | grep 'RootRotation.:null'",
    )?;
    let new = first.sh(&at("mine", "cluster ca"))?;
    let newest = first.sh(&at("mine", "cluster ca --rotate --force"))?;
    assert!(
        old != new && new != newest && newest.matches("BEGIN").count() == 1,
        "{newest}"
    );
    first.sh(&at("mine", "node ls"))?;
    refuses(first, &at("stolen", "node ls"), 6, "if the root was rotated")?;
    for host in cluster.bed.hosts() {
        let count = "test $(cat /var/lib/shoal/identity/*.crt | grep -c BEGIN) = 4";
        host.wait_sh("both daemons to hold one root", SOON, count)?;
    }
    third.sh("systemctl restart shoal-agent")?;
    restart(third, "running")?;
    cluster.ok(&format!("{CREATE} --name everywhere --mode global shoal/idle:1"))?;
    cluster.wait_running("everywhere", 3, SOON)?;
    assert_eq!(ids(&cluster.running("idle")), tasks);
    Ok(())
}

#[test]
fn a_locked_manager_waits_for_its_key_and_its_agent_does_not() -> Result<()> {
    let cluster = cluster(0)?;
    let (first, second) = (cluster.bed.host(1), cluster.bed.host(2));
    refuses(first, "shoal cluster unlock-key --rotate", 1, "--autolock")?;
    let said = cluster.ok("cluster update --autolock")?;
    let old = cluster.ok("cluster unlock-key --quiet")?;
    assert!(said.contains(&old), "{said}");
    wait_key_file(second, "!")?;
    restart(second, "locked")?;
    let token = cluster.ok("cluster join-token worker --quiet")?;
    let join = format!("shoal-agent join {} --token {token}", first.address());
    for (command, code) in [
        ("shoal node ls", 6),
        ("shoal-manager init --reset", 1),
        (&join, 1),
    ] {
        refuses(second, command, code, "shoal-manager unlock")?;
    }
    let new = cluster.ok("cluster unlock-key --rotate --quiet")?;
    refuses(second, &unlock("SWMKEY-1-abc"), 1, "not an unlock key")?;
    refuses(second, &unlock(&new), 1, "it needs the one before")?;
    let sum = "sha256sum </var/lib/shoal/manager/key";
    let changed = || {
        second
            .sh(sum)
            .map(|before| format!("test \"$({sum})\" != '{before}'"))
    };
    let rotated = changed()?;
    second.sh(&unlock(&old))?;
    second.wait_sh("the new key to be taken", SOON, &rotated)?;
    second.sh(&join)?;
    assert_eq!(cluster.list("node ls")?.len(), 3, "one host is one node");
    // Renewing the certificate must not write the key in plaintext.
    cluster.ok("cluster ca --rotate --force")?;
    restart(second, "locked")?;
    wait_key_file(second, "!")?;
    second.sh("systemctl restart shoal-agent")?;
    second.wait_sh(
        "the agent's session",
        SOON,
        "shoal-agent status | grep '^agent running'",
    )?;
    refuses(second, &unlock(&old), 1, "not the unlock key")?;
    let opened = changed()?;
    second.sh(&unlock(&new))?;
    cluster.ok("cluster update --autolock=false")?;
    second.wait_sh("the lock to go", SOON, &opened)?;
    wait_key_file(second, "")?;
    restart(second, "running")
}

#[test]
fn one_manager_goes_on_alone_and_what_it_never_heard_of_runs_until_it_is_purged() -> Result<()> {
    let cluster = cluster(3)?;
    let [first, second, third] = [1, 2, 3].map(|number| cluster.bed.host(number));
    let create =
        |name: &str| format!("shoal {CREATE} --name {name} --constraint node.hostname==h1 shoal/idle:1");
    first.sh(&create("known"))?;
    let tasks = ids(&cluster.running("known"));
    cluster.ok("cluster update --autolock")?;
    let key = cluster.ok("cluster unlock-key --quiet")?;
    wait_key_file(first, "!")?;
    refuses(first, "shoal-manager recover --force", 1, "which is a majority")?;
    restart(first, "locked")?;
    second.sh(&create("unheard"))?;
    third.power_off()?;
    second.sh("systemctl stop shoal-manager")?;
    first.sh(&unlock(&key))?;
    refuses(first, "shoal-manager recover", 1, "which does not answer")?;
    first.sh("shoal-manager recover --force")?;
    assert_eq!(cluster.list("service ls")?.len(), 1);
    first.sh("shoal cluster status | grep -E '^node +h3 +(unknown|down)'")?;
    let told = "shoal cluster status 2>&1 | grep 'h1 has tasks that only the lost managers knew'";
    let stray = "docker ps --quiet --filter label=com.docker.swarm.service.name=unheard | grep .";
    first.wait_sh("the stray to be told", SOON, told)?;
    first.sh("systemctl restart shoal-agent")?;
    first.sh(&create("later"))?;
    first.wait_sh("the stray to be told again", SOON, told)?;
    first.sh(stray)?;
    cluster.ok("cluster purge --force")?;
    first.wait_sh("the stray to go", SOON, &format!("! {stray} && ! {told}"))?;
    // A manager that the recovery removed restarts, learns of its removal, and can be promoted again.
    second.sh("systemctl start shoal-manager")?;
    wait_state(second, "locked")?;
    second.sh(&unlock(&key))?;
    wait_state(second, "waiting")?;
    cluster.ok("node rm --force h3")?;
    first.wait_sh("a second manager", SOON, "shoal node promote h2")?;
    wait_state(second, "running")?;
    wait_key_file(second, "!")?;
    assert_eq!(ids(&cluster.running("known")), tasks);
    Ok(())
}

//! PostgreSQL on a shared volume loses no acknowledged row when its host is cut off. All three hosts are managers, and
//! the database runs on h2 or h3. A client on each of those writes to the local container, also during a partition.

use std::time::{Duration, Instant};

use shoal_bed::{Bed, BedError, Host, Result, rootfs, wait_for};
use shoal_tests::cluster::Cluster;
use shoal_tests::stacks::copy_stack;

use crate::deploys;

const TIMEOUT: Duration = Duration::from_secs(180);
/// Longer than a lease takes to run out and end in a kill.
const LEASE_OVER: Duration = Duration::from_secs(35);
const DB: &str = "notes_db";
const INTERRUPT: &str = "shoal service update --interrupt notes_db";

const STACK: &str = r"
services:
  db:
    image: notes/postgres:1
    environment: {PGHOST: /tmp, POSTGRES_PASSWORD_FILE: /password}
    configs: [{source: password, target: /password}, {source: schema, target: /docker-entrypoint-initdb.d/schema.sql}]
    volumes: ['data:/var/lib/postgresql/data']
    deploy: {QUICK, restart_policy: {condition: none}, placement: {constraints: [node.hostname != h1]}}
    x-shoal: {SETTINGS}
volumes:
  data: {driver_opts: {type: none, o: bind, device: DEVICE}, labels: {shoal.shared: 'true'}}
configs:
  password: {content: made-up-password}
  schema: {file: ./schema.sql}
";
/// Appends each row that the host's database has acknowledged to `/root/acked`.
const CLIENT: &str = r#"while sleep 0.3; do
  row=$(hostname)-$(date +%s%N)
  for db in $(docker ps -qf name=notes_db); do
    docker exec $db psql -qc "INSERT INTO notes (body) VALUES ('$row')" && echo $row >>/root/acked
  done
done"#;

shoal_tests::scenarios!(
    postgres,
    cluster,
    [
        without_a_lease_the_database_waits_for_its_host_or_the_operator,
        lease_survives_a_restart_of_the_agent_and_fails_over,
        lease_holds_with_a_dead_agent,
        lost_quorum_stops_the_database_until_it_returns,
    ]
);

fn cluster() -> Result<Cluster> {
    let apps = rootfs::build("apps")?.join("apps");
    let bed = Bed::new(3)?;
    bed.on_all(|host| {
        copy_stack(host, "notes")?;
        host.put("/root/client.sh", CLIENT)?;
        let build = format!("sh notes/build-postgres {} 'h[23]'", apps.display());
        host.exec_with_timeout(TIMEOUT, &build)?.ok().map(drop)
    })?;
    Cluster::form(bed, 3)
}

fn without_a_lease_the_database_waits_for_its_host_or_the_operator(cluster: &Cluster) -> Result<()> {
    let (h1, holder) = (cluster.bed.host(1), deploy(cluster, "")?);
    holder.unplug()?;
    let says_why = format!("shoal why {DB} | grep -F '{INTERRUPT}' | grep x-shoal.lease");
    h1.wait_sh("the reason", TIMEOUT, &says_why)?;
    assert!(cluster.shoal("cluster status")?.text().contains(INTERRUPT));
    let refusal = h1.expect_failure(&format!("shoal node rm {}", holder.name()))?;
    assert!(refusal.contains(INTERRUPT), "{refusal}");
    for command in ["stack stop notes", "stack start notes", "stack rm notes"] {
        let output = h1.expect_failure(&format!("shoal {command} --timeout 5s"))?;
        assert!(output.contains(INTERRUPT), "{command}: {output}");
        assert_eq!(hosts_of_database(cluster), [holder.number()], "{command}");
    }
    wait_for_a_row(holder)?;

    holder.power_off()?;
    h1.sh(INTERRUPT)?;
    holder.boot()?;
    holder.plug()?;
    cluster.wait_ready(3)?;
    h1.wait_sh("the removal", TIMEOUT, "! shoal stack ls | grep notes")?;
    let holder = deploy(cluster, "")?;
    holder.unplug()?;
    h1.wait_sh("the reason", TIMEOUT, &says_why)?;
    wait_for_a_row(holder)?;
    holder.plug()?;
    cluster.wait_ready(3)?;
    assert_eq!(hosts_of_database(cluster), [holder.number()]);
    assert_no_row_is_lost(cluster)
}

fn lease_survives_a_restart_of_the_agent_and_fails_over(cluster: &Cluster) -> Result<()> {
    let holder = deploy_with_lease(cluster)?;
    let before = cluster.running(DB);
    holder.sh("systemctl restart shoal-agent")?;
    let start = Instant::now();
    while start.elapsed() < LEASE_OVER {
        wait_for_a_row(holder)?;
    }
    assert_eq!(cluster.running(DB), before);
    holder.unplug()?;
    wait_for_failover(cluster, holder)?;
    holder.plug()?;
    assert_no_row_is_lost(cluster)
}

fn lease_holds_with_a_dead_agent(cluster: &Cluster) -> Result<()> {
    let holder = deploy_with_lease(cluster)?;
    holder.unplug()?;
    holder.sh("systemctl kill --signal=KILL shoal-agent; systemctl stop shoal-agent")?;
    wait_for_failover(cluster, holder)?;
    holder.plug()?;
    holder.sh("systemctl start shoal-agent")?;
    let is_clean =
        "! systemctl list-units 'shoal-lease-*' | grep shoal-lease- && ! ls /run/shoal/leases | grep .";
    holder.wait_sh("the end of the lease", TIMEOUT, is_clean)?;
    assert_no_row_is_lost(cluster)
}

/// The restart policy is `none`, so the database returns only if the stop does not count as a crash.
fn lost_quorum_stops_the_database_until_it_returns(cluster: &Cluster) -> Result<()> {
    deploy_with_lease(cluster)?;
    let leader = cluster.leader()?;
    let followers = Vec::from_iter(cluster.managers().iter().filter(|host| host.number() != leader));
    for host in &followers {
        host.sh("systemctl stop shoal-manager")?;
    }
    cluster.wait_running(DB, 0, LEASE_OVER)?;
    for host in &followers {
        host.sh("systemctl start shoal-manager")?;
    }
    assert_no_row_is_lost(cluster)
}

/// Deploys the database with these `x-shoal` settings, and returns its host once that takes writes.
fn deploy<'c>(cluster: &'c Cluster, settings: &str) -> Result<&'c Host> {
    // Every host sees the bed's directory.
    let device = cluster.bed.dir().join("storage").display().to_string();
    cluster.bed.host(1).sh(&format!("mkdir -p {device}"))?;
    deploys::write(
        cluster,
        "notes",
        &STACK.replace("SETTINGS", settings).replace("DEVICE", &device),
    )?;
    deploys::run(cluster, "notes", "deploy")?.ok()?;
    for host in &cluster.bed.hosts()[1..] {
        host.sh("touch acked; systemctl is-active client || systemd-run --unit client -p RuntimeMaxSec=30m sh /root/client.sh")?;
    }
    let holder = wait_for_holder(cluster, None)?;
    wait_for_a_row(holder)?;
    Ok(holder)
}

fn deploy_with_lease(cluster: &Cluster) -> Result<&Host> {
    let holder = deploy(cluster, "lease: 20s")?;
    holder.wait_sh(
        "the guard",
        TIMEOUT,
        "systemctl is-active 'shoal-lease-*' | grep -x active",
    )?;
    // The leader relies on the lease once the agent has reported it, in the pass that finds the guard.
    for _ in 0..5 {
        wait_for_a_row(holder)?;
    }
    Ok(holder)
}

fn hosts_of_database(cluster: &Cluster) -> Vec<usize> {
    let runs = |host: &&Host| {
        host.sh("docker ps -qf name=notes_db")
            .is_ok_and(|ids| !ids.is_empty())
    };
    cluster
        .bed
        .hosts()
        .iter()
        .filter(runs)
        .map(Host::number)
        .collect()
}

/// Waits until the database runs on a host other than `former`. Panics if it ever runs on two.
fn wait_for_holder<'c>(cluster: &'c Cluster, former: Option<&Host>) -> Result<&'c Host> {
    wait_for("the database", TIMEOUT, || match hosts_of_database(cluster)[..] {
        [number] if former.is_none_or(|host| host.number() != number) => Ok(cluster.bed.host(number)),
        [] | [_] => Err("it has not started on another host".to_owned()),
        _ => panic!("two databases write to one volume"),
    })
}

fn wait_for_failover(cluster: &Cluster, former: &Host) -> Result<()> {
    wait_for_a_row(wait_for_holder(cluster, Some(former))?)
}

fn wait_for_a_row(host: &Host) -> Result<()> {
    let count = host.sh("wc -l <acked")?;
    let has_more = format!("[ $(wc -l <acked) -gt {count} ]");
    host.wait_sh("an acknowledged row", TIMEOUT, &has_more).map(drop)
}

fn assert_no_row_is_lost(cluster: &Cluster) -> Result<()> {
    cluster.wait_ready(3)?;
    let holder = wait_for_holder(cluster, None)?;
    wait_for_a_row(holder)?;
    let acked = [
        cluster.bed.host(2).get("/root/acked")?,
        cluster.bed.host(3).get("/root/acked")?,
    ]
    .concat();
    let stored =
        holder.sh("docker exec $(docker ps -qf name=notes_db) psql -Atc 'SELECT body FROM notes'")?;
    let lost = Vec::from_iter(acked.lines().filter(|row| !stored.contains(row)));
    match lost.is_empty() {
        true => Ok(()),
        false => Err(BedError::Other(format!("acknowledged rows are lost: {lost:?}"))),
    }
}

//! Runs a real application (nginx, Flask and PostgreSQL from Debian's packages) on a cluster installed by
//! following the guide. The stack is in `stacks/notes/`. PostgreSQL runs on h1. Each test writes
//! one database row and checks that it survives a disruption.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use shoal_bed::{Bed, ENGINE_28_API_MINOR, Engine, Host, Result, rootfs, wait_for};
use shoal_tests::cluster::Cluster;
use shoal_tests::guide;
use shoal_tests::stacks::copy_stack;

const TIMEOUT: Duration = Duration::from_secs(180);
const NOTE: &str = "written-once";

shoal_tests::scenarios!(
    notes,
    cluster_with_stored_note,
    [
        database_survives_a_rolling_update,
        database_survives_an_engine_upgrade,
        database_survives_a_reboot,
    ]
);

/// Deploys version 1 of the stack, and stores [`NOTE`] in its database.
fn cluster_with_stored_note() -> Result<Cluster> {
    let apps = rootfs::build("apps")?.join("apps");
    let cluster = Cluster::from_guide(Bed::with_engines(&[Engine::V26, Engine::V28, Engine::V20])?)?;
    cluster.bed.on_all(|host| build_images(host, &apps))?;
    deploy(&cluster, 1)?;
    wait_served_by_all_nodes(&cluster, 1, "")?;
    assert_eq!(
        curl(&cluster, &format!("--data body={NOTE} http://10.99.0.12/notes"))?,
        NOTE
    );
    Ok(cluster)
}

fn database_survives_a_rolling_update(cluster: &Cluster) -> Result<()> {
    let database = cluster.running("notes_db");
    deploy(cluster, 2)?;
    wait_served_by_all_nodes(cluster, 2, NOTE)?;
    assert_eq!(
        cluster.running("notes_db"),
        database,
        "the update restarted PostgreSQL"
    );
    Ok(())
}

fn database_survives_an_engine_upgrade(cluster: &Cluster) -> Result<()> {
    let (host, version) = (cluster.bed.host(1), deployed_version(cluster)?);
    host.upgrade_engine()?;
    assert!(
        host.engine_api_minor()? >= ENGINE_28_API_MINOR,
        "the Engine was not upgraded"
    );
    wait_served_by_all_nodes(cluster, version, NOTE)
}

fn database_survives_a_reboot(cluster: &Cluster) -> Result<()> {
    let (host, version) = (cluster.bed.host(1), deployed_version(cluster)?);
    host.reboot_cleanly()?;
    wait_served_by_all_nodes(cluster, version, NOTE)?;
    let log = host.sh(&format!(
        "docker logs {} 2>&1",
        cluster.running("notes_db")[0].container
    ))?;
    assert!(
        log.contains("database system was shut down at"),
        "PostgreSQL did not stop cleanly: {log}"
    );
    Ok(())
}

/// h1 to h3 are managers, and of those only h1 runs tasks. h4 is a worker that survives, and h5 is the
/// replacement host.
#[test]
fn database_is_restored_after_the_loss_of_all_managers() -> Result<()> {
    let apps = rootfs::build("apps")?.join("apps");
    // Five hosts, three managers and one agent. h4 joins below.
    let cluster = Cluster::form_with(Bed::new(5)?, 3, 1)?;
    let [first, survivor, replacement] = [1, 4, 5].map(|number| cluster.bed.host(number));
    cluster.bed.on_all(|host| match host.number() {
        2 | 3 => Ok(()),
        _ => build_images(host, &apps),
    })?;
    let token = cluster.ok("cluster join-token worker --quiet")?;
    survivor.sh(&format!("shoal-agent join {} --token {token}", first.address()))?;
    cluster.wait_ready(2)?;
    deploy(&cluster, 1)?;
    curl(
        &cluster,
        &format!("--data body={NOTE} http://{}/notes", survivor.address()),
    )?;

    // Take the backups, copy them to the replacement host, and lose all managers.
    let run_file_section = |heading| guide::run_section(&cluster.bed, "operate/backup-files.md", heading);
    let run_section = |heading| guide::run_section(&cluster.bed, "operate/recovery.md", heading);
    run_file_section("Back up the cluster")?;
    run_file_section("Schedule backups")?;
    assert!(first.sh("ls /var/backups/shoal")?.ends_with(".age"));
    run_file_section("Back up volumes")?;
    for file in ["backup-passphrase", "cluster.age", "notes_data.tar.gz"] {
        first.copy_to(replacement, file)?;
    }
    let mut survivor_containers = ["notes_proxy", "notes_app"]
        .map(|service| cluster.running(service))
        .concat();
    survivor_containers.retain(|container| container.host == 4);
    cluster.managers().iter().try_for_each(Host::power_off)?;

    // Follow the guide's recovery. The survivor's containers must keep running.
    run_file_section("Restore the cluster")?;
    replacement.copy_to(survivor, "worker.token")?;
    run_section("Reconnect the nodes")?;
    run_section("Resume scheduling")?;
    let why = replacement.wait_sh(
        "`shoal why` to suggest a volume restore",
        TIMEOUT,
        "shoal why notes_db | grep 'shoal volume restore'",
    )?;
    assert!(why.contains("notes_data"), "{why}");
    run_file_section("Restore a volume")?;
    for host in [survivor, replacement] {
        let read = format!("curl -sf --max-time 10 http://{}/notes", host.address());
        assert_eq!(host.wait_sh("the restored database row", TIMEOUT, &read)?, NOTE);
    }
    let running = ["notes_proxy", "notes_app"]
        .map(|service| cluster.running(service))
        .concat();
    assert!(
        survivor_containers.len() >= 2
            && survivor_containers
                .iter()
                .all(|container| running.contains(container)),
        "{survivor_containers:?}\n{running:?}"
    );
    replacement.sh("shoal volume backup --live -o again.tar.gz notes_data")?;
    run_section("Rotate the credentials")
}

fn build_images(host: &Host, apps: &Path) -> Result<()> {
    copy_stack(host, "notes")?;
    let build = format!("sh notes/build-images {}", apps.display());
    host.exec_with_timeout(2 * TIMEOUT, &build)?.ok().map(drop)
}

fn deploy(cluster: &Cluster, version: u32) -> Result<()> {
    let command = format!("cd notes && VERSION={version} shoal stack deploy --resolve-image never notes");
    cluster
        .bed
        .host(1)
        .exec_with_timeout(2 * TIMEOUT, &command)?
        .ok()
        .map(drop)
}

/// Returns the version of the application, which depends on whether the update scenario has run.
fn deployed_version(cluster: &Cluster) -> Result<u32> {
    Ok(if cluster.ok("service ls")?.contains("notes/app:2") {
        2
    } else {
        1
    })
}

/// Sends a request from outside the cluster.
fn curl(cluster: &Cluster, arguments: &str) -> Result<String> {
    cluster
        .bed
        .at_switch(&format!(
            "curl --silent --show-error --fail --fail-early --max-time 10 {arguments}"
        ))?
        .ok()
}

/// Waits until all three replicas respond with `version`, and every node returns `rows` for several
/// consecutive requests.
fn wait_served_by_all_nodes(cluster: &Cluster, version: u32, rows: &str) -> Result<()> {
    // Each request goes to a random proxy and a random replica, so repeating it covers the paths between the
    // nodes.
    let repeat = |url: String, times: usize| {
        let arguments = format!("--header 'Connection: close' {}", vec![url; times].join(" "));
        curl(cluster, &arguments).map_err(|error| error.to_string())
    };
    wait_for(
        &format!("three replicas of version {version} to serve {rows:?}"),
        TIMEOUT,
        || {
            let mut replicas = BTreeSet::new();
            for host in cluster.bed.hosts() {
                let notes = repeat(format!("http://{}/notes", host.address()), 8)?;
                if notes != [rows; 8].join("\n").trim_end() {
                    return Err(format!("{} serves {notes:?}", host.name()));
                }
                replicas.extend(
                    repeat(format!("http://{}/version", host.address()), 10)?
                        .lines()
                        .map(str::to_owned),
                );
            }
            let current = replicas
                .iter()
                .all(|line| line.starts_with(&format!("{version} ")));
            if current && replicas.len() == 3 {
                Ok(())
            } else {
                Err(format!("{replicas:?}"))
            }
        },
    )
}

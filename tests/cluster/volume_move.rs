//! Tests `shoal volume move` and `use` between real Engines.

use std::time::Duration;

use shoal_bed::{Result, wait_for};
use shoal_tests::cluster::Cluster;

const TIMEOUT: Duration = Duration::from_secs(120);

shoal_tests::scenarios!(
    moves,
    cluster,
    [
        moves_a_volume_with_its_service_and_keeps_the_source,
        uses_only_the_copy_that_was_last_written_or_chosen,
        waits_for_the_disk_of_a_bound_directory,
        finds_the_files_of_a_host_path_and_follows_their_copy,
        move_after_an_election_waits_for_the_agents,
        move_survives_client_and_manager_crashes,
        cancelled_move_leaves_the_volume_on_its_source,
        volumes_of_a_service_stay_together_if_one_copy_fails,
        rejects_moving_a_driver_backed_volume,
        rolls_back_a_move_when_the_destination_dies,
    ]
);

/// Creates three nodes, with h1 as the manager.
fn cluster() -> Result<Cluster> {
    Cluster::new(3, 1)
}

/// Creates a service on h2 with a volume of the same name, writes a file, and then removes the placement
/// constraint. Also checks that the volume cannot move while the constraint holds.
fn create_service_with_volume(cluster: &Cluster, name: &str, options: &str) -> Result<()> {
    cluster.ok(&format!(
        "service create --name {name} --no-resolve-image --update-monitor 0s --constraint node.hostname==h2 \
         --mount source={name},target=/data {options}"
    ))?;
    cluster.ok(&format!(
        "exec {name} sh -c 'echo kept >/data/file; chown 70:70 /data/file'"
    ))?;
    let error = cluster
        .bed
        .host(1)
        .expect_failure(&format!("shoal volume move --to h3 {name}"))?;
    assert!(error.contains("cannot run on h3"), "{error}");
    cluster
        .ok(&format!(
            "service update --constraint-rm node.hostname==h2 {name}"
        ))
        .map(drop)
}

fn move_after_an_election_waits_for_the_agents(cluster: &Cluster) -> Result<()> {
    create_service_with_volume(cluster, "early", "shoal/idle:1")?;
    let (manager, source) = (cluster.bed.host(1), cluster.bed.host(2));
    source.kill("shoal-agent", "STOP")?;
    manager.sh("systemctl restart shoal-manager && until shoal node ls -q; do sleep 0.1; done")?;
    source.sh("systemd-run --on-active=1 --timer-property=AccuracySec=100ms pkill -CONT shoal-agent")?;
    cluster.ok("volume move --to h3 early")?;
    assert_serves_on(cluster, "early", 3)?;
    cluster.ok("service rm early").map(drop)
}

/// Arguments for a task that ignores SIGTERM, which keeps the move in its first step for the grace period.
const SLOW_TO_STOP: &str = "--stop-grace-period 12s shoal/idle:1 sleep 100000";

/// Asserts that the service's only task runs on `host`, and that its file has the original content and owner.
fn assert_serves_on(cluster: &Cluster, name: &str, host: usize) -> Result<()> {
    let read = format!("shoal exec {name} sh -c 'cat /data/file; stat -c %u /data/file'");
    assert_eq!(
        cluster.bed.host(1).wait_sh("the task to run", TIMEOUT, &read)?,
        "kept\n70"
    );
    assert_eq!(cluster.wait_running(name, 1, TIMEOUT)?[0].host, host);
    Ok(())
}

fn has_volume(cluster: &Cluster, host: usize, name: &str) -> bool {
    cluster
        .bed
        .host(host)
        .engine_get(&format!("/volumes/{name}"))
        .is_ok_and(|volume| volume["Name"] == name)
}

fn moves_a_volume_with_its_service_and_keeps_the_source(cluster: &Cluster) -> Result<()> {
    create_service_with_volume(cluster, "plain", "shoal/idle:1")?;
    let output = cluster.bed.host(1).sh("shoal volume move --to h3 plain 2>&1")?;
    assert!(output.contains("shoal volume rm --node h2 plain"), "{output}");
    assert_eq!(
        cluster.running("plain").len(),
        1,
        "the command returned before the task ran"
    );
    assert_serves_on(cluster, "plain", 3)?;
    assert!(has_volume(cluster, 2, "plain"));
    cluster.ok("volume ls --filter node=h2 | grep 'plain.*stale copy'")?;

    cluster.ok("exec plain sh -c 'echo later >/data/since-the-move'")?;
    cluster.ok("volume backup --live -o live.tar.gz plain && tar -tzf live.tar.gz | grep since-the-move")?;
    cluster.ok("volume backup --node h2 -o stale.tar.gz plain 2>&1 | grep 'h2 has a stale copy'")?;

    // The copy on h2 blocks a move back, and does not attract a replacement task.
    let error = cluster
        .bed
        .host(1)
        .expect_failure("shoal volume move --to h2 plain")?;
    assert!(error.contains("node h2 already has a volume plain"), "{error}");
    cluster.ok("service update --force plain")?;
    assert_serves_on(cluster, "plain", 3)?;

    cluster.ok("volume rm --force --node h2 plain")?;
    cluster.ok("volume move --to h2 --remove-source plain")?;
    assert_serves_on(cluster, "plain", 2)?;
    assert!(!has_volume(cluster, 3, "plain"));
    Ok(())
}

fn uses_only_the_copy_that_was_last_written_or_chosen(cluster: &Cluster) -> Result<()> {
    create_service_with_volume(cluster, "chosen", "shoal/idle:1")?;
    let manager = cluster.bed.host(1);
    assert_eq!(manager.sh("shoal exec chosen ls -A /data")?, "file");
    cluster.ok("volume backup --live -o chosen.tar.gz chosen")?;
    let output = manager.sh("shoal volume restore --node h3 chosen chosen.tar.gz 2>&1")?;
    assert!(
        output.contains("still uses the copy of volume chosen on h2"),
        "{output}"
    );
    cluster.ok("volume restore --node h3 --replace --use chosen chosen.tar.gz")?;
    assert_serves_on(cluster, "chosen", 3)?;

    let wipe = |host| {
        cluster
            .bed
            .host(host)
            .wait_sh("the volume to be unused", TIMEOUT, "docker volume rm chosen")
    };
    cluster.ok("service scale chosen=0")?;
    wipe(3)?;
    cluster.ok("service scale --detach chosen=1")?;
    manager.wait_sh(
        "the choices",
        TIMEOUT,
        "shoal why chosen | grep 'volume use --node h2 chosen'",
    )?;
    assert!(!has_volume(cluster, 3, "chosen"));
    cluster.ok("volume use --node h2 chosen")?;
    assert_serves_on(cluster, "chosen", 2)?;

    // Removing the service as well is a choice to start afresh.
    cluster.ok("service rm chosen")?;
    wipe(2)?;
    create_service_with_volume(cluster, "chosen", "shoal/idle:1")?;
    cluster.ok("service rm chosen").map(drop)
}

fn finds_the_files_of_a_host_path_and_follows_their_copy(cluster: &Cluster) -> Result<()> {
    let (manager, fill) = (
        cluster.bed.host(1),
        "mkdir -p /srv/rows && echo kept >/srv/rows/file && chown 70 /srv/rows/file",
    );
    manager.sh("mkdir -p /srv/rows")?;
    cluster.bed.host(3).sh(fill)?;
    manager.put(
        "/root/rows.yaml",
        "services: {db: {image: 'shoal/idle:1', volumes: ['/srv/rows:/data', '/srv/new/logs:/logs']}}",
    )?;
    cluster.ok("stack deploy --resolve-image never -c /root/rows.yaml rows")?;
    assert_serves_on(cluster, "rows_db", 3)?;
    cluster.bed.host(3).sh("test -d /srv/new/logs")?;

    let choice = "volume use --node h2 --from h3 rows:/srv/rows rows:/srv/new/logs";
    let error = manager.expect_failure(&format!("shoal {choice}"))?;
    assert!(error.contains("node h2 has no path"), "{error}");
    cluster
        .bed
        .host(2)
        .sh(&format!("{fill} && mkdir -p /srv/new/logs"))?;
    cluster.ok(&format!("{choice} --empty"))?;
    assert_serves_on(cluster, "rows_db", 2)?;

    cluster.ok("stack rm --volumes --force rows")?;
    assert!(!cluster.ok("volume ls")?.contains("/srv/rows"));
    cluster.bed.host(2).sh("test -s /srv/rows/file").map(drop)
}

fn waits_for_the_disk_of_a_bound_directory(cluster: &Cluster) -> Result<()> {
    let (manager, node) = (cluster.bed.host(1), cluster.bed.host(2));
    let mount = "mount --bind /srv/disk /mnt/disk";
    node.sh(&format!(
        "mkdir -p /srv/disk /mnt/disk && echo kept >/srv/disk/file && chown 70 /srv/disk/file && {mount}"
    ))?;
    let create = "service create --detach --name disk --no-resolve-image --constraint node.hostname==h2 --mount \
        source=disk,target=/data,volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/mnt/disk shoal/idle:1";
    cluster.ok(create)?;
    assert_serves_on(cluster, "disk", 2)?;
    node.wait_sh(
        "the mark",
        TIMEOUT,
        "test -e $(docker volume inspect -f '{{.Mountpoint}}' disk)/../shoal-copy",
    )?;
    cluster.ok("service rm disk")?;
    node.sh("umount /mnt/disk")?;
    cluster.ok(create)?;
    manager.wait_sh("the reason", TIMEOUT, "shoal why disk | grep 'is not mounted'")?;
    node.sh(mount)?;
    assert_serves_on(cluster, "disk", 2)?;
    cluster.ok("service rm disk").map(drop)
}

fn move_survives_client_and_manager_crashes(cluster: &Cluster) -> Result<()> {
    create_service_with_volume(cluster, "interrupted", SLOW_TO_STOP)?;
    let manager = cluster.bed.host(1);
    let command = "shoal volume move --to h3 --remove-source interrupted";
    // Kill the command once the move has begun, and then the manager. Repeating the command waits for the
    // move.
    let interrupt = "until shoal volume ls | grep -q 'being moved'; do sleep 0.2; done; kill -KILL $!";
    manager.sh(&format!("{command} >/dev/null 2>&1 & {interrupt}"))?;
    manager.kill("shoal-manager", "KILL")?;
    manager.wait_sh("the move to finish", TIMEOUT, command)?;
    assert_serves_on(cluster, "interrupted", 3)?;
    assert!(!has_volume(cluster, 2, "interrupted"));
    Ok(())
}

fn cancelled_move_leaves_the_volume_on_its_source(cluster: &Cluster) -> Result<()> {
    create_service_with_volume(cluster, "cancelled", SLOW_TO_STOP)?;
    cluster.ok("volume move --detach --to h3 cancelled")?;
    cluster.ok("volume move --cancel cancelled")?;
    assert_serves_on(cluster, "cancelled", 2)?;
    assert!(!has_volume(cluster, 3, "cancelled"));
    Ok(())
}

fn volumes_of_a_service_stay_together_if_one_copy_fails(cluster: &Cluster) -> Result<()> {
    create_service_with_volume(
        cluster,
        "pair",
        &format!("--mount source=pair-logs,target=/logs {SLOW_TO_STOP}"),
    )?;
    let (manager, destination) = (cluster.bed.host(1), cluster.bed.host(3));
    let command = "shoal volume move --to h3 --remove-source pair pair-logs";
    // While the task stops, a container on the destination takes the name of one volume.
    manager.sh(&format!("{command} --detach"))?;
    destination.sh("docker run -d --name squatter --network none -v pair-logs:/v shoal/idle:1")?;
    manager.wait_sh(
        "the move to fail",
        TIMEOUT,
        "shoal volume inspect --format '{{.MoveError}}' pair | grep squatter",
    )?;
    assert_serves_on(cluster, "pair", 2)?;
    // The copy that did arrive does not block the next attempt.
    assert!(has_volume(cluster, 3, "pair"));
    destination.sh("docker rm -f squatter && docker volume rm pair-logs")?;
    manager.sh(command)?;
    assert_serves_on(cluster, "pair", 3)?;
    assert!(!has_volume(cluster, 2, "pair") && !has_volume(cluster, 2, "pair-logs"));
    Ok(())
}

fn rejects_moving_a_driver_backed_volume(cluster: &Cluster) -> Result<()> {
    cluster
        .bed
        .host(2)
        .sh("docker volume create --opt type=nfs --opt device=:/export --opt o=addr=127.0.0.1 remote")?;
    let refused = cluster
        .bed
        .host(1)
        .expect_failure("shoal volume move --to h3 remote")?;
    assert!(refused.contains("backed by a driver"), "{refused}");
    Ok(())
}

fn rolls_back_a_move_when_the_destination_dies(cluster: &Cluster) -> Result<()> {
    create_service_with_volume(cluster, "stranded", SLOW_TO_STOP)?;
    cluster.ok("volume move --detach --remove-source --to h3 stranded")?;
    cluster.bed.host(3).power_off()?;
    wait_for("the move to fail", TIMEOUT, || {
        let error = cluster
            .ok("volume inspect --format '{{.MoveError}}' stranded")
            .map_err(|e| e.to_string())?;
        error.contains("node h3 is down").then_some(()).ok_or(error)
    })?;
    assert_serves_on(cluster, "stranded", 2)?;
    let refused = cluster
        .bed
        .host(1)
        .expect_failure("shoal volume move --to h3 stranded")?;
    assert!(refused.contains("node h3 is unreachable"), "{refused}");
    Ok(())
}

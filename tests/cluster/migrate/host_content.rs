//! Scenarios in which h1 and h2 have different content under one name. They run on the cluster of `refusals.rs`.

use shoal_bed::{Result, swarm};
use shoal_tests::cluster::Cluster;

use super::refusals::{assert_refused, create};
use super::{TIMEOUT, containers, migrate};
use crate::setup::assert_output;

pub(super) fn idle_service_with_two_copies_needs_a_choice(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let write = "docker exec $(docker ps -qf name=ledger) sh -c \"echo $(hostname) >/data/writer\"";
    let on_first = "--name ledger --mount src=ledger,dst=/data --constraint node.hostname==h1 shoal/idle:1";
    create(cluster, &[on_first])?;
    host.sh(write)?;
    let service_id = || host.sh("docker service inspect --format '{{.ID}}' ledger");
    let first_id = service_id()?;
    host.sh("docker service update -d --update-monitor 1s --constraint-rm node.hostname==h1 --constraint-add node.hostname==h2 ledger")?;
    cluster.bed.host(2).wait_sh("the task on h2", TIMEOUT, write)?;
    host.sh("docker service update -d --replicas 0 --constraint-rm node.hostname==h2 ledger")?;
    cluster.bed.host(2).wait_sh(
        "Swarm to delete the task",
        TIMEOUT,
        "! docker ps --all | grep ledger",
    )?;

    assert_refused(
        cluster,
        "move ledger",
        1,
        &["has copies on h1, h2", "--data-on ledger=HOST"],
    )?;
    migrate(host, "move --data-on ledger=h2 ledger")?.ok()?;
    cluster.ok("service scale ledger=1")?;
    assert_eq!(host.sh("shoal exec ledger cat /data/writer")?, "h2");
    let path = host.sh("grep -l ledger /root/.config/shoal/migrations/*")?;
    let record = host.sh(&format!("cat {path}"))?;
    migrate(host, "undo --force ledger")?.ok()?;

    // The same move, as if it had been killed before it removed the service, whose task has since started on h1.
    create(cluster, &[on_first])?;
    host.put(
        &path,
        record
            .replace(&first_id, &service_id()?)
            .replace("Moved", "Stopping"),
    )?;
    let before = containers(&cluster.bed)?;
    assert_output(
        &migrate(host, "move ledger")?,
        3,
        &["Swarm has moved a task of ledger"],
    );
    assert_eq!(containers(&cluster.bed)?, before);
    Ok(())
}

pub(super) fn anonymous_volume_moves_and_returns(cluster: &Cluster) -> Result<()> {
    let (first, second) = (cluster.bed.host(1), cluster.bed.host(2));
    first.sh("docker tag shoal/idle:1 store")?;
    second.sh(
        "printf 'FROM shoal/idle:1\\nVOLUME /rows' | DOCKER_BUILDKIT=0 docker build -t store -t store:old -",
    )?;
    create(cluster, &["--name store --constraint node.hostname==h2 store"])?;
    let on_swarm = |command: &str| {
        second.sh(&format!(
            "docker exec $(docker ps -qf name=^store) sh -c '{command}'"
        ))
    };
    on_swarm("echo first >/rows/log")?;
    second.sh("docker tag shoal/idle:1 store")?;
    assert_refused(
        cluster,
        "move store",
        1,
        &["runs an image that is no longer store"],
    )?;
    second.sh("docker tag store:old store")?;

    let holders_end = || {
        second.wait_sh(
            "the holder to go",
            TIMEOUT,
            "! docker ps --all | grep shoal-migrate-hold",
        )
    };
    assert_output(
        &migrate(first, "move store")?,
        0,
        &["store keeps its anonymous volume"],
    );
    holders_end()?;
    cluster.ok("exec store sh -c 'echo second >>/rows/log'")?;
    cluster.ok("service update --force store")?;
    assert_eq!(cluster.ok("exec store cat /rows/log")?, "first\nsecond");
    migrate(first, "undo --force store")?.ok()?;
    assert_eq!(
        on_swarm("echo third >>/rows/log; cat /rows/log")?,
        "first\nsecond\nthird"
    );
    migrate(first, "move store")?.ok()?;
    holders_end()?;
    assert_eq!(cluster.ok("exec store cat /rows/log")?, "first\nsecond\nthird");
    Ok(())
}

pub(super) fn tasks_keep_the_content_of_their_host(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    create(cluster, &[])?;
    cluster.bed.on_all(|host| {
        host.sh(
            "mkdir -p /etc/letsencrypt /mnt/media && hostname >/etc/letsencrypt/host && \
        printf 'FROM shoal/idle:1\\nENV BUILT=%s' $(hostname) | DOCKER_BUILDKIT=0 docker build -t site -",
        )
        .map(drop)
    })?;
    host.put("/root/site.yaml", include_str!("../stacks/migrate/site.yaml"))?;
    host.sh("docker node update --availability pause h1 && docker stack deploy --resolve-image never -c site.yaml site")?;
    swarm::wait_converged(host)?;
    host.sh("docker node update --availability active h1")?;
    host.wait_sh(
        "the agent on h1",
        TIMEOUT,
        "docker service ls | grep 'site_agent.*2/2'",
    )?;

    let notes = [
        "site_app runs a build of site",
        "site_proxy mounts /etc/letsencrypt",
        "--docker-api node-info site_agent",
        "pass --shared site_media",
    ];
    assert_output(&migrate(host, "report site")?, 0, &notes);
    migrate(host, "export --shared site_media -o out site")?.ok()?;
    assert_eq!(host.sh("grep -c node.hostname==h2 out/site.yaml")?, "2");
    migrate(host, "move --shared site_media site")?.ok()?;
    cluster.ok("stack diff --exit-code --resolve-image never -c out/site.yaml site")?;
    assert_eq!(
        host.sh("shoal exec site_app sh -c 'echo $BUILT' && shoal exec site_proxy cat /certs/host")?,
        "h2\nh2"
    );
    host.sh("docker inspect --format '{{range .Mounts}}{{.Source}}{{end}}' $(docker ps -qf name=site_agent) | grep shoal")?;
    // The task with the shared volume can change hosts.
    let here = host.sh("docker ps -qf name=site_media")?;
    let other = if here.is_empty() { "h1" } else { "h2" };
    cluster.ok(&format!(
        "service update --constraint-add node.hostname=={other} site_media"
    ))?;

    migrate(host, "undo --force site")?.ok()?;
    assert_eq!(
        cluster
            .bed
            .host(2)
            .sh("docker ps | grep -cE 'site_(app|proxy)'")?,
        "2"
    );
    host.sh("docker stack rm site").map(drop)
}

//! Tests that each obstacle stops a move with its remedy, before either system has changed.
//!
//! h1 and h2 are Swarm's managers. Shoal's manager is on h1.

use shoal_bed::registry::{Access, PASSWORD, Registry, USER};
use shoal_bed::{Bed, Result, image, swarm};
use shoal_tests::cluster::Cluster;

use super::host_content::{
    anonymous_volume_moves_and_returns, idle_service_with_two_copies_needs_a_choice,
    tasks_keep_the_content_of_their_host,
};
use super::{TIMEOUT, containers, migrate};
use crate::setup::assert_output;

shoal_tests::scenarios!(
    checks,
    cluster_beside_a_swarm,
    [
        all_problems_are_reported_together,
        private_image_needs_a_login,
        only_an_admin_moves,
        rejected_deploy_stops_nothing,
        idle_service_with_two_copies_needs_a_choice,
        anonymous_volume_moves_and_returns,
        tasks_keep_the_content_of_their_host,
        finish_keeps_unused_objects,
        host_needs_an_agent_and_swarm_a_quorum,
    ]
);

fn cluster_beside_a_swarm() -> Result<Cluster> {
    let bed = Bed::new(2)?;
    image::load(bed.hosts())?;
    swarm::form(bed.hosts(), 2)?;
    Cluster::form(bed, 1)
}

/// Replaces Swarm's services with one for each of `arguments`.
pub(super) fn create(cluster: &Cluster, arguments: &[&str]) -> Result<()> {
    let host = cluster.bed.host(1);
    host.wait_sh("Swarm's tasks to end", TIMEOUT, "docker service ls -q | xargs -r docker service rm; test $(curl -s --unix-socket /run/docker.sock d/tasks) = []")?;
    for arguments in arguments {
        host.sh(&format!(
            "docker service create --detach --no-resolve-image --endpoint-mode dnsrr {arguments}"
        ))?;
    }
    swarm::wait_converged(host)
}

pub(super) fn assert_refused(cluster: &Cluster, arguments: &str, code: i32, texts: &[&str]) -> Result<()> {
    let state = || {
        let objects = cluster.bed.host(1).sh("for kind in service network secret config; do shoal $kind ls -q; done; cat .config/shoal/migrations/* || true")?;
        containers(&cluster.bed).map(|containers| (containers, objects))
    };
    let before = state()?;
    assert_output(&migrate(cluster.bed.host(1), arguments)?, code, texts);
    assert_eq!(state()?, before);
    Ok(())
}

fn all_problems_are_reported_together(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.sh("echo x | docker secret create key - && docker network create -d overlay --attachable --subnet 10.0.50.0/24 open")?;
    cluster
        .bed
        .host(2)
        .sh("printf 'FROM shoal/idle:1\\nVOLUME /cache' | DOCKER_BUILDKIT=0 docker build -t cache -")?;
    cluster.ok("network create --subnet 10.0.50.0/25 taken")?;
    cluster.ok("service create -d --name twin --replicas 0 -p 8100:80 --no-resolve-image shoal/idle:1")?;
    create(
        cluster,
        &[
            "--name twin --secret key --network open --mount dst=/scratch shoal/idle:1",
            "--name cache --constraint node.hostname==h2 cache",
            "--name odd --replicas 0 -p mode=host,published=8100,target=80 --credential-spec file://x shoal/idle:1",
            "--name slow --replicas 2 --update-delay 1h shoal/idle:1",
        ],
    )?;
    host.sh(
        "docker run -d --name guest --network open shoal/idle:1 && docker service update -d --force slow",
    )?;
    host.wait_sh(
        "the first replacement",
        TIMEOUT,
        "docker service ps slow | grep 'Shutdown *Shutdown'",
    )?;
    swarm::wait_converged(host)?;
    let problems = [
        "odd: Shoal does not support TaskTemplate.ContainerSpec.Privileges.CredentialSpec",
        "an update of slow is in progress",
        "Shoal already has a service twin",
        "odd publishes 8100/tcp, as Shoal's service twin does",
        "overlaps Shoal's network taken",
        "network open has a standalone container on h1",
    ];
    assert_refused(cluster, "report", 8, &problems)?;
    assert_refused(
        cluster,
        "move twin cache odd slow",
        1,
        &[&problems[..], &["--secret key=FILE or --read-secrets"]].concat(),
    )?;
    assert_refused(cluster, "move cach", 1, &["did you mean"])?;
    assert_refused(
        cluster,
        "move --secret key=/dev/zero twin",
        2,
        &["a secret has 1 to"],
    )?;
    assert_refused(cluster, "undo twin", 1, &["no move of twin"])?;
    assert_output(
        &migrate(host, "move cache")?,
        0,
        &["cache keeps its anonymous volume"],
    );
    host.sh("docker rm -f guest")?;
    create(cluster, &[])?;
    host.sh("docker secret rm key && docker network rm open")
        .map(drop)
}

fn private_image_needs_a_login(cluster: &Cluster) -> Result<()> {
    let (host, registry) = (
        cluster.bed.host(1),
        Registry::start(&cluster.bed, 5000, Access::Password)?,
    );
    let image = registry.push(host, "shoal/idle:1")?;
    host.sh(&format!(
        "echo {PASSWORD} | docker login -u {USER} --password-stdin {}",
        registry.address()
    ))?;
    host.sh(&format!(
        "docker service create -d --name private --with-registry-auth {image}"
    ))?;
    swarm::wait_converged(host)?;
    assert_refused(
        cluster,
        "move private",
        1,
        &["Shoal has no login for", "--with-registry-auth"],
    )?;
    assert_output(
        &migrate(host, "move --with-registry-auth private")?,
        0,
        &["moved private"],
    );
    assert_output(&cluster.shoal("service inspect private")?, 0, &["@sha256:"]);
    migrate(host, "undo --with-registry-auth private")?.ok().map(drop)
}

fn only_an_admin_moves(cluster: &Cluster) -> Result<()> {
    create(cluster, &["--name plain shoal/idle:1"])?;
    for role in ["viewer", "deployer"] {
        cluster.ok(&format!(
            "operator add {role} --role {role} -q | shoal context create {role} --manager 127.0.0.1 --token -"
        ))?;
        cluster.bed.host(1).sh("rm -f .config/shoal/current")?;
        assert_refused(
            cluster,
            &format!("report --context {role}"),
            0,
            &["service plain moves as it is", "needs the admin role"],
        )?;
        for command in ["move plain", "undo plain", "finish --force"] {
            assert_refused(
                cluster,
                &format!("{command} --context {role}"),
                9,
                &["needs the admin role"],
            )?;
        }
    }
    Ok(())
}

fn rejected_deploy_stops_nothing(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.sh("echo x | docker config create page -")?;
    create(
        cluster,
        &["--name exporter --mode global --network host --config page shoal/idle:1"],
    )?;
    cluster.ok("cluster update --privileged refuse")?;
    assert_refused(cluster, "move exporter", 1, &["nothing was stopped on Swarm"])?;
    cluster.ok("cluster update --privileged allow")?;
    migrate(host, "move exporter && shoal migrate undo exporter")?
        .ok()
        .map(drop)
}

fn finish_keeps_unused_objects(cluster: &Cluster) -> Result<()> {
    let (host, second) = (cluster.bed.host(1), cluster.bed.host(2));
    create(cluster, &[])?;
    host.sh("echo x | docker secret create spare - && docker network create -d overlay spare")?;
    host.sh(
        "docker network create --attachable own && docker run -d --name lodger --network own shoal/idle:1",
    )?;
    assert_refused(
        cluster,
        "finish --force",
        1,
        &[
            "secret spare",
            "no SSH login for h2",
            "would disconnect lodger on h1",
        ],
    )?;
    host.sh("docker rm -f lodger")?;
    // The way for a host without SSH.
    host.sh("docker node demote h2")?;
    second.wait_sh("the demotion", TIMEOUT, "docker swarm leave")?;
    migrate(second, "finish")?.ok()?;
    host.wait_sh("Swarm's leader", TIMEOUT, "docker node rm --force h2")?;
    migrate(host, "finish --force --read-secrets")?.ok()?;
    cluster.ok("secret inspect spare && shoal network inspect spare")?;
    swarm::form(cluster.bed.hosts(), 2)
}

fn host_needs_an_agent_and_swarm_a_quorum(cluster: &Cluster) -> Result<()> {
    create(
        cluster,
        &["--name last --constraint node.hostname==h1 shoal/idle:1"],
    )?;
    cluster.ok("service ls -q | xargs -r shoal service rm && shoal node rm h2")?;
    assert_refused(
        cluster,
        "move last",
        1,
        &["host h2 has no Shoal agent", "shoal node add"],
    )?;
    cluster.bed.host(2).power_off()?;
    cluster
        .bed
        .host(1)
        .wait_sh("the loss of the quorum", TIMEOUT, "! docker node ls")?;
    assert_refused(
        cluster,
        "move last",
        1,
        &["the Swarm has no quorum", "--force-new-cluster"],
    )
}

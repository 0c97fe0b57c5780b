//! Image builds, registry credentials and container creation on hosts with non-default Engine settings.
//!
//! Every host of a test is a node, and h1 is the only manager. `--ship` sends a built image to the nodes
//! without a registry.

use std::time::Duration;

use shoal_bed::registry::{Access, PASSWORD, Registry, USER};
use shoal_bed::{Bed, Engine, Result, image};
use shoal_tests::cluster::{Cluster, RunningContainer};

const TIMEOUT: Duration = Duration::from_secs(180);

fn cluster_with_engines(engines: &[Engine]) -> Result<Cluster> {
    let bed = Bed::with_engines(engines)?;
    image::load(bed.hosts())?;
    Cluster::form(bed, 1)
}

/// Builds and deploys a global service from the first host, and returns its containers.
fn deploy_build(
    cluster: &Cluster,
    image: &str,
    version: u32,
    command: &str,
) -> Result<Vec<RunningContainer>> {
    let host = cluster.bed.host(1);
    host.sh("mkdir -p /root/app")?;
    host.put(
        "/root/app/Dockerfile",
        format!("FROM shoal/idle:1\nENV VERSION={version}\nCOPY Dockerfile /\n"),
    )?;
    let compose = format!("services:\n  web: {{image: '{image}', build: ., deploy: {{mode: global}}}}\n");
    host.put("/root/app/compose.yaml", compose)?;
    host.exec_with_timeout(TIMEOUT, &format!("{command} -c /root/app/compose.yaml app"))?
        .ok()?;
    cluster.wait_running("app_web", cluster.bed.hosts().len(), TIMEOUT)
}

#[test]
fn build_shipped_from_the_containerd_store_replaces_tasks_only_if_changed() -> Result<()> {
    let cluster = cluster_with_engines(&[Engine::V28, Engine::V20])?;
    let deploy = |version| deploy_build(&cluster, "web", version, "shoal stack deploy --build --ship");
    let first = deploy(1)?;
    assert_eq!(deploy(1)?, first);
    let changed = deploy(2)?;
    assert!(changed.iter().all(|task| !first.contains(task)), "{changed:?}");
    deploy_for_several_platforms(&cluster)
}

/// Deploys a build whose first and last platforms are foreign, with a worker that only names the image.
fn deploy_for_several_platforms(cluster: &Cluster) -> Result<()> {
    const COMPOSE: &str = "
services:
  web: {image: both, build: {platforms: [linux/riscv64, linux/amd64, linux/arm64, linux/s390x]}}
  worker: {image: both, deploy: {mode: global}}
";
    let host = cluster.bed.host(1);
    host.sh("mkdir /root/both")?;
    host.put("/root/both/compose.yaml", COMPOSE)?;
    let native = host.sh("dpkg --print-architecture")?;
    for version in [1, 2] {
        let dockerfile = format!(
            "FROM --platform=$BUILDPLATFORM shoal/idle:1\nARG TARGETARCH\nENV BUILT={version}-$TARGETARCH\n"
        );
        host.put("/root/both/Dockerfile", dockerfile)?;
        host.exec_with_timeout(TIMEOUT, "cd /root/both && shoal deploy --build --ship")?
            .ok()?;
        for (service, count) in [("both_web", 1), ("both_worker", 2)] {
            for task in cluster.wait_running(service, count, TIMEOUT)? {
                let command = format!("docker exec {} sh -c 'echo $BUILT'", task.container);
                assert_eq!(
                    cluster.bed.host(task.host).sh(&command)?,
                    format!("{version}-{native}")
                );
            }
        }
    }
    Ok(())
}

#[test]
fn unchanged_build_pushed_with_a_credential_store_keeps_its_tasks() -> Result<()> {
    let cluster = cluster_with_engines(&[Engine::V28])?;
    let registry = Registry::start(&cluster.bed, 5000, Access::Password)?;
    let host = cluster.bed.host(1);
    // A Docker credential helper that returns the same credentials for every registry.
    let helper = format!(
        "#!/bin/sh\n[ \"$1\" = list ] && exec echo {{}}\necho '{{\"Username\":\"{USER}\",\"Secret\":\"{PASSWORD}\"}}'\n"
    );
    host.put("/usr/local/bin/docker-credential-mock", helper)?;
    host.sh("chmod +x /usr/local/bin/docker-credential-mock && mkdir /root/config")?;
    host.put("/root/config/config.json", r#"{"credsStore": "mock"}"#)?;
    let image = format!("{}/web", registry.address());
    let command = "DOCKER_CONFIG=/root/config shoal stack deploy --build --push --with-registry-auth";
    let first = deploy_build(&cluster, &image, 1, command)?;
    assert_eq!(deploy_build(&cluster, &image, 1, command)?, first);
    assert_eq!(cluster.list("registry ls")?[0]["Username"], USER);
    Ok(())
}

#[test]
fn created_host_path_is_readable_despite_the_unit_umask() -> Result<()> {
    let cluster = Cluster::new(1, 1)?;
    let host = cluster.bed.host(1);
    let compose = "
services:
  web:
    image: shoal/idle:1
    volumes: [{type: bind, source: /var/lib/new/conf, target: /conf, bind: {create_host_path: true}}]
";
    host.put("/root/compose.yaml", compose)?;
    cluster.ok("stack deploy -c /root/compose.yaml app")?;
    assert_eq!(host.sh("stat -c %a /var/lib/new /var/lib/new/conf")?, "755\n755");
    Ok(())
}

#[test]
fn new_tasks_follow_a_change_of_the_engines_log_driver() -> Result<()> {
    let cluster = Cluster::new(1, 1)?;
    let host = cluster.bed.host(1);
    let log_config_of_new_service = |name: &str| {
        cluster.ok(&format!(
            "service create --name {name} --no-resolve-image shoal/idle:1"
        ))?;
        let container = &cluster.wait_running(name, 1, TIMEOUT)?[0].container;
        host.sh(&format!(
            "docker inspect -f '{{{{.HostConfig.LogConfig}}}}' {container}"
        ))
    };
    assert_eq!(
        log_config_of_new_service("a")?,
        "{json-file map[max-file:3 max-size:10m]}"
    );
    // Insert the setting after the first brace of `daemon.json`.
    host.sh(
        r#"sed -i '0,/{/s//{"log-driver": "local",/' /etc/docker/daemon.json && systemctl restart docker"#,
    )?;
    assert_eq!(log_config_of_new_service("b")?, "{local map[]}");
    Ok(())
}

//! Tests service discovery by unmodified Traefik 2 and 3 (from conda-forge) through Shoal's Docker API.
//!
//! The scenarios share the cluster of `docker_api.rs`: the managers h1 to h3, and the worker h4.

use std::collections::BTreeSet;
use std::path::Path;

use shoal_bed::image::import_program;
use shoal_bed::{Host, Result, rootfs, wait_for};
use shoal_tests::cluster::Cluster;

use super::{TIMEOUT, WORKER};
use crate::strategies::{by_version, put_example};

/// Creates the image `traefikMAJOR` on a host.
fn import_traefik(host: &Host, major: u32) -> Result<()> {
    let program = rootfs::clients("traefik")?.join(format!("traefik{major}/bin/traefik"));
    import_program(host, &format!("traefik{major}"), &program)
}

/// Sends `count` requests for `name.example.com` to a published port. Returns one line per response, which for
/// `shoal/web` is `HOSTNAME version N`.
fn get(cluster: &Cluster, port: u16, name: &str, count: usize) -> Result<Vec<String>> {
    let host = cluster.bed.host(1);
    let url = format!("http://{}:{port}/?[1-{count}]", host.address());
    let output = host.exec(&format!("curl -s -m 60 -H 'Host: {name}.example.com' '{url}'"))?;
    Ok(output.stdout.lines().map(str::to_owned).collect())
}

/// Waits until the requests for `name` reach exactly `tasks` different tasks.
fn wait_for_backends(cluster: &Cluster, port: u16, name: &str, tasks: usize) -> Result<()> {
    wait_for(
        &format!("{tasks} backends of {name} on port {port}"),
        TIMEOUT,
        || {
            let responses = get(cluster, port, name, 12).map_err(|error| error.to_string())?;
            let distinct: BTreeSet<&String> = responses.iter().collect();
            let is_done = distinct.len() == tasks && distinct.iter().all(|line| line.contains(" version "));
            is_done.then_some(()).ok_or(format!("{distinct:?}"))
        },
    )
}

/// Runs Traefik's Swarm and Docker providers from a Compose file written for Swarm. The file mounts the
/// Engine's socket on a manager.
pub(super) fn traefik_2_finds_services_and_containers(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    import_traefik(host, 2)?;
    let file = r#"
x-traefik: &traefik
  image: traefik2
  volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
  stop_grace_period: 0s
  deploy: {placement: {constraints: [node.hostname==h1]}}
services:
  swarm:
    <<: *traefik
    command: --providers.docker.swarmmode --providers.docker.swarmmoderefreshseconds=1 --global.checknewversion=false
    ports: ["8081:80"]
  plain:
    <<: *traefik
    command: --providers.docker --global.checknewversion=false
    ports: ["8082:80"]
    # This provider does not poll, so it misses a change between its first list and its subscription to events.
    depends_on: {web: {condition: service_healthy}}
  web:
    image: shoal/web:1
    labels: &labels
      traefik.http.routers.web.rule: Host(`web.example.com`)
      traefik.http.services.web.loadbalancer.server.port: 8000
    deploy: {labels: *labels, placement: {constraints: [node.hostname==h1]}}
"#;
    host.put("/root/old.yaml", file)?;
    host.sh("shoal stack deploy --resolve-image never -c /root/old.yaml old")?;
    for tasks in [1, 2] {
        cluster.ok(&format!("service scale old_web={tasks}"))?;
        wait_for_backends(cluster, 8081, "web", tasks)?;
        wait_for_backends(cluster, 8082, "web", tasks)?;
    }
    cluster.ok("stack rm old").map(drop)
}

/// Runs `deploy/examples/traefik` with Traefik on the worker. The example has two `stable` tasks and one
/// `canary` task, and splits the requests for `web` between these services 9 to 1.
pub(super) fn traefik_3_runs_the_example(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    import_traefik(cluster.bed.host(WORKER), 3)?;
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/examples/traefik/compose.yaml");
    host.put(
        "/root/edge.yaml",
        std::fs::read(example).expect("the example exists"),
    )?;
    host.put(
        "/root/worker.yaml",
        "services: {traefik: {deploy: {placement: {constraints: [node.role==worker]}}}}",
    )?;
    let deploy = |stable: &str| {
        format!(
            "TRAEFIK_IMAGE=traefik3 STABLE_IMAGE={stable} CANARY_IMAGE=shoal/web:2 PORT=8000 \
             shoal stack deploy --resolve-image never -c /root/edge.yaml -c /root/worker.yaml edge"
        )
    };
    host.sh(&deploy("shoal/web:1"))?;
    wait_for_backends(cluster, 80, "stable", 2)?;
    wait_for_backends(cluster, 80, "canary", 1)?;
    let responses = get(cluster, 80, "web", 100)?;
    let count = |version: &str| responses.iter().filter(|line| line.ends_with(version)).count();
    assert_eq!((count("version 1"), count("version 2")), (90, 10));

    // A rolling update fails no request. The client prints one status code per request until the deploy ends.
    let url = format!("http://{}/", host.address());
    let statuses = host.exec_with_timeout(
        2 * TIMEOUT,
        &format!(
            "{} >/root/deploy.log 2>&1 & while kill -0 $! 2>/dev/null; do \
             curl -s -m 20 -o /dev/null -w '%{{http_code}}\\n' -H 'Host: stable.example.com' {url}; sleep 0.05; done; wait $!",
            deploy("shoal/web:2")
        ),
    )?;
    let statuses = statuses.ok()?;
    assert_eq!(statuses.lines().collect::<BTreeSet<_>>(), ["200"].into());

    cluster.ok("service scale edge_stable=3")?;
    wait_for_backends(cluster, 80, "stable", 3)?;
    assert!(
        get(cluster, 80, "stable", 6)?
            .iter()
            .all(|line| line.ends_with("version 2"))
    );
    cluster.ok("stack rm edge").map(drop)
}

/// Runs `deploy/examples/releases/traefik.yaml`, which has two services of two tasks each. `canary` gives a
/// new version 10% of the connections, and Traefik reaches it through the virtual IP. `bluegreen` is a
/// blue-green service, whose tasks Traefik dials directly. Both wait for a manual promotion.
pub(super) fn traefik_3_follows_releases(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    import_traefik(cluster.bed.host(WORKER), 3)?;
    put_example(host, "traefik.yaml")?;
    host.put(
        "/root/worker.yaml",
        "services: {traefik: {deploy: {placement: {constraints: [node.role==worker]}}}}",
    )?;
    let deploy = |version: u32| {
        let command = format!(
            "TRAEFIK_IMAGE=traefik3 IMAGE=shoal/web:{version} PORT=8000 \
             shoal stack deploy --resolve-image never -c /root/traefik.yaml -c /root/worker.yaml edge"
        );
        host.exec_with_timeout(TIMEOUT, &command)?.ok()
    };
    // `expected` pairs each version with its number of responses. Their sum is the number of requests.
    let assert_versions = |name: &str, expected: &[(&str, usize)]| {
        let responses = get(cluster, 80, name, expected.iter().map(|(_, count)| count).sum())?.join("\n");
        assert_eq!(Vec::from_iter(by_version(&responses)), expected, "{name}");
        Ok(())
    };
    deploy(1)?;
    wait_for_backends(cluster, 80, "canary", 2)?;
    wait_for_backends(cluster, 80, "bluegreen", 2)?;

    // The deploy takes longer than a poll, so Traefik has seen the new tasks when it returns.
    deploy(2)?;
    assert_versions("canary", &[("1", 90), ("2", 10)])?;
    assert_versions("bluegreen", &[("1", 20)])?;

    // No request fails during the abort of one service and the promotion of the other.
    let get_status = |name: &str| {
        format!(
            "curl -s -m 20 -o /dev/null -w '%{{http_code}}\\n' -H 'Host: {name}.example.com' http://{}/",
            host.address()
        )
    };
    let command = format!(
        "(shoal service abort edge_canary && shoal service promote edge_bluegreen) >/root/release.log 2>&1 & \
         while kill -0 $! 2>/dev/null; do {}; {}; sleep 0.05; done; wait $!",
        get_status("canary"),
        get_status("bluegreen")
    );
    let statuses = host.exec_with_timeout(TIMEOUT, &command)?.ok()?;
    assert_eq!(statuses.lines().collect::<BTreeSet<_>>(), ["200"].into());
    assert_versions("canary", &[("1", 40)])?;
    wait_for("Traefik to follow the promotion", TIMEOUT, || {
        let responses = get(cluster, 80, "bluegreen", 6)
            .map_err(|error| error.to_string())?
            .join("\n");
        (by_version(&responses) == [("2", 6)].into())
            .then_some(())
            .ok_or(responses)
    })?;
    cluster.ok("stack rm edge").map(drop)
}

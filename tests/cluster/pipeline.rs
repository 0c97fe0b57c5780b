//! Deploys as a CI pipeline sees them: moved tags, crashing tasks, and `wait` after a detached deploy.
//!
//! The cluster has one host, h1. `write` stores a stack's Compose file there, and expands `QUICK` in it to an
//! update policy with no monitor period. `run` runs a shell command in the stack's directory, where the shell
//! function `deploy` deploys the stack.

use std::time::Duration;

use shoal_bed::Result;
use shoal_bed::registry::{Access, Registry};
use shoal_tests::cluster::Cluster;

use crate::deploys::{run, write};
use crate::exit_code::{CHECK_FAILED, FAILURE, ROLLED_BACK, ROLLOUT_FAILED, SUCCESS, assert_exit};

const TIMEOUT: Duration = Duration::from_secs(180);

shoal_tests::scenarios!(
    one_node,
    cluster,
    [
        healthy_cluster_has_no_warnings_or_spurious_events,
        redeploys_a_moved_tag,
        only_pulled_images_are_pruned,
        volumes_declared_by_the_image_are_detected,
        crashing_first_deploy_fails_and_prints_the_log,
        wait_reports_a_failed_detached_deploy,
        reports_a_paused_update_and_who_rolled_it_back,
    ]
);

fn cluster() -> Result<Cluster> {
    Cluster::new(1, 1)
}

fn healthy_cluster_has_no_warnings_or_spurious_events(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    assert_exit(
        &cluster.shoal("cluster status --check")?,
        SUCCESS,
        &["Health:    healthy"],
    );
    let events = cluster.shoal("events --since 2h --until 0s")?.text();
    assert!(
        events.contains("joined") && !events.contains("warning") && !events.contains("cluster settings"),
        "{events}"
    );

    // Neither remote clients nor a restart of the daemons make the manager log a warning.
    host.sh(&format!(
        "export HOME=/root/operator; shoal context create c --manager {} --token $(shoal operator add auditee --role admin -q) && \
         for i in 1 2 3; do shoal --context c node ls; done",
        host.address()
    ))?;
    host.sh("systemctl stop shoal-agent && systemctl restart shoal-manager && systemctl start shoal-agent")?;
    cluster.wait_ready(1)?;
    assert_eq!(
        host.sh("journalctl --quiet --priority warning --identifier shoal-manager")?,
        ""
    );
    Ok(())
}

/// Builds and pushes a new image as `app:latest`, then removes the host's copy.
fn push(cluster: &Cluster, registry: &Registry, version: u32) -> Result<String> {
    let image = format!("{}/app:latest", registry.address());
    cluster.bed.host(1).sh(&format!(
        "printf 'FROM shoal/idle:1\\nENV VERSION={version}' | docker build --quiet --tag {image} - && docker push {image} && docker rmi {image}"
    ))?;
    Ok(image)
}

fn redeploys_a_moved_tag(cluster: &Cluster) -> Result<()> {
    let registry = Registry::start(&cluster.bed, 5000, Access::Open)?;
    let image = push(cluster, &registry, 1)?;
    write(
        cluster,
        "tag",
        "services: {app: {image: '${IMAGE}', pull_policy: '${PULL:-}', deploy: {QUICK}}}",
    )?;
    let deploy = |prefix: &str| {
        run(
            cluster,
            "tag",
            &format!("IMAGE={image} {prefix} shoal stack deploy tag"),
        )
    };
    let version = || cluster.ok("exec tag_app sh -c 'echo $VERSION'");
    deploy("")?.ok()?;
    push(cluster, &registry, 2)?;
    deploy("")?.ok()?;
    assert_eq!(version()?, "2");

    // With this policy a deploy ignores a moved tag, unless the service has `pull_policy: always`.
    cluster.ok("cluster update --resolve-images changed")?;
    push(cluster, &registry, 3)?;
    assert_exit(&deploy("")?, SUCCESS, &["has a new digest", "unchanged service"]);
    cluster.ok(&format!("service update --image {image} tag_app"))?;
    assert_eq!(version()?, "3");
    deploy("PULL=always")?.ok()?;
    push(cluster, &registry, 4)?;
    deploy("PULL=always")?.ok()?;
    assert_eq!(version()?, "4");
    cluster.ok("cluster update --resolve-images always")?;

    // A missing tag fails the deploy, but an unreachable registry does not.
    assert_exit(
        &deploy(&format!("IMAGE={image}-typo"))?,
        FAILURE,
        &["not found in the registry", "no changes made"],
    );
    drop(registry);
    assert_exit(
        &deploy("PULL=always")?,
        SUCCESS,
        &["keeping the current digest", "unchanged service"],
    );
    cluster.ok("stack rm tag").map(drop)
}

fn only_pulled_images_are_pruned(cluster: &Cluster) -> Result<()> {
    let registry = Registry::start(&cluster.bed, 5001, Access::Open)?;
    let image = push(cluster, &registry, 11)?;
    cluster.ok(&format!(
        "service create --name pruned --update-monitor 0s {image}"
    ))?;
    let host = cluster.bed.host(1);
    let pulled = format!("docker images --all --quiet {}/app", registry.address());
    assert_ne!(host.sh(&pulled)?, "");
    host.wait_sh(
        "the agent to record that a revision references the image",
        TIMEOUT,
        r#"grep -rqE ":5001/app[^}]*was_kept.:true" /var/lib/shoal/agent"#,
    )?;
    cluster.ok("service rm pruned")?;
    host.wait_sh(
        "the image to be pruned",
        TIMEOUT,
        &format!("test -z \"$({pulled})\""),
    )?;
    // An unused image that the agent did not pull is kept.
    host.sh("docker image inspect shoal/web:2").map(drop)
}

/// The image declares `VOLUME /data`. A directory of the project there becomes a volume. With nothing
/// mounted there, the deploy succeeds and names the mark for a cache.
fn volumes_declared_by_the_image_are_detected(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "anon",
        "services: {db: {image: 'db:1', volumes: ['./files:${TARGET}'], deploy: {QUICK}}}",
    )?;
    run(cluster, "anon", "mkdir files; echo 1 >files/x; printf 'FROM shoal/idle:1\\nVOLUME /data' | docker build --quiet --tag db:1 -")?.ok()?;
    assert_exit(
        &run(cluster, "anon", "export TARGET=/conf; deploy")?,
        SUCCESS,
        &["x-shoal.data: {/data: scratch}"],
    );
    assert_exit(
        &run(cluster, "anon", "export TARGET=/data; deploy")?,
        SUCCESS,
        &["a VOLUME of the image, so it becomes volume anon_dir.files"],
    );
    Ok(())
}

fn crashing_first_deploy_fails_and_prints_the_log(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "crash",
        "services: {w: {image: 'shoal/idle:1', command: [sh, -c, 'echo cannot open app.conf; exit 3'], deploy: {restart_policy: {delay: 1s}}}}",
    )?;
    let output = run(cluster, "crash", "deploy --crash-timeout 3s")?;
    assert_exit(
        &output,
        ROLLOUT_FAILED,
        &[
            "crash_w.1 failed on h1",
            "exit code 3",
            "crash_w.1 | cannot open app.conf",
            "keep crashing",
        ],
    );
    assert_exit(
        &cluster.shoal("cluster status --check")?,
        CHECK_FAILED,
        &["service crash_w", "crashed"],
    );
    cluster.ok("stack rm crash").map(drop)
}

/// `app` crashes unless `$CODE` is 0.
const RELEASE: &str = "
services:
  app:
    image: shoal/idle:1
    command: [sh, -c, 'echo release ${CODE}; test ${CODE} = 0 && exec idle; exit ${CODE}']
    deploy:
      replicas: 2
      update_config: {monitor: '${MONITOR}', failure_action: '${ACTION}'}
      rollback_config: {monitor: 0s}";

fn wait_reports_a_failed_detached_deploy(cluster: &Cluster) -> Result<()> {
    write(cluster, "bad", RELEASE)?;
    let run_with = |variables: &str, line: &str| {
        run(
            cluster,
            "bad",
            &format!("export ACTION=rollback {variables}; {line}"),
        )
    };
    assert_exit(
        &run_with("CODE=0 MONITOR=0s", "deploy --detach && shoal stack wait bad")?,
        SUCCESS,
        &["converged"],
    );

    // A crashing revision rolls back, and the deploy prints only the log of the failed task.
    let output = run_with("CODE=7 MONITOR=60s", "deploy")?;
    assert_exit(
        &output,
        ROLLED_BACK,
        &[
            "failed on h1",
            "exit code 7",
            " | release 7",
            "next: `shoal why bad_app`",
        ],
    );
    let text = output.text();
    assert!(
        !text.contains("converged") && !text.contains("release 0"),
        "{text}"
    );
    // Each line of the task's log starts with a time, such as `12:34`.
    assert!(
        text.lines()
            .filter(|line| line.contains(" | "))
            .all(|line| line.as_bytes()[2] == b':'),
        "{text}"
    );

    // `stack wait` and `service wait` report a rollback too.
    assert_exit(
        &cluster.shoal("stack wait bad")?,
        ROLLED_BACK,
        &["was rolled back to stack revision 1"],
    );
    cluster.ok("service update --detach --update-monitor 60s --args false bad_app")?;
    assert_exit(
        &cluster.shoal("service wait bad_app")?,
        ROLLED_BACK,
        &["was rolled back"],
    );

    // The history marks the revision that the latest rollback left.
    let newest_states = || cluster.ok("service history --format '{{.State}}' bad_app | head -n 2");
    assert_eq!(
        newest_states()?.lines().collect::<Vec<_>>(),
        ["current", "failed"]
    );
    cluster.ok("service update --update-monitor 0s --env-add A=1 bad_app")?;
    cluster.ok("service rollback bad_app")?;
    assert_eq!(
        newest_states()?.lines().collect::<Vec<_>>(),
        ["current", "rolled back"]
    );
    cluster.ok("stack rm bad").map(drop)
}

fn reports_a_paused_update_and_who_rolled_it_back(cluster: &Cluster) -> Result<()> {
    write(cluster, "held", RELEASE)?;
    run(cluster, "held", "export ACTION=pause CODE=0 MONITOR=0s; deploy")?.ok()?;
    let output = run(cluster, "held", "export ACTION=pause CODE=7 MONITOR=60s; deploy")?;
    assert_exit(&output, ROLLOUT_FAILED, &["`shoal service rollback held_app`"]);
    assert_exit(
        &cluster.shoal("service ls -f name=held_app")?,
        SUCCESS,
        &["paused at"],
    );
    assert_exit(
        &cluster.shoal("cluster status --check")?,
        CHECK_FAILED,
        &["service held_app", "paused"],
    );
    cluster.ok("service rollback held_app")?;
    cluster.bed.host(1).wait_sh(
        "the stack history to show the rollback",
        TIMEOUT,
        "shoal stack history held | grep 'rolled back .*rolled back by'",
    )?;
    cluster.ok("stack rm held").map(drop)
}

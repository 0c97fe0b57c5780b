//! A day in a project's directory, with a secret in a variable.

use shoal_bed::Result;
use shoal_tests::cluster::Cluster;

use super::{TIMEOUT, expect_output};
use crate::exit_code::{FAILURE, ROLLOUT_FAILED, SUCCESS, TIMED_OUT};

const PASSWORD: &str = "made-up-$password";
const COMPOSE_FILE: &str = r"
services:
  db:
    image: shoal/idle:1
    environment: {PASSWORD: for-development}
    volumes: ['data:/data']
    deploy: {update_config: {monitor: 0s}}
    x-shoal: {secret_env: {PASSWORD: password}}
volumes:
  data:
secrets:
  password: {file: ./password}
";

pub(super) fn project_commands_take_short_names_and_keep_the_secret(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.sh("mkdir desk")?;
    host.put("/root/desk/compose.yaml", COMPOSE_FILE)?;
    host.put("/root/desk/password", format!("{PASSWORD}\n"))?;
    let shoal = |arguments: &str, expected: &[&str]| {
        expect_output(
            cluster,
            &format!("cd desk && shoal {arguments}"),
            SUCCESS,
            expected,
        )
    };
    let deploy = "deploy --resolve-image never";
    let mut printed = shoal(&format!("{deploy} --dry-run"), &["secret_env.PASSWORD"])?;
    printed += &shoal(deploy, &["converged"])?;
    shoal(
        "exec db sh -c 'touch /data/kept; echo \"<$PASSWORD>\"'",
        &[&format!("<{PASSWORD}>")],
    )?;

    let container = || host.sh("docker ps --quiet --filter volume=desk_data");
    let first = container()?;
    printed += &shoal(
        "service update --dry-run --no-resolve-image --env-add A=1 db",
        &["environment.A", "dry run"],
    )?;
    assert_eq!(container()?, first);
    shoal("restart db", &[])?;
    assert_ne!(container()?, first);
    for command in [
        "service inspect db",
        "stack diff",
        "audit",
        "events --since 1h --until 0s",
    ] {
        printed += &host.exec(&format!("cd desk && shoal {command}"))?.ok()?;
    }
    printed += &(host.log("shoal-manager")? + &host.log("shoal-agent")?);
    assert!(!printed.contains(PASSWORD), "{printed}");
    host.expect_failure(&format!("grep -rF '{PASSWORD}' /var/lib/shoal"))?;

    shoal("exec db true <compose.yaml", &["pass -i"])?;
    shoal("exec -T db cat <compose.yaml", &["secret_env"])?;
    shoal("stack stop desk", &[])?;
    for restart in ["restart", "service restart db"] {
        let remedy = "shoal stack start desk desk_db";
        expect_output(
            cluster,
            &format!("cd desk && shoal {restart}"),
            FAILURE,
            &[remedy],
        )?;
    }

    shoal("down", &[])?;
    assert_eq!(container()?, "");
    shoal(deploy, &["converged"])?;
    shoal("exec db ls /data", &["kept"])?;
    anonymous_volume_outlives_its_task(cluster)
}

/// Runs commands of `shoal` in a project's directory. Each has its arguments, its exit code, and a part of its output.
fn run_in(cluster: &Cluster, directory: &str, commands: &[(&str, i32, &str)]) -> Result<()> {
    for (arguments, code, expected) in commands {
        expect_output(
            cluster,
            &format!("cd {directory} && shoal {arguments}"),
            *code,
            &[expected],
        )?;
    }
    Ok(())
}

fn anonymous_volume_outlives_its_task(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.sh("sed -i 's|:/data.|&, /cache|' desk/compose.yaml")?;
    run_in(
        cluster,
        "desk",
        &[
            ("deploy --resolve-image never", SUCCESS, "converged"),
            ("exec db sh -c 'echo kept >/cache/desk'", SUCCESS, ""),
            ("restart db", SUCCESS, ""),
            ("service restart db", SUCCESS, ""),
            ("service update --force db", SUCCESS, "converged"),
            ("service rollback db", FAILURE, "was a restart"),
            ("exec db cat /cache/desk", SUCCESS, "kept"),
            ("volume ls", SUCCESS, "desk_db:/cache"),
            ("down", SUCCESS, "(desk_db:/cache)"),
            ("deploy --resolve-image never", SUCCESS, "converged"),
            ("exec db cat /cache/desk", SUCCESS, "kept"),
            ("down --volumes --force", SUCCESS, "removed"),
        ],
    )?;
    host.expect_failure("docker volume inspect desk_data")?;
    assert_eq!(
        host.sh("find $(docker info -f '{{.DockerRootDir}}')/volumes -name desk")?,
        ""
    );
    run_in(
        cluster,
        "desk",
        &[
            ("deploy --resolve-image never", SUCCESS, "converged"),
            ("exec db test ! -e /cache/desk", SUCCESS, ""),
            ("down --volumes --force", SUCCESS, "removed"),
        ],
    )
}

pub(super) fn stack_restart_and_stop_keep_the_files_of_an_anonymous_volume(cluster: &Cluster) -> Result<()> {
    let service = "image: 'shoal/idle:1', stop_grace_period: 1s, deploy: {update_config: {monitor: 0s}}";
    let file = format!(
        "services:\n  db: {{{service}}}\n  other: {{{service}}}\n  \
         web: {{{service}, volumes: [/cache], depends_on: {{db: {{condition: service_started, restart: true}}}}}}"
    );
    cluster.bed.host(1).put("/root/scratch/compose.yaml", file)?;
    let read = ("exec web cat /cache/file", SUCCESS, "kept");
    run_in(
        cluster,
        "scratch",
        &[
            (
                "deploy --resolve-image never",
                SUCCESS,
                "x-shoal.data: {/cache: scratch}",
            ),
            (
                "deploy --resolve-image never 2>&1 | grep -c x-shoal.data",
                FAILURE,
                "0",
            ),
            ("exec web sh -c 'echo kept >/cache/file'", SUCCESS, ""),
            ("stack restart scratch", SUCCESS, "converged"),
            read,
            (
                "stack restart SCRATCH DB",
                SUCCESS,
                "restarted service scratch_web",
            ),
            read,
            ("stack stop scratch", SUCCESS, ""),
            ("stack start scratch", SUCCESS, ""),
            read,
            ("service scale web=0", SUCCESS, ""),
            (
                "stack start scratch web",
                FAILURE,
                "shoal service scale scratch_web=1",
            ),
            ("stack start scratch", SUCCESS, "scratch_web has no replicas"),
            ("service scale web=1", SUCCESS, ""),
            read,
            ("stack stop scratch", SUCCESS, ""),
            ("stack restart scratch db", FAILURE, "scratch_db is stopped"),
            ("stack restart scratch", FAILURE, "no tasks to restart"),
            ("down --volumes --force", SUCCESS, "removed"),
        ],
    )
}

pub(super) fn deploy_that_is_stopped_early_fails(cluster: &Cluster) -> Result<()> {
    let file = "services: {web: {image: 'shoal/idle:1', stop_grace_period: 1s, \
                healthcheck: {test: [CMD, 'false'], interval: 1s, start_period: 10m}}}";
    cluster.bed.host(1).put("/root/early/compose.yaml", file)?;
    let interrupted = "deploy --resolve-image never & deploy=$!; \
                       until docker ps | grep -q early_web; do sleep 0.2; done; shoal stack stop early; wait $deploy";
    let reason = "early_web: stopped or scaled to zero before the deploy converged";
    run_in(
        cluster,
        "early",
        &[
            (interrupted, ROLLOUT_FAILED, reason),
            ("stack wait early", ROLLOUT_FAILED, reason),
            ("down", SUCCESS, "removed"),
        ],
    )
}

pub(super) fn stack_wait_follows_a_start_after_the_deploy(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let file = "services: {web: {image: 'shoal/idle:1', stop_grace_period: 1s, volumes: ['/root/later/gate:/gate'], \
                healthcheck: {test: [CMD, test, -e, /gate/open], interval: 1s, start_period: 10m}, \
                deploy: {update_config: {monitor: 0s}}}}";
    host.put("/root/later/compose.yaml", file)?;
    host.put("/root/later/gate/open", "")?;
    run_in(
        cluster,
        "later",
        &[
            ("deploy --resolve-image never", SUCCESS, "converged"),
            ("stack stop later && rm gate/open", SUCCESS, ""),
            ("stack start --detach later", SUCCESS, ""),
            ("stack wait --timeout 3s later", TIMED_OUT, "later_web"),
            ("ps && touch gate/open", SUCCESS, ""),
            ("stack wait later", SUCCESS, "converged"),
            ("ps && rm gate/open", SUCCESS, ""),
            ("stack restart --detach later", SUCCESS, ""),
            ("stack wait --timeout 3s later", TIMED_OUT, "later_web"),
            ("down", SUCCESS, "removed"),
        ],
    )
}

pub(super) fn start_fails_if_the_tasks_crash_in_the_monitor_period(cluster: &Cluster) -> Result<()> {
    let file = "services: {all: {image: 'shoal/idle:1', stop_grace_period: 1s, deploy: {mode: global}}, \
                web: {image: 'shoal/idle:1', stop_grace_period: 3s, volumes: ['/root/brief:/project'], restart: 'no', \
                entrypoint: [sh, -c, 'test -e /project/bad && sleep 1 && exit 1; exec sleep 9999']}}";
    cluster.bed.host(1).put("/root/brief/compose.yaml", file)?;
    run_in(
        cluster,
        "brief",
        &[
            ("deploy --resolve-image never", SUCCESS, "converged"),
            (
                "stack stop brief && ! docker ps | grep brief_",
                SUCCESS,
                "stopped after",
            ),
            ("stack ls | grep ^brief", SUCCESS, "stopped"),
            ("stack wait brief", ROLLOUT_FAILED, "is stopped"),
            (
                "deploy --resolve-image never && docker ps | grep brief_all",
                SUCCESS,
                "started service brief_web",
            ),
            ("stack stop brief && touch bad", SUCCESS, ""),
            ("stack start brief", ROLLOUT_FAILED, "brief_web.1 failed"),
            (
                "deploy --resolve-image never",
                ROLLOUT_FAILED,
                "unchanged service brief_web",
            ),
            ("deploy --resolve-image never all", SUCCESS, "converged"),
            ("stack stop brief && rm bad", SUCCESS, ""),
            ("stack start brief && touch bad", SUCCESS, ""),
            // The old task is still stopping at the start.
            ("stack stop --detach brief && sleep 0.5", SUCCESS, ""),
            ("stack start brief", ROLLOUT_FAILED, "brief_web.1 failed"),
            ("down", SUCCESS, "removed"),
        ],
    )
}

pub(super) fn stack_stop_keeps_an_anonymous_volume_that_is_out_of_reach(cluster: &Cluster) -> Result<()> {
    let service = "image: 'shoal/idle:1', stop_grace_period: 1s, deploy: {update_config: {monitor: 0s}, \
                   placement: {constraints: [node.hostname==h2]}}";
    let file = format!("services: {{web: {{{service}, volumes: [/cache]}}}}");
    cluster.bed.host(1).put("/root/away.yaml", file)?;
    cluster.ok("stack deploy --resolve-image never -c away.yaml away")?;
    cluster.ok("exec away_web sh -c 'echo kept >/cache/file'")?;

    let h2 = cluster.bed.host(2);
    h2.sh("systemctl stop shoal-agent")?;
    cluster.ok("stack stop --detach away")?;
    h2.sh("systemctl start shoal-agent")?;
    h2.wait_sh("the task to stop", TIMEOUT, "! docker ps | grep away_web")?;
    cluster.ok("stack start --detach away")?;
    let read = "shoal exec away_web grep kept /cache/file";
    cluster
        .bed
        .host(1)
        .wait_sh("the file is still there", TIMEOUT, read)?;
    cluster.ok("stack rm --volumes --force away").map(drop)
}

pub(super) fn down_keeps_a_volume_that_is_external_or_shared(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let file = |volumes: &str| {
        format!(
            "services: {{a: {{image: 'shoal/idle:1', volumes: ['x:/x', 'y:/y', 'z:/z', 'own:/own'], \
             deploy: {{update_config: {{monitor: 0s}}}}}}}}\nvolumes: {{own: null, z: null, {volumes}}}"
        )
    };
    let external = |key: &str| format!("{key}: {{external: true, name: lend_{key}}}");
    let deploy = "cd lend && shoal deploy --resolve-image never";
    host.put("/root/lend/compose.yaml", file("x: null, y: null"))?;
    host.sh(deploy)?;
    host.put(
        "/root/lend/compose.yaml",
        file(&format!("{}, y: null", external("x"))),
    )?;
    host.sh(deploy)?;
    // Only the deployed revision has x as external, and only the file has y.
    host.put(
        "/root/lend/compose.yaml",
        file(&format!("x: null, {}", external("y"))),
    )?;
    cluster.ok("service create --name borrow --replicas 0 --no-resolve-image --mount source=lend_z,target=/z shoal/idle:1")?;

    host.sh("cd lend && shoal service scale a=0")?;
    expect_output(
        cluster,
        "cd lend && shoal restart a",
        FAILURE,
        &["has no replicas"],
    )?;
    expect_output(
        cluster,
        "cd lend && shoal down --volumes --force",
        SUCCESS,
        &["volumes kept"],
    )?;
    assert_eq!(
        host.sh("docker volume ls -qf name=lend_ | sort | xargs")?,
        "lend_x lend_y lend_z"
    );
    cluster.ok("service rm borrow").map(drop)
}

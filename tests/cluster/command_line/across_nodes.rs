//! Commands that run on h1 and act on h2: volume backup and restore, `exec`, and pulls with stored registry
//! credentials.
//!
//! `expect_output` runs a shell command on h1, and checks its exit code and that it prints every listed
//! fragment.

use shoal_bed::registry::{Access, PASSWORD, Registry, USER};
use shoal_bed::{Result, wait_for};
use shoal_tests::cluster::Cluster;

use super::project::stack_stop_keeps_an_anonymous_volume_that_is_out_of_reach;
use super::tables::lists_fit_the_terminal_and_follow_changes;
use super::task_access::{cp_keeps_its_memory_and_its_target, port_forward_outlives_a_reset_and_a_task};
use super::{TIMEOUT, expect_output, interrupted_after};
use crate::exit_code::{EXEC_FAILED, FAILURE, INTERRUPTED, SUCCESS, USAGE};

shoal_tests::scenarios!(
    two_nodes,
    cluster,
    [
        volume_survives_backup_and_restore,
        exec_works_in_a_task_on_another_node,
        port_forward_outlives_a_reset_and_a_task,
        cp_keeps_its_memory_and_its_target,
        top_and_why_show_throttling_and_oom_kills,
        lists_fit_the_terminal_and_follow_changes,
        stack_stop_keeps_an_anonymous_volume_that_is_out_of_reach,
        stored_credentials_are_used_after_a_reschedule,
    ]
);

/// Creates a cluster with the manager h1 and the worker h2.
fn cluster() -> Result<Cluster> {
    Cluster::new(2, 1)
}

/// The agent of h2 is frozen at the end, so its session stays open and its requests hang.
fn top_and_why_show_throttling_and_oom_kills(cluster: &Cluster) -> Result<()> {
    cluster.ok(
        "service create --name starved --no-resolve-image --constraint node.hostname==h2 --stop-signal KILL \
         --limit-cpu 0.1 --limit-memory 32M shoal/idle:1 sh -c 'tail /dev/zero; while :; do :; done'",
    )?;
    cluster.ok(
        "service create --name unlimited --no-resolve-image --constraint node.hostname==h2 --update-monitor 0s \
         shoal/idle:1",
    )?;
    let (manager, worker) = (cluster.bed.host(1), cluster.bed.host(2));
    for command in [
        "shoal top starved --format '{{.OOMKills}} {{.ThrottledPercent}}' | grep '^1 [1-9]'",
        "shoal why starved | grep 'starved.1 on h2: throttled by its CPU limit of 0.1 in'",
        "shoal why h2 | grep 'starved.1 on h2: the kernel killed 1 of its processes'",
    ] {
        manager.wait_sh("the reached limits", TIMEOUT, command)?;
    }
    worker.sh("pkill -STOP -x shoal-agent")?;
    let unmeasured = cluster.shoal("why unlimited");
    let explained = expect_output(
        cluster,
        "shoal why starved",
        SUCCESS,
        &["service starved: ", "warning: "],
    );
    worker.sh("pkill -CONT -x shoal-agent")?;
    explained?;
    assert_eq!(unmeasured?.stderr, "", "a service without limits is not measured");
    cluster.wait_ready(2)?;
    cluster.ok("service rm starved unlimited").map(drop)
}

/// A stack with a volume. The test places it on host 2 and manages it from host 1.
const VOLUME_STACK: &str =
    "services:\n  db:\n    image: shoal/idle:1\n    volumes: ['data:/data']\nvolumes: {data: {}}\n";

fn volume_survives_backup_and_restore(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.put("/root/blog.yaml", VOLUME_STACK)?;
    let deploy = "stack deploy --resolve-image never -c /root/blog.yaml blog";
    // Pause h1 so that the first task, and with it the volume, is created on h2.
    cluster.ok("node update --availability pause h1")?;
    cluster.ok(deploy)?;
    cluster.ok("node update --availability active h1")?;
    // Prints the owners, modes and checksums, which the restore must preserve.
    let fingerprint = "cd /data; stat -c \"%u %g %a\" . large; sha256sum large dump";
    in_db(
        cluster,
        "cd /data; dd if=/dev/urandom of=large bs=1M count=20; chown -R 70:71 .; chmod 700 . large",
    )?;

    // Back up the volume, with a command before and after.
    let file = "/root/blog.tar.gz";
    let backup = format!("shoal volume backup -o {file} blog_data");
    check_volume_in_use_is_protected(cluster, &backup)?;
    let dump =
        format!("{backup} --before 'date > /data/dump; chown 70 /data/dump' --after 'touch /data/after'");
    expect_output(cluster, &dump, SUCCESS, &["checksum verified"])?;
    in_db(cluster, "test -f /data/after")?;
    let before = in_db(cluster, fingerprint)?;
    expect_output(
        cluster,
        &format!("tar -tzf {file}"),
        SUCCESS,
        &["data/large", "data/dump"],
    )?;

    remove_and_restore_volume(cluster, file)?;
    cluster.ok(deploy)?;
    assert_eq!(
        in_db(cluster, fingerprint)?,
        before,
        "the task runs on its volume's node, and the data is unchanged"
    );

    expect_output(
        cluster,
        "shoal stack rm --volumes --force blog",
        SUCCESS,
        &["blog"],
    )?;
    for host in cluster.bed.hosts() {
        assert!(!host.sh("docker volume ls -q")?.contains("blog_data"));
    }
    Ok(())
}

/// Removes the stack and its volume, then restores the volume on h2 from `file`. Checks the rejected restores
/// along the way.
fn remove_and_restore_volume(cluster: &Cluster, file: &str) -> Result<()> {
    expect_output(
        cluster,
        "shoal stack rm blog",
        SUCCESS,
        &["volumes kept with their data: volume blog_data on node h2"],
    )?;
    let restore = format!("shoal volume restore blog_data {file}");
    expect_output(cluster, &restore, FAILURE, &["is not empty", "--replace"])?;
    expect_output(
        cluster,
        "shoal volume rm --force blog_data",
        SUCCESS,
        &["blog_data"],
    )?;
    assert!(
        !cluster
            .bed
            .host(2)
            .sh("docker volume ls -q")?
            .contains("blog_data")
    );
    cluster
        .bed
        .host(1)
        .sh(&format!("head -c 5000000 {file} > /root/half.tar.gz"))?;
    expect_output(
        cluster,
        "shoal volume restore --node h2 blog_data /root/half.tar.gz",
        USAGE,
        &["the file is truncated"],
    )?;
    expect_output(cluster, &restore, FAILURE, &["pass --node"])?;
    expect_output(cluster, &format!("{restore} --node h2"), SUCCESS, &["blog_data"])?;
    Ok(())
}

/// Runs a script in the task that mounts the volume.
fn in_db(cluster: &Cluster, script: &str) -> Result<String> {
    let find = "docker ps -q -f label=com.docker.swarm.service.name=blog_db";
    let host = cluster.bed.host(2);
    host.sh(&format!("docker exec $({find}) sh -c '{script}'"))
}

/// Backup and removal of a volume in use are rejected, and a failed backup leaves no file behind.
fn check_volume_in_use_is_protected(cluster: &Cluster, backup: &str) -> Result<()> {
    for (command, code, expected) in [
        ("shoal volume ls", SUCCESS, &["blog_data", "h2", "blog_db"][..]),
        (backup, FAILURE, &["is in use", "--live"]),
        (
            "shoal volume backup -o /root/x.tar.gz nosuch",
            FAILURE,
            &["volume \"nosuch\" not found"],
        ),
        (
            "shoal volume backup --before 'echo why; exit 3' -o /root/x.tar.gz blog_data",
            FAILURE,
            &["exited with code 3: why"],
        ),
        (
            "shoal volume rm --force blog_data",
            FAILURE,
            &["is in use by task blog_db.1"],
        ),
        (
            "shoal volume rm blog_data",
            USAGE,
            &["permanently deleted", "pass --force"],
        ),
        // No partial backup file exists. 2 is the exit code of `ls`.
        ("ls /root/x.tar.gz* 2>&1", 2, &["No such file"]),
    ] {
        expect_output(cluster, command, code, expected)?;
    }
    Ok(())
}

/// Tests `shoal exec` with pipes and with a terminal, and checks that the remote process ends when the client
/// exits.
fn exec_works_in_a_task_on_another_node(cluster: &Cluster) -> Result<()> {
    cluster
        .ok("service create --name remote --constraint node.hostname==h2 --no-resolve-image shoal/idle:1")?;
    let task = &cluster.wait_running("remote", 1, TIMEOUT)?[0];
    assert_eq!(task.host, 2);
    // The exit code for a missing program comes from the node's Engine. Engine 20.10 (API 1.41) returns 126.
    let not_found = if cluster.bed.host(2).engine_api_minor()? > 41 {
        127
    } else {
        126
    };
    for (command, code, expected) in [
        (
            "shoal exec -e KEY=v -w /tmp remote sh -c 'echo $KEY $PWD; exit 42'",
            42,
            &["v /tmp"][..],
        ),
        ("shoal exec remote.1 nosuch", not_found, &["nosuch"]),
        (
            "shoal exec nosuch true",
            EXEC_FAILED,
            &["service or task \"nosuch\" not found"],
        ),
        (
            "shoal exec -it remote sh < /dev/null",
            USAGE,
            &["omit -t in scripts and pipes"],
        ),
        ("shoal exec remote cat", SUCCESS, &[]),
    ] {
        expect_output(cluster, command, code, expected)?;
    }

    // 1 MB passes through stdin and stdout unchanged, and `exec` ends when its reader closes the pipe early.
    let pipe_large_data = "head -c 1000000 /dev/urandom > /root/sent && shoal exec -i remote cat < /root/sent > /root/back && \
        cmp /root/sent /root/back && shoal exec remote sh -c 'yes | head -c 9000000' | head -c 3";
    expect_output(cluster, pipe_large_data, SUCCESS, &["y"])?;

    // The manager and the agent both log the command. The agent omits the arguments, which may be secret.
    for (host, daemon, fragments) in [
        (1, "shoal-manager", ["audit", "exec remote."]),
        (
            2,
            "shoal-agent",
            ["running a command in a task's container", "program=\"sh\""],
        ),
    ] {
        let log = cluster.bed.host(host).log(daemon)?;
        let is_logged = log
            .lines()
            .any(|line| fragments.iter().all(|fragment| line.contains(fragment)));
        assert!(is_logged, "{daemon} logs the exec command");
    }
    assert!(!cluster.bed.host(2).log("shoal-agent")?.contains("exit 42"));
    check_exec_on_a_terminal(cluster)?;
    check_exec_ends_with_its_client(cluster, &task.container)?;
    cluster.ok("service rm remote").map(drop)
}

/// The remote command sees the size of the client's terminal. `script` provides that terminal and records it
/// in `/root/screen`. The subshell before the pipe waits until the remote shell has started, then types a
/// line.
fn check_exec_on_a_terminal(cluster: &Cluster) -> Result<()> {
    let terminal_session = "rm -f /root/screen; \
        (until grep -q begun /root/screen; do sleep 0.1; done; echo 'stty size; exit 7') 2> /dev/null | \
        TERM=xterm script -qfec 'stty cols 77 rows 33; shoal exec -it remote sh -c \"echo begun; exec sh\"' /root/screen";
    expect_output(cluster, terminal_session, 7, &["33 77"])?;
    // Resize the terminal while the command runs. The command exits once it sees the new size.
    let resized_session = "rm -f /root/screen; \
        (until grep -q begun /root/screen; do sleep 0.1; done; stty -F $(cat /root/tty) cols 120 rows 50; \
        echo 'until stty size | grep -x 50.120; do sleep 0.1; done; exit 8') 2> /dev/null | \
        TERM=xterm script -qfec 'tty > /root/tty; shoal exec -it remote sh -c \"echo begun; exec sh\"' /root/screen";
    expect_output(cluster, resized_session, 8, &["50 120"]).map(drop)
}

/// Interrupting the client ends the remote command. The test finds the command by its `sleep 4321`.
fn check_exec_ends_with_its_client(cluster: &Cluster, container: &str) -> Result<()> {
    // One command exits on SIGHUP and the other traps it.
    for trap in ["", "trap : HUP; "] {
        let command = format!("shoal exec remote sh -c \"{trap}echo begun; while :; do sleep 4321; done\"");
        expect_output(
            cluster,
            &interrupted_after(&command, "begun"),
            INTERRUPTED,
            &["begun"],
        )?;
    }
    wait_for("the command to stop after its client exited", TIMEOUT, || {
        let processes = cluster.bed.host(2).sh(&format!("docker top {container}"));
        match processes {
            Ok(processes) if !processes.contains("4321") => Ok(()),
            processes => Err(format!("{processes:?}")),
        }
    })
}

fn stored_credentials_are_used_after_a_reschedule(cluster: &Cluster) -> Result<()> {
    let registry = Registry::start(&cluster.bed, 5000, Access::Password)?;
    let address = registry.address().to_owned();
    let image = registry.push(cluster.bed.host(1), "shoal/web:1")?;

    // Store the credentials in the cluster, start a task on h1, and move it to h2.
    let login = format!("echo {PASSWORD} | shoal registry login -u {USER} --password-stdin {address}");
    expect_output(cluster, &login, SUCCESS, &[&address])?;
    expect_output(cluster, "shoal registry ls", SUCCESS, &[&address, USER])?;
    let create = format!("service create --name web --constraint node.hostname==h1 {image}");
    cluster.ok(&create)?;
    // The tag is resolved to a digest once, and all tasks of the revision use that digest.
    expect_output(cluster, "shoal service inspect web", SUCCESS, &["web:1@sha256:"])?;
    cluster.ok("service update --constraint-rm node.hostname==h1 --constraint-add node.hostname==h2 web")?;
    let moved = cluster.wait_running("web", 1, TIMEOUT)?;
    assert_eq!(
        moved[0].host, 2,
        "a node without a docker login pulls with the cluster's credentials"
    );

    // Test the image policies while the credentials are stored. Then remove the credentials and the images.
    check_resolve_image_policies(cluster, &registry)?;
    expect_output(
        cluster,
        &format!("shoal registry logout {address}"),
        SUCCESS,
        &[&address],
    )?;
    assert_eq!(cluster.ok("registry ls -q")?, "");
    cluster.ok("service rm web")?;
    for host in cluster.bed.hosts() {
        host.sh("docker image prune -af")?;
    }
    check_with_registry_auth(cluster, &address)
}

/// Tests `stack deploy --resolve-image always|changed|never` after the tag has moved to another image.
fn check_resolve_image_policies(cluster: &Cluster, registry: &Registry) -> Result<()> {
    let host = cluster.bed.host(1);
    host.sh("docker tag shoal/web:1 shoal/moving:1")?;
    let image = registry.push(host, "shoal/moving:1")?;
    host.put(
        "/root/moving.yaml",
        format!("services:\n  app:\n    image: {image}\n"),
    )?;
    let deploy = |policy: &str| {
        cluster.ok(&format!(
            "stack deploy --resolve-image {policy} -c /root/moving.yaml moving"
        ))
    };
    let running_image = || {
        cluster.ok("service inspect moving_app").map(|text| {
            // Take the last match, because the previous revision's image is printed first.
            let mut images = text.lines().filter(|line| line.contains("@sha256:"));
            images.next_back().map(str::to_owned)
        })
    };
    deploy("always")?;
    let first = running_image()?;
    assert!(first.is_some());

    // Move the tag to another image.
    host.sh("docker tag shoal/web:2 shoal/moving:1")?;
    registry.push(host, "shoal/moving:1")?;
    for policy in ["never", "changed"] {
        let text = deploy(policy)?;
        assert!(text.contains("unchanged service moving_app"), "{text}");
        assert_eq!(running_image()?, first, "policy {policy} keeps the running image");
    }

    // `--pull always` deploys the new image. The deploy also reverts a manual change.
    cluster.ok("service update --label-add by=hand moving_app")?;
    let deploy_with_pull = "shoal stack deploy --pull always -c /root/moving.yaml moving";
    expect_output(
        cluster,
        deploy_with_pull,
        SUCCESS,
        &[
            "image sha256:",
            " → sha256:",
            "resetting labels to the file's value (changed by ",
        ],
    )?;
    assert_ne!(running_image()?, first, "policy always resolves the tag again");
    assert!(
        !cluster
            .ok("service inspect -f '{{.Spec.Labels}}' moving_app")?
            .contains("hand")
    );
    cluster.ok("stack rm moving").map(drop)
}

/// `--with-registry-auth` reads credentials from the client's credential helper or Docker configuration.
fn check_with_registry_auth(cluster: &Cluster, address: &str) -> Result<()> {
    let host = cluster.bed.host(1);
    let create =
        |name: &str| format!("service create --with-registry-auth --name {name} {address}/shoal/web:1");
    let no_credentials = format!("no credentials for {address}");
    expect_output(
        cluster,
        &format!("shoal {}", create("anonymous")),
        FAILURE,
        &[&no_credentials, "docker login"],
    )?;

    // Credentials from a credential helper.
    let helper = format!(
        "#!/bin/sh\nread -r key; [ \"$1 $key\" = 'get {address}' ] || exit 1\n\
         echo '{{\"ServerURL\":\"{address}\",\"Username\":\"{USER}\",\"Secret\":\"{PASSWORD}\"}}'\n"
    );
    host.put("/usr/local/bin/docker-credential-bed", helper)?;
    host.put(
        "/root/.docker/config.json",
        format!("{{\"credHelpers\": {{\"{address}\": \"bed\"}}}}"),
    )?;
    host.sh("chmod 755 /usr/local/bin/docker-credential-bed")?;
    cluster.ok(&create("via-helper"))?;
    cluster.ok("service rm via-helper")?;
    cluster.ok(&format!("registry logout {address}"))?;

    // Credentials from `docker login`.
    host.sh(&format!(
        "rm /root/.docker/config.json; docker login -u {USER} -p {PASSWORD} {address}"
    ))?;
    cluster.ok(&create("via-login"))?;
    assert!(
        cluster.ok("registry ls -q")?.contains(address),
        "the cluster stores the credentials for later pulls"
    );
    Ok(())
}

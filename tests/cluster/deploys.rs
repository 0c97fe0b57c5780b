//! Edge cases of `stack deploy`. A deploy must either apply its Compose file exactly or be rejected.

use std::process::Command;
use std::time::Duration;

use shoal_bed::{Output, Result};
use shoal_tests::cluster::Cluster;

use crate::exit_code::{DENIED, FAILURE, ROLLOUT_FAILED, SUCCESS, USAGE, assert_exit};
use crate::operators::add_operator;

const TIMEOUT: Duration = Duration::from_secs(180);

shoal_tests::scenarios!(
    files,
    cluster,
    [
        rejects_an_unset_variable_that_would_blank_a_running_value,
        renamed_service_waits_for_the_old_task_to_release_its_volume,
        rejects_changed_volume_options,
        moves_a_port_from_host_mode_to_ingress,
        two_services_swap_their_ports,
        one_of_three_concurrent_first_deploys_wins,
        recreates_a_pruned_network,
        dependents_stop_first,
        seed_and_migration_run_once_for_each_version,
        first_deploy_of_a_server_that_exits_at_once_fails,
        restore_rejects_an_archive_without_data_and_keeps_the_volume,
        ships_a_directory_and_updates_the_service_when_it_changes,
        relative_data_becomes_volumes_that_keep_it,
        a_late_chown_reaches_the_volume_through_the_printed_command,
        templates_and_hostnames_work_on_every_node,
        container_output_is_escaped_and_not_truncated,
        only_text_and_colours_reach_a_terminal,
        followed_log_continues_with_the_next_task,
        compose_accepts_the_output_of_stack_config,
    ]
);

/// Creates a cluster with the manager h1 and the worker h2.
fn cluster() -> Result<Cluster> {
    Cluster::new(2, 1)
}

/// Writes `/root/STACK/compose.yaml` on host 1. In `file`, `QUICK` expands to a zero monitor period and
/// `ON_H2` to a constraint for h2.
pub(crate) fn write(cluster: &Cluster, stack: &str, file: &str) -> Result<()> {
    let file = file
        .replace("QUICK", "update_config: {monitor: 0s}")
        .replace("ON_H2", "placement: {constraints: [node.hostname == h2]}");
    cluster
        .bed
        .host(1)
        .put(&format!("/root/{stack}/compose.yaml"), file)
}

/// Runs a shell command in a stack's directory, with a shell function `deploy` that deploys the stack.
pub(crate) fn run(cluster: &Cluster, stack: &str, line: &str) -> Result<Output> {
    let script = format!(
        "cd /root/{stack}; deploy() {{ shoal stack deploy --resolve-image never \"$@\" {stack}; }}; {line}"
    );
    cluster.bed.host(1).exec_with_timeout(TIMEOUT, &script)
}

fn first_deploy_of_a_server_that_exits_at_once_fails(cluster: &Cluster) -> Result<()> {
    let file = "services: {web: {image: 'shoal/idle:1', command: [sleep, '1'], ports: ['8471:80']}}";
    write(cluster, "daemon", file)?;
    let output = run(cluster, "daemon", "deploy --crash-timeout 1s")?;
    cluster.ok("stack rm daemon")?;
    assert_exit(&output, ROLLOUT_FAILED, &["tasks keep crashing"]);
    Ok(())
}

/// The new task's container exists, but is not started, while the old task ignores SIGTERM.
fn followed_log_continues_with_the_next_task(cluster: &Cluster) -> Result<()> {
    let file = "
services:
  app:
    image: shoal/idle:1
    command: [sh, -c, 'echo version $V; exec sleep 1d']
    stop_grace_period: 3s
    deploy: {QUICK}";
    write(cluster, "follow", file)?;
    let line = "V=1 deploy || exit; timeout 150 shoal service logs -f follow_app >log & V=2 deploy; \
                timeout 20 sh -c 'until grep -q \"version 2\" log; do sleep 0.2; done'; kill $!; cut -d'|' -f2 log >lines";
    run(cluster, "follow", line)?.ok()?;
    cluster.ok("stack rm follow")?;
    assert_eq!(
        run(cluster, "follow", "xargs <lines")?.ok()?,
        "version 1 version 2"
    );
    Ok(())
}

fn only_text_and_colours_reach_a_terminal(cluster: &Cluster) -> Result<()> {
    let file = r#"
services:
  app:
    image: shoal/idle:1
    command: [sh, -c, 'printf "\033[31mred\033[2J\n"; exec sleep 1d']
    stop_grace_period: 0s
    deploy: {QUICK, labels: {"key\e[8m": "value\e[8m"}}"#;
    write(cluster, "escapes", file)?;
    let printed = |line: &str| run(cluster, "escapes", line)?.ok();
    let on_terminal = |line: &str| printed(&format!("TERM=xterm script -qec \"shoal {line}\" /dev/null"));
    let plan = on_terminal("stack deploy --dry-run --resolve-image never escapes")?;
    assert!(plan.contains(r"key\x1b[8m"), "{plan:?}");
    printed(
        "deploy && timeout 20 sh -c 'until shoal service logs escapes_app | grep -q red; do sleep 0.2; done'",
    )?;
    let labels = on_terminal("service inspect -f '{{.Spec.Labels}}' escapes_app")?;
    assert!(labels.contains(r"key\x1b[8m:value\x1b[8m"), "{labels:?}");
    for flags in ["", "--raw"] {
        let command = format!("service logs {flags} escapes_app");
        let shown = on_terminal(&command)?;
        assert!(shown.contains("\u{1b}[31mred\\x1b[2J"), "{shown:?}");
        let piped = printed(&format!("shoal {command}"))?;
        assert!(
            piped.ends_with("\u{1b}[31mred\u{1b}[2J") && piped.matches('\u{1b}').count() == 2,
            "{piped:?}"
        );
    }
    cluster.ok("stack rm escapes").map(drop)
}

/// Each run of `seed` and `migrate` appends a line to the volume of `app`.
fn seed_and_migration_run_once_for_each_version(cluster: &Cluster) -> Result<()> {
    let file = "
services:
  seed: {image: 'shoal/idle:1', command: [sh, -c, 'echo seed${V} >>/d/runs'], volumes: ['rows:/d']}
  migrate:
    image: shoal/idle:1
    command: [sh, -c, 'echo migrate${V} >>/d/runs; exit ${CODE:-0}']
    volumes: ['rows:/d']
    depends_on: [seed]
  app:
    image: shoal/idle:1
    environment: ['V=${V}']
    volumes: ['rows:/d:ro']
    stop_grace_period: 1s
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {rows: {}}";
    write(cluster, "once", file)?;
    let shell = |line: &str| run(cluster, "once", line);
    let assert_seen_by = |task: &str, expected: &str| -> Result<()> {
        let seen = shell(&format!("shoal exec {task} sh -c 'echo $V: $(cat /d/runs)'"))?.ok()?;
        assert_eq!(seen.trim(), expected);
        Ok(())
    };
    shell("export V=1; deploy")?.ok()?;
    shell("export V=2; deploy && deploy")?.ok()?;
    assert_seen_by("once_app.1", "2: seed1 migrate1 seed2 migrate2")?;
    let rollback = shell("shoal stack rollback once")?;
    assert_exit(
        &rollback,
        SUCCESS,
        &["does not run once_migrate, once_seed again"],
    );
    assert_seen_by("once_app.1", "1: seed1 migrate1 seed2 migrate2")?;

    assert_exit(
        &shell("export V=3 CODE=1; deploy")?,
        ROLLOUT_FAILED,
        &["once_migrate"],
    );
    shell("shoal service scale --detach once_app=2")?.ok()?;
    shell("for _ in $(seq 60); do shoal exec once_app.2 true && break; sleep 1; done")?.ok()?;
    assert_seen_by("once_app.2", "1: seed1 migrate1 seed2 migrate2 seed3 migrate3")?;
    shell("shoal stack rollback once && shoal stack wait once")?.ok()?;
    assert_seen_by("once_app.2", "1: seed1 migrate1 seed2 migrate2 seed3 migrate3")?;
    shell("shoal stack rollback --run-jobs --to 1 once")?.ok()?;
    let counts = shell("shoal exec once_app.1 grep -c -e seed1 -e migrate1 /d/runs")?.ok()?;
    assert_eq!(counts.trim(), "4");
    cluster.ok("stack rm once").map(drop)
}

fn rejects_an_unset_variable_that_would_blank_a_running_value(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "unset",
        "
services:
  db: {image: 'shoal/idle:1', environment: ['PASSWORD=${PW}'], env_file: db.env, configs: [login], deploy: {replicas: 0}}
configs: {login: {content: 'password=${LOGIN}'}}",
    )?;

    // Deploy once with all three variables in `.env`, then delete that file.
    let files = "echo 'URL=db?key=${KEY}' >db.env; printf 'PW=hunter2\\nKEY=k\\nLOGIN=l\\n' >.env";
    run(cluster, "unset", &format!("{files}; deploy && rm .env"))?.ok()?;
    assert_exit(
        &run(cluster, "unset", "deploy")?,
        FAILURE,
        &[
            "PW (for environment.PASSWORD of service db)",
            "KEY (for environment.URL",
            "--allow-unset",
        ],
    );
    assert_exit(
        &run(cluster, "unset", "export PW=hunter2 KEY=k; deploy")?,
        FAILURE,
        &["LOGIN (for config login)"],
    );
    assert!(
        cluster
            .ok("service inspect unset_db")?
            .contains("PASSWORD=hunter2")
    );
    run(cluster, "unset", "deploy --allow-unset")?.ok().map(drop)
}

fn renamed_service_waits_for_the_old_task_to_release_its_volume(cluster: &Cluster) -> Result<()> {
    // The task logs its start, and takes 5 s to log its stop. A replacement that did not wait would log
    // `opened` before `closed`.
    let file = |name: &str| {
        format!("
services:
  {name}:
    image: shoal/idle:1
    command: [sh, -c, \"trap 'sleep 5; echo closed >>/data/log; exit' TERM; echo opened >>/data/log; sleep 9999 & wait\"]
    volumes: ['data:/data']
    deploy: {{QUICK, ON_H2}}
volumes: {{data: {{}}}}")
    };
    for name in ["db", "postgres"] {
        write(cluster, "rename", &file(name))?;
        if name == "postgres" {
            let refused = run(cluster, "rename", "deploy")?;
            assert!(
                !refused.success() && refused.text().contains("add --prune"),
                "{refused:?}"
            );
        }
        run(cluster, "rename", "deploy --prune")?.ok()?;
    }
    assert_eq!(
        cluster.ok("exec rename_postgres cat /data/log")?,
        "opened\nclosed\nopened"
    );
    Ok(())
}

fn rejects_changed_volume_options(cluster: &Cluster) -> Result<()> {
    cluster.bed.host(2).sh("mkdir /var/lib/one /var/lib/two")?;
    write(
        cluster,
        "options",
        "
services: {app: {image: 'shoal/idle:1', volumes: ['data:/data'], deploy: {QUICK, ON_H2}}}
volumes: {data: {driver_opts: {type: none, o: bind, device: '/var/lib/${DIR}'}}}",
    )?;
    run(cluster, "options", "export DIR=one; deploy")?.ok()?;
    assert_exit(
        &run(cluster, "options", "export DIR=two; deploy")?,
        FAILURE,
        &["options_data", "shoal volume rm"],
    );
    Ok(())
}

fn moves_a_port_from_host_mode_to_ingress(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "port",
        "
services:
  web:
    image: shoal/web:1
    healthcheck: {disable: true}
    ports: [{target: 8000, published: 8505, mode: '${MODE}'}]
    deploy: {QUICK, ON_H2}",
    )?;
    run(
        cluster,
        "port",
        "export MODE=host; deploy && export MODE=ingress && deploy",
    )?
    .ok()?;
    cluster.wait_http_response(1, 8505, TIMEOUT).map(drop)
}

fn two_services_swap_their_ports(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "swap",
        "
services:
  one: {image: 'shoal/idle:1', ports: ['${ONE}:80'], deploy: {replicas: 0}}
  two: {image: 'shoal/idle:1', ports: ['${TWO}:80'], deploy: {replicas: 0}}",
    )?;
    run(
        cluster,
        "swap",
        "export ONE=8506 TWO=8507; deploy && export ONE=8507 TWO=8506 && deploy",
    )?
    .ok()?;
    let services = "shoal service ls | grep 'swap_one .*8507' && shoal service ls | grep 'swap_two .*8506'";
    run(cluster, "swap", services)?.ok().map(drop)
}

fn one_of_three_concurrent_first_deploys_wins(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "race",
        "services: {app: {image: 'shoal/idle:1', environment: ['WHO=${WHO}'], deploy: {QUICK}}}",
    )?;
    let line = "for who in a b c; do (export WHO=$who; deploy >$who.log 2>&1; echo $?) & done; wait";
    let codes = run(cluster, "race", line)?.ok()?;
    // At least one deploy succeeds. Any other fails with a stale plan (exit code 7).
    let logs = cluster.bed.host(1).sh("cat /root/race/*.log")?;
    assert!(
        codes.contains('0') && codes.lines().all(|code| ["0", "7"].contains(&code)),
        "{codes}\n{logs}"
    );
    cluster.wait_running("race_app", 1, TIMEOUT).map(drop)
}

/// While the job's next task waits out its restart delay, `docker system prune` deletes the stack's unused
/// network from h2. The task must still run.
fn recreates_a_pruned_network(cluster: &Cluster) -> Result<()> {
    write(cluster, "cron", "
services: {job: {image: 'shoal/idle:1', command: [sleep, '2'], deploy: {QUICK, ON_H2, restart_policy: {delay: 10s}}}}")?;
    run(cluster, "cron", "deploy --detach")?.ok()?;
    let states = "shoal service ps --format '{{.CurrentState}} {{.Error}}' cron_job";
    let manager = cluster.bed.host(1);
    manager.wait_sh("the restart delay", TIMEOUT, &format!("{states} | grep ^ready"))?;
    cluster.bed.host(2).sh("docker system prune --force")?;
    manager.wait_sh(
        "the job to complete a second run",
        TIMEOUT,
        &format!("test $({states} | grep -c '^complete') -ge 2"),
    )?;
    let final_states = manager.sh(states)?;
    assert!(
        !final_states.contains("failed") && !final_states.contains("rejected"),
        "{final_states}"
    );
    cluster.ok("stack rm cron").map(drop)
}

fn dependents_stop_first(cluster: &Cluster) -> Result<()> {
    // When `app` is stopped, it waits 3 s and then records the response of `db`, which must still be running.
    write(cluster, "order", "
services:
  app:
    image: shoal/idle:1
    depends_on: [db]
    command: [sh, -c, \"trap 'sleep 3; timeout 5 wget -qO- db:8000 >/out/last 2>&1; exit' TERM; sleep 9999 & wait\"]
    volumes: ['out:/out']
    deploy: {QUICK, ON_H2}
  db: {image: 'shoal/web:1', healthcheck: {disable: true}, deploy: {QUICK}}
volumes: {out: {}}")?;
    run(cluster, "order", "deploy && shoal stack rm order")?.ok()?;
    let last = cluster
        .bed
        .host(2)
        .sh("cat /var/lib/docker/volumes/order_out/_data/last")?;
    assert!(last.contains("version 1"), "{last}");
    Ok(())
}

fn restore_rejects_an_archive_without_data_and_keeps_the_volume(cluster: &Cluster) -> Result<()> {
    let manager = cluster.bed.host(1);
    manager.sh("docker volume create kept && echo precious >/var/lib/docker/volumes/kept/_data/file")?;
    manager.put("/root/other.tar.gz", archive_of_another_directory(cluster)?)?;
    let refused =
        manager.expect_failure("shoal volume restore --node h1 --replace kept /root/other.tar.gz")?;
    assert!(refused.contains("data/"), "{refused}");
    assert_eq!(
        manager.sh("cat /var/lib/docker/volumes/kept/_data/file")?,
        "precious"
    );
    Ok(())
}

/// Returns a tar archive with a valid checksum and no `data/` directory.
fn archive_of_another_directory(cluster: &Cluster) -> Result<Vec<u8>> {
    let hex = cluster
        .bed
        .host(1)
        .sh("tar -C /etc -cz hostname | od -An -v -tx1")?;
    let archive: Vec<u8> = hex
        .split_whitespace()
        .map(|byte| u8::from_str_radix(byte, 16).expect("od prints bytes"))
        .collect();
    let mut sum = shoal_proto::backup::Checksum::default();
    sum.update(&archive);
    Ok([archive.as_slice(), &sum.finish()].concat())
}

fn ships_a_directory_and_updates_the_service_when_it_changes(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "dir",
        "services: {app: {image: 'shoal/idle:1', volumes: ['./conf:/www:ro'], deploy: {QUICK, ON_H2}}}",
    )?;
    // Prints each shipped file with its content, and checks that `run` is executable and the mount is
    // read-only.
    let list =
        "exec dir_app sh -c 'cd /www; find . -type f | sort | xargs grep .; ./run; ! touch new 2>/dev/null'";
    let files = "mkdir -p conf/sub; echo 1 >conf/sub/a; echo key >conf/key; chmod 600 conf/key; printf '#!/bin/true' >conf/run; chmod +x conf/run";
    run(cluster, "dir", &format!("umask 022; {files}; deploy"))?.ok()?;
    assert_eq!(cluster.ok(list)?, "./key:key\n./run:#!/bin/true\n./sub/a:1");
    // A file that only its owner may read is shipped as a secret.
    assert!(cluster.ok("secret ls")?.contains("_key"));
    let first = cluster.running("dir_app");
    run(cluster, "dir", "deploy")?.ok()?;
    assert_eq!(cluster.running("dir_app"), first);
    run(cluster, "dir", "echo 2 >conf/sub/a; rm conf/key; deploy")?.ok()?;
    assert_eq!(cluster.ok(list)?, "./run:#!/bin/true\n./sub/a:2");
    Ok(())
}

/// A deployer on h1 deploys a project with data. Only `web` has a constraint, and the shared path takes `app` along.
/// As under Compose, an empty directory keeps its owner, and a missing one belongs to root.
fn a_late_chown_reaches_the_volume_through_the_printed_command(cluster: &Cluster) -> Result<()> {
    let file = "services: {app: {image: 'shoal/idle:1', init: true, user: '70', volumes: ['./own:/own', './late:/late'], \
                deploy: {QUICK}}}";
    write(cluster, "owners", file)?;
    run(cluster, "owners", "mkdir own; chown 70 own; deploy")?.ok()?;
    cluster.ok("exec owners_app sh -c 'touch /own/a && ! touch /late/a'")?;
    let line = "mkdir late; chown 70:71 late; deploy 2>&1 | grep './late has local changes of owners' | cut -d'`' -f2";
    let command = run(cluster, "owners", line)?.ok()?;
    assert_eq!(
        command.trim(),
        "shoal run --service owners_app --user 0 --entrypoint chown -- -R 70:71 /late"
    );
    run(cluster, "owners", &command)?.ok()?;
    cluster.ok("exec owners_app touch /late/a").map(drop)
}

/// Checks that the refused deploys of the stack `rel`, and its dry run, leave no volume.
fn data_in_use_fills_no_volume(cluster: &Cluster, shell: impl Fn(&str) -> Result<Output>) -> Result<()> {
    // A stopped container of a Compose project on a node, and a running one here, each hold the data.
    let labels = "-l com.docker.compose.project=rel -l com.docker.compose.config-hash=1";
    let h2 = cluster.bed.host(2);
    h2.sh(&format!(
        "docker create --name rel-old {labels} -v /srv/rel/data:/data shoal/idle:1"
    ))?;
    assert_exit(
        &shell("deploy")?,
        USAGE,
        &["/srv/rel/data on node h2", "shoal migrate"],
    );
    h2.sh("docker rm rel-old")?;
    shell("docker run -d --name rel-writer --network none -v $PWD/data:/data shoal/idle:1")?.ok()?;
    assert_exit(
        &shell("deploy")?,
        USAGE,
        &["container rel-writer still writes to ./data"],
    );
    assert_exit(
        &shell("docker rm -f rel-writer; deploy --dry-run")?,
        SUCCESS,
        &["to node h2"],
    );
    assert_eq!(h2.sh("docker volume ls -q -f name=rel_")?.trim(), "");
    Ok(())
}

fn relative_data_becomes_volumes_that_keep_it(cluster: &Cluster) -> Result<()> {
    let file = "
services:
  app:
    image: shoal/idle:1
    init: true
    volumes: ['./data:/data', './state.db:/state.db:rw', './new:/opt']
    deploy: {QUICK}
  web: {image: 'shoal/idle:1', init: true, volumes: ['./data/up:/www:ro'], deploy: {QUICK, ON_H2}}";
    write(cluster, "rel", file)?;
    add_operator(cluster, "rel", "--role deployer --stack rel")?;
    let shell = |line: &str| {
        run(
            cluster,
            "rel",
            &format!("export SHOAL_CONFIG=/root/contexts/rel; {line}"),
        )
    };
    let files = "mkdir -p data/up; echo rows >data/a; ln data/a data/b; ln -s a data/c; touch data/up/.gitkeep; \
                 echo old >state.db; chmod 640 data/a; chmod 700 data; chown 70:71 data data/a";
    shell(files)?.ok()?;

    data_in_use_fills_no_volume(cluster, shell)?;

    assert_exit(
        &shell("deploy")?,
        SUCCESS,
        &["the local ./data is no longer the live one"],
    );
    let seen = cluster.ok(
        "exec rel_app sh -c 'stat -c %u:%g:%a /data /opt; stat -c %u:%a:%h /data/b; cat /data/c /state.db'",
    )?;
    assert_eq!(seen, "70:71:700\n0:0:755\n70:640:2\nrows\nold");
    cluster.ok("exec rel_app sh -c 'echo photo >/data/up/p; echo new >/state.db; echo kept >/opt/x'")?;
    assert_eq!(cluster.ok("exec rel_web cat /www/p")?, "photo");
    assert_eq!(
        shell("cat state.db; ls data/up; test ! -e new")?.ok()?.trim(),
        "old"
    );
    let restore = "shoal volume restore --replace rel_dir.data backup.tgz";
    cluster.ok("volume backup --live -o /root/rel/backup.tgz rel_dir.data")?;
    assert_exit(&shell(restore)?, DENIED, &["only a new volume"]);

    // The data outlasts `down --volumes`, in a checkout that lacks one path and has other content in the rest.
    assert_exit(
        &shell("shoal down --volumes --force")?,
        SUCCESS,
        &["volumes kept", "rel_dir.data"],
    );
    let output = shell("rm state.db; echo edited >data/a; mkdir new; echo 1 >new/x; deploy")?;
    assert_exit(&output, SUCCESS, &["./data has local changes"]);
    assert_eq!(
        cluster.ok("exec rel_app cat /data/a /data/up/p /state.db /opt/x")?,
        "rows\nphoto\nnew\nkept"
    );
    Ok(())
}

/// Each of two tasks, one per node, gets a hostname and a volume named after its slot (its replica number),
/// and resolves the other's hostname.
fn templates_and_hostnames_work_on_every_node(cluster: &Cluster) -> Result<()> {
    write(
        cluster,
        "names",
        "
services:
  mq:
    image: shoal/idle:1
    hostname: 'mq-{{.Task.Slot}}'
    volumes: ['data:/data']
    healthcheck: {test: [CMD-SHELL, 'test $$1 = db', -d, db], interval: 3s}
    deploy: {QUICK, replicas: 2, placement: {max_replicas_per_node: 1}}
volumes: {data: {name: 'data_{{.Task.Slot}}'}}
networks: {default: {internal: true}}",
    )?;
    run(cluster, "names", "deploy")?.ok()?;
    let volumes = cluster.ok("volume ls --quiet")?;
    assert!(
        volumes.contains("data_1") && volumes.contains("data_2"),
        "{volumes}"
    );
    for (from, to) in [(1, 2), (2, 1)] {
        cluster.bed.host(1).wait_sh(
            "the hostname to resolve",
            TIMEOUT,
            &format!("shoal exec names_mq.{from} nslookup -type=a mq-{to}"),
        )?;
        for name in [format!("mq-{to}"), "mq".to_owned(), "tasks.names_mq".to_owned()] {
            cluster.ok(&format!(
                "exec names_mq.{from} nslookup -type=a {name}.names_default"
            ))?;
        }
    }
    assert_exit(
        &cluster.shoal("exec names_mq.1 nslookup -type=a nowhere.example")?,
        FAILURE,
        &["NXDOMAIN"],
    );
    cluster.ok("stack rm names").map(drop)
}

fn container_output_is_escaped_and_not_truncated(cluster: &Cluster) -> Result<()> {
    // `long` prints one line of 40,000 characters. The health check of `forger` prints an escape sequence and
    // a newline, to forge a line of the CLI's output.
    write(
        cluster,
        "text",
        r#"
services:
  long:
    image: shoal/idle:1
    tty: true
    command: [sh, -c, "head -c 40000 /dev/zero | tr '\\0' x; echo; exec idle"]
    deploy: {QUICK}
  forger:
    image: shoal/idle:1
    healthcheck: {test: 'printf "\033[2J\nFORGED"; exit 1', interval: 1s, retries: 1}
    x-shoal: {update_config: {progress_deadline: 3s}}
    deploy: {QUICK, restart_policy: {condition: none}}"#,
    )?;
    let line = "export CLICOLOR_FORCE=1; deploy; shoal service ps --no-trunc text_forger; shoal why text_forger; \
                shoal events --since 1h --until 0s -f service=text_forger";
    let output = run(cluster, "text", line)?.text();
    assert!(
        output.contains("FORGED") && !output.contains("\u{1b}[2J") && !output.contains("\nFORGED"),
        "{output}"
    );
    assert_eq!(
        cluster.ok("service logs --raw text_long")?.trim_end(),
        "x".repeat(40_000)
    );
    assert_eq!(
        cluster.ok(
            "service inspect -f '{{range .Spec.TaskTemplate.ContainerSpec.Env}}{{.}}{{end}}.' text_long"
        )?,
        "."
    );
    assert_eq!(
        cluster.ok("node inspect -f '{{.ManagerStatus.Leader}}' h1")?,
        "true"
    );
    assert!(
        cluster
            .ok("service inspect --pretty text_long")?
            .contains("  Name: text_long")
    );
    Ok(())
}

/// Checks every file in `ctl/compose/tests/compose/cases` that both Shoal and docker-compose accept.
fn compose_accepts_the_output_of_stack_config(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    host.apt_install("docker-compose")?;
    let cases = Command::new("tar")
        .args([
            "-C",
            concat!(env!("CARGO_MANIFEST_DIR"), "/../ctl/compose/tests"),
            "-c",
            "compose/cases",
        ])
        .output()
        .expect("tar runs");
    host.put("/root/cases.tar", cases.stdout)?;
    let script = r#"cd /root && tar -xf cases.tar && for case in /root/compose/cases/*; do
        cd "$case"
        shoal stack config -c compose.yaml >/root/printed.yaml 2>/dev/null || continue
        docker-compose -f compose.yaml config --quiet 2>/dev/null || continue
        docker-compose -f - config --quiet </root/printed.yaml || { echo "refused: $case"; exit 1; }
        echo "$case"
    done"#;
    // The script starts three programs for each case.
    let output = host.exec_with_timeout(TIMEOUT * 3, script)?;
    assert_exit(&output, SUCCESS, &[]);
    assert!(output.stdout.lines().count() >= 30, "{}", output.text());
    Ok(())
}

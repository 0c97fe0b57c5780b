//! Tests failed, killed and undone moves of the stack in `stacks/migrate/shop.yaml`. h1 manages both systems.
//!
//! Every scenario starts and ends with the stack on Swarm.

use shoal_bed::{Bed, Host, Result, image, swarm};
use shoal_tests::cluster::Cluster;
use shoal_tests::stacks::copy_stack;

use super::{TIMEOUT, containers, migrate};
use crate::setup::assert_output;

const MOVE: &str = "move --read-secrets shop";
const UNDO: &str = "undo shop";
const DEPLOY: &str = "stack deploy --resolve-image never -c migrate/shop.yaml shop";
const VARIABLES: &str = "THIRD_NODE=$(docker node inspect --format '{{.ID}}' h3)";

shoal_tests::scenarios!(
    shop,
    swarm_with_shop,
    [
        own_and_exported_files_replace_no_task,
        failed_move_returns_to_swarm,
        killed_commands_continue_or_go_back,
        undo_follows_a_moved_volume_and_a_node_that_is_off_matters_only_with_data,
    ]
);

fn swarm_with_shop() -> Result<Cluster> {
    let bed = Bed::new(3)?;
    image::load(bed.hosts())?;
    swarm::form(bed.hosts(), 1)?;
    let host = bed.host(1);
    copy_stack(host, "migrate")?;
    host.put(
        "/root/migrate/key",
        (0..=255).cycle().take(100_000).collect::<Vec<u8>>(),
    )?;
    bed.on_all(|host| host.sh("docker volume create shop_data").map(drop))?;
    host.sh(&format!("docker node update --label-add zone=a h2 && docker node update --availability pause h3 && {VARIABLES} docker {DEPLOY}"))?;
    swarm::wait_converged(host)?;
    host.sh("docker node update --availability active h3")?;
    Cluster::form(bed, 1)
}

/// Returns the host and the name of each task with data, and asserts that `program` alone runs the stack, and that no
/// two tasks have written to the volume at once.
fn placement(cluster: &Cluster, program: &str) -> Result<Vec<String>> {
    let count = |program: &str| {
        cluster
            .bed
            .host(1)
            .sh(&format!("{program} service ls -q | wc -l"))
    };
    assert_eq!(
        [
            count(program)?,
            count(if program == "shoal" { "docker" } else { "shoal" })?
        ],
        ["3", "0"]
    );
    let mut tasks = Vec::new();
    for host in cluster.bed.hosts().iter().filter(|host| host.is_on()) {
        assert_eq!(
            host.sh("cat /var/lib/docker/volumes/shop_data/_data/log | uniq -d")?,
            ""
        );
        let names = host.sh("docker ps --format '{{.Names}}' | grep -v web | cut -d . -f 1,2 | sort")?;
        tasks.extend(names.lines().map(|name| format!("{} {name}", host.name())));
    }
    Ok(tasks)
}

/// Runs a command until it prints `step`, and then sends it a signal. Returns its output.
fn kill_at(host: &Host, arguments: &str, step: &str, signal: &str) -> Result<String> {
    let script = format!(
        ": >run; env --default-signal shoal migrate {arguments} >run 2>&1 & until grep -q '{step}' run; do kill -0 $! || {{ cat run; exit 1; }}; \
         sleep 0.02; done; kill -{signal} $!; wait $!; cat run"
    );
    host.exec_with_timeout(TIMEOUT, &script)?.ok()
}

fn own_and_exported_files_replace_no_task(cluster: &Cluster) -> Result<()> {
    let (host, before) = (cluster.bed.host(1), placement(cluster, "docker")?);
    assert_eq!(
        migrate(host, "export -o out")?.ok()?,
        "out/configs/shop_page\nout/shop.yaml"
    );
    assert_output(
        &migrate(host, "export -o migrate")?,
        1,
        &["migrate/shop.yaml already exists"],
    );
    assert_output(
        &migrate(host, MOVE)?,
        0,
        &["becomes node.hostname!=h3", "moved shop"],
    );
    assert_eq!(placement(cluster, "shoal")?, before);
    host.sh(
        "shoal exec shop_db cat /run/secrets/key | cmp - migrate/key && ! docker image ls | grep migrate",
    )?;
    let moved = containers(&cluster.bed)?;
    assert_output(&migrate(host, MOVE)?, 0, &["nothing to change"]);
    host.sh("shoal stack diff --exit-code --resolve-image never -c out/shop.yaml shop")?;
    migrate(host, "export -o later shop && diff -r out later")?.ok()?;
    host.sh("docker service create -d --name shop_db --replicas 0 --no-resolve-image shoal/idle:1")?;
    for (command, code) in [("report", 8), (MOVE, 1), ("finish --force", 1)] {
        assert_output(
            &migrate(host, command)?,
            code,
            &["keep Shoal's with `docker service rm shop_db`"],
        );
    }
    assert_output(
        &migrate(host, UNDO)?,
        1,
        &["nothing was changed", "deployed on Swarm again"],
    );
    host.sh("docker service rm shop_db")?;
    let plan = host.sh(&format!(
        "export {VARIABLES}; shoal {DEPLOY} --dry-run && shoal {DEPLOY}"
    ))?;
    assert_eq!(containers(&cluster.bed)?, moved, "{plan}");

    cluster.ok(
        "service create -d --name newer --replicas 0 --network shop_back --no-resolve-image shoal/idle:1",
    )?;
    assert_output(&migrate(host, UNDO)?, 1, &["newer shares a stack or network"]);
    cluster.ok("service rm newer && shoal service scale shop_web=0")?;
    assert_output(&migrate(host, UNDO)?, 2, &["shop_web changed after the move"]);
    assert_output(
        &migrate(host, "undo --force shop")?,
        0,
        &["Swarm runs shop again"],
    );
    assert_eq!(placement(cluster, "docker")?, before);
    Ok(())
}

fn failed_move_returns_to_swarm(cluster: &Cluster) -> Result<()> {
    let (host, before) = (cluster.bed.host(1), placement(cluster, "docker")?);
    host.put("/root/wrong", "wrong")?;
    assert_output(
        &migrate(host, "move --timeout 15s --secret shop_key=wrong shop")?,
        3,
        &["Swarm runs shop again, because the move failed"],
    );
    assert_eq!(placement(cluster, "docker")?, before);
    assert_eq!(cluster.ok("secret ls -q")?, "");
    Ok(())
}

fn killed_commands_continue_or_go_back(cluster: &Cluster) -> Result<()> {
    let (host, before) = (cluster.bed.host(1), placement(cluster, "docker")?);
    let steps = [
        "reading the secrets",
        "copying",
        "stopping 3",
        "starting 3",
        "waiting until",
    ];
    for step in steps {
        kill_at(host, MOVE, step, "KILL")?;
        assert_output(&migrate(host, "finish --force")?, 1, &["the move is unfinished"]);
        migrate(host, UNDO)?.ok()?;
        // Swarm stops a removed service's container in the background.
        let is_gone = "! docker ps | grep shoal-migrate-secrets";
        host.wait_sh("the secret reader to stop", TIMEOUT, is_gone)?;
        assert_eq!(placement(cluster, "docker")?, before, "{step}");
    }
    for step in steps {
        kill_at(host, MOVE, step, "KILL")?;
    }
    let by_colleague = |command: &str| host.exec(&format!("SHOAL_CONFIG=other shoal migrate {command}"));
    assert_output(
        &by_colleague("finish --force")?,
        1,
        &["has not finished moving shop"],
    );
    migrate(host, MOVE)?.ok()?;
    assert_output(&by_colleague("report")?, 0, &["the Swarm has no services"]);
    assert_eq!(placement(cluster, "shoal")?, before);
    assert!(kill_at(host, UNDO, "stopping the services", "INT")?.contains("the same command continues"));
    kill_at(host, UNDO, "starting the services", "KILL")?;
    assert_output(&migrate(host, MOVE)?, 1, &["the way back is unfinished"]);
    migrate(host, UNDO)?.ok()?;
    assert_eq!(placement(cluster, "docker")?, before);
    Ok(())
}

fn undo_follows_a_moved_volume_and_a_node_that_is_off_matters_only_with_data(
    cluster: &Cluster,
) -> Result<()> {
    let (host, third) = (cluster.bed.host(1), cluster.bed.host(3));
    let wait_for_third = |state: &str| {
        host.wait_sh(
            "both systems to notice h3",
            TIMEOUT,
            &format!("docker node ls | grep -i ' h3 .*{state}' && shoal node ls | grep -i ' h3 .*{state}'"),
        )
    };
    third.power_off()?;
    wait_for_third("down")?;
    assert_output(&migrate(host, MOVE)?, 0, &["node h3 is down"]);
    assert_output(&migrate(host, "finish --force")?, 1, &["node h3 is down"]);
    third.boot()?;
    wait_for_third("ready")?;

    cluster.ok("volume rm --force --node h3 shop_data && shoal volume move --to h3 shop_data")?;
    host.sh("docker node update --label-add disk=slow h3")?;
    assert_output(
        &migrate(host, UNDO)?,
        1,
        &[
            "nothing was changed",
            "does not meet node.labels.disk != slow in Swarm",
        ],
    );
    host.sh("docker node update --label-rm disk h3")?;
    third.sh("systemctl stop shoal-agent")?;
    host.wait_sh("Shoal to miss h3", TIMEOUT, "shoal node ls | grep ' h3 .*down'")?;
    assert_output(
        &migrate(host, UNDO)?,
        1,
        &["nothing was changed", "data on h3, which is down"],
    );
    third.sh("systemctl start shoal-agent")?;
    wait_for_third("ready")?;
    migrate(host, UNDO)?.ok()?;
    assert!(placement(cluster, "docker")?.contains(&"h3 shop_db.1".to_owned()));

    third.power_off()?;
    wait_for_third("down")?;
    assert_output(
        &migrate(host, MOVE)?,
        1,
        &[
            "nothing was changed",
            "shop_db had a task with data on h3, which is down",
        ],
    );
    Ok(())
}

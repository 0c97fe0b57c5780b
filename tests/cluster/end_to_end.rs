//! End-to-end life cycle of a typical stack on three managers and three workers.
//!
//! The stack is deployed, scaled, updated and automatically rolled back. Along the way the leader is killed,
//! one worker is unplugged and reconnected, and another is drained.

use std::time::Duration;

use shoal_bed::{Result, wait_for};
use shoal_tests::cluster::Cluster;

use crate::exit_code::{FAILURE, ROLLED_BACK, SUCCESS};

/// Several times the duration on an idle machine, because six hosts share the machine and updates replace one
/// task at a time.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Deployed as `job`. h1 to h3 are the managers, and h4 to h6 are the workers.
const STACK: &str = r#"
services:
  web:
    image: shoal/web:${WEB:-1}
    ports: ["8000:8000"]
    networks: [front, back]
    deploy:
      replicas: 3
      restart_policy: { condition: on-failure, delay: 5s, max_attempts: 3 }
      update_config: { parallelism: 1, delay: 1s, failure_action: rollback, monitor: 3s }
      placement: { constraints: ["node.role == worker"] }
      resources:
        limits: { cpus: "0.50", memory: 64M }
        reservations: { cpus: "0.10", memory: 32M }
  db:
    image: shoal/idle:1
    environment: { DB_PASSWORD_FILE: /run/secrets/db_password }
    secrets: [db_password]
    volumes: ["data:/data"]
    networks: [back]
    healthcheck: { test: ["CMD", "test", "-s", "/run/secrets/db_password"], interval: 5s, timeout: 20s, retries: 3 }
    deploy:
      replicas: 1
      update_config: { order: stop-first }
      placement: { constraints: ["node.hostname == h4"] }
      resources: { reservations: { memory: 64M } }
  nginx:
    image: shoal/idle:1
    configs: [{ source: nginx_conf, target: /etc/nginx/nginx.conf, mode: 0444 }]
    networks: [front]
    deploy: { mode: global }
networks:
  front: { driver: overlay, attachable: true }
  back: { driver: overlay, attachable: true }
volumes: { data: {} }
secrets: { db_password: { file: ./db_password.txt } }
configs: { nginx_conf: { file: ./nginx.conf } }
"#;

/// Returns the command that deploys the stack with version `image` of `web`.
fn deploy(image: u32) -> String {
    format!("cd /root/job && WEB={image} shoal stack deploy --resolve-image never -c stack.yaml job")
}

fn wait_for_image(cluster: &Cluster, image: &str, count: usize) -> Result<()> {
    wait_for(&format!("{count} running tasks of {image}"), TIMEOUT, || {
        let running = cluster.running("job_web");
        let is_done = running.len() == count && running.iter().all(|task| task.image.starts_with(image));
        if is_done {
            return Ok(());
        }
        // Include the cluster's own view in the failure message.
        let output = cluster
            .shoal("service ps --no-trunc job_web")
            .map_err(|e| e.to_string())?;
        Err(format!("{running:#?}\n{}", output.text()))
    })
}

shoal_tests::scenarios!(
    six_nodes,
    cluster_with_the_stack,
    [
        deploys_the_stack_as_specified,
        why_and_simulate_explain_placement,
        update_survives_a_leader_failover,
        rolls_back_an_unhealthy_image_automatically,
        worker_loss_reschedules_only_tasks_without_volumes,
        rebalance_refills_a_drained_worker,
        global_job_runs_once_on_every_worker,
        stack_rm_stops_all_tasks,
    ]
);

fn cluster_with_the_stack() -> Result<Cluster> {
    let cluster = Cluster::new(6, 3)?;
    let first = cluster.bed.host(1);
    first.put("/root/job/stack.yaml", STACK)?;
    first.put("/root/job/db_password.txt", "correct-horse-battery")?;
    first.put("/root/job/nginx.conf", "events {}\n")?;
    first.exec_with_timeout(TIMEOUT, &deploy(1))?.ok()?;
    cluster.ok("exec job_db touch /data/kept")?;
    Ok(cluster)
}

fn stack_rm_stops_all_tasks(cluster: &Cluster) -> Result<()> {
    cluster.ok("stack rm job")?;
    for service in ["job_web", "job_db", "job_nginx"] {
        cluster.wait_running(service, 0, TIMEOUT)?;
    }
    Ok(())
}

/// Scales `web` to two tasks per worker, and returns their image.
fn scale_to_six(cluster: &Cluster) -> Result<String> {
    cluster.ok("service scale job_web=6")?;
    Ok(cluster.wait_running("job_web", 6, TIMEOUT)?.remove(0).image)
}

fn deploys_the_stack_as_specified(cluster: &Cluster) -> Result<()> {
    let web = cluster.wait_running("job_web", 3, TIMEOUT)?;
    assert_eq!(
        web.iter().map(|task| task.host).collect::<Vec<_>>(),
        [4, 5, 6],
        "expected one task on each worker"
    );
    let db = cluster.wait_running("job_db", 1, TIMEOUT)?.remove(0);
    let exec_in_db = |command: &str| {
        cluster
            .bed
            .host(4)
            .sh(&format!("docker exec {} {command}", db.container))
    };
    assert_eq!(
        exec_in_db("cat /run/secrets/db_password")?,
        "correct-horse-battery"
    );
    cluster.wait_running("job_nginx", 6, TIMEOUT)?;
    assert!(
        cluster
            .wait_http_response(5, 8000, TIMEOUT)?
            .contains("version 1")
    );
    Ok(())
}

/// Checks `why`, `simulate` and `cluster status`: a task's origin, the effect of losing nodes, and the reason
/// that a task is pending.
fn why_and_simulate_explain_placement(cluster: &Cluster) -> Result<()> {
    let unschedulable = "service create --detach --no-resolve-image --name gpu --constraint node.labels.gpu==yes shoal/idle:1";
    for (command, code, expected) in [
        ("why job_web.1", SUCCESS, "revision 1 of stack job deployed"),
        ("simulate --drain h5", SUCCESS, "job_web."),
        ("simulate --kill h4 --kill h5 --kill h6", FAILURE, "job_web."),
        ("cluster status", SUCCESS, "job_db.1"),
        (unschedulable, SUCCESS, "tasks will stay pending"),
    ] {
        let out = cluster.shoal(command)?;
        assert!(
            out.code == Some(code) && out.text().contains(expected),
            "{command}: {:?} {}",
            out.code,
            out.text()
        );
    }
    cluster.bed.host(1).wait_sh(
        "a suggested fix",
        TIMEOUT,
        "shoal why gpu | grep 'label-add gpu=yes'",
    )?;
    cluster.ok("service rm gpu").map(drop)
}

/// Kills the leader during a rolling update to the second image. The update must complete.
fn update_survives_a_leader_failover(cluster: &Cluster) -> Result<()> {
    let db = cluster.wait_running("job_db", 1, TIMEOUT)?;
    cluster
        .bed
        .host(1)
        .exec_with_timeout(TIMEOUT, &(deploy(2) + " --detach"))?
        .ok()?;
    let leader = cluster.leader()?;
    cluster.bed.host(leader).kill("shoal-manager", "KILL")?;
    wait_for_image(cluster, "shoal/web:2", 3)?;
    // A revision becomes a rollback target only after its monitor period has passed.
    wait_for("the update to be completed", TIMEOUT, || {
        let inspect = "service inspect job_web";
        let output = cluster.ok(inspect).map_err(|e| e.to_string())?;
        let services: serde_json::Value = serde_json::from_str(&output).map_err(|e| e.to_string())?;
        let update = &services[0]["UpdateStatus"];
        if update["State"] == "completed" {
            Ok(())
        } else {
            Err(update.to_string())
        }
    })?;
    let after = cluster.wait_running("job_db", 1, TIMEOUT)?;
    assert_eq!(after, db, "db was replaced although it did not change");
    Ok(())
}

/// `shoal/web:3` fails its health check, so the deploy rolls back to the previous image.
fn rolls_back_an_unhealthy_image_automatically(cluster: &Cluster) -> Result<()> {
    let previous = cluster.wait_running("job_web", 3, TIMEOUT)?.remove(0).image;
    let out = cluster.bed.host(1).exec_with_timeout(TIMEOUT, &deploy(3))?;
    assert_eq!(out.code, Some(ROLLED_BACK), "{}", out.text());
    wait_for_image(cluster, &previous, 3)
}

/// `web` is rescheduled on the other workers. `db` waits for the node with its volume, and keeps its data.
fn worker_loss_reschedules_only_tasks_without_volumes(cluster: &Cluster) -> Result<()> {
    let image = scale_to_six(cluster)?;
    cluster.bed.host(4).unplug()?;
    wait_for("web to be replaced on two workers", TIMEOUT, || {
        let running = cluster.running("job_web");
        let on_other_workers = running.iter().filter(|task| task.host != 4).count();
        if on_other_workers == 6 {
            Ok(())
        } else {
            Err(format!("{running:#?}"))
        }
    })?;
    assert!(
        cluster.running("job_db").iter().all(|task| task.host == 4),
        "db was moved away from its volume"
    );
    cluster.bed.host(4).plug()?;
    cluster.wait_ready(6)?;
    wait_for_image(cluster, &image, 6)?;
    // Retry, because the returning node stops its old containers and a listed one may disappear.
    wait_for("db to restart with its volume", TIMEOUT, || {
        let running_db = cluster.running("job_db");
        let [db] = &running_db[..] else {
            return Err(format!("{running_db:#?}"));
        };
        let check = format!("docker exec {} test -e /data/kept", db.container);
        let result = cluster.bed.host(4).sh(&check);
        result.map(drop).map_err(|e| e.to_string())
    })
}

fn drain_h5(cluster: &Cluster) -> Result<()> {
    cluster.ok("node update --wait --availability drain h5")?;
    // The command returns only after the host has no tasks left.
    let count_tasks = "docker ps -q --filter label=io.shoal.cluster | wc -l";
    assert_eq!(
        cluster.bed.host(5).sh(count_tasks)?,
        "0",
        "tasks are left on a drained host"
    );
    wait_for("h5 to be empty", TIMEOUT, || {
        let running = cluster.running("job_web");
        let is_drained = running.len() == 6 && running.iter().all(|task| task.host != 5);
        if is_drained {
            Ok(())
        } else {
            Err(format!("{running:#?}"))
        }
    })
}

fn rebalance_refills_a_drained_worker(cluster: &Cluster) -> Result<()> {
    scale_to_six(cluster)?;
    drain_h5(cluster)?;
    cluster.ok("node update --availability active h5")?;
    let on_h5 = || {
        cluster
            .running("job_web")
            .iter()
            .filter(|task| task.host == 5)
            .count()
    };
    let plan = cluster.ok("rebalance --dry-run")?;
    assert!(
        plan.contains("job_web.") && plan.contains("h5") && on_h5() == 0,
        "{plan}"
    );
    cluster
        .bed
        .host(1)
        .exec_with_timeout(TIMEOUT, "shoal rebalance")?
        .ok()?;
    assert_eq!(on_h5(), 2);
    Ok(())
}

fn global_job_runs_once_on_every_worker(cluster: &Cluster) -> Result<()> {
    let create = "shoal service create --name sweep --mode global-job --constraint node.role==worker --no-resolve-image \
                  --entrypoint true shoal/idle:1";
    cluster.bed.host(1).exec_with_timeout(TIMEOUT, create)?.ok()?;
    let count_completed =
        "docker ps -aq --filter exited=0 --filter label=com.docker.swarm.service.name=sweep | wc -l";
    let counts: Result<Vec<_>> = cluster
        .bed
        .hosts()
        .iter()
        .map(|host| host.sh(count_completed))
        .collect();
    assert_eq!(counts?, ["0", "0", "0", "1", "1", "1"]);
    Ok(())
}

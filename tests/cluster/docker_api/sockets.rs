//! Tests the Docker API sockets that Shoal provides on hosts, inside tasks and on workstations: the routes
//! that each serves, its permissions, and its recovery from agent restarts and leader failover.
//!
//! The scenarios share the cluster of `docker_api.rs`: the managers h1 to h3, and the worker h4.
//! `through_shoal` points the docker CLI at Shoal's socket on the host instead of the Engine's.

use shoal_bed::image::import_program;
use shoal_bed::registry::{Access, PASSWORD, Registry, USER};
use shoal_bed::{Host, Result};
use shoal_tests::cluster::Cluster;

use super::{HOST_SOCKET, TIMEOUT, WORKER, through_shoal};

const MOUNT_SOCKET: &str = "--mount type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock";

/// A task that acts as an API client, using its host's docker CLI binary.
struct ClientTask<'a> {
    host: &'a Host,
    container: String,
}

impl<'a> ClientTask<'a> {
    /// Creates a service with one such task on the host `number`.
    fn start(cluster: &'a Cluster, name: &str, number: usize, flags: &str) -> Result<Self> {
        let host = cluster.bed.host(number);
        import_program(host, "docker-cli", "/usr/bin/docker".as_ref())?;
        cluster.ok(&format!(
            "service create --name {name} --no-resolve-image --constraint node.hostname==h{number} {flags} \
             --stop-grace-period 0s --update-monitor 0s --entrypoint busybox docker-cli sleep 9999"
        ))?;
        let container = cluster.wait_running(name, 1, TIMEOUT)?.remove(0).container;
        Ok(Self { host, container })
    }

    /// Returns the shell command that runs the task's docker CLI.
    fn docker(&self, arguments: &str) -> String {
        format!("docker exec -i {} /docker {arguments}", self.container)
    }

    fn succeeds(&self, arguments: &str) -> Result<String> {
        self.host.sh(&self.docker(arguments))
    }

    fn assert_refused(&self, arguments: &str, reason: &str) -> Result<()> {
        assert_contains(&self.host.expect_failure(&self.docker(arguments))?, reason);
        Ok(())
    }
}

#[track_caller]
pub(super) fn assert_contains(output: &str, expected: &str) {
    assert!(output.contains(expected), "{expected:?} is not in:\n{output}");
}

/// Sends a request to the host's socket with curl, and returns the body followed by the status code.
pub(super) fn curl(host: &Host, arguments: &str, path: &str) -> Result<String> {
    host.sh(&format!(
        "curl -sg -w '%{{http_code}}' --unix-socket {HOST_SOCKET} {arguments} 'http://shoal{path}'"
    ))
}

pub(super) fn host_socket_serves_the_engine_and_swarm_apis(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let docker = |script: &str| host.sh(&through_shoal(script));
    assert_eq!(
        host.sh(&format!("stat -c '%U %a' {HOST_SOCKET}"))?.trim(),
        "root 600"
    );
    assert_eq!(
        docker("docker info -f '{{.Name}} {{.Swarm.Nodes}} {{.Swarm.Managers}}'")?.trim(),
        "h1 4 3"
    );

    // Streams and upgraded connections are proxied to the Engine. The event stream merges the Engine's events
    // with the cluster's.
    let events = docker(
        "timeout 120 docker events -f event=create --format '{{.Type}} {{.Scope}}' >/root/events & sleep 1
         echo piped | docker run --rm -i --entrypoint cat shoal/idle:1
         printf 'FROM shoal/idle:1\\nRUN touch /built' | docker buildx build -q -t built - >/dev/null
         docker network create -d overlay spanning >/dev/null && docker network create single >/dev/null
         until grep -q 'network local' /root/events && grep -q swarm /root/events; do sleep 0.1; done; kill $!; cat /root/events",
    )?;
    for line in ["piped", "container local", "network swarm", "network local"] {
        assert_contains(&events, line);
    }
    let networks = docker("docker network ls --format '{{.Name}} {{.Scope}}'")?;
    for line in ["single local", "spanning swarm", "ingress swarm"] {
        assert_contains(&networks, line);
    }
    docker("docker network rm single spanning && docker image inspect built")?;
    assert_contains(
        &host.expect_failure(&through_shoal("docker swarm init"))?,
        "`shoal-manager init`",
    );

    // Bad requests get Docker's status codes. 1.24 is the oldest supported version.
    host.sh("head -c 3000000 /dev/zero >/root/large")?;
    for (arguments, path, expected) in [
        ("-d '{'", "/services/create", "400"),
        ("--data-binary @/root/large", "/services/create", "413"),
        ("", r#"/tasks?filters={"zork":["1"]}"#, "400"),
        ("", "/v1.23/services", "400"),
        ("", "/v1.24/services", "]\n200"),
        (
            r#"-d '{"Name": "key", "Driver": {"Name": "vault"}}'"#,
            "/secrets/create",
            "does not support Driver: remove it from the request\"}\n400",
        ),
        ("", "/services/nope", "404"),
        (
            "-d '{}'",
            "/nodes/h1/update?version=0",
            "update out of sequence\"}\n500",
        ),
    ] {
        let response = curl(host, arguments, path)?;
        assert!(response.ends_with(expected), "{path}: {response}");
    }
    let worker = cluster.bed.host(WORKER);
    assert_contains(
        &worker.expect_failure(&through_shoal("docker service ls"))?,
        "not a swarm manager",
    );
    assert_contains(&curl(worker, "-d '{}'", "/swarm/init")?, "`shoal-manager init`");
    assert_contains(&curl(worker, "-d '{}'", "/swarm/join")?, "`shoal-agent join`");
    check_config_update_and_removal(host)?;
    check_warning_about_a_wrong_secret_id(host)
}

fn check_warning_about_a_wrong_secret_id(host: &Host) -> Result<()> {
    let right_id = host.sh(&through_shoal("echo 1 | docker secret create pin -"))?;
    for (id, is_wrong) in [(right_id.trim(), false), ("other", true)] {
        let secret =
            serde_json::json!({"SecretID": id, "SecretName": "pin", "File": {"Name": "pin", "Mode": 292}});
        let spec = serde_json::json!({
            "Name": "pinned",
            "Mode": {"Replicated": {"Replicas": 0}},
            "TaskTemplate": {"ContainerSpec": {"Image": "shoal/idle:1", "Secrets": [secret]}},
        });
        let response = curl(host, &format!("-d '{spec}'"), "/services/create")?;
        assert_eq!(response.contains("SecretID"), is_wrong, "{response}");
        host.sh(&through_shoal("docker service rm pinned"))?;
    }
    host.sh(&through_shoal("docker secret rm pin")).map(drop)
}

/// The docker CLI has no command that updates a config, so that step uses curl.
fn check_config_update_and_removal(host: &Host) -> Result<()> {
    let docker = |script: &str| host.sh(&through_shoal(script));
    docker("echo hello | docker config create motd -")?;
    let version = docker("docker config inspect motd --format '{{.Version.Index}}'")?;
    let path = format!("/configs/motd/update?version={}", version.trim());
    let relabel = r#"-d '{"Name": "motd", "Labels": {"tier": "front"}}'"#;
    assert_eq!(curl(host, relabel, &path)?, "200");
    assert_contains(&curl(host, "", "/configs/motd")?, r#""tier":"front""#);
    docker("docker config rm motd")?;
    assert_eq!(curl(host, "-o /dev/null", "/configs/motd")?, "404");
    Ok(())
}

pub(super) fn stalled_log_clients_do_not_block_other_clients(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    // About 7 MB of logs, which is more than the buffers and flow-control windows on the way can hold.
    cluster.ok("service create --name chatty --no-resolve-image --constraint node.hostname==h1 --update-monitor 0s \
         --stop-grace-period 0s --entrypoint sh shoal/idle:1 -c 'for n in $(seq 500); do printf %014000d\\\\n $n; done; sleep 999'")?;
    // Each client stops reading after its first byte.
    let follow =
        format!("curl -s --unix-socket {HOST_SOCKET} 'http://shoal/services/chatty/logs?stdout=1&follow=1'");
    host.put(
        "/root/stuck.sh",
        format!("for n in 1 2 3 4; do {follow} | (head -c 1 >>/root/started; sleep 999) & done; wait"),
    )?;
    host.sh("systemd-run -u stuck sh /root/stuck.sh")?;
    host.wait_sh("four open streams", TIMEOUT, "test $(wc -c </root/started) = 4")?;

    let logs = host.sh(&through_shoal("docker service logs --raw chatty | wc -c"))?;
    assert_eq!(logs.trim(), (500 * 14_001).to_string());
    let task_logs = "docker service logs --raw --tail 1 $(docker service ps -q --no-trunc chatty)";
    let last_line = host.sh(&through_shoal(task_logs))?;
    assert_eq!(last_line.trim().trim_start_matches('0'), "500");
    host.sh("systemctl stop stuck")?;
    host.sh(&through_shoal("docker service rm chatty")).map(drop)
}

/// A task on a manager that mounts the Engine's socket also gets the Swarm API on it. With
/// `--docker-api off`, or on a worker, it reaches only the Engine, which is not in a Swarm.
pub(super) fn task_on_a_manager_can_use_the_swarm_api(cluster: &Cluster) -> Result<()> {
    let task = ClientTask::start(cluster, "admin", 2, MOUNT_SOCKET)?;
    task.succeeds("service create -d --name made --replicas 0 --no-resolve-image shoal/idle:1")?;
    assert_contains(&cluster.ok("audit --object made")?, "task admin.1 (");

    // The Engine's own routes still work.
    task.host.sh(&format!(
        "printf 'FROM shoal/idle:1\\nRUN touch /built' | {}",
        task.docker("build -q -t built -")
    ))?;
    let nested = task.docker(&format!("exec -i {} busybox cat", task.container));
    assert_eq!(task.host.sh(&format!("echo piped | {nested}"))?.trim(), "piped");

    let opted_out = ClientTask::start(cluster, "plain", 2, &format!("{MOUNT_SOCKET} --docker-api off"))?;
    opted_out.assert_refused("service ls", "docker swarm init")?;
    let on_worker = ClientTask::start(cluster, "on-worker", WORKER, MOUNT_SOCKET)?;
    on_worker.assert_refused("service ls", "docker swarm init")?;
    cluster.ok("service rm admin made plain on-worker").map(drop)
}

pub(super) fn read_only_mount_only_reads(cluster: &Cluster) -> Result<()> {
    let flags = format!("{MOUNT_SOCKET},readonly");
    let (on_manager, on_worker) = (
        ClientTask::start(cluster, "proxy", 2, &flags)?,
        ClientTask::start(cluster, "logs", WORKER, &flags)?,
    );
    assert_contains(&on_manager.succeeds("service ls")?, "proxy");
    on_manager.succeeds("service logs logs")?;
    assert_eq!(
        on_manager.succeeds("swarm join-token -q manager")?.trim(),
        "<hidden>"
    );
    on_manager.assert_refused("service rm logs", "read-only")?;
    on_worker.assert_refused("service ls", "not a swarm manager")?;
    for task in [&on_manager, &on_worker] {
        let own = &task.container;
        for command in [
            "ps".to_owned(),
            format!("inspect {own}"),
            format!("logs {own}"),
            "network ls".to_owned(),
        ] {
            task.succeeds(&command)?;
        }
        for command in [
            format!("exec {own} true"),
            format!("export {own}"),
            "run shoal/idle:1".to_owned(),
            format!("kill {own}"),
        ] {
            task.assert_refused(&command, "read-only")?;
        }
        task.host
            .expect_failure(&task.docker(&format!("cp {own}:/etc/hosts -")))?;
    }
    let why = "shoal why proxy | grep 'Docker socket refused .* remove `:ro`'";
    cluster
        .bed
        .host(1)
        .wait_sh("the refusal and its remedy", TIMEOUT, why)?;

    // The remedy works, and an update that leaves the mount alone keeps the limit.
    cluster.ok(&format!(
        "service update --mount-rm /var/run/docker.sock {} logs",
        MOUNT_SOCKET.replace("--mount", "--mount-add")
    ))?;
    cluster
        .bed
        .host(1)
        .sh(&through_shoal("docker service update --env-add A=b proxy"))?;
    for (name, task, may_write) in [("logs", on_worker, true), ("proxy", on_manager, false)] {
        let container = cluster.wait_running(name, 1, TIMEOUT)?.remove(0).container;
        let task = ClientTask { container, ..task };
        let output = task
            .host
            .exec(&task.docker(&format!("exec {} busybox true", task.container)))?;
        assert_eq!(output.success(), may_write, "{}", output.text());
    }
    cluster.ok("service rm proxy logs").map(drop)
}

pub(super) fn read_only_socket_works_on_a_worker(cluster: &Cluster) -> Result<()> {
    let flags = format!("--docker-api read-only --user 1000 --read-only -e PASSWORD=hunter2 {MOUNT_SOCKET}");
    let task = ClientTask::start(cluster, "viewer", WORKER, &flags)?;
    let inspected = task.succeeds("service inspect viewer")?;
    assert!(
        inspected.contains("PASSWORD=<hidden") || inspected.contains("PASSWORD=\\u003chidden"),
        "{inspected}"
    );
    task.assert_refused("service rm viewer", "the deployer role")?;
    task.assert_refused("service logs viewer", "the deployer role")?;
    task.assert_refused("ps", "only Shoal's Swarm API")?;
    assert_eq!(task.succeeds("swarm join-token -q manager")?.trim(), "<hidden>");

    // An update through the Docker API keeps the setting, and replaces no task.
    cluster
        .bed
        .host(1)
        .sh(&through_shoal("docker service update -d --label-add a=b viewer"))?;
    assert_eq!(cluster.list("service history viewer")?.len(), 1);

    // Copying a worker's certificate to `manager.crt` does not give its agent a manager's access.
    task.host
        .sh("cd /var/lib/shoal/identity && cp agent.crt manager.crt")?;
    let response = curl(task.host, "", "/services");
    task.host.sh("rm /var/lib/shoal/identity/manager.crt")?;
    assert!(
        response.as_ref().is_ok_and(|response| response.ends_with("403")),
        "{response:?}"
    );

    cluster.ok("service rm viewer")?;
    task.host
        .wait_sh("no task socket", TIMEOUT, "test -z \"$(ls /run/shoal/docker)\"")
        .map(drop)
}

pub(super) fn workstation_socket_has_the_rights_of_its_context(cluster: &Cluster) -> Result<()> {
    let token = cluster.ok("operator add ann --role deployer --stack 'shop*' --quiet")?;
    let workstation = cluster.bed.host(WORKER);
    let as_ann = "export SHOAL_CONFIG=/root/ann";
    let manager = cluster.bed.host(1).address();
    workstation.sh(&format!(
        "{as_ann}; shoal context create prod --manager {manager} --token {token}"
    ))?;
    workstation.sh(
        "systemd-run -u docker-api -E SHOAL_CONFIG=/root/ann -p StandardOutput=file:/root/ann.env \
         shoal docker-api --socket /root/ann.sock",
    )?;
    workstation.wait_sh("the DOCKER_HOST line", TIMEOUT, "grep DOCKER_HOST /root/ann.env")?;
    let docker = |arguments: &str| format!(". /root/ann.env; docker {arguments}");

    // Ann may deploy only the stacks `shop*`, and may not give a task access to the API.
    workstation.put(
        "/root/shop.yaml",
        "version: '3.9'\nservices: {app: {image: 'shoal/idle:1', deploy: {replicas: 0}}}",
    )?;
    let deploy = |stack: &str| {
        docker(&format!(
            "stack deploy --resolve-image never -c /root/shop.yaml {stack}"
        ))
    };
    workstation.sh(&deploy("shop"))?;
    assert_contains(
        &workstation.expect_failure(&deploy("billing"))?,
        "denied to operator ann",
    );
    let viewer = format!("{as_ann}; shoal service update --docker-api read-only shop_app");
    assert_contains(&workstation.expect_failure(&viewer)?, "option:docker_api");
    workstation.sh(&docker("stack rm shop"))?;

    // A second server cannot take the socket, and revoking Ann ends her access through it.
    let second =
        workstation.expect_failure(&format!("{as_ann}; shoal docker-api --socket /root/ann.sock"))?;
    assert_contains(&second, "--socket");
    cluster.ok("operator revoke ann")?;
    workstation.wait_sh(
        "the revocation",
        TIMEOUT,
        &docker("service ls 2>&1 | grep revoked"),
    )?;
    workstation
        .sh("systemctl stop docker-api && test ! -e /root/ann.sock")
        .map(drop)
}

pub(super) fn docker_cli_registry_credentials_reach_other_nodes(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let registry = Registry::start(&cluster.bed, 5000, Access::Password)?;
    let image = registry.push(host, "shoal/idle:1")?;
    // Unlike the host's socket, this one resolves the image through the manager.
    host.sh("systemd-run -u docker-api shoal docker-api --socket /root/api.sock")?;
    host.wait_sh("the socket", TIMEOUT, "test -S /root/api.sock")?;
    host.sh(&format!(
        "export DOCKER_CONFIG=/root/login; echo {PASSWORD} | docker login -u {USER} --password-stdin {}
         docker -H unix:///root/api.sock service create -d --with-registry-auth --name private \
         --constraint node.role==worker {image}",
        registry.address()
    ))?;
    cluster.wait_running("private", 1, TIMEOUT)?;
    assert_contains(
        &host.sh(&through_shoal("docker service inspect private"))?,
        "idle:1@sha256:",
    );
    cluster.ok("service rm private").map(drop)
}

pub(super) fn sockets_survive_agent_restart_and_leader_failover(cluster: &Cluster) -> Result<()> {
    // A task on a follower and a task on the worker keep their sockets when their agents restart.
    let leader = cluster.leader()?;
    let follower = leader % 3 + 1;
    let admin = ClientTask::start(cluster, "admin", follower, MOUNT_SOCKET)?;
    let viewer = ClientTask::start(cluster, "viewer", WORKER, "--docker-api read-only --read-only")?;
    for task in [&admin, &viewer] {
        for restart in [
            "systemctl restart shoal-agent",
            "systemctl stop shoal-agent; systemctl start shoal-agent",
        ] {
            task.host.sh(restart)?;
            task.host
                .wait_sh("the restored socket", TIMEOUT, &task.docker("service ls"))?;
        }
    }

    // The leader's host also runs a task, which dies with it.
    admin.host.sh("echo hunter2 | shoal secret create key -")?;
    ClientTask::start(cluster, "lost", leader, "--secret key")?;
    let mut events = admin.host.spawn(&format!(
        "{} >/root/events",
        admin.docker("events -f type=config")
    ))?;
    cluster.bed.host(leader).power_off()?;
    cluster.leader_excluding(leader)?;
    admin.host.sh(&format!(
        "echo text | {}",
        admin.docker("config create after-failover -")
    ))?;
    assert_contains(&viewer.succeeds("config ls")?, "after-failover");
    admin
        .host
        .wait_sh("the event", TIMEOUT, "grep after-failover /root/events")?;
    events.kill().ok();

    // The lost task is orphaned, and its secret cannot be removed while its node is down.
    admin.host.wait_sh(
        "the orphaned task",
        TIMEOUT,
        &admin.docker("service ps lost | grep 'Shutdown *Orphaned'"),
    )?;
    admin.succeeds("service rm lost")?;
    admin.assert_refused("secret rm key", &format!("on node h{leader}, which is down"))?;
    let refused = admin.host.sh("! shoal secret rm key 2>&1")?;
    assert_contains(&refused, &format!("shoal node rm --force h{leader}"));
    cluster.bed.host(leader).boot()?;
    cluster.wait_ready(4)?;
    cluster.ok("service rm admin viewer").map(drop)
}

pub(super) fn demotion_revokes_swarm_api_access(cluster: &Cluster) -> Result<()> {
    let task = ClientTask::start(cluster, "admin", 3, MOUNT_SOCKET)?;
    task.host.sh(&format!(
        "systemd-run -u logs {}",
        task.docker("service logs -f admin")
    ))?;
    cluster.bed.host(1).wait_sh(
        "the open stream",
        TIMEOUT,
        "shoal audit | grep 'task admin.1.*service logs'",
    )?;
    cluster.bed.host(1).sh(&through_shoal("docker node demote h3"))?;
    task.host
        .wait_sh("the end of the stream", TIMEOUT, "! systemctl is-active logs")?;
    task.host.wait_sh(
        "the refusal",
        TIMEOUT,
        &format!("{} 2>&1 | grep 'not a swarm manager'", task.docker("service ls")),
    )?;
    task.succeeds("ps")?;

    // The demoted node can be removed.
    let docker = |script: &str| cluster.bed.host(1).sh(&through_shoal(script));
    docker("docker node rm --force h3")?;
    let nodes = docker("docker node ls --format '{{.Hostname}}' | sort")?;
    assert_eq!(nodes.trim(), "h1\nh2\nh4");
    Ok(())
}

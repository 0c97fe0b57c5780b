//! Deploys the stacks of common Docker tutorials on one cluster, and checks them from a user's point of view.
//!
//! The Compose files are in `stacks/`, one directory per stack. They use the test images: `shoal/web:N`
//! responds to HTTP with its hostname and `version N`, and `shoal/idle:1` sleeps.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_bed::{Result, wait_for};
use shoal_tests::cluster::Cluster;
use shoal_tests::stacks::copy_stack;

const TIMEOUT: Duration = Duration::from_secs(90);
/// The exit code of curl when it cannot connect.
const CURL_CANNOT_CONNECT: i32 = 7;

/// Deploys the stack from its directory, using the directory's name as the stack name.
fn deploy(cluster: &Cluster, stack: &str, options: &str) -> Result<String> {
    let command =
        format!("cd /root/{stack} && shoal stack deploy --resolve-image never {options} {stack} 2>&1");
    cluster
        .bed
        .host(1)
        .exec_with_timeout(Duration::from_secs(180), &command)?
        .ok()
}

/// Runs a script in a task on any node, and returns its output.
fn exec_in(cluster: &Cluster, task: &str, script: &str) -> Result<String> {
    let command = format!("shoal exec {task} sh -c '{script}' 2>&1");
    cluster
        .bed
        .host(1)
        .sh(&command)
        .map(|output| output.trim().to_owned())
}

shoal_tests::scenarios!(
    tutorials,
    cluster,
    [
        overrides_and_profiles_are_applied,
        hardening_options_take_effect,
        lifecycle_hooks_run,
        built_images_are_shipped_to_every_node,
        dns_round_robin_follows_scaling,
        prometheus_discovers_global_exporters,
        gpu_task_gets_its_device,
    ]
);

/// Creates three nodes, with h1 as the manager.
fn cluster() -> Result<Cluster> {
    Cluster::new(3, 1)
}

/// A base file with an override for each environment, credentials in `.env`, and a service behind a profile.
fn overrides_and_profiles_are_applied(cluster: &Cluster) -> Result<()> {
    copy_stack(cluster.bed.host(1), "shop")?;
    let print_env = "echo \"$VERSION $LOG_LEVEL $DATABASE_URL\"";
    let url = "postgres://shop:pa$$word #1@db:5432/shop";
    // Development: the base file publishes port 8080, and the override adds 9229 and debug logging.
    deploy(cluster, "shop", "-c compose.yaml -c compose.dev.yaml")?;
    assert_eq!(exec_in(cluster, "shop_web", print_env)?, format!("2 debug {url}"));
    for port in [8080, 9229] {
        assert!(
            cluster
                .wait_http_response(1, port, TIMEOUT)?
                .contains("version 2")
        );
    }
    let database = cluster.running("shop_db");

    // Production: the override has two replicas, and replaces all ports with port 80.
    deploy(cluster, "shop", "-c compose.yaml -c compose.prod.yaml")?;
    assert_eq!(cluster.wait_running("shop_web", 2, TIMEOUT)?.len(), 2);
    assert_eq!(exec_in(cluster, "shop_web", print_env)?, format!("2 warn {url}"));
    assert_eq!(
        cluster.running("shop_db"),
        database,
        "switching environments replaced the database task"
    );
    assert!(cluster.wait_http_response(3, 80, TIMEOUT)?.contains("version 2"));
    for port in [8080, 9229] {
        let call = format!(
            "curl -s --max-time 5 http://{}:{port}/",
            cluster.bed.host(3).address()
        );
        let out = cluster.bed.host(1).exec(&call)?;
        assert_eq!(
            out.code,
            Some(CURL_CANNOT_CONNECT),
            "port {port} should be closed in production: {}",
            out.text()
        );
    }

    assert_eq!(
        cluster.running("shop_adminer"),
        [],
        "adminer runs without its profile"
    );
    deploy(
        cluster,
        "shop",
        "-c compose.yaml -c compose.prod.yaml --profile tools",
    )?;
    assert_eq!(cluster.running("shop_adminer").len(), 1);
    cluster.ok("stack rm shop").map(drop)
}

/// A non-root user, a read-only root file system with a tmpfs, a single capability, and secrets from files.
fn hardening_options_take_effect(cluster: &Cluster) -> Result<()> {
    copy_stack(cluster.bed.host(1), "guarded")?;
    deploy(cluster, "guarded", "")?;
    for (script, expected) in [
        ("id -u", "1000"),
        ("touch /mine; touch /etc/mine", "Read-only file system"),
        ("echo kept > /tmp/mine && cat /tmp/mine", "kept"),
        // Only bit 10, CAP_NET_BIND_SERVICE.
        ("grep CapBnd /proc/1/status", "0000000000000400"),
        ("grep NoNewPrivs /proc/1/status", "1"),
        ("cat $DB_PASSWORD_FILE", "correct horse battery staple"),
        (
            "cat /etc/tls/key.pem; stat -c \"%u %a\" /etc/tls/key.pem",
            "a key\n1000 400",
        ),
        ("env | grep -c horse", "0"),
    ] {
        let output = exec_in(cluster, "guarded_api", &format!("{script}; true"))?;
        assert!(
            output.contains(expected),
            "`{script}` printed {output:?}, expected {expected:?}"
        );
    }
    cluster.ok("stack rm guarded").map(drop)
}

/// The deploy waits for `post_start` hooks and reports a failing one. The output of the `pre_stop` hook
/// reaches the logs. The stack's `post_start` hooks print `the cache is warm` and exit with `$CODE`, and its
/// `pre_stop` hook prints `the cache is stopping`.
fn lifecycle_hooks_run(cluster: &Cluster) -> Result<()> {
    copy_stack(cluster.bed.host(1), "hooks")?;
    deploy(cluster, "hooks", "")?;
    assert_eq!(
        exec_in(cluster, "hooks_cache", "cat /tmp/warm")?,
        "the cache is warm"
    );
    let logs_after_start = cluster.ok("service logs hooks_cache")?;
    assert!(
        logs_after_start.contains("the cache is warm") && !logs_after_start.contains("goes"),
        "{logs_after_start}"
    );
    let command =
        "cd /root/hooks && CODE=7 shoal stack deploy --resolve-image never --on-failure rollback hooks 2>&1";
    let out = cluster
        .bed
        .host(1)
        .exec_with_timeout(Duration::from_secs(180), command)?;
    let output = out.text();
    assert_ne!(out.code, Some(0), "{output}");
    assert!(
        output.contains("post_start hook") && output.contains("exited with code 7"),
        "{output}"
    );
    let logs_after_rollback = cluster.ok("service logs hooks_cache")?;
    assert!(
        logs_after_rollback.contains("the cache is stopping"),
        "{logs_after_rollback}"
    );
    cluster.ok("stack rm hooks").map(drop)
}

/// An image built on the first node is shipped to every node. Tasks are replaced only if the image has
/// changed.
fn built_images_are_shipped_to_every_node(cluster: &Cluster) -> Result<()> {
    copy_stack(cluster.bed.host(1), "homemade")?;
    let deploy_and_check = |greeting: &str| -> Result<_> {
        deploy(cluster, "homemade", "--build --ship")?;
        assert_eq!(exec_in(cluster, "homemade_greeter", "echo $GREETING")?, greeting);
        let running = cluster.running("homemade_greeter");
        let hosts: BTreeSet<usize> = running.iter().map(|task| task.host).collect();
        assert_eq!(hosts.len(), 3, "{running:?}");
        Ok(running)
    };
    let first = deploy_and_check("hello")?;
    assert_eq!(deploy_and_check("hello")?, first);
    cluster.bed.host(1).put("/root/homemade/.env", "GREETING=bye\n")?;
    let second = deploy_and_check("bye")?;
    assert!(first.iter().all(|old| !second.contains(old)), "{second:?}");
    cluster.ok("stack rm homemade").map(drop)
}

/// `api` has four tasks and no virtual IP. DNS returns the address of every task, each task receives
/// requests, and scaling down removes addresses.
fn dns_round_robin_follows_scaling(cluster: &Cluster) -> Result<()> {
    copy_stack(cluster.bed.host(1), "api")?;
    deploy(cluster, "api", "")?;
    let addresses = |count: usize| {
        wait_for(&format!("{count} addresses of the API"), TIMEOUT, || {
            let lookup = exec_in(cluster, "api_client", "nslookup -type=a api");
            let lookup = lookup.map_err(|error| error.to_string())?;
            let (_, answer) = lookup.split_once("Name:").unwrap_or_default();
            let tokens = answer.split_whitespace();
            let all = tokens.filter(|token| token.parse::<std::net::Ipv4Addr>().is_ok());
            let all: BTreeSet<String> = all.map(str::to_owned).collect();
            if all.len() == count { Ok(all) } else { Err(lookup) }
        })
    };
    let mut names = BTreeSet::new();
    for address in addresses(4)? {
        names.insert(exec_in(
            cluster,
            "api_client",
            &format!("wget -q -O - http://{address}:8000/"),
        )?);
    }
    assert_eq!(
        names.len(),
        4,
        "expected a different task at each address: {names:?}"
    );
    // The chance that 80 requests miss a task is about one in a billion.
    let calls = "for i in $(seq 80); do wget -q -O - http://api:8000/; done | sort -u";
    let called: BTreeSet<String> = exec_in(cluster, "api_client", calls)?
        .lines()
        .map(str::to_owned)
        .collect();
    assert_eq!(called, names, "the service name did not resolve to every task");
    cluster.ok("service scale api_api=2")?;
    addresses(2)?;
    exec_in(cluster, "api_client", "wget -q -O - http://api:8000/")?;
    cluster.ok("stack rm api").map(drop)
}

/// Each node runs an exporter with its arguments intact, and a single Prometheus task discovers all of them.
fn prometheus_discovers_global_exporters(cluster: &Cluster) -> Result<()> {
    copy_stack(cluster.bed.host(1), "monitoring")?;
    deploy(cluster, "monitoring", "")?;
    let exporters = cluster.running("monitoring_node-exporter");
    let hosts: Vec<usize> = exporters.iter().map(|task| task.host).collect();
    assert_eq!(hosts, [1, 2, 3], "expected one exporter per node");
    let arguments = exec_in(
        cluster,
        "monitoring_node-exporter",
        "tr \"\\0\" \"\\n\" < /proc/1/cmdline | tail -n 2",
    )?;
    assert_eq!(
        arguments,
        "--path.rootfs=/host\n--collector.filesystem.mount-points-exclude=^/(sys|proc|dev|host|etc)($|/)"
    );
    for exporter in &exporters {
        let host = cluster.bed.host(exporter.host);
        let exporter = format!("monitoring_node-exporter.{}", host.name());
        let hostname = cluster.ok(&format!("exec {exporter} cat /host/etc/hostname"))?;
        assert_eq!(
            hostname.trim(),
            host.name(),
            "the exporter did not read its own node's hostname"
        );
    }
    let prometheus = cluster.running("monitoring_prometheus");
    assert_eq!(
        prometheus.iter().map(|task| task.host).collect::<Vec<_>>(),
        [1],
        "Prometheus is not running on the manager"
    );
    // Do as Prometheus does: resolve the name in its configuration, and scrape each address.
    let scrape = "name=$(sed -n \"s/.*names: .\\(.*\\)./\\1/p\" /etc/prometheus/prometheus.yml); \
                  nslookup -type=a $name | sed \"1,/^Name/d\" | sed -n \"s/^Address: //p\" | \
                  while read -r address; do wget -q -O - http://$address:9100/; done | sort -u";
    let scraped = exec_in(cluster, "monitoring_prometheus", scrape)?;
    assert_eq!(
        scraped.lines().count(),
        3,
        "expected 3 exporters to respond: {scraped}"
    );
    cluster.ok("stack rm monitoring").map(drop)
}

/// The task is scheduled on the only node that advertises a GPU, and gets the device.
fn gpu_task_gets_its_device(cluster: &Cluster) -> Result<()> {
    let gpu_host = cluster.bed.host(3);
    gpu_host.put("/etc/shoal/resources", "gpu=GPU-1 /dev/null:/dev/nvidia0\n")?;
    let is_advertised = "shoal node ls | grep -w h3 | grep -q gpu=1";
    cluster
        .bed
        .host(1)
        .wait_sh("the node to advertise its GPU", TIMEOUT, is_advertised)?;
    copy_stack(cluster.bed.host(1), "training")?;
    deploy(cluster, "training", "")?;
    let running = cluster.running("training_train");
    assert_eq!(running.iter().map(|task| task.host).collect::<Vec<_>>(), [3]);
    let got = exec_in(
        cluster,
        "training_train",
        "test -c /dev/nvidia0 && echo $DOCKER_RESOURCE_GPU",
    )?;
    assert_eq!(got, "GPU-1");
    cluster.ok("stack rm training").map(drop)
}
